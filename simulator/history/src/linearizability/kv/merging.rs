//! Merges per-key orders into one order for the whole map.

use std::collections::BTreeSet;

use crate::Operation;
use crate::linearizability::sequence::Edge;

/// An operation in the order of one key.
pub(super) struct Access {
    /// Index into the whole history.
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
    let mut places = vec![Place::NotInvoked; operations.len()];
    let mut merged = Vec::with_capacity(operations.len());
    for (_, edge, index) in events {
        if edge == Edge::Call {
            places[index] = Place::InFlight;
            continue;
        }

        let mut path = vec![index];
        while let Some(&index) = path.last() {
            match places[index] {
                Place::NotInvoked => return None,
                Place::Placed => _ = path.pop(),
                Place::InFlight => {
                    places[index] = Place::Awaited;
                    for &before in &predecessors[index] {
                        match places[before] {
                            Place::Placed => {}
                            Place::InFlight => path.push(before),
                            Place::NotInvoked | Place::Awaited => return None,
                        }
                    }
                }
                Place::Awaited => {
                    places[index] = Place::Placed;
                    merged.push(index);
                    path.pop();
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
enum Place {
    NotInvoked,
    InFlight,
    /// Waiting for its predecessors to be placed.
    Awaited,
    Placed,
}
