//! Events of a run, which help to find the cause of a failure.

use hovercraft_core::Node;

use super::World;
use crate::event::{Event, EventKind};

/// Numbers of injected faults.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Faults {
    /// Datagrams lost at random.
    pub lost: u64,
    /// Datagrams lost because of a rule or a partition.
    pub cut: u64,
    /// Datagrams that the network duplicated.
    pub duplicated: u64,
    /// Datagrams with a flipped bit.
    pub corrupted: u64,
    /// Datagrams dropped at a full queue or socket.
    pub overflowed: u64,
    /// Clocks that jumped ahead.
    pub clock_jumps: u64,
    /// Clocks that were set back, and therefore stood still.
    pub clock_stalls: u64,
    /// Nodes killed.
    pub kills: u64,
    /// Processes paused.
    pub pauses: u64,
    /// Nodes restarted from their disks.
    pub restarts: u64,
    /// Aggregators killed.
    pub aggregator_kills: u64,
    /// Gateways or routers killed.
    pub gateway_kills: u64,
    /// Nodes admitted to the group and started.
    pub admissions: u64,
    /// Connections that broke while both processes lived.
    pub breaks: u64,
    /// Disks that became full or broke.
    pub disks: u64,
    /// Nodes whose data was replaced by a copy.
    pub rollbacks: u64,
    /// Datagrams of another cluster.
    pub of_neighbour: u64,
    /// Hosts that got another address.
    pub moves: u64,
}

/// Maximum number of recent events that are kept.
const RECENT_MAX: usize = 64;

impl World {
    pub(super) fn record_event(&mut self, what: EventKind) {
        self.record_event_with(what, String::new);
    }

    /// Records an event together with details for the recording.
    pub(super) fn record_event_with(&mut self, what: EventKind, detail: impl FnOnce() -> String) {
        // Later events cannot have caused the violation.
        if self.violation.is_some() {
            return;
        }
        let event = Event { at: self.now, what };
        if let Some(recording) = &mut self.recording {
            recording.happened(event, detail);
        }
        if let EventKind::Blocked { .. } = what
            && let Some(Event { at, what: EventKind::Blocked { more, .. } }) = self.recent.back_mut()
            && *at == self.now
        {
            *more += 1;
            return;
        }
        if self.recent.len() == RECENT_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back(event);
    }

    /// Records an event if the role or term of a node has changed.
    pub(super) fn record_role_change(&mut self, id: u16) {
        let host = self.host_mut(id);
        let Some(running) = &host.running else { return };
        let consensus = running.node.consensus();
        let (role, term) = (consensus.role(), consensus.term());
        if host.role != Some((role, term)) {
            host.role = Some((role, term));
            let (commit, applied) = (consensus.commit(), running.node.applied());
            self.record_event(EventKind::Role { id, role, term, commit, applied });
        }
    }
}

/// Describes the progress of a node in a few words.
pub(super) fn progress(node: &Node) -> String {
    let consensus = node.consensus();
    let (term, log) = (consensus.term(), consensus.log());
    let (first, last, commit) = (log.first(), log.last(), consensus.commit());
    format!("term {term}, log {first} to {last}, commit {commit}, applied {}", node.applied())
}
