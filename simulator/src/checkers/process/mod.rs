//! Checkers that follow a single node process.
//!
//! These checkers see every input and output of a node, timed by the node's own clock. They can
//! therefore catch a bug in the step where it happens, even if it never harms a client.
//!
//! A node may handle further inputs between creating a message and sending it, so its state may
//! have moved on by the time a checker sees the message. The checkers therefore compare a message
//! only with facts that later inputs can't undo, or else only if the term hasn't changed.

pub mod direct_reads;
pub mod divergence;
pub mod leader_time;
pub mod proposals;
pub mod restart;
pub mod roles;
mod rule;
pub mod statements;
pub mod witness;

use hovercraft_core::applier::Work;
use hovercraft_core::message::{Envelope, Message};
use hovercraft_core::storage::Stored;
use hovercraft_core::{Destination, LogIndex, Mode, Node, NodeConfig, NodeId, Output, Term};
use r2p2::Instant;

use self::direct_reads::DirectReads;
use self::divergence::Divergence;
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
    leadership: Option<Leadership>,
    statements: Statements,
    time: LeaderTime,
    proposals: Proposals,
    reads: DirectReads,
    restart: Restart,
    divergence: Divergence,
    witness: Witness,
}

#[derive(Clone, Copy, Debug)]
struct Leadership {
    term: Term,
    last_checked: LogIndex,
}

impl ProcessCheckers {
    /// Creates the checkers for a process that starts from `stored`.
    pub fn new(config: &NodeConfig, stored: &Stored) -> Self {
        Self {
            is_replicated: config.mode != Mode::Unreplicated,
            leadership: None,
            statements: Statements::new(stored),
            time: LeaderTime::new(config),
            proposals: Proposals::new(config),
            reads: DirectReads::new(config),
            restart: Restart::new(config, stored),
            divergence: Divergence::new(config, stored),
            witness: Witness::new(config, stored),
        }
    }

    /// Returns whether messages of this [kind](crate::Flight::what) need to be parsed for
    /// [`Self::receive`].
    pub fn should_inspect(what: &str) -> bool {
        matches!(
            what,
            "append_ack"
                | "installed"
                | "execution_report"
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

    /// Hands a message to the node through `deliver`, and checks its effect.
    pub fn receive(
        &mut self,
        now: Instant,
        node: &mut Node,
        (envelope, message): &(Envelope, Message),
        deliver: impl FnOnce(&mut Node),
    ) -> Result {
        self.statements.on_receive(node, envelope, message);
        self.restart.on_receive(now, node, envelope, message);
        self.proposals.on_receive(envelope, message);

        let ignored_before = ignored_message_count(node);
        let commit_before = node.consensus().commit();
        deliver(node);
        self.observe(now, node)?;

        // Vote messages identify a committed entry by index and term, which is valid in any term. A
        // PeerHelloAck has no term, and may permit an early commit.
        let is_valid_in_any_term = matches!(
            message,
            Message::Vote(_) | Message::VoteReply(_) | Message::PeerHelloAck(_)
        );
        let may_commit = is_valid_in_any_term || envelope.term == node.consensus().term();
        let rule = "a message from another term must not commit entries \
        (docs/internals/protocol/invariants.md#notices-commit-only-verified-entries)";
        let holds = may_commit || node.consensus().commit() == commit_before;
        require(holds, node, rule, || format!("committed after {message:?}"))?;
        self.reads.on_receive(node, envelope, message);

        let is_from_peer = envelope.from != node.me() && envelope.from.node() != NodeId::NONE;
        let is_ignored = ignored_message_count(node) > ignored_before
            || node.is_stopped()
            || node.stale_store().is_some();
        if is_ignored || !is_from_peer {
            return Ok(());
        }

        if envelope.term == node.consensus().term() {
            self.time.on_accepted(now, node, envelope, message);
            self.proposals.on_accepted(now, envelope, message);
        }
        self.witness.check_accepted(node, envelope, message)
    }

    /// Records that the node's write batches up to `number` are durable.
    pub fn on_persisted(&mut self, now: Instant, number: u64) {
        self.statements.on_persisted(number);
        self.restart.on_persisted(now);
    }

    /// Records that the node's next step executes an operator command.
    pub fn on_command(&mut self) {
        self.proposals.set_commanded(true);
    }

    /// Checks the elections, commits and proposals since the last call, which must all have
    /// happened at `now`.
    pub fn observe(&mut self, now: Instant, node: &Node) -> Result {
        if !self.is_replicated {
            return Ok(());
        }
        self.restart.observe(node)?;

        let raft = node.consensus();
        let led_term = raft.is_leader().then(|| raft.term());
        if led_term != self.leadership.map(|leadership| leadership.term) {
            self.time.on_step_down(now);
            self.leadership = None;
            if let Some(term) = led_term {
                self.become_leader(now, node, term)?;
            }
        }

        self.check_proposals(now, node)?;
        self.proposals.set_commanded(false);
        Ok(())
    }

    /// Tells the checkers that the node has won the election for `term`.
    fn become_leader(&mut self, now: Instant, node: &Node, term: Term) -> Result {
        let log = node.consensus().log();
        let last_inherited = (0..log.last())
            .rfind(|index| log.term_at(*index) != Some(term))
            .unwrap_or(0);

        self.leadership = Some(Leadership {
            term,
            last_checked: last_inherited,
        });
        self.statements.on_elected(term);
        self.time.on_elected(now, node, last_inherited);
        self.proposals.on_elected(now);
        self.restart.check_elected(node)
    }

    /// Checks the entries that the node has proposed since the last call, if it's the leader.
    fn check_proposals(&mut self, now: Instant, node: &Node) -> Result {
        let Some(leadership) = &mut self.leadership else {
            return Ok(());
        };

        let log = node.consensus().log();
        let last_checked = std::mem::replace(&mut leadership.last_checked, log.last());
        for index in last_checked + 1..=log.last() {
            self.reads.record_proposal(now, index, leadership.term);
            let Some(record) = log.get(index) else {
                continue;
            };
            self.time.check_proposal(now, node, index, &record.entry)?;
            self.proposals
                .check_proposal(now, node, index, &record.entry)?;
            self.proposals.check_timers(node, index)?;
        }

        self.reads.count_confirmations(now, node);
        Ok(())
    }

    /// Checks a node's output, given its `applied` index and what's `stored` on its disk.
    pub fn check_output(
        &mut self,
        now: Instant,
        node: &Node,
        applied: LogIndex,
        stored: Option<&Stored>,
        output: &Output,
    ) -> Result {
        if !self.is_replicated {
            return Ok(());
        }

        self.observe(now, node)?;
        self.restart.on_applied(applied);
        self.divergence.on_applied(node, applied);

        match output {
            Output::Peers { to, packet } => {
                let Some((envelope, message)) = message(packet) else {
                    return Ok(());
                };
                self.check_sent(now, node, stored, *to, &envelope, &message)
            }
            Output::Apply(work) => self.check_work(node, work),
            Output::Persist(batch) => {
                self.witness.on_write(batch);
                self.statements.check_batch(node, batch)
            }
            Output::Admin(_) => {
                self.on_command();
                Ok(())
            }
            Output::Timeout(due, _) => {
                self.divergence.on_idle(node);
                self.statements.check_idle(node)?;
                if *due > now {
                    self.witness
                        .check_idle(now, node, self.statements.last_promise())?;
                }
                self.restart.check_idle(node)
            }
            _ => Ok(()),
        }
    }

    fn check_sent(
        &mut self,
        now: Instant,
        node: &Node,
        stored: Option<&Stored>,
        to: Destination,
        envelope: &Envelope,
        message: &Message,
    ) -> Result {
        self.statements.check_sent(node, to, envelope, message)?;
        if let Some(stored) = stored {
            self.statements
                .check_against_disk(node, stored, to, message)?;
        }
        self.time.check_sent(now, node, envelope, message)?;
        self.reads.check_sent(now, node, envelope, message)?;
        self.witness.on_send(to, envelope);
        self.divergence.check_sent(node, message)?;
        self.restart.check_sent(node, envelope, message)
    }

    fn check_work(&mut self, node: &Node, work: &Work) -> Result {
        self.reads.check_work(node, work)?;
        self.divergence.check_work(node, work)?;
        self.restart.check_work(node, work)
    }
}

fn ignored_message_count(node: &Node) -> u64 {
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
