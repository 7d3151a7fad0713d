//! Administration of a group: membership changes, snapshots and leader transfer.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::admin::{AdminCommand, AdminReply, MembersReport, Refusal, RefusalReason};
use hovercraft_core::id::{MemberId, Term};
use hovercraft_core::node::StatusReport;
use prost::Message as _;
use r2p2::client::{Outcome, SubmitError};
use r2p2::{Address, Instant};

use super::connection::Connection;
use super::{ClientOptions, ConnectError, Obstacle};

/// Time after which the operator asks further nodes if one has not answered.
pub(super) const PATIENCE: Duration = Duration::from_millis(250);
/// Time after which the operator repeats a command whose effect is not visible yet. It is longer
/// than an election.
const REPEAT_AFTER: Duration = Duration::from_secs(1);
/// Time for which the other nodes may still answer when a majority has agreed on the members.
const GRACE: Duration = Duration::from_millis(20);
/// Time for which a refusal must last before it counts, if it depends on what the leader has heard
/// or executed. A new leader needs a moment to hear all followers.
const REFUSAL_LASTS: Duration = Duration::from_millis(500);
/// Pause before the next attempt after a temporary refusal.
const PAUSE: Duration = Duration::from_millis(10);

/// Sends administrative commands to a group and reads the status of its nodes.
///
/// It learns the members from any running node in [`ClientOptions::nodes`], and the leader from any
/// node that answers.
#[derive(Debug)]
pub struct Operator {
    pub(super) client: Connection,
    /// Addresses of the members in the last report. A command may remove all nodes of the options.
    learnt: Vec<Address>,
}

/// State of the repeated attempts to get one command accepted.
#[derive(Default)]
struct Attempts {
    /// Why the last attempt has failed.
    failure: Option<OperatorError>,
    /// The node that has refused the command in all recent attempts, and the time of the first of
    /// these refusals.
    refused_since: Option<(Address, Instant)>,
    /// Whether a leader has accepted the command, or may have done so without an answer.
    may_have_begun: bool,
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
        Ok(Self { client: Connection::open(options)?, learnt: Vec::new() })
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
    /// It returns early once a reporting node knows the leader, and either a majority of the voters
    /// agrees or all members have had time to answer.
    ///
    /// # Errors
    /// [`OperatorError::NoAnswer`] if no node has answered.
    pub fn members(&mut self, patience: Duration) -> Result<MembersReport, OperatorError> {
        let end = self.client.now() + patience;
        let mut newest: Option<MembersReport> = None;
        loop {
            let left = end.since(self.client.now());
            // The seeds change when their names get other addresses.
            let mut known = self.client.core().seeds().to_vec();
            let further: Vec<Address> = self.learnt.iter().copied().filter(|at| !known.contains(at)).collect();
            known.extend(further);
            let answers = self.ask_until(&known, &AdminCommand::Members, left.min(PATIENCE), is_agreed)?;
            newest = reports(&answers).map(|(_, report)| report).chain(newest).max_by_key(order);
            if let Some(report) = &newest {
                self.learnt = report.membership.members.values().map(|member| member.addresses.requests).collect();
                let has_asked_all = self.learnt.iter().all(|at| known.contains(at));
                if report.leader.is_some() && (has_asked_all || is_agreed(&answers)) {
                    return Ok(report.clone());
                }
            }
            if self.client.now() >= end {
                return newest.ok_or(OperatorError::NoAnswer { asked: known });
            }
            self.pause()?;
        }
    }

    /// Returns the membership that the node at `address` reports.
    ///
    /// # Errors
    /// Why the node sent no report, and what to do about it.
    pub fn members_of(&mut self, address: Address, patience: Duration) -> Result<MembersReport, OperatorError> {
        let answer = self.ask_one(address, &AdminCommand::Members, patience)?;
        MembersReport::decode(&answer).ok_or(OperatorError::Unreadable { address })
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
        let mut attempts = Attempts::default();
        loop {
            if let Some(report) = self.members_for(&mut attempts, end)?
                && let Some(accepted) = self.attempt(command, &report, &mut attempts, end)?
            {
                return Ok(accepted);
            }
            if let Some(failure) = attempts.failure.take_if(|_| self.client.now() >= end) {
                return Err(failure);
            }
            self.pause()?;
        }
    }

    /// Returns the membership for the next attempt of a command. Returns `None` if no node answers,
    /// and records that failure in `attempts`.
    fn members_for(&mut self, attempts: &mut Attempts, end: Instant) -> Result<Option<MembersReport>, OperatorError> {
        let left = end.since(self.client.now());
        match self.members(left) {
            Ok(report) => Ok(Some(report)),
            Err(error @ OperatorError::NoAnswer { .. }) => {
                // Silence during the last moments of the time limit says nothing about the nodes.
                if left >= PATIENCE || attempts.failure.is_none() {
                    attempts.failure = Some(error);
                }
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Sends a command once to the leader of `report`. Returns `None` if another attempt may
    /// succeed, and records the failure in `attempts`.
    fn attempt(
        &mut self,
        command: &AdminCommand,
        report: &MembersReport,
        attempts: &mut Attempts,
        end: Instant,
    ) -> Result<Option<Accepted>, OperatorError> {
        let Some(to) = report.leader().map(|(_, leader)| leader.addresses.requests) else {
            attempts.failure = Some(OperatorError::NoLeader { epoch: report.membership.epoch });
            return Ok(None);
        };
        let refused_since = attempts.refused_since.take().filter(|(by, _)| *by == to);
        let failure = match self.command_to(to, command, end.since(self.client.now()).min(PATIENCE)) {
            Ok(accepted) => {
                attempts.may_have_begun = true;
                if accepted.member.is_some() || !matches!(command, AdminCommand::Add { .. }) {
                    return Ok(Some(accepted));
                }
                // The leader has started the change and commits it soon.
                OperatorError::NotCommitted
            }
            Err(error @ OperatorError::NoAnswer { .. }) => {
                attempts.may_have_begun = true;
                attempts.failure.take().unwrap_or(error)
            }
            Err(OperatorError::Refused { command, refusal }) => {
                let (now, reason) = (self.client.now(), refusal.reason);
                let error = OperatorError::Refused { command, refusal };
                match reason {
                    RefusalReason::NotLeader | RefusalReason::Busy => error,
                    RefusalReason::NoQuorum | RefusalReason::Conflict => {
                        let (_, since) = *attempts.refused_since.insert(refused_since.unwrap_or((to, now)));
                        if now.since(since) >= REFUSAL_LASTS {
                            return Err(error);
                        }
                        error
                    }
                    _ => return Err(error),
                }
            }
            Err(error) => return Err(error),
        };
        attempts.failure = Some(failure);
        Ok(None)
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
    /// complete after `patience`. [`OperatorError::Undecided`] if it may have begun.
    pub fn carry_out(
        &mut self,
        command: &AdminCommand,
        patience: Duration,
        mut done: impl FnMut(&MembersReport) -> bool,
    ) -> Result<MembersReport, OperatorError> {
        self.insist(command, patience, |_, report| Ok(done(report)))
    }

    /// Sends a command to the leader and waits until `done` returns true for the status of the
    /// leader, which has committed all changes of its settings.
    ///
    /// # Errors
    /// The errors of [`Operator::carry_out`].
    pub fn settle(
        &mut self,
        command: &AdminCommand,
        patience: Duration,
        mut done: impl FnMut(&StatusReport) -> bool,
    ) -> Result<(), OperatorError> {
        let is_done = |operator: &mut Self, report: &MembersReport| {
            let Some((_, leader)) = report.leader() else { return Ok(false) };
            match operator.status(leader.addresses.requests, PATIENCE) {
                Ok(status) => Ok(status.role == "leader" && !status.is_changing && done(&status)),
                Err(OperatorError::NoAnswer { .. }) => Ok(false),
                Err(error) => Err(error),
            }
        };
        self.insist(command, patience, is_done).map(|_| ())
    }

    /// Repeats a command, to whichever node leads, until `done` sees its effect.
    fn insist(
        &mut self,
        command: &AdminCommand,
        patience: Duration,
        mut done: impl FnMut(&mut Self, &MembersReport) -> Result<bool, OperatorError>,
    ) -> Result<MembersReport, OperatorError> {
        let end = self.client.now() + patience;
        let mut attempts = Attempts::default();
        // When the command was last accepted, and in which term.
        let mut accepted: Option<(Instant, Term)> = None;
        loop {
            if let Some(report) = self.members_for(&mut attempts, end)? {
                // Only the leader can tell whether the present state contradicts a command. But a
                // transfer whose answer was lost must not be repeated: the new leader would obey.
                let is_transfer = matches!(command, AdminCommand::Transfer { .. });
                if (accepted.is_some() || is_transfer && attempts.failure.is_some()) && done(self, &report)? {
                    return Ok(report);
                }
                let now = self.client.now();
                let is_due = accepted.is_none_or(|(at, term)| term != report.term || now.since(at) >= REPEAT_AFTER);
                if is_due && self.attempt(command, &report, &mut attempts, end)?.is_some() {
                    accepted = Some((self.client.now(), report.term));
                    attempts.failure = Some(OperatorError::NotYet { epoch: report.membership.epoch });
                    continue;
                }
            }
            if let Some(failure) = attempts.failure.take_if(|_| self.client.now() >= end) {
                let is_open = attempts.may_have_begun && !matches!(failure, OperatorError::NotYet { .. });
                return Err(if is_open { OperatorError::Undecided(Box::new(failure)) } else { failure });
            }
            self.pause()?;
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
        self.ask_until(nodes, command, patience, |_| false)
    }

    /// Sends a command to several nodes at once, each of which has `patience` to answer. As soon as
    /// `suffice` accepts the answers so far, the other nodes have only [`GRACE`] left.
    fn ask_until(
        &mut self,
        nodes: &[Address],
        command: &AdminCommand,
        patience: Duration,
        suffice: fn(&Answers) -> bool,
    ) -> Result<Vec<(Address, Option<Bytes>)>, OperatorError> {
        let mut end = self.client.now() + patience;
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
            if suffice(&answers) {
                end = end.min(self.client.now() + GRACE);
            }
        }
        // A node sends this refusal in place of any answer. It counts only if no node accepts the key,
        // because a node that lags behind may not know that a revocation was undone.
        let mut forbidden = None;
        for (_, answer) in &mut answers {
            if let Some(refusal) = answer.as_deref().and_then(AdminReply::forbidden) {
                (forbidden, *answer) = (Some(refusal), None);
            }
        }
        match (forbidden, self.client.obstacle()) {
            _ if answers.iter().any(|(_, answer)| answer.is_some()) => Ok(answers),
            (Some(refusal), _) => Err(OperatorError::Forbidden(refusal.text)),
            (None, Obstacle::Key(refusal)) => Err(OperatorError::Forbidden(refusal.to_string())),
            (None, _) => Ok(answers),
        }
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

/// The asked addresses, with the answers that have arrived.
type Answers = [(Address, Option<Bytes>)];

fn reports(answers: &Answers) -> impl Iterator<Item = (Address, MembersReport)> {
    answers.iter().filter_map(|(at, answer)| Some((*at, MembersReport::decode(answer.as_ref()?)?)))
}

/// Returns a value by which reports sort from the oldest to the newest.
fn order(report: &MembersReport) -> (u64, Term, bool) {
    (report.membership.epoch, report.term, report.leader.is_some())
}

/// Whether a quorum of voters has reported the newest membership and its leader.
fn is_agreed(answers: &Answers) -> bool {
    let all: Vec<_> = reports(answers).collect();
    let Some(newest) = all.iter().map(|(_, report)| report).max_by_key(|report| order(report)) else { return false };
    let agrees = |id| {
        let address = newest.membership.get(id).map(|member| member.addresses.requests);
        all.iter().any(|(at, report)| Some(*at) == address && order(report) == order(newest))
    };
    newest.leader.is_some() && newest.membership.is_quorum(agrees)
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
    /// The key of this program has expired, is revoked, or lacks the right to operate.
    #[error("{0}")]
    Forbidden(String),
    /// A node refused the command.
    #[error("the group refused `{command}`: {}", refusal.text)]
    Refused {
        /// Name of the command.
        command: &'static str,
        /// Why the node refused the command.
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
    /// The time limit has passed after a leader may have begun the change.
    #[error("the change was not confirmed in time, and may still take effect: {0}")]
    Undecided(Box<Self>),
    /// Some members are not ready yet.
    #[error("not ready after {patience:?}: {}", reasons.join("; "))]
    Unready {
        /// Time for which the operator has waited.
        patience: Duration,
        /// For each member that is not ready, the reason.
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
