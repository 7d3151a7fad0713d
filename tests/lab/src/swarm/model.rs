//! The sequential specification of a register, for checking linearizability.

use history::linearizability::{Leaves, Model};

/// An operation on one register.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum RegisterOp {
    /// Returns the value.
    Get,
    /// Sets the value, and returns the previous one.
    Set(u64),
    /// Sets the value to the second number if it equals the first, and returns the previous one.
    Cas(u64, u64),
    /// Adds to the value, and returns the sum.
    Add(u64),
}

/// Model of a register that starts at 0.
#[derive(Clone, Copy, Debug)]
pub enum RegisterModel {}

impl Model for RegisterModel {
    type Op = RegisterOp;
    type Ret = u64;
    type State = u64;

    fn init() -> u64 {
        0
    }

    fn step(state: &u64, op: &RegisterOp, ret: Option<&u64>) -> Option<u64> {
        let (after, reply) = match *op {
            RegisterOp::Get => (*state, *state),
            RegisterOp::Set(value) => (value, *state),
            RegisterOp::Cas(old, new) => (if *state == old { new } else { *state }, *state),
            RegisterOp::Add(amount) => (state.wrapping_add(amount), state.wrapping_add(amount)),
        };
        if ret.is_some_and(|ret| *ret != reply) {
            return None;
        }
        Some(after)
    }

    fn observes_only(op: &RegisterOp, ret: Option<&u64>) -> bool {
        match (op, ret) {
            (RegisterOp::Get, _) => true,
            (RegisterOp::Cas(old, _), Some(before)) => before != old,
            _ => false,
        }
    }

    fn overwrites(op: &RegisterOp, ret: Option<&u64>) -> bool {
        matches!((op, ret), (RegisterOp::Set(_), None))
    }

    fn needs(op: &RegisterOp, ret: &u64) -> Option<u64> {
        match op {
            RegisterOp::Get | RegisterOp::Set(_) | RegisterOp::Cas(..) => Some(*ret),
            RegisterOp::Add(amount) => Some(ret.wrapping_sub(*amount)),
        }
    }

    fn leaves(op: &RegisterOp, ret: Option<&u64>) -> Leaves<u64> {
        match (op, ret) {
            _ if Self::observes_only(op, ret) => Leaves::Unchanged,
            (RegisterOp::Set(value) | RegisterOp::Cas(_, value), _) => Leaves::Only(*value),
            (RegisterOp::Add(_), Some(sum)) => Leaves::Only(*sum),
            (RegisterOp::Add(_) | RegisterOp::Get, _) => Leaves::Among(|_| true),
        }
    }
}

#[cfg(test)]
mod tests {
    use r2p2::Instant;

    use super::*;
    use history::History;
    use history::linearizability::check;

    fn is_linearizable(operations: &[(u64, u64, RegisterOp, u64)]) -> bool {
        let mut history = History::new();
        for (call, ret, op, reply) in operations {
            let ticket = history.call(1, Instant::from_nanos(*call), *op);
            history.ret(ticket, Instant::from_nanos(*ret), *reply);
        }
        check::<RegisterModel>(&history, 10_000)
            .verdict
            .is_linearizable()
    }

    #[test]
    fn linearizable_histories_are_accepted_and_others_rejected() {
        use RegisterOp::{Add, Cas, Get, Set};
        assert!(is_linearizable(&[
            (1, 2, Set(5), 0),
            (3, 4, Add(2), 7),
            (5, 6, Cas(7, 9), 7),
            (7, 8, Get, 9)
        ]));
        assert!(
            is_linearizable(&[(1, 9, Set(5), 0), (2, 3, Get, 5), (4, 8, Get, 5)]),
            "concurrent"
        );
        assert!(
            !is_linearizable(&[(1, 2, Set(5), 0), (3, 4, Get, 0)]),
            "stale"
        );
        assert!(
            !is_linearizable(&[(1, 2, Add(1), 1), (3, 4, Add(1), 1)]),
            "lost"
        );
        assert!(
            !is_linearizable(&[(1, 2, Add(1), 1), (3, 4, Add(1), 3)]),
            "doubled"
        );
        assert!(
            !is_linearizable(&[(1, 2, Set(5), 0), (3, 4, Cas(4, 9), 5), (5, 6, Get, 9)]),
            "a failed cas takes no effect"
        );
    }
}
