//! Elections: which node suspects the leader, when it stands for election, and which answers a new
//! leader inherits (protocol.md §7.3).
//!
//! A suspicion does no harm: the node only becomes willing to vote, and asks the others whether
//! they would vote for it. Nodes that could stand for election take turns. If two nodes ask each
//! other, the one with the shorter log gives way, or else the one with the higher id. A node that
//! is asked by one with a shorter log than its own stands for election at once.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use r2p2::Instant;

use super::Node;
use super::patience::{Patience, TICKS_MAX};
use super::status::ElectionStatus;
use crate::config::{Mode, Timing};
use crate::consensus::Role;
use crate::entry::RequestHead;
use crate::id::{LogIndex, MemberId, Term};
use crate::message::{Message, Vote, VoteReply};

/// Reason why a node suspects that its leader has failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SuspicionReason {
    /// The operating system of the leader's machine has reported the end of its process.
    ConnectionEnded,
    /// The leader was silent for too long.
    Silence,
    /// The leader has asked this node to take over.
    AskedTo,
}

impl SuspicionReason {
    /// The name in [`ElectionStatus::suspected_because`].
    fn name(self) -> &'static str {
        match self {
            Self::ConnectionEnded => "connection ended",
            Self::Silence => "silence",
            Self::AskedTo => "asked to",
        }
    }
}

/// A node's view of the last and the next election.
#[derive(Debug, Default)]
pub(super) struct Election {
    /// The leader that was heard last, and its term.
    leader: Option<(Term, MemberId)>,
    patience: Patience,
    /// When and why a leader was last suspected.
    suspected: Option<(Instant, SuspicionReason)>,
    /// Whether that leader was not heard again since.
    is_suspected: bool,
    /// When this node stands for election, unless it hears a leader or another candidate before.
    stand_at: Option<Instant>,
    /// Requests for pre-votes that came while this node still followed a leader.
    early: BTreeMap<MemberId, (Instant, Term, Vote)>,
    /// The election for which this node stands.
    standing: Option<Standing>,
    /// When this node was elected, if it leads the current term.
    elected: Option<Instant>,
    /// When it had committed an entry of that term.
    committed: Option<Instant>,
    /// Entries whose replier has failed. This leader answers them.
    inherited: BTreeMap<LogIndex, (RequestHead, Bytes)>,
}

/// An election for which this node stands.
#[derive(Clone, Copy, Debug)]
struct Standing {
    since: Instant,
    /// When to repeat the requests for votes.
    again_at: Instant,
    /// The wait that ends then.
    wait: Duration,
    /// Whether the last leader has asked for the election.
    is_transfer: bool,
}

impl Election {
    /// The last change of leaders, as this node saw it.
    pub(super) fn status(&self, now: Instant) -> ElectionStatus {
        let ago = |at: Instant| now.since(at).as_nanos() as u64;
        ElectionStatus {
            suspected_ns_ago: self.suspected.map(|(at, _)| ago(at)),
            suspected_because: self.suspected.map_or_else(String::new, |(_, reason)| reason.name().to_owned()),
            elected_ns_ago: self.elected.map(ago),
            committed_ns_ago: self.committed.map(ago),
        }
    }

    /// When to call [`Node::stand_in_turn`].
    pub(super) fn next_due(&self) -> Option<Instant> {
        let again = self.standing.map(|standing| standing.again_at);
        self.stand_at.into_iter().chain(again).min()
    }
}

/// Time between the turns of two nodes that could stand for election.
fn turn(timing: &Timing) -> Duration {
    timing.tick / 8
}

impl Node {
    /// Handles the end of another member's process, as reported by the operating system of its
    /// machine. `boot_id` is that of the process. The driver must first hand in everything that it
    /// has received from that process.
    ///
    /// The report is evidence against this one process only, and causes only a suspicion. If the
    /// process is alive after all, this node will hear it again.
    pub fn handle_peer_gone(&mut self, now: Instant, member: MemberId, boot_id: u64) {
        if self.is_stopped || self.config.mode == Mode::Unreplicated {
            return;
        }
        if self.roster.boot_id(member) != Some(boot_id) && !mutated!(OldProcessAccused) {
            self.counters.process_exits_outdated += 1;
            return;
        }
        self.is_unsettled = true;
        if self.leading.is_some() {
            self.note_follower_exit(member);
            self.timekeeper.note_failure(self.consensus.log().last());
            self.inherit_from(member);
        } else if self.consensus.leader() == Some(member) {
            self.suspect_leader(now, SuspicionReason::ConnectionEnded);
        }
    }

    /// Stands for election now, without waiting for a timeout. This is for tests, and for a node
    /// that continues alone.
    pub fn campaign(&mut self, now: Instant) {
        self.consensus.campaign();
        self.advance(now);
        self.is_unsettled = true;
    }

    /// Whether the sender of a leader's message may still be alive. Messages that arrive just after
    /// the end of its process were sent before.
    pub(super) fn may_be_alive(&self, now: Instant, from: MemberId, term: Term) -> bool {
        let Election { leader, suspected, is_suspected, .. } = &self.election;
        let has_just_ended = |(at, reason): (Instant, SuspicionReason)| {
            reason == SuspicionReason::ConnectionEnded && now.since(at) < self.config.timing.tick
        };
        !(*is_suspected && *leader == Some((term, from)) && suspected.is_some_and(has_just_ended))
            || mutated!(DeadLeaderBelieved)
    }

    /// Notes that a leader of the current term is alive. If it was suspected in the same term, that
    /// was a false alarm.
    pub(super) fn note_leader_alive(&mut self, from: MemberId) {
        let election = &mut self.election;
        let heard = Some((self.consensus.term(), from));
        if election.leader == heard {
            election.patience.heard();
            if election.is_suspected {
                self.counters.leader_suspicions_withdrawn += 1;
            }
        } else {
            election.patience.begin();
            election.leader = heard;
        }
        election.is_suspected = false;
        election.stand_at = None;
    }

    /// Counts the silence of the leader, at every tick.
    pub(super) fn count_leader_silence(&mut self, now: Instant) {
        if self.leading.is_some() {
            return self.count_follower_silence(now);
        }
        let is_too_long = self.election.patience.tick() && !mutated!(SilenceTolerated);
        if is_too_long && self.consensus.leader().is_some() && self.consensus.is_voter() {
            self.suspect_leader(now, SuspicionReason::Silence);
        }
    }

    /// Counts how long this leader has not heard a quorum, at every tick.
    ///
    /// It counts its own ticks, as followers do, and tolerates as much as they would. On an
    /// overloaded machine, a node often does not run for longer than an election timeout. A leader
    /// that went by the clock would then stop its heartbeats, although followers would answer them.
    fn count_follower_silence(&mut self, now: Instant) {
        let (me, patience) = (self.config.me, &mut self.election.patience);
        let Some(leading) = &mut self.leading else { return };
        if leading.hears_quorum_again(now, me, self.consensus.membership()) {
            patience.heard();
        }
        let is_too_long = patience.tick() && patience.silent() >= Timing::ELECTION_TICKS as u32;
        leading.is_cut_off = is_too_long;
        // The `raft` crate deposes a leader that has not heard a quorum in an election timeout. But
        // followers that do not run cannot elect another leader, and will answer the heartbeats
        // that wait in their sockets.
        if patience.silent() < TICKS_MAX && !mutated!(FollowersNotExcused) {
            self.consensus.excuse_followers();
        }
    }

    /// Suspects that the leader has failed, and waits for this node's turn to stand for election.
    /// If the leader has asked for the election, Raft has begun it already.
    fn suspect_leader(&mut self, now: Instant, reason: SuspicionReason) {
        *match reason {
            SuspicionReason::ConnectionEnded => &mut self.counters.leader_suspected_process_ended,
            SuspicionReason::Silence => &mut self.counters.leader_suspected_silent,
            SuspicionReason::AskedTo => &mut self.counters.leader_suspected_transfer,
        } += 1;
        self.election.suspected = Some((now, reason));
        if reason == SuspicionReason::AskedTo {
            return;
        }
        tracing::info!(node = %self.config.me.node(), reason = reason.name(), "the leader is suspected");
        let leader = self.consensus.leader();
        self.consensus.doubt_leader();
        self.election.is_suspected = true;
        let is_earlier = |id: &MemberId| *id < self.config.me && Some(*id) != leader;
        let turns = self.consensus.membership().incoming().filter(is_earlier).count() as u32;
        self.election.stand_at = Some(now + turn(&self.config.timing) * turns);
        for (from, (at, term, vote)) in std::mem::take(&mut self.election.early) {
            if now.since(at) <= self.config.timing.append_retry_max {
                self.handle_vote(now, from, term, &vote);
            }
        }
        self.stand_in_turn(now);
    }

    /// Handles a request for this node's vote, or the question whether it would vote for the
    /// sender.
    pub(super) fn handle_vote(&mut self, now: Instant, from: MemberId, term: Term, vote: &Vote) {
        let ours = self.consensus.term();
        let is_question = vote.pre && term == ours + 1;
        let (mine, theirs) =
            ((self.consensus.last(), Reverse(self.config.me)), ((vote.last_term, vote.last), Reverse(from)));
        if is_question && self.consensus.is_asking() && !mutated!(TurnsIgnored) {
            let standing = self.election.standing;
            if mine < theirs {
                self.consensus.give_way();
                self.advance(now);
            } else if standing.is_some_and(|standing| now.since(standing.since) < self.config.timing.tick) {
                // The other node has this node's question too, and gives way.
                self.counters.votes_withheld += 1;
                return;
            }
        }
        self.consensus.step_vote(from, term, vote);
        self.advance(now);
        if self.consensus.leader().is_some() {
            if is_question && self.leading.is_none() {
                let early = &mut self.election.early;
                early.retain(|_, (at, ..)| now.since(*at) <= self.config.timing.append_retry_max);
                early.insert(from, (now, term, *vote));
            }
            return;
        }
        // A node with a shorter log cannot get this node's vote. Waiting until it has found that
        // out would only cost time.
        if self.consensus.last() > (vote.last_term, vote.last) {
            self.election.stand_at = Some(now);
        } else if is_question && self.election.is_suspected {
            self.election.stand_at = Some(now + self.config.timing.tick);
        }
    }

    pub(super) fn handle_vote_reply(&mut self, now: Instant, from: MemberId, term: Term, reply: &VoteReply) {
        // An earlier process with this identity may have led the same term with this vote (§7.5).
        if (reply.boot_id, reply.process) != (self.config.boot_id, self.config.process()) && !mutated!(VotesInherited) {
            self.counters.peer_messages_ignored_process_ended += 1;
            return;
        }
        self.consensus.step_vote_reply(from, term, reply);
        self.advance(now);
    }

    /// The leader asks this node to take over.
    pub(super) fn handle_timeout_now(&mut self, now: Instant, from: MemberId, term: Term) {
        if self.consensus.step_timeout_now(from, term) {
            self.suspect_leader(now, SuspicionReason::AskedTo);
            self.advance(now);
        } else {
            self.counters.peer_messages_ignored_unexpected += 1;
        }
    }

    /// Stands for election if it is this node's turn, and repeats requests for votes that may have
    /// been lost.
    pub(super) fn stand_in_turn(&mut self, now: Instant) {
        if self.election.stand_at.is_some_and(|at| now >= at) {
            self.election.stand_at = None;
            if self.consensus.role() == Role::Follower && self.consensus.leader().is_none() && self.may_stand(now) {
                self.consensus.campaign();
                self.advance(now);
            }
        }
        let timing = self.config.timing;
        let Some(standing) = self.election.standing.as_mut().filter(|standing| now >= standing.again_at) else {
            return;
        };
        standing.wait = (standing.wait * 2).min(timing.append_retry_max);
        standing.again_at = now + standing.wait;
        let is_transfer = standing.is_transfer;
        // The first requests wait until the term is persisted, and have not been sent yet.
        if !self.persistence.is_term_safe() {
            return;
        }
        let Some((term, vote)) = self.consensus.request_for_votes(is_transfer) else { return };
        let voters: Vec<MemberId> =
            self.consensus.membership().voters().filter(|voter| *voter != self.config.me).collect();
        for voter in voters {
            self.send(voter.node(), term, &Message::Vote(vote));
        }
    }

    /// Begins the new term or role of this node. `before` is the last one.
    pub(super) fn follow_election(&mut self, now: Instant, before: (Term, Role)) {
        let (term, role) = self.last_role;
        let election = &mut self.election;
        let wait = self.config.timing.tick;
        // A candidate that has not asked first whether it could win was told to stand by the
        // leader.
        let is_transfer = before.1 == Role::Follower && term > before.0;
        election.standing =
            (role == Role::Candidate).then_some(Standing { since: now, again_at: now + wait, wait, is_transfer });
        election.elected = (role == Role::Leader).then_some(now);
        election.committed = None;
        election.inherited.clear();
        if role != Role::Follower || term > before.0 {
            election.stand_at = None;
        }
        if role == Role::Leader {
            election.patience.begin();
        }
        self.counters.elections_started += u64::from(role != Role::Follower && term > before.0);
        if let (Role::Leader, true, Some((_, gone))) = (role, election.is_suspected, election.leader) {
            self.inherit_from(gone);
        }
    }

    /// Notes the entries whose answers a failed member may have owed. A replier never owes more
    /// than its queue holds, so only the last of its entries count.
    fn inherit_from(&mut self, gone: MemberId) {
        if !self.config.mode.is_spread() || mutated!(NobodyInherits) {
            return;
        }
        let log = self.consensus.log();
        let window = self.config.limits.window_entries_max as u64;
        let recent = (log.first().max(log.last().saturating_sub(window))..=log.last()).rev();
        let owed = recent.filter_map(|index| {
            let record =
                log.get(index).filter(|record| record.entry.is_request() && record.entry.replier == gone.node())?;
            // A short log may drop the entry as soon as it is applied.
            Some((index, (record.entry.request, record.body.clone())))
        });
        self.election.inherited.extend(owed.take(self.config.limits.replier_queue_max));
    }

    /// Answers the inherited entries that are applied by now, as if their clients had sent the
    /// requests again. The clients would do so, but later. A client that already has its answer
    /// ignores the second one.
    pub(super) fn answer_inherited(&mut self, now: Instant) {
        let applied = self.execution.applied;
        while let Some(first) = self.election.inherited.first_entry().filter(|first| *first.key() <= applied) {
            let (head, body) = first.remove();
            // A sessionless client could take the answer for that to another request.
            if head.session.is_some() {
                self.counters.replies_taken_over += 1;
                self.take_request(now, head, body);
            }
        }
    }

    /// Notes when a new leader has committed the first entry of its term.
    pub(super) fn note_first_commit(&mut self, now: Instant) {
        if self.election.committed.is_none() && self.consensus.commit_is_current() {
            self.election.committed = Some(now);
        }
    }
}
