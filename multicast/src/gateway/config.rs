use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use r2p2::Address;

/// Configuration of a [`Gateway`](super::Gateway).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GatewayConfig {
    /// Where to forward requests: a multicast address, or one address per node until the nodes
    /// report their own.
    pub receivers: Arc<[Address]>,
    /// Addresses to accept FEEDBACK from, in addition to those learned from membership reports.
    pub nodes: BTreeSet<Address>,
    /// Maximum number of requests in flight (at least 1).
    pub in_flight_max: usize,
    /// If set, admits only as many requests as the group can currently answer within this time.
    /// Must be well above the unloaded latency.
    pub delay_target: Option<Duration>,
    /// How long an unanswered request holds its credit (at least 1 ms).
    pub credit_deadline: Duration,
    /// How long retransmissions of an admitted operation bypass admission (at least
    /// `credit_deadline`). Sessionless requests are only remembered while in flight.
    pub remember: Duration,
    /// Maximum number of admitted operations to remember. The oldest is evicted first.
    pub remembered_max: usize,
    /// How many recent FEEDBACK items per node are checked for duplicates.
    pub feedback_window: u64,
}

impl Default for GatewayConfig {
    /// No nodes, 1,024 requests in flight for up to 1 s, and 262,144 operations remembered for 10
    /// s.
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
    pub(super) fn sanitized(mut self) -> Self {
        self.in_flight_max = self.in_flight_max.max(1);
        self.credit_deadline = self.credit_deadline.max(Duration::from_millis(1));
        // Every operation with a credit must be remembered.
        self.remember = self.remember.max(self.credit_deadline);
        self.remembered_max = self.remembered_max.max(self.in_flight_max);
        self
    }
}
