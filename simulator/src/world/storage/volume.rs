use std::fmt;
use std::time::Duration;

use hovercraft_core::checkpoint::DurableSnapshotStore;
use hovercraft_core::checkpoint::load_newest;
use hovercraft_core::file_system::Access;
use hovercraft_core::message::{AppendAck, Envelope, Message};
use hovercraft_core::snapshot::{MemorySnapshotStore, Opened, SnapshotStoreEvent};
use hovercraft_core::storage::{
    Data, DiskSpace, Identity, MemoryWal, Persist, StorageError, Stored, Terms, Wal,
};
use hovercraft_core::{Destination, LogIndex, Membership, Node, NodeId, Term};
use hovercraft_simulated_disk::{Loss, Trap};
use r2p2::Instant;
use rand::RngExt;
use rand::rngs::SmallRng;

use super::data_dir::snapshot_path;
use super::disk::{DiskConfig, DiskThread};
use super::drive::{DamageLimit, DataCopy, Drive, NextStart, OpenFiles, Restoration, StoreDamage};
use super::small_disk::Squeeze;
use super::snapshot_thread::{SnapshotStore, StorageStep};
use crate::checkers::{self, Checkers, Violation, persisted};
use crate::event::DiskFault;
use crate::streams::stream;
use crate::world::config::WorldConfig;
use crate::world::record::tally::CounterTotals;

/// A killed process makes fewer than this many further file changes.
const LAST_CHANGES_MAX: u32 = 8;

/// How many syncs after a new term or vote it may be damaged. Any later, and the WAL's summaries
/// and the registers would hold copies of it.
const VOTE_SYNCS_MAX: u32 = 6;

/// A fault armed in advance, to hit a durable node at a chosen moment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskTrap {
    /// Crash after this many file changes, possibly mid-write.
    Crash(u32),
    /// Fail the next sync, discarding some of the file's unsynced data.
    FailedSync,
}

#[derive(Clone, Copy, Debug, Default)]
struct Counters {
    crashes_between_file_changes: u64,
    starts_crashed: u64,
    starts_behind_snapshot: u64,
    audits: u64,
    votes_audited: u64,
    votes_damaged: u64,
    slow_steps: u64,
}

/// A host's storage. A non-durable node has no drive, and keeps its snapshots in memory.
pub struct Volume {
    node: NodeId,
    drive: Option<Drive>,
    thread: Option<DiskThread>,
    snapshot_store: SnapshotStore,
    speed: DiskConfig,
    rng: SmallRng,
    is_snapshot_store_full: bool,
    trap: Option<DiskTrap>,
    corrupt_after_start: Option<u64>,
    should_corrupt_at_seal: bool,
    should_corrupt_vote: bool,
    syncs_until_vote_damage: Option<u32>,
    vote_rng: SmallRng,
    was_trapped: bool,
    closes_at_kill: bool,
    /// The log's terms and the current term as loaded, kept for
    /// [`check_restored`](Self::check_restored).
    loaded: Option<LoadedTerms>,
    /// The snapshot that the node restored its log from. Earlier entries only serve peers.
    started_from: LogIndex,
    is_audited: bool,
    verdict: checkers::Result,
    counters: Counters,
}

/// The terms that a node loaded from its files.
#[derive(Debug)]
struct LoadedTerms {
    log: Terms,
    current: Term,
}

impl Volume {
    pub(crate) fn new(world: &WorldConfig, id: u16, starts: u64, snapshot_store_seed: u64) -> Self {
        let stream_number = u64::from(id) << 32 | starts;
        let mut rng = stream(world.seed, "disk", stream_number);
        let drive = if world.node.durable {
            Some(Drive::new(
                world.storage,
                (world.node.group, NodeId(id)),
                rng.random(),
            ))
        } else {
            None
        };
        Self {
            node: NodeId(id),
            drive,
            thread: None,
            snapshot_store: SnapshotStore::new(world.disk, snapshot_store_seed),
            speed: world.disk,
            rng,
            is_snapshot_store_full: false,
            trap: None,
            corrupt_after_start: None,
            should_corrupt_at_seal: false,
            should_corrupt_vote: false,
            syncs_until_vote_damage: None,
            vote_rng: stream(world.seed, "votes", stream_number),
            was_trapped: false,
            closes_at_kill: false,
            loaded: None,
            started_from: 0,
            is_audited: world.checks,
            verdict: Ok(()),
            counters: Counters::default(),
        }
    }

    /// The data reported to the node as durable, if there is a disk.
    pub fn stored(&self) -> Option<&Stored> {
        self.drive.as_ref().map(Drive::stored)
    }

    /// The index of the running node's newest checkpoint.
    pub fn checkpoint(&self) -> Option<LogIndex> {
        self.snapshot_store.checkpoint().map(|info| info.index)
    }

    /// Copies a durable node's disk, like a snapshot of the whole machine.
    pub fn copy(&self) -> DataCopy {
        self.drive
            .as_ref()
            .expect("only durable nodes have data")
            .copy()
    }

    /// Flushes the page cache, as the OS eventually does without syncs.
    pub fn write_back(&mut self) {
        if let Some(drive) = &mut self.drive {
            drive.write_back();
        }
    }

    pub(crate) fn cut_power(&mut self, loss: Loss) -> bool {
        self.drive
            .as_mut()
            .is_some_and(|drive| drive.cut_power(loss))
    }

    pub(crate) fn copy_with_lost_vote(&mut self) -> Option<DataCopy> {
        self.drive
            .as_mut()?
            .copy_with_lost_vote(self.thread.as_mut()?.wal())
    }

    pub(crate) fn corrupt_next_vote(&mut self) {
        self.should_corrupt_vote = true;
    }

    /// Delays the next `step`, even if it happens in a later process.
    pub fn delay_next(&mut self, step: StorageStep, delay: Duration) {
        self.snapshot_store.delay_next(step, delay);
    }

    pub(crate) fn remove_delays(&mut self) {
        self.snapshot_store.remove_delays();
    }

    /// Flips the bit selected by `choice` (0 is the middle) in the newest snapshot, or fails the
    /// next lookup if there is only a checkpoint.
    ///
    /// Returns whether a running durable node had either.
    pub fn damage_snapshot(&mut self, choice: u64) -> bool {
        let Some(drive) = &mut self.drive else {
            return false;
        };
        let Some(info) = self.snapshot_store.files().pop() else {
            if self.snapshot_store.checkpoint().is_none() {
                return false;
            }
            drive.fail_next_lookup();
            return true;
        };

        let path = snapshot_path(&info);
        let len = drive
            .disk()
            .files()
            .open(&path, Access::Read)
            .and_then(|file| file.size());
        len.is_ok_and(|len| drive.flip_bit(path, 0..len, choice))
    }

    /// Flips a bit in the WAL batch holding entry `index`. Returns whether a running durable node
    /// had that entry.
    pub fn damage_record(&mut self, index: LogIndex) -> bool {
        let Some((drive, thread)) = self.drive.as_mut().zip(self.thread.as_mut()) else {
            return false;
        };
        let Some((path, offsets)) = thread.wal().locate(index) else {
            return false;
        };
        drive.flip_bit(path, offsets, self.rng.random())
    }

    pub(crate) fn corrupt_before_start(&mut self) {
        if let Some(drive) = &mut self.drive {
            drive.set_next_start(NextStart::Damaged);
        }
    }

    /// Flips a bit in the snapshot that the next process installs, after startup has verified it.
    pub fn corrupt_after_start(&mut self, choice: u64) {
        self.corrupt_after_start = Some(choice);
    }

    /// Damages the next snapshot that the node receives, just before it's verified.
    pub fn corrupt_next_received(&mut self) {
        self.should_corrupt_at_seal = true;
    }

    /// Describes the damage, if any was done.
    pub(crate) fn damage(&mut self, limit: DamageLimit) -> Result<Option<String>, Violation> {
        assert!(self.thread.is_none(), "the node must be stopped");
        let Some(drive) = &mut self.drive else {
            return Ok(None);
        };
        let node = self.node;
        drive
            .damage(limit)
            .map_err(|what| Violation::NotDurable { node, what })
    }

    /// Changes the durability and segment size of a node whose store was
    /// [closed](Self::close_at_next_kill).
    pub fn reconfigure(&mut self, syncs: bool, segment_bytes: u64) {
        if let Some(drive) = &mut self.drive {
            drive.reconfigure(syncs, segment_bytes);
        }
    }

    pub(crate) fn break_store(&mut self, damage: StoreDamage) {
        assert!(
            self.thread.is_none(),
            "cannot break the store of a running node"
        );
        self.drive
            .as_mut()
            .expect("only durable nodes have data")
            .break_store(damage);
    }

    pub(crate) fn broken_data(&self) -> Option<Data> {
        self.drive.as_ref()?.broken_data()
    }

    pub(crate) fn repair_at_next_start(&mut self) {
        if let Some(drive) = &mut self.drive {
            drive.set_next_start(NextStart::Repaired);
        }
        self.corrupt_after_start = None;
    }

    /// Makes the next kill close the store cleanly, as in an orderly shutdown.
    pub fn close_at_next_kill(&mut self) {
        self.closes_at_kill = true;
    }

    /// Keeps the running process from changing any more files.
    pub(crate) fn freeze(&mut self) {
        if let Some(drive) = &self.drive {
            drive.disk().end_process();
        }
    }

    /// The term of the stored entry at `index`, if it's certain to be intact.
    pub(crate) fn intact_term_at(&self, index: LogIndex) -> Option<Term> {
        let drive = self.drive.as_ref()?;
        if drive.is_damaged() || drive.lost_records().contains(&index) {
            return None;
        }

        let log = &drive.stored().log;
        if index <= log.base().0 {
            return None;
        }
        log.term_at(index)
    }

    /// Whether data damaged during the current process is still on disk.
    pub fn is_damaged(&self) -> bool {
        self.drive.as_ref().is_some_and(Drive::is_damaged)
    }

    /// Arms a trap for the current process. A no-op unless a durable node is running.
    pub fn set_trap(&mut self, trap: DiskTrap) {
        let Some(drive) = &self.drive else { return };
        if self.thread.is_none() {
            return;
        }

        self.trap = Some(trap);
        drive.disk().set_trap(Some(match trap {
            DiskTrap::Crash(changes) => (Trap::Crash, changes),
            DiskTrap::FailedSync => (Trap::FailedSync, 0),
        }));
    }

    pub(crate) fn take_trapped(&mut self) -> bool {
        std::mem::take(&mut self.was_trapped)
    }

    /// Cuts a stopped node's power. Unsynced data may be lost only with durability `sync`.
    pub(crate) fn lose_power(&mut self) {
        if let Some(drive) = &mut self.drive {
            drive.lose_power();
        }
    }

    /// Changes the speed of the disk and snapshot store.
    pub fn set_speed(&mut self, config: DiskConfig) {
        self.snapshot_store.set_config(config);
        self.speed = config;
    }

    /// Sets whether the snapshot store is out of space.
    pub fn set_snapshot_store_full(&mut self, is_full: bool) {
        self.is_snapshot_store_full = is_full;
    }

    /// Lets a competing process take space on a [small](crate::world::StorageConfig::is_small) disk
    /// until `until`.
    pub fn squeeze(&mut self, squeeze: Squeeze, until: Instant) {
        if let Some(drive) = &mut self.drive {
            drive.squeeze(squeeze, until);
        }
    }

    pub(crate) fn is_squeezed(&self) -> bool {
        self.drive.as_ref().is_some_and(Drive::is_squeezed)
    }

    /// Ends a [squeeze](Self::squeeze), as if an operator had deleted the competing files.
    pub fn free_space(&mut self) {
        if let Some(drive) = &mut self.drive {
            drive.free_space();
        }
    }

    /// Measures a small disk if that is due, recording a violation if the node has used too much of
    /// it.
    pub(crate) fn measure(
        &mut self,
        now: Instant,
        node: Option<&Node>,
        largest_state: &mut u64,
    ) -> Option<DiskSpace> {
        let what = match self.drive.as_mut()?.measure(now, node, largest_state) {
            Ok(space) => return space,
            Err(what) => what,
        };

        let rule = "a node stays above the floor of an unshared disk of the documented size \
                            (docs/internals/protocol/snapshots.md#disk-space)";
        if self.verdict.is_ok() {
            self.verdict = Err(Violation::RuleBroken {
                rule,
                node: self.node,
                what,
            });
        }
        None
    }

    pub(crate) fn set_seal_delay(&mut self, delay: Duration) {
        self.snapshot_store.set_seal_delay(delay);
    }

    /// Returns the step that the snapshot thread is working on.
    pub(crate) fn current_step(&self) -> Option<StorageStep> {
        self.snapshot_store.current_step()
    }

    pub(crate) fn sealing_index(&self) -> Option<LogIndex> {
        self.snapshot_store.sealing().map(|info| info.index)
    }

    /// Returns whether the fault changed.
    pub(crate) fn set_fault(&mut self, fault: Option<DiskFault>) -> bool {
        self.drive
            .as_mut()
            .is_some_and(|drive| drive.set_fault(fault) != fault)
    }

    pub(crate) fn disarm_traps(&mut self) {
        self.trap = None;
        self.should_corrupt_vote = false;
        self.should_corrupt_at_seal = false;
        if let Some(drive) = &self.drive {
            drive.disk().set_trap(None);
        }
    }

    pub(crate) fn replace(&mut self, world: &WorldConfig, starts: u64) {
        *self = Self {
            counters: Counters {
                slow_steps: self.counters.slow_steps + self.snapshot_store.delays_applied(),
                ..self.counters
            },
            ..Self::new(world, self.node.0, starts, self.node.0.into())
        };
    }

    pub(crate) fn roll_back(&mut self, copy: DataCopy) {
        self.drive
            .as_mut()
            .expect("only durable nodes have data")
            .roll_back(copy);
    }

    pub(crate) fn restore(
        &mut self,
        backup: Opened,
        first: &Membership,
        may_fail: bool,
    ) -> Restoration {
        self.drive
            .as_mut()
            .expect("only durable nodes have data")
            .restore(backup, first, may_fail)
    }

    pub(crate) fn add_counters(&self, totals: &mut CounterTotals) {
        let Counters {
            crashes_between_file_changes,
            starts_crashed,
            starts_behind_snapshot,
            audits,
            ..
        } = self.counters;
        for (name, count) in [
            ("crashes_between_file_changes", crashes_between_file_changes),
            ("starts_crashed", starts_crashed),
            ("starts_behind_snapshot", starts_behind_snapshot),
            ("disk_audits", audits),
            ("votes_audited", self.counters.votes_audited),
            ("votes_damaged", self.counters.votes_damaged),
            (
                "slow_steps",
                self.counters.slow_steps + self.snapshot_store.delays_applied(),
            ),
        ] {
            *totals.entry(name).or_default() += count;
        }
    }

    /// Returns `None` without a disk, and panics if the files can't be loaded.
    pub(crate) fn load(&mut self, identity: &Identity) -> Option<Stored> {
        if self.thread.is_some() {
            self.crash();
        }
        let drive = self.drive.as_mut()?;

        let cannot_start = |error: StorageError| -> ! {
            panic!(
                "{:?} cannot start from its files: {}",
                identity.member,
                error.detail()
            )
        };
        let (mounted, crashes) = drive
            .mount(identity)
            .unwrap_or_else(|error| cannot_start(error));
        let OpenFiles {
            mut store,
            mut snapshot_store,
            tables,
            mut stored,
        } = mounted;
        let verdict = drive.check_loaded(&stored, &mut store.wal());
        load_newest(&mut snapshot_store, &tables, &mut stored)
            .unwrap_or_else(|error| cannot_start(error));
        drive
            .free_at_start(&mut store, &mut snapshot_store, &tables, &mut stored)
            .unwrap_or_else(|error| cannot_start(error));

        let thread = DiskThread::new(store);
        if let Some((newest, _)) = &stored.snapshot
            && stored.log.term_at(newest.index) != Some(newest.term)
        {
            self.counters.starts_behind_snapshot += 1;
        }
        self.snapshot_store.restart(
            Box::new(DurableSnapshotStore::new(snapshot_store, &tables)),
            Some(tables),
        );
        self.thread = Some(thread);
        self.was_trapped = false;
        self.loaded = Some(LoadedTerms {
            log: stored.log.clone(),
            current: stored.hard_state.term,
        });
        self.started_from = stored.snapshot_index();
        self.counters.starts_crashed += crashes;

        self.record_audit(verdict);
        self.audit();
        if let Some(choice) = self.corrupt_after_start.take() {
            self.damage_snapshot(choice);
        }
        Some(stored)
    }

    pub(crate) fn has_crashed(&self) -> bool {
        self.trap.is_some()
            && self
                .drive
                .as_ref()
                .is_some_and(|drive| drive.disk().has_crashed())
    }

    /// Ends the process, possibly with a power loss. Work in flight stops after a random number of
    /// file changes.
    pub(crate) fn crash(&mut self) {
        let was_trapped = self.has_crashed();
        if std::mem::take(&mut self.closes_at_kill) && !was_trapped {
            self.thread = None;
            if let Some(drive) = &mut self.drive {
                drive.end_process();
            }
        }

        if let Some(mut thread) = self.thread.take()
            && let Some(drive) = &mut self.drive
        {
            drive.crash_within(LAST_CHANGES_MAX);
            // The node never sees these results.
            let is_snapshot_store_first = self.rng.random();
            if is_snapshot_store_first {
                _ = self.snapshot_store.finish_job(thread.wal());
            }
            _ = thread.end_sync(drive.acknowledged());
            if !is_snapshot_store_first {
                _ = self.snapshot_store.finish_job(thread.wal());
            }

            // Dropping the store closes it, unless the process has already ended.
            let unclosed_thread = if self.rng.random_ratio(3, 4) {
                Some(thread)
            } else {
                drop(thread);
                None
            };
            if drive.disk().has_crashed() {
                self.counters.crashes_between_file_changes += 1;
            }
            drive.end_process();
            drop(unclosed_thread);

            self.trap = None;
            self.was_trapped = was_trapped;
        }
        self.snapshot_store
            .restart(Box::new(MemorySnapshotStore::new()), None);
    }

    pub(crate) fn snapshot_store(&mut self) -> &mut SnapshotStore {
        &mut self.snapshot_store
    }

    pub(crate) fn with_wal<R>(
        &mut self,
        read: impl FnOnce(&mut SnapshotStore, &mut dyn Wal) -> R,
    ) -> R {
        match &mut self.thread {
            Some(thread) => read(&mut self.snapshot_store, thread.wal()),
            None => read(&mut self.snapshot_store, &mut MemoryWal::default()),
        }
    }

    /// Queues a batch. If a sync starts, returns the time after which to call [`Volume::end_sync`].
    pub(crate) fn submit(&mut self, batch: Persist) -> Option<Duration> {
        self.thread
            .as_mut()
            .expect("durable nodes have disks")
            .push(batch);
        self.begin_sync()
    }

    fn begin_sync(&mut self) -> Option<Duration> {
        if !self.thread.as_mut()?.begin_sync() {
            return None;
        }
        Some(self.speed.sample_duration(&mut self.rng))
    }

    /// Completes the current sync.
    ///
    /// Returns the last durable batch number, and the duration of the next sync if one starts.
    pub(crate) fn end_sync(&mut self) -> Result<(u64, Option<Duration>), StorageError> {
        let (drive, thread) = self
            .drive
            .as_mut()
            .zip(self.thread.as_mut())
            .expect("a sync is in progress");

        // An audit that is due happens either partway through the writes, or after them.
        let is_audit_due = drive.poll_audit_due();
        let is_audit_midway = self.rng.random();
        let (result, verdict) = if is_audit_due && is_audit_midway && self.is_audited {
            drive.audit_during(|acknowledged| thread.end_sync(acknowledged))
        } else {
            (thread.end_sync(drive.acknowledged()), Ok(()))
        };
        result?;

        // A newly stored term or vote sometimes becomes a target for damage.
        let previous_hard_state = drive.stored().hard_state;
        drive.acknowledged().mark_synced();
        drive.write_back_sometimes();
        let has_new_vote = drive.stored().hard_state != previous_hard_state;
        if has_new_vote && (self.should_corrupt_vote || self.vote_rng.random_ratio(1, 3)) {
            let syncs = self.vote_rng.random_range(0..VOTE_SYNCS_MAX);
            self.syncs_until_vote_damage.get_or_insert(syncs);
        }
        if self.rng.random() {
            drive.disk().run_background();
        }

        // Audit right after a failed sync, because the next one would rewrite the same pages and
        // hide the loss.
        let has_sync_failed = self.trap == Some(DiskTrap::FailedSync) && !drive.disk().has_trap();
        if has_sync_failed {
            self.trap = None;
        }
        let durable_batch = drive.stored().number;
        self.record_audit(verdict);
        if (is_audit_due && !is_audit_midway) || has_sync_failed {
            self.audit();
        }

        if self.syncs_until_vote_damage == Some(0) {
            self.damage_vote();
        }
        self.syncs_until_vote_damage = self
            .syncs_until_vote_damage
            .and_then(|syncs| syncs.checked_sub(1));
        Ok((durable_batch, self.begin_sync()))
    }

    /// Audits damage to the newest term and vote. After [`Self::corrupt_next_vote`], also crashes
    /// the node and damages its real files.
    fn damage_vote(&mut self) {
        let Some((drive, thread)) = self.drive.as_mut().zip(self.thread.as_mut()) else {
            return;
        };

        let verdict = if self.is_audited {
            self.counters.votes_audited += 1;
            drive.audit_vote(thread.wal())
        } else {
            Ok(())
        };
        if std::mem::take(&mut self.should_corrupt_vote) {
            drive.set_next_start(NextStart::DamagedVote);
            self.set_trap(DiskTrap::Crash(0));
            self.counters.votes_damaged += 1;
        }
        self.record_audit(verdict);
    }

    pub(crate) fn run_idle_work(&mut self, now: Instant) -> Result<(), StorageError> {
        let Some((drive, thread)) = self.drive.as_mut().zip(self.thread.as_mut()) else {
            return Ok(());
        };
        if !thread.run_idle_work(now)? {
            return Ok(());
        }

        drive.disk().run_background();
        drive.note_idle();
        if self.is_audited && self.rng.random_ratio(1, 16) {
            let verdict = drive.audit_damage();
            self.record_audit(verdict);
        }
        Ok(())
    }

    /// Completes the current snapshot store job.
    ///
    /// Returns the finished job's event and the next job's duration.
    pub(crate) fn end_job(
        &mut self,
    ) -> Result<(Option<SnapshotStoreEvent>, Option<Duration>), StorageError> {
        let snapshot_store = &mut self.snapshot_store;
        let is_taking = snapshot_store.is_taking();
        let is_sealing = snapshot_store.is_sealing();

        let event = match (&mut self.drive, &mut self.thread) {
            (Some(drive), Some(thread)) => {
                let received = snapshot_store
                    .sealing()
                    .filter(|_| drive.has_received_file());
                let was_listed =
                    received.is_some_and(|info| snapshot_store.files().contains(&info));
                let is_damaged = is_sealing
                    && std::mem::take(&mut self.should_corrupt_at_seal)
                    && received.is_some_and(|info| drive.damage_received(&info));

                let mut run_job = || snapshot_store.finish_job(thread.wal());
                let result = if self.is_snapshot_store_full {
                    drive.while_full(run_job)
                } else {
                    run_job()
                };

                // A wrong decision here would only cost a restart, which no other check notices.
                if let Some(info) = received {
                    let is_new = !was_listed && snapshot_store.files().contains(&info);
                    self.record_audit(match &result {
                        _ if is_damaged && is_new => {
                            Err("it stores a received snapshot that is damaged".to_owned())
                        }
                        Err(StorageError::Damaged(what)) if !is_damaged => {
                            Err(format!("it loses an intact received snapshot: {what}"))
                        }
                        _ => Ok(()),
                    });
                }
                result
            }
            _ if self.is_snapshot_store_full => {
                snapshot_store.finish_job_without_space(&mut MemoryWal::default())
            }
            _ => snapshot_store.finish_job(&mut MemoryWal::default()),
        }?;

        if (is_taking || is_sealing) && self.thread.is_some() && self.rng.random_ratio(1, 16) {
            self.audit();
        }
        // For a moment, the WAL doesn't continue the newest snapshot.
        if is_sealing
            && self.is_audited
            && let Some(drive) = &mut self.drive
        {
            let verdict = drive.audit_damage();
            self.record_audit(verdict);
        }
        Ok((event, self.snapshot_store.start_next_job()))
    }

    /// Audits the drive's durability, and occasionally also its handling of damage and restarts.
    fn audit(&mut self) {
        if !self.is_audited {
            return;
        }
        let Some(drive) = &mut self.drive else { return };

        let mut verdict = drive.audit(
            &self.snapshot_store.files(),
            self.snapshot_store.newest_in_store(),
        );
        if verdict.is_ok() && self.counters.audits % 3 == 2 {
            verdict = drive.audit_damage();
        }
        if verdict.is_ok() && self.counters.audits % 16 == 7 {
            verdict = drive
                .audit_restart()
                .map_err(|what| format!("if it fails and starts again, {what}"));
        }

        self.counters.audits += 1;
        self.record_audit(verdict);
    }

    fn record_audit(&mut self, verdict: Result<(), String>) {
        if self.verdict.is_ok() {
            self.verdict = verdict.map_err(|what| Violation::NotDurable {
                node: self.node,
                what,
            });
        }
    }

    /// Checks that entry `index` would survive any crash, and surfaces violations found by earlier
    /// starts and audits.
    pub(crate) fn check_persisted(&self, node: &Node, index: LogIndex) -> checkers::Result {
        let Some(stored) = self.stored() else {
            return Ok(());
        };
        self.verdict.clone()?;

        // A damaged node acknowledges nothing, and its temporary log may end at a snapshot that it
        // has since replaced.
        if node.damaged_at().is_some() {
            return Ok(());
        }

        // The node must not rely on a record that was found damaged at a start.
        let oldest = node.consensus().log().oldest().max(self.started_from + 1);
        if let Some(drive) = &self.drive
            && let Some(lost) = drive.lost_records().range(oldest..).next()
            && *lost <= index
        {
            return Err(Violation::NotDurable {
                node: self.node,
                what: format!("it counts the lost entry {lost}"),
            });
        }

        // Entries covered by a snapshot may be gone from the WAL, and their ack may have waited for
        // the same sync as the snapshot.
        if index < stored.log.base().0 {
            return Ok(());
        }
        let durable_term = self
            .snapshot_store
            .term_at(index)
            .or_else(|| stored.log.term_at(index));
        persisted::check_entry(
            node.me().node(),
            index,
            node.consensus().log().term_at(index),
            durable_term,
        )
    }

    /// Checks, once per process, that the restored log hasn't dropped a committed entry whose
    /// quorum may have included this node.
    pub(crate) fn check_restored(&mut self, node: &Node, checkers: &Checkers) -> checkers::Result {
        if node.damaged_at().is_some() {
            return Ok(());
        }
        let Some(LoadedTerms {
            log: loaded,
            current: stored_term,
        }) = self.loaded.take()
        else {
            return Ok(());
        };
        self.started_from = node
            .snapshots()
            .map(|info| info.index)
            .fold(self.started_from, u64::max);

        let next = node.consensus().log().last() + 1;
        // An entry committed in a term that this node never reached was committed without it.
        let may_have_acknowledged = checkers
            .committed_in(next)
            .is_some_and(|term| term <= stored_term);
        if may_have_acknowledged
            && node.counters().recoveries == 0
            && let Some(term) = loaded.term_at(next)
            && checkers.committed_term(next) == Some(term)
        {
            return Err(Violation::NotDurable {
                node: self.node,
                what: format!("it drops the committed entry {next}"),
            });
        }
        Ok(())
    }

    /// Checks that any vote or entries promised by `message` would survive a crash.
    pub(crate) fn check_promise(
        &self,
        node: &Node,
        to: Destination,
        envelope: &Envelope,
        message: &Message,
    ) -> checkers::Result {
        let Some(durable) = self.stored().map(|stored| stored.hard_state) else {
            return Ok(());
        };

        let to = match to {
            Destination::Peer { node, .. } => Some(node),
            Destination::Group | Destination::Aggregator { .. } => None,
        };
        persisted::check_vote(node.me(), durable, envelope.term, to, message)?;

        if let Message::Installed(installed) = *message
            && let Some(stored) = self.stored()
        {
            persisted::check_installed(node.me().node(), installed, &stored.log)?;
        }
        if let Message::AppendAck(AppendAck { matched, .. }) = *message {
            persisted::check_ack(node.me().node(), envelope.term, matched, durable.term)?;
            // A later datagram in the same batch may have replaced the entry.
            if envelope.term == node.consensus().term() {
                self.check_persisted(node, matched)?;
            }
        }
        Ok(())
    }
}

impl fmt::Debug for Volume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Volume")
            .field("stored", &self.stored())
            .finish_non_exhaustive()
    }
}
