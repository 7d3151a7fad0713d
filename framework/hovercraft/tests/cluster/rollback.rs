//! A failed call changes nothing, however the node achieves that.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Mutex;

use hovercraft::service::{StateMachine, decode, encode};
use hovercraft::{Class, ClientId, Context, Instant, QueryContext, Service, Table};
use hovercraft_core::service::{Effects, IntoStateMachine, Reply, Typed, with_key};
use proptest::prelude::*;
use serde::{Deserialize, Serialize};

/// Calls a service as the applier does.
struct Replica<S> {
    machine: Typed<S>,
    effects: Effects,
    index: u64,
    is_format_1: bool,
}

impl<S: Service> Replica<S> {
    fn new(service: S) -> Self {
        Self {
            machine: service.into_state_machine(),
            effects: Effects::default(),
            index: 0,
            is_format_1: false,
        }
    }

    /// Returns `None` after a panic.
    fn run<R>(&mut self, call: impl FnOnce(&mut Typed<S>, &mut Context<'_>) -> R) -> Option<R> {
        self.index += 1;
        let mut at = QueryContext::at(self.index).with_time(Instant::from_nanos(self.index));
        if self.is_format_1 {
            at = at.in_format_1();
        }
        let context = &mut Context::new(at, &mut self.effects);
        let result = catch_unwind(AssertUnwindSafe(|| call(&mut self.machine, context))).ok();
        assert!(result.is_some() || self.machine.has_rolled_back());
        result
    }

    fn call_with(&mut self, request: &S::Request, key: Option<&str>) -> Option<S::Reply> {
        let request = encode(request);
        let request = key.map_or(request.clone(), |key| with_key(&request, key));
        let reply = &mut Reply::new(1 << 16);
        self.run(|machine, context| machine.apply(&request, context, reply))?;
        Some(decode(reply.as_bytes()).unwrap())
    }

    fn call(&mut self, request: &S::Request) -> Option<S::Reply> {
        self.call_with(request, None)
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Step {
    Add(u8),
    Set(u8),
    Insert(u8, u8),
    Bump(u8),
    Remove(u8),
    Enter(u8),
    Push(u8),
    Put(u8),
    Delete(u8),
    Clear,
    CountRow(u8),
    SetTimer(u8, u8),
    CancelTimer(u8),
    CountTimer(u8),
    Send,
    Nested(Vec<Self>),
    Fail,
    Panic,
}

/// Defines the service in a module, so that there can be two versions.
macro_rules! version {
    ($module:ident, $number:literal $(, $new:ident)?) => {
        mod $module {
            use super::*;

            #[derive(Default, Serialize, Deserialize)]
            pub(super) struct Row {
                pub(super) value: u64,
                $(#[serde(default)] $new: u8,)?
            }

            #[derive(Default, Serialize, Deserialize)]
            pub(super) struct Steps {
                pub(super) count: u64,
                pub(super) map: BTreeMap<u8, Vec<u8>>,
                pub(super) list: Vec<u8>,
                pub(super) rows: Table<u8, Row>,
                $(#[serde(default)] $new: u8,)?
            }

            #[hovercraft::service]
            impl Steps {
                const VERSION: u32 = $number;
                type Event = u64;

                pub fn run(
                    &mut self,
                    steps: &[Step],
                    context: &mut Context<'_, u64>,
                ) -> Result<u64, ()> {
                    for step in steps {
                        self.step(step, context)?;
                    }
                    Ok(self.count)
                }

                fn timer(&mut self, id: u64, context: &mut Context<'_, u64>) {
                    _ = self.run(&timer_steps(id), context);
                }

                fn step(&mut self, step: &Step, context: &mut Context<'_, u64>) -> Result<(), ()> {
                    match *step {
                        Step::Add(number) => self.count += u64::from(number),
                        Step::Set(number) => self.count = number.into(),
                        Step::Insert(key, value) => _ = self.map.insert(key, vec![value]),
                        Step::Bump(key) => self.map.get_mut(&key).ok_or(())?.push(key),
                        Step::Remove(key) => _ = self.map.remove(&key),
                        Step::Enter(key) => self.map.entry(key).or_default().push(0),
                        Step::Push(value) => self.list.push(value),
                        Step::Put(key) => {
                            let mut row = self.rows.get(&key).unwrap_or_default();
                            row.value += 1 + self.count;
                            self.rows.put(&key, &row);
                        }
                        Step::Delete(key) => _ = self.rows.delete(&key),
                        Step::Clear => self.rows = Table::new(),
                        Step::CountRow(key) => {
                            self.count += self.rows.get(&key).map_or(0, |row| row.value % 7);
                        }
                        Step::SetTimer(id, delay) => {
                            let at = context.now().as_nanos() + 1 + u64::from(delay);
                            context.set_timer(id.into(), Instant::from_nanos(at)).unwrap();
                        }
                        Step::CancelTimer(id) => {
                            self.count += u64::from(context.cancel_timer(id.into()));
                        }
                        Step::CountTimer(id) => {
                            self.count += u64::from(context.is_timer_pending(id.into()))
                                + u64::from(context.is_timer_overdue(id.into()));
                        }
                        Step::Send => context.send(ClientId(1), &self.count),
                        Step::Nested(ref steps) => {
                            _ = context.transaction(self, |this, context| this.run(steps, context));
                        }
                        Step::Fail => return Err(()),
                        Step::Panic => resume_unwind(Box::new("a bug")),
                    }
                    Ok(())
                }
            }
        }
    };
}
version!(first, 1);
version!(second, 2, _added);

fn timer_steps(id: u64) -> Vec<Step> {
    let last = [Step::Send, Step::Panic, Step::SetTimer(0, 9)];
    vec![Step::Push(1), Step::Put(1), last[id as usize % 3].clone()]
}

/// The same service without the framework, which copies all of itself to roll back.
#[derive(Clone, PartialEq, Debug, Default)]
struct Model {
    count: u64,
    map: BTreeMap<u8, Vec<u8>>,
    list: Vec<u8>,
    rows: BTreeMap<u8, u64>,
    timers: BTreeMap<u64, u64>,
    events: Vec<u64>,
}

impl Model {
    fn run(&mut self, steps: &[Step], now: u64) -> Option<Result<u64, ()>> {
        let before = self.clone();
        let result = self.try_steps(steps, now);
        if !matches!(result, Some(Ok(_))) {
            *self = before;
        }
        result
    }

    fn try_steps(&mut self, steps: &[Step], now: u64) -> Option<Result<u64, ()>> {
        for step in steps {
            match *step {
                Step::Add(number) => self.count += u64::from(number),
                Step::Set(number) => self.count = number.into(),
                Step::Insert(key, value) => _ = self.map.insert(key, vec![value]),
                Step::Bump(key) => match self.map.get_mut(&key) {
                    Some(values) => values.push(key),
                    None => return Some(Err(())),
                },
                Step::Remove(key) => _ = self.map.remove(&key),
                Step::Enter(key) => self.map.entry(key).or_default().push(0),
                Step::Push(value) => self.list.push(value),
                Step::Put(key) => *self.rows.entry(key).or_default() += 1 + self.count,
                Step::Delete(key) => _ = self.rows.remove(&key),
                Step::Clear => self.rows.clear(),
                Step::CountRow(key) => self.count += self.rows.get(&key).map_or(0, |it| it % 7),
                Step::SetTimer(id, delay) => {
                    self.timers.insert(id.into(), now + 1 + u64::from(delay));
                }
                Step::CancelTimer(id) => {
                    self.count += u64::from(self.timers.remove(&id.into()).is_some());
                }
                Step::CountTimer(id) => {
                    let at = self.timers.get(&id.into());
                    self.count += at.map_or(0, |at| 1 + u64::from(*at <= now));
                }
                Step::Send => self.events.push(self.count),
                Step::Nested(ref steps) => _ = self.run(steps, now)?,
                Step::Fail => return Some(Err(())),
                Step::Panic => return None,
            }
        }
        Some(Ok(self.count))
    }

    fn of(replica: &Replica<second::Steps>) -> Self {
        let service = &replica.machine.service;
        let Effects {
            timers, messages, ..
        } = &replica.effects;
        Self {
            count: service.count,
            map: service.map.clone(),
            list: service.list.clone(),
            rows: (service.rows.iter().map(|(key, row)| (key, row.value))).collect(),
            timers: timers.iter().map(|(at, id)| (id, at.as_nanos())).collect(),
            events: messages.iter().map(|it| decode(&it.1).unwrap()).collect(),
        }
    }
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = (0..40_u8, 0..4_u8, 0..20_u8).prop_map(|(kind, key, value)| match kind {
        0..3 => Step::Add(value),
        3 => Step::Set(value),
        4..7 => Step::Insert(key, value),
        7..10 => Step::Bump(key),
        10 => Step::Remove(key),
        11..13 => Step::Enter(key),
        13 => Step::Push(value),
        14..20 => Step::Put(key),
        20 => Step::Delete(key),
        21 if value < 5 => Step::Clear,
        21..25 => Step::CountRow(key),
        25..28 => Step::SetTimer(key, value),
        28..30 => Step::CancelTimer(key),
        30..33 => Step::CountTimer(key),
        33..35 => Step::Send,
        35..39 => Step::Fail,
        _ => Step::Panic,
    });
    let step = step.prop_recursive(2, 8, 4, |inner| {
        let nested = prop::collection::vec(inner.clone(), 1..4).prop_map(Step::Nested);
        prop_oneof![8 => inner, 1 => nested]
    });
    prop::collection::vec(step, 1..4)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn the_rollback_equals_a_full_copy(
        calls in prop::collection::vec(steps(), 1..80),
        upgrade_at in 0..80_usize,
    ) {
        let older = Typed::<first::Steps>::versions("steps").unwrap();
        let newer = Typed::<second::Steps>::versions("steps").unwrap();
        let mut replica = Replica::new(second::Steps::default());
        replica.machine.set_active_version(older.own());
        let mut model = Model::default();

        for (number, steps) in calls.into_iter().enumerate() {
            if number == upgrade_at {
                replica.run(|machine, context| machine.upgrade(newer.own(), context).unwrap());
            }
            // Requests also run while a timer is overdue.
            let now = Instant::from_nanos(replica.index);
            if number % 3 == 0 && let Some(id) = replica.effects.timers.take_due(now) {
                replica.run(|machine, context| machine.timer(id, context));
                model.timers.remove(&id);
                model.run(&timer_steps(id), replica.index);
            }

            let expected = model.run(&steps, replica.index + 1);
            let reply = replica.call(&second::StepsRequest::Run { steps });
            prop_assert_eq!(reply.map(|second::StepsReply::Run(result)| result), expected);
            prop_assert_eq!(&Model::of(&replica), &model);
        }
    }
}

thread_local! {
    static DECODED: Cell<u32> = const { Cell::new(0) };
}

/// Counts how often it is decoded, and refuses 13.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
#[serde(try_from = "u8", into = "u8")]
struct Lucky(u8);

impl TryFrom<u8> for Lucky {
    type Error = &'static str;

    fn try_from(number: u8) -> Result<Self, Self::Error> {
        DECODED.set(DECODED.get() + 1);
        (number != 13).then_some(Self(number)).ok_or("unlucky")
    }
}

impl From<Lucky> for u8 {
    fn from(lucky: Lucky) -> Self {
        lucky.0
    }
}

/// Its own `get` changes it, which the attribute can't know.
#[derive(Default, Serialize, Deserialize)]
struct Cache(u32);

impl Cache {
    fn get(&mut self) -> u32 {
        self.0 += 1;
        self.0
    }
}

#[derive(Default, Serialize, Deserialize)]
struct Book {
    lucky: Lucky,
    orders: BTreeMap<u32, u32>,
    next: u32,
    cache: Cache,
    rows: Table<u32, u32>,
}

#[hovercraft::service]
impl Book {
    pub fn place(&mut self, size: u32) {
        self.orders.insert(self.next, size);
        self.next += 1;
    }

    pub fn refuse(&mut self, id: u32) -> Result<(), String> {
        if !self.orders.contains_key(&id) {
            return Err(format!("only {} orders", self.orders.len()));
        }
        self.next = self.next.checked_sub(id + 1_000_000).ok_or("too small")?;
        Ok(())
    }

    pub fn fill(&mut self, id: u32, size: u32) -> Result<(), ()> {
        self.next += 1;
        let left = self.orders.get_mut(&id).ok_or(())?;
        *left = left.checked_sub(size).ok_or(())?;
        Ok(())
    }

    pub fn look_up(&mut self) -> Result<(), u32> {
        Err(self.cache.get())
    }

    /// Panics if it sees what its failed step has done.
    pub fn recover(&mut self, context: &mut Context<'_>) -> u32 {
        _ = context.transaction(self, |book, _| book.look_up());
        assert_eq!(self.cache.0, 0);
        self.next
    }

    /// Each line compiles without marks, and must with them.
    pub fn use_ordinary_rust(&mut self, ids: Vec<u32>) {
        for id in &ids {
            #[expect(clippy::needless_borrow, reason = "users write this")]
            self.orders.remove(&id);
            self.orders.remove(id);
        }
        let size = self.orders.get(&1).unwrap_or(&0);
        self.orders.insert(u32::from(true), *size + self.next);
        self.orders.entry(Default::default()).or_insert(self.next);
        let first = self.first_order();
        self.next = *first;
        (self.next, self.cache.0) = (self.cache.0, self.next);
        self.next += if let Some(size) = self.orders.get_mut(&2) {
            *size
        } else {
            0
        };
        let mut ids = ids;
        for id in &mut ids {
            self.orders.get_mut(id);
        }
    }

    fn first_order(&mut self) -> &mut u32 {
        self.orders.entry(0).or_default()
    }

    pub fn set_lucky(&mut self, number: u8) {
        self.lucky = Lucky(number);
    }

    pub fn count_on_thread(&mut self) {
        let count = || self.rows.put(&0, &(self.rows.get(&0).unwrap_or(0) + 1));
        std::thread::scope(|scope| _ = scope.spawn(count));
    }
}

fn book() -> Replica<Book> {
    let mut book = Replica::new(Book::default());
    for _ in 0..100 {
        book.call(&BookRequest::Place { size: 5 });
    }
    book
}

#[test]
fn a_refusal_rebuilds_only_after_a_change_and_then_only_once() {
    let mut book = book();
    let mut decodes = |request| {
        let before = DECODED.get();
        book.call(&request).unwrap();
        DECODED.get() - before
    };
    assert_eq!(decodes(BookRequest::Refuse { id: 500 }), 0);
    assert_eq!(decodes(BookRequest::Refuse { id: 5 }), 0);
    assert!(decodes(BookRequest::Fill { id: 5, size: 6 }) > 0);
    assert_eq!(decodes(BookRequest::Fill { id: 5, size: 2 }), 0);
    assert_eq!(decodes(BookRequest::Fill { id: 5, size: 6 }), 0);

    let book = &book.machine.service;
    assert_eq!((book.orders[&5], book.next), (3, 101));
}

#[test]
fn a_method_with_a_reading_name_may_still_change_its_field() {
    let mut book = book();
    for _ in 0..3 {
        let reply = book.call(&BookRequest::LookUp);
        assert!(matches!(reply, Some(BookReply::LookUp(Err(1)))));
    }
}

#[test]
fn a_method_never_panics_over_the_changes_of_its_failed_transaction() {
    let reply = book().call(&BookRequest::Recover);
    assert!(matches!(reply, Some(BookReply::Recover(100))));
}

#[test]
fn format_1_keeps_what_a_failed_write_did_to_plain_fields() {
    let mut book = book();
    book.is_format_1 = true;
    book.call(&BookRequest::LookUp);
    assert_eq!(book.machine.service.cache.0, 1);
}

#[test]
fn an_error_stays_under_its_idempotency_key_across_rebuilds() {
    let mut book = book();
    let fill = BookRequest::Fill { id: 100, size: 1 };
    book.call_with(&fill, Some("once"));
    book.call(&BookRequest::Place { size: 5 });
    book.call(&BookRequest::LookUp);

    let reply = book.call_with(&fill, Some("once"));
    assert!(matches!(reply, Some(BookReply::Fill(Err(())))));
    assert_eq!(book.machine.service.orders[&100], 5);
}

#[test]
fn a_state_that_does_not_decode_is_still_rolled_back() {
    let mut book = book();
    book.call(&BookRequest::SetLucky { number: 13 });
    for round in 1..4 {
        for _ in 0..1000 {
            book.call(&BookRequest::Place { size: 5 });
        }
        book.call(&BookRequest::LookUp).unwrap();
        let book = &book.machine.service;
        assert_eq!((book.cache.0, book.lucky.0), (0, 13));
        assert_eq!(book.next, 100 + 1000 * round);
    }
}

#[test]
fn a_rebuild_does_not_repeat_rows_written_on_another_thread() {
    let mut book = book();
    book.call(&BookRequest::CountOnThread);
    book.call(&BookRequest::LookUp);
    assert_eq!(book.machine.service.rows.get(&0), Some(1));
}

#[derive(Default, Serialize, Deserialize)]
struct Locked {
    count: Mutex<u32>,
}

#[hovercraft::service]
impl Locked {
    pub fn count(&mut self, fails: bool) -> Result<(), ()> {
        self.increment();
        if fails { Err(()) } else { Ok(()) }
    }

    fn increment(&self) {
        *self.count.lock().unwrap() += 1;
    }
}

#[test]
fn a_change_through_a_shared_reference_is_rolled_back() {
    let mut locked = Replica::new(Locked::default());
    for fails in [false, true, false, true] {
        locked.call(&LockedRequest::Count { fails });
    }
    assert_eq!(*locked.machine.service.count.lock().unwrap(), 2);
}

/// Implements the trait by hand, around a service with the attribute.
#[derive(Default, Serialize, Deserialize)]
struct Outer {
    calls: u32,
    plain: u32,
    book: Book,
}

#[derive(Serialize, Deserialize)]
enum OuterRequest {
    Fail,
    FailInTransaction,
    FailInside,
    Panic,
}

impl Service for Outer {
    type Request = OuterRequest;
    type Reply = Result<(), u32>;
    type Event = ();

    fn classify(_: &OuterRequest) -> Class {
        Class::Write
    }

    fn apply(&mut self, request: OuterRequest, context: &mut Context<'_>) -> Self::Reply {
        self.calls += 1;
        let fail = |outer: &mut Self, _: &mut Context<'_>| {
            outer.plain += 1;
            Err(outer.plain)
        };
        match request {
            OuterRequest::Fail => fail(self, context),
            OuterRequest::FailInTransaction => context.transaction(self, fail),
            OuterRequest::FailInside => {
                self.book.apply(BookRequest::LookUp, context);
                Ok(())
            }
            OuterRequest::Panic => resume_unwind(Box::new("a bug")),
        }
    }

    fn query(&self, _: OuterRequest, _: &QueryContext) -> Self::Reply {
        Ok(())
    }
}

#[test]
fn a_hand_written_service_is_rolled_back_only_by_a_panic_or_a_transaction() {
    let mut outer = Replica::new(Outer::default());
    assert_eq!(outer.call(&OuterRequest::Fail), Some(Err(1)));
    assert_eq!(outer.call(&OuterRequest::FailInTransaction), Some(Err(2)));
    assert_eq!(outer.call(&OuterRequest::FailInside), Some(Ok(())));
    assert_eq!(outer.call(&OuterRequest::Panic), None);

    let Outer { calls, plain, book } = &outer.machine.service;
    assert_eq!((*calls, *plain, book.cache.0), (3, 1, 0));
}
