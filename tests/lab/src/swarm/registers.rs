//! The service of the project's own swarm: registers that give replies of any length, with the
//! requests of their clients and their model.
//!
//! The service has two versions. The second one knows further requests, fills long replies in
//! another way, and hashes its state differently. Some runs have a [service with schemas](typed)
//! instead.

use std::sync::LazyLock;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::service::{BoxError, Needs, Parallel, ParallelMachine, Parts, decode, encode};
use hovercraft_core::{
    Class, ClientId, Context, Mode, QueryContext, Reply, SessionEnd, StateMachine,
};
use rand::Rng;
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

/// First register that the model does not check. Sessionless writes go there, because they may take
/// effect more than once.
const UNCHECKED: u64 = 1 << 32;

/// The register that only the steady-state check uses.
const STEADY_STATE: u64 = 1 << 40;
/// Bit in a request's tag that makes the write panic after it has changed the state.
const PANICS: u64 = 1 << 59;
/// Mean number of writes that panic in a run with planned panics, if all requests of the run were
/// writes.
const PANICS_MEAN: usize = 10;
/// Bit in the tag of a write that changes the table.
const ROWS: u64 = 1 << 58;
/// Bit in the tag of a write after which snapshots have [`PADDING`] more bytes, if its register is
/// in the first partition.
const PADS: u64 = 1 << 60;
/// Bit in the tag of a request that only version 2 knows.
const NEWER: u64 = 1 << 61;
/// Share of the requests that only version 2 of the service knows, in a run with an upgrade.
const NEWER_SHARE: f64 = 0.15;
/// Enough bytes for a snapshot of five chunks.
const PADDING: usize = 33_000;

/// Lengths of long replies in bytes: near the boundaries of the first packets, many packets, and
/// more than a node sends before the client asks for the rest.
const REPLY_LENS: [usize; 8] = [17, 1_400, 1_464, 1_465, 2_900, 4_096, 10_000, 52_000];

/// For each mutation (a deliberate bug), the seed of a run that has found it.
const RECORDED_SEEDS: &str = include_str!("mutants.txt");

/// Returns the simulation of the project's own service, which `cargo lab sim` runs.
pub fn registers() -> Simulation {
    // All runs share the schemas, which take time to trace.
    static SIMULATION: LazyLock<Simulation> = LazyLock::new(|| {
        let check = check_of(Parallel::<LongRegisters<2>, Bytewise>::default)
            .upgrade_from(Parallel::<LongRegisters<1>, Bytewise>::default)
            .or_typed(Schemas::Extended, typed::simulation(Schemas::Extended))
            .or_typed(Schemas::Migrated, typed::simulation(Schemas::Migrated));
        Simulation::from(check)
            .with_phases(&OwnPhases)
            .with_recorded_seeds(RECORDED_SEEDS)
    });
    SIMULATION.clone()
}

/// Returns the check of a service that answers like [`LongRegisters`].
pub fn check_of<M: StateMachine>(
    new: impl Fn() -> M + Send + Sync + 'static,
) -> Check<M, Bytewise> {
    check(new)
        .generators(|options, _| {
            let options = options.clone();
            Box::new(move |rng, client| request(&options, rng, client))
        })
        .probes(|class| {
            if class == Class::Read {
                Request::Get(STEADY_STATE)
            } else {
                Request::Add(STEADY_STATE, 1)
            }
            .encode()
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
                // A write that panics is skipped, and takes no effect.
                (register < UNCHECKED && tag_of(&request) & PANICS == 0).then_some((register, op))
            },
            |reply| decode_reply(&reply),
        )
        .sessionless_writes()
        .deterministic()
}

/// Draws a request of a client. Every request is different.
fn request(options: &Options, rng: &mut SmallRng, client: &mut SimulatedClient) -> Bytes {
    let register = rng.random_range(0..options.workload.registers);
    let value = witness::unique(client);
    let last_seen = client
        .last_reply_bytes()
        .and_then(|reply| decode_reply(reply))
        .unwrap_or(0);
    let [get, set, cas, _] = options.workload.mix;
    let draw = rng.random_range(0..options.workload.mix.iter().sum());
    let key = |is_read: bool| {
        if is_read || client.has_session() {
            register
        } else {
            UNCHECKED + register
        }
    };
    let request = match draw {
        draw if draw < get => Request::Get(key(true)),
        draw if draw < get + set => Request::Set(key(false), value << 20),
        draw if draw < get + set + cas => Request::Cas(key(false), last_seen, value << 20),
        _ => Request::Add(key(false), rng.random_range(1..4)),
    };
    let large = rng.random_bool(options.workload.large);
    let oversized = rng.random_bool(options.workload.oversized);
    let len = match rng.random_range(1_500..3_000) {
        // As long as the nodes accept.
        len if len % 16 == 0 => options.limits.request_max,
        len if len % 16 < 4 => len * options.limits.request_max / 3_000,
        len => len,
    };
    let len_min = match (oversized, large) {
        (true, _) if client.has_session() => options.limits.request_max + 1,
        (_, true) => len,
        (_, false) => 0,
    };
    // A worker without a log executes copies that the network has made. The parts of two long
    // replies may then be mixed, if their client has neither a session nor a key.
    let is_bare = !client.has_session() && !options.security.seals;
    let may_mix = is_bare
        && options.cluster.mode == Mode::Unreplicated
        && options.network.links.duplicate > 0.0;
    let reply_len = if client.details().random_bool(options.workload.long_replies) && !may_mix {
        *REPLY_LENS
            .choose(client.details())
            .expect("the list is not empty")
    } else {
        REPLY_MIN
    };
    // Every node executes copies of a sessionless read.
    let reply_len = if is_bare && matches!(request, Request::Get(_)) {
        REPLY_MIN
    } else {
        reply_len
    };
    let witnessed = witness::draw_bits(options, client.details());
    // The operator skips entries only until all operations with a session have ended.
    let may_panic = options.panics() && client.has_session() && !matches!(request, Request::Get(_));
    let is_chosen = || {
        scramble(options.seed ^ value) as usize
            % (options.clients.with_sessions * options.workload.operations)
            < PANICS_MEAN
    };
    let panics = if may_panic && is_chosen() { PANICS } else { 0 };
    let pads = if options.service.large_states {
        PADS
    } else {
        0
    };
    let rows = if options.service.tables.is_some() {
        ROWS
    } else {
        0
    };
    let newer = if options.upgrades() && client.details().random_bool(NEWER_SHARE) {
        NEWER
    } else {
        0
    };
    tagged(
        &request,
        len_min,
        reply_len,
        value | witnessed | panics | pads | newer | rows,
    )
    .into()
}

/// Returns a request that wants a reply of `reply_len` bytes, with a tag at its end. The tag makes
/// it different from all other requests.
fn tagged(request: &Request, len_min: usize, reply_len: usize, tag: u64) -> Vec<u8> {
    let mut body = request.encode().to_vec();
    body.resize(body.len().max(len_min.saturating_sub(16)), 0);
    body.extend((reply_len as u64).to_be_bytes());
    body.extend(tag.to_be_bytes());
    body
}

/// Minimum length of a reply: the value of the register, and the hash of the [`Witness`].
const REPLY_MIN: usize = 16;
/// Maximum length of a reply that a request can want.
const REPLY_MAX: usize = 1 << 16;

/// Pads `reply` to the length that `request` asks for, with at least one 8-byte word. Each word is
/// `hash` plus a multiple of the active service version, so no part of one reply is valid in
/// another reply.
fn lengthen(request: &[u8], (hash, version): (u64, u32), reply: &mut Reply) {
    let wanted = request
        .len()
        .checked_sub(16)
        .and_then(|at| request[at..].first_chunk::<8>());
    let wanted = wanted.map_or(0, |len| u64::from_be_bytes(*len) as usize);
    // Requests of the steady-state check state no length.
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

/// [`Registers`] that give replies of any length, set timers, send messages and panic on request.
/// `VERSION` is the version of the service.
#[derive(Clone, Debug, Default)]
pub struct LongRegisters<const VERSION: u32> {
    registers: Registers,
    witness: Witness,
    rows: Rows,
    is_padded: bool,
}

impl<const VERSION: u32> LongRegisters<VERSION> {
    /// Executes a write on the partition of its register. `hash` is the combined hash of the
    /// `Witness` of each partition that the request uses.
    fn write(&mut self, hash: u64, context: &mut Context<'_>, request: &Bytes, reply: &mut Reply) {
        let tag = tag_of(request);
        self.is_padded |=
            tag & PADS != 0 && register_of(request).is_multiple_of(Self::PARTITIONS as u64);
        self.registers.apply(request, context, reply);
        if tag & ROWS != 0 {
            self.rows.write(tag, context);
        }
        assert!(tag & PANICS == 0, "{PLANNED_PANIC}");
        lengthen(
            request,
            (hash ^ self.rows.read(tag), context.version()),
            reply,
        );
    }

    /// Executes a read on the partition of its register. `hash` is the combined hash of the
    /// `Witness` of each partition that the request uses.
    fn read(&self, hash: u64, context: &QueryContext, request: &Bytes, reply: &mut Reply) {
        if !refuses(context, request, reply) {
            self.registers.query(request, context, reply);
            lengthen(
                request,
                (hash ^ self.rows.read(tag_of(request)), context.version()),
                reply,
            );
        }
    }

    fn witness(&mut self) -> &mut Witness {
        &mut self.witness
    }
}

/// Refuses `request` if the active version of the service does not know it. Returns `true` if the
/// request was refused.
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

/// The tag of a request decides its cost, and whether it claims a second partition.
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

    fn read_view(&self) -> Option<Self> {
        self.state_hash()
            .filter(|hash| hash % 3 > 0)
            .map(|_| self.clone())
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
        witness::across(parts, Self::witness, context, |first, context| {
            first.fire(id, context)
        });
    }
}

impl<const VERSION: u32> StateMachine for LongRegisters<VERSION> {
    const VERSION: u32 = VERSION;

    fn classify(request: &[u8]) -> Class {
        Registers::classify(request)
    }

    /// The versions disagree, so replicas would diverge if they did not obey the leader's mark.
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

    fn prefetch(&self, request: &Bytes) {
        self.rows.prefetch(tag_of(request));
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
        snapshot.resize(snapshot.len() + if self.is_padded { PADDING } else { 0 }, 0);
        snapshot
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        self.is_padded = snapshot.len() > PADDING;
        let state = &snapshot[..snapshot.len() - if self.is_padded { PADDING } else { 0 }];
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
                (u64::MAX / 3, 1),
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
