//! Replicas check each other, because services have bugs too (protocol.md §7.13).
//!
//! The log decides after which entries the applier hashes its state, so all replicas do that at the
//! same indices. Each node sends its newest hash to the others, and judges only itself.
//!
//! A node whose hash differs from that of a quorum has *diverged*. No byte of its state leaves it
//! from then on: no answer, no message to a client, no snapshot. Its log is still right, so it
//! votes and acknowledges as before. The snapshot of another member ends this.

use std::time::Duration;

use r2p2::Instant;

use super::Node;
use crate::applier::Work;
use crate::checkpoints::{Checkpoint, Checkpoints, Verdict};
use crate::id::{LogIndex, MemberId};
use crate::message::{Message, StateHash};

/// Log time between two hashes. It is no setting, because it must be equal on all nodes.
const PERIOD: Duration = Duration::from_millis(250);

/// Time for which a node waits for further hashes before it reports that none has a quorum.
const DISPUTE_PATIENCE: Duration = Duration::from_secs(2);

/// Minimum time between two repairs. A replica that diverges again and again must not keep the
/// others busy with snapshots.
const REPAIR_PAUSE: Duration = Duration::from_secs(10);

/// The comparison of this replica with the others.
#[derive(Debug, Default)]
pub(super) struct Divergence {
    checkpoints: Checkpoints,
    /// Log time at which the next period begins.
    period_end: Instant,
    /// The last index at which the applier was asked for a hash.
    requested: LogIndex,
    /// The lowest index that is still to be judged.
    open_from: LogIndex,
    /// When to send the newest hash again, and the dispatched index when that was done last.
    round: (Instant, LogIndex),
    /// The last index at which a quorum had the hash of this replica.
    pub(super) confirmed: LogIndex,
    /// The index at which a quorum had another hash, until the state is replaced.
    pub(super) diverged_at: Option<LogIndex>,
    /// Since when hashes differ without a quorum, and from which index on.
    dispute: Option<(Instant, LogIndex)>,
    /// That index, once the dispute has lasted for [`DISPUTE_PATIENCE`].
    pub(super) disputed_at: Option<LogIndex>,
    /// Snapshots below this index may contain a diverged state.
    pub(super) trusted_from: LogIndex,
    /// Earliest start of the next repair.
    repair_at: Instant,
}

impl Divergence {
    /// Whether the next entry, with this log time, is the first of its period.
    pub(super) fn begins_period(&mut self, time: Instant) -> bool {
        let begins = time >= self.period_end;
        if begins {
            let period = PERIOD.as_nanos() as u64;
            self.period_end = Instant::from_nanos((time.as_nanos() / period + 1).saturating_mul(period));
        }
        begins
    }
}

impl Node {
    /// The index at which this replica differs from a majority, until it has a fresh state.
    pub fn diverged_at(&self) -> Option<LogIndex> {
        self.divergence.diverged_at
    }

    /// Handles a result of [`Applier::take_checkpoint`](crate::applier::Applier::take_checkpoint).
    pub fn handle_checkpoint(&mut self, now: Instant, checkpoint: Checkpoint) {
        if !self.is_stopped && checkpoint.index >= self.divergence.open_from {
            self.divergence.checkpoints.add(self.config.me, checkpoint);
            self.send_state_hash(now);
            self.judge_state(now);
            self.is_unsettled = true;
        }
    }

    /// Handles the hash of another member. Other versions of the service may hash equal states
    /// differently.
    pub(super) fn handle_state_hash(&mut self, now: Instant, from: MemberId, state: StateHash) {
        let StateHash { index, hash, program } = state;
        if index > 0 && (program == self.config.service_version || mutated!(HashesOfAnyVersion)) {
            self.divergence.checkpoints.add(from, Checkpoint { index, hash });
            self.judge_state(now);
        }
    }

    /// Asks the applier for a hash after the entries that it was given.
    pub(super) fn request_checkpoint(&mut self) {
        self.divergence.requested = self.execution.dispatched;
        self.outbox.apply(Work::Checkpoint);
    }

    /// Does what the comparison and a repair need at every tick.
    pub(super) fn compare_states(&mut self, now: Instant) {
        let (due, dispatched) = self.divergence.round;
        if now >= due {
            // An idle group has no entry that would begin the next period.
            if dispatched == self.execution.dispatched && dispatched > self.divergence.requested {
                self.request_checkpoint();
            }
            self.send_state_hash(now);
            let (me, peers) = (self.config.me, self.roster.peers());
            self.divergence.checkpoints.retain(|member| member == me || peers.contains(&member));
        }
        if self.diverged_at().is_some() {
            self.abdicate(now);
            self.repair_state(now);
        }
    }

    /// Notes that a snapshot of this index replaces the state. Earlier hashes say nothing about it.
    pub(super) fn note_state_replaced(&mut self, index: LogIndex) {
        let (me, divergence) = (self.config.me, &mut self.divergence);
        divergence.checkpoints.retain(|member| member != me);
        divergence.open_from = divergence.open_from.max(divergence.requested + 1);
        (divergence.dispute, divergence.disputed_at) = (None, None);
        if divergence.diverged_at.take().is_some() {
            tracing::warn!(node = %me.node(), index, "this replica continues from the state of another member");
            self.counters.states_repaired += 1;
            self.outbox.withhold_work(false);
        }
    }

    /// Uses the state again, because an operator lets this node continue alone.
    pub(super) fn accept_diverged_state(&mut self) {
        if let Some(index) = std::mem::take(&mut self.divergence).diverged_at {
            let node = self.config.me.node();
            tracing::warn!(%node, index, "continuing from a state that has differed from that of the majority");
            self.outbox.withhold_work(false);
        }
    }

    /// Sends the newest hash to each member by unicast, which also works without multicast.
    fn send_state_hash(&mut self, now: Instant) {
        self.divergence.round = (now + PERIOD, self.execution.dispatched);
        let Some(Checkpoint { index, hash }) = self.divergence.checkpoints.newest(self.config.me) else { return };
        let message = Message::StateHash(StateHash { index, hash, program: self.config.service_version });
        for peer in self.roster.peers().to_vec() {
            self.send(peer.node(), self.consensus.term(), &message);
        }
    }

    fn judge_state(&mut self, now: Instant) {
        if self.diverged_at().is_some() || mutated!(HashesIgnored) {
            return;
        }
        let (me, divergence) = (self.config.me, &mut self.divergence);
        match divergence.checkpoints.judge(me, divergence.open_from, self.consensus.membership()) {
            None => {}
            Some((index, Verdict::Confirmed)) => {
                (divergence.confirmed, divergence.open_from) = (index, index + 1);
                (divergence.dispute, divergence.disputed_at) = (None, None);
            }
            Some((index, Verdict::Diverged)) => self.quarantine(index),
            Some((index, Verdict::Disputed)) => {
                let (since, index) = *divergence.dispute.get_or_insert((now, index));
                if now.since(since) >= DISPUTE_PATIENCE && divergence.disputed_at.replace(index).is_none() {
                    tracing::error!(
                        node = %me.node(), index, equal_at = divergence.confirmed,
                        "the states of the replicas differ, and no majority agrees, so clients may get contradictory \
                         answers; start missing nodes, and test with `sim swarm` whether the service is deterministic"
                    );
                }
            }
        }
    }

    /// Stops all use of the state, which differs from that of a quorum at `index`.
    fn quarantine(&mut self, index: LogIndex) {
        tracing::error!(
            node = %self.config.me.node(), index, equal_at = self.divergence.confirmed,
            "the state of this replica differs from that of the majority; it answers no client until it has fetched a \
             fresh state. Test with `sim swarm` whether the service is deterministic, and check this machine's memory"
        );
        self.counters.states_diverged += 1;
        let divergence = &mut self.divergence;
        (divergence.diverged_at, divergence.dispute, divergence.disputed_at) = (Some(index), None, None);
        // A restart loads the newest snapshot, so the fresh one must be newer than all of this
        // node.
        let executed = self.execution.dispatched.max(self.execution.applied);
        divergence.trusted_from = executed.max(self.snapshots.newest_begun() + 1);
        self.outbox.withhold_work(!mutated!(DivergedAnswers));
    }

    /// Fetches a snapshot, and continues from it. The log stays, because its entries were
    /// acknowledged.
    fn repair_state(&mut self, now: Instant) {
        match self.snapshots().last() {
            Some(info) if info.index <= self.consensus.applicable() => {
                self.divergence.repair_at = now + REPAIR_PAUSE;
                self.execution.dispatched = info.index;
                // The snapshot also revives a service that has panicked.
                self.execution.revived = self.execution.halted.map(|at| self.skip_decision(at));
                self.install(info);
            }
            None if now >= self.divergence.repair_at && !mutated!(DivergedStays) => {
                self.fetch_snapshot(now, self.divergence.trusted_from);
            }
            Some(_) | None => {}
        }
    }
}
