//! Mode `hovercraft++`: followers acknowledge to the aggregator, which answers with one message for
//! the whole group (protocol.md §8). [`network_roles::aggregator`] is the other side.
//!
//! # The leader
//! The leader arms the aggregator after its election, and again whenever it may and the aggregator
//! is not armed. It never does so while the membership changes. While the aggregator is armed,
//! *new* entries go out with the arm id. Repeated entries go out without it and are acknowledged
//! directly, so nothing ever depends on the aggregator. If no [`AggCommit`] covers an armed Append
//! in time, new entries go out without an arm id too. The leader then arms again later, and more
//! and more rarely while that fails.
//!
//! The leader accepts an AggCommit only with its own arm id, term and epoch. Of each member it uses
//! only numbers that are new and within its own log. It never adopts the commit index of the
//! aggregator: the numbers count as acknowledgements, and Raft decides.
//!
//! # Followers
//! Without multicast, armed Appends come through the aggregator and count as if the leader had sent
//! them. After an armed Append, a follower acknowledges to the aggregator until it takes an Append
//! without an arm id. Answers to heartbeats and rejections go to the leader directly. So do all
//! acknowledgements during a change of the membership, and until the leader has welcomed the
//! process. An AggCommit of the current term and of the epoch in the node's own log counts as a
//! *notice*: it commits only what was verified (§6.6).
//!
//! Messages of the aggregator do not show that any node is alive. Only heartbeats and the answers
//! to them do.

use std::collections::BTreeMap;
use std::time::Duration;

use r2p2::{Address, Instant, RttEstimator};

use super::Node;
use super::output::Destination;
use crate::config::{Mode, Timing};
use crate::id::{LogIndex, MemberId, Term};
use crate::membership::MemberRole;
use crate::message::{AggCommit, AppendAck, Arm, ArmMember, Armed, Envelope, Message};

/// State of the aggregator, as a leader knows it in its term.
#[derive(Debug)]
pub(super) struct Aggregation {
    /// Index of the first entry of the term.
    first: LogIndex,
    state: State,
    /// Number of the last Arm message.
    request: u64,
    /// Epoch of the membership in that message.
    epoch: u64,
    /// Number of members whose boot ids were known then.
    heard: usize,
    /// Wait before the next Arm message.
    backoff: Duration,
    /// The first armed index that no AggCommit has covered yet, and when it was sent.
    awaited: Option<(LogIndex, Instant)>,
    lateness: Lateness,
    /// Lower bound on the time that an AggCommit has. It doubles with every late one, and halves
    /// after a time without any.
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
    pub(super) unicast: bool,
    /// Consecutive armings with multicast that have ended without any commit index.
    fruitless: u32,
    /// Until when multicast to or from the aggregator counts as broken.
    unicast_until: Instant,
}

/// How late the awaited AggCommit is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Lateness {
    InTime,
    /// Its time has passed, but it may wait in a socket because this node has not run.
    Due,
    /// It was not in the sockets either.
    Missed,
}

/// Time without a late AggCommit after which the leader is less lenient.
const LENIENT_FOR: Duration = Duration::from_secs(1);
/// Number of fruitless armings after which the leader suspects multicast.
const FRUITLESS_MAX: u32 = 3;
/// Time after which it tries multicast again. A failed attempt delays one Append.
const UNICAST_FOR: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    /// Followers acknowledge to the leader. The leader arms at `ask_at`.
    Off { ask_at: Instant },
    /// The leader has sent an Arm message, and repeats it at `again_at`.
    Asked { again_at: Instant },
    /// Followers acknowledge to the aggregator under this arm id.
    Armed { id: u64 },
}

impl Aggregation {
    /// State after an election: the leader arms at once. `first` is the index of the first entry of
    /// its term.
    pub(super) fn new(now: Instant, first: LogIndex, timing: &Timing) -> Self {
        let min = timing.aggregate_min;
        Self {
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
            unicast_until: Instant::ZERO,
        }
    }

    /// The arm id, if the aggregator is armed.
    pub(super) fn arm(&self) -> Option<u64> {
        match self.state {
            State::Armed { id } => Some(id),
            State::Off { .. } | State::Asked { .. } => None,
        }
    }

    /// The commit index that the aggregator has announced to all nodes under this arm id.
    pub(super) fn announced(&self) -> LogIndex {
        self.announced
    }

    /// Notes that new entries up to `last` were sent with the arm id, and with them the persisted
    /// index of this node.
    pub(super) fn sent(&mut self, now: Instant, last: LogIndex, persisted: LogIndex) {
        self.sent = last;
        self.persisted_told = persisted;
        self.awaited.get_or_insert((last, now));
    }

    /// Whether an armed Append still waits for its AggCommit.
    pub(super) fn awaits(&self) -> bool {
        self.awaited.is_some()
    }

    /// When to call [`Node::maintain_aggregator`].
    fn next_due(&self) -> Option<Instant> {
        match self.state {
            State::Off { ask_at } => Some(ask_at),
            State::Asked { again_at } => Some(again_at),
            State::Armed { .. } => self.deadline(),
        }
    }

    /// When the awaited AggCommit is overdue.
    fn deadline(&self) -> Option<Instant> {
        let awaited = self.awaited.filter(|_| !mutated!(AggregatorWaitedFor));
        awaited.map(|(_, since)| since + self.patience())
    }

    /// Time that an AggCommit has.
    fn patience(&self) -> Duration {
        self.rtt.timeout().max(self.leniency)
    }

    /// Judges the awaited AggCommit. The driver has just read all datagrams that were there when
    /// the last timeout was due, so a second call after the deadline proves that it is missing.
    pub(super) fn check_deadline(&mut self, now: Instant) {
        self.lateness = match self.lateness {
            _ if self.deadline().is_none_or(|at| now < at) => Lateness::InTime,
            Lateness::InTime => Lateness::Due,
            Lateness::Due | Lateness::Missed => Lateness::Missed,
        };
    }

    /// Notes that an AggCommit was missed, and returns the time until the next arming.
    fn missed(&mut self, now: Instant, timing: &Timing) -> Duration {
        let patience = self.patience();
        self.rtt.timed_out(patience);
        if !self.unicast && self.announced == 0 && !mutated!(AggregatorNeedsMulticast) {
            self.fruitless = self.fruitless.saturating_add(1);
            if self.fruitless == FRUITLESS_MAX {
                tracing::warn!("the aggregator answers, but commits nothing by multicast; asking it to send copies");
            }
            if self.fruitless >= FRUITLESS_MAX {
                self.unicast_until = now + UNICAST_FOR;
            }
        }
        self.leniency = (patience * 2).min(timing.append_retry_max);
        self.lenient_since = now;
        self.back_off(timing)
    }

    /// Continues without the aggregator, at least until `ask_at`.
    fn disarm(&mut self, ask_at: Instant) {
        self.state = State::Off { ask_at };
        self.awaited = None;
        self.lateness = Lateness::InTime;
        self.announced = 0;
        self.figures.clear();
    }

    /// Returns the current wait, and doubles the next one.
    fn back_off(&mut self, timing: &Timing) -> Duration {
        let wait = self.backoff;
        self.backoff = (wait * 2).min(timing.arm_retry_max);
        wait
    }

    /// Notes the commit index of an AggCommit.
    fn announce(&mut self, now: Instant, commit: LogIndex, timing: &Timing) {
        self.announced = self.announced.max(commit);
        let Some((index, since)) = self.awaited.filter(|(index, _)| *index <= commit) else { return };
        debug_assert!(index <= self.sent || mutated!(AggCommitUnchecked));
        self.rtt.sample(now.since(since));
        if !self.unicast {
            self.fruitless = 0;
        }
        self.lateness = Lateness::InTime;
        if now.since(self.lenient_since) >= LENIENT_FOR {
            self.leniency /= 2;
            self.lenient_since = now;
        }
        self.backoff = timing.arm_retry_min;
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

impl Node {
    /// Whether this group has an aggregator.
    pub(super) fn has_aggregator(&self) -> bool {
        self.config.mode == Mode::HovercraftPlusPlus && self.config.aggregator.is_some()
    }

    /// Arms the aggregator, or continues without it if it does not answer. Returns whether
    /// unacknowledged entries must be repeated now, without an arm id. Only a leader has anything
    /// to do here.
    pub(super) fn maintain_aggregator(&mut self, now: Instant) -> bool {
        if !self.has_aggregator() || self.leading.is_none() {
            return false;
        }
        let may_arm = self.may_arm();
        let (epoch, heard) = (self.consensus.membership().epoch, self.roster.boot_id_count());
        let timing = self.config.timing;
        let Some(leading) = &mut self.leading else { return false };
        let unicast = self.config.unicast || leading.has_deaf_follower() || now < leading.aggregation.unicast_until;
        let aggregation = &mut leading.aggregation;
        let is_off = matches!(aggregation.state, State::Off { .. });
        if !may_arm {
            if !is_off {
                self.counters.aggregator_disarmed_for_membership += 1;
                aggregation.disarm(now);
                return true;
            }
            return false;
        }
        if !is_off && (aggregation.epoch, aggregation.heard) != (epoch, heard) {
            // The aggregator does not know the boot id of the new member, so that member counts
            // only after the next arming.
            self.counters.aggregator_disarmed_for_membership += 1;
            aggregation.disarm(now);
        }
        if aggregation.unicast != unicast {
            aggregation.unicast = unicast;
            if !is_off {
                aggregation.disarm(now);
                return true;
            }
        }
        match aggregation.state {
            State::Armed { .. } if aggregation.lateness == Lateness::Missed => {
                self.counters.agg_commits_missed += 1;
                let wait = aggregation.missed(now, &timing);
                aggregation.disarm(now + wait);
                return true;
            }
            State::Asked { again_at } if now >= again_at => {
                self.counters.aggregator_arms_unanswered += 1;
                self.send_arm(now);
            }
            State::Off { ask_at } if now >= ask_at => self.send_arm(now),
            State::Armed { .. } | State::Asked { .. } | State::Off { .. } => {}
        }
        false
    }

    /// When to call [`Node::maintain_aggregator`], if this node leads.
    pub(super) fn aggregator_due(&self) -> Option<Instant> {
        let leading = self.leading.as_ref().filter(|_| self.has_aggregator() && self.may_arm())?;
        leading.aggregation.next_due()
    }

    fn send_arm(&mut self, now: Instant) {
        let (me, boot_id, timing) = (self.config.me, self.config.boot_id, self.config.timing);
        let membership = self.consensus.membership();
        let members = membership.members.iter().map(|(id, member)| ArmMember {
            id: *id,
            voter: !matches!(member.role, MemberRole::Learner { .. }),
            boot_id: if *id == me { boot_id } else { self.roster.boot_id(*id).unwrap_or(0) },
            address: member.addresses.peers,
        });
        let (members, epoch) = (members.collect(), membership.epoch);
        let Some(leading) = &mut self.leading else { return };
        let aggregation = &mut leading.aggregation;
        aggregation.request += 1;
        (aggregation.epoch, aggregation.heard) = (epoch, self.roster.boot_id_count());
        let again_at = now + aggregation.back_off(&timing);
        aggregation.state = State::Asked { again_at };
        let arm = Arm {
            request: aggregation.request,
            epoch,
            first: aggregation.first,
            unicast: aggregation.unicast,
            members,
        };
        self.counters.aggregator_arms_sent += 1;
        self.send_to_aggregator(&Message::Arm(arm));
    }

    /// Whether followers may acknowledge to the aggregator: no change of the membership and no
    /// leader transfer is under way, and the latest membership in the log is committed.
    fn may_arm(&self) -> bool {
        let membership = self.consensus.membership();
        let is_settled = !membership.is_joint() && !self.is_membership_uncommitted() || mutated!(ArmedDuringChange);
        is_settled && membership.voters().count() > 1 && !self.consensus.is_transferring()
    }

    /// Tells the aggregator what this leader has persisted, unless an Append has told it already.
    pub(super) fn report_persisted(&mut self) {
        let persisted = self.consensus.persisted();
        let (applied, commit) = (self.execution.applied, self.consensus.commit());
        let (epoch, version) = (self.consensus.membership().epoch, self.config.service_version);
        let Some(aggregation) = self.leading.as_mut().map(|leading| &mut leading.aggregation) else { return };
        let Some(arm) = aggregation.arm() else { return };
        // The aggregator only waits for entries that were sent under this arm id.
        if persisted <= aggregation.persisted_told || aggregation.persisted_told >= aggregation.sent {
            return;
        }
        aggregation.persisted_told = persisted;
        let tag = self.ack_tag(self.config.me, arm, persisted).unwrap_or(0);
        let ack = AppendAck { matched: persisted, applied, commit, arm, epoch, tag, version, ..AppendAck::default() };
        self.counters.persisted_indexes_sent += 1;
        self.send_to_aggregator(&Message::AppendAck(ack));
    }

    /// Sends a follower's acknowledgement to the aggregator, if that is where it belongs. Returns
    /// whether it was sent.
    pub(super) fn acknowledge_folded(&mut self, ack: &AppendAck) -> bool {
        let arm = self.following.arm();
        let membership = self.consensus.membership();
        if arm == 0 || ack.reject.is_some() || !self.has_aggregator() || membership.is_joint() {
            return false;
        }
        // The aggregator checks only the boot id, which an old copy of this node's data has too.
        if !self.is_welcome_at_leader() && !mutated!(AggregatedUnwelcome) {
            return false;
        }
        let epoch = membership.epoch;
        // The answer to a heartbeat goes to the leader. The aggregator gets a copy only if that
        // tells it something new.
        if !self.following.fold(ack.matched, ack.applied) && ack.heartbeat {
            return false;
        }
        let tag = self.ack_tag(self.config.me, arm, ack.matched).unwrap_or(0);
        let ack = AppendAck { arm, epoch, tag, clock: 0, heartbeat: false, ..*ack };
        self.counters.acks_sent_to_aggregator += 1;
        self.send_to_aggregator(&Message::AppendAck(ack));
        true
    }

    /// Handles a message from the address of the aggregator.
    pub(super) fn handle_aggregator_message(&mut self, now: Instant, envelope: &Envelope, message: Message) {
        match message {
            Message::Armed(armed) => self.handle_armed(envelope.term, armed),
            Message::AggCommit(commit) if self.leading.is_some() => {
                self.handle_agg_commit(now, envelope.term, &commit);
            }
            Message::AggCommit(commit) => self.follow_agg_commit(envelope.term, &commit),
            _ => self.counters.peer_messages_ignored_unexpected += 1,
        }
    }

    fn handle_armed(&mut self, term: Term, armed: Armed) {
        let ours = self.consensus.term();
        let Some(aggregation) = self.leading.as_mut().map(|leading| &mut leading.aggregation) else {
            self.counters.aggregator_arms_confirmed_late += 1;
            return;
        };
        let is_asked = matches!(aggregation.state, State::Asked { .. });
        let is_answer = is_asked && armed.request == aggregation.request;
        if (term != ours || !is_answer) && !mutated!(AnyArmedAccepted) {
            self.counters.aggregator_arms_confirmed_late += 1;
            return;
        }
        aggregation.disarm(Instant::FAR_FUTURE);
        aggregation.state = State::Armed { id: armed.arm };
        (aggregation.sent, aggregation.persisted_told) = (0, 0);
        self.counters.aggregator_arms_confirmed += 1;
    }

    /// A leader counts the acknowledgements in an AggCommit.
    fn handle_agg_commit(&mut self, now: Instant, term: Term, commit: &AggCommit) {
        let (ours, last) = (self.consensus.term(), self.consensus.log().last());
        let (epoch, timing) = (self.consensus.membership().epoch, self.config.timing);
        let is_unchecked = mutated!(AggCommitUnchecked);
        let Some(aggregation) = self.leading.as_mut().map(|leading| &mut leading.aggregation) else { return };
        let refused = match aggregation.arm() {
            _ if is_unchecked => None,
            _ if term != ours => Some(&mut self.counters.agg_commits_ignored_other_term),
            Some(id) if id == commit.arm && epoch == commit.epoch => None,
            Some(_) | None => Some(&mut self.counters.agg_commits_ignored_other_arm),
        };
        if let Some(counter) = refused {
            *counter += 1;
            return;
        }
        self.counters.agg_commits_received += 1;
        if !self.config.has_keys() {
            aggregation.announce(now, commit.commit.min(last), &timing);
        }
        for member in &commit.members {
            if member.id == self.config.me {
                continue;
            }
            if member.matched > last && !is_unchecked || member.applied > last {
                self.counters.agg_commit_indexes_ignored_beyond_log += 1;
                continue;
            }
            let known = self.leading.as_ref().and_then(|leading| leading.aggregation.figures.get(&member.id));
            if member.matched > known.map_or(0, |known| known.0) && !self.is_genuine(commit.arm, member) {
                self.counters.agg_commit_indexes_ignored_unproved += 1;
                continue;
            }
            let Some(leading) = &mut self.leading else { return };
            if leading.aggregation.raise_figures(member.id, member.matched, member.applied) || is_unchecked {
                self.count_folded_ack(now, member.id, member.matched, member.applied);
            }
        }
        // An aggregator that announces more than it proves counts as late, so the leader does
        // without it.
        if let Some(leading) = self.leading.as_mut().filter(|_| self.config.has_keys()) {
            leading.aggregation.announce(now, commit.commit.min(self.consensus.commit()), &timing);
        }
    }

    /// A follower treats the commit index of an AggCommit as a notice.
    fn follow_agg_commit(&mut self, term: Term, commit: &AggCommit) {
        let membership = self.consensus.membership();
        if term != self.consensus.term() && !mutated!(AggCommitOfAnyTerm) {
            self.counters.agg_commits_ignored_other_term += 1;
            return;
        }
        if membership.is_joint() || membership.epoch != commit.epoch && !mutated!(AggCommitOfAnyTerm) {
            self.counters.agg_commits_ignored_other_epoch += 1;
            return;
        }
        self.counters.agg_commits_received += 1;
        #[cfg(feature = "mutations")]
        if mutated!(AggCommitUnverified) {
            self.consensus.commit_unverified(commit.commit);
        }
        if self.is_proved(commit) {
            self.take_notice(commit.commit);
        } else {
            self.counters.agg_commit_indexes_ignored_unproved += 1;
            self.following.unproved = Some(commit.clone());
        }
    }

    /// The address that counts as the sender of a message. Of an armed Append that the aggregator
    /// has passed on, that is the address of its leader.
    pub(super) fn effective_sender(&self, from: Address, envelope: &Envelope, message: &Message) -> Address {
        let is_passed_on = self.has_aggregator()
            && self.config.aggregator == Some(from)
            && matches!(message, Message::Append(append) if append.arm != 0);
        if is_passed_on { self.roster.address(envelope.from.node()).unwrap_or(from) } else { from }
    }

    pub(super) fn send_to_aggregator(&mut self, message: &Message) {
        let Some(at) = self.config.aggregator else { return };
        self.outbox.send(Destination::Aggregator { at }, self.consensus.term(), message);
    }
}
