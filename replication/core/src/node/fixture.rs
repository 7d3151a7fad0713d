//! Fixtures for unit tests of the parts. The node under test is member 1 of a group of three.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use r2p2::message::MessageHead;
use r2p2::wire::{Extensions, HEADER_LEN, MessageType, Policy, Session};
use r2p2::{Address, DigestKey, Instant};

use super::context::Context;
use super::output::{Destination, Outbox, Output};
use super::peers::{Peers, Received};
use super::replica::wal::WalTracker;
use super::replica::{Duty, Replica};
use super::requests::bodies::Bodies;
use super::requests::execution::Execution;
use super::requests::intake::Intake;
use super::roles::leader::Leader;
use super::snapshots::Snapshots;
use crate::applier::Work;
use crate::config::NodeConfig;
use crate::consensus::Consensus;
use crate::id::{ClusterId, GroupId, Incarnation, LogIndex, MemberId, NodeId};
use crate::in_flight::sessionless_dedup::SessionlessDedup;
use crate::log::Log;
use crate::log::entry::{Entry, EntryKind, RequestHead, identity};
use crate::log::settings::Settings;
use crate::membership::{Addresses, Membership};
use crate::message::{
    Append, AppendAck, AppendEntries, AppendEntry, Envelope, Message, Vote, VoteReply,
};
use crate::service::Class;
use crate::storage::Stored;
use crate::storage::starts::Starts;

/// Creation time of the parts, and the default time for helpers.
pub(super) const START: Instant = Instant::ZERO;

pub(super) const CLIENT: Address = address(999);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum To {
    Member(u16),
    Group,
    Aggregator,
}

/// The parts that other parts borrow. The log starts with the settings of an initialized cluster.
pub(super) struct Parts {
    pub(super) config: Arc<NodeConfig>,
    pub(super) peers: Peers,
    pub(super) replica: Replica,
    pub(super) snapshots: Snapshots,
    pub(super) intake: Intake,
    pub(super) execution: Execution,
    pub(super) bodies: Bodies,
    pub(super) out: Outbox,
}

impl Parts {
    /// A node in term 0 with an empty log.
    pub(super) fn new(configure: impl FnOnce(&mut NodeConfig)) -> Self {
        let mut config = NodeConfig::new(member(1), group());
        configure(&mut config);
        let config = Arc::new(config);

        let stored = Stored::default();
        let mut out = Outbox::new(&config);
        let log = Log::new(group())
            .with_settings(settings())
            .with_wal(config.durable);
        let mut replica = Replica::new(
            &config,
            log,
            stored.hard_state,
            stored.number,
            Starts::default(),
        );

        let mut peers = Peers::new(
            START,
            &config,
            &stored,
            Starts::default(),
            &mut replica,
            &mut out,
        );
        peers.sync_membership(&mut Context::new(START, replica.raft(), &mut out));
        while out.pop().is_some() {}

        let mut snapshots = Snapshots::new(START, &config, None);
        snapshots.resume(WalTracker::default());
        Self {
            peers,
            snapshots,
            intake: Intake::new(START, &config, classify),
            execution: Execution::new(&config, Some(replica.raft().log())),
            bodies: Bodies::new(&config, SessionlessDedup::new(config.limits.sessionless)),
            replica,
            out,
            config,
        }
    }

    /// A follower of member 2 in term 1, with an empty log.
    pub(super) fn following(configure: impl FnOnce(&mut NodeConfig)) -> Self {
        let mut parts = Self::new(configure);
        parts.step(|raft| raft.step_heartbeat(member(2), 1));
        parts
    }

    /// The newly elected leader of term 1, with entry 1 still uncommitted.
    pub(super) fn elected(configure: impl FnOnce(&mut NodeConfig)) -> (Self, Leader) {
        let mut parts = Self::new(configure);
        parts.step(Consensus::campaign);
        for pre in [true, false] {
            parts.step(|raft| raft.step_vote_reply(member(2), 1, &VoteReply { pre, ..granted() }));
        }

        let leader = Leader::new(
            START,
            &parts.config,
            START,
            parts.replica.raft(),
            0,
            &parts.peers,
            &parts.bodies,
        );
        parts.outputs();
        (parts, leader)
    }

    /// The leader of term 1 after it has committed entry 1. Both followers are in step.
    pub(super) fn leading(configure: impl FnOnce(&mut NodeConfig)) -> (Self, Leader) {
        let (mut parts, mut leader) = Self::elected(configure);
        parts.replicate(START, &mut leader);
        parts.acknowledge(START, &mut leader, 2);
        parts.acknowledge(START, &mut leader, 3);
        parts.replicate(START, &mut leader);
        (parts, leader)
    }

    /// Steps Raft, processes its output and returns the resulting duties.
    pub(super) fn step(&mut self, step: impl FnOnce(&mut Consensus)) -> Vec<Duty> {
        let Self {
            replica,
            peers,
            bodies,
            execution,
            out,
            ..
        } = self;
        replica.step(step);
        let messages = replica.store(START, bodies, execution, out).into_iter();
        let duties = messages
            .filter_map(|message| replica.translate(message, |id| peers.process_of(id), out))
            .collect();
        replica.take_role_change(out);
        duties
    }

    /// Appends entries, by proposing them as leader or else receiving them from member 2.
    pub(super) fn extend(&mut self, entries: Vec<AppendEntry>) -> Vec<Duty> {
        self.step(|raft| match raft.other_leader() {
            Some(leader) => raft.step_append(leader, 1, append(raft.log().last(), entries)),
            None => assert!(raft.propose(entries)),
        })
    }

    /// Adds [`request`] `seq` to the unordered set.
    pub(super) fn insert_request(&mut self, seq: u64) {
        let (head, body) = request(seq);
        self.bodies
            .insert(
                START,
                crate::in_flight::unordered::Arrival::at(START),
                &head,
                body,
            )
            .expect("the unordered set is not full");
    }

    /// Adds [`request`] `seq` to the log.
    pub(super) fn log_request(&mut self, seq: u64, replier: u16) {
        self.insert_request(seq);
        self.extend(vec![entry(seq, replier)]);
    }

    pub(super) fn write_batch(&mut self) {
        let limit = self.replica.compaction_limit(self.execution.applied());
        let compacted = self
            .snapshots
            .advance_compaction(limit, self.replica.raft().log());
        self.replica
            .persist(compacted, self.snapshots.wal_mut(), &mut self.out);
    }

    /// Writes the next batch and reports it as persisted.
    pub(super) fn persist(&mut self) {
        self.write_batch();
        let Some(Output::Persist(batch)) = self.outputs().pop() else {
            panic!("no batch is written")
        };
        if let Some((index, term)) = self.replica.mark_persisted(batch.number, &mut self.out) {
            self.step(|raft| raft.mark_persisted(index, term));
        }
        self.replica.release_promises(true, &mut self.out);
    }

    /// Commits a follower's whole log and returns the applier's work.
    pub(super) fn commit(&mut self) -> Vec<Work> {
        self.replica
            .commit_by_notice(self.replica.raft().log().last());
        self.execution.dispatch(
            LogIndex::MAX,
            self.snapshots.fetchable(),
            &mut self.bodies,
            &mut Context::new(START, self.replica.raft(), &mut self.out),
        );
        self.work()
    }

    /// Delivers a heartbeat reply from `from` that acknowledges the whole log.
    pub(super) fn acknowledge(&mut self, now: Instant, leader: &mut Leader, from: u16) {
        let from = member(from);
        let matched = self.replica.raft().log().last();
        let ack = AppendAck {
            matched,
            heartbeat: true,
            version: 1,
            ..AppendAck::default()
        };

        let counted = leader
            .record_ack(
                from,
                &ack,
                &mut Context::new(now, self.replica.raft(), &mut self.out),
            )
            .expect("a follower");
        self.step(|raft| raft.step_ack(from, 1, &counted));
        leader.replicator_mut().follow_up_on_ack(
            from,
            &ack,
            &mut Context::new(now, self.replica.raft(), &mut self.out),
        );
    }

    /// Runs the leader's replication and returns the messages it sent.
    pub(super) fn replicate(&mut self, now: Instant, leader: &mut Leader) -> Vec<(To, Message)> {
        leader.replicate(
            0,
            &self.peers,
            &mut Context::new(now, self.replica.raft(), &mut self.out),
        );
        self.sent()
    }

    /// Delivers a single-datagram message from its sender's address.
    pub(super) fn receive(&mut self, envelope: Envelope, message: &Message) -> Received {
        let packet = packet(
            MessageType::RaftMessage,
            Policy::Fixed,
            Extensions::default(),
            &message.emit(&envelope),
        );
        let from = addresses(envelope.from.node().0).peers;
        self.peers
            .receive(START, from, &packet, &mut self.replica, &mut self.out)
    }

    pub(super) fn outputs(&mut self) -> Vec<Output> {
        std::iter::from_fn(|| self.out.pop()).collect()
    }

    /// Drains the outbox and returns the peer messages, each of which must fit in one datagram.
    pub(super) fn sent(&mut self) -> Vec<(To, Message)> {
        let sent = self.outputs().into_iter().filter_map(|output| {
            let Output::Peers { to, packet } = output else {
                return None;
            };
            let to = match to {
                Destination::Peer { node, .. } => To::Member(node.0),
                Destination::Group => To::Group,
                Destination::Aggregator { .. } => To::Aggregator,
            };
            let (_, message) =
                Message::parse(&packet.slice(HEADER_LEN..)).expect("a whole message");
            Some((to, message))
        });
        sent.collect()
    }

    /// Drains the outbox and returns the applier's work.
    pub(super) fn work(&mut self) -> Vec<Work> {
        self.outputs()
            .into_iter()
            .filter_map(|output| match output {
                Output::Apply(work) => Some(work),
                _ => None,
            })
            .collect()
    }
}

/// Returns the time `millis` after [`START`].
pub(super) fn at(millis: u64) -> Instant {
    START + Duration::from_millis(millis)
}

pub(super) fn member(id: u16) -> MemberId {
    MemberId::new(NodeId(id), Incarnation(1))
}

pub(super) const fn address(port: u16) -> Address {
    Address::v4(std::net::Ipv4Addr::LOCALHOST, port)
}

pub(super) fn addresses(id: u16) -> Addresses {
    Addresses {
        peers: address(7000 + id),
        requests: address(8000 + id),
        group_requests: None,
    }
}

/// The voters 1, 2 and 3.
pub(super) fn group() -> Membership {
    Membership::from_voters((1..=3).map(|id| (member(id), addresses(id))))
}

/// The settings of an initialized cluster.
pub(super) fn settings() -> Settings {
    Settings {
        cluster: ClusterId(1 << 32 | 1),
        ..Settings::default()
    }
    .with_service_version(1)
}

/// The envelope of a member in term 1. Its boot id is its node id.
pub(super) fn envelope(from: u16) -> Envelope {
    Envelope::new(GroupId(1), member(from), from.into(), 1)
}

/// A single-packet R2P2 message.
pub(super) fn packet(
    kind: MessageType,
    policy: Policy,
    extensions: Extensions,
    body: &[u8],
) -> Bytes {
    MessageHead {
        kind,
        policy,
        rid: 1,
        extensions,
    }
    .packets(body, 1472)
    .unwrap()
    .remove(0)
}

/// A 5-byte write in session 7.
pub(super) fn request(seq: u64) -> (RequestHead, Bytes) {
    let session = Some(Session {
        client: 7,
        seq,
        first_unacked: 1,
    });
    let body = Bytes::from_static(b"write");
    let identity = identity(&DigestKey::default(), CLIENT, 0, session.as_ref(), 0, &body);
    let head = RequestHead {
        client: CLIENT,
        session,
        identity,
        body_len: 5,
        ..RequestHead::NONE
    };
    (head, body)
}

/// The entry for [`request`] `seq`.
pub(super) fn entry(seq: u64, replier: u16) -> AppendEntry {
    let entry = Entry {
        kind: EntryKind::Request,
        replier: NodeId(replier),
        request: request(seq).0,
        ..Entry::term_start()
    };
    AppendEntry { entry, body: None }
}

/// The entry that changes the membership to `next`.
pub(super) fn membership_entry(next: &Membership) -> AppendEntry {
    let body = Bytes::from(next.emit());
    AppendEntry {
        entry: Entry::membership(body.len(), START),
        body: Some(body),
    }
}

/// The entry that changes the settings to `next`.
pub(super) fn settings_entry(next: &Settings) -> AppendEntry {
    let body = next.emit();
    AppendEntry {
        entry: Entry::settings(body.len(), START),
        body: Some(body),
    }
}

/// No-op entries.
pub(super) fn blanks(count: usize) -> Vec<AppendEntry> {
    vec![
        AppendEntry {
            entry: Entry::term_start(),
            body: None
        };
        count
    ]
}

/// An Append of term 1 that commits nothing.
pub(super) fn append(prev: LogIndex, entries: Vec<AppendEntry>) -> Append {
    let entries = AppendEntries(entries);
    Append {
        prev,
        prev_term: prev.min(1),
        commit: 0,
        persisted: 0,
        arm: 0,
        entries_term: 1,
        entries,
        skips: Vec::new(),
    }
}

/// A vote or pre-vote request from a candidate with an empty log.
pub(super) fn vote(pre: bool) -> Vote {
    Vote {
        pre,
        transfer: false,
        last: 0,
        last_term: 0,
        commit: 0,
        commit_term: 0,
    }
}

/// A vote for a process whose boot id and number are 0.
pub(super) fn granted() -> VoteReply {
    VoteReply {
        pre: false,
        reject: false,
        commit: 0,
        commit_term: 0,
        boot_id: 0,
        process: 0,
    }
}

/// Asserts that a `check` method failed with a message containing `words`.
#[track_caller]
pub(super) fn assert_broken(checked: Result<(), String>, words: &str) {
    assert!(
        checked.as_ref().is_err_and(|text| text.contains(words)),
        "{checked:?}"
    );
}

pub(super) fn classify(_: u32, body: &[u8]) -> Class {
    if body == b"read" {
        Class::Read
    } else {
        Class::Write
    }
}
