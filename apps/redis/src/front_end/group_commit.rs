//! Decides when a link sends the parts that wait.
//!
//! An entry wakes three threads on every node, which costs as much as dozens of commands. So parts wait
//! for the requests in flight, and briefly for the next commands of the clients that these answer.
//! Up to [`FEW_PARTS`] connections never wait. Many connections form two groups that take turns.

use std::time::Duration;

use r2p2::Instant;

/// Time after a request at which the next one leaves in any case: for each active connection, and at most.
const INTERVAL_PER_PART: Duration = Duration::from_micros(80);
const INTERVAL_MAX: Duration = Duration::from_millis(10);
/// Time that clients get for each next command. One thread of a client may serve many connections.
const TURNAROUND: Duration = Duration::from_micros(20);
/// So many connections gain more from running in parallel than from sharing an entry.
const FEW_PARTS: usize = 4;
/// So many commands or bytes are worth an entry.
const ENOUGH_COMMANDS: usize = 64;
const ENOUGH_BYTES: usize = 64 << 10;

/// An amount of work.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Load {
    pub(super) parts: usize,
    pub(super) commands: usize,
    pub(super) bytes: usize,
}

impl std::ops::AddAssign for Load {
    fn add_assign(&mut self, other: Self) {
        self.parts += other.parts;
        self.commands += other.commands;
        self.bytes += other.bytes;
    }
}

impl std::ops::SubAssign for Load {
    fn sub_assign(&mut self, other: Self) {
        self.parts -= other.parts;
        self.commands -= other.commands;
        self.bytes -= other.bytes;
    }
}

/// Why parts wait, and until when at most.
#[derive(Clone, Copy, Debug)]
pub(super) struct Hold {
    pub(super) until: Instant,
    /// Whether they wait for clients, and not for the cluster.
    pub(super) is_for_clients: bool,
}

#[derive(Debug, Default)]
pub(super) struct GroupCommit {
    interval_max: Duration,
    pub(super) waiting: Load,
    pub(super) in_flight: Load,
    last_sent: Option<Instant>,
    /// Number of answered parts that no new part has followed.
    expected: usize,
    /// End of the wait for these. It is set when their replies have been written.
    expected_until: Option<Instant>,
}

impl GroupCommit {
    pub(super) fn new(delay_target: Duration) -> Self {
        Self { interval_max: INTERVAL_MAX.min(delay_target / 4), ..Self::default() }
    }

    pub(super) fn queued(&mut self, load: Load) {
        self.waiting += load;
        self.expected = self.expected.saturating_sub(load.parts);
    }

    pub(super) fn sent(&mut self, load: Load, now: Instant) {
        self.waiting -= load;
        self.in_flight += load;
        (self.last_sent, self.expected) = (Some(now), 0);
    }

    pub(super) fn answered(&mut self, load: Load) {
        self.in_flight -= load;
        (self.expected, self.expected_until) = (self.expected + load.parts, None);
    }

    /// Returns whether the parts should go on waiting. Call this at the end of every turn.
    pub(super) fn hold(&mut self, now: Instant) -> Option<Hold> {
        let Self { waiting, in_flight, expected, interval_max, .. } = *self;
        let expected_until = *self.expected_until.get_or_insert(now + (TURNAROUND * expected as u32).min(interval_max));
        let active = waiting.parts + in_flight.parts + expected;
        let is_enough =
            waiting.commands >= (in_flight.commands + expected).max(ENOUGH_COMMANDS) || waiting.bytes >= ENOUGH_BYTES;
        if waiting.parts == 0 || waiting.parts == active || active <= FEW_PARTS || is_enough {
            return None;
        }
        let is_for_clients = in_flight.parts == 0;
        let latest = self.last_sent? + (INTERVAL_PER_PART * active as u32).min(interval_max);
        let until = if is_for_clients { expected_until } else { latest };
        (now < until).then_some(Hold { until, is_for_clients })
    }
}
