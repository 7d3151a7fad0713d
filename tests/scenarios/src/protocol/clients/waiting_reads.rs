//! Reads that a node holds until there is news. See docs/internals/protocol/waiting-reads.md.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::service::{Typed, decode, encode};
use hovercraft_core::{Class, Context, Mode, QueryContext, Service};
use lab::Scenario;
use lab::scenario::Setup;
use r2p2::Instant;
use r2p2::client::{Completion, Outcome, Waiting};
use serde::{Deserialize, Serialize};
use simulator::{Party, World};

use crate::common::{MS, SECOND};

const SUBSCRIBER: usize = 0;
const WRITER: usize = 1;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Boxes(BTreeMap<u64, u64>);

#[derive(Serialize, Deserialize)]
enum Request {
    Put(u64, u64),
    /// Waits for its key while the box is empty.
    Take(u64),
    Peek(u64),
    HasPassed(Instant),
    Now,
}

use Request::{HasPassed, Now, Peek, Put, Take};

impl Service for Boxes {
    type Request = Request;
    type Reply = u64;
    type Event = ();

    fn classify(request: &Request) -> Class {
        match request {
            Put(..) => Class::Write,
            _ => Class::Read,
        }
    }

    fn apply(&mut self, request: Request, context: &mut Context<'_>) -> u64 {
        let Put(key, value) = request else {
            unreachable!()
        };
        context.wake(&key);
        self.0.insert(key, value).unwrap_or(0)
    }

    fn query(&self, request: Request, context: &QueryContext) -> u64 {
        match request {
            Take(key) if !self.0.contains_key(&key) => {
                context.wait_for(&key);
                0
            }
            Take(key) | Peek(key) | Put(key, _) => self.0.get(&key).copied().unwrap_or(0),
            HasPassed(at) => context.has_passed(at).into(),
            Now => context.now().as_nanos(),
        }
    }
}

fn cluster(nodes: u16) -> Setup {
    (Scenario::cluster(nodes).clients(2)).with(|config| config.client.direct_reads = true)
}

/// Opens both sessions.
fn start(setup: Setup) -> Scenario {
    let mut s = setup.of(Typed::<Boxes>::default);
    call(&mut s, SUBSCRIBER, &Put(0, 7));
    call(&mut s, WRITER, &Put(0, 7));
    s
}

fn call(s: &mut Scenario, client: usize, request: &Request) -> Completion {
    (s.client_mut(client)).submit(Boxes::classify(request), encode(request));
    s.client(client).end(1).remove(0)
}

fn wait(s: &mut Scenario, request: &Request, last: Option<&Completion>) {
    let waiting = Waiting {
        duration: SECOND,
        last_reply: last.map(|last| (last.entry_index.unwrap(), body(last))),
    };
    (s.client_mut(SUBSCRIBER)).submit_waiting(encode(request), waiting);
}

fn body(completion: &Completion) -> Bytes {
    match &completion.outcome {
        Outcome::Ok(body) => body.clone(),
        other => panic!("{other:?}"),
    }
}

/// Returns the next reply, and whether its read has waited.
fn reply_within(s: &mut Scenario, limit: Duration) -> (u64, bool) {
    let completion = s.client(SUBSCRIBER).end_within(limit, 1).remove(0);
    (decode(&body(&completion)).unwrap(), completion.has_waited)
}

fn stays_held(s: &mut Scenario, duration: Duration) {
    s.run_for(duration);
    assert_eq!(s.client_mut(SUBSCRIBER).take_completions(), []);
}

fn runs(s: &Scenario) -> u64 {
    let of = |id| World::applier(s, id).unwrap().counters();
    (s.all().into_iter().map(of))
        .map(|it| it.reads_executed + it.reads_held)
        .sum()
}

#[test]
fn a_write_reaches_a_subscriber_on_any_node_at_once() {
    for nodes in [1, 3, 5] {
        let mut s = start(cluster(nodes).durable());
        for key in 1..=u64::from(nodes) {
            wait(&mut s, &Take(key), None);
            stays_held(&mut s, 33 * MS);
            call(&mut s, WRITER, &Put(key, 5));
            assert_eq!(reply_within(&mut s, MS), (5, true));
        }
        for id in s.all() {
            assert_eq!(s.counters(id).waiting_reads_received, 1, "{nodes} nodes");
        }
    }
}

#[test]
fn an_idle_subscriber_sends_one_request_per_wait_and_keeps_its_session_without_logged_reads() {
    let mut s = start(cluster(3));
    let last = call(&mut s, SUBSCRIBER, &Peek(0));
    let ordered = s.total(|it| it.requests_received);
    let timeouts = World::client(&s, SUBSCRIBER).counters().timeouts;
    for _ in 0..130 {
        wait(&mut s, &Peek(0), Some(&last));
        stays_held(&mut s, 990 * MS);
        assert_eq!(reply_within(&mut s, 20 * MS), (7, true));
    }

    assert_eq!(s.total(|it| it.waiting_reads_received), 130);
    assert_eq!(s.total(|it| it.requests_received), ordered);
    let counters = *World::client(&s, SUBSCRIBER).counters();
    assert_eq!((counters.polls_sent, counters.timeouts), (0, timeouts));
    call(&mut s, SUBSCRIBER, &Put(1, 1));
    assert_eq!(World::client(&s, SUBSCRIBER).counters().sessions_opened, 1);
}

#[test]
fn waking_one_of_a_thousand_keys_runs_one_read() {
    let mut s = start(cluster(3));
    for key in 1..=1000 {
        wait(&mut s, &Take(key), None);
    }
    stays_held(&mut s, 200 * MS);

    let before = runs(&s);
    call(&mut s, WRITER, &Put(500, 5));
    assert_eq!(reply_within(&mut s, MS), (5, true));
    stays_held(&mut s, 50 * MS);
    assert_eq!(runs(&s) - before, 1);
}

#[test]
fn a_watch_runs_after_any_write_but_returns_only_a_change() {
    let mut s = start(cluster(3));
    let last = call(&mut s, SUBSCRIBER, &Peek(0));
    wait(&mut s, &Peek(0), Some(&last));
    for write in [Put(1, 1), Put(0, 7)] {
        call(&mut s, WRITER, &write);
        stays_held(&mut s, 50 * MS);
    }
    call(&mut s, WRITER, &Put(0, 8));
    assert_eq!(reply_within(&mut s, MS), (8, true));
}

#[test]
fn a_watch_sees_a_deadline_pass_but_does_not_spin_on_the_clock() {
    let mut s = start(cluster(3));
    let last = call(&mut s, SUBSCRIBER, &Now);
    wait(&mut s, &Now, Some(&last));
    stays_held(&mut s, 900 * MS);
    assert!(reply_within(&mut s, 200 * MS).0 > decode(&body(&last)).unwrap());

    let now = decode(&body(&call(&mut s, SUBSCRIBER, &Now))).unwrap();
    let read = HasPassed(Instant::from_nanos(now) + 300 * MS);
    let last = call(&mut s, SUBSCRIBER, &read);
    wait(&mut s, &read, Some(&last));
    stays_held(&mut s, 290 * MS);
    assert_eq!(reply_within(&mut s, 30 * MS), (1, true));
}

#[test]
fn a_held_read_pins_no_window() {
    let mut s = start(cluster(3).with(|config| {
        config.client.seq_window = 4;
        config.client.outstanding_max = 1;
    }));
    wait(&mut s, &Take(1), None);
    let start = s.now();
    for value in 0..20 {
        assert!(!call(&mut s, SUBSCRIBER, &Put(2, value)).has_waited);
    }
    assert!(s.now() < start + 100 * MS);
}

#[test]
fn subscribers_beyond_the_pace_queue_up_without_the_log_and_leave_writes_alone() {
    let mut s = start(cluster(1));
    let ordered = s.total(|it| it.requests_received);
    let timeouts = World::client(&s, SUBSCRIBER).counters().timeouts;
    let start = s.now();
    for _ in 0..5000 {
        let waiting = Waiting {
            duration: 10 * MS,
            last_reply: None,
        };
        (s.client_mut(SUBSCRIBER)).submit_waiting(encode(&Take(0)), waiting);
    }
    s.run_for(100 * MS);
    let sent = s.now();
    call(&mut s, WRITER, &Put(1, 1));
    assert!(s.now() < sent + MS);

    let replies = s.client(SUBSCRIBER).end(5000);
    assert!(replies.iter().all(|it| it.has_waited));
    // Each takes 20 µs of a quarter of the time, after a burst of 5 ms.
    assert!((370 * MS..420 * MS).contains(&s.now().since(start)));
    assert_eq!(s.total(|it| it.requests_received), ordered + 1);
    assert_eq!(World::client(&s, SUBSCRIBER).counters().timeouts, timeouts);
}

#[test]
fn a_lost_request_or_reply_costs_one_wait() {
    for what in ["request", "response"] {
        let mut s = start(cluster(3));
        let lost = s.lose(what).first(1);
        wait(&mut s, &Take(0), None);
        assert_eq!(reply_within(&mut s, 1100 * MS), (7, true));
        assert_eq!(lost.hits(), 1);
    }
}

#[test]
fn a_subscriber_leaves_a_node_that_has_died_or_is_cut_off() {
    for is_killed in [true, false] {
        let mut s = start(cluster(3));
        let [_, follower, _] = s.cast();
        if is_killed {
            s.node_mut(follower).kill();
        } else {
            s.network_mut().isolate(follower, &[]);
        }
        for _ in 0..3 {
            wait(&mut s, &Take(1), None);
        }
        call(&mut s, WRITER, &Put(1, 5));

        let replies = s.client(SUBSCRIBER).end_within(1200 * MS, 3);
        assert!(replies.iter().all(|it| body(it) == encode(&5_u64)));
        assert_eq!(replies.iter().filter(|it| it.has_waited).count(), 2);
    }
}

#[test]
fn a_read_is_answered_at_once_where_no_node_can_hold_it() {
    let unreplicated = cluster(1).with(|config| config.node.mode = Mode::Unreplicated);
    let gateway = cluster(3).with(|config| config.gateway = Some(Default::default()));
    for setup in [unreplicated, gateway] {
        let mut s = start(setup);
        wait(&mut s, &Take(1), None);
        assert_eq!(reply_within(&mut s, 5 * MS), (0, false));
    }
}

#[test]
fn a_write_that_is_sent_as_a_waiting_read_runs_once() {
    let mut s = start(cluster(3));
    s.lose("response").to(Party::Client(SUBSCRIBER)).first(2);
    wait(&mut s, &Put(0, 8), None);
    assert_eq!(reply_within(&mut s, SECOND), (7, false));
}
