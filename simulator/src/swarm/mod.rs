//! Randomised runs. A seed determines cluster, limits, workload and faults ([`Options`]).
//!
//! A run has three phases. During the faults only safety is checked. Then the faults end, and a
//! majority must recover and answer all clients. In the last phase the cluster must work as well as a
//! new one, and survive the end of its leader.

mod case;
pub mod coverage;
mod description;
mod draw;
mod drill;
mod events;
mod explorer;
pub mod faults;
mod forger;
mod injector;
mod lasting;
pub mod model;
#[cfg(feature = "mutations")]
pub mod mutants;
mod neighbour;
mod network;
mod operator;
mod options;
pub mod overrides;
mod paths;
mod registers;
mod reminders;
mod sessions;
pub mod shrink;
mod upkeep;
mod variation;
mod verdict;
mod workload;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use hovercraft_core::{Mode, StateMachine, Term};
use network_roles::gateway::Gateway;
use r2p2::Instant;

pub use case::Case;
pub use explorer::Explorer;
pub use faults::{Fault, FaultId, FaultKind};
pub use lasting::LastingFault;
pub use options::{GatewayDraw, Options, RouterDraw};
pub use overrides::Overrides;
pub use registers::{LongRegisters, registers};
pub use verdict::{Report, Verdict, VerdictKind};
pub(crate) use workload::Operation;

use events::ErrorWatch;
use injector::Injector;
use neighbour::Neighbour;
use workload::Workload;

use crate::check::executed::Logs;
use crate::check::judge;
use crate::check::observed::Observed;
use crate::check::plan::Plan;
use crate::checkers::Violation;
use crate::panics;
use crate::recording::{Recording, RecordingConfig};
use crate::streams::scramble;
use crate::{Party, World, WorldConfig};

/// Maximum time that the cluster may take to recover and to answer all clients after the last
/// fault.
pub const HEAL_BOUND: Duration = Duration::from_secs(20);

/// Number of operations that each client submits after the faults have ended.
const OPERATIONS_AFTER: usize = 3;

/// Maximum interval between two checks of recovery and of the clients.
const LOOK_EVERY: Duration = Duration::from_millis(2);

/// Executes the run of a seed, with the project's own service.
pub fn run(seed: u64) -> Report {
    run_options(&Options::draw(seed))
}

/// Executes a run with these options.
pub fn run_options(options: &Options) -> Report {
    run_recorded(options, None).0
}

/// Executes a run, and records it if `recording` is set. A run that panics before its world exists
/// has no recording.
pub fn run_recorded(options: &Options, recording: Option<RecordingConfig>) -> (Report, Option<Recording>) {
    registers().run_options(options, recording)
}

/// Executes a run with any service.
pub(crate) fn run_plan<M: StateMachine>(
    options: &Options,
    recording: Option<RecordingConfig>,
    plan: &Arc<Plan<M>>,
) -> (Report, Option<Recording>) {
    // Without a log, each process executes requests of its own.
    let logs = Logs::new(options.mode != Mode::Unreplicated);
    let (mut slot, mut workload) = (None, None);
    let watch = ErrorWatch::default();
    let verdict = panics::catch(|| {
        let config = WorldConfig { recording, ..options.world() };
        let (replicas, shared) = (plan.clone(), logs.clone());
        let workload = workload.insert(Workload::new(options, plan.clone(), logs.clone()));
        let world = slot.insert(World::with_services(config, move |id| Observed::new(replicas.clone(), &shared, id)));
        let waits_for = watch.over(|| run_phases(options, world, workload, &watch));
        judge_run(options, world, workload, plan, &watch, waits_for)
    });
    // The service's own mistake explains everything else, also a panic.
    let found = panics::catch(|| judge::found_in_logs(plan, &logs)).ok().flatten();
    let verdict = found.map(Verdict::Safety).unwrap_or_else(|| verdict.unwrap_or_else(Verdict::Panic));
    let has_failed = !matches!(verdict, Verdict::Clean | Verdict::Undecided(_));
    let mut world: Option<World<Observed<M>>> = slot;
    let recording = world.as_mut().and_then(World::take_recording);
    let (world, workload) = (world.as_ref(), workload.as_ref());
    let report = Report {
        seed: options.seed,
        mode: options.mode,
        verdict,
        faults: world.map(World::faults).unwrap_or_default(),
        traffic: world.map(|world| world.traffic().clone()).unwrap_or_default(),
        tally: world.map(World::counter_totals).unwrap_or_default(),
        delivered: world.map_or(0, World::delivered),
        trace: world.map_or(0, World::trace),
        failovers: world.map_or(Vec::new(), |world| world.failovers().to_vec()),
        time: world.map_or(Duration::ZERO, |world| world.now().since(Instant::ZERO)),
        operations: workload.map_or(0, Workload::executed_count),
        answered: workload.map_or(0, |workload| workload.answered),
        recent: world.map_or(Vec::new(), |world| world.recent().map(ToString::to_string).collect()),
        log: if has_failed { judge::evidence(plan, &logs) } else { Vec::new() },
    };
    (report, recording)
}

/// Executes all phases. Returns a description of what did not recover, if anything.
fn run_phases<M: StateMachine>(
    options: &Options,
    world: &mut World<Observed<M>>,
    workload: &mut Workload<M>,
    watch: &ErrorWatch,
) -> Option<String> {
    let mut injector = Injector::new(options, world);
    let mut neighbour = Neighbour::start(options);
    let end = world.now() + options.fault_time;
    let goes_on = |world: &World<_>, workload: &Workload<M>| {
        world.violation().is_none() && watch.first().is_none() && !workload.logs.have_failed()
    };
    while world.now() < end && goes_on(world, workload) {
        if let Some(neighbour) = &mut neighbour {
            neighbour.act(world);
        }
        injector.act(options, world);
        workload.act(options, world);
        let next = end.min(injector.next()).min(workload.next(options)).min(world.now() + LOOK_EVERY);
        advance(world, next);
    }
    injector.heal(options, world);
    workload.finish(world, OPERATIONS_AFTER);
    let end = world.now() + HEAL_BOUND;
    let (mut waits_for, mut steady) = (None, StableLeader::default());
    while goes_on(world, workload) {
        injector.act(options, world);
        workload.act(options, world);
        if let Some(what) = steady.overdue_request(world) {
            return Some(what);
        }
        waits_for = unfinished(options, world, workload, &injector);
        if waits_for.is_none() || world.now() >= end {
            break;
        }
        let next = end.min(workload.next(options)).min(world.now() + LOOK_EVERY);
        advance(world, next);
    }
    match waits_for {
        Some(what) => Some(format!("{HEAL_BOUND:?} after the last fault, {what}")),
        None if goes_on(world, workload) => {
            let mut result =
                drill::meet_again(options, world, workload).and_then(|()| upkeep::finish(options, world, workload));
            if options.drill {
                result = result.and_then(|()| drill::run(options, world, workload, injector.affected()));
            }
            workload.check_sessions(options, world);
            result.err()
        }
        None => None,
    }
}

/// Advances the time to `at`, or until a client has a completion.
fn advance<S: StateMachine>(world: &mut World<S>, at: Instant) {
    let at = at.max(world.now() + Duration::from_nanos(1));
    while world.step(at) && !world.has_completions() {}
}

/// Maximum time that a request may wait at a stable, idle leader.
const WAIT_MAX: Duration = Duration::from_millis(400);

/// The current leader, and the time since which it has been stable and has executed its whole log.
#[derive(Debug, Default)]
struct StableLeader {
    leader: Option<(u16, Term)>,
    since: Instant,
}

impl StableLeader {
    /// Returns a description of a request that waits too long at a stable leader.
    ///
    /// A leader must order all waiting requests, including those from before its election
    /// (protocol.md §7.3), unless it waits for a majority or a replier. The clients'
    /// retransmissions would hide a failure to do so.
    fn overdue_request<S: StateMachine>(&mut self, world: &World<S>) -> Option<String> {
        let leader = world.leader()?;
        let node = world.node(leader)?;
        let now = Some((leader, node.consensus().term()));
        // Requests have arrival times of the leader's own clock.
        let time = world.local_now(Party::Node(leader));
        if self.leader != now || node.applied() < node.consensus().log().last() {
            *self = Self { leader: now, since: time };
        }
        let oldest = node.unordered().in_arrival_order().next()?;
        let waits = time.since(oldest.at.max(self.since));
        (waits >= WAIT_MAX).then(|| format!("{:?} leads, but has not ordered {oldest:?} for {waits:?}", node.me()))
    }
}

/// Describes the first thing that has not recovered after the faults, if any.
fn unfinished<M: StateMachine>(
    options: &Options,
    world: &World<Observed<M>>,
    workload: &Workload<M>,
    injector: &Injector,
) -> Option<String> {
    let outstanding = workload.outstanding(options);
    if outstanding > 0 || workload.next(options) < Instant::FAR_FUTURE {
        return Some(format!("{outstanding} operations have not ended"));
    }
    if let Some(router) = world.router() {
        let (out, waiting) = (router.in_flight(), router.waiting());
        let workers: BTreeSet<_> = router.workers().map(|(worker, _)| worker).collect();
        let running: BTreeSet<_> = world.running().into_iter().map(crate::world::request_address).collect();
        if out + waiting > 0 || workers != running {
            return Some(format!(
                "the router holds {out} credits and {waiting} requests, and knows the workers {workers:?} while {running:?} run"
            ));
        }
    }
    if let Some(out) = world.gateway().map(Gateway::in_flight).filter(|out| *out > 0) {
        return Some(format!("the gateway still holds {out} credits"));
    }
    if options.mode == Mode::Unreplicated {
        return None;
    }
    let Some(leader) = world.leader().and_then(|id| world.node(id)) else {
        return Some("there is no leader".to_owned());
    };
    if let Some(what) = injector.unfinished(world) {
        return Some(what);
    }
    let members = leader.committed_membership();
    if let Some(epoch) = world.gateway().map(Gateway::epoch).filter(|epoch| *epoch != members.epoch) {
        return Some(format!(
            "the gateway knows the nodes of epoch {epoch}, but the current epoch is {}",
            members.epoch
        ));
    }
    let last = leader.consensus().log().last();
    if leader.consensus().commit() != last {
        return Some(format!("{:?} has committed only {} of {last} entries", leader.me(), leader.consensus().commit()));
    }

    // A node that needs entries before the start of the leader's log needs a snapshot, which may
    // not exist yet.
    let first = leader.consensus().log().first();
    let behind = |id: u16| world.node(id).is_some_and(|node| node.consensus().commit() + 1 < first);
    let mut together = BTreeSet::new();
    for id in world.running() {
        let (Some(node), false) = (world.node(id), behind(id)) else { continue };
        if members.get(node.me()).is_none() {
            // If none of the members that the node knows is left, it cannot learn of its removal.
            // It can only if messages of the group still reach its known addresses.
            let places: BTreeSet<_> = members.members.values().map(|member| member.addresses.peers).collect();
            if !node.membership().members.values().any(|member| places.contains(&member.addresses.peers)) {
                continue;
            }
            return Some(format!("{:?} is not a member any longer, but has not stopped", node.me()));
        }
        if node.applied() != last && injector.affected().contains(&id) {
            continue;
        }
        if node.applied() != last {
            let log = node.consensus().log();
            let status = leader.status(world.local_now(Party::Node(leader.me().node().0)));
            let peer = status.peers.iter().find(|peer| peer.node == u32::from(id));
            return Some(format!(
                "{:?} has applied only {} of {last} entries (committed {}, log {}..={}; its leader {:?}, log from {}, \
                 sees {peer:?})",
                node.me(),
                node.applied(),
                node.consensus().commit(),
                log.first(),
                log.last(),
                leader.me(),
                first
            ));
        }
        together.insert(node.me());
    }
    (!members.is_quorum(|id| together.contains(&id)))
        .then(|| format!("only {together:?} of {:?} have recovered", members.members.keys()))
}

fn judge_run<M: StateMachine>(
    options: &Options,
    world: &World<Observed<M>>,
    workload: &Workload<M>,
    plan: &Arc<Plan<M>>,
    watch: &ErrorWatch,
    waits_for: Option<String>,
) -> Verdict {
    if let Some(violation) = world.violation() {
        return Verdict::Safety(violation.clone());
    }
    if let Some(what) = watch.first() {
        return Verdict::Safety(Violation::ErrorLogged { what });
    }
    if let Some(invalid_answer) = &workload.invalid_answer {
        return Verdict::Safety(Violation::InvalidAnswer { what: invalid_answer.clone() });
    }
    let verdict = judge::judge(options, plan, &workload.logs, &workload.operations);
    if matches!(verdict, Verdict::Safety(_)) {
        return verdict;
    }
    // A node that is not a member is right to stop.
    let is_member = |id: &u16| match (world.members(), world.member(*id)) {
        (Some(members), Some(me)) => members.get(me).is_some(),
        _ => true,
    };
    let stopped: Vec<u16> = world.hosts_stopped().into_iter().filter(is_member).collect();
    if !stopped.is_empty() {
        return Verdict::Liveness(format!("nodes {stopped:?} have stopped by themselves"));
    }
    if let Some(what) = waits_for {
        return Verdict::Liveness(what);
    }
    verdict
}

/// Returns the seed of a swarm's run with this number.
pub fn seed_of(swarm: u64, number: u64) -> u64 {
    scramble(swarm.wrapping_add(number.wrapping_mul(0x9e37_79b9_7f4a_7c15)))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use hovercraft_core::{Class, Context, QueryContext, Reply};

    use super::*;
    use crate::Registers;
    use crate::check::executed::lock;
    use crate::check::plan::ModelVerdict;

    /// Registers that log an error from index 20 on.
    #[derive(Default)]
    struct Complaining(Registers);

    impl StateMachine for Complaining {
        fn classify(request: &[u8]) -> Class {
            Registers::classify(request)
        }

        fn apply(&mut self, context: &mut Context<'_>, request: &Bytes, reply: &mut Reply) {
            if context.index() >= 20 {
                tracing::error!(index = context.index(), "test error");
            }
            self.0.apply(context, request, reply);
        }

        fn query(&self, context: &QueryContext, request: &Bytes, reply: &mut Reply) {
            self.0.query(context, request, reply);
        }

        fn snapshot(&self) -> Vec<u8> {
            self.0.snapshot()
        }

        fn restore(&mut self, snapshot: &[u8]) -> Result<(), String> {
            self.0.restore(snapshot)
        }
    }

    #[test]
    fn a_logged_error_fails_the_run_at_once() {
        let options = Options::draw(seed_of(1, 1));
        let (report, _) = registers::simulation_of(Complaining::default).run_options(&options, None);
        let Verdict::Safety(Violation::ErrorLogged { what }) = &report.verdict else { panic!("{}", report.verdict) };
        assert!(what.contains("test error") && what.contains("index=2"), "{what}");
        assert!(report.time < run_options(&options).time, "the run did not end at the error");
    }
    #[test]
    fn the_log_order_proves_histories_linearizable() {
        for number in 0..10 {
            let options = Options::draw(seed_of(2, number));
            let (plan, logs) = (registers().plan(), Logs::new(options.mode != Mode::Unreplicated));
            let mut workload = Workload::new(&options, plan.clone(), logs.clone());
            let (replicas, shared) = (plan.clone(), logs.clone());
            let mut world =
                World::with_services(options.world(), move |id| Observed::new(replicas.clone(), &shared, id));
            assert_eq!(run_phases(&options, &mut world, &mut workload, &ErrorWatch::default()), None);
            let log = logs.all().remove(0);
            let indices = judge::indices(&lock(&log), &workload.operations);
            // Without a budget there is no search.
            let verdict = plan.models[0](&workload.operations, &indices, 0);
            assert_eq!(verdict, ModelVerdict::Linearizable, "seed {}", options.seed);
        }
    }
}
