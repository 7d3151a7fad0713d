//! Clients that authenticate with a key.
//!
//! In production, the process that opens a sealed packet writes the key's number and permissions
//! into the header. Here the tests do that themselves. See docs/internals/protocol/keys.md.

use hovercraft_core::admin::{AdminCommand, AdminReply, MembersReport, Query, RefusalReason};
use hovercraft_core::service::{Typed, decode, encode, with_key};
use lab::Scenario;
use r2p2::message::{Message, MessageHead};
use r2p2::reassembly::{Reassembler, ReassemblyLimits};
use r2p2::wire::{ClientKey, Extensions, KeyEpochs, MessageType, Policy, ReplyStatus, Session};
use r2p2::{Address, DigestKey, Instant};
use simulator::registers::Request::{Add, Get};
use simulator::registers::decode_reply;
use simulator::world::request_address;

use super::proxies::{Seen, Visitors};
use crate::common::{MS, US};

const ALL: u8 = ClientKey::WRITE | ClientKey::OPERATE;

/// A client that builds its own packets.
struct Client {
    at: Address,
    key: ClientKey,
    rid: u16,
    session: u64,
}

impl Client {
    fn open(s: &mut Scenario, number: u64, rights: u8) -> Self {
        Self::open_in_epoch(s, number, rights, 1)
    }

    fn open_in_epoch(s: &mut Scenario, number: u64, rights: u8, epoch: u8) -> Self {
        let at = Address::new([10, 9, 9, number as u8], 900);
        let mut client = Self {
            at,
            key: ClientKey {
                number,
                rights,
                epoch,
            },
            rid: 0,
            session: 0,
        };
        let reply = client
            .ask(s, 0, 1 << 40, b"")
            .expect("the group opens a session");
        client.session = reply
            .extensions
            .session
            .expect("the reply carries the session")
            .client;
        client
    }

    /// Sends an operation of `session` to the group, and returns the reply.
    fn ask(&mut self, s: &mut Scenario, session: u64, seq: u64, body: &[u8]) -> Option<Message> {
        let packet = self.request(session, seq, body);
        s.network_mut().send_raw_to_group(self.at, packet);
        s.run_for(5 * MS);
        self.answer(s)
    }

    /// Sends a command to one node, and returns its reply.
    fn command(&mut self, s: &mut Scenario, node: u16, command: &AdminCommand) -> Option<Message> {
        let seen = s
            .node(node)
            .expect("the node runs")
            .members_report()
            .precondition();
        self.admin(s, node, &command.encode_with(seen))
    }

    fn admin(&mut self, s: &mut Scenario, node: u16, body: &[u8]) -> Option<Message> {
        let extensions = Extensions {
            admin: true,
            key: Some(self.key),
            ..Extensions::default()
        };
        let packet = self.write(extensions, body);
        s.network_mut()
            .send_raw(self.at, request_address(node), packet);
        s.run_for(5 * MS);
        self.answer(s)
    }

    fn request(&mut self, client: u64, seq: u64, body: &[u8]) -> bytes::Bytes {
        // When opening a session, the last field is the expiry time.
        let session = Some(Session {
            client,
            seq,
            first_unacked: client.min(1),
        });
        self.write(
            Extensions {
                session,
                key: Some(self.key),
                ..Extensions::default()
            },
            body,
        )
    }

    fn write(&mut self, extensions: Extensions, body: &[u8]) -> bytes::Bytes {
        self.rid += 1;
        let head = MessageHead {
            kind: MessageType::Request,
            policy: Policy::Replicated,
            rid: self.rid,
            extensions,
        };
        head.packets(body, 1400)
            .expect("the request is short")
            .remove(0)
    }

    fn answer(&self, s: &mut Scenario) -> Option<Message> {
        let mut reassembler = Reassembler::new(ReassemblyLimits::default(), DigestKey::default());
        let mut replies = s
            .network_mut()
            .take_received(self.at)
            .into_iter()
            .filter_map(|packet| {
                let message = reassembler
                    .accept(Instant::ZERO, self.at, &packet)
                    .expect("nodes send valid packets")?;
                assert_eq!(
                    message.extensions.key,
                    ClientKey::of_reply(self.key.number, self.key.epoch),
                    "every reply carries the key to seal it with"
                );
                if message.rid == self.rid && message.kind == MessageType::Response {
                    Some(message)
                } else {
                    None
                }
            });
        replies.next()
    }
}

/// Returns the service's reply, or the status that replaced it, or `Err(None)` if nothing arrived.
fn value(reply: Option<Message>) -> Result<u64, Option<ReplyStatus>> {
    let reply = reply.ok_or(None)?;
    match reply.extensions.status {
        None => Ok(decode_reply(&reply.body).expect("the service answers with a value")),
        status => Err(status),
    }
}

/// Session ids are log indexes and seqs count from 1, so anyone can guess them.
#[test]
fn a_client_cannot_use_the_session_of_another() {
    let mut s = Scenario::cluster(3).registers();
    s.elect();
    let mut victim = Client::open(&mut s, 1, ALL);
    let mut thief = Client::open(&mut s, 2, ALL);
    let add = |amount| Add(1, amount).encode();
    assert_eq!(value(victim.ask(&mut s, victim.session, 1, &add(5))), Ok(5));

    // The thief replays the victim's request, then sends the next one before the victim does.
    for (seq, amount) in [(1, 5), (2, 1)] {
        let stolen = thief.ask(&mut s, victim.session, seq, &add(amount));
        assert_eq!(value(stolen), Err(Some(ReplyStatus::Expired)), "seq {seq}");
    }

    assert_eq!(value(victim.ask(&mut s, victim.session, 2, &add(1))), Ok(6));
    assert_eq!(
        value(thief.ask(&mut s, thief.session, 1, &Get(1).encode())),
        Ok(6)
    );
    s.converge();
}

#[test]
fn a_write_that_is_retransmitted_with_the_next_key_is_executed_once() {
    let mut s = Scenario::cluster(3).registers();
    s.elect();
    let mut client = Client::open(&mut s, 2, ALL);
    let add = Add(1, 5).encode();
    assert_eq!(value(client.ask(&mut s, client.session, 1, &add)), Ok(5));

    client.key.epoch = 2;
    assert_eq!(value(client.ask(&mut s, client.session, 1, &add)), Ok(5));
    assert_eq!(value(client.ask(&mut s, client.session, 2, &add)), Ok(10));

    // A delayed request must not make the nodes seal events for the old key again.
    client.key.epoch = 1;
    assert_eq!(value(client.ask(&mut s, client.session, 3, &add)), Ok(15));
    s.converge();
    let owner = s.applier(1).unwrap().sessions().owner(client.session);
    assert_eq!(owner.map(|owner| owner.key_epoch()), Some(2));
}

#[test]
fn a_revoked_key_cannot_close_the_session_of_its_successor_through_a_lagging_follower() {
    let mut s = Scenario::cluster(3)
        .with(|config| config.node.key_epochs = KeyEpochs::only(1))
        .registers();
    let [leader, lagging, _] = s.cast();
    let [mut operator, mut thief] = [1, 2].map(|number| Client::open(&mut s, number, ALL));
    s.run_for(100 * MS);

    let _held = s.hold("append").to(lagging);
    operator.command(&mut s, leader, &AdminCommand::Revoke(2));
    // The lagging follower may be the replier, so take the session id from the log.
    thief.key.epoch = 2;
    thief.ask(&mut s, 0, 77, b"");
    let session = s.last(leader);

    thief.key.epoch = 1;
    let close = thief.request(session, 0, &[0, 0, 0, 0, 0, 0, 0, 0, 1]);
    s.network_mut()
        .send_raw(thief.at, request_address(lagging), close);
    s.run_for(50 * MS);
    assert!(
        s.applier(leader)
            .unwrap()
            .sessions()
            .owner(session)
            .is_some()
    );
    assert_eq!(s.counters(leader).requests_refused_revoked, 1);
}

#[test]
fn an_idempotency_key_belongs_to_its_client_key() {
    let mut s = Scenario::cluster(3).of(Typed::<Visitors>::default);
    s.elect();
    // The clients differ only in the highest bit, and retry with keys of the next epoch.
    let other = 2 | 1 << 63;
    let writes = [(2, 1), (other, 1), (2, 2), (other, 2)].map(|(number, epoch)| {
        let mut client = Client::open_in_epoch(&mut s, number, ALL, epoch);
        let reply = client.ask(
            &mut s,
            client.session,
            1,
            &with_key(&encode(&true), "order 1"),
        );
        decode::<Seen>(&reply.expect("the group answers").body)
            .expect("the reply is valid")
            .0
    });
    assert_eq!(writes, [1, 2, 1, 2]);
}

#[test]
fn a_key_without_that_permission_cannot_write() {
    let mut s = Scenario::cluster(3).registers();
    s.elect();
    let mut reader = Client::open(&mut s, 1, 0);
    assert_eq!(
        value(reader.ask(&mut s, reader.session, 1, &Get(1).encode())),
        Ok(0)
    );

    let refused = reader.ask(&mut s, reader.session, 2, &Add(1, 1).encode());
    assert_eq!(value(refused), Err(Some(ReplyStatus::Refused)));
    assert_eq!(
        value(reader.ask(&mut s, reader.session, 3, &Get(1).encode())),
        Ok(0)
    );
    s.converge();
}

#[test]
fn a_key_without_that_permission_cannot_operate_the_group() {
    let mut s = Scenario::cluster(3).registers();
    let [leader, other, _] = s.cast();
    let mut client = Client::open(&mut s, 1, ClientKey::WRITE);

    let remove = AdminCommand::Remove(other.into());
    let seen = s.node(leader).unwrap().members_report().precondition();
    for command in [
        remove.encode_with(seen),
        Query::Status.encode(),
        Query::Snapshots.encode(),
    ] {
        let answer = client
            .admin(&mut s, leader, &command)
            .expect("the node answers");
        let reply = AdminReply::decode(&answer.body);
        let is_forbidden = matches!(
            &reply,
            Some(AdminReply::Refused(refusal)) if refusal.reason == RefusalReason::Forbidden
        );
        assert!(is_forbidden, "{command:?}: {reply:?}");
    }

    // Every client needs to be able to query the members.
    let members = client
        .admin(&mut s, leader, &Query::Members.encode())
        .expect("the node answers");
    assert_eq!(
        MembersReport::decode(&members.body).map(|report| report.membership.members.len()),
        Some(3)
    );

    let mut operator = Client::open(&mut s, 2, ALL);
    let answer = operator
        .command(&mut s, leader, &remove)
        .expect("the node answers");
    assert!(matches!(
        AdminReply::decode(&answer.body),
        Some(AdminReply::Accepted { .. })
    ));
}

#[test]
fn a_revoked_key_loses_its_sessions_and_gets_no_new_ones() {
    let mut s = Scenario::cluster(3).registers();
    let [leader, f, g] = s.cast();
    let [mut operator, mut revoked] = [1, 2].map(|number| Client::open(&mut s, number, ALL));

    // This request waits at the followers, and only reaches a leader after the revocation.
    let waiting = revoked.request(0, 78, b"");
    for node in [f, g] {
        s.network_mut()
            .send_raw(revoked.at, request_address(node), waiting.clone());
    }

    operator.command(&mut s, leader, &AdminCommand::Revoke(2));
    s.node_mut(leader).kill();
    let leader = s.until_another_leads(leader);
    s.run_for(100 * MS);

    let undo = AdminCommand::Reinstate(2);
    revoked.command(&mut s, leader, &undo);
    assert_eq!(
        value(revoked.ask(&mut s, revoked.session, 1, &Add(1, 1).encode())),
        Err(None)
    );
    assert!(revoked.ask(&mut s, 0, 79, b"").is_none());
    assert!(
        [f, g]
            .iter()
            .all(|node| s.applier(*node).unwrap().sessions().len() == 1)
    );

    operator.command(&mut s, leader, &undo);
    assert_eq!(
        value(revoked.ask(&mut s, revoked.session, 1, &Add(1, 1).encode())),
        Err(Some(ReplyStatus::Expired))
    );
    Client::open(&mut s, 2, ALL);
}

#[test]
fn a_greedy_client_delays_only_itself() {
    let narrow = |config: &mut simulator::WorldConfig| {
        config.node.limits.unordered.count_max = 500;
        config.node.limits.window_entries_max = 8;
    };
    let mut s = Scenario::cluster(3).with(narrow).registers();
    let leader = s.elect();
    let [mut greedy, mut modest] = [2, 3].map(|number| Client::open(&mut s, number, ALL));

    let stalled = s.hold("append_ack");
    for seq in 1..=1000 {
        s.network_mut().send_raw_to_group(
            greedy.at,
            greedy.request(greedy.session, seq, &Add(1, 1).encode()),
        );
        s.run_for(2 * US);
    }
    assert!(s.counters(leader).requests_refused_full > 0);

    assert!(
        modest
            .ask(&mut s, modest.session, 1, &Get(1).encode())
            .is_none()
    );

    s.release(&stalled);
    s.run_for(20 * MS);
    let before = value(modest.answer(&mut s)).expect("the unordered set had capacity");
    assert!(
        before <= 10,
        "{before} writes of the greedy client came first"
    );
}

/// If its keep-alives wait too long, a session expires and its client loses its locks.
#[test]
fn a_flood_of_session_updates_delays_no_other_client() {
    let mut s = Scenario::cluster(3)
        .with(|config| config.node.limits.window_entries_max = 4)
        .registers();
    let leader = s.elect();
    let [mut greedy, mut modest] = [2, 3].map(|number| Client::open(&mut s, number, ALL));

    let stalled = s.hold("append_ack");
    let keep_alive = [0; 9];
    for session in 100..3000 {
        s.network_mut().send_raw(
            greedy.at,
            request_address(leader),
            greedy.request(session, 0, &keep_alive),
        );
        s.run_for(US);
    }

    modest.ask(&mut s, modest.session, 0, &keep_alive);
    let last = s.last(leader);

    s.release(&stalled);
    s.run_for(50 * MS);
    let index = modest
        .answer(&mut s)
        .and_then(|reply| reply.extensions.entry_index);
    assert!(
        index.is_some_and(|index| index <= last + 1),
        "{index:?} after {last}"
    );
}

/// Requests that reach only followers make the leader look deaf.
#[test]
fn one_client_cannot_change_the_leader() {
    for (numbers, is_believed) in [
        (&[2][..], false),
        (&[2, 3], true),
        (&[ClientKey::OWNER], true),
    ] {
        let mut s = Scenario::cluster(3)
            .with(|config| config.node.digest_key = DigestKey::new([7; 16]))
            .registers();
        let [leader, follower, _] = s.cast();
        let mut clients: Vec<_> = numbers
            .iter()
            .map(|number| Client::open(&mut s, *number, 0))
            .collect();

        for seq in 1..300 {
            for client in &mut clients {
                s.network_mut().send_raw(
                    client.at,
                    request_address(follower),
                    client.request(client.session, seq, &Get(1).encode()),
                );
            }
            s.run_for(5 * MS);
        }

        assert!(s.counters(leader).requests_ordered_by_forward_ids > 16);
        assert_eq!(s.leader() != Some(leader), is_believed, "{numbers:?}");
    }
}

/// Two clients send only to followers. Without backoff, each new leader would transfer leadership
/// immediately. See docs/internals/protocol/loss.md#missing-body.
#[test]
fn two_clients_change_the_leader_ever_more_rarely() {
    let window = 50 * MS;
    let cluster = Scenario::cluster(3).with(|config| {
        config.node.digest_key = DigestKey::new([7; 16]);
        config.node.timing.deaf_window = window;
    });
    let mut s = cluster.registers();
    let mut leader = s.elect();
    let mut clients = [2, 3].map(|number| Client::open(&mut s, number, 0));

    let mut changes = Vec::new();
    for seq in 1..3_000 {
        for client in &mut clients {
            let request = client.request(client.session, seq, &Get(1).encode());
            s.network_mut()
                .send_raw(client.at, request_address(leader % 3 + 1), request);
        }
        s.run_for(MS);
        if let Some(next) = s.leader().filter(|next| *next != leader) {
            leader = next;
            changes.push(s.now());
        }
    }

    let pauses: Vec<_> = changes
        .windows(2)
        .map(|two| two[1].since(two[0]).div_duration_f64(window) as u32)
        .collect();
    assert!(
        matches!(pauses[..], [15..=18, 31..=34]),
        "pauses of {pauses:?} windows"
    );
    assert!(s.counters(leader).leadership_transfers_postponed > 0);
}

#[test]
fn two_bodies_under_one_seq_do_not_divide_the_replicas() {
    let mut s = Scenario::cluster(3).registers();
    let leader = s.elect();
    let mut client = Client::open(&mut s, 2, ALL);

    for node in 1..=3 {
        s.network_mut().send_raw(
            client.at,
            request_address(node),
            client.request(client.session, 1, &Add(1, node.into()).encode()),
        );
    }
    s.run_for(200 * MS);

    assert_eq!(
        value(client.ask(&mut s, client.session, 2, &Get(1).encode())),
        Ok(leader.into())
    );
    s.converge();
}
