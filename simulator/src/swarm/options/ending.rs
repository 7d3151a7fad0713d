/// Checks after recovery. All are enabled unless overridden.
#[derive(Clone, PartialEq, Debug)]
pub struct EndingOptions {
    /// Run without faults while dropping all retransmissions, then kill the leader.
    pub steady_state: bool,
    /// Check that traffic falls to the idle level after the steady-state check.
    pub idle: bool,
    /// Finish by leaping to the pending timers.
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
