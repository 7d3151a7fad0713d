//! Checks that a client uses its sessions as docs/internals/protocol/sessions.md,
//! docs/internals/protocol/normal-case.md#direct-reads, docs/internals/protocol/services.md#events
//! and docs/internals/protocol/services.md#session-updates say.
//!
//! - A session opens only with the reply to the client's latest request for one, and is abandoned
//!   after the status EXPIRED. An application that has chosen an expiry time learns of each end.
//! - Each operation has a new seq within the window. The first unacknowledged seq advances past
//!   each operation that has ended, and past no other.
//! - A direct read is sent only while all abandoned operations are fenced: the log has a higher
//!   first unacknowledged seq.
//! - A lease counts from the first copy of a request whose reply shows that it was ordered. The
//!   timer for the next keep-alive, or for its retransmission, is set.
//! - The client acknowledges exactly the messages that its application has taken.
//!
//! A client emits its packets before the completions that have preceded them. So the rules that
//! connect both are checked when the client is idle.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use r2p2::Instant;
use r2p2::client::{Client, ClientConfig, Event, Outcome};
use r2p2::wire::{Header, MessageType, Packet, Policy, ReplyStatus, Sack};

use super::violation::{Result, Violation};

/// Lower limit of the time after which a client must retransmit a keep-alive.
const RETRANSMIT_AFTER: Duration = Duration::from_millis(20);

/// The sessions of one client. All times are those of its clock.
#[derive(Debug)]
pub struct SessionUse {
    client: usize,
    /// The open session, and earlier ones with operations in flight.
    sessions: BTreeMap<u64, Session>,
    current: Option<u64>,
    /// Header and time of the first copy of the latest request for a session.
    opening: Option<(Header, Instant)>,
    /// The latest session update (keep-alive or acknowledgement): header and time of its first
    /// copy, and the number of the last message that it acknowledges.
    update: Option<(Header, Instant, u64)>,
    /// Whether a session has opened since the application last received `SessionEnded`. An
    /// application that has chosen an expiry time must then be told when this session ends.
    owes_end: bool,
}

#[derive(Debug, Default)]
struct Session {
    /// Seqs of the operations in flight.
    open: BTreeSet<u64>,
    highest: u64,
    /// The highest seq and the first unacknowledged seq when the client was last idle.
    before: (u64, u64),
    /// Highest first unacknowledged seq in any packet.
    stated: u64,
    /// Highest first unacknowledged seq that the log certainly has.
    fenced: u64,
    /// Highest seq of an operation that the client has abandoned without knowing its outcome.
    given_up: Option<u64>,
    /// The value of `given_up` at the latest direct read.
    read_after: Option<u64>,
    /// Time at which the client first sent the latest request whose reply shows that it was ordered
    /// in the log.
    used: Option<Instant>,
    has_expired: bool,
    /// Number of messages that the application has taken or missed since the session has opened.
    taken: u64,
    /// Whether `taken` may include events of earlier sessions.
    has_older_events: bool,
    /// Number of the last message that the client has acknowledged in a session update which got a
    /// reply.
    confirmed: u64,
}

impl SessionUse {
    /// Creates the checker for the client with this number.
    pub fn new(client: usize) -> Self {
        Self {
            client,
            sessions: BTreeMap::new(),
            current: None,
            opening: None,
            update: None,
            owes_end: false,
        }
    }

    /// Checks the first packet of a request. `is_new` marks the first copy of an operation.
    ///
    /// # Errors
    /// The request states a wrong seq, or acknowledges a message too early.
    pub fn sends(
        &mut self,
        now: Instant,
        header: &Header,
        body: &[u8],
        is_new: bool,
        config: &ClientConfig,
    ) -> Result {
        let Some(named) = header.extensions.session else {
            return Ok(());
        };
        let is_copy_of = |earlier: &Header| earlier.extensions.session == Some(named);
        if named.client == 0 {
            self.opening = self
                .opening
                .filter(|(earlier, _)| is_copy_of(earlier))
                .or(Some((*header, now)));
        }
        let Some(session) = self.sessions.get_mut(&named.client) else {
            return Ok(());
        };
        let (highest, first_unacked) = session.before;
        if named.seq == 0 {
            // Updates and SACKs both begin with the last message taken.
            let taken = body
                .first_chunk()
                .map_or(0, |bytes| u64::from_be_bytes(*bytes));
            if body.len() < Sack::LEN_MIN {
                self.update = self
                    .update
                    .filter(|(earlier, ..)| is_copy_of(earlier))
                    .or(Some((*header, now, taken)));
            }
            let holds = taken <= session.taken;
            return self.demand(
                holds,
                named.client,
                "acknowledges a message that its application has not taken",
            );
        }
        session.stated = session.stated.max(named.first_unacked);
        if is_new && is_direct(header, config) {
            session.read_after = session.given_up;
        }
        let is_unused = !is_new || named.seq > highest && session.open.insert(named.seq);
        session.highest = session.highest.max(named.seq);
        let is_in_window = named.seq < named.first_unacked.saturating_add(config.seq_window);
        self.demand(is_unused, named.client, "uses a seq for a second operation")?;
        self.demand(is_in_window, named.client, "sends a seq above the window")?;
        self.demand(
            named.first_unacked >= first_unacked,
            named.client,
            "states an ended operation as unacknowledged",
        )
    }

    /// Checks a datagram that the client `core` has just handled.
    ///
    /// # Errors
    /// The client has opened a session without the reply to its request.
    pub fn received(&mut self, packet: &[u8], core: &Client) -> Result {
        let header = Packet::new_checked(packet)
            .and_then(|packet| Header::parse(&packet))
            .ok();
        let answer_to = |request: &Header| {
            let reply = header
                .filter(|of| of.kind == MessageType::Response && of.rid == request.rid)?
                .extensions;
            let said = reply.session?;
            let asked = request.extensions.session?;
            let is_named = if asked.client == 0 {
                said.seq == asked.seq
            } else {
                said == asked
            };
            let is_of_cluster = reply
                .cluster
                .zip(request.extensions.cluster)
                .is_none_or(|(of, ours)| of == ours);
            (is_named && is_of_cluster).then_some((said.client, reply.status))
        };
        if let Some((request, sent, taken)) = &self.update
            && let Some((id, status)) = answer_to(request)
            && let Some(session) = self.sessions.get_mut(&id)
            && status != Some(ReplyStatus::Expired)
        {
            (session.used, session.confirmed) =
                (session.used.max(Some(*sent)), session.confirmed.max(*taken));
        }
        let Some(id) = core.session().filter(|id| self.current != Some(*id)) else {
            return Ok(());
        };
        let asked = self
            .opening
            .take()
            .filter(|(request, _)| answer_to(request) == Some((id, None)));
        let used = asked.map(|(_, sent)| sent);
        self.sessions.insert(
            id,
            Session {
                used,
                has_older_events: core.has_event(),
                ..Session::default()
            },
        );
        (self.current, self.owes_end) = (Some(id), true);
        self.demand(
            used.is_some(),
            id,
            "opens the session without the reply to its request",
        )
    }

    /// Records the outcome of an operation whose `first` packet was sent at the time `sent`.
    pub fn ended(
        &mut self,
        (first, sent): &(Header, Instant),
        outcome: &Outcome,
        config: &ClientConfig,
    ) {
        let Some(named) = first.extensions.session else {
            return;
        };
        let Some(session) = self.sessions.get_mut(&named.client) else {
            return;
        };
        session.open.remove(&named.seq);
        match outcome {
            Outcome::Unknown | Outcome::ClusterReplaced => {
                session.given_up = session.given_up.max(Some(named.seq))
            }
            Outcome::Expired => session.has_expired = true,
            Outcome::TooLarge { .. } => {}
            _ if is_direct(first, config) => {}
            // The entry may have any copy, and the first one states the least.
            _ => {
                session.used = session.used.max(Some(*sent));
                session.fenced = session.fenced.max(named.first_unacked);
            }
        }
    }

    /// Records an event of a `session` that the application takes.
    pub fn took(&mut self, session: Option<u64>, event: &Event) {
        let count = match event {
            Event::Message { .. } => 1,
            Event::Missed { count } => *count,
            _ => 0,
        };
        self.owes_end &= *event != Event::SessionEnded;
        if let Some(session) = session.and_then(|id| self.sessions.get_mut(&id)) {
            session.taken = session.taken.saturating_add(count);
        }
    }

    /// Checks the client `core`, which has no more outputs and waits from `now` until `at`.
    ///
    /// # Errors
    /// The client has broken one of the rules in the module documentation.
    pub fn waits(&mut self, now: Instant, at: Instant, core: &Client) -> Result {
        for (&id, session) in &self.sessions {
            let is_open = session
                .open
                .first()
                .is_none_or(|first| session.stated <= *first);
            self.demand(
                is_open,
                id,
                "acknowledges an operation that is still in flight",
            )?;
            let is_fenced = session
                .read_after
                .is_none_or(|given_up| given_up < session.fenced);
            self.demand(
                is_fenced,
                id,
                "sends a direct read before it has fenced an operation that it has given up",
            )?;
        }
        let current = core.session();
        let expiry = core.config().session_expiry;
        self.current = current;
        self.sessions.retain(|id, session| {
            session.before = (
                session.highest,
                session.open.first().copied().unwrap_or(session.highest + 1),
            );
            current == Some(*id) || !session.open.is_empty()
        });
        let Some((id, session)) = current.and_then(|id| Some((id, self.sessions.get(&id)?))) else {
            let is_told =
                !self.owes_end || expiry.is_none() || core.is_updating() || core.has_event();
            return self.demand(
                is_told,
                0,
                "does not tell its application that its session has ended",
            );
        };
        self.demand(
            !session.has_expired,
            id,
            "keeps the session after the status EXPIRED",
        )?;
        self.demand(
            core.session_used() <= session.used,
            id,
            "counts a use that no ordered request confirms",
        )?;
        let is_acknowledged =
            session.confirmed >= session.taken || session.has_older_events || core.is_updating();
        self.demand(
            is_acknowledged,
            id,
            "does not acknowledge a message that its application has taken",
        )?;
        let Some((used, expiry)) = session.used.zip(expiry) else {
            return Ok(());
        };
        // Clocks may differ in speed by 0.2 %, and a timeout has up to a quarter of jitter.
        self.demand(
            core.session_until() <= Some(used + (expiry - expiry / 500)),
            id,
            "reports too long a lease",
        )?;
        let due = if core.is_updating() {
            now + (expiry / 8).max(RETRANSMIT_AFTER) * 5 / 4
        } else {
            used + expiry / 4
        };
        self.demand(at <= due, id, "has no timer for its next keep-alive")
    }

    fn demand(&self, holds: bool, session: u64, what: &'static str) -> Result {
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

/// Returns whether the client allows the nodes to answer a read without a log entry. Always false
/// if it gives all requests that policy.
fn is_direct(request: &Header, config: &ClientConfig) -> bool {
    matches!(request.policy, Policy::Fixed | Policy::LoadBalanced)
        && config.policy != Some(request.policy)
}
