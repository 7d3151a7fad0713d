//! Questions about a whole group, for example between two steps of an upgrade: whether its members
//! are ready, and whether one of them can stop. [`Overview`] decides both.

use std::time::Duration;

use hovercraft_core::admin::{AdminCommand, MembersReport, Overview, StopVerdict};
use hovercraft_core::id::NodeId;
use hovercraft_core::node::StatusReport;
use prost::Message as _;

use super::operator::{Operator, OperatorError, PATIENCE};

/// Time for which the stop of a node must look unsafe before the operator objects. An election or a
/// step of a membership change takes less.
const OBJECTION_LASTS: Duration = Duration::from_secs(1);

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
