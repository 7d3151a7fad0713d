//! The unit-test harness. The `calls` module compares it with a real cluster.

use std::time::Duration;

use hovercraft::client::CallErrorKind;
use hovercraft::service::{BoxError, Bytes, Needs, Parallel, ParallelService, Reply, StateMachine};
use hovercraft::testing::{Caller, Harness};
use hovercraft::{
    Class, ClientId, Context, Executed, Instant, QueryContext, Service, SessionEnd, Table, UnixTime,
};
use serde::{Deserialize, Serialize};

use crate::harness::failure;

const SECOND: Duration = Duration::from_secs(1);

/// Records its callbacks, and replies with what it sees in the context.
#[derive(Default, Serialize, Deserialize)]
struct Probe {
    rows: Table<u64, ()>,
    fired: Vec<(u64, Instant)>,
    opened: Vec<ClientId>,
    closed: Vec<(ClientId, SessionEnd)>,
    #[serde(skip)]
    writes_since_start: u64,
}

#[derive(Serialize, Deserialize)]
enum Request {
    Look,
    LookAtEmptyView,
    Insert(u64),
    Delete(u64),
    SetTimer(u64, Duration),
    Send(ClientId, String),
    /// Changes a table, sets a timer and sends an event in a transaction that fails.
    Abort,
    /// Changes a plain field in a transaction that fails.
    AbortTooLate,
    PanicInWrite,
    PanicInRead,
}

/// A timer that rearms itself for a second later.
const PERIODIC: u64 = 100;
/// A timer that rearms itself for the current time.
const RESTLESS: u64 = 101;
const PANICS: u64 = 102;

#[derive(PartialEq, Debug, Serialize, Deserialize)]
struct Seen {
    client: Option<ClientId>,
    key: Option<u64>,
    is_operator: bool,
    token: u64,
    seed: u64,
    wall_clock: UnixTime,
    leases_end: Instant,
    timers_fired: usize,
}

fn seen(probe: &Probe, context: &QueryContext) -> Seen {
    Seen {
        client: context.client(),
        key: context.client_key(),
        is_operator: context.is_operator(),
        token: context.token(),
        seed: context.seed(),
        wall_clock: context.wall_clock(),
        leases_end: context.timeline().earlier_leases_end(SECOND),
        timers_fired: probe.fired.len(),
    }
}

impl Service for Probe {
    type Request = Request;
    type Reply = Seen;
    type Event = String;

    fn classify(request: &Request) -> Class {
        if matches!(
            request,
            Request::Look | Request::LookAtEmptyView | Request::PanicInRead
        ) {
            Class::Read
        } else {
            Class::Write
        }
    }

    fn allow_over_quota(request: &Request) -> bool {
        matches!(request, Request::Delete(_))
    }

    fn apply(&mut self, request: Request, context: &mut Context<'_, String>) -> Seen {
        self.writes_since_start += 1;
        match request {
            Request::Insert(row) => self.rows.put(&row, &()),
            Request::Delete(row) => _ = self.rows.delete(&row),
            Request::SetTimer(id, delay) => context.set_timer(id, context.now() + delay).unwrap(),
            Request::Send(client, text) => context.send(client, &text),
            Request::Abort => {
                _ = context.transaction(self, |probe, context| {
                    probe.rows.put(&0, &());
                    context.set_timer(0, context.now() + SECOND).unwrap();
                    context.send(context.client().unwrap(), &"undone".to_owned());
                    Err::<(), ()>(())
                });
            }
            Request::AbortTooLate => {
                _ = context.transaction(self, |probe, _| {
                    probe.opened.clear();
                    Err::<(), ()>(())
                });
                // Only a transaction that is the last change can be undone by repeating the call.
                context.cancel_timer(0);
            }
            Request::PanicInWrite => panic!("a bug in apply"),
            Request::Look | Request::LookAtEmptyView | Request::PanicInRead => {
                unreachable!("a read goes to `query`")
            }
        }
        seen(self, context)
    }

    fn query(&self, request: Request, context: &QueryContext) -> Seen {
        assert!(!matches!(request, Request::PanicInRead), "a bug in query");
        seen(self, context)
    }

    fn read_view(&self, request: &Request) -> Option<Self> {
        matches!(request, Request::LookAtEmptyView).then(Self::default)
    }

    fn timer(&mut self, id: u64, context: &mut Context<'_, String>) {
        self.fired.push((id, context.now()));
        match id {
            PERIODIC => context.set_timer(id, context.now() + SECOND).unwrap(),
            RESTLESS => context.set_timer(id, context.now()).unwrap(),
            PANICS => panic!("a bug in timer"),
            _ => {
                for client in &self.opened {
                    context.send(*client, &format!("timer {id}"));
                }
            }
        }
    }

    fn session_opened(&mut self, client: ClientId, _: &mut Context<'_, String>) {
        self.opened.push(client);
    }

    fn session_closed(
        &mut self,
        client: ClientId,
        reason: SessionEnd,
        _: &mut Context<'_, String>,
    ) {
        self.closed.push((client, reason));
    }
}

impl ParallelService for Probe {
    const PARTITIONS: usize = 2;

    fn cost(_: &Request) -> Duration {
        Duration::from_millis(1)
    }

    fn needs(request: &Request) -> Needs {
        Needs::one(if let Request::SetTimer(id, _) = request {
            id % 2
        } else {
            0
        })
    }
}

fn at(millis: u64) -> Instant {
    Instant::ZERO + Duration::from_millis(millis)
}

#[test]
fn timers_fire_in_order_each_at_its_own_time() {
    let mut probe = Harness::new(Probe::default);
    for (id, millis) in [(1, 2500), (2, 500), (PERIODIC, 1000), (3, 3001)] {
        probe
            .call(&Request::SetTimer(id, Duration::from_millis(millis)))
            .unwrap();
    }

    probe.advance(3 * SECOND);
    let expected = [
        (2, at(500)),
        (PERIODIC, at(1000)),
        (PERIODIC, at(2000)),
        (1, at(2500)),
        (PERIODIC, at(3000)),
    ];
    assert_eq!(probe.state().fired, expected);
    assert_eq!(
        (probe.now(), probe.next_timer()),
        (at(3000), Some(at(3001)))
    );
}

#[test]
fn a_read_runs_on_its_view_and_misses_what_that_omits() {
    let mut probe = Harness::new(Probe::default);
    probe.call(&Request::SetTimer(1, SECOND)).unwrap();
    probe.advance(SECOND);
    probe.fire_timers();

    for (read, fired) in [(Request::LookAtEmptyView, 0), (Request::Look, 1)] {
        assert_eq!(probe.call(&read).unwrap().timers_fired, fired);
    }
}

#[test]
fn calls_overtake_due_timers_until_the_test_fires_them() {
    let mut probe = Harness::new(Probe::default);
    probe.call(&Request::SetTimer(1, SECOND)).unwrap();
    probe.advance(5 * SECOND);
    assert_eq!(probe.now(), at(5000));
    probe.restart();

    let session = probe.connect();
    for request in [Request::Look, Request::Insert(1), Request::Look] {
        assert_eq!(probe.call_from(session, &request).unwrap().timers_fired, 0);
    }
    probe.fire_timers();
    assert_eq!(probe.call(&Request::Look).unwrap().timers_fired, 1);
    assert_eq!(probe.state().fired, [(1, at(5000))]);
}

#[test]
fn a_call_can_move_an_overdue_timer_and_the_others_fire_before_time_advances() {
    let mut probe = Harness::new(Probe::default);
    for id in [1, 2] {
        probe.call(&Request::SetTimer(id, SECOND)).unwrap();
    }
    probe.advance(SECOND);
    probe.call(&Request::SetTimer(1, SECOND)).unwrap();

    probe.advance(SECOND);
    assert_eq!(probe.call(&Request::Look).unwrap().timers_fired, 1);
    assert_eq!(probe.state().fired, [(2, at(1000)), (1, at(2000))]);
}

#[test]
fn more_timers_than_fit_in_one_entry_all_fire_and_none_is_early() {
    let nanosecond = Duration::from_nanos(1);
    let mut probe = Harness::new(Probe::default);
    let ids = 1000..2100;
    for id in ids.clone() {
        probe.call(&Request::SetTimer(id, SECOND)).unwrap();
    }
    probe.advance(SECOND - nanosecond);
    assert_eq!(probe.state().fired, []);

    probe.advance(nanosecond);
    let expected: Vec<_> = ids.map(|id| (id, at(1000))).collect();
    assert_eq!(probe.state().fired, expected);
}

#[test]
#[should_panic(expected = "timers in a row")]
fn an_endless_chain_of_overdue_timers_fails_instead_of_hanging() {
    let mut probe = Harness::new(Probe::default);
    probe
        .call(&Request::SetTimer(RESTLESS, Duration::ZERO))
        .unwrap();
    probe.advance(SECOND);
}

#[test]
fn the_wall_clock_moves_along_and_can_be_set() {
    let mut probe = Harness::new(Probe::default);
    probe.advance(90 * SECOND);
    assert_eq!(
        probe.call(&Request::Look).unwrap().wall_clock.to_string(),
        "2030-01-01T00:01:30Z"
    );

    probe.set_wall_clock("2024-02-28T23:59:59Z".parse().unwrap());
    probe.advance(SECOND);
    assert_eq!(probe.wall_clock().to_string(), "2024-02-29T00:00:00Z");
    assert_eq!(
        probe.call(&Request::Look).unwrap().wall_clock,
        probe.wall_clock()
    );
    assert_eq!(probe.now(), at(91_000));
}

#[test]
fn sessions_get_their_own_events_until_the_test_ends_them() {
    let mut probe = Harness::new(Probe::default);
    let ada = probe.connect();
    let bob = probe.connect();
    assert_eq!(probe.state().opened, [ada.id(), bob.id()]);

    probe
        .call_from(ada, &Request::Send(bob.id(), "hello".to_owned()))
        .unwrap();
    probe
        .call_from(ada, &Request::SetTimer(1, 86_400 * SECOND))
        .unwrap();
    probe.advance(86_400 * SECOND);
    assert_eq!(probe.events(ada), ["timer 1"]);
    assert_eq!(probe.events(bob), ["hello", "timer 1"]);

    probe.expire(bob);
    probe
        .call_from(ada, &Request::Send(bob.id(), "too late".to_owned()))
        .unwrap();
    probe.close(ada);
    assert!(probe.events(bob).is_empty());
    assert_eq!(
        probe.state().closed,
        [
            (bob.id(), SessionEnd::Expired),
            (ada.id(), SessionEnd::Closed)
        ]
    );
    assert_eq!(
        failure(probe.call_from(ada, &Request::Look)),
        (CallErrorKind::SessionExpired, Executed::No)
    );
}

#[test]
fn events_keep_arriving_beyond_the_buffer_of_a_client() {
    let mut probe = Harness::new(Probe::default);
    let session = probe.session();
    let request = Request::Send(session.id(), "x".repeat(60_000));
    for _ in 0..150 {
        probe.call(&request).unwrap();
    }
    assert_eq!(probe.events(session).len(), 150);
}

#[test]
#[should_panic(expected = "missed an event")]
fn an_event_above_the_reply_limit_fails_the_test() {
    let mut probe = Harness::new(Probe::default);
    probe.set_reply_max(100);
    let session = probe.session();
    probe
        .call(&Request::Send(session.id(), "x".repeat(100)))
        .unwrap();
    probe.events(session);
}

#[test]
fn the_service_sees_the_credentials_of_each_caller() {
    let mut probe = Harness::new(Probe::default);
    let seen = probe.call(&Request::Insert(1)).unwrap();
    assert_eq!(
        (seen.client, seen.key, seen.is_operator),
        (Some(probe.session().id()), Some(1000), false)
    );

    let key = hovercraft::client_key_of("admin");
    let operator = probe.connect_as(Caller::default().key(key).operator().anonymous());
    let seen = probe.call_from(operator, &Request::Insert(2)).unwrap();
    assert_eq!(
        (seen.client, seen.key, seen.is_operator),
        (None, Some(key), true)
    );
    assert_eq!(probe.state().opened.len(), 1);

    let reader = probe.connect_as(Caller::default().read_only());
    assert!(probe.call_from(reader, &Request::Look).is_ok());
    assert_eq!(
        failure(probe.call_from(reader, &Request::Insert(3))),
        (CallErrorKind::PermissionDenied, Executed::No)
    );
}

#[test]
fn only_allowed_writes_run_above_the_quota() {
    let mut probe = Harness::new(Probe::default);
    probe.set_quota(0);
    probe.call(&Request::Insert(1)).unwrap();
    assert_eq!(
        failure(probe.call(&Request::Insert(2))),
        (CallErrorKind::OverQuota, Executed::No)
    );

    probe.call(&Request::Look).unwrap();
    probe.call(&Request::Delete(1)).unwrap();
    assert_eq!(probe.state().rows.len(), 0);
}

#[test]
fn a_restart_keeps_exactly_what_a_snapshot_contains() {
    let mut probe = Harness::new(Probe::default);
    let session = probe.session();
    let first = probe.call_idempotent("once", &Request::Insert(1)).unwrap();
    probe.call(&Request::SetTimer(5, SECOND)).unwrap();
    assert_eq!(probe.state().writes_since_start, 2);

    probe.restart();
    assert_eq!(
        probe.call_idempotent("once", &Request::Insert(1)),
        Ok(first)
    );
    assert_eq!(
        (probe.state().writes_since_start, probe.state().rows.len()),
        (0, 1)
    );
    probe.advance(SECOND);
    assert_eq!(probe.events(session), ["timer 5"]);
}

#[test]
fn a_restore_loses_later_writes_and_begins_a_timeline() {
    let mut probe = Harness::new(Probe::default);
    probe.set_lease_wait_s(30);
    let early = probe.session();
    probe.advance(60 * SECOND);
    let backup = probe.backup();

    probe.advance(60 * SECOND);
    let late = probe.connect();
    let mut lost = probe.call(&Request::Insert(1)).unwrap();
    assert_eq!(lost.leases_end, at(30_000));

    for _ in 0..2 {
        probe.restore(&backup);
        assert_eq!(probe.now(), at(120_000));
        assert_eq!(probe.state().rows.len(), 0);
        assert_eq!(probe.state().closed, [(early.id(), SessionEnd::Evicted)]);

        let seen = probe.call(&Request::Insert(1)).unwrap();
        assert!(seen.token > lost.token && seen.seed != lost.seed);
        assert_eq!(
            (seen.wall_clock, seen.leases_end),
            (lost.wall_clock, at(150_000))
        );
        assert_eq!(
            failure(probe.call_from(late, &Request::Look)),
            (CallErrorKind::SessionExpired, Executed::No)
        );
        lost = seen;
    }
}

#[test]
fn seeds_repeat_in_each_run_unless_the_test_changes_them() {
    let seed = |setting| {
        let mut probe = Harness::new(Probe::default);
        probe.set_seed(setting);
        probe.call(&Request::Insert(1)).unwrap().seed
    };
    assert_eq!(seed(1), seed(1));
    assert_ne!(seed(1), seed(2));
}

#[test]
fn a_failed_transaction_leaves_no_row_timer_or_event() {
    let mut probe = Harness::new(Probe::default);
    let session = probe.session();
    probe.call(&Request::Abort).unwrap();
    assert_eq!((probe.state().rows.len(), probe.next_timer()), (0, None));
    assert!(probe.events(session).is_empty());
}

#[test]
#[should_panic(expected = "`AbortTooLate` returned `Err` after changing a field")]
fn a_failed_transaction_that_changed_a_field_fails_the_test() {
    _ = Harness::new(Probe::default).call(&Request::AbortTooLate);
}

#[test]
#[should_panic(expected = "a bug in apply")]
fn a_panic_in_a_write_fails_the_test() {
    _ = Harness::new(Probe::default).call(&Request::PanicInWrite);
}

#[test]
#[should_panic(expected = "a bug in query")]
fn a_panic_in_a_read_fails_the_test() {
    _ = Harness::new(Probe::default).call(&Request::PanicInRead);
}

#[test]
#[should_panic(expected = "a bug in timer")]
fn a_panic_in_a_timer_fails_the_test() {
    let mut probe = Harness::new(Probe::default);
    probe.call(&Request::SetTimer(PANICS, SECOND)).unwrap();
    probe.advance(SECOND);
}

#[test]
fn the_timers_of_a_parallel_service_fire_in_their_partitions() {
    let mut probe = Harness::new(Parallel::<Probe>::default);
    probe.call(&Request::SetTimer(4, 2 * SECOND)).unwrap();
    probe.call(&Request::SetTimer(5, SECOND)).unwrap();
    probe.restart();
    probe.advance(3 * SECOND);

    let fired: Vec<_> = probe
        .state()
        .iter()
        .map(|partition| partition.fired.clone())
        .collect();
    assert_eq!(fired, [[(4, at(2000))], [(5, at(1000))]]);
}

/// Concatenates all writes, and returns them for an empty request.
#[derive(Default)]
struct Tape(Vec<u8>);

impl StateMachine for Tape {
    fn classify(request: &[u8]) -> Class {
        if request.is_empty() {
            Class::Read
        } else {
            Class::Write
        }
    }

    fn apply(&mut self, request: &Bytes, _: &mut Context<'_>, reply: &mut Reply) {
        match &request[..] {
            b"fail" => reply.fail("as requested"),
            _ => self.0.extend(request),
        }
    }

    fn query(&self, _: &Bytes, _: &QueryContext, reply: &mut Reply) {
        reply.write(&self.0);
    }

    fn snapshot(&self) -> Vec<u8> {
        self.0.clone()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.0 = snapshot.to_vec();
        Ok(())
    }
}

#[test]
fn a_state_machine_exchanges_bytes_up_to_the_limits() {
    let mut tape = Harness::new(Tape::default);
    assert_eq!(
        failure(tape.call(b"fail")),
        (CallErrorKind::Service, Executed::Yes)
    );

    let large = vec![7; 100_000];
    assert_eq!(
        failure(tape.call(&large)),
        (CallErrorKind::RequestTooLarge, Executed::No)
    );
    tape.set_request_max(large.len());
    tape.call(&large).unwrap();
    tape.restart();
    assert!(tape.state().0 == large);

    assert_eq!(
        failure(tape.call(b"")),
        (CallErrorKind::ReplyTooLarge, Executed::Yes)
    );
    tape.set_reply_max(large.len());
    assert!(tape.call(b"").unwrap() == large);
}
