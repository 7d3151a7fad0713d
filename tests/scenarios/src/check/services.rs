//! Checks a correct order book, and variants of it with typical bugs.
//!
//! The simulator must find each bug within a few runs, explain it, and shrink the failing run.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use history::linearizability::Model;
use hovercraft_core::{Class, Context, QueryContext, Service};
use prerequisites::sample_size;
use r2p2::Instant;
use serde::{Deserialize, Serialize};
use simulator::check::{Check, Simulation, Valuewise};
use simulator::checkers::Violation;
use simulator::rand::RngExt;
use simulator::shell::Failure;
use simulator::swarm::Verdict;

/// Each bug must be found within this many runs.
const RUNS: u64 = 200;

/// The bug in a [`Book`]. It's a value because every service type recompiles the simulator.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
enum Mistake {
    #[default]
    None,
    HashMapInApply,
    DoubleFill,
    GlobalVariable,
    SkippedField,
    Panic,
    /// Stands in for a bug in the framework: one execution on one node goes wrong.
    Glitch,
}

/// An order book for one stock.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
struct Book {
    mistake: Mistake,
    /// Open orders, by number.
    orders: BTreeMap<u64, Order>,
    last: u64,
    /// Shares traded, indexed by [`Side`].
    filled: [u64; 2],
    /// Shares ordered and not cancelled, indexed by [`Side`].
    ordered: [u64; 2],
    #[serde(skip)]
    skipped: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
enum Side {
    Buy,
    Sell,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
struct Order {
    side: Side,
    price: u32,
    shares: u64,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
enum Request {
    Place(Order),
    Cancel(u64),
    Waiting,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
enum Reply {
    /// The new order's number, and the number and shares of each order it traded with.
    Placed {
        order: u64,
        fills: Vec<(u64, u64)>,
    },
    Cancelled(bool),
    Waiting(usize),
}

static GLOBAL: AtomicU64 = AtomicU64::new(0);
static HAS_GLITCHED: AtomicBool = AtomicBool::new(false);

impl Book {
    fn place(&mut self, mut order: Order) -> Reply {
        self.last += if self.mistake == Mistake::GlobalVariable {
            1 + GLOBAL.fetch_add(1, Ordering::Relaxed) % 2
        } else {
            1
        };
        if self.mistake == Mistake::Glitch && !HAS_GLITCHED.swap(true, Ordering::Relaxed) {
            self.last += 1;
        }
        self.ordered[order.side as usize] += order.shares;

        let mut fills = Vec::new();
        for number in self.counterparts(&order) {
            let other = self
                .orders
                .get_mut(&number)
                .expect("counterparts are open orders");
            let shares = order.shares.min(other.shares);
            if shares == 0 {
                break;
            }
            order.shares -= shares;
            // The bug: an order that is filled exactly keeps its shares.
            if self.mistake != Mistake::DoubleFill || other.shares != shares || order.shares > 0 {
                other.shares -= shares;
            }
            if other.shares == 0 {
                self.orders.remove(&number);
            }
            for filled in &mut self.filled {
                *filled += shares;
            }
            fills.push((number, shares));
        }

        if order.shares > 0 {
            self.orders.insert(self.last, order);
        }
        Reply::Placed {
            order: self.last,
            fills,
        }
    }

    /// Returns the numbers of the orders that match `order`, best price first.
    fn counterparts(&self, order: &Order) -> Vec<u64> {
        let matches = |other: &Order| match order.side {
            Side::Buy => other.side == Side::Sell && other.price <= order.price,
            Side::Sell => other.side == Side::Buy && other.price >= order.price,
        };
        let waiting = self
            .orders
            .iter()
            .filter(|(_, other)| matches(other))
            .map(|(number, other)| (*number, other.price));

        let mut found: Vec<(u64, u32)> = if self.mistake == Mistake::HashMapInApply {
            waiting.collect::<HashMap<_, _>>().into_iter().collect()
        } else {
            waiting.collect()
        };
        found.sort_by_key(|(_, price)| {
            if order.side == Side::Buy {
                i64::from(*price)
            } else {
                -i64::from(*price)
            }
        });
        found.into_iter().map(|(number, _)| number).collect()
    }

    /// Whether, on both sides, every ordered share has been traded or is still open.
    fn is_balanced(&self) -> bool {
        [Side::Buy, Side::Sell].into_iter().all(|side| {
            let waiting: u64 = self
                .orders
                .values()
                .filter(|order| order.side == side)
                .map(|order| order.shares)
                .sum();
            self.filled[side as usize] + waiting == self.ordered[side as usize]
        })
    }
}

impl Service for Book {
    type Request = Request;
    type Reply = Reply;
    type Event = ();

    fn classify(request: &Request) -> Class {
        if matches!(request, Request::Waiting) {
            Class::Read
        } else {
            Class::Write
        }
    }

    fn apply(&mut self, request: Request, _: &mut Context<'_>) -> Reply {
        match request {
            Request::Place(order) => {
                self.skipped += 1;
                let reply = self.place(order);
                match reply {
                    Reply::Placed { order, fills }
                        if self.mistake == Mistake::SkippedField
                            && self.skipped.is_multiple_of(5) =>
                    {
                        Reply::Placed {
                            order: order + 1000,
                            fills,
                        }
                    }
                    reply => reply,
                }
            }
            Request::Cancel(number) => {
                let cancelled = self.orders.remove(&number);
                assert!(
                    self.mistake != Mistake::Panic || cancelled.is_some(),
                    "order {number} does not exist"
                );
                if let Some(order) = cancelled {
                    self.ordered[order.side as usize] -= order.shares;
                }
                Reply::Cancelled(cancelled.is_some())
            }
            Request::Waiting => Reply::Waiting(self.orders.len()),
        }
    }

    fn query(&self, _: Request, _: &QueryContext) -> Reply {
        Reply::Waiting(self.orders.len())
    }
}

fn book(mistake: Mistake) -> Check<Book, Valuewise> {
    simulator::check(move || Book {
        mistake,
        ..Book::default()
    })
    .requests(|rng, client| match rng.random_range(0..10) {
        0 => Request::Waiting,
        1 => Request::Cancel(match client.last_reply() {
            Some(Reply::Placed { order, .. }) => order,
            _ => rng.random_range(0..20),
        }),
        _ => Request::Place(Order {
            side: if rng.random() { Side::Buy } else { Side::Sell },
            price: rng.random_range(10..13),
            shares: rng.random_range(1..5),
        }),
    })
    .invariant(|book| book.is_balanced())
}

/// Returns the failure that `mistake` causes, after checking that its run was shrunk. A walk would
/// find it first, so there are none.
fn failure(mistake: Mistake) -> Failure {
    let failure = book(mistake)
        .walks(0)
        .find(RUNS)
        .expect("the mistake is found");
    println!("{failure}\n");

    let options = failure
        .shrunk
        .as_ref()
        .expect("a run failed")
        .case
        .options();
    let size = options.workload.operations * options.clients.count();
    assert!(size <= 40, "{size} operations are left");
    assert!(options.faults().len() <= 1, "{options}");

    let page = std::fs::read_to_string(failure.page.as_ref().expect("the page was written"))
        .expect("it can be read");
    assert!(
        page.contains("Place(Order { side: "),
        "requests are readable in the page"
    );
    failure
}

/// Returns the explanation of why two replicas differ.
fn difference(failure: &Failure) -> &str {
    match &failure.verdict {
        Verdict::Safety(Violation::NotDeterministic { what }) => what,
        other => panic!("{other}"),
    }
}

#[test]
#[ignore = "second tier"]
fn a_correct_service_is_clean() {
    assert_eq!(
        book(Mistake::None)
            .find(60)
            .map(|failure| failure.to_string()),
        None
    );
}

#[test]
fn requests_are_generated_if_the_test_generates_none() {
    let check = simulator::check(Book::default).invariant(Book::is_balanced);
    assert_eq!(
        check
            .find(sample_size(20, 2))
            .map(|failure| failure.to_string()),
        None
    );

    // This bug only appears if the generator both places and cancels orders.
    assert!(
        simulator::check(|| Book {
            mistake: Mistake::Panic,
            ..Book::default()
        })
        .find(20)
        .is_some()
    );
}

#[test]
fn the_order_of_a_hash_map_is_found_and_explained() {
    let failure = failure(Mistake::HashMapInApply);
    let what = difference(&failure);
    assert!(
        what.contains("Place(Order {") && what.contains("of client"),
        "{what}"
    );
    assert!(
        what.contains(".fills") && what.contains("first difference"),
        "{what}"
    );
    assert!(what.contains("HashMap"), "{what}");

    let text = failure.to_string();
    assert!(text.contains("the service is not deterministic"), "{text}");
    assert!(!text.contains("framework"), "{text}");
}

#[test]
fn a_difference_that_no_replay_shows_is_not_blamed_on_the_service() {
    let simulation = Simulation::from(book(Mistake::Glitch));
    // Several replicas differ from each other, and a single one from the replay after the run.
    for nodes in [3, 1] {
        HAS_GLITCHED.store(false, Ordering::Relaxed);
        let case = format!("--seed 1 --mode hovercraft --with nodes={nodes} --without all");
        let report = simulation.run(&simulation.parse(&case).unwrap());

        let text = report.verdict.to_string();
        assert!(report.has_failed());
        assert!(text.contains("first difference at .order"), "{text}");
        assert!(
            text.contains("the service or the framework may be at fault"),
            "{text}"
        );
        assert!(!text.contains("not deterministic"), "{text}");
    }
}

#[test]
fn an_order_that_is_filled_twice_is_found() {
    let failure = failure(Mistake::DoubleFill);
    let text = failure.to_string();
    assert!(
        matches!(
            failure.verdict,
            Verdict::Safety(Violation::InvariantBroken { .. })
        ),
        "{text}"
    );
    assert!(
        text.contains("services.rs") && text.contains("HOVERCRAFT_REPLAY='--seed "),
        "{text}"
    );

    // The shrunk log needs only the order and the two that filled it.
    let requests = failure
        .calls
        .iter()
        .filter(|call| !call.contains("session of"));
    assert!((2..=6).contains(&requests.count()), "{text}");
}

#[test]
#[ignore = "second tier"]
fn a_global_variable_is_found() {
    let failure = failure(Mistake::GlobalVariable);
    assert!(
        difference(&failure).contains("global variables"),
        "{failure}"
    );
}

#[test]
#[ignore = "second tier"]
fn a_field_that_is_missing_in_snapshots_is_found() {
    let failure = failure(Mistake::SkippedField);
    assert!(difference(&failure).contains("#[serde(skip)]"), "{failure}");
}

#[test]
fn a_panic_is_reported_with_its_request() {
    let failure = failure(Mistake::Panic);
    let Verdict::Safety(Violation::ServicePanicked { what }) = &failure.verdict else {
        panic!("{failure}")
    };
    assert!(
        what.contains("does not exist (") && what.contains("Cancel("),
        "{what}"
    );
}

/// Hides a `HashMap` from the check of its types, so snapshots differ between replicas.
#[derive(Default, Serialize, Deserialize)]
struct Votes(#[serde(deserialize_with = "via_btree_map")] HashMap<u8, u64>);

fn via_btree_map<'de, D: serde::Deserializer<'de>>(from: D) -> Result<HashMap<u8, u64>, D::Error> {
    BTreeMap::<u8, u64>::deserialize(from).map(HashMap::from_iter)
}

impl Service for Votes {
    type Request = u8;
    type Reply = u64;
    type Event = ();

    fn classify(_: &u8) -> Class {
        Class::Write
    }

    fn apply(&mut self, candidate: u8, _: &mut Context<'_>) -> u64 {
        let votes = self.0.entry(candidate).or_default();
        *votes += 1;
        *votes
    }

    fn query(&self, candidate: u8, _: &QueryContext) -> u64 {
        self.0.get(&candidate).copied().unwrap_or(0)
    }
}

#[test]
#[ignore = "second tier"]
fn a_hash_map_in_the_state_is_found() {
    let failure = simulator::check(Votes::default)
        .walks(0)
        .find(RUNS)
        .expect("replicas write different snapshots");
    assert!(difference(&failure).contains("use a BTreeMap"), "{failure}");
}

/// A wrong model of [`Votes`] that stops counting at nine.
enum Lossy {}

impl Model for Lossy {
    type Op = u8;
    type Ret = u64;
    type State = u64;

    fn init() -> u64 {
        0
    }

    fn step(state: &u64, _: &u8, ret: Option<&u64>) -> Option<u64> {
        let next = if *state == 9 { 9 } else { state + 1 };
        ret.is_none_or(|ret| *ret == next).then_some(next)
    }
}

/// [`Votes`] without the bug.
#[derive(Default, Serialize, Deserialize)]
struct OrderedVotes(BTreeMap<u8, u64>);

impl Service for OrderedVotes {
    type Request = u8;
    type Reply = u64;
    type Event = ();

    fn classify(_: &u8) -> Class {
        Class::Write
    }

    fn apply(&mut self, candidate: u8, _: &mut Context<'_>) -> u64 {
        let votes = self.0.entry(candidate).or_default();
        *votes += 1;
        *votes
    }

    fn query(&self, candidate: u8, _: &QueryContext) -> u64 {
        self.0.get(&candidate).copied().unwrap_or(0)
    }
}

#[test]
#[ignore = "second tier"]
fn a_history_that_contradicts_the_model_is_found() {
    let check =
        || simulator::check(OrderedVotes::default).requests(|rng, _| rng.random_range(0..2));

    let failure = check()
        .model_by_part::<Lossy, u8>(|vote| Some((vote, vote)), Some)
        .walks(0)
        .find(RUNS);
    let failure = failure.expect("some run has ten votes for one candidate");
    assert!(
        matches!(
            failure.verdict,
            Verdict::Safety(Violation::NotLinearizable { .. })
        ),
        "{failure}"
    );
}

/// Counts requests, and panics when its timer fires an hour after the last one.
#[derive(Default, Serialize, Deserialize)]
struct Alarm(u64);

#[derive(Serialize, Deserialize)]
enum AlarmRequest {
    Set,
    Clear,
}

impl Service for Alarm {
    type Request = AlarmRequest;
    type Reply = u64;
    type Event = ();

    fn classify(_: &AlarmRequest) -> Class {
        Class::Write
    }

    fn apply(&mut self, request: AlarmRequest, context: &mut Context<'_>) -> u64 {
        let due = context.now() + Duration::from_secs(3600);
        match request {
            AlarmRequest::Set => context.set_timer(1, due).expect("there is only one timer"),
            AlarmRequest::Clear => _ = context.cancel_timer(1),
        }
        self.0 += 1;
        self.0
    }

    fn query(&self, _: AlarmRequest, _: &QueryContext) -> u64 {
        self.0
    }

    fn timer(&mut self, _: u64, _: &mut Context<'_>) {
        panic!("the alarm rings");
    }
}

fn alarm_that_is_never_cleared() -> Check<Alarm, Valuewise> {
    simulator::check(Alarm::default).requests(|_, _| AlarmRequest::Set)
}

#[test]
fn a_panic_in_a_timer_of_an_hour_is_found() {
    let failure = alarm_that_is_never_cleared()
        .walks(0)
        .find(20)
        .expect("a run fires the timer");

    let Verdict::Safety(Violation::ServicePanicked { what }) = &failure.verdict else {
        panic!("{failure}")
    };
    assert!(what.contains("the alarm rings"), "{what}");
}

#[test]
fn the_summary_lists_a_method_and_a_callback_that_never_ran() {
    let simulation = Simulation::from(alarm_that_is_never_cleared());
    // `--without all` also disables time jumps, so the timer never fires.
    let case = simulation
        .parse("--seed 1 --mode hovercraft --without all --faults none")
        .unwrap();
    let report = simulation.run(&case);
    assert!(!report.has_failed(), "{}", report.verdict);

    let summary = report.exercised.to_string();
    assert!(report.exercised.has_gaps());
    assert!(
        summary.starts_with("never ran: Clear, ") && summary.contains("timer"),
        "{summary}"
    );
    assert!(!summary.contains("Set"), "{summary}");
}

/// Wrongly relies on its timer to end a hold before any later request.
#[derive(Default, Serialize, Deserialize)]
struct Hold<const MILLIS: u64>(Option<Instant>);

impl<const MILLIS: u64> Service for Hold<MILLIS> {
    type Request = u8;
    type Reply = ();
    type Event = ();

    fn classify(_: &u8) -> Class {
        Class::Write
    }

    fn apply(&mut self, _: u8, context: &mut Context<'_>) {
        let end = *self
            .0
            .get_or_insert(context.now() + Duration::from_millis(MILLIS));
        assert!(!context.has_passed(end), "an expired hold is used");
        context.set_timer(1, end).expect("there is only one timer");
    }

    fn query(&self, _: u8, _: &QueryContext) {}

    fn timer(&mut self, _: u64, _: &mut Context<'_>) {
        self.0 = None;
    }
}

#[test]
fn a_service_that_relies_on_punctual_timers_is_found() {
    assert_expired_hold_is_used::<10>();
}

#[test]
fn a_service_that_relies_on_a_punctual_timer_of_an_hour_is_found() {
    assert_expired_hold_is_used::<3_600_000>();
}

fn assert_expired_hold_is_used<const MILLIS: u64>() {
    let check: Check<Hold<MILLIS>, Valuewise> =
        simulator::check(Hold::<MILLIS>::default).requests(|_, _| 0);
    let failure = check
        .walks(0)
        .find(20)
        .expect("a request overtakes the timer");

    let Verdict::Safety(Violation::ServicePanicked { what }) = &failure.verdict else {
        panic!("{failure}")
    };
    assert!(what.contains("an expired hold is used"), "{what}");
    assert!(what.contains("(while timer 1 is overdue)"), "{what}");
}

/// Returns the failure that the walks find without any run, after checking that it was shrunk.
#[track_caller]
fn failed_walk<S: Service>(check: Check<S, Valuewise>, lines_max: usize) -> Failure {
    let failure = check.walks(200).find(0).expect("a walk fails");
    let text = failure.to_string();
    assert!(
        (1..=lines_max).contains(&failure.calls.len()) && text.contains("REPLAY='--walk "),
        "{text}"
    );
    failure
}

#[test]
fn walks_pass_a_correct_service() {
    let failure = book(Mistake::None).walks(100).find(0);
    assert_eq!(failure.map(|failure| failure.to_string()), None);
}

#[test]
fn a_walk_finds_a_broken_invariant() {
    let failure = failed_walk(book(Mistake::DoubleFill), 12);
    assert!(
        matches!(
            failure.verdict,
            Verdict::Safety(Violation::InvariantBroken { .. })
        ),
        "{failure}"
    );
}

#[test]
fn a_walk_finds_the_order_of_a_hash_map() {
    let failure = failed_walk(book(Mistake::HashMapInApply), 20);
    assert!(difference(&failure).contains("HashMap"), "{failure}");
}

#[test]
fn a_walk_finds_a_field_that_is_missing_in_snapshots() {
    let failure = failed_walk(book(Mistake::SkippedField), 40);
    assert!(difference(&failure).contains("#[serde(skip)]"), "{failure}");
}

#[test]
fn a_walk_finds_a_reply_that_contradicts_the_model() {
    let check = simulator::check(OrderedVotes::default)
        .requests(|rng, _| rng.random_range(0..2))
        .model_by_part::<Lossy, u8>(|vote| Some((vote, vote)), Some);
    let failure = failed_walk(check, 19);

    let votes = failure.calls.iter().filter(|line| line.contains(" -> "));
    assert_eq!(votes.count(), 10, "{failure}");
}

#[test]
fn a_walk_waits_for_a_timer_of_an_hour() {
    let failure = failed_walk(alarm_that_is_never_cleared(), 3);
    let last = failure.calls.last().expect("there are calls");
    assert_eq!(last, "timer 1 -> panics", "{failure}");
    assert!(failure.calls[1].ends_with(" s pass)"), "{failure}");
}

#[test]
fn a_walk_lets_a_request_overtake_a_timer() {
    let failure = failed_walk(simulator::check(Hold::<3_600_000>::default), 3);
    let last = failure.calls.last().expect("there are calls");
    assert!(
        last.ends_with("(while timer 1 is overdue) -> panics"),
        "{failure}"
    );
}
