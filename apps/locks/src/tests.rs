use hovercraft::ClusterConfig;
use hovercraft::client::CallErrorKind;
use hovercraft::testing::{Caller, Harness, Session};
use proptest::prelude::*;

use super::*;

const LEASE: Duration = Duration::from_secs(10);

#[test]
fn the_lock_passes_from_client_to_client_in_the_order_of_their_claims() {
    let mut group = Group::new();
    let first = group.hold(1, "a");
    assert_eq!(group.call(2, claim("a")), Reply::Waiting);
    assert_eq!(group.call(3, claim("a")), Reply::Waiting);
    group.hold(3, "b");
    assert_eq!(group.call(2, release("a")), Reply::Released);
    assert_eq!(group.messages(), []);
    assert_eq!(group.call(2, claim("a")), Reply::Waiting);

    let mut last = first;
    for (from, to) in [(1, 3), (3, 2)] {
        assert_eq!(group.call(from, release("a")), Reply::Released);
        let messages = group.messages();
        let [(client, Event::Granted { name, token })] = &messages[..] else {
            panic!("{messages:?}")
        };
        assert_eq!((*client, name.as_str()), (to, "a"));
        assert!(*token > last, "a later holder has a greater token");
        last = *token;
        assert_eq!(group.call(to, renew("a")), Reply::Held { token: last });
    }
    assert_eq!(group.call(1, release("a")), Reply::NotClaimed);
}

#[test]
fn a_lease_ends_unless_the_holder_renews_it() {
    let mut group = Group::new();
    let token = group.hold(1, "a");
    group.call(2, claim("a"));
    group.sleep(LEASE - Duration::from_nanos(2));
    assert_eq!(group.call(1, renew("a")), Reply::Held { token });
    group.sleep(LEASE - Duration::from_nanos(2));
    assert_eq!(group.messages(), []);

    group.sleep(Duration::from_nanos(2));
    assert!(matches!(group.messages()[..], [(2, Event::Granted { .. })]));
    assert_eq!(group.call(1, renew("a")), Reply::NotClaimed);
    assert_eq!(group.call(1, claim("a")), Reply::Waiting);
}

#[test]
fn a_lease_ends_on_time_although_its_timer_is_late() {
    let mut group = Group::new();
    for name in ["a", "b", "c"] {
        group.hold(1, name);
    }
    group.call(2, claim("a"));

    group.sleep(LEASE);
    assert_eq!(group.call(1, renew("a")), Reply::NotClaimed);
    assert_eq!(group.call(1, release("b")), Reply::NotClaimed);
    group.hold(3, "c");
    assert!(matches!(group.messages()[..], [(2, Event::Granted { .. })]));
}

#[test]
fn a_delay_ends_on_time_although_its_timer_is_late() {
    let mut group = Group::new();
    group.begin_timeline();
    assert_eq!(group.call(1, claim("a")), Reply::Delayed { left: LEASE });

    group.sleep(LEASE);
    group.hold(1, "a");
    assert!(matches!(group.messages()[..], [(1, Event::Granted { .. })]));
    assert_eq!(group.locks().claims.len(), 1);
}

#[test]
fn a_repeated_claim_returns_the_state_of_the_first() {
    let mut group = Group::new();
    let token = group.hold(1, "a");
    assert_eq!(group.call(1, claim("a")), Reply::Held { token });
    assert_eq!(group.call(2, claim("a")), Reply::Waiting);
    assert_eq!(group.call(2, claim("a")), Reply::Waiting);
    assert_eq!(group.locks().claims.len(), 2);
}

#[test]
fn a_repeated_claim_gets_the_longer_lease() {
    let mut group = Group::new();
    let token = group.hold(1, "a");
    let longer = Request::Claim {
        name: "a".into(),
        owner: String::new(),
        lease: 3 * LEASE,
        wait: true,
    };
    assert_eq!(group.call(1, longer), Reply::Held { token });
    group.sleep(2 * LEASE);
    assert_eq!(group.call(2, claim("a")), Reply::Waiting);
}

#[test]
fn a_client_that_does_not_wait_leaves_no_claim() {
    let mut group = Group::new();
    group.hold(1, "a");
    let request = Request::Claim {
        name: "a".into(),
        owner: String::new(),
        lease: LEASE,
        wait: false,
    };
    assert_eq!(group.call(2, request), Reply::Busy);
    assert_eq!(group.locks().claims.len(), 1);
}

/// A client whose session expired may still rely on its lock, since it times the lease by its own
/// clock.
#[test]
fn the_end_of_a_session_ends_the_wait_and_only_a_closed_one_gives_back_locks() {
    for reason in [SessionEnd::Closed, SessionEnd::Expired] {
        let mut group = Group::new();
        group.hold(1, "a");
        group.hold(2, "b");
        for (client, name) in [(1, "b"), (3, "a"), (2, "a"), (3, "b")] {
            assert_eq!(group.call(client, claim(name)), Reply::Waiting);
        }

        group.close(1, reason);
        let released = usize::from(reason == SessionEnd::Closed);
        assert_eq!(group.messages().len(), released, "{reason:?}");

        group.call(2, release("b"));
        assert!(
            matches!(group.messages()[..], [(3, _)]),
            "client 1 no longer waits for b"
        );
        group.sleep(LEASE);
        assert!(
            group
                .locks()
                .claims
                .values()
                .all(|claim| claim.owner != "c1")
        );
    }
}

#[test]
fn an_evicted_client_keeps_its_lock_until_the_lease_ends() {
    let mut group = Group::new();
    group.hold(1, "a");
    for _ in 0..ClusterConfig::default().limits.sessions_max {
        group.harness.connect();
    }
    let evicted = group.harness.call_from(group.sessions[&1], &renew("a"));
    assert_eq!(evicted.unwrap_err().kind(), CallErrorKind::SessionExpired);

    assert_eq!(group.call(2, claim("a")), Reply::Waiting);
    group.sleep(LEASE);
    assert!(matches!(group.messages()[..], [(2, Event::Granted { .. })]));
}

#[test]
fn the_first_claim_of_a_timeline_waits_for_the_length_of_its_lease() {
    let mut group = Group::new();
    group.begin_timeline();
    group.sleep(LEASE / 4);
    let left = LEASE * 3 / 4;

    let without_waiting = Request::Claim {
        name: "a".into(),
        owner: String::new(),
        lease: LEASE,
        wait: false,
    };
    assert_eq!(
        group.call(1, without_waiting.clone()),
        Reply::TooEarly { left }
    );
    assert!(group.locks().claims.is_empty());

    for client in [1, 2] {
        assert_eq!(group.call(client, claim("a")), Reply::Delayed { left });
        assert_eq!(group.call(client, renew("a")), Reply::Delayed { left });
    }
    assert_eq!(
        group.call(3, Request::List { after: None }),
        Reply::Locks(Vec::new())
    );

    assert_eq!(group.call(1, release("a")), Reply::Released);
    group.sleep(left - Duration::from_nanos(1));
    assert_eq!(group.messages(), []);
    group.sleep(Duration::from_nanos(1));
    assert!(matches!(group.messages()[..], [(2, Event::Granted { .. })]));
    assert_eq!(group.call(1, without_waiting), Reply::Busy);
    group.hold(1, "b");
}

#[test]
fn a_longer_wait_delays_waiting_claims_and_takes_no_lock_away() {
    let mut group = Group::new();
    group.begin_timeline();
    group.sleep(LEASE);
    let token = group.hold(1, "a");
    group.call(
        2,
        Request::Claim {
            name: "b".into(),
            owner: String::new(),
            lease: 2 * LEASE,
            wait: true,
        },
    );

    group.harness.set_lease_wait_s(3 * LEASE.as_secs());
    assert_eq!(group.call(1, renew("a")), Reply::Held { token });
    group.sleep(LEASE);
    assert_eq!(
        (group.messages(), group.call(2, renew("b"))),
        (vec![], Reply::Delayed { left: LEASE })
    );
    group.sleep(LEASE);
    assert!(matches!(group.messages()[..], [(2, Event::Granted { .. })]));
}

/// Since the backup was taken, the holder may have renewed or the waiter may have got the lock.
/// Their tokens may also be lower than ones that were lost.
#[test]
fn claims_of_a_backup_block_their_lock_for_a_whole_lease_and_never_get_it() {
    let mut group = Group::new();
    let with = |lease| Request::Claim {
        name: "a".into(),
        owner: String::new(),
        lease,
        wait: true,
    };
    group.hold(1, "a");
    group.call(2, with(2 * LEASE));
    group.sleep(LEASE / 2);

    let backup = group.harness.backup();
    let lost_token = group.hold(1, "b");
    group.harness.restore(&backup);
    group.call(3, with(LEASE_MIN));
    group.sleep(LEASE);
    group.sleep(LEASE - Duration::from_nanos(1));
    assert_eq!(group.messages(), []);

    group.sleep(Duration::from_nanos(1));
    let messages = group.messages();
    let [(3, Event::Granted { token, .. })] = messages[..] else {
        panic!("{messages:?}")
    };
    assert!(token > lost_token);
}

#[test]
fn a_restore_waits_for_the_longest_lease_that_the_lock_has_had() {
    let mut group = Group::new();
    group.use_once("a", 6 * LEASE);
    group.use_once("a", LEASE);

    // The second restore is from a backup of the restored cluster.
    for _ in 0..2 {
        group.begin_timeline();
        assert_eq!(group.delay("a"), 6 * LEASE);
        assert_eq!(group.delay("b"), LEASE_MIN);
        group.sleep(LEASE);
    }

    let left = 5 * LEASE;
    assert_eq!(group.call(1, claim("a")), Reply::Delayed { left });
    group.sleep(left - Duration::from_nanos(1));
    assert_eq!(group.messages(), []);
    group.sleep(Duration::from_nanos(1));
    assert!(matches!(group.messages()[..], [(1, Event::Granted { .. })]));
}

#[test]
fn a_lease_of_the_current_timeline_delays_no_other_claim() {
    let mut group = Group::new();
    group.begin_timeline();
    group.use_once("a", LEASE_MAX);
    assert_eq!(group.delay("a"), LEASE_MIN);
}

#[test]
fn beyond_the_limit_the_shorter_leases_apply_to_all_locks() {
    let mut group = Group::new();
    group.use_once("long", LEASE_MAX);
    for number in 1..HISTORY_MAX {
        group.use_once(&number.to_string(), LEASE);
    }
    group.begin_timeline();
    assert_eq!(group.delay("unknown"), LEASE_MIN);

    group.use_once("one more", LEASE / 2);
    assert_eq!(group.locks().history.len(), 1);
    group.begin_timeline();
    assert_eq!(
        ["long", "1", "one more", "unknown"].map(|name| group.delay(name)),
        [LEASE_MAX, LEASE, LEASE, LEASE]
    );
}

#[test]
fn only_an_operator_ends_a_wait_and_only_for_this_timeline() {
    let mut group = Group::new();
    group.hold(1, "inherited");
    group.call(2, claim("inherited"));
    group.use_once("remembered", LEASE_MAX);
    group.harness.set_lease_wait_s(3600);
    group.begin_timeline();
    for name in ["inherited", "remembered", "other"] {
        group.call(3, claim(name));
    }

    let refused = group.call(3, Request::EndWait { name: None });
    assert_eq!(refused, Reply::Refused(Refusal::NotOperator));
    for (name, granted_name) in [
        (Some("inherited"), "inherited"),
        (Some("remembered"), "remembered"),
        (None, "other"),
    ] {
        assert_eq!(group.messages(), []);
        assert_eq!(group.end_wait(name), Reply::WaitEnded { granted: 1 });
        let messages = group.messages();
        assert!(
            matches!(&messages[..], [(3, Event::Granted { name, .. })] if name == granted_name),
            "{messages:?}"
        );
        assert!(group.locks().is_consistent());
    }

    assert_eq!(group.end_wait(None), Reply::WaitEnded { granted: 0 });
    assert_eq!(group.call(4, claim("other")), Reply::Waiting);
    group.hold(4, "new");
    group.close(3, SessionEnd::Closed);
    group.begin_timeline();
    assert_eq!(group.delay("remembered"), LEASE_MAX);
}

#[test]
fn the_number_of_ended_waits_is_limited() {
    let mut group = Group::new();
    let ended = Reply::WaitEnded { granted: 0 };
    for number in 0..HISTORY_MAX {
        assert_eq!(group.end_wait(Some(&number.to_string())), ended);
    }
    let refused = Reply::Refused(Refusal::TooManyEndedWaits);
    assert_eq!(group.end_wait(Some("a")), refused);
    for name in [Some("0"), None, Some("a")] {
        assert_eq!(group.end_wait(name), ended);
    }
}

/// Stands for the service's first version, with the same code.
#[derive(Default, Serialize, Deserialize)]
#[serde(transparent)]
struct FirstVersion(Locks);

impl Service for FirstVersion {
    type Request = Request;
    type Reply = Reply;
    type Event = Event;

    fn classify(request: &Request) -> Class {
        Locks::classify(request)
    }

    fn apply(&mut self, request: Request, context: &mut Context<'_, Event>) -> Reply {
        self.0.apply(request, context)
    }

    fn query(&self, request: Request, context: &QueryContext) -> Reply {
        self.0.query(request, context)
    }
}

#[test]
fn leases_are_remembered_from_the_switch_to_version_2() {
    let mut harness = Harness::new(FirstVersion::default);
    harness.advance(LEASE_MAX);
    harness.call(&claim("ended")).unwrap();
    harness.call(&release("ended")).unwrap();
    harness.restore(&harness.backup());
    harness.advance(LEASE_MIN);
    let session = harness.connect();
    let short = harness.call_from(session, &try_claim("ended", LEASE_MIN));
    assert!(matches!(short, Ok(Reply::Held { .. })), "{short:?}");
    harness.call_from(session, &claim("waiting")).unwrap();

    let mut group = Group {
        harness: harness.upgrade(Locks::default),
        sessions: [(1, session)].into(),
    };
    group.close(1, SessionEnd::Closed);
    assert_eq!(group.delay("waiting"), Duration::ZERO);
    group.begin_timeline();
    assert_eq!(group.delay("waiting"), LEASE);
    assert_eq!(group.delay("ended"), LEASE_MIN);
}

#[test]
fn claims_are_accepted_up_to_the_limits() {
    let mut group = Group::new();
    let mut call = |name: usize, owner: usize, lease| {
        let name = "n".repeat(name);
        let owner = "o".repeat(owner);
        group.call(
            1,
            Request::Claim {
                name,
                owner,
                lease,
                wait: true,
            },
        )
    };

    assert!(matches!(
        call(NAME_MAX, NAME_MAX, LEASE_MIN),
        Reply::Held { .. }
    ));
    assert!(matches!(call(1, 0, LEASE_MAX), Reply::Held { .. }));
    for (name, owner) in [(NAME_MAX + 1, 0), (0, NAME_MAX + 1)] {
        assert_eq!(
            call(name, owner, LEASE),
            Reply::Refused(Refusal::NameTooLong)
        );
    }

    let nano = Duration::from_nanos(1);
    for lease in [
        Duration::ZERO,
        LEASE_MIN - nano,
        LEASE_MAX + nano,
        Duration::MAX,
    ] {
        assert_eq!(call(2, 0, lease), Reply::Refused(Refusal::LeaseOutOfRange));
    }
}

#[test]
fn the_number_of_claims_is_limited() {
    let mut group = Group::new();
    for number in 0..CLAIMS_MAX as u64 {
        group.call(number % 1000, claim(&(number / 1000).to_string()));
    }
    assert_eq!(
        group.call(u64::MAX - 1, claim("b")),
        Reply::Refused(Refusal::Full)
    );
    assert_eq!(
        group.call(7, claim("0")),
        Reply::Waiting,
        "an existing claim doesn't count against the limit"
    );
    group.close(7, SessionEnd::Closed);
    group.hold(u64::MAX - 1, "b");
}

#[test]
fn a_request_without_a_session_is_refused() {
    let mut group = Group::new();
    let anonymous = group.harness.connect_as(Caller::default().anonymous());
    let reply = group.harness.call_from(anonymous, &claim("a")).unwrap();
    assert_eq!(reply, Reply::Refused(Refusal::NoSession));
}

#[test]
fn the_list_continues_after_the_last_name() {
    let mut group = Group::new();
    for number in 0..LIST_MAX + 1 {
        group.hold(1, &format!("{number:04}"));
    }
    group.call(2, claim("0100"));

    let Reply::Locks(all) = group.locks().list(None) else {
        panic!("a list is answered with locks")
    };
    assert_eq!(all.len(), LIST_MAX);
    let Reply::Locks(rest) = group.locks().list(Some(all[LIST_MAX - 1].name.clone())) else {
        panic!()
    };
    assert_eq!(
        rest.iter()
            .map(|lock| (lock.name.as_str(), lock.owner.as_str(), lock.waiting))
            .collect::<Vec<_>>(),
        [("0100", "c1", 1)]
    );
    assert_eq!(
        group.locks().list(Some("0100".into())),
        Reply::Locks(Vec::new())
    );
}

#[derive(Clone, Debug)]
enum Step {
    Claim(u64, u8, bool),
    Renew(u64, u8),
    Release(u64, u8),
    Close(u64, SessionEnd),
    Sleep(Duration),
}

fn any_step() -> impl Strategy<Value = Step> {
    let end = prop_oneof![Just(SessionEnd::Closed), Just(SessionEnd::Expired)];
    prop_oneof![
        5 => (0..5_u64, 0..3_u8, any::<bool>())
            .prop_map(|(client, lock, wait)| Step::Claim(client, lock, wait)),
        2 => (0..5_u64, 0..3_u8).prop_map(|(client, lock)| Step::Renew(client, lock)),
        2 => (0..5_u64, 0..3_u8).prop_map(|(client, lock)| Step::Release(client, lock)),
        1 => (0..5_u64, end).prop_map(|(client, end)| Step::Close(client, end)),
        2 => (0..12_u64).prop_map(|secs| Step::Sleep(Duration::from_secs(secs))),
    ]
}

proptest! {
    /// A held lock without a timer would never be freed, and a claim missing from an index would
    /// leak.
    #[test]
    fn every_claim_ends_if_all_clients_fall_silent(
        steps in prop::collection::vec(any_step(), 0..60),
    ) {
        let mut group = Group::new();
        for step in steps {
            match step {
                Step::Claim(client, lock, wait) => {
                    let name = lock.to_string();
                    let owner = String::new();
                    group.call(client, Request::Claim { name, owner, lease: LEASE, wait });
                }
                Step::Renew(client, lock) => _ = group.call(client, renew(&lock.to_string())),
                Step::Release(client, lock) => _ = group.call(client, release(&lock.to_string())),
                Step::Close(client, reason) => group.close(client, reason),
                Step::Sleep(time) => group.sleep(time),
            }

            prop_assert!(group.locks().is_consistent());
            prop_assert_eq!(group.harness.next_timer().is_none(), group.locks().claims.is_empty());
        }
        // A lock can have an expired holder and five waiting clients.
        for _ in 0..6 {
            group.sleep(LEASE);
        }
        let history = group.locks().history.clone();
        prop_assert_eq!(group.locks(), &Locks { history, ..Locks::default() });
    }
}

/// The service, and clients that are known by numbers and connect on first use.
struct Group {
    harness: Harness<Locks>,
    sessions: BTreeMap<u64, Session>,
}

impl Group {
    /// Returns a cluster that is old enough to grant any lease.
    fn new() -> Self {
        let mut harness = Harness::new(Locks::default);
        harness.advance(LEASE_MAX);
        Self {
            harness,
            sessions: BTreeMap::new(),
        }
    }

    fn locks(&self) -> &Locks {
        self.harness.state()
    }

    fn call(&mut self, client: u64, request: Request) -> Reply {
        let session = self
            .sessions
            .entry(client)
            .or_insert_with(|| self.harness.connect());
        self.harness.call_from(*session, &request).unwrap()
    }

    /// Claims a free lock and returns the token.
    #[track_caller]
    fn hold(&mut self, client: u64, name: &str) -> u64 {
        let request = Request::Claim {
            name: name.into(),
            owner: format!("c{client}"),
            lease: LEASE,
            wait: true,
        };
        match self.call(client, request) {
            Reply::Held { token } => token,
            other => panic!("{other:?}"),
        }
    }

    /// Claims the lock with this lease, and releases it.
    fn use_once(&mut self, name: &str, lease: Duration) {
        let request = Request::Claim {
            name: name.into(),
            owner: String::new(),
            lease,
            wait: true,
        };
        self.call(0, request);
        assert_eq!(self.call(0, release(name)), Reply::Released);
    }

    /// Returns how long the shortest lease would have to wait for a lock without claims.
    fn delay(&mut self, name: &str) -> Duration {
        match self.call(0, try_claim(name, LEASE_MIN)) {
            Reply::TooEarly { left } => left,
            _ => {
                assert_eq!(self.call(0, release(name)), Reply::Released);
                Duration::ZERO
            }
        }
    }

    fn end_wait(&mut self, name: Option<&str>) -> Reply {
        let operator = self.harness.connect_as(Caller::default().operator());
        let name = name.map(str::to_owned);
        let reply = self.harness.call_from(operator, &Request::EndWait { name });
        self.harness.close(operator);
        reply.unwrap()
    }

    fn close(&mut self, client: u64, reason: SessionEnd) {
        match (self.sessions.remove(&client), reason) {
            (None, _) => {}
            (Some(session), SessionEnd::Closed) => self.harness.close(session),
            (Some(session), _) => self.harness.expire(session),
        }
    }

    /// Starts a new timeline from the current state, which ends all sessions.
    fn begin_timeline(&mut self) {
        self.harness.restore(&self.harness.backup());
        self.sessions.clear();
    }

    fn sleep(&mut self, time: Duration) {
        self.harness.advance(time);
    }

    /// Drains the pending events of all clients.
    fn messages(&mut self) -> Vec<(u64, Event)> {
        let mut all = Vec::new();
        for (client, session) in &self.sessions {
            let events = self.harness.events(*session);
            all.extend(events.into_iter().map(|event| (*client, event)));
        }
        all
    }
}

fn claim(name: &str) -> Request {
    Request::Claim {
        name: name.into(),
        owner: String::new(),
        lease: LEASE,
        wait: true,
    }
}

fn try_claim(name: &str, lease: Duration) -> Request {
    Request::Claim {
        name: name.into(),
        owner: String::new(),
        lease,
        wait: false,
    }
}

fn renew(name: &str) -> Request {
    Request::Renew { name: name.into() }
}

fn release(name: &str) -> Request {
    Request::Release { name: name.into() }
}
