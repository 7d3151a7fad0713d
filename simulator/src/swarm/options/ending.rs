//! Options for the end of a run.

/// The checks that follow the recovery. A run has all of them, unless its case leaves some out.
#[derive(Clone, PartialEq, Debug)]
pub struct EndingOptions {
    /// Whether the run ends with a steady-state check: a phase without faults, in which the network
    /// loses all retransmissions, and then the leader dies.
    pub steady_state: bool,
    /// Whether the cluster's traffic must fall to the idle level after the steady-state check.
    pub idle: bool,
    /// Whether the run ends by leaping to the timers that are still pending.
    pub final_leaps: bool,
}

impl Default for EndingOptions {
    fn default() -> Self {
        Self {
            steady_state: true,
            idle: true,
            final_leaps: true,
        }
    }
}
