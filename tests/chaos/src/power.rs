//! Carries out one [`PowerCut`] at a time: brings about the moment that it aims at, waits for that
//! moment, and counts where the cut really landed.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use hovercraft_config::Durability;
use r2p2::Instant;

use super::machine::DISK_BYTES;
use super::probe::Probe;
use super::report::FaultResult;
use super::rows::Rows;
use super::schedule::{Kind, Moment, PowerCut, Scope};
use super::supervisor::Supervisor;
use super::testbed::Testbed;

/// How long each stage of a cut may wait.
const PATIENCE: Duration = Duration::from_secs(20);
/// How long a cut waits for a moment that it has seen to come again. If it doesn't, the cut lands
/// just after it, such as while a node replays its log or installs the tables that it received.
const RECURRENCE: Duration = Duration::from_millis(300);
/// Row writes that must be acknowledged between cuts, so that there is something new to lose.
const WRITES_BETWEEN_CUTS: u64 = 32;
/// A node retains 1/16 of its disk as WAL, in segments of 1/64, so a peer that has missed this much
/// needs a snapshot.
const LAG_BYTES: u64 = DISK_BYTES / 16 + DISK_BYTES / 64;
/// If we're preempted for longer between looking at a node and killing it, what we saw doesn't
/// count.
const SIGHTING_AGE_MAX: Duration = Duration::from_millis(1);

#[derive(Default)]
pub(super) struct Power {
    pending: Option<Pending>,
    writes_at_last_cut: u64,
}

struct Pending {
    cut: PowerCut,
    stage: Stage,
    deadline: Instant,
    /// The cut aims at the first one's moment.
    victims: Vec<u16>,
}

#[derive(Clone, Copy)]
enum Stage {
    /// Waits for the cluster to get over the previous cut.
    Resting,
    /// Keeps the first victim off until the others have dropped the entries that it needs.
    Lagging,
    /// Waits for the moment to begin.
    Watching(Moment),
    /// Has seen the moment, and cuts at the first sighting after this time.
    Aiming(Moment, Instant),
}

impl Power {
    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_none()
    }

    /// Starts a cut, unless the previous one is still waiting for its moment.
    pub(super) fn begin(&mut self, testbed: &Testbed, mut cut: PowerCut) {
        if !self.is_idle() {
            return;
        }

        let setup = &testbed.plan.setup;
        cut.aim = cut.aim.filter(|moment| moment.happens_to(setup));
        if !cut.scope.happens_to(setup) {
            cut.scope = Scope::One;
        }
        self.pending = Some(Pending {
            cut,
            stage: Stage::Resting,
            deadline: testbed.clock.now() + PATIENCE,
            victims: Vec::new(),
        });
    }

    pub(super) fn turn(
        &mut self,
        testbed: &mut Testbed,
        supervisor: &Supervisor,
        rows: &mut Rows,
    ) -> io::Result<()> {
        let Some(pending) = &mut self.pending else {
            return Ok(());
        };
        // Only its log tells whether a node has finished its recovery.
        testbed.read_logs()?;

        let has_rested = rows.writes() >= self.writes_at_last_cut + WRITES_BETWEEN_CUTS;
        if let Some(result) = pending.advance(testbed, supervisor, rows, has_rested)? {
            testbed.report.fault(Kind::PowerCut, result);
            self.pending = None;
            self.writes_at_last_cut = rows.writes();
        }
        Ok(())
    }

    pub(super) fn cancel(&mut self) {
        self.pending = None;
    }
}

impl Pending {
    /// Returns the result once the cut is over.
    fn advance(
        &mut self,
        testbed: &mut Testbed,
        supervisor: &Supervisor,
        rows: &mut Rows,
        has_rested: bool,
    ) -> io::Result<Option<FaultResult>> {
        let now = testbed.clock.now();
        let is_overdue = now >= self.deadline;
        let sees = |testbed: &mut Testbed, moment| {
            let probe = Probe::new(testbed.group.node(self.victims[0]));
            probe.moments().contains(&moment)
        };

        match self.stage {
            Stage::Resting if has_rested && testbed.group.have_all_started() => {
                return self.prepare(testbed, supervisor, rows);
            }
            Stage::Resting if is_overdue => return Ok(Some(FaultResult::Skipped)),
            Stage::Lagging if rows.is_caught_up() || is_overdue => {
                testbed.group.node(self.victims[0]).process.not_before = now;
                self.enter(Stage::Watching(Moment::Transfer), now + PATIENCE);
            }
            Stage::Watching(moment) if sees(testbed, moment) => {
                let due = now + self.cut.delay;
                self.enter(Stage::Aiming(moment, due), due + RECURRENCE);
            }
            Stage::Aiming(moment, due) if now >= due && sees(testbed, moment) => {
                return self.strike(testbed, supervisor, &self.victims).map(Some);
            }
            Stage::Watching(_) | Stage::Aiming(..) if is_overdue => {
                return self.strike(testbed, supervisor, &self.victims).map(Some);
            }
            _ => {}
        }
        Ok(None)
    }

    fn enter(&mut self, stage: Stage, deadline: Instant) {
        self.stage = stage;
        self.deadline = deadline;
    }

    /// Picks the victims. Checkpoints and merges happen by themselves, but a recovery or a transfer
    /// takes a first cut.
    fn prepare(
        &mut self,
        testbed: &mut Testbed,
        supervisor: &Supervisor,
        rows: &mut Rows,
    ) -> io::Result<Option<FaultResult>> {
        let Some(first) = testbed.resolve(self.cut.target) else {
            return Ok(Some(FaultResult::Skipped));
        };
        self.victims = testbed.group.running();
        let position = self.victims.iter().position(|id| *id == first);
        self.victims.rotate_left(position.unwrap_or(0));
        self.victims
            .truncate(self.cut.scope.count_of(self.victims.len()));

        let (first_cut, stage) = match self.cut.aim {
            None => return self.strike(testbed, supervisor, &self.victims).map(Some),
            Some(moment @ (Moment::Checkpoint | Moment::Merge)) => (None, Stage::Watching(moment)),
            Some(Moment::Recovery) => (Some(&self.victims[..]), Stage::Watching(Moment::Recovery)),
            Some(Moment::Transfer) => (Some(&self.victims[..1]), Stage::Lagging),
        };
        if let Some(victims) = first_cut
            && self.strike(testbed, supervisor, victims)? == FaultResult::Skipped
        {
            return Ok(Some(FaultResult::Skipped));
        }

        if let Stage::Lagging = stage {
            testbed.group.node(first).process.not_before = Instant::FAR_FUTURE;
            rows.pad_log(LAG_BYTES);
        }
        self.enter(stage, testbed.clock.now() + PATIENCE);
        Ok(None)
    }

    /// Cuts the power of `victims` at the same time, and schedules their restart.
    fn strike(
        &self,
        testbed: &mut Testbed,
        supervisor: &Supervisor,
        victims: &[u16],
    ) -> io::Result<FaultResult> {
        // A node may have been replaced while the cut was waiting.
        let mut victims = victims.to_vec();
        victims.retain(|id| testbed.group.node(*id).wanted);
        let victims = &victims[..];
        if victims.is_empty() {
            return Ok(FaultResult::Skipped);
        }
        if testbed.plan.setup.durability != Durability::Sync {
            for &id in victims {
                if !supervisor.may_lose_state(testbed, id) {
                    return Ok(FaultResult::Skipped);
                }
            }
        }

        let clock = testbed.clock;
        let group = &mut testbed.group;
        let probes = Vec::from_iter(victims.iter().map(|id| Probe::new(group.node(*id))));
        // Kill first, because a process that outlived its disk would report I/O errors. The I/O
        // that it has started continues until the cut.
        let mut landed = Vec::new();
        for (&id, probe) in victims.iter().zip(probes) {
            let looked = clock.now();
            let moments = probe.moments();
            let is_fresh = clock.now().since(looked) <= SIGHTING_AGE_MAX;
            group.node(id).process.signal(libc::SIGKILL);
            landed.push(if is_fresh { moments } else { BTreeSet::new() });
        }
        for &id in victims {
            let seed = self.cut.seed ^ u64::from(id);
            group.node(id).machine().cut_power(seed)?;
        }
        group.power_on(victims)?;
        let until = clock.now() + self.cut.down;
        for &id in victims {
            group.node(id).process.not_before = until;
        }

        let members = group.nodes.iter().filter(|node| node.wanted).count();
        let scope = Scope::of(victims.len(), members);
        testbed.report.power_cuts.record(scope, &landed);
        testbed.report.leaders.expect_change(until);
        for (&id, moments) in victims.iter().zip(&landed) {
            testbed.log(&format!("cut the power of n{id} during {moments:?}"));
            if testbed.plan.setup.durability != Durability::Sync {
                testbed.mark_as_lost(id);
            }
        }

        // The next process must not be credited with this one's start.
        testbed.read_logs()?;
        Ok(FaultResult::Done)
    }
}
