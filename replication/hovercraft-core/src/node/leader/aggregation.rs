//! Mode `hovercraft++`: followers acknowledge to the aggregator, which answers with one message for
//! the whole group (protocol.md §8). [`hovercraft_multicast::aggregator`] is the other side.
//!
//! # The leader
//! The leader arms the aggregator after its election, and again whenever it may and the aggregator
//! is not armed. It never does so while the membership changes. While the aggregator is armed,
//! *new* entries go out with the arm id. Retransmitted entries go out without it and are
//! acknowledged directly, so nothing ever depends on the aggregator. If no [`AggCommit`] covers an
//! armed Append in time, new entries go out without an arm id too. The leader then arms again
//! later, and more and more rarely while that fails.
//!
//! The leader accepts an AggCommit only with its own arm id, term and epoch. Of each member it uses
//! only numbers that are new and within its own log. It never adopts the commit index of the
//! aggregator: the numbers count as acknowledgements, and Raft decides.
//!
//! # Followers
//! Without multicast, armed Appends come through the aggregator and count as if the leader had sent
//! them. After an armed Append, a follower acknowledges to the aggregator until it takes an Append
//! without an arm id. Replies to heartbeats and rejections go to the leader directly. So do all
//! acknowledgements during a change of the membership, and until the leader has accepted the
//! process. An AggCommit of the current term and of the epoch in the node's own log counts as a
//! *notice*: it commits only what was verified (§6.6).
//!
//! Messages of the aggregator do not show that any node is alive. Only heartbeats and the replies
//! to them do.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use r2p2::{Instant, RttEstimator};

use crate::config::{NodeConfig, Timing};
use crate::consensus::Consensus;
use crate::id::{LogIndex, MemberId, Term};
use crate::membership::MemberRole;
use crate::message::{AggCommit, AppendAck, Arm, ArmMember, Armed, Figures, Message};
use crate::node::context::Context;
use crate::node::peers::Peers;

/// Time without a late AggCommit after which the leader is less lenient.
const LENIENT_FOR: Duration = Duration::from_secs(1);

/// Number of armings without any commit index after which the leader suspects that multicast is
/// broken.
const FRUITLESS_MAX: u32 = 3;

/// Number of waits in a row that unarmed Appends may end. The leader then arms again, because among
/// many reads it would never notice that the aggregator has failed.
const EXEMPT_MAX: u32 = 4;

/// Time after which the leader tries multicast to the aggregator again. A failed attempt delays one
/// Append.
const UNICAST_FOR: Duration = Duration::from_secs(5);

/// State of the aggregator, as a leader knows it in its term.
#[derive(Debug)]
pub(crate) struct Aggregation {
    config: Arc<NodeConfig>,
    /// Index of the first entry of the term.
    first: LogIndex,
    state: State,
    /// Number of the last Arm message.
    request: u64,
    /// Epoch of the membership in the last Arm message.
    epoch: u64,
    /// Number of members whose boot ids were known at the last Arm message.
    heard: usize,
    /// Wait before the next Arm message.
    backoff: Duration,
    /// The first armed index that no AggCommit has covered yet, and when it was sent.
    awaited: Option<(LogIndex, Instant)>,
    lateness: Lateness,
    /// Minimum time for which the leader waits for an AggCommit. It doubles with every late one,
    /// and halves after a time without any.
    leniency: Duration,
    /// When `leniency` last changed.
    lenient_since: Instant,
    /// Time from an armed Append to its AggCommit.
    rtt: RttEstimator,
    /// Last index that was sent with this arm id.
    sent: LogIndex,
    /// Highest persisted index of this node that the aggregator was told.
    persisted_told: LogIndex,
    /// Highest commit index that the aggregator has announced under this arm id.
    announced: LogIndex,
    /// Matched and applied index of each member in the AggCommits so far.
    figures: BTreeMap<MemberId, (LogIndex, LogIndex)>,
    /// Whether the last Arm message has asked for copies instead of multicast.
    unicast: bool,
    /// Consecutive armings with multicast that have ended without any commit index.
    fruitless: u32,
    /// Until when multicast to or from the aggregator counts as broken.
    unicast_until: Option<Instant>,
    /// Until when the group counts as busy, so that single entries pass the aggregator too.
    busy_until: Instant,
    /// Number of waits for an AggCommit that an unarmed Append has ended, since the last AggCommit.
    exempt: u32,
}

/// How late the awaited AggCommit is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Lateness {
    InTime,
    /// The deadline has passed, but the AggCommit may wait in a socket because this node has not
    /// run.
    Due,
    /// The AggCommit was not in the sockets either.
    Missed,
}

/// Whether the aggregator is armed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    /// Followers acknowledge to the leader. The leader arms at `ask_at`.
    Off { ask_at: Instant },
    /// The leader has sent an Arm message, and retransmits it at `again_at`.
    Asked { again_at: Instant },
    /// Followers acknowledge to the aggregator under this arm id.
    Armed { id: u64 },
}

/// Arming.
impl Aggregation {
    /// State after an election: the leader arms at once. `first` is the index of the first entry of
    /// its term.
    pub(crate) fn new(now: Instant, config: &Arc<NodeConfig>, first: LogIndex) -> Self {
        let (timing, min) = (&config.timing, config.timing.aggregate_min);
        Self {
            config: Arc::clone(config),
            first,
            state: State::Off { ask_at: now },
            request: 0,
            epoch: 0,
            heard: 0,
            backoff: timing.arm_retry_min,
            awaited: None,
            lateness: Lateness::InTime,
            leniency: Duration::ZERO,
            lenient_since: now,
            rtt: RttEstimator::new(min * 4, min, timing.append_retry_max),
            sent: 0,
            persisted_told: 0,
            announced: 0,
            figures: BTreeMap::new(),
            unicast: false,
            fruitless: 0,
            unicast_until: None,
            busy_until: Instant::ZERO,
            exempt: 0,
        }
    }

    /// The arm id, if the aggregator is armed.
    pub(crate) fn arm(&self) -> Option<u64> {
        match self.state {
            State::Armed { id } => Some(id),
            State::Off { .. } | State::Asked { .. } => None,
        }
    }

    /// Whether the aggregator copies armed Appends to the followers, because multicast does not
    /// work.
    pub(crate) fn makes_copies(&self) -> bool {
        self.unicast
    }

    /// Arms the aggregator, or continues without it if it does not answer. Returns whether
    /// unacknowledged entries must be retransmitted now, without an arm id.
    pub(crate) fn maintain(&mut self, has_deaf_follower: bool, peers: &Peers, cx: &mut Context<'_>) -> bool {
        let now = cx.now;
        let may_arm = may_arm(cx.raft);
        let (epoch, heard) = (cx.raft.membership().epoch, peers.boot_id_count());
        let timing = self.config.timing;
        self.unicast_until.take_if(|until| now >= *until);
        let unicast = self.config.unicast || has_deaf_follower || self.unicast_until.is_some();
        let is_off = matches!(self.state, State::Off { .. });
        if !may_arm {
            if !is_off {
                cx.counters().aggregator_disarmed_for_membership += 1;
                self.disarm(now);
                return true;
            }
            return false;
        }
        if !is_off && (self.epoch, self.heard) != (epoch, heard) {
            // The aggregator does not know the boot id of the new member, so that member counts
            // only after the next arming.
            cx.counters().aggregator_disarmed_for_membership += 1;
            self.disarm(now);
        }
        if self.unicast != unicast {
            self.unicast = unicast;
            if !is_off {
                self.disarm(now);
                return true;
            }
        }
        match self.state {
            State::Armed { .. } if self.lateness == Lateness::Missed => {
                cx.counters().agg_commits_missed += 1;
                let wait = self.missed(now, &timing);
                self.disarm(now + wait);
                return true;
            }
            State::Asked { again_at } if now >= again_at => {
                cx.counters().aggregator_arms_unanswered += 1;
                self.send_arm(peers, cx);
            }
            State::Off { ask_at } if now >= ask_at => self.send_arm(peers, cx),
            State::Armed { .. } | State::Asked { .. } | State::Off { .. } => {}
        }
        false
    }

    /// Time at which the leader sends the next Arm message, or the awaited AggCommit is overdue.
    pub(crate) fn next_due(&self, raft: &Consensus) -> Option<Instant> {
        match self.state {
            _ if !may_arm(raft) => None,
            State::Off { ask_at } => Some(ask_at),
            State::Asked { again_at } => Some(again_at),
            State::Armed { .. } => self.deadline().into_iter().chain(self.unicast_until).min(),
        }
    }

    fn send_arm(&mut self, peers: &Peers, cx: &mut Context<'_>) {
        let (me, boot_id, timing) = (self.config.me, self.config.boot_id, self.config.timing);
        let membership = cx.raft.membership();
        let members = membership.members.iter().map(|(id, member)| ArmMember {
            id: *id,
            voter: !matches!(member.role, MemberRole::Learner { .. }),
            boot_id: if *id == me { boot_id } else { peers.boot_id(*id).unwrap_or(0) },
            address: member.addresses.peers,
        });
        let (members, epoch) = (members.collect(), membership.epoch);
        self.request += 1;
        (self.epoch, self.heard) = (epoch, peers.boot_id_count());
        let again_at = cx.now + self.back_off(&timing);
        self.state = State::Asked { again_at };
        let arm = Arm { request: self.request, epoch, first: self.first, unicast: self.unicast, members };
        cx.counters().aggregator_arms_sent += 1;
        cx.out.send_to_aggregator(cx.raft.term(), &Message::Arm(arm));
    }

    /// Handles the aggregator's reply to an Arm message. Only the reply to the last one of this
    /// term counts.
    pub(crate) fn handle_armed(&mut self, term: Term, armed: Armed, cx: &mut Context<'_>) {
        let is_asked = matches!(self.state, State::Asked { .. });
        let is_answer = is_asked && armed.request == self.request;
        if (term != cx.raft.term() || !is_answer) && !mutated!(AnyArmedAccepted) {
            cx.counters().aggregator_arms_confirmed_late += 1;
            return;
        }
        self.disarm(Instant::FAR_FUTURE);
        self.state = State::Armed { id: armed.arm };
        (self.sent, self.persisted_told) = (0, 0);
        cx.counters().aggregator_arms_confirmed += 1;
    }

    /// Continues without the aggregator, at least until `ask_at`.
    fn disarm(&mut self, ask_at: Instant) {
        self.state = State::Off { ask_at };
        self.awaited = None;
        self.lateness = Lateness::InTime;
        (self.announced, self.exempt) = (0, 0);
        self.figures.clear();
    }

    /// Returns the current wait, and doubles the next one.
    fn back_off(&mut self, timing: &Timing) -> Duration {
        let wait = self.backoff;
        self.backoff = (wait * 2).min(timing.arm_retry_max);
        wait
    }

    /// Checks that nothing is awaited of an aggregator that is not armed.
    pub(crate) fn check(&self) -> Result<(), String> {
        let is_idle = self.awaited.is_none() && self.lateness == Lateness::InTime;
        invariant!(self.arm().is_some() || is_idle, "an AggCommit is awaited in the state {:?}", self.state);
        invariant!(self.awaited.is_none_or(|(index, _)| index <= self.sent), "an entry is awaited that was not sent");
        Ok(())
    }
}

/// Armed Appends and their AggCommits.
impl Aggregation {
    /// Returns the arm id with which the new entries up to `last` are sent now, or 0. With `is_direct` the
    /// followers must acknowledge them to the leader.
    ///
    /// The aggregator adds a hop, so an idle group does without it. That is one whose entries have
    /// each been committed before the next, for as long as a follower counts as fresh.
    pub(crate) fn arm_for(&mut self, last: LogIndex, is_direct: bool, now: Instant, raft: &Consensus) -> u64 {
        let Some(arm) = self.arm() else { return 0 };
        if raft.commit() + 1 < last {
            self.busy_until = now + self.config.timing.fresh;
        }
        if is_direct || now >= self.busy_until {
            // These acknowledgements cover the earlier entries too, and the aggregator may get none.
            self.exempt += u32::from(self.awaited.take().is_some());
            self.lateness = Lateness::InTime;
            if self.exempt >= EXEMPT_MAX {
                self.disarm(now);
            }
            return 0;
        }
        self.sent(now, last, raft.persisted());
        arm
    }

    /// Notes that new entries up to `last` were sent with the arm id, and with them the persisted
    /// index of this node.
    fn sent(&mut self, now: Instant, last: LogIndex, persisted: LogIndex) {
        self.sent = last;
        self.persisted_told = persisted;
        self.awaited.get_or_insert((last, now));
    }

    /// The commit index that the aggregator has announced to all nodes under this arm id.
    pub(crate) fn announced(&self) -> LogIndex {
        self.announced
    }

    /// Tells the aggregator this leader's persisted index, unless an Append has told it already.
    pub(crate) fn report_persisted(&mut self, applied: LogIndex, peers: &Peers, cx: &mut Context<'_>) {
        let raft = cx.raft;
        let persisted = raft.persisted();
        let commit = raft.commit();
        let (epoch, version) = (raft.membership().epoch, self.config.service.version());
        let Some(arm) = self.arm() else { return };
        // The aggregator only waits for entries that were sent under this arm id.
        if persisted <= self.persisted_told || self.persisted_told >= self.sent {
            return;
        }
        self.persisted_told = persisted;
        let tag = peers.ack_tag(self.config.me, arm, persisted, raft).unwrap_or(0);
        let ack = AppendAck { matched: persisted, applied, commit, arm, epoch, tag, version, ..AppendAck::default() };
        cx.counters().persisted_indexes_sent += 1;
        cx.out.send_to_aggregator(raft.term(), &Message::AppendAck(ack));
    }

    /// Whether an AggCommit has this leader's term, epoch and arm id, so that its figures count.
    pub(crate) fn accepts(&mut self, term: Term, commit: &AggCommit, cx: &mut Context<'_>) -> bool {
        let raft = cx.raft;
        let counters = cx.counters();
        if term != raft.term() {
            counters.agg_commits_ignored_other_term += 1;
            return false;
        }
        if self.arm() != Some(commit.arm) || raft.membership().epoch != commit.epoch {
            counters.agg_commits_ignored_other_arm += 1;
            return false;
        }
        counters.agg_commits_received += 1;
        self.exempt = 0;
        if !self.config.has_keys() {
            self.announce(cx.now, commit.commit.min(raft.log().last()));
        }
        true
    }

    /// Whether the figures of a follower in an AggCommit are new, within the log, and proved by its
    /// tag.
    pub(crate) fn takes_figures(&mut self, arm: u64, member: &Figures, peers: &Peers, cx: &mut Context<'_>) -> bool {
        let last = cx.raft.log().last();
        if member.matched > last || member.applied > last {
            cx.counters().agg_commit_indexes_ignored_beyond_log += 1;
            return false;
        }
        let known = self.figures.get(&member.id).map_or(0, |known| known.0);
        if member.matched > known && !peers.is_genuine(arm, member, cx.raft) {
            cx.counters().agg_commit_indexes_ignored_unproved += 1;
            return false;
        }
        self.raise_figures(member.id, member.matched, member.applied)
    }

    /// Notes the commit index of an AggCommit after Raft has counted its figures. With keys, an
    /// aggregator that announces more than it proves counts as late, so the leader does without it.
    pub(crate) fn counted(&mut self, now: Instant, commit: &AggCommit, raft: &Consensus) {
        if self.config.has_keys() {
            self.announce(now, commit.commit.min(raft.commit()));
        }
    }

    /// Judges the awaited AggCommit. The driver has just read all datagrams that were there when
    /// the last timeout was due, so a second call after the deadline proves that it is missing.
    pub(crate) fn check_deadline(&mut self, now: Instant) {
        self.lateness = match self.lateness {
            _ if self.deadline().is_none_or(|at| now < at) => Lateness::InTime,
            Lateness::InTime => Lateness::Due,
            Lateness::Due | Lateness::Missed => Lateness::Missed,
        };
    }

    /// When the awaited AggCommit is overdue.
    fn deadline(&self) -> Option<Instant> {
        self.awaited.map(|(_, since)| since + self.timeout())
    }

    /// Time for which the leader waits for an AggCommit.
    fn timeout(&self) -> Duration {
        self.rtt.timeout().max(self.leniency)
    }

    /// Notes that an AggCommit was missed, and returns the time until the next arming.
    fn missed(&mut self, now: Instant, timing: &Timing) -> Duration {
        let timeout = self.timeout();
        self.rtt.timed_out(timeout);
        if !self.unicast && self.announced == 0 {
            self.fruitless = self.fruitless.saturating_add(1);
            if self.fruitless == FRUITLESS_MAX {
                tracing::warn!("the aggregator answers, but commits nothing by multicast; asking it to send copies");
            }
            if self.fruitless >= FRUITLESS_MAX {
                self.unicast_until = Some(now + UNICAST_FOR);
            }
        }
        self.leniency = (timeout * 2).min(timing.append_retry_max);
        self.lenient_since = now;
        self.back_off(timing)
    }

    /// Notes the commit index of an AggCommit.
    fn announce(&mut self, now: Instant, commit: LogIndex) {
        self.announced = self.announced.max(commit);
        let Some((index, since)) = self.awaited.filter(|(index, _)| *index <= commit) else { return };
        verify!(index <= self.sent, "only an entry that was sent is awaited");
        self.rtt.sample(now.since(since));
        if !self.unicast {
            self.fruitless = 0;
        }
        self.lateness = Lateness::InTime;
        if now.since(self.lenient_since) >= LENIENT_FOR {
            self.leniency /= 2;
            self.lenient_since = now;
        }
        self.backoff = self.config.timing.arm_retry_min;
        // Of the Appends in flight only the first was timed. The others count as sent now.
        self.awaited = (self.sent > commit).then_some((self.sent, now));
    }

    /// Notes the numbers of a member. Returns whether one of them has risen.
    fn raise_figures(&mut self, id: MemberId, matched: LogIndex, applied: LogIndex) -> bool {
        let known = self.figures.entry(id).or_default();
        let is_new = matched > known.0 || applied > known.1;
        *known = (matched.max(known.0), applied.max(known.1));
        is_new
    }
}

/// Whether followers may acknowledge to the aggregator: no change of the membership and no
/// leader transfer is under way, and the latest membership in the log is committed.
fn may_arm(raft: &Consensus) -> bool {
    let membership = raft.membership();
    let is_settled = !membership.is_joint() && !raft.is_membership_uncommitted() || mutated!(ArmedDuringChange);
    is_settled && membership.voters().count() > 1 && !raft.is_transferring()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Mode;
    use crate::node::context::context;
    use crate::node::fixture::*;

    /// A leader that has sent its first Arm message.
    fn asked() -> (Parts, Aggregation) {
        let (mut parts, _) =
            Parts::elected(|config| (config.mode, config.aggregator) = (Mode::HovercraftPlusPlus, Some(address(6000))));
        let mut aggregation = Aggregation::new(START, &parts.config, 1);
        aggregation.maintain(false, &parts.peers, context!(parts, START));
        assert!(matches!(parts.sent()[..], [(To::Aggregator, Message::Arm(Arm { request: 1, .. }))]));
        (parts, aggregation)
    }

    /// A leader that has sent entry 1 under the arm id 9.
    fn armed() -> (Parts, Aggregation) {
        let (mut parts, mut aggregation) = asked();
        aggregation.handle_armed(1, Armed { request: 1, arm: 9 }, context!(parts, START));
        aggregation.sent(START, 1, 1);
        (parts, aggregation)
    }

    #[test]
    fn only_the_reply_to_the_last_arm_message_of_this_term_arms() {
        for (term, request, arm) in [(1, 1, Some(9)), (0, 1, None), (1, 0, None)] {
            let (mut parts, mut aggregation) = asked();
            aggregation.handle_armed(term, Armed { request, arm: 9 }, context!(parts, START));
            assert_eq!(aggregation.arm(), arm);
        }
    }

    #[test]
    fn an_agg_commit_counts_only_with_the_term_arm_id_and_epoch_of_the_leader() {
        let (mut parts, mut aggregation) = armed();
        let epoch = group().epoch;
        for (term, arm, epoch, counts) in
            [(2, 9, epoch, false), (1, 8, epoch, false), (1, 9, epoch + 1, false), (1, 9, epoch, true)]
        {
            let commit = AggCommit { arm, epoch, commit: 1, members: Vec::new() };
            assert_eq!(aggregation.accepts(term, &commit, context!(parts, START)), counts);
            assert_eq!(aggregation.awaited.is_some(), !counts);
        }
    }

    #[test]
    fn single_entries_pass_the_aggregator_only_while_the_group_is_busy() {
        let (parts, mut aggregation) = armed();
        let (next, idle) = (parts.replica.raft().commit() + 1, START + parts.config.timing.fresh);
        let steps = [(START, next, false), (START, next + 1, false), (START, next, false), (START, next, true)];
        let arms = steps.map(|(now, last, is_direct)| aggregation.arm_for(last, is_direct, now, parts.replica.raft()));
        assert_eq!((arms, aggregation.awaited), ([0, 9, 9, 0], None));
        assert_eq!(aggregation.arm_for(next, false, idle, parts.replica.raft()), 0);
    }

    #[test]
    fn an_aggregator_that_is_always_overtaken_is_armed_again() {
        let (parts, mut aggregation) = armed();
        let last = parts.replica.raft().commit() + 2;
        for _ in 0..EXEMPT_MAX {
            assert_eq!(
                [false, true].map(|direct| aggregation.arm_for(last, direct, START, parts.replica.raft())),
                [9, 0]
            );
        }
        assert_eq!((aggregation.arm(), aggregation.next_due(parts.replica.raft())), (None, Some(START)));
    }

    #[test]
    fn figures_count_once_and_only_within_the_log() {
        let (mut parts, mut aggregation) = armed();
        let takes = |matched| {
            let figures = Figures { id: member(2), matched, applied: 0, tag: 0 };
            aggregation.takes_figures(9, &figures, &parts.peers, context!(parts, START))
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
        assert_eq!([due - Duration::from_nanos(1), due, due].map(must_retransmit), [false, false, true]);
        assert_eq!(aggregation.arm(), None);
    }

    #[test]
    fn check_finds_an_agg_commit_that_is_awaited_without_an_arm_id() {
        assert_eq!(armed().1.check(), Ok(()));
        let (_, mut aggregation) = asked();
        aggregation.sent(START, 1, 1);
        assert_broken(aggregation.check(), "is awaited");
    }
}
