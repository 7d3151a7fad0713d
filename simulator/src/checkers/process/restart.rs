//! Checks that a restarted node doesn't trust its stored data too early.
//!
//! The node must not vote until the other members have had time to check its data (see
//! docs/internals/protocol/restart.md). It also must not use its state until it has replayed its
//! log and arrived at the same state hashes that it stored earlier (see
//! docs/internals/protocol/divergence.md#replicas-that-differ).

use std::collections::BTreeSet;
use std::time::Duration;

use hovercraft_core::applier::Work;
use hovercraft_core::log::entry::EntryKind;
use hovercraft_core::message::{Envelope, Message, PeerHelloAck};
use hovercraft_core::storage::Stored;
use hovercraft_core::{LogIndex, MemberId, Membership, Node, NodeConfig, Term};
use r2p2::Instant;

use super::rule::require;
use crate::checkers::changes::is_quorum;
use crate::checkers::violation::Result;

const FIRST_VOTE_RULE: &str = "a restarted node must wait for all PeerHelloAcks or an election \
    timeout before voting (docs/internals/protocol/restart.md)";
const PEER_HELLO_ACK_RULE: &str = "a follower must not bypass its leader before that leader's \
PeerHelloAck (docs/internals/protocol/restart.md)";
const UNVERIFIED_STATE_RULE: &str = "a node must not expose its state until replay has reproduced \
    the stored hashes (docs/internals/protocol/divergence.md#replicas-that-differ)";

/// Checks that a restarted process doesn't vote, commit or use its state too early.
#[derive(Debug)]
pub struct Restart {
    election_timeout: Duration,
    expected_hello_ack: PeerHelloAck,
    accepted_by: BTreeSet<MemberId>,
    /// When the first write batch became durable, allowing the process to introduce itself.
    introduced_at: Option<Instant>,
    may_vote: bool,
    commits_without_notice: u64,
    /// Index and term of the last entry on disk at startup, until a leader overwrites it.
    last_loaded: Option<(LogIndex, Term)>,
    /// Whether this is a new incarnation that hasn't executed its own admission yet.
    precedes_admission: bool,
    /// Index of the last stored hash, until the applier reaches it.
    unverified_until: Option<LogIndex>,
}

impl Restart {
    /// Creates a checker for a process that starts from `stored`.
    pub fn new(config: &NodeConfig, stored: &Stored) -> Self {
        let last = stored.log.last();
        Self {
            election_timeout: config.timing.election_min(),
            expected_hello_ack: PeerHelloAck {
                boot_id: config.boot_id,
                process: config.process(),
            },
            accepted_by: BTreeSet::new(),
            introduced_at: None,
            may_vote: stored.number == 0,
            commits_without_notice: 0,
            last_loaded: Some((last, stored.log.last_term())),
            precedes_admission: config.me.incarnation().0 > 1 && last == 0,
            unverified_until: stored
                .hashes
                .iter()
                .map(|(hash, _)| hash.index)
                .rfind(|index| *index <= last),
        }
    }

    /// Records that a write batch has become durable.
    pub fn on_persisted(&mut self, now: Instant) {
        self.introduced_at.get_or_insert(now);
    }

    /// Records a message before the node handles it.
    pub fn on_receive(
        &mut self,
        now: Instant,
        node: &Node,
        envelope: &Envelope,
        message: &Message,
    ) {
        match message {
            Message::PeerHelloAck(peer_hello_ack) if *peer_hello_ack == self.expected_hello_ack => {
                self.accepted_by.insert(envelope.from);
            }
            Message::Vote(_) | Message::VoteReply(_) => {
                let is_accepted = |id: &MemberId| *id == node.me() || self.accepted_by.contains(id);
                let all_accepted = node.membership().members.keys().all(is_accepted);
                let has_waited = self
                    .introduced_at
                    .is_some_and(|at| now.since(at) >= self.election_timeout);
                self.may_vote |= all_accepted || has_waited;
            }
            _ => {}
        }
    }

    /// Records that the applier has executed the log up to `applied`.
    pub fn on_applied(&mut self, applied: LogIndex) {
        self.unverified_until.take_if(|until| applied >= *until);
    }

    /// Checks that a follower doesn't commit entries on its own before its leader's PeerHelloAck.
    pub fn observe(&mut self, node: &Node) -> Result {
        let log = node.consensus().log();
        let counters = node.counters();
        if node.damaged_at().is_none() {
            self.last_loaded
                .take_if(|(last, term)| log.term_at(*last) != Some(*term));
            // An operator may discard damaged entries or accept a diverged state.
            self.unverified_until
                .take_if(|until| *until > log.last() || counters.recoveries > 0);
        }

        let committed_early = counters.entries_committed_without_notice;
        let is_unchanged =
            std::mem::replace(&mut self.commits_without_notice, committed_early) == committed_early;
        require(
            is_unchanged || self.is_accepted(node),
            node,
            PEER_HELLO_ACK_RULE,
            || "committed without a notice".to_owned(),
        )
    }

    /// Checks that a new leader didn't count votes too soon after restarting.
    pub fn check_elected(&self, node: &Node) -> Result {
        let is_alone = is_quorum(node.membership(), |id| id == node.me());
        require(self.may_vote || is_alone, node, FIRST_VOTE_RULE, || {
            "counted votes".to_owned()
        })
    }

    /// Checks that the node doesn't vote, acknowledge or report its state too soon.
    pub fn check_sent(&self, node: &Node, envelope: &Envelope, message: &Message) -> Result {
        let describe = || format!("describe {message:?}");
        let is_verified = self.unverified_until.is_none();
        match message {
            Message::VoteReply(reply) => require(
                self.may_vote || reply.reject,
                node,
                FIRST_VOTE_RULE,
                describe,
            ),
            Message::StateHash(hash) => require(
                is_verified || hash.index == 0,
                node,
                UNVERIFIED_STATE_RULE,
                describe,
            ),
            Message::FieldHash(_) => require(is_verified, node, UNVERIFIED_STATE_RULE, describe),
            Message::AppendAck(ack) => {
                let is_to_aggregator = ack.arm != 0 && envelope.term == node.consensus().term();
                require(
                    !is_to_aggregator || self.is_accepted(node),
                    node,
                    PEER_HELLO_ACK_RULE,
                    describe,
                )?;
                require(
                    is_verified || ack.fingerprint == 0,
                    node,
                    UNVERIFIED_STATE_RULE,
                    describe,
                )
            }
            _ => Ok(()),
        }
    }

    /// Checks that work neither answers a request from before the restart nor uses unverified
    /// state.
    pub fn check_work(&mut self, node: &Node, work: &Work) -> Result {
        let uses_state = match work {
            Work::Apply(committed) if self.precedes_admission => {
                let is_admission = committed.entry.kind == EntryKind::Membership
                    && Membership::parse(&committed.body)
                        .is_some_and(|members| members.get(node.me()).is_some());
                self.precedes_admission = !is_admission;

                let is_answered =
                    committed.entry.replier == node.me().node() && !committed.replayed;
                let rule = "an incarnation must not answer requests from before its admission \
                            (docs/internals/protocol/restart.md)";
                return require(!is_answered, node, rule, || {
                    format!("answered {committed:?}")
                });
            }
            Work::Apply(committed) => {
                let is_old = self
                    .last_loaded
                    .is_some_and(|(last, _)| committed.index <= last);
                let rule = "a node must not answer requests from before its restart \
                            (docs/internals/protocol/restart.md)";
                return require(!is_old || committed.replayed, node, rule, || {
                    format!("answered {committed:?}")
                });
            }
            Work::Install(info) => {
                self.on_applied(info.index);
                let membership = node.consensus().log().membership_at(info.index);
                self.precedes_admission &= membership.get(node.me()).is_none();
                false
            }
            Work::Snapshot(_) | Work::LocalRead { .. } => true,
            work => work.is_optional(),
        };

        let is_verified = self.unverified_until.is_none();
        require(
            !uses_state || is_verified,
            node,
            UNVERIFIED_STATE_RULE,
            || format!("dispatched {work:?}"),
        )
    }

    /// Checks that a node with unverified state doesn't report being ready.
    pub fn check_idle(&self, node: &Node) -> Result {
        let holds = self.unverified_until.is_none() || node.ready_until().is_none();
        require(holds, node, UNVERIFIED_STATE_RULE, || {
            "reported being ready".to_owned()
        })
    }

    fn is_accepted(&self, node: &Node) -> bool {
        node.consensus()
            .other_leader()
            .is_none_or(|leader| self.accepted_by.contains(&leader))
    }
}
