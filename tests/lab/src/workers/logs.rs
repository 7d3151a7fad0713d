//! Checks that random logs give the same results with workers as on one thread.
//!
//! In a real cluster's log, a request rarely comes right after an entry that invalidates it, such
//! as the end of its session. These logs need no cluster, and are full of such pairs.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::applier::{Applier, ApplierConfig, Committed, DirectRead, Part, Work};
use hovercraft_core::log::entry::{Bundling, Credential, Entry, EntryKind, RequestHead};
use hovercraft_core::log::tick_entry::{SessionUpdate, TickEntry};
use hovercraft_core::service::{
    BoxError, ClientHello, Needs, Parallel, ParallelService, Parts, Typed, encode, with_key,
};
use hovercraft_core::{
    Class, ClientId, Context, NodeId, QueryContext, Reply, Service, SessionEnd, StateMachine,
};
use r2p2::wire::Session;
use r2p2::{Address, Instant};
use rand::RngExt;
use rand::rngs::SmallRng;
use serde::{Deserialize, Serialize};

use simulator::checkers::Violation;
use simulator::streams::{scramble, stream};
use simulator::twin::Twin;
use simulator::world::client_address;

const TICK: Duration = Duration::from_millis(2);
/// The timer id that makes the service panic.
const FATAL: u64 = 99;

type Machine = Typed<Parallel<History>>;

/// What happened while executing a random log.
#[derive(Clone, Copy, Debug)]
pub struct Compared {
    /// Whether the service panicked.
    pub has_halted: bool,
    /// Number of requests that ran on workers.
    pub on_workers: u64,
}

/// Executes the log for `seed` with a partitioned service, both with workers and on one thread.
/// `flaw` adds a bug to the service.
///
/// # Errors
/// Fails if the results differ.
pub fn compare_partitioned(seed: u64, flaw: Option<Flaw>) -> Result<Compared, Violation> {
    compare::<Machine>(seed, flaw)
}

/// Executes the log for `seed` with a service that starts writes before the preceding entries are
/// applied.
///
/// # Errors
/// Fails if the result differs from sequential execution.
pub fn compare_eager(seed: u64) -> Result<Compared, Violation> {
    compare::<Eager>(seed, None)
}

/// The single thread skips the first entry that panics, and the run with workers must halt there.
fn compare<M: StateMachine + Default>(
    seed: u64,
    flaw: Option<Flaw>,
) -> Result<Compared, Violation> {
    let mut rng = stream(seed, "log", 0);
    let mut config = ApplierConfig::new(NodeId(1));
    let sessions = &mut config.settings.sessions;
    sessions.seq_window = 32;
    sessions.session_expiry = TICK * rng.random_range(20..200);
    sessions.sessions_max = if seed.is_multiple_of(4) { 3 } else { 1000 };
    sessions.cache_bytes_max = 2000;
    let log = with_bundles(random_log(&mut rng, flaw), &mut stream(seed, "bundles", 0));

    // Find out where the flaw halts the service.
    let mut trial = Applier::new(M::default(), config.clone());
    if flaw.is_some() {
        for work in &log {
            if trial.handle(work.clone(), &mut |_, _| ()).is_err() {
                break;
            }
        }
    }

    let workers = rng.random_range(1..8);
    let differs = |what: String| Violation::WorkersDiffer {
        node: NodeId(1),
        workers,
        what,
    };
    let mut original = Applier::new(M::default(), config.clone());
    let mut twin = Twin::new(
        M::default().into(),
        ApplierConfig { workers, ..config },
        rng,
    );

    for work in log {
        let mut packets: Vec<(Address, Bytes)> = Vec::new();
        let mut send = |to, packet| packets.push((to, packet));
        let skip = trial
            .halt()
            .filter(|halt| halt.index == original.applied() + 1)
            .map(|halt| Work::Skip(halt.index, halt.skip()));
        for work in skip.into_iter().chain([work.clone()]) {
            original
                .handle(work, &mut send)
                .map_err(|panic| differs(format!("one thread halts: {panic}")))?;
        }
        original.flush(&mut send);
        twin.expect_packets(&packets);
        twin.enqueue(work, original.take_digest())?;
    }

    twin.catch_up(&original)?;
    if twin.applier().halt() != trial.halt() {
        return Err(differs(format!(
            "it halts at {:?} instead of {:?}",
            twin.applier().halt(),
            trial.halt()
        )));
    }

    Applier::new(M::default(), ApplierConfig::new(NodeId(2)))
        .restore(&mut &original.snapshot()[..])
        .map_err(|error| differs(format!("the last state cannot be restored: {error}")))?;
    Ok(Compared {
        has_halted: trial.halt().is_some(),
        on_workers: twin.applier().counters().requests_on_workers,
    })
}

/// Generates a log with duplicate, fenced and refused requests, sessions that open and close,
/// ticks that fire timers, direct reads, and state hash requests.
fn random_log(rng: &mut SmallRng, flaw: Option<Flaw>) -> Vec<Work> {
    let mut log = Vec::new();
    let mut clients = vec![1];
    let mut time = Instant::ZERO;
    for index in 1..200_u64 {
        time += TICK * rng.random_range(0..2);
        let client = clients[rng.random_range(0..clients.len())];
        let request = random_request(rng, index, flaw);
        let mut body = if rng.random_ratio(1, 60) {
            with_key(&encode(&request), "key")
        } else {
            encode(&request)
        };

        let seq = index - client + rng.random_range(1..8);
        let session = Session {
            client,
            seq,
            first_unacked: seq.saturating_sub(rng.random_range(0..30)),
        };
        let address = client_address(0);
        let rid = index as u16;
        let has_session = rng.random_ratio(4, 5);
        let mut head = RequestHead {
            client: address,
            rid,
            session: if has_session { Some(session) } else { None },
            // Some predecessors are executed, some are queued, and some never come.
            after: if has_session && index % 3 == 0 {
                (index / 3 % 4) as u16
            } else {
                0
            },
            credential: if index % 29 == 0 {
                Credential::new(0, 0)
            } else {
                Credential::NONE
            },
            ..RequestHead::NONE
        };

        let mut kind = EntryKind::Request;
        // The first entry always opens a session.
        let choice = if index == 1 {
            0
        } else {
            rng.random_range(0..60)
        };
        match choice {
            0..3 => {
                kind = EntryKind::SessionOpen;
                head.after = 0;
                head.session = Some(Session {
                    client: 0,
                    seq,
                    first_unacked: index % 2,
                });
                body = if index % 16 == 0 {
                    ClientHello::default().named("another").emit()
                } else {
                    Bytes::new()
                };
                clients = [&clients[clients.len().saturating_sub(2)..], &[index]].concat();
            }
            3..5 => {
                let end = if rng.random() {
                    Some(SessionEnd::Closed)
                } else {
                    None
                };
                let update = SessionUpdate {
                    client,
                    key: 0,
                    key_epoch: 0,
                    acknowledged: 1,
                    end,
                    address,
                    rid,
                    number: 0,
                };
                let tick = TickEntry {
                    updates: vec![update],
                    ..TickEntry::default()
                };
                kind = EntryKind::Tick;
                body = tick.emit();
            }
            5 => log.push(Work::Digest),
            6 => log.push(Work::RetransmitReply { request: head }),
            7 => log.push(Work::ReplyAt(index, client_address(1))),
            8..14 => {
                let leader_time = if rng.random_bool(0.5) {
                    Some(Instant::ZERO)
                } else {
                    None
                };
                let read = DirectRead {
                    wait: None,
                    request: head,
                    body: body.clone(),
                    received: time,
                    mark: Default::default(),
                    number: index,
                    leader_time,
                };
                log.push(Work::Query(read));
            }
            14..19 => {
                let tick = TickEntry {
                    timers_max: rng.random_range(1..6),
                    ..TickEntry::default()
                };
                kind = EntryKind::Tick;
                body = tick.emit();
            }
            _ => {}
        }

        head.body_len = body.len() as u32;
        let read_only = request.is_read && kind == EntryKind::Request;
        let replier = NodeId(if index % 7 == 0 { 2 } else { 1 });
        let entry = Entry {
            kind,
            read_only,
            mark: Default::default(),
            replier,
            request: head,
            time,
        };
        log.push(Work::Apply(Committed {
            index,
            entry,
            body,
            received: Instant::ZERO,
            replayed: rng.random_ratio(1, 20),
            part: Part::WHOLE,
        }));
    }
    log
}

/// Generates the request at `index`. The one at index 100 triggers `flaw`.
fn random_request(rng: &mut SmallRng, index: u64, flaw: Option<Flaw>) -> Request {
    let sets_timer = flaw == Some(Flaw::PanicsBeforeTimer) && (96..100).contains(&index);
    let flaw = if index == 100 || sets_timer {
        flaw
    } else {
        None
    };

    let mut request = Request {
        is_read: rng.random_ratio(1, 3) && flaw.is_none(),
        partition: rng.random_range(0..8),
        second: if rng.random_ratio(1, 4) || flaw == Some(Flaw::UsesUndeclared) {
            Some(rng.random_range(0..8))
        } else {
            None
        },
        cost_us: [0, 10, 100][rng.random_range(0..3)],
        flaw,
    };
    if flaw == Some(Flaw::PanicsBeforeTimer) {
        request.partition = 0;
        request.second = if sets_timer { Some(index - 95) } else { None };
        request.cost_us = 100;
    }
    request
}

/// Half of the time, turns some requests into bundles. The added operations have adjacent sequence
/// numbers, so many are duplicates.
fn with_bundles(log: Vec<Work>, rng: &mut SmallRng) -> Vec<Work> {
    let share = if rng.random() { 0.25 } else { 0.0 };
    let mut bundled = Vec::new();
    for work in log {
        if let Work::Apply(committed) = &work
            && committed.entry.kind == EntryKind::Request
            && let Some(session) = committed.entry.request.session
            && rng.random_bool(share)
        {
            push_bundle(&mut bundled, committed, session, rng);
        } else {
            bundled.push(work);
        }
    }
    bundled
}

/// Appends a bundle that contains `original` at a random position.
fn push_bundle(log: &mut Vec<Work>, original: &Committed, session: Session, rng: &mut SmallRng) {
    let count: u8 = rng.random_range(2..6);
    let original_position = rng.random_range(0..u64::from(count).min(session.seq));
    for position in 0..count {
        let other = Request {
            is_read: original.entry.read_only || rng.random_ratio(1, 8),
            partition: rng.random_range(0..8),
            second: if rng.random_ratio(1, 4) {
                Some(rng.random_range(0..8))
            } else {
                None
            },
            cost_us: [0, 10, 100][rng.random_range(0..3)],
            flaw: None,
        };
        let (read_only, body) = if original_position == u64::from(position) {
            (original.entry.read_only, original.body.clone())
        } else {
            (other.is_read, encode(&other))
        };

        let session = Some(Session {
            seq: session.seq + u64::from(position) - original_position,
            ..session
        });
        let request = RequestHead {
            session,
            body_len: body.len() as u32,
            bundling: Bundling::Member,
            ..original.entry.request
        };
        let entry = Entry {
            read_only,
            request,
            ..original.entry
        };
        let part = Part {
            position,
            is_last: position + 1 == count,
        };
        log.push(Work::Apply(Committed {
            entry,
            body,
            part,
            ..*original
        }));
    }
}

#[derive(Serialize, Deserialize)]
struct Request {
    is_read: bool,
    partition: u64,
    second: Option<u64>,
    cost_us: u64,
    flaw: Option<Flaw>,
}

/// A bug in the service, triggered by one request in the log.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub enum Flaw {
    /// The write panics.
    Panics,
    /// The write uses a partition that it didn't declare.
    UsesUndeclared,
    /// The write sets a timer that panics.
    SetsFatalTimer,
    /// Several requests set timers across two partitions, and then a request for the first one
    /// panics.
    PanicsBeforeTimer,
}

impl Flaw {
    /// All flaws.
    pub const ALL: [Self; 4] = [
        Self::Panics,
        Self::UsesUndeclared,
        Self::SetsFatalTimer,
        Self::PanicsBeforeTimer,
    ];
}

/// Hashes all calls to a partition, so that replies reveal their order.
#[derive(Default, Serialize, Deserialize)]
struct History(u64);

impl History {
    fn after(&self, context: &QueryContext) -> u64 {
        scramble(
            self.0
                ^ context.seed()
                ^ context.now().as_nanos()
                ^ context.client().map_or(0, |client| client.0),
        )
    }

    fn record(&mut self, context: &mut Context<'_, u64>) {
        self.0 = self.after(context);
        match (self.0 % 8, self.0 >> 62, context.client()) {
            (0, id, _) => context
                .set_timer(id, context.now() + TICK * id as u32)
                .expect("there are few timers"),
            (1, id, _) => self.0 ^= u64::from(context.cancel_timer(id)),
            (2, _, Some(client)) => context.send(client, &self.0),
            _ => {}
        }
    }

    fn record_across(parts: &mut Parts<Self>, value: u64, context: &mut Context<'_, u64>) {
        for part in parts.iter_mut() {
            part.0 = scramble(part.0) ^ value;
        }
        // Use the same ids as `record`, so that single partitions cancel and replace these timers.
        let id = value >> 62;
        if value.is_multiple_of(3) {
            parts
                .set_timer(context, id, context.now() + TICK * 2 * id as u32)
                .expect("there are few timers");
        }
    }
}

impl Service for History {
    type Request = Request;
    type Reply = u64;
    type Event = u64;

    fn classify(request: &Request) -> Class {
        if request.is_read {
            Class::Read
        } else {
            Class::Write
        }
    }

    fn apply(&mut self, request: Request, context: &mut Context<'_, u64>) -> u64 {
        self.record(context);
        assert_ne!(request.flaw, Some(Flaw::Panics));
        assert_ne!(
            (request.flaw, request.second),
            (Some(Flaw::PanicsBeforeTimer), None)
        );
        if request.flaw == Some(Flaw::SetsFatalTimer) {
            context
                .set_timer(FATAL, context.now())
                .expect("there are few timers");
        }
        self.0
    }

    fn query(&self, _: Request, context: &QueryContext) -> u64 {
        self.after(context)
    }

    fn read_view(&self, _: &Request) -> Option<Self> {
        self.0.is_multiple_of(2).then_some(Self(self.0))
    }

    fn timer(&mut self, id: u64, context: &mut Context<'_, u64>) {
        self.record(context);
        assert_ne!(id, FATAL);
    }

    fn session_opened(&mut self, _: ClientId, context: &mut Context<'_, u64>) {
        self.record(context);
    }

    fn session_closed(&mut self, _: ClientId, _: SessionEnd, context: &mut Context<'_, u64>) {
        self.record(context);
    }

    fn state_hash(&self) -> Option<u64> {
        Some(self.0)
    }
}

impl ParallelService for History {
    const PARTITIONS: usize = 8;

    fn cost(request: &Request) -> Duration {
        Duration::from_micros(request.cost_us)
    }

    fn needs(request: &Request) -> Needs {
        match request.second {
            Some(second) => Needs::several([request.partition, second]),
            None => Needs::one(request.partition),
        }
    }

    fn session_needs(client: ClientId, _: Option<SessionEnd>) -> Needs {
        Needs::one(client.0)
    }

    fn apply_across(
        parts: &mut Parts<Self>,
        request: Request,
        context: &mut Context<'_, u64>,
    ) -> u64 {
        if request.flaw == Some(Flaw::PanicsBeforeTimer) {
            parts
                .set_timer(context, context.index(), context.now() + TICK * 3)
                .expect("there are few timers");
        }

        let partition = match request.flaw {
            Some(Flaw::UsesUndeclared) => request.partition + 1,
            _ => request.partition,
        };
        let reply = parts[partition].apply(request, context);
        Self::record_across(parts, reply, context);
        reply
    }

    fn timer_across(parts: &mut Parts<Self>, id: u64, context: &mut Context<'_, u64>) {
        Self::record_across(parts, scramble(id ^ context.seed()), context);
    }

    fn query_across(parts: &Parts<Self>, _: Request, context: &QueryContext) -> u64 {
        parts
            .iter()
            .fold(0, |hash, part| scramble(hash) ^ part.after(context))
    }
}

/// Starts every write early, and checks that `apply` completes them in order without skipping any.
#[derive(Default)]
struct Eager(VecDeque<u64>);

impl StateMachine for Eager {
    const IN_FLIGHT_MAX: usize = 8;

    fn classify(request: &[u8]) -> Class {
        Machine::classify(request)
    }

    fn begin(&mut self, _: &Bytes, context: &QueryContext, class: Class) -> bool {
        if class == Class::Write {
            self.0.push_back(context.index());
        }
        true
    }

    fn apply(&mut self, _: &Bytes, context: &mut Context<'_>, _: &mut Reply) {
        assert!(
            self.0
                .pop_front()
                .is_none_or(|begun| begun == context.index())
        );
    }

    fn query(&self, _: &Bytes, _: &QueryContext, _: &mut Reply) {}

    fn snapshot(&self) -> Vec<u8> {
        Vec::new()
    }

    fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }
}
