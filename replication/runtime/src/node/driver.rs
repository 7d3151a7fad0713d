//! The loop of the network thread. It fulfils the driver's part of the contract in
//! [`hovercraft_core::node`].

use std::time::Duration;

use hovercraft_platform::thread::run_soon;
use r2p2::Instant;

use super::error::NodeError;
use super::group::Group;
use super::process::Process;
use super::running::Stopper;

/// Longest time that a stopping node waits for a quorum to confirm its latest state hash, which
/// also covers its last replies to clients.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_millis(100);

/// The event loop of the network thread. Each iteration reads the sockets, lets this node's replica
/// handle the input, and waits.
pub(super) struct Driver {
    /// The sockets and the journal of the node. This field is declared first so that it is dropped
    /// first: other members then learn of a stop before `group` frees its memory.
    process: Process,
    group: Group,
    stopper: Stopper,
    phase: Phase,
}

/// Progress of the node's shutdown. The `Instant` in a variant is the deadline of that phase.
#[derive(Clone, Copy)]
enum Phase {
    Running,
    /// Before it stops, the node waits for a quorum to confirm its latest state hash, which covers
    /// the replies to the writes that it has executed.
    Confirming(Instant),
    /// The node is transferring leadership, and waits until another node leads.
    Resigning(Instant),
}

impl Driver {
    pub(super) fn new(process: Process, group: Group, stopper: Stopper) -> Self {
        Self { process, group, stopper, phase: Phase::Running }
    }

    /// Runs until the node is asked to stop or fails.
    pub(super) fn run(mut self, realtime: bool) -> Result<(), NodeError> {
        // Other nodes wait for this thread's votes and acknowledgements.
        run_soon(realtime);
        let result = self.turns();
        if let Err(error) = &result {
            tracing::error!(node = %self.group.me().node(), %error, "the node stops because of an error");
        }
        result.and(self.process.finish()).and(self.group.finish())
    }

    fn turns(&mut self) -> Result<(), NodeError> {
        while !self.may_stop()? {
            let (process, group) = (&mut self.process, &mut self.group);
            // Poll process exits before reading the sockets, but deliver them after the packets.
            // This way, everything that a process sent is handled before its exit.
            let ended = process.ended_peers();
            let unread = process.receive(!ended.is_empty(), !group.is_leader())?;
            let began = process.received_at();
            group.deliver(began, process.client_datagrams(), process.peer_datagrams(), ended);
            let now = group.advance(began, process)?;

            let sleeps = !unread.from_clients && !unread.from_peers && group.may_sleep();
            let deadline = sleeps.then(|| match self.phase {
                Phase::Running => group.deadline(),
                Phase::Confirming(until) | Phase::Resigning(until) => group.deadline().min(until),
            });
            let waited = process.wait(deadline, group.can_bodies_wait(now));
            group.resume();
            waited?;
        }
        Ok(())
    }

    /// Advances a requested shutdown, and returns whether the node may stop now. The node first
    /// persists a hash of its latest results, against which it can check the log replay after a
    /// restart. It then transfers leadership if it is the leader. Each step has a deadline.
    fn may_stop(&mut self) -> Result<bool, NodeError> {
        if !self.stopper.is_requested() {
            return Ok(false);
        }
        let now = self.process.now();
        loop {
            self.phase = match self.phase {
                Phase::Running => Phase::Confirming(now + CONFIRMATION_TIMEOUT),
                Phase::Confirming(until) => {
                    if !self.group.store_last_hash(now, &mut self.process)? && now < until {
                        return Ok(false);
                    }
                    Phase::Resigning(self.group.resign(now, &mut self.process))
                }
                Phase::Resigning(until) => return Ok(!self.group.is_leader() || now >= until),
            };
        }
    }
}
