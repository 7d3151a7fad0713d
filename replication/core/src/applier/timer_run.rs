use std::time::Duration;

/// What the last tick that could fire timers did on this replica. The leader sizes the next one
/// from it (docs/internals/protocol/services.md#backlogs).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TimerRun {
    /// Whether the tick reached its count and left due timers behind.
    pub has_backlog: bool,
    /// By how much the entries since the previous such tick increased the number of pending timers.
    pub added: u32,
    /// The execution time, once the driver has [measured](super::Applier::record_tick_duration) it.
    pub duration: Option<Duration>,
}
