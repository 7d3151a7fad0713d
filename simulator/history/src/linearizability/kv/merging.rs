use std::collections::BTreeSet;

use crate::Operation;
use crate::linearizability::sequence::Edge;

pub(super) struct Access {
    pub(super) index: usize,
    pub(super) is_read: bool,
}

/// Returns `None` if the orders contradict each other or the recorded times.
pub(super) fn merge<Op, Ret>(
    operations: &[&Operation<Op, Ret>],
    orders: &[Vec<Access>],
) -> Option<Vec<usize>> {
    let predecessors = predecessors(operations.len(), orders);

    let mut events = Vec::with_capacity(2 * operations.len());
    for (index, operation) in operations.iter().enumerate() {
        events.push((operation.call, Edge::Call, index));
        if let Some(ret) = operation.ret {
            events.push((ret, Edge::Return, index));
        }
    }
    events.sort_unstable();

    // Place each operation when it returns, after a depth-first walk of its predecessors.
    let mut statuses = vec![Status::NotInvoked; operations.len()];
    let mut merged = Vec::with_capacity(operations.len());
    for (_, edge, index) in events {
        if edge == Edge::Call {
            statuses[index] = Status::InFlight;
            continue;
        }

        let mut stack = vec![index];
        while let Some(&current) = stack.last() {
            match statuses[current] {
                Status::NotInvoked => return None,
                Status::Placed => _ = stack.pop(),
                Status::InFlight => {
                    statuses[current] = Status::AwaitingPredecessors;
                    for &predecessor in &predecessors[current] {
                        match statuses[predecessor] {
                            Status::Placed => {}
                            Status::InFlight => stack.push(predecessor),
                            // The predecessor starts too late, or is part of a cycle.
                            Status::NotInvoked | Status::AwaitingPredecessors => return None,
                        }
                    }
                }
                Status::AwaitingPredecessors => {
                    statuses[current] = Status::Placed;
                    merged.push(current);
                    stack.pop();
                }
            }
        }
    }
    Some(merged)
}

/// Returns the operations that must precede each one: for a read, the write it saw, and for a
/// write, everything since the previous write.
fn predecessors(len: usize, orders: &[Vec<Access>]) -> Vec<BTreeSet<usize>> {
    let mut predecessors = vec![BTreeSet::new(); len];
    for order in orders {
        let mut last_write = None;
        let mut reads = Vec::new();
        for &Access { index, is_read } in order {
            predecessors[index].extend(last_write);
            if is_read {
                reads.push(index);
            } else {
                predecessors[index].extend(reads.drain(..));
                last_write = Some(index);
            }
        }
    }
    predecessors
}

#[derive(Clone, Copy)]
enum Status {
    NotInvoked,
    InFlight,
    AwaitingPredecessors,
    Placed,
}
