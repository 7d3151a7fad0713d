use std::collections::BTreeSet;

use r2p2::Instant;

use super::Model;
use crate::Operation;

/// Completes `order` by inserting each omitted operation at the first point where its timing fits,
/// its reply is correct and it changes nothing.
///
/// The earliest such point is never worse than a later one, so no backtracking is needed. The
/// caller must still verify the result.
pub(super) fn insert_omitted_reads<M: Model>(
    operations: &[&Operation<M::Op, M::Ret>],
    order: &[usize],
) -> Vec<usize> {
    let listed: BTreeSet<usize> = order.iter().copied().collect();
    let mut omitted: Vec<usize> = (0..operations.len())
        .filter(|index| operations[*index].ret.is_some() && !listed.contains(index))
        .collect();
    // An operation can only be held back by one invoked earlier, so in this order one pass per
    // position is enough.
    omitted.sort_by_key(|&index| operations[index].call);

    // The return times of the unplaced operations. An operation can only go next if it was invoked
    // before all of them.
    let deadline_of = |index: usize| (operations[index].ret.unwrap_or(Instant::FAR_FUTURE), index);
    let mut deadlines: BTreeSet<_> = (0..operations.len()).map(deadline_of).collect();

    let mut completed = Vec::with_capacity(order.len() + omitted.len());
    let mut state = M::init();
    let mut remaining = order.iter();
    loop {
        omitted.retain(|&index| {
            let read = operations[index];
            let fits_here = deadlines.first().is_none_or(|(ret, _)| read.call <= *ret)
                && is_no_op::<M>(read, &state);
            if fits_here {
                completed.push(index);
                deadlines.remove(&deadline_of(index));
            }
            !fits_here
        });
        if omitted.is_empty() {
            break;
        }

        let Some(&index) = remaining.next() else {
            break;
        };
        completed.push(index);
        deadlines.remove(&deadline_of(index));

        let Operation { input, output, .. } = operations[index];
        if !M::step_in_place(&mut state, input, output.as_ref()) {
            break;
        }
    }

    completed.extend(remaining);
    completed
}

fn is_no_op<M: Model>(operation: &Operation<M::Op, M::Ret>, state: &M::State) -> bool {
    M::step(state, &operation.input, operation.output.as_ref()).is_some_and(|after| after == *state)
}
