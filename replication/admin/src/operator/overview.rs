//! Group-wide checks: whether the members are ready, and whether one of them can stop.

use std::time::Duration;

use hovercraft_core::admin::MembersReport;
use hovercraft_core::id::{ClusterId, MemberId, NodeId};
use hovercraft_core::membership::MemberRole;
use hovercraft_core::node::{LAG_MAX, StatusReport};

/// A group's membership, and the status that its nodes reported right afterwards.
///
/// Each process judges its own readiness ([`StatusReport::unready`]). An overview adds two facts
/// that only the leader knows: that the process really is the member, and that its messages reach
/// the leader.
#[derive(Clone, Debug)]
pub struct Overview {
    members: MembersReport,
    statuses: Vec<StatusReport>,
    /// Reports from nodes of another group or cluster that run at a member's address.
    foreign: Vec<StatusReport>,
}

/// Whether a majority of voters would remain if a node stopped.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StopVerdict {
    /// The other voters that are ready.
    pub remaining: Vec<NodeId>,
    /// Why the node must not stop now, or empty if it can.
    pub reasons: Vec<String>,
}

/// Why an [`Overview`] has no leader that can be relied on.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LeaderError {
    /// The membership report names no leader.
    #[error("there is no leader")]
    Unknown,
    /// The leader didn't report its status.
    #[error("{0}, the last known leader, does not answer")]
    NoReply(NodeId),
    /// The leader reported another membership epoch.
    #[error("{}", CHANGE_IN_PROGRESS)]
    ChangeInProgress,
    /// The leader reported another role.
    #[error("{0} no longer leads")]
    SteppedDown(NodeId),
    /// No quorum of voters reported the leader's term.
    #[error("no majority confirms that {0} leads")]
    Unconfirmed(NodeId),
}

impl Overview {
    /// Combines a membership with the status reports that arrived.
    pub fn new(members: MembersReport, statuses: Vec<StatusReport>) -> Self {
        let is_same_cluster = |status: &StatusReport| {
            status.group == members.group.0
                && ClusterId(status.cluster).agrees_with(members.cluster)
        };
        let (statuses, foreign) = statuses
            .into_iter()
            .partition(|status| is_same_cluster(status) || members.is_unreplicated());
        Self {
            members,
            statuses,
            foreign,
        }
    }

    /// Returns the membership and its leader.
    pub fn members(&self) -> &MembersReport {
        &self.members
    }

    /// Returns the status of `node`, if it replied.
    pub fn status(&self, node: NodeId) -> Option<&StatusReport> {
        self.statuses
            .iter()
            .find(|status| status.node == u32::from(node.0))
    }

    /// Returns the leader's status, or an error if it doesn't confirm its leadership and this
    /// membership.
    pub fn leader(&self) -> Result<&StatusReport, LeaderError> {
        let leader = self.members.leader.ok_or(LeaderError::Unknown)?;
        let status = self.status(leader).ok_or(LeaderError::NoReply(leader))?;

        match status.role.as_str() {
            "unreplicated" => Ok(status),
            "leader" if status.epoch == self.members.membership.epoch => Ok(status),
            "leader" => Err(LeaderError::ChangeInProgress),
            _ => Err(LeaderError::SteppedDown(leader)),
        }
    }

    /// Returns the [leader](Self::leader)'s status, or an error unless a quorum of voters reported
    /// its term.
    ///
    /// A partitioned leader may not know that it was replaced. The quorum proves that no newer
    /// leader had acknowledged a write before the reports were requested.
    pub fn confirmed_leader(&self) -> Result<&StatusReport, LeaderError> {
        let leader = self.leader()?;
        let is_in_leader_term = |id: MemberId| {
            let status = self.status(id.node());
            status.is_some_and(|status| {
                status.incarnation == id.incarnation().0 && status.term == leader.term
            })
        };

        if leader.role == "unreplicated" || self.members.membership.is_quorum(is_in_leader_term) {
            Ok(leader)
        } else {
            Err(LeaderError::Unconfirmed(NodeId(leader.node as u16)))
        }
    }

    /// Returns why `node` (or any member, for `None`) isn't ready. Empty means ready.
    pub fn unready_reasons(&self, node: Option<NodeId>) -> Vec<String> {
        let membership = &self.members.membership;
        let is_selected = |other: NodeId| node.is_none_or(|node| node == other);
        let mut reasons = Vec::new();

        match self.leader() {
            Ok(leader) if leader.is_changing || membership.is_joint() => {
                reasons.push(CHANGE_IN_PROGRESS.to_owned())
            }
            Ok(_) => {}
            Err(error) => reasons.push(error.to_string()),
        }

        for absent in &membership.awaited {
            if is_selected(*absent) && !mutated!(WaitForgetsAwaited) {
                reasons.push(format!(
                    "{absent} has lost its state and has not joined again; start it, or run \
                             `hovercraft cluster remove {}`",
                    absent.0
                ));
            }
        }
        if let Some(node) = node
            && !membership.is_expected(node)
        {
            reasons.push(format!("{node} is not a member"));
        }

        let members = membership
            .members
            .keys()
            .filter(|id| is_selected(id.node()));
        reasons.extend(members.filter_map(|id| self.unready_reason(*id)));
        reasons
    }

    /// Checks whether the other voters would keep a majority if `node` stopped now.
    ///
    /// Only ready voters count. During a membership change, both the old and the new voters need a
    /// majority.
    ///
    /// No node may stop while a member might hold the only correct state, or while different builds
    /// disagree, because a rolling upgrade could then give the faulty build a majority.
    pub fn stop_verdict(&self, node: NodeId) -> StopVerdict {
        let membership = &self.members.membership;
        let alarms: Vec<String> = membership
            .members
            .keys()
            .filter_map(|id| self.state_alarm(*id))
            .collect();

        let other_voters = || membership.voters().filter(|id| id.node() != node);
        // A leaving voter may stop at any time, so it isn't ready and counts in neither majority.
        let counts = |id: MemberId| {
            (id.node() != node || mutated!(StoppingNodeCounted))
                && self.unready_reason(id).is_none()
        };
        let remaining: Vec<NodeId> = other_voters()
            .filter(|id| counts(*id))
            .map(MemberId::node)
            .collect();

        // The leader may promote a learner just before it stops.
        let promoted = membership
            .member_of(node)
            .filter(|(_, member)| member.role == MemberRole::Learner { promote: true })
            .and_then(|(id, _)| membership.with_promoted(id).ok());
        let next_membership = promoted.as_ref().unwrap_or(membership);
        let is_known =
            membership.member_of(node).is_some() || membership.removed.contains_key(&node);

        let reasons = match self.leader() {
            _ if !alarms.is_empty() => alarms,
            Err(error) => vec![error.to_string()],
            Ok(_) if !is_known => vec![format!("the cluster has no node {node}")],
            Ok(leader) if leader.role == "unreplicated" => {
                vec!["the nodes do not replicate, so no other node has its state".to_owned()]
            }
            Ok(leader) if leader.is_changing => vec![CHANGE_IN_PROGRESS.to_owned()],
            Ok(_) if next_membership.is_quorum(counts) => Vec::new(),
            Ok(_) => {
                let ready = remaining.len();
                let all = next_membership.voters().count();
                let change = if next_membership.is_joint() {
                    " both before and after the membership change"
                } else {
                    ""
                };
                let mut reasons = vec![format!(
                    "{ready} of {all} voters would be ready, which is not a majority{change}"
                )];
                reasons.extend(other_voters().filter_map(|id| self.unready_reason(id)));
                reasons
            }
        };
        StopVerdict { remaining, reasons }
    }

    /// Describes the problem and the options, if the member's state needs an operator's decision.
    fn state_alarm(&self, id: MemberId) -> Option<String> {
        let node = id.node();
        let status = self.status(node)?;

        if status.is_repair_held {
            let cause = status
                .difference
                .as_ref()
                .map(|difference| difference.summary())
                .unwrap_or_default();
            return Some(format!(
                "{node} differs from a majority that runs another build, and keeps its state: \
                 {cause}. If {node} runs the new build, roll it back to the previous one. If the \
                 majority is right, run `hovercraft cluster accept-state` with one of its nodes. \
                 If only {node} is right, stop all other nodes and run `hovercraft cluster recover \
                 {} --lose-what-others-acknowledged`. Decide soon: {node} stops storing writes \
                 once its log is full",
                node.0
            ));
        }

        if let Some(index) = status.disputed_at {
            return Some(format!(
                "{node} finds no majority for any state at entry {index}. Start missing nodes, or \
                         choose a state with `hovercraft cluster accept-state`"
            ));
        }

        if let Some(index) = status.halted
            && self.has_other_build(status)
        {
            return Some(format!(
                "the service on {node} panicked on entry {index}, and other nodes run another \
                 build. Restart {node} with a build that can execute the entry"
            ));
        }
        None
    }

    fn has_other_build(&self, status: &StatusReport) -> bool {
        let members = self
            .members
            .membership
            .members
            .keys()
            .filter_map(|id| self.status(id.node()));
        members
            .filter(|other| !other.is_waiting())
            .any(|other| other.build != status.build)
    }

    /// Returns why the member isn't ready, or `None` if it is.
    fn unready_reason(&self, id: MemberId) -> Option<String> {
        if let Some(alarm) = self.state_alarm(id) {
            return Some(alarm);
        }

        let node = id.node();
        let Some(status) = self.status(node) else {
            let is_foreign = self
                .foreign
                .iter()
                .any(|status| status.node == u32::from(node));
            let reason = if is_foreign {
                "a node of another cluster runs at its address"
            } else {
                "it does not answer"
            };
            return Some(format!("{node}: {reason}"));
        };
        if status.role == "unreplicated" {
            return None;
        }

        let reason = if status.is_waiting() {
            status.unready()
        } else if status.incarnation != id.incarnation().0 {
            Some(format!(
                "incarnation {} is running, but the member is incarnation {}",
                status.incarnation,
                id.incarnation().0
            ))
        } else {
            status
                .unready()
                .or_else(|| self.leader_objection(status).map(str::to_owned))
        };
        if let Some(reason) = reason {
            return Some(format!("{node}: {reason}"));
        }

        // A new build's state is compared up to half a second after it catches up.
        if !status.is_compared && self.has_other_build(status) {
            return Some(format!(
                "{node}: its state has not been compared with the other build's yet"
            ));
        }
        None
    }

    /// Returns why the leader's status contradicts a process that reports itself ready.
    fn leader_objection(&self, status: &StatusReport) -> Option<&'static str> {
        let leader = self
            .leader()
            .ok()
            .filter(|leader| leader.node != status.node)?;
        let peer = leader.peers.iter().find(|peer| peer.node == status.node);
        let last_heard_ago = peer
            .and_then(|peer| peer.heard_us_ago)
            .map(Duration::from_micros);

        if status.cluster != leader.cluster || status.term != leader.term {
            Some("it follows another leader")
        } else if status.epoch != leader.epoch {
            Some("it does not know the latest membership yet")
        } else if last_heard_ago.is_none_or(|ago| ago > LAG_MAX) {
            Some("the leader does not hear from it")
        } else if peer.is_some_and(|peer| !peer.in_step) {
            Some("the leader is still sending it earlier entries")
        } else {
            None
        }
    }
}

const CHANGE_IN_PROGRESS: &str = "a membership or settings change is in progress";

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use hovercraft_core::id::Incarnation;
    use hovercraft_core::membership::MemberRole::{Joining, Leaving, Voter};
    use hovercraft_core::membership::{Addresses, Member, Membership};
    use hovercraft_core::node::PeerStatus;
    use r2p2::Address;

    use super::*;

    const PERMANENT: MemberRole = MemberRole::Learner { promote: false };
    const NEW: MemberRole = MemberRole::Learner { promote: true };

    /// Builds nodes 1, 2, ... with these roles, all caught up and led by n1.
    fn group(roles: &[MemberRole]) -> Overview {
        let mut membership = Membership {
            epoch: 5,
            ..Membership::default()
        };
        let mut statuses = Vec::new();
        let mut peers = Vec::new();
        for (id, role) in (1..).zip(roles) {
            let at = Address::v4(Ipv4Addr::LOCALHOST, id);
            let addresses = Addresses {
                peers: at,
                requests: at,
                group_requests: None,
            };
            membership.members.insert(
                MemberId::new(NodeId(id), Incarnation(1)),
                Member {
                    role: *role,
                    addresses,
                },
            );

            let node = id.into();
            let not_ready = (![Voter, PERMANENT].contains(role)).then(|| "no vote".to_owned());
            let common = StatusReport {
                incarnation: 1,
                leader: 1,
                epoch: 5,
                behind_us: Some(0),
                ..Default::default()
            };
            statuses.push(StatusReport {
                node,
                not_ready,
                ..common
            });
            peers.push(PeerStatus {
                node,
                in_step: true,
                heard_us_ago: Some(0),
                ..PeerStatus::default()
            });
        }

        statuses[0].role = "leader".into();
        statuses[0].peers = peers;
        let leader = Some(NodeId(1));
        Overview::new(
            MembersReport {
                membership,
                leader,
                term: 1,
                ..MembersReport::default()
            },
            statuses,
        )
    }

    fn may_stop(overview: &Overview) -> Vec<u16> {
        (1..=9)
            .filter(|node| overview.stop_verdict(NodeId(*node)).reasons.is_empty())
            .collect()
    }

    #[test]
    fn a_node_can_stop_if_the_other_voters_are_a_majority() {
        for (roles, expected) in [
            (&[Voter][..], &[][..]),
            (&[Voter, Voter], &[]),
            (&[Voter, Voter, Voter], &[1, 2, 3]),
            (&[Voter, PERMANENT, PERMANENT], &[2, 3]),
            (&[Voter, Voter, NEW], &[3]),
            (&[Voter, NEW], &[]),
            (&[Voter, Voter, Leaving], &[3]),
            (&[Voter, Voter, Voter, Joining], &[4]),
            (&[Voter, Voter, Voter, Voter, Leaving], &[1, 2, 3, 4, 5]),
        ] {
            assert_eq!(may_stop(&group(roles)), expected, "{roles:?}");
        }
    }

    #[test]
    fn only_the_member_itself_counts_and_only_if_it_keeps_up() {
        let flaws: [fn(&mut Vec<StatusReport>); 8] = [
            |all| _ = all.pop(),
            |all| all[2].incarnation = 2,
            |all| all[2].cluster = 9,
            |all| all[2].epoch = 4,
            |all| all[2].behind_us = Some(2_000_000),
            |all| all[2].not_ready = Some("halted".into()),
            |all| all[0].peers[2].heard_us_ago = Some(2_000_000),
            |all| all[0].peers[2].in_step = false,
        ];
        for (number, flaw) in flaws.into_iter().enumerate() {
            let mut overview = group(&[Voter; 3]);
            assert_eq!(overview.unready_reasons(None), [""; 0]);
            flaw(&mut overview.statuses);
            assert_eq!(may_stop(&overview), [3], "flaw {number}");
            let reasons = [None, Some(NodeId(2)), Some(NodeId(3))]
                .map(|node| overview.unready_reasons(node).len());
            assert_eq!(reasons, [1, 0, 1], "flaw {number}");
        }
    }

    #[test]
    fn no_node_can_stop_while_one_may_have_the_last_correct_state() {
        let alarms: [fn(&mut StatusReport); 3] = [
            |status| status.is_repair_held = true,
            |status| status.disputed_at = Some(7),
            |status| status.halted = Some(7),
        ];
        for (number, alarm) in alarms.into_iter().enumerate() {
            let mut overview = group(&[Voter; 5]);
            overview.statuses[4].build = 1;
            assert_eq!(
                overview.unready_reasons(None).len(),
                5,
                "no state is compared yet"
            );

            for status in &mut overview.statuses {
                status.is_compared = true;
            }
            assert_eq!(may_stop(&overview), [1, 2, 3, 4, 5]);

            alarm(&mut overview.statuses[4]);
            assert_eq!(
                (may_stop(&overview), overview.unready_reasons(None).len()),
                (vec![], 1),
                "alarm {number}"
            );
            assert_eq!(overview.unready_reasons(Some(NodeId(2))), [""; 0]);
        }
    }

    #[test]
    fn nothing_is_promised_without_the_confirmation_of_the_leader() {
        let doubts: [fn(&mut Overview); 5] = [
            |all| all.members.leader = None,
            |all| _ = all.statuses.remove(0),
            |all| all.statuses[0].role = "follower".into(),
            |all| all.statuses[0].epoch = 6,
            |all| all.statuses[0].is_changing = true,
        ];
        for (number, doubt) in doubts.into_iter().enumerate() {
            let mut overview = group(&[Voter; 5]);
            doubt(&mut overview);
            assert!(
                may_stop(&overview).is_empty()
                    && !overview.unready_reasons(Some(NodeId(2))).is_empty(),
                "{number}"
            );
        }
    }

    #[test]
    fn a_leader_is_confirmed_only_by_a_majority_in_its_term() {
        let mut overview = group(&[Voter, Voter, Voter, PERMANENT]);
        overview.statuses[2].term = 1;
        assert!(overview.confirmed_leader().is_ok());
        overview.statuses.remove(1);
        assert!(overview.leader().is_ok());
        assert_eq!(
            overview.confirmed_leader().unwrap_err().to_string(),
            "no majority confirms that n1 leads"
        );
    }

    #[test]
    fn an_awaited_node_is_missed_and_a_removed_one_is_not() {
        let mut overview = group(&[Voter; 2]);
        overview
            .members
            .membership
            .removed
            .insert(NodeId(3), Incarnation(1));
        assert_eq!(
            (overview.unready_reasons(None).len(), may_stop(&overview)),
            (0, vec![3])
        );

        overview.members.membership.awaited.insert(NodeId(3));
        assert!(overview.unready_reasons(None)[0].starts_with("n3 has lost its state"));
    }
}
