//! Fills in the reads missing from an order of writes.

use std::collections::BTreeSet;

use r2p2::Instant;

use super::Model;
use crate::Operation;

/// Inserts each omitted operation at the first point where its timing fits, its reply is correct
/// and it changes nothing.
///
/// The earliest such point is never worse than a later one, so no backtracking is needed. The
/// caller must still verify the result.
pub(super) fn complete<M: Model>(
    operations: &[&Operation<M::Op, M::Ret>],
    order: &[usize],
) -> Vec<usize> {
    let listed: BTreeSet<usize> = order.iter().copied().collect();
    let mut omitted: Vec<usize> = (0..operations.len())
        .filter(|index| operations[*index].ret.is_some() && !listed.contains(index))
        .collect();
    // An operation only ever waits for one invoked earlier, so one pass at each point is enough.
    omitted.sort_by_key(|&index| operations[index].call);

    // Return times of the unplaced operations. Nothing invoked after the earliest may go next.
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

        let Operation { input, output, .. } = operations[index];
        if !M::step_in_place(&mut state, input, output.as_ref()) {
            break;
        }
    }

    completed.extend(remaining);
    completed
}
