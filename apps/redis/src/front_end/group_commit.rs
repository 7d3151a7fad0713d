//! Decides when to send waiting commands to the cluster, so that many can share a log entry.
//!
//! A log entry wakes three threads on every node, which costs as much as dozens of commands. A
//! request therefore combines *parts*, which each hold the commands of one connection. To collect
//! more parts, the front end waits until the requests in flight are answered, and then briefly for
//! the next commands of the clients that got those answers. It never waits if there are at most
//! [`FEW_PARTS`] connections.
//!
//! If the cluster replies faster than all writing clients can send their next commands, we split
//! those clients into two groups that take turns. One group prepares its commands while the cluster
//! executes the other's. With a distant cluster or a slow disk, splitting would halve throughput
//! instead. Reads stay together so that they can be spread over the nodes.

use std::time::Duration;

use hovercraft::Instant;

/// How long parts may wait for a request in flight, per active connection.
const INTERVAL_PER_PART: Duration = Duration::from_micros(80);
const INTERVAL_MAX: Duration = Duration::from_millis(10);
/// Expected time from a reply to the next command. We wait this long per answered connection,
/// because one client thread may serve many.
const TURNAROUND: Duration = Duration::from_micros(20);
/// We stop waiting for slow clients after this long without a command.
const ARRIVAL_GAP_MAX: Duration = Duration::from_micros(100);
const PAUSE_PER_PART: Duration = Duration::from_micros(5);
const PAUSE_MIN: Duration = Duration::from_micros(25);
const PAUSE_MAX: Duration = Duration::from_micros(250);
/// With this few active connections, parallel requests are faster than batching.
const FEW_PARTS: usize = 4;
/// A load that justifies its own log entry.
const ENOUGH_COMMANDS: usize = 64;
const ENOUGH_BYTES: usize = 64 << 10;
/// Share of the active connections in each of two groups. Below half, so that a group doesn't wait
/// for its slowest clients.
const GROUP_PERCENT: usize = 45;
const SAMPLE_PARTS: usize = 256;

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct Load {
    pub(super) parts: usize,
    pub(super) reads: usize,
    pub(super) commands: usize,
    pub(super) bytes: usize,
}

impl std::ops::AddAssign for Load {
    fn add_assign(&mut self, other: Self) {
        self.parts += other.parts;
        self.reads += other.reads;
        self.commands += other.commands;
        self.bytes += other.bytes;
    }
}

impl std::ops::SubAssign for Load {
    fn sub_assign(&mut self, other: Self) {
        self.parts -= other.parts;
        self.reads -= other.reads;
        self.commands -= other.commands;
        self.bytes -= other.bytes;
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Hold {
    pub(super) until: Instant,
    /// How long to sleep without waking for clients, because a wake-up per command would cost more
    /// than the command. `None` while we're waiting for the cluster.
    pub(super) pause: Option<Duration>,
}

#[derive(Debug, Default)]
struct Sample {
    parts: usize,
    turnaround: Duration,
    round_trip: Option<Duration>,
}

#[derive(Debug)]
struct Deadline {
    at: Instant,
    limit: Instant,
}

#[derive(Debug, Default)]
pub(super) struct GroupCommit {
    waiting: Load,
    in_flight: Load,
    last_sent: Option<Instant>,
    /// Connections that were just answered, and should send again soon.
    expected_parts: usize,
    /// `None` until the replies to the answered connections have been written.
    deadline: Option<Deadline>,
    has_queued: bool,
    last_input: Instant,
    sample: Sample,
    has_two_groups: bool,
}

impl GroupCommit {
    pub(super) fn on_queued(&mut self, load: Load) {
        self.waiting += load;
        self.has_queued = true;
        self.sample.parts += load.parts;
        self.expected_parts = self.expected_parts.saturating_sub(load.parts);
    }

    pub(super) fn on_withdrawn(&mut self, load: Load) {
        self.waiting -= load;
    }

    pub(super) fn waiting(&self) -> Load {
        self.waiting
    }

    pub(super) fn in_flight(&self) -> Load {
        self.in_flight
    }

    pub(super) fn on_sent(&mut self, load: Load, now: Instant) {
        self.waiting -= load;
        self.in_flight += load;
        self.last_sent = Some(now);
    }

    pub(super) fn on_answered(&mut self, load: Load, now: Instant) {
        self.in_flight -= load;
        self.last_input = now;

        if let Some(sent) = self.last_sent
            && self.in_flight.parts == 0
        {
            let elapsed = now.since(sent);
            let shortest = self.sample.round_trip.unwrap_or(elapsed);
            self.sample.round_trip = Some(shortest.min(elapsed));
        }

        self.expected_parts += load.parts;
        self.deadline = None;
    }

    /// Returns `None` to send the waiting parts now. Call this at the end of every loop iteration.
    pub(super) fn poll_hold(&mut self, now: Instant) -> Option<Hold> {
        let Self {
            waiting,
            in_flight,
            expected_parts: expected,
            ..
        } = *self;
        let expected_until = self.update_deadline(now);

        let active = waiting.parts + in_flight.parts + expected;
        if std::mem::take(&mut self.has_queued) {
            self.update_grouping(now, active);
        }

        let group_percent = if self.has_two_groups && waiting.reads == 0 {
            GROUP_PERCENT
        } else {
            100
        };
        let missing = (active * group_percent / 100).saturating_sub(waiting.parts);
        if waiting.parts == 0 || (missing == 0 && in_flight.parts == 0) {
            return None;
        }

        let is_worth_an_entry = waiting.commands
            >= (in_flight.commands + expected).max(ENOUGH_COMMANDS)
            || waiting.bytes >= ENOUGH_BYTES;
        let hold = if in_flight.parts == 0 {
            Hold {
                until: expected_until,
                pause: Some(wait_for(missing, PAUSE_PER_PART).clamp(PAUSE_MIN, PAUSE_MAX)),
            }
        } else {
            Hold {
                until: self.last_sent? + wait_for(active, INTERVAL_PER_PART),
                pause: None,
            }
        };
        if active <= FEW_PARTS || is_worth_an_entry || now >= hold.until {
            self.expected_parts = 0;
            return None;
        }
        Some(hold)
    }

    fn update_deadline(&mut self, now: Instant) -> Instant {
        let deadline = self.deadline.get_or_insert_with(|| Deadline {
            at: now + wait_for(self.expected_parts, TURNAROUND),
            limit: now + wait_for(self.expected_parts, 2 * TURNAROUND),
        });
        if self.has_queued {
            deadline.at = (now + ARRIVAL_GAP_MAX).clamp(deadline.at, deadline.limit);
        }
        deadline.at
    }

    /// Samples how fast clients send, and picks one group or two once the sample is complete.
    fn update_grouping(&mut self, now: Instant, active: usize) {
        self.sample.turnaround += now.since(self.last_input).min(INTERVAL_MAX);
        self.last_input = now;
        if self.sample.parts < SAMPLE_PARTS {
            return;
        }

        let sample = std::mem::take(&mut self.sample);
        let total_turnaround = sample.turnaround / sample.parts as u32 * active as u32;
        // Two groups need twice as many log entries, so they have to win by a margin.
        self.has_two_groups = active > FEW_PARTS
            && sample
                .round_trip
                .is_some_and(|round_trip| round_trip * 3 / 2 < total_turnaround);
    }
}

fn wait_for(parts: usize, per_part: Duration) -> Duration {
    (per_part * parts as u32).min(INTERVAL_MAX)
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
        assert!(
            arrive(&mut sent(0), 50, START).is_none(),
            "an idle link has nothing to wait for"
        );
    }

    #[test]
    fn parts_wait_for_the_entry_in_flight_until_they_are_enough_or_late() {
        let mut group = sent(10);
        let hold = arrive(&mut group, ENOUGH_COMMANDS - 1, START).unwrap();
        assert_eq!(
            (hold.until, hold.pause),
            (START + 73 * INTERVAL_PER_PART, None)
        );
        assert!(group.poll_hold(hold.until).is_none());
        assert!(arrive(&mut group, 1, START).is_none());
        assert_eq!(
            arrive(&mut sent(5000), 1, START).unwrap().until,
            START + INTERVAL_MAX
        );

        let mut group = sent(10);
        group.on_queued(Load {
            bytes: ENOUGH_BYTES,
            ..parts(1)
        });
        assert!(group.poll_hold(START).is_none());
    }

    #[test]
    fn two_small_groups_become_one() {
        let mut group = sent(30);
        assert!(arrive(&mut group, 20, START).is_some());
        group.on_answered(parts(30), START);
        assert_eq!(
            arrive(&mut group, 29, START).unwrap().pause,
            Some(PAUSE_MIN)
        );
        assert!(arrive(&mut group, 1, START).is_none());
    }

    #[test]
    fn the_wait_for_clients_is_prolonged_only_while_they_send_and_only_to_a_limit() {
        let end = START + 49 * TURNAROUND;
        let [mut silent, mut group] = [sent(50), sent(50)].map(|mut group| {
            group.on_answered(parts(50), START);
            assert_eq!(arrive(&mut group, 1, START).unwrap().until, end);
            group
        });
        assert!(silent.poll_hold(end).is_none());
        assert_eq!(
            arrive(&mut group, 1, end).unwrap().until,
            end + ARRIVAL_GAP_MAX
        );
        assert!(arrive(&mut group, 1, START + 98 * TURNAROUND).is_none());
    }

    #[test]
    fn writers_form_two_groups_only_while_the_cluster_is_faster_than_they_are() {
        let mut group = sent(0);
        let mut now = START;
        // One thread serves 50 connections at 15 µs each. Returns the size of the last request.
        let mut run = |round_trip_us: u64, reads| {
            let mut unserved = 50 - group.waiting.parts - group.in_flight.parts;
            let mut last = 0;
            for _ in 0..5000 {
                now += Duration::from_micros(15);
                if unserved > 0 {
                    unserved -= 1;
                    group.on_queued(Load { reads, ..parts(1) });
                }
                group.poll_hold(now);
                let is_due = group
                    .last_sent
                    .is_some_and(|sent| now >= sent + Duration::from_micros(round_trip_us));
                if is_due && group.in_flight.parts > 0 {
                    unserved += group.in_flight.parts;
                    group.on_answered(group.in_flight, now);
                }
                if group.poll_hold(now).is_none() && group.waiting.parts > 0 {
                    last = group.waiting.parts;
                    group.on_sent(group.waiting, now);
                }
            }
            last
        };
        assert_eq!(
            [
                run(1000, 0),
                run(200, 0),
                run(200, 1),
                run(200, 0),
                run(1000, 0)
            ],
            [50, 22, 50, 22, 50]
        );
    }

    fn parts(parts: usize) -> Load {
        Load {
            parts,
            reads: 0,
            commands: parts,
            bytes: parts,
        }
    }

    fn sent(count: usize) -> GroupCommit {
        let mut group = GroupCommit::default();
        group.on_queued(parts(count));
        group.on_sent(parts(count), START);
        group
    }

    fn arrive(group: &mut GroupCommit, count: usize, now: Instant) -> Option<Hold> {
        group.on_queued(parts(count));
        group.poll_hold(now)
    }
}
