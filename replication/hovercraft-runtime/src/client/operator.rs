//! Administration of a group: membership changes, snapshots and leader transfer.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::admin::{AdminCommand, AdminReply, LeaderHint, MembersReport, Refusal, RefusalReason};
use hovercraft_core::id::{MemberId, NodeId};
use hovercraft_core::node::StatusReport;
use prost::Message as _;
use r2p2::client::{Outcome, SubmitError};
use r2p2::{Address, Instant};

use super::connection::Connection;
use super::{ClientOptions, ConnectError};

/// Time after which the operator asks further nodes if one has not answered.
const PATIENCE: Duration = Duration::from_millis(250);
/// Time after which the operator repeats a command whose effect is not visible yet. It is longer
/// than an election.
const REPEAT_AFTER: Duration = Duration::from_secs(1);
/// Pause before the next attempt after a temporary refusal.
const PAUSE: Duration = Duration::from_millis(10);

/// Sends administrative commands to a group and reads the status of its nodes.
///
/// It learns the members from any running node in [`ClientOptions::nodes`], and the leader from any
/// node that answers.
#[derive(Debug)]
pub struct Operator {
    pub(super) client: Connection,
}

/// Result of an accepted command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Accepted {
    /// Address of the node that accepted the command.
    pub by: Address,
    /// Epoch of the membership that has the requested change, or in which the change began.
    pub epoch: u64,
    /// Identity of the added node, if the command added one.
    pub member: Option<MemberId>,
}

impl Operator {
    /// Opens a socket and sends nothing yet.
    ///
    /// # Errors
    /// Why no socket can be opened, and what to do about it.
    pub fn connect(options: &ClientOptions) -> Result<Self, ConnectError> {
        Ok(Self { client: Connection::open(options)? })
    }

    /// Returns the status of the node whose `requests` address is `address`.
    ///
    /// # Errors
    /// Why the node sent no status, and what to do about it.
    pub fn status(&mut self, address: Address, patience: Duration) -> Result<StatusReport, OperatorError> {
        let answer = self.ask_one(address, &AdminCommand::Status, patience)?;
        StatusReport::decode(answer).map_err(|_| OperatorError::Unreadable { address })
    }

    /// Returns the newest membership that any node reports within `patience`.
    ///
    /// It returns early once a reporting node knows the leader and all asked nodes have had time to
    /// answer.
    ///
    /// # Errors
    /// [`OperatorError::NoAnswer`] if no node has answered.
    pub fn members(&mut self, patience: Duration) -> Result<MembersReport, OperatorError> {
        let end = self.client.now() + patience;
        let mut learnt = Vec::new();
        let mut newest: Option<MembersReport> = None;
        loop {
            let left = end.since(self.client.now());
            // The seeds change when their names get other addresses.
            let mut known = self.client.core().seeds().to_vec();
            learnt.retain(|at| !known.contains(at));
            known.extend(&learnt);
            let answers = self.ask(&known, &AdminCommand::Members, left.min(PATIENCE))?;
            let reports = answers.iter().filter_map(|(_, answer)| MembersReport::decode(answer.as_ref()?));
            let order = |report: &MembersReport| (report.membership.epoch, report.term, report.leader.is_some());
            newest = reports.chain(newest).max_by_key(order);
            if let Some(report) = newest.as_ref().filter(|report| report.leader.is_some()) {
                return Ok(report.clone());
            }
            if self.client.now() >= end {
                return newest.ok_or(OperatorError::NoAnswer { asked: known });
            }
            for member in newest.iter().flat_map(|report| report.membership.members.values()) {
                if !known.contains(&member.addresses.requests) {
                    learnt.push(member.addresses.requests);
                }
            }
            self.pause()?;
        }
    }

    /// Returns the membership that the leader reports. Only the leader knows the latest decision.
    ///
    /// # Errors
    /// [`OperatorError::NoLeader`] if the group has no leader, [`OperatorError::NoAnswer`] if no
    /// node has answered.
    pub fn members_by_leader(&mut self, patience: Duration) -> Result<MembersReport, OperatorError> {
        let end = self.client.now() + patience;
        loop {
            let report = self.members(end.since(self.client.now()))?;
            if let Some((id, leader)) = report.leader() {
                let answers = self.ask(&[leader.addresses.requests], &AdminCommand::Members, PATIENCE)?;
                let theirs = answers.into_iter().find_map(|(_, answer)| MembersReport::decode(&answer?));
                if let Some(theirs) = theirs.filter(|theirs| theirs.leader == Some(id.node())) {
                    return Ok(theirs);
                }
            }
            if self.client.now() >= end {
                return Err(OperatorError::NoLeader { epoch: report.membership.epoch });
            }
            self.pause()?;
        }
    }

    /// Sends a command to the current leader. Repeats it until the leader accepts it, refuses it
    /// permanently, or `patience` has passed.
    ///
    /// Repeating is harmless even if the command took effect and only its answer was lost, because
    /// a command describes the desired state and not a change.
    ///
    /// # Errors
    /// Why the command was refused, and what to do about it.
    pub fn command(&mut self, command: &AdminCommand, patience: Duration) -> Result<Accepted, OperatorError> {
        let end = self.client.now() + patience;
        let mut hint: Option<LeaderHint> = None;
        let mut last: Option<OperatorError> = None;
        loop {
            let left = end.since(self.client.now());
            if left.is_zero() {
                return Err(last.unwrap_or(OperatorError::NoAnswer { asked: self.client.core().seeds().to_vec() }));
            }
            let to = match hint.take() {
                Some(hint) => hint.requests,
                None => {
                    let report = self.members(left)?;
                    match report.leader() {
                        Some((_, leader)) => leader.addresses.requests,
                        None => {
                            last = Some(OperatorError::NoLeader { epoch: report.membership.epoch });
                            continue;
                        }
                    }
                }
            };
            let answer = self.ask(&[to], command, left.min(PATIENCE))?.pop().and_then(|(_, answer)| answer);
            match answer.as_deref().map(AdminReply::decode) {
                None => last = last.or(Some(OperatorError::NoAnswer { asked: vec![to] })),
                Some(None) => return Err(OperatorError::Unreadable { address: to }),
                // The leader has started the change and commits it soon.
                Some(Some(AdminReply::Accepted { member: None, .. }))
                    if matches!(command, AdminCommand::Add { .. }) =>
                {
                    last = Some(OperatorError::NotCommitted);
                    hint = self.same(to);
                }
                Some(Some(AdminReply::Accepted { epoch, member })) => return Ok(Accepted { by: to, epoch, member }),
                Some(Some(AdminReply::Refused(refusal))) => {
                    match refusal.reason {
                        RefusalReason::NotLeader | RefusalReason::Busy => {}
                        _ => return Err(OperatorError::Refused { command: command.name(), refusal }),
                    }
                    hint = refusal.leader;
                    last = Some(OperatorError::Refused { command: command.name(), refusal });
                }
            }
            self.pause()?;
        }
    }

    /// Sends a command to the node at `address` and waits for its answer for at most `patience`.
    ///
    /// # Errors
    /// Why the command was refused, and what to do about it.
    pub fn command_to(
        &mut self,
        address: Address,
        command: &AdminCommand,
        patience: Duration,
    ) -> Result<Accepted, OperatorError> {
        let answer = self.ask_one(address, command, patience)?;
        match AdminReply::decode(&answer) {
            None => Err(OperatorError::Unreadable { address }),
            Some(AdminReply::Accepted { epoch, member }) => Ok(Accepted { by: address, epoch, member }),
            Some(AdminReply::Refused(refusal)) => Err(OperatorError::Refused { command: command.name(), refusal }),
        }
    }

    /// Sends a command to the leader and waits until `done` returns true for the reported
    /// membership.
    ///
    /// A change is lost if its leader fails before it is committed, so the command is repeated
    /// until then.
    ///
    /// # Errors
    /// The errors of [`Operator::command`], and [`OperatorError::NotYet`] if the change is not
    /// complete after `patience`.
    pub fn carry_out(
        &mut self,
        command: &AdminCommand,
        patience: Duration,
        mut done: impl FnMut(&MembersReport) -> bool,
    ) -> Result<(Accepted, MembersReport), OperatorError> {
        let end = self.client.now() + patience;
        loop {
            let accepted = self.command(command, end.since(self.client.now()))?;
            let repeat_at = end.min(self.client.now() + REPEAT_AFTER);
            loop {
                let report = self.members(end.since(self.client.now()))?;
                if done(&report) {
                    return Ok((accepted, report));
                }
                if self.client.now() >= end {
                    return Err(OperatorError::NotYet { epoch: report.membership.epoch });
                }
                if self.client.now() >= repeat_at {
                    break;
                }
                self.pause()?;
            }
        }
    }

    pub(super) fn now(&self) -> Instant {
        self.client.now()
    }

    /// Sends a command to one node and returns its answer.
    pub(super) fn ask_one(
        &mut self,
        address: Address,
        command: &AdminCommand,
        patience: Duration,
    ) -> Result<Bytes, OperatorError> {
        let answer = self.ask(&[address], command, patience)?.pop().and_then(|(_, answer)| answer);
        answer.ok_or(OperatorError::NoAnswer { asked: vec![address] })
    }

    /// Sends a command to several nodes at once. Each has `patience` to answer; the result of a
    /// node that does not answer is `None`.
    pub(super) fn ask(
        &mut self,
        nodes: &[Address],
        command: &AdminCommand,
        patience: Duration,
    ) -> Result<Vec<(Address, Option<Bytes>)>, OperatorError> {
        let end = self.client.now() + patience;
        let mut answers: Vec<(Address, Option<Bytes>)> = nodes.iter().map(|node| (*node, None)).collect();
        // The client limits the number of requests in flight.
        let mut waiting = Vec::new();
        let mut next = 0;
        while next < nodes.len() || !waiting.is_empty() {
            while next < nodes.len() {
                match self.client.submit_admin(nodes[next], command.encode()) {
                    Ok(ticket) => waiting.push((ticket, next)),
                    Err(SubmitError::Full { .. }) if !waiting.is_empty() => break,
                    Err(error) => return Err(error.into()),
                }
                next += 1;
            }
            let left = end.since(self.client.now());
            if left.is_zero() {
                for (ticket, _) in waiting.drain(..) {
                    self.client.cancel(ticket);
                }
                self.client.poll().map_err(OperatorError::Socket)?;
                break;
            }
            for completion in self.client.wait(left).map_err(OperatorError::Socket)? {
                let Some(at) = waiting.iter().position(|(ticket, _)| *ticket == completion.ticket) else { continue };
                let (_, node) = waiting.swap_remove(at);
                if let Outcome::Ok(answer) = completion.outcome {
                    answers[node].1 = Some(answer);
                }
            }
        }
        Ok(answers)
    }

    fn same(&self, requests: Address) -> Option<LeaderHint> {
        Some(LeaderHint { node: NodeId::NONE, requests })
    }

    /// Waits for a moment before a question is repeated.
    ///
    /// # Errors
    /// If the socket can no longer be used.
    pub fn pause(&mut self) -> Result<(), OperatorError> {
        let end: Instant = self.client.now() + PAUSE;
        while self.client.now() < end {
            self.client.wait(end.since(self.client.now())).map_err(OperatorError::Socket)?;
        }
        Ok(())
    }
}

/// Reason why a command or query failed. Every message says what to do.
#[derive(Debug, thiserror::Error)]
pub enum OperatorError {
    /// No node answered.
    #[error(
        "no node answers at {}; check that the nodes are running, that these are their `requests` addresses, and that \
         this program has the key of the cluster",
        asked.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    )]
    NoAnswer {
        /// The addresses asked.
        asked: Vec<Address>,
    },
    /// The answer cannot be decoded.
    #[error(
        "the answer from {address} is not from a node of this version; check that it is the `requests` address of a \
         node, and that the node runs the same version of this program"
    )]
    Unreadable {
        /// The address asked.
        address: Address,
    },
    /// The group has no leader, so nothing can be changed.
    #[error(
        "the group (membership epoch {epoch}) has no leader; a majority of its voters must be running, see \
         `hovercraft cluster status`"
    )]
    NoLeader {
        /// Epoch of the newest known membership.
        epoch: u64,
    },
    /// A node refused the command.
    #[error("the group refused `{command}`: {}", refusal.text)]
    Refused {
        /// Name of the command.
        command: &'static str,
        /// The reason.
        refusal: Refusal,
    },
    /// The leader has started to add the node and has not committed that.
    #[error(
        "the leader has started to add the node, but could not commit that; a majority of the voters must be running"
    )]
    NotCommitted,
    /// The change takes longer than permitted.
    #[error(
        "the change has started but is not complete yet (membership epoch {epoch}); `hovercraft cluster members` \
         shows its progress"
    )]
    NotYet {
        /// Epoch of the newest known membership.
        epoch: u64,
    },
    /// Some members are not ready yet.
    #[error("not ready after {patience:?}: {}", reasons.join("; "))]
    Unready {
        /// Time for which the operator has waited.
        patience: Duration,
        /// The reason of each member.
        reasons: Vec<String>,
    },
    /// The client cannot open a socket.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The client did not accept the request.
    #[error(transparent)]
    Submit(#[from] SubmitError),
    /// The socket has failed.
    #[error("the client's socket has failed: {0}")]
    Socket(#[source] io::Error),
}
