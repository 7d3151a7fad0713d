//! [`Load`]: operations on few keys, whose history is checked for linearizability. Every
//! acknowledged increment must have been executed exactly once.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use history::linearizability::kv::Op;
use hovercraft_commands::checked::{CheckedClient, CheckedLoad, ClientHistory, Judgement};
use hovercraft_commands::command::Failure;
use hovercraft_runtime::client::Class;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use super::draw::{Seen, Shares};
use super::judge::{KvHistory, judge};
use super::wire;

/// Minimum number of registers (keys that hold plain values, not counters) that the test load uses
/// at a time. It is small, so that clients access the same keys concurrently.
const REGISTERS_MIN: usize = 8;
/// Average number of operations in flight per register (a key that clients read and write). With
/// many more, the linearizability check would have to try too many orders.
const IN_FLIGHT_PER_REGISTER: usize = 4;
/// Number of registers (keys that clients read and write) in the test load for each key that
/// clients increment as a counter.
const REGISTERS_PER_COUNTER: usize = 2;
/// Number of operations on a [short-lived key](Mix::short_lived_keys).
const SHORT_LIFE: u64 = 2;

/// Parameters that determine the operations of a [`Load`].
///
/// The operations use a fixed number of registers and counters. Each register and counter gets a
/// new key from time to time, because a short history is quick to check for linearizability.
#[derive(Clone, Debug)]
pub struct Mix {
    /// Start of every key. Loads with different prefixes can be checked separately.
    pub prefix: String,
    /// Seed of the clients' random choices.
    pub seed: u64,
    /// Percentage of the generated operations for each kind, such as increment, set or delete.
    pub shares: Shares,
    /// Number of registers. There are half as many counters.
    pub registers: usize,
    /// Number of operations after which the test load replaces a key by a fresh one. This keeps
    /// each key's history short, and so quick to check for linearizability.
    pub operations_per_key: u64,
    /// Number of short-lived keys that each register or counter of the test load goes through at
    /// the start of the run. Such a key is replaced by a new one after only two operations.
    pub short_lived_keys: u64,
    /// Percentage of the written values that are padded by 1 to 6 kB, mostly beyond one packet.
    pub long_value_percent: u32,
}

/// A key-value workload that all clients share, and whose history is checked for linearizability.
#[derive(Debug)]
pub struct Load {
    mix: Mix,
    /// For each register (a value that the workload reads and overwrites), the number of operations
    /// on it so far. A register moves on to new keys over time, and the count covers all of them.
    registers: Vec<AtomicU64>,
    /// Number of operations on each counter of the workload. A counter moves to a new key from time
    /// to time, and the number covers all its keys.
    counters: Vec<AtomicU64>,
}

/// One client of a `Load`, which draws random operations and remembers the values that it has seen.
struct Client<'a> {
    load: &'a Load,
    id: u64,
    rng: SmallRng,
    seen: Seen,
}

impl From<Mix> for Load {
    fn from(mix: Mix) -> Self {
        let slots = |count| (0..count).map(|_| AtomicU64::new(0)).collect();
        Self {
            registers: slots(mix.registers),
            counters: slots(mix.registers / REGISTERS_PER_COUNTER),
            mix,
        }
    }
}

impl Load {
    /// Creates the load of `demo`, for clients that together keep `in_flight` operations in flight.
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

    /// Picks a random register, or a random counter if `counter` is set, and returns the key under
    /// which it is currently stored. Each register and counter switches to a fresh key after a
    /// certain number of uses.
    fn key(&self, rng: &mut SmallRng, counter: bool) -> Bytes {
        let slots: &[AtomicU64] = if counter {
            &self.counters
        } else {
            &self.registers
        };
        let slot = rng.random_range(0..slots.len());
        let uses = slots[slot].fetch_add(1, Ordering::Relaxed);
        let generation =
            (uses / SHORT_LIFE).min(self.mix.short_lived_keys) + uses / self.mix.operations_per_key;
        let name = if counter { "counter" } else { "key" };
        format!("{}{name}-{slot}-{generation:04}", self.mix.prefix).into()
    }
}

impl CheckedLoad for Load {
    fn operations(&self) -> String {
        "get, set, cas, del, incr".to_owned()
    }

    fn client(&self, id: u64) -> Box<dyn CheckedClient + '_> {
        // Only the current keys matter.
        let seen = Seen::new(4 * self.registers.len());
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
        let (mut all, mut errors) = decode(&history);
        drop(history);
        match read(reads_of(keys(&all))) {
            Ok(last) => {
                let (last, more) = decode(&last);
                all.append(last);
                errors.extend(more);
            }
            Err(failure) => errors.push(failure.to_string()),
        }
        let judgement = Judgement::from(judge(&all));
        Judgement {
            reason: judgement.reason.or(errors.into_iter().next()),
            ..judgement
        }
    }
}

impl CheckedClient for Client<'_> {
    fn draw(&mut self) -> (Class, Bytes) {
        let load = self.load;
        let id = self.id;
        let fresh = |rng: &mut SmallRng| {
            let is_long = rng.random_ratio(load.mix.long_value_percent, 100);
            let padding = ".".repeat(if is_long {
                rng.random_range(1_000..6_000)
            } else {
                0
            });
            Bytes::from(format!("{id}.{:016x}{padding}", rng.random::<u64>()))
        };
        let op = load.mix.shares.draw(
            &mut self.rng,
            &self.seen,
            |rng, counter| load.key(rng, counter),
            fresh,
        );
        (wire::class(&op), wire::encode(&op))
    }

    fn answered(&mut self, request: &Bytes, reply: &Bytes) {
        // A reply that cannot be decoded is reported with the whole history.
        if let Ok(op) = wire::operation(request)
            && let Ok(ret) = wire::decode(&op, reply)
        {
            self.seen.remember(&op, &ret);
        }
    }
}

/// Decodes requests and replies. Also returns an error for each reply that is malformed, or is not
/// a result that the checker knows.
///
/// # Panics
/// If a request is not one of a [`Load`] or of [`reads_of`].
pub fn decode(history: &ClientHistory) -> (KvHistory, Vec<String>) {
    let mut errors = Vec::new();
    let operations = history.operations().map(|operation| {
        let op = wire::operation(&operation.input.1).expect("the clients sent valid requests");
        let ret = operation
            .output
            .as_ref()
            .map(|reply| wire::decode(&op, reply))
            .transpose();
        let output = ret.unwrap_or_else(|why| {
            errors.push(format!("unexpected reply to {op:?}: {why}"));
            None
        });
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

/// Returns the keys that a history has used.
pub fn keys(history: &KvHistory) -> BTreeSet<&Bytes> {
    let keys = history
        .operations()
        .filter_map(|operation| match &operation.input {
            Op::Key { key, .. } => Some(key),
            Op::Scan { .. } => None,
        });
    keys.collect()
}

/// Returns one encoded `Get` request for each key.
pub fn reads_of<'a>(keys: impl IntoIterator<Item = &'a Bytes>) -> Vec<Bytes> {
    keys.into_iter()
        .map(|key| wire::encode(&Op::get(key.clone())))
        .collect()
}
