//! A leader continues log time from the last heartbeat, by its own monotonic clock
//! (docs/internals/protocol/sessions.md). A time that is too late ends sessions and leases early.
//! One that is too early extends them.

use std::time::Duration;

use hovercraft_core::log::entry::{Entry, EntryKind};
use hovercraft_core::message::{Envelope, Message};
use hovercraft_core::{LogIndex, Node, NodeConfig, Term};
use r2p2::Instant;

use super::rule::require;
use crate::checkers::violation::Result;

/// Checks the log time that one process writes into its entries and heartbeats as leader.
#[derive(Debug)]
pub struct LeaderTime {
    /// Maximum time without a leader that counts as log time.
    leaderless_max: Duration,
    /// The latest known log time: from the last heartbeat received, or from the moment when this
    /// process stepped down.
    heard: Option<Reading>,
    /// Log time at the election, while the process leads.
    elected: Option<Reading>,
}

/// A reading of the log time: in `term`, it was `time` when the process's own clock showed `at`.
#[derive(Clone, Copy, Debug)]
struct Reading {
    term: Term,
    time: Instant,
    at: Instant,
}

impl LeaderTime {
    /// Creates the checker for a process that has received no heartbeat yet.
    pub fn new(config: &NodeConfig) -> Self {
        Self {
            leaderless_max: config.timing.leaderless_max,
            heard: None,
            elected: None,
        }
    }

    /// Records a message of the present term that the node has accepted.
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

    /// Records that the process was elected leader. `before` is the index of its last entry from
    /// earlier terms.
    pub fn leads(&mut self, now: Instant, node: &Node, before: LogIndex) {
        let log = node.consensus().log();
        let heard = self
            .heard
            .filter(|heard| Some(heard.term) >= log.term_at(before));
        let continued = heard.map_or(Instant::ZERO, |heard| {
            heard.time + now.since(heard.at).min(self.leaderless_max)
        });
        self.elected = Some(Reading {
            term: node.consensus().term(),
            time: continued.max(log.time_at(before)),
            at: now,
        });
    }

    /// Records that the process is no longer the leader. Does nothing if it was not the leader.
    pub fn steps_down(&mut self, now: Instant) {
        if let Some(Reading { term, time, at }) = self.elected.take() {
            self.heard = Some(Reading {
                term,
                time: time + now.since(at),
                at: now,
            });
        }
    }

    /// Checks the log time in a new entry of the leader.
    ///
    /// # Errors
    /// The time is not the log time at the election plus the time that has passed since.
    pub fn proposes(&self, now: Instant, node: &Node, entry: &Entry) -> Result {
        let has_no_time = entry.kind == EntryKind::TermStart && entry.time == Instant::ZERO;
        if has_no_time {
            Ok(())
        } else {
            self.states(now, node, entry.time)
        }
    }

    /// Checks the log time in a heartbeat that the node sends. Ignores other messages.
    ///
    /// # Errors
    /// The time is not the log time at the election plus the time that has passed since.
    pub fn sends(
        &self,
        now: Instant,
        node: &Node,
        envelope: &Envelope,
        message: &Message,
    ) -> Result {
        match message {
            Message::Heartbeat(heartbeat) if envelope.term == node.consensus().term() => {
                self.states(now, node, heartbeat.time)
            }
            _ => Ok(()),
        }
    }

    fn states(&self, now: Instant, node: &Node, time: Instant) -> Result {
        let expected = self
            .elected
            .map_or(time, |elected| elected.time + now.since(elected.at));
        let rule = "log time continues from the last heartbeat, after at most 1 s without a \
                    leader (docs/internals/protocol/sessions.md)";
        require(time == expected, node, rule, || {
            format!("states {time:?} in place of {expected:?}")
        })
    }
}
