//! The decisions of operator commands: `init`, membership changes, leader transfer, readiness,
//! snapshots and backups (docs/internals/protocol/membership.md#membership,
//! docs/internals/protocol/membership.md#clients-and-a-group-that-changes).
//!
//! # Contract
//! An [`Operator`] runs one command at a time. Each command is `async` code, so that the compiler
//! derives its state machine. A command needs no executor and no waker, because it waits only in
//! [`Transport::completions`].
//!
//! | direction | what | through |
//! |---|---|---|
//! | in | the time | [`Transport::now`] |
//! | in and out | datagrams | the [`Endpoint`](hovercraft_core::client::Endpoint) of the transport, which its driver connects to a network |
//! | out | progress, and the chunks of a backup | arguments of the command |
//! | out | the result | the future of the command |
//!
//! The runtime blocks in `completions`, so its futures are ready at the first poll. The simulator
//! polls again when a reply has arrived or the time has passed.
//!
//! Datagrams may be lost, copied and late, and any node may fail during a command. The results
//! mean:
//!
//! - A command only reaches the configured group, and one cluster of it: the one that has a leader,
//!   or that of the node which the command names.
//! - [`init`](Operator::init) begins a cluster only if all nodes that have answered were without
//!   data at the same time.
//! - A successful [`add`](Operator::add) or [`remove`](Operator::remove) is committed.
//! - After [`wait_ready`](Operator::wait_ready), the awaited processes have had their data and
//!   their votes at some time during the call.
//! - [`can_stop`](Operator::can_stop) agrees only if the other ready voters were a majority.
//! - A [`backup`](Operator::backup) of the leader has every write that was acknowledged before the
//!   call.
//!
//! Every command ends soon after its time limit. A command that is dropped earlier leaves requests
//! in the endpoint, which repeats them until it gives up.

mod entries;
mod error;
mod overview;
mod pace;
mod target;
mod transport;

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::admin::{
    AdminCommand, AdminReply, Applicant, Chunk, ChunkReport, Founders, MembersReport, Operation,
    Precondition, Query, RefusalReason, Release, ServiceReport, SnapshotsReport, cluster_of,
    node_id,
};
use hovercraft_core::client::LastError;
use hovercraft_core::id::{ClusterId, GroupId, Incarnation, LogIndex, MemberId, NodeId, Term};
use hovercraft_core::membership::{Addresses, MemberRole, UNCLAIMED};
use hovercraft_core::node::StatusReport;
use hovercraft_core::service::Descriptor;
use hovercraft_core::snapshot::{ChunkWindow, Sealed, SnapshotInfo, SnapshotStore};
use prost::Message as _;
use r2p2::client::{Completion, Outcome, SubmitError, Ticket};
use r2p2::{Address, Instant};

pub use entries::Batch;
pub use error::{BackupError, InitError, OperatorError, TransferError};
pub use overview::{Overview, StopVerdict};
pub use transport::Transport;

use crate::BoxFuture;
use pace::Pace;
use target::Target;

/// Time for which the operator waits for the nodes' replies to one query or one attempt of a
/// command.
const TIMEOUT: Duration = Duration::from_millis(250);
/// Time after which an admin command is sent again if its effect is not visible yet. It is longer
/// than an election takes.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Extra time to wait for replies from the remaining nodes, once a majority of the nodes has
/// reported the same membership.
const GRACE: Duration = Duration::from_millis(20);
/// Replaces [`GRACE`] until a cluster is chosen, because a node that answers later may belong to a
/// second one.
const GRACE_FOR_CHOICE: Duration = Duration::from_millis(100);
/// Time for which the leader must keep refusing a command before the refusal is final, if its
/// reason depends on the leader's view of the followers or the log. A new leader needs a moment to
/// hear from all followers.
const REFUSAL_LASTS: Duration = Duration::from_millis(500);

/// The admin client: sends administrative commands to a group and reads the status of its nodes.
///
/// It learns the members from any running node among the
/// [seeds](hovercraft_core::client::Endpoint::seeds), and the leader from any node that answers.
///
/// The commands are methods of `Operator<dyn Transport>`, so they are compiled once for all
/// transports. An `Operator<T>` dereferences to that type, as a `Vec` does to a slice.
#[derive(Debug)]
pub struct Operator<T: ?Sized> {
    /// The `requests` addresses of the members in the last membership report. They are asked in
    /// addition to the seeds, because a command may remove all seed nodes.
    learnt: Vec<Address>,
    target: Target,
    pace: Pace,
    transport: T,
}

/// The test by which an operator recognises that a command has taken effect.
enum Goal<'a> {
    /// The command has taken effect when this predicate accepts the newest report of the membership
    /// and its leader.
    Members(&'a mut dyn FnMut(&MembersReport) -> bool),
    /// The command has taken effect when this predicate accepts the leader's status report. Reports
    /// are ignored while the leader has an uncommitted change of membership or settings.
    Leader(&'a mut dyn FnMut(&StatusReport) -> bool),
}

/// State of the repeated attempts to get one command accepted.
#[derive(Default)]
struct Attempts {
    /// Why the last attempt has failed.
    failure: Option<OperatorError>,
    /// The node that has refused the command in all recent attempts, and the time of the first of
    /// these refusals.
    refused_since: Option<(Address, Instant)>,
    /// Whether a leader has accepted the command, or may have done so without a reply.
    may_have_begun: bool,
    /// For `add` and `remove`: the incarnation that the first attempt was about.
    incarnation: Option<Incarnation>,
}

impl Attempts {
    /// Returns the precondition for sending `command` to the leader that has just sent `report`.
    ///
    /// # Errors
    /// [`OperatorError::OtherIncarnation`] if the command would now add or remove another
    /// incarnation than at its first attempt.
    fn precondition(
        &mut self,
        command: &AdminCommand,
        report: &MembersReport,
    ) -> Result<Precondition, OperatorError> {
        let membership = &report.membership;
        let node = match command {
            AdminCommand::Add(application) => application.announced_node(),
            AdminCommand::Remove(node) => node_id(*node).ok(),
            _ => None,
        };
        let Some(node) = node else {
            return Ok(report.precondition());
        };
        if report.has_later_membership {
            // The report does not show what the command would act on, so it must not act.
            return Ok(Precondition::default());
        }

        let current = match command {
            // A present member does not count, because it may be the result of this command.
            AdminCommand::Add(_) => membership.removed.get(&node).copied(),
            _ => membership.last_incarnations().get(&node).copied(),
        };
        let current = current.unwrap_or(Incarnation(0));
        if current > *self.incarnation.get_or_insert(current) {
            return Err(OperatorError::OtherIncarnation(node));
        }
        Ok(report.precondition())
    }
}

/// Result of an accepted command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Accepted {
    /// Address of the node that accepted the command.
    pub by: Address,
    /// Epoch (version number) of the membership that contains the requested change. If the change
    /// is still under way, this is the epoch in which it began.
    pub epoch: u64,
    /// Identity of the added node, if the command added one.
    pub member: Option<MemberId>,
}

impl<T: Transport> Operator<T> {
    /// Creates a client that sends administrative commands to a cluster through `transport`. This
    /// call sends nothing.
    pub fn new(mut transport: T) -> Self {
        let group =
            <dyn Transport>::with_endpoint(&mut transport, |endpoint, _| endpoint.group_id());
        Self {
            learnt: Vec::new(),
            target: Target::new(group),
            pace: Pace::default(),
            transport,
        }
    }

    /// Returns another cluster of the group that has answered when this operator chose its cluster,
    /// and the address of one of its nodes.
    pub const fn ignored_cluster(&self) -> Option<(ClusterId, Address)> {
        self.target.ignored()
    }

    /// Returns the transport.
    pub(crate) fn transport_mut(&mut self) -> &mut T {
        &mut self.transport
    }
}

impl<T: Transport + 'static> Deref for Operator<T> {
    type Target = Operator<dyn Transport>;

    fn deref(&self) -> &Self::Target {
        self
    }
}

impl<T: Transport + 'static> DerefMut for Operator<T> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        self
    }
}

impl Operator<dyn Transport + '_> {
    /// Lets the next command choose its cluster again. Otherwise all commands of this operator go
    /// to the cluster that the first one has chosen.
    pub fn forget_cluster(&mut self) {
        self.target.choose(ClusterId::UNKNOWN);
    }

    /// Sets the members' `requests` addresses that the next membership query asks in addition to
    /// the seeds. An empty list changes nothing.
    pub(crate) fn learn(&mut self, members: Vec<Address>) {
        if !members.is_empty() {
            self.learnt = members;
        }
    }

    /// Returns the status of the node whose `requests` address is `address`.
    ///
    /// # Errors
    /// Why the node sent no status, and what to do about it.
    pub async fn status(
        &mut self,
        address: Address,
        timeout: Duration,
    ) -> Result<StatusReport, OperatorError> {
        let reply = self
            .ask_one(address, Query::Status.encode(), timeout)
            .await?;
        StatusReport::decode(reply).map_err(|_| OperatorError::Unreadable { address })
    }

    /// Asks the nodes at `addresses` at once, and returns the reports that arrive within `timeout`.
    ///
    /// # Errors
    /// [`OperatorError::Forbidden`] if the nodes refuse the operator's key.
    pub async fn statuses(
        &mut self,
        addresses: &[Address],
        timeout: Duration,
    ) -> Result<Vec<StatusReport>, OperatorError> {
        let replies = self.ask(addresses, Query::Status.encode(), timeout).await?;
        Ok(replies
            .into_iter()
            .filter_map(|(_, reply)| StatusReport::decode(reply?).ok())
            .collect())
    }

    /// Returns the newest membership that any node reports within `timeout`. Unless a cluster is
    /// chosen already, chooses the one that has a leader.
    ///
    /// It returns early once a reporting node knows the leader, and either a majority of the voters
    /// agrees or all members have had time to answer.
    ///
    /// # Errors
    /// [`OperatorError::NoReply`] if no node has answered, and [`OperatorError::TwoClusters`] if
    /// the choice is ambiguous. If the only answers came from nodes that are waiting for a cluster,
    /// or that belong to another group or cluster, the error says so.
    pub fn members(
        &mut self,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<MembersReport, OperatorError>> {
        Box::pin(async move {
            let end = self.now() + timeout;
            let mut newest: Option<MembersReport> = None;
            // The last round may be too short for any reply, so earlier refusals are kept.
            let mut refusals = BTreeMap::new();
            loop {
                let known = self.known_addresses();
                let target = self.target;
                let grace = if target.is_chosen() {
                    GRACE
                } else {
                    GRACE_FOR_CHOICE
                };
                let grace_after =
                    |replies: &Replies| is_agreed(&reports_for(target, replies)).then_some(grace);
                let timeout = end.since(self.now()).min(TIMEOUT);
                let replies = self
                    .ask_until(&known, Query::Members.encode(), timeout, grace_after)
                    .await?;

                self.target.choose_among(&reports_for(target, &replies))?;
                let reports = reports_for(self.target, &replies);
                let earlier = newest.filter(|report| self.target.includes(report));
                newest = reports
                    .iter()
                    .map(|(_, report)| report.clone())
                    .chain(earlier)
                    .max_by_key(order);
                if let Some(report) = &newest {
                    self.learnt = report
                        .membership
                        .members
                        .values()
                        .map(|member| member.addresses.requests)
                        .collect();
                    let has_asked_all = self.learnt.iter().all(|at| known.contains(at));
                    if report.leader.is_some() && (has_asked_all || is_agreed(&reports)) {
                        return Ok(report.clone());
                    }
                }

                for (at, reply) in &replies {
                    match reply.as_ref().map(|reply| self.decode_members(*at, reply)) {
                        None => {}
                        Some(Ok(_) | Err(OperatorError::Unreadable { .. })) => {
                            _ = refusals.remove(at)
                        }
                        Some(Err(refusal)) => _ = refusals.insert(*at, refusal),
                    }
                }
                let have_all_refused =
                    !known.is_empty() && known.iter().all(|at| refusals.contains_key(at));
                if self.now() >= end || newest.is_none() && have_all_refused {
                    return newest
                        .ok_or_else(|| explain_absence(refusals.into_values().collect(), known));
                }
                self.pause().await?;
            }
        })
    }

    /// Returns the seeds, which change when their names get other addresses, and the last known
    /// members.
    fn known_addresses(&mut self) -> Vec<Address> {
        let mut known = self
            .transport
            .with_endpoint(|endpoint, _| endpoint.seeds().to_vec());
        let further: Vec<Address> = self
            .learnt
            .iter()
            .copied()
            .filter(|at| !known.contains(at))
            .collect();
        known.extend(further);
        known
    }

    /// Returns the membership that the node at `address` reports.
    ///
    /// # Errors
    /// Why the node sent no report, or that it belongs to another group or cluster.
    pub async fn members_of(
        &mut self,
        address: Address,
        timeout: Duration,
    ) -> Result<MembersReport, OperatorError> {
        let reply = self
            .ask_one(address, Query::Members.encode(), timeout)
            .await?;
        self.decode_members(address, &reply)
    }

    fn decode_members(
        &self,
        address: Address,
        reply: &[u8],
    ) -> Result<MembersReport, OperatorError> {
        if let Some(refusal) = AdminReply::waiting(reply) {
            return Err(OperatorError::Waiting(refusal.text));
        }
        let report = MembersReport::decode(reply).ok_or(OperatorError::Unreadable { address })?;
        self.target.check(address, &report)?;
        Ok(report)
    }

    /// Chooses the cluster to which `node` belongs, for a command that is about this node alone.
    /// Does nothing if a cluster is chosen already, or if the node does not answer at a known
    /// address.
    async fn choose_cluster_of(&mut self, node: NodeId) -> Result<(), OperatorError> {
        let target = self.target;
        if target.is_chosen() {
            return Ok(());
        }
        let cluster_in = |replies: &Replies| {
            replies.iter().find_map(|(at, reply)| {
                let status = StatusReport::decode(reply.clone()?).ok()?;
                let is_meant = status.node == u32::from(node)
                    && target.check_group(*at, GroupId(status.group)).is_ok();
                is_meant.then_some(ClusterId(status.cluster))
            })
        };

        let known = self.known_addresses();
        let grace_after = |replies: &Replies| cluster_in(replies).map(|_| Duration::ZERO);
        let replies = self
            .ask_until(&known, Query::Status.encode(), TIMEOUT, grace_after)
            .await?;
        self.target
            .choose(cluster_in(&replies).unwrap_or(ClusterId::UNKNOWN));
        Ok(())
    }

    /// Returns the membership that the leader reports. Only the leader knows the latest decision.
    ///
    /// # Errors
    /// [`OperatorError::NoLeader`] if the group has no leader, [`OperatorError::NoReply`] if no
    /// node has answered.
    pub async fn members_by_leader(
        &mut self,
        timeout: Duration,
    ) -> Result<MembersReport, OperatorError> {
        let end = self.now() + timeout;
        loop {
            let report = self.members(end.since(self.now())).await?;
            if let Some((id, leader)) = report.leader() {
                let replies = self
                    .ask(
                        &[leader.addresses.requests],
                        Query::Members.encode(),
                        TIMEOUT,
                    )
                    .await?;
                let theirs = reports_for(self.target, &replies)
                    .pop()
                    .map(|(_, report)| report);
                if let Some(theirs) = theirs.filter(|theirs| theirs.leader == Some(id.node())) {
                    return Ok(theirs);
                }
            }
            if self.now() >= end {
                return Err(OperatorError::NoLeader {
                    epoch: report.membership.epoch,
                });
            }
            self.pause().await?;
        }
    }

    /// Asks the leader which service the cluster currently runs, and returns that service's name,
    /// version and schemas.
    ///
    /// # Errors
    /// [`OperatorError::NoLeader`] if no leader has provided this information within `timeout`,
    /// [`OperatorError::NoReply`] if no node has answered.
    pub async fn service(&mut self, timeout: Duration) -> Result<Arc<Descriptor>, OperatorError> {
        let end = self.now() + timeout;
        loop {
            let report = self
                .members_by_leader(end.since(self.now()).max(TIMEOUT))
                .await?;
            let leader =
                Vec::from_iter(report.leader().map(|(_, leader)| leader.addresses.requests));
            if let Some(service) = self.service_of(&leader, TIMEOUT).await? {
                return Ok(service);
            }
            if self.now() >= end {
                return Err(OperatorError::NoLeader {
                    epoch: report.membership.epoch,
                });
            }
            self.pause().await?;
        }
    }

    /// Asks `nodes` once which version of the service the cluster runs. Waits until shortly after
    /// the first reply, for at most `timeout`. Returns the description of the newest reported
    /// version; `None` if no node reports one.
    ///
    /// # Errors
    /// [`OperatorError::Forbidden`] if the nodes refuse the operator's key.
    pub async fn service_of(
        &mut self,
        nodes: &[Address],
        timeout: Duration,
    ) -> Result<Option<Arc<Descriptor>>, OperatorError> {
        let grace_after = |replies: &Replies| {
            replies
                .iter()
                .any(|(_, reply)| reply.is_some())
                .then_some(GRACE)
        };
        let replies = self
            .ask_until(nodes, Query::Service.encode(), timeout, grace_after)
            .await?;
        let services = replies
            .into_iter()
            .filter_map(|(_, reply)| ServiceReport::decode(&reply?)?.in_force);
        Ok(services.max_by_key(|service| service.version()))
    }

    /// Sends a command to the current leader. Repeats it until the leader accepts it, refuses it
    /// permanently, or `timeout` has passed.
    ///
    /// Repeating is harmless even if the command took effect and only its reply was lost, because a
    /// command describes the desired state and not a change.
    ///
    /// # Errors
    /// Why the command was refused, and what to do about it.
    pub fn command<'a>(
        &'a mut self,
        command: &'a AdminCommand,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Accepted, OperatorError>> {
        Box::pin(async move {
            let end = self.now() + timeout;
            let mut attempts = Attempts::default();
            loop {
                if let Some(report) = self.members_for(&mut attempts, end).await?
                    && let Some(accepted) =
                        self.attempt(command, &report, &mut attempts, end).await?
                {
                    return Ok(accepted);
                }
                if let Some(failure) = attempts.failure.take_if(|_| self.now() >= end) {
                    return Err(failure);
                }
                self.pause().await?;
            }
        })
    }

    /// Returns the membership for the next attempt of a command. Returns `None` if no node answers,
    /// and records that failure in `attempts`.
    async fn members_for(
        &mut self,
        attempts: &mut Attempts,
        end: Instant,
    ) -> Result<Option<MembersReport>, OperatorError> {
        let left = end.since(self.now());
        match self.members(left).await {
            Ok(report) => Ok(Some(report)),
            Err(error) if error.is_silence() => {
                // Silence during the last moments of the time limit says nothing about the nodes.
                if left >= TIMEOUT || attempts.failure.is_none() {
                    attempts.failure = Some(error);
                }
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Sends a command once to the leader of `report`. Returns `None` if another attempt may
    /// succeed, and records the failure in `attempts`.
    async fn attempt(
        &mut self,
        command: &AdminCommand,
        report: &MembersReport,
        attempts: &mut Attempts,
        end: Instant,
    ) -> Result<Option<Accepted>, OperatorError> {
        let Some(to) = report.leader().map(|(_, leader)| leader.addresses.requests) else {
            attempts.failure = Some(OperatorError::NoLeader {
                epoch: report.membership.epoch,
            });
            return Ok(None);
        };
        let refused_since = attempts.refused_since.take().filter(|(by, _)| *by == to);
        let timeout = end.since(self.now()).min(TIMEOUT);
        let mut precondition = Precondition::default();
        if command.has_precondition() {
            match self.members_of(to, timeout).await {
                Ok(seen) => precondition = attempts.precondition(command, &seen)?,
                Err(error)
                    if error.is_silence()
                        || matches!(error, OperatorError::OtherCluster { .. }) =>
                {
                    attempts.failure.get_or_insert(error);
                    return Ok(None);
                }
                Err(error) => return Err(error),
            }
        }

        let failure = match self.send(to, command, precondition, timeout).await {
            Ok(accepted) => {
                attempts.may_have_begun = true;
                if accepted.member.is_some() || !matches!(command, AdminCommand::Add(_)) {
                    return Ok(Some(accepted));
                }
                // The leader has started the change and commits it soon.
                OperatorError::NotCommitted
            }
            Err(error) if error.is_silence() => {
                attempts.may_have_begun = true;
                attempts.failure.take().unwrap_or(error)
            }
            Err(OperatorError::Refused(refusal)) => {
                let now = self.now();
                let reason = refusal.reason;
                let error = OperatorError::Refused(refusal);
                match reason {
                    RefusalReason::NotLeader | RefusalReason::Busy | RefusalReason::Outdated => {
                        error
                    }
                    RefusalReason::NoQuorum | RefusalReason::Conflict => {
                        let (_, since) = *attempts
                            .refused_since
                            .insert(refused_since.unwrap_or((to, now)));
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

    /// Reads the state of the node at `address`, and sends it a command for that state. If the
    /// state changes in between, repeats both steps for at most `timeout`.
    ///
    /// # Errors
    /// Why the command was refused, and what to do about it.
    pub async fn command_to(
        &mut self,
        address: Address,
        command: &AdminCommand,
        timeout: Duration,
    ) -> Result<Accepted, OperatorError> {
        let end = self.now() + timeout;
        let seen = self.members_of(address, timeout).await?;
        let mut precondition = seen.precondition();
        loop {
            match self.send(address, command, precondition, timeout).await {
                Err(OperatorError::Refused(refusal))
                    if refusal.reason == RefusalReason::Outdated && self.now() < end => {}
                result => return result,
            }

            precondition = self.members_of(address, timeout).await?.precondition();
            if !precondition.cluster().agrees_with(seen.cluster) {
                return Err(OperatorError::OtherCluster {
                    address,
                    found: precondition.cluster(),
                    chosen: seen.cluster,
                });
            }
        }
    }

    async fn send(
        &mut self,
        address: Address,
        command: &AdminCommand,
        precondition: Precondition,
        timeout: Duration,
    ) -> Result<Accepted, OperatorError> {
        let reply = self
            .ask_one(address, command.encode_with(precondition), timeout)
            .await?;
        match AdminReply::decode(&reply) {
            None => Err(OperatorError::Unreadable { address }),
            Some(AdminReply::Accepted { epoch, member }) => Ok(Accepted {
                by: address,
                epoch,
                member,
            }),
            Some(AdminReply::Refused(refusal)) => Err(OperatorError::Refused(refusal)),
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
    /// complete after `timeout`. [`OperatorError::Undecided`] if it may have begun.
    pub async fn carry_out(
        &mut self,
        command: &AdminCommand,
        timeout: Duration,
        mut done: impl FnMut(&MembersReport) -> bool,
    ) -> Result<MembersReport, OperatorError> {
        self.insist(command, timeout, Goal::Members(&mut done))
            .await
    }

    /// Sends `command` to the leader, and waits until `done` returns true for the leader's status
    /// report. A report counts only if the leader has committed all changes of membership and
    /// settings.
    ///
    /// # Errors
    /// The errors of [`Operator::carry_out`].
    pub async fn settle(
        &mut self,
        command: &AdminCommand,
        timeout: Duration,
        mut done: impl FnMut(&StatusReport) -> bool,
    ) -> Result<(), OperatorError> {
        self.insist(command, timeout, Goal::Leader(&mut done))
            .await
            .map(|_| ())
    }

    /// Adds a node to the membership before its process is started, unless it is a member already.
    /// Returns a committed membership that contains the node.
    ///
    /// # Errors
    /// The errors of [`Operator::carry_out`].
    pub async fn add(
        &mut self,
        node: NodeId,
        addresses: Addresses,
        learner: bool,
        timeout: Duration,
    ) -> Result<MembersReport, OperatorError> {
        let command = AdminCommand::Add(Applicant::announced(node, addresses, learner).into());
        let is_added = |report: &MembersReport| {
            report
                .membership
                .of_node(node)
                .is_some_and(|(_, member)| member.role != MemberRole::Leaving)
        };
        self.carry_out(&command, timeout, is_added).await
    }

    /// Removes a node from the membership, whether it runs or not. Returns a committed membership
    /// that neither contains the node nor waits for it to rejoin.
    ///
    /// # Errors
    /// The errors of [`Operator::carry_out`].
    pub async fn remove(
        &mut self,
        node: NodeId,
        timeout: Duration,
    ) -> Result<MembersReport, OperatorError> {
        let is_removed = |report: &MembersReport| !report.membership.expects(node);
        self.carry_out(&AdminCommand::Remove(node.into()), timeout, is_removed)
            .await
    }

    /// Transfers the leadership to the node `to`; with `None`, to any other node. Returns the
    /// leader before the transfer, and a report that names the new one.
    ///
    /// # Errors
    /// Why the leader is still the same, or why that is unknown.
    pub async fn transfer(
        &mut self,
        to: Option<NodeId>,
        timeout: Duration,
    ) -> Result<(NodeId, MembersReport), TransferError> {
        let report = self.members(timeout).await?;
        let before = report.leader.ok_or(TransferError::NoLeader)?;
        if to.is_none()
            && report
                .membership
                .incoming()
                .all(|voter| voter.node() == before)
        {
            return Err(TransferError::OnlyVoter);
        }
        // A diverged leader hands over at once, so each repetition would cause two elections.
        if let Some((id, member)) = to.and_then(|to| report.membership.of_node(to))
            && self
                .status(member.addresses.requests, TIMEOUT)
                .await
                .is_ok_and(|status| status.diverged_at.is_some())
        {
            return Err(TransferError::Diverged(id.node()));
        }
        let is_done = |report: &MembersReport| {
            report
                .leader
                .is_some_and(|now| to.map_or(now != before, |to| now == to))
        };
        Ok((
            before,
            self.carry_out(
                &AdminCommand::Transfer(to.map_or(0, u32::from)),
                timeout,
                is_done,
            )
            .await?,
        ))
    }

    /// Puts upgrades on hold: the current version of the service stays in force, even when all
    /// members run a newer program.
    ///
    /// # Errors
    /// The errors of [`Operator::carry_out`].
    pub async fn hold_upgrade(&mut self, timeout: Duration) -> Result<(), OperatorError> {
        self.settle(&AdminCommand::Hold(()), timeout, |leader| {
            leader.is_upgrade_held
        })
        .await
    }

    /// Skips the operation of the entry at `index` on which the leader's service has panicked, and
    /// waits until the leader has got past that panic
    /// (docs/internals/protocol/divergence.md#panics).
    ///
    /// An entry may bundle several operations. The command names the exact operation, so a late
    /// duplicate of the command cannot skip another one.
    ///
    /// # Errors
    /// The errors of [`Operator::members_by_leader`] and [`Operator::carry_out`].
    /// [`OperatorError::Unready`] if the leader still replays its log after an earlier skip.
    pub async fn skip(&mut self, index: LogIndex, timeout: Duration) -> Result<(), OperatorError> {
        let end = self.now() + timeout;
        let halted_in = |status: &StatusReport| {
            u8::try_from(status.halted_position)
                .ok()
                .filter(|_| status.halted == Some(index))
        };
        let position = loop {
            let report = self
                .members_by_leader(end.since(self.now()).max(STEADY))
                .await?;
            let Some((_, leader)) = report.leader() else {
                break 0;
            };
            let status = self
                .status(leader.addresses.requests, end.since(self.now()).max(STEADY))
                .await?;
            match halted_in(&status) {
                Some(position) => break position,
                None if !status.skipped.contains(&index) => break 0,
                None if status.applied >= index => return Ok(()),
                // After an earlier skip, the leader replays its log, and may panic on another
                // operation.
                None if self.now() < end => self.pause().await?,
                None => {
                    let reasons = vec![format!(
                        "the leader has not executed entry {index} again yet"
                    )];
                    return Err(OperatorError::Unready { timeout, reasons });
                }
            }
        };
        let is_done = |leader: &StatusReport| {
            leader.skipped.contains(&index) && halted_in(leader) != Some(position)
        };
        self.settle(
            &AdminCommand::Skip(Operation {
                index,
                position: position.into(),
            }),
            end.since(self.now()),
            is_done,
        )
        .await
    }

    /// Lets the cluster switch to a new service version again, after upgrades were put on hold. The
    /// version changes even if the nodes in `without` are down. Returns when the version has
    /// changed. If `without` is empty, it also returns when the leader reports that the change
    /// waits for a member.
    ///
    /// # Errors
    /// The errors of [`Operator::carry_out`].
    pub async fn release_upgrade(
        &mut self,
        without: &[NodeId],
        timeout: Duration,
    ) -> Result<(), OperatorError> {
        let is_done = |leader: &StatusReport| {
            let has_changed = leader.version_in_force >= leader.program_version
                && leader.format_in_force >= leader.program_format;
            !leader.is_upgrade_held
                && (has_changed || without.is_empty() && leader.upgrade_waits.is_some())
        };
        let without = without.iter().copied().map(u32::from).collect();
        self.settle(
            &AdminCommand::Release(Release { without }),
            timeout,
            is_done,
        )
        .await
    }

    /// Returns the status of the node at `address`, once its view of the leader has stayed
    /// unchanged for a second, or half of `timeout` if that is shorter. Returns `None` if that does
    /// not happen within `timeout`.
    ///
    /// Call this before [`Operator::recover`]. A single status can mislead: a node also knows no
    /// leader during an election, and it follows a dead leader for a moment.
    ///
    /// # Errors
    /// The errors of [`Operator::status`].
    pub async fn steady_status(
        &mut self,
        address: Address,
        timeout: Duration,
    ) -> Result<Option<StatusReport>, OperatorError> {
        let end = self.now() + timeout;
        let mut status = self.status(address, timeout).await?;
        self.target.check_group(address, GroupId(status.group))?;
        let mut since = self.now();
        while self.now().since(since) < STEADY.min(timeout / 2) {
            if self.now() >= end {
                return Ok(None);
            }
            self.pause().await?;
            let leader = status.leader;
            status = self
                .status(address, end.since(self.now()).max(STEADY))
                .await?;
            if status.leader != leader {
                since = self.now();
            }
        }
        Ok(Some(status))
    }

    /// Tells `node`, which runs at `address`, to continue as the only member after a majority of
    /// the cluster was lost. Returns the node's membership report once it is the leader. Returns
    /// `None` if it has accepted the command but is not the leader within `timeout`.
    ///
    /// # Errors
    /// [`OperatorError::HasLeader`] if any node of the group reports a leader, and the errors of
    /// [`Operator::command_to`]. If the node's state changes before the command arrives, the
    /// command is refused and not repeated, because the majority may have returned. After
    /// [`OperatorError::Undecided`], the node may have recovered, or still do so.
    pub fn recover(
        &mut self,
        node: NodeId,
        address: Address,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Option<MembersReport>, OperatorError>> {
        Box::pin(async move {
            let end = self.now() + timeout;
            let has_recovered = |report: &MembersReport| {
                report.leader == Some(node) && report.membership.members.len() == 1
            };
            self.forget_cluster();
            let seen = self.members_of(address, timeout).await?;
            if has_recovered(&seen) {
                return Ok(Some(seen));
            }

            self.learn(
                seen.membership
                    .members
                    .values()
                    .map(|member| member.addresses.requests)
                    .collect(),
            );
            let known = self.known_addresses();
            let replies = self.ask(&known, Query::Members.encode(), TIMEOUT).await?;
            for (address, report) in reports_for(self.target, &replies) {
                if let Some(leader) = report.leader {
                    return Err(OperatorError::HasLeader { address, leader });
                }
            }

            // From here on, the node may have acted although its replies are lost.
            let undecided = |error: OperatorError| {
                if error.is_silence() {
                    OperatorError::Undecided(Box::new(error))
                } else {
                    error
                }
            };
            self.send(
                address,
                &AdminCommand::Recover(node.into()),
                seen.precondition(),
                timeout,
            )
            .await
            .map_err(undecided)?;
            loop {
                let report = self
                    .members_of(address, end.since(self.now()).max(STEADY))
                    .await
                    .map_err(undecided)?;
                if has_recovered(&report) {
                    return Ok(Some(report));
                }
                if self.now() >= end {
                    return Ok(None);
                }
                self.pause().await?;
            }
        })
    }

    /// Sends a command to the current leader again and again, until `goal` is reached or `timeout`
    /// has passed.
    fn insist<'a>(
        &'a mut self,
        command: &'a AdminCommand,
        timeout: Duration,
        mut goal: Goal<'a>,
    ) -> BoxFuture<'a, Result<MembersReport, OperatorError>> {
        Box::pin(async move {
            let end = self.now() + timeout;
            let mut attempts = Attempts::default();
            // When the command was last accepted, and in which term.
            let mut accepted: Option<(Instant, Term)> = None;
            // An older membership proves nothing. A node that lags behind may report one from
            // before a node joined, which looks like the result of its removal.
            let mut epoch_min = 0;
            loop {
                if let Some(report) = self.members_for(&mut attempts, end).await? {
                    // Only the leader can tell whether the present state contradicts a command. But
                    // a transfer whose reply was lost must not be repeated: the new leader would
                    // obey.
                    let is_transfer = matches!(command, AdminCommand::Transfer(_));
                    if (accepted.is_some() || is_transfer && attempts.failure.is_some())
                        && report.membership.epoch >= epoch_min
                        && self.is_reached(&mut goal, &report).await?
                    {
                        return Ok(report);
                    }
                    let now = self.now();
                    let is_due = accepted.is_none_or(|(at, term)| {
                        term != report.term || now.since(at) >= RETRY_AFTER
                    });
                    if is_due
                        && let Some(Accepted { epoch, .. }) =
                            self.attempt(command, &report, &mut attempts, end).await?
                    {
                        if matches!(command, AdminCommand::Add(_) | AdminCommand::Remove(_)) {
                            epoch_min = epoch;
                        }
                        accepted = Some((self.now(), report.term));
                        attempts.failure = Some(OperatorError::NotYet {
                            epoch: report.membership.epoch,
                        });
                        continue;
                    }
                }
                if let Some(failure) = attempts.failure.take_if(|_| self.now() >= end) {
                    let is_open =
                        attempts.may_have_begun && !matches!(failure, OperatorError::NotYet { .. });
                    return Err(if is_open {
                        OperatorError::Undecided(Box::new(failure))
                    } else {
                        failure
                    });
                }
                self.pause().await?;
            }
        })
    }

    /// Whether an operator's command has taken effect. `goal` tests either the membership in
    /// `report`, or the status of the leader that `report` names.
    async fn is_reached(
        &mut self,
        goal: &mut Goal<'_>,
        report: &MembersReport,
    ) -> Result<bool, OperatorError> {
        match (goal, report.leader()) {
            (Goal::Members(done), _) => Ok(done(report)),
            (Goal::Leader(_), None) => Ok(false),
            (Goal::Leader(done), Some((_, leader))) => {
                match self.status(leader.addresses.requests, TIMEOUT).await {
                    Ok(status) => {
                        let leads = matches!(status.role.as_str(), "leader" | "unreplicated");
                        Ok(leads && !status.is_changing && done(&status))
                    }
                    Err(OperatorError::NoReply { .. }) => Ok(false),
                    Err(error) => Err(error),
                }
            }
        }
    }

    fn submit(&mut self, to: Address, request: Bytes) -> Result<Ticket, SubmitError> {
        self.transport
            .with_endpoint(|endpoint, now| endpoint.submit_admin(now, to, request))
    }

    fn cancel(&mut self, ticket: Ticket) {
        self.transport
            .with_endpoint(|endpoint, now| endpoint.cancel(now, ticket));
    }

    /// Waits until at least one request has completed or `timeout` has passed, and returns all
    /// completed requests.
    async fn wait(&mut self, timeout: Duration) -> Result<Vec<Completion>, OperatorError> {
        self.transport
            .completions(timeout)
            .await
            .map_err(OperatorError::Socket)
    }

    /// Returns the time on the transport's clock.
    pub fn now(&self) -> Instant {
        self.transport.now()
    }

    /// Sends a request to one node and returns its reply.
    fn ask_one(
        &mut self,
        address: Address,
        request: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes, OperatorError>> {
        Box::pin(async move {
            let reply = self
                .ask(&[address], request, timeout)
                .await?
                .pop()
                .and_then(|(_, reply)| reply);
            let reply = reply.ok_or(OperatorError::NoReply {
                asked: vec![address],
            })?;
            AdminReply::waiting(&reply).map_or(Ok(reply), |refusal| {
                Err(OperatorError::Waiting(refusal.text))
            })
        })
    }

    /// Sends a request to several nodes at once. Each has `timeout` to answer; the result of a node
    /// that does not reply is `None`.
    async fn ask(
        &mut self,
        nodes: &[Address],
        request: Bytes,
        timeout: Duration,
    ) -> Result<Vec<(Address, Option<Bytes>)>, OperatorError> {
        self.ask_until(nodes, request, timeout, |_| None).await
    }

    /// Like [`Self::ask`], but if the replies so far suffice, `grace_after` returns how long to
    /// wait for the other nodes.
    async fn ask_until(
        &mut self,
        nodes: &[Address],
        request: Bytes,
        timeout: Duration,
        grace_after: impl Fn(&Replies) -> Option<Duration>,
    ) -> Result<Vec<(Address, Option<Bytes>)>, OperatorError> {
        let mut end = self.now() + timeout;
        let mut replies: Vec<(Address, Option<Bytes>)> =
            nodes.iter().map(|node| (*node, None)).collect();
        // The client limits the number of requests in flight.
        let mut waiting = Vec::new();
        let mut next = 0;
        while next < nodes.len() || !waiting.is_empty() {
            while next < nodes.len() {
                match self.submit(nodes[next], request.clone()) {
                    Ok(ticket) => waiting.push((ticket, next)),
                    Err(SubmitError::Full { .. }) if !waiting.is_empty() => break,
                    Err(error) => return Err(error.into()),
                }
                next += 1;
            }
            let left = end.since(self.now());
            if left.is_zero() {
                for (ticket, _) in waiting.drain(..) {
                    self.cancel(ticket);
                }
                self.wait(Duration::ZERO).await?;
                break;
            }
            for completion in self.wait(left).await? {
                let Some(at) = waiting
                    .iter()
                    .position(|(ticket, _)| *ticket == completion.ticket)
                else {
                    continue;
                };
                let (_, node) = waiting.swap_remove(at);
                if let Outcome::Ok(reply) = completion.outcome {
                    replies[node].1 = Some(reply);
                }
            }
            if let Some(grace) = grace_after(&replies) {
                end = end.min(self.now() + grace);
            }
        }
        let longest = replies
            .iter()
            .filter_map(|(_, reply)| reply.as_ref().map(Bytes::len))
            .max();
        self.pace.note(self.now(), longest.unwrap_or(0));
        // A node sends this refusal in place of any reply. It counts only if no node accepts the
        // key, because a node that lags behind may not know that a revocation was undone.
        let mut forbidden = None;
        for (_, reply) in &mut replies {
            if let Some(refusal) = reply.as_deref().and_then(AdminReply::forbidden) {
                (forbidden, *reply) = (Some(refusal), None);
            }
        }
        match (
            forbidden,
            self.transport
                .with_endpoint(|endpoint, now| endpoint.last_error(now)),
        ) {
            _ if replies.iter().any(|(_, reply)| reply.is_some()) => Ok(replies),
            (Some(refusal), _) => Err(OperatorError::Forbidden(refusal.text)),
            (None, LastError::Key(refusal)) => Err(OperatorError::Forbidden(refusal.to_string())),
            (None, _) => Ok(replies),
        }
    }

    /// Waits for a moment before the next poll of the nodes. Long replies make the pause longer.
    ///
    /// # Errors
    /// If the socket can no longer be used.
    pub async fn pause(&mut self) -> Result<(), OperatorError> {
        self.sleep(self.pace.pause(self.now())).await
    }

    /// Waits for `duration` without sending a new request.
    ///
    /// # Errors
    /// If the socket can no longer be used.
    pub async fn sleep(&mut self, duration: Duration) -> Result<(), OperatorError> {
        let end = self.now() + duration;
        while self.now() < end {
            self.wait(end.since(self.now())).await?;
        }
        Ok(())
    }
}

/// Time for which a node's report of its leader, or of having none, must stay unchanged before it
/// is trusted. The command that recovers the cluster from that node waits this long, because a
/// single report can mislead during an election.
const STEADY: Duration = Duration::from_secs(1);

/// The asked addresses, with the replies that have arrived.
type Replies = [(Address, Option<Bytes>)];

/// Decodes the membership reports among `replies`, except those of other groups and clusters.
fn reports_for(target: Target, replies: &Replies) -> Vec<(Address, MembersReport)> {
    let reports = replies
        .iter()
        .filter_map(|(at, reply)| Some((*at, MembersReport::decode(reply.as_ref()?)?)));
    reports
        .filter(|(_, report)| target.includes(report))
        .collect()
}

/// Returns why none of the `asked` addresses has reported a membership, given their `refusals`.
fn explain_absence(mut refusals: Vec<OperatorError>, asked: Vec<Address>) -> OperatorError {
    // A few nodes of another group or cluster do not explain why the others are silent.
    let foreign = refusals
        .iter()
        .filter(|refusal| !refusal.is_silence())
        .count();
    let are_most_foreign = 2 * foreign > asked.len();
    refusals.retain(|refusal| refusal.is_silence() != are_most_foreign);
    refusals
        .into_iter()
        .next()
        .unwrap_or(OperatorError::NoReply { asked })
}

/// Returns a value by which reports sort from the oldest to the newest.
fn order(report: &MembersReport) -> (u64, Term, bool) {
    (
        report.membership.epoch,
        report.term,
        report.leader.is_some(),
    )
}

/// Whether a quorum of voters has reported the newest membership and its leader.
fn is_agreed(all: &[(Address, MembersReport)]) -> bool {
    let Some(newest) = all
        .iter()
        .map(|(_, report)| report)
        .max_by_key(|report| order(report))
    else {
        return false;
    };
    let agrees = |id| {
        let address = newest
            .membership
            .get(id)
            .map(|member| member.addresses.requests);
        all.iter()
            .any(|(at, report)| Some(*at) == address && order(report) == order(newest))
    };
    newest.leader.is_some() && newest.membership.is_quorum(agrees)
}

/// A node as listed in the configuration that `cluster init` uses to begin a cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ConfiguredNode {
    /// Id of the node.
    pub node: NodeId,
    /// The node's `requests` address, at which it receives admin commands.
    pub address: Address,
    /// Whether the node joins the cluster later, instead of being an initial member
    /// (`join = true`).
    pub joins: bool,
}

/// Initialization of a new cluster (docs/internals/protocol/restart.md).
impl Operator<dyn Transport + '_> {
    /// Forms a new cluster from the processes that are waiting at the addresses in `nodes`. Returns
    /// the first leader's membership report, once all these processes have stored their identities.
    ///
    /// Every node must confirm that it has no data, except nodes configured to join later and those
    /// listed in `without`. `without` may list only a minority of the initial members. They still
    /// become members, and take part once they start.
    ///
    /// # Errors
    /// If no cluster was formed within `timeout`, or if the outcome is unknown.
    pub fn init<'a>(
        &'a mut self,
        nodes: &'a [ConfiguredNode],
        without: &'a [NodeId],
        timeout: Duration,
    ) -> BoxFuture<'a, Result<MembersReport, InitError>> {
        Box::pin(async move {
            let end = self.now() + timeout;
            if let Some(node) = without
                .iter()
                .find(|node| nodes.iter().all(|known| known.node != **node))
            {
                return Err(InitError::Mismatch(format!(
                    "the configuration has no node {node}"
                )));
            }
            let first = || nodes.iter().filter(|node| !node.joins);
            let given_up = first().filter(|node| without.contains(&node.node)).count();
            let all = first().count();
            if 2 * given_up >= all {
                let why = format!(
                    "without {given_up} of the {all} first members, no majority of them is left"
                );
                return Err(InitError::Mismatch(why));
            }
            // One round does not show that all nodes were without data at the same time. A node may
            // have got the data after it was asked, from one that has lost it before it was asked.
            let mut before = None;
            let boot_ids = loop {
                match self.waiting_processes(nodes, without).await {
                    Ok(found) if before.as_ref() == Some(&found) => break found,
                    Ok(_) if self.now() >= end + STEADY => {
                        return Err(InitError::Mismatch(
                            "the nodes restart again and again".to_owned(),
                        ));
                    }
                    Ok(found) => before = Some(found),
                    Err(InitError::Silent(_) | InitError::HearsData(_)) if self.now() < end => {
                        self.pause().await?
                    }
                    Err(error) => return Err(error),
                }
            };
            let named = first().filter(|node| boot_ids[&node.node] != UNCLAIMED);
            let named: Vec<Address> = named.map(|node| node.address).collect();
            let end = end.max(self.now() + STEADY);
            // One node decides between two commands that name different processes.
            let command = AdminCommand::Init(Founders::new(&boot_ids));
            match self
                .send(
                    named[0],
                    &command,
                    Precondition::default(),
                    end.since(self.now()),
                )
                .await
            {
                Ok(_) => self
                    .complete_init(&named, &boot_ids, end)
                    .await
                    .map_err(InitError::Incomplete),
                Err(error @ OperatorError::NoReply { .. }) => Err(InitError::Incomplete(error)),
                Err(error) => Err(error.into()),
            }
        })
    }

    /// Asks each node once for its status, and returns the random id (boot id) of each initial
    /// member's process. A node that does not answer and is listed in `without` gets the
    /// placeholder `UNCLAIMED`.
    async fn waiting_processes(
        &mut self,
        nodes: &[ConfiguredNode],
        without: &[NodeId],
    ) -> Result<BTreeMap<NodeId, u64>, InitError> {
        let addresses: Vec<Address> = nodes.iter().map(|node| node.address).collect();
        let replies = self
            .ask(&addresses, Query::Status.encode(), TIMEOUT)
            .await?;
        let mut boot_ids = BTreeMap::new();
        let mut silent = Vec::new();
        let mut hearing = None;
        let mut service = None;
        let mut has_run = false;
        for (
            &ConfiguredNode {
                node,
                address,
                joins,
            },
            (_, reply),
        ) in nodes.iter().zip(replies)
        {
            let mut boot_id = UNCLAIMED;
            if let Some(reply) = reply {
                let status = StatusReport::decode(reply)
                    .map_err(|_| OperatorError::Unreadable { address })?;
                self.target.check_group(address, GroupId(status.group))?;
                if status.node != u32::from(node.0) {
                    return Err(InitError::Mismatch(format!(
                        "n{} answers at the address of {node}",
                        status.node
                    )));
                }
                boot_id = status.boot_id.ok_or(InitError::HasData(node))?;
                hearing = hearing.or(status.hears_data.then_some(node));
                has_run |= status.has_heard_data;
                let (other, name) = service.get_or_insert((node, status.service.clone()));
                if *name != status.service {
                    let why = format!(
                        "{other} runs the service `{name}`, and {node} runs `{}`",
                        status.service
                    );
                    return Err(InitError::Mismatch(why));
                }
            } else if !without.contains(&node) {
                silent.push(node);
            }
            boot_ids.extend((!joins).then_some((node, boot_id)));
        }
        // If the cluster has run, a node that has joined it may have its data.
        silent.retain(|node| has_run || boot_ids.contains_key(node));
        match hearing {
            _ if !silent.is_empty() => Err(InitError::Silent(silent)),
            Some(node) => Err(InitError::HearsData(node)),
            None => Ok(boot_ids),
        }
    }

    /// Sends the `init` command to the `named` nodes, and waits until all of them belong to the new
    /// cluster and it has a leader.
    async fn complete_init(
        &mut self,
        named: &[Address],
        boot_ids: &BTreeMap<NodeId, u64>,
        end: Instant,
    ) -> Result<MembersReport, OperatorError> {
        // A node that misses this learns the membership from the first one.
        let command = AdminCommand::Init(Founders::new(boot_ids));
        self.ask(named, command.encode_with(Precondition::default()), TIMEOUT)
            .await?;

        self.target.choose(cluster_of(boot_ids));
        for &address in named {
            loop {
                match self.members_of(address, TIMEOUT).await {
                    Ok(_) => break,
                    Err(error) if error.is_silence() && self.now() < end => self.pause().await?,
                    Err(error) => return Err(error),
                }
            }
        }
        self.members_by_leader(end.since(self.now()).max(TIMEOUT))
            .await
    }
}

/// Questions about a whole group, for example between two steps of an upgrade: whether its members
/// are ready, and whether one of them can stop. [`Overview`] decides both.
impl Operator<dyn Transport + '_> {
    /// Asks for the members, and then each of them for its status. Does not wait for a leader.
    ///
    /// # Errors
    /// [`OperatorError::NoReply`] if no node answers within `timeout`.
    pub fn overview(
        &mut self,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Overview, OperatorError>> {
        Box::pin(async move {
            let end = self.now() + timeout;
            let members = loop {
                match self.members(TIMEOUT.min(timeout)).await {
                    Err(error) if error.is_silence() && self.now() < end => self.pause().await?,
                    members => break members?,
                }
            };
            let addresses: Vec<_> = members
                .membership
                .members
                .values()
                .map(|member| member.addresses.requests)
                .collect();
            let statuses = self.statuses(&addresses, TIMEOUT.min(timeout)).await?;
            Ok(Overview::new(members, statuses))
        })
    }

    /// Waits until `node` is ready; with `None`, until all members are ready and no node is being
    /// replaced. A ready member may vote, has executed the committed entries, and is in contact
    /// with the leader.
    ///
    /// # Errors
    /// [`OperatorError::Unready`] with the reasons if this takes longer than `timeout`.
    pub async fn wait_ready(
        &mut self,
        node: Option<NodeId>,
        timeout: Duration,
    ) -> Result<MembersReport, OperatorError> {
        let end = self.now() + timeout;
        loop {
            let reasons = match self.overview(TIMEOUT.min(timeout)).await {
                Ok(overview) => match overview.unready(node) {
                    reasons if reasons.is_empty() => return Ok(overview.members().clone()),
                    reasons => reasons,
                },
                Err(error) if error.is_silence() => vec![error.to_string()],
                Err(error) => return Err(error),
            };
            if self.now() >= end {
                return Err(OperatorError::Unready { timeout, reasons });
            }
            self.pause().await?;
        }
    }

    /// Returns whether the other voters keep a majority if `node` stops now. A negative verdict is
    /// returned only at the end of `timeout`, because elections and lag under load are temporary.
    ///
    /// # Errors
    /// [`OperatorError::NoReply`] if no node answers within `timeout`.
    pub async fn can_stop(
        &mut self,
        node: NodeId,
        timeout: Duration,
    ) -> Result<StopVerdict, OperatorError> {
        let end = self.now() + timeout;
        let mut overview = self.overview(timeout).await?;
        loop {
            let verdict = overview.without(node);
            if verdict.reasons.is_empty() || self.now() >= end {
                return Ok(verdict);
            }
            self.pause().await?;
            overview = self.overview(end.since(self.now()).max(TIMEOUT)).await?;
        }
    }
}

/// Maximum number of requests for snapshot chunks that a backup has in flight. A node can serve
/// more chunk requests at once, which leaves capacity for other nodes that fetch its snapshot. The
/// client that runs the backup must allow this many outstanding admin requests.
pub const CHUNKS_IN_FLIGHT_MAX: usize = 512;
/// Time without a reply from the source node after which a backup chooses its source again.
const SILENCE_MAX: Duration = Duration::from_secs(1);

/// Time after which a backup gives up if it finds no node to copy from. The caller's time limit
/// cannot serve for this, because it has to be long enough to copy a large state.
const SEARCH_MAX: Duration = Duration::from_secs(10);

/// The result of a backup: which snapshot was copied, and from which node.
#[derive(Clone, Debug)]
pub struct Copied {
    /// Index and id of the copied snapshot.
    pub info: SnapshotInfo,
    /// The node that has taken the snapshot.
    pub from: NodeId,
    /// The status that the source node reported when it was chosen.
    pub status: StatusReport,
}

/// Snapshots on demand, and backups: copies of a snapshot from a running node.
impl Operator<dyn Transport + '_> {
    /// Tells `node` to begin a snapshot; with `None`, all members. Returns one result for each node
    /// that was asked, except for a node that is removed meanwhile.
    ///
    /// # Errors
    /// [`OperatorError::NoReply`] if no node answers within `timeout`.
    pub async fn begin_snapshots(
        &mut self,
        node: Option<NodeId>,
        timeout: Duration,
    ) -> Result<BTreeMap<NodeId, Result<(), OperatorError>>, OperatorError> {
        let end = self.now() + timeout;
        let is_open = |result: &Result<(), OperatorError>| match result {
            Err(error) if error.is_silence() => true,
            Err(OperatorError::Refused(refusal)) => {
                matches!(
                    refusal.reason,
                    RefusalReason::Busy | RefusalReason::Outdated
                )
            }
            _ => false,
        };
        let mut results = BTreeMap::new();
        loop {
            if let Some(node) = node {
                self.choose_cluster_of(node).await?;
            }
            let overview = self.overview(end.since(self.now()).max(TIMEOUT)).await?;
            let membership = &overview.members().membership;
            results.retain(|node, result| !is_open(result) || membership.awaited.contains(node));
            for (id, member) in membership
                .members
                .iter()
                .filter(|(id, _)| node.is_none_or(|node| id.node() == node))
            {
                if results.get(&id.node()).is_none_or(is_open) {
                    let result = self
                        .command_to(
                            member.addresses.requests,
                            &AdminCommand::Snapshot(0),
                            TIMEOUT,
                        )
                        .await;
                    results.insert(id.node(), result.map(|_| ()));
                }
            }
            if !results.values().any(is_open) || self.now() >= end {
                return Ok(results);
            }
            self.pause().await?;
        }
    }

    /// Makes a node take a snapshot, and copies the snapshot into `snapshot_store`.
    ///
    /// If `from` names a node, the snapshot has everything that this node has executed so far. With
    /// `None` it comes from the leader, and has every write that was acknowledged before this call.
    /// If the leader fails, the next leader takes over. If `snapshot_store` has part of a snapshot
    /// that the node still keeps, that older snapshot is completed instead.
    ///
    /// Every chunk is checked when it arrives, and the whole snapshot at the end. `progress` is
    /// called with the number of copied chunks and the total. The node continues to work.
    ///
    /// # Errors
    /// Why the backup failed, or was not complete after `timeout`. It also fails if it has no node
    /// to copy from for 10 seconds.
    pub fn backup<'a>(
        &'a mut self,
        from: Option<NodeId>,
        snapshot_store: &'a mut dyn SnapshotStore,
        timeout: Duration,
        progress: &'a mut dyn FnMut(u64, u64),
    ) -> BoxFuture<'a, Result<Copied, BackupError>> {
        Box::pin(async move {
            let end = self.now() + timeout;
            let mut search_end = end.min(self.now() + SEARCH_MAX);
            loop {
                if let Some(node) = from {
                    self.choose_cluster_of(node).await?;
                }
                let overview = self
                    .overview(search_end.since(self.now()).max(TIMEOUT))
                    .await;
                let chosen = overview
                    .map_err(BackupError::from)
                    .and_then(|overview| source(&overview, from));
                let copied = match chosen {
                    Ok(source) => {
                        let copied = self
                            .attempt_backup(source, from.is_none(), snapshot_store, end, progress)
                            .await;
                        search_end = end.min(self.now() + SEARCH_MAX);
                        copied
                    }
                    Err(error) => Err(error),
                };
                match copied {
                    Ok(copied) => return Ok(copied),
                    Err(error) if error.may_pass() && self.now() < search_end => {
                        self.pause().await?
                    }
                    Err(error) => {
                        snapshot_store.abandon()?;
                        return Err(error);
                    }
                }
            }
        })
    }

    async fn attempt_backup(
        &mut self,
        (node, address, status): (NodeId, Address, StatusReport),
        wants_all: bool,
        snapshot_store: &mut dyn SnapshotStore,
        end: Instant,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Copied, BackupError> {
        // A follower may answer a client before the leader has executed the entry, or even knows
        // that it is committed. But the leader has every such entry in its log. That holds for a
        // halted leader too: operations before and behind the one that has panicked may be
        // acknowledged.
        let wanted = if wants_all {
            status.last
        } else {
            status.applied
        };
        let kept = self.snapshots(address).await?;
        let info = match snapshot_store
            .receiving()
            .filter(|begun| kept.contains(begun))
        {
            Some(begun) => begun,
            None => self.take_snapshot(address, &status, wanted, end).await?,
        };
        snapshot_store.begin(info)?;
        let mut waiting = BTreeMap::new();
        let copied = self
            .copy(address, info, snapshot_store, end, &mut waiting, progress)
            .await;
        for ticket in waiting.into_keys() {
            self.cancel(ticket);
        }
        self.transport
            .with_endpoint(|endpoint, _| endpoint.set_admin_wait(Duration::ZERO));
        copied?;
        match snapshot_store.seal()? {
            Sealed::Whole(info) => Ok(Copied {
                info,
                from: node,
                status,
            }),
            Sealed::Missing(_) | Sealed::Another | Sealed::NothingBegun => {
                Err(BackupError::Damaged(address))
            }
        }
    }

    async fn snapshots(&mut self, address: Address) -> Result<Vec<SnapshotInfo>, OperatorError> {
        let reply = self
            .ask_one(address, Query::Snapshots.encode(), SILENCE_MAX)
            .await?;
        Ok(SnapshotsReport::decode(&reply)
            .ok_or(OperatorError::Unreadable { address })?
            .snapshots)
    }

    /// Makes the node at `address` take a snapshot that contains the entry `wanted`, unless it has
    /// one. `chosen` is the node's status when it was chosen. Fails if its term or role changes
    /// first, because that entry may then no longer exist.
    async fn take_snapshot(
        &mut self,
        address: Address,
        chosen: &StatusReport,
        wanted: LogIndex,
        end: Instant,
    ) -> Result<SnapshotInfo, BackupError> {
        let mut asked_at: Option<Instant> = None;
        loop {
            let kept = self.snapshots(address).await?;
            if let Some(newest) = kept
                .last()
                .filter(|newest| newest.index >= wanted || mutated!(BackupOfAnySnapshot))
            {
                return Ok(*newest);
            }
            // A node that restarts forgets the command.
            if asked_at.is_none_or(|at| self.now().since(at) >= SILENCE_MAX) {
                let status = self.status(address, SILENCE_MAX).await?;
                if status.applied >= wanted || status.halted.is_some() {
                    self.command_to(address, &AdminCommand::Snapshot(wanted), SILENCE_MAX)
                        .await?;
                    asked_at = Some(self.now());
                } else if (status.term, &status.role) != (chosen.term, &chosen.role) {
                    return Err(BackupError::NotTaken(address));
                }
            }
            if self.now() >= end {
                return Err(BackupError::NotTaken(address));
            }
            self.pause().await?;
        }
    }

    /// Copies the chunks that the snapshot store lacks. Leaves the unanswered requests in
    /// `waiting`, each with the number of its chunk.
    async fn copy(
        &mut self,
        address: Address,
        info: SnapshotInfo,
        snapshot_store: &mut dyn SnapshotStore,
        end: Instant,
        waiting: &mut BTreeMap<Ticket, u64>,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<(), BackupError> {
        let mut next = 0;
        let mut heard_at = self.now();
        let mut window = ChunkWindow::new(CHUNKS_IN_FLIGHT_MAX);
        while let Some(first) = snapshot_store.missing(0) {
            progress(first, info.chunks());
            if self.now() >= end {
                return Err(BackupError::Incomplete(first * 100 / info.chunks().max(1)));
            }
            // The client repeats the requests for lost chunks by itself.
            window.take_overtaken(self.now());
            self.transport
                .with_endpoint(|endpoint, _| endpoint.set_admin_wait(window.round_trip() * 2));
            for _ in 0..window.room().min(CHUNKS_IN_FLIGHT_MAX - waiting.len()) {
                let Some(number) = snapshot_store.missing(next) else {
                    break;
                };
                let request = AdminCommand::Chunk(Chunk {
                    id: info.id,
                    number,
                })
                .encode_with(Precondition::default());
                match self.submit(address, request) {
                    Err(SubmitError::Full { .. }) if !waiting.is_empty() => break,
                    ticket => _ = waiting.insert(ticket.map_err(OperatorError::from)?, number),
                }
                window.ask(self.now(), number);
                next = number + 1;
            }
            if waiting.is_empty() {
                // The snapshot store has refused a chunk.
                return Err(BackupError::Damaged(address));
            }
            for completion in self.wait(TIMEOUT).await? {
                let Some(number) = waiting.remove(&completion.ticket) else {
                    continue;
                };
                window.arrived(self.now(), number);
                let Outcome::Ok(reply) = completion.outcome else {
                    return Err(OperatorError::NoReply {
                        asked: vec![address],
                    }
                    .into());
                };
                if let Some(AdminReply::Refused(refusal)) = AdminReply::decode(&reply) {
                    return Err(OperatorError::Refused(refusal).into());
                }
                let report =
                    ChunkReport::decode(reply).ok_or(OperatorError::Unreadable { address })?;
                snapshot_store.receive(&report.chunk)?;
                heard_at = self.now();
            }
            if self.now().since(heard_at) >= SILENCE_MAX {
                return Err(OperatorError::NoReply {
                    asked: vec![address],
                }
                .into());
            }
        }
        progress(info.chunks(), info.chunks());
        Ok(())
    }
}

/// The node from which a backup is copied, with its address and its report.
fn source(
    overview: &Overview,
    from: Option<NodeId>,
) -> Result<(NodeId, Address, StatusReport), BackupError> {
    let node = match from {
        Some(node) => node,
        None => NodeId(
            overview
                .confirmed_leader()
                .map_err(BackupError::NoLeader)?
                .node as u16,
        ),
    };
    let (_, member) = overview
        .members()
        .membership
        .of_node(node)
        .ok_or(BackupError::NoSuchNode)?;
    let address = member.addresses.requests;
    Ok((
        node,
        address,
        overview
            .status(node)
            .cloned()
            .ok_or(OperatorError::NoReply {
                asked: vec![address],
            })?,
    ))
}

#[cfg(test)]
mod tests;
