//! Decides when a link (a session with the cluster) sends its waiting parts. A part is a batch of
//! commands from one connection.
//!
//! A log entry wakes three threads on every node, which costs as much as dozens of commands. So
//! parts wait for the requests in flight, and then briefly for the next commands of the clients
//! that were just answered. With up to [`FEW_PARTS`] connections, parts never wait. Many
//! connections form two groups that alternate.
//!
//! Writers also form two groups if the cluster replies faster than they all send their next
//! commands. The clients of one group then work while the cluster works for the other group. With a
//! distant cluster or a slow disk, this would halve the throughput. Reads stay together, so that
//! they can be spread over the nodes.

use std::time::Duration;

use hovercraft::Instant;

/// Time for which Redis commands may be held back for batching while a request to the cluster is in
/// flight. It is multiplied by the number of active connections.
const INTERVAL_PER_PART: Duration = Duration::from_micros(80);
/// Upper bound on the time for which commands are held back, however many connections are active.
const INTERVAL_MAX: Duration = Duration::from_millis(10);
/// Expected time for a Redis client to send its next command after a reply. The proxy waits for
/// these commands, to batch them into one request to the cluster. It waits this long per connection
/// that got a reply, because one client thread may serve many connections.
const TURNAROUND: Duration = Duration::from_micros(20);
/// Time without a new command after which the front end stops waiting for slow clients, and sends
/// the commands that it has.
const GAP: Duration = Duration::from_micros(100);
/// Time that the front end sleeps per command that it still expects from clients. `PAUSE_MIN` and
/// `PAUSE_MAX` bound the total.
const PAUSE_PER_PART: Duration = Duration::from_micros(5);
const PAUSE_MIN: Duration = Duration::from_micros(25);
const PAUSE_MAX: Duration = Duration::from_micros(250);
/// With at most this many active connections, commands are sent to the cluster without delay. For
/// so few connections, sending requests in parallel is faster than batching them into one log
/// entry.
const FEW_PARTS: usize = 4;
/// Minimum number of queued commands that get their own log entry without waiting for more. They
/// must also be at least as many as the commands in flight and the expected ones together.
const ENOUGH_COMMANDS: usize = 64;
/// Bytes of waiting commands that justify a separate log entry, without waiting for more.
const ENOUGH_BYTES: usize = 64 << 10;
/// Percentage of the active connections whose commands are sent to the cluster together, when
/// connections take turns in two groups. It is less than half, so that a group does not wait for
/// its slowest clients.
const GROUP_PERCENT: usize = 45;
/// Number of command batches that are sampled to compare the speed of the Redis clients with that
/// of the cluster. Each batch comes from one connection. The comparison decides whether all
/// connections send their commands to the cluster together, or take turns in two groups.
const SAMPLE_PARTS: usize = 256;

/// The size of a set of parts (batches of commands from one connection each), counted in parts,
/// commands and bytes.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct Load {
    pub(super) parts: usize,
    /// Number of parts (batches of commands) that contain only reads.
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

/// A decision to delay sending the clients' waiting commands to the cluster, so that more commands
/// can share a request. The delay ends at `until` at the latest.
#[derive(Clone, Copy, Debug)]
pub(super) struct Hold {
    pub(super) until: Instant,
    /// Time for which the event loop sleeps without being woken by clients' commands. `None` if the
    /// loop waits for the cluster rather than for clients. The pause works like interrupt
    /// coalescing: a wake-up for each command would cost more than the command.
    pub(super) pause: Option<Duration>,
}

/// Timing measurements that decide how the Redis connections' commands are batched for the cluster:
/// all connections together, or in two groups that take turns.
#[derive(Debug, Default)]
struct Sample {
    parts: usize,
    /// Total time that the Redis clients took to send their next commands, summed over the `parts`
    /// (batches of one connection's commands) in this sample.
    turnaround: Duration,
    /// The shortest time that the cluster has needed for a reply.
    round_trip: Option<Duration>,
}

#[derive(Debug, Default)]
pub(super) struct GroupCommit {
    waiting: Load,
    in_flight: Load,
    last_sent: Option<Instant>,
    /// Number of connections that got their replies and are expected to send their next commands
    /// soon.
    expected: usize,
    /// Deadline for the next commands of the `expected` connections, which have just been answered,
    /// and the latest time to which that deadline may be extended. `None` until their replies have
    /// been written.
    expected_until: Option<(Instant, Instant)>,
    /// Whether a part (batch of commands) was queued in this iteration of the event loop.
    has_news: bool,
    /// When the last commands of a client, or the last reply of the cluster, arrived.
    last_input: Instant,
    sample: Sample,
    has_two_groups: bool,
}

impl GroupCommit {
    pub(super) fn queued(&mut self, load: Load) {
        self.waiting += load;
        self.has_news = true;
        self.sample.parts += load.parts;
        self.expected = self.expected.saturating_sub(load.parts);
    }

    /// Notes that a part (batch of commands) of size `load` has left the queue without being sent.
    pub(super) fn withdrawn(&mut self, load: Load) {
        self.waiting -= load;
    }

    pub(super) fn waiting(&self) -> Load {
        self.waiting
    }

    pub(super) fn in_flight(&self) -> Load {
        self.in_flight
    }

    pub(super) fn sent(&mut self, load: Load, now: Instant) {
        self.waiting -= load;
        self.in_flight += load;
        self.last_sent = Some(now);
    }

    pub(super) fn answered(&mut self, load: Load, now: Instant) {
        self.in_flight -= load;
        self.last_input = now;
        if let Some(took) = self
            .last_sent
            .filter(|_| self.in_flight.parts == 0)
            .map(|sent| now.since(sent))
        {
            self.sample.round_trip = Some(
                self.sample
                    .round_trip
                    .map_or(took, |shortest| shortest.min(took)),
            );
        }
        (self.expected, self.expected_until) = (self.expected + load.parts, None);
    }

    /// Decides whether to keep holding the waiting commands back; `None` means that they may be
    /// sent now. Call this at the end of every iteration of the event loop.
    pub(super) fn hold(&mut self, now: Instant) -> Option<Hold> {
        let Self {
            waiting,
            in_flight,
            expected,
            ..
        } = *self;
        let span = |each: Duration, parts: usize| (each * parts as u32).min(INTERVAL_MAX);
        let (expected_until, limit) = self.expected_until.get_or_insert_with(|| {
            (
                now + span(TURNAROUND, expected),
                now + span(2 * TURNAROUND, expected),
            )
        });
        if self.has_news {
            *expected_until = (now + GAP).clamp(*expected_until, *limit);
        }
        let expected_until = *expected_until;
        let active = waiting.parts + in_flight.parts + expected;
        if std::mem::take(&mut self.has_news) {
            self.measure(now, active);
        }
        let percent = if self.has_two_groups && waiting.reads == 0 {
            GROUP_PERCENT
        } else {
            100
        };
        let missing = (active * percent / 100).saturating_sub(waiting.parts);
        if waiting.parts == 0 || (missing == 0 && in_flight.parts == 0) {
            return None;
        }
        let is_enough = waiting.commands >= (in_flight.commands + expected).max(ENOUGH_COMMANDS)
            || waiting.bytes >= ENOUGH_BYTES;
        let hold = match in_flight.parts {
            0 => Hold {
                until: expected_until,
                pause: Some(span(PAUSE_PER_PART, missing).clamp(PAUSE_MIN, PAUSE_MAX)),
            },
            _ => Hold {
                until: self.last_sent? + span(INTERVAL_PER_PART, active),
                pause: None,
            },
        };
        if active <= FEW_PARTS || is_enough || now >= hold.until {
            self.expected = 0;
            return None;
        }
        Some(hold)
    }

    /// Records how long clients took to send new commands after their replies. Once there are
    /// enough measurements, decides whether the commands of all connections go to the cluster
    /// together, or in two alternating groups.
    fn measure(&mut self, now: Instant, active: usize) {
        self.sample.turnaround += now
            .since(std::mem::replace(&mut self.last_input, now))
            .min(INTERVAL_MAX);
        if self.sample.parts >= SAMPLE_PARTS {
            let Sample {
                parts,
                turnaround,
                round_trip,
            } = std::mem::take(&mut self.sample);
            let of_all = turnaround / parts as u32 * active as u32;
            // The margin pays for twice as many entries.
            self.has_two_groups = active > FEW_PARTS
                && round_trip.is_some_and(|round_trip| round_trip * 3 / 2 < of_all);
        }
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
        assert!(group.hold(hold.until).is_none());
        assert!(arrive(&mut group, 1, START).is_none());
        assert_eq!(
            arrive(&mut sent(5000), 1, START).unwrap().until,
            START + INTERVAL_MAX
        );

        let mut group = sent(10);
        group.queued(Load {
            bytes: ENOUGH_BYTES,
            ..parts(1)
        });
        assert!(group.hold(START).is_none());
    }

    #[test]
    fn two_small_groups_become_one() {
        let mut group = sent(30);
        assert!(arrive(&mut group, 20, START).is_some());
        group.answered(parts(30), START);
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
            group.answered(parts(50), START);
            assert_eq!(arrive(&mut group, 1, START).unwrap().until, end);
            group
        });
        assert!(silent.hold(end).is_none());
        assert_eq!(arrive(&mut group, 1, end).unwrap().until, end + GAP);
        assert!(arrive(&mut group, 1, START + 98 * TURNAROUND).is_none());
    }

    #[test]
    fn writers_form_two_groups_only_while_the_cluster_is_faster_than_they_are() {
        let mut group = sent(0);
        let mut now = START;
        // One thread serves 50 connections, and needs 15 µs for each. Returns the parts of the last
        // request.
        let mut run = |round_trip_us: u64, reads| {
            let mut unserved = 50 - group.waiting.parts - group.in_flight.parts;
            let mut last = 0;
            for _ in 0..5000 {
                now += Duration::from_micros(15);
                if unserved > 0 {
                    unserved -= 1;
                    group.queued(Load { reads, ..parts(1) });
                }
                group.hold(now);
                let is_due = group
                    .last_sent
                    .is_some_and(|sent| now >= sent + Duration::from_micros(round_trip_us));
                if is_due && group.in_flight.parts > 0 {
                    unserved += group.in_flight.parts;
                    group.answered(group.in_flight, now);
                }
                if group.hold(now).is_none() && group.waiting.parts > 0 {
                    last = group.waiting.parts;
                    group.sent(group.waiting, now);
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
        group.queued(parts(count));
        group.sent(parts(count), START);
        group
    }

    fn arrive(group: &mut GroupCommit, count: usize, now: Instant) -> Option<Hold> {
        group.queued(parts(count));
        group.hold(now)
    }
}
