//! Whatever it receives, the aggregator only announces indexes that a majority of voters has
//! acknowledged.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::tests::{Harness, address, datagram, envelope, member};
use super::*;

#[derive(Clone, Debug)]
enum Event {
    Append {
        last: u64,
        persisted: u64,
    },
    Ack {
        node: u16,
        matched: u64,
        applied: u64,
    },
    /// See [`send_invalid_ack`].
    Wrong {
        node: u16,
        what: u8,
    },
    Garbage(Vec<u8>),
    Wait(u64),
}

fn any_event() -> impl Strategy<Value = Event> {
    prop_oneof![
        4 => (11..30u64, 0..30u64)
            .prop_map(|(last, persisted)| Event::Append { last, persisted: persisted.min(last) }),
        6 => (2..=5u16, 0..30u64, 0..30u64)
            .prop_map(|(node, matched, applied)| Event::Ack { node, matched, applied }),
        4 => (2..=7u16, 0..7u8).prop_map(|(node, what)| Event::Wrong { node, what }),
        1 => prop::collection::vec(any::<u8>(), 0..80).prop_map(Event::Garbage),
        2 => (1..2_000u64).prop_map(Event::Wait),
    ]
}

proptest! {
    #[test]
    fn announces_only_what_a_majority_has_acknowledged(
        events in prop::collection::vec(any_event(), 0..60),
    ) {
        let mut harness = Harness::armed(5);
        // The model: what each member has validly acknowledged, and where the leader's log ends.
        let mut acknowledged: BTreeMap<u16, u64> = (1..=5).map(|node| (node, 0)).collect();
        let mut last = 0;
        let mut commit = 0;

        for event in events {
            match event {
                Event::Append { last: end, persisted } => {
                    harness.append(end, persisted);
                    last = last.max(end);
                    acknowledged.entry(1).and_modify(|had| *had = persisted.max(*had));
                }
                Event::Ack { node, matched, applied } => {
                    harness.ack(node, matched, applied);
                    acknowledged.entry(node).and_modify(|had| *had = matched.max(*had));
                }
                Event::Wrong { node, what } => send_invalid_ack(&mut harness, node, what),
                Event::Garbage(bytes) => {
                    harness.core.handle_packet(harness.now, address(2), &bytes);
                }
                Event::Wait(micros) => harness.advance(micros),
            }

            while let Some(announced) = harness.next_commit() {
                let mut have: Vec<u64> = acknowledged.values().copied().collect();
                have.sort_unstable();
                prop_assert!(announced.commit >= commit, "the commit index never decreases");
                prop_assert!(
                    announced.commit <= have[2],
                    "three of five members must have acknowledged it: {:?}",
                    have
                );
                prop_assert!(
                    announced.commit == 0 || announced.commit >= 11,
                    "no index before the term"
                );
                prop_assert!(announced.commit <= last, "no index beyond the leader's log");
                for figures in &announced.members {
                    prop_assert!(figures.matched <= acknowledged[&figures.id.node().0]);
                }
                commit = announced.commit;
            }
        }
    }

    #[test]
    fn sends_nothing_without_an_arming(events in prop::collection::vec(any_event(), 0..40)) {
        let mut harness = Harness::new(5);
        harness.arm = 77;
        for event in events {
            match event {
                Event::Append { last, persisted } => harness.append(last, persisted),
                Event::Ack { node, matched, applied } => harness.ack(node, matched, applied),
                Event::Wrong { node, what } => send_invalid_ack(&mut harness, node, what),
                Event::Garbage(bytes) => {
                    harness.core.handle_packet(harness.now, address(2), &bytes);
                }
                Event::Wait(micros) => harness.advance(micros),
            }
            prop_assert_eq!(harness.next_commit(), None);
        }
        let output = harness.core.poll_output(harness.now);
        prop_assert_eq!(output, Output::Timeout(Instant::FAR_FUTURE));
    }
}

/// Acknowledges index 30, which no Append reaches. `what` selects a field to corrupt as well.
fn send_invalid_ack(harness: &mut Harness, node: u16, what: u8) {
    let mut from = address(node);
    let mut head = envelope(node);
    let mut ack = AppendAck {
        matched: 30,
        arm: harness.arm,
        epoch: 2,
        ..AppendAck::default()
    };

    match what {
        0 => ack.arm ^= 1,
        1 => ack.epoch += 1,
        2 => head.term += 1,
        3 => head.boot_id += 1,
        4 => from = address(node + 1),
        5 => head.from = member(node + 100),
        _ => {}
    }

    let packet = datagram(&head, kind::APPEND_ACK, |to| ack.emit(to));
    harness.core.handle_packet(harness.now, from, &packet);
}
