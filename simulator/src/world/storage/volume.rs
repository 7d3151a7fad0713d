//! The storage of a node's host: its drive, and the threads of the current process that use it.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use hovercraft_core::file_system::Access;
use hovercraft_core::message::{AppendAck, Envelope, Message};
use hovercraft_core::snapshot::{MemorySnapshotStore, Opened, SnapshotStoreEvent};
use hovercraft_core::storage::{
    Data, DiskSpace, Identity, Journal, MemoryJournal, Persist, StorageError, Stored, Terms,
};
use hovercraft_core::table::DurableSnapshotStore;
use hovercraft_core::table::load_newest;
use hovercraft_core::{Destination, LogIndex, Membership, Node, NodeId, Term};
use hovercraft_simulated_disk::Trap;
use r2p2::Instant;
use rand::Rng;
use rand::rngs::SmallRng;

use super::disk::{DiskConfig, DiskThread};
use super::drive::{DataCopy, Drive, Mounted, NextStart, Restoration, StoreDamage, snapshot_path};
use super::small_disk::Squeeze;
use super::snapshot_store::{SnapshotStore, Step};
use crate::checkers::{self, Checkers, Violation, persisted};
use crate::event::DiskFault;
use crate::streams::stream;
use crate::world::config::WorldConfig;
use crate::world::record::tally::CounterTotals;

/// Exclusive upper bound on the file changes that a killed process still makes for its present
/// work.
const LAST_CHANGES_MAX: u32 = 8;
/// Range for the number of file changes after which an injected crash during a snapshot occurs. It
/// covers the steps from the sync of the snapshot's file to its record in the journal.
const SNAPSHOT_CHANGES: Range<u32> = 2..9;

/// Exclusive upper bound on the number of syncs between a new term or vote and the injected damage
/// to it. After more syncs, summaries in the journal and in the registers hold copies of it.
const VOTE_SYNCS_MAX: u32 = 6;

/// A disk fault or crash that is set in advance, and occurs at a chosen moment of a durable node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskTrap {
    /// The process dies after this many changes of its files, perhaps within a write.
    Crash(u32),
    /// The process dies while it stores the next snapshot that it takes, or soon afterwards.
    CrashAtTake,
    /// The next sync of a file fails, and the system discards some of the file's unsynced data.
    FailedSync,
}

/// Events on the volumes of a host.
#[derive(Clone, Copy, Debug, Default)]
struct Counters {
    crashes_between_file_changes: u64,
    starts_crashed: u64,
    starts_behind_snapshot: u64,
    audits: u64,
    votes_audited: u64,
    votes_damaged: u64,
    /// Number of delayed snapshot store steps on the host's earlier volumes, which this one has
    /// replaced.
    slow_steps: u64,
}

/// The storage of a host. A node that is not durable has no drive, and keeps its snapshot store in
/// memory.
pub struct Volume {
    node: NodeId,
    drive: Option<Drive>,
    /// The disk thread, while a durable node runs.
    thread: Option<DiskThread>,
    snapshot_store: SnapshotStore,
    speed: DiskConfig,
    rng: SmallRng,
    is_snapshot_store_full: bool,
    /// The last fault (trap) that was set for the current process, until it occurs.
    trap: Option<DiskTrap>,
    /// Whether the process dies while it stores the next snapshot that it receives; see
    /// [`Volume::crash_at_install`].
    crashes_at_install: bool,
    /// If set, a bit flips in the newest snapshot after the next start, and the value selects which
    /// bit; see [`Volume::rot_after_start`].
    rot_after_start: Option<u64>,
    /// Whether a bit flips in the next received snapshot; see [`Volume::rot_at_seal`].
    rots_at_seal: bool,
    /// Whether the next stored term or vote gets damaged; see [`Volume::rot_at_vote`].
    rots_at_vote: bool,
    /// Number of syncs until the newest term and vote are damaged, either in a copy of the disk for
    /// a check, or on the disk itself.
    vote_due_in: Option<u32>,
    /// Random generator for `vote_due_in`, the number of syncs before a term and vote are damaged.
    votes: SmallRng,
    /// Whether an injected crash (a trap) has killed the last process.
    was_trapped: bool,
    /// Whether the process closes its store when it is killed.
    closes: bool,
    /// The terms of the log entries, and the stored term, that the current process has loaded. They
    /// are kept until they are checked against the log that the node has restored.
    loaded: Option<(Terms, Term)>,
    /// Index of the snapshot from which the node has restored its log at its start. Earlier entries
    /// are kept only to serve other nodes.
    started_from: LogIndex,
    is_audited: bool,
    /// The first violation found at a start, or by an audit (a check of the files on the disk).
    found: checkers::Result,
    counters: Counters,
}

impl Volume {
    /// Creates an empty volume for the host `id`, on which `starts` processes have run.
    pub(crate) fn new(world: &WorldConfig, id: u16, starts: u64, snapshot_store_seed: u64) -> Self {
        let mut rng = stream(world.seed, "disk", u64::from(id) << 32 | starts);
        let drive = world
            .node
            .durable
            .then(|| Drive::new(world.storage, (world.node.group, NodeId(id)), rng.random()));
        Self {
            node: NodeId(id),
            drive,
            thread: None,
            snapshot_store: SnapshotStore::new(world.disk, snapshot_store_seed),
            speed: world.disk,
            rng,
            is_snapshot_store_full: false,
            trap: None,
            crashes_at_install: false,
            rot_after_start: None,
            rots_at_seal: false,
            rots_at_vote: false,
            vote_due_in: None,
            votes: stream(world.seed, "votes", u64::from(id) << 32 | starts),
            was_trapped: false,
            closes: false,
            loaded: None,
            started_from: 0,
            is_audited: world.checks,
            found: Ok(()),
            counters: Counters::default(),
        }
    }

    /// Returns the data that was reported to the node as durable, if there is a disk.
    pub fn stored(&self) -> Option<&Stored> {
        self.drive.as_ref().map(Drive::stored)
    }

    /// Returns the index of the newest checkpoint of the running node's tables.
    pub fn checkpoint(&self) -> Option<LogIndex> {
        self.snapshot_store.checkpoint().map(|info| info.index)
    }

    /// Returns a copy of the data on the disk, as a snapshot of the whole machine would capture it.
    ///
    /// # Panics
    /// If there is no disk.
    pub fn copy(&self) -> DataCopy {
        self.drive
            .as_ref()
            .expect("only durable nodes have data")
            .copy()
    }

    /// Lets the system write all files to the disk, as it does after a while without syncs.
    pub(crate) fn write_back(&mut self) {
        self.drive.iter_mut().for_each(Drive::write_back);
    }

    /// Returns the data that a power loss would leave with durability `os`, but only if that data
    /// lacks the write batch number `known` or cannot be loaded. Any part of the changes since the
    /// last write-back may be lost.
    pub fn copy_after_power_loss(&mut self, known: u64) -> Option<DataCopy> {
        self.drive.as_mut()?.copy_after_power_loss(known)
    }

    /// Returns a copy of the data of a running node in which flipped bits have destroyed the term
    /// and the vote.
    pub(crate) fn copy_with_lost_vote(&mut self) -> Option<DataCopy> {
        self.drive
            .as_mut()?
            .copy_with_lost_vote(self.thread.as_mut()?.journal())
    }

    /// Lets the process die soon after it stores its next term or vote. Bits then flip in the
    /// journal batches that contain that term or vote.
    pub(crate) fn rot_at_vote(&mut self) {
        self.rots_at_vote = true;
    }

    /// Makes the next snapshot or journal work of the kind `step` take `delay` longer, even if it
    /// happens in a later process.
    pub fn delay_next(&mut self, step: Step, delay: Duration) {
        self.snapshot_store.delay_next(step, delay);
    }

    /// Removes the delays that `delay_next` has set for work that has not begun.
    pub(crate) fn remove_delays(&mut self) {
        self.snapshot_store.remove_delays();
    }

    /// Flips a bit in the file of the newest snapshot, at a place that `choice` selects; 0 is the
    /// middle. Returns whether a durable node runs and has a snapshot.
    ///
    /// If the node has a checkpoint instead, the next lookup in its file fails.
    pub fn damage_snapshot(&mut self, choice: u64) -> bool {
        if let (Some(drive), Some(_), []) = (
            &mut self.drive,
            self.snapshot_store.checkpoint(),
            &self.snapshot_store.files()[..],
        ) {
            drive.fail_next_lookup();
            return true;
        }
        let (Some(drive), Some(info)) = (&mut self.drive, self.snapshot_store.files().pop()) else {
            return false;
        };
        let path = snapshot_path(&info);
        let len = drive
            .disk()
            .files()
            .open(&path, Access::Read)
            .and_then(|file| file.size());
        len.is_ok_and(|len| drive.flip(path, 0..len, choice))
    }

    /// Flips a bit in the batch of the journal that has the entry `index`.
    /// Returns whether a durable node runs and can read that entry.
    pub fn damage_record(&mut self, index: LogIndex) -> bool {
        let (Some(drive), Some(thread)) = (&mut self.drive, &mut self.thread) else {
            return false;
        };
        thread
            .journal()
            .locate(index)
            .is_some_and(|(path, offsets)| drive.flip(path, offsets, self.rng.random()))
    }

    /// Lets a few bits flip before the next start, anywhere in the journal or the snapshots.
    pub(crate) fn rot_while_stopped(&mut self) {
        self.drive
            .iter_mut()
            .for_each(|drive| drive.set_next_start(NextStart::Damaged));
    }

    /// Flips a bit in the snapshot that the next process installs, after its start has checked the
    /// file.
    pub fn rot_after_start(&mut self, choice: u64) {
        self.rot_after_start = Some(choice);
    }

    /// Flips a bit in the file of the next received snapshot, just before the node checks it.
    pub(crate) fn rot_at_seal(&mut self) {
        self.rots_at_seal = true;
    }

    pub(crate) fn break_store(&mut self, damage: StoreDamage) {
        assert!(
            self.thread.is_none(),
            "a store is broken only while its node does not run"
        );
        self.drive
            .as_mut()
            .expect("only durable nodes have data")
            .break_store(damage);
    }

    /// Returns the data that a start finds, if a fault has broken the store.
    pub(crate) fn broken_data(&self) -> Option<Data> {
        self.drive.as_ref()?.broken_data()
    }

    /// Undoes all injected damage, so that the next start finds the complete data.
    pub(crate) fn return_lost_data(&mut self) {
        self.drive
            .iter_mut()
            .for_each(|drive| drive.set_next_start(NextStart::Whole));
        self.rot_after_start = None;
    }

    /// Lets the current process close its store when it is killed, as after an orderly stop.
    pub fn close_at_next_kill(&mut self) {
        self.closes = true;
    }

    /// Returns the term of the stored entry at `index`, if its record is certain to be intact.
    pub(crate) fn intact_term_at(&self, index: LogIndex) -> Option<Term> {
        let drive = self
            .drive
            .as_ref()
            .filter(|drive| !drive.is_damaged() && !drive.lost().contains(&index))?;
        drive
            .stored()
            .log
            .term_at(index)
            .filter(|_| index > drive.stored().log.base().0)
    }

    /// Returns whether the disk still has data that was damaged while the current process ran.
    pub fn is_damaged(&self) -> bool {
        self.drive.as_ref().is_some_and(Drive::is_damaged)
    }

    /// Sets a crash or disk fault that will hit the current process, if it is that of a durable
    /// node.
    pub fn set_trap(&mut self, trap: DiskTrap) {
        let Some(drive) = self.drive.as_ref().filter(|_| self.thread.is_some()) else {
            return;
        };
        self.trap = Some(trap);
        drive.disk().set_trap(match trap {
            DiskTrap::Crash(changes) => Some((Trap::Crash, changes)),
            DiskTrap::FailedSync => Some((Trap::FailedSync, 0)),
            DiskTrap::CrashAtTake => None,
        });
    }

    /// Lets the process that receives the next snapshot die while it stores that snapshot, or soon
    /// afterwards.
    pub fn crash_at_install(&mut self) {
        self.crashes_at_install = true;
    }

    /// Returns whether an injected crash (a trap) has killed a process since the last call, and no
    /// process has started since.
    pub(crate) fn take_trapped(&mut self) -> bool {
        std::mem::take(&mut self.was_trapped)
    }

    /// Cuts the power of a machine whose node does not run. With durability `sync`, any part of the
    /// unsynced data may be lost; otherwise nothing is.
    pub(crate) fn lose_power(&mut self) {
        self.drive.iter_mut().for_each(Drive::lose_power);
    }

    /// Changes the speed of the disk and of the snapshot store.
    pub fn set_speed(&mut self, config: DiskConfig) {
        self.snapshot_store.set_config(config);
        self.speed = config;
    }

    /// Sets whether the snapshot store has no room for new snapshots.
    pub fn set_snapshot_store_full(&mut self, is_full: bool) {
        self.is_snapshot_store_full = is_full;
    }

    /// Lets another program take space on a [small](crate::world::StorageConfig::is_small) disk
    /// until the time `until`.
    pub fn squeeze(&mut self, squeeze: Squeeze, until: Instant) {
        self.drive
            .iter_mut()
            .for_each(|drive| drive.squeeze(squeeze, until));
    }

    /// Whether another process takes space on the disk.
    pub(crate) fn is_squeezed(&self) -> bool {
        self.drive.as_ref().is_some_and(Drive::is_squeezed)
    }

    /// Ends a [squeeze](Self::squeeze), as an operator would by deleting the other process's files.
    pub fn free_space(&mut self) {
        self.drive.iter_mut().for_each(Drive::free_space);
    }

    /// Measures a small disk if that is due; see [`Drive::measure`].
    pub(crate) fn measure(
        &mut self,
        now: Instant,
        node: Option<&Node>,
        state: &mut u64,
    ) -> Option<DiskSpace> {
        self.drive
            .as_mut()?
            .measure(now, node, state)
            .unwrap_or_else(|what| {
                let rule = "a node stays above the floor of an unshared disk of the documented \
                            size (docs/internals/protocol/snapshots.md#disk-space)";
                self.found = self.found.clone().and(Err(Violation::RuleBroken {
                    rule,
                    node: self.node,
                    what,
                }));
                None
            })
    }

    /// Sets the additional time that the snapshot store needs to check a received snapshot.
    pub(crate) fn set_seal_delay(&mut self, delay: Duration) {
        self.snapshot_store.set_seal_delay(delay);
    }

    /// Returns the index of the received snapshot that the snapshot store is checking, if there is
    /// one.
    pub(crate) fn sealed_index(&self) -> Option<LogIndex> {
        self.snapshot_store.sealed_index()
    }

    /// Sets or repairs a fault of the disk. Returns whether that changes anything.
    pub(crate) fn set_fault(&mut self, fault: Option<DiskFault>) -> bool {
        self.drive
            .as_mut()
            .is_some_and(|drive| drive.set_fault(fault) != fault)
    }

    /// Cancels all injected crashes and disk faults (traps) that have not occurred yet.
    pub(crate) fn spare(&mut self) {
        (self.trap, self.crashes_at_install, self.rots_at_vote) = (None, false, false);
        self.rots_at_seal = false;
        self.drive
            .iter()
            .for_each(|drive| drive.disk().set_trap(None));
    }

    /// Replaces the volume by an empty one, after `starts` processes have run on the host.
    pub(crate) fn replace(&mut self, world: &WorldConfig, starts: u64) {
        *self = Self {
            counters: Counters {
                slow_steps: self.counters.slow_steps + self.snapshot_store.delayed(),
                ..self.counters
            },
            crashes_at_install: self.crashes_at_install,
            ..Self::new(world, self.node.0, starts, self.node.0.into())
        };
    }

    /// Replaces the data by a copy.
    pub(crate) fn put_back(&mut self, copy: DataCopy) {
        self.drive
            .as_mut()
            .expect("only durable nodes have data")
            .put_back(copy);
    }

    /// Runs `cluster restore` on the disk; see [`Drive::restore`].
    pub(crate) fn restore(
        &mut self,
        backup: Opened,
        first: &Membership,
        may_crash: bool,
    ) -> Restoration {
        self.drive
            .as_mut()
            .expect("only durable nodes have data")
            .restore(backup, first, may_crash)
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
                self.counters.slow_steps + self.snapshot_store.delayed(),
            ),
        ] {
            *totals.entry(name).or_default() += count;
        }
    }

    // The life of a process.

    /// Opens the files for a new process of the member `identity`. Returns the data with which it
    /// starts, or `None` if there is no disk.
    ///
    /// # Panics
    /// If the files cannot be loaded.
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
        let (
            Mounted {
                mut store,
                mut snapshot_store,
                tables,
                mut stored,
            },
            crashes,
        ) = drive
            .mount(identity)
            .unwrap_or_else(|error| cannot_start(error));
        let is_damaged = drive.was_damaged();
        let checked = drive
            .acknowledged()
            .loaded(&stored, &mut store.journal(), is_damaged);
        load_newest(&mut snapshot_store, &tables, &mut stored)
            .unwrap_or_else(|error| cannot_start(error));
        drive
            .free_at_start(&mut store, &mut snapshot_store, &tables, &mut stored)
            .unwrap_or_else(|error| cannot_start(error));
        let thread = DiskThread::new(store);
        if let Some((newest, _)) = &stored.snapshot {
            self.counters.starts_behind_snapshot +=
                u64::from(stored.log.term_at(newest.index) != Some(newest.term));
        }
        self.snapshot_store.restart(
            Box::new(DurableSnapshotStore::new(snapshot_store, &tables)),
            Some(tables),
        );
        (self.thread, self.was_trapped, self.loaded) = (
            Some(thread),
            false,
            Some((stored.log.clone(), stored.hard_state.term)),
        );
        self.started_from = stored.snapshot_index();
        self.counters.starts_crashed += crashes;
        self.judge(checked);
        self.audit();
        if let Some(choice) = self.rot_after_start.take() {
            self.damage_snapshot(choice);
        }
        Some(stored)
    }

    /// Whether an injected crash (a trap) has killed the current process.
    pub(crate) fn has_crashed(&self) -> bool {
        self.trap.is_some()
            && self
                .drive
                .as_ref()
                .is_some_and(|drive| drive.disk().has_crashed())
    }

    /// Handles the end of the process, and perhaps that of its machine. The sync and the snapshot
    /// store job in progress stop after a random number of file changes.
    pub(crate) fn crash(&mut self) {
        let was_trapped = self.has_crashed();
        if std::mem::take(&mut self.closes) && !was_trapped {
            self.thread = None;
            self.drive.iter_mut().for_each(Drive::end_process);
        }
        if let (Some(drive), Some(mut thread)) = (&mut self.drive, self.thread.take()) {
            drive.crash_within(LAST_CHANGES_MAX);
            // The node does not learn the results.
            let is_snapshot_store_first = self.rng.random();
            if is_snapshot_store_first {
                _ = self.snapshot_store.end(thread.journal());
            }
            _ = thread.end_sync(drive.acknowledged());
            if !is_snapshot_store_first {
                _ = self.snapshot_store.end(thread.journal());
            }
            // Dropping the store closes it, unless the process has ended before.
            let killed = self.rng.random_ratio(3, 4).then_some(thread);
            self.counters.crashes_between_file_changes += u64::from(drive.disk().has_crashed());
            drive.end_process();
            drop(killed);
            (self.trap, self.was_trapped) = (None, was_trapped);
        }
        self.snapshot_store
            .restart(Box::new(MemorySnapshotStore::new()), None);
    }

    // The work of a process.

    pub(crate) fn snapshot_store(&mut self) -> &mut SnapshotStore {
        &mut self.snapshot_store
    }

    /// Calls `read` with the journal, which is empty if there is no disk.
    pub(crate) fn with_journal<R>(
        &mut self,
        read: impl FnOnce(&mut SnapshotStore, &mut dyn Journal) -> R,
    ) -> R {
        match &mut self.thread {
            Some(thread) => read(&mut self.snapshot_store, thread.journal()),
            None => read(&mut self.snapshot_store, &mut MemoryJournal::default()),
        }
    }

    /// Queues a batch of writes for the disk. If a sync begins, returns its duration; the caller
    /// then calls [`Volume::end_sync`].
    pub(crate) fn submit(&mut self, batch: Persist) -> Option<Duration> {
        self.thread
            .as_mut()
            .expect("durable nodes have disks")
            .push(batch);
        self.begin_sync()
    }

    fn begin_sync(&mut self) -> Option<Duration> {
        self.thread
            .as_mut()?
            .begin_sync()
            .then(|| self.speed.draw_duration(&mut self.rng))
    }

    /// Ends the current sync. Returns the number of the last durable batch of writes, and the
    /// duration of the next sync if one begins.
    pub(crate) fn end_sync(&mut self) -> Result<(u64, Option<Duration>), StorageError> {
        let (drive, thread) = self
            .drive
            .as_mut()
            .zip(self.thread.as_mut())
            .expect("a sync is in progress");
        let is_due = drive.is_audit_due();
        let is_audited_during = self.rng.random();
        let (written, checked) = match is_due && is_audited_during && self.is_audited {
            true => drive.audit_during(|acknowledged| thread.end_sync(acknowledged)),
            false => (thread.end_sync(drive.acknowledged()), Ok(())),
        };
        written?;
        let before = drive.stored().hard_state;
        drive.acknowledged().synced();
        if drive.stored().hard_state != before
            && (self.rots_at_vote || self.votes.random_ratio(1, 3))
        {
            self.vote_due_in = self
                .vote_due_in
                .or(Some(self.votes.random_range(0..VOTE_SYNCS_MAX)));
        }
        if self.rng.random() {
            drive.disk().run_background();
        }
        // The next sync would write the same pages again, and so hide what a failed one has lost.
        let has_failed = self
            .trap
            .take_if(|trap| *trap == DiskTrap::FailedSync && !drive.disk().has_trap())
            .is_some();
        let safe = drive.stored().number;
        self.judge(checked);
        if is_due && !is_audited_during || has_failed {
            self.audit();
        }
        if self.vote_due_in == Some(0) {
            self.damage_vote();
        }
        self.vote_due_in = self.vote_due_in.and_then(|syncs| syncs.checked_sub(1));
        Ok((safe, self.begin_sync()))
    }

    /// Damages the newest term and vote in a copy of the disk, to check the effect. After
    /// [`Self::rot_at_vote`], also damages them on the disk itself.
    fn damage_vote(&mut self) {
        let (Some(drive), Some(thread)) = (&mut self.drive, &mut self.thread) else {
            return;
        };
        let checked = if self.is_audited {
            drive.audit_vote(thread.journal())
        } else {
            Ok(())
        };
        self.counters.votes_audited += u64::from(self.is_audited);
        if std::mem::take(&mut self.rots_at_vote) {
            drive.set_next_start(NextStart::DamagedVote);
            self.set_trap(DiskTrap::Crash(0));
            self.counters.votes_damaged += 1;
        }
        self.judge(checked);
    }

    /// Lets the node's store do its idle-time work, if the disk has been idle for long enough.
    pub(crate) fn rest_if_idle(&mut self, now: Instant) -> Result<(), StorageError> {
        let (Some(drive), Some(thread)) = (&mut self.drive, &mut self.thread) else {
            return Ok(());
        };
        if thread.rest_if_idle(now)? {
            drive.disk().run_background();
            if self.is_audited && self.rng.random_ratio(1, 16) {
                let checked = drive.audit_damage(thread.journal());
                self.judge(checked);
            }
        }
        Ok(())
    }

    /// Ends the current job of the snapshot store. Returns the event for the node, and the duration
    /// of the next job.
    pub(crate) fn end_job(
        &mut self,
    ) -> Result<(Option<SnapshotStoreEvent>, Option<Duration>), StorageError> {
        let snapshot_store = &mut self.snapshot_store;
        let is_taking = snapshot_store.is_taking();
        let is_sealing = snapshot_store.is_sealing();
        let event = match (&mut self.drive, &mut self.thread) {
            (Some(drive), Some(thread)) => {
                if is_sealing && std::mem::take(&mut self.rots_at_seal) {
                    drive.flip_received();
                }
                if is_taking && self.trap == Some(DiskTrap::CrashAtTake)
                    || is_sealing && std::mem::take(&mut self.crashes_at_install)
                {
                    let changes = self.rng.random_range(SNAPSHOT_CHANGES);
                    self.trap = Some(DiskTrap::Crash(changes));
                    drive.disk().set_trap(Some((Trap::Crash, changes)));
                }
                let mut end = || snapshot_store.end(thread.journal());
                if self.is_snapshot_store_full {
                    drive.while_full(end)
                } else {
                    end()
                }
            }
            _ if self.is_snapshot_store_full => {
                snapshot_store.end_without_room(&mut MemoryJournal::default())
            }
            _ => snapshot_store.end(&mut MemoryJournal::default()),
        }?;
        if (is_taking || is_sealing) && self.thread.is_some() && self.rng.random_ratio(1, 16) {
            self.audit();
        }
        Ok((event, self.snapshot_store.begin()))
    }

    // Checks.

    fn audit(&mut self) {
        if let Some(drive) = self.drive.as_mut().filter(|_| self.is_audited) {
            let mut checked = drive.audit(
                &self.snapshot_store.files(),
                self.snapshot_store.newest_in_store(),
            );
            if let Some(thread) = self
                .thread
                .as_mut()
                .filter(|_| self.counters.audits % 3 == 2)
            {
                checked = checked.and_then(|()| drive.audit_damage(thread.journal()));
            }
            if self.counters.audits % 16 == 7 {
                let mut restarted = || {
                    drive
                        .audit_restart()
                        .map_err(|what| format!("if it fails and starts again, {what}"))
                };
                checked = checked.and_then(|()| restarted());
            }
            self.counters.audits += 1;
            self.judge(checked);
        }
    }

    fn judge(&mut self, checked: Result<(), String>) {
        if self.found.is_ok() {
            self.found = checked.map_err(|what| Violation::NotDurable {
                node: self.node,
                what,
            });
        }
    }

    /// Checks that the entry `index` of the node's log survives any crash, if there is a disk. Also
    /// returns any violation that a start or an earlier check of the files has found.
    pub(crate) fn check_persisted(&self, node: &Node, index: LogIndex) -> checkers::Result {
        let Some(stored) = self.stored() else {
            return Ok(());
        };
        self.found.clone()?;
        // Such a node counts nothing. Its interim log may end at a snapshot that it has replaced
        // since.
        if node.damaged_at().is_some() {
            return Ok(());
        }
        let oldest = node.consensus().log().oldest().max(self.started_from + 1);
        if let Some(lost) = self
            .drive
            .iter()
            .flat_map(|drive| drive.lost().range(oldest..))
            .find(|lost| **lost <= index)
        {
            return Err(Violation::NotDurable {
                node: self.node,
                what: format!("it counts the lost entry {lost}"),
            });
        }
        // Entries in a snapshot may be missing from the log on disk. An acknowledgement of earlier
        // ones may have waited for the same sync as that snapshot.
        if index < stored.log.base().0 {
            return Ok(());
        }
        let safe = self
            .snapshot_store
            .term_at(index)
            .or_else(|| stored.log.term_at(index));
        persisted::counted(
            node.me().node(),
            index,
            node.consensus().log().term_at(index),
            safe,
        )
    }

    /// Checks, once for each process, that the restored log has not dropped a committed entry for
    /// whose quorum this node's copy may have counted.
    pub(crate) fn check_restored(&mut self, node: &Node, checkers: &Checkers) -> checkers::Result {
        let Some((loaded, stored_term)) = self.loaded.take_if(|_| node.damaged_at().is_none())
        else {
            return Ok(());
        };
        self.started_from = node
            .snapshots()
            .map(|info| info.index)
            .fold(self.started_from, u64::max);
        let next = node.consensus().log().last() + 1;
        // The leader of a term that the node has never reached has committed the entry without it.
        let may_be_counted = checkers
            .committed_in(next)
            .is_some_and(|term| term <= stored_term);
        match loaded
            .term_at(next)
            .filter(|_| node.counters().recoveries == 0 && may_be_counted)
        {
            Some(term) if checkers.committed_term(next) == Some(term) => {
                Err(Violation::NotDurable {
                    node: self.node,
                    what: format!("it drops the committed entry {next}"),
                })
            }
            _ => Ok(()),
        }
    }

    /// Checks that the vote or the entries that a message of the node promises survive any crash,
    /// if there is a disk.
    pub(crate) fn check_promise(
        &self,
        node: &Node,
        to: Destination,
        envelope: &Envelope,
        message: &Message,
    ) -> checkers::Result {
        let Some(safe) = self.stored().map(|stored| stored.hard_state) else {
            return Ok(());
        };
        let to = match to {
            Destination::Peer { node, .. } => Some(node),
            Destination::Group | Destination::Aggregator { .. } => None,
        };
        persisted::voted(node.me(), safe, envelope.term, to, message)?;
        if let Message::Installed(installed) = *message
            && let Some(stored) = self.stored()
        {
            persisted::installed(node.me().node(), installed, &stored.log)?;
        }
        if let Message::AppendAck(AppendAck { matched, .. }) = *message {
            persisted::acknowledged(node.me().node(), envelope.term, matched, safe.term)?;
            // A later datagram of the same batch may have replaced the entry.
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
