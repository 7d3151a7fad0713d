//! Random histories, with and without an injected error.

use prerequisites::sample;
use proptest::prelude::*;
use r2p2::Instant;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use super::super::super::BUDGET_DEFAULT;
use super::super::*;
use super::{fails, passes, value};

/// Parameters of a random history.
#[derive(Clone, Debug)]
pub(super) struct Workload {
    seed: u64,
    pub(super) operations: usize,
    clients: u64,
    keys: u32,
    /// Percentage of operations with an unknown outcome.
    pub(super) unknown: u32,
    /// Percentage of operations that are scans.
    pub(super) scans: u32,
    /// Number of distinct values to write, or 0 to make every write unique.
    values: u32,
}

impl Workload {
    const SMALL: Self = Self {
        seed: 1,
        operations: 60,
        clients: 4,
        keys: 2,
        unknown: 10,
        scans: 0,
        values: 0,
    };

    /// Simulates closed-loop clients against one map, executing each operation at some point
    /// between its invocation and its return.
    fn run(&self) -> History<Op, Ret> {
        let mut rng = SmallRng::seed_from_u64(self.seed);
        let mut free_at: Vec<u64> = (0..self.clients)
            .map(|_| rng.random_range(0..100))
            .collect();
        let mut drafts = Vec::new();
        for number in 0..self.operations {
            let client = rng.random_range(0..free_at.len());
            let call = free_at[client];
            let executed = call + rng.random_range(0..100);
            let ret = executed + rng.random_range(0..100);
            free_at[client] = ret + rng.random_range(1..20);
            drafts.push((
                executed,
                client as u64,
                call,
                ret,
                self.op(&mut rng, number),
            ));
        }
        drafts.sort_by_key(|draft| draft.0);

        let mut map = MapModel::init();
        let draft = |(_, client, call, ret, input): (u64, u64, u64, u64, Op)| {
            let operation = Operation {
                client,
                call: Instant::from_nanos(call),
                ret: None,
                input,
                output: None,
            };

            let is_unknown = rng.random_ratio(self.unknown, 100);
            if is_unknown && rng.random() {
                return operation; // Never executed.
            }
            let output = answer(&mut map, &operation.input, rng.random_range(1..5));
            if is_unknown {
                return operation;
            }

            Operation {
                ret: Some(Instant::from_nanos(ret)),
                output: Some(output),
                ..operation
            }
        };
        drafts.into_iter().map(draft).collect()
    }

    fn op(&self, rng: &mut SmallRng, number: usize) -> Op {
        let number = if self.values == 0 {
            number as u32
        } else {
            rng.random_range(0..self.values)
        };

        let key = format!("key{:04}", rng.random_range(0..self.keys));
        if rng.random_ratio(self.scans, 100) {
            let end = format!("key{:04}", rng.random_range(0..self.keys) + 1);
            let end = if rng.random() { Some(end.into()) } else { None };
            return Op::scan(key, end, rng.random_range(1..9));
        }

        match rng.random_range(0..100) {
            0..50 => Op::get(key),
            50..80 => Op::set(key, text(number)),
            80..85 => Op::del(key),
            85..90 => {
                let guess = text(rng.random_range(0..=number));
                let expect = if rng.random() {
                    Some(guess.into())
                } else {
                    None
                };
                Op::cas(key, expect, text(number))
            }
            _ => Op::incr(key, rng.random_range(1..3)),
        }
    }
}

/// Every fourth value is numeric.
fn text(number: u32) -> String {
    if number.is_multiple_of(4) {
        number.to_string()
    } else {
        format!("v{number}")
    }
}

/// Executes an operation. Scans stop after `pairs_max` rows, as if the reply were full.
fn answer(map: &mut Arc<BTreeMap<Bytes, Bytes>>, op: &Op, pairs_max: usize) -> Ret {
    match op {
        Op::Key { key, op } => {
            let (after, output) = execute(&map.get(key).cloned(), op);
            match after {
                Some(after) => Arc::make_mut(map).insert(key.clone(), after),
                None => Arc::make_mut(map).remove(key),
            };
            output
        }
        Op::Scan { start, end, limit } => {
            let mut all =
                range(map, start, end.as_ref()).map(|(key, value)| (key.clone(), value.clone()));
            let pairs = all.by_ref().take(pairs_max.min(*limit as usize)).collect();
            Ret::Page(Page {
                pairs,
                next: all.next().map(|(key, _)| key),
            })
        }
    }
}

/// Replaces the reply of one operation with an impossible one.
fn with_impossible_reply(history: &History<Op, Ret>, seed: u64) -> Option<History<Op, Ret>> {
    let mut operations: Vec<_> = history.operations().cloned().collect();
    let mut order: Vec<_> = (0..operations.len()).collect();
    order.shuffle(&mut SmallRng::seed_from_u64(seed));
    let impossible = |ret: &Ret| match ret {
        Ret::Value(_) => Some(value("never written")),
        Ret::Mismatch(_) => Some(Ret::Mismatch(Some("never written".into()))),
        Ret::Number(_) => Some(Ret::Number(-1)),
        Ret::Page(Page { pairs, next }) if !pairs.is_empty() => {
            let mut pairs = pairs.clone();
            pairs[0].1 = "never written".into();
            Some(Ret::Page(Page {
                pairs,
                next: next.clone(),
            }))
        }
        _ => None,
    };

    let (victim, reply) = order
        .into_iter()
        .find_map(|at| Some((at, impossible(operations[at].output.as_ref()?)?)))?;
    operations[victim].output = Some(reply);
    Some(operations.into_iter().collect())
}

/// Gives one get the reply of a much earlier get of the same key. Requires unique values.
fn with_stale_read(history: &History<Op, Ret>, seed: u64) -> History<Op, Ret> {
    let mut operations: Vec<_> = history.operations().cloned().collect();
    let is_get = |at: &usize| match (&operations[*at].input, &operations[*at].output) {
        (Op::Key { op: KeyOp::Get, .. }, Some(Ret::Value(Some(value)))) => value.len() > 1,
        _ => false,
    };
    let gets: Vec<usize> = (0..operations.len()).filter(is_get).collect();

    let mut rng = SmallRng::seed_from_u64(seed);
    loop {
        let &early = gets.choose(&mut rng).unwrap();
        let &late = gets.choose(&mut rng).unwrap();
        let earlier = &operations[early];
        let later = &operations[late];
        if earlier.input == later.input
            && earlier.output != later.output
            && later.call.since(earlier.call).as_nanos() > 5000
        {
            operations[late].output = operations[early].output.clone();
            return operations.into_iter().collect();
        }
    }
}

fn workloads() -> impl Strategy<Value = Workload> {
    let values = prop_oneof![Just(0_u32), 1..5_u32];
    let scans = prop_oneof![Just(0_u32), 1..40_u32];
    (
        any::<u64>(),
        0..80_usize,
        1..12_u64,
        1..6_u32,
        0..30_u32,
        scans,
        values,
    )
        .prop_map(
            |(seed, operations, clients, keys, unknown, scans, values)| Workload {
                seed,
                operations,
                clients,
                keys,
                unknown,
                scans,
                values,
            },
        )
}

proptest! {
    #[test]
    fn histories_of_a_correct_store_pass(workload in workloads()) {
        let verdict = check(&workload.run(), BUDGET_DEFAULT).verdict;
        prop_assert!(verdict.is_linearizable(), "{}", verdict);
    }

    #[test]
    fn an_impossible_reply_fails(workload in workloads(), seed: u64) {
        if let Some(history) = with_impossible_reply(&workload.run(), seed) {
            let verdict = check(&history, BUDGET_DEFAULT).verdict;
            prop_assert!(matches!(verdict, Verdict::NotLinearizable(_)), "{}", verdict);
        }
    }
}

#[test]
fn long_histories_are_decided() {
    let workload = Workload {
        operations: 100_000,
        clients: 32,
        keys: 40,
        unknown: 1,
        ..Workload::SMALL
    };
    let history = workload.run();
    passes(&history);
    fails(&with_impossible_reply(&history, 1).unwrap());
    for seed in sample(0..3, 1) {
        fails(&with_stale_read(&history, seed));
    }
}

#[test]
fn histories_of_many_clients_on_one_key_are_decided() {
    for (clients, unknown) in [(32, 0), (16, 1)] {
        let workload = Workload {
            operations: 5_000,
            clients,
            keys: 1,
            unknown,
            ..Workload::SMALL
        };
        let history = workload.run();
        passes(&history);
        fails(&with_impossible_reply(&history, 1).unwrap());
        for seed in sample(0..3, 1) {
            fails(&with_stale_read(&history, seed));
        }
    }
}

#[test]
fn long_histories_with_scans_are_decided() {
    let workload = Workload {
        operations: 20_000,
        clients: 32,
        keys: 200,
        unknown: 1,
        scans: 5,
        ..Workload::SMALL
    };
    let history = workload.run();
    passes(&history);
    fails(&with_impossible_reply(&history, 1).unwrap());
}
