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
/// Time without a command after which a slower group counts as complete.
const GAP: Duration = Duration::from_micros(100);
/// Length of a pause for each command that is expected, and the bounds of their sum.
const PAUSE_PER_PART: Duration = Duration::from_micros(8);
const PAUSE_MIN: Duration = Duration::from_micros(25);
const PAUSE_MAX: Duration = Duration::from_micros(250);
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
    /// If they wait for clients: the time for which these should not wake the front end. As with the
    /// interrupts of a network card, a wake-up for each command would cost more than the command.
    pub(super) pause: Option<Duration>,
}

#[derive(Debug, Default)]
pub(super) struct GroupCommit {
    interval_max: Duration,
    pub(super) waiting: Load,
    pub(super) in_flight: Load,
    last_sent: Option<Instant>,
    /// Number of answered parts that no new part has followed.
    expected: usize,
    /// Earliest and latest end of the wait for these. They are set when the replies have been written.
    expected_until: Option<(Instant, Instant)>,
    /// Whether a part has come in this turn.
    has_news: bool,
}

impl GroupCommit {
    pub(super) fn new(delay_target: Duration) -> Self {
        Self { interval_max: INTERVAL_MAX.min(delay_target / 4), ..Self::default() }
    }

    pub(super) fn queued(&mut self, load: Load) {
        self.waiting += load;
        self.has_news = true;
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
        let span = |each: Duration, parts: usize| (each * parts as u32).min(interval_max);
        let (expected_until, limit) = self
            .expected_until
            .get_or_insert_with(|| (now + span(TURNAROUND, expected), now + span(2 * TURNAROUND, expected)));
        if std::mem::take(&mut self.has_news) {
            *expected_until = (now + GAP).clamp(*expected_until, *limit);
        }
        let active = waiting.parts + in_flight.parts + expected;
        let is_enough =
            waiting.commands >= (in_flight.commands + expected).max(ENOUGH_COMMANDS) || waiting.bytes >= ENOUGH_BYTES;
        if waiting.parts == 0 || waiting.parts == active || active <= FEW_PARTS || is_enough {
            return None;
        }
        let hold = match in_flight.parts {
            0 => {
                Hold { until: *expected_until, pause: Some(span(PAUSE_PER_PART, expected).clamp(PAUSE_MIN, PAUSE_MAX)) }
            }
            _ => Hold { until: self.last_sent? + span(INTERVAL_PER_PART, active), pause: None },
        };
        (now < hold.until).then_some(hold)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Instant = Instant::ZERO;

    #[test]
    fn few_connections_never_wait() {
        for (in_flight, waits) in [(FEW_PARTS - 1, false), (FEW_PARTS, true)] {
            assert_eq!(arrive(&mut sent(in_flight), 1, START).is_some(), waits);
        }
        assert!(arrive(&mut sent(0), 50, START).is_none(), "an idle link has nothing to wait for");
    }

    #[test]
    fn parts_wait_for_the_entry_in_flight_until_they_are_enough_or_late() {
        let mut group = sent(10);
        let hold = arrive(&mut group, ENOUGH_COMMANDS - 1, START).unwrap();
        assert_eq!((hold.until, hold.pause), (START + 73 * INTERVAL_PER_PART, None));
        assert!(group.hold(hold.until).is_none());
        assert!(arrive(&mut group, 1, START).is_none());
        assert_eq!(arrive(&mut sent(5000), 1, START).unwrap().until, START + INTERVAL_MAX);

        let mut group = sent(10);
        group.queued(Load { bytes: ENOUGH_BYTES, ..parts(1) });
        assert!(group.hold(START).is_none());
    }

    #[test]
    fn two_small_groups_become_one() {
        let mut group = sent(30);
        assert!(arrive(&mut group, 20, START).is_some());
        group.answered(parts(30));
        assert_eq!(arrive(&mut group, 29, START).unwrap().pause, Some(PAUSE_MIN));
        assert!(arrive(&mut group, 1, START).is_none());
    }

    #[test]
    fn the_wait_for_clients_is_prolonged_only_while_they_send_and_only_to_a_limit() {
        let mut group = sent(50);
        group.answered(parts(50));
        let end = arrive(&mut group, 1, START).unwrap().until;
        assert_eq!(end, START + 49 * TURNAROUND);
        assert!(group.hold(end).is_none());
        assert_eq!(arrive(&mut group, 1, end).unwrap().until, end + GAP);
        assert!(arrive(&mut group, 1, START + 98 * TURNAROUND).is_none());
    }

    fn parts(parts: usize) -> Load {
        Load { parts, commands: parts, bytes: parts }
    }

    fn sent(count: usize) -> GroupCommit {
        let mut group = GroupCommit::new(Duration::from_secs(1));
        group.queued(parts(count));
        group.sent(parts(count), START);
        group
    }

    fn arrive(group: &mut GroupCommit, count: usize, now: Instant) -> Option<Hold> {
        group.queued(parts(count));
        group.hold(now)
    }
}
