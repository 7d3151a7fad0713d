use std::collections::BTreeMap;

use bytes::Bytes;
use history::linearizability::kv::{KeyOp, Op, Ret};
use rand::RngExt;
use rand::rngs::SmallRng;

/// The percentage of each kind of operation. The remainder are register reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Shares {
    /// Counter increments.
    pub incr: u32,
    /// Counter reads.
    pub count: u32,
    /// Register writes.
    pub set: u32,
    /// Compare-and-sets on a register, expecting the value that the client last saw.
    pub cas: u32,
    /// Register deletions.
    pub del: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum KeyKind {
    Counter,
    Register,
}

#[derive(Clone, Debug)]
pub(super) struct LastSeenValues {
    values: BTreeMap<Bytes, Option<Bytes>>,
    /// The cache is cleared at this size, because the workload keeps moving on to new keys.
    registers_max: usize,
}

impl LastSeenValues {
    pub(super) fn new(registers_max: usize) -> Self {
        Self {
            values: BTreeMap::new(),
            registers_max,
        }
    }

    /// Records the value that `op` left in its key, if the reply reveals it.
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
    pub(super) fn random_op(
        &self,
        rng: &mut SmallRng,
        seen: &LastSeenValues,
        pick_key: impl FnOnce(&mut SmallRng, KeyKind) -> Bytes,
        unique_value: impl FnOnce(&mut SmallRng) -> Bytes,
    ) -> Op {
        let incr_end = self.incr;
        let count_end = incr_end + self.count;
        let set_end = count_end + self.set;
        let cas_end = set_end + self.cas;
        let del_end = cas_end + self.del;

        let roll = rng.random_range(0..100);
        let kind = if roll < count_end {
            KeyKind::Counter
        } else {
            KeyKind::Register
        };
        let key = pick_key(rng, kind);

        if roll < incr_end {
            Op::incr(key, 1)
        } else if roll < count_end {
            Op::get(key)
        } else if roll < set_end {
            Op::set(key, unique_value(rng))
        } else if roll < cas_end {
            let expected = seen.values.get(&key).cloned().flatten();
            Op::cas(key, expected, unique_value(rng))
        } else if roll < del_end {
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
        let mut seen = LastSeenValues::new(2);
        seen.remember(&Op::get("register"), &Ret::Value(Some("old".into())));

        let mut counts = [0; 5];
        for _ in 0..10_000 {
            let key = |_: &mut SmallRng, kind| match kind {
                KeyKind::Counter => Bytes::from("counter"),
                KeyKind::Register => Bytes::from("register"),
            };
            let Op::Key { key, op } = shares.random_op(&mut rng, &seen, key, |_| "new".into())
            else {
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
        let mut seen = LastSeenValues::new(3);
        for number in 0..100 {
            seen.remember(&Op::set(format!("{number}"), "x"), &Ret::Stored);
            assert!(seen.values.len() <= 3);
        }
        seen.remember(&Op::incr("n", 1), &Ret::Number(1));
        assert!(!seen.values.contains_key(&b"n"[..]));
    }
}
