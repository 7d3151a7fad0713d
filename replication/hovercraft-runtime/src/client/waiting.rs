//! Waiting until the members of a group are ready, for example between two steps of an upgrade.

use std::time::Duration;

use hovercraft_core::admin::{AdminCommand, MembersReport};
use hovercraft_core::id::NodeId;
use hovercraft_core::membership::{Member, MemberRole};
use hovercraft_core::node::StatusReport;
use prost::Message as _;

use super::operator::{Operator, OperatorError};

/// Time limit for the answer of a node. A node that exceeds it is asked again.
const PATIENCE: Duration = Duration::from_millis(250);

impl Operator {
    /// Waits until `node` takes its full part in the group; with `None`, until all members do. Such
    /// a member has its vote, follows the leader, has executed what is committed, and receives new
    /// entries as they come. Then the next node can be stopped without a pause for clients.
    ///
    /// # Errors
    /// [`OperatorError::Unready`] with the reasons if this takes longer than `patience`.
    pub fn wait_ready(&mut self, node: Option<NodeId>, patience: Duration) -> Result<MembersReport, OperatorError> {
        let end = self.now() + patience;
        loop {
            let reasons = match self.members(PATIENCE.min(patience)) {
                Ok(report) => match self.unready(&report, node)? {
                    reasons if reasons.is_empty() => return Ok(report),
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

    /// Why `node`, or any member without one, is not ready yet.
    fn unready(&mut self, report: &MembersReport, node: Option<NodeId>) -> Result<Vec<String>, OperatorError> {
        let members: Vec<(NodeId, Member)> =
            report.membership.members.iter().map(|(id, member)| (id.node(), *member)).collect();
        let addresses: Vec<_> = members.iter().map(|(_, member)| member.addresses.requests).collect();
        let answers = self.ask(&addresses, &AdminCommand::Status, PATIENCE)?;
        let statuses: Vec<Option<StatusReport>> = members
            .iter()
            .zip(answers)
            .map(|((id, _), (_, answer))| {
                StatusReport::decode(answer?).ok().filter(|status| status.node == u32::from(id.0))
            })
            .collect();
        let leader =
            statuses.iter().flatten().filter(|status| status.role == "leader").max_by_key(|status| status.term);
        let mut reasons = Vec::new();
        if let Some(node) = node.filter(|node| members.iter().all(|(id, _)| id != node)) {
            reasons.push(format!("{node} is not a member"));
        }
        if report.membership.is_joint() {
            reasons.push("a membership change is in progress".to_owned());
        }
        for ((id, member), status) in members.iter().zip(&statuses) {
            if node.is_some_and(|node| node != *id) {
                continue;
            }
            let peer = leader.and_then(|leader| leader.peers.iter().find(|peer| peer.node == u32::from(id.0)));
            let reason = match status {
                None => Some("it does not answer".to_owned()),
                Some(_) if matches!(member.role, MemberRole::Learner { promote: true }) => {
                    Some("it has no vote yet".to_owned())
                }
                Some(status) => status.unready().or_else(|| {
                    let is_apart = peer.is_some_and(|peer| !peer.in_step);
                    is_apart.then(|| "the leader sends it earlier entries".to_owned())
                }),
            };
            reasons.extend(reason.map(|reason| format!("{id}: {reason}")));
        }
        Ok(reasons)
    }
}
