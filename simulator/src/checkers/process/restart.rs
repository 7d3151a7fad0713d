//! Checks the restrictions on a restarted process (docs/internals/protocol/restart.md,
//! docs/internals/protocol/divergence.md#replicas-that-differ). It must not vote before the members
//! have had time to check its data. It must not use its state before the replay of its log has
//! reproduced the stored hashes.

use std::collections::BTreeSet;
use std::time::Duration;

use hovercraft_core::applier::Work;
use hovercraft_core::log::entry::EntryKind;
use hovercraft_core::message::{Envelope, Message, PeerHelloAck};
use hovercraft_core::storage::Stored;
use hovercraft_core::{LogIndex, MemberId, Membership, Node, NodeConfig, Term};
use r2p2::Instant;

use super::rule::require;
use crate::checkers::violation::Result;

const FIRST_VOTE: &str = "a restarted node votes after all PeerHelloAcks, or an election timeout \
                          later (docs/internals/protocol/restart.md)";
const PEER_HELLO_ACK: &str = "a follower counts without its leader only after that leader's \
                              PeerHelloAck (docs/internals/protocol/restart.md)";
const SILENCE: &str = "a node is silent about its state until its replay has given the stored \
                       hashes (docs/internals/protocol/divergence.md#replicas-that-differ)";

/// Checks that one restarted process does not vote, commit or use its state too early.
#[derive(Debug)]
pub struct Restart {
    election_timeout: Duration,
    /// The PeerHelloAck that names this process.
    peer_hello_ack: PeerHelloAck,
    accepted_by: BTreeSet<MemberId>,
    /// When the first write batch of the process became durable. From then on it could introduce
    /// itself to the other members.
    introduced: Option<Instant>,
    may_vote: bool,
    /// Number of entries that the follower has committed on its own, without a commit index from
    /// the leader.
    committed_early: u64,
    /// Index and term of the last entry on the disk when the process started. `None` once a leader
    /// has replaced that entry.
    loaded: Option<(LogIndex, Term)>,
    /// Whether this process is a new incarnation that has not executed its own admission yet.
    precedes_admission: bool,
    /// Index of the last stored hash, up to which the replay is unverified. `None` once the applier
    /// has reached it.
    unverified_until: Option<LogIndex>,
}

impl Restart {
    /// Creates the checker for a process that starts with the data `stored`.
    pub fn new(config: &NodeConfig, stored: &Stored) -> Self {
        let last = stored.log.last();
        Self {
            election_timeout: config.timing.election_min(),
            peer_hello_ack: PeerHelloAck {
                boot_id: config.boot_id,
                process: config.process(),
            },
            accepted_by: BTreeSet::new(),
            introduced: None,
            may_vote: stored.number == 0,
            committed_early: 0,
            loaded: Some((last, stored.log.last_term())),
            precedes_admission: config.me.incarnation().0 > 1 && last == 0,
            unverified_until: stored
                .hashes
                .iter()
                .map(|(hash, _)| hash.index)
                .rfind(|index| *index <= last),
        }
    }

    /// Records that a write batch of the process has become durable.
    pub fn persisted(&mut self, now: Instant) {
        self.introduced.get_or_insert(now);
    }

    /// Records a message before the node handles it.
    pub fn receives(&mut self, now: Instant, node: &Node, envelope: &Envelope, message: &Message) {
        match message {
            Message::PeerHelloAck(peer_hello_ack) if *peer_hello_ack == self.peer_hello_ack => {
                _ = self.accepted_by.insert(envelope.from)
            }
            Message::Vote(_) | Message::VoteReply(_) => {
                let is_accepted = |id: &MemberId| *id == node.me() || self.accepted_by.contains(id);
                self.may_vote |= node.membership().members.keys().all(is_accepted)
                    || self
                        .introduced
                        .is_some_and(|at| now.since(at) >= self.election_timeout);
            }
            _ => {}
        }
    }

    /// Records that the applier has executed the log up to `applied`.
    pub fn executed(&mut self, applied: LogIndex) {
        self.unverified_until.take_if(|until| applied >= *until);
    }

    /// Checks the state of the node after a step.
    ///
    /// # Errors
    /// A follower has committed an entry on its own before its leader has accepted this process
    /// with a PeerHelloAck.
    pub fn observe(&mut self, node: &Node) -> Result {
        let log = node.consensus().log();
        let counters = node.counters();
        if node.damaged_at().is_none() {
            self.loaded
                .take_if(|(last, term)| log.term_at(*last) != Some(*term));
            // An operator may give up damaged entries, or accept a diverged state.
            self.unverified_until
                .take_if(|until| *until > log.last() || counters.recoveries > 0);
        }
        let before = std::mem::replace(
            &mut self.committed_early,
            counters.entries_committed_without_notice,
        );
        require(
            before == self.committed_early || self.is_accepted(node),
            node,
            PEER_HELLO_ACK,
            || "commits early".to_owned(),
        )
    }

    /// Checks a node that was elected leader.
    ///
    /// # Errors
    /// The node has counted votes too soon after its restart.
    pub fn leads(&self, node: &Node) -> Result {
        let is_alone = node.membership().is_quorum(|id| id == node.me());
        require(self.may_vote || is_alone, node, FIRST_VOTE, || {
            "counts votes".to_owned()
        })
    }

    /// Checks a message that the restarted node sends.
    ///
    /// # Errors
    /// The node grants a vote, acknowledges to the aggregator, or reports on its state too soon
    /// after its restart.
    pub fn sends(&self, node: &Node, envelope: &Envelope, message: &Message) -> Result {
        let sends = || format!("sends {message:?}");
        let is_verified = self.unverified_until.is_none();
        match message {
            Message::VoteReply(reply) => {
                require(self.may_vote || reply.reject, node, FIRST_VOTE, sends)
            }
            Message::StateHash(hash) => {
                require(is_verified || hash.index == 0, node, SILENCE, sends)
            }
            Message::AppendAck(ack) => {
                let is_to_aggregator = ack.arm != 0 && envelope.term == node.consensus().term();
                require(
                    !is_to_aggregator || self.is_accepted(node),
                    node,
                    PEER_HELLO_ACK,
                    sends,
                )?;
                require(is_verified || ack.fingerprint == 0, node, SILENCE, sends)
            }
            _ => Ok(()),
        }
    }

    /// Checks work for the applier.
    ///
    /// # Errors
    /// The work answers a request from before the restart, or uses an unverified state.
    pub fn gives_work(&mut self, node: &Node, work: &Work) -> Result {
        let uses_state = match work {
            Work::Apply(committed) if self.precedes_admission => {
                let is_admission = committed.entry.kind == EntryKind::Membership
                    && Membership::parse(&committed.body)
                        .is_some_and(|members| members.get(node.me()).is_some());
                self.precedes_admission = !is_admission;

                let is_answered =
                    committed.entry.replier == node.me().node() && !committed.replayed;
                let rule = "an incarnation answers no request from before its admission \
                            (docs/internals/protocol/restart.md)";
                return require(!is_answered, node, rule, || {
                    format!("answers {committed:?}")
                });
            }
            Work::Apply(committed) => {
                let is_old = self.loaded.is_some_and(|(last, _)| committed.index <= last);
                let rule = "a node answers no request from before its restart \
                            (docs/internals/protocol/restart.md)";
                return require(!is_old || committed.replayed, node, rule, || {
                    format!("answers {committed:?}")
                });
            }
            Work::Install(info) => {
                self.executed(info.index);
                self.precedes_admission &= node
                    .consensus()
                    .log()
                    .membership_at(info.index)
                    .get(node.me())
                    .is_none();
                false
            }
            Work::Snapshot(_) | Work::LocalRead { .. } => true,
            work => work.is_optional(),
        };
        require(
            !uses_state || self.unverified_until.is_none(),
            node,
            SILENCE,
            || format!("asks for {work:?}"),
        )
    }

    /// Checks a node that has no more outputs.
    ///
    /// # Errors
    /// The node reports that it is ready before its replay has reproduced the stored hashes.
    pub fn settled(&self, node: &Node) -> Result {
        require(
            self.unverified_until.is_none() || node.ready_until().is_none(),
            node,
            SILENCE,
            || "is ready".to_owned(),
        )
    }

    /// Returns whether the leader of the node, if it knows one, has accepted this process.
    fn is_accepted(&self, node: &Node) -> bool {
        node.consensus()
            .other_leader()
            .is_none_or(|leader| self.accepted_by.contains(&leader))
    }
}
