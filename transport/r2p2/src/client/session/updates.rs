//! Requests about the session itself: keep-alives, acknowledgements of the service's messages, and
//! the end of the session (docs/internals/protocol/services.md#events,
//! docs/internals/protocol/services.md#session-updates).
//!
//! All three are *updates*, requests with seq 0. One update is in flight at a time, and it carries
//! everything that is due. SACKs for the service's messages travel beside the updates.

use std::time::Duration;

use bytes::Bytes;

use super::contact::Contact;
use super::inbox::{Event, Inbox};
use super::sacks::Sacks;
use super::table::SessionTable;
use crate::Instant;
use crate::client::ids::RequestId;
use crate::client::request::Role;
use crate::wire::{Sack, Session};

/// Time for which the leader collects session updates, such as keep-alives, before it appends them
/// to the log. The client expects the reply to take this long in addition to the round-trip time.
pub(crate) const COLLECTED_FOR: Duration = Duration::from_millis(20);

/// Bound on clock drift: two machines measure the same duration with a relative difference of at
/// most 1 / `CLOCK_RATIO`. Clocks that are corrected over the network stay well below half of that.
const CLOCK_RATIO: u32 = 500;

/// What a client asks the servers to do with its session: keep it alive, close it, or abandon it.
/// An abandoned session ends too, but the service is told that it has expired. The discriminant is
/// the code on the wire.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fate {
    Lives = 0,
    Closed = 1,
    Abandoned = 2,
}

/// Decides when a client sends session updates: keep-alives, acknowledgements of the service's
/// messages, and the end of the session. It also queues the session's events for the application.
#[derive(Debug)]
pub(crate) struct SessionUpdates {
    /// Expiry time that the client has chosen for its sessions. Without one it sends no
    /// keep-alives.
    expiry: Option<Duration>,
    inbox: Inbox,
    sacks: Sacks,
    contact: Contact,
    /// The session update in flight, such as a keep-alive or an acknowledgement, and whether it
    /// ends the session.
    in_flight: Option<(RequestId, Fate)>,
    /// Sequence number up to which the servers have confirmed this client's acknowledgements of
    /// messages from the service.
    confirmed: u64,
    /// Whether the servers have asked about messages from the service that the application has
    /// already consumed. That shows that the servers lack this client's acknowledgement, which must
    /// be sent again.
    is_asked_again: bool,
    /// Time at which the application asked for a keep-alive, until the servers have confirmed one.
    renewal: Option<Instant>,
}

impl SessionUpdates {
    pub(crate) fn new(expiry: Option<Duration>) -> Self {
        Self {
            expiry,
            inbox: Inbox::new(),
            sacks: Sacks::default(),
            contact: Contact::default(),
            in_flight: None,
            confirmed: 0,
            is_asked_again: false,
            renewal: None,
        }
    }

    /// Records `label`, so that the client's next selective acknowledgement (SACK) echoes it. The
    /// leader uses labels to identify its rounds of retransmissions and its probes. They arrive on
    /// the packets of messages that the service pushes to this client, and count even if the
    /// message is still incomplete.
    pub(crate) fn note_label(&mut self, now: Instant, label: u16) {
        self.sacks.note_label(now, label, &self.inbox);
    }

    /// Adds a message that the service has pushed (an EVENT) to the inbox of the open session.
    /// Returns whether the message was new and there was room for it.
    ///
    /// `named` carries the message's sequence number. A non-zero `label` means that the leader asks
    /// for a selective acknowledgement.
    pub(crate) fn receive(
        &mut self,
        now: Instant,
        named: Session,
        label: u16,
        body: Option<Bytes>,
    ) -> bool {
        let is_new = self.inbox.accept(named.seq, named.first_unacked, body);
        self.sacks.plan(now, label != 0, &self.inbox);
        is_new
    }

    /// Handles a probe (an EVENT packet) with which the servers let the client notice lost pushed
    /// messages. `body` has the number of the newest message pushed to this session. The servers no
    /// longer have the messages numbered below `first`.
    pub(crate) fn receive_probe(&mut self, now: Instant, first: u64, body: &[u8]) {
        let Ok(newest) = body.try_into().map(u64::from_be_bytes) else {
            return;
        };
        self.inbox.expect(newest, first);
        self.is_asked_again |= first.min(newest) <= self.inbox.taken();
        self.sacks
            .plan(now, self.inbox.lacks_any(1, u64::MAX), &self.inbox);
    }

    /// Returns the time at which the next selective acknowledgement (SACK) is due, if any. The
    /// caller must then call [`take_sack`](Self::take_sack).
    #[inline]
    pub(crate) fn sack_at(&self) -> Option<Instant> {
        self.sacks.due_at()
    }

    /// Returns the SACK (selective acknowledgement) that is due, with its number. `next_number`
    /// supplies the number of a new SACK; a retransmission keeps the old number.
    pub(crate) fn take_sack(
        &mut self,
        now: Instant,
        next_number: impl FnOnce() -> u32,
    ) -> Option<(u32, Sack)> {
        self.sacks.take(now, &self.inbox, next_number)
    }

    /// Takes the next event for the application.
    pub(crate) fn take_event(&mut self) -> Option<Event> {
        self.inbox.take().or_else(|| {
            Some(Event::ContactLost {
                silence: self.contact.take_report()?,
            })
        })
    }

    /// Returns whether an event waits for the application.
    pub(crate) fn has_event(&self) -> bool {
        self.inbox.is_ready() || self.contact.has_report()
    }

    /// Returns the request id of the session update in flight: a keep-alive, an acknowledgement of
    /// messages, or the end of the session.
    pub(crate) const fn in_flight(&self) -> Option<RequestId> {
        match self.in_flight {
            Some((id, _)) => Some(id),
            None => None,
        }
    }

    /// Returns whether the session update in flight is a request to end the session, rather than
    /// only a keep-alive or an acknowledgement.
    pub(crate) fn is_closing(&self) -> bool {
        self.in_flight.is_some_and(|(_, fate)| fate != Fate::Lives)
    }

    /// Returns whether the client must now send a session update to acknowledge the service's
    /// messages that the application has taken.
    pub(crate) const fn owes_acknowledgement(&self) -> bool {
        self.in_flight.is_none() && (self.inbox.taken() > self.confirmed || self.is_asked_again)
    }

    /// Returns whether the client must now send a keep-alive for its session, or acknowledge
    /// messages from the service.
    pub(crate) fn is_due(&self, now: Instant, sessions: &SessionTable) -> bool {
        self.owes_acknowledgement() || self.keep_alive_at(sessions).is_some_and(|at| at <= now)
    }

    /// Returns the time at which the client must send a keep-alive for its open session. An
    /// operation postpones it once the servers have logged and answered that operation. `None`
    /// without a chosen expiry time, or while a session update is in flight.
    pub(crate) fn keep_alive_at(&self, sessions: &SessionTable) -> Option<Instant> {
        let expiry = self.expiry.filter(|_| self.in_flight.is_none())?;
        Some(sessions.used()? + expiry / 4)
    }

    /// Returns the time until which the open session certainly exists on the servers.
    pub(crate) fn alive_until(&self, sessions: &SessionTable) -> Option<Instant> {
        let expiry = self.expiry?;
        Some(sessions.used()? + (expiry - expiry / CLOCK_RATIO))
    }

    /// Returns the upper limit on the retransmission timeout of a session update, such as a
    /// keep-alive.
    ///
    /// The normal timeout follows the slowest recent replies, and may exceed the session's expiry
    /// time. Without this limit, one lost keep-alive could end the session. The session could also
    /// end if the clients' multicast does not reach the leader, because followers forward only
    /// retransmissions to it.
    pub(crate) fn wait_max(&self) -> Duration {
        self.expiry
            .map_or(Duration::MAX, |expiry| (expiry / 8).max(COLLECTED_FOR))
    }

    /// Builds the request that keeps the session `client` alive, closes it or abandons it, as
    /// `fate` says. The request also acknowledges the messages that the service has pushed. Returns
    /// the request's purpose, which includes its serial `number`, and its body.
    pub(crate) fn compose(&self, client: u64, number: u32, fate: Fate) -> (Role, Bytes) {
        let acknowledged = self.inbox.taken();
        let body = [&acknowledged.to_be_bytes()[..], &[fate as u8]].concat();
        (
            Role::Update {
                client,
                number,
                acknowledged,
                closes: fate != Fate::Lives,
            },
            body.into(),
        )
    }

    /// Records that a session update has been sent as the request `id`. An update is a keep-alive,
    /// an acknowledgement of the service's messages, or the end of the session.
    pub(crate) fn sent(&mut self, now: Instant, id: RequestId, fate: Fate) {
        (self.in_flight, self.is_asked_again) = (Some((id, fate)), false);
        self.contact.ask(now);
        // The application has taken messages, and the leader may be waiting for that room.
        if self.inbox.taken() > self.confirmed {
            self.sacks
                .plan(now, self.sacks.has_named_gaps(&self.inbox), &self.inbox);
        }
    }

    /// Records that the servers have confirmed a session update, such as a keep-alive. With that
    /// update, the client acknowledged the service's pushed messages up to the number
    /// `acknowledged`.
    pub(crate) fn confirm(&mut self, acknowledged: u64) {
        self.confirmed = self.confirmed.max(acknowledged);
        self.contact = Contact::default();
    }

    /// Records that the session update in flight (a keep-alive, an acknowledgement or a request to
    /// close) was answered or given up.
    pub(crate) fn ended(&mut self) {
        // Without a reply to its closing update, the session ends by its expiry.
        if self.is_closing() {
            self.session_ended();
        }
        self.in_flight = None;
    }

    /// Records that a session was opened. The messages that the service pushes to it are numbered
    /// from 1.
    pub(crate) fn session_opened(&mut self) {
        if self.inbox.is_used() {
            self.session_ended();
        }
        // A session that the client has left may have had only gaps.
        self.inbox.begin(false);
        self.sacks = Sacks::default();
    }

    /// Records that the session has ended. An application that has received messages or has chosen
    /// an expiry time gets [`Event::SessionEnded`].
    pub(crate) fn session_ended(&mut self) {
        self.inbox
            .begin(self.expiry.is_some() || self.inbox.is_used());
        (self.contact, self.sacks) = Default::default();
        (self.confirmed, self.is_asked_again) = (0, false);
    }

    /// Returns the time at which the application asked for a keep-alive that is not yet confirmed.
    pub(crate) const fn renewal(&self) -> Option<Instant> {
        self.renewal
    }

    /// Sets the time at which the application asked for a keep-alive of its session that the
    /// servers have yet to confirm. `None` means that no such keep-alive is pending.
    pub(crate) const fn set_renewal(&mut self, asked: Option<Instant>) {
        self.renewal = asked;
    }

    /// Records that the servers have answered a request. That withdraws a waiting
    /// [`Event::ContactLost`].
    pub(crate) fn heard(&mut self) {
        self.contact.hear();
    }

    /// Returns the time at which the client will next report [`Event::ContactLost`], unless the
    /// servers confirm before then that its session is alive.
    pub(crate) fn contact_lost_at(&self, sessions: &SessionTable) -> Option<Instant> {
        let expiry = self.expiry?;
        self.contact.report_at(sessions.used()?, expiry)
    }

    /// Queues an [`Event::ContactLost`] if one is due, and returns whether it was.
    pub(crate) fn report_lost_contact(&mut self, now: Instant, sessions: &SessionTable) -> bool {
        self.expiry.is_some_and(|expiry| {
            sessions
                .used()
                .is_some_and(|used| self.contact.report(now, used, expiry))
        })
    }

    /// Checks that the client has exactly one session update, such as a keep-alive, outstanding if
    /// `in_flight` is set, and none otherwise. `roles` gives the purpose of each outstanding
    /// operation. Also checks the invariants of the buffer for messages that the service has
    /// pushed.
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
    fn a_message_is_acknowledged_when_it_is_taken_and_when_a_probe_asks_for_it() {
        let (mut updates, _) = open();
        let named = Session {
            client: 7,
            seq: 1,
            first_unacked: 1,
        };
        assert!(
            updates.receive(at(0), named, 0, Some("a".into())) && !updates.owes_acknowledgement()
        );
        assert!(updates.take_event().is_some() && updates.owes_acknowledgement());
        let (role, body) = updates.compose(7, 1, Fate::Lives);
        assert_eq!(body[..], [0, 0, 0, 0, 0, 0, 0, 1, 0]);
        assert!(
            updates.check([role].into_iter()).is_err(),
            "an update that was not sent"
        );
        updates.sent(at(0), RequestId(1), Fate::Lives);
        assert_eq!(
            (
                updates.owes_acknowledgement(),
                updates.check([role].into_iter())
            ),
            (false, Ok(()))
        );
        updates.confirm(1);
        updates.ended();
        assert!(!updates.owes_acknowledgement());
        updates.receive_probe(at(0), 1, &1_u64.to_be_bytes());
        assert!(updates.owes_acknowledgement());
    }

    #[test]
    fn an_unanswered_keep_alive_is_reported_after_the_expiry_time() {
        let (mut updates, sessions) = open();
        assert_eq!(
            [0, 1].map(|now| updates.is_due(at(now), &sessions)),
            [false, true]
        );
        updates.sent(at(1), RequestId(1), Fate::Lives);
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
            Some(Event::ContactLost { silence: EXPIRY })
        );
    }

    #[test]
    fn the_application_learns_of_the_end_when_the_closing_update_ends() {
        let (mut updates, _) = open();
        updates.sent(at(0), RequestId(1), Fate::Closed);
        assert!(updates.is_closing() && !updates.has_event());
        updates.ended();
        assert_eq!(
            (updates.is_closing(), updates.take_event()),
            (false, Some(Event::SessionEnded))
        );
    }
}
