//! The leader keeps time and sessions (protocol.md §3.3, §3.6, §5.9 to §5.11).
//!
//! - Log time continues from the last heartbeat when a node begins to lead.
//! - The agreed time of day is the median of the members' clocks.
//! - If a timer is due or a session has expired, and no entry comes, the leader orders an upkeep
//!   entry. The same entry has the updates of all sessions that have come in the meantime.
//! - The leader repeats messages that clients have not acknowledged.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use r2p2::server::Via;
use r2p2::wire::Session;
use r2p2::{Instant, Shares};

use super::Node;
use crate::applier::{Agenda, Committed, Work};
use crate::config::Mode;
use crate::entry::{Entry, RequestHead};
use crate::fair_queue::FairQueue;
use crate::id::{LogIndex, MemberId, Term};
use crate::log::Log;
use crate::message::{AppendEntry, Bodies, Body, Message, NUMBER_MAX};
use crate::service::SessionEnd;
use crate::service::UnixTime;
use crate::upkeep::{ENDS, SessionUpdate, UPDATES_MAX, Upkeep};

/// Time for which the leader collects session updates, so that many clients share one entry.
const COLLECT_FOR: Duration = Duration::from_millis(10);

/// Time after which session updates get an entry although no replier has room. It bounds how fast
/// such entries fill the window.
const OVERDUE_AFTER: Duration = Duration::from_millis(100);

/// Maximum number of session updates that wait for an entry. Their clients repeat the others.
const WAITING_MAX: usize = 65_536;

/// Number of session updates after which a follower forgets those that it has seen. It then takes a
/// retransmission for a first copy, and passes on the next one.
const SEEN_MAX: usize = 4096;

/// Difference between the agreed time of day and the median of the members' clocks that the leader
/// corrects.
const CLOCK_ERROR_MAX: Duration = Duration::from_millis(100);

/// Maximum time since the last heartbeat that counts when a leader is elected. Without a leader no
/// client can keep its session alive.
const LEADERLESS_MAX: Duration = Duration::from_secs(1);

/// Interval at which the leader looks for messages to repeat.
const REPEAT_EVERY: Duration = Duration::from_millis(20);

/// A node's view of log time and time of day, and the work that waits for an upkeep entry.
#[derive(Debug, Default)]
pub(super) struct Timekeeper {
    /// This node's time of day at [`Instant::ZERO`] of its monotonic clock.
    zero: UnixTime,
    /// Term and log time of the last heartbeat, and when it came.
    heard: Option<(Term, Instant, Instant)>,
    /// The last report of the applier.
    agenda: Agenda,
    /// As a follower: recent session updates, by session and rid.
    seen: BTreeSet<(u64, u16)>,

    /// As the leader: the time of day at log time 0 that it has proposed last.
    proposed: Option<UnixTime>,
    /// Whether a clock has confirmed the agreed time in this term. The agreed time stands still
    /// while there is no leader.
    is_checked: bool,
    /// The correction that the next upkeep entry has.
    correction: Option<UnixTime>,
    /// Session updates that wait for an entry, by session and key.
    updates: BTreeMap<(u64, u32), SessionUpdate>,
    /// The order in which they get entries. A client that floods the leader must not let other
    /// sessions expire.
    turns: FairQueue<(u64, u32)>,
    shares: Shares,
    /// When the first of them came.
    updated_at: Option<Instant>,
    /// When to order the next upkeep entry, if nothing happens before.
    wake: Option<Instant>,
    /// When to look for messages to repeat.
    repeat_at: Instant,
    /// Index of the last entry whose messages a failed node may have had to send. When it is
    /// executed, the leader repeats all unacknowledged messages.
    repeat_all_after: Option<LogIndex>,
}

impl Timekeeper {
    /// This node's time of day.
    pub(super) fn time_of_day(&self, now: Instant) -> UnixTime {
        self.zero + now.since(Instant::ZERO)
    }

    /// Notes log time as the leader has stated it.
    pub(super) fn follow(&mut self, now: Instant, term: Term, time: Instant) {
        self.heard = Some((term, time, now));
    }

    /// Begins to lead the term of the last entry. Returns log time as this node knows it.
    pub(super) fn begin_to_lead(&mut self, now: Instant, log: &Log) -> Instant {
        let last = log.last();
        (self.is_checked, self.proposed, self.correction, self.updated_at, self.wake) = Default::default();
        (self.updates, self.turns, self.shares) = Default::default();
        self.repeat_all_after = Some(last);
        // A later leader may have continued from an earlier time than that of the heartbeat.
        let heard = self.heard.filter(|(term, ..)| Some(*term) >= log.term_at(last - 1) && !mutated!(LogTimeStops));
        heard.map_or(Instant::ZERO, |(_, time, at)| time + now.since(at).min(LEADERLESS_MAX)).max(log.time_at(last))
    }

    /// Notes that this node does not lead any longer. Log time was `time`.
    pub(super) fn step_down(&mut self, now: Instant, term: Term, time: Instant) {
        self.follow(now, term, time);
        (self.updates, self.turns, self.shares) = Default::default();
        (self.updated_at, self.wake) = (None, None);
    }

    /// Notes that a node has failed, which may have had to send messages for the entries up to
    /// `last`.
    pub(super) fn note_failure(&mut self, last: LogIndex) {
        self.repeat_all_after = Some(last);
    }

    /// When [`Node::handle_timeout`] has to be called for an upkeep entry.
    pub(super) fn wake_at(&self) -> Option<Instant> {
        self.wake
    }

    /// Number of session updates that wait for an entry, and its maximum.
    pub(super) fn fill(&self) -> (usize, usize) {
        (self.updates.len(), WAITING_MAX)
    }

    /// Notes an update that a follower receives. Returns whether it has received this one before.
    fn is_repeated(&mut self, update: &SessionUpdate) -> bool {
        if self.seen.len() == SEEN_MAX {
            self.seen.clear();
        }
        !self.seen.insert((update.client, update.rid))
    }

    fn add(&mut self, now: Instant, update: SessionUpdate) -> bool {
        if !self.updates.contains_key(&(update.client, update.key)) {
            if !self.shares.admits(update.key, 1, WAITING_MAX) {
                return false;
            }
            self.shares.add(update.key, 1);
            self.turns.push(update.key, (update.client, update.key));
        }
        let waiting = self.updates.entry((update.client, update.key)).or_insert(update);
        let (acknowledged, end) = (waiting.acknowledged.max(update.acknowledged), waiting.end.or(update.end));
        // Copies that followers pass on come later. Behind NAT, this node may not reach their
        // source (§7.16).
        let address = if waiting.rid == update.rid { waiting.address } else { update.address };
        *waiting = SessionUpdate { acknowledged, end, address, ..update };
        self.updated_at.get_or_insert(now);
        true
    }

    /// Takes the contents of the next upkeep entry.
    fn take(&mut self, now: Instant) -> Upkeep {
        let clock = self.correction.take();
        self.proposed = clock.or(self.proposed);
        let updates = std::iter::from_fn(|| self.updates.remove(&self.turns.pop()?)).take(UPDATES_MAX);
        let mut updates: Vec<_> = updates.inspect(|update| self.shares.remove(update.key, 1)).collect();
        updates.sort_unstable_by_key(|update| (update.client, update.key));
        self.updated_at = (!self.updates.is_empty()).then_some(now - COLLECT_FOR);
        Upkeep { clock, updates }
    }

    /// The work that repeats messages, if it is due.
    fn repetition(&mut self, now: Instant, applied: LogIndex) -> Option<Work> {
        let all = self.repeat_all_after.is_some_and(|last| applied >= last);
        if !self.agenda.has_messages || !all && now < self.repeat_at || mutated!(MessagesNotRepeated) {
            return None;
        }
        if all {
            self.repeat_all_after = None;
        }
        self.repeat_at = now + REPEAT_EVERY;
        Some(Work::Repeat { now, all })
    }
}

impl Node {
    /// Sets this node's time of day. The driver calls this at least once per second.
    pub fn set_time_of_day(&mut self, now: Instant, time: UnixTime) {
        self.timekeeper.zero = UnixTime::EPOCH + time.since(UnixTime::from_nanos(now.as_nanos()));
    }

    /// Handles the report of [`Applier::agenda`](crate::applier::Applier::agenda). The driver
    /// passes it together with the applied index.
    pub fn handle_agenda(&mut self, agenda: Agenda) {
        if self.timekeeper.agenda != agenda {
            self.timekeeper.agenda = agenda;
            self.is_unsettled = true;
        }
    }

    /// Takes an update of a session: a request with seq 0. A follower passes a retransmission, or a
    /// copy for itself alone, to the leader, which may be deaf to clients.
    pub(super) fn take_session_update(&mut self, now: Instant, via: Via, head: RequestHead, body: Bytes) {
        let RequestHead { client: address, rid, key, session: Some(session), .. } = head else { return };
        let (client, number) = (session.client, session.first_unacked as u32 & Session::UPDATE_NUMBER_MAX);
        let Some((acknowledged, end)) = parse_update(&body).filter(|_| client < NUMBER_MAX) else {
            self.counters.requests_refused_invalid_session += 1;
            return;
        };
        let update = SessionUpdate { client, key, acknowledged, end, address, rid, number };
        if self.config.mode == Mode::Unreplicated {
            self.execute_upkeep(now, &Upkeep { clock: None, updates: vec![update] });
        } else if self.leading.is_none() {
            let is_repeated = self.timekeeper.is_repeated(&update) && !mutated!(RepeatedUpdatesNotPassed);
            let is_overdue = via == Via::Unicast || is_repeated;
            match self.consensus.leader().filter(|_| is_overdue && !mutated!(UpdatesNotPassed)) {
                Some(leader) => {
                    let bodies = Bodies { found: vec![Body { head, body }], missing: Vec::new() };
                    self.send(leader.node(), self.consensus.term(), &Message::Bodies(bodies));
                }
                None => self.counters.session_updates_ignored_not_leader += 1,
            }
        } else if self.timekeeper.add(now, update) {
            self.counters.session_updates_received += 1;
        } else {
            self.counters.session_updates_refused_full += 1;
        }
    }

    /// Whether the members have agreed on a time of day, so that requests can be executed.
    pub(super) fn knows_time_of_day(&self) -> bool {
        self.timekeeper.proposed.is_some() || self.timekeeper.is_checked
    }

    /// As the leader, compares the agreed time of day with the members' clocks.
    pub(super) fn check_time_of_day(&mut self, now: Instant) {
        let Some(leading) = &self.leading else { return };
        let (me, time) = (self.config.me, leading.time(now));
        let own = UnixTime::EPOCH + self.timekeeper.time_of_day(now).since(UnixTime::from_nanos(time.as_nanos()));
        let clock = |id: MemberId| {
            if id == me { Some(own) } else { leading.follower(id).and_then(|follower| follower.clock) }
        };
        let membership = self.consensus.membership();
        let applied = self.timekeeper.agenda.clock;
        let agreed = self.timekeeper.proposed.or(applied.is_set().then_some(applied.zero));
        if !membership.is_quorum(|id| clock(id).is_some()) {
            // This node's own clock is enough, so that a failover need not wait for the other
            // clocks.
            self.timekeeper.is_checked |= is_near(agreed, own);
            return;
        }
        let mut clocks: Vec<UnixTime> = membership.voters().filter_map(clock).collect();
        clocks.sort_unstable();
        let Some(&median) = clocks.get(clocks.len().saturating_sub(1) / 2) else { return };
        let median = if mutated!(TimeOfLeader) { own } else { median };
        self.timekeeper.is_checked |= is_near(agreed, median);
        self.timekeeper.correction = (!is_near(agreed, median)).then_some(median);
    }

    /// As the leader, orders an upkeep entry if one is due, and repeats messages to clients.
    pub(super) fn keep_up(&mut self, now: Instant) {
        if let Some(work) = self.timekeeper.repetition(now, self.execution.applied) {
            self.outbox.apply(work);
        }
        if !self.knows_time_of_day() {
            self.check_time_of_day(now);
        }
        let Some(leading) = &self.leading else { return };
        let (time, has_requests) = (leading.time(now), !leading.pending.is_empty());
        let keeper = &mut self.timekeeper;
        let due = keeper.agenda.due;
        let collected = keeper.updated_at.map(|at| at + COLLECT_FOR);
        let expires_in = (due > time && due != Instant::FAR_FUTURE).then(|| now + due.since(time));
        keeper.wake = expires_in.into_iter().chain(collected.filter(|at| *at > now)).min();
        let is_collected = collected.is_some_and(|at| at <= now) || keeper.updates.len() >= UPDATES_MAX;
        let corrects = keeper.correction.is_some() && has_requests;
        let log = self.consensus.log();
        // No upkeep entry is needed if the last entry is late enough to fire the timer.
        let fires = due <= time && log.get(log.last()).is_none_or(|record| record.entry.time < due);
        let fires = fires && !mutated!(TimersWaitForRequests);
        if (fires || is_collected || corrects) && self.may_propose_upkeep(now) {
            self.propose_upkeep(now, fires || is_collected);
        }
    }

    fn may_propose_upkeep(&self, now: Instant) -> bool {
        let window = self.config.limits.window_entries_max as u64;
        self.has_own_settings()
            && self.service_version() <= self.config.service_version
            && self.persistence.is_term_safe()
            && !self.consensus.is_transferring()
            && self.consensus.log().last() - self.execution.applied < window
            && self.heard_quorum(now, self.config.timing.election_min())
    }

    /// Proposes an upkeep entry. With `is_answered` its replier has to answer clients, or to send
    /// them messages.
    fn propose_upkeep(&mut self, now: Instant, is_answered: bool) {
        let me = self.config.me.node();
        let (last, applied) = (self.consensus.log().last(), self.execution.applied);
        let (timing, limits) = (self.config.timing, self.config.limits);
        let Some(leading) = &mut self.leading else { return };
        let replier = if is_answered && self.config.mode.is_spread() {
            leading.choose_replier(now, me, None, (last, applied), &timing, &limits)
        } else {
            Some(me)
        };
        if let Some(replier) = replier.filter(|_| is_answered) {
            leading.repliers.announce(replier, last + 1);
        }
        // Log time runs on while the service pauses, so a keep-alive cannot wait for the end of the
        // pause.
        let is_overdue = self.timekeeper.updated_at.is_some_and(|at| now.since(at) >= OVERDUE_AFTER)
            && !mutated!(UpdatesWaitForReplier);
        // Without a replier the next tick tries again.
        let Some(replier) = replier.or(is_overdue.then_some(me)) else { return };
        let time = leading.time(now);
        let body = self.timekeeper.take(now).emit();
        let entry = Entry::upkeep(replier, body.len(), time);
        if self.consensus.propose(vec![AppendEntry { entry, body: Some(body) }]) {
            self.counters.upkeep_entries_proposed += 1;
            self.advance(now);
        } else if let Some(leading) = &mut self.leading {
            leading.repliers.retract(last + 1);
        }
    }

    /// Fires timers and repeats messages to clients in mode `unreplicated`, where nothing has to be
    /// agreed.
    pub(super) fn keep_up_alone(&mut self, now: Instant) {
        let (due, has_messages) = (self.timekeeper.agenda.due, self.timekeeper.agenda.has_messages);
        if let Some(work) = self.timekeeper.repetition(now, self.execution.applied) {
            self.outbox.apply(work);
        }
        // While a request or an upkeep entry is on its way, the next report of the applier decides.
        if due <= now && self.execution.dispatched == self.execution.applied {
            self.execute_upkeep(now, &Upkeep::default());
        }
        let repeats = has_messages.then_some(self.timekeeper.repeat_at);
        self.timekeeper.wake = repeats.into_iter().chain([due]).filter(|at| *at > now).min();
    }

    /// In mode `unreplicated`, sets the time of day if it has changed.
    pub(super) fn set_time_alone(&mut self, now: Instant) {
        let (ours, agreed) = (self.timekeeper.zero, self.timekeeper.proposed);
        if !is_near(agreed, ours) {
            self.timekeeper.proposed = Some(ours);
            self.execute_upkeep(now, &Upkeep { clock: Some(ours), updates: Vec::new() });
        }
    }

    fn execute_upkeep(&mut self, now: Instant, upkeep: &Upkeep) {
        let body = upkeep.emit();
        self.execution.dispatched += 1;
        let (index, entry) = (self.execution.dispatched, Entry::upkeep(self.config.me.node(), body.len(), now));
        self.outbox.apply(Work::Apply(Committed { index, entry, body, replayed: false }));
    }
}

/// Whether there is an agreed time, and `clock` would not correct it.
fn is_near(agreed: Option<UnixTime>, clock: UnixTime) -> bool {
    agreed.is_some_and(|agreed| clock.since(agreed).max(agreed.since(clock)) <= CLOCK_ERROR_MAX)
}

/// Parses the body of a session update: the number of the last message that the application has
/// taken, and whether the session ends.
fn parse_update(body: &[u8]) -> Option<(u64, Option<SessionEnd>)> {
    let (acknowledged, rest) = body.split_first_chunk()?;
    let acknowledged = u64::from_be_bytes(*acknowledged);
    let [code] = rest else { return None };
    let end = *ENDS.get(usize::from(*code))?;
    (acknowledged < NUMBER_MAX).then_some((acknowledged, end))
}
