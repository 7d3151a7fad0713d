//! A leader continues log time from the last heartbeat, using its own monotonic clock.
//!
//! Running ahead would end sessions and leases early, and running behind would extend them. See
//! docs/internals/protocol/sessions.md.

use std::time::Duration;

use hovercraft_core::log::entry::{Entry, EntryKind};
use hovercraft_core::message::{Envelope, Message};
use hovercraft_core::{LogIndex, Node, NodeConfig, Term};
use r2p2::Instant;

use super::rule::require;
use crate::checkers::violation::Result;

/// Checks the log time in a leader's entries and heartbeats.
#[derive(Debug)]
pub struct LeaderTime {
    /// Longest leaderless period that counts towards log time.
    leaderless_max: Duration,
    /// Log time as of the last heartbeat, or when this process stepped down.
    heard: Option<Reading>,
    elected: Option<Reading>,
}

/// In `term`, the log time was `time` when the local clock read `at`.
#[derive(Clone, Copy, Debug)]
struct Reading {
    term: Term,
    time: Instant,
    at: Instant,
}

impl LeaderTime {
    /// Creates a checker for a new process.
    pub fn new(config: &NodeConfig) -> Self {
        Self {
            leaderless_max: config.timing.leaderless_max,
            heard: None,
            elected: None,
        }
    }

    /// Records the log time in a heartbeat from the current leader.
    pub fn accepted(&mut self, now: Instant, node: &Node, envelope: &Envelope, message: &Message) {
        if let Message::Heartbeat(heartbeat) = message
            && node.consensus().other_leader() == Some(envelope.from)
        {
            self.heard = Some(Reading {
                term: envelope.term,
                time: heartbeat.time,
                at: now,
            });
        }
    }

    /// Computes the log time from which a newly elected leader must continue. `last_inherited` is
    /// the index of the last entry from earlier terms.
    pub fn leads(&mut self, now: Instant, node: &Node, last_inherited: LogIndex) {
        let log = node.consensus().log();
        let last_reading = self
            .heard
            .filter(|reading| Some(reading.term) >= log.term_at(last_inherited));
        let extrapolated = last_reading.map_or(Instant::ZERO, |reading| {
            reading.time + now.since(reading.at).min(self.leaderless_max)
        });

        self.elected = Some(Reading {
            term: node.consensus().term(),
            time: extrapolated.max(log.time_at(last_inherited)),
            at: now,
        });
    }

    /// Records that the process is no longer leader. A no-op if it wasn't.
    pub fn steps_down(&mut self, now: Instant) {
        if let Some(Reading { term, time, at }) = self.elected.take() {
            self.heard = Some(Reading {
                term,
                time: time + now.since(at),
                at: now,
            });
        }
    }

    /// Checks the log time in a proposed entry.
    pub fn proposes(&self, now: Instant, node: &Node, entry: &Entry) -> Result {
        let has_no_time = entry.kind == EntryKind::TermStart && entry.time == Instant::ZERO;
        if has_no_time {
            Ok(())
        } else {
            self.check_time(now, node, entry.time)
        }
    }

    /// Checks the log time in an outgoing heartbeat, ignoring other messages.
    pub fn sends(
        &self,
        now: Instant,
        node: &Node,
        envelope: &Envelope,
        message: &Message,
    ) -> Result {
        match message {
            Message::Heartbeat(heartbeat) if envelope.term == node.consensus().term() => {
                self.check_time(now, node, heartbeat.time)
            }
            _ => Ok(()),
        }
    }

    /// Checks that `time` is the log time at the election plus the time elapsed since.
    fn check_time(&self, now: Instant, node: &Node, time: Instant) -> Result {
        let expected = self
            .elected
            .map_or(time, |elected| elected.time + now.since(elected.at));
        let rule = "log time must continue from the last heartbeat, counting at most 1 s without \
        a leader (docs/internals/protocol/sessions.md)";
        require(time == expected, node, rule, || {
            format!("used {time:?}, expected {expected:?}")
        })
    }
}
