//! The aggregator combines the acknowledgements of a group into one message to all members
//! (docs/internals/protocol/aggregator.md).
//!
//! # Operation
//! A leader *arms* the aggregator: it sends [`Arm`] with the group's members for this term, and
//! gets an arm id. Its next Appends carry this id, and followers acknowledge them to the aggregator
//! instead of the leader. When a majority of the voters has acknowledged a new index of the term,
//! the aggregator sends [`AggCommit`] with the commit index and the acknowledgements of all
//! members. It tells the leader of other changes at most every [`AggregatorConfig::forward_after`].
//!
//! # Contract
//! The core implements [`Role`]. It must receive all datagrams to its own address and all datagrams
//! to the group. For the latter it joins the multicast group, or nodes send to it as to a member.
//!
//! Without multicast, a leader sends Appends with an arm id only to the aggregator, which forwards
//! them unchanged to all other members.
//!
//! Within a batch, acknowledgements may arrive before their Appends. An acknowledgement beyond the
//! known end of the leader's log waits for [`AggregatorConfig::early_max`].
//!
//! # Invariants
//! - *Soft state only.* Losing the state costs performance, not safety. No message of an aggregator
//!   proves that a node is alive.
//!
//! - *It counts facts, not messages.* The arm id, term and epoch of an acknowledgement must match
//!   the arming. It must come from the process and address that the leader stated for the member.
//!   The leader counts like any other member, with the index that it has *persisted*. The epoch
//!   comes from the sender's own log, so a member with a newer membership does not count for an
//!   older one.
//!
//! - *It never announces* an index before the first one of the term, an index beyond the leader's
//!   log, or an index that fewer than a majority of the *voters* has acknowledged. Leaders do not
//!   arm it for joint memberships.
//!
//! - *Arm ids are unique*, also across processes. Therefore restarts, second leaders, second
//!   aggregators and late messages are harmless.
//!
//! - *An arming is protected while its leader is heard.* During that time the aggregator refuses
//!   earlier terms, and leaders that neither the configuration nor the arming names. After
//!   [`AggregatorConfig::silence`] any leader of the group may arm it. All nodes may have been
//!   replaced, or the group restarted, while this process or its network was down.
//!
//! - *Memory is bounded.* The groups are those of the configuration. Each has one arming with at
//!   most [`MEMBERS_MAX`](crate::message::MEMBERS_MAX) members and one early acknowledgement per
//!   member. Invalid packets are counted by reason ([`Counters`]) and have no other effect.

mod arming;
mod counters;

#[cfg(test)]
mod properties;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::time::Duration;

use arming::{Arming, Refused};
use bytes::Bytes;
use r2p2::message::{MessageHead, write_packets};
use r2p2::wire::{Extensions, HEADER_LEN, MessageType, PAYLOAD_MAX, Policy};
use r2p2::{Address, Instant};

use crate::id::{ClusterId, GroupId, Incarnation, MemberId, NodeId};
use crate::message::{
    AggCommit, AppendAck, AppendHead, Arm, ArmMember, Armed, Envelope, MessageError, Seen, Writer,
    kind, whole_message,
};
use crate::{Output, Role, To};
pub use counters::{Counters, Gauges};

/// Configuration of an [`Aggregator`].
#[derive(Clone, Debug)]
pub struct AggregatorConfig {
    /// Random number that the process draws at its start. The ids that the aggregator gives to
    /// leaders (arm ids) derive from it, so that no two processes use the same ids.
    pub boot_id: u64,
    /// The groups that this aggregator serves. It ignores all others.
    pub groups: Vec<GroupConfig>,
    /// Minimum time between two messages in which the aggregator tells the leader of
    /// acknowledgements that have not advanced the commit index (`d` in
    /// docs/internals/protocol/aggregator.md).
    pub forward_after: Duration,
    /// How long the aggregator keeps a follower's acknowledgement that has arrived before the
    /// leader's Append that it acknowledges.
    pub early_max: Duration,
    /// Time without a message from the current leader after which an unknown leader may arm (take
    /// over) the aggregator.
    pub silence: Duration,
}

/// A group that an aggregator serves.
#[derive(Clone, Debug)]
pub struct GroupConfig {
    /// Id of the group.
    pub group: GroupId,
    /// Source addresses of the group's nodes. A leader at one of them may arm the aggregator
    /// without waiting for `silence`.
    pub nodes: Vec<Address>,
    /// Multicast address of all nodes. With `None`, the aggregator sends a copy of each message to
    /// each member, and also relays the leader's Appends.
    pub multicast: Option<Address>,
}

impl AggregatorConfig {
    /// Creates the configuration of an aggregator that serves `groups`. `boot_id` is a random
    /// number that the process draws at its start. The other fields get their defaults:
    /// `forward_after` 100 µs, `early_max` 1 ms and `silence` 1 s.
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

/// The aggregator's state machine, without I/O. It merges the acknowledgements of a group into one
/// message. See the module for its contract.
#[derive(Debug)]
pub struct Aggregator {
    config: AggregatorConfig,
    /// For each configured group, the state for the leader that currently uses the aggregator.
    /// `None` if no leader has armed (activated) it.
    armed: Vec<Option<Arming>>,
    /// For each replication group, when this aggregator last heard from the leader that it serves.
    /// Until it has served one, this is when an unknown address first asked to be served.
    heard: Vec<Option<Instant>>,
    /// Number of Arm requests accepted so far, with which leaders set up this aggregator. The id of
    /// each new setup is derived from it.
    count: u64,
    /// Replies to leaders that wait to be sent.
    answers: Vec<(Address, Bytes)>,
    /// Appends that wait to be forwarded, oldest first.
    relayed: VecDeque<(To, Bytes)>,
    rid: u16,
    counters: Counters,
}

/// Maximum number of the aggregator's replies that wait to be sent. It is enough for one batch of
/// received packets. Further replies are dropped, and leaders retransmit their requests.
const REPLIES_MAX: usize = 64;
/// Maximum number of Append messages that wait for the aggregator to forward them. It suffices for
/// one batch of received packets. Further Appends are dropped, and leaders retransmit them.
const RELAYED_MAX: usize = 512;

impl Aggregator {
    /// Creates an aggregator that no leader uses yet.
    pub fn new(config: AggregatorConfig) -> Self {
        Self {
            armed: config.groups.iter().map(|_| None).collect(),
            heard: vec![None; config.groups.len()],
            config,
            count: 0,
            answers: Vec::new(),
            relayed: VecDeque::new(),
            rid: 0,
            counters: Counters::default(),
        }
    }

    /// Returns the counters.
    pub fn totals(&self) -> &Counters {
        &self.counters
    }

    /// Returns the id under which a leader of `group` has set up this aggregator to merge
    /// acknowledgements. `None` if no leader has set it up.
    pub fn arm_id(&self, group: GroupId) -> Option<u64> {
        let at = self.place(group)?;
        self.armed[at].as_ref().map(|arming| arming.id)
    }

    /// Checks the invariants of the aggregator, for tests and simulations.
    ///
    /// # Errors
    /// A description of the first invariant that does not hold, which is a bug in the aggregator.
    pub fn check(&self) -> Result<(), String> {
        self.armed.iter().flatten().try_for_each(Arming::check)
    }

    fn place(&self, group: GroupId) -> Option<usize> {
        self.config
            .groups
            .iter()
            .position(|config| config.group == group)
    }

    fn receive(&mut self, now: Instant, from: Address, packet: &[u8]) {
        let Some((_, body)) = whole_message(packet) else {
            self.counters.packets_malformed += 1;
            return;
        };
        let (envelope, seen) = match Seen::parse(body) {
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
        let Some(at) = self.place(envelope.group) else {
            self.counters.messages_ignored_other_group += 1;
            return;
        };
        let is_other = self.armed[at]
            .as_ref()
            .is_some_and(|arming| !arming.cluster.agrees_with(envelope.cluster));
        if is_other && !matches!(seen, Seen::Arm(_)) {
            guard!("aggregator-other-cluster");
            self.counters.messages_ignored_other_cluster += 1;
            return;
        }
        match seen {
            Seen::Append(head) => self.see_append(now, at, from, &envelope, &head, packet),
            Seen::AppendAck(ack) => self.count_ack(now, at, from, &envelope, ack),
            Seen::Arm(arm) => self.arm(now, at, from, &envelope, &arm),
            Seen::Other => {
                self.counters.messages_ignored_not_needed += 1;
                // Any message of the leader shows that it is alive, for example a heartbeat.
                if self.armed[at]
                    .as_ref()
                    .is_some_and(|arming| arming.is_leader(from, &envelope))
                {
                    self.heard[at] = Some(now);
                }
            }
        }
    }

    fn see_append(
        &mut self,
        now: Instant,
        at: usize,
        from: Address,
        envelope: &Envelope,
        head: &AppendHead,
        packet: &[u8],
    ) {
        if head.arm == 0 {
            self.counters.appends_ignored_not_armed += 1;
            return;
        }
        let Some(arming) = self.armed[at]
            .as_mut()
            .filter(|arming| arming.id == head.arm)
        else {
            guard!("aggregator-append-of-other-arming");
            self.counters.appends_ignored_other_arm += 1;
            return;
        };
        if !arming.is_leader(from, envelope) {
            guard!("aggregator-append-not-of-leader");
            self.counters.appends_ignored_not_leader += 1;
            return;
        }
        self.counters.appends_accepted += 1;
        self.heard[at] = Some(now);
        arming.see_append(now, head, &self.config);
        if let Some(others) = &arming.others {
            if self.relayed.len() < RELAYED_MAX {
                self.relayed
                    .push_back((others.clone(), Bytes::copy_from_slice(packet)));
                self.counters.appends_forwarded += 1;
            } else {
                self.counters.appends_dropped_full += 1;
            }
        }
    }

    fn count_ack(
        &mut self,
        now: Instant,
        at: usize,
        from: Address,
        envelope: &Envelope,
        ack: AppendAck,
    ) {
        let counted = match &mut self.armed[at] {
            _ if ack.arm == 0 => Err(Refused::NotArmed),
            None => Err(Refused::OtherArm),
            Some(arming) => arming.acknowledge(now, from, envelope, ack, &self.config),
        };
        match counted {
            Ok(()) => self.counters.acks_counted += 1,
            Err(refused) => self.counters.refuse(refused),
        }
    }

    fn arm(&mut self, now: Instant, at: usize, from: Address, envelope: &Envelope, arm: &Arm) {
        let config = &self.config.groups[at];
        let is_silent = |heard: Instant| now.since(heard) >= self.config.silence;
        let before = self.armed[at].as_ref();
        let is_known =
            config.nodes.contains(&from) || before.is_some_and(|arming| arming.is_member_at(from));
        if !is_known && !is_silent(*self.heard[at].get_or_insert(now)) {
            self.counters.arms_refused_unknown_sender += 1;
            return;
        }
        let before = before.filter(|_| !self.heard[at].is_some_and(is_silent));
        let leads = |member: &&ArmMember| {
            member.id == envelope.from
                && member.voter
                && member.address == from
                && member.boot_id == envelope.boot_id
        };
        if !arm.members.iter().any(|member| leads(&member)) {
            self.counters.arms_refused_not_voter += 1;
            return;
        }
        if let Some(before) = before {
            let theirs = (envelope.term, arm.request);
            let ours = (before.term, before.request);
            let is_other = envelope.term == before.term && envelope.from != before.leader;
            if guard!("aggregator-stale-arm", theirs < ours)
                || guard!("aggregator-second-leader", is_other)
            {
                self.counters.arms_refused_stale += 1;
                return;
            }
            if theirs == ours {
                // This is a copy of the request, or the reply to it was lost.
                let id = before.id;
                self.answer(from, envelope, arm.request, id);
                return;
            }
        }
        self.count += 1;
        let id = arm_id(self.config.boot_id, self.count);
        let next = Arming::new(id, envelope, arm, config.multicast);
        self.armed[at] = Some(next);
        self.heard[at] = Some(now);
        self.counters.arms_accepted += 1;
        self.answer(from, envelope, arm.request, id);
    }

    fn answer(&mut self, to: Address, asked: &Envelope, request: u64, arm: u64) {
        if self.answers.len() >= REPLIES_MAX {
            self.counters.replies_dropped += 1;
            return;
        }
        let mut message = self
            .envelope(asked.group, asked.cluster, asked.term)
            .emit(kind::ARMED);
        Armed { request, arm }.emit(&mut message);
        let packet = self.packet(message);
        self.answers.push((to, packet));
    }

    fn envelope(&self, group: GroupId, cluster: ClusterId, term: u64) -> Envelope {
        Envelope {
            cluster,
            ..Envelope::new(group, NOBODY, self.config.boot_id, term)
        }
    }

    fn packet(&mut self, message: Writer) -> Bytes {
        self.rid = self.rid.wrapping_add(1);
        let head = MessageHead {
            kind: MessageType::RaftMessage,
            policy: Policy::Fixed,
            rid: self.rid,
            extensions: Extensions::default(),
        };
        let mut only = Bytes::new();
        let written = write_packets(
            &head,
            &message.finish(),
            HEADER_LEN + PAYLOAD_MAX,
            &mut |packet| only = packet,
        );
        verify!(
            written.is_ok(),
            "a message with 16 members fits into one packet"
        );
        only
    }
}

impl Role for Aggregator {
    const NAME: &'static str = "aggregator";

    fn handle_packet(&mut self, now: Instant, from: Address, packet: &[u8]) {
        self.counters.packets_received += 1;
        self.receive(now, from, packet);
    }

    fn handle_timeout(&mut self, now: Instant) {
        for arming in self.armed.iter_mut().flatten() {
            arming.forget_early(now, &self.config, &mut self.counters);
        }
    }

    fn poll_output(&mut self, now: Instant) -> Output {
        if let Some((to, packet)) = self.answers.pop() {
            return Output::Send {
                to: To::One(to),
                packet,
            };
        }
        // Appends go out before the commit index that results from them.
        if let Some((to, packet)) = self.relayed.pop_front() {
            return Output::Send { to, packet };
        }
        for at in 0..self.armed.len() {
            let Some(arming) = &mut self.armed[at] else {
                continue;
            };
            let Some((to, commit)) = arming.take_due(now, &mut self.counters) else {
                continue;
            };
            let cluster = arming.cluster;
            let term = arming.term;
            return Output::Send {
                to,
                packet: self.agg_commit(at, cluster, term, &commit),
            };
        }
        let next = self
            .armed
            .iter()
            .flatten()
            .filter_map(|arming| arming.next_due(&self.config))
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
        let gauges = Gauges {
            armed_groups: self.armed.iter().flatten().count() as u64,
            groups_without_multicast: self
                .armed
                .iter()
                .flatten()
                .filter(|arming| arming.others.is_some())
                .count() as u64,
        };
        gauges
            .iter()
            .map(|(name, value)| (name.to_owned(), value))
            .collect()
    }
}

impl Aggregator {
    fn agg_commit(
        &mut self,
        at: usize,
        cluster: ClusterId,
        term: u64,
        commit: &AggCommit,
    ) -> Bytes {
        let group = self.config.groups[at].group;
        let mut message = self.envelope(group, cluster, term).emit(kind::AGG_COMMIT);
        commit.emit(&mut message);
        self.packet(message)
    }
}

/// Placeholder sender id in the aggregator's messages. The aggregator is not a Raft member, so it
/// has no id of its own.
const NOBODY: MemberId = MemberId::new(NodeId::NONE, Incarnation(0));

/// Returns the id for the `count`th activation (Arm request) that this aggregator process accepts
/// from a leader. The id is never 0. Within one process, different counts give different ids. Ids
/// from two processes collide only with negligible probability.
fn arm_id(boot_id: u64, count: u64) -> u64 {
    let mut id = boot_id.wrapping_add(count.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    id = (id ^ id >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    id = (id ^ id >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    (id ^ id >> 31).max(1)
}
