//! Checks when a node keeps or gives up its leader, its own leadership, or a member.
//!
//! Breaking one of these rules rarely harms a client in the same run: it only costs an election, or
//! leaves the group with less redundancy. The checkers therefore apply the rules of
//! docs/internals/protocol/elections.md and docs/internals/protocol/membership.md to each step.
//! They take their limits from those pages, and count ticks and quorums themselves.

mod following;
mod leading;
mod members;
mod reports;
mod stickiness;

use bytes::Bytes;
use hovercraft_core::config::Timing;
use hovercraft_core::message::Message;
use hovercraft_core::node::AdminRequest;
use hovercraft_core::{MemberId, Node, NodeConfig, Output, Term};
use r2p2::{Address, Instant};

use self::following::Following;
use self::leading::Leading;
use self::members::Members;
use self::stickiness::Stickiness;
use super::ignored_message_count;
use crate::checkers::violation::Result;
use crate::flight::{internal_kind, message};

/// The longest silence that a follower tolerates from its leader, or a leader from its quorum.
const SILENCE_TICKS_MAX: u64 = 80;
const ELECTION_TICKS: u64 = 20;
/// The node handles a packet at its next tick, and its ticks may be out of phase with ours.
const SLACK_TICKS: u64 = 2;

/// The role checkers of one process.
#[derive(Debug)]
pub struct RoleCheckers {
    timing: Timing,
    /// The timeouts so far that were at least a tick apart. Like the node, we don't count a pause.
    ticks: u64,
    next_tick_at: Instant,
    leader: Option<(Term, MemberId)>,
    following: Option<Following>,
    leading: Option<Leading>,
    stickiness: Stickiness,
    members: Members,
}

/// The node's state just before it handles a datagram.
#[derive(Clone, Copy, Debug)]
pub struct BeforeDatagram {
    ignored: u64,
    term: Term,
}

impl BeforeDatagram {
    /// Captures the state of `node`.
    pub fn of(node: &Node) -> Self {
        Self {
            ignored: ignored_message_count(node),
            term: node.consensus().term(),
        }
    }
}

/// The node's state just before it handles a timeout.
#[derive(Clone, Copy, Debug)]
pub struct BeforeTimeout {
    is_transferring: bool,
    has_diverged: bool,
}

impl BeforeTimeout {
    /// Captures the state of `node`.
    pub fn of(node: &Node) -> Self {
        Self {
            is_transferring: node.consensus().is_transferring(),
            has_diverged: node.diverged_at().is_some(),
        }
    }
}

impl RoleCheckers {
    /// Creates the checkers for a process that starts at `now`.
    pub fn new(now: Instant, config: &NodeConfig) -> Self {
        Self {
            timing: config.timing,
            ticks: 0,
            next_tick_at: now + config.timing.tick,
            leader: None,
            following: None,
            leading: None,
            stickiness: Stickiness::default(),
            members: Members::new(config),
        }
    }

    /// Records that the node has handled a client's datagram.
    pub fn on_client_datagram(&mut self) {
        if let Some(following) = &mut self.following {
            following.on_request();
        }
    }

    /// Checks the effect of a peer's datagram, which the node has just handled.
    pub fn check_datagram(
        &mut self,
        now: Instant,
        node: &Node,
        before: BeforeDatagram,
        source: Address,
        packet: &Bytes,
    ) -> Result {
        let is_loyal = self.is_loyal(node);
        self.observe(now, node)?;

        let Some((envelope, message)) = message(packet) else {
            if let Some(following) = &mut self.following {
                following.on_fragment(self.ticks);
            }
            return Ok(());
        };
        if matches!(message, Message::Located(_)) {
            self.members.on_located(envelope.from, source);
        }
        self.stickiness
            .check_received(node, (before.term, is_loyal), &envelope, &message)?;

        let is_accepted = ignored_message_count(node) == before.ignored;
        if is_accepted && envelope.term == node.consensus().term() {
            if let Some(following) = &mut self.following {
                following.on_accepted(self.ticks, &envelope, &message);
            }
            if let Some(leading) = &mut self.leading {
                let reports = leading.reports_mut();
                reports.on_accepted(now, self.ticks, node, envelope.from, &message);
            }
        }
        Ok(())
    }

    /// Checks the node, which has just handled a timeout.
    pub fn check_timeout(&mut self, now: Instant, node: &Node, before: BeforeTimeout) -> Result {
        let is_tick = now >= self.next_tick_at;
        if is_tick {
            self.ticks += 1;
            self.next_tick_at = now + self.timing.tick;
        }

        self.observe(now, node)?;
        if is_exempt(node) {
            return Ok(());
        }
        if let Some(following) = &self.following {
            following.check_patience(self.ticks, node)?;
        }
        if let Some(leading) = &mut self.leading {
            if is_tick {
                leading.check_tick(now, self.ticks, node)?;
            }
            if !before.is_transferring && node.consensus().is_transferring() {
                // A leader may diverge, or repair its state, in the tick in which it hands over.
                let has_diverged = before.has_diverged || node.diverged_at().is_some();
                leading.check_handover(now, &self.timing, has_diverged, node)?;
            }
        }
        Ok(())
    }

    /// Checks the node, which has just learned that the process `boot_id` of `member` has exited.
    pub fn check_exit(
        &mut self,
        now: Instant,
        node: &Node,
        member: MemberId,
        boot_id: u64,
    ) -> Result {
        if let Some(leading) = &mut self.leading {
            leading.reports_mut().on_exit(member);
        }
        if let Some(following) = self.following.as_mut().filter(|_| !is_exempt(node)) {
            following.check_exit(node, member, boot_id)?;
        }
        self.observe(now, node)
    }

    /// Checks the node, which has just served an operator's or a starting process's `request`.
    pub fn check_command(&mut self, now: Instant, node: &Node, request: &AdminRequest) -> Result {
        match &self.leading {
            Some(leading) => {
                self.members
                    .check_proposals(now, node, leading.reports(), Some(request))
            }
            None => Ok(()),
        }
    }

    /// Checks the node's next output.
    pub fn check_output(&mut self, now: Instant, node: &Node, output: &Output) -> Result {
        self.observe(now, node)?;
        match (output, &mut self.leading) {
            (Output::Peers { to, packet }, leading) => match (internal_kind(packet), leading) {
                ("heartbeat", Some(leading)) => leading.check_heartbeat(self.ticks, node),
                ("vote" | "vote_reply", _) => message(packet).map_or(Ok(()), |(envelope, sent)| {
                    self.stickiness.check_sent(node, *to, envelope.term, &sent)
                }),
                _ => Ok(()),
            },
            (Output::Timeout(..), Some(leading)) if !is_exempt(node) => {
                leading.check_idle(self.ticks, node)
            }
            _ => Ok(()),
        }
    }

    /// Checks any change of leader or membership since the last call.
    fn observe(&mut self, now: Instant, node: &Node) -> Result {
        let raft = node.consensus();
        let leader = raft.leader().map(|leader| (raft.term(), leader));
        if leader != self.leader {
            let previous = std::mem::replace(&mut self.leader, leader);
            // A later term ends any leadership.
            if previous.is_some_and(|(term, _)| term == raft.term()) && !is_exempt(node) {
                if let Some(following) = &self.following {
                    following.check_suspicion(self.ticks, node)?;
                }
                if let Some(leading) = &self.leading {
                    leading.check_resignation(self.ticks, node)?;
                }
            }

            self.following = raft.other_leader().map(|id| Following::new(id, self.ticks));
            self.leading = raft
                .is_leader()
                .then(|| Leading::new(now, self.ticks, node));
            self.members.skip_inherited(node);
        }

        if !self.is_loyal(node) {
            self.stickiness.on_doubt();
        }
        match &self.leading {
            Some(leading) => self
                .members
                .check_proposals(now, node, leading.reports(), None),
            None => Ok(()),
        }
    }

    /// Whether the node leads, or has heard its leader within an election timeout.
    fn is_loyal(&self, node: &Node) -> bool {
        let has_heard = |following: &Following| following.has_heard_recently(self.ticks);
        !is_exempt(node)
            && (self.leading.is_some() || self.following.as_ref().is_some_and(has_heard))
    }
}

/// A node that has stopped or has a stale store ignores its peers.
fn is_exempt(node: &Node) -> bool {
    node.is_stopped() || node.stale_store().is_some()
}
