//! Clients that have proved themselves with a key (protocol.md §3.5). The process that opens a sealed
//! packet puts the number and the rights of the key into its header. Here the test does so.

use std::time::Duration;

use hovercraft_core::admin::{AdminCommand, AdminReply, MembersReport, RefusalReason};
use r2p2::message::{Message, MessageHead, write_packets};
use r2p2::reassembly::{Reassembler, ReassemblyLimits};
use r2p2::wire::{ClientKey, Extensions, MessageType, Policy, ReplyStatus, Session};
use r2p2::{Address, DigestKey, Instant};
use simulator::registers::Request::{Add, Get};
use simulator::registers::decode_reply;
use simulator::world::request_address;
use simulator::{Registers, Scenario};

const ALL: u8 = ClientKey::WRITE | ClientKey::OPERATE;

/// A client that writes its own packets.
struct Client {
    at: Address,
    key: ClientKey,
    rid: u16,
    session: u64,
}

impl Client {
    /// Opens a session with a key.
    fn open(s: &mut Scenario<Registers>, number: u32, rights: u8) -> Self {
        let at = Address::new([10, 9, 9, number as u8], 900);
        let mut client = Self { at, key: ClientKey { number, rights }, rid: 0, session: 0 };
        let answer = client.ask(s, 0, 77, b"").expect("the group opens a session");
        client.session = answer.extensions.session.expect("the answer names the session").client;
        client
    }

    /// Sends an operation of `session` to the group, and returns the answer.
    fn ask(&mut self, s: &mut Scenario<Registers>, session: u64, seq: u64, body: &[u8]) -> Option<Message> {
        let session = Some(Session { client: session, seq, first_unacked: 1 });
        let packet = self.write(Extensions { session, key: Some(self.key), ..Extensions::default() }, body);
        s.send_raw_to_group(self.at, packet);
        s.run_for(Duration::from_millis(5));
        self.answer(s)
    }

    /// Sends a command to one node, and returns its answer.
    fn command(&mut self, s: &mut Scenario<Registers>, node: u16, command: &AdminCommand) -> Option<Message> {
        let extensions = Extensions { admin: true, key: Some(self.key), ..Extensions::default() };
        let packet = self.write(extensions, &command.encode());
        s.send_raw(self.at, request_address(node), packet);
        s.run_for(Duration::from_millis(5));
        self.answer(s)
    }

    fn write(&mut self, extensions: Extensions, body: &[u8]) -> bytes::Bytes {
        self.rid += 1;
        let head = MessageHead { kind: MessageType::Request, policy: Policy::Replicated, rid: self.rid, extensions };
        let mut packets = Vec::new();
        write_packets(&head, body, 1400, &mut |packet| packets.push(packet)).expect("the request is short");
        packets.remove(0)
    }

    fn answer(&self, s: &mut Scenario<Registers>) -> Option<Message> {
        let mut reassembler = Reassembler::new(ReassemblyLimits::default(), DigestKey::default());
        let mut answers = s.mailbox(self.at).into_iter().filter_map(|packet| {
            let message = reassembler.accept(Instant::ZERO, self.at, &packet).expect("nodes send valid packets")?;
            let key = message.extensions.key.map(|key| key.number);
            assert_eq!(key, Some(self.key.number), "every answer names the key for which it is to be sealed");
            (message.rid == self.rid).then_some(message)
        });
        answers.next()
    }
}

/// The answer of the service, or why there is none.
fn value(answer: Option<Message>) -> Result<u64, Option<ReplyStatus>> {
    let answer = answer.ok_or(None)?;
    match answer.extensions.status {
        None => Ok(decode_reply(&answer.body).expect("the service answers with a value")),
        status => Err(status),
    }
}

/// Ids of sessions are log indexes and seqs count from 1, so anyone can guess them.
#[test]
pub(crate) fn a_client_cannot_use_the_session_of_another() {
    let mut s = Scenario::cluster(3).registers();
    s.elect();
    let mut victim = Client::open(&mut s, 1, ALL);
    let mut thief = Client::open(&mut s, 2, ALL);
    let add = |amount| Add(1, amount).encode();
    assert_eq!(value(victim.ask(&mut s, victim.session, 1, &add(5))), Ok(5));
    // The thief repeats the victim's request, and then sends the next one before the victim does.
    for (seq, amount) in [(1, 5), (2, 1)] {
        let stolen = thief.ask(&mut s, victim.session, seq, &add(amount));
        assert_eq!(value(stolen), Err(Some(ReplyStatus::Expired)), "seq {seq}");
    }
    assert_eq!(value(victim.ask(&mut s, victim.session, 2, &add(1))), Ok(6));
    assert_eq!(value(thief.ask(&mut s, thief.session, 1, &Get(1).encode())), Ok(6));
    s.converge();
}

#[test]
pub(crate) fn a_key_without_that_right_cannot_write() {
    let mut s = Scenario::cluster(3).registers();
    s.elect();
    let mut reader = Client::open(&mut s, 1, 0);
    assert_eq!(value(reader.ask(&mut s, reader.session, 1, &Get(1).encode())), Ok(0));
    let refused = reader.ask(&mut s, reader.session, 2, &Add(1, 1).encode());
    assert_eq!(value(refused), Err(Some(ReplyStatus::ServiceError)));
    assert_eq!(value(reader.ask(&mut s, reader.session, 3, &Get(1).encode())), Ok(0));
    s.converge();
}

#[test]
pub(crate) fn a_key_without_that_right_cannot_operate_the_group() {
    let mut s = Scenario::cluster(3).registers();
    let [leader, other, _] = s.cast();
    let mut client = Client::open(&mut s, 1, ClientKey::WRITE);
    let remove = AdminCommand::Remove { node: hovercraft_core::NodeId(other) };
    for command in [remove.clone(), AdminCommand::Status, AdminCommand::Snapshots] {
        let answer = client.command(&mut s, leader, &command).expect("the node answers");
        let reply = AdminReply::decode(&answer.body);
        let is_forbidden =
            matches!(&reply, Some(AdminReply::Refused(refusal)) if refusal.reason == RefusalReason::Forbidden);
        assert!(is_forbidden, "{command:?}: {reply:?}");
    }
    // Every client needs the members.
    let members = client.command(&mut s, leader, &AdminCommand::Members).expect("the node answers");
    assert_eq!(MembersReport::decode(&members.body).map(|report| report.membership.members.len()), Some(3));
    let mut operator = Client::open(&mut s, 2, ALL);
    let answer = operator.command(&mut s, leader, &remove).expect("the node answers");
    assert!(matches!(AdminReply::decode(&answer.body), Some(AdminReply::Accepted { .. })));
}
