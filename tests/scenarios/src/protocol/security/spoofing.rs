//! Messages that are malformed, corrupted in transit, or have a forged sender.
//!
//! See docs/internals/protocol/invariants.md#no-panics-on-network-input.

use bytes::Bytes;
use hovercraft_core::message::{AppendAck, Envelope, Message};
use hovercraft_core::{GroupId, Incarnation, MemberId, NodeId};
use lab::Scenario;
use r2p2::Address;
use simulator::registers::Request::Add;
use simulator::world::peer_address;

use crate::common::{MS, US};

/// Two processes have the same node id. The second one's messages are refused, and it's told so.
/// See docs/internals/protocol/restart.md.
#[test]
fn a_second_process_with_a_known_node_id_is_refused() {
    let mut s = Scenario::cluster(3).registers();
    let [leader, twin, _] = s.cast();

    // Only the second process acknowledges the new entry, which must not commit it.
    s.lose("append");
    s.client(0).begin(Add(1, 1));
    s.run_for(MS);
    let last = s.last(leader);
    let commit = s.commit(leader);
    assert!(commit < last);
    let ack = AppendAck {
        matched: last,
        applied: commit,
        commit,
        ..AppendAck::default()
    };
    acknowledge(&mut s, leader, peer_address(twin), twin, 0xbad, ack);
    assert_eq!(s.counters(leader).peer_messages_ignored_other_process, 1);
    assert_eq!(s.commit(leader), commit);

    s.network_mut().heal();
    assert_eq!(s.client(0).values(1), [1]);
    // The refusal is addressed to a specific boot id, so the legitimate process keeps running.
    s.run_for(50 * MS);
    assert_eq!(s.host(twin).stopped(), None);
    s.converge();
}

/// An acknowledgement beyond the leader's log would commit entries that no node has. One from an
/// unknown address or node id must be ignored too.
#[test]
fn spoofed_acknowledgements_are_counted_and_commit_nothing() {
    let mut s = Scenario::cluster(3).registers();
    let [leader, other, _] = s.cast();
    s.run_for(10 * MS);
    let commit = s.commit(leader);

    let inflated = AppendAck {
        matched: 1 << 40,
        applied: 1 << 40,
        ..AppendAck::default()
    };
    acknowledge(
        &mut s,
        leader,
        "10.9.9.9:777".parse().unwrap(),
        other,
        1,
        inflated,
    );
    assert_eq!(s.counters(leader).peer_messages_ignored_unknown_sender, 1);
    acknowledge(&mut s, leader, peer_address(other), 77, 1, inflated);
    assert_eq!(s.counters(leader).peer_messages_ignored_unknown_sender, 2);

    // A real member's acknowledgement, corrupted in transit.
    let (sender, captured) = std::sync::mpsc::channel();
    let acks = s
        .watch("append_ack")
        .from(other)
        .which(move |flight| sender.send(flight.packet.to_vec()).is_ok());
    s.until("the member has acknowledged an Append", |_| acks.hits() > 0);
    s.stop(&acks);

    let mut packet = captured.recv().unwrap();
    let matched = r2p2::wire::HEADER_LEN + hovercraft_core::message::ENVELOPE_LEN + 2;
    packet[matched..matched + 8].copy_from_slice(&(1u64 << 40).to_be_bytes());
    s.network_mut()
        .send_raw(peer_address(other), peer_address(leader), packet.into());
    s.run_for(100 * US);
    assert_eq!(s.counters(leader).acks_ignored_beyond_log, 1);
    assert_eq!(s.commit(leader), commit);
    assert_eq!(s.add(1, 1), 1);
}

/// Even packets from a member's address may be forged or corrupted.
#[test]
fn garbage_from_a_members_address_is_counted_and_harmless() {
    let mut s = Scenario::cluster(3).registers();
    let [leader, other, _] = s.cast();
    let not_r2p2 = [&b""[..], b"x", &[0xcc; 8], &[0; 1400]];
    let version = hovercraft_core::message::VERSION;
    let not_ours = [
        &[0xcc, 8, 0x71, 0xc0, 0, 1, 0, 1][..],
        &[0xcc, 8, 0x71, 0xc0, 0, 1, 0, 1, version, 99, 0, 1],
    ];

    for packet in not_r2p2.into_iter().chain(not_ours) {
        s.network_mut().send_raw(
            peer_address(other),
            peer_address(leader),
            Bytes::copy_from_slice(packet),
        );
    }
    s.run_for(MS);

    let counters = s.counters(leader);
    assert_eq!(counters.peer_packets_malformed, not_r2p2.len() as u64);
    assert_eq!(
        counters.peer_messages_ignored_malformed,
        not_ours.len() as u64
    );
    assert_eq!(s.add(1, 1), 1);
}

/// Sends the leader an acknowledgement for its current term that claims to come from node `id`.
fn acknowledge(
    s: &mut Scenario,
    leader: u16,
    from: Address,
    id: u16,
    boot_id: u64,
    ack: AppendAck,
) {
    let member = MemberId::new(NodeId(id), Incarnation(1));
    let envelope = Envelope::new(GroupId(1), member, boot_id, s.term(leader));
    let mut packet = vec![0xcc, 8, 0x71, 0xc0, 0, 1, 0, 1];
    packet.extend_from_slice(&Message::AppendAck(ack).emit(&envelope));
    s.network_mut()
        .send_raw(from, peer_address(leader), packet.into());
    s.run_for(100 * US);
}
