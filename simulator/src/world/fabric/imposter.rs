//! Invalid messages from the addresses of nodes and aggregators: copies of real messages with one
//! field that docs/internals/protocol/messages.md forbids, and messages that make no sense at
//! present. Every receiver must refuse them without changing its state. A node must also count most
//! kinds as refused.

use std::net::Ipv4Addr;

use bytes::Bytes;
use hovercraft_core::message::{
    AppendAck, Armed, ENVELOPE_LEN, Envelope, Installed, Message, NUMBER_MAX, Refusal, Refused,
};
use hovercraft_core::{GroupId, Incarnation, MemberId, Node, NodeId};
use hovercraft_multicast::Role;
use hovercraft_multicast::aggregator::{Aggregator, Counters};

use r2p2::{Address, Instant};
use rand::rngs::SmallRng;
use rand::{Rng, RngCore};

use crate::addresses::{PEER_PORT, peer_address};
use crate::checkers::{self, Violation};
use crate::flight::{Party, internal, internal_packets, message};
use crate::streams::stream;
use crate::world::config::WorldConfig;

/// An address that belongs to no node.
const STRANGER: Address = Address::v4(Ipv4Addr::new(10, 9, 0, 2), PEER_PORT);

/// A number so high that no real message contains it, but still within the protocol's limit.
const FAR: u64 = NUMBER_MAX - 1;
/// Number of attempts to derive an invalid message from one real message. Each draws a random
/// defect, and most defects do not apply to the message's kind.
const ATTEMPTS: u32 = 6;

/// Source of invalid messages.
#[derive(Debug)]
pub(crate) struct Imposter {
    /// Fraction of the real messages before which invalid ones are injected, from 0 to 1.
    share: f64,
    /// Number of hosts in the world.
    hosts: u16,
    rng: SmallRng,
}

impl Imposter {
    /// Creates a source that injects invalid messages before the fraction `share` of the real ones.
    pub(super) fn new(share: f64, world: &WorldConfig) -> Self {
        Self {
            share,
            hosts: world.hosts(),
            rng: stream(world.seed, "imposter", 0),
        }
    }

    /// At random, hands invalid messages to a node that is about to receive `packet` from `sender`,
    /// and checks that they have no effect. `node` is `None` if the node does not run.
    pub(crate) fn deceive_node(
        &mut self,
        now: Instant,
        node: Option<&mut Node>,
        (sender, from): (Party, Address),
        packet: &Bytes,
    ) -> checkers::Result {
        let attempts = self.attempts(packet);
        let Some(node) = node else { return Ok(()) };
        let receiver = Party::Node(node.me().node().0);
        let is_node = matches!(sender, Party::Node(_));
        if sender == receiver || attempts == 0 || !is_author(sender, packet) {
            return Ok(());
        }
        for _ in 0..attempts {
            // A node with a stale store ignores most messages without counting them.
            if node.stale_store().is_some() {
                break;
            }
            let Some(invalid) = for_node(&mut self.rng, node, (from, is_node), packet, self.hosts)
            else {
                continue;
            };
            let before = (state(node), refused(node));
            node.handle_peer_packet(now, invalid.from, &invalid.packet);
            if before.0 != state(node) || invalid.is_counted && before.1 == refused(node) {
                return Err(Violation::InvalidMessageAccepted {
                    receiver,
                    what: invalid.what,
                });
            }
        }
        Ok(())
    }

    /// At random, hands invalid messages to the aggregator `number`, which is about to receive
    /// `packet`, and checks that it accepts none.
    pub(crate) fn deceive_aggregator(
        &mut self,
        now: Instant,
        number: u16,
        core: &mut Aggregator,
        from: Address,
        packet: &Bytes,
    ) -> checkers::Result {
        let accepted = |counters: &Counters| {
            (
                counters.acks_counted,
                counters.acks_early,
                counters.arms_accepted,
                counters.appends_accepted,
            )
        };
        for _ in 0..self.attempts(packet) {
            let Some((from, packet, what)) = for_aggregator(&mut self.rng, from, packet) else {
                continue;
            };
            let before = accepted(core.totals());
            core.handle_packet(now, from, &packet);
            if accepted(core.totals()) != before {
                return Err(Violation::InvalidMessageAccepted {
                    receiver: Party::Aggregator(number),
                    what,
                });
            }
        }
        Ok(())
    }

    /// Draws the number of attempts to make an invalid message from the real `packet`. Rare kinds
    /// of messages always get attempts.
    fn attempts(&mut self, packet: &Bytes) -> u32 {
        let is_rare = matches!(
            internal(packet),
            "arm" | "armed" | "installed" | "timeout_now" | "snapshot_chunk"
        );
        if is_rare || self.rng.random_bool(self.share) {
            ATTEMPTS
        } else {
            0
        }
    }
}

/// An invalid message.
struct Invalid {
    from: Address,
    packet: Bytes,
    /// Description of the mistake in the message.
    what: &'static str,
    /// Whether the receiver counts the message as refused.
    is_counted: bool,
}

/// Returns whether `sender` has written the message in `packet` itself. An aggregator also forwards
/// the Appends of a leader, and an attacker replays messages from any address. A change that is
/// invalid for the apparent sender may be valid for the author.
fn is_author(sender: Party, packet: &Bytes) -> bool {
    message(packet).is_some_and(|(envelope, _)| match sender {
        Party::Node(id) => envelope.from.node() == NodeId(id),
        Party::Aggregator(_) => envelope.from.node() == NodeId::NONE,
        _ => false,
    })
}

/// Makes an invalid message for a node from a real one.
fn for_node(
    rng: &mut SmallRng,
    node: &Node,
    (from, is_node): (Address, bool),
    packet: &Bytes,
    hosts: u16,
) -> Option<Invalid> {
    let (mut envelope, mut message) = message(packet)?;
    let sender = envelope.from;
    let may_have_no_term = matches!(
        message,
        Message::Fetch(_)
            | Message::Bodies(_)
            | Message::ForwardIds(_)
            | Message::Refused(_)
            | Message::MembersQuery(_)
            | Message::Members(_)
            | Message::PeerHelloAck(_)
            | Message::Locate(_)
            | Message::Located(_)
            | Message::Probe(_)
            | Message::Probed(_)
            | Message::RepairReply(_)
    );
    let mut at = from;
    let mut tail = Tail::Whole;
    let mut is_counted = true;
    let what = match rng.random_range(0..23) {
        0 => {
            envelope.term = NUMBER_MAX;
            "a term beyond the limit"
        }
        1 if !may_have_no_term => {
            envelope.term = 0;
            "term 0"
        }
        2 => {
            envelope.group = GroupId(envelope.group.0 ^ 1);
            "another group id"
        }
        // A member that has just moved is a stranger, whose membership counts with any boot id.
        3 if is_node && node.has_heard(sender) && !matches!(message, Message::Members(_)) => {
            envelope.boot_id ^= 1;
            "another boot id"
        }
        4 if is_node && !matches!(message, Message::Members(_)) => {
            // The very next incarnation may have become a member while this message was under way.
            envelope.from = MemberId::new(
                sender.node(),
                Incarnation(sender.incarnation().0.saturating_add(1000)),
            );
            "a later incarnation"
        }
        5 => {
            envelope.from = MemberId::new(
                NodeId(u16::from(!is_node)),
                Incarnation(u32::from(!is_node)),
            );
            "a node id that messages of this kind must not have"
        }
        6 => {
            envelope.from = MemberId::new(NodeId(NodeId::MAX + 1), sender.incarnation());
            "a node id beyond the limit"
        }
        7 if !matches!(message, Message::Members(_)) => {
            let other = peer_address(rng.random_range(1..=hosts));
            // A node that has moved may still be accepted at its first address.
            at = if other == peer_address(sender.node().0) || !is_node {
                STRANGER
            } else {
                other
            };
            "the address of another node"
        }
        8 => {
            tail = Tail::Longer;
            "a byte behind its end"
        }
        9 => {
            tail = Tail::Shorter;
            "a missing byte"
        }
        10 if matches!(
            message,
            Message::AppendAck(_) | Message::Vote(_) | Message::VoteReply(_)
        ) =>
        {
            tail = Tail::Flag;
            "a flag out of range"
        }
        10 if matches!(&message, Message::Bodies(bodies) if matches!(&bodies.found[..], [piece] if piece.is_whole())) =>
        {
            tail = if rng.random_bool(0.5) {
                Tail::Head
            } else {
                Tail::Body
            };

            "a damaged request"
        }
        16 if is_node && node.consensus().is_leader() => {
            let last = node.consensus().log().last();
            let term = node.consensus().term();
            envelope.term = term;
            message = Message::Installed(Installed {
                index: last,
                term: FAR,
            });
            // The sender may have left the group, and is then ignored.
            is_counted = false;
            "a snapshot whose last entry the leader does not have"
        }
        17 if !is_node && node.consensus().is_leader() => {
            envelope.term = node.consensus().term();
            message = Message::Armed(Armed {
                request: FAR,
                arm: 7,
            });
            "the reply to a request that was not sent"
        }
        18 if node.cluster().is_complete() => {
            envelope.cluster.0 = node.cluster().0 ^ 1 << rng.random_range(0..64);
            "another cluster id"
        }
        19 if is_node && node.consensus().is_leader() => {
            (envelope.term, is_counted) = (node.consensus().term(), false);
            message = Message::AppendAck(AppendAck {
                matched: node.consensus().log().last() + 1,
                ..AppendAck::default()
            });
            "an acknowledgement beyond the leader's log"
        }
        20 => {
            let Message::SnapshotChunk(said) = &mut message else {
                return None;
            };
            said.chunk.checksum ^= 1;
            (envelope.term, is_counted) = (node.consensus().term(), false);
            "a damaged chunk of a snapshot"
        }
        21 if node.consensus().term() > 1
            && matches!(
                message,
                Message::CommitNotice(_)
                    | Message::ReadRound(_)
                    | Message::ReadAck(_)
                    | Message::Armed(_)
                    | Message::AggCommit(_)
            ) =>
        {
            envelope.term = node.consensus().term() - 1;
            "an earlier term"
        }
        22 if is_node
            && node.consensus().term() > 0
            && node.consensus().leader() != Some(sender) =>
        {
            envelope.term = node.consensus().term();
            message = Message::TimeoutNow;
            "a TimeoutNow from a node that does not lead"
        }
        11 | 12 => {
            spoil(rng, &mut message, node)?;
            "a number beyond the limit, or one that contradicts another"
        }
        13 if is_node && node.consensus().term() > 1 => {
            envelope.term = node.consensus().term() - 1;
            message = Message::TimeoutNow;
            "a TimeoutNow of an earlier term"
        }
        14 if is_node => {
            message = Message::Refused(Refused {
                reason: Refusal::OtherProcess,
                boot_id: rng.next_u64(),
                process: rng.next_u32(),
                stored: 0,
            });
            "a refusal of another process"
        }
        15 if is_node => {
            let mut members = node.committed_membership().clone();
            members.members.remove(&node.me());
            members.names.remove(&node.me());
            members.boot_ids.remove(&node.me());
            members
                .removed
                .insert(node.me().node(), node.me().incarnation());
            if node.cluster().is_complete() && rng.random_bool(0.5) {
                (at, envelope.cluster.0, members.epoch) = (STRANGER, 0, members.epoch + 100);
            }
            message = Message::Members(members);
            is_counted = false;
            "a membership that is not later than the known one, or of an unknown cluster"
        }
        _ => return None,
    };
    Some(Invalid {
        from: at,
        packet: datagram(&envelope, &message, tail)?,
        what,
        is_counted,
    })
}

/// Makes one field of a message invalid.
fn spoil(rng: &mut SmallRng, message: &mut Message, node: &Node) -> Option<()> {
    let pick = rng.random_range(0..4);
    let is_later = rng.random_bool(0.5);
    let leads = node.consensus().is_leader();
    match message {
        Message::Append(append) if is_later && !append.entries.0.is_empty() => {
            append.entries_term = FAR
        }
        Message::Append(append) => match pick {
            0 => append.prev = NUMBER_MAX,
            1 => append.commit = NUMBER_MAX,
            2 => append.persisted = NUMBER_MAX,
            _ if append.prev > 0 => append.prev_term = 0,
            _ => return None,
        },
        Message::AppendAck(ack) => match pick {
            0 => ack.matched = NUMBER_MAX,
            1 => ack.applied = NUMBER_MAX,
            2 => ack.commit = NUMBER_MAX,
            _ => {
                *ack = AppendAck {
                    arm: 1,
                    heartbeat: true,
                    reject: None,
                    ..*ack
                }
            }
        },
        Message::Heartbeat(heartbeat) if pick < 2 => heartbeat.last = NUMBER_MAX,
        Message::Heartbeat(heartbeat) => heartbeat.commit = NUMBER_MAX,
        Message::CommitNotice(notice) => notice.commit = NUMBER_MAX,
        Message::ReadRound(round) => round.commit = NUMBER_MAX,
        Message::ReadAck(ack) => ack.round = Some(NUMBER_MAX),
        Message::Vote(vote) => {
            *[
                &mut vote.last,
                &mut vote.last_term,
                &mut vote.commit,
                &mut vote.commit_term,
            ][pick] = NUMBER_MAX;
        }
        Message::VoteReply(reply) if pick < 2 => reply.commit = NUMBER_MAX,
        Message::VoteReply(reply) => reply.commit_term = NUMBER_MAX,
        Message::Installed(installed) if pick < 2 => installed.index = NUMBER_MAX,
        Message::Installed(installed) => installed.term = NUMBER_MAX,
        Message::Armed(armed) => armed.request = FAR,
        Message::AggCommit(commit) if leads && pick < 2 => commit.arm ^= 1,
        Message::AggCommit(commit) => commit.epoch = FAR,
        _ => return None,
    }
    Some(())
}

/// Makes an invalid message for an aggregator from a real one. Returns its sender's address, the
/// datagram, and what is wrong.
fn for_aggregator(
    rng: &mut SmallRng,
    from: Address,
    packet: &Bytes,
) -> Option<(Address, Bytes, &'static str)> {
    let (mut envelope, mut message) = message(packet)?;
    let mut at = from;
    let what = match (rng.random_range(0..7), &mut message) {
        (0, Message::AppendAck(ack)) if ack.arm > 1 => {
            ack.arm ^= 1;
            "another arm id"
        }
        (1, Message::AppendAck(ack)) if ack.arm != 0 => {
            ack.epoch = FAR;
            "another epoch"
        }
        (2, Message::AppendAck(_) | Message::Append(_)) => {
            envelope.term = FAR;
            "another term"
        }
        (3, Message::AppendAck(_) | Message::Append(_) | Message::Arm(_)) => {
            envelope.boot_id ^= 1;
            "another boot id"
        }
        (4, Message::AppendAck(_) | Message::Append(_) | Message::Arm(_)) => {
            at = STRANGER;
            "the address of no node"
        }
        (5, _) => {
            envelope.group = GroupId(envelope.group.0 ^ 1);
            "another group id"
        }
        (6, Message::Arm(arm)) => {
            arm.members
                .iter_mut()
                .filter(|member| member.id == envelope.from)
                .for_each(|member| member.voter = false);
            "a leader that does not vote"
        }
        _ => return None,
    };
    Some((at, datagram(&envelope, &message, Tail::Whole)?, what))
}

/// How the bytes of a message are changed after it was encoded.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Tail {
    Whole,
    Longer,
    Shorter,
    /// The first byte after the envelope, a flag, is set to the invalid value 3.
    Flag,
    /// One bit is flipped in the first unacknowledged sequence number of the first request in a
    /// `Bodies` message.
    Head,
    /// One bit of the last byte is flipped.
    Body,
}

/// Writes a message as one datagram; `None` if it needs several.
fn datagram(envelope: &Envelope, message: &Message, tail: Tail) -> Option<Bytes> {
    let mut body = message.emit(envelope);
    match tail {
        Tail::Whole => {}
        Tail::Longer => body.push(0),
        Tail::Shorter => _ = body.pop(),
        Tail::Flag => body[ENVELOPE_LEN] = 3,
        Tail::Body => *body.last_mut()? ^= 1,
        Tail::Head => {
            let Message::Bodies(bodies) = message else {
                return None;
            };
            // Numbers of identities and bodies, the flag for a session, and the rest of the head.
            let at = ENVELOPE_LEN + 4 + 16 * bodies.missing.len() + 4 + 1 + 51;
            *body.get_mut(at)? ^= 1;
        }
    }
    let mut packets = internal_packets(&body);
    packets.pop().filter(|_| packets.is_empty())
}

/// Everything that an invalid message must not change.
fn state(node: &Node) -> [u64; 15] {
    let consensus = node.consensus();
    let counters = node.counters();
    let hard_state = consensus.hard_state();
    [
        hard_state.term,
        hard_state.vote.map_or(0, MemberId::raft),
        consensus.role() as u64,
        consensus.leader().map_or(0, MemberId::raft),
        consensus.log().last(),
        consensus.commit(),
        consensus.verified(),
        node.unordered().len() as u64,
        counters.acks_received - counters.acks_ignored_beyond_log,
        counters.snapshot_chunks_received,
        counters.aggregator_arms_confirmed,
        counters.agg_commits_received,
        counters.bodies_fetched,
        counters.elections_started,
        counters.snapshots_received,
    ]
}

/// Number of messages that a node has refused, for whatever reason.
fn refused(node: &Node) -> u64 {
    let counters = node.counters();
    counters.peer_packets_malformed
        + counters.peer_messages_ignored_malformed
        + counters.peer_messages_ignored_other_group
        + counters.peer_messages_ignored_other_process
        + counters.peer_messages_ignored_unknown_sender
        + counters.peer_messages_ignored_unexpected
        + counters.peer_messages_ignored_process_ended
        + counters.agg_commits_ignored_other_term
        + counters.agg_commits_ignored_other_arm
        + counters.agg_commits_ignored_other_epoch
        + counters.aggregator_arms_confirmed_late
        + counters.snapshot_reports_ignored
        + counters.snapshots_offered
        + counters.bodies_unexpected
        + counters.peer_messages_ignored_stale_store
        + counters.peer_messages_ignored_no_peer_hello
        + counters.peer_messages_ignored_other_cluster
}
