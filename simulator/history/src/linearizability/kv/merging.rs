//! Merges the orders of single keys into one order for the whole map.

use std::collections::BTreeSet;

use crate::Operation;

/// Merges the orders of all keys into one order of the whole history. Each pair in `orders` is an
/// index into `operations`, and whether that operation only reads the key. Returns `None` if the
/// orders contradict each other or the recorded times.
pub(super) fn merge<Op, Ret>(
    operations: &[&Operation<Op, Ret>],
    orders: &[Vec<(usize, bool)>],
) -> Option<Vec<usize>> {
    // Operations that must come before each operation: for a read the write that it saw, for a
    // write everything before it.
    let mut after: Vec<BTreeSet<usize>> = vec![BTreeSet::new(); operations.len()];
    for order in orders {
        let mut last_write = None;
        let mut reads = Vec::new();
        for &(index, observes) in order {
            after[index].extend(last_write);
            if observes {
                reads.push(index);
            } else {
                after[index].extend(reads.drain(..));
                last_write = Some(index);
            }
        }
    }

    let mut events = Vec::with_capacity(2 * operations.len());
    for (index, operation) in operations.iter().enumerate() {
        events.push((operation.call, false, index));
        events.extend(operation.ret.map(|ret| (ret, true, index)));
    }
    events.sort_unstable();

    // Each operation gets its place when it returns, after everything that must come before it.
    let mut places = vec![Place::NotInvoked; operations.len()];
    let mut merged = Vec::with_capacity(operations.len());
    for (_, returns, index) in events {
        if !returns {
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
                    for &before in &after[index] {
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

#[derive(Clone, Copy)]
enum Place {
    NotInvoked,
    InFlight,
    /// The operation waits for other operations that must precede it in the merged order.
    Awaited,
    Placed,
}
