//! The moments that an [ambush](super::ambushes) can wait for.
//!
//! All of them are recognized from what the simulator can see of a host, so the cores have no hooks
//! for them.

use hovercraft_core::membership::MemberRole;
use hovercraft_core::{Format, Settings};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

use crate::swarm::options::FaultKind::{
    self, Cut, DiskHang, Echo, Election, FileCrash, Join, Lag, LateCommand, Leave, Pause, Reboot,
    RecordRot, Refusal, Replace, ServiceHang, Setting, Snapshot, SnapshotHang, Tail, Transfer,
};
use crate::swarm::options::Options;
use crate::world::{Host, StorageStep};

/// A short stretch of a node's life in which a fault is unusually hard to handle.
#[derive(Debug)]
pub(super) struct CriticalMoment {
    /// The node's activity, as the trace shows it.
    description: &'static str,
    /// Counts the ambushes that struck at this moment.
    counter: &'static str,
    /// How often an ambush picks this moment. It's higher for those that few runs can have.
    weight: u32,
    /// The moment has come when this number rises. It's `None` if there is nothing to compare.
    gauge: fn(&Host) -> Option<u64>,
    /// The probability that an ambush strikes when the moment comes. It's below 1 if the moment
    /// comes many times in a row, because the first time would otherwise get all the faults.
    odds: f64,
    is_possible: fn(&Options) -> bool,
    /// Faults that bring the moment about, repeated for weight. Empty if it can only be awaited.
    lead_ups: &'static [&'static [FaultKind]],
    /// The faults that are most likely to matter at this moment.
    favorites: &'static [FaultKind],
}

impl CriticalMoment {
    pub(super) fn description(&self) -> &'static str {
        self.description
    }

    pub(super) fn counter(&self) -> &'static str {
        self.counter
    }

    pub(super) fn weight(&self) -> u32 {
        self.weight
    }

    pub(super) fn measure(&self, host: &Host) -> Option<u64> {
        (self.gauge)(host)
    }

    pub(super) fn odds(&self) -> f64 {
        self.odds
    }

    pub(super) fn is_possible(&self, options: &Options) -> bool {
        (self.is_possible)(options)
    }

    /// Picks one way to bring the moment about, among those that the run allows.
    pub(super) fn pick_lead_up(
        &self,
        options: &Options,
        rng: &mut SmallRng,
    ) -> &'static [FaultKind] {
        let mut allowed = self.lead_ups.to_vec();
        allowed.retain(|kinds| kinds.iter().all(|kind| options.may_aim(*kind)));
        allowed.choose(rng).copied().unwrap_or_default()
    }

    pub(super) fn favorites(&self) -> &'static [FaultKind] {
        self.favorites
    }
}

/// A thread that hangs from the start still has work on the old log when the snapshot arrives.
const UNTIL_TRANSFER: &[&[FaultKind]] = &[
    &[Lag],
    &[Lag],
    &[Lag],
    &[Lag, DiskHang],
    &[Lag, DiskHang],
    &[Lag, ServiceHang],
    &[Tail],
];

pub(super) const MOMENTS: &[CriticalMoment] = &[
    CriticalMoment {
        description: "starts",
        counter: "ambushes_at_start",
        weight: 1,
        gauge: |host| Some(host.process_count()),
        odds: 1.0,
        is_possible: is_durable,
        lead_ups: &[&[Reboot], &[Reboot, ServiceHang], &[Reboot, DiskHang]],
        favorites: &[Pause, Echo, Election, FileCrash],
    },
    CriticalMoment {
        description: "replays its log",
        counter: "ambushes_at_replay",
        weight: 2,
        gauge: |host| Some(host.replayed_up_to().map_or(0, |index| index + 1)),
        odds: 0.5,
        is_possible: is_durable,
        lead_ups: &[&[Reboot], &[Reboot, ServiceHang]],
        favorites: &[ServiceHang, Election, Snapshot, Lag],
    },
    CriticalMoment {
        description: "repairs its data",
        counter: "ambushes_at_repair",
        weight: 1,
        gauge: |host| Some(host.node().and_then(|node| node.damaged_at()).unwrap_or(0)),
        odds: 1.0,
        is_possible: |options| options.may_aim(RecordRot),
        lead_ups: &[&[RecordRot]],
        favorites: &[Election, Cut, FileCrash, Lag],
    },
    CriticalMoment {
        description: "syncs new entries",
        counter: "ambushes_at_sync",
        weight: 2,
        gauge: |host| {
            let consensus = host.node()?.consensus();
            Some((consensus.persisted() < consensus.log().last()).into())
        },
        odds: 0.3,
        is_possible: is_durable,
        lead_ups: &[&[Setting], &[Transfer]],
        favorites: &[Refusal, Refusal, DiskHang, Election, Reboot],
    },
    CriticalMoment {
        description: "gets a direct read",
        counter: "ambushes_at_direct_read",
        weight: 2,
        gauge: |host| Some(host.node()?.counters().direct_reads_received),
        odds: 0.2,
        is_possible: |options| options.clients.direct_reads,
        lead_ups: &[],
        favorites: &[Refusal, Refusal, Election, Cut, Reboot],
    },
    CriticalMoment {
        description: "writes a snapshot or checkpoint",
        counter: "ambushes_at_snapshot",
        weight: 2,
        gauge: |host| is_at(host, &[StorageStep::Take, StorageStep::Checkpoint]),
        odds: 1.0,
        is_possible: is_durable,
        lead_ups: &[&[Snapshot]],
        favorites: &[FileCrash, FileCrash, SnapshotHang, Lag],
    },
    CriticalMoment {
        description: "reads its WAL or snapshot",
        counter: "ambushes_at_read",
        weight: 2,
        gauge: |host| is_at(host, &[StorageStep::Read, StorageStep::ReadWal]),
        odds: 0.5,
        is_possible: has_transfers,
        lead_ups: &[&[Lag], &[Cut]],
        favorites: &[SnapshotHang, Snapshot, Election, Cut],
    },
    CriticalMoment {
        description: "receives a snapshot",
        counter: "ambushes_at_download",
        weight: 2,
        gauge: |host| is_at(host, &[StorageStep::Receive]),
        odds: 0.8,
        is_possible: has_transfers,
        lead_ups: UNTIL_TRANSFER,
        favorites: &[Echo, Election, Snapshot, Cut],
    },
    CriticalMoment {
        description: "verifies a received snapshot",
        counter: "ambushes_at_verification",
        weight: 4,
        gauge: |host| is_at(host, &[StorageStep::Seal]),
        odds: 1.0,
        is_possible: has_transfers,
        lead_ups: UNTIL_TRANSFER,
        favorites: &[FileCrash, FileCrash, Snapshot, SnapshotHang, Echo],
    },
    CriticalMoment {
        description: "installs a snapshot",
        counter: "ambushes_at_install",
        weight: 3,
        gauge: |host| Some(host.node()?.counters().snapshots_installed),
        odds: 1.0,
        is_possible: has_transfers,
        lead_ups: UNTIL_TRANSFER,
        favorites: &[Reboot, Reboot, FileCrash, Echo, Election],
    },
    CriticalMoment {
        description: "logs a new version",
        counter: "ambushes_at_version_change",
        weight: 2,
        gauge: |host| Some(host.node()?.service_version().into()),
        odds: 0.5,
        is_possible: Options::upgrades,
        lead_ups: &[],
        favorites: &[Election, Lag, ServiceHang, Reboot],
    },
    CriticalMoment {
        description: "migrates its state",
        counter: "ambushes_at_migration",
        weight: 4,
        gauge: |host| Some(host.applier()?.settings().service_version().into()),
        odds: 0.5,
        is_possible: Options::upgrades,
        lead_ups: &[],
        favorites: &[FileCrash, Reboot, SnapshotHang, Lag],
    },
    CriticalMoment {
        description: "logs a new membership",
        counter: "ambushes_at_membership_change",
        weight: 2,
        gauge: |host| Some(host.node()?.membership().epoch),
        odds: 0.3,
        is_possible: |options| [Join, Leave, Replace].iter().any(|&k| options.may_aim(k)),
        lead_ups: &[&[Join], &[Leave], &[Replace]],
        favorites: &[Election, Echo, Cut, Lag, LateCommand],
    },
    CriticalMoment {
        description: "learns that it is leaving",
        counter: "ambushes_at_removal",
        weight: 2,
        gauge: |host| {
            let node = host.node()?;
            let role = node.membership().get(node.me())?.role;
            Some((role == MemberRole::Leaving).into())
        },
        odds: 1.0,
        is_possible: |options| options.may_aim(Leave),
        lead_ups: &[&[Leave]],
        favorites: &[Election],
    },
    CriticalMoment {
        description: "votes",
        counter: "ambushes_at_vote",
        weight: 2,
        gauge: |host| {
            let hard_state = host.node()?.consensus().hard_state();
            // The first election has no history to get wrong.
            let has_voted = hard_state.vote.is_some() && hard_state.term > 1;
            Some(if has_voted { hard_state.term } else { 0 })
        },
        odds: 0.6,
        is_possible: has_elections,
        lead_ups: &[&[Election], &[Transfer]],
        favorites: &[Refusal, Refusal, Reboot, DiskHang, Election],
    },
    CriticalMoment {
        description: "wins an election",
        counter: "ambushes_at_election",
        weight: 1,
        gauge: |host| Some(host.node()?.consensus().is_leader().into()),
        odds: 1.0,
        is_possible: has_elections,
        lead_ups: &[&[Election], &[Transfer]],
        favorites: &[Election, Cut, Echo, Refusal, LateCommand],
    },
    CriticalMoment {
        description: "hands over its leadership",
        counter: "ambushes_at_handover",
        weight: 1,
        gauge: |host| Some(host.node()?.consensus().is_transferring().into()),
        odds: 1.0,
        is_possible: has_elections,
        lead_ups: &[&[Transfer]],
        favorites: &[Cut, Pause, Election, Setting],
    },
    CriticalMoment {
        description: "replaces uncommitted entries",
        counter: "ambushes_at_truncation",
        weight: 2,
        gauge: |host| Some(host.node()?.counters().entries_replaced),
        odds: 1.0,
        is_possible: has_elections,
        lead_ups: &[&[Election], &[Election, DiskHang]],
        favorites: &[RecordRot, RecordRot, FileCrash, Echo, Election],
    },
];

/// The moments of a switch to the newest format. They come only once in a run, so the first ambush
/// of a run that is heading for a switch always waits for one of them.
pub(super) const SWITCH_MOMENTS: &[CriticalMoment] = &[
    CriticalMoment {
        description: "logs a new format",
        counter: "ambushes_at_logged_format",
        weight: 1,
        gauge: |host| Some(has_newest_format(host.node()?.consensus().settings()).into()),
        odds: 0.7,
        is_possible: Options::upgrades,
        lead_ups: &[],
        favorites: &[Election, Election, Lag, Cut, ServiceHang, Reboot],
    },
    CriticalMoment {
        description: "switches its state to a new format",
        counter: "ambushes_at_executed_format",
        weight: 1,
        gauge: |host| Some(has_newest_format(host.applier()?.settings()).into()),
        odds: 0.7,
        is_possible: Options::upgrades,
        lead_ups: &[],
        favorites: &[FileCrash, Reboot, Snapshot, SnapshotHang, Lag, Election],
    },
];

/// Until a node has its cluster's settings, it has those of its own build, with version 0.
fn has_newest_format(settings: &Settings) -> bool {
    settings.service_version() > 0 && settings.service.format() == Format::NEWEST
}

fn is_at(host: &Host, steps: &[StorageStep]) -> Option<u64> {
    let step = host.volume().current_step();
    Some(step.is_some_and(|step| steps.contains(&step)).into())
}

fn is_durable(options: &Options) -> bool {
    options.disks.is_durable()
}

fn has_transfers(options: &Options) -> bool {
    options.may_aim(Lag)
}

fn has_elections(options: &Options) -> bool {
    options.may_aim(Election)
}
