use std::thread;
use std::time::Duration;

use hovercraft_admin::operator::Overview;
use hovercraft_config::{ClientOptions, ClusterConfig};
use hovercraft_control::admin::{Operator, OperatorError, StatusError};
use hovercraft_core::admin::MembersReport;
use hovercraft_core::membership::MemberRole;
use hovercraft_core::node::{PeerStatus, StatusReport};
use hovercraft_core::{ClusterId, MemberId, Membership, NodeId};
use hovercraft_multicast::RoleStatus;
use r2p2::Address;

use crate::health::{self, Finding, Listening};
use crate::local::leader_of;

pub(super) struct Survey {
    nodes: Vec<NodeReply>,
    /// `None` if no node knows a membership, as before `cluster init`.
    overview: Option<Overview>,
    listening: Vec<Listening>,
}

pub(super) struct NodeReply {
    /// The node that replied, or the one expected at this address if none did.
    pub(super) id: NodeId,
    pub(super) address: Address,
    pub(super) status: Result<StatusReport, NoStatus>,
    members: Option<MembersReport>,
}

#[derive(Clone, Debug)]
pub(super) enum NoStatus {
    /// Our own key or socket is at fault, so the node may well be running.
    Denied(String),
    Unreachable(String),
}

pub(super) struct RoleReply {
    pub(super) name: &'static str,
    pub(super) status: Result<RoleStatus, StatusError>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Standing {
    Member(MemberId, MemberRole),
    /// Lost its state and has to rejoin.
    Awaited,
    Removed,
    /// Hasn't joined yet, or is a different incarnation from the member.
    NotMember,
    /// Belongs to another group or cluster.
    Foreign,
    /// No membership is known, or the nodes are unreplicated.
    Unknown,
}

impl Survey {
    pub(super) fn query(options: &ClientOptions) -> Self {
        Self::query_with(&options.nodes, |nodes| {
            query_nodes(&ClientOptions {
                nodes: nodes.to_vec(),
                ..options.clone()
            })
        })
    }

    /// Queries the `configured` nodes with `ask`, and then any further members that the replies
    /// reveal.
    fn query_with(
        configured: &[(NodeId, Address)],
        ask: impl Fn(&[(NodeId, Address)]) -> Vec<NodeReply>,
    ) -> Self {
        let mut survey = Self {
            nodes: ask(configured),
            overview: None,
            listening: Vec::new(),
        };
        let mut queried: Vec<Address> = configured.iter().map(|(_, address)| *address).collect();
        loop {
            survey.match_with_members();
            let mut discovered = survey.silent_members();
            discovered.retain(|(_, address)| !queried.contains(address));
            if discovered.is_empty() {
                return survey;
            }

            queried.extend(discovered.iter().map(|(_, address)| *address));
            for reply in ask(&discovered) {
                survey.add(reply);
            }
        }
    }

    /// If no leader answers, finds out which of the nodes without a report are running.
    pub(super) fn probe_silent(&mut self, config: &ClusterConfig, timeout: Duration) {
        let answered: Vec<_> = self
            .nodes
            .iter()
            .filter(|node| node.status.is_ok())
            .map(|node| (node.id, node.address))
            .collect();
        if !answered.is_empty() && self.leader_report().is_none() {
            let membership = self.members().map(|members| &members.membership);
            self.listening = health::listening_members(config, membership, &answered, timeout);
        }
    }

    fn match_with_members(&mut self) {
        let Some(members) = newest_members(&self.nodes).cloned() else {
            return;
        };
        let by_id = &members.membership.members;

        // If all nodes share one host name, the configuration doesn't say which address is whose,
        // so identify the silent nodes from the membership.
        for node in self.nodes.iter_mut().filter(|node| node.status.is_err()) {
            let found = by_id
                .iter()
                .find(|(_, member)| member.addresses.requests == node.address);
            if let Some((id, _)) = found {
                node.id = id.node();
            }
        }

        // `Overview` uses each node's first report, so sort those from former incarnations last.
        let mut reports: Vec<StatusReport> = self.reports().cloned().collect();
        reports.sort_by_key(|report| !by_id.keys().any(|id| is_from(report, *id)));
        self.overview = Some(Overview::new(members, reports));
    }

    /// Returns the members that haven't replied.
    ///
    /// Behind NAT, a member may have replied at an address other than its own.
    fn silent_members(&self) -> Vec<(NodeId, Address)> {
        let Some(report) = self.members() else {
            return Vec::new();
        };
        report
            .membership
            .members
            .iter()
            .filter(|(id, _)| self.report_of(**id).is_none())
            .map(|(id, member)| (id.node(), member.addresses.requests))
            .collect()
    }

    /// Adds a member's reply, replacing a failed query to its stale address.
    fn add(&mut self, reply: NodeReply) {
        let is_stale = |node: &&mut NodeReply| node.id == reply.id && node.status.is_err();
        match self.nodes.iter_mut().find(is_stale) {
            Some(stale) => *stale = reply,
            None => self.nodes.push(reply),
        }
    }

    pub(super) fn nodes(&self) -> &[NodeReply] {
        &self.nodes
    }

    pub(super) fn reports(&self) -> impl Iterator<Item = &StatusReport> + Clone {
        self.nodes
            .iter()
            .filter_map(|node| node.status.as_ref().ok())
    }

    /// Returns the reports from this cluster only.
    ///
    /// The terms and leaders of another cluster say nothing about this one.
    pub(super) fn cluster_reports(&self) -> impl Iterator<Item = &StatusReport> {
        self.reports()
            .filter(move |report| !self.is_foreign(report))
    }

    fn is_foreign(&self, report: &StatusReport) -> bool {
        let Some(members) = self.members() else {
            return false;
        };
        let is_same_cluster = report.group == members.group.0
            && ClusterId(report.cluster).agrees_with(members.cluster);
        !is_same_cluster && !members.is_unreplicated()
    }

    pub(super) fn members(&self) -> Option<&MembersReport> {
        self.overview.as_ref().map(Overview::members)
    }

    /// Returns a member's report, ignoring any other node, incarnation or cluster at its address.
    pub(super) fn report_of(&self, id: MemberId) -> Option<&StatusReport> {
        self.overview
            .as_ref()?
            .status(id.node())
            .filter(|report| is_from(report, id))
    }

    /// Returns the member report with the highest commit index, and so the latest settings and
    /// quota.
    pub(super) fn newest_report(&self) -> Option<&StatusReport> {
        let members = self.members()?.membership.members.keys();
        members
            .filter_map(|id| self.report_of(*id))
            .max_by_key(|report| report.commit)
    }

    pub(super) fn leader(&self) -> Option<NodeId> {
        leader_of(self.cluster_reports()).map(NodeId)
    }

    pub(super) fn leader_report(&self) -> Option<&StatusReport> {
        self.cluster_reports()
            .filter(|report| report.role == "leader")
            .max_by_key(|report| report.term)
    }

    pub(super) fn standing(&self, node: &NodeReply) -> Standing {
        let Some(members) = self.members().filter(|members| !members.is_unreplicated()) else {
            return Standing::Unknown;
        };
        if let Ok(report) = &node.status
            && self.is_foreign(report)
        {
            return Standing::Foreign;
        }

        let membership = &members.membership;
        match (membership.member_of(node.id), &node.status) {
            (Some((id, _)), Ok(report)) if self.report_of(id) != Some(report) => {
                Standing::NotMember
            }
            (Some((id, member)), _) => Standing::Member(id, member.role),
            (None, _) if membership.awaited.contains(&node.id) => Standing::Awaited,
            (None, _) if membership.removed.contains_key(&node.id) => Standing::Removed,
            (None, _) => Standing::NotMember,
        }
    }

    /// Lists why nodes aren't ready: members first, as in `cluster wait`, and then the rest.
    pub(super) fn unready_reasons(&self) -> Vec<String> {
        let mut reasons = self
            .overview
            .as_ref()
            .map(|overview| overview.unready_reasons(None))
            .unwrap_or_default();
        let is_member = |node: &NodeReply| {
            self.members()
                .is_some_and(|members| members.membership.member_of(node.id).is_some())
        };

        for node in self.nodes.iter().filter(|node| !is_member(node)) {
            if let Ok(report) = &node.status
                && let Some(reason) = report.unready()
            {
                reasons.push(format!("{}: {reason}", node.id));
            }
        }
        reasons
    }

    pub(super) fn outage(&self) -> Option<Finding> {
        // The finding advises starting each silent node, but a removed one would just exit again.
        let silent: Vec<u32> = self
            .nodes
            .iter()
            .filter(|node| node.status.is_err() && self.standing(node) != Standing::Removed)
            .map(|node| node.id.into())
            .collect();
        health::outage(
            &Vec::from_iter(self.cluster_reports()),
            &silent,
            &self.listening,
        )
    }

    /// Explains why the cluster may be unable to commit even though its nodes claim to be serving.
    pub(super) fn leader_problem(&self) -> Option<&'static str> {
        if self.leader().is_none() {
            return Some("the nodes follow a leader that has not answered");
        }

        // A leader claims to be serving until a timeout makes it step down. Count the voters it
        // hears from as running, since they may be unreachable only from this machine.
        let leader = self.leader_report()?;
        let is_running = |id: MemberId| {
            let peer = leader
                .peers
                .iter()
                .find(|peer| peer.node == u32::from(id.node()));
            self.report_of(id).is_some() || peer.is_some_and(was_heard_recently)
        };
        if self.members()?.membership.is_quorum(is_running) {
            return None;
        }
        Some(
            "the leader has no contact with a majority of the voters; check the logs of the \
             missing ones",
        )
    }

    pub(super) fn problem(&self) -> Option<String> {
        match self.outage() {
            Some(outage) => outage.what.lines().next().map(str::to_owned),
            None => self.leader_problem().map(str::to_owned),
        }
    }

    /// Returns the error if no node reported and our own key or socket is to blame.
    pub(super) fn local_error(&self) -> Option<&str> {
        if self.reports().next().is_some() {
            return None;
        }
        self.nodes.iter().find_map(|node| match &node.status {
            Err(NoStatus::Denied(error)) => Some(error.as_str()),
            _ => None,
        })
    }
}

pub(super) fn was_heard_recently(peer: &PeerStatus) -> bool {
    peer.heard_us_ago.is_some_and(|us| us < 1_000_000)
}

fn is_from(report: &StatusReport, id: MemberId) -> bool {
    report.node == u32::from(id.node()) && report.incarnation == id.incarnation().0
}

/// Returns the latest membership of the cluster that has a leader, even if an abandoned cluster has
/// a higher epoch.
///
/// Terms of unrelated clusters aren't comparable, so among several with a leader, the one that
/// knows the most nodes wins. A recovered cluster still knows the nodes it left behind, as removed,
/// so it ties and wins on its higher term.
fn newest_members(nodes: &[NodeReply]) -> Option<&MembersReport> {
    let reports = nodes.iter().filter_map(|node| node.members.as_ref());
    let known_node_count = |report: &MembersReport| {
        nodes
            .iter()
            .filter(|node| is_known_to(&report.membership, node))
            .count()
    };

    let cluster = reports
        .clone()
        .max_by_key(|report| {
            (
                report.leader.is_some(),
                known_node_count(report),
                report.term,
            )
        })?
        .cluster;

    reports
        .filter(|report| report.cluster.agrees_with(cluster))
        .max_by_key(|report| {
            (
                report.membership.epoch,
                report.term,
                report.leader.is_some(),
                report.cluster.0,
            )
        })
}

fn is_known_to(membership: &Membership, node: &NodeReply) -> bool {
    membership.removed.contains_key(&node.id)
        || membership
            .members
            .values()
            .any(|member| member.addresses.requests == node.address)
}

/// Queries each node on its own thread, so that an unresponsive one doesn't delay the others.
fn query_nodes(options: &ClientOptions) -> Vec<NodeReply> {
    thread::scope(|scope| {
        let spawn = |&(id, address)| scope.spawn(move || query_node(options, id, address));
        let threads: Vec<_> = options.nodes.iter().map(spawn).collect();
        threads
            .into_iter()
            .map(|thread| {
                thread
                    .join()
                    .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            })
            .collect()
    })
}

fn query_node(options: &ClientOptions, id: NodeId, address: Address) -> NodeReply {
    let failed = |reason, members| NodeReply {
        id,
        address,
        status: Err(reason),
        members,
    };
    let mut operator = match Operator::connect(options) {
        Ok(operator) => operator,
        Err(error) => return failed(NoStatus::Denied(error.to_string()), None),
    };

    match operator.status(address, options.timeout) {
        Ok(report) => {
            let members = operator.members_of(address, options.timeout).ok();
            NodeReply {
                id: NodeId(report.node as u16),
                address,
                status: Ok(report),
                members,
            }
        }
        // Any valid key may query the members.
        Err(OperatorError::Forbidden(error)) => failed(
            NoStatus::Denied(error),
            operator.members_of(address, options.timeout).ok(),
        ),
        Err(error) => failed(NoStatus::Unreachable(error.to_string()), None),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::net::Ipv4Addr;

    use hovercraft_core::node::CounterValue;
    use hovercraft_core::{Addresses, Incarnation};

    use super::*;
    use crate::reports::REPLIES_SENT;

    #[test]
    fn members_that_the_configuration_does_not_list_are_asked() {
        let survey = survey(&[2], &[report(1, "leader", 0), report(2, "follower", 0)]);
        assert_eq!(ids(&survey), [2, 1, 3]);
        assert_eq!(survey.leader(), Some(NodeId(1)));
        assert!(
            survey
                .unready_reasons()
                .contains(&"n3: it does not answer".to_owned())
        );
    }

    #[test]
    fn a_member_that_has_moved_is_listed_once() {
        let running = [report(1, "leader", 0), report(2, "follower", 0)];
        let configured = [(NodeId(1), address(1)), (NodeId(2), address(9))];
        let survey = Survey::query_with(&configured, |nodes| replies(nodes, &running));
        assert_eq!(ids(&survey), [1, 2, 3]);
        assert_eq!(survey.nodes()[1].address, address(2));
    }

    #[test]
    fn other_clusters_and_incarnations_are_no_members() {
        let foreign = StatusReport {
            cluster: 8,
            ..report(2, "follower", 0)
        };
        let later = StatusReport {
            incarnation: 2,
            ..report(3, "follower", 0)
        };
        let survey = survey(
            &[1, 2, 3, 4],
            &[
                report(1, "leader", 0),
                foreign,
                later,
                report(4, "follower", 0),
            ],
        );

        let standings: Vec<_> = survey
            .nodes()
            .iter()
            .map(|node| survey.standing(node))
            .collect();
        let member = Standing::Member(MemberId::new(NodeId(1), Incarnation(1)), MemberRole::Voter);
        assert_eq!(
            standings,
            [
                member,
                Standing::Foreign,
                Standing::NotMember,
                Standing::NotMember
            ]
        );
    }

    #[test]
    fn the_cluster_with_a_leader_counts_despite_a_lower_epoch() {
        let mut nodes = replies(&[1, 2].map(|id| (NodeId(id), address(id))), &[]);
        let mut abandoned = MembersReport {
            cluster: ClusterId(8),
            leader: None,
            term: 9,
            ..members()
        };
        abandoned.membership.epoch = 5;
        nodes[0].members = Some(members());
        nodes[1].members = Some(abandoned);
        assert_eq!(newest_members(&nodes), Some(&members()));
    }

    #[test]
    fn a_higher_term_counts_only_for_a_cluster_that_knows_the_other_nodes() {
        let mut nodes = replies(&[1, 2, 3].map(|id| (NodeId(id), address(id))), &[]);
        let mut other = MembersReport {
            cluster: ClusterId(8),
            leader: Some(NodeId(3)),
            term: 9,
            ..members()
        };
        other
            .membership
            .members
            .retain(|id, _| id.node() == NodeId(3));
        nodes[0].members = Some(members());
        nodes[2].members = Some(other.clone());
        assert_eq!(
            newest_members(&nodes),
            Some(&members()),
            "an unrelated cluster"
        );

        other
            .membership
            .removed
            .extend([1, 2].map(|id| (NodeId(id), Incarnation(1))));
        nodes[2].members = Some(other.clone());
        assert_eq!(newest_members(&nodes), Some(&other), "a recovered cluster");
    }

    #[test]
    fn the_leader_of_another_cluster_does_not_hide_an_outage() {
        let foreign = StatusReport {
            cluster: 8,
            term: 9,
            is_serving: true,
            ..report(3, "leader", 0)
        };
        let survey = survey(&[1, 2, 3], &[report(1, "candidate", 0), foreign]);
        assert_eq!(survey.leader(), None);
        assert!(survey.outage().is_some());
    }

    #[test]
    fn a_leader_needs_a_majority_that_answers_or_that_it_hears() {
        let problem = |heard_us_ago: Option<u64>| {
            let peers = vec![PeerStatus {
                node: 2,
                heard_us_ago,
                ..PeerStatus::default()
            }];
            survey(
                &[1, 2, 3],
                &[StatusReport {
                    is_serving: true,
                    peers,
                    ..report(1, "leader", 0)
                }],
            )
            .problem()
        };
        assert_eq!(problem(Some(5_000)), None);
        assert!(problem(None).is_some_and(|problem| problem.contains("majority")));

        let leader = StatusReport {
            is_serving: true,
            ..report(1, "leader", 0)
        };
        assert_eq!(
            survey(&[1, 2, 3], &[leader, report(2, "follower", 0)]).problem(),
            None
        );
    }

    #[test]
    fn a_removed_node_is_not_missed() {
        let mut nodes = replies(
            &[1, 2, 3, 4].map(|id| (NodeId(id), address(id))),
            &[report(1, "candidate", 0)],
        );
        nodes[0]
            .members
            .as_mut()
            .expect("n1 answers")
            .membership
            .removed
            .insert(NodeId(4), Incarnation(1));
        let mut survey = Survey {
            nodes,
            overview: None,
            listening: Vec::new(),
        };
        survey.match_with_members();

        assert_eq!(survey.standing(&survey.nodes()[3]), Standing::Removed);
        let what = survey.outage().expect("there is no leader").what;
        assert!(
            what.contains("n3 does not answer") && !what.contains("n4"),
            "{what}"
        );
    }

    #[test]
    fn nodes_that_wait_for_a_cluster_have_no_membership() {
        let survey = survey(&[1, 2], &[report(1, "waiting", 0)]);
        assert_eq!(ids(&survey), [1, 2]);
        assert!(
            survey.members().is_none()
                && survey.outage().is_some()
                && survey.local_error().is_none()
        );
    }

    #[test]
    fn a_key_that_may_not_operate_gets_the_members() {
        let refuse = |&(id, address): &(NodeId, Address)| NodeReply {
            id,
            address,
            status: Err(NoStatus::Denied("no right".into())),
            members: Some(members()),
        };
        let survey = Survey::query_with(&[(NodeId(1), address(1))], |nodes| {
            nodes.iter().map(refuse).collect()
        });
        assert_eq!(survey.local_error(), Some("no right"));
        assert_eq!(survey.members(), Some(&members()));
    }

    /// Surveys a cluster of voters 1 to 3, in which only the `running` nodes answer.
    pub(in crate::basic::status) fn survey(configured: &[u16], running: &[StatusReport]) -> Survey {
        let configured: Vec<_> = configured
            .iter()
            .map(|id| (NodeId(*id), address(*id)))
            .collect();
        Survey::query_with(&configured, |nodes| replies(nodes, running))
    }

    pub(in crate::basic::status) fn report(node: u32, role: &str, replies: u64) -> StatusReport {
        let counters = [
            (REPLIES_SENT, replies),
            ("node.requests_refused_full", 4),
            ("node.requests_received", 9),
            ("server.packets_refused_bad_magic", 2),
            ("server.requests_received", 8),
        ];
        StatusReport {
            node,
            incarnation: 1,
            cluster: 7,
            role: role.into(),
            term: 3,
            counters: counters
                .map(|(name, value)| CounterValue {
                    name: name.into(),
                    value,
                })
                .into(),
            ..StatusReport::default()
        }
    }

    fn replies(nodes: &[(NodeId, Address)], running: &[StatusReport]) -> Vec<NodeReply> {
        let reply = |&(id, at)| {
            let report = running
                .iter()
                .find(|report| address(report.node as u16) == at);
            let members = report
                .filter(|report| !report.is_waiting())
                .map(|_| members());
            let status = report
                .cloned()
                .ok_or(NoStatus::Unreachable("no reply".into()));
            NodeReply {
                id,
                address: at,
                status,
                members,
            }
        };
        nodes.iter().map(reply).collect()
    }

    fn members() -> MembersReport {
        let addresses = |id| Addresses {
            requests: address(id),
            peers: address(id + 100),
            group_requests: None,
        };
        let voters = [1, 2, 3].map(|id| (MemberId::new(NodeId(id), Incarnation(1)), addresses(id)));
        MembersReport {
            group: hovercraft_core::id::GroupId(0),
            cluster: ClusterId(7),
            membership: Membership::from_voters(voters),
            leader: Some(NodeId(1)),
            term: 3,
            ..MembersReport::default()
        }
    }

    fn address(id: u16) -> Address {
        Address::v4(Ipv4Addr::LOCALHOST, 7400 + id)
    }

    fn ids(survey: &Survey) -> Vec<u16> {
        survey.nodes().iter().map(|node| node.id.0).collect()
    }
}
