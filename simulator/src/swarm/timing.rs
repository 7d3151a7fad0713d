//! Time limits that the phases of a run share with its faults and operators.

use std::time::Duration;

/// Maximum time that the cluster may take to recover and to answer all clients after the last
/// fault.
pub const HEAL_BOUND: Duration = Duration::from_secs(20);

/// Maximum interval between two checks of recovery and of the clients.
pub const LOOK_EVERY: Duration = Duration::from_millis(2);
