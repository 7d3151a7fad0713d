//! Tails a cluster's log into an archive.

mod schedule;
mod tail;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, mem};

use hovercraft_admin::BoxFuture;
use hovercraft_admin::operator::{Batch, Operator, OperatorError, Transport};
use hovercraft_core::admin::RefusalReason;
use hovercraft_core::file_system::Files;
use hovercraft_core::{ClusterId, Instant, LogIndex};
use hovercraft_storage::backups::Backup;
use r2p2::Address;

use self::schedule::Schedule;
use self::tail::Tail;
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
    /// Time span of entries after which a new base is taken.
    pub base_interval: Duration,
    /// A new base is also taken once the entries outgrow both the last base and this size.
    pub base_bytes_min: u64,
    /// Initial backoff after a failed base; doubles with each failure.
    pub base_backoff: Duration,
    /// Time without a usable leader before the archiver fails, so that its supervisor notices.
    pub outage_max: Duration,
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
    /// Times that the next entry was no longer on any node.
    pub gaps: u64,
    /// Bases written.
    pub bases: u64,
    /// Failed attempts to take a base.
    pub base_failures: u64,
    /// Bytes of entries written.
    pub bytes: u64,
}

/// Copies every entry that a cluster executes into an archive.
///
/// The driver locks the directory and calls [`step`](Self::step) in a loop. When
/// [`start_base`](Self::start_base) returns `true`, the driver takes a backup through a
/// [`Staging`](crate::Staging) area. It must keep calling `step` meanwhile, using a second operator
/// for the backup, or the nodes could discard entries before they are fetched.
pub struct Archiver {
    files: Files,
    directory: PathBuf,
    signer: Box<dyn Signer>,
    config: ArchiverConfig,
    members: Option<Members>,
    following: Option<Following>,
    is_taking_base: bool,
    failing_since: Option<Instant>,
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
            failing_since: None,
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
            let pause = match self.fetch_batch(operator).await {
                Ok(pause) => {
                    if self.failing_since.take().is_some() {
                        tracing::info!("the leader is reachable again");
                    }
                    pause
                }
                Err(error) => {
                    // If the key has never worked, this isn't a key rotation.
                    let is_forbidden =
                        matches!(error, ArchiverError::Operator(OperatorError::Forbidden(_)));
                    let is_wrong_key = is_forbidden && self.following.is_none();
                    let is_transient = error.is_transient() && !is_wrong_key;
                    if self.failing_since.is_none() && is_transient {
                        tracing::warn!(%error, "cannot fetch entries; retrying");
                    }

                    let failing_since = *self.failing_since.get_or_insert(started_at);
                    let failing_for = operator.now().since(failing_since);
                    if !is_transient || failing_for >= self.config.outage_max {
                        self.flush()?;
                        return Err(error);
                    }
                    self.config.poll_interval
                }
            };

            let now = operator.now();
            if let Some(following) = &self.following
                && following.should_flush(now, &self.config)
            {
                self.flush()?;
            }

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
        if self.is_taking_base || self.failing_since.is_some() {
            return false;
        }
        let Some(Following { schedule, tail, .. }) = &self.following else {
            return false;
        };
        let Some(reason) = schedule.reason_for_new_base(now, tail, &self.config) else {
            return false;
        };

        tracing::info!(reason, "taking a base backup");
        self.is_taking_base = true;
        true
    }

    /// Returns the cluster whose latest entries are recoverable, assuming that its files are
    /// intact. The driver should verify them periodically.
    pub fn recoverable_cluster(&self) -> Option<ClusterId> {
        let following = self.following.as_ref()?;
        if !following.schedule.has_base() {
            return None;
        }
        Some(following.tail.cluster())
    }

    /// Schedules a new base because the newest one, or a later segment, is unusable.
    pub fn discard_base(&mut self) {
        if let Some(following) = &mut self.following {
            following
                .schedule
                .discard_base(following.tail.last_written());
            following.has_logged_up_to_date = false;
        }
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
            }
            None => self.status.base_failures += 1,
        }

        let Some(Following { schedule, tail, .. }) = &mut self.following else {
            return;
        };
        match base.filter(|base| base.cluster == tail.cluster()) {
            Some(base) => schedule.record_success(base, tail),
            None => schedule.record_failure(now, self.config.base_backoff),
        }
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
            None => find_members(operator).await?,
        };
        if self.following.is_none() {
            // Reading a large base takes a while, which must not count toward a later outage.
            self.start_following(operator, members.leader, None).await?;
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
                self.start_following(operator, members.leader, Some(cluster))
                    .await?;
                return Ok(Duration::ZERO);
            };
            batch = fallback;
        }
        self.members = Some(members);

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
        leader: Address,
        cluster_with_gap: Option<ClusterId>,
    ) -> Result<(), ArchiverError> {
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
        let history = History::list(&self.files, &self.directory, cluster, bases)
            .map_err(ArchiveError::from)?;
        history.sync_directories().map_err(ArchiveError::from)?;

        let after_segments = if has_gap {
            None
        } else {
            Tail::after_segments(&history)?
        };

        // The oldest base that connects to the leader's log gives the longest range. Failing that,
        // another member may still hold the entries after the newest base.
        let is_connected = |base: &&Backup| base.info.index + 1 >= status.oldest;
        let unconnected = bases.last().filter(|base| !has_gap && !is_connected(base));
        let candidates = bases.iter().filter(is_connected).chain(unconnected);
        let tail = after_segments
            .or_else(|| Tail::after_first_readable(&history, candidates))
            .unwrap_or_else(|| Tail::new(&history, status.executed, term, status.clock));

        match &self.following {
            Some(previous) if has_gap => {
                let first = previous.tail.last_fetched() + 1;
                tracing::warn!(
                    first,
                    last = tail.last_fetched(),
                    "gap in the archive: no node has these entries any more"
                );
                self.status.gaps += 1;
            }
            _ => tracing::info!(%cluster, first = tail.last_fetched() + 1, "archiving"),
        }

        let schedule = Schedule::new(&history, tail.last_fetched());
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
