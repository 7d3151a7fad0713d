//! Checkers that follow one process of a node, and keep their own records of it.
//!
//! They see each message that the node has accepted and each of its outputs, at the time of its own
//! clock. So they find a broken rule in the step that breaks it. Visible harm would need further
//! faults, and hardly ever reaches the history of the clients.
//!
//! An output may wait while the node handles further inputs of the same batch. So a check compares
//! a message only with facts that such an input cannot undo, or only within the current term.

pub mod direct_reads;
pub mod leader_time;
pub mod proposals;
pub mod restart;
mod rule;
pub mod statements;
pub mod witness;

use hovercraft_core::applier::Work;
use hovercraft_core::message::{Envelope, Message};
use hovercraft_core::storage::Stored;
use hovercraft_core::{Destination, LogIndex, Mode, Node, NodeConfig, NodeId, Output, Term};
use r2p2::Instant;

use self::direct_reads::DirectReads;
use self::leader_time::LeaderTime;
use self::proposals::Proposals;
use self::restart::Restart;
use self::rule::require;
use self::statements::Statements;
use self::witness::Witness;
use super::violation::Result;
use crate::flight::message;

/// All checkers of one process.
#[derive(Debug)]
pub struct ProcessCheckers {
    is_replicated: bool,
    /// The term that the node leads, and the last entry that was checked as its proposal.
    leads: Option<(Term, LogIndex)>,
    statements: Statements,
    time: LeaderTime,
    proposals: Proposals,
    reads: DirectReads,
    restart: Restart,
    witness: Witness,
}

impl ProcessCheckers {
    /// Creates the checkers of a process that starts with the data `stored`.
    pub fn new(config: &NodeConfig, stored: &Stored) -> Self {
        Self {
            is_replicated: config.mode != Mode::Unreplicated,
            leads: None,
            statements: Statements::new(stored),
            time: LeaderTime::new(config),
            proposals: Proposals::new(config),
            reads: DirectReads::new(config),
            restart: Restart::new(config, stored),
            witness: Witness::new(config, stored),
        }
    }

    /// Returns whether [`Self::receive`] needs messages of the kind `what`, a name from
    /// [`crate::Flight::what`]. Other messages need not be parsed.
    pub fn inspects(what: &str) -> bool {
        matches!(
            what,
            "append_ack"
                | "installed"
                | "heartbeat"
                | "commit_notice"
                | "read_round"
                | "read_ack"
                | "agg_commit"
                | "vote"
                | "vote_reply"
                | "members_query"
                | "peer_hello_ack"
        )
    }

    /// Calls `deliver` to hand a message to the node, and checks its effect.
    ///
    /// # Errors
    /// The node has accepted a message from a process that it must refuse, or [`Self::observe`]
    /// fails.
    pub fn receive(
        &mut self,
        now: Instant,
        node: &mut Node,
        (envelope, message): &(Envelope, Message),
        deliver: impl FnOnce(&mut Node),
    ) -> Result {
        self.statements.receives(node, envelope, message);
        self.restart.receives(now, node, envelope, message);
        let before = ignored(node);
        let commit = node.consensus().commit();
        deliver(node);
        self.observe(now, node)?;
        // Votes and their replies name a committed entry with its term, which holds in any term. A
        // PeerHelloAck has no term, and may permit an early commit.
        let is_timeless = matches!(
            message,
            Message::Vote(_) | Message::VoteReply(_) | Message::PeerHelloAck(_)
        );
        let may_commit = is_timeless || envelope.term == node.consensus().term();
        let rule = "a message of another term commits nothing \
                    (docs/internals/protocol/invariants.md#notices-commit-only-verified-entries)";
        require(
            may_commit || node.consensus().commit() == commit,
            node,
            rule,
            || format!("follows {message:?}"),
        )?;
        self.reads.received(node, envelope, message);
        let is_of_member = envelope.from != node.me() && envelope.from.node() != NodeId::NONE;
        if ignored(node) > before
            || node.is_stopped()
            || node.stale_store().is_some()
            || !is_of_member
        {
            return Ok(());
        }
        if envelope.term == node.consensus().term() {
            self.time.accepted(now, node, envelope, message);
            self.proposals.accepted(now, envelope, message);
        }
        self.witness.accepted(node, envelope, message)
    }

    /// Records that the node's write batches up to `number` are durable.
    pub fn persisted(&mut self, now: Instant, number: u64) {
        self.statements.persisted(number);
        self.restart.persisted(now);
    }

    /// Records that the next step of the node carries out a command of an operator.
    pub fn commanded(&mut self) {
        self.proposals.set_commanded(true);
    }

    /// Checks the steps that the node has taken since the last call. No time may have passed since
    /// those steps.
    ///
    /// # Errors
    /// An election, a commit or a new entry has broken a rule.
    pub fn observe(&mut self, now: Instant, node: &Node) -> Result {
        if !self.is_replicated {
            return Ok(());
        }
        let raft = node.consensus();
        let log = node.consensus().log();
        self.restart.observe(node)?;
        let term = raft.is_leader().then(|| raft.term());
        if term != self.leads.map(|(term, _)| term) {
            self.time.steps_down(now);
            self.leads = None;
            if let Some(term) = term {
                let before = (0..log.last())
                    .rfind(|index| log.term_at(*index) != Some(term))
                    .unwrap_or(0);
                self.leads = Some((term, before));
                self.statements.leads(term);
                self.time.leads(now, node, before);
                self.proposals.leads(now);
                self.restart.leads(node)?;
            }
        }
        if let Some((term, checked)) = &mut self.leads {
            for index in std::mem::replace(checked, log.last()) + 1..=log.last() {
                self.reads.proposed(now, index, *term);
                let Some(record) = log.get(index) else {
                    continue;
                };
                self.time.proposes(now, node, &record.entry)?;
                self.proposals.proposes(now, node, index, &record.entry)?;
            }
            self.reads.count_confirmations(now, node);
        }
        self.proposals.set_commanded(false);
        Ok(())
    }

    /// Checks an output of the node. Its applier has executed the log up to `applied`, and its disk
    /// has `stored`.
    ///
    /// # Errors
    /// The output, or the step that has caused it, breaks a rule.
    pub fn output(
        &mut self,
        now: Instant,
        node: &Node,
        (applied, stored): (LogIndex, Option<&Stored>),
        output: &Output,
    ) -> Result {
        if !self.is_replicated {
            return Ok(());
        }
        self.observe(now, node)?;
        self.restart.executed(applied);
        match output {
            Output::Peers { to, packet } => {
                let Some((envelope, message)) = message(packet) else {
                    return Ok(());
                };
                self.sends(now, node, stored, (*to, &envelope, &message))
            }
            Output::Apply(work) => self.gives_work(node, work),
            Output::Persist(batch) => {
                self.witness.persists(batch);
                self.statements.persists(node, batch)
            }
            Output::Admin(_) => {
                self.commanded();
                Ok(())
            }
            Output::Timeout(due, _) => {
                self.statements.settled(node)?;
                if *due > now {
                    self.witness
                        .settled(now, node, self.statements.promised())?;
                }
                self.restart.settled(node)
            }
            _ => Ok(()),
        }
    }

    fn sends(
        &mut self,
        now: Instant,
        node: &Node,
        stored: Option<&Stored>,
        (to, envelope, message): (Destination, &Envelope, &Message),
    ) -> Result {
        self.statements.sends(node, to, envelope, message)?;
        stored.map_or(Ok(()), |stored| {
            self.statements.of_disk(node, stored, to, message)
        })?;
        self.time.sends(now, node, envelope, message)?;
        self.reads.sends(now, node, envelope, message)?;
        self.witness.sends(to, envelope);
        self.restart.sends(node, envelope, message)
    }

    fn gives_work(&mut self, node: &Node, work: &Work) -> Result {
        self.reads.gives_work(node, work)?;
        self.restart.gives_work(node, work)
    }
}

/// Returns the number of messages of other nodes that a node has ignored.
fn ignored(node: &Node) -> u64 {
    let counters = node.counters();
    counters.peer_messages_ignored_other_group
        + counters.peer_messages_ignored_other_cluster
        + counters.peer_messages_ignored_unknown_sender
        + counters.peer_messages_ignored_other_process
        + counters.peer_messages_ignored_stale_store
        + counters.peer_messages_ignored_no_peer_hello
        + counters.peer_messages_ignored_process_ended
        + counters.peer_messages_ignored_unexpected
        + counters.peer_packets_malformed
        + counters.acks_ignored_beyond_log
}
