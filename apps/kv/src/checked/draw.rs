//! Random operations of a client whose replies are checked.

use std::collections::BTreeMap;

use bytes::Bytes;
use history::linearizability::kv::{KeyOp, Op, Ret};
use rand::Rng;
use rand::rngs::SmallRng;

/// Percentage of each kind of operation in a random test load. The remaining operations read
/// registers, the keys that the load uses for plain values and not as counters.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Shares {
    /// Percentage of operations that increment a counter.
    pub incr: u32,
    /// Percentage of the operations that read a counter.
    pub count: u32,
    /// Percentage of operations that write a new value to a register (a key that is not a counter).
    pub set: u32,
    /// Percentage of the operations that compare-and-set a register (a key that is not a counter).
    /// The expected value is the value that the client saw last.
    pub cas: u32,
    /// Percentage of the operations that delete a register (a key that the workload reads and
    /// overwrites).
    pub del: u32,
}

/// The value that a test client last saw for each register, a key that it uses for plain values and
/// not as a counter.
#[derive(Clone, Debug)]
pub(super) struct Seen {
    values: BTreeMap<Bytes, Option<Bytes>>,
    registers_max: usize,
}

impl Seen {
    /// Creates an empty cache of the values that a test client has seen, by key. The cache is
    /// cleared when it holds `registers_max` keys, because the workload keeps replacing its keys.
    pub(super) fn new(registers_max: usize) -> Self {
        Self {
            values: BTreeMap::new(),
            registers_max,
        }
    }

    /// Records the value that the key of `op` has after that operation, if the reply `ret` reveals
    /// that value.
    pub(super) fn remember(&mut self, op: &Op, ret: &Ret) {
        let Op::Key { key, op } = op else { return };
        let value = match (op, ret) {
            (_, Ret::Value(value) | Ret::Mismatch(value)) => value.clone(),
            (KeyOp::Set(new), Ret::Stored) | (KeyOp::Cas { new, .. }, Ret::Swapped) => {
                Some(new.clone())
            }
            (KeyOp::Del, _) => None,
            _ => return,
        };
        if self.values.len() >= self.registers_max {
            self.values.clear();
        }
        self.values.insert(key.clone(), value);
    }
}

impl Shares {
    /// Draws the next operation. `key` chooses the key; its second argument says whether it must be
    /// a counter. `fresh` creates a value that is written only once.
    pub(super) fn draw(
        &self,
        rng: &mut SmallRng,
        seen: &Seen,
        key: impl FnOnce(&mut SmallRng, bool) -> Bytes,
        fresh: impl FnOnce(&mut SmallRng) -> Bytes,
    ) -> Op {
        let Self {
            incr,
            count,
            set,
            cas,
            del,
        } = *self;
        let dice = rng.random_range(0..100);
        let counters = incr + count;
        let key = key(rng, dice < counters);
        if dice < incr {
            Op::incr(key, 1)
        } else if dice < counters {
            Op::get(key)
        } else if dice < counters + set {
            Op::set(key, fresh(rng))
        } else if dice < counters + set + cas {
            let expected = seen.values.get(&key).cloned().flatten();
            Op::cas(key, expected, fresh(rng))
        } else if dice < counters + set + cas + del {
            Op::del(key)
        } else {
            Op::get(key)
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn operations_match_the_shares_and_the_kinds_of_keys() {
        let shares = Shares {
            incr: 20,
            count: 10,
            set: 30,
            cas: 20,
            del: 5,
        };
        let mut rng = SmallRng::seed_from_u64(1);
        let mut seen = Seen::new(2);
        seen.remember(&Op::get("register"), &Ret::Value(Some("old".into())));
        let mut counts = [0; 5];
        for _ in 0..10_000 {
            let key = |_: &mut SmallRng, counter| {
                Bytes::from_static(if counter { b"counter" } else { b"register" })
            };
            let Op::Key { key, op } = shares.draw(&mut rng, &seen, key, |_| "new".into()) else {
                panic!("scans are never drawn")
            };
            let (at, keys) = match op {
                KeyOp::Incr(1) => (0, "counter"),
                KeyOp::Set(_) => (1, "register"),
                KeyOp::Cas { expect, .. } => {
                    assert_eq!(expect, Some("old".into()));
                    (2, "register")
                }
                KeyOp::Del => (3, "register"),
                _ => (4, "counter or register"),
            };
            assert!(keys.contains(std::str::from_utf8(&key).expect("text")));
            counts[at] += 1;
        }
        for (count, share) in counts.into_iter().zip([20_u32, 30, 20, 5, 25]) {
            assert!(share.abs_diff(count / 100) <= 2, "{counts:?}");
        }
    }

    #[test]
    fn the_memory_of_seen_values_is_bounded() {
        let mut seen = Seen::new(3);
        for number in 0..100 {
            seen.remember(&Op::set(format!("{number}"), "x"), &Ret::Stored);
            assert!(seen.values.len() <= 3);
        }
        seen.remember(&Op::incr("n", 1), &Ret::Number(1));
        assert!(!seen.values.contains_key(&b"n"[..]));
    }
}
