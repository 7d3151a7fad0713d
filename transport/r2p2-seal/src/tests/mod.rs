//! Attacks on the crate's [guarantees](crate).

mod events;
mod feedback;
mod recordings;
mod seals;

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use bytes::Bytes;
use proptest::prelude::*;
use r2p2::Address;
use r2p2::message::MessageHead;
use r2p2::wire::{
    ClientKey, Extensions, Forwarded, HEADER_LEN, Header, MessageType, Packet, Policy, SEAL_LEN,
    Session,
};

use crate::windows::CLIENT_SALTS_MAX;
use crate::{
    Accepted, Aggregation, Batch, Key, KeyName, PacketProtector, ProtectorConfig, Purpose, Secret,
    SocketRole, Source, WallTime,
};

const SECOND: WallTime = 1_000_000;
const START: WallTime = 1_800_000_000 * SECOND;
/// Well after every process has started.
const NOW: WallTime = START + 10 * SECOND;
const CLIENT: Address = Address::v4(Ipv4Addr::new(10, 0, 0, 1), 1000);
const VICTIM: Address = Address::v4(Ipv4Addr::new(10, 0, 0, 66), 1000);
const GATEWAY: Address = Address::v4(Ipv4Addr::new(10, 0, 0, 3), 1000);
const ALL: u8 = ClientKey::WRITE | ClientKey::OPERATE;

/// Index of the socket for requests.
const REQUESTS: usize = 0;
/// Index of the socket for messages of members.
const PEERS: usize = 1;

fn node_address(node: u8, socket: usize) -> Address {
    Address::v4(Ipv4Addr::new(10, 0, 1, node), 7400 + socket as u16)
}

fn secret(label: &str) -> Secret {
    Secret::new([42; 32]).derive(label)
}

fn members() -> Source {
    Source::new(&secret("members"))
}

fn clients() -> Source {
    Source::new(&secret("clients"))
}

fn seed(thread: u64) -> Secret {
    secret("seeds").derive(&thread.to_string())
}

fn node(number: u8, thread: u64, started: WallTime) -> PacketProtector {
    PacketProtector::new(ProtectorConfig {
        sockets: [REQUESTS, PEERS]
            .map(|socket| SocketRole {
                address: node_address(number, socket),
                answers: socket,
            })
            .to_vec(),
        accepted: vec![
            Accepted::Of(Purpose::Members, 1, members()),
            Accepted::Of(Purpose::Request, 1, clients()),
        ],
        messages: Some(members().key(KeyName::shared(Purpose::Members, 1))),
        clients: Some((Purpose::Reply, vec![(1, clients())])),
        addresses: Some(secret("addresses")),
        ..ProtectorConfig::new(seed(thread), started)
    })
}

const fn name(number: u64, rights: u8) -> KeyName {
    KeyName {
        number,
        rights,
        purpose: Purpose::Request,
        epoch: 1,
        expiry: 0,
    }
}

fn client_with(name: KeyName, thread: u64) -> PacketProtector {
    let number = name.number;
    let accepted = |purpose| {
        Accepted::Key(Box::new(
            clients().key(KeyName::to_client(purpose, 1, number)),
        ))
    };
    PacketProtector::new(ProtectorConfig {
        accepted: [Purpose::Reply, Purpose::Refusal].map(accepted).to_vec(),
        requests: Some(clients().key(name)),
        frontend: Some(GATEWAY),
        ..ProtectorConfig::new(seed(thread), START)
    })
}

fn client(number: u64) -> PacketProtector {
    client_with(name(number, ALL), number + 1000)
}

/// A client that already has an address token.
fn settled_client(number: u64, node: &mut PacketProtector) -> PacketProtector {
    let mut client = client(number);
    let opening = request(Some(0), b"");
    let (sealed, _) = carry(&mut client, CLIENT, node, &opening);
    assert!(sealed.is_some(), "a session can be opened without a token");

    let answer = answer(number, b"");
    let sealed = node
        .seal(at(NOW), REQUESTS, CLIENT, &answer, false)
        .expect("the node can answer");
    assert!(
        client
            .open(NOW, 0, node_address(1, REQUESTS), &mut sealed.to_vec())
            .is_some()
    );
    client
}

fn packet(kind: MessageType, extensions: Extensions, body: &[u8]) -> Bytes {
    let head = MessageHead {
        kind,
        policy: Policy::Replicated,
        rid: 7,
        extensions,
    };
    head.packets(body, 1472).unwrap().remove(0)
}

fn request(session: Option<u64>, body: &[u8]) -> Bytes {
    let session = session.map(|client| Session {
        client,
        seq: 5,
        first_unacked: 5,
    });
    packet(
        MessageType::Request,
        Extensions {
            session,
            cluster: Some(9),
            ..Extensions::default()
        },
        body,
    )
}

fn answer(key: u64, body: &[u8]) -> Bytes {
    packet(
        MessageType::Response,
        Extensions {
            key: ClientKey::of_reply(key, 1),
            ..Extensions::default()
        },
        body,
    )
}

fn message(body: &[u8]) -> Bytes {
    packet(MessageType::RaftMessage, Extensions::default(), body)
}

/// Sends a client's packet to a node. Returns it as opened, and as sealed.
fn carry(
    from: &mut PacketProtector,
    address: Address,
    to: &mut PacketProtector,
    packet: &Bytes,
) -> (Option<Bytes>, Bytes) {
    let sealed = from
        .seal(at(NOW), 0, node_address(1, REQUESTS), packet, true)
        .expect("the client has a key");
    let opened = open(to, NOW, REQUESTS, address, &sealed);
    (opened, sealed)
}

fn open(
    protector: &mut PacketProtector,
    now: WallTime,
    socket: usize,
    from: Address,
    sealed: &[u8],
) -> Option<Bytes> {
    let mut bytes = sealed.to_vec();
    let range = protector.open(now, socket, from, &mut bytes)?;
    Some(Bytes::copy_from_slice(&bytes[range]))
}

/// Exchanges control packets until both sides are done. Returns what the node delivers.
fn settle(client: &mut PacketProtector, node: &mut PacketProtector, now: WallTime) -> Vec<Bytes> {
    let mut received = Vec::new();
    let server = node_address(1, REQUESTS);
    for _ in 0..10 {
        received.extend(round_trip(client, (node, server), now));
    }
    received
}

/// The random part is constant, so that it can't mask nonce reuse.
const fn at(now: WallTime) -> Batch {
    Batch { now, random: 0 }
}

fn gateway(started: WallTime) -> PacketProtector {
    let roles = Source::new(&secret("roles"));
    PacketProtector::new(ProtectorConfig {
        sockets: vec![SocketRole {
            address: GATEWAY,
            answers: 0,
        }],
        answers: Some(roles.key(KeyName::shared(Purpose::Roles, 1))),
        accepted: vec![
            Accepted::Unopened(Purpose::Request, 1, clients().gates()),
            Accepted::Of(Purpose::Roles, 1, roles),
        ],
        clients: Some((Purpose::Refusal, vec![(1, clients())])),
        addresses: Some(seed(started + 1)),
        permits_plain: true,
        ..ProtectorConfig::new(seed(started), started)
    })
}

/// One step of [`settle`], with a server at any address.
fn round_trip(
    client: &mut PacketProtector,
    (server, address): (&mut PacketProtector, Address),
    now: WallTime,
) -> Vec<Bytes> {
    while let Some((_, to, packet)) = server.poll_control(at(now)) {
        assert_eq!((to, open(client, now, 0, address, &packet)), (CLIENT, None));
    }
    let sent = std::iter::from_fn(|| client.poll_control(at(now)))
        .inspect(|(_, to, _)| assert_eq!(*to, address));
    sent.filter_map(|(.., packet)| open(server, now, REQUESTS, CLIENT, &packet))
        .collect()
}
