//! The leader keeps time and sessions (docs/internals/protocol/sessions.md,
//! docs/internals/protocol/clusters.md#time-of-day, docs/internals/protocol/services.md#timers to
//! docs/internals/protocol/services.md#session-updates).
//!
//! - Log time (the time in each entry) continues from the last heartbeat when a node begins to
//!   lead.
//! - The agreed time of day is the median of the members' clocks, without their long jumps.
//! - An idle durable cluster records log time, so that a restart loses little of it.
//! - If a timer is due or a session has expired, and no request comes, the leader orders a tick
//!   entry (an entry without a request). It also carries the session updates that have arrived in
//!   the meantime.
//! - The leader retransmits the messages that a client's SACK lacks, and probes silent clients.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use r2p2::server::Via;
use r2p2::wire::{Sack, Session};
use r2p2::{Instant, Shares};

use super::clocks::{OwnClock, Reading, Readings, Verdict, seconds_ahead};
use super::leader::Leader;
use crate::applier::{ApplyReport, Work};
use crate::collections::fair_queue::FairQueue;
use crate::config::NodeConfig;
use crate::consensus::Consensus;
use crate::id::{LogIndex, MemberId, Term};
use crate::log::Log;
use crate::log::entry::{Entry, EntryKind, RequestHead};
use crate::log::settings::Settings;
use crate::log::tick_entry::{ENDS, SessionUpdate, TickEntry, UPDATES_MAX};
use crate::message::{AppendEntry, Bodies, Message, NUMBER_MAX, Piece};
use crate::node::context::Context;
use crate::node::output::Outbox;
use crate::node::output::status::Queue;
use crate::node::peers::Peers;
use crate::node::replica::Replica;
use crate::node::requests::execution::Execution;
use crate::requests::unordered::Arrival;
use crate::service::{AgreedClock, SessionEnd, UnixTime};

/// Time for which the leader collects session updates, so that many clients share one entry.
const COLLECT_FOR: Duration = Duration::from_millis(10);

/// Time after which the leader appends an entry for waiting session updates, such as keep-alives,
/// even if every node's queue of requests to answer is full. The delay keeps such entries from
/// quickly using up the leader's limit on unapplied entries.
const OVERDUE_AFTER: Duration = Duration::from_millis(100);

/// Maximum number of clients' session updates (such as keep-alives) that a follower remembers. The
/// follower needs them to recognise retransmitted updates, which it forwards to the leader. At this
/// limit it forgets them all, so an update may need one more retransmission before it is forwarded.
const SEEN_MAX: usize = 4096;

/// How long the leader trusts the median of the members' wall clocks unconditionally, after an
/// operator has confirmed that the clocks are right. A period is needed because the confirmation
/// does not reach all members at once.
const CONFIRMED_FOR: Duration = Duration::from_secs(10);

/// Time for which a leader waits for newer readings of the members' wall clocks. The median of
/// these readings sets the cluster's time of day.
///
/// If the leader keeps rejecting the median for this long, it reports the problem. In a new,
/// restored or recovered cluster, the clocks may split into two equal groups that disagree. The
/// leader then waits at most this long for the tie to be broken.
const READINGS_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum time between two log entries of a durable cluster while a timer of the service is
/// pending. Timers run on the timestamps of log entries, so elapsed time is persisted only when an
/// entry is written.
const UNRECORDED_WITH_TIMERS: Duration = Duration::from_secs(1);

/// Longest time that a durable cluster goes without appending a log entry while a client session is
/// open. Sessions expire by the timestamps in log entries, so a restart forgets the time since the
/// last entry. That can delay an expiry by this much. The value is large because sessions outlast
/// most idle periods, and a late expiry costs little.
const UNRECORDED_WITH_SESSIONS: Duration = Duration::from_secs(10);

/// Interval at which the leader looks for clients that have not acknowledged messages from the
/// service. It sends them a probe, so that they notice lost messages.
const PROBE_EVERY: Duration = Duration::from_millis(20);

/// Tracks the clock that timestamps log entries, and the time of day. Also holds the work, such as
/// session keep-alives, that waits for the leader to append an entry without a request.
#[derive(Debug)]
pub(crate) struct Timekeeper {
    config: Arc<NodeConfig>,
    own: OwnClock,
    /// Until this time, the leader accepts the median of the members' wall clocks as the cluster's
    /// time of day, even if it jumps. An operator has confirmed that the clocks are right.
    confirmed_until: Instant,
    /// The last heartbeat received from a leader: its term, its timestamp by the clock that stamps
    /// log entries, and its local arrival time.
    heard: Option<(Term, Instant, Instant)>,
    /// The last report of the applier.
    apply_report: ApplyReport,
    /// On a follower: the session updates, such as keep-alives, and the selective acknowledgements
    /// that clients have sent recently. Each is stored as (session id, serial number), so that the
    /// follower can recognise a retransmission.
    seen: BTreeSet<(u64, u32)>,
    /// As the leader: when it was elected.
    elected_at: Instant,
    /// Log index up to which this node, as the leader, must have executed the log to know the
    /// cluster's replicated time of day.
    agreed_from: LogIndex,
    /// The cluster's agreed time of day, including the last correction that this leader has
    /// proposed. `None` if it has proposed none.
    proposed: Option<AgreedClock>,
    /// Whether the cluster's replicated wall clock has been checked against a real clock in this
    /// term. The replicated clock stands still while there is no leader.
    is_checked: bool,
    /// Correction of the cluster's replicated wall clock that this leader has yet to put into the
    /// log. The first value is the clock's new offset: the wall-clock time at which the timestamps
    /// of log entries would be zero. The second says whether the correction may set the clock back.
    correction: Option<(UnixTime, bool)>,
    /// Time since which the leader has refused to set the cluster's time of day to the median of
    /// the members' clocks. It refuses if the two differ too much.
    refusing_since: Option<Instant>,
    /// Seconds by which the median of the members' clocks is ahead of the cluster's agreed time of
    /// day. The leader refuses to adopt a median that is too far off. This field is set once that
    /// refusal has lasted for `READINGS_TIMEOUT`.
    refused_median_s: Option<i64>,
    waiting: Waiting,
    /// When the leader next appends a tick entry (a log entry that carries the time but no
    /// request), if nothing happens before.
    wake: Option<Instant>,
    /// Whether the leader is already due to append a log entry that only carries the time. The
    /// field `wake` cannot show this, because it holds only future times.
    is_overdue: bool,
    /// When the leader next looks for clients to probe because they have not acknowledged messages
    /// of the service.
    probe_at: Instant,
    /// Set when a node fails or the leader changes, because messages from the service to clients
    /// may then have gone unsent. It is the index of the last log entry that may be affected. Once
    /// that entry is executed, the leader asks all clients with unacknowledged messages which ones
    /// they have received.
    probe_all_after: Option<LogIndex>,
}

/// The contents of a client request with sequence number 0. Such a request maintains the client's
/// session, and does not carry an operation for the service.
enum SessionRequest {
    /// A session update (keep-alive, acknowledgement or end), which gets a log entry and a reply.
    Update(SessionUpdate),
    /// A client's selective acknowledgement (SACK) of the messages that the service has pushed to
    /// it. The `Work` makes the leader retransmit the missing messages. A SACK gets neither a log
    /// entry nor a reply.
    Sack(Work),
}

/// Session updates, such as keep-alives, that wait at the leader for the next tick entry, a log
/// entry without a request that carries them.
#[derive(Debug, Default)]
struct Waiting {
    /// The session updates, such as keep-alives, that wait to be put into the log. They are indexed
    /// by session id and the id of the client's authentication key.
    updates: BTreeMap<(u64, u32), SessionUpdate>,
    /// The order in which waiting session updates, such as keep-alives, get into log entries. It is
    /// fair among client keys (credentials), so that a client that floods the leader cannot make
    /// other sessions expire.
    turns: FairQueue<(u64, u32)>,
    shares: Shares,
    /// Arrival time of the oldest session update, such as a keep-alive, that waits for a log entry.
    /// `None` if none waits.
    since: Option<Instant>,
}

impl Waiting {
    /// Queues a session update, such as a keep-alive, for the log, or merges it with a queued
    /// update of the same session and client key. Returns false if it cannot be merged, and the
    /// queue already has `count_max` updates or the key has used up its fair share of them.
    fn add(&mut self, now: Instant, update: SessionUpdate, count_max: usize) -> bool {
        if !self.updates.contains_key(&(update.client, update.key)) {
            if !self.shares.admits(update.key, 1, count_max) {
                return false;
            }
            self.shares.add(update.key, 1);
            self.turns.push(update.key, (update.client, update.key));
        }
        let waiting = self
            .updates
            .entry((update.client, update.key))
            .or_insert(update);
        let acknowledged = waiting.acknowledged.max(update.acknowledged);
        let end = waiting.end.or(update.end);
        // Copies that followers pass on come later. Behind NAT, this node may not reach their
        // source (docs/internals/protocol/networks.md#clients-behind-nat).
        let address = if waiting.rid == update.rid {
            waiting.address
        } else {
            update.address
        };
        *waiting = SessionUpdate {
            acknowledged,
            end,
            address,
            ..update
        };
        self.since.get_or_insert(now);
        true
    }

    /// Removes and returns as many waiting session updates, such as keep-alives, as fit into one
    /// tick entry (a log entry without a request).
    fn take(&mut self, now: Instant) -> Vec<SessionUpdate> {
        let updates =
            std::iter::from_fn(|| self.updates.remove(&self.turns.pop()?)).take(UPDATES_MAX);
        let mut updates: Vec<_> = updates
            .inspect(|update| self.shares.remove(update.key, 1))
            .collect();
        updates.sort_unstable_by_key(|update| (update.client, update.key));
        self.since = (!self.updates.is_empty()).then_some(now - COLLECT_FOR);
        updates
    }
}

/// Methods that maintain the clock whose time leaders write into log entries, and that handle
/// changes of this node's Raft role.
impl Timekeeper {
    /// The conversion from log time to the time of day, as of the last applied entry.
    pub(crate) fn agreed_clock(&self) -> AgreedClock {
        self.apply_report.clock
    }

    /// Creates the timekeeping state of a starting node. At this point the node knows neither the
    /// time of day nor the current value of the clock that timestamps log entries.
    pub(crate) fn new(config: &Arc<NodeConfig>) -> Self {
        Self {
            config: Arc::clone(config),
            own: OwnClock::default(),
            confirmed_until: Instant::ZERO,
            heard: None,
            apply_report: ApplyReport::default(),
            seen: BTreeSet::new(),
            elected_at: Instant::ZERO,
            agreed_from: 0,
            proposed: None,
            is_checked: false,
            correction: None,
            refusing_since: None,
            refused_median_s: None,
            waiting: Waiting::default(),
            wake: None,
            is_overdue: false,
            probe_at: Instant::ZERO,
            probe_all_after: None,
        }
    }

    /// Records that the leader of `term` has reported `time` as the current value of the clock that
    /// timestamps log entries. `now` is the local time at which the report arrived.
    pub(crate) fn follow(&mut self, now: Instant, term: Term, time: Instant) {
        self.heard = Some((term, time, now));
    }

    /// Resets the timekeeping state when this node becomes the leader, in the term of the last
    /// entry of `log`. The node has executed the log up to `applied`. Returns the time from which
    /// the new leader's entry timestamps continue.
    pub(crate) fn begin_to_lead(&mut self, now: Instant, log: &Log, applied: LogIndex) -> Instant {
        let last = log.last();
        (
            self.is_checked,
            self.proposed,
            self.correction,
            self.waiting,
            self.wake,
        ) = Default::default();
        (self.elected_at, self.probe_all_after) = (now, Some(last));
        // Only a snapshot and tick entries change the agreed time.
        let is_tick_entry = |index: &LogIndex| {
            log.get(*index)
                .is_some_and(|record| record.entry.kind == EntryKind::Tick)
        };
        // The applier reports the clock with executed entries, and not when it has installed a
        // snapshot.
        let after_snapshot = if log.first() > 1 { log.first() } else { 0 };
        self.agreed_from = (log.first().max(applied + 1)..last)
            .rfind(is_tick_entry)
            .unwrap_or(after_snapshot);
        // A later leader may have continued from an earlier time than that of the heartbeat.
        let heard = self
            .heard
            .filter(|(term, ..)| Some(*term) >= log.term_at(last - 1));
        let leaderless_max = self.config.timing.leaderless_max;
        heard
            .map_or(Instant::ZERO, |(_, time, at)| {
                time + now.since(at).min(leaderless_max)
            })
            .max(log.time_at(last))
    }

    /// Notes that this node is no longer the leader. `time` is the last reading of the clock with
    /// which it has timestamped log entries.
    pub(crate) fn step_down(&mut self, now: Instant, term: Term, time: Instant) {
        self.follow(now, term, time);
        (
            self.waiting,
            self.wake,
            self.refusing_since,
            self.refused_median_s,
        ) = Default::default();
    }

    /// Records that a node has failed. That node may never have sent the messages that the service
    /// pushes to clients when it executes the entries up to `last`. Once the leader has executed
    /// `last`, it therefore asks the clients which messages they have received.
    pub(crate) fn note_failure(&mut self, last: LogIndex) {
        self.probe_all_after = Some(last);
    }

    /// Stores the applier's report of its timers, sessions and clock. Returns the previous report.
    pub(crate) fn set_apply_report(&mut self, apply_report: ApplyReport) -> ApplyReport {
        std::mem::replace(&mut self.apply_report, apply_report)
    }

    /// Returns whether the leader has no clock or session work to do before [`Self::wake_at`]. One
    /// kind of work is to append an entry that carries only a timestamp and session updates, such
    /// as keep-alives. The other is to ask all clients which of the service's messages they have
    /// received.
    pub(crate) fn is_steady(&self) -> bool {
        !self.is_overdue
            && self.correction.is_none()
            && self.probe_all_after.is_none()
            && self.waiting.since.is_none()
    }

    /// When the leader must next propose a tick entry (a log entry without a request, which carries
    /// the time), if nothing happens before.
    pub(crate) fn wake_at(&self) -> Option<Instant> {
        self.wake
    }

    /// Returns the length and the limit of the leader's queue of session updates, such as
    /// keep-alives, that wait for a log entry.
    pub(crate) fn queue(&self) -> Queue {
        Queue::new(
            "session updates",
            self.waiting.updates.len(),
            self.config.limits.session_updates_max,
        )
    }

    /// Checks the invariants of the session updates (such as keep-alives) that wait for a log
    /// entry. Each must be queued exactly once, and the start of the wait must be recorded. Only a
    /// leader may have such updates.
    pub(crate) fn check(&self, raft: &Consensus) -> Result<(), String> {
        let Waiting {
            updates,
            turns,
            shares,
            since,
        } = &self.waiting;
        let count = updates.len();
        invariant!(
            turns.len() == count && shares.total() == count,
            "{count} session updates have {} turns",
            turns.len()
        );
        invariant!(
            since.is_some() == (count > 0),
            "{count} session updates wait since {since:?}"
        );
        invariant!(
            raft.is_leader() || count == 0,
            "a follower collects session updates"
        );
        Ok(())
    }
}

/// Methods that track wall-clock time: this machine's clock, and the time of day on which the
/// cluster agrees.
impl Timekeeper {
    /// Records `time`, the reading of this machine's wall clock. If that clock has jumped relative
    /// to `uptime`, the node logs a warning and its own time of day continues without the jump. A
    /// jump that lands near the cluster's agreed time is accepted.
    pub(crate) fn set_time_of_day(
        &mut self,
        now: Instant,
        uptime: Duration,
        time: UnixTime,
        leader: Option<&Leader>,
        out: &mut Outbox,
    ) {
        let before = self.own.refused_s();
        let agreed = self.agreed_time(now, leader);
        self.own.read(now, uptime, time, agreed);
        let node = self.config.me.node();
        match (before, self.own.refused_s()) {
            (None, Some(seconds)) => {
                out.counters_mut().clock_jumps_refused += 1;
                tracing::warn!(
                    %node,
                    seconds,
                    "the clock of this machine has jumped; the node refuses the jump, and its time \
                     of day runs on as before; correct the clock, or if it is right now, run \
                     `hovercraft cluster accept-time`"
                );
            }
            (Some(_), None) => {
                tracing::info!(%node, "the node follows the clock of this machine again")
            }
            _ => {}
        }
    }

    /// Records an operator's confirmation that the wall clocks are correct. The node then also
    /// accepts any clock jump that it has ignored so far.
    pub(crate) fn accept_time(&mut self, now: Instant) {
        self.own.confirm();
        self.confirmed_until = now + CONFIRMED_FOR;
    }

    /// Returns this node's time of day in nanoseconds, as reported in acknowledgements to the
    /// leader. The lowest bit is set if the system clock has jumped and the node refuses to follow
    /// that jump.
    pub(crate) fn stated_clock(&self, now: Instant) -> u64 {
        self.own.stated(now)
    }

    /// Seconds by which this node's own clock has jumped, while the node refuses to follow that
    /// jump.
    pub(crate) fn refused_own_s(&self) -> Option<i64> {
        self.own.refused_s()
    }

    /// If this leader is refusing to adjust the cluster's time of day to the median of the members'
    /// wall clocks, returns the difference in seconds. It is positive if the median is ahead.
    pub(crate) fn refused_median_s(&self) -> Option<i64> {
        self.refused_median_s
    }

    /// Seconds by which the cluster's replicated wall-clock time is ahead of this node's clock.
    pub(crate) fn agreed_ahead_s(&self, now: Instant, leader: Option<&Leader>) -> Option<i64> {
        Some(seconds_ahead(
            self.agreed_time(now, leader)?,
            self.own.time(now),
        ))
    }

    /// Whether this leader has checked the cluster's time of day in its term, or has proposed a
    /// correction of it. Until then it orders no requests.
    pub(crate) fn knows_time_of_day(&self) -> bool {
        self.proposed.is_some() || self.is_checked
    }

    /// Returns the initial clock values that the leader sets for a new, restored or recovered
    /// cluster. The first is the monotonic timestamp for log entries, and the second is the median
    /// of the members' wall clocks. Returns `None` while the leader must wait for more members to
    /// report their clocks.
    pub(crate) fn time_of_founding(
        &self,
        now: Instant,
        leader: &Leader,
        raft: &Consensus,
    ) -> Option<(Instant, UnixTime)> {
        let readings = self.readings(now, leader, raft)?;
        // One wrong clock must not decide the tokens while a third one is on its way.
        let waits = readings.is_tied() && now.since(self.elected_at) < READINGS_TIMEOUT;
        (!waits).then_some((leader.time(now), readings.median()))
    }

    /// On the leader, compares the cluster's replicated wall-clock time with the members' clocks,
    /// and prepares a correction if needed. A new correction waits until all earlier ones have been
    /// executed. `applied` is the last executed log index.
    ///
    /// Returns new cluster settings to propose if the fencing tokens must jump ahead. Their
    /// starting value is derived from the wall-clock time. A jump can therefore be needed after an
    /// operator has confirmed that the members' clocks are right.
    pub(crate) fn check_time_of_day(
        &mut self,
        leader: &Leader,
        applied: LogIndex,
        cx: &mut Context<'_>,
    ) -> Option<Settings> {
        let now = cx.now;
        let raft = cx.raft;
        let agreed = self.agreed();
        let Some(readings) = self.readings(now, leader, raft) else {
            // This node's own clock is enough, so that a failover need not wait for the other
            // clocks.
            self.is_checked |= self
                .reading(now, self.config.me, leader)
                .is_some_and(|own| own.confirms(agreed));
            return None;
        };
        let is_confirmed = now < self.confirmed_until;
        let verdict = readings.judge(agreed, is_confirmed);
        // An entry that is not executed yet may have changed the agreed time.
        let is_current = applied >= self.agreed_from;
        if verdict != Verdict::Keep && !is_current {
            guard!("clock-verdict-before-applied");
            return None;
        }
        if let Some(seconds) = self.obey(now, verdict) {
            cx.counters().clock_jumps_refused += 1;
            tracing::warn!(
                node = %self.config.me.node(),
                seconds,
                "the clocks of most members are far from the agreed time of day; the leader \
                 refuses the jump, and the agreed time runs on; correct the clocks, or if they are \
                 right, run `hovercraft cluster accept-time`"
            );
        }
        let timeline = is_confirmed.then(|| {
            raft.settings().timeline.ahead_of(
                raft.log().last() + self.apply_report.token_surplus,
                readings.median(),
            )
        })??;
        Some(Settings {
            timeline,
            ..raft.settings().clone()
        })
    }

    /// The time of day on which the cluster has agreed, including any correction that this leader
    /// has proposed.
    fn agreed(&self) -> AgreedClock {
        self.proposed.unwrap_or(self.apply_report.clock)
    }

    /// Returns the current time of day on the clock that all replicas derive from the log. `leader`
    /// is `Some` if this node leads. Returns `None` until an executed entry has set that clock, and
    /// on a follower that has not yet received a timestamp from a leader.
    fn agreed_time(&self, now: Instant, leader: Option<&Leader>) -> Option<UnixTime> {
        let Self {
            heard,
            apply_report,
            ..
        } = self;
        let heard = heard.map(|(_, time, at)| time + now.since(at));
        let time = leader.map(|leader| leader.time(now)).or(heard)?;
        apply_report
            .clock
            .is_set()
            .then(|| apply_report.clock.at(time))
    }

    /// Returns the leader's latest reading of the wall clock of the member `id`, if it has one.
    fn reading(&self, now: Instant, id: MemberId, leader: &Leader) -> Option<Reading> {
        if id == self.config.me {
            return Some(Reading::new(self.own.stated(now), leader.time(now)));
        }
        let follower = leader.followers().get(id)?;
        let is_silent = follower
            .heard()
            .is_none_or(|at| now.since(at) > READINGS_TIMEOUT);
        follower.reported().clock().map(|clock| {
            if is_silent {
                clock.of_silent_member()
            } else {
                clock
            }
        })
    }

    /// As the leader, returns the wall-clock readings of the voters; `None` unless those of a
    /// quorum are known.
    fn readings(&self, now: Instant, leader: &Leader, raft: &Consensus) -> Option<Readings> {
        let membership = raft.membership();
        let time = leader.time(now);
        let is_quorum = membership.is_quorum(|id| self.reading(now, id, leader).is_some());
        Readings::new(
            membership
                .voters()
                .filter_map(|id| self.reading(now, id, leader)),
            time,
        )
        .filter(|_| is_quorum)
    }

    /// Acts on `verdict`, the result of comparing the members' clocks. If the cluster's agreed time
    /// of day needs a correction, prepares that correction.
    ///
    /// Returns `None`, unless the verdicts have been rejecting a clock jump for `READINGS_TIMEOUT`.
    /// It then returns the size of the jump in seconds, but only once.
    fn obey(&mut self, now: Instant, verdict: Verdict) -> Option<i64> {
        self.correction = match verdict {
            Verdict::Correct(zero) => Some((zero, false)),
            Verdict::GoBack(zero) => Some((zero, true)),
            Verdict::Keep | Verdict::Refuse(_) => None,
        };
        self.is_checked |= self.correction.is_none();
        let Verdict::Refuse(seconds) = verdict else {
            (self.refusing_since, self.refused_median_s) = (None, None);
            return None;
        };
        let lasts = now.since(*self.refusing_since.get_or_insert(now)) >= READINGS_TIMEOUT;
        (lasts && self.refused_median_s.replace(seconds).is_none()).then_some(seconds)
    }
}

/// Handling of timers, client sessions and the service's messages to clients. They are driven by
/// tick entries: log entries that carry the time and session updates instead of a request.
impl Timekeeper {
    /// Parses a request with sequence number 0: a session update, such as a keep-alive, or a
    /// selective acknowledgement (SACK). Returns the session id, the serial number of the update or
    /// SACK, and the parsed contents. For a malformed request, increments a counter and returns
    /// `None`.
    fn parse(
        now: Instant,
        head: &RequestHead,
        body: &[u8],
        out: &mut Outbox,
    ) -> Option<((u64, u32), SessionRequest)> {
        let RequestHead {
            client: address,
            rid,
            key,
            session: Some(session),
            ..
        } = *head
        else {
            return None;
        };
        let client = session.client;
        let number = session.first_unacked as u32 & Session::UPDATE_NUMBER_MAX;
        let request = match parse_update_body(body) {
            Some((acknowledged, end)) => Some(SessionRequest::Update(SessionUpdate {
                client,
                key,
                acknowledged,
                end,
                address,
                rid,
                number,
            })),
            None => Sack::parse(body).map(|sack| {
                SessionRequest::Sack(Work::Retransmit {
                    now,
                    client: (client, key),
                    number,
                    sack,
                })
            }),
        };
        let request = request.filter(|_| client < NUMBER_MAX);
        out.counters_mut().requests_refused_invalid_session += u64::from(request.is_none());
        Some(((client, number), request?))
    }

    /// Queues `work` that retransmits the service's messages which a client has reported as missing
    /// in a selective acknowledgement (SACK).
    fn retransmit(work: Work, out: &mut Outbox) {
        out.counters_mut().sacks_received += 1;
        if !mutated!(MessagesNotRetransmitted) {
            out.apply(work);
        }
    }

    /// Handles one of two client requests: a session update such as a keep-alive, or a selective
    /// acknowledgement (SACK) of messages that the service has pushed. The leader queues a session
    /// update for the log, and acts on a SACK at once.
    ///
    /// A follower forwards the request to the leader if it is a retransmission or came by unicast.
    /// The reason is that the clients' multicast may not be reaching the leader.
    pub(crate) fn take_update(
        &mut self,
        via: Via,
        head: RequestHead,
        body: Bytes,
        cx: &mut Context<'_>,
    ) {
        let Some((name, request)) = Self::parse(cx.now, &head, &body, cx.out) else {
            return;
        };
        if !cx.raft.is_leader() {
            let is_retransmitted = self.is_retransmitted(name);
            let is_overdue = via == Via::Unicast || is_retransmitted;
            match cx.raft.leader().filter(|_| is_overdue) {
                Some(leader) => {
                    let bodies = Bodies {
                        found: vec![Piece::of(head, &body, 0)],
                        missing: Vec::new(),
                    };
                    cx.send(leader.node(), &Message::Bodies(bodies));
                }
                None => cx.counters().session_updates_ignored_not_leader += 1,
            }
            return;
        }
        match request {
            SessionRequest::Sack(work) => Self::retransmit(work, cx.out),
            SessionRequest::Update(update)
                if self
                    .waiting
                    .add(cx.now, update, self.config.limits.session_updates_max) =>
            {
                cx.counters().session_updates_received += 1;
            }
            SessionRequest::Update(_) => cx.counters().session_updates_refused_full += 1,
        }
    }

    /// Records that this follower has received a client's session update (such as a keep-alive) or
    /// SACK. `name` is the session id and the number of that message. Returns whether the follower
    /// has received the same message before.
    fn is_retransmitted(&mut self, name: (u64, u32)) -> bool {
        if self.seen.len() == SEEN_MAX {
            self.seen.clear();
        }
        !self.seen.insert(name)
    }

    /// Tells the applier to probe the clients that have not acknowledged the service's messages to
    /// them, if that is due. A probe makes a client report which messages it lacks.
    pub(crate) fn probe_clients(&mut self, now: Instant, applied: LogIndex, out: &mut Outbox) {
        let all = self
            .probe_all_after
            .take_if(|last| applied >= *last)
            .is_some();
        if !self.apply_report.has_messages || !all && now < self.probe_at {
            return;
        }
        self.probe_at = now + PROBE_EVERY;
        out.apply(Work::Probe { now, all });
    }

    /// As the leader, decides whether to propose a tick entry: a log entry that carries only the
    /// time and session updates. Also records when to check again. Returns `None` if no such entry
    /// is due. Otherwise returns whether the entry causes replies or messages to clients.
    fn tick_entry_due(
        &mut self,
        now: Instant,
        leader: &Leader,
        raft: &Consensus,
        execution: &Execution,
    ) -> Option<bool> {
        let time = leader.time(now);
        let has_requests = leader.pending() > 0;
        let due = self.apply_report.due;
        let collected = self.waiting.since.map(|at| at + COLLECT_FOR);
        let expires_in = (due > time && due != Instant::FAR_FUTURE).then(|| now + due.since(time));
        let is_collected =
            collected.is_some_and(|at| at <= now) || self.waiting.updates.len() >= UPDATES_MAX;
        let corrects = self.correction.is_some() && (has_requests || now < self.confirmed_until);
        let log = raft.log();
        // No tick entry is needed if the last entry is late enough to fire the timer.
        let fires = due <= time
            && log
                .get(log.last())
                .is_none_or(|record| record.entry.time < due);
        let records_in = self
            .records_in(time.since(log.time_at(log.last())))
            .filter(|_| execution.halted().is_none());
        let records = records_in == Some(Duration::ZERO);
        let later = [collected, records_in.map(|wait| now + wait)];
        self.wake = expires_in
            .into_iter()
            .chain(later.into_iter().flatten().filter(|at| *at > now))
            .min();
        self.is_overdue = due <= time || records;
        (fires || is_collected || corrects || records).then_some(fires || is_collected)
    }

    /// On the leader, returns a log entry that carries the time and session updates instead of a
    /// request. Returns `None` unless such an entry is due and may be proposed now.
    ///
    /// If the entry causes replies or messages to clients, the leader assigns a node to send them.
    /// If every node's reply queue is full, the entry waits. Once a session update has waited for
    /// `OVERDUE_AFTER`, the leader assigns itself.
    pub(crate) fn next_entry(
        &mut self,
        now: Instant,
        leader: &mut Leader,
        replica: &Replica,
        peers: &Peers,
        execution: &Execution,
    ) -> Option<AppendEntry> {
        let me = self.config.me.node();
        let raft = replica.raft();
        let applied = execution.applied();
        let is_answered = self.tick_entry_due(now, leader, raft, execution)?;
        if !leader.may_order(replica, peers)
            || raft.is_transferring()
            || !leader.may_propose_entry(now, replica, applied)
        {
            return None;
        }
        let replier = if is_answered {
            leader.announce_replier(now, raft, applied)
        } else {
            Some(me)
        };
        // Log time runs on while the service pauses, so a keep-alive cannot wait for the end of the
        // pause.
        let is_overdue = self
            .waiting
            .since
            .is_some_and(|at| now.since(at) >= OVERDUE_AFTER);
        let replier = replier.or(is_overdue.then_some(me))?;
        let time = leader.time(now);
        let body = self.take(now, time).emit();
        Some(AppendEntry {
            entry: Entry::tick(replier, body.len(), time),
            body: Some(body),
        })
    }

    /// Removes the waiting session updates and any correction of the time of day, and returns them
    /// as the contents of a log entry without a request. `time` is the timestamp of that entry.
    fn take(&mut self, now: Instant, time: Instant) -> TickEntry {
        let correction = self.correction.take();
        if let Some((zero, goes_back)) = correction {
            let mut agreed = self.agreed();
            agreed.correct(time, zero, goes_back);
            self.proposed = Some(agreed);
        }
        let clock = correction.map(|(zero, _)| zero);
        let goes_back = correction.is_some_and(|(_, back)| back);
        TickEntry {
            clock,
            goes_back,
            updates: self.waiting.take(now),
        }
    }

    /// Returns how long until the leader must append an entry without a request, just to persist
    /// the cluster's current time. `age` is the age of the last log entry. Returns `None` if the
    /// cluster keeps no data on disk, or if no timer or session can expire.
    fn records_in(&self, age: Duration) -> Option<Duration> {
        let age_max = if self.apply_report.has_timers {
            UNRECORDED_WITH_TIMERS
        } else {
            UNRECORDED_WITH_SESSIONS
        };
        (self.config.durable && self.apply_report.due != Instant::FAR_FUTURE)
            .then(|| age_max.saturating_sub(age))
    }
}

/// Timekeeping in mode `unreplicated`. No other node has to agree, so the log time (which drives
/// timers and session expiry) comes from this node's own clock.
impl Timekeeper {
    /// In mode `unreplicated`, fires the service's timers that are due, and probes the clients that
    /// have not acknowledged messages from the service.
    pub(crate) fn keep_up_alone(
        &mut self,
        now: Instant,
        execution: &mut Execution,
        out: &mut Outbox,
    ) {
        let due = self.apply_report.due;
        let has_messages = self.apply_report.has_messages;
        self.probe_clients(now, execution.applied(), out);
        // While a request or a tick entry is on its way, the next report of the applier decides.
        if due <= now && execution.dispatched() == execution.applied() {
            self.execute_alone(now, &TickEntry::default(), execution, out);
        }
        self.is_overdue = due <= now;
        let probes = has_messages.then_some(self.probe_at);
        self.wake = probes.into_iter().chain([due]).filter(|at| *at > now).min();
    }

    /// Corrects the time of day that the service sees, if it differs from this node's wall clock.
    /// This is for the mode `unreplicated`, in which no other node has to agree.
    #[inline]
    pub(crate) fn set_time_alone(
        &mut self,
        now: Instant,
        execution: &mut Execution,
        out: &mut Outbox,
    ) {
        let own = Reading::new(self.own.stated(now), now);
        if !own.confirms(self.agreed()) {
            self.correct_time_alone(now, own, execution, out);
        }
    }

    #[cold]
    fn correct_time_alone(
        &mut self,
        now: Instant,
        own: Reading,
        execution: &mut Execution,
        out: &mut Outbox,
    ) {
        let Some(readings) = Readings::new([own].into_iter(), now) else {
            return;
        };
        self.obey(
            now,
            readings.judge(self.agreed(), now < self.confirmed_until),
        );
        if self.correction.is_some() {
            let tick_entry = self.take(now, now);
            self.execute_alone(now, &tick_entry, execution, out);
        }
    }

    /// Handles a client's session control message on a node that runs without replication. A
    /// session update, such as a keep-alive, is executed at once. A selective acknowledgement makes
    /// the node retransmit the service's messages that the client is missing.
    pub(crate) fn update_alone(
        &self,
        now: Instant,
        head: &RequestHead,
        body: &[u8],
        execution: &mut Execution,
        out: &mut Outbox,
    ) {
        match Self::parse(now, head, body, out) {
            Some((_, SessionRequest::Update(update))) => {
                self.execute_alone(
                    now,
                    &TickEntry {
                        updates: vec![update],
                        ..TickEntry::default()
                    },
                    execution,
                    out,
                );
            }
            Some((_, SessionRequest::Sack(work))) => Self::retransmit(work, out),
            None => {}
        }
    }

    fn execute_alone(
        &self,
        now: Instant,
        tick_entry: &TickEntry,
        execution: &mut Execution,
        out: &mut Outbox,
    ) {
        let body = tick_entry.emit();
        execution.dispatch_alone(
            now,
            Arrival::at(now),
            Entry::tick(self.config.me.node(), body.len(), now),
            body,
            out,
        );
    }
}

/// Parses the body of a session update. Returns the number of the last message that the client
/// application has consumed, and how the session ends, if it does. `None` if the body is malformed.
fn parse_update_body(body: &[u8]) -> Option<(u64, Option<SessionEnd>)> {
    let (acknowledged, rest) = body.split_first_chunk()?;
    let acknowledged = u64::from_be_bytes(*acknowledged);
    let [code] = rest else { return None };
    let end = *ENDS.get(usize::from(*code))?;
    (acknowledged < NUMBER_MAX).then_some((acknowledged, end))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::context::context;
    use crate::node::fixture::*;

    /// Lets a keep-alive of session 7 arrive.
    fn keep_alive(parts: &mut Parts, time: &mut Timekeeper, via: Via) {
        let head = RequestHead {
            body_len: 9,
            ..request(0).0
        };
        time.take_update(via, head, vec![0; 9].into(), context!(parts, START));
    }

    /// The tick entry that a leader makes at this time.
    fn tick_entry(
        parts: &Parts,
        leader: &mut Leader,
        time: &mut Timekeeper,
        millis: u64,
    ) -> Option<TickEntry> {
        let entry = time.next_entry(
            at(millis),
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
        time.follow(START, 0, at(5000));
        let begin = |millis| time.begin_to_lead(at(millis), parts.replica.raft().log(), 0);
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
            copies
                .iter()
                .for_each(|via| keep_alive(&mut parts, &mut time, *via));
            assert_eq!(parts.sent().len(), passed, "{copies:?}");
        }
    }

    #[test]
    fn the_leader_collects_updates_for_a_while_and_merges_those_of_a_session() {
        let (mut parts, mut leader) = Parts::leading(|_| {});
        let mut time = Timekeeper::new(&parts.config);
        (0..2).for_each(|_| keep_alive(&mut parts, &mut time, Via::Group));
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
            due: at(20),
            has_timers: true,
            ..ApplyReport::default()
        });
        assert!(
            tick_entry(&parts, &mut leader, &mut time, 19).is_none()
                && time.wake_at() == Some(at(20))
        );
        assert_eq!(
            [101, 20].map(|millis| tick_entry(&parts, &mut leader, &mut time, millis).is_some()),
            [false, true]
        );
    }

    #[test]
    fn waiting_updates_at_the_limit_and_one_past_it() {
        let mut waiting = Waiting::default();
        let update = |client| SessionUpdate {
            client,
            key: 0,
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
