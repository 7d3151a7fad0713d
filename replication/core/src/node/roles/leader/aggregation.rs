//! Mode `hovercraft++`: followers acknowledge to the aggregator, which answers with one message for
//! the whole group (docs/internals/protocol/aggregator.md). [`hovercraft_multicast::aggregator`] is
//! the other side.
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
//! *notice*: it commits only what was verified
//! (docs/internals/protocol/invariants.md#notices-commit-only-verified-entries).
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

/// Time without a late commit message (AggCommit) from the aggregator after which the leader halves
/// `leniency`, its minimum timeout for these messages.
const LENIENT_FOR: Duration = Duration::from_secs(1);

/// Number of times that the leader sets up (arms) the aggregator without getting any commit index
/// from it, before it suspects that multicast is broken.
const FRUITLESS_MAX: u32 = 3;

/// Limit on how many times in a row the leader may stop waiting for the aggregator, the process
/// that merges the followers' acknowledgements. The leader stops waiting for its commit message
/// when a later Append is acknowledged directly to the leader. At this limit, the leader sets up
/// the aggregator again. Without the limit, a leader that serves many reads would never notice that
/// the aggregator has failed.
const EXEMPT_MAX: u32 = 4;

/// Time for which the aggregator, which merges the followers' acknowledgements, is told to use
/// unicast after multicast has failed. The leader then tries multicast again. A failed attempt
/// delays one Append.
const UNICAST_FOR: Duration = Duration::from_secs(5);

/// The leader's knowledge, during one term, of the aggregator: the process that merges the
/// followers' acknowledgements.
#[derive(Debug)]
pub(crate) struct Aggregation {
    config: Arc<NodeConfig>,
    /// Index of the first entry of the term.
    first: LogIndex,
    state: State,
    /// Sequence number of the last Arm message, with which the leader sets up the aggregator.
    request: u64,
    /// Membership epoch (the count of membership changes) in the last Arm message, with which the
    /// leader sets up the aggregator.
    epoch: u64,
    /// Number of members that the leader had heard from when it last sent the aggregator its setup
    /// message (Arm). If the number changes, the leader sets up the aggregator again.
    heard: usize,
    /// Time to wait before the next attempt to set up (arm) the aggregator.
    backoff: Duration,
    /// The oldest Append for which the leader still awaits an AggCommit, the aggregator's summary
    /// of the followers' acknowledgements. Holds the index of the Append's last entry, and its send
    /// time.
    awaited: Option<(LogIndex, Instant)>,
    lateness: Lateness,
    /// Minimum time for which the leader waits for an AggCommit, the aggregator's summary of the
    /// followers' acknowledgements. It doubles whenever an AggCommit is late, and halves after a
    /// period in which none was late.
    leniency: Duration,
    /// When the minimum wait for the aggregator's commit message (`leniency`) last changed.
    lenient_since: Instant,
    /// Estimate of the time from sending an Append until the aggregator reports it as acknowledged,
    /// in an AggCommit message.
    rtt: RttEstimator,
    /// Last log index that the leader has sent in an Append whose acknowledgements go to the
    /// aggregator. It restarts at 0 whenever the leader sets up the aggregator.
    sent: LogIndex,
    /// Highest persisted index of this leader that it has reported to the aggregator.
    persisted_told: LogIndex,
    /// Highest commit index that the aggregator has announced since it was last set up (armed).
    announced: LogIndex,
    /// Match index and applied index of each member, as the aggregator has reported them in its
    /// AggCommit messages so far.
    figures: BTreeMap<MemberId, (LogIndex, LogIndex)>,
    /// Whether the leader, when it last set up the aggregator, asked it to reach the members by
    /// unicast instead of multicast.
    unicast: bool,
    /// Number of consecutive failed attempts to use the aggregator (the process that merges
    /// acknowledgements) over multicast. An attempt fails if the leader sets the aggregator up, but
    /// gets no commit index from it.
    fruitless: u32,
    /// Time until which the leader asks the aggregator (which merges the followers'
    /// acknowledgements) to use unicast, because multicast to or from it seems broken.
    unicast_until: Option<Instant>,
    /// Time until which the group counts as busy. Until then, followers send even the
    /// acknowledgements of single entries to the aggregator, the process that merges them for the
    /// leader.
    busy_until: Instant,
    /// Number of times that the leader stopped waiting for an AggCommit, the aggregator's summary
    /// of the followers' acknowledgements. It stops waiting when followers acknowledge a later
    /// Append directly to the leader. Each AggCommit resets the count to 0.
    exempt: u32,
}

/// How late the AggCommit is that the leader waits for. An AggCommit is the message in which the
/// aggregator merges the followers' acknowledgements.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Lateness {
    InTime,
    /// The aggregator's commit notice (AggCommit) is overdue. It may still be waiting in a socket,
    /// because this node's thread has not run.
    Due,
    /// The message in which the aggregator merges the followers' acknowledgements (AggCommit) has
    /// missed its deadline. The leader has read its sockets since then, and has still not received
    /// it.
    Missed,
}

/// Whether the aggregator is armed: set up by this leader to merge the followers' acknowledgements.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    /// Followers acknowledge to the leader. The leader tries to set up (arm) the aggregator at
    /// `ask_at`.
    Off { ask_at: Instant },
    /// The leader has asked the aggregator, with an Arm message, to merge the followers'
    /// acknowledgements. It repeats the request at `again_at` unless an answer arrives.
    Asked { again_at: Instant },
    /// The aggregator is set up for this leader, and followers send their acknowledgements to it.
    /// `id` is the id that it gave this setup.
    Armed { id: u64 },
}

/// Arming: setting up the aggregator for this leader's term and membership.
impl Aggregation {
    /// Creates the state in which a newly elected leader tracks the aggregator, the process that
    /// merges the followers' acknowledgements. A request to activate the aggregator is due at once.
    /// `first` is the index of the first entry of the leader's term.
    pub(crate) fn new(now: Instant, config: &Arc<NodeConfig>, first: LogIndex) -> Self {
        let timing = &config.timing;
        let min = config.timing.aggregate_min;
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

    /// The id under which the aggregator is currently set up (armed) for this leader; `None` if it
    /// is not.
    pub(crate) fn arm(&self) -> Option<u64> {
        match self.state {
            State::Armed { id } => Some(id),
            State::Off { .. } | State::Asked { .. } => None,
        }
    }

    /// Whether the aggregator forwards the leader's Appends to the followers by unicast, because
    /// multicast is switched off or does not work.
    pub(crate) fn makes_copies(&self) -> bool {
        self.unicast
    }

    /// Sets up the aggregator, the process that merges the followers' acknowledgements, or
    /// continues without it if it does not answer. With `has_deaf_follower`, multicast does not
    /// reach some follower, so the aggregator is asked to use unicast.
    ///
    /// Returns whether the leader must retransmit its unacknowledged entries now, so that followers
    /// acknowledge them directly.
    pub(crate) fn maintain(
        &mut self,
        has_deaf_follower: bool,
        peers: &Peers,
        cx: &mut Context<'_>,
    ) -> bool {
        let now = cx.now;
        let may_arm = may_arm(cx.raft);
        let epoch = cx.raft.membership().epoch;
        let heard = peers.boot_id_count();
        let timing = self.config.timing;
        self.unicast_until.take_if(|until| now >= *until);
        let unicast = self.config.unicast || has_deaf_follower || self.unicast_until.is_some();
        let is_off = matches!(self.state, State::Off { .. });
        if !may_arm {
            if !is_off {
                guard!("armed-during-change");
                cx.counters().aggregator_disarmed_for_membership += 1;
                self.disarm(now);
                return true;
            }
            return false;
        }
        guard!(
            "armed-for-earlier-epoch",
            !is_off && self.epoch != epoch && self.heard == heard
        );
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

    /// Returns when the leader's next timer for the aggregator expires. The aggregator is the
    /// process that merges the followers' acknowledgements. The timers cover the leader's next
    /// setup request (Arm), an overdue commit announcement from the aggregator, and the end of a
    /// fallback to unicast.
    pub(crate) fn next_due(&self, raft: &Consensus) -> Option<Instant> {
        match self.state {
            _ if !may_arm(raft) => None,
            State::Off { ask_at } => Some(ask_at),
            State::Asked { again_at } => Some(again_at),
            State::Armed { .. } => self.deadline().into_iter().chain(self.unicast_until).min(),
        }
    }

    fn send_arm(&mut self, peers: &Peers, cx: &mut Context<'_>) {
        let me = self.config.me;
        let boot_id = self.config.boot_id;
        let timing = self.config.timing;
        let membership = cx.raft.membership();
        let members = membership.members.iter().map(|(id, member)| ArmMember {
            id: *id,
            voter: !matches!(member.role, MemberRole::Learner { .. }),
            boot_id: if *id == me {
                boot_id
            } else {
                peers.boot_id(*id).unwrap_or(0)
            },
            address: member.addresses.peers,
        });
        let members = members.collect();
        let epoch = membership.epoch;
        self.request += 1;
        (self.epoch, self.heard) = (epoch, peers.boot_id_count());
        let again_at = cx.now + self.back_off(&timing);
        self.state = State::Asked { again_at };
        let arm = Arm {
            request: self.request,
            epoch,
            first: self.first,
            unicast: self.unicast,
            members,
        };
        cx.counters().aggregator_arms_sent += 1;
        cx.out
            .send_to_aggregator(cx.raft.term(), &Message::Arm(arm));
    }

    /// Handles the aggregator's reply to an Arm message, which asks it to combine the followers'
    /// acknowledgements. Only the reply to the last Arm of this term counts.
    pub(crate) fn handle_armed(&mut self, term: Term, armed: Armed, cx: &mut Context<'_>) {
        let is_asked = matches!(self.state, State::Asked { .. });
        let is_reply = is_asked && armed.request == self.request;
        guard!("armed-of-other-term", term != cx.raft.term() && is_reply);
        guard!(
            "armed-of-other-request",
            term == cx.raft.term() && !is_reply
        );
        if (term != cx.raft.term() || !is_reply) && !mutated!(AnyArmedAccepted) {
            cx.counters().aggregator_arms_confirmed_late += 1;
            return;
        }
        self.disarm(Instant::FAR_FUTURE);
        self.state = State::Armed { id: armed.arm };
        (self.sent, self.persisted_told) = (0, 0);
        cx.counters().aggregator_arms_confirmed += 1;
    }

    /// Makes the leader stop using the aggregator, the process that merges the followers'
    /// acknowledgements. The leader tries to set it up again at `ask_at` at the earliest.
    fn disarm(&mut self, ask_at: Instant) {
        self.state = State::Off { ask_at };
        self.awaited = None;
        self.lateness = Lateness::InTime;
        (self.announced, self.exempt) = (0, 0);
        self.figures.clear();
    }

    /// Returns the time to wait before the leader again asks the aggregator to merge its followers'
    /// acknowledgements (with an Arm message). Doubles that time for the following attempt, up to a
    /// limit.
    fn back_off(&mut self, timing: &Timing) -> Duration {
        let wait = self.backoff;
        self.backoff = (wait * 2).min(timing.arm_retry_max);
        wait
    }

    /// Checks that the leader awaits an AggCommit only while the aggregator is set up (armed), and
    /// only for an entry that was sent. An AggCommit is the message in which the aggregator merges
    /// the followers' acknowledgements.
    pub(crate) fn check(&self) -> Result<(), String> {
        let is_idle = self.awaited.is_none() && self.lateness == Lateness::InTime;
        invariant!(
            self.arm().is_some() || is_idle,
            "an AggCommit is awaited in the state {:?}",
            self.state
        );
        invariant!(
            self.awaited.is_none_or(|(index, _)| index <= self.sent),
            "an entry is awaited that was not sent"
        );
        Ok(())
    }
}

/// Methods for Appends that followers acknowledge to the aggregator, a process that merges
/// acknowledgements for the leader. They also handle the AggCommit messages in which the aggregator
/// announces the commit index.
impl Aggregation {
    /// Decides whether followers acknowledge the new entries up to `last` to the leader or to the
    /// aggregator, a process that merges acknowledgements. Returns the id to put in the Append: 0
    /// selects the leader, and any other value the aggregator. The result is always 0 if
    /// `is_direct` is set.
    ///
    /// The aggregator adds a hop, so an idle group bypasses it. A group is idle if each entry
    /// during the last `Timing::fresh` was committed before the next was sent.
    pub(crate) fn arm_for(
        &mut self,
        last: LogIndex,
        is_direct: bool,
        now: Instant,
        raft: &Consensus,
    ) -> u64 {
        let Some(arm) = self.arm() else { return 0 };
        if raft.commit() + 1 < last {
            self.busy_until = now + self.config.timing.fresh;
        }
        if is_direct || now >= self.busy_until {
            // These acknowledgements cover the earlier entries too, and the aggregator may get
            // none.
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

    /// Records that the leader has sent the entries up to `last`, along with its own `persisted`
    /// index. The followers will acknowledge these entries to the aggregator, the process that
    /// merges acknowledgements.
    fn sent(&mut self, now: Instant, last: LogIndex, persisted: LogIndex) {
        self.sent = last;
        self.persisted_told = persisted;
        self.awaited.get_or_insert((last, now));
    }

    /// The highest commit index that the aggregator has announced to all nodes since the leader
    /// last set it up. The aggregator is a process that merges the followers' acknowledgements.
    pub(crate) fn announced(&self) -> LogIndex {
        self.announced
    }

    /// Tells the aggregator, which merges acknowledgements, up to which index this leader has
    /// persisted its log. Does nothing if an Append has already carried that index. The message
    /// also reports `applied`, the leader's applied index.
    pub(crate) fn report_persisted(
        &mut self,
        applied: LogIndex,
        peers: &Peers,
        cx: &mut Context<'_>,
    ) {
        let raft = cx.raft;
        let persisted = raft.persisted();
        let commit = raft.commit();
        let epoch = raft.membership().epoch;
        let version = self.config.service.version();
        let Some(arm) = self.arm() else { return };
        // The aggregator only waits for entries that were sent under this arm id.
        if persisted <= self.persisted_told || self.persisted_told >= self.sent {
            return;
        }
        self.persisted_told = persisted;
        let tag = peers
            .ack_tag(self.config.me, arm, persisted, raft)
            .unwrap_or(0);
        let ack = AppendAck {
            matched: persisted,
            applied,
            commit,
            arm,
            epoch,
            tag,
            version,
            ..AppendAck::default()
        };
        cx.counters().persisted_indexes_sent += 1;
        cx.out
            .send_to_aggregator(raft.term(), &Message::AppendAck(ack));
    }

    /// Whether the members' indexes in an AggCommit (the aggregator's summary of acknowledgements)
    /// count. It must have this leader's term and membership epoch, and the id of the aggregator's
    /// current setup.
    pub(crate) fn accepts(&mut self, term: Term, commit: &AggCommit, cx: &mut Context<'_>) -> bool {
        let raft = cx.raft;
        let counters = cx.counters();
        if term != raft.term() {
            guard!("agg-commit-of-other-term", self.arm() == Some(commit.arm));
            counters.agg_commits_ignored_other_term += 1;
            return false;
        }
        if guard!("agg-commit-of-other-arm", self.arm() != Some(commit.arm))
            || guard!(
                "agg-commit-of-other-epoch",
                raft.membership().epoch != commit.epoch
            )
        {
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

    /// Records a follower's match index and applied index, as relayed by the aggregator that merges
    /// acknowledgements. Returns whether they were accepted and are new. Both must lie within the
    /// leader's log. A higher match index must also carry the follower's valid authentication tag
    /// for `arm`, the id of the aggregator's setup.
    pub(crate) fn takes_figures(
        &mut self,
        arm: u64,
        member: &Figures,
        peers: &Peers,
        cx: &mut Context<'_>,
    ) -> bool {
        let last = cx.raft.log().last();
        if member.matched > last || member.applied > last {
            guard!("figures-beyond-log");
            cx.counters().agg_commit_indexes_ignored_beyond_log += 1;
            return false;
        }
        let known = self.figures.get(&member.id).map_or(0, |known| known.0);
        if member.matched > known && !peers.is_genuine(arm, member, cx.raft) {
            guard!("figures-forged");
            cx.counters().agg_commit_indexes_ignored_unproved += 1;
            return false;
        }
        self.raise_figures(member.id, member.matched, member.applied)
    }

    /// Records the commit index announced in `commit` by the aggregator, the process that merges
    /// the followers' acknowledgements. Call this after Raft has processed the acknowledgements in
    /// that message. Does nothing unless the cluster uses authentication keys.
    ///
    /// The recorded index is capped at Raft's own commit index, so an announcement counts only as
    /// far as the acknowledgements prove it. If the rest stays unproven, the leader treats the
    /// announcement as overdue and stops using the aggregator.
    pub(crate) fn counted(&mut self, now: Instant, commit: &AggCommit, raft: &Consensus) {
        if self.config.has_keys() {
            self.announce(now, commit.commit.min(raft.commit()));
        }
    }

    /// Checks whether the AggCommit that the leader awaits, the aggregator's summary of the
    /// followers' acknowledgements, is late. Only the second call after the deadline counts it as
    /// missing. By then, the I/O loop has read all datagrams that had arrived by the deadline.
    pub(crate) fn check_deadline(&mut self, now: Instant) {
        self.lateness = match self.lateness {
            _ if self.deadline().is_none_or(|at| now < at) => Lateness::InTime,
            Lateness::InTime => Lateness::Due,
            Lateness::Due | Lateness::Missed => Lateness::Missed,
        };
    }

    /// Time at which the commit announcement (AggCommit) that the leader awaits from the aggregator
    /// is overdue. `None` if it awaits none.
    fn deadline(&self) -> Option<Instant> {
        self.awaited.map(|(_, since)| since + self.timeout())
    }

    /// Time for which the leader waits for an AggCommit, the message in which the aggregator merges
    /// the followers' acknowledgements.
    fn timeout(&self) -> Duration {
        self.rtt.timeout().max(self.leniency)
    }

    /// Records that the aggregator's commit message (AggCommit) did not arrive in time. Returns how
    /// long the leader waits before it sets up the aggregator again.
    fn missed(&mut self, now: Instant, timing: &Timing) -> Duration {
        let timeout = self.timeout();
        self.rtt.timed_out(timeout);
        if !self.unicast && self.announced == 0 {
            self.fruitless = self.fruitless.saturating_add(1);
            if self.fruitless == FRUITLESS_MAX {
                tracing::warn!(
                    "the aggregator answers, but commits nothing by multicast; asking it to send \
                     copies"
                );
            }
            if self.fruitless >= FRUITLESS_MAX {
                self.unicast_until = Some(now + UNICAST_FOR);
            }
        }
        self.leniency = (timeout * 2).min(timing.append_retry_max);
        self.lenient_since = now;
        self.back_off(timing)
    }

    /// Records the commit index that the aggregator has announced in an AggCommit message. If it
    /// covers the awaited Append, also updates the round-trip estimate.
    fn announce(&mut self, now: Instant, commit: LogIndex) {
        self.announced = self.announced.max(commit);
        let Some((index, since)) = self.awaited.filter(|(index, _)| *index <= commit) else {
            return;
        };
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

    /// Records a member's match index and applied index, as the aggregator has reported them.
    /// Returns whether either has risen.
    fn raise_figures(&mut self, id: MemberId, matched: LogIndex, applied: LogIndex) -> bool {
        let known = self.figures.entry(id).or_default();
        let is_new = matched > known.0 || applied > known.1;
        *known = (matched.max(known.0), applied.max(known.1));
        is_new
    }
}

/// Whether followers may acknowledge to the aggregator. The group must have several voters, the
/// latest membership must be committed and not joint, and no leader transfer may be under way.
fn may_arm(raft: &Consensus) -> bool {
    let membership = raft.membership();
    let is_settled =
        !membership.is_joint() && !raft.is_membership_uncommitted() || mutated!(ArmedDuringChange);
    is_settled && membership.voters().count() > 1 && !raft.is_transferring()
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
            (config.mode, config.aggregator) = (Mode::HovercraftPlusPlus, Some(address(6000)))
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
                aggregation.accepts(term, &commit, context!(parts, START)),
                counts
            );
            assert_eq!(aggregation.awaited.is_some(), !counts);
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
        assert_eq!(aggregation.arm(), None);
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
            aggregation.arm_for(last, is_direct, now, parts.replica.raft())
        });
        assert_eq!((arms, aggregation.awaited), ([0, 9, 9, 0], None));
        assert_eq!(
            aggregation.arm_for(next, false, idle, parts.replica.raft()),
            0
        );
    }

    #[test]
    fn an_aggregator_that_is_always_overtaken_is_armed_again() {
        let (parts, mut aggregation) = armed();
        let last = parts.replica.raft().commit() + 2;
        for _ in 0..EXEMPT_MAX {
            assert_eq!(
                [false, true].map(|direct| aggregation.arm_for(
                    last,
                    direct,
                    START,
                    parts.replica.raft()
                )),
                [9, 0]
            );
        }
        assert_eq!(
            (
                aggregation.arm(),
                aggregation.next_due(parts.replica.raft())
            ),
            (None, Some(START))
        );
    }

    #[test]
    fn figures_count_once_and_only_within_the_log() {
        let (mut parts, mut aggregation) = armed();
        let takes = |matched| {
            let figures = Figures {
                id: member(2),
                matched,
                applied: 0,
                tag: 0,
            };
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
        assert_eq!(
            [due - Duration::from_nanos(1), due, due].map(must_retransmit),
            [false, false, true]
        );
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
