//! A leader continues log time from the last heartbeat, using its own monotonic clock.
//!
//! Running ahead would end sessions and leases early, and running behind would extend them. See
//! docs/internals/protocol/sessions.md. Only the first entry after a restore or recovery may step
//! forward.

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
    last_reading: Option<Reading>,
    election_reading: Option<Reading>,
    /// Log time just before a step, which a heartbeat that was already queued may still carry.
    before_step: Option<Instant>,
}

/// In `term`, the log time was `log_time` when the local clock read `local_time`.
#[derive(Clone, Copy, Debug)]
struct Reading {
    term: Term,
    log_time: Instant,
    local_time: Instant,
}

impl LeaderTime {
    /// Creates a checker for a new process.
    pub fn new(config: &NodeConfig) -> Self {
        Self {
            leaderless_max: config.timing.leaderless_max,
            last_reading: None,
            election_reading: None,
            before_step: None,
        }
    }

    /// Records the log time in a heartbeat from the current leader.
    pub fn on_accepted(
        &mut self,
        now: Instant,
        node: &Node,
        envelope: &Envelope,
        message: &Message,
    ) {
        if let Message::Heartbeat(heartbeat) = message
            && node.consensus().other_leader() == Some(envelope.from)
        {
            self.last_reading = Some(Reading {
                term: envelope.term,
                log_time: heartbeat.time,
                local_time: now,
            });
        }
    }

    /// Computes the log time from which a new leader must continue. `last_inherited` is the last
    /// entry from earlier terms.
    pub fn on_elected(&mut self, now: Instant, node: &Node, last_inherited: LogIndex) {
        let log = node.consensus().log();
        let last_reading = self
            .last_reading
            .filter(|reading| Some(reading.term) >= log.term_at(last_inherited));
        let extrapolated = last_reading.map_or(Instant::ZERO, |reading| {
            reading.log_time + now.since(reading.local_time).min(self.leaderless_max)
        });

        self.election_reading = Some(Reading {
            term: node.consensus().term(),
            log_time: extrapolated.max(log.time_at(last_inherited)),
            local_time: now,
        });
    }

    /// Records that the process is no longer leader. A no-op if it wasn't.
    pub fn on_step_down(&mut self, now: Instant) {
        if let Some(Reading {
            term,
            log_time: time,
            local_time: at,
        }) = self.election_reading.take()
        {
            self.last_reading = Some(Reading {
                term,
                log_time: time + now.since(at),
                local_time: now,
            });
        }
    }

    /// Checks the log time in a proposed entry.
    pub fn check_proposal(
        &mut self,
        now: Instant,
        node: &Node,
        index: LogIndex,
        entry: &Entry,
    ) -> Result {
        let log = node.consensus().log();
        if entry.kind == EntryKind::Settings
            && log.settings_at(index).timeline.begins_at(index)
            && log.settings_at(index - 1).service_version() > 0
            && let Some(elected) = &mut self.election_reading
        {
            let before_step = elected.log_time + now.since(elected.local_time);
            elected.log_time += entry.time.since(before_step);
            self.before_step = Some(before_step);
        }

        // The first entry of a term has no timestamp.
        if entry.kind == EntryKind::TermStart {
            Ok(())
        } else {
            self.check_time(now, node, entry.time)
        }
    }

    /// Checks the log time in an outgoing heartbeat, ignoring other messages.
    pub fn check_sent(
        &self,
        now: Instant,
        node: &Node,
        envelope: &Envelope,
        message: &Message,
    ) -> Result {
        match message {
            Message::Heartbeat(heartbeat) if Some(heartbeat.time) == self.before_step => Ok(()),
            Message::Heartbeat(heartbeat) if envelope.term == node.consensus().term() => {
                self.check_time(now, node, heartbeat.time)
            }
            _ => Ok(()),
        }
    }

    fn check_time(&self, now: Instant, node: &Node, time: Instant) -> Result {
        let expected = self.election_reading.map_or(time, |elected| {
            elected.log_time + now.since(elected.local_time)
        });
        let rule = "log time must continue from the last heartbeat, counting at most 1 s without \
        a leader (docs/internals/protocol/sessions.md)";
        require(time == expected, node, rule, || {
            format!("used {time:?}, expected {expected:?}")
        })
    }
}
