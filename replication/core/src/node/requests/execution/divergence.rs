//! Replicas check each other, because services have bugs too
//! (docs/internals/protocol/divergence.md#replicas-that-differ).
//!
//! The log decides after which entries the applier hashes its state, so all replicas do that at the
//! same indices. Each node sends its newest hash to the others, and judges only itself.
//!
//! A node whose hash differs from that of a quorum has *diverged*. No byte of its state leaves it
//! from then on: no reply, no message to a client, no snapshot. Its log is still right, so it votes
//! and acknowledges as before. The snapshot of another member ends this.
//!
//! If the quorum runs another program, the diverged replica may have the last right state. Its
//! repair is then *held* until an operator decides, or until a quorum runs its program.
//!
//! If no hash has a quorum, only an operator can decide. A replica then *defers* to its leader: it
//! counts as diverged if the leader has another hash.

use std::sync::Arc;
use std::time::Duration;

use r2p2::Instant;

use crate::applier::Work;
use crate::applier::digests::{StateDigests, Verdict};
use crate::config::{NodeConfig, Program};
use crate::id::{LogIndex, MemberId, Term};
use crate::message::{Message, StateHash};
use crate::node::context::Context;
use crate::node::output::status::Difference;
use crate::node::output::{ChangedReplies, Outbox, StopReason};
use crate::storage::hashes::Outcome;

/// Interval at which replicas hash their state to compare it, measured by the timestamps of log
/// entries. It is not configurable, because it must be equal on all nodes.
const PERIOD: Duration = Duration::from_millis(250);

/// Time for which a node waits for further state hashes before it reports that no quorum of
/// replicas agrees.
const DISPUTE_TIMEOUT: Duration = Duration::from_secs(2);

/// Minimum time between two repairs, each of which replaces this replica's diverged state with
/// another member's snapshot. A replica that diverges again and again must not keep the others busy
/// with snapshots.
const REPAIR_PAUSE: Duration = Duration::from_secs(10);

/// Compares this replica's state hashes with those of the other replicas, and tracks whether its
/// state has diverged.
#[derive(Debug)]
pub(crate) struct Divergence {
    config: Arc<NodeConfig>,
    digests: StateDigests,
    /// End of the current hashing period. The first log entry with at least this timestamp triggers
    /// a hash of the replicated state, which replicas compare.
    period_end: Instant,
    /// The last index at which the applier was asked for a hash of the replicated state.
    requested: LogIndex,
    /// The lowest index whose state hashes are still to be compared.
    open_from: LogIndex,
    /// State of the periodic retransmission of this replica's newest state hash. The first value is
    /// the time of the next retransmission. The second is the last log index that had been handed
    /// over for execution at the previous one.
    round: (Instant, LogIndex),
    /// The last index at which a quorum had the same state hash as this replica.
    confirmed: LogIndex,
    /// The newest hash that a quorum has confirmed since this process started.
    confirmed_hash: Option<StateHash>,
    /// The index at which a quorum had a different state hash than this replica. Cleared when the
    /// state is replaced.
    diverged_at: Option<LogIndex>,
    /// Whether this replica keeps its state although it differs from that of a quorum, instead of
    /// repairing it. That quorum runs a different program, so this replica's state may be the
    /// correct one.
    is_repair_held: bool,
    /// When, and at which index, the replicas' state hashes began to differ with no quorum for any
    /// of them.
    dispute: Option<(Instant, LogIndex)>,
    /// The index at which the replicas' state hashes differ, once no quorum has agreed for
    /// [`DISPUTE_TIMEOUT`].
    disputed_at: Option<LogIndex>,
    /// Whether this replica accepts the leader's state as correct, while the replicas' state hashes
    /// differ and none has a quorum. Cleared when a quorum agrees on a hash again.
    defers: bool,
    /// The index of the first confirmed hash after the last dispute or accepted state, or 0.
    settled_at: LogIndex,
    /// The last detected difference between this replica's state and that of other replicas. It is
    /// kept after the state is repaired.
    difference: Option<Difference>,
    /// The index of the snapshot that the applier installed last.
    installed: LogIndex,
    /// Set if replaying the log after a restart has produced other hashes than the stored ones.
    /// Holds that difference, and the time at which the node stops unless it can fetch another
    /// member's state.
    changed: Option<(ChangedReplies, Instant)>,
    /// Snapshots below this index may contain a diverged state.
    trusted_from: LogIndex,
    /// Earliest time at which this replica may next start to replace its diverged state with a
    /// snapshot.
    repair_at: Instant,
}

impl Divergence {
    /// The index at which a quorum had a different state hash than this replica. `None` again once
    /// the state is replaced.
    pub(crate) fn diverged_at(&self) -> Option<LogIndex> {
        self.diverged_at
    }

    /// Whether the diverged state must be kept and not replaced by a snapshot, because it may be
    /// the right one.
    pub(crate) fn is_repair_held(&self) -> bool {
        self.is_repair_held
    }

    /// Whether a quorum has confirmed a hash of this replica's state since this process started.
    pub(crate) fn is_compared(&self) -> bool {
        self.confirmed_hash.is_some()
    }

    /// The newest hash that a quorum has confirmed since this process started.
    pub(crate) fn confirmed_hash(&self) -> Option<StateHash> {
        self.confirmed_hash
    }

    /// The index from which the replicas' states differ, if no quorum has agreed on a state hash
    /// for a while.
    pub(crate) fn disputed_at(&self) -> Option<LogIndex> {
        self.disputed_at
    }

    /// The last index at which a quorum had the same state hash as this replica.
    pub(crate) fn confirmed(&self) -> LogIndex {
        self.confirmed
    }

    /// The last difference between this replica and others since the process started, even if it
    /// was repaired.
    pub(crate) fn difference(&self) -> Option<&Difference> {
        self.difference.as_ref()
    }

    /// Whether the leader's state is taken as correct because the replicas have diverged and no
    /// quorum agrees on a state hash. In that case, this replica may be repaired only from the
    /// leader's state.
    pub(crate) fn defers(&self) -> bool {
        self.defers
    }

    /// The index at which the replicas last agreed again after a dispute or an accepted state,
    /// or 0. A replay from an earlier state may not reproduce the one that they chose.
    pub(crate) fn settled_at(&self) -> LogIndex {
        self.settled_at
    }

    /// The lowest index of a snapshot that cannot contain a diverged state.
    pub(crate) fn trusted_from(&self) -> LogIndex {
        self.trusted_from
    }

    /// Creates the detector of divergence between this replica's state and that of the others. It
    /// has no state hashes to compare yet.
    pub(super) fn new(config: &Arc<NodeConfig>) -> Self {
        Self {
            config: Arc::clone(config),
            digests: StateDigests::default(),
            period_end: Instant::ZERO,
            requested: 0,
            open_from: 0,
            round: (Instant::ZERO, 0),
            confirmed: 0,
            confirmed_hash: None,
            diverged_at: None,
            is_repair_held: false,
            dispute: None,
            disputed_at: None,
            defers: false,
            settled_at: 0,
            difference: None,
            installed: 0,
            changed: None,
            trusted_from: 0,
            repair_at: Instant::ZERO,
        }
    }

    /// Returns whether the next log entry, with the timestamp `time`, is the first of a new period,
    /// and if so starts that period. Replicas hash their state once per period, to compare it.
    pub(super) fn begins_period(&mut self, time: Instant) -> bool {
        let begins = time >= self.period_end;
        if begins {
            let period = PERIOD.as_nanos() as u64;
            self.period_end =
                Instant::from_nanos((time.as_nanos() / period + 1).saturating_mul(period));
        }
        begins
    }

    /// Asks the applier to hash the replicated state once it has executed the entries up to index
    /// `dispatched`.
    pub(super) fn request_digest(&mut self, dispatched: LogIndex, out: &mut Outbox) {
        self.requested = dispatched;
        out.apply(Work::Digest);
    }

    /// Ensures that this replica hashes its state at or after the log entry `index`. `dispatched`
    /// is the last entry handed over for execution. If `dispatched` has reached `index` and no such
    /// hash was requested yet, requests a hash at `dispatched`.
    pub(super) fn request_digest_from(
        &mut self,
        index: LogIndex,
        dispatched: LogIndex,
        out: &mut Outbox,
    ) {
        if self.requested < index && index <= dispatched {
            self.request_digest(dispatched, out);
        }
    }

    /// Records a hash of this replica's state, for comparison with the other replicas. Ignores it
    /// and returns false if a snapshot has replaced the state since it was computed.
    pub(super) fn add_own(&mut self, hash: StateHash) -> bool {
        let is_open = !guard!("own-hash-outdated", hash.index < self.open_from);
        if is_open {
            self.digests.add(self.config.me, hash);
        }
        is_open
    }

    /// Records the state hash of the member `from`. Returns false, and ignores it, if its index is
    /// 0: the member has no hash yet.
    pub(super) fn add_other(&mut self, from: MemberId, hash: StateHash) -> bool {
        let counts = hash.index > 0;
        if counts {
            self.digests.add(from, hash);
        }
        counts
    }

    /// Sends this replica's newest state hash to the other `members` again, if the periodic
    /// retransmission is due. Also requests a hash at `dispatched`, the last entry handed over for
    /// execution, if the group is idle or a member has a hash there.
    pub(super) fn retransmit_hash(
        &mut self,
        now: Instant,
        dispatched: LogIndex,
        members: &[MemberId],
        term: Term,
        out: &mut Outbox,
    ) {
        // The applier of a diverged replica gets no work, so it would never deliver the hash.
        let is_unhashed = |of: &Self| dispatched > of.requested && of.diverged_at.is_none();
        // A member that stops waits for this hash.
        let is_awaited = |member: &MemberId| {
            self.digests
                .newest(*member)
                .is_some_and(|of| of.index == dispatched)
        };
        if is_unhashed(self) && members.iter().any(is_awaited) {
            self.request_digest(dispatched, out);
        }
        let (due, dispatched_then) = self.round;
        if now < due {
            return;
        }
        // An idle group has no entry that would begin the next period.
        if dispatched_then == dispatched && is_unhashed(self) {
            self.request_digest(dispatched, out);
        }
        self.send_hash(now, dispatched, members, term, out);
        self.digests
            .retain(|member| member == self.config.me || members.contains(&member));
    }

    /// Sends this replica's newest state hash to each of `members`, so that they can detect
    /// diverged replicas. It uses unicast, so this also works without multicast.
    pub(super) fn send_hash(
        &mut self,
        now: Instant,
        dispatched: LogIndex,
        members: &[MemberId],
        term: Term,
        out: &mut Outbox,
    ) {
        self.round = (now + PERIOD, dispatched);
        let Some(message) = self.digests.newest(self.config.me).map(Message::StateHash) else {
            return;
        };
        for peer in members {
            out.send(peer.node(), term, &message);
        }
    }

    /// Compares the replicas' state hashes. If this replica's hash differs from that of a quorum,
    /// the replica stops using its state. Only a snapshot at or after the index `untouched` may
    /// then replace that state.
    ///
    /// Returns this replica's hash and the outcome of the comparison, if the caller should persist
    /// them. After the next restart, the node checks its replay of the log against that hash.
    pub(super) fn judge(
        &mut self,
        untouched: LogIndex,
        cx: &mut Context<'_>,
    ) -> Option<(StateHash, Outcome)> {
        let me = self.config.me;
        let members = cx.raft.membership();
        if self.is_repair_held {
            let has_my_program = |of| {
                self.digests
                    .newest(of)
                    .is_some_and(|of| of.program == self.config.program())
            };
            self.is_repair_held =
                !members.is_quorum(|member| member != me && has_my_program(member));
        }
        if self.diverged_at.is_some() || mutated!(HashesIgnored) {
            return None;
        }
        let node = me.node();
        match self.digests.judge(me, self.open_from, members)? {
            (index, Verdict::Confirmed(hash)) => {
                if self.disputed_at.is_some() || self.defers {
                    self.settled_at = index;
                }
                self.confirmed = index;
                self.confirmed_hash = Some(hash);
                self.open_from = index + 1;
                (self.dispute, self.disputed_at, self.defers) = (None, None, false);
                return Some((hash, Outcome::Confirmed));
            }
            (index, Verdict::Diverged) => {
                guard!("state-differs-from-majority");
                let other = self.digests.other_program(me, index, members);
                let difference = self.explain(other);
                self.is_repair_held = other.is_some() && !self.defers;
                let until = if self.is_repair_held {
                    "and keeps its state, which may be the right one"
                } else {
                    "until it has fetched a fresh state"
                };
                tracing::error!(
                    %node, index, equal_at = self.confirmed,
                    "the state of this replica differs from that of the majority; it answers no \
                     client {until}. {difference}"
                );
                self.difference = Some(difference);
                self.quarantine(index, untouched, cx.out);
                return self
                    .digests
                    .at(me, index)
                    .filter(|_| self.is_repair_held)
                    .map(|own| (*own, Outcome::Held));
            }
            (newest, Verdict::Disputed) => {
                let (since, index) = *self.dispute.get_or_insert((cx.now, newest));
                if cx.now.since(since) < DISPUTE_TIMEOUT {
                    return None;
                }
                if self.disputed_at.replace(index).is_none() {
                    let difference = self.explain(self.digests.other_program(me, newest, members));
                    tracing::error!(
                        %node, index, equal_at = self.confirmed,
                        "the states of the replicas differ, and no majority agrees, so clients may \
                         get contradictory answers; start missing nodes, or choose a state with \
                         `cluster accept-state NODE`. {difference}"
                    );
                    self.difference = Some(difference);
                }
                self.follow_leader(untouched, cx);
            }
        }
        None
    }

    /// Describes how this replica differs from the others. `other` is a member that runs a
    /// different program, if there is one.
    fn explain(&self, other: Option<(MemberId, Program)>) -> Difference {
        let me = self.config.me;
        let own = self.config.program();
        match other {
            // This program has executed no entry before its snapshot.
            Some((other, program)) => {
                let equal_at = self.confirmed.max(self.installed);
                Difference::by_upgrade(equal_at + 1, (me.node(), own), (other.node(), program))
            }
            None => Difference::unexplained(self.confirmed + 1),
        }
    }

    /// Records an operator's decision to treat the leader's state as correct as long as no quorum
    /// of replicas agrees on a state hash.
    pub(super) fn defer(&mut self) {
        self.defers = true;
    }

    /// Allows a snapshot to replace the diverged state that was being kept, because an operator has
    /// decided against that state.
    pub(super) fn release_repair(&mut self) {
        self.is_repair_held = false;
    }

    /// Gives up this replica's state in order to fetch the leader's, if their state hashes differ.
    /// Does so only if an operator has declared the leader's state to be the right one.
    fn follow_leader(&mut self, untouched: LogIndex, cx: &mut Context<'_>) {
        let raft = cx.raft;
        let Some(leader) = raft.other_leader().filter(|_| self.defers) else {
            return;
        };
        // A leader that has given up its own state has no hash from its term. So two replicas never
        // wait for each other's state.
        let is_current = |index: &LogIndex| {
            !guard!(
                "leader-hash-of-earlier-term",
                raft.log().term_at(*index) != Some(raft.term())
            )
        };
        if let Some(index) = self
            .digests
            .newest_difference(self.config.me, leader)
            .filter(is_current)
        {
            tracing::warn!(
                node = %self.config.me.node(), leader = %leader.node(), index,
                "this replica fetches the state of the leader, as commanded"
            );
            // Only a hash at a new index ends the dispute, also in an idle group.
            self.quarantine(index, untouched.max(self.requested + 1), cx.out);
        }
    }

    /// Records that replaying the log up to `index` has reproduced a state hash that a quorum
    /// confirmed before the restart.
    pub(super) fn note_replayed(&mut self, index: LogIndex) {
        self.confirmed = self.confirmed.max(index);
    }

    /// Records that this replica's state differs from a quorum's at `index`, but must not be
    /// replaced, because it may be the correct one. Snapshots below the index `untouched` are no
    /// longer trusted.
    ///
    /// Called after a restart, if the node was already preserving such a state and replaying the
    /// log has reproduced it.
    pub(super) fn note_held(&mut self, index: LogIndex, untouched: LogIndex, out: &mut Outbox) {
        let difference = Difference::before_restart(self.confirmed.max(self.installed) + 1);
        tracing::error!(
            node = %self.config.me.node(), index,
            "this replica answers no client, and keeps its state, which may be the right one. \
             {difference}"
        );
        (self.difference, self.is_repair_held) = (Some(difference), true);
        self.quarantine(index, untouched, out);
    }

    /// Stops using this replica's state, because replaying the log after a restart gave different
    /// replies than before, although the program is the same. The node then tries to fetch a fresh
    /// state, and trusts only snapshots at the log index `untouched` or later.
    pub(super) fn note_changed(
        &mut self,
        now: Instant,
        changed: ChangedReplies,
        untouched: LogIndex,
        out: &mut Outbox,
    ) {
        tracing::error!(node = %self.config.me.node(), "this replica tries to fetch a fresh state, because {changed}");
        self.changed = Some((changed, now + DISPUTE_TIMEOUT));
        self.difference = Some(Difference::unexplained(changed.equal_at() + 1));
        self.quarantine(changed.index(), untouched, out);
    }

    /// Stops the node if its state may be wrong and none of the other `members` can supply a
    /// correct one. The state may be wrong if replaying the log after a restart gave different
    /// state hashes than before.
    ///
    /// A member counts as able to supply its state once it has sent a state hash, because it sends
    /// hashes only of a verified state. Unless `members` is empty, the node waits for a timeout
    /// before it stops.
    pub(super) fn stop_without_source(&self, now: Instant, members: &[MemberId], out: &mut Outbox) {
        if let Some((changed, at)) = self.changed
            && (now >= at || members.is_empty())
            && members
                .iter()
                .all(|member| self.digests.newest(*member).is_none())
        {
            out.stop(StopReason::ChangedReplies(changed));
        }
    }

    /// Stops all use of this replica's state, which has diverged at log index `index`. From now on,
    /// only a snapshot at the index `untouched` or later is trusted to replace the state.
    fn quarantine(&mut self, index: LogIndex, untouched: LogIndex, out: &mut Outbox) {
        verify!(
            untouched >= index,
            "a snapshot from before the difference repairs nothing"
        );
        out.counters_mut().states_diverged += 1;
        (self.diverged_at, self.dispute, self.disputed_at) = (Some(index), None, None);
        self.trusted_from = untouched;
        out.withhold_work(true);
    }

    /// Whether enough time has passed since the last repair for a snapshot to replace this
    /// replica's diverged state again.
    pub(super) fn may_repair(&self, now: Instant) -> bool {
        now >= self.repair_at
    }

    /// Records that this replica has begun to replace its diverged state with a snapshot. The next
    /// such repair may start only after `REPAIR_PAUSE`.
    pub(super) fn begin_repair(&mut self, now: Instant) {
        self.repair_at = now + REPAIR_PAUSE;
    }

    /// Notes that the snapshot at log index `index` replaces this replica's state. The replica's
    /// earlier state hashes are dropped, because they say nothing about the new state.
    pub(super) fn note_state_replaced(&mut self, index: LogIndex, out: &mut Outbox) {
        let me = self.config.me;
        self.digests.retain(|member| member != me);
        self.open_from = self.open_from.max(self.requested + 1);
        (self.dispute, self.disputed_at, self.changed, self.installed) = (None, None, None, index);
        self.is_repair_held = false;
        if self.diverged_at.take().is_some() {
            tracing::warn!(node = %me.node(), index, "this replica continues from the state of another member");
            out.counters_mut().states_repaired += 1;
            out.withhold_work(false);
        }
    }

    /// Resumes using this replica's state although it has differed from that of the majority. An
    /// administrator has told this node to continue as the only member.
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
    use crate::node::context::context;
    use crate::node::fixture::*;

    /// The hashes of entry 5 from the build with this number.
    fn hash((replies, state, build): (u64, Option<u64>, u64)) -> StateHash {
        StateHash {
            index: 5,
            replies,
            state,
            is_of_tables: false,
            program: Program { version: 1, build },
        }
    }

    /// Judges this replica of build 0, whose hashes at entry 5 are both 1. Members 2 and 3 have
    /// sent the `others`. Member 2 leads.
    fn judged(
        others: [(u64, Option<u64>, u64); 2],
    ) -> (Parts, Divergence, Option<(StateHash, Outcome)>) {
        let mut parts = Parts::following(|_| {});
        parts.extend(blanks(5));
        let mut divergence = Divergence::new(&parts.config);
        divergence.add_own(hash((1, Some(1), 0)));
        for (from, other) in (2..).zip(others) {
            divergence.add_other(member(from), hash(other));
        }
        let confirmed = divergence.judge(6, context!(parts, START));
        (parts, divergence, confirmed)
    }

    #[test]
    fn a_quorum_confirms_or_convicts_by_replies_and_by_states_as_far_as_it_has_them() {
        for (others, confirmed, is_diverged) in [
            ([(1, Some(1), 0), (2, Some(2), 0)], Some(Some(1)), false),
            ([(1, None, 7), (1, None, 7)], Some(None), false),
            ([(1, Some(2), 0), (1, None, 7)], None, false),
            ([(1, Some(2), 0), (1, Some(2), 0)], None, true),
            ([(2, None, 7), (2, Some(1), 0)], None, true),
        ] {
            let (_, divergence, hash) = judged(others);
            assert_eq!(hash.map(|(hash, _)| hash.state), confirmed, "{others:?}");
            assert_eq!(
                divergence.diverged_at(),
                is_diverged.then_some(5),
                "{others:?}"
            );
        }
    }

    #[test]
    fn the_upgrade_is_blamed_only_if_all_replicas_that_differ_run_another_program() {
        for (builds, is_blamed) in [([0, 0], false), ([0, 7], false), ([7, 7], true)] {
            let text = judged(builds.map(|build| (2, None, build)))
                .1
                .difference()
                .unwrap()
                .to_string();
            assert_eq!(
                text.contains("n2 runs version 1 (build 0000000000000007)"),
                is_blamed,
                "{text}"
            );
            assert!(text.contains("from entry 1 on"), "{text}");
        }
    }

    #[test]
    fn a_repair_is_held_until_the_other_members_are_a_quorum_with_the_same_program() {
        let (mut parts, mut divergence, stored) = judged([(2, None, 7); 2]);
        assert_eq!(stored, Some((hash((1, Some(1), 0)), Outcome::Held)));
        for (from, is_held) in [(2, true), (3, false)] {
            divergence.add_other(member(from), hash((2, None, 0)));
            divergence.judge(6, context!(parts, START));
            assert_eq!(divergence.is_repair_held(), is_held);
        }
    }

    #[test]
    fn a_diverged_applier_gets_no_work_until_a_snapshot_replaces_its_state() {
        let (mut parts, mut divergence, _) = judged([(2, None, 0); 2]);
        parts.out.apply(Work::RetransmitReply {
            request: request(1).0,
        });
        assert_eq!((parts.work().len(), divergence.trusted_from()), (0, 6));
        divergence.note_state_replaced(6, &mut parts.out);
        parts.out.apply(Work::RetransmitReply {
            request: request(1).0,
        });
        assert_eq!((parts.work().len(), divergence.diverged_at()), (1, None));
    }

    #[test]
    fn a_late_hash_of_a_replaced_state_is_not_sent() {
        let mut parts = Parts::new(|_| {});
        let mut divergence = Divergence::new(&parts.config);
        divergence.request_digest(5, &mut parts.out);
        divergence.note_state_replaced(6, &mut parts.out);

        assert!(!divergence.add_own(hash((1, Some(1), 0))));
        divergence.send_hash(START, 6, &[member(2)], 1, &mut parts.out);
        assert!(parts.sent().is_empty());
    }

    #[test]
    fn a_replica_does_not_defer_to_a_hash_from_before_the_term_of_its_leader() {
        let (mut parts, mut divergence, _) = judged([(2, None, 0), (3, None, 0)]);
        parts.step(|raft| raft.step_heartbeat(member(2), 2));

        divergence.defer();
        divergence.judge(6, context!(parts, START + DISPUTE_TIMEOUT));
        assert_eq!(
            (divergence.disputed_at(), divergence.diverged_at()),
            (Some(5), None)
        );
    }

    #[test]
    fn a_dispute_is_reported_after_a_while_and_convicts_only_a_replica_that_defers() {
        let (mut parts, mut divergence, _) = judged([(2, None, 0), (3, None, 0)]);
        for (millis, disputed_at) in [(1999, None), (2000, Some(5))] {
            divergence.judge(6, context!(parts, at(millis)));
            assert_eq!(
                (divergence.disputed_at(), divergence.diverged_at()),
                (disputed_at, None)
            );
        }
        divergence.defer();
        divergence.judge(6, context!(parts, at(2001)));
        assert_eq!(
            (divergence.disputed_at(), divergence.diverged_at()),
            (None, Some(5))
        );
    }
}
