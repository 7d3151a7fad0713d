//! The aggregator saves a leader from processing every follower's acknowledgement, by merging them
//! into a single [`AggCommit`] for all members. A leader activates, or *arms*, the aggregator by
//! sending it an [`Arm`]. See docs/internals/protocol/aggregator.md.
//!
//! # Contract
//! The aggregator must be given the datagrams sent to the group as well as those sent to its own
//! address. Without multicast, the leader sends armed Appends only to the aggregator, which relays
//! them.
//!
//! # Invariants
//! - *The aggregator keeps only soft state.* Losing that state can't affect safety, and no message
//!   from an aggregator proves that a node is alive.
//!
//! - *Only acknowledgements for the current arming count.* They must match its id, term and epoch,
//!   and come from the process and address that the leader listed. The leader counts like any other
//!   member, up to the index it has *persisted*.
//!
//! - *The aggregator never announces* an index that is before the term's first entry, is beyond the
//!   leader's log, or lacks a majority of *voters*. Leaders don't arm it for joint memberships.
//!
//! - *Arm ids are unique*, even across processes, which makes restarts, rivals and late messages
//!   harmless.
//!
//! - *An arming is protected while its leader is active.* After [`AggregatorConfig::silence`] any
//!   leader of the group may take over, because the nodes may have been replaced while the
//!   aggregator was unreachable.

mod arming;
mod counters;

#[cfg(test)]
mod properties;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::time::Duration;

use arming::{AckRejection, Arming, PendingCommit};
use bytes::Bytes;
use r2p2::message::{MessageHead, write_packets};
use r2p2::wire::{Extensions, HEADER_LEN, MessageType, PAYLOAD_MAX, Policy};
use r2p2::{Address, Instant};

use crate::id::{ClusterId, GroupId, Incarnation, MemberId, NodeId};
use crate::message::{
    AggCommit, AggregatorInput, AppendAck, AppendHead, Arm, ArmMember, Armed, Envelope,
    MessageError, Writer, kind, parse_single_packet_message,
};
use crate::{Output, Role, To};
pub use counters::{Counters, Gauges};

/// Configuration of an [`Aggregator`].
#[derive(Clone, Debug)]
pub struct AggregatorConfig {
    /// A random number generated at startup, which keeps arm ids unique across processes.
    pub boot_id: u64,
    /// The groups to serve. All others are ignored.
    pub groups: Vec<GroupConfig>,
    /// Minimum interval between reports to the leader that don't advance the commit index.
    pub forward_after: Duration,
    /// How long to hold an acknowledgement that arrived before its Append.
    pub early_max: Duration,
    /// How long the current leader must be silent before an unknown one may take over.
    pub silence: Duration,
}

/// A group that an aggregator serves.
#[derive(Clone, Debug)]
pub struct GroupConfig {
    /// The group's id.
    pub group: GroupId,
    /// Source addresses of the nodes, which may arm the aggregator without waiting for `silence`.
    pub nodes: Vec<Address>,
    /// The group's multicast address. If `None`, the aggregator unicasts to each member and also
    /// relays the leader's Appends.
    pub multicast: Option<Address>,
}

impl AggregatorConfig {
    /// Creates a configuration with a `forward_after` of 100 µs, an `early_max` of 1 ms and a
    /// `silence` of 1 s.
    pub fn new(boot_id: u64, groups: Vec<GroupConfig>) -> Self {
        Self {
            boot_id,
            groups,
            forward_after: Duration::from_micros(100),
            early_max: Duration::from_millis(1),
            silence: Duration::from_secs(1),
        }
    }
}

/// The aggregator's sans-I/O state machine.
#[derive(Debug)]
pub struct Aggregator {
    config: AggregatorConfig,
    /// Indexed like `config.groups`.
    armings: Vec<Option<Arming>>,
    /// When each group's leader was last heard from or, until there is one, when an unknown address
    /// first tried to arm.
    leader_heard_at: Vec<Option<Instant>>,
    arming_count: u64,
    replies: Vec<Outgoing>,
    relayed: VecDeque<Outgoing>,
    rid: u16,
    counters: Counters,
}

#[derive(Debug)]
struct Outgoing {
    to: To,
    packet: Bytes,
}

// Both limits cover one receive batch. Leaders retry whatever is dropped.
const REPLIES_MAX: usize = 64;
const RELAYED_MAX: usize = 512;

impl Aggregator {
    /// Creates an unarmed aggregator.
    pub fn new(config: AggregatorConfig) -> Self {
        Self {
            armings: config.groups.iter().map(|_| None).collect(),
            leader_heard_at: vec![None; config.groups.len()],
            config,
            arming_count: 0,
            replies: Vec::new(),
            relayed: VecDeque::new(),
            rid: 0,
            counters: Counters::default(),
        }
    }

    /// Returns the counters.
    pub fn totals(&self) -> &Counters {
        &self.counters
    }

    /// Returns the current arm id for `group`, if it's armed.
    pub fn arm_id(&self, group: GroupId) -> Option<u64> {
        let index = self.group_index(group)?;
        self.armings[index].as_ref().map(|arming| arming.id)
    }

    /// Checks internal invariants for tests and simulations, and describes the first violation.
    pub fn check(&self) -> Result<(), String> {
        self.armings.iter().flatten().try_for_each(Arming::check)
    }

    fn group_index(&self, group: GroupId) -> Option<usize> {
        self.config
            .groups
            .iter()
            .position(|config| config.group == group)
    }

    fn receive(&mut self, now: Instant, from: Address, packet: &[u8]) {
        let Some((_, body)) = parse_single_packet_message(packet) else {
            self.counters.packets_malformed += 1;
            return;
        };
        let (envelope, input) = match AggregatorInput::parse(body) {
            Ok(parsed) => parsed,
            Err(MessageError::Version { .. }) => {
                self.counters.messages_ignored_other_version += 1;
                return;
            }
            Err(_) => {
                self.counters.messages_ignored_malformed += 1;
                return;
            }
        };
        let Some(index) = self.group_index(envelope.group) else {
            self.counters.messages_ignored_other_group += 1;
            return;
        };

        let arming = self.armings[index].as_ref();
        let is_other_cluster =
            arming.is_some_and(|arming| !arming.cluster.agrees_with(envelope.cluster));
        if is_other_cluster && !matches!(input, AggregatorInput::Arm(_)) {
            guard!("aggregator-other-cluster");
            self.counters.messages_ignored_other_cluster += 1;
            return;
        }

        match input {
            AggregatorInput::Append(head) => {
                self.handle_append(now, index, from, &envelope, &head, packet)
            }
            AggregatorInput::AppendAck(ack) => self.handle_ack(now, index, from, &envelope, ack),
            AggregatorInput::Arm(arm) => self.handle_arm(now, index, from, &envelope, &arm),
            AggregatorInput::Other => {
                self.counters.messages_ignored_not_needed += 1;
                // Heartbeats and the like still show that the leader is alive.
                if arming.is_some_and(|arming| arming.is_from_leader(from, &envelope)) {
                    self.leader_heard_at[index] = Some(now);
                }
            }
        }
    }

    /// Records an Append from the leader, and relays it to the followers if there is no multicast.
    fn handle_append(
        &mut self,
        now: Instant,
        index: usize,
        from: Address,
        envelope: &Envelope,
        head: &AppendHead,
        packet: &[u8],
    ) {
        if head.arm == 0 {
            self.counters.appends_ignored_not_armed += 1;
            return;
        }
        let Some(arming) = self.armings[index]
            .as_mut()
            .filter(|arming| arming.id == head.arm)
        else {
            guard!("aggregator-append-of-other-arming");
            self.counters.appends_ignored_other_arm += 1;
            return;
        };
        if !arming.is_from_leader(from, envelope) {
            guard!("aggregator-append-not-of-leader");
            self.counters.appends_ignored_not_leader += 1;
            return;
        }

        self.counters.appends_accepted += 1;
        self.leader_heard_at[index] = Some(now);
        arming.handle_append(now, head, &self.config);

        let Some(others) = &arming.relay_to else {
            return;
        };
        if self.relayed.len() >= RELAYED_MAX {
            self.counters.appends_dropped_full += 1;
            return;
        }
        self.relayed.push_back(Outgoing {
            to: others.clone(),
            packet: Bytes::copy_from_slice(packet),
        });
        self.counters.appends_forwarded += 1;
    }

    fn handle_ack(
        &mut self,
        now: Instant,
        index: usize,
        from: Address,
        envelope: &Envelope,
        ack: AppendAck,
    ) {
        let result = match &mut self.armings[index] {
            _ if ack.arm == 0 => Err(AckRejection::NotArmed),
            None => Err(AckRejection::OtherArm),
            Some(arming) => arming.handle_ack(now, from, envelope, ack, &self.config),
        };
        match result {
            Ok(()) => self.counters.acks_counted += 1,
            Err(reason) => self.counters.count_rejected_ack(reason),
        }
    }

    /// Starts a new arming for the group at `index`, unless the request is unauthorized or stale.
    fn handle_arm(
        &mut self,
        now: Instant,
        index: usize,
        from: Address,
        envelope: &Envelope,
        arm: &Arm,
    ) {
        let config = &self.config.groups[index];
        let current = self.armings[index].as_ref();
        let is_silent = |last_heard_at: Instant| now.since(last_heard_at) >= self.config.silence;

        let is_known_sender = config.nodes.contains(&from)
            || current.is_some_and(|arming| arming.has_member_at(from));
        if !is_known_sender {
            // If no leader has been heard yet, the silence is measured from this first attempt.
            let silent_since = *self.leader_heard_at[index].get_or_insert(now);
            if !is_silent(silent_since) {
                self.counters.arms_refused_unknown_sender += 1;
                return;
            }
        }

        let is_sender = |member: &ArmMember| {
            member.id == envelope.from
                && member.address == from
                && member.boot_id == envelope.boot_id
        };
        let is_from_voter = arm
            .members
            .iter()
            .any(|member| member.voter && is_sender(member));
        if !is_from_voter {
            self.counters.arms_refused_not_voter += 1;
            return;
        }

        // While its leader is active, an arming can only be replaced by a newer request.
        if let Some(current) = current
            && !self.leader_heard_at[index].is_some_and(is_silent)
        {
            let requested = (envelope.term, arm.request);
            let active = (current.term, current.request);
            let is_rival = envelope.term == current.term && envelope.from != current.leader;
            if guard!("aggregator-stale-arm", requested < active)
                || guard!("aggregator-second-leader", is_rival)
            {
                self.counters.arms_refused_stale += 1;
                return;
            }
            if requested == active {
                // Either a duplicate, or our reply was lost.
                let id = current.id;
                self.queue_armed_reply(from, envelope, arm.request, id);
                return;
            }
        }

        self.arming_count += 1;
        let id = arm_id(self.config.boot_id, self.arming_count);
        self.armings[index] = Some(Arming::new(id, envelope, arm, config.multicast));
        self.leader_heard_at[index] = Some(now);
        self.counters.arms_accepted += 1;
        self.queue_armed_reply(from, envelope, arm.request, id);
    }

    fn queue_armed_reply(&mut self, to: Address, leader: &Envelope, request: u64, arm: u64) {
        if self.replies.len() >= REPLIES_MAX {
            self.counters.replies_dropped += 1;
            return;
        }

        let mut message = self
            .envelope(leader.group, leader.cluster, leader.term)
            .emit(kind::ARMED);
        Armed { request, arm }.emit(&mut message);
        let packet = self.encode_packet(message);
        self.replies.push(Outgoing {
            to: To::One(to),
            packet,
        });
    }

    fn envelope(&self, group: GroupId, cluster: ClusterId, term: u64) -> Envelope {
        Envelope {
            cluster,
            ..Envelope::new(group, AGGREGATOR_SENDER_ID, self.config.boot_id, term)
        }
    }

    fn encode_packet(&mut self, message: Writer) -> Bytes {
        self.rid = self.rid.wrapping_add(1);
        let head = MessageHead {
            kind: MessageType::RaftMessage,
            policy: Policy::Fixed,
            rid: self.rid,
            extensions: Extensions::default(),
        };

        let mut datagram = Bytes::new();
        let written = write_packets(
            &head,
            &message.finish(),
            HEADER_LEN + PAYLOAD_MAX,
            &mut |packet| datagram = packet,
        );
        verify!(
            written.is_ok(),
            "a message with 16 members fits into one packet"
        );
        datagram
    }
}

impl Role for Aggregator {
    const NAME: &'static str = "aggregator";

    fn handle_packet(&mut self, now: Instant, from: Address, packet: &[u8]) {
        self.counters.packets_received += 1;
        self.receive(now, from, packet);
    }

    fn handle_timeout(&mut self, now: Instant) {
        for arming in self.armings.iter_mut().flatten() {
            arming.expire_early_acks(now, &self.config, &mut self.counters);
        }
    }

    fn poll_output(&mut self, now: Instant) -> Output {
        if let Some(Outgoing { to, packet }) = self.replies.pop() {
            return Output::Send { to, packet };
        }

        // Relay Appends before announcing the commit index that they led to.
        if let Some(Outgoing { to, packet }) = self.relayed.pop_front() {
            return Output::Send { to, packet };
        }

        for index in 0..self.armings.len() {
            let Some(arming) = &mut self.armings[index] else {
                continue;
            };
            let Some(PendingCommit { to, message }) = arming.poll_commit(now, &mut self.counters)
            else {
                continue;
            };

            let cluster = arming.cluster;
            let term = arming.term;
            let packet = self.encode_agg_commit(index, cluster, term, &message);
            return Output::Send { to, packet };
        }

        let next = self
            .armings
            .iter()
            .flatten()
            .filter_map(|arming| arming.next_timeout(&self.config))
            .min();
        Output::Timeout(next.unwrap_or(Instant::FAR_FUTURE))
    }

    fn counters(&self) -> Vec<(String, u64)> {
        self.counters
            .iter()
            .map(|(name, value)| (name.to_owned(), value))
            .collect()
    }

    fn gauges(&self) -> Vec<(String, u64)> {
        let armings = || self.armings.iter().flatten();
        let without_multicast = armings().filter(|arming| arming.relay_to.is_some());
        let gauges = Gauges {
            armed_groups: armings().count() as u64,
            groups_without_multicast: without_multicast.count() as u64,
        };
        gauges
            .iter()
            .map(|(name, value)| (name.to_owned(), value))
            .collect()
    }
}

impl Aggregator {
    fn encode_agg_commit(
        &mut self,
        index: usize,
        cluster: ClusterId,
        term: u64,
        commit: &AggCommit,
    ) -> Bytes {
        let group = self.config.groups[index].group;
        let mut message = self.envelope(group, cluster, term).emit(kind::AGG_COMMIT);
        commit.emit(&mut message);
        self.encode_packet(message)
    }
}

const AGGREGATOR_SENDER_ID: MemberId = MemberId::new(NodeId::NONE, Incarnation(0));

/// Derives the nonzero id of this process's `count`th arming with SplitMix64.
fn arm_id(boot_id: u64, count: u64) -> u64 {
    let mut id = boot_id.wrapping_add(count.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    id = (id ^ id >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    id = (id ^ id >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    (id ^ id >> 31).max(1)
}
