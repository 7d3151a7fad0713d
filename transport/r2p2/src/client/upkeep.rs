//! Upkeep of the session beside operations: it is kept alive, messages of the service are
//! acknowledged, and the session ends when the application wants that (protocol.md §5.10, §5.11).
//!
//! All three are *updates*, requests with seq 0. One is in flight at a time, and has whatever is
//! due.

use std::time::Duration;

use super::Client;
use super::contact::Contact;
use super::inbox::{Event, Inbox};
use super::operations::{Operation, Role};
use super::outcome::{Kind, Outcome, Ticket};
use super::session::Current;
use crate::message::Message;
use crate::wire::{Header, ReplyStatus};
use crate::{Address, Instant};

/// Time for which the leader collects updates, which is not part of the round-trip time.
pub(super) const COLLECTED_FOR: Duration = Duration::from_millis(20);

/// The clocks of two machines count the same duration with a relative difference of at most
/// 1 / `CLOCK_RATIO`. Clocks that are corrected over the network stay well below half of that.
const CLOCK_RATIO: u32 = 500;

/// The effect of an update on its session, with its code on the wire.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fate {
    Lives = 0,
    Closed = 1,
    Abandoned = 2,
}

/// State of the upkeep.
#[derive(Debug)]
pub(super) struct Upkeep {
    pub(super) inbox: Inbox,
    pub(super) contact: Contact,
    /// The update in flight.
    pub(super) in_flight: Option<Ticket>,
    /// Highest message number that the servers know to be taken.
    told: u64,
    /// The servers have repeated a message that was taken. They have not heard that yet.
    is_asked_again: bool,
    /// Time of the last call of [`Client::renew`], until the servers have confirmed it.
    pub(super) renewal: Option<Instant>,
}

impl Upkeep {
    pub(super) fn new() -> Self {
        Self {
            inbox: Inbox::new(),
            contact: Contact::default(),
            in_flight: None,
            told: 0,
            is_asked_again: false,
            renewal: None,
        }
    }

    /// Whether to acknowledge messages now.
    pub(super) const fn owes_acknowledgement(&self) -> bool {
        self.in_flight.is_none() && (self.inbox.taken() > self.told || self.is_asked_again)
    }
}

impl Client {
    /// Takes the next event of the service. A message counts as acknowledged when it is taken, and
    /// the servers keep a bounded number of others. So take events only when the application wants
    /// them, and then call [`poll_output`](Self::poll_output).
    pub fn poll_event(&mut self) -> Option<Event> {
        self.upkeep.inbox.take().or_else(|| Some(Event::ContactLost { silence: self.upkeep.contact.take_report()? }))
    }

    /// Whether [`poll_event`](Self::poll_event) has an event to return.
    pub fn has_event(&self) -> bool {
        self.upkeep.inbox.is_ready() || self.upkeep.contact.has_report()
    }

    /// Whether the servers have not confirmed the last keep-alive, acknowledgement or end of a
    /// session.
    pub const fn is_updating(&self) -> bool {
        self.upkeep.in_flight.is_some()
    }

    /// Whether the servers have not confirmed the end of the last session yet.
    pub(super) fn is_closing(&self) -> bool {
        let update = self.upkeep.in_flight.and_then(|ticket| self.operations.find(ticket));
        update.is_some_and(|update| matches!(update.role, Role::Update { closes: true, .. }))
    }

    /// Ends the session, if there is one. [`Event::SessionEnded`] follows when the servers know it,
    /// or after `give_up`. Operations in flight may end as [`Outcome::Expired`]. The next operation
    /// opens another session.
    pub fn close(&mut self, now: Instant) {
        self.end_session(now, Fate::Closed);
    }

    /// Like [`close`](Self::close), but the service learns that the session has expired. This is
    /// for a client whose caller has vanished: that caller may still rely on its leases, which a
    /// service may end at once when a session is closed.
    pub fn abandon(&mut self, now: Instant) {
        self.end_session(now, Fate::Abandoned);
    }

    /// Keeps the session alive now, and opens one if there is none. The client keeps trying until
    /// [`session_used`](Self::session_used) has reached `now`, or until it is closed.
    pub fn renew(&mut self, now: Instant) {
        self.upkeep.renewal = self.config.sessions.then_some(now);
    }

    /// Whether the client still tries to complete a [`renew`](Self::renew).
    pub const fn is_renewing(&self) -> bool {
        self.upkeep.renewal.is_some()
    }

    /// Latest time at which the servers certainly counted the open session as used.
    pub fn session_used(&self) -> Option<Instant> {
        Some(self.sessions.get(&self.session()?)?.used())
    }

    /// Sends what a renewal needs next, or notes that it is complete.
    pub(super) fn pursue_renewal(&mut self, now: Instant) {
        if self.session_used() >= self.upkeep.renewal {
            self.upkeep.renewal = None;
        } else if let Current::Open(client) = self.current {
            if self.upkeep.in_flight.is_none() {
                self.send_update(now, client, Fate::Lives);
            }
        } else {
            self.may_send(now);
        }
    }

    fn end_session(&mut self, now: Instant, fate: Fate) {
        self.upkeep.renewal = None;
        let Current::Open(client) = self.current else { return };
        if let Some(ticket) = self.upkeep.in_flight {
            self.end(ticket, Outcome::Unknown, None, None);
        }
        self.current = Current::Closed;
        self.send_update(now, client, fate);
        if self.sessions.get(&client).is_some_and(|session| session.outstanding() == 0) {
            self.sessions.remove(&client);
        }
    }

    /// The session certainly exists until this time, even if the client reaches no server any more.
    /// `None` without a session, or if the client has not chosen its expiry time. A relative error
    /// of the clocks of 0.2 % is taken into account.
    pub fn session_until(&self) -> Option<Instant> {
        let expiry = self.config.session_expiry?;
        let session = self.sessions.get(&self.session()?)?;
        Some(session.used() + (expiry - expiry / CLOCK_RATIO))
    }

    /// When to keep the session alive, if nothing else does.
    pub(super) fn keep_alive_at(&self) -> Option<Instant> {
        let expiry = self.config.session_expiry.filter(|_| self.upkeep.in_flight.is_none())?;
        let session = self.sessions.get(&self.session()?)?;
        Some(session.used() + expiry / 4)
    }

    /// Returns the longest time for which an update may wait for its retransmission.
    ///
    /// The retransmission timeout follows the slowest recent answers, and may exceed the expiry time
    /// of the session. One lost keep-alive would then end the session, and so would a deaf leader,
    /// to which followers pass only retransmissions.
    pub(super) fn update_wait_max(&self) -> Duration {
        let expiry = self.config.session_expiry.filter(|_| !mutated!(KeepAliveBacksOff));
        expiry.map_or(Duration::MAX, |expiry| (expiry / 8).max(COLLECTED_FOR))
    }

    /// When to tell the application that the servers do not confirm the session.
    pub(super) fn contact_lost_at(&self) -> Option<Instant> {
        let expiry = self.config.session_expiry?;
        self.upkeep.contact.report_at(self.sessions.get(&self.session()?)?.used(), expiry)
    }

    /// Tells the application if the servers have not confirmed the session for too long.
    pub(super) fn check_contact(&mut self, now: Instant) {
        if let Some(expiry) = self.config.session_expiry
            && let Some(session) = self.session().and_then(|client| self.sessions.get(&client))
        {
            self.counters.contacts_lost += u64::from(self.upkeep.contact.check(now, session.used(), expiry));
        }
    }

    /// Sends what is due for the open session.
    pub(super) fn keep_up(&mut self, now: Instant) {
        if let Current::Open(client) = self.current
            && (self.upkeep.owes_acknowledgement() || self.keep_alive_at().is_some_and(|at| at <= now))
        {
            self.send_update(now, client, Fate::Lives);
        }
    }

    fn send_update(&mut self, now: Instant, client: u64, fate: Fate) {
        let acknowledged = self.upkeep.inbox.taken();
        self.upkeep.is_asked_again = false;
        let body = [&acknowledged.to_be_bytes()[..], &[fate as u8]].concat();
        let role =
            Role::Update { client, number: self.nonces.take_update(), acknowledged, closes: fate != Fate::Lives };
        let operation = Operation::new(role, Kind::Write, body.into(), now, now + self.config.give_up);
        if !self.awaits_answers() {
            self.heard = now;
        }
        let ticket = self.operations.insert(operation);
        self.upkeep.in_flight = Some(ticket);
        self.upkeep.contact.ask(now);
        self.counters.session_updates += 1;
        self.send_first(now, ticket);
    }

    /// Processes the answer to an update.
    pub(super) fn handle_updated(&mut self, ticket: Ticket, answer: &Message) {
        let Some(operation) = self.operations.find(ticket) else { return };
        let Role::Update { client, acknowledged, closes, .. } = operation.role else { return };
        let sent = operation.first_sent;
        if answer.extensions.status == Some(ReplyStatus::Expired) && !closes {
            self.counters.sessions_expired += 1;
            self.lose_session(client);
        } else if self.current == Current::Open(client) {
            self.upkeep.told = self.upkeep.told.max(acknowledged);
            self.upkeep.contact = Contact::default();
            if let Some(session) = self.sessions.get_mut(&client) {
                session.ordered(0, sent);
            }
        }
        self.end(ticket, Outcome::Unknown, None, None);
    }

    /// Notes that the session does not exist any longer.
    pub(super) fn lose_session(&mut self, client: u64) {
        if self.current == Current::Open(client) {
            self.current = Current::Closed;
            if self.sessions.get(&client).is_some_and(|session| session.outstanding() == 0) {
                self.sessions.remove(&client);
            }
            self.reset_upkeep();
        }
    }

    /// Begins without messages, because another session begins or the last one has ended.
    pub(super) fn reset_upkeep(&mut self) {
        let tells = self.config.session_expiry.is_some() || self.upkeep.inbox.is_used();
        self.upkeep.inbox.begin(tells);
        self.upkeep.contact = Contact::default();
        (self.upkeep.told, self.upkeep.is_asked_again) = (0, false);
    }

    /// Processes a packet with a message of the service.
    pub(super) fn handle_event(&mut self, now: Instant, from: Address, header: &Header, payload: &[u8]) {
        let is_of_cluster = self.is_of_cluster(&header.extensions);
        let session =
            header.extensions.session.filter(|session| is_of_cluster && Some(session.client) == self.session());
        let Some(session) = session else {
            self.counters.messages_ignored += 1;
            return;
        };
        match self.reassembler.accept_parsed(now, from, header, payload) {
            Ok(Some(message)) => {
                let body = message.extensions.status.is_none().then_some(message.body);
                if self.upkeep.inbox.accept(session.seq, session.first_unacked, body) {
                    self.counters.messages_received += 1;
                } else {
                    self.counters.messages_repeated += 1;
                    self.upkeep.is_asked_again |= session.seq <= self.upkeep.inbox.taken();
                }
            }
            Ok(None) => {}
            Err(reject) => self.reject(reject),
        }
    }
}
