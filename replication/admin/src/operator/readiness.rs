//! Waits for nodes to be ready, and checks whether one can stop.

use std::time::Duration;

use hovercraft_core::admin::MembersReport;
use hovercraft_core::id::NodeId;

use super::error::OperatorError;
use super::overview::{Overview, StopVerdict};
use super::queries::request_addresses;
use super::{Operator, QUERY_TIMEOUT, Transport};
use crate::BoxFuture;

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
