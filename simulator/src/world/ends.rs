//! Detection of process exits. When a process ends, its operating system closes its connections,
//! and the other nodes notice (protocol.md §7.3).
//!
//! A node usually learns of it soon, but sometimes late or never. A connection may also break while
//! both processes live.

use std::time::Duration;

use hovercraft_core::{LogIndex, MemberId};
use r2p2::Instant;
use rand::Rng;

use super::{EventKind, ScheduledEvent, World};
use crate::flight::Party;

/// Reliability of exit detection.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct ExitDetectionConfig {
    /// Share of nodes that learn late of an exit.
    pub late: f64,
    /// Share of nodes that never learn of an exit.
    pub never: f64,
}

/// Normal delay until a node learns of an exit, and the delay if it learns late; in microseconds.
const SOON: std::ops::Range<u64> = 50..400;
const LATE: std::ops::Range<u64> = 400..300_000;

/// Failovers: periods without answers after the exit of a leader.
#[derive(Debug, Default)]
pub(super) struct Failovers {
    /// Time at which a leader's process ended, and the highest commit index of any node at that
    /// time.
    since: Option<(Instant, LogIndex)>,
    ended: Vec<Duration>,
}

impl World {
    /// Returns the duration of every failover: the time from the exit of a leader until a client
    /// had the answer to an operation that was committed afterwards.
    pub fn failovers(&self) -> &[Duration] {
        &self.failovers.ended
    }

    /// Changes how reliably nodes notice the end of other processes from now on.
    pub fn set_exit_detection(&mut self, config: ExitDetectionConfig) {
        self.config.ends = config;
    }

    /// Breaks the connection between two running nodes. Node `to` then believes that the process of
    /// `about` has ended.
    pub fn break_connection(&mut self, to: u16, about: u16) {
        let Some((member, _)) = self.host(about).member else { return };
        if self.node(to).is_some() && self.node(about).is_some() {
            self.faults.breaks += 1;
            self.notify_exit(to, member, self.host(about).boot_id);
        }
    }

    /// Schedules the notifications of the other nodes after the process on this host has ended.
    pub(super) fn process_ended(&mut self, id: u16) {
        let Some((member, _)) = self.host(id).member else { return };
        let (boot_id, config) = (self.host(id).boot_id, self.config.ends);
        for to in (1..=self.config.hosts()).filter(|to| *to != id) {
            let (never, late) = (self.ends.random_bool(config.never), self.ends.random_bool(config.late));
            let after = Duration::from_micros(self.ends.random_range(if late { LATE } else { SOON }));
            let process = self.host(to).process;
            if !never {
                self.schedule(self.now + after, ScheduledEvent::ProcessExit { to, process, member, boot_id });
            }
        }
    }

    /// Notifies a node of an exit, if the node is reachable and still runs the process that had a
    /// connection.
    pub(super) fn deliver_exit_notice(&mut self, to: u16, process: u64, member: MemberId, boot_id: u64) {
        let is_cut = self.blocked.contains(&(Party::Node(member.node().0), Party::Node(to)));
        if self.host(to).process != process || is_cut {
            return;
        }
        if self.host(to).is_paused {
            self.host_mut(to).exits_while_paused.push((member, boot_id));
        } else {
            self.notify_exit(to, member, boot_id);
        }
    }

    /// Tells a node that the process of `member` with this boot id has ended.
    pub fn notify_exit(&mut self, to: u16, member: MemberId, boot_id: u64) {
        let now = self.local_now(Party::Node(to));
        if let Some(running) = &mut self.host_mut(to).running {
            running.node.handle_peer_gone(now, member, boot_id);
            self.record_event(EventKind::ToldOfEnd { to, about: member.node().0 });
            self.drive_node(to);
        }
    }

    /// Starts to measure a failover if the node that dies is the leader.
    pub(super) fn begin_failover(&mut self, id: u16) {
        if self.leader() == Some(id) && self.failovers.since.is_none() {
            let commits =
                self.running().into_iter().filter_map(|id| self.node(id)).map(|node| node.consensus().commit());
            self.failovers.since = commits.max().map(|commit| (self.now, commit));
        }
    }

    /// Ends the measurement of a failover when a client receives the answer to an operation
    /// committed since.
    pub(super) fn end_failover(&mut self, index: Option<LogIndex>) {
        if let Some((since, commit)) = self.failovers.since
            && index.is_some_and(|index| index > commit)
        {
            self.failovers.since = None;
            self.failovers.ended.push(self.now.since(since));
        }
    }
}
