//! Asks the nodes for their status, members and service, and chooses the cluster to talk to.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hovercraft_core::admin::{
    AdminCommand, AdminReply, KeyReport, MembersReport, Precondition, Query, RefusalReason,
    ServiceReport,
};
use hovercraft_core::id::{ClusterId, GroupId, NodeId, Term};
use hovercraft_core::node::StatusReport;
use hovercraft_core::service::Descriptor;
use hovercraft_core::service::data::{DataQuery, DataReport};
use prost::Message as _;
use r2p2::Address;

use super::error::OperatorError;
use super::target::Target;
use super::{Operator, QUERY_TIMEOUT, Replies, Transport};
use crate::BoxFuture;

/// How long to wait for the remaining nodes once a majority agrees on the membership.
const GRACE_PERIOD: Duration = Duration::from_millis(20);
/// The longer grace period until a cluster is chosen, since a late reply may reveal a second one.
const CLUSTER_CHOICE_GRACE_PERIOD: Duration = Duration::from_millis(100);

impl Operator<dyn Transport + '_> {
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
    pub(super) fn known_addresses(&mut self) -> Vec<Address> {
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
    pub(super) async fn choose_cluster_of(&mut self, node: NodeId) -> Result<(), OperatorError> {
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
}

pub(super) fn reports_for(target: Target, replies: &Replies) -> Vec<(Address, MembersReport)> {
    replies
        .iter()
        .filter_map(|(address, reply)| Some((*address, MembersReport::decode(reply.as_ref()?)?)))
        .filter(|(_, report)| target.includes(report))
        .collect()
}

pub(super) fn request_addresses(report: &MembersReport) -> Vec<Address> {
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
