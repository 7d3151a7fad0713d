//! Finds contradictions that need no search: a reply from a state that no operation can have caused
//! yet, or from a state that was already gone.
//!
//! After Gibbons & Korach ("Testing shared memories", 1997): if only one operation leads to a
//! state, the system is in that state during one uninterrupted interval. The operation that led to
//! the state, and all operations that needed it, took effect in that interval. So the system was in
//! that state, and in no other, from the first return of one of them to the last invocation of one
//! of them. That interval is the state's zone.

use super::Model;
use super::sequence::{NONE, Sequence};

/// An interval in which the system must have been in one state: from the event `from` to the event
/// `to`.
struct Zone {
    from: u32,
    to: u32,
    state: u32,
    /// The operation that returned at `from`, or `NONE` for the initial state.
    first: u32,
    /// The operation that was invoked at `to`.
    last: u32,
}

/// Operations that no order can contain together.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct Contradiction {
    /// Index of the operation to report as unexplained.
    pub(super) at: u32,
    /// Indices of the operations that contradict operation `at`.
    pub(super) because: Vec<u32>,
}

impl Zone {
    /// Builds the report that the operations `others` contradict the first and last operation of
    /// this zone.
    fn contradicts(&self, others: impl IntoIterator<Item = u32>) -> Contradiction {
        let mut because: Vec<_> = others.into_iter().chain([self.first]).collect();
        because.retain(|&index| index != NONE && index != self.last);
        because.sort_unstable();
        because.dedup();
        Contradiction {
            at: self.last,
            because,
        }
    }
}

/// Finds operations that contradict each other. `None` does not prove that there are none.
pub(super) fn contradiction<M: Model>(sequence: &Sequence<'_, M>) -> Option<Contradiction> {
    let initial = sequence.needed.get(&M::init()).copied();
    let mut is_predictable = vec![true; sequence.needs.len()];
    for (state, &number) in sequence.needed_states() {
        is_predictable[number as usize] = !sequence
            .wild
            .iter()
            .any(|&(_, is_possible)| is_possible(state));
    }
    let mut zones = Vec::new();
    for (number, need) in (0_u32..).zip(&sequence.needs) {
        let is_once = need.left_count + usize::from(initial == Some(number)) <= 1;
        if is_predictable[number as usize] && is_once {
            // An empty zone, which ends before it begins, until an operation extends it.
            let from = if initial == Some(number) { 0 } else { NONE };
            zones.push(Zone {
                from,
                to: 0,
                state: number,
                first: NONE,
                last: NONE,
            });
        } else {
            zones.push(Zone {
                from: NONE,
                to: 0,
                state: NONE,
                first: NONE,
                last: NONE,
            });
        }
    }
    for (index, item) in (0_u32..).zip(&sequence.items) {
        if item.needs != NONE && is_predictable[item.needs as usize] {
            let is_possible = initial == Some(item.needs)
                || sequence.needs[item.needs as usize].first_left < item.end;
            if !is_possible {
                return Some(Contradiction {
                    at: index,
                    because: Vec::new(),
                });
            }
        }
        for number in [item.needs, item.leaves] {
            if number != NONE {
                let zone = &mut zones[number as usize];
                if item.end < zone.from {
                    (zone.from, zone.first) = (item.end, index);
                }
                if item.call >= zone.to {
                    (zone.to, zone.last) = (item.call, index);
                }
            }
        }
    }
    zones.retain(|zone| zone.state != NONE && zone.from < zone.to);
    zones.sort_unstable_by_key(|zone| zone.from);

    // Two zones overlap: the system would have been in two states at once.
    if let Some(both) = zones.windows(2).find(|both| both[1].from < both[0].to) {
        return Some(both[0].contradicts([both[1].first, both[1].last]));
    }
    // An operation lies within a zone but is impossible in the zone's state.
    for (index, item) in (0_u32..)
        .zip(&sequence.items)
        .filter(|(_, item)| item.end != NONE)
    {
        let after = zones.partition_point(|zone| zone.from <= item.call);
        let Some(zone) = after.checked_sub(1).map(|at| &zones[at]) else {
            continue;
        };
        let needs_other = item.needs != NONE && item.needs != zone.state;
        let leaves_other = item.overwrites && item.leaves != zone.state;
        if item.end < zone.to && (needs_other || leaves_other) {
            return Some(zone.contradicts([index]));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::super::tests::{Register, RegisterOperation, read, unknown_write, write};
    use super::*;

    fn culprit(operations: &[RegisterOperation]) -> Option<u32> {
        found(operations).map(|contradiction| contradiction.at)
    }

    fn found(operations: &[RegisterOperation]) -> Option<Contradiction> {
        contradiction(&Sequence::<Register>::new(
            &operations.iter().collect::<Vec<_>>(),
        ))
    }

    #[test]
    fn a_linearizable_history_has_no_contradiction() {
        assert_eq!(
            culprit(&[
                read(0, 0, 1),
                write(1, 0, 5),
                read(1, 6, 7),
                write(2, 6, 9),
                read(2, 10, 11)
            ]),
            None
        );
    }

    #[test]
    fn a_read_of_a_value_that_is_not_written_yet_is_found() {
        assert_eq!(culprit(&[write(1, 0, 1), read(7, 2, 3)]), Some(1));
        assert_eq!(culprit(&[read(1, 0, 1), write(1, 2, 3)]), Some(0));
        assert_eq!(culprit(&[read(1, 0, 1), unknown_write(1, 2)]), Some(0));
        assert_eq!(culprit(&[read(1, 0, 2), write(1, 2, 3)]), None);
    }

    #[test]
    fn a_read_of_a_value_after_a_read_of_its_successor_is_found() {
        assert_eq!(
            culprit(&[
                write(1, 0, 1),
                write(2, 0, 9),
                read(2, 2, 3),
                read(1, 4, 5),
                read(2, 6, 7)
            ]),
            Some(3)
        );
        assert_eq!(culprit(&[write(1, 0, 1), read(0, 4, 5)]), Some(1));
    }

    #[test]
    fn a_read_of_an_overwritten_value_is_found() {
        let operations = [write(1, 0, 1), write(2, 2, 3), read(1, 4, 5)];
        assert_eq!(
            found(&operations),
            Some(Contradiction {
                at: 2,
                because: vec![0, 1]
            })
        );
        assert_eq!(
            culprit(&[
                unknown_write(1, 0),
                read(1, 0, 1),
                write(2, 2, 3),
                read(1, 4, 5)
            ]),
            Some(3)
        );
        // The unknown write may have restored the value.
        assert_eq!(
            culprit(&[
                write(1, 0, 1),
                write(2, 2, 3),
                read(1, 4, 5),
                unknown_write(1, 0)
            ]),
            None
        );
    }
}
