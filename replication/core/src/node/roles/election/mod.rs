//! Detects that the leader has failed, and decides when this node campaigns to replace it.
//!
//! Suspecting a healthy leader does no harm, because the node merely becomes willing to vote and
//! requests pre-votes. To avoid split votes, nodes campaign at staggered times, in an order given
//! by their ids. If two campaigns still collide, the node with the shorter log yields, or the one
//! with the higher id if the logs are equally long. A node that hears from a candidate with a
//! shorter log than its own campaigns immediately.
//!
//! See docs/internals/protocol/elections.md#leader-dies.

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
use crate::node::replica::{Replica, RoleInTerm};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct KnownLeader {
    term: Term,
    id: MemberId,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum SuspicionReason {
    /// The leader's operating system reported that its process exited.
    ConnectionEnded,
    Silence,
    /// The leader asked this node to take over.
    Transfer,
}

impl SuspicionReason {
    fn name(self) -> &'static str {
        match self {
            Self::ConnectionEnded => "connection ended",
            Self::Silence => "silence",
            Self::Transfer => "asked to",
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Rivalry {
    /// Let Raft answer as usual.
    Answer,
    /// Abandon our pre-vote and then answer, because the rival would win.
    Yield,
    /// Don't reply. We would win, and the rival will yield once the request we just sent arrives.
    Withhold,
}

#[derive(Debug)]
pub(crate) struct Election {
    config: Arc<NodeConfig>,
    leader: Option<KnownLeader>,
    failure_detector: FailureDetector,
    last_heard_at: Instant,
    /// Exact expiry of the failure detector's short limit, set once it is less than a tick away.
    /// Counting ticks could fire up to a tick early.
    short_limit_deadline: Option<Instant>,
    /// Leader only: followers that sent something other than an acknowledgement since a quorum was
    /// last heard.
    alive_followers: BTreeSet<MemberId>,
    last_suspicion: Option<Suspicion>,
    /// Cleared as soon as a leader is heard again.
    is_suspected: bool,
    /// When to campaign, unless a leader or another candidate is heard first.
    campaign_at: Option<Instant>,
    /// Pre-vote requests received while this node still had a leader.
    early_pre_votes: BTreeMap<MemberId, EarlyPreVote>,
    campaign: Option<Campaign>,
    elected_at: Option<Instant>,
    first_commit_at: Option<Instant>,
    transfer_pause: TransferPause,
}

#[derive(Clone, Copy, Debug)]
struct Suspicion {
    at: Instant,
    reason: SuspicionReason,
}

#[derive(Debug)]
struct EarlyPreVote {
    received_at: Instant,
    term: Term,
    vote: Vote,
}

#[derive(Clone, Copy, Debug)]
struct Campaign {
    started_at: Instant,
    retransmit_at: Instant,
    retransmit_timeout: Duration,
    /// Whether the previous leader requested this election.
    is_transfer: bool,
}

impl Election {
    pub(crate) fn new(config: &Arc<NodeConfig>) -> Self {
        Self {
            config: Arc::clone(config),
            leader: None,
            failure_detector: FailureDetector::new(config.timing.tick),
            last_heard_at: Instant::ZERO,
            short_limit_deadline: None,
            alive_followers: BTreeSet::new(),
            last_suspicion: None,
            is_suspected: false,
            campaign_at: None,
            early_pre_votes: BTreeMap::new(),
            campaign: None,
            elected_at: None,
            first_commit_at: None,
            transfer_pause: TransferPause::default(),
        }
    }

    /// Whether to handle a message from `from`, the leader of `term`.
    ///
    /// Messages are dropped for one tick after the leader's process is reported dead. They were
    /// sent before it died, so they must not clear the suspicion.
    pub(crate) fn may_be_alive(
        &self,
        now: Instant,
        from: MemberId,
        term: Term,
        out: &mut Outbox,
    ) -> bool {
        let has_just_exited = self.last_suspicion.is_some_and(|suspicion| {
            suspicion.reason == SuspicionReason::ConnectionEnded
                && now.since(suspicion.at) < self.config.timing.tick
        });
        let sender = Some(KnownLeader { term, id: from });
        if self.is_suspected && self.leader == sender && has_just_exited {
            out.counters_mut().peer_messages_ignored_process_ended += 1;
            return false;
        }

        true
    }

    /// Records that `from` leads the current `term`, and withdraws any suspicion.
    pub(crate) fn record_leader_alive(
        &mut self,
        now: Instant,
        from: MemberId,
        term: Term,
        out: &mut Outbox,
    ) {
        let sender = Some(KnownLeader { term, id: from });
        if self.leader == sender {
            self.failure_detector
                .record_heartbeat(now.since(self.last_heard_at));
            if self.is_suspected {
                out.counters_mut().leader_suspicions_withdrawn += 1;
                self.log_leader(from, term, "the suspected leader is alive");
            }
        } else {
            self.failure_detector.restart();
            self.leader = sender;
            self.log_leader(from, term, "following a leader");
        }

        self.is_suspected = false;
        self.last_heard_at = now;
        self.short_limit_deadline = None;
        self.campaign_at = None;
    }

    /// Out of line, because its caller runs for every Append.
    #[cold]
    fn log_leader(&self, leader: MemberId, term: Term, what: &str) {
        tracing::debug!(node = %self.config.me.node(), leader = %leader.node(), term, "{what}");
    }

    /// Records a packet that proves only that `from` is alive. A congested link can lose every
    /// heartbeat or acknowledgement while other packets get through.
    pub(crate) fn record_packet(&mut self, now: Instant, from: MemberId, replica: &mut Replica) {
        if replica.raft().is_leader() {
            self.alive_followers.insert(from);
        } else if replica.raft().leader() == Some(from) {
            self.failure_detector
                .record_packet(now.since(self.last_heard_at));
            self.last_heard_at = now;
            self.short_limit_deadline = None;
            replica.reset_election_timer();
        }
    }

    pub(crate) fn record_unordered_request(&mut self) {
        self.failure_detector.record_unordered_request();
    }

    pub(crate) fn record_missed_tick(&mut self) {
        self.failure_detector.record_missed_tick();
    }

    pub(crate) fn record_stall_as_leader(&mut self, stalled: Duration) {
        self.failure_detector.record_stall_as_leader(stalled);
    }

    /// Ticks a follower's failure detector, and returns whether the usual limit has been reached.
    pub(crate) fn tick_leader_silence(&mut self, raft: &Consensus) -> bool {
        let has_timed_out = self.failure_detector.tick();
        let has_leader = raft.leader().is_some();

        // A learner can't speed up an election. It forgets a silent leader only to stop reporting
        // it.
        self.short_limit_deadline = match self.failure_detector.imminent_short_limit() {
            Some(limit) if has_leader && raft.is_voter() => Some(self.last_heard_at + limit),
            _ => None,
        };

        has_timed_out && has_leader
    }

    /// Returns `true`, once, when the leader has exceeded the short limit.
    pub(crate) fn poll_short_limit(&mut self, now: Instant) -> bool {
        self.short_limit_deadline.take_if(|at| now >= *at).is_some()
    }

    /// Ticks a leader's failure detector, and returns whether it has lost contact with a quorum.
    ///
    /// `has_acknowledged` tells whether a voter has acknowledged since a quorum last did. The limit
    /// is counted in ticks, so that a leader that was merely descheduled doesn't stop sending
    /// heartbeats that its followers would still answer.
    pub(crate) fn tick_quorum_silence(
        &mut self,
        has_acknowledged: impl Fn(MemberId) -> bool,
        replica: &mut Replica,
    ) -> bool {
        let detector = &mut self.failure_detector;
        let membership = replica.raft().membership();
        // The elapsed time only caps the measured stall, and a leader doesn't track it.
        if membership.is_quorum(&has_acknowledged) {
            detector.record_heartbeat(Duration::MAX);
            self.alive_followers.clear();
        } else if membership
            .is_quorum(|id| has_acknowledged(id) || self.alive_followers.contains(&id))
        {
            detector.record_packet(Duration::MAX);
            self.alive_followers.clear();
        }

        // Wait at least an election timeout. On a busy machine the followers may just not have run,
        // and without heartbeats they would have nothing to answer.
        let timed_out = detector.tick() && detector.silent() >= Timing::ELECTION_TICKS as u32;
        // Stop vouching for the followers, so that Raft's own quorum check makes us resign.
        if detector.has_reached_max_timeout() {
            return true;
        }

        // `raft` would depose the leader after one election timeout without a quorum. Prevent that,
        // because descheduled followers can't elect anyone else, and will answer the queued
        // heartbeats.
        replica.mark_followers_active();
        timed_out
    }

    pub(crate) fn record_suspicion(
        &mut self,
        now: Instant,
        reason: SuspicionReason,
        out: &mut Outbox,
    ) {
        let counters = out.counters_mut();
        match reason {
            SuspicionReason::ConnectionEnded => counters.leader_suspected_process_ended += 1,
            SuspicionReason::Silence => counters.leader_suspected_silent += 1,
            SuspicionReason::Transfer => counters.leader_suspected_transfer += 1,
        }
        self.last_suspicion = Some(Suspicion { at: now, reason });
    }

    /// Marks the leader as suspected and schedules a campaign, staggered by node id.
    ///
    /// Returns the pre-vote requests recently refused because this node still had a leader.
    #[must_use]
    pub(crate) fn suspect_leader(
        &mut self,
        now: Instant,
        reason: SuspicionReason,
        replica: &mut Replica,
        out: &mut Outbox,
    ) -> Vec<(MemberId, Term, Vote)> {
        self.record_suspicion(now, reason, out);
        tracing::info!(
            node = %self.config.me.node(),
            reason = reason.name(),
            "the leader is suspected"
        );

        let leader = replica.raft().leader();
        // Raft ignores vote requests while it has a leader, until its election timeout expires.
        replica.forget_leader();
        self.is_suspected = true;
        self.short_limit_deadline = None;

        // The suspected leader gets no turn, or everyone after it would wait for nothing.
        let campaigns_before_us = |id: &MemberId| *id < self.config.me && Some(*id) != leader;
        let rank = replica
            .raft()
            .membership()
            .incoming()
            .filter(campaigns_before_us)
            .count() as u32;
        self.campaign_at = Some(now + campaign_stagger(&self.config.timing) * rank);

        let age_max = self.config.timing.append_retry_max;
        std::mem::take(&mut self.early_pre_votes)
            .into_iter()
            .filter(|(_, early)| now.since(early.received_at) <= age_max)
            .map(|(from, early)| (from, early.term, early.vote))
            .collect()
    }

    pub(crate) fn drop_early_pre_votes(&mut self) {
        self.early_pre_votes.clear();
    }

    pub(crate) fn suspected_leader(&self) -> Option<MemberId> {
        match self.leader {
            Some(leader) if self.is_suspected => Some(leader.id),
            _ => None,
        }
    }

    /// Records that another leader handed over because it was deaf, the `count`th to do so in a
    /// row.
    pub(crate) fn record_deaf_leader(&mut self, now: Instant, count: u8) {
        self.transfer_pause
            .record(now, self.config.timing.deaf_window, count);
    }

    pub(crate) fn transfer_pause(&mut self) -> &mut TransferPause {
        &mut self.transfer_pause
    }
}

impl Election {
    /// Breaks the tie if this node and `from` are both collecting pre-votes for the same term. The
    /// more up-to-date log wins, then the lower id.
    pub(crate) fn resolve_rivalry(
        &self,
        now: Instant,
        from: MemberId,
        term: Term,
        vote: &Vote,
        raft: &Consensus,
    ) -> Rivalry {
        if !is_next_pre_vote(term, vote, raft) || !raft.is_pre_candidate() {
            return Rivalry::Answer;
        }

        let our_rank = (raft.last_term_and_index(), Reverse(self.config.me));
        let their_rank = ((vote.last_term, vote.last), Reverse(from));
        if our_rank < their_rank {
            return Rivalry::Yield;
        }

        // Withhold our answer only briefly. A rival that doesn't get our requests will never yield,
        // and may need our vote.
        match self.campaign {
            Some(campaign) if now.since(campaign.started_at) < self.config.timing.tick => {
                Rivalry::Withhold
            }
            _ => Rivalry::Answer,
        }
    }

    /// Reschedules this node's campaign after Raft has answered a vote request.
    ///
    /// A pre-vote request that arrives while there is still a leader is saved for
    /// [`Self::suspect_leader`] to return, so that the candidate doesn't have to retransmit it.
    pub(crate) fn on_vote_request(
        &mut self,
        now: Instant,
        from: MemberId,
        term: Term,
        vote: &Vote,
        raft: &Consensus,
    ) {
        let is_pre_vote = is_next_pre_vote(term, vote, raft);
        if raft.leader().is_some() {
            if is_pre_vote && !raft.is_leader() {
                let age_max = self.config.timing.append_retry_max;
                self.early_pre_votes
                    .retain(|_, early| now.since(early.received_at) <= age_max);
                self.early_pre_votes.insert(
                    from,
                    EarlyPreVote {
                        received_at: now,
                        term,
                        vote: *vote,
                    },
                );
            }
            return;
        }

        // A candidate with a shorter log can't get our vote, so don't wait for it to find out.
        if raft.last_term_and_index() > (vote.last_term, vote.last) {
            self.campaign_at = Some(now);
        } else if is_pre_vote && self.is_suspected {
            // Give the candidate time to win.
            self.campaign_at = Some(now + self.config.timing.tick);
        }
    }

    /// Whether a vote reply is addressed to this process rather than one from before a restart.
    ///
    /// The earlier process may already have used that vote to lead the same term. See
    /// docs/internals/protocol/restart.md.
    pub(crate) fn should_accept_vote(&self, reply: &VoteReply, out: &mut Outbox) -> bool {
        let is_ours =
            reply.boot_id == self.config.boot_id && reply.process == self.config.process();
        if guard!("vote-for-earlier-process", !is_ours) {
            out.counters_mut().peer_messages_ignored_process_ended += 1;
            return false;
        }

        true
    }

    pub(crate) fn poll_campaign(&mut self, now: Instant, raft: &Consensus) -> bool {
        let is_due = self.campaign_at.take_if(|at| now >= *at).is_some();
        // While we waited for our turn, we may have found a leader, or Raft's own timeout may have
        // started a campaign.
        is_due && raft.role() == Role::Follower && raft.leader().is_none()
    }

    /// Retransmits the vote requests with exponential backoff.
    pub(crate) fn retransmit_vote_requests(
        &mut self,
        now: Instant,
        is_stale: bool,
        replica: &Replica,
        out: &mut Outbox,
    ) {
        let raft = replica.raft();
        let timing = self.config.timing;
        let Some(campaign) = &mut self.campaign else {
            return;
        };
        if now < campaign.retransmit_at {
            return;
        }

        campaign.retransmit_timeout =
            (campaign.retransmit_timeout * 2).min(timing.append_retry_max);
        campaign.retransmit_at = now + campaign.retransmit_timeout;

        // A candidate that is refused as a stale store can't win, because it ignores the replies.
        // Its requests would only use up the votes that the next candidate needs.
        if is_stale {
            return;
        }
        // The original requests are still waiting for the term to be persisted.
        if !replica.is_term_persisted() {
            guard!("vote-request-again-before-disk");
            return;
        }

        let Some((term, vote)) = raft.vote_request(campaign.is_transfer) else {
            return;
        };
        for voter in raft.membership().voters() {
            if voter != self.config.me {
                out.send(voter.node(), term, &Message::Vote(vote));
            }
        }
    }

    pub(crate) fn next_due(&self) -> Option<Instant> {
        let retransmit_at = self.campaign.map(|campaign| campaign.retransmit_at);
        self.campaign_at
            .into_iter()
            .chain(retransmit_at)
            .chain(self.short_limit_deadline)
            .min()
    }

    pub(crate) fn on_role_change(&mut self, previous: RoleInTerm, cx: &mut Context<'_>) {
        let now = cx.now;
        let role = cx.raft.role();
        let is_new_term = cx.raft.term() > previous.term;

        self.campaign = None;
        self.elected_at = None;
        self.first_commit_at = None;
        self.short_limit_deadline = None;
        self.alive_followers.clear();

        if role == Role::Candidate {
            let wait = self.config.timing.tick;
            self.campaign = Some(Campaign {
                started_at: now,
                retransmit_at: now + wait,
                retransmit_timeout: wait,
                // A candidate skips the pre-vote only if the leader told it to campaign.
                is_transfer: previous.role == Role::Follower && is_new_term,
            });
        } else if role == Role::Leader {
            self.elected_at = Some(now);
            self.failure_detector.restart();
        }

        // A new term means that some candidate is already past its pre-vote, and our campaign could
        // only disturb it.
        if role != Role::Follower || is_new_term {
            self.campaign_at = None;
        }
        if role != Role::Follower && is_new_term {
            cx.counters().elections_started += 1;
        }
    }

    pub(crate) fn record_first_commit(&mut self, now: Instant, raft: &Consensus) {
        if self.first_commit_at.is_none() && raft.has_committed_in_term() {
            self.first_commit_at = Some(now);
            tracing::debug!(
                node = %self.config.me.node(),
                term = raft.term(),
                commit = raft.commit(),
                after = ?now.since(self.elected_at.unwrap_or(now)),
                "committed the first entry of the term"
            );
        }
    }

    pub(crate) fn status(&self, now: Instant) -> ElectionStatus {
        let nanos_ago = |at: Instant| now.since(at).as_nanos() as u64;
        ElectionStatus {
            suspected_ns_ago: self.last_suspicion.map(|suspicion| nanos_ago(suspicion.at)),
            suspected_because: self
                .last_suspicion
                .map_or_else(String::new, |suspicion| suspicion.reason.name().to_owned()),
            elected_ns_ago: self.elected_at.map(nanos_ago),
            committed_ns_ago: self.first_commit_at.map(nanos_ago),
        }
    }

    pub(crate) fn check(&self, raft: &Consensus) -> Result<(), String> {
        let role = raft.role();
        invariant!(
            self.campaign.is_some() == (role == Role::Candidate),
            "a {role:?} campaigns for {:?}",
            self.campaign
        );
        invariant!(
            self.elected_at.is_some() == (role == Role::Leader),
            "a {role:?} was elected at {:?}",
            self.elected_at
        );
        invariant!(
            self.first_commit_at.is_none() || self.elected_at.is_some(),
            "a {role:?} has committed its own first entry"
        );
        invariant!(
            !self.is_suspected || self.last_suspicion.is_some(),
            "the leader is suspected without a reason"
        );
        Ok(())
    }
}

fn is_next_pre_vote(term: Term, vote: &Vote, raft: &Consensus) -> bool {
    vote.pre && term == raft.term() + 1
}

fn campaign_stagger(timing: &Timing) -> Duration {
    timing.tick / 8
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::context::context;
    use crate::node::fixture::*;

    /// Member `me`, just after its leader (member 2) has exited.
    fn suspecting(me: u16) -> (Parts, Election) {
        let mut parts = Parts::following(|config| config.me = member(me));
        let mut election = Election::new(&parts.config);
        election.record_leader_alive(START, member(2), 1, &mut parts.out);
        assert_eq!(
            election.suspect_leader(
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
        let second = START + campaign_stagger(&parts.config.timing);
        assert_eq!(
            [START, second, second].map(|now| election.poll_campaign(now, parts.replica.raft())),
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
            (3, 1, 0, 0, Rivalry::Yield),
            (1, 3, 1, 0, Rivalry::Yield),
            (1, 3, 0, 4, Rivalry::Withhold),
            (1, 3, 0, 5, Rivalry::Answer),
        ] {
            let (mut parts, mut election) = suspecting(me);
            parts.step(Consensus::campaign);
            let previous = RoleInTerm {
                term: 1,
                role: Role::Follower,
            };
            election.on_role_change(previous, context!(parts, START));
            let vote = Vote {
                last,
                last_term: last,
                ..vote(true)
            };
            assert_eq!(
                election.resolve_rivalry(at(millis), member(rival), 2, &vote, parts.replica.raft()),
                expected
            );
        }
    }

    #[test]
    fn a_recent_pre_vote_that_was_refused_is_answered_again_when_the_leader_is_suspected() {
        for (millis, count) in [(50, 1), (51, 0)] {
            let mut parts = Parts::following(|_| {});
            let mut election = Election::new(&parts.config);
            election.on_vote_request(START, member(3), 2, &vote(true), parts.replica.raft());
            let refused = election.suspect_leader(
                at(millis),
                SuspicionReason::Silence,
                &mut parts.replica,
                &mut parts.out,
            );
            assert_eq!(refused.len(), count);
        }
    }

    #[test]
    fn a_vote_for_an_earlier_process_does_not_count() {
        let (mut parts, election) = suspecting(1);
        let boot_id = parts.config.boot_id;
        let process = parts.config.process();
        let accepts = |(boot_id, process)| {
            election.should_accept_vote(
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
        let previous = RoleInTerm {
            term: 1,
            role: Role::Candidate,
        };
        election.on_role_change(previous, context!(parts, START));
        assert_eq!(election.check(parts.replica.raft()), Ok(()));
    }
}
