//! Keeps the cluster's clocks running and its client sessions up to date.
//!
//! Replicas must agree on when timers fire and sessions expire, so they use *log time*, the
//! timestamp that the leader puts in each entry. A *tick entry* advances log time without carrying
//! a request.
//!
//! - A new leader continues log time from the last heartbeat it received.
//! - A restored or recovered cluster advances log time by the time of day that has passed.
//! - The agreed time of day follows the median of the members' clocks, ignoring large jumps.
//! - An idle durable cluster records log time periodically, so that a restart loses little of it.
//! - Timers fire only in tick entries, as many at a time as the [`TimerPacer`] allows.
//! - If a session expires while there are no requests, the leader orders a tick entry.
//!   So it does for a direct read that asks for the time. Tick entries also carry session updates
//!   and corrections of the agreed time.
//! - The leader retransmits the events that a client's selective acknowledgement (SACK) shows to
//!   be missing, and probes silent clients.
//!
//! See docs/internals/protocol/sessions.md, docs/internals/protocol/clusters.md#time-of-day and
//! docs/internals/protocol/services.md#timers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use r2p2::server::Via;
use r2p2::wire::{Sack, Session};
use r2p2::{Instant, Shares};

use super::clocks::{LocalClock, Reading, Readings, Verdict, seconds_ahead};
use super::leader::Leader;
use super::timer_pacer::TimerPacer;
use crate::applier::{ApplyReport, Work};
use crate::collections::fair_queue::FairQueue;
use crate::config::NodeConfig;
use crate::consensus::Consensus;
use crate::id::{LogIndex, MemberId, Term};
use crate::in_flight::unordered::Arrival;
use crate::log::Log;
use crate::log::entry::{Entry, EntryKind, RequestHead};
use crate::log::settings::Settings;
use crate::log::tick_entry::{END_CODES, SessionUpdate, TickEntry, UPDATES_MAX};
use crate::message::{AppendEntry, Bodies, Message, NUMBER_MAX, Piece, ReadQuery};
use crate::node::context::Context;
use crate::node::output::Outbox;
use crate::node::output::status::Queue;
use crate::node::peers::Peers;
use crate::node::replica::Replica;
use crate::node::requests::execution::Execution;
use crate::service::{AgreedClock, SessionEnd, UnixTime};

/// How long session updates are collected, so that many clients share one entry.
const UPDATE_BATCH_DELAY: Duration = Duration::from_millis(10);

/// How long session updates wait before they are ordered despite full replier queues. The delay
/// keeps them from filling the window.
const UPDATE_DELAY_MAX: Duration = Duration::from_millis(100);

/// Limit on the session updates that a follower remembers to detect retransmissions. All are
/// forgotten when it is reached, so forwarding may take one more retransmission.
const SEEN_UPDATES_MAX: usize = 4096;

/// How long the median clock is trusted unconditionally after an operator's confirmation, which
/// doesn't reach all members at the same time.
const CLOCK_CONFIRMATION_PERIOD: Duration = Duration::from_secs(10);

/// How long the leader waits for newer clock readings before it reports a refused median, or gives
/// up on breaking a tie in a new, restored or recovered cluster.
const READINGS_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum interval between entries in a durable cluster with a pending timer. Elapsed time is
/// persisted only by writing an entry.
const ENTRY_INTERVAL_WITH_TIMERS: Duration = Duration::from_secs(1);

/// The same with an open session. It is long because sessions outlast most idle periods, and a late
/// expiry after a restart is cheap.
const ENTRY_INTERVAL_WITH_SESSIONS: Duration = Duration::from_secs(10);

/// How often clients with unacknowledged events are probed, so that they notice losses.
const CLIENT_PROBE_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub(crate) struct Timekeeper {
    config: Arc<NodeConfig>,
    local_clock: LocalClock,
    confirmed_until: Instant,
    last_leader_time: Option<LeaderTime>,
    apply_report: ApplyReport,
    timer_pacer: TimerPacer,
    /// Follower only: recent session updates and SACKs, to detect retransmissions.
    seen_updates: BTreeSet<UpdateId>,
    elected_at: Instant,
    /// The index that the leader must have applied to know the agreed time.
    agreed_clock_index: LogIndex,
    /// The agreed clock that this node's last correction asks for, which the applier may not have
    /// reported yet. Unset if there was none in this term.
    proposed_clock: AgreedClock,
    /// Whether the agreed time, which stops while there is no leader, has been checked against a
    /// real clock in this term.
    is_clock_checked: bool,
    correction: Option<ClockCorrection>,
    refusing_since: Option<Instant>,
    /// How far ahead the refused median is, once the refusal has lasted `READINGS_TIMEOUT`.
    refused_median_s: Option<i64>,
    pending_updates: PendingUpdates,
    next_wake_at: Option<Instant>,
    is_overdue: bool,
    next_probe_at: Instant,
    /// Probe all clients once this index is applied, because a node failure or leader change may
    /// have left events unsent.
    probe_all_after: Option<LogIndex>,
}

#[derive(Clone, Copy, Debug)]
struct LeaderTime {
    term: Term,
    time: Instant,
    received_at: Instant,
}

#[derive(Clone, Copy, Debug)]
struct ClockCorrection {
    /// The new time of day at log time zero.
    zero: UnixTime,
    goes_back: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct UpdateId {
    client: u64,
    number: u32,
}

/// A session, and the client key that its updates were authenticated with.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct SessionKey {
    client: u64,
    key: u64,
}

/// When the leader wants a tick entry.
#[derive(Clone, Copy, Debug)]
pub(crate) enum TickDemand {
    /// Only if a timer, a session or the clock needs one.
    IfDue,
    /// In any case, because a direct read or a snapshot is waiting for the next entry.
    Now,
}

/// Whether a tick entry causes replies or events that some node has to send.
#[derive(Clone, Copy, Debug)]
enum TickKind {
    /// Also needs a replier, for the events that the timers send.
    FiresTimers,
    NeedsReplier,
    Silent,
}

/// A request with sequence number 0, which maintains a session instead of carrying an operation.
enum SessionRequest {
    /// A keep-alive, acknowledgement or session end, which gets an entry and a reply.
    Update(SessionUpdate),
    /// A selective acknowledgement of events, which only triggers their retransmission.
    Sack(Work),
}

#[derive(Debug, Default)]
struct PendingUpdates {
    updates: BTreeMap<SessionKey, SessionUpdate>,
    /// Fair among client keys, so that a flooding client can't make other sessions expire.
    queue: FairQueue<SessionKey>,
    shares: Shares,
    /// When the oldest update arrived.
    since: Option<Instant>,
}

impl PendingUpdates {
    /// Queues an update, or merges it into a queued one for the same session and key.
    ///
    /// Returns `false` if the queue, or the key's fair share of it, is full.
    fn add(&mut self, now: Instant, update: SessionUpdate, count_max: usize) -> bool {
        let session = SessionKey {
            client: update.client,
            key: update.key,
        };
        if !self.updates.contains_key(&session) {
            if !self.shares.admits(update.key, 1, count_max) {
                return false;
            }
            self.shares.add(update.key, 1);
            self.queue.push(update.key, session);
        }

        let queued = self.updates.entry(session).or_insert(update);
        // Copies forwarded by followers arrive later, and behind NAT we may not be able to reach
        // their source address. See docs/internals/protocol/networks.md#clients-behind-nat.
        let address = if queued.rid == update.rid {
            queued.address
        } else {
            update.address
        };
        *queued = SessionUpdate {
            acknowledged: queued.acknowledged.max(update.acknowledged),
            end: queued.end.or(update.end),
            address,
            ..update
        };

        self.since.get_or_insert(now);
        true
    }

    /// Removes as many updates as fit in one tick entry.
    fn take_batch(&mut self, now: Instant) -> Vec<SessionUpdate> {
        let mut updates = Vec::new();
        while updates.len() < UPDATES_MAX
            && let Some(session) = self.queue.pop()
            && let Some(update) = self.updates.remove(&session)
        {
            self.shares.remove(update.key, 1);
            updates.push(update);
        }
        updates.sort_unstable_by_key(|update| (update.client, update.key));

        // Any remaining updates are due immediately.
        self.since = if self.updates.is_empty() {
            None
        } else {
            Some(now - UPDATE_BATCH_DELAY)
        };
        updates
    }
}

impl Timekeeper {
    /// The conversion from log time to the time of day, as of the last applied entry.
    pub(crate) fn agreed_clock(&self) -> AgreedClock {
        self.apply_report.clock
    }

    pub(crate) fn new(config: &Arc<NodeConfig>) -> Self {
        Self {
            config: Arc::clone(config),
            local_clock: LocalClock::default(),
            confirmed_until: Instant::ZERO,
            last_leader_time: None,
            apply_report: ApplyReport::default(),
            timer_pacer: TimerPacer::after(0),
            seen_updates: BTreeSet::new(),
            elected_at: Instant::ZERO,
            agreed_clock_index: 0,
            proposed_clock: AgreedClock::default(),
            is_clock_checked: false,
            correction: None,
            refusing_since: None,
            refused_median_s: None,
            pending_updates: PendingUpdates::default(),
            next_wake_at: None,
            is_overdue: false,
            next_probe_at: Instant::ZERO,
            probe_all_after: None,
        }
    }

    pub(crate) fn record_leader_time(&mut self, now: Instant, term: Term, time: Instant) {
        self.last_leader_time = Some(LeaderTime {
            term,
            time,
            received_at: now,
        });
    }

    /// Resets the state on becoming leader, and returns the log time to continue from.
    ///
    /// The last entry of `log` must be the first of the new term.
    pub(crate) fn become_leader(&mut self, now: Instant, log: &Log, applied: LogIndex) -> Instant {
        let last = log.last();
        self.is_clock_checked = false;
        self.proposed_clock = AgreedClock::default();
        self.correction = None;
        self.pending_updates = PendingUpdates::default();
        self.next_wake_at = None;
        self.elected_at = now;
        // Any inherited entry may be a tick that fires timers.
        self.timer_pacer = TimerPacer::after(last);
        self.probe_all_after = Some(last);

        // Only snapshots and tick entries change the agreed time.
        let is_tick_entry = |index: &LogIndex| {
            log.get(*index)
                .is_some_and(|record| record.entry.kind == EntryKind::Tick)
        };
        // The applier reports the clock after executing entries, but not after installing a
        // snapshot.
        let first_after_snapshot = if log.first() > 1 { log.first() } else { 0 };
        self.agreed_clock_index = (log.first().max(applied + 1)..last)
            .rfind(is_tick_entry)
            .unwrap_or(first_after_snapshot);

        // Ignore a heartbeat from an older term, as a later leader may have continued from an
        // earlier time.
        let extrapolated = match self.last_leader_time {
            Some(heard) if Some(heard.term) >= log.term_at(last - 1) => {
                let elapsed = now.since(heard.received_at);
                // Clients can't renew their sessions without a leader, so a long outage must not
                // count in full.
                heard.time + elapsed.min(self.config.timing.leaderless_max)
            }
            _ => Instant::ZERO,
        };
        extrapolated.max(log.time_at(last))
    }

    pub(crate) fn step_down(&mut self, now: Instant, term: Term, log_time: Instant) {
        self.record_leader_time(now, term, log_time);
        self.pending_updates = PendingUpdates::default();
        self.next_wake_at = None;
        self.refusing_since = None;
        self.refused_median_s = None;
    }

    /// Schedules a probe of all clients once `last` is applied, because a failed node may not have
    /// sent its events up to there.
    pub(crate) fn on_node_failure(&mut self, last: LogIndex) {
        self.probe_all_after = Some(last);
    }

    /// Returns the previous report.
    pub(crate) fn set_apply_report(&mut self, apply_report: ApplyReport) -> ApplyReport {
        std::mem::replace(&mut self.apply_report, apply_report)
    }

    /// Whether the leader has no tick entry or probe pending before [`Self::wake_at`].
    pub(crate) fn is_steady(&self) -> bool {
        !self.is_overdue
            && self.timer_pacer.request_limit().is_none()
            && self.correction.is_none()
            && self.probe_all_after.is_none()
            && self.pending_updates.since.is_none()
    }

    pub(crate) fn wake_at(&self) -> Option<Instant> {
        self.next_wake_at
    }

    pub(crate) fn queue(&self) -> Queue {
        Queue::new(
            "session updates",
            self.pending_updates.updates.len(),
            self.config.limits.session_updates_max,
        )
    }

    pub(crate) fn check(&self, raft: &Consensus) -> Result<(), String> {
        let PendingUpdates {
            updates,
            queue: turns,
            shares,
            since,
        } = &self.pending_updates;
        let count = updates.len();

        invariant!(
            turns.len() == count && shares.total() == count,
            "{count} session updates are stored, but {} are queued",
            turns.len()
        );
        invariant!(
            since.is_some() == (count > 0),
            "{count} session updates are waiting, but `since` is {since:?}"
        );
        invariant!(
            raft.is_leader() || count == 0,
            "a follower collects session updates"
        );
        Ok(())
    }
}

impl Timekeeper {
    /// Records a reading of the system clock, and logs when a jump starts or stops being ignored.
    pub(crate) fn set_time_of_day(
        &mut self,
        now: Instant,
        uptime: Duration,
        time: UnixTime,
        leader: Option<&Leader>,
        out: &mut Outbox,
    ) {
        let previous_jump = self.local_clock.ignored_jump_secs();
        let agreed = self.agreed_time(now, leader);
        self.local_clock.record_reading(now, uptime, time, agreed);

        let node = self.config.me.node();
        match (previous_jump, self.local_clock.ignored_jump_secs()) {
            (None, Some(seconds)) => {
                out.counters_mut().clock_jumps_refused += 1;
                tracing::warn!(
                    %node,
                    seconds,
                    "the system clock has jumped; ignoring the jump; correct the clock or, if it \
                     is right, run `hovercraft cluster accept-time`"
                );
            }
            (Some(_), None) => {
                tracing::info!(%node, "following the system clock again")
            }
            _ => {}
        }
    }

    /// Records an operator's confirmation that the clocks are right.
    pub(crate) fn accept_time(&mut self, now: Instant) {
        self.local_clock.confirm();
        self.confirmed_until = now + CLOCK_CONFIRMATION_PERIOD;
    }

    pub(crate) fn encoded_clock(&self, now: Instant) -> u64 {
        self.local_clock.encode(now)
    }

    pub(crate) fn refused_own_s(&self) -> Option<i64> {
        self.local_clock.ignored_jump_secs()
    }

    /// Seconds by which the median clock is ahead of the agreed time, while the leader refuses it.
    pub(crate) fn refused_median_s(&self) -> Option<i64> {
        self.refused_median_s
    }

    /// Seconds by which the agreed time is ahead of this node's clock.
    pub(crate) fn agreed_ahead_s(&self, now: Instant, leader: Option<&Leader>) -> Option<i64> {
        let agreed = self.agreed_time(now, leader)?;
        Some(seconds_ahead(agreed, self.local_clock.time(now)))
    }

    /// Whether the leader has checked or corrected the agreed time in this term. It orders no
    /// requests and fires no timers until then. Overdue keep-alives and changes of settings or
    /// members don't wait, so their session callbacks may see the unchecked time.
    pub(crate) fn knows_time_of_day(&self) -> bool {
        self.is_clock_checked
    }

    /// Whether the leader may answer `query` yet. If not, its sender repeats it.
    ///
    /// A read that asks for the time gets the next entry, whatever its kind. Like a write, it must
    /// therefore wait until the time of day has been checked. All reads wait for the timeline's
    /// first entry, because until then they would compare deadlines with the time of the backup.
    pub(crate) fn admits_read_query(
        &self,
        query: ReadQuery,
        peers: &Peers,
        raft: &Consensus,
    ) -> bool {
        (!query.needs_entry || self.is_clock_checked) && peers.has_own_settings(raft)
    }

    /// The initial log time and time of day for a new, restored or recovered cluster. Returns
    /// `None` while more clock readings are needed, or the inherited log is being executed.
    pub(crate) fn initial_time(
        &self,
        now: Instant,
        leader: &Leader,
        raft: &Consensus,
        execution: &Execution,
    ) -> Option<(Instant, UnixTime)> {
        let readings = self.quorum_clock_readings(now, leader, raft)?;
        // Don't let one wrong clock determine the fencing tokens while a third reading is on its
        // way.
        if readings.is_tied() && now.since(self.elected_at) < READINGS_TIMEOUT {
            return None;
        }

        // A halted or diverged service can't tell the inherited clock. Waiting for it would keep
        // the operator from skipping the entry, which takes the new cluster's settings.
        let is_empty_start = raft.settings().service_version() == 0;
        if is_empty_start || !execution.is_healthy() {
            return Some((leader.time(now), readings.median()));
        }
        // A step can't be taken back, so it must not be based on an outdated clock. The log ends
        // with this term's first entry, whose execution makes the applier report the current one.
        if execution.applied() < raft.log().last() {
            return None;
        }
        Some((
            readings.timeline_start(self.agreed_clock()),
            readings.median(),
        ))
    }

    /// Continues log time from a timeline's first entry, which must be the last one in `log`.
    pub(crate) fn begin_timeline(&mut self, now: Instant, leader: &mut Leader, log: &Log) {
        let began = log.time_at(log.last());
        leader.step_time(began.since(leader.time(now)));
        // The step has closed the gap, so a correction from before it would count the gap twice.
        self.correction = None;
        self.is_clock_checked = false;

        let inherited = log.last() - 1;
        if log.settings_at(inherited).service_version() > 0 {
            tracing::info!(
                node = %self.config.me.node(),
                seconds = began.since(log.time_at(inherited)).as_secs(),
                "advanced log time after a restore or recovery"
            );
        }
    }

    /// Compares the agreed time with the members' clocks, and prepares a correction if needed.
    ///
    /// Returns settings to propose if the fencing tokens must jump ahead. They are derived from the
    /// time of day, so this can happen after an operator confirms the clocks.
    pub(crate) fn check_time_of_day(
        &mut self,
        leader: &Leader,
        applied: LogIndex,
        cx: &mut Context<'_>,
    ) -> Option<Settings> {
        let now = cx.now;
        let raft = cx.raft;
        // An unapplied entry may have changed the agreed time.
        let is_current = applied >= self.agreed_clock_index;
        let agreed = if !is_current && self.proposed_clock.is_set() {
            self.proposed_clock
        } else {
            self.agreed_clock()
        };
        let Some(readings) = self.quorum_clock_readings(now, leader, raft) else {
            // Our own clock is enough, so that a failover doesn't have to wait for the others.
            let own_reading = self.member_clock_reading(now, self.config.me, leader);
            self.is_clock_checked |= own_reading.is_some_and(|reading| reading.agrees_with(agreed));
            return None;
        };

        let is_confirmed = now < self.confirmed_until;
        let verdict = readings.decide_correction(agreed, is_confirmed);
        if verdict != Verdict::Keep && !is_current {
            guard!("clock-verdict-before-applied");
            // After an outage, the replay can take longer than a session lasts. Keep-alives must be
            // ordered meanwhile, and their session callbacks need the right time. So the
            // correction doesn't wait. Replicas ignore it if it turns out to be far behind.
            self.correction = readings.undisputed_zero().map(|zero| ClockCorrection {
                zero,
                goes_back: false,
            });
            return None;
        }

        if let Some(seconds) = self.apply_verdict(now, verdict) {
            cx.counters().clock_jumps_refused += 1;
            tracing::warn!(
                node = %self.config.me.node(),
                seconds,
                "most members' clocks are far from the agreed time of day; ignoring the jump; \
                 correct the clocks or, if they are right, run `hovercraft cluster accept-time`"
            );
        }

        if !is_confirmed {
            return None;
        }
        let token_index = raft.log().last() + self.apply_report.token_surplus;
        let timeline = raft
            .settings()
            .timeline
            .with_raised_lead(token_index, readings.median())?;
        Some(Settings {
            timeline,
            ..raft.settings().clone()
        })
    }

    /// The current agreed time of day.
    fn agreed_time(&self, now: Instant, leader: Option<&Leader>) -> Option<UnixTime> {
        let log_time = match leader {
            Some(leader) => leader.time(now),
            None => {
                let heard = self.last_leader_time?;
                heard.time + now.since(heard.received_at)
            }
        };

        let clock = self.apply_report.clock;
        if !clock.is_set() {
            return None;
        }
        Some(clock.at(log_time))
    }

    fn member_clock_reading(&self, now: Instant, id: MemberId, leader: &Leader) -> Option<Reading> {
        if id == self.config.me {
            return Some(Reading::new(self.local_clock.encode(now), leader.time(now)));
        }

        let follower = leader.followers().get(id)?;
        let reading = follower
            .reported()
            .clock()?
            .in_log_time(now, leader.time(now));
        match follower.heard() {
            Some(at) if now.since(at) <= READINGS_TIMEOUT => Some(reading),
            _ => Some(reading.without_refusal()),
        }
    }

    /// The voters' clock readings, if those of a quorum are known.
    fn quorum_clock_readings(
        &self,
        now: Instant,
        leader: &Leader,
        raft: &Consensus,
    ) -> Option<Readings> {
        let membership = raft.membership();
        let reading = |id| self.member_clock_reading(now, id, leader);
        if !membership.is_quorum(|id| reading(id).is_some()) {
            return None;
        }

        Readings::new(membership.voters().filter_map(reading), leader.time(now))
    }

    /// Prepares the correction that `verdict` calls for, if any.
    ///
    /// Returns the size in seconds of a refused jump, once, when the refusal has lasted
    /// `READINGS_TIMEOUT`.
    fn apply_verdict(&mut self, now: Instant, verdict: Verdict) -> Option<i64> {
        self.correction = match verdict {
            Verdict::Correct(zero) => Some(ClockCorrection {
                zero,
                goes_back: false,
            }),
            Verdict::GoBack(zero) => Some(ClockCorrection {
                zero,
                goes_back: true,
            }),
            Verdict::Keep | Verdict::Refuse(_) => None,
        };
        self.is_clock_checked |= self.correction.is_none();

        let Verdict::Refuse(seconds) = verdict else {
            self.refusing_since = None;
            self.refused_median_s = None;
            return None;
        };
        let since = *self.refusing_since.get_or_insert(now);
        if now.since(since) < READINGS_TIMEOUT {
            return None;
        }

        let was_reported = self.refused_median_s.replace(seconds).is_some();
        if was_reported { None } else { Some(seconds) }
    }
}

impl Timekeeper {
    /// Parses a session update or SACK, and counts it if it is invalid.
    fn parse_session_request(
        now: Instant,
        head: &RequestHead,
        body: &[u8],
        out: &mut Outbox,
    ) -> Option<(UpdateId, SessionRequest)> {
        let session = head.session?;
        let client = session.client;
        let number = session.first_unacked as u32 & Session::UPDATE_NUMBER_MAX;

        let request = match parse_update_body(body) {
            Some(UpdateBody { acknowledged, end }) => Some(SessionRequest::Update(SessionUpdate {
                client,
                key: head.key,
                key_epoch: head.credential.epoch(),
                acknowledged,
                end,
                address: head.client,
                rid: head.rid,
                number,
            })),
            None => Sack::parse(body).map(|sack| {
                SessionRequest::Sack(Work::Retransmit {
                    now,
                    client,
                    key: head.key,
                    number,
                    sack,
                })
            }),
        };

        match request {
            Some(request) if client < NUMBER_MAX => Some((UpdateId { client, number }, request)),
            _ => {
                out.counters_mut().requests_refused_invalid_session += 1;
                None
            }
        }
    }

    fn retransmit_events(work: Work, out: &mut Outbox) {
        out.counters_mut().sacks_received += 1;
        if !mutated!(MessagesNotRetransmitted) {
            out.apply(work);
        }
    }

    /// Handles a session update or SACK. The caller has checked that its key isn't revoked.
    ///
    /// A follower forwards the request if it was retransmitted or unicast, because the client's
    /// multicast may not be reaching the leader.
    pub(crate) fn handle_update(
        &mut self,
        via: Via,
        head: RequestHead,
        body: Bytes,
        cx: &mut Context<'_>,
    ) {
        let Some((id, request)) = Self::parse_session_request(cx.now, &head, &body, cx.out) else {
            return;
        };

        if !cx.raft.is_leader() {
            let is_retransmitted = self.record_seen(id);
            match cx.raft.leader() {
                Some(leader) if is_retransmitted || via == Via::Unicast => {
                    let bodies = Bodies {
                        found: vec![Piece::from_body(head, &body, 0)],
                        missing: Vec::new(),
                    };
                    cx.send(leader.node(), &Message::Bodies(bodies));
                }
                _ => cx.counters().session_updates_ignored_not_leader += 1,
            }
            return;
        }

        match request {
            SessionRequest::Sack(work) => Self::retransmit_events(work, cx.out),
            SessionRequest::Update(update) => {
                let count_max = self.config.limits.session_updates_max;
                if self.pending_updates.add(cx.now, update, count_max) {
                    cx.counters().session_updates_received += 1;
                } else {
                    cx.counters().session_updates_refused_full += 1;
                }
            }
        }
    }

    /// Returns whether `id` was already seen.
    fn record_seen(&mut self, id: UpdateId) -> bool {
        if self.seen_updates.len() == SEEN_UPDATES_MAX {
            self.seen_updates.clear();
        }
        !self.seen_updates.insert(id)
    }

    /// If a probe is due, has the applier ask clients with unacknowledged events which ones they
    /// are missing.
    pub(crate) fn probe_clients(&mut self, now: Instant, applied: LogIndex, out: &mut Outbox) {
        let probe_all = self
            .probe_all_after
            .take_if(|last| applied >= *last)
            .is_some();
        let is_due = probe_all || now >= self.next_probe_at;
        if !self.apply_report.has_messages || !is_due {
            return;
        }

        self.next_probe_at = now + CLIENT_PROBE_INTERVAL;
        out.apply(Work::Probe {
            now,
            all: probe_all,
        });
    }

    /// Decides whether a tick entry is due, and records when to check again.
    fn poll_tick_entry(
        &mut self,
        now: Instant,
        leader: &Leader,
        raft: &Consensus,
        execution: &Execution,
    ) -> Option<TickKind> {
        let log = raft.log();
        let log_time = leader.time(now);
        let ApplyReport {
            next_expiry,
            next_timer,
            ..
        } = self.apply_report;
        let has_expired = next_expiry <= log_time;
        let is_timer_due = next_timer <= log_time;

        let expires_at = [next_expiry, next_timer]
            .into_iter()
            .filter(|at| *at > log_time && *at != Instant::FAR_FUTURE)
            .map(|at| now + at.since(log_time));
        let updates_due_at = self
            .pending_updates
            .since
            .map(|since| since + UPDATE_BATCH_DELAY);
        let time_until_record = match execution.halted_at() {
            None => self.time_until_record(log_time.since(log.time_at(log.last()))),
            Some(_) => None,
        };
        let must_record = time_until_record == Some(Duration::ZERO);

        let deadlines = [updates_due_at, time_until_record.map(|wait| now + wait)];
        let upcoming = deadlines.into_iter().flatten().filter(|at| *at > now);
        self.next_wake_at = upcoming.chain(expires_at).min();
        self.is_overdue = has_expired || is_timer_due || must_record;

        // The last entry may already be late enough to expire the session.
        let must_expire = has_expired
            && log
                .get(log.last())
                .is_none_or(|record| record.entry.time < next_expiry);
        let are_updates_due = updates_due_at.is_some_and(|at| at <= now)
            || self.pending_updates.updates.len() >= UPDATES_MAX;

        let pacer = &mut self.timer_pacer;
        let may_fire = pacer.poll(is_timer_due, execution.applied(), log.last());
        let must_yield = leader.pending_requests() > 0 && pacer.is_turn_of_requests(log.last());

        if may_fire && !must_yield {
            Some(TickKind::FiresTimers)
        } else if must_expire || are_updates_due {
            Some(TickKind::NeedsReplier)
        } else if self.has_correction(leader) || must_record {
            Some(TickKind::Silent)
        } else {
            None
        }
    }

    /// Whether a correction of the agreed time is waiting for a tick entry.
    pub(crate) fn has_correction(&self, leader: &Leader) -> bool {
        let is_withheld = mutated!(ClockCorrectedOnlyForRequests) && leader.pending_requests() == 0;
        self.correction.is_some() && !is_withheld
    }

    /// Returns a tick entry, if `demand` calls for one and it may be proposed.
    ///
    /// An entry that causes replies or events waits for a free replier. Once a session update has
    /// waited for `UPDATE_DELAY_MAX`, the leader assigns itself.
    pub(crate) fn next_tick_entry(
        &mut self,
        now: Instant,
        demand: TickDemand,
        leader: &mut Leader,
        replica: &Replica,
        peers: &Peers,
        execution: &Execution,
    ) -> Option<AppendEntry> {
        let me = self.config.me.node();
        let raft = replica.raft();
        let applied = execution.applied();
        let due_kind = self.poll_tick_entry(now, leader, raft, execution);
        leader
            .orderer_mut()
            .set_request_limit(self.timer_pacer.request_limit());
        let kind = match (due_kind, demand) {
            (Some(kind), _) => kind,
            (None, TickDemand::Now) => TickKind::Silent,
            (None, TickDemand::IfDue) => return None,
        };
        if !leader.may_order(replica, peers)
            || raft.is_transferring()
            || !leader.may_propose_entry(now, replica, applied)
        {
            return None;
        }

        // Sessions keep expiring while the service is paused, so keep-alives can't wait for it.
        let has_overdue_updates = self
            .pending_updates
            .since
            .is_some_and(|since| now.since(since) >= UPDATE_DELAY_MAX);
        // The entry's timers and reads would see the time of day from before an outage.
        let is_clock_unknown = !self.is_clock_checked && self.correction.is_none();
        if guard!(
            "tick-before-clock-check",
            is_clock_unknown && !has_overdue_updates
        ) {
            return None;
        }

        let has_correction = self.has_correction(leader);
        let replier = match kind {
            TickKind::FiresTimers | TickKind::NeedsReplier => {
                leader.assign_tick_replier(now, raft, applied)
            }
            TickKind::Silent => Some(me),
        };
        let replier = match replier {
            Some(replier) => replier,
            None if has_overdue_updates => me,
            None => return None,
        };

        let correction = self.correction.take_if(|_| has_correction);
        if let Some(correction) = correction {
            self.proposed_clock.zero = correction.zero;
            self.is_clock_checked = true;
            self.agreed_clock_index = raft.log().last() + 1;
        }
        let mut tick_entry = self.build_tick_entry(now, correction);
        // Overdue keep-alives get here without a checked clock, but timers can wait for it.
        if matches!(kind, TickKind::FiresTimers) && self.is_clock_checked {
            tick_entry.timers_max = self
                .timer_pacer
                .start_tick(raft.log().last() + 1, self.apply_report.timer_run);
            leader
                .orderer_mut()
                .set_request_limit(self.timer_pacer.request_limit());
        }

        let body = tick_entry.emit();
        Some(AppendEntry {
            entry: Entry::tick(replier, body.len(), leader.time(now)),
            body: Some(body),
        })
    }

    /// Drains the pending session updates into a tick entry.
    fn build_tick_entry(&mut self, now: Instant, correction: Option<ClockCorrection>) -> TickEntry {
        TickEntry {
            clock: correction.map(|correction| correction.zero),
            may_go_back: correction.is_some_and(|correction| correction.goes_back),
            timers_max: 0,
            updates: self.pending_updates.take_batch(now),
        }
    }

    /// Time until an entry is needed just to persist log time, given the `age` of the last one.
    fn time_until_record(&self, age: Duration) -> Option<Duration> {
        if !self.config.durable {
            return None;
        }

        let age_max = if self.apply_report.next_timer != Instant::FAR_FUTURE {
            ENTRY_INTERVAL_WITH_TIMERS
        } else if self.apply_report.next_expiry != Instant::FAR_FUTURE {
            ENTRY_INTERVAL_WITH_SESSIONS
        } else {
            return None;
        };
        Some(age_max.saturating_sub(age))
    }
}

/// `unreplicated` mode, in which log time is simply this node's own clock.
impl Timekeeper {
    /// Fires due timers and probes clients with unacknowledged events.
    pub(crate) fn poll_unreplicated(
        &mut self,
        now: Instant,
        execution: &mut Execution,
        out: &mut Outbox,
    ) {
        let ApplyReport {
            next_expiry,
            next_timer,
            timer_run,
            ..
        } = self.apply_report;
        self.probe_clients(now, execution.applied(), out);

        let must_fire = self.timer_pacer.poll(
            next_timer <= now,
            execution.applied(),
            execution.dispatched(),
        );
        // Any entry expires sessions, so if one is in progress, wait for the applier's next report.
        let must_expire = next_expiry <= now && execution.dispatched() == execution.applied();
        if (must_fire || must_expire) && !execution.is_window_full() {
            self.sync_time_unreplicated(now, execution, out);
            let mut tick_entry = TickEntry::default();
            if must_fire {
                tick_entry.timers_max = self
                    .timer_pacer
                    .start_tick(execution.dispatched() + 1, timer_run);
            }
            self.execute_unreplicated(now, &tick_entry, execution, out);
        }

        self.is_overdue = next_expiry.min(next_timer) <= now;
        let probe_at = if self.apply_report.has_messages {
            Some(self.next_probe_at)
        } else {
            None
        };
        self.next_wake_at = probe_at
            .into_iter()
            .chain([next_expiry, next_timer])
            .filter(|at| *at > now)
            .min();
    }

    /// Lets overdue timers go ahead of a request, which could otherwise take the last place in the
    /// window every time. Returns whether the request may follow them.
    #[inline]
    pub(crate) fn admit_unreplicated(
        &mut self,
        now: Instant,
        execution: &mut Execution,
        out: &mut Outbox,
    ) -> bool {
        if !self.is_overdue {
            return true;
        }
        self.poll_unreplicated(now, execution, out);
        self.timer_pacer
            .request_limit()
            .is_none_or(|limit| execution.dispatched() < limit)
    }

    #[inline]
    pub(crate) fn sync_time_unreplicated(
        &mut self,
        now: Instant,
        execution: &mut Execution,
        out: &mut Outbox,
    ) {
        let own_reading = Reading::new(self.local_clock.encode(now), now);
        if !own_reading.agrees_with(self.proposed_clock) {
            self.correct_time_unreplicated(now, own_reading, execution, out);
        }
    }

    #[cold]
    fn correct_time_unreplicated(
        &mut self,
        now: Instant,
        own_reading: Reading,
        execution: &mut Execution,
        out: &mut Outbox,
    ) {
        let Some(readings) = Readings::new([own_reading].into_iter(), now) else {
            return;
        };
        let verdict = readings.decide_correction(self.proposed_clock, now < self.confirmed_until);
        self.apply_verdict(now, verdict);

        if let Some(correction) = self.correction.take() {
            self.proposed_clock
                .correct(now, correction.zero, correction.goes_back);
            let tick_entry = self.build_tick_entry(now, Some(correction));
            self.execute_unreplicated(now, &tick_entry, execution, out);
        }
    }

    /// Executes a session update immediately, or retransmits the events missing from a SACK.
    pub(crate) fn handle_update_unreplicated(
        &mut self,
        now: Instant,
        head: &RequestHead,
        body: &[u8],
        execution: &mut Execution,
        out: &mut Outbox,
    ) {
        match Self::parse_session_request(now, head, body, out) {
            Some((_, SessionRequest::Update(update))) => {
                self.sync_time_unreplicated(now, execution, out);
                let tick_entry = TickEntry {
                    updates: vec![update],
                    ..TickEntry::default()
                };
                self.execute_unreplicated(now, &tick_entry, execution, out);
            }
            Some((_, SessionRequest::Sack(work))) => Self::retransmit_events(work, out),
            None => {}
        }
    }

    fn execute_unreplicated(
        &self,
        now: Instant,
        tick_entry: &TickEntry,
        execution: &mut Execution,
        out: &mut Outbox,
    ) {
        let body = tick_entry.emit();
        let entry = Entry::tick(self.config.me.node(), body.len(), now);
        execution.dispatch_unreplicated(now, Arrival::at(now), entry, body, out);
    }
}

/// What a client reports in a session update.
struct UpdateBody {
    /// The number of the last event that the client has consumed.
    acknowledged: u64,
    /// How the session ends, if it does.
    end: Option<SessionEnd>,
}

fn parse_update_body(body: &[u8]) -> Option<UpdateBody> {
    let (acknowledged, rest) = body.split_first_chunk()?;
    let acknowledged = u64::from_be_bytes(*acknowledged);
    if acknowledged >= NUMBER_MAX {
        return None;
    }

    let [code] = rest else { return None };
    let end = *END_CODES.get(usize::from(*code))?;
    Some(UpdateBody { acknowledged, end })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::context::context;
    use crate::node::fixture::*;

    /// Delivers a keep-alive for session 7.
    fn keep_alive(parts: &mut Parts, time: &mut Timekeeper, via: Via) {
        let head = RequestHead {
            body_len: 9,
            ..request(0).0
        };
        time.handle_update(via, head, vec![0; 9].into(), context!(parts, START));
    }

    /// The tick entry that the leader produces at `millis`, if any.
    fn tick_entry(
        parts: &Parts,
        leader: &mut Leader,
        time: &mut Timekeeper,
        millis: u64,
    ) -> Option<TickEntry> {
        time.is_clock_checked = true;
        let entry = time.next_tick_entry(
            at(millis),
            TickDemand::IfDue,
            leader,
            &parts.replica,
            &parts.peers,
            &parts.execution,
        )?;
        TickEntry::parse(&entry.body?)
    }

    #[test]
    fn log_time_continues_from_the_last_heartbeat_by_at_most_a_second() {
        let (parts, _) = Parts::elected(|_| {});
        let mut time = Timekeeper::new(&parts.config);
        time.record_leader_time(START, 0, at(5000));
        let begin = |millis| time.become_leader(at(millis), parts.replica.raft().log(), 0);
        assert_eq!([300, 1000, 1001].map(begin), [5300, 6000, 6000].map(at));
    }

    #[test]
    fn a_follower_passes_on_only_an_update_that_is_retransmitted_or_for_itself_alone() {
        let mut parts = Parts::following(|_| {});
        for (copies, passed) in [
            (&[Via::Group][..], 0),
            (&[Via::Group, Via::Group], 1),
            (&[Via::Unicast], 1),
        ] {
            let mut time = Timekeeper::new(&parts.config);
            for via in copies {
                keep_alive(&mut parts, &mut time, *via);
            }
            assert_eq!(parts.sent().len(), passed, "{copies:?}");
        }
    }

    #[test]
    fn the_leader_collects_updates_for_a_while_and_merges_those_of_a_session() {
        let (mut parts, mut leader) = Parts::leading(|_| {});
        let mut time = Timekeeper::new(&parts.config);
        for _ in 0..2 {
            keep_alive(&mut parts, &mut time, Via::Group);
        }

        let updates = |millis| {
            tick_entry(&parts, &mut leader, &mut time, millis)
                .map(|tick_entry| tick_entry.updates.len())
        };
        assert_eq!([9, 10, 11].map(updates), [None, Some(1), None]);
    }

    #[test]
    fn a_timer_gets_an_entry_when_it_is_due_if_the_leader_has_a_quorum() {
        let (parts, mut leader) = Parts::leading(|_| {});
        let mut time = Timekeeper::new(&parts.config);
        time.set_apply_report(ApplyReport {
            next_timer: at(20),
            ..ApplyReport::default()
        });

        assert!(tick_entry(&parts, &mut leader, &mut time, 19).is_none());
        assert_eq!(time.wake_at(), Some(at(20)));
        assert_eq!(
            [101, 20].map(|millis| tick_entry(&parts, &mut leader, &mut time, millis).is_some()),
            [false, true]
        );
    }

    #[test]
    fn overdue_keep_alives_fire_no_timers_before_the_clock_is_checked() {
        let (mut parts, mut leader) = Parts::leading(|_| {});
        let mut time = Timekeeper::new(&parts.config);
        time.set_apply_report(ApplyReport {
            next_timer: at(20),
            ..ApplyReport::default()
        });
        keep_alive(&mut parts, &mut time, Via::Group);

        let unchecked = time
            .next_tick_entry(
                at(100),
                TickDemand::IfDue,
                &mut leader,
                &parts.replica,
                &parts.peers,
                &parts.execution,
            )
            .and_then(|entry| TickEntry::parse(&entry.body?));
        assert_eq!(
            unchecked.map(|tick| (tick.updates.len(), tick.timers_max)),
            Some((1, 0))
        );
    }

    #[test]
    fn waiting_updates_at_the_limit_and_one_past_it() {
        let mut waiting = PendingUpdates::default();
        let update = |client| SessionUpdate {
            client,
            key: 0,
            key_epoch: 0,
            acknowledged: 0,
            end: None,
            address: CLIENT,
            rid: 0,
            number: 0,
        };
        assert!((1..=3).all(|client| waiting.add(START, update(client), 3)));
        assert!(!waiting.add(START, update(u64::MAX), 3));
        assert!(
            waiting.add(START, update(1), 3),
            "it is merged with the first one"
        );
    }

    #[test]
    fn check_finds_updates_that_outlast_the_leadership() {
        let mut parts = Parts::leading(|_| {}).0;
        let follower = Parts::following(|_| {}).replica;
        let mut time = Timekeeper::new(&parts.config);
        keep_alive(&mut parts, &mut time, Via::Group);
        assert_broken(time.check(follower.raft()), "a follower collects");
        time.step_down(START, 1, START);
        assert_eq!(time.check(follower.raft()), Ok(()));
    }
}
