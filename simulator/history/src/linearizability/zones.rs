//! Finds contradictions in a history without searching for an order. A reply is contradictory if it
//! needs a state that couldn't exist yet, or that was already gone.
//!
//! The method follows Gibbons & Korach ("Testing shared memories", 1997). If only one operation
//! produces a state, the state lasts for one unbroken interval. The producer and all operations
//! that need the state take effect within that interval. The system must therefore be in the state
//! from the time the first of these operations returns until the last of them is invoked. This
//! period is called the state's *zone*.

use super::Model;
use super::sequence::{NONE, Sequence};

/// The events `from..to`, during which the system must have been in one state.
struct Zone {
    from: u32,
    to: u32,
    state_id: u32,
    /// The operation that returned at `from`, or `NONE` for the initial state.
    first_returned: u32,
    /// The operation that was invoked at `to`.
    last_invoked: u32,
}

#[derive(PartialEq, Eq, Debug)]
pub(super) struct Contradiction {
    pub(super) culprit: u32,
    pub(super) conflicts: Vec<u32>,
}

impl Zone {
    fn conflict_with(&self, others: impl IntoIterator<Item = u32>) -> Contradiction {
        let mut conflicts: Vec<_> = others.into_iter().chain([self.first_returned]).collect();
        conflicts.retain(|&index| index != NONE && index != self.last_invoked);
        conflicts.sort_unstable();
        conflicts.dedup();
        Contradiction {
            culprit: self.last_invoked,
            conflicts,
        }
    }
}

/// Looks for a direct contradiction. Finding none doesn't prove that the history is linearizable.
pub(super) fn find_contradiction<M: Model>(sequence: &Sequence<'_, M>) -> Option<Contradiction> {
    let initial_state = sequence.state_ids.get(&M::init()).copied();

    // A state that a wildcard might produce can appear at any time, so it proves nothing.
    let mut is_predictable = vec![true; sequence.needs.len()];
    for (state, &state_id) in sequence.needed_states() {
        is_predictable[state_id as usize] = !sequence
            .wildcards
            .iter()
            .any(|wildcard| (wildcard.can_produce)(state));
    }

    // Look for an operation that needs a state before anything could have produced it.
    for (index, item) in (0_u32..).zip(&sequence.items) {
        if item.needed_state == NONE || !is_predictable[item.needed_state as usize] {
            continue;
        }
        let is_produced_in_time = initial_state == Some(item.needed_state)
            || sequence.needs[item.needed_state as usize].first_produced < item.return_event;
        if !is_produced_in_time {
            return Some(Contradiction {
                culprit: index,
                conflicts: Vec::new(),
            });
        }
    }

    // If two zones overlap, the system would have been in two states at once.
    let zones = find_zones(sequence, initial_state, &is_predictable);
    if let Some([earlier, later]) = zones.windows(2).find(|pair| pair[1].from < pair[0].to) {
        return Some(earlier.conflict_with([later.first_returned, later.last_invoked]));
    }

    find_conflict_within_zone(sequence, &zones)
}

/// Finds an operation that lies entirely within a zone, but needs or writes a different state.
fn find_conflict_within_zone<M: Model>(
    sequence: &Sequence<'_, M>,
    zones: &[Zone],
) -> Option<Contradiction> {
    for (index, item) in (0_u32..).zip(&sequence.items) {
        if item.return_event == NONE {
            continue;
        }
        let zones_started = zones.partition_point(|zone| zone.from <= item.call_event);
        let Some(zone) = zones[..zones_started].last() else {
            continue;
        };

        let needs_other_state = item.needed_state != NONE && item.needed_state != zone.state_id;
        let writes_other_state = item.is_blind_write && item.produced_state != zone.state_id;
        if item.return_event < zone.to && (needs_other_state || writes_other_state) {
            return Some(zone.conflict_with([index]));
        }
    }
    None
}

/// Returns the non-empty zones, sorted by their start.
fn find_zones<M: Model>(
    sequence: &Sequence<'_, M>,
    initial_state: Option<u32>,
    is_predictable: &[bool],
) -> Vec<Zone> {
    // Zones start out empty, with `from` not before `to`, until operations extend them.
    let mut zones = Vec::new();
    for (state_id, need) in (0_u32..).zip(&sequence.needs) {
        let is_initial = initial_state == Some(state_id);
        let occurs_once = need.producer_count + usize::from(is_initial) <= 1;
        let mut zone = Zone {
            from: NONE,
            to: 0,
            state_id: NONE,
            first_returned: NONE,
            last_invoked: NONE,
        };
        if is_predictable[state_id as usize] && occurs_once {
            zone.state_id = state_id;
            if is_initial {
                zone.from = 0;
            }
        }
        zones.push(zone);
    }

    for (index, item) in (0_u32..).zip(&sequence.items) {
        for state_id in [item.needed_state, item.produced_state] {
            if state_id == NONE {
                continue;
            }
            let zone = &mut zones[state_id as usize];
            if item.return_event < zone.from {
                zone.from = item.return_event;
                zone.first_returned = index;
            }
            if item.call_event >= zone.to {
                zone.to = item.call_event;
                zone.last_invoked = index;
            }
        }
    }

    zones.retain(|zone| zone.state_id != NONE && zone.from < zone.to);
    zones.sort_unstable_by_key(|zone| zone.from);
    zones
}

#[cfg(test)]
mod tests {
    use super::super::tests::{Register, RegisterOperation, read, unknown_write, write};
    use super::*;

    fn culprit(operations: &[RegisterOperation]) -> Option<u32> {
        found(operations).map(|contradiction| contradiction.culprit)
    }

    fn found(operations: &[RegisterOperation]) -> Option<Contradiction> {
        find_contradiction(&Sequence::<Register>::new(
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
                culprit: 2,
                conflicts: vec![0, 1]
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
