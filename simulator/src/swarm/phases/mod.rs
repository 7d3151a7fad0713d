//! Drives a run through its phases to a verdict.

mod background_work;
pub mod budget;
mod error_watch;
mod recovery;
mod steady_state;

use std::sync::Arc;
use std::time::Duration;

use hovercraft_core::Mode;
use r2p2::Instant;

pub use self::error_watch::ErrorWatch;
use self::recovery::{StableLeader, unfinished};
use super::case::Case;
use super::faults::injector::{Injector, end_slow_steps};
use super::faults::neighbour::Neighbour;
use super::faults::{damage, leaps};
use super::operators::disk_space;
use super::operators::quota::QuotaOperator;
use super::options::Options;
use super::report::Report;
use super::service::age::Age;
use super::service::executed::Logs;
use super::service::exercised::exercised_by;
use super::service::judge;
use super::service::observed::Observed;
use super::service::plan::Plan;
use super::timing::{HEAL_BOUND, POLL_INTERVAL, StallTimer};
use super::verdict::Verdict;
use super::workload::{Workload, age_of_client};
use crate::checkers::Violation;
use crate::recording::{Recording, RecordingConfig};
use crate::world::Program;
use crate::{World, WorldConfig, panics};

const STRAGGLER_DELAY_MAX: Duration = Duration::from_millis(200);

/// Extra phases that follow each clean run, on clusters of their own.
///
/// They test the protocol rather than the service, so only the built-in simulation has any.
pub trait FurtherPhases: Sync {
    /// Returns the names of the features that a case can disable in these phases.
    fn features(&self) -> Vec<&'static str>;

    /// Returns whether two cases have the same phases with the same options.
    fn are_equal(&self, one: &Case, other: &Case) -> bool;

    /// Describes the phases of `case`, with a newline before each.
    fn describe(&self, case: &Case) -> String;

    /// Runs the phases of `case`, whose main run used `options`, and adds the results to `report`.
    /// Returns the recording of a phase that failed, or else of one that was the first to miss a
    /// bound.
    fn run(
        &self,
        case: &Case,
        options: &Options,
        recording: Option<RecordingConfig>,
        report: &mut Report,
    ) -> Option<Recording>;
}

const OPERATIONS_AFTER_FAULTS: usize = 3;

const OPERATIONS_AFTER_UPGRADE: usize = 8;

const OPERATIONS_BEFORE_LATE_TIMERS: usize = 8;

/// Simulates one run of the service in `plan` and judges it.
pub(crate) fn run_plan(
    options: &Options,
    recording: Option<RecordingConfig>,
    plan: &Plan,
) -> (Report, Option<Recording>) {
    let (options, plan) = &reconcile(options, plan);
    // Without a log, each process executes different requests.
    let logs = Logs::new(options.cluster.mode != Mode::Unreplicated);
    let mut world = None;
    let mut workload = None;
    let watch = ErrorWatch::of(options);

    let verdict = panics::catch(|| {
        let restores = plan.is_deterministic;
        let config = WorldConfig {
            recording,
            workers: true,
            varied_drivers: true,
            restores,
            ..options.world()
        };
        let workload = workload.insert(Workload::new(options, plan.clone(), logs.clone()));
        let world = world.insert(observed_world(options, config, plan, &logs));
        let unrecovered = watch.capture(|| run_phases(options, world, workload, &watch));
        judge_run(options, world, workload, plan, &watch, unrecovered)
    });

    // A bug in the service explains any other failure, even a panic.
    let service_bug = panics::catch(|| judge::explain_first_finding(plan, &logs))
        .ok()
        .flatten();
    let verdict = match service_bug {
        Some(violation) => Verdict::Safety(violation),
        None => verdict.unwrap_or_else(Verdict::Panic),
    };
    let has_failed = !matches!(verdict, Verdict::Clean | Verdict::Undecided(_));

    let recorded = world.as_mut().and_then(World::take_recording);
    let world = world.as_ref();
    let workload = workload.as_ref();
    let report = Report {
        seed: options.seed,
        mode: options.cluster.mode,
        verdict,
        missed_bound: world.and_then(|world| world.observer().missed_bound().cloned()),
        faults: world
            .map(|world| world.observer().faults())
            .unwrap_or_default(),
        traffic: world
            .map(|world| world.network().traffic().clone())
            .unwrap_or_default(),
        tally: world.map(World::counter_totals).unwrap_or_default(),
        delivered: world.map_or(0, |world| world.network().delivered()),
        trace: world.map_or(0, |world| world.network().trace()),
        failovers: world.map_or(Vec::new(), |world| world.observer().failovers().to_vec()),
        time: world.map_or(Duration::ZERO, |world| world.now().since(Instant::ZERO)),
        operations: workload.map_or(0, Workload::executed_count),
        answered: workload.map_or(0, |workload| workload.successful_replies),
        exercised: panics::catch(|| exercised_by(plan, &logs)).unwrap_or_default(),
        recent: world.map_or(Vec::new(), |world| {
            world.observer().recent().map(ToString::to_string).collect()
        }),
        log: if has_failed {
            judge::evidence(plan, &logs)
        } else {
            Vec::new()
        },
    };
    (report, recorded)
}

/// Returns options and a plan that agree on whether the run has an upgrade, and keys.
fn reconcile(options: &Options, plan: &Plan) -> (Options, Arc<Plan>) {
    let mut options = options.clone();
    options.upgrade.only_format &= plan.has_format_upgrades && options.upgrades();
    let plan = plan.for_run(&options);
    let old = if options.upgrade.only_format {
        Some(plan.new.clone())
    } else if options.upgrades() {
        plan.old.clone()
    } else {
        None
    };
    options.upgrade.is_wanted = old.is_some();
    if plan.has_named_keys {
        options.security.require_seals();
    }
    let plan = Plan {
        old,
        ..plan.clone()
    };
    (options, Arc::new(plan))
}

fn observed_world(
    options: &Options,
    mut config: WorldConfig,
    plan: &Arc<Plan>,
    logs: &Logs,
) -> World {
    if plan.new.is_typed() || plan.old.is_some() {
        let client_hello = |number| {
            plan.build(age_of_client(options, number))
                .versions()
                .own()
                .client_hello()
                .emit()
        };
        config.client_hellos = (0..config.clients).map(client_hello).collect();
    }

    if plan.has_named_keys {
        let key = |number| (plan.keys.of(number).number(), plan.keys.of(number).rights());
        config.client_keys = (0..config.clients).map(key).collect();
    }

    // Half of the version upgrades also move to a new HovercRaft release, and half of the runs with
    // panics stay with the previous one.
    let raises_version = plan
        .old
        .as_ref()
        .is_some_and(|old| old.version() < plan.new.version());
    let has_old_format = options.upgrade.only_format
        || (raises_version || options.panics())
            && rand::RngExt::random(&mut crate::streams::stream(options.seed, "format", 0));

    let program = |age: Age| {
        let build = plan.build(age);
        let plan = plan.clone();
        let logs = logs.clone();
        let make = Box::new(move |id| Box::new(Observed::new(plan.clone(), age, &logs, id)) as _);
        let program = Program::from_parts(
            make,
            build.versions().clone(),
            build.classifier(),
            Observed::PROBE,
        );
        if has_old_format && (age == Age::Old || options.panics()) {
            program.of_previous_release()
        } else {
            program
        }
    };
    World::with_builds(config, plan.ages().iter().copied().map(program).collect())
}

/// Runs the fault, recovery and final phases. Returns a description of whatever failed to recover.
fn run_phases(
    options: &Options,
    world: &mut World,
    workload: &mut Workload,
    watch: &ErrorWatch,
) -> Option<String> {
    let mut injector = Injector::new(options, world);
    run_faults(options, world, workload, &mut injector, watch);
    injector.heal(options, world);

    workload.finish(world, OPERATIONS_AFTER_FAULTS);
    if let Some(what) = recover(options, world, workload, &mut injector, watch) {
        return Some(what);
    }
    // The upgrade may complete after the last operation, so exercise the new version again.
    if options.upgrades() {
        workload.finish(world, OPERATIONS_AFTER_UPGRADE);
        if let Some(what) = recover(options, world, workload, &mut injector, watch) {
            return Some(what);
        }
    }
    if !is_clean(world, workload, watch) {
        return None;
    }

    injector.finish_archive(world);
    end_slow_steps(options, world);
    for id in 1..=world.hosts() {
        world.host_mut(id).volume_mut().free_space();
    }

    // The remaining checks have bounds that a throttled client would miss.
    if options.panics() {
        world.run_for(recovery::THROTTLE_MAX);
    }

    let mut result = steady_state::relearn_addresses(options, world, workload)
        .and_then(|()| background_work::finish(options, world, workload));
    if options.ending.steady_state {
        result =
            result.and_then(|()| steady_state::run(options, world, workload, injector.affected()));
    }
    if options.ending.idle {
        result = result.and_then(|()| budget::await_idle(world, !injector.affected().is_empty()));
    }
    if options.ending.final_leaps && result.is_ok() && is_clean(world, workload, watch) {
        workload.check_sessions(options, world);
        if !options.service.timer_delay.is_zero() {
            leaps::with_overdue_timers(world, |world| {
                overtake_timers(options, world, workload, watch);
            });
        }
        leaps::fire_remaining_timers(world);
    }

    workload.check_sessions(options, world);
    world.cluster_mut().finish_workers();
    result.err()
}

fn run_faults(
    options: &Options,
    world: &mut World,
    workload: &mut Workload,
    injector: &mut Injector,
    watch: &ErrorWatch,
) {
    let mut neighbour = Neighbour::start(options);
    let mut quota = QuotaOperator::start(options);

    while world.now() < injector.end() && is_clean(world, workload, watch) {
        if let Some(neighbour) = &mut neighbour {
            neighbour.act(world);
        }
        if let Some(quota) = &mut quota {
            quota.act(world);
        }
        injector.act(options, world);
        if injector.take_burst() {
            workload.burst(options, world);
        }
        if injector.take_top_up() {
            workload.top_up();
        }
        workload.act(options, world);

        let next = injector
            .end()
            .min(injector.next_change_at())
            .min(workload.next_action_at())
            .min(world.now() + POLL_INTERVAL)
            .max(world.now() + Duration::from_nanos(1));
        // Like `advance`, but an ambush must see every step.
        while !injector.spring_ambushes(options, world)
            && world.step(next)
            && !world.clients().has_completions()
        {}
    }
}

/// Runs until the cluster has recovered and answered all clients. Returns whatever is still missing
/// if that stalls.
fn recover(
    options: &Options,
    world: &mut World,
    workload: &mut Workload,
    injector: &mut Injector,
    watch: &ErrorWatch,
) -> Option<String> {
    let mut timer = StallTimer::start(world, HEAL_BOUND);
    let mut replies = workload.successful_replies;
    let restore_data_at = world.now() + damage::UNAIDED_RECOVERY_TIMEOUT;
    // A router may still list a dead worker whose goodbye is in flight.
    let earliest_end = if options.router().is_some() {
        world.now() + STRAGGLER_DELAY_MAX
    } else {
        world.now()
    };

    let mut stable_leader = StableLeader::default();
    while is_clean(world, workload, watch) {
        injector.act(options, world);
        workload.act(options, world);
        if world.now() >= restore_data_at {
            damage::return_lost_data(world, injector.affected());
        }
        disk_space::free_space_if_needed(world, injector.affected(), workload.is_done(options));

        // A cluster that keeps answering is only slow, such as a deaf leader behind a gateway that
        // admits one request at a time.
        if workload.successful_replies > replies {
            replies = workload.successful_replies;
            timer.record_progress(world);
        }
        if let Some(what) = stable_leader.overdue_request(world, options.cluster.tick) {
            world.miss_bound(what);
        }
        match unfinished(options, world, workload, injector) {
            None if world.now() >= earliest_end => break,
            None => {}
            Some(what) => {
                if let Err(stall) = timer.check(world, &what) {
                    return Some(stall + &reasons_not_ready(world));
                }
            }
        }
        let next = workload.next_action_at().min(world.now() + POLL_INTERVAL);
        advance(world, next);
    }
    None
}

/// Sends requests while timers are overdue. The fault phase rarely does that for a long timer,
/// because it takes a leap that ends at the right moment.
fn overtake_timers(
    options: &Options,
    world: &mut World,
    workload: &mut Workload,
    watch: &ErrorWatch,
) {
    // A client's first operation may only find out that the leap has ended its session.
    for count in [1, OPERATIONS_BEFORE_LATE_TIMERS] {
        workload.finish(world, count);
        let end = world.now() + HEAL_BOUND / 20;
        while world.now() < end && is_clean(world, workload, watch) {
            workload.act(options, world);
            if workload.is_done(options) {
                break;
            }
            let next = workload.next_action_at().min(world.now() + POLL_INTERVAL);
            advance(world, next);
        }
    }
}

fn reasons_not_ready(world: &World) -> String {
    let describe = |id| {
        let status = world.node(id)?.status(world.now());
        Some(format!(
            "; n{id} (term {}, last {}) is not ready: {}",
            status.term,
            status.last,
            status.unready()?
        ))
    };
    world.running().into_iter().filter_map(describe).collect()
}

fn is_clean(world: &World, workload: &Workload, watch: &ErrorWatch) -> bool {
    world.observer().violation().is_none()
        && watch.first_error().is_none()
        && !workload.logs.have_failed()
}

/// Advances to `at`, or until a client operation completes.
fn advance(world: &mut World, at: Instant) {
    let at = at.max(world.now() + Duration::from_nanos(1));
    while world.step(at) && !world.clients().has_completions() {}
}

/// Returns the verdict of a finished run.
///
/// Safety violations take precedence over liveness failures.
fn judge_run(
    options: &Options,
    world: &World,
    workload: &Workload,
    plan: &Arc<Plan>,
    watch: &ErrorWatch,
    unrecovered: Option<String>,
) -> Verdict {
    if let Some(violation) = world.observer().violation() {
        return Verdict::Safety(violation.clone());
    }
    if let Some(what) = watch.first_error() {
        return Verdict::Safety(Violation::ErrorLogged { what });
    }
    if let Some(invalid_reply) = &workload.invalid_reply {
        return Verdict::Safety(Violation::InvalidReply {
            what: invalid_reply.clone(),
        });
    }

    let verdict = judge::judge(options, plan, &workload.logs, &workload.operations);
    if matches!(verdict, Verdict::Safety(_)) {
        return verdict;
    }

    // Non-members are expected to stop.
    let is_member = |id: &u16| match (world.nodes().members(), world.host(*id).member()) {
        (Some(members), Some(me)) => members.get(me).is_some(),
        _ => true,
    };
    let stopped: Vec<u16> = world
        .nodes()
        .stopped()
        .into_iter()
        .filter(is_member)
        .collect();
    if !stopped.is_empty() {
        let reason = world
            .host(stopped[0])
            .stopped()
            .map(ToString::to_string)
            .unwrap_or_default();
        return Verdict::Liveness(format!(
            "nodes {stopped:?} have stopped by themselves: {reason}"
        ));
    }

    if let Some(what) = unrecovered {
        return Verdict::Liveness(what);
    }
    verdict
}
