//! Checks that a client uses its sessions correctly (see docs/internals/protocol/sessions.md).
//!
//! - A session opens only with the reply to the latest session request, and is abandoned after an
//!   EXPIRED status. An application that chose an expiry is told whenever its session ends.
//! - Each operation has a fresh sequence number (*seq*) within the session's window. The first
//!   unacknowledged seq advances past the finished operations, and no further.
//! - The client sends a direct read only once its abandoned operations can no longer take effect,
//!   because the log holds a higher first unacknowledged seq.
//! - When a reply proves that a request was ordered, the session's lease counts from the time the
//!   request was first sent. A timer is always set for the next keep-alive or its retransmission.
//! - The client acknowledges exactly the events that its application has consumed.
//!
//! A client may send a packet before it reports that an earlier operation has completed. Rules that
//! relate packets to completions are therefore checked only when the client is idle.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use r2p2::Instant;
use r2p2::client::{Client, ClientConfig, NotExecuted, Notification, Outcome};
use r2p2::wire::{Header, MessageType, Packet, Policy, ReplyStatus, Sack};

use super::outcomes::FirstPacket;
use super::violation::{Result, Violation};

/// Lower bound on the retransmission timeout for keep-alives.
const RETRANSMIT_AFTER: Duration = Duration::from_millis(20);

/// One client's sessions. Times are on the client's clock.
#[derive(Debug)]
pub struct SessionUse {
    client: usize,
    /// The open session, and earlier ones with operations in flight.
    sessions: BTreeMap<u64, Session>,
    current: Option<u64>,
    /// The latest session request.
    opening: Option<Opening>,
    last_update: Option<Update>,
    /// Whether a session has opened since the last `SessionEnded` event, so that another is due
    /// when it ends.
    is_end_event_due: bool,
}

/// The first copy of a request to open a session.
#[derive(Clone, Copy, Debug)]
struct Opening {
    header: Header,
    sent_at: Instant,
}

/// The first copy of a session update.
#[derive(Clone, Copy, Debug)]
struct Update {
    header: Header,
    sent_at: Instant,
    acknowledged: u64,
}

#[derive(Debug, Default)]
struct Session {
    seqs_in_flight: BTreeSet<u64>,
    highest_seq: u64,
    highest_seq_when_idle: u64,
    highest_waiting_seq: u64,
    first_unacked_when_idle: u64,
    highest_first_unacked_sent: u64,
    /// Highest first unacknowledged seq known to be in the log.
    fenced: u64,
    /// Highest seq abandoned with an unknown outcome.
    abandoned: Option<u64>,
    /// `abandoned` as of the latest direct read.
    abandoned_at_last_read: Option<u64>,
    /// When the latest request known to have been ordered was first sent.
    lease_start: Option<Instant>,
    has_expired: bool,
    /// Number of events that the application has consumed or missed in this session.
    events_consumed: u64,
    /// Whether `events_consumed` may include events from earlier sessions.
    has_older_events: bool,
    /// Number of the last event acknowledged by an update that got a reply.
    events_confirmed: u64,
}

impl SessionUse {
    /// Creates a checker for client number `client`.
    pub fn new(client: usize) -> Self {
        Self {
            client,
            sessions: BTreeMap::new(),
            current: None,
            opening: None,
            last_update: None,
            is_end_event_due: false,
        }
    }

    /// Checks the seqs and event acknowledgement in the first packet of a request. `is_new` is
    /// false for retransmissions.
    pub fn check_sent(
        &mut self,
        now: Instant,
        header: &Header,
        body: &[u8],
        is_new: bool,
        config: &ClientConfig,
    ) -> Result {
        let Some(request) = header.extensions.session else {
            return Ok(());
        };
        let id = request.client;
        let is_copy_of = |earlier: &Header| earlier.extensions.session == Some(request);
        let is_new_opening = id == 0
            && self
                .opening
                .is_none_or(|earlier| !is_copy_of(&earlier.header));
        if is_new_opening {
            self.opening = Some(Opening {
                header: *header,
                sent_at: now,
            });
        }
        let Some(session) = self.sessions.get_mut(&id) else {
            return Ok(());
        };

        if request.seq == 0 {
            // Updates and SACKs both start with the number of the last consumed event.
            let acknowledged = body
                .first_chunk()
                .map_or(0, |bytes| u64::from_be_bytes(*bytes));
            let is_update = body.len() < Sack::LEN_MIN;
            let is_new_update = is_update
                && self
                    .last_update
                    .is_none_or(|earlier| !is_copy_of(&earlier.header));
            if is_new_update {
                self.last_update = Some(Update {
                    header: *header,
                    sent_at: now,
                    acknowledged,
                });
            }

            let is_consumed = acknowledged <= session.events_consumed;
            return self.require(is_consumed, id, "acknowledged an unconsumed event");
        }

        session.highest_first_unacked_sent = session
            .highest_first_unacked_sent
            .max(request.first_unacked);
        if is_new && is_direct_read(header, config) {
            session.abandoned_at_last_read = session.abandoned;
        }
        if header.extensions.wait.is_some() {
            let is_unused = !is_new || request.seq > session.highest_waiting_seq;
            session.highest_waiting_seq = session.highest_waiting_seq.max(request.seq);
            let is_apart =
                r2p2::wire::Session::is_waiting_seq(request.seq) && header.policy == Policy::Fixed;
            self.require(is_unused, id, "reused a seq for a second waiting read")?;
            return self.require(is_apart, id, "sent a waiting read that may enter the log");
        }

        session.highest_seq = session.highest_seq.max(request.seq);
        let mut is_unused = true;
        if is_new {
            is_unused = request.seq > session.highest_seq_when_idle
                && session.seqs_in_flight.insert(request.seq);
        }
        let is_in_window = request.seq < request.first_unacked.saturating_add(config.seq_window);
        let has_advanced = request.first_unacked >= session.first_unacked_when_idle;
        self.require(is_unused, id, "reused a seq for a second operation")?;
        self.require(is_in_window, id, "sent a seq above the window")?;
        self.require(has_advanced, id, "left a finished operation unacknowledged")
    }

    /// Checks a packet that the client `core` has just handled.
    pub fn check_received(&mut self, packet: &[u8], core: &Client) -> Result {
        let header = Packet::new_checked(packet)
            .and_then(|packet| Header::parse(&packet))
            .ok();
        let answer_to = |request: &Header| Answer::parse(header.as_ref()?, request);

        if let Some(update) = &self.last_update
            && let Some(answer) = answer_to(&update.header)
            && let Some(session) = self.sessions.get_mut(&answer.session)
            && answer.status != Some(ReplyStatus::Expired)
        {
            session.lease_start = session.lease_start.max(Some(update.sent_at));
            session.events_confirmed = session.events_confirmed.max(update.acknowledged);
        }

        let Some(id) = core.session().filter(|id| self.current != Some(*id)) else {
            return Ok(());
        };
        let success = Answer {
            session: id,
            status: None,
        };
        let used = match self.opening.take() {
            Some(opening) if answer_to(&opening.header) == Some(success) => Some(opening.sent_at),
            _ => None,
        };

        let session = Session {
            lease_start: used,
            has_older_events: core.has_event(),
            ..Session::default()
        };
        self.sessions.insert(id, session);
        self.current = Some(id);
        self.is_end_event_due = true;
        self.require(used.is_some(), id, "opened a session without a reply")
    }

    /// Records the outcome of an operation, given its first packet.
    pub fn on_completion(
        &mut self,
        FirstPacket { header, sent_at }: &FirstPacket,
        outcome: &Outcome,
        config: &ClientConfig,
    ) {
        let Some(request) = header.extensions.session else {
            return;
        };
        let Some(session) = self.sessions.get_mut(&request.client) else {
            return;
        };

        session.seqs_in_flight.remove(&request.seq);
        match outcome {
            // It can't take effect, so it needs no fence.
            Outcome::Unknown | Outcome::ClusterReplaced if header.extensions.wait.is_some() => {}
            Outcome::Unknown | Outcome::ClusterReplaced => {
                session.abandoned = session.abandoned.max(Some(request.seq))
            }
            Outcome::Expired => session.has_expired = true,
            Outcome::TooLarge { .. } | Outcome::NotExecuted(NotExecuted::Overloaded) => {}
            _ if is_direct_read(header, config) => {}
            // It's unknown which copy was ordered. The first gives the weakest lease and fence.
            _ => {
                session.lease_start = session.lease_start.max(Some(*sent_at));
                session.fenced = session.fenced.max(request.first_unacked);
            }
        }
    }

    /// Records that the application consumes an event.
    pub fn event_consumed(&mut self, session: Option<u64>, event: &Notification) {
        let count = match event {
            Notification::Event { .. } => 1,
            Notification::Missed { count } => *count,
            _ => 0,
        };
        self.is_end_event_due &= *event != Notification::SessionEnded;
        if let Some(session) = session.and_then(|id| self.sessions.get_mut(&id)) {
            session.events_consumed = session.events_consumed.saturating_add(count);
        }
    }

    /// Checks the sessions of an idle client that sleeps from `now` until `wakes_at`.
    pub fn check_idle(&mut self, now: Instant, wakes_at: Instant, core: &Client) -> Result {
        for (&id, session) in &self.sessions {
            let is_unacknowledged = session
                .seqs_in_flight
                .first()
                .is_none_or(|first| session.highest_first_unacked_sent <= *first);
            self.require(
                is_unacknowledged,
                id,
                "acknowledged an operation still in flight",
            )?;

            let is_fenced = session
                .abandoned_at_last_read
                .is_none_or(|seq| seq < session.fenced);
            self.require(
                is_fenced,
                id,
                "sent a direct read before fencing an abandoned operation",
            )?;
        }

        let current = core.session();
        self.current = current;
        let is_ordered = core.counters().ordered_writes_failed > 0;
        self.sessions.retain(|id, session| {
            session.highest_seq_when_idle = session.highest_seq;
            let first = session.seqs_in_flight.first().copied();
            // Ordered writes that have failed together are acknowledged together.
            let has_failed =
                session.has_expired || session.abandoned >= Some(session.first_unacked_when_idle);
            if !(is_ordered && has_failed && first.is_some()) {
                session.first_unacked_when_idle = first.unwrap_or(session.highest_seq + 1);
            }
            current == Some(*id) || !session.seqs_in_flight.is_empty()
        });

        if let Some(id) = current
            && let Some(session) = self.sessions.get(&id)
        {
            return self.check_current(now, wakes_at, core, id, session);
        }

        let needs_event = self.is_end_event_due && core.config().session_expiry.is_some();
        let is_reported = !needs_event || core.is_updating() || core.has_event();
        self.require(is_reported, 0, "did not report the end of its session")
    }

    /// Checks the open session's lease, event acknowledgements and keep-alive timer.
    fn check_current(
        &self,
        now: Instant,
        wakes_at: Instant,
        core: &Client,
        id: u64,
        session: &Session,
    ) -> Result {
        self.require(!session.has_expired, id, "kept its session after EXPIRED")?;

        let is_confirmed = core.session_used() <= session.lease_start;
        self.require(
            is_confirmed,
            id,
            "renewed its lease without an ordered request",
        )?;

        let is_acknowledged = session.events_confirmed >= session.events_consumed
            || session.has_older_events
            || core.is_updating();
        self.require(is_acknowledged, id, "did not acknowledge a consumed event")?;

        let Some((used, expiry)) = session.lease_start.zip(core.config().session_expiry) else {
            return Ok(());
        };

        // Clock rates may differ by 0.2%.
        let lease_end = used + (expiry - expiry / 500);
        let is_safe = core.session_until() <= Some(lease_end);
        self.require(is_safe, id, "overstated its lease")?;

        // Timeouts have up to 25% jitter.
        let due = if core.is_updating() {
            now + (expiry / 8).max(RETRANSMIT_AFTER) * 5 / 4
        } else {
            used + expiry / 4
        };
        self.require(wakes_at <= due, id, "has no timer for its next keep-alive")
    }

    fn require(&self, holds: bool, session: u64, what: &'static str) -> Result {
        if holds {
            Ok(())
        } else {
            Err(Violation::SessionMisused {
                client: self.client,
                session,
                what,
            })
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Answer {
    session: u64,
    status: Option<ReplyStatus>,
}

impl Answer {
    /// Returns `None` unless `reply` answers `request`.
    fn parse(reply: &Header, request: &Header) -> Option<Self> {
        if reply.kind != MessageType::Response || reply.rid != request.rid {
            return None;
        }

        let found = reply.extensions.session?;
        let expected = request.extensions.session?;
        let is_match = if expected.client == 0 {
            found.seq == expected.seq
        } else {
            found == expected
        };
        let clusters = reply.extensions.cluster.zip(request.extensions.cluster);
        if !is_match || clusters.is_some_and(|(theirs, ours)| theirs != ours) {
            return None;
        }

        Some(Self {
            session: found.client,
            status: reply.extensions.status,
        })
    }
}

/// Returns whether a request is a direct read. Always false if the client uses this policy for
/// everything.
fn is_direct_read(request: &Header, config: &ClientConfig) -> bool {
    matches!(request.policy, Policy::Fixed | Policy::LoadBalanced)
        && config.policy != Some(request.policy)
}
