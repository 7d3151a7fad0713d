//! Elections: when a node suspects its leader, and when it campaigns
//! (docs/internals/protocol/elections.md#leader-dies).
//!
//! A suspicion does no harm: the node only becomes willing to vote, and asks the other voters for
//! pre-votes. Nodes campaign at staggered times, in the order of their ids. If two nodes ask each
//! other, the one with the shorter log yields, or else the one with the higher id. A node that is
//! asked by a candidate with a shorter log than its own campaigns at once.

mod failure_detector;
mod transfer_pause;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use r2p2::Instant;

use self::failure_detector::FailureDetector;
use self::transfer_pause::TransferPause;
use crate::config::{NodeConfig, Timing};
use crate::consensus::{Consensus, Role};
use crate::id::{MemberId, Term};
use crate::message::{Message, Vote, VoteReply};
use crate::node::context::Context;
use crate::node::output::Outbox;
use crate::node::output::status::ElectionStatus;
use crate::node::replica::Replica;

/// Reason why a node suspects that its leader has failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SuspicionReason {
    /// The operating system of the leader's machine has reported the end of its process.
    ConnectionEnded,
    /// The leader was silent for too long.
    Silence,
    /// The leader has asked this node to take over.
    AskedTo,
}

impl SuspicionReason {
    /// Returns the text by which [`ElectionStatus::suspected_because`] reports this reason for
    /// suspecting that the leader has failed.
    fn name(self) -> &'static str {
        match self {
            Self::ConnectionEnded => "connection ended",
            Self::Silence => "silence",
            Self::AskedTo => "asked to",
        }
    }
}

/// How a node treats another candidate's request for a vote, given that it may be collecting
/// pre-votes for itself at the same time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Rivalry {
    /// Raft answers the vote request as usual, without special treatment of a rival candidate.
    Answer,
    /// This node yields to the rival candidate: it stops collecting pre-votes for itself, and then
    /// answers the rival's request. This applies if the rival has a more up-to-date log, or an
    /// equal log and a lower id.
    GiveWay,
    /// Do not reply to the rival candidate, which will yield when this node's own pre-vote request
    /// reaches it. This applies if this node has only just sent that request, and would win. Its
    /// log is then more up to date, or equal while its id is lower.
    Withhold,
}

/// A node's view of the last and the next election.
#[derive(Debug)]
pub(crate) struct Election {
    config: Arc<NodeConfig>,
    /// The leader that was heard last, and its term.
    leader: Option<(Term, MemberId)>,
    failure_detector: FailureDetector,
    /// When the last packet of the leader came.
    heard_at: Instant,
    /// Exact deadline at which this follower suspects a silent leader, under the shortened timeout
    /// used while a client request waits for a log entry. It is set once enough Raft ticks have
    /// passed. Counting ticks alone could fire the timeout up to one tick early.
    overdue_at: Option<Instant>,
    /// On the leader: the followers that have sent packets other than acknowledgements since a
    /// quorum was last heard.
    alive: BTreeSet<MemberId>,
    /// When and why this node last suspected that its leader had failed.
    suspected: Option<(Instant, SuspicionReason)>,
    /// Whether this node suspects that the leader has failed. Cleared when it hears from a leader
    /// again.
    is_suspected: bool,
    /// Time at which this node starts an election, unless it first hears from a leader or another
    /// candidate.
    campaign_at: Option<Instant>,
    /// Requests for pre-votes that came while this node still followed a leader.
    early: BTreeMap<MemberId, (Instant, Term, Vote)>,
    /// The election for which this node campaigns.
    campaign: Option<Campaign>,
    /// When this node was elected, if it leads the current term.
    elected: Option<Instant>,
    /// When this node, as the leader, committed the first entry of its term.
    committed: Option<Instant>,
    transfer_pause: TransferPause,
}

/// An election for which this node campaigns.
#[derive(Clone, Copy, Debug)]
struct Campaign {
    since: Instant,
    /// When to retransmit the requests for votes.
    again_at: Instant,
    /// The current retransmission timeout of the vote requests, which ends at `again_at`.
    wait: Duration,
    /// Whether the previous leader has asked for this election (a leader transfer).
    is_transfer: bool,
}

/// Methods that decide when this node suspects that the leader has failed.
impl Election {
    /// Creates the state of a node that has not heard a leader yet.
    pub(crate) fn new(config: &Arc<NodeConfig>) -> Self {
        Self {
            config: Arc::clone(config),
            leader: None,
            failure_detector: FailureDetector::new(config.timing.tick),
            heard_at: Instant::ZERO,
            overdue_at: None,
            alive: BTreeSet::new(),
            suspected: None,
            is_suspected: false,
            campaign_at: None,
            early: BTreeMap::new(),
            campaign: None,
            elected: None,
            committed: None,
            transfer_pause: TransferPause::default(),
        }
    }

    /// Whether to handle a message from `from`, the leader of `term`, because that leader may still
    /// be alive.
    ///
    /// Returns false for one tick after the leader's process was reported dead. A message that
    /// arrives then was sent before the process died, so it must not end this node's suspicion of
    /// the leader. Such messages are only counted, in `out`.
    pub(crate) fn may_be_alive(
        &self,
        now: Instant,
        from: MemberId,
        term: Term,
        out: &mut Outbox,
    ) -> bool {
        let Self {
            leader,
            suspected,
            is_suspected,
            ..
        } = self;
        let has_just_ended = |(at, reason): (Instant, SuspicionReason)| {
            reason == SuspicionReason::ConnectionEnded && now.since(at) < self.config.timing.tick
        };
        let is_dead =
            *is_suspected && *leader == Some((term, from)) && suspected.is_some_and(has_just_ended);
        out.counters_mut().peer_messages_ignored_process_ended += u64::from(is_dead);
        !is_dead
    }

    /// Notes that `from` leads the current `term` and is alive. If it was suspected in the same
    /// term, that was a false alarm.
    pub(crate) fn note_leader_alive(
        &mut self,
        now: Instant,
        from: MemberId,
        term: Term,
        out: &mut Outbox,
    ) {
        let heard = Some((term, from));
        if self.leader == heard {
            self.failure_detector.confirmed(now.since(self.heard_at));
            if self.is_suspected {
                out.counters_mut().leader_suspicions_withdrawn += 1;
            }
        } else {
            self.failure_detector.begin();
            self.leader = heard;
        }
        self.is_suspected = false;
        (self.heard_at, self.overdue_at, self.campaign_at) = (now, None, None);
    }

    /// Records a packet that shows only that the member `from` is alive. A congested link may drop
    /// or delay all heartbeats, or all acknowledgements, while such packets arrive.
    pub(crate) fn note_packet(&mut self, now: Instant, from: MemberId, replica: &mut Replica) {
        if replica.raft().is_leader() {
            self.alive.insert(from);
        } else if replica.raft().leader() == Some(from) {
            self.failure_detector.heard(now.since(self.heard_at));
            (self.heard_at, self.overdue_at) = (now, None);
            replica.exempt_leader();
        }
    }

    /// Notes that this follower has received a request which its leader has not ordered yet.
    pub(crate) fn note_request(&mut self) {
        self.failure_detector.await_append();
    }

    /// Notes that this node has missed a tick, because it did not run.
    pub(crate) fn note_missed_tick(&mut self) {
        self.failure_detector.missed_tick();
    }

    /// Records that this node's tick was late by `stalled` while it was the leader.
    pub(crate) fn note_stall_as_leader(&mut self, stalled: Duration) {
        self.failure_detector.stalled_as_leader(stalled);
    }

    /// Advances a follower's failure detector by one tick. Returns whether the leader has been
    /// silent for the usual timeout (the one that applies even if no request waits).
    pub(crate) fn is_leader_silent(&mut self, raft: &Consensus) -> bool {
        let is_too_long = self.failure_detector.tick();
        let has_leader = raft.leader().is_some();
        // A learner cannot hasten an election. It only forgets a silent leader, so as not to report
        // it.
        let short_limit = self
            .failure_detector
            .reached_short_limit()
            .filter(|_| has_leader && raft.is_voter());
        self.overdue_at = short_limit.map(|limit| self.heard_at + limit);
        is_too_long && has_leader
    }

    /// Returns whether the leader has missed the shortened timeout that applies while a client
    /// request is waiting for a log entry. Returning true clears the deadline, so each miss is
    /// reported only once.
    pub(crate) fn take_overdue(&mut self, now: Instant) -> bool {
        self.overdue_at.take_if(|at| now >= *at).is_some()
    }

    /// Returns whether this leader has gone too long without hearing from a quorum. It is called at
    /// every tick, and counts the ticks of silence. `has_acknowledged` says whether a voter has
    /// sent an acknowledgement since a full quorum last did.
    ///
    /// Like a follower, the leader measures the silence in its own ticks. It tolerates the same
    /// number, but at least the minimum election timeout. On an overloaded machine, a node is often
    /// descheduled for longer than an election timeout. If the leader measured elapsed time, it
    /// would then stop its heartbeats, although the followers would still answer them.
    pub(crate) fn is_quorum_silent(
        &mut self,
        has_acknowledged: impl Fn(MemberId) -> bool,
        replica: &mut Replica,
    ) -> bool {
        let Self {
            failure_detector,
            alive,
            ..
        } = self;
        let membership = replica.raft().membership();
        if membership.is_quorum(&has_acknowledged) {
            failure_detector.confirmed(Duration::MAX);
            alive.clear();
        } else if membership.is_quorum(|id| has_acknowledged(id) || alive.contains(&id)) {
            failure_detector.heard(Duration::MAX);
            alive.clear();
        }
        let is_too_long = failure_detector.tick()
            && failure_detector.silent() >= Timing::ELECTION_TICKS as u32
            || failure_detector.is_exhausted();
        // The `raft` crate deposes a leader that has not heard a quorum in an election timeout. But
        // followers that do not run cannot elect another leader, and will answer the heartbeats
        // that wait in their sockets.
        if !failure_detector.is_exhausted() {
            replica.exempt_followers();
        }
        is_too_long
    }

    /// Counts a suspicion of the leader, and keeps its time and reason for the status report.
    pub(crate) fn note_suspicion(
        &mut self,
        now: Instant,
        reason: SuspicionReason,
        out: &mut Outbox,
    ) {
        let counters = out.counters_mut();
        *match reason {
            SuspicionReason::ConnectionEnded => &mut counters.leader_suspected_process_ended,
            SuspicionReason::Silence => &mut counters.leader_suspected_silent,
            SuspicionReason::AskedTo => &mut counters.leader_suspected_transfer,
        } += 1;
        self.suspected = Some((now, reason));
    }

    /// Marks the leader as suspected, and schedules this node's campaign, staggered by node id.
    /// Returns the recent pre-vote requests that this node refused because it still had a leader,
    /// as (candidate, term, request).
    #[must_use]
    pub(crate) fn suspect(
        &mut self,
        now: Instant,
        reason: SuspicionReason,
        replica: &mut Replica,
        out: &mut Outbox,
    ) -> Vec<(MemberId, Term, Vote)> {
        self.note_suspicion(now, reason, out);
        tracing::info!(node = %self.config.me.node(), reason = reason.name(), "the leader is suspected");
        let leader = replica.raft().leader();
        replica.doubt_leader();
        (self.is_suspected, self.overdue_at) = (true, None);
        let is_earlier = |id: &MemberId| *id < self.config.me && Some(*id) != leader;
        let turns = replica
            .raft()
            .membership()
            .incoming()
            .filter(is_earlier)
            .count() as u32;
        self.campaign_at = Some(now + turn(&self.config.timing) * turns);
        let is_recent = |at| now.since(at) <= self.config.timing.append_retry_max;
        let early = std::mem::take(&mut self.early).into_iter();
        early
            .filter_map(|(from, (at, term, vote))| is_recent(at).then_some((from, term, vote)))
            .collect()
    }

    /// The last leader, if it is suspected and has not been heard again.
    pub(crate) fn suspected_leader(&self) -> Option<MemberId> {
        self.leader
            .filter(|_| self.is_suspected)
            .map(|(_, leader)| leader)
    }

    /// Records that another leader has transferred leadership because it did not receive the
    /// clients' requests. `count` is the number of such transfers in a row.
    pub(crate) fn note_deaf_leader(&mut self, now: Instant, count: u8) {
        self.transfer_pause
            .note(now, self.config.timing.deaf_window, count);
    }

    /// The backoff between leader transfers that happen because the leader does not receive the
    /// clients' requests.
    pub(crate) fn transfer_pause(&mut self) -> &mut TransferPause {
        &mut self.transfer_pause
    }
}

/// Vote requests, and the scheduling of this node's campaign.
impl Election {
    /// Decides whether this node gives way to the candidate `from`, if both collect pre-votes for
    /// the same term. The more up-to-date log wins, and then the lower id.
    pub(crate) fn rivalry(
        &self,
        now: Instant,
        from: MemberId,
        term: Term,
        vote: &Vote,
        raft: &Consensus,
    ) -> Rivalry {
        if !is_question(term, vote, raft) || !raft.is_asking() {
            Rivalry::Answer
        } else if (raft.last(), Reverse(self.config.me))
            < ((vote.last_term, vote.last), Reverse(from))
        {
            Rivalry::GiveWay
        } else if self
            .campaign
            .is_some_and(|campaign| now.since(campaign.since) < self.config.timing.tick)
        {
            Rivalry::Withhold
        } else {
            Rivalry::Answer
        }
    }

    /// Reschedules this node's own election campaign after Raft has answered the vote request
    /// `vote` of the candidate `from`.
    ///
    /// If this node still follows a leader and the request is for a pre-vote, the request is saved.
    /// If this node suspects a moment later that the leader has failed, [`Self::suspect`] returns
    /// the saved request. The candidate then need not retransmit it.
    pub(crate) fn note_vote(
        &mut self,
        now: Instant,
        from: MemberId,
        term: Term,
        vote: &Vote,
        raft: &Consensus,
    ) {
        let is_question = is_question(term, vote, raft);
        if raft.leader().is_some() {
            if is_question && !raft.is_leader() {
                let early = &mut self.early;
                early.retain(|_, (at, ..)| now.since(*at) <= self.config.timing.append_retry_max);
                early.insert(from, (now, term, *vote));
            }
            return;
        }
        // A node with a shorter log cannot get this node's vote. Waiting until it has found that
        // out would only cost time.
        if raft.last() > (vote.last_term, vote.last) {
            self.campaign_at = Some(now);
        } else if is_question && self.is_suspected {
            self.campaign_at = Some(now + self.config.timing.tick);
        }
    }

    /// Returns whether a vote reply is addressed to this node's current process, and not to one
    /// from before a restart. Any other reply is counted and must be ignored. An earlier process of
    /// this node may already have used that vote to lead the same term
    /// (docs/internals/protocol/restart.md).
    pub(crate) fn accepts_vote(&self, reply: &VoteReply, out: &mut Outbox) -> bool {
        let is_mine =
            (reply.boot_id, reply.process) == (self.config.boot_id, self.config.process());
        out.counters_mut().peer_messages_ignored_process_ended += u64::from(!is_mine);
        !guard!("vote-for-earlier-process", !is_mine)
    }

    /// Whether this node should campaign now: its scheduled time has come, and it knows no leader.
    /// Returns true only once for each scheduled time.
    pub(crate) fn take_turn(&mut self, now: Instant, raft: &Consensus) -> bool {
        self.campaign_at.take_if(|at| now >= *at).is_some()
            && raft.role() == Role::Follower
            && raft.leader().is_none()
    }

    /// Retransmits the requests for votes, if they may have been lost.
    pub(crate) fn retransmit_requests(
        &mut self,
        now: Instant,
        replica: &Replica,
        out: &mut Outbox,
    ) {
        let raft = replica.raft();
        let timing = self.config.timing;
        let Some(campaign) = self
            .campaign
            .as_mut()
            .filter(|campaign| now >= campaign.again_at)
        else {
            return;
        };
        campaign.wait = (campaign.wait * 2).min(timing.append_retry_max);
        campaign.again_at = now + campaign.wait;
        let is_transfer = campaign.is_transfer;
        // The first requests wait until the term is persisted, and have not been sent yet.
        if !replica.is_term_safe() {
            guard!("vote-request-again-before-disk");
            return;
        }
        let Some((term, vote)) = raft.request_for_votes(is_transfer) else {
            return;
        };
        for voter in raft
            .membership()
            .voters()
            .filter(|voter| *voter != self.config.me)
        {
            out.send(voter.node(), term, &Message::Vote(vote));
        }
    }

    /// Time at which this node suspects its leader, campaigns, or retransmits its requests for
    /// votes.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        let again = self.campaign.map(|campaign| campaign.again_at);
        self.campaign_at
            .into_iter()
            .chain(again)
            .chain(self.overdue_at)
            .min()
    }

    /// Updates the election state after this node's term or role has changed. `before` is the
    /// former term and role.
    pub(crate) fn follow_role(&mut self, before: (Term, Role), cx: &mut Context<'_>) {
        let now = cx.now;
        let term = cx.raft.term();
        let role = cx.raft.role();
        let wait = self.config.timing.tick;
        // A candidate that has not asked first whether it could win was told to campaign by the
        // leader.
        let is_transfer = before.1 == Role::Follower && term > before.0;
        self.campaign = (role == Role::Candidate).then_some(Campaign {
            since: now,
            again_at: now + wait,
            wait,
            is_transfer,
        });
        self.elected = (role == Role::Leader).then_some(now);
        (self.committed, self.overdue_at) = (None, None);
        self.alive.clear();
        if role != Role::Follower || term > before.0 {
            self.campaign_at = None;
        }
        if role == Role::Leader {
            self.failure_detector.begin();
        }
        cx.counters().elections_started += u64::from(role != Role::Follower && term > before.0);
    }

    /// Records `now` as the time at which the new leader's first entry was committed, if that has
    /// happened and no time is recorded yet.
    pub(crate) fn note_first_commit(&mut self, now: Instant, raft: &Consensus) {
        if self.committed.is_none() && raft.commit_is_current() {
            self.committed = Some(now);
        }
    }

    /// The last change of leaders, as this node saw it.
    pub(crate) fn status(&self, now: Instant) -> ElectionStatus {
        let ago = |at: Instant| now.since(at).as_nanos() as u64;
        ElectionStatus {
            suspected_ns_ago: self.suspected.map(|(at, _)| ago(at)),
            suspected_because: self
                .suspected
                .map_or_else(String::new, |(_, reason)| reason.name().to_owned()),
            elected_ns_ago: self.elected.map(ago),
            committed_ns_ago: self.committed.map(ago),
        }
    }

    /// Checks that the election state is consistent with the node's Raft role.
    pub(crate) fn check(&self, raft: &Consensus) -> Result<(), String> {
        let role = raft.role();
        invariant!(
            self.campaign.is_some() == (role == Role::Candidate),
            "a {role:?} campaigns for {:?}",
            self.campaign
        );
        invariant!(
            self.elected.is_some() == (role == Role::Leader),
            "a {role:?} was elected at {:?}",
            self.elected
        );
        invariant!(
            self.committed.is_none() || self.elected.is_some(),
            "a {role:?} has committed its own first entry"
        );
        invariant!(
            !self.is_suspected || self.suspected.is_some(),
            "the leader is suspected without a reason"
        );
        Ok(())
    }
}

/// Whether `vote` is a pre-vote request, and its `term` is this node's term plus one.
fn is_question(term: Term, vote: &Vote, raft: &Consensus) -> bool {
    vote.pre && term == raft.term() + 1
}

/// Delay between the staggered campaign times of two consecutive voters.
fn turn(timing: &Timing) -> Duration {
    timing.tick / 8
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::context::context;
    use crate::node::fixture::*;

    /// The member `me` after the process of its leader, member 2, has ended.
    fn suspecting(me: u16) -> (Parts, Election) {
        let mut parts = Parts::following(|config| config.me = member(me));
        let mut election = Election::new(&parts.config);
        election.note_leader_alive(START, member(2), 1, &mut parts.out);
        assert_eq!(
            election.suspect(
                START,
                SuspicionReason::ConnectionEnded,
                &mut parts.replica,
                &mut parts.out
            ),
            []
        );
        (parts, election)
    }

    #[test]
    fn voters_campaign_in_the_order_of_their_ids_and_the_leader_has_no_turn() {
        assert_eq!(suspecting(1).1.next_due(), Some(START));
        let (parts, mut election) = suspecting(3);
        let second = START + turn(&parts.config.timing);
        assert_eq!(
            [START, second, second].map(|now| election.take_turn(now, parts.replica.raft())),
            [false, true, false]
        );
    }

    #[test]
    fn a_leader_whose_process_has_ended_is_not_believed_for_a_tick() {
        let (mut parts, election) = suspecting(1);
        let may_be_alive =
            |(millis, term)| election.may_be_alive(at(millis), member(2), term, &mut parts.out);
        assert_eq!(
            [(4, 1), (5, 1), (4, 2)].map(may_be_alive),
            [false, true, true]
        );
    }

    #[test]
    fn of_two_rivals_the_shorter_log_or_else_the_higher_id_gives_way() {
        for (me, rival, last, millis, expected) in [
            (3, 1, 0, 0, Rivalry::GiveWay),
            (1, 3, 1, 0, Rivalry::GiveWay),
            (1, 3, 0, 4, Rivalry::Withhold),
            (1, 3, 0, 5, Rivalry::Answer),
        ] {
            let (mut parts, mut election) = suspecting(me);
            parts.step(Consensus::campaign);
            election.follow_role((1, Role::Follower), context!(parts, START));
            let vote = Vote {
                last,
                last_term: last,
                ..vote(true)
            };
            assert_eq!(
                election.rivalry(at(millis), member(rival), 2, &vote, parts.replica.raft()),
                expected
            );
        }
    }

    #[test]
    fn a_recent_pre_vote_that_was_refused_is_answered_again_when_the_leader_is_suspected() {
        for (millis, count) in [(50, 1), (51, 0)] {
            let mut parts = Parts::following(|_| {});
            let mut election = Election::new(&parts.config);
            election.note_vote(START, member(3), 2, &vote(true), parts.replica.raft());
            assert_eq!(
                election
                    .suspect(
                        at(millis),
                        SuspicionReason::Silence,
                        &mut parts.replica,
                        &mut parts.out
                    )
                    .len(),
                count
            );
        }
    }

    #[test]
    fn a_vote_for_an_earlier_process_does_not_count() {
        let (mut parts, election) = suspecting(1);
        let boot_id = parts.config.boot_id;
        let process = parts.config.process();
        let accepts = |(boot_id, process)| {
            election.accepts_vote(
                &VoteReply {
                    boot_id,
                    process,
                    ..granted()
                },
                &mut parts.out,
            )
        };
        assert_eq!(
            [(boot_id, process), (boot_id, !process), (!boot_id, process)].map(accepts),
            [true, false, false]
        );
    }

    #[test]
    fn check_finds_a_change_of_the_role_that_was_not_followed() {
        let (mut parts, _) = Parts::elected(|_| {});
        let mut election = Election::new(&parts.config);
        assert_broken(election.check(parts.replica.raft()), "was elected");
        election.follow_role((1, Role::Candidate), context!(parts, START));
        assert_eq!(election.check(parts.replica.raft()), Ok(()));
    }
}
