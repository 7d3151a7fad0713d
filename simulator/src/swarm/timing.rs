use std::time::Duration;

/// How long the cluster has after the last fault to recover and answer all clients.
pub const HEAL_BOUND: Duration = Duration::from_secs(20);

/// Maximum interval between polls of the cluster and its clients.
pub const POLL_INTERVAL: Duration = Duration::from_millis(2);
