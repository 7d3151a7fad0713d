use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use history::linearizability::kv::Op;
use hovercraft::Class;
use hovercraft_commands::checked::{CheckedClient, CheckedLoad, ClientHistory, Judgement};
use hovercraft_commands::command::Failure;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::generate::{KeyKind, LastSeenValues, Shares};
use super::judge::{KvHistory, judge};
use super::wire;

const REGISTERS_MIN: usize = 8;
/// With much more concurrency per key, the checker would have too many orders to try.
const IN_FLIGHT_PER_REGISTER: usize = 4;
const REGISTERS_PER_COUNTER: usize = 2;
const OPERATIONS_PER_SHORT_LIVED_KEY: u64 = 2;

/// The parameters of a [`Load`].
///
/// The number of registers and counters is fixed, but each periodically moves to a new key, because
/// short histories are faster to check.
#[derive(Clone, Debug)]
pub struct Mix {
    /// Prefix for all keys. Loads with different prefixes can be checked independently.
    pub prefix: String,
    /// Seed for the clients' random choices.
    pub seed: u64,
    /// The percentage of each kind of operation.
    pub shares: Shares,
    /// Number of registers. There are half as many counters.
    pub registers: usize,
    /// Operations on a key before it's replaced.
    pub operations_per_key: u64,
    /// How many of the first keys of each register or counter last for only two operations.
    pub short_lived_keys: u64,
    /// Percentage of values padded by 1 to 6 kB, which usually takes more than one packet.
    pub long_value_percent: u32,
}

/// A key-value workload, shared by all clients, whose history is checked for linearizability.
#[derive(Debug)]
pub struct Load {
    mix: Mix,
    /// Operations so far on each register, across all of its keys.
    register_uses: Vec<AtomicU64>,
    counter_uses: Vec<AtomicU64>,
}

struct Client<'a> {
    load: &'a Load,
    id: u64,
    rng: SmallRng,
    seen: LastSeenValues,
}

impl From<Mix> for Load {
    fn from(mix: Mix) -> Self {
        let zeroed = |count| (0..count).map(|_| AtomicU64::new(0)).collect();
        Self {
            register_uses: zeroed(mix.registers),
            counter_uses: zeroed(mix.registers / REGISTERS_PER_COUNTER),
            mix,
        }
    }
}

impl Load {
    /// Creates the load for `demo`, sized for `in_flight` concurrent operations across all clients.
    pub fn new(in_flight: usize) -> Self {
        Self::from(Mix {
            prefix: String::new(),
            seed: 0,
            shares: Shares {
                incr: 20,
                count: 5,
                set: 25,
                cas: 15,
                del: 2,
            },
            registers: (in_flight / IN_FLIGHT_PER_REGISTER).max(REGISTERS_MIN),
            operations_per_key: 1000,
            short_lived_keys: 0,
            long_value_percent: 0,
        })
    }

    fn pick_key(&self, rng: &mut SmallRng, kind: KeyKind) -> Bytes {
        let (name, use_counts) = match kind {
            KeyKind::Counter => ("counter", &self.counter_uses),
            KeyKind::Register => ("key", &self.register_uses),
        };
        let slot = rng.random_range(0..use_counts.len());
        let uses = use_counts[slot].fetch_add(1, Ordering::Relaxed);

        // The generation counts how many times the slot has moved to a new key.
        let early_moves = (uses / OPERATIONS_PER_SHORT_LIVED_KEY).min(self.mix.short_lived_keys);
        let generation = early_moves + uses / self.mix.operations_per_key;
        format!("{}{name}-{slot}-{generation:04}", self.mix.prefix).into()
    }
}

impl CheckedLoad for Load {
    fn operations(&self) -> String {
        "get, set, cas, del, incr".to_owned()
    }

    fn client(&self, id: u64) -> Box<dyn CheckedClient + '_> {
        let seen = LastSeenValues::new(4 * self.register_uses.len());
        Box::new(Client {
            load: self,
            id,
            rng: SmallRng::seed_from_u64(self.mix.seed ^ id),
            seen,
        })
    }

    fn judge(
        &self,
        history: ClientHistory,
        read: &mut dyn FnMut(Vec<Bytes>) -> Result<ClientHistory, Failure>,
    ) -> Judgement {
        let (mut decoded, mut errors) = decode(&history);
        drop(history);

        match read(read_requests(keys(&decoded))) {
            Ok(final_reads) => {
                let (final_reads, final_errors) = decode(&final_reads);
                decoded.append(final_reads);
                errors.extend(final_errors);
            }
            Err(failure) => errors.push(failure.to_string()),
        }

        let judgement = Judgement::from(judge(&decoded));
        Judgement {
            reason: judgement.reason.or(errors.into_iter().next()),
            ..judgement
        }
    }
}

impl CheckedClient for Client<'_> {
    fn next_request(&mut self) -> (Class, Bytes) {
        let load = self.load;
        let id = self.id;
        let unique_value = |rng: &mut SmallRng| {
            let padding_len = if rng.random_ratio(load.mix.long_value_percent, 100) {
                rng.random_range(1_000..6_000)
            } else {
                0
            };
            let padding = ".".repeat(padding_len);
            Bytes::from(format!("{id}.{:016x}{padding}", rng.random::<u64>()))
        };

        let op = load.mix.shares.random_op(
            &mut self.rng,
            &self.seen,
            |rng, kind| load.pick_key(rng, kind),
            unique_value,
        );
        (wire::class(&op), wire::encode(&op))
    }

    fn on_reply(&mut self, request: &Bytes, reply: &Bytes) {
        // Undecodable replies are reported later, when the whole history is checked.
        if let Ok(op) = wire::decode_operation(request)
            && let Ok(ret) = wire::decode_reply_to(&op, reply)
        {
            self.seen.remember(&op, &ret);
        }
    }
}

/// Decodes a raw history, and also returns an error for each malformed or unexpected reply. Panics
/// if a request didn't come from a [`Load`] or [`read_requests`].
pub fn decode(history: &ClientHistory) -> (KvHistory, Vec<String>) {
    let mut errors = Vec::new();
    let operations = history.operations().map(|operation| {
        let (_, request) = &operation.input;
        let op = wire::decode_operation(request).expect("the clients sent valid requests");
        let reply = operation.output.as_ref();
        let output = match reply.map(|reply| wire::decode_reply_to(&op, reply)) {
            Some(Ok(ret)) => Some(ret),
            Some(Err(error)) => {
                errors.push(format!("unexpected reply to {op:?}: {error}"));
                None
            }
            None => None,
        };

        history::Operation {
            client: operation.client,
            call: operation.call,
            ret: operation.ret,
            input: op,
            output,
        }
    });

    let decoded = operations.collect();
    (decoded, errors)
}

/// Returns the keys used in `history`.
pub fn keys(history: &KvHistory) -> BTreeSet<&Bytes> {
    history
        .operations()
        .filter_map(|operation| match &operation.input {
            Op::Key { key, .. } => Some(key),
            Op::Scan { .. } => None,
        })
        .collect()
}

/// Returns one encoded `Get` request for each key.
pub fn read_requests<'a>(keys: impl IntoIterator<Item = &'a Bytes>) -> Vec<Bytes> {
    keys.into_iter()
        .map(|key| wire::encode(&Op::get(key.clone())))
        .collect()
}
