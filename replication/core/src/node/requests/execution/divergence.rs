//! Detects and repairs replicas whose state differs, for example because of a bug in the service.
//!
//! Replicas compare hashes of their state. The log determines when the state is hashed, so all
//! replicas hash it at the same indexes. Each node sends its latest hash to the others, and uses
//! theirs only to decide whether its own state is wrong.
//!
//! A node has *diverged* if a quorum agrees on a different hash. It still votes and acknowledges,
//! but sends no replies, events or snapshots until it has been repaired from a peer's snapshot. If
//! the quorum runs a different build, the diverged node may hold the last correct state. Its repair
//! is then *held* until an operator decides, or until a quorum runs the same build.
//!
//! If no hash has a quorum, an operator can tell the replicas to *defer* to the leader. They then
//! count as diverged if their hash differs from the leader's.
//!
//! See docs/internals/protocol/divergence.md#replicas-that-differ.

use std::sync::Arc;
use std::time::Duration;

use r2p2::Instant;

use crate::applier::Work;
use crate::applier::digests::{StateDigests, Verdict};
use crate::config::{BuildInfo, NodeConfig};
use crate::id::{LogIndex, MemberId, Term};
use crate::message::{Message, StateHash};
use crate::node::context::Context;
use crate::node::output::status::DivergenceReport;
use crate::node::output::{ChangedReplies, Outbox, StopReason};
use crate::storage::hashes::Outcome;

/// Interval between state hashes, in log time. Not configurable, because all nodes must agree on
/// it.
const HASH_PERIOD: Duration = Duration::from_millis(250);

/// How long to wait for more hashes before reporting that no quorum agrees.
const DISPUTE_TIMEOUT: Duration = Duration::from_secs(2);

/// Minimum time between repairs, so that a replica that keeps diverging doesn't keep the others
/// busy with snapshots.
const REPAIR_INTERVAL_MIN: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct Divergence {
    config: Arc<NodeConfig>,
    digests: StateDigests,
    period_end: Instant,
    last_requested: LogIndex,
    first_uncompared: LogIndex,
    next_send_at: Instant,
    dispatched_at_last_send: LogIndex,
    confirmed: LogIndex,
    confirmed_hash: Option<StateHash>,
    diverged_at: Option<LogIndex>,
    is_repair_held: bool,
    dispute: Option<Dispute>,
    disputed_at: Option<LogIndex>,
    is_deferring: bool,
    settled_at: LogIndex,
    difference: Option<DivergenceReport>,
    installed_snapshot: LogIndex,
    replay_mismatch: Option<ReplayMismatch>,
    trusted_from: LogIndex,
    next_repair_at: Instant,
}

#[derive(Clone, Copy, Debug)]
struct Dispute {
    since: Instant,
    index: LogIndex,
}

#[derive(Clone, Copy, Debug)]
struct ReplayMismatch {
    changed: ChangedReplies,
    /// When to stop the node if no member can supply a state.
    deadline: Instant,
}

impl Divergence {
    pub(crate) fn diverged_at(&self) -> Option<LogIndex> {
        self.diverged_at
    }

    pub(crate) fn is_repair_held(&self) -> bool {
        self.is_repair_held
    }

    pub(crate) fn has_confirmed_hash(&self) -> bool {
        self.confirmed_hash.is_some()
    }

    pub(crate) fn confirmed_hash(&self) -> Option<StateHash> {
        self.confirmed_hash
    }

    pub(crate) fn disputed_at(&self) -> Option<LogIndex> {
        self.disputed_at
    }

    pub(crate) fn confirmed(&self) -> LogIndex {
        self.confirmed
    }

    /// The last difference detected by this process, even if it was repaired.
    pub(crate) fn difference(&self) -> Option<&DivergenceReport> {
        self.difference.as_ref()
    }

    /// Whether only the leader's state may repair ours. Lasts until a quorum agrees again.
    pub(crate) fn is_deferring(&self) -> bool {
        self.is_deferring
    }

    /// The first confirmed index after the last dispute or accepted state, or 0. Replaying from an
    /// earlier state may not reproduce the chosen one.
    pub(crate) fn settled_at(&self) -> LogIndex {
        self.settled_at
    }

    /// Snapshots below this index may contain a diverged state.
    pub(crate) fn trusted_from(&self) -> LogIndex {
        self.trusted_from
    }

    pub(super) fn new(config: &Arc<NodeConfig>) -> Self {
        Self {
            config: Arc::clone(config),
            digests: StateDigests::default(),
            period_end: Instant::ZERO,
            last_requested: 0,
            first_uncompared: 0,
            next_send_at: Instant::ZERO,
            dispatched_at_last_send: 0,
            confirmed: 0,
            confirmed_hash: None,
            diverged_at: None,
            is_repair_held: false,
            dispute: None,
            disputed_at: None,
            is_deferring: false,
            settled_at: 0,
            difference: None,
            installed_snapshot: 0,
            replay_mismatch: None,
            trusted_from: 0,
            next_repair_at: Instant::ZERO,
        }
    }

    /// Returns whether `time` starts a new hashing period.
    pub(super) fn advance_period(&mut self, time: Instant) -> bool {
        if time < self.period_end {
            return false;
        }

        // Periods end at multiples of their length, so that all nodes agree on them.
        let period_nanos = HASH_PERIOD.as_nanos() as u64;
        let next_period = time.as_nanos() / period_nanos + 1;
        self.period_end = Instant::from_nanos(next_period.saturating_mul(period_nanos));
        true
    }

    pub(super) fn request_digest(&mut self, dispatched: LogIndex, out: &mut Outbox) {
        self.last_requested = dispatched;
        out.apply(Work::Digest);
    }

    pub(super) fn request_digest_from(
        &mut self,
        index: LogIndex,
        dispatched: LogIndex,
        out: &mut Outbox,
    ) {
        if self.last_requested < index && index <= dispatched {
            self.request_digest(dispatched, out);
        }
    }

    /// Records our own hash.
    ///
    /// Returns `false` if a snapshot has since replaced the hashed state.
    pub(super) fn record_own_hash(&mut self, hash: StateHash) -> bool {
        if guard!("own-hash-outdated", hash.index < self.first_uncompared) {
            return false;
        }
        self.digests.add(self.config.me, hash);
        true
    }

    /// Records a peer's hash.
    ///
    /// Returns `false` for index 0, which means that the peer has no hash yet.
    pub(super) fn record_peer_hash(&mut self, from: MemberId, hash: StateHash) -> bool {
        if hash.index == 0 {
            return false;
        }
        self.digests.add(from, hash);
        true
    }

    /// Retransmits our latest hash when due, and requests a new one if the group is idle or a peer
    /// has hashed at `dispatched`.
    pub(super) fn retransmit_hash(
        &mut self,
        now: Instant,
        dispatched: LogIndex,
        members: &[MemberId],
        term: Term,
        out: &mut Outbox,
    ) {
        // A diverged applier gets no work, so it would never deliver the hash.
        let is_unhashed =
            |this: &Self| dispatched > this.last_requested && this.diverged_at.is_none();
        let has_hashed_dispatched = |member: &MemberId| {
            self.digests
                .newest(*member)
                .is_some_and(|hash| hash.index == dispatched)
        };

        // A member that is shutting down waits for us to confirm its last hash.
        if is_unhashed(self) && members.iter().any(has_hashed_dispatched) {
            self.request_digest(dispatched, out);
        }
        if now < self.next_send_at {
            return;
        }

        // An idle group has no entry to start the next period.
        if self.dispatched_at_last_send == dispatched && is_unhashed(self) {
            self.request_digest(dispatched, out);
        }

        self.send_hash(now, dispatched, members, term, out);
        self.digests
            .retain(|member| member == self.config.me || members.contains(&member));
    }

    /// Uses unicast, so that this also works without multicast.
    pub(super) fn send_hash(
        &mut self,
        now: Instant,
        dispatched: LogIndex,
        members: &[MemberId],
        term: Term,
        out: &mut Outbox,
    ) {
        self.next_send_at = now + HASH_PERIOD;
        self.dispatched_at_last_send = dispatched;

        let Some(message) = self.digests.newest(self.config.me).map(Message::StateHash) else {
            return;
        };
        for peer in members {
            out.send(peer.node(), term, &message);
        }
    }

    /// Quarantines our state if a quorum disagrees with it. Returns our hash and its outcome if
    /// they should be persisted, to check the next replay against.
    pub(super) fn compare_hashes(
        &mut self,
        repair_min: LogIndex,
        cx: &mut Context<'_>,
    ) -> Option<(StateHash, Outcome)> {
        let me = self.config.me;
        let members = cx.raft.membership();
        // A held repair is released once the other members form a quorum with our build.
        if self.is_repair_held {
            let runs_our_build = |member| {
                self.digests
                    .newest(member)
                    .is_some_and(|hash| hash.build_info == self.config.build_info())
            };
            self.is_repair_held =
                !members.is_quorum(|member| member != me && runs_our_build(member));
        }

        if self.diverged_at.is_some() || mutated!(HashesIgnored) {
            return None;
        }

        match self.digests.verdict(me, self.first_uncompared, members)? {
            (index, Verdict::Confirmed(hash)) => {
                self.handle_confirmed(index, hash);
                Some((hash, Outcome::Confirmed))
            }
            (index, Verdict::Diverged) => {
                self.handle_diverged(index, repair_min, cx);
                // A state that is about to be replaced needs no record. One that we keep must be
                // recognized after a restart, or a snapshot could replace it then.
                if !self.is_repair_held {
                    return None;
                }
                self.digests
                    .hash_at(me, index)
                    .map(|hash| (*hash, Outcome::Held))
            }
            (newest, Verdict::Disputed) => {
                self.handle_disputed(newest, repair_min, cx);
                None
            }
        }
    }

    fn handle_confirmed(&mut self, index: LogIndex, hash: StateHash) {
        if self.disputed_at.is_some() || self.is_deferring {
            self.settled_at = index;
        }
        self.confirmed = index;
        self.confirmed_hash = Some(hash);
        self.first_uncompared = index + 1;
        self.dispute = None;
        self.disputed_at = None;
        self.is_deferring = false;
    }

    fn handle_diverged(&mut self, index: LogIndex, repair_min: LogIndex, cx: &mut Context<'_>) {
        guard!("state-differs-from-majority");
        let me = self.config.me;
        let other_build = self
            .digests
            .find_other_build(me, index, cx.raft.membership());
        let difference = self.describe_difference(other_build);
        self.is_repair_held = other_build.is_some() && !self.is_deferring;

        let until = if self.is_repair_held {
            "and keeps its state, which may be the right one"
        } else {
            "until it has fetched a fresh state"
        };
        tracing::error!(
            node = %me.node(), index, equal_at = self.confirmed,
            "the state of this replica differs from that of the majority; it stops serving clients \
             {until}. {difference}"
        );

        self.difference = Some(difference);
        self.quarantine(index, repair_min, cx.out);
    }

    /// Handles hashes without a quorum.
    fn handle_disputed(&mut self, newest: LogIndex, repair_min: LogIndex, cx: &mut Context<'_>) {
        let Dispute { since, index } = *self.dispute.get_or_insert(Dispute {
            since: cx.now,
            index: newest,
        });
        if cx.now.since(since) < DISPUTE_TIMEOUT {
            return;
        }

        let is_unreported = self.disputed_at.replace(index).is_none();
        if is_unreported {
            let me = self.config.me;
            let other_build = self
                .digests
                .find_other_build(me, newest, cx.raft.membership());
            let difference = self.describe_difference(other_build);
            tracing::error!(
                node = %me.node(), index, equal_at = self.confirmed,
                "the states of the replicas differ, and no majority agrees, so clients may get \
                 contradictory answers; start missing nodes, or choose a state with \
                 `cluster accept-state NODE`. {difference}"
            );
            self.difference = Some(difference);
        }

        self.yield_to_leader(repair_min, cx);
    }

    fn describe_difference(&self, other_build: Option<(MemberId, BuildInfo)>) -> DivergenceReport {
        let Some((member, build)) = other_build else {
            return DivergenceReport::unexplained(self.confirmed + 1);
        };

        // Our build can't have caused a difference before the snapshot that it started from.
        let equal_at = self.confirmed.max(self.installed_snapshot);
        let ours = (self.config.me.node(), self.config.build_info());
        DivergenceReport::by_upgrade(equal_at + 1, ours, (member.node(), build))
    }

    pub(super) fn defer(&mut self) {
        self.is_deferring = true;
    }

    pub(super) fn release_repair(&mut self) {
        self.is_repair_held = false;
    }

    /// If we defer to the leader and its hash differs, abandons our state in order to fetch the
    /// leader's.
    fn yield_to_leader(&mut self, repair_min: LogIndex, cx: &mut Context<'_>) {
        let raft = cx.raft;
        if !self.is_deferring {
            return;
        }
        let Some(leader) = raft.other_leader() else {
            return;
        };

        let Some(index) = self.digests.newest_difference(self.config.me, leader) else {
            return;
        };
        // Ignore hashes from earlier terms. The leader may have abandoned that state, and then two
        // replicas could wait for each other's.
        if guard!(
            "leader-hash-of-earlier-term",
            raft.log().term_at(index) != Some(raft.term())
        ) {
            return;
        }

        tracing::warn!(
            node = %self.config.me.node(), leader = %leader.node(), index,
            "fetching the leader's state, as the operator requested"
        );
        // Only a hash at a new index ends the dispute, so require a snapshot past our last hash.
        self.quarantine(index, repair_min.max(self.last_requested + 1), cx.out);
    }

    pub(super) fn handle_replay_match(&mut self, index: LogIndex) {
        self.confirmed = self.confirmed.max(index);
    }

    /// For a diverged state that the replay has reproduced after a restart.
    pub(super) fn resume_hold(&mut self, index: LogIndex, repair_min: LogIndex, out: &mut Outbox) {
        let difference =
            DivergenceReport::before_restart(self.confirmed.max(self.installed_snapshot) + 1);
        tracing::error!(
            node = %self.config.me.node(), index,
            "this replica is not serving clients, and keeps its state, which may be the right one. \
             {difference}"
        );

        self.difference = Some(difference);
        self.is_repair_held = true;
        self.quarantine(index, repair_min, out);
    }

    /// Quarantines a state whose replay produced different replies with the same build.
    pub(super) fn handle_replay_mismatch(
        &mut self,
        now: Instant,
        changed: ChangedReplies,
        repair_min: LogIndex,
        out: &mut Outbox,
    ) {
        tracing::error!(
            node = %self.config.me.node(),
            "this replica is trying to fetch a fresh state, because {changed}"
        );

        self.replay_mismatch = Some(ReplayMismatch {
            changed,
            deadline: now + DISPUTE_TIMEOUT,
        });
        self.difference = Some(DivergenceReport::unexplained(changed.equal_at() + 1));
        self.quarantine(changed.index(), repair_min, out);
    }

    /// Stops the node after a replay mismatch if no member can supply a state in time.
    ///
    /// After a replay mismatch, any member that has sent us a hash can supply a state, because
    /// members only share the hashes of verified states.
    pub(super) fn stop_if_unrepairable(
        &self,
        now: Instant,
        members: &[MemberId],
        out: &mut Outbox,
    ) {
        let Some(ReplayMismatch { changed, deadline }) = self.replay_mismatch else {
            return;
        };

        let is_overdue = now >= deadline || members.is_empty();
        let has_sent_hash = |member: &MemberId| self.digests.newest(*member).is_some();
        if is_overdue && !members.iter().any(has_sent_hash) {
            out.stop(StopReason::ChangedReplies(changed));
        }
    }

    /// Gives up a state that can't follow what the cluster has decided about the entry at `index`.
    pub(super) fn abandon_state(
        &mut self,
        index: LogIndex,
        repair_min: LogIndex,
        cx: &mut Context<'_>,
    ) {
        guard!("failure-not-shared");
        tracing::warn!(
            node = %self.config.me.node(), index,
            "a call of this entry has failed on some members but not on others, so this replica \
             stops serving clients until it has fetched the state of one that had the other outcome"
        );
        // The cause is known, and the caller may keep repeating it until a rollout has finished.
        self.next_repair_at = cx.now;
        self.quarantine(index, repair_min, cx.out);
    }

    /// Stops using a state that diverged at `index`. Only snapshots from `repair_min` on may
    /// replace it.
    fn quarantine(&mut self, index: LogIndex, repair_min: LogIndex, out: &mut Outbox) {
        verify!(
            repair_min >= index,
            "a snapshot from before the difference repairs nothing"
        );

        out.counters_mut().states_diverged += 1;
        self.diverged_at = Some(index);
        self.dispute = None;
        self.disputed_at = None;
        self.trusted_from = repair_min;
        out.withhold_work(true);
    }

    pub(super) fn can_repair(&self, now: Instant) -> bool {
        now >= self.next_repair_at
    }

    pub(super) fn begin_repair(&mut self, now: Instant) {
        self.next_repair_at = now + REPAIR_INTERVAL_MIN;
    }

    /// Discards our hashes and ends any divergence, because the snapshot at `index` replaces our
    /// state.
    pub(super) fn handle_state_replaced(&mut self, index: LogIndex, out: &mut Outbox) {
        let me = self.config.me;
        self.digests.retain(|member| member != me);
        self.first_uncompared = self.first_uncompared.max(self.last_requested + 1);
        self.dispute = None;
        self.disputed_at = None;
        self.replay_mismatch = None;
        self.installed_snapshot = index;
        self.is_repair_held = false;

        if self.diverged_at.take().is_some() {
            tracing::warn!(
                node = %me.node(), index,
                "this replica is continuing from another member's state"
            );
            out.counters_mut().states_repaired += 1;
            out.withhold_work(false);
        }
    }

    /// Resumes using a diverged state, because an operator has made this node the only member.
    pub(super) fn accept(&mut self, out: &mut Outbox) {
        let fresh = Self::new(&self.config);
        if let Some(index) = std::mem::replace(self, fresh).diverged_at {
            tracing::warn!(
                node = %self.config.me.node(), index,
                "continuing from a state that differed from the majority's"
            );
            out.withhold_work(false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::context::context;
    use crate::node::fixture::*;

    /// A hash of entry 5.
    fn hash((replies, state, build): (u64, Option<u64>, u64)) -> StateHash {
        StateHash {
            index: 5,
            replies,
            state,
            is_table_hash: false,
            build_info: BuildInfo { version: 1, build },
        }
    }

    /// Judges a follower of member 2 on build 0, whose hashes at entry 5 are both 1, against
    /// `others` from members 2 and 3.
    fn judged(
        others: [(u64, Option<u64>, u64); 2],
    ) -> (Parts, Divergence, Option<(StateHash, Outcome)>) {
        let mut parts = Parts::following(|_| {});
        parts.extend(blanks(5));
        let mut divergence = Divergence::new(&parts.config);
        divergence.record_own_hash(hash((1, Some(1), 0)));
        for (from, other) in (2..).zip(others) {
            divergence.record_peer_hash(member(from), hash(other));
        }
        let confirmed = divergence.compare_hashes(6, context!(parts, START));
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
    fn the_upgrade_is_blamed_only_if_all_replicas_that_differ_run_another_build() {
        for (builds, is_blamed) in [([0, 0], false), ([0, 7], false), ([7, 7], true)] {
            let (_, divergence, _) = judged(builds.map(|build| (2, None, build)));
            let text = divergence.difference().unwrap().to_string();
            assert_eq!(
                text.contains("n2 runs version 1 (build 0000000000000007)"),
                is_blamed,
                "{text}"
            );
            assert!(text.contains("from entry 1 on"), "{text}");
        }
    }

    #[test]
    fn a_repair_is_held_until_the_other_members_are_a_quorum_with_the_same_build() {
        let (mut parts, mut divergence, stored) = judged([(2, None, 7); 2]);
        assert_eq!(stored, Some((hash((1, Some(1), 0)), Outcome::Held)));
        for (from, is_held) in [(2, true), (3, false)] {
            divergence.record_peer_hash(member(from), hash((2, None, 0)));
            divergence.compare_hashes(6, context!(parts, START));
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

        divergence.handle_state_replaced(6, &mut parts.out);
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
        divergence.handle_state_replaced(6, &mut parts.out);

        assert!(!divergence.record_own_hash(hash((1, Some(1), 0))));
        divergence.send_hash(START, 6, &[member(2)], 1, &mut parts.out);
        assert!(parts.sent().is_empty());
    }

    #[test]
    fn a_replica_does_not_defer_to_a_hash_from_before_the_term_of_its_leader() {
        let (mut parts, mut divergence, _) = judged([(2, None, 0), (3, None, 0)]);
        parts.step(|raft| raft.step_heartbeat(member(2), 2));

        divergence.defer();
        divergence.compare_hashes(6, context!(parts, START + DISPUTE_TIMEOUT));
        assert_eq!(
            (divergence.disputed_at(), divergence.diverged_at()),
            (Some(5), None)
        );
    }

    #[test]
    fn a_dispute_is_reported_after_a_while_and_convicts_only_a_replica_that_defers() {
        let (mut parts, mut divergence, _) = judged([(2, None, 0), (3, None, 0)]);
        for (millis, disputed_at) in [(1999, None), (2000, Some(5))] {
            divergence.compare_hashes(6, context!(parts, at(millis)));
            assert_eq!(
                (divergence.disputed_at(), divergence.diverged_at()),
                (disputed_at, None)
            );
        }

        divergence.defer();
        divergence.compare_hashes(6, context!(parts, at(2001)));
        assert_eq!(
            (divergence.disputed_at(), divergence.diverged_at()),
            (None, Some(5))
        );
    }
}
