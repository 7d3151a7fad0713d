//! The loop of the network thread. It fulfils the driver's part of the contract in
//! [`hovercraft_core::node`].

use std::time::Duration;

use hovercraft_platform::thread::run_soon;
use r2p2::Instant;

use super::error::NodeError;
use super::group::Group;
use super::process::Process;
use super::running::Stopper;

/// Longest time that a stopping node waits for a quorum to confirm the hash of its last replies.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_millis(100);

/// Takes turns: reads the sockets of the process, lets the group react, and waits.
pub(super) struct Driver {
    /// Declared first, so that other members learn of a stop before the group frees its memory.
    process: Process,
    group: Group,
    stopper: Stopper,
    phase: Phase,
}

/// How far the node has come in stopping. Each wait ends at the given time at the latest.
#[derive(Clone, Copy)]
enum Phase {
    Running,
    /// The node waits for a quorum to confirm the hash of its last replies.
    Confirming(Instant),
    /// A leader waits for a successor.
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

    /// Whether the node was asked to stop, has stored its last hash and has transferred its
    /// leadership, or has waited long enough for that.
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
