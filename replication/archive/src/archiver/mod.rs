//! Tails a cluster's log into an archive.

mod roster;
mod schedule;
mod tail;
mod upkeep;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, mem};

use hovercraft_admin::BoxFuture;
use hovercraft_admin::operator::{Batch, Operator, OperatorError, Transport};
use hovercraft_core::admin::RefusalReason;
use hovercraft_core::file_system::Files;
use hovercraft_core::log::entry::{Entry, EntryKind};
use hovercraft_core::storage::{StorageError, StoredRecord};
use hovercraft_core::{ClusterId, Instant, LogIndex};
use hovercraft_storage::backups::Backup;
use r2p2::Address;

use self::roster::Roster;
use self::schedule::Schedule;
use self::tail::Tail;
use self::upkeep::{Problem, Situation, UpkeepSchedule};
pub use self::upkeep::{Upkeep, UpkeepReport};
use crate::segment::RECORDS_LEN_MAX;
use crate::{Archive, ArchiveError, History, Signer};

/// Buffered entries can't be flushed during a leader search.
const LEADER_SEARCH_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for the final catch-up. Supervisors typically send SIGKILL after 30 s.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
const DISK_LOAD_PAUSE: Duration = Duration::from_millis(2);

/// Tuning for an [`Archiver`]. Only tests and the simulator override the defaults.
#[derive(Clone, Copy, Debug)]
pub struct ArchiverConfig {
    /// Pause between queries while the archive is up to date.
    pub poll_interval: Duration,
    /// Maximum time that a fetched entry stays buffered.
    pub segment_interval: Duration,
    /// Buffered bytes that trigger an early flush; at most 16 MiB.
    pub segment_bytes: usize,
    /// Age of a base at which the next one is taken, if any entries follow it.
    pub base_interval: Duration,
    /// A new base is also taken once the entries outgrow both the last base and this size.
    pub base_bytes_min: u64,
    /// Initial backoff after a failed base; doubles with each failure.
    pub base_backoff: Duration,
    /// Time without a usable leader, disk space or key before the archiver fails, so that its
    /// supervisor notices.
    pub outage_max: Duration,
    /// Pause between two rounds of [`Upkeep`].
    pub upkeep_interval: Duration,
    /// How far back the archive must reach. With `None`, nothing expires.
    pub keep: Option<Duration>,
}

impl ArchiverConfig {
    /// Returns the defaults for an archive that reaches back by `keep`.
    pub fn keeping(keep: Duration) -> Self {
        let defaults = Self::default();
        let fraction = (keep / 8).max(Duration::from_secs(1));
        Self {
            // Entries are only deleted along with their base.
            base_interval: defaults.base_interval.min(keep),
            base_backoff: defaults.base_backoff.min(fraction),
            upkeep_interval: defaults.upkeep_interval.min(fraction),
            keep: Some(keep),
            ..defaults
        }
    }
}

impl Default for ArchiverConfig {
    fn default() -> Self {
        Self {
            poll_interval: Duration::from_millis(100),
            segment_interval: Duration::from_secs(5),
            segment_bytes: RECORDS_LEN_MAX,
            base_interval: Duration::from_secs(24 * 3600),
            base_bytes_min: 1 << 30,
            base_backoff: Duration::from_secs(30),
            outage_max: Duration::from_secs(60),
            upkeep_interval: Duration::from_secs(60),
            keep: None,
        }
    }
}

/// An error that stops an [`Archiver`].
#[derive(Debug, thiserror::Error)]
pub enum ArchiverError {
    /// The cluster is unreachable, has no leader, or rejected the request.
    #[error(transparent)]
    Operator(#[from] OperatorError),
    /// The archive cannot be read or written.
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    /// The archive is ahead of the leader.
    #[error(
        "the archive ends with entry {archived}, but the leader has executed only {executed}. If \
                 the nodes were rolled back to an earlier state, archive into a new directory"
    )]
    LeaderBehind {
        /// The last entry in the archive.
        archived: LogIndex,
        /// The last entry that the leader has executed.
        executed: LogIndex,
    },
    /// The cluster's log has diverged from the archive.
    #[error(
        "the cluster's log differs from the archive at entry {0}; archive into a new directory"
    )]
    OtherHistory(LogIndex),
}

impl ArchiverError {
    fn is_transient(&self) -> bool {
        match self {
            Self::Operator(OperatorError::Refused(refusal)) => {
                refusal.reason != RefusalReason::Unsupported
            }
            // Pruning may free some space, and the key file may be in the middle of a renewal.
            Self::Archive(ArchiveError::Storage(StorageError::Full(_)) | ArchiveError::Key(_)) => {
                true
            }
            Self::Operator(OperatorError::Socket(_)) | Self::Archive(_) | Self::OtherHistory(_) => {
                false
            }
            Self::Operator(_) | Self::LeaderBehind { .. } => true,
        }
    }
}

/// The progress of an [`Archiver`]. Counters reset when the process restarts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Status {
    /// The cluster being archived, once known.
    pub cluster: Option<ClusterId>,
    /// The last entry written to the archive.
    pub archived: LogIndex,
    /// Time since the archive was last up to date and recoverable, or else since startup. Stays low
    /// while the cluster is idle, and grows while there is no usable base.
    pub age: Duration,
    /// Whether the archive has been up to date since startup, making `age` a real bound.
    pub has_caught_up: bool,
    /// Times that the next entry was no longer on any node, or a segment was missing or damaged.
    pub gaps: u64,
    /// Bases written.
    pub bases: u64,
    /// Failed attempts to take a base.
    pub base_failures: u64,
    /// Whether a base is due, and has failed or is taking too long.
    pub is_base_overdue: bool,
    /// Bytes of entries written.
    pub bytes: u64,
}

/// Copies every entry that a cluster executes into an archive.
///
/// The driver locks the directory and calls [`step`](Self::step) in a loop. When
/// [`start_base`](Self::start_base) returns `true`, the driver takes a backup through a
/// [`Staging`](crate::Staging) area. It must keep calling `step` meanwhile, using a second operator
/// for the backup, or the nodes could discard entries before they are fetched. Likewise, it runs
/// whatever [`start_upkeep`](Self::start_upkeep) returns in the background, even during a base.
pub struct Archiver {
    files: Files,
    directory: PathBuf,
    signer: Box<dyn Signer>,
    config: ArchiverConfig,
    members: Option<Members>,
    following: Option<Following>,
    is_taking_base: bool,
    roster: Roster,
    upkeep: UpkeepSchedule,
    failing_since: Option<Instant>,
    /// Whether the last step failed to write a segment.
    is_write_failing: bool,
    last_recoverable_at: Instant,
    status: Status,
}

#[derive(Debug)]
struct Members {
    leader: Address,
    others: Vec<Address>,
}

#[derive(Debug)]
struct Following {
    tail: Tail,
    schedule: Schedule,
    buffered_since: Option<Instant>,
    /// The leader position we are catching up to. It stays fixed until reached, because with a
    /// steady lag we would never reach the latest one.
    catch_up_target: Option<LeaderPosition>,
    caught_up_at: Option<Instant>,
    has_logged_up_to_date: bool,
}

impl Following {
    fn should_flush(&self, now: Instant, config: &ArchiverConfig) -> bool {
        // The backlog after startup is already old, so don't make it wait for the interval.
        let has_just_caught_up =
            !self.has_logged_up_to_date && self.caught_up_at.is_some() && self.schedule.has_base();
        has_just_caught_up
            || self
                .buffered_since
                .is_none_or(|since| now.since(since) >= config.segment_interval)
    }
}

#[derive(Clone, Copy, Debug)]
struct LeaderPosition {
    observed_at: Instant,
    executed: LogIndex,
}

impl Archiver {
    /// Creates an archiver for `directory`. `now` must come from the operator's clock.
    pub fn new(
        now: Instant,
        files: &Files,
        directory: &Path,
        signer: Box<dyn Signer>,
        config: ArchiverConfig,
    ) -> Self {
        Self {
            files: Arc::clone(files),
            directory: directory.to_owned(),
            signer,
            config: ArchiverConfig {
                segment_bytes: config.segment_bytes.min(RECORDS_LEN_MAX),
                ..config
            },
            members: None,
            following: None,
            is_taking_base: false,
            roster: Roster::load(files, directory),
            upkeep: UpkeepSchedule::default(),
            failing_since: None,
            is_write_failing: false,
            last_recoverable_at: now,
            status: Status::default(),
        }
    }

    /// Returns the progress as of `now`.
    pub fn status(&self, now: Instant) -> Status {
        let tail = self.following.as_ref().map(|following| &following.tail);
        Status {
            cluster: tail.map(Tail::cluster),
            archived: tail.map_or(self.status.archived, Tail::last_written),
            age: now.since(self.last_recoverable_at),
            is_base_overdue: self
                .following
                .as_ref()
                .is_some_and(|following| following.schedule.is_overdue(now, &self.config)),
            ..self.status
        }
    }

    /// Fetches a batch, flushes a segment if one is due, and sleeps if idle, within a few seconds.
    /// Transient errors are retried on later calls; others are returned after a flush.
    ///
    /// A call that starts after a base with tables takes as long as reading that base.
    pub fn step<'a>(
        &'a mut self,
        operator: &'a mut Operator<dyn Transport>,
    ) -> BoxFuture<'a, Result<(), ArchiverError>> {
        Box::pin(async move {
            let started_at = operator.now();
            let pause = match self.fetch_and_flush(operator).await {
                Ok(pause) => {
                    let was_failing = self.failing_since.take().is_some();
                    if mem::take(&mut self.is_write_failing) {
                        tracing::info!("the archive can be written again");
                    } else if was_failing {
                        tracing::info!("the leader is reachable again");
                    }
                    pause
                }
                Err(error) => {
                    self.tolerate(error, started_at, operator.now())?;
                    self.config.poll_interval
                }
            };
            Ok(operator.sleep(pause).await?)
        })
    }

    /// Spends up to ten seconds catching up with the leader, then flushes.
    pub fn finish<'a>(
        &'a mut self,
        operator: &'a mut Operator<dyn Transport>,
    ) -> BoxFuture<'a, Result<(), ArchiveError>> {
        Box::pin(async move {
            match self.catch_up(operator).await {
                Ok(true) => {}
                Ok(false) => tracing::warn!("stopping before the latest entries are fetched"),
                Err(error) => tracing::warn!(%error, "cannot fetch the latest entries"),
            }
            self.flush()
        })
    }

    /// Returns whether the driver must start a base now and report its result to
    /// [`finish_base`](Self::finish_base).
    pub fn start_base(&mut self, now: Instant) -> bool {
        // A base may fit where a segment doesn't, and only a new base lets the segments expire.
        let is_fetch_failing = self.failing_since.is_some() && !self.is_write_failing;
        if self.is_taking_base || is_fetch_failing {
            return false;
        }
        let Some(Following { schedule, tail, .. }) = &mut self.following else {
            return false;
        };
        let Some(reason) = schedule.reason_for_new_base(now, tail, &self.config) else {
            return false;
        };

        // The base may need the space of one that has just expired. Also, an upkeep that started
        // earlier would take the new files for leftovers.
        self.upkeep
            .request_unless_started_since(schedule.mark_due(now));
        if self.upkeep.is_busy() || schedule.is_backing_off(now) {
            return false;
        }

        tracing::info!(reason, "taking a base backup");
        self.is_taking_base = true;
        true
    }

    /// The members' last known addresses. The operator that takes a base needs them, because all
    /// configured nodes may have been replaced.
    pub fn member_addresses(&self) -> &[Address] {
        self.roster.addresses()
    }

    /// Returns an upkeep if one is due. The driver must pass its result to
    /// [`finish_upkeep`](Self::finish_upkeep).
    pub fn start_upkeep(&mut self, now: Instant) -> Option<Upkeep> {
        let status = self.status(now);
        let following = self.following.as_ref();
        // Right after a start, we haven't seen the entries that make a base due.
        let may_need_base = following.is_none_or(
            |Following {
                 schedule,
                 tail,
                 caught_up_at,
                 ..
             }| {
                caught_up_at.is_none()
                    || schedule
                        .reason_for_new_base(now, tail, &self.config)
                        .is_some()
            },
        );
        let situation = Situation {
            cluster: status.cluster,
            base: following.and_then(|following| following.schedule.base_index()),
            last_written: status.archived,
            is_taking_base: self.is_taking_base,
            should_keep_partial_base: may_need_base && !self.is_write_failing,
        };
        self.upkeep.start(
            now,
            &self.files,
            &self.directory,
            self.config.keep,
            situation,
        )
    }

    /// Schedules a new base if the upkeep found the newest one, or a later segment, unusable.
    pub fn finish_upkeep(&mut self, now: Instant, report: UpkeepReport) {
        let has_freed_space = report.has_removed_base();
        let problem = self.upkeep.finish(now, self.config.upkeep_interval, report);
        let Some(following) = &mut self.following else {
            return;
        };

        if has_freed_space {
            following.schedule.end_backoff();
        }
        match problem {
            None => return,
            Some(Problem::Unverified(path)) => tracing::warn!(
                cannot_verify = %path.display(),
                "the current key needs a new base backup; if you have rotated the key, keep the \
                 old key file until the files that it signed have expired"
            ),
            Some(Problem::Damage(error)) => {
                tracing::error!(
                    %error,
                    "the newest entries cannot be recovered without a new base backup"
                );
                // The new base doesn't bring back the entries of a lost segment.
                if matches!(
                    error,
                    ArchiveError::Gap { .. }
                        | ArchiveError::Damaged { .. }
                        | ArchiveError::Foreign { .. }
                ) {
                    self.status.gaps += 1;
                }
            }
        }
        following
            .schedule
            .discard_base(following.tail.last_written());
        following.has_logged_up_to_date = false;
    }

    /// Has the newest files verified soon, because the key that signed them may have been dropped.
    pub fn handle_key_change(&mut self) {
        self.upkeep.request_verification();
    }

    /// Records a finished base, or a failure if `base` is `None`.
    pub fn finish_base(&mut self, now: Instant, base: Option<&Backup>) {
        self.is_taking_base = false;
        match base {
            Some(base) => {
                tracing::info!(
                    file = %base.path.display(),
                    entry = base.info.index,
                    "base backup written"
                );
                self.status.bases += 1;
                self.upkeep.mark_outdated();
            }
            None => {
                self.status.base_failures += 1;
                // The failed base's files may take up space that the segments need.
                self.upkeep.request();
            }
        }

        let Some(Following { schedule, tail, .. }) = &mut self.following else {
            return;
        };
        match base.filter(|base| base.cluster == tail.cluster()) {
            Some(base) => schedule.record_success(now, base, tail),
            None => schedule.record_failure(now, self.config.base_backoff),
        }
    }

    /// Returns how long to pause before the next step.
    async fn fetch_and_flush(
        &mut self,
        operator: &mut Operator<dyn Transport>,
    ) -> Result<Duration, ArchiverError> {
        if self.is_write_failing {
            self.flush()?;
        }
        let fetched = self.fetch_batch(operator).await;
        if let Some(following) = &self.following
            && following.should_flush(operator.now(), &self.config)
        {
            self.flush()?;
        }
        fetched
    }

    /// Returns the `error` of the step that began at `started_at`, unless it's worth retrying.
    fn tolerate(
        &mut self,
        error: ArchiverError,
        started_at: Instant,
        now: Instant,
    ) -> Result<(), ArchiverError> {
        // If the key has never worked, this isn't a key rotation.
        let is_forbidden = matches!(error, ArchiverError::Operator(OperatorError::Forbidden(_)));
        let is_wrong_key = is_forbidden && self.following.is_none();
        let is_transient = error.is_transient() && !is_wrong_key;

        let is_write = matches!(error, ArchiverError::Archive(_));
        let was_write = mem::replace(&mut self.is_write_failing, is_write);
        if is_transient && is_write && !was_write {
            tracing::warn!(%error, "cannot write to the archive; retrying");
            self.upkeep.request();
        } else if is_transient && self.failing_since.is_none() {
            tracing::warn!(%error, "cannot fetch entries; retrying");
        }

        let failing_for = now.since(*self.failing_since.get_or_insert(started_at));
        // Pruning needs a base to be copied and read, so it might never happen if each process
        // exited on time.
        let awaits_pruning = is_write && (self.is_taking_base || self.upkeep.is_busy());
        if is_transient && (failing_for < self.config.outage_max || awaits_pruning) {
            return Ok(());
        }
        self.flush()?;
        Err(error)
    }

    async fn refresh_members(
        &mut self,
        operator: &mut Operator<dyn Transport>,
    ) -> Result<Members, OperatorError> {
        let found = find_members(operator).await;
        match &found {
            Ok(Members { leader, others }) => {
                self.roster.update([&[*leader], &others[..]].concat())
            }
            // The configured nodes get the first try, since they may form a new cluster.
            Err(_) => operator.add_member_addresses(self.roster.addresses()),
        }
        found
    }

    /// Fetches everything executed before this call.
    ///
    /// Returns `false` on timeout.
    async fn catch_up(
        &mut self,
        operator: &mut Operator<dyn Transport>,
    ) -> Result<bool, ArchiverError> {
        let started_at = operator.now();
        while operator.now().since(started_at) < CATCH_UP_TIMEOUT {
            let pause = self.fetch_batch(operator).await?;
            if let Some(following) = &self.following
                && following.caught_up_at >= Some(started_at)
            {
                return Ok(true);
            }
            operator.sleep(pause).await?;
        }
        Ok(false)
    }

    /// Returns how long to pause before the next batch.
    async fn fetch_batch(
        &mut self,
        operator: &mut Operator<dyn Transport>,
    ) -> Result<Duration, ArchiverError> {
        // The members are put back only on success, so an error forces a new leader search.
        let mut members = match self.members.take() {
            Some(members) => members,
            None => self.refresh_members(operator).await?,
        };
        if self.following.is_none() {
            // Reading a large base takes a while, which must not count toward a later outage.
            self.start_following(operator, &mut members, None).await?;
            self.members = Some(members);
            return Ok(Duration::ZERO);
        }
        let tail = &self.following().tail;
        let cluster = tail.cluster();
        let fetched = tail.last_fetched();
        let next_index = fetched + 1;

        let asked_at = operator.now();
        let mut batch = fetch_from_leader(operator, members.leader, next_index).await?;
        if batch.cluster != cluster {
            // Another cluster has taken over the address, so start over.
            self.flush()?;
            self.following = None;
            return Ok(Duration::ZERO);
        }
        if batch.status.executed < fetched {
            return Err(ArchiverError::LeaderBehind {
                archived: fetched,
                executed: batch.status.executed,
            });
        }

        let leader_status = batch.status.clone();
        if batch.status.oldest > next_index {
            // The leader has discarded the entry. If all the others have too, there is a gap.
            let fallback =
                fetch_from_others(operator, &mut members.others, cluster, next_index).await;
            let Some(fallback) = fallback else {
                self.flush()?;
                self.start_following(operator, &mut members, Some(cluster))
                    .await?;
                return Ok(Duration::ZERO);
            };
            batch = fallback;
        }
        // Once this leader is gone, none of the members that we know may be left to ask.
        if !batch.records.iter().any(changes_membership) {
            self.members = Some(members);
        }

        let following = self.following();
        following.tail.observe_status(&leader_status);
        following.schedule.raise_base_min(leader_status.base_min);
        self.append(asked_at, &batch)?;

        let latest = LeaderPosition {
            observed_at: asked_at,
            executed: leader_status.executed,
        };
        Ok(self.track_progress(latest, &batch))
    }

    /// Chooses where to start fetching. `cluster_with_gap` is set if its nodes have all discarded
    /// the next entry.
    async fn start_following(
        &mut self,
        operator: &mut Operator<dyn Transport>,
        members: &mut Members,
        cluster_with_gap: Option<ClusterId>,
    ) -> Result<(), ArchiverError> {
        let leader = members.leader;
        let Batch {
            cluster, status, ..
        // No entry has this index, so the leader returns only its status.
        } = fetch_from_leader(operator, leader, LogIndex::MAX).await?;
        let term = status
            .previous_term
            .ok_or(OperatorError::Unreadable { address: leader })?;
        let has_gap = cluster_with_gap == Some(cluster);

        let archive = Archive::list(&self.files, &self.directory).map_err(ArchiveError::from)?;
        for error in archive.unreadable() {
            tracing::warn!(
                error = error.detail(),
                "ignoring a base backup that cannot be read"
            );
        }
        for other in archive.histories() {
            if other.cluster() != cluster && !has_gap {
                tracing::warn!(
                    other = %other.cluster(),
                    "the directory also has files of another cluster"
                );
            }
        }

        let bases = archive.history(cluster).map_or(&[][..], History::bases);
        let mut history = History::list(&self.files, &self.directory, cluster, bases)
            .map_err(ArchiveError::from)?;
        let after_segments = if has_gap {
            None
        } else {
            Tail::after_segments(&mut history)?
        };
        history.sync_directories().map_err(ArchiveError::from)?;

        // The oldest base that connects to the leader's log gives the longest range.
        let is_connected = |base: &&Backup| base.info.index + 1 >= status.oldest;
        let mut tail = after_segments
            .or_else(|| Tail::after_first_readable(&history, bases.iter().filter(is_connected)));
        let previous = self.following.as_ref().filter(|_| has_gap);
        let mut first_missing = previous.map(|previous| previous.tail.last_fetched() + 1);

        // Failing that, another member may still hold the entries after the newest base. Ask first,
        // because reading the base can take long.
        if tail.is_none()
            && let Some(base) = bases.last().filter(|base| !has_gap && !is_connected(base))
        {
            let next = base.info.index + 1;
            match fetch_from_others(operator, &mut members.others, cluster, next).await {
                Some(_) => tail = Tail::after_first_readable(&history, [base]),
                None => first_missing = Some(next),
            }
        }
        let tail = tail.unwrap_or_else(|| Tail::new(&history, status.executed, term, status.clock));

        if let Some(first) = first_missing {
            tracing::warn!(
                first,
                last = tail.last_fetched(),
                "gap in the archive: no node has these entries any more"
            );
            self.status.gaps += 1;
        } else if let Some(base) = bases.last()
            && let Err(error) = history.verify_segments(base.info.index, tail.last_fetched(), None)
        {
            // The schedule won't rely on this base, so no upkeep will check it. The gap may be a
            // lost file, or one like the above after which the last process took no base.
            tracing::warn!(%error, "gap in the archive after the newest base backup");
            self.status.gaps += 1;
        } else if let [earlier_ranges @ .., _] = &history.ranges()[..] {
            // An earlier process may have counted these gaps, so they raise no alert.
            for range in earlier_ranges {
                let error = history.gap_error(range.last);
                tracing::warn!(
                    %error,
                    "some points before the newest base backup cannot be recovered"
                );
            }
        }
        if !has_gap {
            tracing::info!(%cluster, first = tail.last_fetched() + 1, "archiving");
        }

        self.upkeep.mark_outdated();
        self.upkeep.request_verification();
        let schedule = Schedule::new(operator.now(), &history, &tail);
        self.following = Some(Following {
            tail,
            schedule,
            buffered_since: None,
            catch_up_target: None,
            caught_up_at: None,
            has_logged_up_to_date: false,
        });
        Ok(())
    }

    /// Buffers the entries of `batch`, after checking that they continue the archived log.
    fn append(&mut self, now: Instant, batch: &Batch) -> Result<(), ArchiverError> {
        let tail = &self.following().tail;
        if let Some(term) = batch.status.previous_term
            && term != tail.last_term()
        {
            return Err(ArchiverError::OtherHistory(tail.last_fetched()));
        }

        for record in &batch.records {
            let segment_bytes = self.config.segment_bytes;
            let tail = &self.following().tail;
            // Searching by time requires that time never decreases within a segment.
            if tail.buffered_len() >= segment_bytes || tail.would_set_clock_back(record) {
                self.flush()?;
            }

            let following = self.following();
            following.tail.push(record, &batch.status);
            following.buffered_since.get_or_insert(now);
        }
        Ok(())
    }

    /// Returns how long to pause before the next batch.
    fn track_progress(&mut self, latest: LeaderPosition, batch: &Batch) -> Duration {
        let following = self.following();
        let fetched = following.tail.last_fetched();
        if let Some(reached) = following
            .catch_up_target
            .take_if(|goal| goal.executed <= fetched)
        {
            following.caught_up_at = Some(reached.observed_at);
        }
        if latest.executed <= fetched {
            following.caught_up_at = Some(latest.observed_at);
            return self.config.poll_interval;
        }

        following.catch_up_target.get_or_insert(latest);
        if batch.records.is_empty() {
            DISK_LOAD_PAUSE
        } else {
            Duration::ZERO
        }
    }

    /// Writes the buffered entries as a segment, and updates the status.
    fn flush(&mut self) -> Result<(), ArchiveError> {
        let Some(following) = &mut self.following else {
            return Ok(());
        };

        let len = following.tail.buffered_len();
        following.tail.write(&self.files, &*self.signer)?;
        following.buffered_since = None;
        following.schedule.add_bytes(len);
        self.status.bytes += len as u64;
        self.status.archived = following.tail.last_written();

        if let Some(fetched_at) = following.caught_up_at
            && following.schedule.has_base()
        {
            self.last_recoverable_at = fetched_at;
            self.status.has_caught_up = true;
            if !mem::replace(&mut following.has_logged_up_to_date, true) {
                tracing::info!(entry = self.status.archived, "the archive is up to date");
            }
        }
        Ok(())
    }

    fn following(&mut self) -> &mut Following {
        self.following
            .as_mut()
            .expect("entries are fetched only after a start")
    }
}

impl fmt::Debug for Archiver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Archiver")
            .field("directory", &self.directory)
            .field("status", &self.status)
            .finish_non_exhaustive()
    }
}

fn changes_membership(record: &StoredRecord) -> bool {
    Entry::parse(&record.entry).is_some_and(|entry| entry.kind == EntryKind::Membership)
}

async fn find_members(operator: &mut Operator<dyn Transport>) -> Result<Members, OperatorError> {
    // A restored cluster may have taken over the addresses.
    operator.forget_cluster();

    let report = operator.members(LEADER_SEARCH_TIMEOUT).await?;
    let (_, leader) = report.leader().ok_or(OperatorError::NoLeader {
        epoch: report.membership.epoch,
    })?;

    let leader = leader.addresses.requests;
    let addresses = report
        .membership
        .members
        .values()
        .map(|member| member.addresses.requests);
    Ok(Members {
        leader,
        others: addresses.filter(|address| *address != leader).collect(),
    })
}

/// Only the leader knows whether the archive is up to date.
async fn fetch_from_leader(
    operator: &mut Operator<dyn Transport>,
    leader: Address,
    first: LogIndex,
) -> Result<Batch, OperatorError> {
    let batch = operator.entries(leader, first).await?;
    if batch.status.is_leader {
        Ok(batch)
    } else {
        Err(OperatorError::NotLeader { address: leader })
    }
}

/// Asks the members in turn, and moves the one that still holds `first` to the front of `others`.
async fn fetch_from_others(
    operator: &mut Operator<dyn Transport>,
    others: &mut [Address],
    cluster: ClusterId,
    first: LogIndex,
) -> Option<Batch> {
    for position in 0..others.len() {
        if let Ok(batch) = operator.entries(others[position], first).await
            && batch.cluster == cluster
            && (batch.status.oldest..=batch.status.executed).contains(&first)
        {
            others.swap(0, position);
            return Some(batch);
        }
    }
    None
}
