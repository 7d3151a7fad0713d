//! Tests continuous backup by running the real [`Archiver`] while faults affect both the cluster
//! and the archiver's machine. This module checks that:
//!
//! - replaying the archive to any entry or time in a range that it lists reproduces the replicas'
//!   state,
//! - anything that [`Status::age`] reported as recoverable can be recovered, even after a power
//!   loss,
//! - pruning deletes what has expired and nothing else, even on a full disk, and
//! - the archive catches up once the faults end.

mod leaders;
mod process;
mod replay_command;
mod replays;
mod retention;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

#[cfg(doc)]
use hovercraft_archive::Archiver;
use hovercraft_archive::{
    Archive, ArchiveError, ArchiverConfig, ArchiverError, History, Status, Target, Unsigned,
};
use hovercraft_core::snapshot::Opened;
use hovercraft_core::{ClusterId, LogIndex};
use hovercraft_simulated_disk::{Fault, Loss, SimulatedDisk, Trap};
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

use self::leaders::LeaderHistory;
use self::process::{Event, Process};
use crate::checkers::Violation;
use crate::streams::stream;
use crate::swarm::terminal::{TERMINALS_WITH_ARCHIVER, world_time};
use crate::{World, WorldConfig};

/// Path of the archive on the operator's machine.
pub const DIRECTORY: &str = "/archive";

/// Fraction of claims checked immediately. Listing the archive is slow, and each check also covers
/// earlier claims.
const CLAIM_CHECK_RATE: f64 = 0.25;

/// A machine on which a supervisor runs `cluster backup --follow`.
#[derive(Debug)]
pub struct Archiving {
    config: ArchiverConfig,
    rng: SmallRng,
    disk: SimulatedDisk,
    is_disk_full: bool,
    has_damaged_files: bool,
    process: Option<Process>,
    status: Status,
    leaders: LeaderHistory,
    /// The highest index reported as recoverable, per cluster.
    claimed: BTreeMap<ClusterId, LogIndex>,
    /// Defers the check to the end of the poll, so that the archive is listed only once.
    are_claims_due: bool,
}

impl Archiving {
    /// Adds hosts for an archiver, and enables recording the states that replays are compared with.
    pub fn configure(config: &mut WorldConfig) {
        config.operators = TERMINALS_WITH_ARCHIVER;
        config.records_states = true;
    }

    /// Creates a machine with a stopped archiver. `config.keep` is in world time.
    pub fn new(seed: u64, config: ArchiverConfig) -> Self {
        let mut rng = stream(seed, "archiver", 0);
        Self {
            config,
            disk: SimulatedDisk::new(rng.random()),
            rng,
            is_disk_full: false,
            has_damaged_files: false,
            process: None,
            status: Status::default(),
            leaders: LeaderHistory::default(),
            claimed: BTreeMap::new(),
            are_claims_due: false,
        }
    }

    /// Creates a machine with random intervals and sizes, small enough to matter in a run.
    pub fn random(seed: u64) -> Self {
        let mut rng = stream(seed, "archiver options", 0);
        let mut pick = |values: &[u64]| *values.choose(&mut rng).expect("the list is not empty");
        let config = ArchiverConfig {
            poll_interval: Duration::from_millis(pick(&[10, 30, 100])),
            segment_interval: Duration::from_millis(pick(&[0, 40, 300])),
            segment_bytes: pick(&[600, 8 << 10, 16 << 20]) as usize,
            base_interval: Duration::from_millis(pick(&[100, 500, 2000, 86_400_000])),
            base_bytes_min: pick(&[4 << 10, 32 << 10, 1 << 30]),
            base_backoff: Duration::from_millis(pick(&[10, 100])),
            outage_max: Duration::from_millis(pick(&[500, 60_000])),
            upkeep_interval: Duration::from_millis(pick(&[200, 1000, 60_000])),
            keep: Some(Duration::from_millis(pick(&[0, 30, 200]))),
        };

        let keep = config.keep.filter(|_| rng.random_bool(0.4));
        Self::new(seed, ArchiverConfig { keep, ..config })
    }

    /// Limits the disk to what its files use now, plus `free` bytes.
    pub fn limit_disk(&mut self, free: u64) {
        // A disk of size 0 has no reserve.
        self.disk.set_size(0, self.disk.used_bytes() + free);
        self.is_disk_full = true;
    }

    /// Announces that a scenario damages or deletes files, so that the archiver may report that.
    pub fn expect_damage(&mut self) {
        self.has_damaged_files = true;
    }

    /// Returns the machine's disk.
    pub fn disk(&self) -> &SimulatedDisk {
        &self.disk
    }

    /// Returns the archiver's latest status.
    pub fn status(&self) -> Status {
        self.status
    }

    /// Returns whether the archiver has reported `cluster` as recoverable up to `index`.
    pub fn has_reached(&self, cluster: ClusterId, index: LogIndex) -> bool {
        self.claimed
            .get(&cluster)
            .is_some_and(|claimed| *claimed >= index)
    }

    pub(crate) fn unfinished(&self, world: &World) -> Option<String> {
        let cluster = world.node(world.leader()?)?.cluster();
        let acknowledged = world.clients().highest_acknowledged();
        if self.has_reached(cluster, acknowledged) {
            return None;
        }
        Some(format!(
            "the archive does not reach entry {acknowledged}: {:?}",
            self.status
        ))
    }

    /// Lists the archive. Panics if the directory is unreadable.
    pub fn list(&self) -> Archive {
        Archive::list(&self.disk.files(), Path::new(DIRECTORY)).expect("the archive can be listed")
    }

    /// Repairs the disk and starts the archiver, if it isn't running.
    pub fn start(&mut self, world: &mut World) {
        self.disk.set_fault(None);
        self.is_disk_full = false;

        // An archiver that is shutting down would otherwise exit later and stay down.
        if self.process.as_ref().is_some_and(Process::is_stopping) {
            self.kill(world);
        }
        if self.process.is_none() {
            self.status = Status::default();
            self.process = Some(Process::start(world, self.disk.files(), self.config));
        }
    }

    /// Kills the archiver until the next [`start`](Self::start).
    pub fn kill(&mut self, world: &mut World) {
        if let Some(process) = self.process.take() {
            process.kill(world);
            self.disk.end_process();
        }
    }

    /// Injects a random fault. The archiver restarts immediately after a crash; other faults last
    /// until the next [`start`](Self::start).
    pub fn inject_fault(&mut self, world: &mut World, rng: &mut SmallRng) {
        match rng.random_range(0..6) {
            0 => self.kill(world),
            1 => self.lose_power(world),
            2 => {
                if let Some(process) = &self.process {
                    process.ask_to_stop();
                }
            }
            3 => {
                self.disk.set_fault(Some(Fault::Full));
                self.is_disk_full = true;
            }
            // A segment takes about 5 file operations, and a base about 25.
            4 => self
                .disk
                .set_trap(Some((Trap::Crash, rng.random_range(0..5)))),
            _ => self
                .disk
                .set_trap(Some((Trap::Crash, rng.random_range(0..25)))),
        }
    }

    /// Polls the archiver. Must be called at least every
    /// [`POLL_INTERVAL`](crate::swarm::POLL_INTERVAL).
    pub fn act(&mut self, world: &mut World) {
        self.leaders.sample(world);
        self.run_upkeep(world);
        let Some(process) = &mut self.process else {
            return;
        };
        let events = process.poll(world);

        if self.disk.has_crashed() {
            world.tally_mut().count("archiver_crashes");
            // The archiver may have reacted to the failed disk calls. A crashed process couldn't
            // have, so ignore its events.
            if self.rng.random() {
                self.lose_power(world);
            } else {
                self.kill(world);
            }
            self.start(world);
            return;
        }

        for event in events {
            self.handle(world, event);
        }
        if std::mem::take(&mut self.are_claims_due) {
            self.check_claims(world, &self.list());
        }
    }

    /// Replays a few entries and times of each range, and checks the archiver's claims.
    pub fn check(&mut self, world: &mut World) {
        let archive = self.list();
        self.check_claims(world, &archive);
        for history in archive.histories() {
            replays::check_samples(world, &self.disk.files(), history, &mut self.rng);
        }
    }

    /// Runs `cluster replay` up to `target` with binary number `program`, and checks and returns
    /// the resulting backup.
    pub fn replay(
        &mut self,
        world: &mut World,
        history: &History,
        target: Target,
        program: usize,
    ) -> Result<Opened, ArchiveError> {
        replays::replay(
            world,
            &self.disk.files(),
            history,
            target,
            program,
            &mut self.rng,
        )
    }

    /// Cuts the machine's power and [checks](Self::check) the archive.
    pub fn lose_power(&mut self, world: &mut World) {
        self.kill(world);
        let loss = if self.rng.random() {
            Loss::Random
        } else {
            Loss::Everything
        };
        self.disk.lose_power(loss);
        self.check(world);
    }

    /// Runs the upkeep that the archiver has asked for, if any, and checks what it did.
    fn run_upkeep(&mut self, world: &mut World) {
        let Some(process) = &self.process else {
            return;
        };
        let Some(upkeep) = process.take_upkeep() else {
            return;
        };

        let current = upkeep.cluster();
        let before = self.config.keep.map(|keep| (keep, self.list()));
        let report = upkeep.run(world.true_time_of_day(), &Unsigned);
        if report.has_removed_base() {
            world.tally_mut().count("archive_prunings");
        }
        if let Some(current) = current.filter(|_| before.is_some()) {
            self.claimed.retain(|claimed, _| *claimed == current);
        }

        // A crashed process can't react to its failed disk calls.
        if self.disk.has_crashed() {
            return;
        }
        if !self.has_damaged_files {
            if let Some(error) = report.damage() {
                report_failure(world, format!("the upkeep found damage: {error}"));
            }
            if let Some((keep, before)) = before {
                retention::check(world, keep, current, &before, &self.list());
            }
        }
        process.finish_upkeep(report);
    }

    fn handle(&mut self, world: &mut World, event: Event) {
        match event {
            Event::Stepped { now, status } => self.observe(world, now, status),
            Event::DiskFailed(_) if self.is_disk_full => {}
            Event::DiskFailed(error) | Event::BaseFailed(error) => {
                report_failure(world, format!("a base backup failed: {error}"))
            }
            Event::Exited(result) => {
                self.kill(world);
                match result {
                    Ok(()) => {}
                    Err(ArchiverError::Archive(ArchiveError::Storage(_))) if self.is_disk_full => {}
                    Err(ArchiverError::Operator(_) | ArchiverError::LeaderBehind { .. }) => {
                        self.start(world)
                    }
                    Err(error) => report_failure(world, format!("the archiver exited: {error}")),
                }
            }
        }
    }

    /// Records what `status` claims to be recoverable. `now` is on the archiver's clock.
    fn observe(&mut self, world: &mut World, now: r2p2::Instant, status: Status) {
        if status.gaps > self.status.gaps {
            world.tally_mut().count("archive_gaps");
        }
        self.status = status;

        let Some(cluster) = status.cluster else {
            return;
        };
        let archived = status.archived;
        if world
            .checkers()
            .archived()
            .time_of_day(cluster, archived)
            .is_none()
        {
            report_failure(
                world,
                format!("it contains entry {archived}, which no node has executed"),
            );
            return;
        }

        if !status.has_caught_up {
            return;
        }
        let recoverable_at = now - status.age;
        let Some(executed) = self
            .leaders
            .executed_at(cluster, world_time(recoverable_at))
        else {
            return;
        };
        if !self.has_reached(cluster, executed) {
            self.claimed.insert(cluster, executed);
            self.are_claims_due |= self.rng.random_bool(CLAIM_CHECK_RATE);
        }
    }

    /// Reports a violation if `archive` is missing entries that the archiver has called
    /// recoverable.
    fn check_claims(&self, world: &mut World, archive: &Archive) {
        if let Some(error) = archive.unreadable().first() {
            report_failure(world, format!("a base cannot be read: {}", error.detail()));
        }

        for (cluster, claimed) in &self.claimed {
            let ranges = archive
                .history(*cluster)
                .map(History::ranges)
                .unwrap_or_default();
            if ranges.last().is_none_or(|range| range.last < *claimed) {
                report_failure(
                    world,
                    format!(
                        "it was up to date with entry {claimed} of {cluster}, but has only \
                         {ranges:?}"
                    ),
                );
            }
        }
    }
}

fn report_failure(world: &mut World, what: String) {
    world.report(Violation::ArchiveFails { what });
}
