//! Administration of a group: membership changes, leader transfer, readiness, snapshots and backups.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::admin::{
    AdminCommand, AdminReply, ChunkReport, MembersReport, Overview, Refusal, RefusalReason, ServiceReport,
    SnapshotsReport, StopVerdict,
};
use hovercraft_core::id::{LogIndex, MemberId, NodeId, Term};
use hovercraft_core::log::settings::SETTINGS_LEN_MAX;
use hovercraft_core::node::StatusReport;
use hovercraft_core::service::Descriptor;
use hovercraft_core::snapshot::{Archive, ChunkWindow, Sealed, SnapshotInfo};
use hovercraft_core::storage::StorageError;
use prost::Message as _;
use r2p2::client::{Outcome, SubmitError, Ticket};
use r2p2::{Address, Instant};

use super::connection::Connection;
use super::{ClientOptions, ConnectError, Obstacle};

/// Time after which the operator asks further nodes if one has not answered.
const PATIENCE: Duration = Duration::from_millis(250);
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
/// Longest pause before a question is repeated.
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// Time that each byte of an answer adds to the pauses, which keeps polling near 400 kbit/s. A
/// status has about 10 kB, and operators wait for a node just while it needs its link to catch up.
const PAUSE_PER_BYTE: Duration = Duration::from_micros(20);
/// Unused time for answers that an operator saves up, so that a short wait ends promptly.
const SAVED_MAX: Duration = Duration::from_secs(2);

/// Spaces repeated questions by the length of their answers.
#[derive(Debug, Default)]
struct Pace {
    /// The time by which the answers so far exceed the permitted rate, at the time `at`.
    used: Duration,
    at: Instant,
}

impl Pace {
    /// Notes an answer of `len` bytes.
    fn note(&mut self, now: Instant, len: usize) {
        let cost = PAUSE_PER_BYTE.saturating_mul(u32::try_from(len).unwrap_or(u32::MAX));
        (self.used, self.at) = ((self.used.saturating_sub(now.since(self.at)) + cost).min(SAVED_MAX + PAUSE_MAX), now);
    }

    /// Returns the pause before the next question.
    fn pause(&self, now: Instant) -> Duration {
        self.used.saturating_sub(now.since(self.at) + SAVED_MAX).max(PAUSE)
    }
}

/// Sends administrative commands to a group and reads the status of its nodes.
///
/// It learns the members from any running node in [`ClientOptions::nodes`], and the leader from any
/// node that answers.
#[derive(Debug)]
pub struct Operator {
    client: Connection,
    /// Addresses of the members in the last report. A command may remove all nodes of the options.
    learnt: Vec<Address>,
    pace: Pace,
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
        // The limit on the replies of the service must not keep an operator from reading reports.
        let options = ClientOptions { reply_max: options.reply_max.max(SETTINGS_LEN_MAX), ..options.clone() };
        Ok(Self { client: Connection::open(&options)?, learnt: Vec::new(), pace: Pace::default() })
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

    /// Returns the service that the leader has in force: its name, version and schemas.
    ///
    /// # Errors
    /// [`OperatorError::NoLeader`] if no leader has named it within `patience`,
    /// [`OperatorError::NoAnswer`] if no node has answered.
    pub fn service(&mut self, patience: Duration) -> Result<Arc<Descriptor>, OperatorError> {
        let end = self.client.now() + patience;
        loop {
            let report = self.members_by_leader(end.since(self.client.now()).max(PATIENCE))?;
            let leader = Vec::from_iter(report.leader().map(|(_, leader)| leader.addresses.requests));
            if let Some(service) = self.service_of(&leader, PATIENCE)? {
                return Ok(service);
            }
            if self.client.now() >= end {
                return Err(OperatorError::NoLeader { epoch: report.membership.epoch });
            }
            self.pause()?;
        }
    }

    /// Asks these nodes once for the service in force, and returns the newest version that one of
    /// them names within `patience`.
    pub(crate) fn service_of(
        &mut self,
        nodes: &[Address],
        patience: Duration,
    ) -> Result<Option<Arc<Descriptor>>, OperatorError> {
        let is_answered = |answers: &Answers| answers.iter().any(|(_, answer)| answer.is_some());
        let answers = self.ask_until(nodes, &AdminCommand::Service, patience, is_answered)?;
        let services = answers.into_iter().filter_map(|(_, answer)| ServiceReport::decode(&answer?)?.in_force);
        Ok(services.max_by_key(|service| service.version()))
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

    fn now(&self) -> Instant {
        self.client.now()
    }

    /// Sends a command to one node and returns its answer.
    fn ask_one(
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
    fn ask(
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
        let longest = answers.iter().filter_map(|(_, answer)| answer.as_ref().map(Bytes::len)).max();
        self.pace.note(self.client.now(), longest.unwrap_or(0));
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

    /// Waits for a moment before a question is repeated. Long answers make the pause longer.
    ///
    /// # Errors
    /// If the socket can no longer be used.
    pub fn pause(&mut self) -> Result<(), OperatorError> {
        let end: Instant = self.client.now() + self.pace.pause(self.client.now());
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

/// Time for which the stop of a node must look unsafe before the operator objects. An election or a
/// step of a membership change takes less.
const OBJECTION_LASTS: Duration = Duration::from_secs(1);

/// Questions about a whole group, for example between two steps of an upgrade: whether its members
/// are ready, and whether one of them can stop. [`Overview`] decides both.
impl Operator {
    /// Asks for the members, and then each of them for its status. Does not wait for a leader.
    ///
    /// # Errors
    /// [`OperatorError::NoAnswer`] if no node answers within `patience`.
    pub fn overview(&mut self, patience: Duration) -> Result<Overview, OperatorError> {
        let end = self.now() + patience;
        let members = loop {
            match self.members(PATIENCE.min(patience)) {
                Err(OperatorError::NoAnswer { .. }) if self.now() < end => {}
                members => break members?,
            }
        };
        let addresses: Vec<_> = members.membership.members.values().map(|member| member.addresses.requests).collect();
        let answers = self.ask(&addresses, &AdminCommand::Status, PATIENCE.min(patience))?;
        let statuses = answers.into_iter().filter_map(|(_, answer)| StatusReport::decode(answer?).ok());
        Ok(Overview::new(members, statuses.collect()))
    }

    /// Waits until `node` is ready; with `None`, until all members are, and no node is being
    /// replaced. The process of a ready member has its vote and has executed what is committed, and
    /// the leader hears it.
    ///
    /// # Errors
    /// [`OperatorError::Unready`] with the reasons if this takes longer than `patience`.
    pub fn wait_ready(&mut self, node: Option<NodeId>, patience: Duration) -> Result<MembersReport, OperatorError> {
        let end = self.now() + patience;
        loop {
            let reasons = match self.overview(PATIENCE.min(patience)) {
                Ok(overview) => match overview.unready(node) {
                    reasons if reasons.is_empty() => return Ok(overview.members().clone()),
                    reasons => reasons,
                },
                Err(error @ OperatorError::NoAnswer { .. }) => vec![error.to_string()],
                Err(error) => return Err(error),
            };
            if self.now() >= end {
                return Err(OperatorError::Unready { patience, reasons });
            }
            self.pause()?;
        }
    }

    /// Returns whether the other voters keep a majority if `node` stops now. It objects only after
    /// a second, so that a change of the leader does not decide the answer.
    ///
    /// # Errors
    /// [`OperatorError::NoAnswer`] if no node answers within `patience`.
    pub fn can_stop(&mut self, node: NodeId, patience: Duration) -> Result<StopVerdict, OperatorError> {
        let end = self.now() + patience;
        let mut overview = self.overview(patience)?;
        let final_at = end.min(self.now() + OBJECTION_LASTS);
        loop {
            let verdict = overview.without(node);
            if verdict.objections.is_empty() || self.now() >= final_at {
                return Ok(verdict);
            }
            self.pause()?;
            overview = self.overview(end.since(self.now()).max(PATIENCE))?;
        }
    }
}

/// Number of chunks up to which the window of a backup grows. It is lower than the number that a
/// node reads at once, so that other nodes can read too.
pub(super) const CHUNKS_IN_FLIGHT_MAX: usize = 512;
/// Silence of the node after which a backup chooses its node again.
const SILENCE_MAX: Duration = Duration::from_secs(1);

/// Time after which a backup gives up if it finds no node to copy from. The caller's time limit
/// cannot serve for this, because it has to be long enough to copy a large state.
const SEARCH_MAX: Duration = Duration::from_secs(10);

/// A snapshot that was copied, and its origin.
#[derive(Clone, Debug)]
pub struct Copied {
    /// Index and id of the copied snapshot.
    pub info: SnapshotInfo,
    /// The node that has taken the snapshot.
    pub from: NodeId,
    /// The status that the source node reported when it was chosen.
    pub status: StatusReport,
}

/// Reason why a backup failed. The partial copy is discarded.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The node does not answer or refuses.
    #[error(transparent)]
    Operator(#[from] OperatorError),
    /// The copy cannot be stored.
    #[error("cannot store the backup: {0}")]
    Storage(#[from] StorageError),
    /// The requested node is no member.
    #[error("there is no such node in this cluster; `hovercraft cluster members` lists the nodes")]
    NoSuchNode,
    /// No node is known to have all acknowledged writes.
    #[error(
        "{0}, so no node is known to have all acknowledged writes; start the missing nodes, or choose a node with \
         --from"
    )]
    NoLeader(String),
    /// The node has not taken a snapshot in time.
    #[error("the node at {0} has not taken a snapshot in time; read its log, or wait longer with --timeout SECONDS")]
    NotTaken(Address),
    /// The time limit has passed during the copy.
    #[error("only {0} % of the backup were copied in time; wait longer with --timeout SECONDS")]
    Incomplete(u64),
    /// The copy differs from the snapshot that the node announced.
    #[error("the copy received from {0} differs from the snapshot that the node announced; try again")]
    Damaged(Address),
}

impl BackupError {
    /// Whether a change of the leader or a restart of the node may have caused the error.
    fn may_pass(&self) -> bool {
        match self {
            Self::Operator(OperatorError::Refused { refusal, .. }) => {
                matches!(refusal.reason, RefusalReason::Busy | RefusalReason::Other)
            }
            Self::Operator(OperatorError::NoAnswer { .. }) | Self::NoLeader(_) | Self::NotTaken(_) => true,
            _ => false,
        }
    }
}

/// Snapshots on demand, and backups: copies of a snapshot from a running node.
impl Operator {
    /// Makes `node` begin a snapshot; with `None`, all members. Returns one result for each asked
    /// node, except for a node that is removed meanwhile.
    ///
    /// # Errors
    /// [`OperatorError::NoAnswer`] if no node answers within `patience`.
    pub fn begin_snapshots(
        &mut self,
        node: Option<NodeId>,
        patience: Duration,
    ) -> Result<BTreeMap<NodeId, Result<(), OperatorError>>, OperatorError> {
        let end = self.now() + patience;
        let is_open = |result: &Result<(), OperatorError>| match result {
            Err(OperatorError::NoAnswer { .. }) => true,
            Err(OperatorError::Refused { refusal, .. }) => refusal.reason == RefusalReason::Busy,
            _ => false,
        };
        let mut results = BTreeMap::new();
        loop {
            let overview = self.overview(end.since(self.now()).max(PATIENCE))?;
            let membership = &overview.members().membership;
            results.retain(|node, result| !is_open(result) || membership.awaited.contains(node));
            for (id, member) in membership.members.iter().filter(|(id, _)| node.is_none_or(|node| id.node() == node)) {
                if results.get(&id.node()).is_none_or(is_open) {
                    let result = self.command_to(member.addresses.requests, &AdminCommand::Snapshot, PATIENCE);
                    results.insert(id.node(), result.map(|_| ()));
                }
            }
            if !results.values().any(is_open) || self.now() >= end {
                return Ok(results);
            }
            self.pause()?;
        }
    }

    /// Makes a node take a snapshot, and copies the snapshot into `archive`.
    ///
    /// The node `from` contributes everything that it has executed so far. With `None` the leader
    /// contributes every write that was acknowledged before this call, and the next leader takes
    /// over if it fails.
    ///
    /// Every chunk is checked when it arrives, and the whole snapshot at the end. `progress` is
    /// called with the number of copied chunks and the total. The node continues to work.
    ///
    /// # Errors
    /// Why the backup failed, or was not complete after `patience`. It also fails if it has no node
    /// to copy from for 10 seconds.
    pub fn backup(
        &mut self,
        from: Option<NodeId>,
        archive: &mut dyn Archive,
        patience: Duration,
        mut progress: impl FnMut(u64, u64),
    ) -> Result<Copied, BackupError> {
        let end = self.now() + patience;
        let mut search_end = end.min(self.now() + SEARCH_MAX);
        loop {
            let overview = self.overview(search_end.since(self.now()).max(PATIENCE));
            let copied = overview.map_err(BackupError::from).and_then(|overview| {
                let copied = self.attempt_backup(source(&overview, from)?, from.is_none(), archive, end, &mut progress);
                search_end = end.min(self.now() + SEARCH_MAX);
                copied
            });
            match copied {
                Ok(copied) => return Ok(copied),
                Err(error) if error.may_pass() && self.now() < search_end => self.pause()?,
                Err(error) => {
                    archive.abandon()?;
                    return Err(error);
                }
            }
        }
    }

    fn attempt_backup(
        &mut self,
        (node, address, status): (NodeId, Address, &StatusReport),
        wants_all: bool,
        archive: &mut dyn Archive,
        end: Instant,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Copied, BackupError> {
        // A follower may answer a client before the leader has executed the entry, or even knows
        // that it is committed. But the leader has every such entry in its log.
        let wanted = if wants_all && status.halted.is_none() { status.last } else { status.applied };
        let kept = self.snapshots(address)?;
        let info = match archive.receiving().filter(|begun| kept.contains(begun)) {
            Some(begun) => begun,
            None => self.take_snapshot(address, status, wanted, end)?,
        };
        archive.begin(info)?;
        let mut waiting = Vec::new();
        let copied = self.copy(address, info, archive, end, &mut waiting, progress);
        for (ticket, _) in waiting {
            self.client.cancel(ticket);
        }
        self.client.set_admin_wait(Duration::ZERO);
        copied?;
        match archive.seal()? {
            Sealed::Whole(info) => Ok(Copied { info, from: node, status: status.clone() }),
            Sealed::Missing(_) | Sealed::Another | Sealed::NothingBegun => Err(BackupError::Damaged(address)),
        }
    }

    fn snapshots(&mut self, address: Address) -> Result<Vec<SnapshotInfo>, OperatorError> {
        let answer = self.ask_one(address, &AdminCommand::Snapshots, SILENCE_MAX)?;
        Ok(SnapshotsReport::decode(&answer).ok_or(OperatorError::Unreadable { address })?.snapshots)
    }

    /// Returns a snapshot that contains the entry `wanted`, from the node that has reported
    /// `chosen`. Fails in a later term, in which that entry may no longer exist.
    fn take_snapshot(
        &mut self,
        address: Address,
        chosen: &StatusReport,
        wanted: LogIndex,
        end: Instant,
    ) -> Result<SnapshotInfo, BackupError> {
        let mut asked_at: Option<Instant> = None;
        loop {
            let kept = self.snapshots(address)?;
            if let Some(newest) = kept.last().filter(|newest| newest.index >= wanted) {
                return Ok(*newest);
            }
            // A node that restarts forgets the command.
            if asked_at.is_none_or(|at| self.now().since(at) >= SILENCE_MAX) {
                let status = self.status(address, SILENCE_MAX)?;
                if status.applied >= wanted || status.halted.is_some() {
                    self.command_to(address, &AdminCommand::Snapshot, SILENCE_MAX)?;
                    asked_at = Some(self.now());
                } else if (status.term, &status.role) != (chosen.term, &chosen.role) {
                    return Err(BackupError::NotTaken(address));
                }
            }
            if self.now() >= end {
                return Err(BackupError::NotTaken(address));
            }
            self.pause()?;
        }
    }

    /// Copies the chunks that the archive lacks. Leaves the unanswered requests in `waiting`, each
    /// with the number of its chunk.
    fn copy(
        &mut self,
        address: Address,
        info: SnapshotInfo,
        archive: &mut dyn Archive,
        end: Instant,
        waiting: &mut Vec<(Ticket, u64)>,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<(), BackupError> {
        let (mut next, mut heard_at) = (0, self.now());
        let mut window = ChunkWindow::new(CHUNKS_IN_FLIGHT_MAX);
        while let Some(first) = archive.missing(0) {
            progress(first, info.chunks());
            if self.now() >= end {
                return Err(BackupError::Incomplete(first * 100 / info.chunks().max(1)));
            }
            // The client repeats the requests for lost chunks by itself.
            window.take_overtaken(self.now());
            self.client.set_admin_wait(window.round_trip() * 2);
            for _ in 0..window.room().min(CHUNKS_IN_FLIGHT_MAX - waiting.len()) {
                let Some(number) = archive.missing(next) else { break };
                match self.client.submit_admin(address, AdminCommand::Chunk { id: info.id, number }.encode()) {
                    Err(SubmitError::Full { .. }) if !waiting.is_empty() => break,
                    ticket => waiting.push((ticket.map_err(OperatorError::from)?, number)),
                }
                window.ask(self.now(), number);
                next = number + 1;
            }
            if waiting.is_empty() {
                // The archive has refused a chunk.
                return Err(BackupError::Damaged(address));
            }
            for completion in self.client.wait(PATIENCE).map_err(OperatorError::Socket)? {
                let Some(at) = waiting.iter().position(|(ticket, _)| *ticket == completion.ticket) else { continue };
                window.arrived(self.now(), waiting.swap_remove(at).1);
                let Outcome::Ok(answer) = completion.outcome else {
                    return Err(OperatorError::NoAnswer { asked: vec![address] }.into());
                };
                if let Some(AdminReply::Refused(refusal)) = AdminReply::decode(&answer) {
                    return Err(OperatorError::Refused { command: "backup", refusal }.into());
                }
                let report = ChunkReport::decode(answer).ok_or(OperatorError::Unreadable { address })?;
                archive.receive(&report.chunk)?;
                heard_at = self.now();
            }
            if self.now().since(heard_at) >= SILENCE_MAX {
                return Err(OperatorError::NoAnswer { asked: vec![address] }.into());
            }
        }
        progress(info.chunks(), info.chunks());
        Ok(())
    }
}

/// The node from which a backup is copied, with its address and its report.
fn source(overview: &Overview, from: Option<NodeId>) -> Result<(NodeId, Address, &StatusReport), BackupError> {
    let node = match from {
        Some(node) => node,
        None => NodeId(overview.leader().map_err(BackupError::NoLeader)?.node as u16),
    };
    let (_, member) = overview.members().membership.of_node(node).ok_or(BackupError::NoSuchNode)?;
    let address = member.addresses.requests;
    Ok((node, address, overview.status(node).ok_or(OperatorError::NoAnswer { asked: vec![address] })?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn polling_is_prompt_at_first_and_then_draws_little() {
        let (mut pace, mut now, mut pauses) = (Pace::default(), Instant::ZERO, Vec::new());
        for _ in 0..20 {
            pace.note(now, 10_000);
            pauses.push(pace.pause(now).as_millis());
            now += pace.pause(now);
        }
        assert_eq!((&pauses[..10], &pauses[12..]), (&[10; 10][..], &[200; 8][..]));
        pace.note(now, usize::MAX);
        assert_eq!([now, now + SAVED_MAX].map(|now| pace.pause(now)), [PAUSE_MAX, PAUSE]);
    }
}
