//! A typed test service, which some runs use instead of the registers.
//!
//! Some of its writes have idempotency keys. Version 1 has two successors: one [extends](extended)
//! its requests, state and rows, while the other needs a [migration](migrated) and rejects old
//! clients. See docs/internals/protocol/upgrades.md#rolling-upgrade.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::reasons::{KEY_REUSED, KEYS_FULL};
use hovercraft_core::service::table::Table;
use hovercraft_core::service::{
    KEY_EXPIRY, KEY_LIFETIME_MIN, Message, Migration, Needs, Parallel, ParallelService, Parts,
    Valuewise, decode, encode, with_key,
};
use hovercraft_core::{Class, ClientId, Context, QueryContext, Service, SessionEnd};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};

use super::scans::{self, Model, ModelRow};
use super::witness::{self, Witness};
use simulator::check::{CallResult, Check, Executed, SimulatedClient, Simulation, check};
use simulator::streams::scramble;
use simulator::swarm::{Options, Schemas};

/// Fraction of writes with an idempotency key.
const KEYED_SHARE: f64 = 0.15;
/// Fraction of a new client's requests that only the extended version accepts.
const NEWER_SHARE: f64 = 0.2;

/// No run's idempotency keys come near this many bytes.
const AMPLE_BUDGET: u64 = 100_000;

/// Tag bit: the write also changes a row.
const WRITES_ROW: u64 = 1 << 61;
/// Rows per partition.
const ROWS: u64 = 8;

pub(super) fn simulation(schemas: Schemas) -> Simulation {
    let first = check_of::<first::Counts>();
    match schemas {
        Schemas::Extended => check_of::<extended::Counts>()
            .upgrade_from_check(first)
            .audit(|log| find_bad_retry(log, Schemas::Extended))
            .into(),
        Schemas::Migrated => check_of::<migrated::Counts>()
            .upgrade_from_check(first)
            .audit(|log| find_bad_retry(log, Schemas::Migrated))
            .into(),
    }
}

fn check_of<V: Version>() -> Check<Parallel<Counter<V>>, Valuewise> {
    check(Parallel::<Counter<V>>::default)
        .generators(|options, _| {
            let options = options.clone();
            Box::new(move |rng, client| request::<V>(&options, rng, client))
        })
        .optional_keys()
        .deterministic()
}

/// Generates a request. Clients share idempotency keys, and usually send the same write for the
/// same key.
fn request<V: Version>(
    options: &Options,
    rng: &mut SmallRng,
    client: &mut SimulatedClient,
) -> Bytes {
    let is_read =
        rng.random_range(0..=options.workload.mix.iter().sum()) <= options.workload.mix[0];
    let class = if is_read { Class::Read } else { Class::Write };

    // A sessionless client would get no reply if its key was already used for another request.
    if !is_read && client.has_session() && rng.random_bool(KEYED_SHARE) {
        let key = rng.random_range(0..=client.sent() / 4);
        // With seals, odd-numbered clients have their own client keys, so they share no idempotency
        // keys.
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

    let mut tag = witness::unique(client) | witness::random_bits(options, client.details());
    if options.service.tables.is_some() {
        tag |= WRITES_ROW;
    }
    let target = Target {
        register: rng.random_range(0..options.workload.registers),
        tag,
    };
    encode(&V::request(class, target, rng.random_bool(NEWER_SHARE)))
}

/// The first write with a given idempotency key.
#[derive(Clone, Copy)]
struct Original<'a> {
    request: &'a Bytes,
    context: QueryContext,
    answer: &'a CallResult,
}

/// Describes the first write that reused an idempotency key, but got neither the original reply nor
/// the expected refusal.
///
/// Such a write's register encodes its key and owner. A migration discards the cached replies, and
/// a small budget lets the cluster forget keys once they have their minimum age.
fn find_bad_retry(log: &Executed, schemas: Schemas) -> Option<String> {
    let mut originals = BTreeMap::<u64, Original<'_>>::new();
    let mut has_lacked_room = false;
    for (request, context, answer) in log.writes() {
        let is_full = *answer == CallResult::Refused(KEYS_FULL.into());
        if !is_full && matches!(answer, CallResult::Refused(reason) if reason != KEY_REUSED) {
            continue;
        }
        // Every version encodes a request as a variant index followed by a target.
        let Ok((_, target, key)) = decode::<(u32, Target, String)>(request) else {
            continue;
        };

        originals.retain(|_, original| context.now().since(original.context.now()) < KEY_EXPIRY);
        let is_small = context
            .key_budget()
            .is_some_and(|bytes| bytes.get() < AMPLE_BUDGET);
        has_lacked_room |= is_small;

        if let Some(original) = originals.get(&target.register) {
            let has_migrated =
                schemas == Schemas::Migrated && original.context.version() != context.version();
            let is_repeated = if has_migrated {
                matches!(answer, CallResult::Error(_))
            } else if original.request == request {
                answer == original.answer
            } else {
                *answer == CallResult::Refused(KEY_REUSED.into())
            };
            if is_repeated {
                continue;
            }

            let age = context.now().since(original.context.now());
            if !has_lacked_room || age < KEY_LIFETIME_MIN {
                return Some(format!(
                    "the write with the idempotency key {key} gets {:?} at index {}, and \
                     {answer:?} at index {}",
                    original.answer,
                    original.context.index(),
                    context.index()
                ));
            }
        }

        if matches!(answer, CallResult::Reply(_)) {
            let original = Original {
                request,
                context,
                answer,
            };
            originals.insert(target.register, original);
        } else if is_full && is_small {
            originals.remove(&target.register);
        } else {
            return Some(format!(
                "the first write with the idempotency key {key} gets {answer:?} at index {}",
                context.index()
            ));
        }
    }
    None
}

/// Deletes a row or lets `count` change it, if `tag` asks for that, and checks the table.
///
/// A value in the `model` counts a row's writes, and in its high half those under version 2.
fn write_row<R: ModelRow<Key = u64> + Default>(
    (rows, model): (&mut Table<u64, R>, &mut Model),
    (tag, version): (u64, u32),
    count: impl FnOnce(&mut R),
) {
    if tag & WRITES_ROW == 0 {
        return;
    }

    let rng = &mut SmallRng::seed_from_u64(tag);
    let key = rng.random_range(0..ROWS);
    if rng.random_bool(0.2) {
        let expected = model.remove(&key).map(R::of);
        assert_eq!(rows.delete(&key), expected, "the wrong row is deleted");
    } else {
        let mut row = rows.get(&key).unwrap_or_default();
        count(&mut row);
        rows.put(&key, &row);
        *model.entry(key).or_default() += 1 | u64::from(version > 1) << 32;
    }
    scans::check_reads(rows, model, rng);
}

/// A request's register, which selects its partition, and its tag for the [`Witness`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Target {
    register: u64,
    tag: u64,
}

/// The state and request type that differ between versions.
trait Version: Message + Clone + Default + Send + Sync {
    const NUMBER: u32;
    type Request: Message;

    /// With `is_newer`, uses a variant unknown to version 1, if there is one.
    fn request(class: Class, target: Target, is_newer: bool) -> Self::Request;

    /// The inverse of [`Version::request`].
    fn parse(request: &Self::Request) -> (Class, Target);

    /// Counts a write with this `tag`, while `version` is active.
    fn count(&mut self, tag: u64, version: u32);

    /// Returns the count that replies report while `version` is active.
    fn reported(&self, version: u32) -> u64;

    fn migration() -> Option<Migration<Parallel<Counter<Self>>>> {
        None
    }
}

mod first {
    use super::{
        Class, Deserialize, Model, ModelRow, ROWS, Serialize, Table, Target, Version, write_row,
    };

    #[derive(Clone, Default, Serialize, Deserialize)]
    pub(super) struct Counts {
        writes: u64,
        rows: Table<u64, Row>,
        model: Model,
    }

    #[derive(PartialEq, Debug, Default, Serialize, Deserialize)]
    struct Row {
        writes: u64,
    }

    impl ModelRow for Row {
        type Key = u64;

        const KEYS: u64 = ROWS;

        fn key(number: u64) -> u64 {
            number
        }

        fn of(writes: u64) -> Self {
            Self { writes }
        }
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

        fn parse(request: &Request) -> (Class, Target) {
            match *request {
                Request::Read(target) => (Class::Read, target),
                Request::Write(target) => (Class::Write, target),
            }
        }

        fn count(&mut self, tag: u64, version: u32) {
            self.writes += 1;
            write_row((&mut self.rows, &mut self.model), (tag, version), |row| {
                row.writes += 1;
            });
        }

        fn reported(&self, _: u32) -> u64 {
            let rows = self.rows.range(..).map(|(key, row)| key * row.writes);
            self.writes + rows.sum::<u64>()
        }
    }
}

mod extended {
    use super::{
        Class, Deserialize, Model, ModelRow, ROWS, Serialize, Table, Target, Version, write_row,
    };

    #[derive(Clone, Default, Serialize, Deserialize)]
    pub(super) struct Counts {
        writes: u64,
        rows: Table<u64, Row>,
        model: Model,
        /// Writes since the upgrade. Until then, this differs between replicas.
        #[serde(default)]
        newer_writes: u64,
    }

    #[derive(PartialEq, Debug, Default, Serialize, Deserialize)]
    struct Row {
        writes: u64,
        #[serde(default)]
        newer_writes: u64,
    }

    impl ModelRow for Row {
        type Key = u64;

        const KEYS: u64 = ROWS;

        fn key(number: u64) -> u64 {
            number
        }

        fn of(counts: u64) -> Self {
            Self {
                writes: counts & u64::from(u32::MAX),
                newer_writes: counts >> 32,
            }
        }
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

        fn parse(request: &Request) -> (Class, Target) {
            match *request {
                Request::Read(target) | Request::NewerRead(target) => (Class::Read, target),
                Request::Write(target) | Request::NewerWrite(target) => (Class::Write, target),
            }
        }

        fn count(&mut self, tag: u64, version: u32) {
            self.writes += 1;
            self.newer_writes += 1;
            write_row((&mut self.rows, &mut self.model), (tag, version), |row| {
                row.writes += 1;
                row.newer_writes += 1;
            });
        }

        fn reported(&self, version: u32) -> u64 {
            let reported = |writes: u64, newer: u64| {
                if version < Self::NUMBER {
                    writes
                } else {
                    writes | newer << 32
                }
            };
            let rows = self
                .rows
                .range(..)
                .map(|(key, row)| key * reported(row.writes, row.newer_writes));
            reported(self.writes, self.newer_writes) + rows.sum::<u64>()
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

    /// The variants are swapped on purpose, so that a read encodes like a version 1 write and vice
    /// versa.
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

        fn parse(request: &Request) -> (Class, Target) {
            match *request {
                Request::Read(target) => (Class::Read, target),
                Request::Write(target) => (Class::Write, target),
            }
        }

        fn count(&mut self, _: u64, _: u32) {
            self.0 += 2;
        }

        fn reported(&self, _: u32) -> u64 {
            self.0
        }

        fn migration() -> Option<Migration<Parallel<Counter<Self>>>> {
            let migrate = |mut old: Counter<first::Counts>, context: &QueryContext| {
                old.witness.upgrade(context);
                old.map(|counts| Self(2 * counts.reported(1)))
            };
            Some(Migration::by_partition_with_context(
                |_| Counter::default(),
                migrate,
            ))
        }
    }
}

/// One partition of the service, at version `V`.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Counter<V> {
    witness: Witness,
    /// The version of the last write or call of `upgraded`, or 0 before the first.
    version: u32,
    counts: V,
}

impl<V: Version> Counter<V> {
    fn map<W>(self, convert: impl FnOnce(V) -> W) -> Counter<W> {
        Counter {
            witness: self.witness,
            version: self.version,
            counts: convert(self.counts),
        }
    }

    /// Counts a write, and returns the count for its reply.
    fn count(&mut self, tag: u64, context: &QueryContext) -> u64 {
        let version = context.version();
        assert!(
            [0, version].contains(&self.version),
            "the version has changed without a call of `upgraded`"
        );
        self.version = version;
        self.counts.count(tag, version);
        self.counts.reported(version)
    }

    fn witness(&mut self) -> &mut Witness {
        &mut self.witness
    }
}

impl<V: Version> Service for Counter<V> {
    type Request = V::Request;
    /// The partition's count and its witness hash.
    type Reply = (u64, u64);
    type Event = ();

    const VERSION: u32 = V::NUMBER;

    fn classify(request: &V::Request) -> Class {
        V::parse(request).0
    }

    fn apply(&mut self, request: V::Request, context: &mut Context<'_>) -> (u64, u64) {
        let (_, Target { tag, .. }) = V::parse(&request);
        self.witness.write(tag, context);
        (self.count(tag, context), self.witness.hash())
    }

    fn query(&self, _: V::Request, context: &QueryContext) -> (u64, u64) {
        (
            self.counts.reported(context.version()),
            self.witness.read(context),
        )
    }

    fn read_view(&self, request: &V::Request) -> Option<Self> {
        witness::is_slow(V::parse(request).1.tag).then(|| self.clone())
    }

    fn timer(&mut self, id: u64, context: &mut Context<'_>) {
        self.witness.fire(id, 0, context);
    }

    fn session_opened(&mut self, client: ClientId, context: &mut Context<'_>) {
        self.witness.record_session(client, None, context);
    }

    fn session_closed(&mut self, client: ClientId, reason: SessionEnd, context: &mut Context<'_>) {
        self.witness.record_session(client, Some(reason), context);
    }

    fn upgraded(&mut self, from: u32, context: &mut Context<'_>) {
        assert!(
            (from, context.version()) == (1, 2) && self.version < 2,
            "`upgraded` is called twice, or with the wrong versions"
        );
        self.version = 2;
    }

    fn state_hash(&self) -> Option<u64> {
        Some(self.witness.hash() ^ self.counts.reported(V::NUMBER))
    }
}

impl<V: Version> ParallelService for Counter<V> {
    const PARTITIONS: usize = witness::PARTITIONS;

    fn cost(request: &V::Request) -> Duration {
        witness::cost(V::parse(request).1.tag)
    }

    fn needs(request: &V::Request) -> Needs {
        let (_, Target { register, tag }) = V::parse(request);
        witness::needs(register, tag)
    }

    fn session_needs(client: ClientId, _: Option<SessionEnd>) -> Needs {
        witness::session_needs(client)
    }

    fn apply_across(
        parts: &mut Parts<Self>,
        request: V::Request,
        context: &mut Context<'_>,
    ) -> (u64, u64) {
        let (_, Target { register, tag }) = V::parse(&request);
        let hash = witness::across(parts, Self::witness, context, |first, context| {
            first.write(tag, context)
        });
        (parts[register].count(tag, context), hash)
    }

    fn query_across(
        parts: &Parts<Self>,
        request: V::Request,
        context: &QueryContext,
    ) -> (u64, u64) {
        let hash = parts
            .iter()
            .fold(0, |hash, part| scramble(hash ^ part.witness.read(context)));
        let (_, Target { register, .. }) = V::parse(&request);
        (parts[register].counts.reported(context.version()), hash)
    }

    fn timer_across(parts: &mut Parts<Self>, id: u64, context: &mut Context<'_>) {
        let claimed = parts.iter().count();
        witness::across(parts, Self::witness, context, |first, context| {
            first.fire(id, claimed, context)
        });
    }

    fn partition_migration() -> Option<Migration<Parallel<Self>>> {
        V::migration()
    }
}
