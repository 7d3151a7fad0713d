//! Replicas check each other, because services have bugs too (protocol.md §7.13).
//!
//! The log decides after which entries the applier hashes its state, so all replicas do that at the
//! same indices. Each node sends its newest hash to the others, and judges only itself.
//!
//! A node whose hash differs from that of a quorum has *diverged*. No byte of its state leaves it
//! from then on: no answer, no message to a client, no snapshot. Its log is still right, so it
//! votes and acknowledges as before. The snapshot of another member ends this.

use std::sync::Arc;
use std::time::Duration;

use r2p2::Instant;

use crate::applier::Work;
use crate::applier::checkpoints::{Checkpoint, Checkpoints, Verdict};
use crate::config::NodeConfig;
use crate::id::{LogIndex, MemberId, Term};
use crate::membership::Membership;
use crate::message::{Message, StateHash};
use crate::node::output::Outbox;

/// Log time between two hashes. It is no setting, because it must be equal on all nodes.
const PERIOD: Duration = Duration::from_millis(250);

/// Time for which a node waits for further hashes before it reports that none has a quorum.
const DISPUTE_PATIENCE: Duration = Duration::from_secs(2);

/// Minimum time between two repairs. A replica that diverges again and again must not keep the
/// others busy with snapshots.
const REPAIR_PAUSE: Duration = Duration::from_secs(10);

/// The comparison of this replica with the others.
#[derive(Debug)]
pub(crate) struct Divergence {
    config: Arc<NodeConfig>,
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
    confirmed: LogIndex,
    /// The index at which a quorum had another hash, until the state is replaced.
    diverged_at: Option<LogIndex>,
    /// The time and the index from which on the hashes differ although none has a quorum.
    dispute: Option<(Instant, LogIndex)>,
    /// The index of a dispute that has lasted for [`DISPUTE_PATIENCE`].
    disputed_at: Option<LogIndex>,
    /// Snapshots below this index may contain a diverged state.
    trusted_from: LogIndex,
    /// Earliest start of the next repair.
    repair_at: Instant,
}

impl Divergence {
    /// The index at which a quorum had another hash than this replica, until its state is replaced.
    pub(crate) fn diverged_at(&self) -> Option<LogIndex> {
        self.diverged_at
    }

    /// The index from which on the replicas differ, if no quorum has agreed for a while.
    pub(crate) fn disputed_at(&self) -> Option<LogIndex> {
        self.disputed_at
    }

    /// The last index at which a quorum had the hash of this replica.
    pub(crate) fn confirmed(&self) -> LogIndex {
        self.confirmed
    }

    /// The lowest index of a snapshot that cannot contain a diverged state.
    pub(crate) fn trusted_from(&self) -> LogIndex {
        self.trusted_from
    }

    /// Creates the state of a replica that has no hashes yet.
    pub(super) fn new(config: &Arc<NodeConfig>) -> Self {
        Self {
            config: Arc::clone(config),
            checkpoints: Checkpoints::default(),
            period_end: Instant::ZERO,
            requested: 0,
            open_from: 0,
            round: (Instant::ZERO, 0),
            confirmed: 0,
            diverged_at: None,
            dispute: None,
            disputed_at: None,
            trusted_from: 0,
            repair_at: Instant::ZERO,
        }
    }

    /// Whether the next entry, with this log time, is the first of its period.
    pub(super) fn begins_period(&mut self, time: Instant) -> bool {
        let begins = time >= self.period_end;
        if begins {
            let period = PERIOD.as_nanos() as u64;
            self.period_end = Instant::from_nanos((time.as_nanos() / period + 1).saturating_mul(period));
        }
        begins
    }

    /// Asks the applier for a hash after the entries up to `dispatched`.
    pub(super) fn request_checkpoint(&mut self, dispatched: LogIndex, out: &mut Outbox) {
        self.requested = dispatched;
        out.apply(Work::Checkpoint);
    }

    /// Notes a hash of this replica. Returns false if a snapshot has replaced the state since.
    pub(super) fn add_own(&mut self, checkpoint: Checkpoint) -> bool {
        let is_open = checkpoint.index >= self.open_from;
        if is_open {
            self.checkpoints.add(self.config.me, checkpoint);
        }
        is_open
    }

    /// Notes the hash of another member. Returns false if it cannot be compared: other versions of
    /// the service may hash equal states differently.
    pub(super) fn add_other(&mut self, from: MemberId, StateHash { index, hash, program }: StateHash) -> bool {
        let is_comparable = index > 0 && (program == self.config.service.version() || mutated!(HashesOfAnyVersion));
        if is_comparable {
            self.checkpoints.add(from, Checkpoint { index, hash });
        }
        is_comparable
    }

    /// Sends the newest hash to the other `members` again, if a period has passed.
    pub(super) fn repeat_hash(
        &mut self,
        now: Instant,
        dispatched: LogIndex,
        members: &[MemberId],
        term: Term,
        out: &mut Outbox,
    ) {
        let (due, dispatched_then) = self.round;
        if now < due {
            return;
        }
        // An idle group has no entry that would begin the next period.
        if dispatched_then == dispatched && dispatched > self.requested {
            self.request_checkpoint(dispatched, out);
        }
        self.send_hash(now, dispatched, members, term, out);
        self.checkpoints.retain(|member| member == self.config.me || members.contains(&member));
    }

    /// Sends the newest hash to each member by unicast, which also works without multicast.
    pub(super) fn send_hash(
        &mut self,
        now: Instant,
        dispatched: LogIndex,
        members: &[MemberId],
        term: Term,
        out: &mut Outbox,
    ) {
        self.round = (now + PERIOD, dispatched);
        let Some(Checkpoint { index, hash }) = self.checkpoints.newest(self.config.me) else { return };
        let message = Message::StateHash(StateHash { index, hash, program: self.config.service.version() });
        for peer in members {
            out.send(peer.node(), term, &message);
        }
    }

    /// Compares the hashes, and stops all use of the state if it differs from that of a quorum.
    /// Snapshots are trusted again from the index `untouched` on.
    pub(super) fn judge(&mut self, now: Instant, membership: &Membership, untouched: LogIndex, out: &mut Outbox) {
        if self.diverged_at.is_some() || mutated!(HashesIgnored) {
            return;
        }
        let me = self.config.me;
        match self.checkpoints.judge(me, self.open_from, membership) {
            None => {}
            Some((index, Verdict::Confirmed)) => {
                (self.confirmed, self.open_from) = (index, index + 1);
                (self.dispute, self.disputed_at) = (None, None);
            }
            Some((index, Verdict::Diverged)) => self.quarantine(index, untouched, out),
            Some((index, Verdict::Disputed)) => {
                let (since, index) = *self.dispute.get_or_insert((now, index));
                if now.since(since) >= DISPUTE_PATIENCE && self.disputed_at.replace(index).is_none() {
                    tracing::error!(
                        node = %me.node(), index, equal_at = self.confirmed,
                        "the states of the replicas differ, and no majority agrees, so clients may get contradictory \
                         answers; start missing nodes, and test with `sim swarm` whether the service is deterministic"
                    );
                }
            }
        }
    }

    /// Stops all use of the state, which differs from that of a quorum at `index`.
    fn quarantine(&mut self, index: LogIndex, untouched: LogIndex, out: &mut Outbox) {
        tracing::error!(
            node = %self.config.me.node(), index, equal_at = self.confirmed,
            "the state of this replica differs from that of the majority; it answers no client until it has fetched a \
             fresh state. Test with `sim swarm` whether the service is deterministic, and check this machine's memory"
        );
        out.counters_mut().states_diverged += 1;
        (self.diverged_at, self.dispute, self.disputed_at) = (Some(index), None, None);
        self.trusted_from = untouched;
        out.withhold_work(!mutated!(DivergedAnswers));
    }

    /// Whether the pause after the last repair has ended.
    pub(super) fn may_repair(&self, now: Instant) -> bool {
        now >= self.repair_at && !mutated!(DivergedStays)
    }

    /// Notes that a repair installs a snapshot now.
    pub(super) fn begin_repair(&mut self, now: Instant) {
        self.repair_at = now + REPAIR_PAUSE;
    }

    /// Notes that a snapshot of this index replaces the state. Earlier hashes say nothing about it.
    pub(super) fn note_state_replaced(&mut self, index: LogIndex, out: &mut Outbox) {
        let me = self.config.me;
        self.checkpoints.retain(|member| member != me);
        self.open_from = self.open_from.max(self.requested + 1);
        (self.dispute, self.disputed_at) = (None, None);
        if self.diverged_at.take().is_some() {
            tracing::warn!(node = %me.node(), index, "this replica continues from the state of another member");
            out.counters_mut().states_repaired += 1;
            out.withhold_work(false);
        }
    }

    /// Uses a diverged state again, because an operator lets this node continue alone.
    pub(super) fn accept(&mut self, out: &mut Outbox) {
        let fresh = Self::new(&self.config);
        if let Some(index) = std::mem::replace(self, fresh).diverged_at {
            let node = self.config.me.node();
            tracing::warn!(%node, index, "continuing from a state that has differed from that of the majority");
            out.withhold_work(false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::fixture::*;

    /// Judges this replica, whose hash at entry 5 is 1. Members 2 and 3 have sent these hashes,
    /// which this version of the service has computed.
    fn judged(hashes: [u64; 2], program: u32) -> (Parts, Divergence) {
        let mut parts = Parts::new(|_| {});
        let mut divergence = Divergence::new(&parts.config);
        divergence.add_own(Checkpoint { index: 5, hash: 1 });
        for (from, hash) in (2..).zip(hashes) {
            divergence.add_other(member(from), StateHash { index: 5, hash, program });
        }
        divergence.judge(START, &group(), 6, &mut parts.out);
        (parts, divergence)
    }

    #[test]
    fn only_a_quorum_with_the_same_version_of_the_service_convicts_a_replica() {
        for (hashes, program, confirmed, diverged_at) in
            [([1, 2], 1, 5, None), ([2, 2], 1, 0, Some(5)), ([2, 2], 2, 0, None)]
        {
            let (_, divergence) = judged(hashes, program);
            assert_eq!((divergence.confirmed(), divergence.diverged_at()), (confirmed, diverged_at));
        }
    }

    #[test]
    fn a_diverged_applier_gets_no_work_until_a_snapshot_replaces_its_state() {
        let (mut parts, mut divergence) = judged([2, 2], 1);
        parts.out.apply(Work::Answer { request: request(1).0 });
        assert_eq!((parts.work().len(), divergence.trusted_from()), (0, 6));
        divergence.note_state_replaced(6, &mut parts.out);
        parts.out.apply(Work::Answer { request: request(1).0 });
        assert_eq!((parts.work().len(), divergence.diverged_at()), (1, None));
    }

    #[test]
    fn a_dispute_without_a_quorum_is_reported_after_a_while_and_convicts_no_replica() {
        let (mut parts, mut divergence) = judged([2, 3], 1);
        for (millis, disputed_at) in [(1999, None), (2000, Some(5))] {
            divergence.judge(at(millis), &group(), 6, &mut parts.out);
            assert_eq!((divergence.disputed_at(), divergence.diverged_at()), (disputed_at, None));
        }
    }
}
