//! Attacks on guards. Each test is about one way to break a promise of the [contract](crate).

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use bytes::Bytes;
use proptest::prelude::*;
use r2p2::Address;
use r2p2::message::{MessageHead, write_packets};
use r2p2::wire::{
    ClientKey, Extensions, Forwarded, HEADER_LEN, Header, MessageType, Packet, Policy, SEAL_LEN, Session,
};

use crate::windows::SALTS_PER_KEY_MAX;
use crate::{Accepted, Guard, GuardConfig, Key, KeyName, Purpose, Secret, SocketRole, Source, WallTime};

const SECOND: WallTime = 1_000_000;
const START: WallTime = 1_800_000_000 * SECOND;
/// A time at which no process has just started.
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

/// The guard of a node that starts at this time.
fn node(number: u8, thread: u64, started: WallTime) -> Guard {
    Guard::new(GuardConfig {
        sockets: [REQUESTS, PEERS]
            .map(|socket| SocketRole { address: node_address(number, socket), answers: socket })
            .to_vec(),
        accepted: vec![Accepted::Of(Purpose::Members, 1, members()), Accepted::Of(Purpose::Request, 1, clients())],
        messages: Some(members().key(KeyName::shared(Purpose::Members, 1))),
        clients: Some((Purpose::Answer, vec![(1, clients())])),
        addresses: Some(secret("addresses")),
        ..GuardConfig::new(seed(thread), started)
    })
}

const fn name(number: u32, rights: u8) -> KeyName {
    let client = Some(ClientKey { number: 1 << 28 | number, rights });
    KeyName { client, purpose: Purpose::Request, epoch: 1, expiry: 0 }
}

/// The guard of a client that has the key with this name.
fn client_with(name: KeyName, thread: u64) -> Guard {
    let number = name.client.expect("clients have a number").number;
    let answers = clients().key(KeyName::to_client(Purpose::Answer, 1, number));
    Guard::new(GuardConfig {
        accepted: vec![Accepted::Key(Box::new(answers))],
        requests: Some(clients().key(name)),
        ..GuardConfig::new(seed(thread), START)
    })
}

fn client(number: u32) -> Guard {
    client_with(name(number, ALL), u64::from(number) + 1000)
}

/// A client that has an address token of the nodes already.
fn settled_client(number: u32, node: &mut Guard) -> Guard {
    let mut client = client(number);
    let opening = request(Some(0), b"");
    let (sealed, _) = carry(&mut client, CLIENT, node, &opening);
    assert!(sealed.is_some(), "a session can be opened without a token");
    let answer = answer(1 << 28 | number, b"");
    let sealed = node.seal(NOW, REQUESTS, CLIENT, &answer, false).expect("the node can answer");
    assert!(client.open(NOW, 0, node_address(1, REQUESTS), &mut sealed.to_vec()).is_some());
    client
}

fn packet(kind: MessageType, extensions: Extensions, body: &[u8]) -> Bytes {
    let head = MessageHead { kind, policy: Policy::Replicated, rid: 7, extensions };
    let mut packets = Vec::new();
    write_packets(&head, body, 1472, &mut |packet| packets.push(packet)).unwrap();
    packets.remove(0)
}

fn request(session: Option<u64>, body: &[u8]) -> Bytes {
    let session = session.map(|client| Session { client, seq: 5, first_unacked: 5 });
    packet(MessageType::Request, Extensions { session, cluster: Some(9), ..Extensions::default() }, body)
}

fn answer(key: u32, body: &[u8]) -> Bytes {
    packet(MessageType::Response, Extensions { key: ClientKey::of_answer(key), ..Extensions::default() }, body)
}

fn message(body: &[u8]) -> Bytes {
    packet(MessageType::RaftMessage, Extensions::default(), body)
}

/// Sends a packet of a client to a node. Returns the sealed packet, and what the core of the node
/// receives.
fn carry(from: &mut Guard, address: Address, to: &mut Guard, packet: &Bytes) -> (Option<Bytes>, Bytes) {
    let sealed = from.seal(NOW, 0, node_address(1, REQUESTS), packet, true).expect("the client has a key");
    let opened = open(to, NOW, REQUESTS, address, &sealed);
    (opened, sealed)
}

fn open(guard: &mut Guard, now: WallTime, socket: usize, from: Address, sealed: &[u8]) -> Option<Bytes> {
    let mut bytes = sealed.to_vec();
    let range = guard.open(now, socket, from, &mut bytes)?;
    Some(Bytes::copy_from_slice(&bytes[range]))
}

/// Delivers everything that the guards of a client and a node have to say to each other. Returns what
/// the core of the node receives.
fn settle(client: &mut Guard, node: &mut Guard, now: WallTime) -> Vec<Bytes> {
    let mut received = Vec::new();
    for _ in 0..10 {
        while let Some((_, to, packet)) = node.poll_control() {
            assert_eq!(to, CLIENT);
            assert_eq!(open(client, now, 0, node_address(1, REQUESTS), &packet), None);
        }
        while let Some((_, to, packet)) = client.poll_control() {
            assert_eq!(to, node_address(1, REQUESTS));
            received.extend(open(node, now, REQUESTS, CLIENT, &packet));
        }
    }
    received
}

#[test]
fn the_core_receives_the_packet_with_the_proved_key() {
    let mut node = node(1, 1, START);
    let mut client = settled_client(5, &mut node);
    for body in [&b""[..], b"set k v", &[7; 1380]] {
        let packet = request(Some(3), body);
        let (opened, sealed) = carry(&mut client, CLIENT, &mut node, &packet);
        let opened = opened.expect("the request is genuine");
        assert!(body.len() < 4 || !sealed.windows(body.len()).any(|window| window == body), "the body is encrypted");
        assert_eq!(sealed.len(), packet.len() + SEAL_LEN);
        let view = Packet::new_checked(&opened[..]).unwrap();
        let extensions = Header::parse(&view).unwrap().extensions;
        assert_eq!(view.payload(), body);
        assert_eq!(extensions.key, Some(ClientKey { number: 1 << 28 | 5, rights: ALL }));
        assert_eq!(extensions.session.map(|session| session.client), Some(3));
    }
}

#[test]
fn an_answer_has_the_length_that_the_core_has_reserved() {
    let mut node = node(1, 1, START);
    let head = MessageHead {
        kind: MessageType::Response,
        policy: Policy::Fixed,
        rid: 1,
        extensions: Extensions { key: ClientKey::of_answer(1 << 28 | 5), ..Extensions::default() },
    };
    let mut longest = 0;
    write_packets(&head, &[1; 5000], 1472, &mut |packet| {
        let sealed = node.seal(NOW, REQUESTS, CLIENT, &packet, false).expect("the node can answer");
        longest = longest.max(sealed.len());
    })
    .unwrap();
    assert_eq!(longest, 1472);
}

/// Attack 1: forged messages of members. A client's key does not open that door either.
#[test]
fn only_members_can_write_messages_of_members() {
    let mut node = node(1, 1, START);
    let vote = message(b"vote for me");
    assert_eq!(open(&mut node, NOW, PEERS, VICTIM, &vote), None, "without a seal");
    let foreign = Source::new(&secret("another cluster")).key(KeyName::shared(Purpose::Members, 1));
    let mut stranger = Guard::new(GuardConfig { messages: Some(foreign), ..GuardConfig::new(seed(2), START) });
    let sealed = stranger.seal(NOW, 0, node_address(1, PEERS), &vote, false).unwrap();
    assert_eq!(open(&mut node, NOW, PEERS, VICTIM, &sealed), None, "under another secret");
    // The client seals a message of a member with its own key.
    let own = GuardConfig { messages: Some(clients().key(name(5, ALL))), ..GuardConfig::new(seed(3), START) };
    let sealed = Guard::new(own).seal(NOW, 0, node_address(1, PEERS), &vote, false).unwrap();
    assert_eq!(open(&mut node, NOW, PEERS, CLIENT, &sealed), None, "under the key of a client");
    let counters = node.counters();
    assert_eq!(
        (
            counters.packets_refused_unsealed,
            counters.packets_refused_forged,
            counters.packets_refused_wrong_purpose,
            counters.packets_opened
        ),
        (1, 1, 1, 0)
    );
}

/// Attack 2: recorded heartbeats, after the follower has restarted and has forgotten all numbers. Its
/// leader proves itself without a restart of its own.
#[test]
fn a_restarted_member_ignores_recorded_messages() {
    let (mut leader, mut follower) = (node(1, 1, START), node(2, 2, START));
    let (from, to) = (node_address(1, PEERS), node_address(2, PEERS));
    let old = leader.seal(NOW, PEERS, to, &message(b"old"), true).unwrap();
    assert_eq!(open(&mut follower, NOW, PEERS, from, &old), Some(message(b"old")));
    assert_eq!(open(&mut follower, NOW, PEERS, from, &old), None, "a copy");

    let restart = NOW + SECOND;
    let mut follower = node(2, 3, restart);
    let now = restart + SECOND / 2;
    assert_eq!(open(&mut follower, now, PEERS, from, &old), None);
    let (_, _, challenge) = follower.poll_control().expect("the follower demands a proof");
    assert_eq!(open(&mut leader, now, PEERS, to, &challenge), None);
    let (_, _, proof) = leader.poll_control().expect("the leader proves itself");
    assert_eq!(open(&mut follower, now, PEERS, from, &proof), None);
    assert_eq!(open(&mut follower, now, PEERS, from, &old), None, "the proof does not cover what came before");
    let new = leader.seal(now, PEERS, to, &message(b"new"), true).unwrap();
    assert_eq!(open(&mut follower, now, PEERS, from, &new), Some(message(b"new")));
    // A recorded proof is useless for the next process.
    let mut follower = node(2, 4, now);
    assert_eq!(open(&mut follower, now, PEERS, from, &proof), None);
    assert_eq!(open(&mut follower, now, PEERS, from, &new), None);
}

/// A vote for one candidate must not reach another one.
#[test]
fn a_message_for_one_member_is_useless_to_others() {
    let (mut voter, mut other) = (node(1, 1, START), node(3, 3, START));
    let vote = voter.seal(NOW, PEERS, node_address(2, PEERS), &message(b"granted"), false).unwrap();
    assert_eq!(open(&mut other, NOW, PEERS, node_address(1, PEERS), &vote), None);
    assert_eq!(open(&mut node(2, 2, START), NOW, PEERS, node_address(1, PEERS), &vote), Some(message(b"granted")));
}

/// One datagram to a multicast group is for all members, although it is sent once.
#[test]
fn a_multicast_packet_is_for_all_members() {
    let group = Address::v4(Ipv4Addr::new(239, 0, 0, 1), 7404);
    let sealed = node(1, 1, START).seal(NOW, PEERS, group, &message(b"append"), false).unwrap();
    for number in [2, 3] {
        let mut other = node(number, number.into(), START);
        assert_eq!(open(&mut other, NOW, PEERS, node_address(1, PEERS), &sealed), Some(message(b"append")));
    }
}

/// Attack 3: a recorded session opening, write and direct read after all nodes have restarted.
#[test]
fn restarted_nodes_ignore_recorded_requests() {
    let mut before = node(1, 1, START);
    let mut client = settled_client(5, &mut before);
    let opening = carry(&mut client, CLIENT, &mut before, &request(Some(0), b"")).1;
    let write = carry(&mut client, CLIENT, &mut before, &request(Some(3), b"add 1")).1;
    for restart in [NOW, NOW + 60 * SECOND, NOW + 7200 * SECOND] {
        for later in [0, SECOND / 2, 5 * SECOND, 100 * SECOND] {
            let mut after = node(1, 2, restart);
            for recorded in [&opening, &write] {
                assert_eq!(open(&mut after, restart + later, REQUESTS, CLIENT, recorded), None);
            }
        }
    }
}

/// A client that is still running after its node has restarted loses one round trip.
#[test]
fn a_running_client_proves_itself_to_a_restarted_node() {
    let mut client = settled_client(5, &mut node(1, 1, START));
    let mut node = node(1, 2, NOW);
    let write = request(Some(3), b"add 1");
    assert_eq!(carry(&mut client, CLIENT, &mut node, &write).0, None);
    settle(&mut client, &mut node, NOW);
    assert!(carry(&mut client, CLIENT, &mut node, &write).0.is_some());
}

/// A new client is served although its node has only just started.
#[test]
fn the_first_question_of_a_client_is_repeated_by_its_guard() {
    for (now, needs_proof) in [(START + SECOND / 2, true), (NOW, false)] {
        let (mut client, mut node) = (client(5), node(1, 1, START));
        let admin = Extensions { admin: true, ..Extensions::default() };
        for (question, needs_token) in [(&b"members"[..], false), (b"status", true)] {
            let mut client = client_with(name(5, ALL), now + question.len() as u64);
            let packet = packet(MessageType::Request, admin, question);
            let sealed = client.seal(now, 0, node_address(1, REQUESTS), &packet, false).unwrap();
            let opened = open(&mut node, now, REQUESTS, CLIENT, &sealed);
            assert_eq!(opened.is_none(), needs_proof || needs_token, "{question:?}");
            let repeated = settle(&mut client, &mut node, now);
            let received: Vec<_> = opened.into_iter().chain(repeated).collect();
            assert_eq!(received.len(), 1, "{question:?}");
            assert!(received[0].ends_with(question));
        }
        _ = client.poll_control();
    }
}

/// Attack 5: changed rights or expiry. Every name has a key of its own.
#[test]
fn the_name_of_a_key_cannot_be_changed() {
    let mut node = node(1, 1, START);
    let mut client = client_with(KeyName { expiry: (NOW / 60 / SECOND) as u32 + 1, ..name(5, 0) }, 9);
    let sealed = client.seal(NOW, 0, node_address(1, REQUESTS), &request(Some(0), b""), true).unwrap();
    let value = sealed.windows(2).position(|prefix| prefix == [8, 52]).unwrap() + 2;
    for at in (value..value + 12).filter(|at| *at != value + 7) {
        let mut changed = sealed.to_vec();
        changed[at] ^= 1;
        assert_eq!(open(&mut node, NOW, REQUESTS, CLIENT, &changed), None, "byte {}", at - value);
    }
    assert!(open(&mut node, NOW, REQUESTS, CLIENT, &sealed).is_some());
    let expired = node.counters().packets_refused_expired;
    // The same client, a minute later.
    let late = NOW + 60 * SECOND;
    let sealed = client.seal(late, 0, node_address(1, REQUESTS), &request(Some(0), b""), true).unwrap();
    assert_eq!(open(&mut node, late, REQUESTS, CLIENT, &sealed), None);
    assert_eq!(node.counters().packets_refused_expired, expired + 1);
}

/// Attack 6: a gateway that names the address of a victim. The victim gets one short packet at most.
#[test]
fn a_gateway_cannot_direct_answers_to_a_victim() {
    let mut node = node(1, 1, START);
    let mut client = settled_client(5, &mut node);
    let packet = request(Some(3), b"scan everything");
    let sealed = client.seal(NOW, 0, GATEWAY, &packet, true).unwrap();
    let forward = |to| {
        let view = Packet::new_checked(&sealed[..]).unwrap();
        r2p2::Forwarder::new().forward(&view, &Header::parse(&view).unwrap(), to).unwrap()
    };
    assert_eq!(open(&mut node, NOW, REQUESTS, GATEWAY, &forward(VICTIM)), None);
    let (_, to, challenge) = node.poll_control().expect("the node asks the victim");
    assert_eq!(to, VICTIM);
    assert!(challenge.len() <= sealed.len());
    assert_eq!(node.poll_control().map(|control| control.1), None);

    let sealed = client.seal(NOW, 0, GATEWAY, &packet, true).unwrap();
    let view = Packet::new_checked(&sealed[..]).unwrap();
    let honest = r2p2::Forwarder::new().forward(&view, &Header::parse(&view).unwrap(), CLIENT).unwrap();
    let opened = open(&mut node, NOW, REQUESTS, GATEWAY, &honest).expect("an honest gateway is no obstacle");
    let header = Header::parse(&Packet::new_checked(&opened[..]).unwrap()).unwrap();
    assert_eq!(header.extensions.forwarded, Some(Forwarded { client: CLIENT, hop: 1 }));
}

/// Attack 7: a flood with random salts costs no derivation of a key and no memory.
#[test]
fn random_salts_are_refused_by_the_gate_tag() {
    let mut node = node(1, 1, START);
    let sealed = client(5).seal(NOW, 0, node_address(1, REQUESTS), &request(Some(0), b""), true).unwrap();
    let value = sealed.windows(2).position(|prefix| prefix == [8, 52]).unwrap() + 2;
    for salt in 0..10_000_u64 {
        let mut forged = sealed.to_vec();
        forged[value + 20..value + 28].copy_from_slice(&salt.to_be_bytes());
        assert_eq!(open(&mut node, NOW, REQUESTS, CLIENT, &forged), None);
    }
    assert_eq!((node.salts(), node.counters().packets_refused_forged), (0, 10_000));
    assert!(node.poll_control().is_none(), "a stranger gets no answer");
}

/// A client with a valid key cannot use up the memory for senders.
#[test]
fn one_key_gets_only_its_share_of_the_salts() {
    let mut node = node(1, 1, START);
    for thread in 0..u64::from(SALTS_PER_KEY_MAX) + 2 {
        let mut client = client_with(name(5, ALL), thread);
        carry(&mut client, CLIENT, &mut node, &request(Some(0), b""));
    }
    assert_eq!((node.salts(), node.counters().packets_refused_full), (SALTS_PER_KEY_MAX as usize, 2));
    assert!(carry(&mut client(6), CLIENT, &mut node, &request(Some(0), b"")).0.is_some());
    let later = NOW + 41 * SECOND;
    let mut client = client_with(name(5, ALL), 1 << 40);
    let sealed = client.seal(later, 0, node_address(1, REQUESTS), &request(Some(0), b""), true).unwrap();
    assert!(open(&mut node, later, REQUESTS, CLIENT, &sealed).is_some(), "salts are forgotten");
    assert_eq!(node.salts(), 1);
}

/// Attack 9: no salt and number occur twice, whatever the clock does, and in no two threads.
#[test]
fn no_salt_and_number_occur_twice() {
    let mut seen = BTreeSet::new();
    for thread in 0..3 {
        let mut sender = node(1, thread, START);
        let mut now = NOW;
        for step in 0..2000_u64 {
            now = if step % 3 == 0 { now - 29 * SECOND } else { now + 31 * SECOND * (step % 2) };
            let copies = [message(b"same"), message(b"same"), answer(1 << 28 | 5, b"same")];
            for packet in copies {
                let sealed = sender.seal(now, PEERS, CLIENT, &packet, true).unwrap();
                let value = sealed.windows(2).position(|prefix| prefix == [8, 52]).unwrap() + 2;
                assert!(seen.insert(sealed[value + 12..value + 36].to_vec()), "thread {thread} step {step}");
            }
        }
    }
}

/// Wrong clocks cost round trips, not access.
#[test]
fn a_client_with_a_wrong_clock_is_served() {
    for wrong in [NOW - 3600 * SECOND, NOW - 40 * SECOND, NOW + 40 * SECOND, NOW + 3600 * SECOND] {
        let (mut client, mut node) = (client(5), node(1, 1, START));
        let opening = request(Some(0), b"");
        let mut received = 0;
        for _ in 0..3 {
            let sealed = client.seal(wrong, 0, node_address(1, REQUESTS), &opening, true).unwrap();
            received += usize::from(open(&mut node, NOW, REQUESTS, CLIENT, &sealed).is_some());
            while let Some((_, _, challenge)) = node.poll_control() {
                open(&mut client, wrong, 0, node_address(1, REQUESTS), &challenge);
            }
            while let Some((_, _, packet)) = client.poll_control() {
                received += usize::from(open(&mut node, NOW, REQUESTS, CLIENT, &packet).is_some());
            }
        }
        assert!(received >= 2, "{received} requests of a clock at {wrong}");
    }
}

#[test]
fn a_gateway_passes_requests_on_that_it_cannot_read() {
    let key = |purpose| clients().key(KeyName::to_client(purpose, 1, 1 << 28 | 5));
    let mut gateway = Guard::new(GuardConfig {
        accepted: vec![Accepted::Unopened(Purpose::Request, 1, clients().gates())],
        clients: Some((Purpose::Refusal, vec![(1, clients())])),
        ..GuardConfig::new(seed(3), START)
    });
    let sealed = client(5).seal(NOW, 0, GATEWAY, &request(Some(3), b"secret"), true).unwrap();
    assert_eq!(open(&mut gateway, NOW, 0, CLIENT, &sealed), Some(sealed.clone()));
    assert_eq!(gateway.seal(NOW, 0, CLIENT, &sealed, true), Some(sealed.clone()), "it is sealed already");
    let mut forged = sealed.to_vec();
    forged[60] ^= 1;
    assert_eq!(open(&mut gateway, NOW, 0, CLIENT, &forged), None);
    // Its refusals are no answers of nodes.
    let refusal = r2p2::wire::write_drop_for(7, ClientKey::of_answer(1 << 28 | 5));
    let refusal = gateway.seal(NOW, 0, CLIENT, &refusal, false).unwrap();
    let with = |key| {
        let accepted = vec![Accepted::Key(Box::new(key))];
        Guard::new(GuardConfig { accepted, ..GuardConfig::new(seed(4), START) })
    };
    assert!(open(&mut with(key(Purpose::Refusal)), NOW, 0, GATEWAY, &refusal).is_some());
    assert_eq!(open(&mut with(key(Purpose::Answer)), NOW, 0, GATEWAY, &refusal), None);
}

#[test]
fn a_key_survives_its_file() {
    let key = clients().key(KeyName { expiry: 77, ..name(5, ClientKey::WRITE) });
    assert_eq!(Key::parse(&key.emit()), Some(key.clone()));
    assert!(!format!("{key:?}").contains("Secret(["), "{key:?}");
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    /// A genuine packet with any change is refused, and nothing panics.
    #[test]
    fn changed_packets_are_refused(
        changes in prop::collection::vec((any::<prop::sample::Index>(), 1..=u8::MAX), 1..4),
        cut in prop::option::of(any::<prop::sample::Index>()),
        known in any::<bool>(),
    ) {
        let mut node = node(1, 1, START);
        let mut client = settled_client(5, &mut node);
        if !known {
            node = self::node(1, 2, START);
        }
        let sealed = client.seal(NOW, 0, node_address(1, REQUESTS), &request(Some(3), b"body"), false).unwrap();
        let mut changed = sealed.to_vec();
        for (at, change) in changes {
            let at = at.index(changed.len());
            changed[at] ^= change;
        }
        if let Some(cut) = cut {
            changed.truncate(cut.index(changed.len()));
        }
        prop_assume!(changed != sealed);
        prop_assert_eq!(open(&mut node, NOW, REQUESTS, CLIENT, &changed), None);
    }

    #[test]
    fn arbitrary_bytes_do_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..300), header in 8..=255_u8) {
        let mut node = node(1, 1, START);
        for magic in [None, Some(header)] {
            let mut bytes = bytes.clone();
            if let (Some(header), true) = (magic, bytes.len() > HEADER_LEN) {
                (bytes[0], bytes[1]) = (0xcc, header);
            }
            _ = node.open(NOW, REQUESTS, CLIENT, &mut bytes.clone());
            _ = node.seal(NOW, REQUESTS, CLIENT, &bytes.into(), false);
        }
    }
}
