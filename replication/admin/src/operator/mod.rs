//! Operator commands: `init`, membership changes, leader transfer, readiness, snapshots and
//! backups.
//!
//! See docs/internals/protocol/membership.md#membership.
//!
//! # Contract
//! An [`Operator`] runs one command at a time. Commands are `async` only so that the compiler
//! generates their state machines: they wait nowhere but in [`Transport::completions`], and need no
//! executor or waker.
//!
//! On a real network, `completions` blocks the thread, so a command finishes the first time it is
//! polled. The simulator can't block, so it polls the command again when a reply arrives or the
//! timeout expires.
//!
//! Datagrams may be lost, duplicated or delayed, and any node may fail during a command. Even so:
//!
//! - A command reaches only one cluster of the configured group: the one with a leader, or the one
//!   that the targeted node belongs to.
//! - [`init`](Operator::init) creates a cluster only if all responding nodes were empty at the same
//!   time.
//! - A successful [`add`](Operator::add) or [`remove`](Operator::remove) is committed.
//! - After [`wait_ready`](Operator::wait_ready), the awaited processes were caught up and able to
//!   vote at some point during the call.
//! - [`can_stop`](Operator::can_stop) agrees only if the other ready voters were a majority.
//! - A [`backup`](Operator::backup) of the leader contains every write acknowledged before the
//!   call.
//!
//! Every command returns soon after its timeout. If you drop a command before it finishes, the
//! client endpoint keeps retransmitting the command's requests until they time out.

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
    AdminCommand, AdminReply, Applicant, Chunk, ChunkReport, Founders, KeyReport, MembersReport,
    Operation, Precondition, Query, RefusalReason, Release, ServiceReport, SnapshotsReport,
    parse_node_id, provisional_cluster_id,
};
use hovercraft_core::client::LastError;
use hovercraft_core::id::{ClusterId, GroupId, Incarnation, LogIndex, MemberId, NodeId, Term};
use hovercraft_core::membership::{Addresses, MemberRole, UNCLAIMED};
use hovercraft_core::node::StatusReport;
use hovercraft_core::service::Descriptor;
use hovercraft_core::service::data::{DataQuery, DataReport};
use hovercraft_core::snapshot::{ChunkWindow, Sealed, SnapshotInfo, SnapshotStore};
use prost::Message as _;
use r2p2::client::{Completion, Outcome, SubmitError, Ticket};
use r2p2::{Address, Instant};

pub use entries::Batch;
pub use error::{BackupError, InitError, OperatorError, TransferError};
pub use overview::{LeaderError, Overview, StopVerdict};
pub use transport::Transport;

use crate::BoxFuture;
use pace::PollPacer;
use target::Target;

const QUERY_TIMEOUT: Duration = Duration::from_millis(250);
/// Delay before resending a command that has had no visible effect. Longer than an election.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// How long to wait for the remaining nodes once a majority agrees on the membership.
const GRACE_PERIOD: Duration = Duration::from_millis(20);
/// The longer grace period until a cluster is chosen, since a late reply may reveal a second one.
const CLUSTER_CHOICE_GRACE_PERIOD: Duration = Duration::from_millis(100);
/// How long a `NoQuorum` or `Conflict` refusal must persist to be final, because a new leader needs
/// a moment to hear from all followers.
const REFUSAL_FINAL_AFTER: Duration = Duration::from_millis(500);
/// How long a node's view of the leader must hold before it is trusted, since a single report can
/// mislead during an election.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// A client that sends admin commands to a group and queries the status of its nodes.
///
/// It discovers the members and the leader through any running node among the
/// [seeds](hovercraft_core::client::Endpoint::seeds).
///
/// It dereferences to `Operator<dyn Transport>`, so the commands are compiled once for all
/// transports.
#[derive(Debug)]
pub struct Operator<T: ?Sized> {
    /// The members' `requests` addresses from the last report. Queried along with the seeds,
    /// because a command may remove every seed node.
    member_addresses: Vec<Address>,
    target: Target,
    pace: PollPacer,
    transport: T,
}

/// How to tell that a command has taken effect.
enum Goal<'a> {
    Members(&'a mut dyn FnMut(&MembersReport) -> bool),
    /// A predicate on the leader's status. Not evaluated while a membership or settings change is
    /// uncommitted.
    Leader(&'a mut dyn FnMut(&StatusReport) -> bool),
}

#[derive(Clone, Copy)]
struct Acceptance {
    at: Instant,
    term: Term,
}

#[derive(Default)]
struct Attempts {
    last_failure: Option<OperatorError>,
    refusal_streak: Option<RefusalStreak>,
    /// A leader accepted the command, or may have and the reply was lost.
    may_have_begun: bool,
    /// The incarnation that the first attempt at an `add` or `remove` targeted.
    incarnation: Option<Incarnation>,
}

#[derive(Clone, Copy)]
struct RefusalStreak {
    by: Address,
    since: Instant,
}

impl Attempts {
    /// Returns the precondition for `command`. Fails if it would now target a later incarnation of
    /// the node than its first attempt did.
    fn precondition(
        &mut self,
        command: &AdminCommand,
        report: &MembersReport,
    ) -> Result<Precondition, OperatorError> {
        let membership = &report.membership;
        let node = match command {
            AdminCommand::Add(application) => application.announced_node(),
            AdminCommand::Remove(node) => parse_node_id(*node).ok(),
            _ => None,
        };
        let Some(node) = node else {
            return Ok(report.precondition());
        };
        if report.has_later_membership {
            // The report doesn't show the latest membership, so return a precondition that fails.
            return Ok(Precondition::default());
        }

        let current = match command {
            // Ignore a current member, which may be the result of this very command.
            AdminCommand::Add(_) => membership.removed.get(&node).copied(),
            _ => membership.last_incarnations().get(&node).copied(),
        };
        let current = current.unwrap_or(Incarnation(0));
        let original = *self.incarnation.get_or_insert(current);
        if current > original {
            return Err(OperatorError::OtherIncarnation(node));
        }

        Ok(report.precondition())
    }
}

/// Result of an accepted command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Accepted {
    /// The node that accepted the command.
    pub by: Address,
    /// The membership epoch that contains the change or, if it is still in progress, the epoch in
    /// which it began.
    pub epoch: u64,
    /// The new member, if the command added one.
    pub member: Option<MemberId>,
}

impl<T: Transport> Operator<T> {
    /// Creates a client that sends commands through `transport`, without sending anything yet.
    pub fn new(mut transport: T) -> Self {
        let group =
            <dyn Transport>::with_endpoint(&mut transport, |endpoint, _| endpoint.group_id());
        Self {
            member_addresses: Vec::new(),
            target: Target::new(group),
            pace: PollPacer::default(),
            transport,
        }
    }

    /// Returns another cluster of the group that responded while this operator was choosing one,
    /// with the address of one of its nodes.
    pub const fn ignored_cluster(&self) -> Option<(ClusterId, Address)> {
        self.target.ignored_cluster()
    }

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
    /// Makes the next command choose its cluster again, instead of reusing the first choice.
    pub fn forget_cluster(&mut self) {
        self.target.choose(ClusterId::UNKNOWN);
    }

    /// Also looks for the cluster at these `requests` addresses, until a node reports the members.
    pub fn add_member_addresses(&mut self, members: &[Address]) {
        for member in members {
            if !self.member_addresses.contains(member) {
                self.member_addresses.push(*member);
            }
        }
    }

    pub(crate) fn set_member_addresses(&mut self, members: Vec<Address>) {
        if !members.is_empty() {
            self.member_addresses = members;
        }
    }

    /// Returns the status of the node whose `requests` address is `address`.
    ///
    /// Fails if the node doesn't reply within `timeout`.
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

    /// Queries all `addresses` concurrently and returns the reports that arrive within `timeout`.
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

    /// Returns the newest membership that any node reports within `timeout`.
    ///
    /// If no cluster has been chosen yet, this chooses the one with a leader. It returns early once
    /// a leader is known and either a majority of voters agrees or every member has had time to
    /// reply.
    ///
    /// # Errors
    /// [`OperatorError::NoReply`] if no node replies, or [`OperatorError::TwoClusters`] if the
    /// choice is ambiguous. If the only replies come from nodes that are waiting for a cluster or
    /// belong to another group or cluster, the error says so.
    pub fn members(
        &mut self,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<MembersReport, OperatorError>> {
        Box::pin(async move {
            let deadline = self.now() + timeout;
            let mut newest: Option<MembersReport> = None;
            // Kept across rounds, because the last one may be too short for any reply.
            let mut refusals = BTreeMap::new();
            loop {
                let queried = self.known_addresses();
                let target = self.target;
                let grace = if target.is_chosen() {
                    GRACE_PERIOD
                } else {
                    CLUSTER_CHOICE_GRACE_PERIOD
                };
                let grace_after = |replies: &Replies| {
                    has_quorum_agreed(&reports_for(target, replies)).then_some(grace)
                };
                let timeout = deadline.since(self.now()).min(QUERY_TIMEOUT);
                let replies = self
                    .ask_until(&queried, Query::Members.encode(), timeout, grace_after)
                    .await?;

                self.target.choose_among(&reports_for(target, &replies))?;
                let reports = reports_for(self.target, &replies);
                let earlier = newest.filter(|report| self.target.includes(report));
                newest = reports
                    .iter()
                    .map(|(_, report)| report.clone())
                    .chain(earlier)
                    .max_by_key(recency);

                if let Some(report) = &newest {
                    self.member_addresses = request_addresses(report);
                    let has_queried_all = self
                        .member_addresses
                        .iter()
                        .all(|member| queried.contains(member));
                    if report.leader.is_some() && (has_queried_all || has_quorum_agreed(&reports)) {
                        return Ok(report.clone());
                    }
                }

                self.record_refusals(&replies, &mut refusals);
                let have_all_refused =
                    !queried.is_empty() && queried.iter().all(|node| refusals.contains_key(node));
                if self.now() >= deadline || (newest.is_none() && have_all_refused) {
                    return newest.ok_or_else(|| {
                        explain_missing_report(refusals.into_values().collect(), queried)
                    });
                }
                self.pause().await?;
            }
        })
    }

    fn record_refusals(&self, replies: &Replies, refusals: &mut BTreeMap<Address, OperatorError>) {
        for (address, reply) in replies {
            let Some(reply) = reply else {
                continue;
            };
            match self.decode_members(*address, reply) {
                Ok(_) | Err(OperatorError::Unreadable { .. }) => refusals.remove(address),
                Err(refusal) => refusals.insert(*address, refusal),
            };
        }
    }

    /// Returns the seeds, which can change with DNS, followed by the last known members.
    fn known_addresses(&mut self) -> Vec<Address> {
        let mut addresses = self
            .transport
            .with_endpoint(|endpoint, _| endpoint.seeds().to_vec());
        let others: Vec<Address> = self
            .member_addresses
            .iter()
            .copied()
            .filter(|member| !addresses.contains(member))
            .collect();
        addresses.extend(others);
        addresses
    }

    /// Returns the membership that the node at `address` reports, or an error if that node belongs
    /// to another group or cluster.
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
        if let Some(refusal) = AdminReply::decode_waiting(reply) {
            return Err(OperatorError::Waiting(refusal.text));
        }

        let report = MembersReport::decode(reply).ok_or(OperatorError::Unreadable { address })?;
        self.target.check(address, &report)?;
        Ok(report)
    }

    /// Chooses the cluster of `node`, for a command that concerns only that node.
    ///
    /// No-op if a cluster is already chosen or the node doesn't reply at a known address.
    async fn choose_cluster_of(&mut self, node: NodeId) -> Result<(), OperatorError> {
        let target = self.target;
        if target.is_chosen() {
            return Ok(());
        }

        let find_cluster = |replies: &Replies| {
            replies.iter().find_map(|(address, reply)| {
                let status = StatusReport::decode(reply.clone()?).ok()?;
                if status.node != u32::from(node) {
                    return None;
                }
                target.check_group(*address, GroupId(status.group)).ok()?;
                Some(ClusterId(status.cluster))
            })
        };

        let addresses = self.known_addresses();
        let grace_after = |replies: &Replies| find_cluster(replies).map(|_| Duration::ZERO);
        let replies = self
            .ask_until(
                &addresses,
                Query::Status.encode(),
                QUERY_TIMEOUT,
                grace_after,
            )
            .await?;
        self.target
            .choose(find_cluster(&replies).unwrap_or(ClusterId::UNKNOWN));
        Ok(())
    }

    /// Returns the membership according to the leader, the only node sure to know the latest one.
    ///
    /// # Errors
    /// [`OperatorError::NoLeader`] if the group has no leader, or [`OperatorError::NoReply`] if no
    /// node replies.
    pub async fn members_by_leader(
        &mut self,
        timeout: Duration,
    ) -> Result<MembersReport, OperatorError> {
        let deadline = self.now() + timeout;
        loop {
            let report = self.members(deadline.since(self.now())).await?;
            if let Some((id, leader)) = report.leader() {
                let address = leader.addresses.requests;
                let replies = self
                    .ask(&[address], Query::Members.encode(), QUERY_TIMEOUT)
                    .await?;
                if let Some((_, confirmed)) = reports_for(self.target, &replies).pop()
                    && confirmed.leader == Some(id.node())
                {
                    return Ok(confirmed);
                }
            }

            if self.now() >= deadline {
                return Err(OperatorError::NoLeader {
                    epoch: report.membership.epoch,
                });
            }
            self.pause().await?;
        }
    }

    /// Asks the leader for the name, active version and schemas of the cluster's service.
    ///
    /// # Errors
    /// [`OperatorError::NoLeader`] if no leader reports them within `timeout`, or
    /// [`OperatorError::NoReply`] if no node replies.
    pub async fn service(&mut self, timeout: Duration) -> Result<Arc<Descriptor>, OperatorError> {
        let deadline = self.now() + timeout;
        loop {
            let report = self
                .members_by_leader(deadline.since(self.now()).max(QUERY_TIMEOUT))
                .await?;
            let leader =
                Vec::from_iter(report.leader().map(|(_, leader)| leader.addresses.requests));
            if let Some(service) = self.service_of(&leader, QUERY_TIMEOUT).await? {
                return Ok(service);
            }

            if self.now() >= deadline {
                return Err(OperatorError::NoLeader {
                    epoch: report.membership.epoch,
                });
            }
            self.pause().await?;
        }
    }

    /// Asks `nodes` once for the active version of the service, and returns the newest one
    /// reported.
    ///
    /// Waits until shortly after the first reply, but no longer than `timeout`.
    pub async fn service_of(
        &mut self,
        nodes: &[Address],
        timeout: Duration,
    ) -> Result<Option<Arc<Descriptor>>, OperatorError> {
        let grace_after = |replies: &Replies| {
            let has_reply = replies.iter().any(|(_, reply)| reply.is_some());
            has_reply.then_some(GRACE_PERIOD)
        };
        let replies = self
            .ask_until(nodes, Query::Service.encode(), timeout, grace_after)
            .await?;

        let services = replies
            .into_iter()
            .filter_map(|(_, reply)| ServiceReport::decode(&reply?)?.active);
        Ok(services.max_by_key(|service| service.version()))
    }

    /// Asks the known nodes once whether they have seen the client key `key` in use.
    ///
    /// Returns `None` if no node that records keys answers within `timeout`.
    pub async fn is_key_used(
        &mut self,
        key: u64,
        timeout: Duration,
    ) -> Result<Option<bool>, OperatorError> {
        let is_used = |replies: &Replies| {
            let reports = replies
                .iter()
                .filter_map(|(_, reply)| KeyReport::decode(reply.as_ref()?));
            reports.map(|report| report.is_used).max()
        };
        let grace_after =
            |replies: &Replies| (is_used(replies) == Some(true)).then_some(Duration::ZERO);

        let nodes = self.known_addresses();
        let query = AdminCommand::KeyUse(key).encode_with(Precondition::default());
        let replies = self.ask_until(&nodes, query, timeout, grace_after).await?;
        Ok(is_used(&replies))
    }

    /// Asks the leader for a part of the service's state.
    pub async fn data(
        &mut self,
        query: &DataQuery,
        timeout: Duration,
    ) -> Result<DataReport, OperatorError> {
        let request = AdminCommand::Data(query.clone()).encode_with(Precondition::default());
        let deadline = self.now() + timeout;
        loop {
            let report = self
                .members_by_leader(deadline.since(self.now()).max(QUERY_TIMEOUT))
                .await?;
            let leader =
                Vec::from_iter(report.leader().map(|(_, leader)| leader.addresses.requests));
            let replies = self
                .ask_until(&leader, request.clone(), QUERY_TIMEOUT, |_| None)
                .await?;
            for reply in replies.into_iter().filter_map(|(_, reply)| reply) {
                match (DataReport::parse(&reply), AdminReply::decode(&reply)) {
                    (Some(data), _) => return Ok(data),
                    (_, Some(AdminReply::Refused(it))) if it.reason != RefusalReason::Busy => {
                        return Err(OperatorError::Refused(it));
                    }
                    _ => {}
                }
            }

            if self.now() >= deadline && leader.is_empty() {
                let epoch = report.membership.epoch;
                return Err(OperatorError::NoLeader { epoch });
            }
            if self.now() >= deadline {
                return Err(OperatorError::NoReply { asked: leader });
            }
            self.pause().await?;
        }
    }

    /// Sends a command to the leader, retrying until it is accepted, permanently refused, or
    /// `timeout` expires.
    ///
    /// Retrying after a lost reply is safe, because a command describes the desired state rather
    /// than a change.
    pub fn command<'a>(
        &'a mut self,
        command: &'a AdminCommand,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Accepted, OperatorError>> {
        Box::pin(async move {
            let deadline = self.now() + timeout;
            let mut attempts = Attempts::default();
            loop {
                if let Some(report) = self.members_for_attempt(&mut attempts, deadline).await?
                    && let Some(accepted) = self
                        .try_command(command, &report, &mut attempts, deadline)
                        .await?
                {
                    return Ok(accepted);
                }

                if self.now() >= deadline
                    && let Some(failure) = attempts.last_failure.take()
                {
                    return Err(failure);
                }
                self.pause().await?;
            }
        })
    }

    /// Fetches the membership for the next attempt.
    async fn members_for_attempt(
        &mut self,
        attempts: &mut Attempts,
        deadline: Instant,
    ) -> Result<Option<MembersReport>, OperatorError> {
        let remaining = deadline.since(self.now());
        match self.members(remaining).await {
            Ok(report) => Ok(Some(report)),
            Err(error) if error.is_silence() => {
                // A last round that the deadline cut short doesn't show that the nodes are down.
                if remaining >= QUERY_TIMEOUT || attempts.last_failure.is_none() {
                    attempts.last_failure = Some(error);
                }
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Sends a command once to the leader. Records a retryable failure in `attempts` and returns
    /// `None`.
    async fn try_command(
        &mut self,
        command: &AdminCommand,
        report: &MembersReport,
        attempts: &mut Attempts,
        deadline: Instant,
    ) -> Result<Option<Accepted>, OperatorError> {
        let Some(leader) = report.leader().map(|(_, leader)| leader.addresses.requests) else {
            attempts.last_failure = Some(OperatorError::NoLeader {
                epoch: report.membership.epoch,
            });
            return Ok(None);
        };

        let refused_since = attempts
            .refusal_streak
            .take()
            .filter(|streak| streak.by == leader);
        let timeout = deadline.since(self.now()).min(QUERY_TIMEOUT);

        let mut precondition = Precondition::default();
        if command.has_precondition() {
            match self.members_of(leader, timeout).await {
                Ok(report) => precondition = attempts.precondition(command, &report)?,
                Err(error)
                    if error.is_silence()
                        || matches!(error, OperatorError::OtherCluster { .. }) =>
                {
                    attempts.last_failure.get_or_insert(error);
                    return Ok(None);
                }
                Err(error) => return Err(error),
            }
        }

        let failure = match self
            .send_command(leader, command, precondition, timeout)
            .await
        {
            Ok(accepted) => {
                attempts.may_have_begun = true;
                if accepted.member.is_some() || !matches!(command, AdminCommand::Add(_)) {
                    return Ok(Some(accepted));
                }
                // The change has started but isn't committed yet.
                OperatorError::NotCommitted
            }
            Err(error) if error.is_silence() => {
                attempts.may_have_begun = true;
                attempts.last_failure.take().unwrap_or(error)
            }
            Err(OperatorError::Refused(refusal)) => {
                let now = self.now();
                let reason = refusal.reason;
                let error = OperatorError::Refused(refusal);
                match reason {
                    RefusalReason::NotLeader | RefusalReason::Busy | RefusalReason::Outdated => {}
                    RefusalReason::NoQuorum | RefusalReason::Conflict => {
                        let streak = refused_since.unwrap_or(RefusalStreak {
                            by: leader,
                            since: now,
                        });
                        attempts.refusal_streak = Some(streak);
                        if now.since(streak.since) >= REFUSAL_FINAL_AFTER {
                            return Err(error);
                        }
                    }
                    _ => return Err(error),
                }
                error
            }
            Err(error) => return Err(error),
        };
        attempts.last_failure = Some(failure);
        Ok(None)
    }

    /// Sends a command to the node at `address`, conditional on the state that it just reported.
    ///
    /// If that state changes in between, this retries for up to `timeout`.
    pub async fn command_to(
        &mut self,
        address: Address,
        command: &AdminCommand,
        timeout: Duration,
    ) -> Result<Accepted, OperatorError> {
        let deadline = self.now() + timeout;
        let report = self.members_of(address, timeout).await?;
        let mut precondition = report.precondition();

        loop {
            match self
                .send_command(address, command, precondition, timeout)
                .await
            {
                Err(OperatorError::Refused(refusal))
                    if refusal.reason == RefusalReason::Outdated && self.now() < deadline => {}
                result => return result,
            }

            precondition = self.members_of(address, timeout).await?.precondition();
            if !precondition.cluster().agrees_with(report.cluster) {
                return Err(OperatorError::OtherCluster {
                    address,
                    found: precondition.cluster(),
                    chosen: report.cluster,
                });
            }
        }
    }

    /// Sends `command` to one node and decodes the reply, turning a refusal into an error.
    async fn send_command(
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

    /// Sends a command to the leader and waits until `done` accepts the reported membership.
    ///
    /// The command is resent until then, because a change is lost if the leader fails before
    /// committing it.
    ///
    /// # Errors
    /// As for [`Operator::command`], plus [`OperatorError::NotYet`] if the change is incomplete
    /// after `timeout`, and [`OperatorError::Undecided`] if it may have begun.
    pub async fn command_until(
        &mut self,
        command: &AdminCommand,
        timeout: Duration,
        mut done: impl FnMut(&MembersReport) -> bool,
    ) -> Result<MembersReport, OperatorError> {
        self.retry_until(command, timeout, Goal::Members(&mut done))
            .await
    }

    /// Sends a command to the leader and waits until `done` accepts the leader's status.
    ///
    /// Reports are ignored while the leader has an uncommitted membership or settings change. Fails
    /// like [`Operator::command_until`].
    pub async fn command_until_status(
        &mut self,
        command: &AdminCommand,
        timeout: Duration,
        mut done: impl FnMut(&StatusReport) -> bool,
    ) -> Result<(), OperatorError> {
        self.retry_until(command, timeout, Goal::Leader(&mut done))
            .await?;
        Ok(())
    }

    /// Adds a node ahead of starting its process, and returns a committed membership that contains
    /// it.
    ///
    /// Succeeds if the node is already a member. Fails like [`Operator::command_until`].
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
                .member_of(node)
                .is_some_and(|(_, member)| member.role != MemberRole::Leaving)
        };
        self.command_until(&command, timeout, is_added).await
    }

    /// Removes a node, running or not, and returns a committed membership that neither contains it
    /// nor expects it to rejoin.
    ///
    /// Fails like [`Operator::command_until`].
    pub async fn remove(
        &mut self,
        node: NodeId,
        timeout: Duration,
    ) -> Result<MembersReport, OperatorError> {
        let is_removed = |report: &MembersReport| !report.membership.is_expected(node);
        self.command_until(&AdminCommand::Remove(node.into()), timeout, is_removed)
            .await
    }

    /// Transfers leadership to `to`, or to any other node if `None`.
    ///
    /// Returns the previous leader and a report that shows the new one.
    pub async fn transfer(
        &mut self,
        to: Option<NodeId>,
        timeout: Duration,
    ) -> Result<(NodeId, MembersReport), TransferError> {
        let report = self.members(timeout).await?;
        let old_leader = report.leader.ok_or(TransferError::NoLeader)?;
        let is_old_leader = |voter: MemberId| voter.node() == old_leader;
        if to.is_none() && report.membership.incoming().all(is_old_leader) {
            return Err(TransferError::OnlyVoter);
        }

        // A diverged leader hands over immediately, so every retry would cause two elections.
        if let Some((id, member)) = to.and_then(|to| report.membership.member_of(to))
            && self
                .status(member.addresses.requests, QUERY_TIMEOUT)
                .await
                .is_ok_and(|status| status.diverged_at.is_some())
        {
            return Err(TransferError::Diverged(id.node()));
        }

        let is_done = |report: &MembersReport| {
            report.leader.is_some_and(|leader| match to {
                Some(to) => leader == to,
                None => leader != old_leader,
            })
        };
        // Node id 0 means any other node.
        let command = AdminCommand::Transfer(to.map_or(0, u32::from));
        let report = self.command_until(&command, timeout, is_done).await?;
        Ok((old_leader, report))
    }

    /// Holds upgrades, so the active version stays the same even when all members run a newer
    /// build.
    ///
    /// Fails like [`Operator::command_until`].
    pub async fn hold_upgrade(&mut self, timeout: Duration) -> Result<(), OperatorError> {
        let is_held = |leader: &StatusReport| leader.is_upgrade_held;
        self.command_until_status(&AdminCommand::Hold(()), timeout, is_held)
            .await
    }

    /// Skips the operation at `index` that panicked the leader's service, and waits until the
    /// leader is past it.
    ///
    /// An entry may bundle several operations. The command identifies the exact one, so a late
    /// duplicate can't skip another. See docs/internals/protocol/panics.md#the-verdict.
    ///
    /// # Errors
    /// As for [`Operator::members_by_leader`] and [`Operator::command_until`], plus
    /// [`OperatorError::Unready`] if the leader is still replaying its log after an earlier skip or
    /// another member may have executed the operation, and [`OperatorError::PartlyExecuted`] if one
    /// has.
    pub async fn skip(&mut self, index: LogIndex, timeout: Duration) -> Result<(), OperatorError> {
        let deadline = self.now() + timeout;
        let halted_position = |status: &StatusReport| {
            if status.halted != Some(index) {
                return None;
            }
            u8::try_from(status.halted_position).ok()
        };

        // Find the operation's position in its bundle, or use 0 if the leader hasn't halted at
        // `index`.
        let position = loop {
            let report = self
                .members_by_leader(deadline.since(self.now()).max(SETTLE_TIME))
                .await?;
            let Some((_, leader)) = report.leader() else {
                break 0;
            };
            let status = self
                .status(
                    leader.addresses.requests,
                    deadline.since(self.now()).max(SETTLE_TIME),
                )
                .await?;

            match halted_position(&status) {
                Some(position) => {
                    let reasons = self.doubts_about_skip(index, &report, &status).await?;
                    if reasons.is_empty() {
                        break position;
                    }
                    if self.now() >= deadline {
                        return Err(OperatorError::Unready { timeout, reasons });
                    }
                    self.pause().await?;
                }
                None if !status.skipped.contains(&index) => break 0,
                None if status.applied >= index => return Ok(()),
                // The leader is replaying its log after an earlier skip, and may panic on another
                // operation.
                None if self.now() < deadline => self.pause().await?,
                None => {
                    let reasons = vec![format!("the leader has not replayed entry {index} yet")];
                    return Err(OperatorError::Unready { timeout, reasons });
                }
            }
        };

        let is_done = |leader: &StatusReport| {
            leader.skipped.contains(&index) && halted_position(leader) != Some(position)
        };
        let command = AdminCommand::Skip(Operation {
            index,
            position: position.into(),
        });
        self.command_until_status(&command, deadline.since(self.now()), is_done)
            .await
    }

    /// Describes the members that may have executed the operation on which `leader` has halted, and
    /// fails if one certainly has.
    ///
    /// The leader only knows which whole entries its followers have executed, but one that got
    /// further into a bundle may have answered the operation.
    async fn doubts_about_skip(
        &mut self,
        index: LogIndex,
        report: &MembersReport,
        leader: &StatusReport,
    ) -> Result<Vec<String>, OperatorError> {
        let statuses = self
            .statuses(&request_addresses(report), SETTLE_TIME)
            .await?;
        let overview = Overview::new(report.clone(), statuses);

        let mut doubts = Vec::new();
        for node in report.membership.members.keys().map(|id| id.node()) {
            let Some(member) = overview.status(node) else {
                doubts.push(format!(
                    "{node} may have executed it, and does not answer; start or remove {node}"
                ));
                continue;
            };

            let is_further = member.applied >= index
                || (member.halted == Some(index)
                    && member.halted_position > leader.halted_position);
            // After an earlier skip, a member may just be replaying faster than the leader.
            if is_further && !member.skipped.contains(&index) {
                return Err(OperatorError::PartlyExecuted {
                    node: member.node,
                    index,
                });
            }
            // The leader's build will panic at the same place. We can't wait for that, because a
            // diverged replica never gets there.
            if is_further || (member.halted.is_none() && member.build != leader.build) {
                doubts.push(format!(
                    "{node} has not halted at the leader's operation, and may execute it"
                ));
            }
        }
        Ok(doubts)
    }

    /// Releases held upgrades, and waits until the active version has changed.
    ///
    /// The upgrade proceeds even if the nodes in `without` are down. If `without` is empty, this
    /// also returns when the leader reports that the upgrade is waiting for a member. Fails like
    /// [`Operator::command_until`].
    pub async fn release_upgrade(
        &mut self,
        without: &[NodeId],
        timeout: Duration,
    ) -> Result<(), OperatorError> {
        let is_done = |leader: &StatusReport| {
            let has_changed = leader.active_version >= leader.build_version
                && leader.active_format >= leader.build_format;
            let is_waiting = without.is_empty() && leader.upgrade_waits.is_some();
            !leader.is_upgrade_held && (has_changed || is_waiting)
        };

        let without = without.iter().copied().map(u32::from).collect();
        let command = AdminCommand::Release(Release { without });
        self.command_until_status(&command, timeout, is_done).await
    }

    /// Returns the status of the node at `address` once its view of the leader is stable, or `None`
    /// on timeout.
    ///
    /// The view must hold for one second, or half of `timeout` if that is shorter. Call this before
    /// [`Operator::recover`], because a single status can mislead: a node has no leader during an
    /// election, and briefly keeps following a dead one.
    pub async fn steady_status(
        &mut self,
        address: Address,
        timeout: Duration,
    ) -> Result<Option<StatusReport>, OperatorError> {
        let deadline = self.now() + timeout;
        let mut status = self.status(address, timeout).await?;
        self.target.check_group(address, GroupId(status.group))?;

        let settle_time = SETTLE_TIME.min(timeout / 2);
        let mut stable_since = self.now();
        while self.now().since(stable_since) < settle_time {
            if self.now() >= deadline {
                return Ok(None);
            }
            self.pause().await?;

            let previous_leader = status.leader;
            status = self
                .status(address, deadline.since(self.now()).max(SETTLE_TIME))
                .await?;
            if status.leader != previous_leader {
                stable_since = self.now();
            }
        }
        Ok(Some(status))
    }

    /// Makes `node`, at `address`, continue as the only member after a majority was lost.
    ///
    /// Returns the node's membership report once it leads, or `None` if it accepted the command but
    /// didn't become leader within `timeout`.
    ///
    /// # Errors
    /// As for [`Operator::command_to`], plus [`OperatorError::HasLeader`] if any node reports a
    /// leader. If the node's state changes before the command arrives, the refusal is final,
    /// because the majority may be back. After [`OperatorError::Undecided`], the node may have
    /// recovered or may yet do so.
    pub fn recover(
        &mut self,
        node: NodeId,
        address: Address,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Option<MembersReport>, OperatorError>> {
        Box::pin(async move {
            let deadline = self.now() + timeout;
            let has_recovered = |report: &MembersReport| {
                report.leader == Some(node) && report.membership.members.len() == 1
            };

            self.forget_cluster();
            let initial = self.members_of(address, timeout).await?;
            if has_recovered(&initial) {
                return Ok(Some(initial));
            }

            self.set_member_addresses(request_addresses(&initial));
            let addresses = self.known_addresses();
            let replies = self
                .ask(&addresses, Query::Members.encode(), QUERY_TIMEOUT)
                .await?;
            for (address, report) in reports_for(self.target, &replies) {
                if let Some(leader) = report.leader {
                    return Err(OperatorError::HasLeader { address, leader });
                }
            }

            // From here on, silence may mean that the node acted and its replies were lost.
            let undecided = |error: OperatorError| {
                if error.is_silence() {
                    OperatorError::Undecided(Box::new(error))
                } else {
                    error
                }
            };
            let command = AdminCommand::Recover(node.into());
            self.send_command(address, &command, initial.precondition(), timeout)
                .await
                .map_err(undecided)?;

            loop {
                let report = self
                    .members_of(address, deadline.since(self.now()).max(SETTLE_TIME))
                    .await
                    .map_err(undecided)?;
                if has_recovered(&report) {
                    return Ok(Some(report));
                }
                if self.now() >= deadline {
                    return Ok(None);
                }
                self.pause().await?;
            }
        })
    }

    /// Resends a command to the current leader until `goal` is reached or `timeout` expires.
    fn retry_until<'a>(
        &'a mut self,
        command: &'a AdminCommand,
        timeout: Duration,
        mut goal: Goal<'a>,
    ) -> BoxFuture<'a, Result<MembersReport, OperatorError>> {
        Box::pin(async move {
            let deadline = self.now() + timeout;
            let mut attempts = Attempts::default();
            let mut accepted: Option<Acceptance> = None;
            // Older memberships prove nothing: a lagging node may report one from before a node
            // joined, which looks like a successful removal.
            let mut epoch_min = 0;
            loop {
                if let Some(report) = self.members_for_attempt(&mut attempts, deadline).await? {
                    // Only the leader can tell whether a command conflicts with the current state,
                    // so the goal counts only after it accepts. The exception is a transfer whose
                    // reply was lost, since a retry would make the new leader hand over too.
                    let is_transfer = matches!(command, AdminCommand::Transfer(_));
                    let may_be_done =
                        accepted.is_some() || (is_transfer && attempts.last_failure.is_some());
                    if may_be_done
                        && report.membership.epoch >= epoch_min
                        && self.is_goal_reached(&mut goal, &report).await?
                    {
                        return Ok(report);
                    }

                    let now = self.now();
                    let should_send = accepted.is_none_or(|last| {
                        last.term != report.term || now.since(last.at) >= RETRY_AFTER
                    });
                    if should_send
                        && let Some(Accepted { epoch, .. }) = self
                            .try_command(command, &report, &mut attempts, deadline)
                            .await?
                    {
                        if matches!(command, AdminCommand::Add(_) | AdminCommand::Remove(_)) {
                            epoch_min = epoch;
                        }
                        accepted = Some(Acceptance {
                            at: self.now(),
                            term: report.term,
                        });
                        attempts.last_failure = Some(OperatorError::NotYet {
                            epoch: report.membership.epoch,
                        });
                        continue;
                    }
                }

                if self.now() >= deadline
                    && let Some(failure) = attempts.last_failure.take()
                {
                    if attempts.may_have_begun && !matches!(failure, OperatorError::NotYet { .. }) {
                        return Err(OperatorError::Undecided(Box::new(failure)));
                    }
                    return Err(failure);
                }
                self.pause().await?;
            }
        })
    }

    /// Evaluates `goal` against `report`, or against the status of the leader that it names.
    async fn is_goal_reached(
        &mut self,
        goal: &mut Goal<'_>,
        report: &MembersReport,
    ) -> Result<bool, OperatorError> {
        let done = match goal {
            Goal::Members(done) => return Ok(done(report)),
            Goal::Leader(done) => done,
        };
        let Some((_, leader)) = report.leader() else {
            return Ok(false);
        };

        match self.status(leader.addresses.requests, QUERY_TIMEOUT).await {
            Ok(status) => {
                let is_leader = matches!(status.role.as_str(), "leader" | "unreplicated");
                Ok(is_leader && !status.is_changing && done(&status))
            }
            Err(OperatorError::NoReply { .. }) => Ok(false),
            Err(error) => Err(error),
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

    async fn wait_for_completions(
        &mut self,
        timeout: Duration,
    ) -> Result<Vec<Completion>, OperatorError> {
        self.transport
            .completions(timeout)
            .await
            .map_err(OperatorError::Socket)
    }

    /// Returns the time on the transport's clock.
    pub fn now(&self) -> Instant {
        self.transport.now()
    }

    /// Sends a request to one node.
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

            match AdminReply::decode_waiting(&reply) {
                Some(refusal) => Err(OperatorError::Waiting(refusal.text)),
                None => Ok(reply),
            }
        })
    }

    async fn ask(
        &mut self,
        nodes: &[Address],
        request: Bytes,
        timeout: Duration,
    ) -> Result<Vec<(Address, Option<Bytes>)>, OperatorError> {
        self.ask_until(nodes, request, timeout, |_| None).await
    }

    /// Sends a request to all `nodes` concurrently. Once `grace_after` returns a duration for the
    /// replies so far, the remaining nodes get only that much more time.
    async fn ask_until(
        &mut self,
        nodes: &[Address],
        request: Bytes,
        timeout: Duration,
        grace_after: impl Fn(&Replies) -> Option<Duration>,
    ) -> Result<Vec<(Address, Option<Bytes>)>, OperatorError> {
        let mut deadline = self.now() + timeout;
        let mut replies: Vec<(Address, Option<Bytes>)> =
            nodes.iter().map(|node| (*node, None)).collect();
        let mut in_flight = Vec::new();
        let mut submitted = 0;
        while submitted < nodes.len() || !in_flight.is_empty() {
            while submitted < nodes.len() {
                match self.submit(nodes[submitted], request.clone()) {
                    Ok(ticket) => in_flight.push((ticket, submitted)),
                    Err(SubmitError::Full { .. }) if !in_flight.is_empty() => break,
                    Err(error) => return Err(error.into()),
                }
                submitted += 1;
            }

            let remaining = deadline.since(self.now());
            if remaining.is_zero() {
                for (ticket, _) in in_flight.drain(..) {
                    self.cancel(ticket);
                }
                self.wait_for_completions(Duration::ZERO).await?;
                break;
            }

            for completion in self.wait_for_completions(remaining).await? {
                let Some(position) = in_flight
                    .iter()
                    .position(|(ticket, _)| *ticket == completion.ticket)
                else {
                    continue;
                };
                let (_, node_index) = in_flight.swap_remove(position);
                if let Outcome::Ok(reply) = completion.outcome {
                    replies[node_index].1 = Some(reply);
                }
            }
            if let Some(grace) = grace_after(&replies) {
                deadline = deadline.min(self.now() + grace);
            }
        }

        let largest_reply_len = replies
            .iter()
            .filter_map(|(_, reply)| reply.as_ref().map(Bytes::len))
            .max();
        self.pace
            .record_reply(self.now(), largest_reply_len.unwrap_or(0));
        self.check_key_accepted(&mut replies)?;
        Ok(replies)
    }

    /// Strips key refusals from `replies`, and fails if no node accepted the key.
    ///
    /// A single refusal isn't enough, because a lagging node may not know that a revocation was
    /// undone.
    fn check_key_accepted(&mut self, replies: &mut Replies) -> Result<(), OperatorError> {
        let mut forbidden = None;
        for (_, reply) in replies.iter_mut() {
            if let Some(refusal) = reply.as_deref().and_then(AdminReply::decode_forbidden) {
                forbidden = Some(refusal);
                *reply = None;
            }
        }
        let last_error = self
            .transport
            .with_endpoint(|endpoint, now| endpoint.last_error(now));

        if replies.iter().any(|(_, reply)| reply.is_some()) {
            return Ok(());
        }
        if let Some(refusal) = forbidden {
            return Err(OperatorError::Forbidden(refusal.text));
        }
        if let LastError::Key(refusal) = last_error {
            return Err(OperatorError::Forbidden(refusal.to_string()));
        }
        Ok(())
    }

    /// Waits briefly before the next poll, and longer after large replies. Fails if the socket
    /// does.
    pub async fn pause(&mut self) -> Result<(), OperatorError> {
        self.sleep(self.pace.next_pause(self.now())).await
    }

    /// Waits for `duration` without sending new requests. Fails if the socket does.
    pub async fn sleep(&mut self, duration: Duration) -> Result<(), OperatorError> {
        let deadline = self.now() + duration;
        while self.now() < deadline {
            self.wait_for_completions(deadline.since(self.now()))
                .await?;
        }
        Ok(())
    }
}

type Replies = [(Address, Option<Bytes>)];

fn reports_for(target: Target, replies: &Replies) -> Vec<(Address, MembersReport)> {
    replies
        .iter()
        .filter_map(|(address, reply)| Some((*address, MembersReport::decode(reply.as_ref()?)?)))
        .filter(|(_, report)| target.includes(report))
        .collect()
}

fn request_addresses(report: &MembersReport) -> Vec<Address> {
    let members = report.membership.members.values();
    members.map(|member| member.addresses.requests).collect()
}

/// Picks the error that best explains why none of `asked` reported a membership.
fn explain_missing_report(mut refusals: Vec<OperatorError>, asked: Vec<Address>) -> OperatorError {
    // A few nodes from another group or cluster don't explain why the rest are silent.
    let is_foreign = |refusal: &OperatorError| !refusal.is_silence();
    let foreign_count = refusals
        .iter()
        .filter(|refusal| is_foreign(refusal))
        .count();
    let are_most_foreign = 2 * foreign_count > asked.len();

    refusals.retain(|refusal| is_foreign(refusal) == are_most_foreign);
    refusals
        .into_iter()
        .next()
        .unwrap_or(OperatorError::NoReply { asked })
}

/// How up to date a report is. The fields are compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Recency {
    epoch: u64,
    term: Term,
    knows_leader: bool,
}

fn recency(report: &MembersReport) -> Recency {
    Recency {
        epoch: report.membership.epoch,
        term: report.term,
        knows_leader: report.leader.is_some(),
    }
}

/// Whether a quorum of voters has reported the newest membership and its leader.
fn has_quorum_agreed(reports: &[(Address, MembersReport)]) -> bool {
    let Some(newest) = reports
        .iter()
        .map(|(_, report)| report)
        .max_by_key(|report| recency(report))
    else {
        return false;
    };

    let voter_agrees = |id| {
        let address = newest
            .membership
            .get(id)
            .map(|member| member.addresses.requests);
        reports
            .iter()
            .any(|(sender, report)| Some(*sender) == address && recency(report) == recency(newest))
    };
    newest.leader.is_some() && newest.membership.is_quorum(voter_agrees)
}

/// A node in the configuration from which `cluster init` creates a cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ConfiguredNode {
    /// The node's id.
    pub node: NodeId,
    /// The node's `requests` address, where it receives admin commands.
    pub address: Address,
    /// Whether the node joins later (`join = true`) instead of being an initial member.
    pub joins: bool,
    /// Whether the configuration explicitly lets the node keep its data only in memory.
    pub may_be_in_memory: bool,
}

/// Cluster initialization. See docs/internals/protocol/restart.md.
impl Operator<dyn Transport + '_> {
    /// Forms a new cluster from the processes waiting at `nodes`.
    ///
    /// Returns the first leader's membership report once they have all stored their identities.
    ///
    /// Every node must confirm that it has no data, except those that join later and those in
    /// `without`. `without` may list only a minority of the initial members, which still become
    /// members and take part once they start.
    pub fn init<'a>(
        &'a mut self,
        nodes: &'a [ConfiguredNode],
        without: &'a [NodeId],
        timeout: Duration,
    ) -> BoxFuture<'a, Result<MembersReport, InitError>> {
        Box::pin(async move {
            let deadline = self.now() + timeout;
            let is_configured = |id: &NodeId| nodes.iter().any(|configured| configured.node == *id);
            if let Some(node) = without.iter().find(|id| !is_configured(id)) {
                return Err(InitError::Mismatch(format!(
                    "the configuration has no node {node}"
                )));
            }

            let founders = || nodes.iter().filter(|node| !node.joins);
            let excluded = founders()
                .filter(|node| without.contains(&node.node))
                .count();
            let total = founders().count();
            if 2 * excluded >= total {
                return Err(InitError::Mismatch(format!(
                    "leaving out {excluded} of the {total} initial members leaves no majority"
                )));
            }

            // Query until two rounds find the same processes. One round can't prove that all nodes
            // were empty at the same time: between two queries, a node could receive the data from
            // a peer that then loses it.
            let mut previous = None;
            let mut flaw = None;
            let boot_ids = loop {
                match self.collect_boot_ids(nodes, without).await {
                    // Such nodes are about to exit. Wait for that, so that the caller can replace
                    // them, and keep the reason.
                    Err(error @ InitError::Flawed(..)) if self.now() < deadline => {
                        flaw = Some(error);
                        self.pause().await?
                    }
                    Err(silent @ InitError::Silent(_)) if flaw.is_some() => {
                        return Err(flaw.unwrap_or(silent));
                    }
                    Ok(current) if previous.as_ref() == Some(&current) => break current,
                    Ok(_) if self.now() >= deadline + SETTLE_TIME => {
                        return Err(InitError::Mismatch("the nodes keep restarting".to_owned()));
                    }
                    Ok(current) => previous = Some(current),
                    Err(InitError::Silent(_) | InitError::HearsData(_))
                        if self.now() < deadline =>
                    {
                        self.pause().await?
                    }
                    Err(error) => return Err(error),
                }
            };
            let responders: Vec<Address> = founders()
                .filter(|node| boot_ids[&node.node] != UNCLAIMED)
                .map(|node| node.address)
                .collect();

            // Send to a single node first, so that it arbitrates between competing commands.
            let deadline = deadline.max(self.now() + SETTLE_TIME);
            let command = AdminCommand::Init(Founders::new(&boot_ids));
            let remaining = deadline.since(self.now());
            match self
                .send_command(responders[0], &command, Precondition::default(), remaining)
                .await
            {
                Ok(_) => self
                    .complete_init(&responders, &boot_ids, deadline)
                    .await
                    .map_err(InitError::Incomplete),
                Err(error @ OperatorError::NoReply { .. }) => Err(InitError::Incomplete(error)),
                Err(error) => Err(error.into()),
            }
        })
    }

    /// Queries each node once and returns the boot ids of the initial members, with `UNCLAIMED` for
    /// silent nodes in `without`.
    async fn collect_boot_ids(
        &mut self,
        nodes: &[ConfiguredNode],
        without: &[NodeId],
    ) -> Result<BTreeMap<NodeId, u64>, InitError> {
        let addresses: Vec<Address> = nodes.iter().map(|node| node.address).collect();
        let replies = self
            .ask(&addresses, Query::Status.encode(), QUERY_TIMEOUT)
            .await?;

        let mut boot_ids = BTreeMap::new();
        let mut silent = Vec::new();
        let mut node_hearing_data = None;
        let mut node_in_memory = None;
        let mut first_service = None;
        let mut has_run = false;
        for (configured, (_, reply)) in nodes.iter().zip(replies) {
            let ConfiguredNode {
                node,
                address,
                joins,
                may_be_in_memory,
            } = *configured;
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
                if let Some(why) = status.build_flaw.filter(|_| !status.has_heard_data) {
                    return Err(InitError::Flawed(node, why));
                }
                if status.hears_data {
                    node_hearing_data.get_or_insert(node);
                }
                has_run |= status.has_heard_data;
                // Go by the node's report, because it may have another configuration than we do.
                if status.durability == "memory" && !may_be_in_memory {
                    node_in_memory.get_or_insert(node);
                }

                let (other, name) = first_service.get_or_insert((node, status.service.clone()));
                if *name != status.service {
                    let message = format!(
                        "{other} runs the service `{name}`, and {node} runs `{}`",
                        status.service
                    );
                    return Err(InitError::Mismatch(message));
                }
            } else if !without.contains(&node) {
                silent.push(node);
            }
            if !joins {
                boot_ids.insert(node, boot_id);
            }
        }

        // A caller must learn first that the cluster exists, however it keeps its data.
        if let (Some(node), None) = (node_in_memory, node_hearing_data) {
            return Err(InitError::Mismatch(format!(
                "{node} would keep the data only in memory, and lose it when the nodes stop. Set \
                 `data_dir` in the nodes' configuration and restart them, or accept that loss with \
                 durability = \"memory\" in this configuration"
            )));
        }

        // If the cluster has run before, even a node that joined later may hold its data.
        silent.retain(|node| has_run || boot_ids.contains_key(node));
        if !silent.is_empty() {
            return Err(InitError::Silent(silent));
        }
        match node_hearing_data {
            Some(node) => Err(InitError::HearsData(node)),
            None => Ok(boot_ids),
        }
    }

    /// Sends `init` to all `responders`, then waits until they are in the new cluster and it has a
    /// leader.
    async fn complete_init(
        &mut self,
        responders: &[Address],
        boot_ids: &BTreeMap<NodeId, u64>,
        deadline: Instant,
    ) -> Result<MembersReport, OperatorError> {
        // A node that misses this learns the membership from the first responder.
        let command = AdminCommand::Init(Founders::new(boot_ids));
        self.ask(
            responders,
            command.encode_with(Precondition::default()),
            QUERY_TIMEOUT,
        )
        .await?;

        self.target.choose(provisional_cluster_id(boot_ids));
        for &address in responders {
            loop {
                match self.members_of(address, QUERY_TIMEOUT).await {
                    Ok(_) => break,
                    Err(error) if error.is_silence() && self.now() < deadline => {
                        self.pause().await?
                    }
                    Err(error) => return Err(error),
                }
            }
        }

        self.members_by_leader(deadline.since(self.now()).max(QUERY_TIMEOUT))
            .await
    }
}

/// Group-wide health checks, for example between the steps of an upgrade. See [`Overview`].
impl Operator<dyn Transport + '_> {
    /// Fetches the membership and each member's status, without waiting for a leader.
    pub fn overview(
        &mut self,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Overview, OperatorError>> {
        Box::pin(async move {
            let deadline = self.now() + timeout;
            let members = loop {
                match self.members(QUERY_TIMEOUT.min(timeout)).await {
                    Err(error) if error.is_silence() && self.now() < deadline => {
                        self.pause().await?
                    }
                    members => break members?,
                }
            };

            let addresses = request_addresses(&members);
            let statuses = self
                .statuses(&addresses, QUERY_TIMEOUT.min(timeout))
                .await?;
            Ok(Overview::new(members, statuses))
        })
    }

    /// Waits until `node` is ready or, for `None`, until all members are ready and none is being
    /// replaced.
    ///
    /// A ready member can vote, has applied the committed entries, and is in contact with the
    /// leader.
    pub async fn wait_ready(
        &mut self,
        node: Option<NodeId>,
        timeout: Duration,
    ) -> Result<MembersReport, OperatorError> {
        let deadline = self.now() + timeout;
        loop {
            let reasons = match self.overview(QUERY_TIMEOUT.min(timeout)).await {
                Ok(overview) => {
                    let reasons = overview.unready_reasons(node);
                    if reasons.is_empty() {
                        return Ok(overview.members().clone());
                    }
                    reasons
                }
                Err(error) if error.is_silence() => vec![error.to_string()],
                Err(error) => return Err(error),
            };

            if self.now() >= deadline {
                return Err(OperatorError::Unready { timeout, reasons });
            }
            self.pause().await?;
        }
    }

    /// Checks whether the other voters would keep a majority if `node` stopped now.
    ///
    /// A negative verdict is returned only after `timeout`, because elections and lag are
    /// transient.
    pub async fn can_stop(
        &mut self,
        node: NodeId,
        timeout: Duration,
    ) -> Result<StopVerdict, OperatorError> {
        let deadline = self.now() + timeout;
        let mut overview = self.overview(timeout).await?;
        loop {
            let verdict = overview.stop_verdict(node);
            if verdict.reasons.is_empty() || self.now() >= deadline {
                return Ok(verdict);
            }
            self.pause().await?;
            overview = self
                .overview(deadline.since(self.now()).max(QUERY_TIMEOUT))
                .await?;
        }
    }
}

/// Maximum number of chunk requests that a backup keeps in flight.
///
/// This is below what a node can serve, leaving capacity for peers that fetch its snapshot. The
/// client running the backup must allow this many outstanding admin requests.
pub const CHUNKS_IN_FLIGHT_MAX: usize = 512;
/// How long the source may stay silent before a backup picks a source again.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a backup searches for a source. The caller's timeout won't do, because it must be long
/// enough to copy a large state.
const SOURCE_SEARCH_TIMEOUT: Duration = Duration::from_secs(10);

/// A completed backup.
#[derive(Clone, Debug)]
pub struct Copied {
    /// Index and id of the copied snapshot.
    pub info: SnapshotInfo,
    /// The node that took the snapshot.
    pub from: NodeId,
    /// That node's status when it was chosen.
    pub status: StatusReport,
}

/// On-demand snapshots and backups.
impl Operator<dyn Transport + '_> {
    /// Starts a snapshot on `node`, or on all members if `None`.
    ///
    /// Returns a result for each node asked, except any removed in the meantime.
    pub async fn begin_snapshots(
        &mut self,
        node: Option<NodeId>,
        timeout: Duration,
    ) -> Result<BTreeMap<NodeId, Result<(), OperatorError>>, OperatorError> {
        let deadline = self.now() + timeout;
        let is_retryable = |result: &Result<(), OperatorError>| match result {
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
            let overview = self
                .overview(deadline.since(self.now()).max(QUERY_TIMEOUT))
                .await?;
            let membership = &overview.members().membership;
            results
                .retain(|node, result| !is_retryable(result) || membership.awaited.contains(node));

            for (id, member) in &membership.members {
                let is_selected = node.is_none_or(|node| id.node() == node);
                if is_selected && results.get(&id.node()).is_none_or(is_retryable) {
                    let address = member.addresses.requests;
                    let result = self
                        .command_to(address, &AdminCommand::Snapshot(0), QUERY_TIMEOUT)
                        .await;
                    results.insert(id.node(), result.map(|_| ()));
                }
            }

            if !results.values().any(is_retryable) || self.now() >= deadline {
                return Ok(results);
            }
            self.pause().await?;
        }
    }

    /// Takes a snapshot on a running node and copies it into `snapshot_store`.
    ///
    /// With a `from` node, the snapshot contains everything that node has applied. With `None` it
    /// comes from the leader (or its successor, if it fails) and contains every write acknowledged
    /// before this call. If `snapshot_store` holds part of a snapshot that the node still has, that
    /// older snapshot is completed instead.
    ///
    /// Each chunk is verified on arrival, and the whole snapshot at the end. `progress` receives
    /// the number of chunks before the first missing one, and the total. It starts from 0 with each
    /// new snapshot. The node keeps serving throughout.
    ///
    /// # Errors
    /// Fails if the copy fails or is incomplete after `timeout`, or if there is no node to copy
    /// from for 10 seconds.
    pub fn backup<'a>(
        &'a mut self,
        from: Option<NodeId>,
        snapshot_store: &'a mut dyn SnapshotStore,
        timeout: Duration,
        progress: &'a mut dyn FnMut(u64, u64),
    ) -> BoxFuture<'a, Result<Copied, BackupError>> {
        Box::pin(async move {
            let deadline = self.now() + timeout;
            let mut search_deadline = deadline.min(self.now() + SOURCE_SEARCH_TIMEOUT);
            loop {
                if let Some(node) = from {
                    self.choose_cluster_of(node).await?;
                }
                let overview = self
                    .overview(search_deadline.since(self.now()).max(QUERY_TIMEOUT))
                    .await;
                let source = overview
                    .map_err(BackupError::from)
                    .and_then(|overview| BackupSource::choose(&overview, from));

                let copied = match source {
                    Ok(source) => {
                        let copied = self
                            .attempt_backup(source, snapshot_store, deadline, progress)
                            .await;
                        search_deadline = deadline.min(self.now() + SOURCE_SEARCH_TIMEOUT);
                        copied
                    }
                    Err(error) => Err(error),
                };

                match copied {
                    Ok(copied) => return Ok(copied),
                    Err(error) if error.is_transient() && self.now() < search_deadline => {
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

    /// Copies a snapshot from `source`, resuming a partial copy if the node still has that
    /// snapshot.
    async fn attempt_backup(
        &mut self,
        source: BackupSource,
        snapshot_store: &mut dyn SnapshotStore,
        deadline: Instant,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Copied, BackupError> {
        let address = source.address;
        let available = self.list_snapshots(address).await?;
        let info = match snapshot_store.receiving() {
            Some(partial) if available.contains(&partial) => partial,
            _ => {
                self.take_snapshot(address, &source.status, source.min_index, deadline)
                    .await?
            }
        };
        snapshot_store.begin(info)?;

        let mut in_flight = BTreeMap::new();
        let copied = self
            .copy_chunks(
                address,
                info,
                snapshot_store,
                deadline,
                &mut in_flight,
                progress,
            )
            .await;
        for ticket in in_flight.into_keys() {
            self.cancel(ticket);
        }
        self.transport
            .with_endpoint(|endpoint, _| endpoint.set_admin_wait(Duration::ZERO));
        copied?;

        match snapshot_store.seal()? {
            Sealed::Complete(info) => Ok(Copied {
                info,
                from: source.node,
                status: source.status,
            }),
            Sealed::Missing(_) | Sealed::Invalid | Sealed::NotReceiving => {
                Err(BackupError::Damaged(address))
            }
        }
    }

    async fn list_snapshots(
        &mut self,
        address: Address,
    ) -> Result<Vec<SnapshotInfo>, OperatorError> {
        let reply = self
            .ask_one(address, Query::Snapshots.encode(), SOURCE_TIMEOUT)
            .await?;
        let report =
            SnapshotsReport::decode(&reply).ok_or(OperatorError::Unreadable { address })?;
        Ok(report.snapshots)
    }

    /// Returns a snapshot that includes entry `min_index`, asking the node to take one if needed.
    ///
    /// Fails if the node's cluster, term or role changes from `initial_status` first, as the entry
    /// may then be gone.
    async fn take_snapshot(
        &mut self,
        address: Address,
        initial_status: &StatusReport,
        min_index: LogIndex,
        deadline: Instant,
    ) -> Result<SnapshotInfo, BackupError> {
        let failures = |status: &StatusReport| {
            let mut counters = status.counters.iter();
            let failed = counters.find(|counter| counter.name == "node.snapshots_failed");
            failed.map_or(0, |counter| counter.value)
        };
        let mut failures_before = None;

        let mut last_requested_at: Option<Instant> = None;
        loop {
            let available = self.list_snapshots(address).await?;
            if let Some(newest) = available.last()
                && (newest.index >= min_index || mutated!(BackupOfAnySnapshot))
            {
                return Ok(*newest);
            }

            // Keep asking, because a node that restarts forgets the command.
            if last_requested_at.is_none_or(|at| self.now().since(at) >= SOURCE_TIMEOUT) {
                let status = self.status(address, SOURCE_TIMEOUT).await?;
                // The first failure may be that of a snapshot which was already under way.
                if failures(&status) > *failures_before.get_or_insert(failures(&status)) + 1 {
                    return Err(BackupError::Unwritable(address));
                }
                if status.applied >= min_index || status.halted.is_some() {
                    self.command_to(address, &AdminCommand::Snapshot(min_index), SOURCE_TIMEOUT)
                        .await?;
                    last_requested_at = Some(self.now());
                } else if status.cluster != initial_status.cluster
                    || status.term != initial_status.term
                    || status.role != initial_status.role
                {
                    return Err(BackupError::NotTaken(address));
                }
            }

            if self.now() >= deadline {
                return Err(BackupError::NotTaken(address));
            }
            self.pause().await?;
        }
    }

    /// Copies the missing chunks, leaving unfinished requests and their chunk numbers in
    /// `in_flight`.
    async fn copy_chunks(
        &mut self,
        address: Address,
        info: SnapshotInfo,
        snapshot_store: &mut dyn SnapshotStore,
        deadline: Instant,
        in_flight: &mut BTreeMap<Ticket, u64>,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<(), BackupError> {
        let no_reply = || OperatorError::NoReply {
            asked: vec![address],
        };
        let mut next_chunk = 0;
        let mut last_chunk_at = self.now();
        let mut window = ChunkWindow::new(CHUNKS_IN_FLIGHT_MAX);
        let mut first_missing = 0;

        while let Some(number) = snapshot_store.next_missing(first_missing) {
            first_missing = number;
            progress(first_missing, info.chunks());
            if self.now() >= deadline {
                return Err(BackupError::Incomplete(
                    first_missing * 100 / info.chunks().max(1),
                ));
            }

            // The window runs on the endpoint's clock, because it needs the arrival times.
            let requested_at = self.transport.with_endpoint(|endpoint, now| {
                // Ignore the result, since the endpoint retransmits lost requests itself.
                window.take_overtaken(now);
                endpoint.set_admin_wait(window.round_trip() * 2);
                now
            });

            let free_slots = window
                .available()
                .min(CHUNKS_IN_FLIGHT_MAX - in_flight.len());
            for _ in 0..free_slots {
                let Some(number) = snapshot_store.next_missing(next_chunk) else {
                    break;
                };
                let request = AdminCommand::Chunk(Chunk {
                    id: info.id,
                    number,
                })
                .encode_with(Precondition::default());
                let ticket = match self.submit(address, request) {
                    Ok(ticket) => ticket,
                    Err(SubmitError::Full { .. }) if !in_flight.is_empty() => break,
                    Err(error) => return Err(OperatorError::from(error).into()),
                };
                in_flight.insert(ticket, number);
                window.on_requested(requested_at, number);
                next_chunk = number + 1;
            }
            if in_flight.is_empty() {
                // Everything was fetched, so the store must have rejected a chunk.
                return Err(BackupError::Damaged(address));
            }

            let completions = self.wait_for_completions(QUERY_TIMEOUT).await?;
            // Replies wait in the socket while we write earlier ones, which isn't congestion.
            let (now, in_socket) = self
                .transport
                .with_endpoint(|endpoint, now| (now, now.since(endpoint.last_arrival())));
            for completion in completions {
                let Some(number) = in_flight.remove(&completion.ticket) else {
                    continue;
                };
                let Outcome::Ok(reply) = completion.outcome else {
                    return Err(no_reply().into());
                };

                if let Some(AdminReply::Refused(refusal)) = AdminReply::decode(&reply) {
                    return Err(OperatorError::Refused(refusal).into());
                }
                let report =
                    ChunkReport::decode(reply).ok_or(OperatorError::Unreadable { address })?;
                window.on_received(now, number, report.held + in_socket);
                snapshot_store.receive(&report.chunk)?;
                last_chunk_at = self.now();
            }
            if self.now().since(last_chunk_at) >= SOURCE_TIMEOUT {
                return Err(no_reply().into());
            }
        }

        progress(info.chunks(), info.chunks());
        Ok(())
    }
}

struct BackupSource {
    node: NodeId,
    address: Address,
    status: StatusReport,
    /// The entry that the snapshot must include.
    min_index: LogIndex,
}

impl BackupSource {
    /// Selects `from`, or else the leader, as the node that a backup copies from.
    fn choose(overview: &Overview, from: Option<NodeId>) -> Result<Self, BackupError> {
        let node = match from {
            Some(node) => node,
            None => {
                let leader = overview.confirmed_leader().map_err(BackupError::NoLeader)?;
                NodeId(leader.node as u16)
            }
        };
        let membership = &overview.members().membership;
        let (_, member) = membership.member_of(node).ok_or(BackupError::NoSuchNode)?;
        let address = member.addresses.requests;
        let status = overview
            .status(node)
            .cloned()
            .ok_or(OperatorError::NoReply {
                asked: vec![address],
            })?;

        // A follower may answer a client before the leader has applied the entry, or even knows
        // that it's committed, but the entry is always in the leader's log. That includes a halted
        // leader: operations on either side of the panic may have been acknowledged.
        let wanted = match from {
            Some(_) => status.applied,
            None => status.last,
        };
        Ok(Self {
            node,
            address,
            status,
            min_index: wanted,
        })
    }
}

#[cfg(test)]
mod tests;
