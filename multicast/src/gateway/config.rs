//! Configuration of the gateway.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use r2p2::Address;

/// Configuration of a [`Gateway`](super::Gateway).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GatewayConfig {
    /// Addresses to which the gateway sends a request that is meant for all nodes: a multicast
    /// address, or one address per node. Per-node addresses are used only until the nodes report
    /// different ones.
    pub receivers: Arc<[Address]>,
    /// Addresses from which nodes send FEEDBACK (reports of answered requests). The gateway learns
    /// further addresses from the nodes' membership reports, and ignores other senders.
    pub nodes: BTreeSet<Address>,
    /// Limit on the admitted requests without a reply (at least 1).
    pub in_flight_max: usize,
    /// Target delay of a reply. If set, the gateway admits only as many requests as the group can
    /// answer within this time, at its latest reply rate. It must be well above the delay without
    /// load.
    pub delay_target: Option<Duration>,
    /// Time after which an unanswered request no longer counts as in flight, and its credit is
    /// released (at least 1 ms).
    pub credit_deadline: Duration,
    /// Time for which the gateway remembers an admitted operation (at least `credit_deadline`), so
    /// that its retransmissions pass without a new admission. A request without a session is
    /// remembered only while it is in flight.
    pub remember: Duration,
    /// Maximum number of admitted operations that the gateway remembers. Beyond it the oldest is
    /// forgotten, and a retransmission of that operation must be admitted again.
    pub remembered_max: usize,
    /// Size of the window for detecting duplicate FEEDBACK items, as a number of items per node.
    /// With each item, a node tells the gateway that it has answered a request.
    pub feedback_window: u64,
}

impl Default for GatewayConfig {
    /// Returns the defaults, with an empty list of nodes. Up to 1024 requests may be in flight,
    /// each for at most 1 s. Up to 262 144 admitted operations are remembered, each for 10 s.
    fn default() -> Self {
        Self {
            receivers: [].into(),
            nodes: BTreeSet::new(),
            in_flight_max: 1024,
            delay_target: None,
            credit_deadline: Duration::from_secs(1),
            remember: Duration::from_secs(10),
            remembered_max: 262_144,
            feedback_window: r2p2::feedback::WINDOW,
        }
    }
}

impl GatewayConfig {
    /// Returns the configuration with every value in its documented range.
    pub(super) fn sanitized(mut self) -> Self {
        self.in_flight_max = self.in_flight_max.max(1);
        self.credit_deadline = self.credit_deadline.max(Duration::from_millis(1));
        // Every operation with a credit must be remembered.
        self.remember = self.remember.max(self.credit_deadline);
        self.remembered_max = self.remembered_max.max(self.in_flight_max);
        self
    }
}
