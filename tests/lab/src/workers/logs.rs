//! Random logs, which must give the same results with workers as on one thread
//! (docs/internals/protocol/services.md#parallel-execution).
//!
//! In a real cluster's log, a request seldom directly follows an entry that makes it invalid, such
//! as the end of its session. These logs need no cluster, and are full of such pairs.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::applier::{Applier, ApplierConfig, Committed, DirectRead, Part, Work};
use hovercraft_core::log::entry::{Bundling, Entry, EntryKind, RequestHead};
use hovercraft_core::log::tick_entry::{SessionUpdate, TickEntry};
use hovercraft_core::service::{
    BoxError, ClientHello, Needs, Parallel, ParallelService, Parts, Typed, encode, with_key,
};
use hovercraft_core::{
    Class, ClientId, Context, NodeId, QueryContext, Reply, Service, SessionEnd, StateMachine,
};
use r2p2::wire::Session;
use r2p2::{Address, Instant};
use rand::Rng;
use rand::rngs::SmallRng;
use serde::{Deserialize, Serialize};

use simulator::checkers::Violation;
use simulator::streams::{scramble, stream};
use simulator::twin::Twin;
use simulator::world::client_address;

const TICK: Duration = Duration::from_millis(2);
/// Id of the timer on which the service panics.
const FATAL: u64 = 99;

type Machine = Typed<Parallel<History>>;

/// What happened during the execution of one random log.
#[derive(Clone, Copy, Debug)]
pub struct Compared {
    /// Whether the service has panicked.
    pub has_halted: bool,
    /// Number of requests that have run on workers.
    pub on_workers: u64,
}

/// Executes the random log of `seed` with a partitioned service, both with workers and on one
/// thread. `flaw` adds a bug to the service.
///
/// # Errors
/// The result with workers differs from that on one thread.
pub fn compare_partitioned(seed: u64, flaw: Option<Flaw>) -> Result<Compared, Violation> {
    compare::<Machine>(seed, flaw)
}

/// Executes the random log of `seed` with a service that begins writes early, before the preceding
/// entries are applied.
///
/// # Errors
/// The result differs from that of a service that executes one entry after the other.
pub fn compare_eager(seed: u64) -> Result<Compared, Violation> {
    compare::<Eager>(seed, None)
}

/// Executes the random log of `seed` on one thread and with workers, and compares the results. The
/// single thread skips the first entry that panics. The run with workers must halt there.
fn compare<M: StateMachine + Default>(
    seed: u64,
    flaw: Option<Flaw>,
) -> Result<Compared, Violation> {
    let mut rng = stream(seed, "log", 0);
    let mut config = ApplierConfig::new(NodeId(1));
    let sessions = &mut config.settings.sessions;
    (sessions.seq_window, sessions.session_expiry) = (32, TICK * rng.random_range(20..200));
    (sessions.sessions_max, sessions.cache_bytes_max) =
        (if seed.is_multiple_of(4) { 3 } else { 1000 }, 2000);
    let log = with_bundles(random_log(&mut rng, flaw), &mut stream(seed, "bundles", 0));
    let mut trial = Applier::new(M::default(), config.clone());
    if flaw.is_some() {
        _ = log
            .iter()
            .try_for_each(|work| trial.handle(work.clone(), &mut |_, _| ()).map(drop));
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
            .map(|halt| Work::Skip(halt.index, halt.skip(true)));
        for work in skip.into_iter().chain([work.clone()]) {
            original
                .handle(work, &mut send)
                .map_err(|panic| differs(format!("one thread halts: {panic}")))?;
        }
        original.flush(&mut send);
        twin.expect(&packets);
        twin.follow(work, original.take_digest())?;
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

/// Returns a random log. It has duplicate, fenced and refused requests, sessions that open and end,
/// reads that bypass the log, and requests for a state hash.
fn random_log(rng: &mut SmallRng, flaw: Option<Flaw>) -> Vec<Work> {
    let mut log = Vec::new();
    let mut clients = vec![1];
    let mut time = Instant::ZERO;
    for index in 1..200_u64 {
        time += TICK * rng.random_range(0..2);
        let sets_timer = flaw == Some(Flaw::PanicsBeforeTimer) && (96..100).contains(&index);
        let flaw = flaw.filter(|_| index == 100 || sets_timer);
        let client = clients[rng.random_range(0..clients.len())];
        let mut request = Request {
            is_read: rng.random_ratio(1, 3) && flaw.is_none(),
            partition: rng.random_range(0..8),
            second: (rng.random_ratio(1, 4) || flaw == Some(Flaw::UsesUndeclared))
                .then(|| rng.random_range(0..8)),
            cost_us: [0, 10, 100][rng.random_range(0..3)],
            flaw,
        };
        if flaw == Some(Flaw::PanicsBeforeTimer) {
            (request.partition, request.second, request.cost_us) =
                (0, sets_timer.then_some(index - 95), 100);
        }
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
        let session = rng.random_ratio(4, 5).then_some(session);
        let mut head = RequestHead {
            client: address,
            rid,
            session,
            only_reads: index % 29 == 0,
            ..RequestHead::NONE
        };
        let mut kind = EntryKind::Request;
        match if index == 1 {
            0
        } else {
            rng.random_range(0..60)
        } {
            0..3 => {
                (kind, head.session) = (
                    EntryKind::SessionOpen,
                    Some(Session {
                        client: 0,
                        seq,
                        first_unacked: index % 2,
                    }),
                );
                body = if index % 16 == 0 {
                    ClientHello::default().named("another").emit()
                } else {
                    Bytes::new()
                };
                clients = [&clients[clients.len().saturating_sub(2)..], &[index]].concat();
            }
            3..5 => {
                let end = rng.random::<bool>().then_some(SessionEnd::Closed);
                let update = SessionUpdate {
                    client,
                    key: 0,
                    acknowledged: 1,
                    end,
                    address,
                    rid,
                    number: 0,
                };
                (kind, body) = (
                    EntryKind::Tick,
                    TickEntry {
                        updates: vec![update],
                        ..TickEntry::default()
                    }
                    .emit(),
                );
            }
            5 => log.push(Work::Digest),
            6 => log.push(Work::RetransmitReply { request: head }),
            7 => log.push(Work::ReplyAt(index, client_address(1))),
            8..14 => {
                let leader_time = rng.random_bool(0.5).then_some(Instant::ZERO);
                let read = DirectRead {
                    request: head,
                    body: body.clone(),
                    received: time,
                    mark: Default::default(),
                    number: index,
                    leader_time,
                };
                log.push(Work::Query(read));
            }
            _ => {}
        }
        head.body_len = body.len() as u32;
        let read_only = request.is_read && kind == EntryKind::Request;
        let replier = NodeId(1 + u16::from(index % 7 == 0));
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

/// In half of the calls, turns some requests of `log` into bundles (entries with several
/// operations). The added operations have adjacent sequence numbers, so many are duplicates.
fn with_bundles(log: Vec<Work>, rng: &mut SmallRng) -> Vec<Work> {
    let share = if rng.random() { 0.25 } else { 0.0 };
    let mut all = Vec::new();
    for work in log {
        let (own, session) = match &work {
            Work::Apply(
                own @ Committed {
                    entry:
                        Entry {
                            kind: EntryKind::Request,
                            request:
                                RequestHead {
                                    session: Some(session),
                                    ..
                                },
                            ..
                        },
                    ..
                },
            ) if rng.random_bool(share) => (own, *session),
            _ => {
                all.push(work);
                continue;
            }
        };
        let count: u8 = rng.random_range(2..6);
        let own_position = rng.random_range(0..u64::from(count).min(session.seq));
        for position in 0..count {
            let other = Request {
                is_read: own.entry.read_only || rng.random_ratio(1, 8),
                partition: rng.random_range(0..8),
                second: rng.random_ratio(1, 4).then(|| rng.random_range(0..8)),
                cost_us: [0, 10, 100][rng.random_range(0..3)],
                flaw: None,
            };
            let (read_only, body) = if own_position == u64::from(position) {
                (own.entry.read_only, own.body.clone())
            } else {
                (other.is_read, encode(&other))
            };
            let session = Some(Session {
                seq: session.seq + u64::from(position) - own_position,
                ..session
            });
            let request = RequestHead {
                session,
                body_len: body.len() as u32,
                bundling: Bundling::Member,
                ..own.entry.request
            };
            let entry = Entry {
                read_only,
                request,
                ..own.entry
            };
            let part = Part {
                position,
                is_last: position + 1 == count,
            };
            all.push(Work::Apply(Committed {
                entry,
                body,
                part,
                ..*own
            }));
        }
    }
    all
}

#[derive(Serialize, Deserialize)]
struct Request {
    is_read: bool,
    partition: u64,
    second: Option<u64>,
    cost_us: u64,
    flaw: Option<Flaw>,
}

/// A deliberate bug of the service, which one request of a random log triggers.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub enum Flaw {
    /// The write panics.
    Panics,
    /// The write uses a partition that it has not declared.
    UsesUndeclared,
    /// The write sets a timer that panics.
    SetsFatalTimer,
    /// Requests for two partitions set timers for both. Then a request for the first one panics.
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

/// A hash of all calls of a partition, so that each reply shows their order.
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

    fn note(&mut self, context: &mut Context<'_, u64>) {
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

    fn note_across(parts: &mut Parts<Self>, value: u64, context: &mut Context<'_, u64>) {
        parts
            .iter_mut()
            .for_each(|part| part.0 = scramble(part.0) ^ value);
        // The ids are those of `note`, so that single partitions cancel and replace these timers.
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
        self.note(context);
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

    fn timer(&mut self, id: u64, context: &mut Context<'_, u64>) {
        self.note(context);
        assert_ne!(id, FATAL);
    }

    fn session_opened(&mut self, _: ClientId, context: &mut Context<'_, u64>) {
        self.note(context);
    }

    fn session_closed(&mut self, _: ClientId, _: SessionEnd, context: &mut Context<'_, u64>) {
        self.note(context);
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
        request
            .second
            .map_or(Needs::one(request.partition), |second| {
                Needs::several([request.partition, second])
            })
    }

    fn session_needs(client: ClientId, _: Option<SessionEnd>) -> Needs {
        Needs::one(client.0)
    }

    fn read_view(&self) -> Option<Self> {
        (!self.0.is_multiple_of(3)).then_some(Self(self.0))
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
        let reply = parts
            [request.partition + u64::from(request.flaw == Some(Flaw::UsesUndeclared))]
        .apply(request, context);
        Self::note_across(parts, reply, context);
        reply
    }

    fn timer_across(parts: &mut Parts<Self>, id: u64, context: &mut Context<'_, u64>) {
        Self::note_across(parts, scramble(id ^ context.seed()), context);
    }

    fn query_across(parts: &Parts<Self>, _: Request, context: &QueryContext) -> u64 {
        parts
            .iter()
            .fold(0, |hash, part| scramble(hash) ^ part.after(context))
    }
}

/// A service that begins every write early, and checks that `apply` completes the begun writes in
/// order, without skipping one.
#[derive(Default)]
struct Eager(VecDeque<u64>);

impl StateMachine for Eager {
    const IN_FLIGHT_MAX: usize = 8;

    fn classify(request: &[u8]) -> Class {
        Machine::classify(request)
    }

    fn begin(&mut self, _: &Bytes, context: &QueryContext, class: Class) -> bool {
        self.0
            .extend((class == Class::Write).then_some(context.index()));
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
