//! Session *updates*: keep-alives, event acknowledgements and closes. See
//! docs/internals/protocol/services.md#session-updates.
//!
//! Only one is in flight at a time, and it serves all pending purposes.

use std::time::Duration;

use bytes::Bytes;

use super::contact::Contact;
use super::inbox::{Inbox, Notification};
use super::sacks::Sacks;
use super::table::SessionTable;
use crate::Instant;
use crate::client::ids::RequestId;
use crate::client::request::Role;
use crate::wire::{Sack, Session};

/// How long the leader batches updates before logging them, which adds to their RTT.
pub(crate) const UPDATE_BATCH_DELAY: Duration = Duration::from_millis(20);

/// Clocks are assumed to drift by at most 1 / `CLOCK_DRIFT_DIVISOR`. Synchronized clocks stay well
/// below half of that.
const CLOCK_DRIFT_DIVISOR: u32 = 500;

/// What an update asks the servers to do with the session.
///
/// The discriminant is sent on the wire.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum UpdateKind {
    KeepAlive = 0,
    Closed = 1,
    /// Like `Closed`, but the service sees an expiry.
    Abandoned = 2,
}

#[derive(Clone, Copy, Debug)]
struct InFlight {
    id: RequestId,
    kind: UpdateKind,
}

#[derive(Debug)]
pub(crate) struct SessionUpdates {
    expiry: Option<Duration>,
    /// The time between keep-alives while the application listens, unless it has chosen an expiry.
    listening: Option<Duration>,
    /// Whether a session has ended that nobody was listening to, and that we didn't close.
    has_unreported_end: bool,
    inbox: Inbox,
    sacks: Sacks,
    contact: Contact,
    in_flight: Option<InFlight>,
    /// Highest message whose acknowledgement the servers have confirmed.
    confirmed: u64,
    /// Whether the servers need another acknowledgement, because they probed for messages that were
    /// already polled, or haven't seen the client's new key.
    needs_reack: bool,
    /// When the application requested a keep-alive that is still unconfirmed.
    renewal: Option<Instant>,
}

impl SessionUpdates {
    pub(crate) fn new(expiry: Option<Duration>) -> Self {
        Self {
            expiry,
            listening: None,
            has_unreported_end: false,
            inbox: Inbox::new(),
            sacks: Sacks::default(),
            contact: Contact::default(),
            in_flight: None,
            confirmed: 0,
            needs_reack: false,
            renewal: None,
        }
    }

    /// Returns whether that is a change.
    pub(crate) fn set_listening(&mut self, keep_alive_interval: Option<Duration>) -> bool {
        // The application may have registered for its events in that session.
        if keep_alive_interval.is_some() && std::mem::take(&mut self.has_unreported_end) {
            self.inbox.report_earlier_end();
        }
        std::mem::replace(&mut self.listening, keep_alive_interval) != keep_alive_interval
    }

    #[inline]
    pub(crate) const fn keeps_alive(&self) -> bool {
        self.expiry.is_some() || self.listening.is_some()
    }

    pub(crate) fn record_label(&mut self, now: Instant, label: u16) {
        self.sacks.record_label(now, label, &self.inbox);
    }

    /// Stores a message, and returns `false` if it is a duplicate or doesn't fit. A non-zero
    /// `label` requests a SACK.
    pub(crate) fn receive(
        &mut self,
        now: Instant,
        session: Session,
        label: u16,
        body: Option<Bytes>,
    ) -> bool {
        let is_new = self.inbox.accept(session.seq, session.first_unacked, body);
        self.sacks.schedule(now, label != 0, &self.inbox);
        is_new
    }

    /// Handles a probe, with which the leader reveals lost messages. `body` holds the newest
    /// message number.
    pub(crate) fn receive_probe(&mut self, now: Instant, oldest_retained: u64, body: &[u8]) {
        let Ok(newest) = body.try_into().map(u64::from_be_bytes) else {
            return;
        };
        self.inbox.update_bounds(newest, oldest_retained);
        // The leader still keeps events that the application has taken, or has dropped them all.
        // Either way it's missing our acknowledgement, and would keep probing.
        self.needs_reack |= oldest_retained.min(newest) <= self.inbox.last_polled();

        let has_gaps = self.inbox.is_missing_any(1, u64::MAX);
        self.sacks.schedule(now, has_gaps, &self.inbox);
    }

    #[inline]
    pub(crate) fn next_sack_at(&self) -> Option<Instant> {
        self.sacks.due_at()
    }

    pub(crate) fn take_sack(
        &mut self,
        now: Instant,
        next_number: impl FnOnce() -> u32,
    ) -> Option<(u32, Sack)> {
        self.sacks.take_due(now, &self.inbox, next_number)
    }

    pub(crate) fn take_event(&mut self) -> Option<Notification> {
        if let Some(event) = self.inbox.pop_event() {
            return Some(event);
        }
        let silence = self.contact.take_report()?;
        Some(Notification::ContactLost { silence })
    }

    pub(crate) fn has_event(&self) -> bool {
        self.inbox.is_ready() || self.contact.has_report()
    }

    pub(crate) const fn in_flight(&self) -> Option<RequestId> {
        match self.in_flight {
            Some(update) => Some(update.id),
            None => None,
        }
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.in_flight
            .is_some_and(|update| update.kind != UpdateKind::KeepAlive)
    }

    pub(crate) const fn request_acknowledgement(&mut self) {
        self.needs_reack = true;
    }

    pub(crate) const fn should_acknowledge(&self) -> bool {
        self.in_flight.is_none() && (self.inbox.last_polled() > self.confirmed || self.needs_reack)
    }

    pub(crate) fn is_due(&self, now: Instant, sessions: &SessionTable) -> bool {
        self.should_acknowledge() || self.keep_alive_at(sessions).is_some_and(|at| at <= now)
    }

    /// Returns when the next keep-alive is due. Any logged operation postpones it.
    pub(crate) fn keep_alive_at(&self, sessions: &SessionTable) -> Option<Instant> {
        if self.in_flight.is_some() {
            return None;
        }
        // This leaves three quarters of the expiry for retransmissions and a failover.
        let interval = self.expiry.map(|expiry| expiry / 4).or(self.listening)?;
        Some(sessions.last_used_at()? + interval)
    }

    /// Returns how long the open session is guaranteed to exist on the servers.
    pub(crate) fn alive_until(&self, sessions: &SessionTable) -> Option<Instant> {
        let expiry = self.expiry?;
        Some(sessions.last_used_at()? + (expiry - expiry / CLOCK_DRIFT_DIVISOR))
    }

    /// Caps the retransmission timeout of an update.
    ///
    /// The normal timeout may exceed the expiry, so one lost keep-alive could end the session. A
    /// deaf leader could end it too, because followers only forward retransmitted updates.
    pub(crate) fn retransmit_timeout_max(&self) -> Duration {
        self.expiry
            .map_or(Duration::MAX, |expiry| (expiry / 8).max(UPDATE_BATCH_DELAY))
    }

    pub(crate) fn build_update(&self, client: u64, number: u32, kind: UpdateKind) -> (Role, Bytes) {
        // Acknowledge what the application has taken rather than what has arrived. The servers
        // limit the unacknowledged bytes that they send, which keeps the inbox from overflowing.
        let acknowledged = self.inbox.last_polled();
        let body = [&acknowledged.to_be_bytes()[..], &[kind as u8]].concat();
        let role = Role::Update {
            client,
            number,
            acknowledged,
            closes: kind != UpdateKind::KeepAlive,
        };
        (role, body.into())
    }

    pub(crate) fn on_sent(&mut self, now: Instant, id: RequestId, kind: UpdateKind) {
        self.in_flight = Some(InFlight { id, kind });
        self.needs_reack = false;
        self.contact.on_update_sent(now);

        // The application has freed inbox space, which the leader may be waiting for.
        if self.inbox.last_polled() > self.confirmed {
            let has_gaps = self.sacks.has_reported_gaps(&self.inbox);
            self.sacks.schedule(now, has_gaps, &self.inbox);
        }
    }

    pub(crate) fn confirm(&mut self, acknowledged: u64) {
        self.confirmed = self.confirmed.max(acknowledged);
        self.contact = Contact::default();
    }

    pub(crate) fn on_update_completed(&mut self) {
        // If a close goes unanswered, the session expires anyway.
        if self.is_closing() {
            self.on_session_ended();
        }
        self.in_flight = None;
    }

    pub(crate) fn on_session_opened(&mut self) {
        if self.inbox.is_used() {
            self.on_session_ended();
        }
        // The previous session may have left gaps even if it delivered nothing.
        self.inbox.reset();
        self.sacks = Sacks::default();
    }

    /// Queues [`Notification::SessionEnded`] if the application listens, has received events or has
    /// chosen an expiry.
    pub(crate) fn on_session_ended(&mut self) {
        if self.keeps_alive() || self.inbox.is_used() {
            self.inbox.end_session();
            self.has_unreported_end = false;
        } else {
            self.inbox.reset();
            self.has_unreported_end = !self.is_closing();
        }

        self.contact = Contact::default();
        self.sacks = Sacks::default();
        self.confirmed = 0;
        self.needs_reack = false;
    }

    /// Like [`on_session_ended`](Self::on_session_ended), for the session of `original`.
    pub(crate) fn inherit_end_of(&mut self, original: &Self) {
        if original.keeps_alive() || original.inbox.is_used() || original.has_event() {
            self.inbox.end_session();
        } else {
            self.has_unreported_end = true;
        }
    }

    pub(crate) const fn renewal(&self) -> Option<Instant> {
        self.renewal
    }

    pub(crate) const fn set_renewal(&mut self, requested_at: Option<Instant>) {
        self.renewal = requested_at;
    }

    pub(crate) fn on_reply(&mut self) {
        self.contact.on_reply();
    }

    pub(crate) fn contact_lost_at(&self, sessions: &SessionTable) -> Option<Instant> {
        let expiry = self.expiry?;
        self.contact.report_at(sessions.last_used_at()?, expiry)
    }

    pub(crate) fn report_lost_contact(&mut self, now: Instant, sessions: &SessionTable) -> bool {
        let Some(expiry) = self.expiry else {
            return false;
        };
        sessions
            .last_used_at()
            .is_some_and(|used| self.contact.report_if_due(now, used, expiry))
    }

    pub(crate) fn check(&self, roles: impl Iterator<Item = Role>) -> Result<(), String> {
        let updates = roles.filter(|role| role.is_update()).count();
        invariant!(
            updates == usize::from(self.in_flight.is_some()),
            "{updates} updates for {:?}",
            self.in_flight
        );
        self.inbox.check()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXPIRY: Duration = Duration::from_secs(4);

    fn at(seconds: u64) -> Instant {
        Instant::ZERO + Duration::from_secs(seconds)
    }

    fn open() -> (SessionUpdates, SessionTable) {
        let mut sessions = SessionTable::new();
        sessions.open(7, at(0));
        (SessionUpdates::new(Some(EXPIRY)), sessions)
    }

    #[test]
    fn an_event_is_acknowledged_when_it_is_taken_and_when_a_probe_asks_for_it() {
        let (mut updates, _) = open();
        let named = Session {
            client: 7,
            seq: 1,
            first_unacked: 1,
        };
        assert!(
            updates.receive(at(0), named, 0, Some("a".into())) && !updates.should_acknowledge()
        );
        assert!(updates.take_event().is_some() && updates.should_acknowledge());

        let (role, body) = updates.build_update(7, 1, UpdateKind::KeepAlive);
        assert_eq!(body[..], [0, 0, 0, 0, 0, 0, 0, 1, 0]);
        assert!(
            updates.check([role].into_iter()).is_err(),
            "an update that was not sent"
        );
        updates.on_sent(at(0), RequestId(1), UpdateKind::KeepAlive);
        assert_eq!(
            (
                updates.should_acknowledge(),
                updates.check([role].into_iter())
            ),
            (false, Ok(()))
        );

        updates.confirm(1);
        updates.on_update_completed();
        assert!(!updates.should_acknowledge());

        updates.receive_probe(at(0), 1, &1_u64.to_be_bytes());
        assert!(updates.should_acknowledge());
    }

    #[test]
    fn an_unanswered_keep_alive_is_reported_after_the_expiry_time() {
        let (mut updates, sessions) = open();
        assert_eq!(
            [0, 1].map(|now| updates.is_due(at(now), &sessions)),
            [false, true]
        );
        updates.on_sent(at(1), RequestId(1), UpdateKind::KeepAlive);
        assert_eq!(
            (
                updates.keep_alive_at(&sessions),
                updates.contact_lost_at(&sessions)
            ),
            (None, Some(at(4)))
        );

        assert_eq!(
            [3, 4].map(|now| updates.report_lost_contact(at(now), &sessions)),
            [false, true]
        );
        assert_eq!(
            updates.take_event(),
            Some(Notification::ContactLost { silence: EXPIRY })
        );
    }

    #[test]
    fn the_application_learns_of_the_end_when_the_closing_update_ends() {
        let (mut updates, _) = open();
        updates.on_sent(at(0), RequestId(1), UpdateKind::Closed);
        assert!(updates.is_closing() && !updates.has_event());
        updates.on_update_completed();
        assert_eq!(
            (updates.is_closing(), updates.take_event()),
            (false, Some(Notification::SessionEnded))
        );
    }
}
