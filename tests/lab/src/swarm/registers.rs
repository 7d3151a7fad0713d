//! The swarm's test service, registers with replies of any size, and its request generator.
//!
//! Version 2 of the service accepts additional requests, pads replies differently, and hashes its
//! state differently. Some runs use a [typed service](typed) instead.

use std::sync::LazyLock;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::service::{BoxError, Needs, Parallel, ParallelMachine, Parts, decode, encode};
use hovercraft_core::{
    Class, ClientId, Context, Mode, QueryContext, Reply, SessionEnd, StateMachine,
};
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

use super::model::{RegisterModel, RegisterOp};
use super::phases::OwnPhases;
use super::rows::Rows;
use super::typed;
use super::witness::{self, Witness};
use simulator::check::{Bytewise, Check, PLANNED_PANIC, SimulatedClient, Simulation, check};
use simulator::registers::{Registers, Request, decode_reply, describe_reply, describe_request};
use simulator::streams::scramble;
use simulator::swarm::{Options, Schemas};

/// The model ignores registers from here on. Sessionless writes go there, because they may execute
/// more than once.
const UNCHECKED: u64 = 1 << 32;

/// Reserved for the steady-state check.
const STEADY_STATE: u64 = 1 << 40;
/// Tag bit: the write panics after changing the state.
const PANICS: u64 = 1 << 59;
/// Expected number of planned panics in a run, if all of its requests were writes.
const PANICS_MEAN: usize = 10;
/// Tag bit: the write changes the table.
const ROWS: u64 = 1 << 58;
/// Tag bit: a write to the first partition adds [`PADDING`] to all later snapshots.
const PADS: u64 = 1 << 60;
/// Tag bit: only version 2 accepts the request.
const NEWER: u64 = 1 << 61;
/// Fraction of [`NEWER`] requests in a run with an upgrade.
const NEWER_SHARE: f64 = 0.15;
/// Makes a snapshot span five chunks.
const PADDING: usize = 33_000;

/// Sizes near the first packet boundaries, of many packets, and beyond what a node sends before the
/// client must ask for more.
const REPLY_LENS: [usize; 8] = [17, 1_400, 1_464, 1_465, 2_900, 4_096, 10_000, 52_000];

/// For each mutant, a seed that catches it.
const RECORDED_SEEDS: &str = include_str!("mutants.txt");

/// Returns the simulation that `cargo lab sim` runs.
pub fn registers() -> Simulation {
    // Tracing the schemas is slow, so all runs share them.
    static SIMULATION: LazyLock<Simulation> = LazyLock::new(|| {
        let check = check_of(Parallel::<LongRegisters<2>, Bytewise>::default)
            .upgrade_from(Parallel::<LongRegisters<1>, Bytewise>::default)
            .or_typed(Schemas::Extended, typed::simulation(Schemas::Extended))
            .or_typed(Schemas::Migrated, typed::simulation(Schemas::Migrated));
        Simulation::from(check)
            .with_bounds()
            .with_format_upgrades()
            .with_phases(&OwnPhases)
            .with_recorded_seeds(RECORDED_SEEDS)
    });
    SIMULATION.clone()
}

/// Returns the check for any service that behaves like [`LongRegisters`].
pub fn check_of<M: StateMachine>(
    new: impl Fn() -> M + Send + Sync + 'static,
) -> Check<M, Bytewise> {
    check(new)
        .generators(|options, _| {
            let options = options.clone();
            Box::new(move |rng, client| request(&options, rng, client))
        })
        .probes(|class| {
            let request = if class == Class::Read {
                Request::Get(STEADY_STATE)
            } else {
                Request::Add(STEADY_STATE, 1)
            };
            request.encode()
        })
        .describe(describe_request, describe_reply)
        .model_by_part::<RegisterModel, u64>(
            |request| {
                let (register, op) = match Request::decode(&request)? {
                    Request::Get(register) => (register, RegisterOp::Get),
                    Request::Set(register, value) => (register, RegisterOp::Set(value)),
                    Request::Cas(register, old, new) => (register, RegisterOp::Cas(old, new)),
                    Request::Add(register, amount) => (register, RegisterOp::Add(amount)),
                };
                // A write that panics is skipped, so it has no effect.
                if register >= UNCHECKED || tag_of(&request) & PANICS != 0 {
                    return None;
                }
                Some((register, op))
            },
            |reply| decode_reply(&reply),
        )
        .sessionless_writes()
        .optional_keys()
        .deterministic()
}

/// Generates a client's next request, which differs from all others.
fn request(options: &Options, rng: &mut SmallRng, client: &mut SimulatedClient) -> Bytes {
    let register = rng.random_range(0..options.workload.registers);
    let value = witness::unique(client);
    let last_seen = client
        .last_reply_bytes()
        .and_then(|reply| decode_reply(reply))
        .unwrap_or(0);

    let [get, set, cas, _] = options.workload.mix;
    let target = if client.has_session() {
        register
    } else {
        UNCHECKED + register
    };
    let request = match rng.random_range(0..options.workload.mix.iter().sum()) {
        choice if choice < get => Request::Get(register),
        choice if choice < get + set => Request::Set(target, value << 20),
        choice if choice < get + set + cas => Request::Cas(target, last_seen, value << 20),
        _ => Request::Add(target, rng.random_range(1..4)),
    };

    let len_min = request_len(options, rng, client);
    let reply_len = reply_len(options, client, &request);
    let flags = tag_flags(options, client, &request, value);
    tagged(&request, len_min, reply_len, value | flags).into()
}

/// Picks the size to pad a request to.
fn request_len(options: &Options, rng: &mut SmallRng, client: &SimulatedClient) -> usize {
    let large = rng.random_bool(options.workload.large);
    let oversized = rng.random_bool(options.workload.oversized);
    let len = match rng.random_range(1_500..3_000) {
        // The largest that the nodes accept.
        len if len % 16 == 0 => options.limits.request_max,
        len if len % 16 < 4 => len * options.limits.request_max / 3_000,
        len => len,
    };

    if oversized && client.has_session() {
        options.limits.request_max + 1
    } else if large {
        len
    } else {
        0
    }
}

fn reply_len(options: &Options, client: &mut SimulatedClient, request: &Request) -> usize {
    // An unreplicated server executes duplicated requests twice. A client with neither a session
    // nor a key could then mix up parts of the two replies.
    let is_bare = !client.has_session() && !options.security.seals;
    let may_mix = is_bare
        && options.cluster.mode == Mode::Unreplicated
        && options.network.links.duplicate > 0.0;
    if !client.details().random_bool(options.workload.long_replies) || may_mix {
        return REPLY_MIN;
    }

    let len = *REPLY_LENS
        .choose(client.details())
        .expect("the list is not empty");
    // Any node executes duplicates of a sessionless read.
    if is_bare && matches!(request, Request::Get(_)) {
        return REPLY_MIN;
    }
    len
}

fn tag_flags(
    options: &Options,
    client: &mut SimulatedClient,
    request: &Request,
    value: u64,
) -> u64 {
    let mut flags = witness::random_bits(options, client.details());

    // The operator only skips entries until all operations with a session have completed.
    if options.panics() && client.has_session() && !matches!(request, Request::Get(_)) {
        let operations = options.clients.with_sessions * options.workload.operations;
        if scramble(options.seed ^ value) as usize % operations < PANICS_MEAN {
            flags |= PANICS;
        }
    }
    if options.service.large_states {
        flags |= PADS;
    }
    if options.service.tables.is_some() {
        flags |= ROWS;
    }
    if options.upgrades() && client.details().random_bool(NEWER_SHARE) {
        flags |= NEWER;
    }
    flags
}

/// Encodes and pads `request`, then appends the desired reply size and a unique tag.
fn tagged(request: &Request, len_min: usize, reply_len: usize, tag: u64) -> Vec<u8> {
    let mut body = request.encode().to_vec();
    body.resize(body.len().max(len_min.saturating_sub(16)), 0);
    body.extend((reply_len as u64).to_be_bytes());
    body.extend(tag.to_be_bytes());
    body
}

/// The register's value plus the [`Witness`] hash.
const REPLY_MIN: usize = 16;
const REPLY_MAX: usize = 1 << 16;

/// Pads `reply` to the size that `request` asks for, by at least one word.
///
/// The words derive from `hash` and the active version, so no part of one reply is valid in
/// another.
fn lengthen(request: &[u8], hash: u64, version: u32, reply: &mut Reply) {
    let wanted = request
        .len()
        .checked_sub(16)
        .and_then(|at| request[at..].first_chunk::<8>());
    let wanted = wanted.map_or(0, |len| u64::from_be_bytes(*len) as usize);
    // The steady-state check's requests don't specify a size.
    let wanted = if wanted > REPLY_MAX {
        REPLY_MIN
    } else {
        wanted.max(REPLY_MIN)
    };

    let words: Vec<[u8; 8]> = (1..wanted.div_ceil(8) as u64)
        .map(|word| hash.wrapping_add(word * u64::from(version)).to_be_bytes())
        .collect();
    reply.write(&words.as_flattened()[..wanted - 8]);
}

/// [`Registers`] that can also send large replies, set timers, send events and panic.
#[derive(Clone, Debug, Default)]
pub struct LongRegisters<const VERSION: u32> {
    registers: Registers,
    witness: Witness,
    rows: Rows,
    is_padded: bool,
}

impl<const VERSION: u32> LongRegisters<VERSION> {
    /// Executes a write on its register's partition. `hash` combines the [`Witness`] of every
    /// partition involved.
    fn write(&mut self, hash: u64, context: &mut Context<'_>, request: &Bytes, reply: &mut Reply) {
        let tag = tag_of(request);
        if tag & PADS != 0 && register_of(request).is_multiple_of(Self::PARTITIONS as u64) {
            self.is_padded = true;
        }
        self.registers.apply(request, context, reply);
        if tag & ROWS != 0 {
            self.rows.write(tag, context);
        }
        assert!(tag & PANICS == 0, "{PLANNED_PANIC}");
        lengthen(
            request,
            hash ^ self.rows.read(tag),
            context.version(),
            reply,
        );
    }

    /// The counterpart of [`Self::write`] for reads.
    fn read(&self, hash: u64, context: &QueryContext, request: &Bytes, reply: &mut Reply) {
        if refuses(context, request, reply) {
            return;
        }
        self.registers.query(request, context, reply);
        let hash = hash ^ self.rows.read(tag_of(request));
        lengthen(request, hash, context.version(), reply);
    }

    fn witness(&mut self) -> &mut Witness {
        &mut self.witness
    }
}

/// Refuses `request` and returns `true` if it's too new for the active version.
fn refuses(context: &QueryContext, request: &[u8], reply: &mut Reply) -> bool {
    let is_unknown = context.version() < 2 && tag_of(request) & NEWER != 0;
    if is_unknown {
        reply.refuse("version 1 does not know this request");
    }
    is_unknown
}

fn tag_of(request: &[u8]) -> u64 {
    request
        .last_chunk()
        .map_or(0, |tag| u64::from_be_bytes(*tag))
}

fn register_of(request: &[u8]) -> u64 {
    request.get(..16).map_or(0, tag_of)
}

/// A request's tag determines its cost, and whether it claims a second partition.
impl<const VERSION: u32> ParallelMachine for LongRegisters<VERSION> {
    const PARTITIONS: usize = witness::PARTITIONS;

    fn cost(request: &[u8]) -> Duration {
        witness::cost(tag_of(request))
    }

    fn needs(request: &[u8]) -> Needs {
        witness::needs(register_of(request), tag_of(request))
    }

    fn session_needs(client: ClientId, _: Option<SessionEnd>) -> Needs {
        witness::session_needs(client)
    }

    fn apply_across(
        parts: &mut Parts<Self>,
        request: &Bytes,
        context: &mut Context<'_>,
        reply: &mut Reply,
    ) {
        if refuses(context, request, reply) {
            return;
        }
        let tag = tag_of(request);
        let hash = witness::across(parts, Self::witness, context, |first, context| {
            first.write(tag, context)
        });
        parts[register_of(request)].write(hash, context, request, reply);
    }

    fn query_across(
        parts: &Parts<Self>,
        request: &Bytes,
        context: &QueryContext,
        reply: &mut Reply,
    ) {
        let hash = parts
            .iter()
            .fold(0, |hash, part| scramble(hash ^ part.witness.read(context)));
        parts[register_of(request)].read(hash, context, request, reply);
    }

    fn timer_across(parts: &mut Parts<Self>, id: u64, context: &mut Context<'_>) {
        let claimed = parts.iter().count();
        witness::across(parts, Self::witness, context, |first, context| {
            first.fire(id, claimed, context)
        });
    }
}

impl<const VERSION: u32> StateMachine for LongRegisters<VERSION> {
    const VERSION: u32 = VERSION;

    fn classify(request: &[u8]) -> Class {
        Registers::classify(request)
    }

    /// The versions disagree on purpose, so replicas diverge unless they follow the leader's
    /// decision.
    fn allow_over_quota(request: &[u8]) -> bool {
        scramble(tag_of(request)) % 3 == u64::from(VERSION)
    }

    fn apply(&mut self, request: &Bytes, context: &mut Context<'_>, reply: &mut Reply) {
        if refuses(context, request, reply) {
            return;
        }
        self.witness.write(tag_of(request), context);
        self.write(self.witness.hash(), context, request, reply);
    }

    fn query(&self, request: &Bytes, context: &QueryContext, reply: &mut Reply) {
        self.read(self.witness.read(context), context, request, reply);
    }

    fn read_view(&self, request: &[u8]) -> Option<Self> {
        witness::is_slow(tag_of(request)).then(|| self.clone())
    }

    fn prefetch(&self, request: &Bytes) {
        self.rows.prefetch(tag_of(request));
    }

    fn prefetch_timer(&self, id: u64) {
        self.rows.prefetch(id);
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

    fn state_hash(&self) -> Option<u64> {
        self.registers
            .state_hash()
            .map(|hash| hash ^ self.witness.hash() ^ self.rows.hash() ^ u64::from(VERSION))
    }

    fn snapshot(&self) -> Vec<u8> {
        let mut snapshot = Vec::from(encode(&(
            self.registers.snapshot(),
            &self.witness,
            &self.rows,
        )));
        if self.is_padded {
            snapshot.resize(snapshot.len() + PADDING, 0);
        }
        snapshot
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.is_padded = snapshot.len() > PADDING;
        let padding = if self.is_padded { PADDING } else { 0 };
        let state = &snapshot[..snapshot.len() - padding];
        let registers: Vec<u8>;
        (registers, self.witness, self.rows) = decode(state)?;
        self.registers.restore(&registers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_have_the_wanted_length_and_no_two_parts_are_equal() {
        for wanted in [16, 17, 23, 24, 25, 3001] {
            let mut reply = Reply::new(1 << 16);
            reply.write(&5u64.to_be_bytes());
            lengthen(
                &tagged(&Request::Get(1), 0, wanted, 7),
                u64::MAX / 3,
                1,
                &mut reply,
            );
            assert_eq!(
                (reply.as_bytes().len(), decode_reply(reply.as_bytes())),
                (wanted, Some(5))
            );
            let parts: std::collections::BTreeSet<&[u8]> = reply.as_bytes().chunks(8).collect();
            assert_eq!(parts.len(), wanted.div_ceil(8));
        }
    }
}
