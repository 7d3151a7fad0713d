//! A single follower that receives Appends directly from the test.

use hovercraft_core::config::Mode;
use hovercraft_core::log::entry::{Entry, EntryKind};
use hovercraft_core::message::{Append, AppendEntries, AppendEntry, Envelope, Message};
use hovercraft_core::{
    Destination, GroupId, Incarnation, MemberId, Membership, Node, NodeConfig, NodeId, Output,
    StateMachine,
};
use r2p2::message::write_packets;
use r2p2::wire::{Extensions, MessageType, Policy};
use r2p2::{Instant, MessageHead};
use simulator::Registers;
use simulator::world::{addresses, aggregator_address, peer_address};

/// Configuration of node 1 in a group of three.
fn first_of_three() -> NodeConfig {
    let voter = |id: u16| MemberId::new(NodeId(id), Incarnation(1));
    NodeConfig::new(
        voter(1),
        Membership::from_voters((1..=3).map(|id| (voter(id), addresses(id)))),
    )
}

/// A follower whose service is slower than the group must not accumulate unbounded entries and
/// work. See docs/internals/protocol/invariants.md#everything-is-bounded.
#[test]
fn a_follower_with_a_slow_service_stops_accepting_entries() {
    let mut config = first_of_three();
    config.limits.retention.entries_max = 100;
    config.limits.window_entries_max = 64;
    let mut node = Node::new(Instant::ZERO, config, Registers::classify_in);

    let mut work = 0;
    let mut rid = 0;
    let mut prev = 0;
    for round in 0..2000 {
        let now = Instant::from_nanos(round * 100_000);
        let entries: Vec<AppendEntry> = (0..16)
            .map(|_| {
                let entry = if prev == 0 {
                    Entry::term_start()
                } else {
                    Entry {
                        kind: EntryKind::Request,
                        ..Entry::term_start()
                    }
                };
                AppendEntry { entry, body: None }
            })
            .collect();
        let count = entries.len() as u64;
        let append = Append {
            prev,
            prev_term: u64::from(prev > 0),
            commit: prev,
            persisted: prev + count,
            arm: 0,
            entries_term: 1,
            entries: AppendEntries(entries),
            skips: Vec::new(),
        };
        prev += count;
        rid += 1;
        receive_append(&mut node, now, rid, append);

        loop {
            match node.poll_output(now) {
                Output::Timeout(..) => break,
                Output::Apply(_) => work += 1,
                _ => {}
            }
        }
    }

    let len = node.consensus().log().len();
    assert!(
        len < 10_000 && work < 10_000,
        "nothing was applied, but {len} entries are in the log and {work} batches of work were \
         handed out"
    );
}

/// Delivers an Append from node 2, the leader of term 1.
fn receive_append(node: &mut Node, now: Instant, rid: u16, append: Append) {
    let from = MemberId::new(NodeId(2), Incarnation(1));
    let envelope = Envelope::new(GroupId(1), from, 1, 1);
    let head = MessageHead {
        kind: MessageType::RaftMessage,
        policy: Policy::Fixed,
        rid,
        extensions: Extensions::default(),
    };
    write_packets(
        &head,
        &Message::Append(append).emit(&envelope),
        1472,
        &mut |packet| {
            node.handle_peer_packet(now, now, peer_address(2), &packet);
        },
    )
    .unwrap();
}

/// The newer entries were sent without an arm id, so the aggregator doesn't know them and would
/// drop their acknowledgements.
#[test]
fn a_late_copy_with_an_arm_id_does_not_change_where_acknowledgements_go() {
    let mut config = first_of_three();
    config.mode = Mode::HovercraftPlusPlus;
    config.aggregator = Some(aggregator_address());
    let mut node = Node::new(Instant::ZERO, config, Registers::classify_in);

    let append = |prev: u64, arm: u64| {
        let kind = if prev == 0 {
            EntryKind::TermStart
        } else {
            EntryKind::Request
        };
        let entry = Entry {
            kind,
            ..Entry::term_start()
        };
        Append {
            prev,
            prev_term: u64::from(prev > 0),
            commit: prev,
            persisted: prev + 1,
            arm,
            entries_term: 1,
            entries: AppendEntries(vec![AppendEntry { entry, body: None }]),
            skips: Vec::new(),
        }
    };

    for (rid, append) in (1..).zip([append(0, 7), append(1, 0), append(0, 7)]) {
        receive_append(&mut node, Instant::ZERO, rid, append);
    }

    let mut receivers = Vec::new();
    loop {
        match node.poll_output(Instant::ZERO) {
            Output::Timeout(..) => break,
            Output::Peers { to, .. } => receivers.push(to),
            _ => {}
        }
    }
    assert_eq!(
        receivers,
        [Destination::Peer {
            node: NodeId(2),
            at: peer_address(2)
        }]
    );
}
