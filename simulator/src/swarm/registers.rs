//! The service of the project's own swarm: registers that give answers of any length, with the
//! requests of their clients and their model.
//!
//! The service has two versions. The second one knows further requests, fills long answers in
//! another way, and hashes its state differently.

use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::service::{Needs, Parallel, ParallelMachine, Parts, decode, encode};
use hovercraft_core::{Class, Context, Mode, QueryContext, Reply, StateMachine};
use r2p2::client::Kind;
use rand::Rng;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

use super::model::{RegisterModel, RegisterOp};
use super::options::Options;
use super::reminders::Reminders;
use crate::check::plan::SimulatedClient;
use crate::check::{Bytewise, Check, Simulation, check};
use crate::registers::{Registers, Request, decode_reply, describe_reply, describe_request};
use crate::streams::scramble;

/// First register that the model does not check. Sessionless writes go there, because they may take
/// effect more than once.
const UNCHECKED: u64 = 1 << 32;

/// The register that only the drill uses.
const DRILL: u64 = 1 << 40;
/// Bit in the tag of a write that sets timers or sends messages.
const REMINDS: u64 = 1 << 63;
/// Bit in the tag of a write after which snapshots have [`PADDING`] more bytes.
const PADS: u64 = 1 << 62;
/// Bit in the tag of a request that only version 2 knows.
const NEWER: u64 = 1 << 61;
/// Share of such requests in a run with an upgrade.
const NEWER_SHARE: f64 = 0.15;
/// Enough bytes for a snapshot of five chunks.
const PADDING: usize = 33_000;

/// Lengths of long answers: around the ends of the first packets, many packets, and more than a node
/// sends unasked.
const REPLY_LENS: [usize; 8] = [9, 1_400, 1_464, 1_465, 2_900, 4_096, 10_000, 52_000];

/// Returns the simulation of the project's own service, which `hovercraft sim` runs.
pub fn registers() -> Simulation {
    check_of(Parallel::<LongRegisters<2>, Bytewise>::default)
        .upgrade_from(Parallel::<LongRegisters<1>, Bytewise>::default)
        .overload()
        .into()
}

/// Returns the check of a service that answers like [`LongRegisters`].
pub(super) fn check_of<M: StateMachine>(new: impl Fn() -> M + Send + Sync + 'static) -> Check<M, Bytewise> {
    check(new)
        .generators(|options, _| {
            let options = options.clone();
            Box::new(move |rng, client| request(&options, rng, client))
        })
        .probes(|kind| if kind == Kind::Read { Request::Get(DRILL) } else { Request::Add(DRILL, 1) }.encode())
        .describe(describe_request, describe_reply)
        .model_by_part::<RegisterModel, u64>(
            |request| {
                let (register, op) = match Request::decode(&request)? {
                    Request::Get(register) => (register, RegisterOp::Get),
                    Request::Set(register, value) => (register, RegisterOp::Set(value)),
                    Request::Cas(register, old, new) => (register, RegisterOp::Cas(old, new)),
                    Request::Add(register, amount) => (register, RegisterOp::Add(amount)),
                };
                (register < UNCHECKED).then_some((register, op))
            },
            |reply| decode_reply(&reply),
        )
        .sessionless_writes()
        .deterministic()
}

/// Draws a request of a client. Every request is different.
fn request(options: &Options, rng: &mut SmallRng, client: &mut SimulatedClient) -> Bytes {
    let register = rng.random_range(0..options.registers);
    // No other client writes this value.
    let value = (client.number as u64 + 1) << 24 | (client.sent + 1);
    let last_seen = client.last_reply_bytes().and_then(|reply| decode_reply(reply)).unwrap_or(0);
    let [get, set, cas, _] = options.mix;
    let draw = rng.random_range(0..options.mix.iter().sum());
    let key = |is_read: bool| if is_read || client.has_session { register } else { UNCHECKED + register };
    let request = match draw {
        draw if draw < get => Request::Get(key(true)),
        draw if draw < get + set => Request::Set(key(false), value << 20),
        draw if draw < get + set + cas => Request::Cas(key(false), last_seen, value << 20),
        _ => Request::Add(key(false), rng.random_range(1..4)),
    };
    let (large, oversized) = (rng.random_bool(options.large), rng.random_bool(options.oversized));
    let len = match rng.random_range(1_500..3_000) {
        // As long as the nodes accept.
        len if len % 16 == 0 => options.request_max,
        len if len % 16 < 4 => len * options.request_max / 3_000,
        len => len,
    };
    let len_min = match (oversized, large) {
        (true, _) if client.has_session => options.request_max + 1,
        (_, true) => len,
        (_, false) => 0,
    };
    // A worker without a log executes copies that the network has made. The parts of two long
    // answers to a sessionless client may then be mixed.
    let may_mix = !client.has_session && options.mode == Mode::Unreplicated && options.network.duplicate > 0.0;
    let reply_len = if client.details.random_bool(options.long_replies) && !may_mix {
        *REPLY_LENS.choose(&mut client.details).expect("the list is not empty")
    } else {
        8
    };
    // Every node executes copies of a sessionless read.
    let reply_len = if !client.has_session && matches!(request, Request::Get(_)) { 8 } else { reply_len };
    let reminds = if client.details.random_bool(options.reminders) { REMINDS } else { 0 };
    let pads = if options.large_states { PADS } else { 0 };
    let newer = if options.upgrades() && client.details.random_bool(NEWER_SHARE) { NEWER } else { 0 };
    tagged(&request, len_min, reply_len, value | reminds | pads | newer).into()
}

/// Returns a request that wants an answer of `reply_len` bytes, with a tag at its end. The tag
/// makes it different from all other requests.
fn tagged(request: &Request, len_min: usize, reply_len: usize, tag: u64) -> Vec<u8> {
    let mut body = request.encode().to_vec();
    body.resize(body.len().max(len_min.saturating_sub(16)), 0);
    body.extend((reply_len as u64).to_be_bytes());
    body.extend(tag.to_be_bytes());
    body
}

/// Maximum length of an answer that a request can want.
const REPLY_MAX: usize = 1 << 16;

/// Makes an answer as long as its request wants. Each further word exceeds the word before by the
/// version in force, so that no part of an answer fits into another one.
fn lengthen(request: &[u8], version: u32, reply: &mut Reply) {
    let wanted = request.len().checked_sub(16).and_then(|at| request[at..].first_chunk::<8>());
    let wanted = wanted.map_or(0, |len| u64::from_be_bytes(*len) as usize);
    // Requests of the drill state no length.
    let wanted = if wanted > REPLY_MAX { 0 } else { wanted };
    let Some(value) = decode_reply(reply.as_bytes()) else { return };
    let words: Vec<[u8; 8]> = (1..wanted.div_ceil(8) as u64)
        .map(|word| value.wrapping_add(word * u64::from(version)).to_be_bytes())
        .collect();
    reply.write(&words.as_flattened()[..wanted.saturating_sub(8)]);
}

/// [`Registers`] that give answers of any length, set timers and send messages, in a program of the
/// version `VERSION`.
#[derive(Clone, Debug, Default)]
pub struct LongRegisters<const VERSION: u32> {
    registers: Registers,
    reminders: Reminders,
    is_padded: bool,
}

impl<const VERSION: u32> LongRegisters<VERSION> {
    /// Executes the part of a write that its tag asks for.
    fn remind(&mut self, context: &mut Context<'_>, request: &[u8]) {
        self.reminders.check(context);
        let tag = tag_of(request);
        self.is_padded |= tag & PADS != 0 && register_of(request).is_multiple_of(Self::PARTITIONS as u64);
        if let Some(client) = context.client().filter(|_| tag & REMINDS != 0) {
            self.reminders.act(client, tag, context);
        }
    }
}

/// Refuses a request that the version in force does not know. Returns whether it has.
fn refuses(context: &QueryContext, request: &[u8], reply: &mut Reply) -> bool {
    let is_unknown = context.version() < 2 && tag_of(request) & NEWER != 0;
    if is_unknown {
        reply.refuse("version 1 does not know this request");
    }
    is_unknown
}

fn tag_of(request: &[u8]) -> u64 {
    request.last_chunk().map_or(0, |tag| u64::from_be_bytes(*tag))
}

fn register_of(request: &[u8]) -> u64 {
    request.get(..16).map_or(0, tag_of)
}

/// The tag of a request decides its cost, and whether it claims a second partition.
impl<const VERSION: u32> ParallelMachine for LongRegisters<VERSION> {
    const PARTITIONS: usize = 4;

    fn cost(request: &[u8]) -> Duration {
        Duration::from_micros([0, 10, 100][(scramble(tag_of(request)) % 3) as usize])
    }

    fn needs(request: &[u8]) -> Needs {
        let (register, drawn) = (register_of(request), scramble(tag_of(request)));
        if drawn % 5 == 0 { Needs::several([register, drawn]) } else { Needs::one(register) }
    }

    fn read_view(&self) -> Option<Self> {
        self.state_hash().filter(|hash| hash % 3 > 0).map(|_| self.clone())
    }

    fn apply_across(parts: &mut Parts<Self>, context: &mut Context<'_>, request: &Bytes, reply: &mut Reply) {
        if refuses(context, request, reply) {
            return;
        }
        parts.iter_mut().take(1).for_each(|with_timers| with_timers.remind(context, request));
        parts[register_of(request)].registers.apply(context, request, reply);
        lengthen(request, context.version(), reply);
    }

    fn query_across(parts: &Parts<Self>, context: &QueryContext, request: &Bytes, reply: &mut Reply) {
        parts[register_of(request)].query(context, request, reply);
    }
}

impl<const VERSION: u32> StateMachine for LongRegisters<VERSION> {
    const VERSION: u32 = VERSION;

    fn classify(request: &[u8]) -> Class {
        Registers::classify(request)
    }

    fn apply(&mut self, context: &mut Context<'_>, request: &Bytes, reply: &mut Reply) {
        if refuses(context, request, reply) {
            return;
        }
        self.remind(context, request);
        self.registers.apply(context, request, reply);
        lengthen(request, context.version(), reply);
    }

    fn query(&self, context: &QueryContext, request: &Bytes, reply: &mut Reply) {
        if refuses(context, request, reply) {
            return;
        }
        self.reminders.check(context);
        self.registers.query(context, request, reply);
        lengthen(request, context.version(), reply);
    }

    fn timer(&mut self, id: u64, context: &mut Context<'_>) {
        self.reminders.fire(id, context);
    }

    fn state_hash(&self) -> Option<u64> {
        self.registers.state_hash().map(|hash| hash ^ u64::from(VERSION))
    }

    fn snapshot(&self) -> Vec<u8> {
        let mut snapshot = Vec::from(encode(&(self.registers.snapshot(), &self.reminders)));
        snapshot.resize(snapshot.len() + if self.is_padded { PADDING } else { 0 }, 0);
        snapshot
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), String> {
        self.is_padded = snapshot.len() > PADDING;
        let state = &snapshot[..snapshot.len() - if self.is_padded { PADDING } else { 0 }];
        let registers: Vec<u8>;
        (registers, self.reminders) = decode(state).map_err(|error| error.to_string())?;
        self.registers.restore(&registers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_have_the_wanted_length_and_no_two_parts_are_equal() {
        for wanted in [8, 9, 15, 16, 17, 3001] {
            let mut reply = Reply::new(1 << 16);
            reply.write(&5u64.to_be_bytes());
            lengthen(&tagged(&Request::Get(1), 0, wanted, 7), 1, &mut reply);
            assert_eq!((reply.as_bytes().len(), decode_reply(reply.as_bytes())), (wanted, Some(5)));
            let parts: std::collections::BTreeSet<&[u8]> = reply.as_bytes().chunks(8).collect();
            assert_eq!(parts.len(), wanted.div_ceil(8));
        }
    }
}
