//! Replicas check each other, because services have bugs too (protocol.md §7.13).
//!
//! The log decides after which entries the applier hashes its state, so all replicas do that at the
//! same indices. Each node sends its newest hash to the others, and judges only itself.
//!
//! A node whose hash differs from that of a quorum has *diverged*. No byte of its state leaves it
//! from then on: no reply, no message to a client, no snapshot. Its log is still right, so it
//! votes and acknowledges as before. The snapshot of another member ends this.
//!
//! If the quorum runs another program, the diverged replica may have the last right state. Its
//! repair is then *held* until an operator decides, or until a quorum runs its program.
//!
//! A node whose tables are *lost* is treated like a diverged one (§7.18).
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
use crate::node::output::{ChangedReplies, Outbox, StopReason};
use crate::node::status::Difference;
use crate::storage::hashes::Outcome;

/// Log time between two hashes. It is no setting, because it must be equal on all nodes.
const PERIOD: Duration = Duration::from_millis(250);

/// Time for which a node waits for further hashes before it reports that none has a quorum.
const DISPUTE_TIMEOUT: Duration = Duration::from_secs(2);

/// Minimum time between two repairs. A replica that diverges again and again must not keep the
/// others busy with snapshots.
const REPAIR_PAUSE: Duration = Duration::from_secs(10);

/// Time between two reports that no member has tables for this node.
const LOST_REPORT_PAUSE: Duration = Duration::from_secs(60);

/// The comparison of this replica with the others.
#[derive(Debug)]
pub(crate) struct Divergence {
    config: Arc<NodeConfig>,
    digests: StateDigests,
    /// Log time at which the next period begins.
    period_end: Instant,
    /// The last index at which the applier was asked for a hash of the replicated state.
    requested: LogIndex,
    /// The lowest index that is still to be judged.
    open_from: LogIndex,
    /// When to send the newest hash again, and the dispatched index when that was done last.
    round: (Instant, LogIndex),
    /// The last index at which a quorum had the hash of this replica.
    confirmed: LogIndex,
    /// The index at which a quorum had another hash, until the state is replaced.
    diverged_at: Option<LogIndex>,
    /// If there is no state at all, the time from which on a search in vain is reported.
    lost: Option<Instant>,
    /// Whether the diverged state stays, because the quorum that differs runs another program.
    is_repair_held: bool,
    /// Whether a quorum has confirmed a hash since this process started.
    is_compared: bool,
    /// The time and the index from which on the hashes differ although none has a quorum.
    dispute: Option<(Instant, LogIndex)>,
    /// The index of a dispute that has lasted for [`DISPUTE_TIMEOUT`].
    disputed_at: Option<LogIndex>,
    /// Whether the leader's state counts as right in a dispute, until a quorum agrees again.
    defers: bool,
    /// The last difference to other replicas, also after its repair.
    difference: Option<Difference>,
    /// The index of the snapshot from which the applier has continued last.
    installed: LogIndex,
    /// The difference that the replay has found, and when to stop if no member has a state to
    /// fetch.
    changed: Option<(ChangedReplies, Instant)>,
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

    /// Like [`Self::diverged_at`], if the state is not wrong but lost.
    pub(crate) fn lost_at(&self) -> Option<LogIndex> {
        self.lost.and(self.diverged_at)
    }

    /// Like [`Self::diverged_at`], unless the state is lost.
    pub(crate) fn differs_at(&self) -> Option<LogIndex> {
        self.diverged_at.filter(|_| self.lost.is_none())
    }

    /// Whether no snapshot may replace the diverged state.
    pub(crate) fn is_repair_held(&self) -> bool {
        self.is_repair_held
    }

    /// Whether a quorum has confirmed a hash since this process started.
    pub(crate) fn is_compared(&self) -> bool {
        self.is_compared
    }

    /// The index from which on the replicas differ, if no quorum has agreed for a while.
    pub(crate) fn disputed_at(&self) -> Option<LogIndex> {
        self.disputed_at
    }

    /// The last index at which a quorum had the hash of this replica.
    pub(crate) fn confirmed(&self) -> LogIndex {
        self.confirmed
    }

    /// The last difference to other replicas since the start, also if it was repaired.
    pub(crate) fn difference(&self) -> Option<&Difference> {
        self.difference.as_ref()
    }

    /// Whether only the leader's state may replace that of this replica.
    pub(crate) fn defers(&self) -> bool {
        self.defers
    }

    /// The lowest index of a snapshot that cannot contain a diverged state.
    pub(crate) fn trusted_from(&self) -> LogIndex {
        self.trusted_from
    }

    /// Creates the state of a replica that has no hashes yet.
    pub(super) fn new(config: &Arc<NodeConfig>) -> Self {
        Self {
            config: Arc::clone(config),
            digests: StateDigests::default(),
            period_end: Instant::ZERO,
            requested: 0,
            open_from: 0,
            round: (Instant::ZERO, 0),
            confirmed: 0,
            diverged_at: None,
            lost: None,
            is_repair_held: false,
            is_compared: false,
            dispute: None,
            disputed_at: None,
            defers: false,
            difference: None,
            installed: 0,
            changed: None,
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
    pub(super) fn request_digest(&mut self, dispatched: LogIndex, out: &mut Outbox) {
        self.requested = dispatched;
        out.apply(Work::Digest);
    }

    /// Asks the applier for a hash after the entries up to `dispatched`, unless it was asked for
    /// one from `index` on.
    pub(super) fn request_digest_from(&mut self, index: LogIndex, dispatched: LogIndex, out: &mut Outbox) {
        if self.requested < index && index <= dispatched {
            self.request_digest(dispatched, out);
        }
    }

    /// Notes a hash of this replica. Returns false if a snapshot has replaced the state since.
    pub(super) fn add_own(&mut self, hash: StateHash) -> bool {
        let is_open = hash.index >= self.open_from;
        if is_open {
            self.digests.add(self.config.me, hash);
        }
        is_open
    }

    /// Notes the hash of another member. Returns false if the member has none yet.
    pub(super) fn add_other(&mut self, from: MemberId, hash: StateHash) -> bool {
        let counts = hash.index > 0;
        if counts {
            self.digests.add(from, hash);
        }
        counts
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
        // The applier of a diverged replica gets no work, so it would never deliver the hash.
        let is_unhashed = |of: &Self| dispatched > of.requested && of.diverged_at.is_none();
        // A member that stops waits for this hash.
        let is_awaited = |member: &MemberId| self.digests.newest(*member).is_some_and(|of| of.index == dispatched);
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
        self.digests.retain(|member| member == self.config.me || members.contains(&member));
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
        let Some(message) = self.digests.newest(self.config.me).map(Message::StateHash) else { return };
        for peer in members {
            out.send(peer.node(), term, &message);
        }
    }

    /// Compares the hashes, and stops all use of the state if it differs from that of a quorum.
    /// Snapshots are trusted again from the index `untouched` on. Returns a hash with which
    /// the next replay is to be compared.
    pub(super) fn judge(&mut self, untouched: LogIndex, cx: &mut Context<'_>) -> Option<(StateHash, Outcome)> {
        let (me, members) = (self.config.me, cx.raft.membership());
        if self.is_repair_held {
            let has_my_program = |of| self.digests.newest(of).is_some_and(|of| of.program == self.config.program());
            self.is_repair_held = !members.is_quorum(|member| member != me && has_my_program(member));
        }
        if self.diverged_at.is_some() || mutated!(HashesIgnored) {
            return None;
        }
        let node = me.node();
        match self.digests.judge(me, self.open_from, members)? {
            (index, Verdict::Confirmed(hash)) => {
                (self.confirmed, self.open_from, self.is_compared) = (index, index + 1, true);
                (self.dispute, self.disputed_at, self.defers) = (None, None, false);
                return Some((hash, Outcome::Confirmed));
            }
            (index, Verdict::Diverged) => {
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
                    "the state of this replica differs from that of the majority; it answers no client {until}. \
                     {difference}"
                );
                self.difference = Some(difference);
                self.quarantine(index, untouched, cx.out);
                return self.digests.at(me, index).filter(|_| self.is_repair_held).map(|own| (*own, Outcome::Held));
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
                        "the states of the replicas differ, and no majority agrees, so clients may get contradictory \
                         answers; start missing nodes, or choose a state with `cluster accept-state NODE`. {difference}"
                    );
                    self.difference = Some(difference);
                }
                self.follow_leader(untouched, cx);
            }
        }
        None
    }

    /// Describes the difference to the other replicas, of which one may have an `other` program.
    fn explain(&self, other: Option<(MemberId, Program)>) -> Difference {
        let (me, own) = (self.config.me, self.config.program());
        match other {
            // This program has executed no entry before its snapshot.
            Some((other, program)) => {
                let equal_at = self.confirmed.max(self.installed);
                Difference::by_upgrade(equal_at + 1, (me.node(), own), (other.node(), program))
            }
            None => Difference::unexplained(self.confirmed + 1),
        }
    }

    /// Lets the leader's state count as right in a dispute, because an operator has decided so.
    pub(super) fn defer(&mut self) {
        self.defers = true;
    }

    /// Lets the repair begin, because an operator has decided against the state of this replica.
    pub(super) fn release_repair(&mut self) {
        self.is_repair_held = false;
    }

    /// Gives up the state of this replica, if it defers to the leader and differs from it.
    fn follow_leader(&mut self, untouched: LogIndex, cx: &mut Context<'_>) {
        let raft = cx.raft;
        let Some(leader) = raft.other_leader().filter(|_| self.defers) else { return };
        // A leader that has given up its own state has no hash from its term. So two replicas never
        // wait for each other's state.
        let is_current = |index: &LogIndex| raft.log().term_at(*index) == Some(raft.term());
        if let Some(index) = self.digests.newest_difference(self.config.me, leader).filter(is_current) {
            tracing::warn!(
                node = %self.config.me.node(), leader = %leader.node(), index,
                "this replica fetches the state of the leader, as commanded"
            );
            // Only a hash at a new index ends the dispute, also in an idle group.
            self.quarantine(index, untouched.max(self.requested + 1), cx.out);
        }
    }

    /// Notes that the replay has given a hash that a quorum confirmed before the restart.
    pub(super) fn note_replayed(&mut self, index: LogIndex) {
        self.confirmed = self.confirmed.max(index);
    }

    /// Holds the state again that the replay has given at `index`, as before the restart.
    pub(super) fn note_held(&mut self, index: LogIndex, untouched: LogIndex, out: &mut Outbox) {
        let difference = Difference::before_restart(self.confirmed.max(self.installed) + 1);
        tracing::error!(
            node = %self.config.me.node(), index,
            "this replica answers no client, and keeps its state, which may be the right one. {difference}"
        );
        (self.difference, self.is_repair_held) = (Some(difference), true);
        self.quarantine(index, untouched, out);
    }

    /// Stops all use of a state that the same program has computed differently before the restart.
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

    /// Stops the node if its replay has differed and none of the other `members` has a state to
    /// fetch. Only a member with a verified state sends hashes.
    pub(super) fn stop_without_source(&self, now: Instant, members: &[MemberId], out: &mut Outbox) {
        if let Some((changed, at)) = self.changed
            && (now >= at || members.is_empty())
            && members.iter().all(|member| self.digests.newest(*member).is_none())
        {
            out.stop(StopReason::ChangedReplies(changed));
        }
    }

    /// Notes that the node starts without the tables of its checkpoint at `index`.
    pub(super) fn note_lost(&mut self, index: LogIndex, out: &mut Outbox) {
        tracing::warn!(
            node = %self.config.me.node(), index,
            "the file of tables of this node cannot be read or is missing. The node votes and serves its log, but executes \
             nothing until it has fetched the tables of another member. Unless you have deleted or replaced a file, check its disk"
        );
        out.counters_mut().snapshots_damaged += 1;
        (self.diverged_at, self.trusted_from, self.lost) = (Some(index), index, Some(Instant::ZERO));
        out.withhold_work(true);
    }

    /// Tells the operator now and then that the search for tables `is_in_vain`.
    pub(super) fn report_lost(&mut self, now: Instant, is_in_vain: bool) {
        if let Some(due) = self.lost.as_mut().filter(|due| is_in_vain && now >= **due) {
            *due = now + LOST_REPORT_PAUSE;
            tracing::error!(
                node = %self.config.me.node(), index = self.trusted_from,
                "no member offers intact tables that reach this entry, and this node keeps its damaged files. Start the \
                 members that do not run, and wait for one that catches up. If there is none, a backup is needed"
            );
        }
    }

    /// Stops all use of the state, which is wrong at `index`.
    fn quarantine(&mut self, index: LogIndex, untouched: LogIndex, out: &mut Outbox) {
        verify!(untouched >= index, "a snapshot from before the difference repairs nothing");
        out.counters_mut().states_diverged += 1;
        (self.diverged_at, self.dispute, self.disputed_at) = (Some(index), None, None);
        self.trusted_from = untouched;
        out.withhold_work(true);
    }

    /// Whether the pause after the last repair has ended.
    pub(super) fn may_repair(&self, now: Instant) -> bool {
        now >= self.repair_at
    }

    /// Notes that a repair installs a snapshot now.
    pub(super) fn begin_repair(&mut self, now: Instant) {
        self.repair_at = now + REPAIR_PAUSE;
    }

    /// Notes that a snapshot of this index replaces the state. Earlier hashes say nothing about it.
    pub(super) fn note_state_replaced(&mut self, index: LogIndex, out: &mut Outbox) {
        let me = self.config.me;
        self.digests.retain(|member| member != me);
        self.open_from = self.open_from.max(self.requested + 1);
        (self.dispute, self.disputed_at, self.changed, self.installed) = (None, None, None, index);
        self.is_repair_held = false;
        if self.diverged_at.take().is_some() {
            tracing::warn!(node = %me.node(), index, "this replica continues from the state of another member");
            out.counters_mut().states_repaired += u64::from(self.lost.take().is_none());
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
    use crate::node::context::context;
    use crate::node::fixture::*;

    /// The hashes of entry 5 from the build with this number.
    fn hash((replies, state, build): (u64, Option<u64>, u64)) -> StateHash {
        StateHash { index: 5, replies, state, is_of_tables: false, program: Program { version: 1, build } }
    }

    /// Judges this replica of build 0, whose hashes at entry 5 are both 1. Members 2 and 3 have
    /// sent the `others`. Member 2 leads.
    fn judged(others: [(u64, Option<u64>, u64); 2]) -> (Parts, Divergence, Option<(StateHash, Outcome)>) {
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
            assert_eq!(divergence.diverged_at(), is_diverged.then_some(5), "{others:?}");
        }
    }

    #[test]
    fn the_upgrade_is_blamed_only_if_all_replicas_that_differ_run_another_program() {
        for (builds, is_blamed) in [([0, 0], false), ([0, 7], false), ([7, 7], true)] {
            let text = judged(builds.map(|build| (2, None, build))).1.difference().unwrap().to_string();
            assert_eq!(text.contains("n2 runs version 1 (build 0000000000000007)"), is_blamed, "{text}");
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
        parts.out.apply(Work::Answer { request: request(1).0 });
        assert_eq!((parts.work().len(), divergence.trusted_from()), (0, 6));
        divergence.note_state_replaced(6, &mut parts.out);
        parts.out.apply(Work::Answer { request: request(1).0 });
        assert_eq!((parts.work().len(), divergence.diverged_at()), (1, None));
    }

    #[test]
    fn a_dispute_is_reported_after_a_while_and_convicts_only_a_replica_that_defers() {
        let (mut parts, mut divergence, _) = judged([(2, None, 0), (3, None, 0)]);
        for (millis, disputed_at) in [(1999, None), (2000, Some(5))] {
            divergence.judge(6, context!(parts, at(millis)));
            assert_eq!((divergence.disputed_at(), divergence.diverged_at()), (disputed_at, None));
        }
        divergence.defer();
        divergence.judge(6, context!(parts, at(2001)));
        assert_eq!((divergence.disputed_at(), divergence.diverged_at()), (None, Some(5)));
    }
}
