//! Clusters that share addresses, and nodes whose configurations differ.
//!
//! See docs/internals/protocol/clusters.md#cluster-id.

use std::time::Duration;

use hovercraft_core::log::entry::EntryKind;
use hovercraft_core::message::{Envelope, Message, Refusal, Refused};
use hovercraft_core::node::CommandError;
use hovercraft_core::session::SessionLimits;
use hovercraft_core::{ClusterId, GroupId};
use lab::Scenario;
use r2p2::wire::{HEADER_LEN, Header, Packet};
use simulator::registers::Request::Add;
use simulator::world::peer_address;

const OTHER: ClusterId = ClusterId(9 << 32 | 9);

/// A node restored from a backup runs at its old address. It belongs to a different cluster, so its
/// refusals must be ignored, while a refusal from the same cluster still stops a node.
#[test]
fn a_refusal_of_another_cluster_stops_no_node() {
    let mut s = Scenario::cluster(3).registers();
    let [leader, other, _] = s.cast();
    let ours = envelope(&mut s, "append", leader);
    let theirs = envelope(&mut s, "append_ack", other);
    assert!(ours.cluster.is_complete() && ours.cluster == theirs.cluster);

    let refused = Message::Refused(Refused {
        reason: Refusal::OtherProcess,
        boot_id: ours.boot_id,
        process: ours.process,
        stored: 0,
    });
    send(
        &mut s,
        other,
        leader,
        &Envelope {
            cluster: OTHER,
            term: 0,
            ..theirs
        },
        &refused,
    );
    assert_eq!(s.counters(leader).peer_messages_ignored_other_cluster, 1);
    assert_eq!(s.get(1), 2);

    send(
        &mut s,
        other,
        leader,
        &Envelope { term: 0, ..theirs },
        &refused,
    );
    assert!(s.host(leader).stopped().is_some());
}

/// A client first asks for the cluster id, and then includes it in every request.
#[test]
fn a_client_learns_the_cluster_before_it_sends_to_all_nodes() {
    let mut s = Scenario::cluster(3)
        .with(|config| {
            config.client.needs_cluster = true;
            config.node.sessionless_clients = false;
        })
        .registers();
    let (sender, seen) = std::sync::mpsc::channel();
    let requests = s
        .watch("request")
        .which(move |flight| sender.send(flight.packet.to_vec()).is_ok());

    assert_eq!(s.add(1, 1), 1);
    assert_eq!(s.add(1, 1), 2);
    s.stop(&requests);

    let cluster = s.node(1).map(|node| node.cluster().0);
    let mut named = 0;
    for packet in seen.try_iter() {
        let extensions = Header::parse(&Packet::new_checked(&packet[..]).unwrap())
            .unwrap()
            .extensions;
        assert!(
            extensions.admin || extensions.cluster == cluster,
            "{extensions:?}"
        );
        if extensions.cluster.is_some() {
            named += 1;
        }
    }
    assert!(named > 0);
}

/// The session limit comes from the log, not from a node's configuration. See
/// docs/internals/protocol/upgrades.md#settings.
#[test]
fn replicas_with_different_configurations_stay_equal() {
    let mut s = Scenario::cluster(3).clients(3).durable().registers();
    let [_, other, _] = s.cast();
    s.node_mut(other).kill();
    s.host_mut(other).settings_mut().sessions = Some(SessionLimits {
        sessions_max: 1,
        ..SessionLimits::default()
    });
    s.node_mut(other).start();

    for round in 1..=3 {
        for client in 0..3 {
            assert_eq!(s.client(client).value(Add(client as u64, 1)), round);
        }
    }
    s.converge();
}

/// An entry can only be skipped before any node has executed it. See
/// docs/internals/protocol/panics.md#the-verdict.
#[test]
fn an_executed_entry_cannot_be_skipped() {
    let mut s = Scenario::cluster(3).registers();
    assert!(matches!(
        skip_executed_entry(&mut s),
        Err(CommandError::CannotSkip { .. })
    ));
    assert_eq!(s.add(1, 1), 2);
}

/// Asks the leader to skip a write that was already answered.
fn skip_executed_entry(s: &mut Scenario) -> Result<(), CommandError> {
    assert_eq!(s.add(1, 1), 1);
    s.converge();
    s.cluster_mut().command(|node, now| {
        let log = node.consensus().log();
        let is_request = |index: &u64| {
            log.get(*index)
                .is_some_and(|record| record.entry.kind == EntryKind::Request)
        };
        let index = (log.first()..=log.last())
            .find(is_request)
            .expect("the write has an entry");
        node.skip_entry(now, index, 0)
    })
}

/// Captures the envelope of the next `kind` message that `from` sends.
fn envelope(s: &mut Scenario, kind: &'static str, from: u16) -> Envelope {
    let (sender, captured) = std::sync::mpsc::channel();
    let sent = s
        .watch(kind)
        .from(from)
        .which(move |flight| sender.send(flight.packet.to_vec()).is_ok());

    s.add(1, 1);
    s.until("the message is sent", |_| sent.hits() > 0);
    s.stop(&sent);

    let packet = captured.recv().unwrap();
    Message::parse(&packet[HEADER_LEN..].to_vec().into())
        .unwrap()
        .0
}

fn send(s: &mut Scenario, from: u16, to: u16, envelope: &Envelope, message: &Message) {
    assert_eq!(envelope.group, GroupId(1));
    let mut packet = vec![0xcc, 8, 0x71, 0xc0, 0, 1, 0, 1];
    packet.extend_from_slice(&message.emit(envelope));
    s.network_mut()
        .send_raw(peer_address(from), peer_address(to), packet.into());
    s.run_for(Duration::from_micros(100));
}
