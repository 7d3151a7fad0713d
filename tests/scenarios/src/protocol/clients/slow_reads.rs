//! A slow read is executed once. See docs/internals/protocol/slow-reads.md.

use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::service::BoxError;
use hovercraft_core::{Class, Context, Mode, QueryContext, Reply, StateMachine};
use lab::Scenario;
use lab::scenario::Setup;
use r2p2::client::{NotExecuted, Outcome, Route};
use simulator::registers::Request::{Get, Set};

use crate::common::{MS, SECOND};
use crate::protocol::network::routers;

fn logged() -> Setup {
    Scenario::cluster(3).clients(2)
}

fn direct() -> Setup {
    logged().with(|config| config.client.direct_reads = true)
}

fn at_leader() -> Setup {
    direct()
        .durable()
        .with(|config| config.client.single_reads_to_group = true)
}

/// The ways in which a read can reach the node that executes it.
fn paths() -> [(&'static str, Setup); 6] {
    let raft = logged().with(|config| {
        config.node.mode = Mode::Raft;
        config.client.fan_out = Route::Sticky;
    });
    let gateway = logged().with(|config| config.gateway = Some(Default::default()));
    [
        ("logged", logged()),
        ("direct", direct()),
        ("at the leader", at_leader()),
        ("sealed", at_leader().with(|config| config.seals = true)),
        ("raft", raft),
        ("gateway", gateway),
    ]
}

/// Starts a cluster in which register 1 is 10, and every read takes `time`.
fn start(setup: Setup, time: Duration) -> Scenario {
    let mut s = setup.registers();
    s.elect();
    for client in [0, 1, 0, 1] {
        s.client(client).value(Set(1, 10));
    }
    s.run_for(100 * MS);
    for id in s.all() {
        set_read_time(&mut s, id, time);
    }
    s
}

fn set_read_time(s: &mut Scenario, id: u16, time: Duration) {
    s.host_mut(id).settings_mut().blocking_read_time = time;
}

/// Counts the executions on the running nodes, once any copies have had time to finish.
fn executions(s: &mut Scenario) -> u64 {
    s.run_for(4 * SECOND);
    s.all()
        .into_iter()
        .filter_map(|id| s.applier(id))
        .map(|applier| applier.counters().reads_executed)
        .sum()
}

/// Begins a read, and returns the only node on which it stays slow: the one that executes it.
fn begin_read(s: &mut Scenario) -> u16 {
    s.client(1).begin(Get(1));
    s.run_for(100 * MS);
    let (busy, idle): (Vec<u16>, Vec<u16>) = s
        .all()
        .into_iter()
        .partition(|id| s.counters(*id).in_progress_sent > 0);
    assert_eq!(busy.len(), 1, "the read is in progress on {busy:?}");
    for id in idle {
        set_read_time(s, id, Duration::ZERO);
    }
    busy[0]
}

#[test]
fn a_slow_read_runs_once() {
    for (path, setup) in paths() {
        let mut s = start(setup, 300 * MS);
        let term = s.term(1);
        assert_eq!(s.client(1).value_within(320 * MS, Get(1)), 10, "{path}");
        assert_eq!((executions(&mut s), s.term(1)), (1, term), "{path}");
    }
}

#[test]
fn a_very_slow_read_runs_once_and_moves_leadership_at_most_once() {
    for seed in 0..3 {
        for (path, setup) in paths() {
            let mut s = start(setup.seed(seed), 3 * SECOND);
            let term = s.term(1);
            s.client(1).begin(Get(1));
            // A leader only counts as stalled while entries are waiting.
            for value in 0..45 {
                s.run_for(100 * MS);
                s.client(0).begin(Set(2, value));
            }
            assert_eq!(s.client(1).values(1), [10], "{path}");
            assert_eq!(executions(&mut s), 1, "{path}, seed {seed}");
            let changes = s.term(1) - term;
            assert!(changes <= 1, "{path}, seed {seed}: {changes} new terms");
        }
    }
}

#[test]
fn a_lost_notice_costs_no_execution() {
    let mut s = start(logged(), 600 * MS);
    begin_read(&mut s);
    let lost = s.lose("in_progress").every(2);
    assert_eq!(s.client(1).answer_within(SECOND), 10);
    assert!(lost.hits() > 0);
    assert_eq!(executions(&mut s), 1);
}

#[test]
fn a_read_goes_elsewhere_when_its_node_dies() {
    for setup in [logged(), direct(), at_leader()] {
        let mut s = start(setup, 60 * SECOND);
        let busy = begin_read(&mut s);
        s.node_mut(busy).kill();
        assert_eq!(s.client(1).answer_within(150 * MS), 10);
    }
}

#[test]
fn a_failover_does_not_repeat_an_answered_read() {
    // With five nodes, an idle leader is the replier itself.
    let mut s = start(Scenario::cluster(5).clients(2), 300 * MS);
    let replier = begin_read(&mut s);
    assert_eq!(s.client(1).answer_within(SECOND), 10);
    s.node_mut(replier).kill();
    assert_eq!(executions(&mut s), 0, "on the remaining nodes");
}

/// The node's thread is free, so the leader has no reason to avoid it.
#[test]
fn a_node_whose_views_hang_fails_only_one_read_of_a_client() {
    for (path, setup) in paths() {
        let mut s = start_views(setup, 100 * MS);
        s.client(1).call((Class::Read, "report"));
        let has_replied = |id: &u16| s.applier(*id).unwrap().counters().reads_executed > 0;
        let hung = s.all().into_iter().find(has_replied).unwrap();
        s.host_mut(hung).settings_mut().slow_read_time = 600 * SECOND;

        let mut failures = 0;
        for _ in 0..12 {
            s.client(1).begin((Class::Read, "report"));
            let outcome = s.client(1).end_within(4 * SECOND, 1).remove(0).outcome;
            failures += usize::from(!matches!(outcome, Outcome::Ok(_)));
        }
        assert!(failures <= 1, "{path}: {failures}");
    }
}

#[test]
fn a_read_that_has_waited_for_half_of_its_timeout_is_not_started() {
    let mut s = start_views(Scenario::cluster(1).clients(2), 2 * SECOND);
    s.client(1).begin((Class::Read, "report"));
    let outcome = s.client(1).end_within(1700 * MS, 1).remove(0).outcome;
    assert_eq!(outcome, Outcome::NotExecuted(NotExecuted::Overloaded));
    s.run_for(SECOND);
    assert_eq!(s.applier(1).unwrap().counters().slow_reads_dropped, 1);
}

/// See docs/internals/protocol/hangs.md#reads.
#[test]
fn endless_reads_never_take_the_last_free_node() {
    for is_one_down in [false, true] {
        for (path, setup) in [("logged", logged()), ("direct", direct())] {
            let mut s = start(setup, 600 * SECOND);
            if is_one_down {
                let follower = s.followers()[0];
                s.node_mut(follower).kill();
                s.run_for(SECOND);
            }
            for value in 0..4 {
                s.client(1).begin(Get(1));
                s.run_for(1200 * MS);
                s.client(0).value_within(3 * SECOND, Set(2, value));
            }
            let refuses = |id: u16| {
                s.node(id)
                    .is_some_and(|it| it.running_reads().is_refusing())
            };
            assert!(s.all().into_iter().any(refuses), "{path}");
        }
    }
}

#[test]
fn a_report_that_the_last_free_node_drops_runs_once_another_is_free() {
    for (path, setup) in [("logged", logged()), ("direct", direct())] {
        // It may have to wait for the second report to end.
        let setup = setup.with(|config| config.client.timeout = 10 * SECOND);
        let mut s = start(setup, 3 * SECOND);
        for _ in 0..2 {
            s.client(1).begin(Get(1));
            s.run_for(SECOND);
        }
        assert_eq!(s.client(0).value_within(7 * SECOND, Get(1)), 10, "{path}");
    }
}

#[test]
fn short_reads_that_are_queued_behind_a_slow_one_go_elsewhere() {
    let mut s = start(
        direct().with(|config| config.client.bundle_max = 2),
        900 * MS,
    );
    let busy = begin_read(&mut s);
    s.client(0).begin_together(vec![Get(1); 6]);
    s.client(0).end_within(400 * MS, 6);
    assert!(s.counters(busy).direct_reads_received > 1);
}

#[test]
fn slow_reads_that_are_queued_behind_each_other_run_once_each() {
    for bundle_max in [1, 4] {
        for (path, setup) in paths() {
            // A gateway's clients send no bundles.
            if path == "gateway" && bundle_max > 1 {
                continue;
            }
            let mut s = start(
                setup.with(|config| config.client.bundle_max = bundle_max),
                220 * MS,
            );
            s.client(1).begin_together(vec![Get(1); 4]);
            s.client(1).end_within(SECOND, 4);
            let withdrawn = s.total(|counters| counters.reads_withdrawn);
            assert_eq!(
                executions(&mut s),
                4,
                "{path}, bundles of {bundle_max}, {withdrawn} withdrawn"
            );
        }
    }
}

/// As on a busy machine, where the network thread has to wait for a CPU.
#[test]
fn short_stalls_of_the_nodes_cost_no_execution() {
    for (path, setup) in paths() {
        let mut s = start(setup, 300 * MS);
        s.client(1).begin(Get(1));
        for _ in 0..20 {
            s.run_for(3 * MS);
            for id in s.all() {
                s.node_mut(id).pause();
            }
            s.run_for(9 * MS);
            for id in s.all() {
                s.node_mut(id).resume();
            }
        }
        assert_eq!(s.client(1).answer_within(SECOND), 10, "{path}");
        assert_eq!(executions(&mut s), 1, "{path}");
    }
}

#[test]
fn a_client_that_has_had_a_slow_read_waits_longer_for_a_notice() {
    let mut s = start(logged(), 300 * MS);
    s.client(1).value_within(SECOND, Get(1));
    // This brings the retransmission timeout back down.
    s.client(1).value(Set(1, 10));

    let notices = s.hold("in_progress");
    s.client(1).begin(Get(1));
    s.run_for(45 * MS);
    s.release(&notices);
    assert_eq!(s.client(1).answer_within(SECOND), 10);
    assert_eq!(executions(&mut s), 2);
}

#[test]
fn a_read_whose_node_seems_silent_starts_on_only_one_more() {
    for seed in 0..6 {
        let mut s = start(logged().seed(seed), 3 * SECOND);
        s.lose("in_progress").first(1);
        assert_eq!(s.client(1).value_within(4 * SECOND, Get(1)), 10);
        let executions = executions(&mut s);
        assert!(executions <= 2, "seed {seed}: {executions} executions");
    }
}

#[test]
fn a_dead_follower_is_asked_only_once() {
    let setup = direct().with(|config| config.client.single_reads_to_group = false);
    let mut s = start(setup, Duration::ZERO);
    let dead = s.followers()[0];
    s.node_mut(dead).kill();

    let mut attempts = Vec::new();
    for _ in 0..300 {
        s.client(1).begin(Get(1));
        attempts.push(s.client(1).end(1)[0].attempts);
        s.run_for(20 * MS);
    }
    attempts.retain(|attempts| *attempts > 1);
    assert!(attempts.starts_with(&[3, 2]), "{attempts:?}");
}

#[test]
fn a_slow_read_behind_a_router_runs_once() {
    let mut s = routers::one_worker().registers();
    routers::await_worker(&mut s);
    set_read_time(&mut s, 1, 300 * MS);
    assert_eq!(s.client(0).value_within(SECOND, Get(1)), 0);
    assert_eq!(executions(&mut s), 1);
}

#[test]
fn the_first_retransmission_repairs_a_lost_reply() {
    for (path, setup) in paths() {
        let mut s = start(setup, Duration::ZERO);
        s.lose("response").first(1);
        s.client(1).begin(Get(1));
        assert_eq!(s.client(1).end(1)[0].attempts, 2, "{path}");
    }
}

#[test]
fn an_unreplicated_node_reports_a_slow_read_too() {
    let mut s = Scenario::cluster(1)
        .with(|config| config.node.mode = Mode::Unreplicated)
        .registers();
    s.client(0).value(Set(1, 10));
    set_read_time(&mut s, 1, 3 * SECOND);
    s.client(0).begin(Get(1));
    assert_eq!(s.client(0).end_within(4 * SECOND, 1)[0].attempts, 2);
    assert_eq!(executions(&mut s), 1);
}

/// A service whose reads all run on a view.
struct Reports;

impl StateMachine for Reports {
    fn classify(request: &[u8]) -> Class {
        if request.starts_with(b"report") {
            Class::Read
        } else {
            Class::Write
        }
    }

    fn apply(&mut self, _: &Bytes, _: &mut Context<'_>, _: &mut Reply) {}

    fn query(&self, _: &Bytes, _: &QueryContext, reply: &mut Reply) {
        // Below the limit, but large enough to be pulled.
        reply.write(&[7; 60_000]);
    }

    fn read_view(&self, _: &[u8]) -> Option<Self> {
        Some(Self)
    }

    fn snapshot(&self) -> Vec<u8> {
        Vec::new()
    }

    fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }
}

/// The applied index has passed such a read, so it looks like one whose reply was lost.
#[test]
fn reads_on_views_run_once_each_and_their_replies_are_pulled() {
    let bundled = |setup: Setup| setup.with(|config| config.client.bundle_max = 2);
    let bundles = [
        ("logged bundle", bundled(logged())),
        ("direct bundle", bundled(direct())),
    ];
    for (path, setup) in paths().into_iter().chain(bundles) {
        let mut s = setup.of(|| Reports);
        s.elect();
        s.client(1).call((Class::Write, "write"));
        s.run_for(100 * MS);
        for id in s.all() {
            s.host_mut(id).settings_mut().slow_read_time = 300 * MS;
        }

        s.client(1).begin_together(vec![(Class::Read, "report"); 2]);
        s.client(1).end_within(SECOND, 2);
        assert_eq!(executions(&mut s), 2, "{path}");
    }
}

/// A simulated worker starts a read only at the end of `slow_read_time`, as if it had been busy.
#[test]
fn a_worker_skips_a_read_that_its_client_no_longer_polls() {
    for is_silent in [false, true] {
        // The read must start before its last call.
        let setup = Scenario::cluster(1).with(|config| config.client.timeout = 10 * SECOND);
        let mut s = start_reports(setup.clients(2));
        set_read_time(&mut s, 1, Duration::ZERO);
        s.host_mut(1).settings_mut().slow_read_time = 3 * SECOND;
        s.client(1).begin((Class::Read, "report"));
        s.run_for(100 * MS);
        if is_silent {
            s.lose("request");
        }

        s.run_for(3 * SECOND);
        let dropped = s.applier(1).unwrap().counters().slow_reads_dropped;
        assert_eq!(dropped, u64::from(is_silent));
    }
}

fn start_reports(setup: Setup) -> Scenario {
    let mut s = setup.of(|| Reports);
    s.elect();
    for client in [0, 1] {
        s.client(client).call((Class::Write, "write"));
    }
    s.run_for(100 * MS);
    for id in s.all() {
        set_read_time(&mut s, id, 300 * MS);
    }
    s
}

/// Starts a cluster whose clients wait for 3 s, and whose reads take `time` on a view.
fn start_views(setup: Setup, time: Duration) -> Scenario {
    let mut s = start_reports(setup.with(|config| {
        config.client.timeout = 3 * SECOND;
        config.client.congestion_control = true;
    }));
    for id in s.all() {
        set_read_time(&mut s, id, Duration::ZERO);
        s.host_mut(id).settings_mut().slow_read_time = time;
    }
    s
}

#[test]
fn a_slow_read_with_a_large_request_runs_once() {
    for (path, setup) in paths() {
        let mut s = start_reports(setup);
        s.client(1).begin((Class::Read, "report".repeat(2000)));
        s.client(1).end_within(SECOND, 1);
        assert_eq!(executions(&mut s), 1, "{path}");
    }
}

#[test]
fn pulls_wait_for_the_next_slow_read_instead_of_repeating_theirs() {
    let mut s = start_reports(Scenario::cluster(1).clients(2));
    for client in [0, 1] {
        s.client(client).begin((Class::Read, "report"));
    }
    for client in [0, 1] {
        s.client(client).end_within(2 * SECOND, 1);
    }
    assert_eq!(executions(&mut s), 2);
}

#[test]
fn many_slow_reads_leave_their_client_room_for_writes() {
    let mut s = start_views(logged(), 800 * MS);
    for _ in 0..40 {
        s.client(1).begin((Class::Read, "report"));
        s.client(1).end_within(SECOND, 1);
    }

    // That is more than a window.
    s.client(1)
        .begin_together(vec![(Class::Read, "report"); 80]);
    s.run_for(700 * MS);
    s.client(1).begin((Class::Write, "write"));
    s.client(1).end_within(10 * MS, 1);
}
