//! Verifies a linearization, independently of the search that found it.

use r2p2::Instant;

use super::Model;
use crate::Operation;

#[derive(PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum InvalidOrder {
    #[error("the order executes {op} twice")]
    Repeated { op: String },
    #[error("the order executes {op} after it returned")]
    TooLate { op: String },
    #[error("at its position in the order, {op} cannot reply {ret}")]
    WrongReply { op: String, ret: String },
    #[error("the order omits {op}")]
    Missing { op: String },
}

/// Checks that `order` includes every executed operation exactly once and every unknown one at most
/// once, respects the recorded times, and produces the recorded replies.
pub(super) fn replay<M: Model>(
    operations: &[&Operation<M::Op, M::Ret>],
    order: &[usize],
) -> Result<(), InvalidOrder> {
    let describe = |index: usize| format!("{:?}", operations[index].input);
    let mut placed = vec![false; operations.len()];
    let mut state = M::init();
    let mut latest_call = Instant::ZERO;

    for &index in order {
        let operation = operations[index];
        if placed[index] {
            let op = describe(index);
            return Err(InvalidOrder::Repeated { op });
        }
        placed[index] = true;

        // Everything ordered before this operation must have been invoked before it returned.
        latest_call = latest_call.max(operation.call);
        if operation.ret.is_some_and(|ret| ret < latest_call) {
            let op = describe(index);
            return Err(InvalidOrder::TooLate { op });
        }

        if !M::step_in_place(&mut state, &operation.input, operation.output.as_ref()) {
            let op = describe(index);
            let ret = format!("{:?}", operation.output);
            return Err(InvalidOrder::WrongReply { op, ret });
        }
    }

    for (index, operation) in operations.iter().enumerate() {
        if operation.ret.is_some() && !placed[index] {
            let op = describe(index);
            return Err(InvalidOrder::Missing { op });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::tests::{Register, read, unknown_write, write};
    use super::*;

    fn replay_all(
        operations: &[Operation<Option<u32>, u32>],
        order: &[usize],
    ) -> Result<(), InvalidOrder> {
        replay::<Register>(&operations.iter().collect::<Vec<_>>(), order)
    }

    #[test]
    fn accepts_a_proof() {
        let operations = [
            write(1, 0, 10),
            read(1, 5, 20),
            unknown_write(2, 6),
            unknown_write(3, 7),
            read(3, 21, 30),
        ];
        assert_eq!(replay_all(&operations, &[0, 1, 3, 4]), Ok(()));
    }

    #[test]
    fn the_error_says_why_an_order_is_not_a_proof() {
        let operations = [write(1, 0, 10), read(1, 11, 20)];
        let error = |order: &[usize]| replay_all(&operations, order).unwrap_err().to_string();
        assert!(error(&[0]).contains("omits"));
        assert!(error(&[0, 1, 1]).contains("twice"));
        assert!(error(&[1, 0]).contains("cannot reply"));

        let operations = [write(1, 0, 10), write(2, 11, 20)];
        let error = replay_all(&operations, &[1, 0]).unwrap_err();
        assert!(error.to_string().contains("after it returned"));
    }
}
