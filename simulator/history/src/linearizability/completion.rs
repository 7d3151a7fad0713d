//! Completes an order of the writes with the reads whose position is not known.

use std::collections::BTreeSet;

use r2p2::Instant;

use super::Model;
use crate::Operation;

/// Inserts each executed operation that `order` omits at the first point where the recorded times
/// allow it, its reply is correct, and it changes nothing.
///
/// The first such point is never a worse choice than a later one, so this needs no backtracking.
/// The result is only a claim, which the caller must replay.
pub(super) fn complete<M: Model>(
    operations: &[&Operation<M::Op, M::Ret>],
    order: &[usize],
) -> Vec<usize> {
    let listed: BTreeSet<usize> = order.iter().copied().collect();
    let mut omitted: Vec<usize> = (0..operations.len())
        .filter(|index| operations[*index].ret.is_some() && !listed.contains(index))
        .collect();
    // An operation can only have to wait for one that was invoked earlier, so one pass suffices at
    // each point.
    omitted.sort_by_key(|&index| operations[index].call);

    // The returns of the operations that are not placed yet. No later invocation may come before
    // them.
    let return_of = |index: usize| (operations[index].ret.unwrap_or(Instant::FAR_FUTURE), index);
    let mut deadlines: BTreeSet<_> = (0..operations.len()).map(return_of).collect();

    let mut completed = Vec::with_capacity(order.len() + omitted.len());
    let mut state = M::init();
    let mut remaining = order.iter();
    loop {
        omitted.retain(|&index| {
            let Operation {
                call,
                input,
                output,
                ..
            } = operations[index];
            let is_next = deadlines.first().is_none_or(|(ret, _)| call <= ret)
                && M::step(&state, input, output.as_ref()).is_some_and(|after| after == state);
            if is_next {
                completed.push(index);
                deadlines.remove(&return_of(index));
            }
            !is_next
        });
        if omitted.is_empty() {
            break;
        }

        let Some(&index) = remaining.next() else {
            break;
        };
        completed.push(index);
        deadlines.remove(&return_of(index));
        if !M::step_in_place(
            &mut state,
            &operations[index].input,
            operations[index].output.as_ref(),
        ) {
            break;
        }
    }
    completed.extend(remaining);
    completed
}
