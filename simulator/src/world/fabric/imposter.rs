//! Injects invalid internal messages, and checks that they have no effect.
//!
//! Each is a real message with a field that docs/internals/protocol/messages.md forbids, or one
//! that makes no sense in the receiver's state. Clients and gateways get [`Strays`] instead.

use std::net::Ipv4Addr;

use bytes::Bytes;
use hovercraft_core::message::{
    AggCommit, AppendAck, Armed, ENVELOPE_LEN, Envelope, Heartbeat, Installed, Message, NUMBER_MAX,
    ReadAck, ReadIndex, ReadRound, Refusal, Refused,
};
use hovercraft_core::snapshot::chunk_checksum;
use hovercraft_core::{GroupId, Incarnation, MemberId, Node, NodeId};
use hovercraft_multicast::Role;
use hovercraft_multicast::aggregator::{Aggregator, Counters};

use r2p2::{Address, Instant};
use rand::rngs::SmallRng;
use rand::{Rng, RngExt};

use super::strays::Strays;
use crate::addresses::{PEER_PORT, aggregator_address, peer_address};
use crate::checkers::{self, Violation};
use crate::flight::{Party, internal_kind, internal_packets, message};
use crate::streams::stream;
use crate::world::config::WorldConfig;

const UNKNOWN_PEER: Address = Address::v4(Ipv4Addr::new(10, 9, 0, 2), PEER_PORT);

/// Within the protocol's limit, but larger than in any real message.
const IMPLAUSIBLE_NUMBER: u64 = NUMBER_MAX - 1;
/// Attempts per real message. Each picks a random defect, and most don't apply to its kind.
const ATTEMPTS: u32 = 6;

#[derive(Debug)]
pub(crate) struct Imposter {
    share: f64,
    hosts: u16,
    rng: SmallRng,
    strays: Strays,
}

impl Imposter {
    pub(super) fn new(share: f64, world: &WorldConfig) -> Self {
        Self {
            share,
            hosts: world.hosts(),
            rng: stream(world.seed, "imposter", 0),
            strays: Strays::new(world.seed),
        }
    }

    pub(crate) fn strays(&mut self) -> &mut Strays {
        &mut self.strays
    }

    /// May feed a node invalid variants of the `packet` that it's about to receive, and checks that
    /// it rejects them.
    pub(crate) fn attack_node(
        &mut self,
        now: Instant,
        node: Option<&mut Node>,
        (sender, from): (Party, Address),
        packet: &Bytes,
    ) -> checkers::Result {
        let mut attempts = self.pick_attempt_count(packet);
        let Some(node) = node else { return Ok(()) };
        // A joint membership lasts only for a few messages.
        if node.membership().is_joint() {
            attempts = ATTEMPTS;
        }
        let receiver = Party::Node(node.me().node().0);
        let is_from_node = matches!(sender, Party::Node(_));
        if sender == receiver || attempts == 0 || !is_author(sender, packet) {
            return Ok(());
        }

        for _ in 0..attempts {
            // A node with a stale store ignores most messages without counting them.
            if node.stale_store().is_some() {
                break;
            }
            let Some(invalid) =
                forge_for_node(&mut self.rng, node, from, is_from_node, packet, self.hosts)
            else {
                continue;
            };

            expect_rejection(now, node, &invalid)?;
        }
        Ok(())
    }

    /// Follows a chunk that the node has just accepted with the next chunk of another snapshot.
    ///
    /// Any earlier, that chunk would be a valid start of a download.
    pub(crate) fn attack_download(
        now: Instant,
        node: &mut Node,
        from: Address,
        accepted: &Bytes,
    ) -> checkers::Result {
        let Some((envelope, Message::SnapshotChunk(mut next))) = message(accepted) else {
            return Ok(());
        };
        let number = (next.chunk.number + 1) % next.info.chunks();
        next.info.id ^= 1;
        next.chunk.number = number;
        next.chunk.bytes = vec![0; next.info.chunk_len(number)].into();
        next.chunk.checksum = chunk_checksum(number, &next.chunk.bytes);

        let Some(packet) = encode_damaged(&envelope, &Message::SnapshotChunk(next), Damage::None)
        else {
            return Ok(());
        };
        let invalid = InvalidMessage {
            from,
            packet,
            defect: "a chunk of another snapshot",
            must_be_counted: false,
        };
        expect_rejection(now, node, &invalid)
    }

    /// Follows an Arm that the aggregator has just accepted with a later one from another voter,
    /// for the same term.
    ///
    /// Any earlier, the aggregator couldn't know which of the two is the leader.
    pub(crate) fn attack_arming(
        now: Instant,
        number: u16,
        core: &mut Aggregator,
        accepted: &Bytes,
    ) -> checkers::Result {
        let Some((mut envelope, Message::Arm(mut arm))) = message(accepted) else {
            return Ok(());
        };
        let mut members = arm.members.iter();
        let Some(rival) = members.find(|member| member.voter && member.id != envelope.from) else {
            return Ok(());
        };
        let from = rival.address;
        envelope.from = rival.id;
        envelope.boot_id = rival.boot_id;
        arm.request += 1;

        let accepted_before = core.totals().arms_accepted;
        if let Some(packet) = encode_damaged(&envelope, &Message::Arm(arm), Damage::None) {
            core.handle_packet(now, from, &packet);
        }
        if core.totals().arms_accepted == accepted_before {
            return Ok(());
        }
        Err(Violation::InvalidMessageAccepted {
            receiver: Party::Aggregator(number),
            what: "a second leader of the term",
        })
    }

    pub(crate) fn attack_aggregator(
        &mut self,
        now: Instant,
        number: u16,
        core: &mut Aggregator,
        from: Address,
        packet: &Bytes,
    ) -> checkers::Result {
        let acceptance_counts = |counters: &Counters| {
            (
                counters.acks_counted,
                counters.acks_early,
                counters.arms_accepted,
                counters.appends_accepted,
            )
        };

        for _ in 0..self.pick_attempt_count(packet) {
            let Some(invalid) = forge_for_aggregator(&mut self.rng, from, packet) else {
                continue;
            };

            let before = acceptance_counts(core.totals());
            core.handle_packet(now, invalid.from, &invalid.packet);
            if acceptance_counts(core.totals()) != before {
                return Err(Violation::InvalidMessageAccepted {
                    receiver: Party::Aggregator(number),
                    what: invalid.defect,
                });
            }
        }
        Ok(())
    }

    /// Picks how many invalid variants of `packet` to try.
    ///
    /// Rare kinds of message are always attacked. Those for direct reads count as rare, because
    /// most runs have few or none.
    fn pick_attempt_count(&mut self, packet: &Bytes) -> u32 {
        let is_rare = matches!(
            internal_kind(packet),
            "arm"
                | "armed"
                | "installed"
                | "timeout_now"
                | "snapshot_chunk"
                | "read_round"
                | "read_ack"
                | "located"
        );
        if is_rare || self.rng.random_bool(self.share) {
            ATTEMPTS
        } else {
            0
        }
    }
}

struct InvalidMessage {
    from: Address,
    packet: Bytes,
    defect: &'static str,
    must_be_counted: bool,
}

fn expect_rejection(now: Instant, node: &mut Node, invalid: &InvalidMessage) -> checkers::Result {
    let state_before = protected_state(node);
    let rejected_before = rejected_count(node);
    node.handle_peer_packet(now, now, invalid.from, &invalid.packet);
    let went_uncounted = invalid.must_be_counted && rejected_count(node) == rejected_before;
    if protected_state(node) != state_before || went_uncounted {
        return Err(Violation::InvalidMessageAccepted {
            receiver: Party::Node(node.me().node().0),
            what: invalid.defect,
        });
    }
    Ok(())
}

/// Only if `sender` wrote the message itself is a changed copy sure to be invalid.
fn is_author(sender: Party, packet: &Bytes) -> bool {
    message(packet).is_some_and(|(envelope, _)| match sender {
        Party::Node(id) => envelope.from.node() == NodeId(id),
        Party::Aggregator(_) => envelope.from.node() == NodeId::NONE,
        _ => false,
    })
}

/// Injects a random defect into a real message. Returns `None` if it doesn't apply to this message
/// or the node's state.
fn forge_for_node(
    rng: &mut SmallRng,
    node: &Node,
    from: Address,
    is_from_node: bool,
    packet: &Bytes,
    hosts: u16,
) -> Option<InvalidMessage> {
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

    let mut source = from;
    let mut damage = Damage::None;
    let mut is_counted = true;
    let defect = match rng.random_range(0..27) {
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
        // A member that just moved is an unknown peer, whose Members message is valid with any boot
        // id.
        3 if is_from_node
            && node.has_heard_from(sender)
            && !matches!(message, Message::Members(_)) =>
        {
            envelope.boot_id ^= 1;
            "another boot id"
        }
        4 if is_from_node && !matches!(message, Message::Members(_)) => {
            // The next incarnation may have joined while this message was in flight, so skip well
            // past it.
            envelope.from = MemberId::new(
                sender.node(),
                Incarnation(sender.incarnation().0.saturating_add(1000)),
            );
            "a later incarnation"
        }
        5 => {
            envelope.from = if is_from_node {
                MemberId::new(NodeId(0), Incarnation(0))
            } else {
                MemberId::new(NodeId(1), Incarnation(1))
            };
            "a node id that messages of this kind must not have"
        }
        6 => {
            envelope.from = MemberId::new(NodeId(NodeId::MAX + 1), sender.incarnation());
            "a node id beyond the limit"
        }
        7 if !matches!(message, Message::Members(_)) => {
            let other = peer_address(rng.random_range(1..=hosts));
            // A node that moved may still be accepted at its original address.
            source = if other == peer_address(sender.node().0) || !is_from_node {
                UNKNOWN_PEER
            } else {
                other
            };
            "the address of another node"
        }
        8 => {
            damage = Damage::Longer;
            "a trailing byte"
        }
        9 => {
            damage = Damage::Shorter;
            "a missing byte"
        }
        10 if matches!(
            message,
            Message::AppendAck(_) | Message::Vote(_) | Message::VoteReply(_)
        ) =>
        {
            damage = Damage::Flag;
            "a flag out of range"
        }
        10 if is_one_whole_body(&message) => {
            damage = if rng.random_bool(0.5) {
                Damage::Head
            } else {
                Damage::Body
            };
            "a damaged request"
        }
        11 | 12 => {
            corrupt_field(rng, &mut message, node)?;
            "a number beyond the limit, or one that contradicts another"
        }
        13 if is_from_node && node.consensus().term() > 1 => {
            envelope.term = node.consensus().term() - 1;
            message = Message::TimeoutNow;
            "a TimeoutNow of an earlier term"
        }
        14 if is_from_node => {
            message = Message::Refused(Refused {
                reason: Refusal::OtherProcess,
                boot_id: rng.next_u64(),
                process: rng.next_u32(),
                stored: 0,
            });
            "a refusal of another process"
        }
        15 if is_from_node => {
            let mut members = node.committed_membership().clone();
            members.members.remove(&node.me());
            members.names.remove(&node.me());
            members.boot_ids.remove(&node.me());
            members
                .removed
                .insert(node.me().node(), node.me().incarnation());
            if node.cluster().is_complete() && rng.random_bool(0.5) {
                source = UNKNOWN_PEER;
                envelope.cluster.0 = 0;
                members.epoch += 100;
            }
            message = Message::Members(members);
            is_counted = false;
            "a membership that is not later than the known one, or of an unknown cluster"
        }
        16 if is_from_node && node.consensus().is_leader() => {
            let last = node.consensus().log().last();
            let term = node.consensus().term();
            envelope.term = term;
            message = Message::Installed(Installed {
                index: last,
                term: IMPLAUSIBLE_NUMBER,
            });
            // The sender may have left the group, in which case it's ignored.
            is_counted = false;
            "a snapshot whose last entry the leader does not have"
        }
        17 if !is_from_node && node.consensus().is_leader() => {
            envelope.term = node.consensus().term();
            message = Message::Armed(Armed {
                request: IMPLAUSIBLE_NUMBER,
                arm: 7,
            });
            "the reply to a request that was not sent"
        }
        18 if node.cluster().is_complete() => {
            envelope.cluster.0 = node.cluster().0 ^ (1 << rng.random_range(0..64));
            "another cluster id"
        }
        19 if is_from_node && node.consensus().is_leader() => {
            envelope.term = node.consensus().term();
            is_counted = false;
            message = Message::AppendAck(AppendAck {
                matched: node.consensus().log().last() + 1,
                ..AppendAck::default()
            });
            "an acknowledgement beyond the leader's log"
        }
        20 => {
            let Message::SnapshotChunk(message) = &mut message else {
                return None;
            };
            message.chunk.checksum ^= 1;
            envelope.term = node.consensus().term();
            is_counted = false;
            "a damaged chunk of a snapshot"
        }
        21 if node.consensus().term() > 1 => {
            envelope.term = node.consensus().term() - 1;
            match &mut message {
                Message::CommitNotice(_)
                | Message::ReadRound(_)
                | Message::ReadAck(_)
                | Message::Armed(_)
                | Message::AggCommit(_) => {}
                // Raft expects these to arrive late, so they're ignored without being counted.
                Message::Heartbeat(_) | Message::AppendAck(_) | Message::VoteReply(_) => {
                    is_counted = false;
                }
                Message::Append(append) => {
                    append.entries_term = append.entries_term.min(envelope.term);
                    is_counted = false;
                }
                _ => return None,
            }
            "an earlier term"
        }
        22 if is_from_node
            && node.consensus().term() > 0
            && node.consensus().leader() != Some(sender) =>
        {
            envelope.term = node.consensus().term();
            message = Message::TimeoutNow;
            "a TimeoutNow from a node that does not lead"
        }
        23 if is_from_node && node.consensus().is_leader() => {
            envelope.term = node.consensus().term();
            message = Message::Heartbeat(Heartbeat {
                is_copy: false,
                is_optional: false,
                last: node.consensus().log().last(),
                commit: node.consensus().commit(),
                time: Instant::ZERO,
            });
            "a second leader of the term"
        }
        24 if matches!(message, Message::AggCommit(_)) => {
            envelope.term = node.consensus().term() + 1;
            "a later term, which only a member can announce"
        }
        25 if node.consensus().is_leader() => {
            let Message::AggCommit(commit) = &mut message else {
                return None;
            };
            commit.members.retain(|member| member.id != node.me());
            commit.members.truncate(1);
            commit.members.first_mut()?.matched = node.consensus().log().last() + 1;
            is_counted = false;
            "an aggregated acknowledgement beyond the leader's log"
        }
        // A leader doesn't arm the aggregator during a change, so no real notice has this epoch.
        26 if node.membership().is_joint() => {
            let aggregator = MemberId::new(NodeId::NONE, Incarnation(0));
            envelope = Envelope {
                cluster: envelope.cluster,
                ..Envelope::new(envelope.group, aggregator, 1, node.consensus().term())
            };
            source = aggregator_address();
            message = Message::AggCommit(AggCommit {
                arm: 1,
                epoch: node.membership().epoch,
                commit: node.consensus().log().last(),
                members: Vec::new(),
            });
            is_counted = false;
            "the epoch of a joint membership"
        }
        _ => return None,
    };

    Some(InvalidMessage {
        from: source,
        packet: encode_damaged(&envelope, &message, damage)?,
        defect,
        must_be_counted: is_counted,
    })
}

fn is_one_whole_body(message: &Message) -> bool {
    let Message::Bodies(bodies) = message else {
        return false;
    };
    matches!(&bodies.found[..], [piece] if piece.is_whole())
}

/// Gives a random field an impossible value, or returns `None` if none is suitable.
fn corrupt_field(rng: &mut SmallRng, message: &mut Message, node: &Node) -> Option<()> {
    let field: usize = rng.random_range(0..4);
    let corrupts_entries_term = rng.random_bool(0.5);
    let is_leader = node.consensus().is_leader();
    match message {
        Message::Append(append) if corrupts_entries_term && !append.entries.0.is_empty() => {
            append.entries_term = IMPLAUSIBLE_NUMBER
        }
        Message::Append(append) => match field {
            0 => append.prev = NUMBER_MAX,
            1 => append.commit = NUMBER_MAX,
            2 => append.persisted = NUMBER_MAX,
            _ if append.prev > 0 => append.prev_term = 0,
            _ => return None,
        },
        Message::AppendAck(ack) => match field {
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
        Message::Heartbeat(heartbeat) if field < 2 => heartbeat.last = NUMBER_MAX,
        Message::Heartbeat(heartbeat) => heartbeat.commit = NUMBER_MAX,
        Message::CommitNotice(notice) => notice.commit = NUMBER_MAX,
        // Query numbers restart with each process, so this would answer all of the node's queries.
        Message::ReadRound(round) if field < 2 => {
            let me = node.me().node();
            let reply = round.replies.iter().find(|reply| reply.node == me)?;
            *round = ReadRound {
                round: None,
                commit: 0,
                replies: vec![ReadIndex {
                    process: !reply.process,
                    query: IMPLAUSIBLE_NUMBER,
                    index: 0,
                    ..*reply
                }],
            };
        }
        Message::ReadRound(round) => round.commit = NUMBER_MAX,
        Message::ReadAck(ack) if field < 2 => {
            *ack = ReadAck {
                round: Some(IMPLAUSIBLE_NUMBER),
                query: None,
            }
        }
        Message::ReadAck(ack) => ack.round = Some(NUMBER_MAX),
        Message::Vote(vote) => match field {
            0 => vote.last = NUMBER_MAX,
            1 => vote.last_term = NUMBER_MAX,
            2 => vote.commit = NUMBER_MAX,
            _ => vote.commit_term = NUMBER_MAX,
        },
        Message::VoteReply(reply) if field < 2 => reply.commit = NUMBER_MAX,
        Message::VoteReply(reply) => reply.commit_term = NUMBER_MAX,
        Message::Installed(installed) if field < 2 => installed.index = NUMBER_MAX,
        Message::Installed(installed) => installed.term = NUMBER_MAX,
        Message::Armed(armed) => armed.request = IMPLAUSIBLE_NUMBER,
        Message::AggCommit(commit) if is_leader && field < 2 => commit.arm ^= 1,
        Message::AggCommit(commit) => commit.epoch = IMPLAUSIBLE_NUMBER,
        _ => return None,
    }
    Some(())
}

fn forge_for_aggregator(
    rng: &mut SmallRng,
    from: Address,
    packet: &Bytes,
) -> Option<InvalidMessage> {
    let (mut envelope, mut message) = message(packet)?;
    let mut source = from;
    let defect = match (rng.random_range(0..7), &mut message) {
        (0, Message::AppendAck(ack)) if ack.arm > 1 => {
            ack.arm ^= 1;
            "another arm id"
        }
        (1, Message::AppendAck(ack)) if ack.arm != 0 => {
            ack.epoch = IMPLAUSIBLE_NUMBER;
            "another epoch"
        }
        (2, Message::AppendAck(_) | Message::Append(_)) => {
            envelope.term = IMPLAUSIBLE_NUMBER;
            "another term"
        }
        (3, Message::AppendAck(_) | Message::Append(_) | Message::Arm(_)) => {
            envelope.boot_id ^= 1;
            "another boot id"
        }
        (4, Message::AppendAck(_) | Message::Append(_) | Message::Arm(_)) => {
            source = UNKNOWN_PEER;
            "the address of no node"
        }
        (5, _) => {
            envelope.group = GroupId(envelope.group.0 ^ 1);
            "another group id"
        }
        (6, Message::Arm(arm)) => {
            for member in &mut arm.members {
                if member.id == envelope.from {
                    member.voter = false;
                }
            }
            "a leader that does not vote"
        }
        _ => return None,
    };

    Some(InvalidMessage {
        from: source,
        packet: encode_damaged(&envelope, &message, Damage::None)?,
        defect,
        must_be_counted: false,
    })
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Damage {
    None,
    Longer,
    Shorter,
    /// Sets the flag after the envelope to the invalid value 3.
    Flag,
    /// Flips a bit in the first unacknowledged seq of a `Bodies` message's first request.
    Head,
    Body,
}

/// Encodes a message and applies `damage`.
///
/// Returns `None` if `damage` doesn't apply, or the message needs several datagrams.
fn encode_damaged(envelope: &Envelope, message: &Message, damage: Damage) -> Option<Bytes> {
    let mut body = message.emit(envelope);
    match damage {
        Damage::None => {}
        Damage::Longer => body.push(0),
        Damage::Shorter => _ = body.pop(),
        Damage::Flag => body[ENVELOPE_LEN] = 3,
        Damage::Body => *body.last_mut()? ^= 1,
        Damage::Head => {
            let Message::Bodies(bodies) = message else {
                return None;
            };
            // Skip the identity and body counts, the session flag and the rest of the head.
            let offset = ENVELOPE_LEN + 4 + 16 * bodies.missing.len() + 4 + 1 + 51;
            *body.get_mut(offset)? ^= 1;
        }
    }

    let mut packets = internal_packets(&body);
    match packets.len() {
        1 => packets.pop(),
        _ => None,
    }
}

/// Everything that an invalid message must not change.
fn protected_state(node: &Node) -> [u64; 15] {
    let consensus = node.consensus();
    let counters = node.counters();
    let hard_state = consensus.hard_state();
    let members = consensus.membership().members.keys();
    let match_indexes = members.filter_map(|id| consensus.peer_progress(*id));
    [
        hard_state.term,
        hard_state.vote.map_or(0, MemberId::raft),
        consensus.role() as u64,
        consensus.leader().map_or(0, MemberId::raft),
        consensus.log().last(),
        consensus.commit(),
        consensus.verified(),
        node.unordered().len() as u64,
        match_indexes.map(|(matched, _)| matched).sum(),
        counters.snapshot_chunks_received,
        counters.aggregator_arms_confirmed,
        counters
            .agg_commits_received
            .wrapping_sub(counters.agg_commit_indexes_ignored_beyond_log),
        counters.bodies_fetched,
        counters.elections_started,
        counters.snapshots_received,
    ]
}

fn rejected_count(node: &Node) -> u64 {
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
        + counters.read_indexes_outdated
        + counters.peer_messages_ignored_stale_store
        + counters.peer_messages_ignored_no_peer_hello
        + counters.peer_messages_ignored_other_cluster
}
