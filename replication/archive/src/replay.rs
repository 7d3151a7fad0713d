//! Executes archived entries without a cluster.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use hovercraft_core::admin::ConfirmedHash;
use hovercraft_core::applier::{
    Applier, Committed, Completion, Effect, Overlap, Part, Step, Work, WorkQueue,
};
use hovercraft_core::checkpoint::{Store, peek_tables};
use hovercraft_core::log::LogRecord;
use hovercraft_core::log::clock::LogClock;
use hovercraft_core::log::entry::EntryKind;
use hovercraft_core::log::settings::SettingError;
use hovercraft_core::node::SnapshotMeta;
use hovercraft_core::service::table::EngineFiles;
use hovercraft_core::service::trail::Trail;
use hovercraft_core::service::{Reply, Versions};
use hovercraft_core::snapshot::{
    Opened, SnapshotInfo, SnapshotRequest, SnapshotStore, SnapshotStoreEvent,
};
use hovercraft_core::storage::StorageError;
use hovercraft_core::{Instant, LogIndex, Membership, Revocation, Settings, Skip, UnixTime};

use crate::segment::Segment;
use crate::{ArchiveError, History, Target, Verifier};

const LOOK_AHEAD: usize = 64;
const CHECKPOINT_BYTES: u64 = 32 << 20;

/// Opens a replay's table files. They start out empty, and every call must return the same ones.
pub type TableFiles<'a> = dyn Fn() -> Box<dyn EngineFiles> + 'a;

/// A replayed operation, or an entry without a request.
#[derive(Debug)]
pub struct Executed<'a> {
    /// The operation.
    pub operation: &'a Committed,
    /// The time of day of its entry; see [`LogClock::time_of_day`].
    pub time: Option<UnixTime>,
    /// Its effect, which is the only way to tell a write from its retransmission.
    pub effect: Effect,
    /// Only meaningful if the effect is `Wrote`, `Refused` or `Skipped`.
    pub reply: &'a Reply,
    /// Its callbacks and events, if the observer [wants](Observer::wants_trail) them.
    pub trail: &'a Trail,
}

/// Watches a [`Replay`].
pub trait Observer {
    /// Whether to record what callbacks do.
    fn wants_trail(&self) -> bool {
        false
    }

    /// Called for each operation, in log order.
    fn executed(&mut self, _: &Executed<'_>) {}

    /// Called periodically with the last executed index. Breaking aborts the replay with
    /// [`ArchiveError::Interrupted`].
    fn progress(&mut self, _: LogIndex) -> ControlFlow<()> {
        ControlFlow::Continue(())
    }
}

impl Observer for () {}

/// An offline replica that starts from a backup and executes later entries.
#[derive(Debug)]
pub struct Replay {
    applier: Applier,
    versions: Versions,
    meta: SnapshotMeta,
    clock: LogClock,
    current_file: PathBuf,
    base_index: LogIndex,
    verified: Option<LogIndex>,
    table_growth_at_checkpoint: u64,
}

impl Replay {
    /// Loads `backup`, opened from `path`, into a fresh `applier`. Without `tables`, all tables
    /// stay in memory.
    pub fn load(
        mut applier: Applier,
        versions: Versions,
        path: &Path,
        mut backup: Opened,
        tables: Option<&TableFiles<'_>>,
    ) -> Result<Self, ArchiveError> {
        let meta = SnapshotMeta::parse(&backup.meta)
            .ok_or_else(|| ArchiveError::Format(path.to_owned()))?;
        versions
            .check(&meta.settings.service)
            .map_err(ArchiveError::Incompatible)?;

        // No WAL owns these tables, so any id will do.
        let open_store = |tables: &TableFiles<'_>| Store::open(tables(), 0);
        match tables {
            Some(tables) if peek_tables(&mut backup)? => {
                let wanted = SnapshotRequest {
                    index: meta.index,
                    term: meta.term,
                    meta: backup.meta,
                };
                let checkpoint = open_store(tables)?.restore(&wanted, &mut backup.state)?;
                // Reopen the store to pick up the restored tables, as a node does on first start.
                applier = applier.with_store(open_store(tables)?);
                applier.resume(&checkpoint)?;
            }
            Some(tables) => {
                applier = applier.with_store(open_store(tables)?);
                applier.restore(&mut backup.state)?;
            }
            None => applier.restore(&mut backup.state)?,
        }

        if applier.applied() != meta.index || meta.index != backup.info.index {
            let detail = "its state and metadata are from different entries".to_owned();
            return Err(ArchiveError::Damaged {
                path: path.to_owned(),
                detail,
            });
        }

        let clock = LogClock::new(applier.apply_report().clock, meta.log_time);
        let base_index = meta.index;
        Ok(Self {
            applier,
            versions,
            meta,
            clock,
            current_file: path.to_owned(),
            base_index,
            verified: None,
            table_growth_at_checkpoint: 0,
        })
    }

    /// Index of the last executed entry.
    pub fn index(&self) -> LogIndex {
        self.meta.index
    }

    /// The time of day of the last executed entry; see [`LogClock::time_of_day`].
    pub fn time(&self) -> Option<UnixTime> {
        self.clock.time_of_day()
    }

    /// Index of the last archived hash that the state matched.
    pub fn verified(&self) -> Option<LogIndex> {
        self.verified
    }

    /// The last index at which the state is known to match the cluster's.
    pub fn last_confirmed(&self) -> LogIndex {
        self.verified.unwrap_or(self.base_index)
    }

    /// The applier, as of [`index`](Self::index).
    pub fn applier(&self) -> &Applier {
        &self.applier
    }

    /// Ends the replay, and returns its applier.
    pub fn into_applier(self) -> Applier {
        self.applier
    }

    /// Executes `history` up to `target`, checking every archived hash along the way. After an
    /// error, the state must not be saved.
    pub fn run(
        &mut self,
        history: &History,
        target: Target,
        verifier: &dyn Verifier,
        observer: &mut dyn Observer,
    ) -> Result<(), ArchiveError> {
        if is_past_target(target, self.index(), self.clock.now()) {
            return Err(history.missing_before_error(target, self.base_index));
        }

        let mut files = history.segments_after(self.index());
        while target != Target::Entry(self.index()) {
            let next_file = files.next().filter(|file| file.first <= self.index() + 1);
            let Some(file) = next_file else {
                // No segment continues from here, which is fine only at exactly the target time.
                return match target {
                    _ if self.index() < history.last() => Err(history.gap_error(self.index())),
                    Target::Time(time) if Some(time) == self.time() => Ok(()),
                    _ => Err(history.after_end_error()),
                };
            };
            if file.last <= self.index() {
                continue;
            }

            let segment = history.read(file, verifier)?;
            for overlapping in files.clone().take_while(|later| later.first <= file.last) {
                segment.check_overlap(&history.read(overlapping, verifier)?)?;
            }

            self.execute_segment(&segment, target, observer)?;
            if self.index() < file.last {
                break;
            }
        }

        // Before the cluster's clock is set, only the oldest base proves that the cluster existed
        // at the target time.
        if let Target::Time(time) = target
            && self.time().is_none()
        {
            let oldest_base_time = history.ranges().first().and_then(|range| range.from);
            if oldest_base_time.is_none_or(|from| time < from) {
                return Err(ArchiveError::NoBase);
            }
        }
        Ok(())
    }

    /// Returns the current settings with the revocations in `later` added.
    pub fn settings_with(&self, later: &[Revocation]) -> Result<Settings, SettingError> {
        let current = self.applier.settings();
        later.iter().try_fold(current.clone(), |settings, new| {
            let known = current.revoked.iter().find(|old| old.key() == new.key());
            let epochs = known.map_or(new.epochs(), |old| old.epochs().union(new.epochs()));
            settings.with_revocation(new.key(), epochs)
        })
    }

    /// Writes the state to `store` as the snapshot that a node would have taken at this entry.
    ///
    /// `settings` come from [`settings_with`](Self::settings_with). They go into the metadata,
    /// where a restored cluster takes its first settings from, so the state stays exact.
    pub fn save(
        &self,
        store: &mut dyn SnapshotStore,
        settings: Settings,
    ) -> Result<SnapshotInfo, StorageError> {
        let SnapshotRequest { index, term, meta } = self.snapshot_wanted(settings);
        let saved = store.put(index, term, &meta, Box::new(self.applier.freeze()));
        self.check_tables()?;
        saved
    }

    /// Executes the remaining entries of `segment`, stopping early at `target`.
    fn execute_segment(
        &mut self,
        segment: &Segment,
        target: Target,
        observer: &mut dyn Observer,
    ) -> Result<(), ArchiveError> {
        if segment.term_at(self.index()) != self.meta.term {
            return Err(ArchiveError::Conflict {
                one: segment.path().to_owned(),
                other: self.current_file.clone(),
                index: self.index(),
            });
        }
        segment.path().clone_into(&mut self.current_file);

        let records = segment.records_from(self.index() + 1);
        let mut clock = self.clock;
        let first_past_target = (self.index() + 1..)
            .zip(records)
            .position(|(index, record)| {
                clock = clock.after_entry(&record.entry, &record.body);
                is_past_target(target, index, clock.now())
            });
        let records = &records[..first_past_target.unwrap_or(records.len())];

        // A single tick can change as many rows as a whole batch of requests.
        let batches = records
            .split_inclusive(|record| record.entry.may_fire_timers(&record.body))
            .flat_map(|records| records.chunks(LOOK_AHEAD));
        for batch in batches {
            self.execute_records(segment, batch, observer)?;
            self.checkpoint_if_due()?;
            if observer.progress(self.index()).is_break() {
                return Err(ArchiveError::Interrupted);
            }
        }
        Ok(())
    }

    /// Executes `records`, and compares the state with each hash that `segment` holds for them.
    fn execute_records(
        &mut self,
        segment: &Segment,
        records: &[LogRecord],
        observer: &mut dyn Observer,
    ) -> Result<(), ArchiveError> {
        let header = segment.header();
        let hash_at = |index| {
            let found = header
                .hashes
                .binary_search_by_key(&index, ConfirmedHash::index);
            found.ok().map(|position| header.hashes[position])
        };

        let mut queue = WorkQueue::new(Overlap::Pipeline);
        for (index, record) in (self.index() + 1..).zip(records) {
            let LogRecord { entry, body, .. } = record.clone();
            if let Some(bits) = header.skips.get(&index) {
                queue.push(Work::Skip(index, Skip::from_bits(*bits)));
            }
            queue.push(Work::Apply(Committed {
                index,
                entry,
                body,
                received: Instant::ZERO,
                replayed: true,
                part: Part::WHOLE,
            }));
            if hash_at(index).is_some() {
                queue.push(Work::Digest);
            }
        }

        queue.start_slice(&mut self.applier);
        while let Ok(Step::Execute) = queue.poll(&mut self.applier, &mut |_, _| {}) {
            if self.execute_first(&mut queue, observer)? == Completion::Applied {
                self.meta.index = self.applier.applied();
                self.meta.term = segment.term_at(self.meta.index);
            }

            if let Some(digest) = self.applier.take_digest() {
                self.check_tables()?;
                let archived = hash_at(digest.index);
                if !archived.is_some_and(|hash| hash.matches(digest, self.versions.version())) {
                    return Err(ArchiveError::HashMismatch {
                        path: self.current_file.clone(),
                        index: digest.index,
                    });
                }
                self.verified = Some(digest.index);
            }
        }
        assert!(queue.is_empty(), "replayed entries need no workers");
        Ok(())
    }

    /// Updates what a snapshot says about the log, and returns the clock after `committed`.
    fn prepare_for(&mut self, committed: &Committed) -> Result<LogClock, ArchiveError> {
        match committed.entry.kind {
            EntryKind::Settings => {
                let next =
                    Settings::parse(&committed.body).expect("the segment has checked its records");
                let active = self.applier.settings().service_version();
                self.versions
                    .check_change(active, &next.service)
                    .map_err(ArchiveError::Incompatible)?;
            }
            EntryKind::Membership => {
                self.meta.membership = Membership::parse(&committed.body)
                    .expect("the segment has checked its records");
            }
            EntryKind::Request | EntryKind::SessionOpen => {
                self.meta.used_keys.insert(committed.entry.request.key);
            }
            _ => {}
        }
        Ok(self.clock.after_entry(&committed.entry, &committed.body))
    }

    fn execute_first(
        &mut self,
        queue: &mut WorkQueue,
        observer: &mut dyn Observer,
    ) -> Result<Completion, ArchiveError> {
        let clock = match queue.first().map(|first| &first.work) {
            Some(Work::Apply(committed)) => self.prepare_for(committed)?,
            _ => self.clock,
        };
        let time = clock.time_of_day();
        let wants_trail = observer.wants_trail();
        let take_trail = |applier: &mut Applier| wants_trail.then(|| applier.take_trail());
        // This also starts the recording.
        take_trail(&mut self.applier);
        let mut observe = |applier: &mut Applier, operation: &Committed, effect| {
            let trail = take_trail(applier).unwrap_or_default();
            observer.executed(&Executed {
                operation,
                time,
                effect,
                reply: applier.last_reply(),
                trail: &trail,
            });
            true
        };

        match queue.execute(&mut self.applier, &mut |_, _| {}, &mut observe) {
            Ok(completion) => {
                self.clock = clock;
                Ok(completion)
            }
            Err(panic) => {
                self.check_tables()?;
                Err(ArchiveError::Panic {
                    index: panic.index,
                    message: panic.message.into(),
                })
            }
        }
    }

    fn checkpoint_if_due(&mut self) -> Result<(), StorageError> {
        let growth = self.applier.apply_report().table_growth;
        if let Some(store) = self.applier.store()
            && growth >= self.table_growth_at_checkpoint + CHECKPOINT_BYTES
        {
            let wanted = self.snapshot_wanted(self.applier.settings().clone());
            let saved = self.applier.freeze().save(store, &wanted)?;
            if let SnapshotStoreEvent::NotSaved(Some(error)) = saved {
                return Err(error);
            }
            self.table_growth_at_checkpoint = growth;
        }
        Ok(())
    }

    /// Surfaces a failed table read, which would otherwise look like a service panic.
    fn check_tables(&self) -> Result<(), StorageError> {
        self.applier.store().map_or(Ok(()), |store| store.check())
    }

    fn snapshot_wanted(&self, settings: Settings) -> SnapshotRequest {
        let meta = SnapshotMeta {
            known_in: self.meta.known_in.max(self.meta.term),
            log_time: self.clock.log_time(),
            settings,
            used_keys: self.meta.used_keys.clone(),
            // A restore drops the sessionless requests anyway.
            sessionless: Vec::new(),
            membership: self.meta.membership.clone(),
            ..self.meta
        };

        SnapshotRequest {
            index: meta.index,
            term: meta.term,
            meta: meta.emit(),
        }
    }
}

fn is_past_target(target: Target, index: LogIndex, time: UnixTime) -> bool {
    match target {
        Target::Entry(last) => index > last,
        Target::Time(last) => time > last,
    }
}
