//! The leader's side of `hovercraft++` mode, in which a separate process merges the followers'
//! acknowledgements so that the leader receives fewer messages.
//!
//! Followers acknowledge to the aggregator ([`hovercraft_multicast::aggregator`]), which answers
//! with one [`AggCommit`] for the whole group. See docs/internals/protocol/aggregator.md.
//!
//! The leader must activate, or *arm*, the aggregator, and does so whenever it's disarmed, except
//! during a membership change. An Append that carries the current *arm id* tells a follower to
//! acknowledge to the aggregator, until it receives an Append without one. Only *new* entries are
//! sent with the arm id. Retransmissions are acknowledged directly to the leader, so progress never
//! depends on the aggregator. If an AggCommit is late, the leader disarms the aggregator and
//! retries with exponential backoff.
//!
//! The leader never adopts the commit index in an AggCommit. It only passes the members' indexes to
//! Raft as acknowledgements. Nor does a message from the aggregator count as evidence that any node
//! is alive.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use r2p2::{Instant, RttEstimator};

use crate::config::NodeConfig;
use crate::consensus::Consensus;
use crate::id::{LogIndex, MemberId, Term};
use crate::membership::MemberRole;
use crate::message::{AggCommit, AppendAck, Arm, ArmMember, Armed, MemberProgress, Message};
use crate::node::context::Context;
use crate::node::peers::Peers;

/// Time without a late AggCommit after which `timeout_floor` is halved.
const TIMEOUT_FLOOR_HALF_LIFE: Duration = Duration::from_secs(1);

/// Armings without any commit after which multicast is assumed to be broken.
const FAILED_MULTICAST_ARMS_MAX: u32 = 3;

/// Consecutive times that a direct Append may cancel the wait for an AggCommit before the leader
/// rearms. Without this limit, a read-heavy leader would never notice a failed aggregator.
const CANCELLED_WAITS_MAX: u32 = 4;

/// How long to fall back to unicast before retrying multicast. A failed retry delays one Append.
const UNICAST_FALLBACK_DURATION: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct Aggregation {
    config: Arc<NodeConfig>,
    term_start: LogIndex,
    state: State,
    arm_sequence: u64,
    armed_epoch: u64,
    /// Number of boot ids known when the last Arm was sent. A change triggers rearming.
    boot_id_count: usize,
    arm_backoff: Duration,
    awaited_append: Option<AwaitedAppend>,
    lateness: Lateness,
    /// Lower bound on the AggCommit timeout, which doubles when one is late.
    timeout_floor: Duration,
    timeout_floor_changed_at: Instant,
    /// Time from an Append to the AggCommit that covers it.
    rtt: RttEstimator,
    /// Last index sent under the current arm id, or 0.
    last_sent: LogIndex,
    reported_persisted: LogIndex,
    /// Highest commit index announced under the current arm id.
    announced: LogIndex,
    member_indexes: BTreeMap<MemberId, MemberIndexes>,
    unicast: bool,
    /// Consecutive multicast armings that yielded no commit.
    failed_multicast_arms: u32,
    unicast_until: Option<Instant>,
    /// Until then the group counts as busy, and even single entries go through the aggregator.
    busy_until: Instant,
    /// Waits cancelled by a direct Append since the last AggCommit.
    cancelled_waits: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct AwaitedAppend {
    last: LogIndex,
    sent_at: Instant,
}

#[derive(Debug, Default)]
struct MemberIndexes {
    matched: LogIndex,
    applied: LogIndex,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Lateness {
    InTime,
    /// Overdue, but possibly still queued in a socket because this thread hasn't run.
    Due,
    /// Still missing after the sockets were drained.
    Missed,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    /// Followers acknowledge directly, and the next Arm is sent at `ask_at`.
    Disarmed {
        ask_at: Instant,
    },
    Arming {
        retry_at: Instant,
    },
    Armed {
        id: u64,
    },
}

impl Aggregation {
    pub(crate) fn new(now: Instant, config: &Arc<NodeConfig>, first: LogIndex) -> Self {
        let timing = &config.timing;
        let timeout_min = config.timing.aggregate_min;
        Self {
            config: Arc::clone(config),
            term_start: first,
            state: State::Disarmed { ask_at: now },
            arm_sequence: 0,
            armed_epoch: 0,
            boot_id_count: 0,
            arm_backoff: timing.arm_retry_min,
            awaited_append: None,
            lateness: Lateness::InTime,
            timeout_floor: Duration::ZERO,
            timeout_floor_changed_at: now,
            rtt: RttEstimator::new(timeout_min * 4, timeout_min, timing.append_retry_max),
            last_sent: 0,
            reported_persisted: 0,
            announced: 0,
            member_indexes: BTreeMap::new(),
            unicast: false,
            failed_multicast_arms: 0,
            unicast_until: None,
            busy_until: Instant::ZERO,
            cancelled_waits: 0,
        }
    }

    pub(crate) fn arm_id(&self) -> Option<u64> {
        match self.state {
            State::Armed { id } => Some(id),
            State::Disarmed { .. } | State::Arming { .. } => None,
        }
    }

    /// Whether the aggregator relays Appends by unicast, because multicast is disabled or broken.
    pub(crate) fn relays_by_unicast(&self) -> bool {
        self.unicast
    }

    /// Arms, rearms or disarms the aggregator. Returns whether to retransmit the unacknowledged
    /// entries now, so that they are acknowledged directly.
    pub(crate) fn maintain(
        &mut self,
        has_deaf_follower: bool,
        peers: &Peers,
        cx: &mut Context<'_>,
    ) -> bool {
        let now = cx.now;
        self.unicast_until.take_if(|until| now >= *until);

        let was_active = !matches!(self.state, State::Disarmed { .. });
        // The aggregator counts a simple majority of one set of voters, which is no quorum while
        // the membership changes.
        if !may_arm(cx.raft) {
            if was_active {
                guard!("armed-during-change");
                cx.counters().aggregator_disarmed_for_membership += 1;
                self.disarm(now);
            }
            return was_active;
        }

        // A new member counts only once an Arm has told the aggregator its boot id.
        let is_new_epoch = self.armed_epoch != cx.raft.membership().epoch;
        let has_new_boot_ids = self.boot_id_count != peers.boot_id_count();
        guard!(
            "armed-for-earlier-epoch",
            was_active && is_new_epoch && !has_new_boot_ids
        );
        if was_active && (is_new_epoch || has_new_boot_ids) {
            cx.counters().aggregator_disarmed_for_membership += 1;
            self.disarm(now);
        }

        let needs_unicast =
            self.config.unicast || has_deaf_follower || self.unicast_until.is_some();
        if self.unicast != needs_unicast {
            self.unicast = needs_unicast;
            if was_active {
                self.disarm(now);
                return true;
            }
        }

        match self.state {
            State::Armed { .. } if self.lateness == Lateness::Missed => {
                cx.counters().agg_commits_missed += 1;
                let rearm_delay = self.handle_missed_commit(now);
                self.disarm(now + rearm_delay);
                return true;
            }
            State::Arming { retry_at } if now >= retry_at => {
                cx.counters().aggregator_arms_unanswered += 1;
                self.send_arm(peers, cx);
            }
            State::Disarmed { ask_at } if now >= ask_at => self.send_arm(peers, cx),
            State::Armed { .. } | State::Arming { .. } | State::Disarmed { .. } => {}
        }

        false
    }

    pub(crate) fn next_due(&self, raft: &Consensus) -> Option<Instant> {
        if !may_arm(raft) {
            return None;
        }

        match self.state {
            State::Disarmed { ask_at } => Some(ask_at),
            State::Arming { retry_at } => Some(retry_at),
            State::Armed { .. } => self.deadline().into_iter().chain(self.unicast_until).min(),
        }
    }

    fn send_arm(&mut self, peers: &Peers, cx: &mut Context<'_>) {
        let membership = cx.raft.membership();
        self.arm_sequence += 1;
        self.armed_epoch = membership.epoch;
        self.boot_id_count = peers.boot_id_count();
        self.state = State::Arming {
            retry_at: cx.now + self.back_off(),
        };

        let members = membership.members.iter().map(|(id, member)| ArmMember {
            id: *id,
            voter: !matches!(member.role, MemberRole::Learner { .. }),
            boot_id: if *id == self.config.me {
                self.config.boot_id
            } else {
                peers.boot_id(*id).unwrap_or(0)
            },
            address: member.addresses.peers,
        });
        let arm = Arm {
            request: self.arm_sequence,
            epoch: self.armed_epoch,
            first: self.term_start,
            unicast: self.unicast,
            members: members.collect(),
        };

        cx.counters().aggregator_arms_sent += 1;
        cx.out
            .send_to_aggregator(cx.raft.term(), &Message::Arm(arm));
    }

    /// Handles the reply to an Arm.
    pub(crate) fn handle_armed(&mut self, term: Term, armed: Armed, cx: &mut Context<'_>) {
        let is_awaiting_reply = matches!(self.state, State::Arming { .. });
        let is_reply = is_awaiting_reply && armed.request == self.arm_sequence;
        let is_current_term = term == cx.raft.term();
        guard!("armed-of-other-term", !is_current_term && is_reply);
        guard!("armed-of-other-request", is_current_term && !is_reply);
        // A late reply names an arm id that may have been set up for another term or other members.
        if (!is_current_term || !is_reply) && !mutated!(AnyArmedAccepted) {
            cx.counters().aggregator_arms_confirmed_late += 1;
            return;
        }

        self.disarm(Instant::FAR_FUTURE);
        self.state = State::Armed { id: armed.arm };
        self.last_sent = 0;
        self.reported_persisted = 0;
        cx.counters().aggregator_arms_confirmed += 1;
    }

    fn disarm(&mut self, ask_at: Instant) {
        self.state = State::Disarmed { ask_at };
        self.awaited_append = None;
        self.lateness = Lateness::InTime;
        self.announced = 0;
        self.cancelled_waits = 0;
        self.member_indexes.clear();
    }

    /// Returns the delay before the next Arm, and doubles it for the one after.
    fn back_off(&mut self) -> Duration {
        let wait = self.arm_backoff;
        self.arm_backoff = (wait * 2).min(self.config.timing.arm_retry_max);
        wait
    }

    pub(crate) fn check(&self) -> Result<(), String> {
        let is_idle = self.awaited_append.is_none() && self.lateness == Lateness::InTime;
        invariant!(
            self.arm_id().is_some() || is_idle,
            "an AggCommit is awaited in the state {:?}",
            self.state
        );
        invariant!(
            self.awaited_append
                .is_none_or(|awaited| awaited.last <= self.last_sent),
            "an AggCommit is awaited for an entry that was never sent"
        );
        Ok(())
    }
}

impl Aggregation {
    /// Returns the arm id for an Append that ends at `last`, or 0 to have it acknowledged directly.
    ///
    /// The aggregator adds a hop, so an idle group bypasses it. A group is idle if every entry
    /// within `Timing::fresh` committed before the next was sent.
    pub(crate) fn arm_id_for_append(
        &mut self,
        last: LogIndex,
        is_direct: bool,
        now: Instant,
        raft: &Consensus,
    ) -> u64 {
        let Some(arm) = self.arm_id() else { return 0 };
        if raft.commit() + 1 < last {
            self.busy_until = now + self.config.timing.fresh;
        }

        if is_direct || now >= self.busy_until {
            // Direct acknowledgements also cover earlier entries, so the awaited AggCommit may
            // never come.
            if self.awaited_append.take().is_some() {
                self.cancelled_waits += 1;
            }
            self.lateness = Lateness::InTime;
            if self.cancelled_waits >= CANCELLED_WAITS_MAX {
                self.disarm(now);
            }
            return 0;
        }

        self.record_append(now, last, raft.persisted());
        arm
    }

    fn record_append(&mut self, now: Instant, last: LogIndex, persisted: LogIndex) {
        self.last_sent = last;
        self.reported_persisted = persisted;
        self.awaited_append
            .get_or_insert(AwaitedAppend { last, sent_at: now });
    }

    pub(crate) fn announced(&self) -> LogIndex {
        self.announced
    }

    /// Reports the leader's persisted index to the aggregator, unless an Append already has.
    pub(crate) fn report_persisted(
        &mut self,
        applied: LogIndex,
        peers: &Peers,
        cx: &mut Context<'_>,
    ) {
        let Some(arm) = self.arm_id() else { return };
        let raft = cx.raft;
        let persisted = raft.persisted();

        // The aggregator waits only for entries sent under this arm id.
        if persisted <= self.reported_persisted || self.reported_persisted >= self.last_sent {
            return;
        }
        self.reported_persisted = persisted;

        let tag = peers
            .ack_tag(self.config.me, arm, persisted, raft)
            .unwrap_or(0);
        let ack = AppendAck {
            matched: persisted,
            applied,
            commit: raft.commit(),
            arm,
            epoch: raft.membership().epoch,
            tag,
            version: self.config.service.version(),
            ..AppendAck::default()
        };

        cx.counters().persisted_indexes_sent += 1;
        cx.out
            .send_to_aggregator(raft.term(), &Message::AppendAck(ack));
    }

    pub(crate) fn accept_agg_commit(
        &mut self,
        term: Term,
        commit: &AggCommit,
        cx: &mut Context<'_>,
    ) -> bool {
        let raft = cx.raft;
        let counters = cx.counters();
        if term != raft.term() {
            guard!(
                "agg-commit-of-other-term",
                self.arm_id() == Some(commit.arm)
            );
            counters.agg_commits_ignored_other_term += 1;
            return false;
        }
        if guard!("agg-commit-of-other-arm", self.arm_id() != Some(commit.arm))
            || guard!(
                "agg-commit-of-other-epoch",
                raft.membership().epoch != commit.epoch
            )
        {
            counters.agg_commits_ignored_other_arm += 1;
            return false;
        }

        counters.agg_commits_received += 1;
        self.cancelled_waits = 0;
        // With keys, the index isn't trusted yet, so `finish_agg_commit` records it.
        if !self.config.has_keys() {
            self.record_announced_commit(cx.now, commit.commit.min(raft.log().last()));
        }
        true
    }

    /// Returns whether a follower's indexes in an AggCommit are valid and new.
    pub(crate) fn accept_progress(
        &mut self,
        arm: u64,
        member: &MemberProgress,
        peers: &Peers,
        cx: &mut Context<'_>,
    ) -> bool {
        let last = cx.raft.log().last();
        if member.matched > last || member.applied > last {
            guard!("figures-beyond-log");
            cx.counters().agg_commit_indexes_ignored_beyond_log += 1;
            return false;
        }

        let known_matched = self
            .member_indexes
            .get(&member.id)
            .map_or(0, |indexes| indexes.matched);
        // AggCommits repeat each member's index, and only a higher one can commit anything, so the
        // others aren't worth hashing.
        if member.matched > known_matched && !peers.has_valid_ack_tag(arm, member, cx.raft) {
            guard!("figures-forged");
            cx.counters().agg_commit_indexes_ignored_unproved += 1;
            return false;
        }

        self.raise_member_indexes(member.id, member.matched, member.applied)
    }

    /// With cluster keys, records the announced commit index after Raft has counted the AggCommit's
    /// acknowledgements.
    ///
    /// The index is capped at Raft's own. If the rest is never proven, the AggCommit becomes
    /// overdue and the leader disarms.
    pub(crate) fn finish_agg_commit(&mut self, now: Instant, commit: &AggCommit, raft: &Consensus) {
        if self.config.has_keys() {
            self.record_announced_commit(now, commit.commit.min(raft.commit()));
        }
    }

    /// Updates the lateness of the awaited AggCommit. It counts as missed only on the second call
    /// after the deadline, when the I/O loop has read every datagram that arrived in time.
    pub(crate) fn check_deadline(&mut self, now: Instant) {
        self.lateness = match self.lateness {
            _ if self.deadline().is_none_or(|at| now < at) => Lateness::InTime,
            Lateness::InTime => Lateness::Due,
            Lateness::Due | Lateness::Missed => Lateness::Missed,
        };
    }

    fn deadline(&self) -> Option<Instant> {
        Some(self.awaited_append?.sent_at + self.timeout())
    }

    fn timeout(&self) -> Duration {
        self.rtt.timeout().max(self.timeout_floor)
    }

    /// Returns the delay before rearming.
    fn handle_missed_commit(&mut self, now: Instant) -> Duration {
        let timeout = self.timeout();
        self.rtt.timed_out(timeout);

        if !self.unicast && self.announced == 0 {
            self.failed_multicast_arms = self.failed_multicast_arms.saturating_add(1);
            if self.failed_multicast_arms == FAILED_MULTICAST_ARMS_MAX {
                tracing::warn!(
                    "the aggregator responds but commits nothing over multicast; switching it to \
                     unicast"
                );
            }
            if self.failed_multicast_arms >= FAILED_MULTICAST_ARMS_MAX {
                self.unicast_until = Some(now + UNICAST_FALLBACK_DURATION);
            }
        }

        self.timeout_floor = (timeout * 2).min(self.config.timing.append_retry_max);
        self.timeout_floor_changed_at = now;
        self.back_off()
    }

    /// Records the aggregator's commit index, and adapts the timeouts if it covers the awaited
    /// Append.
    fn record_announced_commit(&mut self, now: Instant, commit: LogIndex) {
        self.announced = self.announced.max(commit);
        let Some(awaited) = self.awaited_append.filter(|awaited| awaited.last <= commit) else {
            return;
        };
        verify!(
            awaited.last <= self.last_sent,
            "only an entry that was sent is awaited"
        );

        self.rtt.sample(now.since(awaited.sent_at));
        self.lateness = Lateness::InTime;
        self.arm_backoff = self.config.timing.arm_retry_min;
        if !self.unicast {
            self.failed_multicast_arms = 0;
        }
        if now.since(self.timeout_floor_changed_at) >= TIMEOUT_FLOOR_HALF_LIFE {
            self.timeout_floor /= 2;
            self.timeout_floor_changed_at = now;
        }

        // Only the first Append in flight was timed, so treat the rest as sent just now.
        self.awaited_append = if self.last_sent > commit {
            Some(AwaitedAppend {
                last: self.last_sent,
                sent_at: now,
            })
        } else {
            None
        };
    }

    /// Returns whether either index has advanced.
    fn raise_member_indexes(&mut self, id: MemberId, matched: LogIndex, applied: LogIndex) -> bool {
        let indexes = self.member_indexes.entry(id).or_default();
        let is_new = matched > indexes.matched || applied > indexes.applied;
        indexes.matched = indexes.matched.max(matched);
        indexes.applied = indexes.applied.max(applied);
        is_new
    }
}

fn may_arm(raft: &Consensus) -> bool {
    let membership = raft.membership();
    let is_stable =
        !membership.is_joint() && !raft.is_membership_uncommitted() || mutated!(ArmedDuringChange);
    is_stable && membership.voters().count() > 1 && !raft.is_transferring()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Mode;
    use crate::membership::Membership;
    use crate::node::context::context;
    use crate::node::fixture::*;

    /// A leader that has sent its first Arm message.
    fn asked() -> (Parts, Aggregation) {
        let (mut parts, _) = Parts::elected(|config| {
            config.mode = Mode::HovercraftPlusPlus;
            config.aggregator = Some(address(6000));
        });
        let mut aggregation = Aggregation::new(START, &parts.config, 1);
        aggregation.maintain(false, &parts.peers, context!(parts, START));
        assert!(matches!(
            parts.sent()[..],
            [(To::Aggregator, Message::Arm(Arm { request: 1, .. }))]
        ));
        (parts, aggregation)
    }

    /// A leader that has sent entry 1 under the arm id 9.
    fn armed() -> (Parts, Aggregation) {
        let (mut parts, mut aggregation) = asked();
        aggregation.handle_armed(1, Armed { request: 1, arm: 9 }, context!(parts, START));
        aggregation.record_append(START, 1, 1);
        (parts, aggregation)
    }

    #[test]
    fn only_the_reply_to_the_last_arm_message_of_this_term_arms() {
        for (term, request, arm) in [(1, 1, Some(9)), (0, 1, None), (1, 0, None)] {
            let (mut parts, mut aggregation) = asked();
            aggregation.handle_armed(term, Armed { request, arm: 9 }, context!(parts, START));
            assert_eq!(aggregation.arm_id(), arm);
        }
    }

    #[test]
    fn an_agg_commit_counts_only_with_the_term_arm_id_and_epoch_of_the_leader() {
        let (mut parts, mut aggregation) = armed();
        let epoch = group().epoch;
        for (term, arm, epoch, counts) in [
            (2, 9, epoch, false),
            (1, 8, epoch, false),
            (1, 9, epoch + 1, false),
            (1, 9, epoch, true),
        ] {
            let commit = AggCommit {
                arm,
                epoch,
                commit: 1,
                members: Vec::new(),
            };
            assert_eq!(
                aggregation.accept_agg_commit(term, &commit, context!(parts, START)),
                counts
            );
            assert_eq!(aggregation.awaited_append.is_some(), !counts);
        }
    }

    #[test]
    fn the_aggregator_is_armed_again_if_a_whole_membership_change_went_unnoticed() {
        let (mut parts, mut aggregation) = armed();
        parts.extend(vec![membership_entry(&Membership {
            epoch: 2,
            ..group()
        })]);
        parts.step(|raft| {
            raft.step_ack(
                member(2),
                1,
                &AppendAck {
                    matched: 2,
                    ..AppendAck::default()
                },
            )
        });
        assert!(may_arm(parts.replica.raft()), "the change is committed");

        aggregation.maintain(false, &parts.peers, context!(parts, START));
        assert_eq!(aggregation.arm_id(), None);
        assert!(matches!(
            parts.sent()[..],
            [(To::Aggregator, Message::Arm(Arm { epoch: 2, .. }))]
        ));
    }

    #[test]
    fn single_entries_pass_the_aggregator_only_while_the_group_is_busy() {
        let (parts, mut aggregation) = armed();
        let next = parts.replica.raft().commit() + 1;
        let idle = START + parts.config.timing.fresh;
        let steps = [
            (START, next, false),
            (START, next + 1, false),
            (START, next, false),
            (START, next, true),
        ];
        let arms = steps.map(|(now, last, is_direct)| {
            aggregation.arm_id_for_append(last, is_direct, now, parts.replica.raft())
        });
        assert_eq!((arms, aggregation.awaited_append), ([0, 9, 9, 0], None));
        assert_eq!(
            aggregation.arm_id_for_append(next, false, idle, parts.replica.raft()),
            0
        );
    }

    #[test]
    fn an_aggregator_that_is_always_overtaken_is_armed_again() {
        let (parts, mut aggregation) = armed();
        let last = parts.replica.raft().commit() + 2;
        for _ in 0..CANCELLED_WAITS_MAX {
            let arms = [false, true].map(|direct| {
                aggregation.arm_id_for_append(last, direct, START, parts.replica.raft())
            });
            assert_eq!(arms, [9, 0]);
        }

        assert_eq!(aggregation.arm_id(), None);
        assert_eq!(aggregation.next_due(parts.replica.raft()), Some(START));
    }

    #[test]
    fn figures_count_once_and_only_within_the_log() {
        let (mut parts, mut aggregation) = armed();
        let takes = |matched| {
            let figures = MemberProgress {
                id: member(2),
                matched,
                applied: 0,
                tag: 0,
            };
            aggregation.accept_progress(9, &figures, &parts.peers, context!(parts, START))
        };
        assert_eq!([2, 1, 1].map(takes), [false, true, false]);
    }

    #[test]
    fn an_agg_commit_is_missed_only_at_the_second_timeout_after_its_deadline() {
        let (mut parts, mut aggregation) = armed();
        let due = aggregation.next_due(parts.replica.raft()).unwrap();
        let must_retransmit = |now| {
            aggregation.check_deadline(now);
            aggregation.maintain(false, &parts.peers, context!(parts, now))
        };
        assert_eq!(
            [due - Duration::from_nanos(1), due, due].map(must_retransmit),
            [false, false, true]
        );
        assert_eq!(aggregation.arm_id(), None);
    }

    #[test]
    fn check_finds_an_agg_commit_that_is_awaited_without_an_arm_id() {
        assert_eq!(armed().1.check(), Ok(()));
        let (_, mut aggregation) = asked();
        aggregation.record_append(START, 1, 1);
        assert_broken(aggregation.check(), "is awaited");
    }
}
