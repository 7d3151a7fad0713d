//! The swarm's service with schemas, which some runs have in place of the registers.
//!
//! Its requests are values, and some of its writes have idempotency keys. The first version has two
//! successors. One [extends](extended) its requests, its state and its rows, and the other one
//! needs a [migration](migrated) and refuses the old clients
//! (docs/internals/protocol/upgrades.md#rolling-upgrade).

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::reasons::KEY_REUSED;
use hovercraft_core::service::{
    KEY_EXPIRY, Message, Migration, Needs, Parallel, ParallelService, Parts, Valuewise, decode,
    encode, with_key,
};
use hovercraft_core::table::Table;
use hovercraft_core::{Class, ClientId, Context, QueryContext, Service, SessionEnd};
use rand::Rng;
use rand::rngs::SmallRng;
use serde::{Deserialize, Serialize};

use super::witness::{self, Witness};
use simulator::check::{CallResult, Check, Executed, SimulatedClient, Simulation, check};
use simulator::streams::scramble;
use simulator::swarm::{Options, Schemas};

/// Share of the writes that have an idempotency key.
const KEYED_SHARE: f64 = 0.15;
/// Share of a new client's requests that only the extended version knows.
const NEWER_SHARE: f64 = 0.2;

/// Bit in the tag of a write that also changes a row.
const WRITES_ROW: u64 = 1 << 61;
/// Number of rows in each partition.
const ROWS: u64 = 5;

/// Returns the simulation of the service with these schemas.
pub(super) fn simulation(schemas: Schemas) -> Simulation {
    let first = check_of::<first::Counts>();
    match schemas {
        Schemas::Extended => check_of::<extended::Counts>()
            .upgrade_from_check(first)
            .audit(|log| wrong_repetition(log, false))
            .into(),
        Schemas::Migrated => check_of::<migrated::Counts>()
            .upgrade_from_check(first)
            .audit(|log| wrong_repetition(log, true))
            .into(),
    }
}

fn check_of<V: Version>() -> Check<Parallel<Counter<V>>, Valuewise> {
    check(Parallel::<Counter<V>>::default)
        .generators(|options, _| {
            let options = options.clone();
            Box::new(move |rng, client| request::<V>(&options, rng, client))
        })
        .deterministic()
}

/// Draws a request. Different clients use the same idempotency keys, and mostly send the same write
/// with the same key.
fn request<V: Version>(
    options: &Options,
    rng: &mut SmallRng,
    client: &mut SimulatedClient,
) -> Bytes {
    let is_read =
        rng.random_range(0..=options.workload.mix.iter().sum()) <= options.workload.mix[0];
    let class = if is_read { Class::Read } else { Class::Write };
    // A sessionless client would get no reply if its key belongs to another request.
    if !is_read && client.has_session() && rng.random_bool(KEYED_SHARE) {
        let key = rng.random_range(0..=client.sent() / 4);
        // With seals, the clients with odd numbers have keys of their own, and share nothing.
        let owner = if options.security.seals && client.number() % 2 == 1 {
            client.number() as u64
        } else {
            0
        };
        let target = Target {
            register: owner << 32 | key,
            tag: rng.random_bool(0.1).into(),
        };
        return with_key(&encode(&V::request(class, target, false)), &key.to_string());
    }
    let tag = witness::unique(client) | witness::draw_bits(options, client.details());
    let tag = if options.service.tables.is_some() {
        tag | WRITES_ROW
    } else {
        tag
    };
    let target = Target {
        register: rng.random_range(0..options.workload.registers),
        tag,
    };
    encode(&V::request(class, target, rng.random_bool(NEWER_SHARE)))
}

/// Checks the writes that reuse an idempotency key. Returns a description of the first one that got
/// neither the original reply nor the expected refusal.
///
/// The register number of such a write encodes the key and its owner. If `migrates`, the new
/// version loses the cached replies of the old version.
fn wrong_repetition(log: &Executed, migrates: bool) -> Option<String> {
    let mut known = BTreeMap::new();
    let is_unknown =
        |answer: &CallResult| matches!(answer, CallResult::Refused(reason) if reason != KEY_REUSED);
    for (request, context, answer) in log.writes().filter(|(.., answer)| !is_unknown(answer)) {
        // Each version encodes a request as the number of a variant and a target.
        let Ok((_, target, key)) = decode::<(u32, Target, String)>(request) else {
            continue;
        };
        known.retain(|_, (_, first, _): &mut (_, QueryContext, _)| {
            context.now().since(first.now()) < KEY_EXPIRY
        });
        let (first_request, first, first_reply) = *known
            .entry(target.register)
            .or_insert((request, context, answer));
        let is_right = match answer {
            _ if first == context => matches!(answer, CallResult::Reply(_)),
            _ if migrates && first.version() != context.version() => {
                matches!(answer, CallResult::Error(_))
            }
            _ if first_request == request => answer == first_reply,
            _ => *answer == CallResult::Refused(KEY_REUSED.into()),
        };
        if !is_right {
            return Some(format!(
                "the write with the idempotency key {key} gets {first_reply:?} at index {}, and \
                 {answer:?} at index {}",
                first.index(),
                context.index()
            ));
        }
    }
    None
}

fn row_of(tag: u64) -> Option<u64> {
    (tag & WRITES_ROW != 0).then_some(1 + scramble(tag) % ROWS)
}

/// The register of a request, which decides its partition, and its tag for the [`Witness`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Target {
    register: u64,
    tag: u64,
}

/// The part of the service's state that differs between its versions, and the request type of each
/// version.
trait Version: Message + Clone + Default + Send + Sync {
    const NUMBER: u32;
    type Request: Message;

    /// Creates a request. With `is_newer`, uses a variant that version 1 does not know, if this
    /// version has one.
    fn request(class: Class, target: Target, is_newer: bool) -> Self::Request;

    /// The inverse of [`Version::request`].
    fn meaning(request: &Self::Request) -> (Class, Target);

    /// Counts a write, also in a row if it names one.
    fn count(&mut self, row: Option<u64>);

    /// Returns the write counter as replies report it while `version` is the active version of the
    /// service.
    fn shown(&self, version: u32) -> u64;

    fn migration() -> Option<Migration<Parallel<Counter<Self>>>> {
        None
    }
}

mod first {
    use super::{Class, Deserialize, Serialize, Table, Target, Version};

    #[derive(Clone, Default, Serialize, Deserialize)]
    pub(super) struct Counts {
        writes: u64,
        rows: Table<u64, Row>,
    }

    #[derive(Default, Serialize, Deserialize)]
    struct Row {
        writes: u64,
    }

    #[derive(Serialize, Deserialize)]
    pub(super) enum Request {
        Read(Target),
        Write(Target),
    }

    impl Version for Counts {
        const NUMBER: u32 = 1;
        type Request = Request;

        fn request(class: Class, target: Target, _: bool) -> Request {
            if class == Class::Read {
                Request::Read(target)
            } else {
                Request::Write(target)
            }
        }

        fn meaning(request: &Request) -> (Class, Target) {
            match *request {
                Request::Read(target) => (Class::Read, target),
                Request::Write(target) => (Class::Write, target),
            }
        }

        fn count(&mut self, row: Option<u64>) {
            self.writes += 1;
            if let Some(key) = row {
                let row = self.rows.get(&key).unwrap_or_default();
                self.rows.put(
                    &key,
                    &Row {
                        writes: row.writes + 1,
                    },
                );
            }
        }

        fn shown(&self, _: u32) -> u64 {
            self.writes
                + self
                    .rows
                    .range(..)
                    .map(|(key, row)| key * row.writes)
                    .sum::<u64>()
        }
    }
}

mod extended {
    use super::{Class, Deserialize, Serialize, Table, Target, Version};

    #[derive(Clone, Default, Serialize, Deserialize)]
    pub(super) struct Counts {
        writes: u64,
        rows: Table<u64, Row>,
        /// Number of writes since the change of the version. Before that it differs between
        /// replicas.
        #[serde(default)]
        newer_writes: u64,
    }

    #[derive(Default, Serialize, Deserialize)]
    struct Row {
        writes: u64,
        #[serde(default)]
        newer_writes: u64,
    }

    #[derive(Serialize, Deserialize)]
    pub(super) enum Request {
        Read(Target),
        Write(Target),
        NewerRead(Target),
        NewerWrite(Target),
    }

    impl Version for Counts {
        const NUMBER: u32 = 2;
        type Request = Request;

        fn request(class: Class, target: Target, is_newer: bool) -> Request {
            match (class, is_newer) {
                (Class::Read, false) => Request::Read(target),
                (Class::Write, false) => Request::Write(target),
                (Class::Read, true) => Request::NewerRead(target),
                (Class::Write, true) => Request::NewerWrite(target),
            }
        }

        fn meaning(request: &Request) -> (Class, Target) {
            match *request {
                Request::Read(target) | Request::NewerRead(target) => (Class::Read, target),
                Request::Write(target) | Request::NewerWrite(target) => (Class::Write, target),
            }
        }

        fn count(&mut self, row: Option<u64>) {
            self.writes += 1;
            self.newer_writes += 1;
            if let Some(key) = row {
                let row = self.rows.get(&key).unwrap_or_default();
                self.rows.put(
                    &key,
                    &Row {
                        writes: row.writes + 1,
                        newer_writes: row.newer_writes + 1,
                    },
                );
            }
        }

        fn shown(&self, version: u32) -> u64 {
            let shown = |writes: u64, newer: u64| {
                if version < Self::NUMBER {
                    writes
                } else {
                    writes | newer << 32
                }
            };
            let rows = self
                .rows
                .range(..)
                .map(|(key, row)| key * shown(row.writes, row.newer_writes));
            shown(self.writes, self.newer_writes) + rows.sum::<u64>()
        }
    }
}

mod migrated {
    use super::{
        Class, Counter, Deserialize, Migration, Parallel, QueryContext, Serialize, Target, Version,
        first,
    };

    /// Twice the number of writes.
    #[derive(Clone, Default, Serialize, Deserialize)]
    pub(super) struct Counts(u64);

    /// The requests of the migrated version. The variants are swapped on purpose: a read is encoded
    /// like a write of version 1, and vice versa.
    #[derive(Serialize, Deserialize)]
    pub(super) enum Request {
        Write(Target),
        Read(Target),
    }

    impl Version for Counts {
        const NUMBER: u32 = 2;
        type Request = Request;

        fn request(class: Class, target: Target, _: bool) -> Request {
            if class == Class::Read {
                Request::Read(target)
            } else {
                Request::Write(target)
            }
        }

        fn meaning(request: &Request) -> (Class, Target) {
            match *request {
                Request::Read(target) => (Class::Read, target),
                Request::Write(target) => (Class::Write, target),
            }
        }

        fn count(&mut self, _: Option<u64>) {
            self.0 += 2;
        }

        fn shown(&self, _: u32) -> u64 {
            self.0
        }

        fn migration() -> Option<Migration<Parallel<Counter<Self>>>> {
            let migrate = |mut old: Counter<first::Counts>, context: &QueryContext| {
                old.witness.upgrade(context);
                old.map(|counts| Self(2 * counts.shown(1)))
            };
            Some(Migration::by_partition_with_context(
                |_| Counter::default(),
                migrate,
            ))
        }
    }
}

/// A partition of the service in the version `V`.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Counter<V> {
    witness: Witness,
    counts: V,
}

impl<V: Version> Counter<V> {
    fn map<W>(self, convert: impl FnOnce(V) -> W) -> Counter<W> {
        Counter {
            witness: self.witness,
            counts: convert(self.counts),
        }
    }

    fn witness(&mut self) -> &mut Witness {
        &mut self.witness
    }
}

impl<V: Version> Service for Counter<V> {
    type Request = V::Request;
    /// The count of the partition, and the hash of its witness.
    type Reply = (u64, u64);
    type Event = ();

    const VERSION: u32 = V::NUMBER;

    fn classify(request: &V::Request) -> Class {
        V::meaning(request).0
    }

    fn apply(&mut self, request: V::Request, context: &mut Context<'_>) -> (u64, u64) {
        let (_, Target { tag, .. }) = V::meaning(&request);
        self.witness.write(tag, context);
        self.counts.count(row_of(tag));
        (self.counts.shown(context.version()), self.witness.hash())
    }

    fn query(&self, _: V::Request, context: &QueryContext) -> (u64, u64) {
        (
            self.counts.shown(context.version()),
            self.witness.read(context),
        )
    }

    fn timer(&mut self, id: u64, context: &mut Context<'_>) {
        self.witness.fire(id, context);
    }

    fn session_opened(&mut self, client: ClientId, context: &mut Context<'_>) {
        self.witness.call_back(client, None, context);
    }

    fn session_closed(&mut self, client: ClientId, reason: SessionEnd, context: &mut Context<'_>) {
        self.witness.call_back(client, Some(reason), context);
    }

    fn state_hash(&self) -> Option<u64> {
        Some(self.witness.hash() ^ self.counts.shown(V::NUMBER))
    }
}

impl<V: Version> ParallelService for Counter<V> {
    const PARTITIONS: usize = witness::PARTITIONS;

    fn cost(request: &V::Request) -> Duration {
        witness::cost(V::meaning(request).1.tag)
    }

    fn needs(request: &V::Request) -> Needs {
        let (_, Target { register, tag }) = V::meaning(request);
        witness::needs(register, tag)
    }

    fn session_needs(client: ClientId, _: Option<SessionEnd>) -> Needs {
        witness::session_needs(client)
    }

    fn read_view(&self) -> Option<Self> {
        (!self.witness.hash().is_multiple_of(3)).then(|| self.clone())
    }

    fn apply_across(
        parts: &mut Parts<Self>,
        request: V::Request,
        context: &mut Context<'_>,
    ) -> (u64, u64) {
        let (_, Target { register, tag }) = V::meaning(&request);
        let hash = witness::across(parts, Self::witness, context, |first, context| {
            first.write(tag, context)
        });
        parts[register].counts.count(row_of(tag));
        (parts[register].counts.shown(context.version()), hash)
    }

    fn query_across(
        parts: &Parts<Self>,
        request: V::Request,
        context: &QueryContext,
    ) -> (u64, u64) {
        let hash = parts
            .iter()
            .fold(0, |hash, part| scramble(hash ^ part.witness.read(context)));
        (
            parts[V::meaning(&request).1.register]
                .counts
                .shown(context.version()),
            hash,
        )
    }

    fn timer_across(parts: &mut Parts<Self>, id: u64, context: &mut Context<'_>) {
        witness::across(parts, Self::witness, context, |first, context| {
            first.fire(id, context)
        });
    }

    fn partition_migration() -> Option<Migration<Parallel<Self>>> {
        V::migration()
    }
}
