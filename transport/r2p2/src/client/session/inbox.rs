//! Messages that a service has sent to this client: once, in order, and without silent gaps.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use crate::wire::{INBOX_BYTES, MESSAGE_COST, Sack};

/// A message that the service has pushed to the client, or a notification about these messages or
/// the session.
///
/// `M` is the type of the message. This client returns bytes, and layers above it may decode them.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Event<M = Bytes> {
    /// A message that the service has pushed to this client, and that is not the reply to a
    /// request.
    Message {
        /// Number of the message in its session, counted from 1.
        number: u64,
        /// Contents of the message.
        body: M,
    },
    /// The client has missed messages, because the servers dropped them before delivery. The event
    /// does not say why. The servers drop the oldest unacknowledged messages when the messages for
    /// all clients together exceed a size limit. They also drop a message that is too long, or that
    /// this client would misread because the service has changed its types.
    Missed {
        /// Number of missed messages.
        count: u64,
    },
    /// A message has arrived, but this program cannot decode it. The service is probably newer than
    /// the client. A client that takes messages as bytes never gets this event.
    Unreadable {
        /// Number of the message in its session, counted from 1.
        number: u64,
        /// A sentence that says what is wrong with the bytes.
        reason: String,
    },
    /// The session has ended: it has expired, was closed, or its cluster was replaced. The service
    /// knows this too. Later events belong to another session.
    SessionEnded,
    /// No server has confirmed the session for its whole expiry time, so messages may be missing.
    ///
    /// The client keeps trying, and repeats this event after each further expiry time. When it
    /// reaches the servers again, either the messages continue without a gap, or another event says
    /// what is lost. Only a client that has chosen an expiry time gets this event.
    ContactLost {
        /// Time since the servers last confirmed that the session is alive.
        silence: Duration,
    },
}

impl<M> Event<M> {
    /// Converts the body of a message. If `decode` fails, the event becomes [`Event::Unreadable`].
    #[doc(hidden)]
    pub fn decoded<T>(self, decode: impl FnOnce(M) -> Result<T, String>) -> Event<T> {
        match self {
            Self::Message { number, body } => match decode(body) {
                Ok(body) => Event::Message { number, body },
                Err(reason) => Event::Unreadable { number, reason },
            },
            Self::Missed { count } => Event::Missed { count },
            Self::Unreadable { number, reason } => Event::Unreadable { number, reason },
            Self::SessionEnded => Event::SessionEnded,
            Self::ContactLost { silence } => Event::ContactLost { silence },
        }
    }
}

/// Puts the messages that the service pushes to this client in order, and keeps them until the
/// application takes them.
///
/// The inbox holds at most [`INBOX_BYTES`], with one exception. It always accepts a session's next
/// message if the application has taken all earlier messages of that session.
#[derive(Debug)]
pub(super) struct Inbox {
    /// Sequence number of the next message that the client expects among those that the service
    /// pushes to it.
    next: u64,
    /// Messages from the service that have arrived out of order, by message number. `None` stands
    /// for a message that the servers have discarded.
    early: BTreeMap<u64, Option<Bytes>>,
    /// Number of the newest message that is known to exist.
    newest: u64,
    /// The missing messages up to `newest`: the first number of each gap, and the number after it.
    gaps: BTreeMap<u64, u64>,
    /// Events that the application has yet to take, in order. Each is paired with the sequence
    /// number of the last message from the service that it delivers or reports as missed. The
    /// number is 0 for events from earlier sessions.
    ready: VecDeque<(u64, Event)>,
    /// Number of the last message that the application has taken or missed.
    taken: u64,
    /// Bytes that the messages in `early` and `ready` count against the limit of the inbox, with a
    /// fixed overhead for each.
    bytes: usize,
}

/// Returns the bytes that a message from the service counts against the client's inbox limit: its
/// body plus a fixed overhead.
fn cost(body: Option<&Bytes>) -> usize {
    body.map_or(0, Bytes::len) + MESSAGE_COST
}

impl Inbox {
    pub(super) const fn new() -> Self {
        Self {
            next: 1,
            early: BTreeMap::new(),
            newest: 0,
            gaps: BTreeMap::new(),
            ready: VecDeque::new(),
            taken: 0,
            bytes: 0,
        }
    }

    /// Stores the message with the sequence number `number`, which the service has pushed to this
    /// client. Returns whether the message was new and there was room for it. `body` is `None` if
    /// the servers did not keep the contents. `first` is the number of the oldest message that the
    /// servers still have.
    pub(super) fn accept(&mut self, number: u64, first: u64, body: Option<Bytes>) -> bool {
        self.expect(number, first);
        let cost = cost(body.as_ref());
        // The leader retransmits this message whatever the room is, also if earlier sessions fill
        // it.
        let has_room =
            self.bytes + cost <= INBOX_BYTES || number == self.next && number == self.taken + 1;
        let gap = self
            .gaps
            .range(..=number)
            .next_back()
            .filter(|(_, end)| number < **end && has_room);
        let Some((&start, &end)) = gap else {
            return false;
        };
        self.gaps.remove(&start);
        self.gaps.extend(
            [(start, number), (number + 1, end)]
                .into_iter()
                .filter(|(start, end)| start < end),
        );
        self.bytes += cost;
        self.early.insert(number, body);
        self.sort();
        true
    }

    /// Records that the service has sent this client messages up to the sequence number `newest`.
    /// Also records that messages before the number `first` can no longer be retransmitted.
    pub(super) fn expect(&mut self, newest: u64, first: u64) {
        // No session has so many messages, and the number after the newest one must exist.
        let newest = newest.max(first.saturating_sub(1)).min(u64::MAX - 1);
        if newest > self.newest {
            let adjacent = self
                .gaps
                .last_key_value()
                .filter(|(_, end)| **end > self.newest);
            self.gaps.insert(
                adjacent.map_or(self.newest + 1, |(start, _)| *start),
                newest + 1,
            );
            self.newest = newest;
        }
        self.skip_to(first);
    }

    /// Number of the newest message that is known to exist; 0 if there is none.
    pub(super) const fn newest(&self) -> u64 {
        self.newest
    }

    /// Returns whether any of the messages from `first` to `last` is known to be missing.
    pub(super) fn lacks_any(&self, first: u64, last: u64) -> bool {
        first <= last
            && self
                .gaps
                .range(..=last)
                .next_back()
                .is_some_and(|(_, end)| *end > first)
    }

    /// Returns a SACK (selective acknowledgement) that lists the first `Sack::GAPS_MAX` gaps in the
    /// messages up to `newest`. Its `label` is 0, which means none.
    pub(super) fn sack(&self, newest: u64) -> Sack {
        let gaps = self
            .gaps
            .range(..=newest)
            .take(Sack::GAPS_MAX)
            .map(|(start, end)| *start..(newest + 1).min(*end));
        let room = INBOX_BYTES.saturating_sub(self.bytes) as u64;
        Sack {
            taken: self.taken,
            newest,
            room,
            label: 0,
            gaps: gaps.collect(),
        }
    }

    /// Takes the next event for the application.
    pub(super) fn take(&mut self) -> Option<Event> {
        let (last, event) = self.ready.pop_front()?;
        if let Event::Message { body, .. } = &event {
            self.bytes -= cost(Some(body));
        }
        self.taken = self.taken.max(last);
        Some(event)
    }

    pub(super) fn is_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Number of the last message that the application has taken or missed.
    pub(super) const fn taken(&self) -> u64 {
        self.taken
    }

    /// Whether a message of this session has been queued for the application or reported as missed.
    pub(super) const fn is_used(&self) -> bool {
        self.next > 1
    }

    /// Resets the inbox for a new session. If `tells` is true, the application gets an event that
    /// says that the last session has ended.
    pub(super) fn begin(&mut self, tells: bool) {
        for (_, body) in std::mem::take(&mut self.early) {
            self.bytes -= cost(body.as_ref());
        }
        self.ready.iter_mut().for_each(|(last, _)| *last = 0);
        if tells
            && self
                .ready
                .back()
                .is_none_or(|(_, event)| *event != Event::SessionEnded)
        {
            self.ready.push_back((0, Event::SessionEnded));
        }
        self.gaps.clear();
        (self.next, self.newest, self.taken) = (1, 0, 0);
    }

    /// Checks that no message is held back although it is next in order, and that the recorded gaps
    /// and byte count match the stored messages.
    pub(super) fn check(&self) -> Result<(), String> {
        invariant!(
            self.taken < self.next,
            "message {} was taken before it arrived",
            self.taken
        );
        let is_own = |(last, _): &(u64, Event)| *last < self.next;
        invariant!(
            self.ready.iter().all(is_own),
            "a message of an earlier session has a number in this one"
        );
        let is_sorted = self
            .early
            .first_key_value()
            .is_none_or(|(number, _)| *number > self.next);
        invariant!(
            is_sorted,
            "an early message is not after message {}",
            self.next
        );
        let missing: u64 = self.gaps.iter().map(|(start, end)| end - start).sum();
        let is_covered = missing + self.early.len() as u64 == self.newest + 1 - self.next;
        invariant!(
            is_covered,
            "{missing} messages from {} to {} are in gaps",
            self.next,
            self.newest
        );
        let ready = self.ready.iter().filter_map(|(_, event)| match event {
            Event::Message { body, .. } => Some(body),
            _ => None,
        });
        let bytes: usize = ready
            .map(Some)
            .chain(self.early.values().map(Option::as_ref))
            .map(cost)
            .sum();
        invariant!(
            bytes == self.bytes,
            "the inbox counts {} of {bytes} bytes",
            self.bytes
        );
        Ok(())
    }

    /// Moves the messages that arrived out of order, and no longer follow a gap, to the events that
    /// are ready for the application.
    fn sort(&mut self) {
        while let Some(body) = self.early.remove(&self.next) {
            match body {
                Some(body) => self.ready.push_back((
                    self.next,
                    Event::Message {
                        number: self.next,
                        body,
                    },
                )),
                None => {
                    self.bytes -= cost(None);
                    self.miss(self.next, 1);
                }
            }
            self.next += 1;
        }
    }

    /// Stops waiting for the service's missing messages with numbers below `first`, and records
    /// them as missed.
    fn skip_to(&mut self, first: u64) {
        while let Some(gap) = self.gaps.first_entry().filter(|gap| *gap.key() < first) {
            let (start, end) = gap.remove_entry();
            if first < end {
                self.gaps.insert(first, end);
            }
            self.next = first.min(end);
            self.miss(self.next - 1, self.next - start);
            self.sort();
        }
    }

    fn miss(&mut self, last: u64, more: u64) {
        if let Some((until, Event::Missed { count })) = self.ready.back_mut() {
            (*until, *count) = (last, *count + more);
        } else {
            self.ready.push_back((last, Event::Missed { count: more }));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(number: u64) -> Event {
        Event::Message {
            number,
            body: Bytes::from(number.to_string()),
        }
    }

    fn accept(inbox: &mut Inbox, number: u64, first: u64) -> bool {
        inbox.accept(number, first, Some(number.to_string().into()))
    }

    fn all(inbox: &mut Inbox) -> Vec<Event> {
        assert_eq!(inbox.check(), Ok(()));
        std::iter::from_fn(|| inbox.take()).collect()
    }

    #[test]
    fn messages_are_taken_once_and_in_order() {
        let mut inbox = Inbox::new();
        assert!(accept(&mut inbox, 2, 1) && !accept(&mut inbox, 2, 1) && accept(&mut inbox, 4, 1));
        assert_eq!((inbox.take(), inbox.taken()), (None, 0));
        assert!(accept(&mut inbox, 1, 1) && !accept(&mut inbox, 1, 1));
        assert_eq!(
            (all(&mut inbox), inbox.taken()),
            (vec![message(1), message(2)], 2)
        );
        assert!(accept(&mut inbox, 3, 3));
        assert_eq!(all(&mut inbox), [message(3), message(4)]);
        assert_eq!(inbox.bytes, 0);
    }

    #[test]
    fn gaps_are_reported_at_their_place() {
        let mut inbox = Inbox::new();
        accept(&mut inbox, 3, 1);
        accept(&mut inbox, 7, 6);
        assert_eq!(
            all(&mut inbox),
            [
                Event::Missed { count: 2 },
                message(3),
                Event::Missed { count: 2 }
            ]
        );
        assert_eq!(inbox.taken(), 5);
        assert!(inbox.accept(6, 6, None));
        assert_eq!(all(&mut inbox), [Event::Missed { count: 1 }, message(7)]);
        // The servers have dropped all messages, and say so with the number of the last one.
        assert!(!inbox.accept(u64::MAX - 1, u64::MAX, None));
        assert_eq!(
            (all(&mut inbox), inbox.taken()),
            (
                vec![Event::Missed {
                    count: u64::MAX - 8
                }],
                u64::MAX - 1
            )
        );
    }

    #[test]
    fn a_sack_names_the_missing_messages() {
        let mut inbox = Inbox::new();
        [1, 4, 6]
            .into_iter()
            .for_each(|number| assert!(accept(&mut inbox, number, 1)));
        [8, 9]
            .into_iter()
            .for_each(|newest| inbox.expect(newest, 1));
        assert_eq!(
            (inbox.sack(9).gaps, inbox.sack(7).gaps),
            (vec![2..4, 5..6, 7..10], vec![2..4, 5..6, 7..8])
        );
        assert_eq!(
            [(4, 4), (4, 5), (3, 4)].map(|(first, last)| inbox.lacks_any(first, last)),
            [false, true, true]
        );
        inbox.expect(u64::MAX, u64::MAX);
        assert!(!accept(&mut inbox, u64::MAX, u64::MAX) && inbox.check().is_ok());
    }

    #[test]
    fn an_application_that_takes_nothing_holds_a_bounded_number_of_bytes() {
        let mut inbox = Inbox::new();
        let count = INBOX_BYTES as u64 / 1024;
        let body = Some(Bytes::from(vec![0; 1024 - MESSAGE_COST]));
        assert!((1..=count).all(|number| inbox.accept(number, 1, body.clone())));
        assert!(!inbox.accept(count + 1, 1, None) && inbox.sack(0).room == 0);
        assert!(inbox.take().is_some() && inbox.accept(count + 1, 1, body));
        let mut inbox = Inbox::new();
        assert!(
            inbox.accept(1, 1, Some(vec![0; INBOX_BYTES + 1].into())),
            "one message always has room"
        );
        assert!(!accept(&mut inbox, 2, 1));
    }

    #[test]
    fn the_first_message_of_a_session_has_room_behind_those_of_an_earlier_one() {
        let mut inbox = Inbox::new();
        assert!(inbox.accept(1, 1, Some(vec![0; INBOX_BYTES].into())));
        inbox.begin(true);
        assert!(accept(&mut inbox, 1, 1) && !accept(&mut inbox, 2, 1));
    }

    #[test]
    fn messages_of_two_sessions_do_not_mix() {
        let mut inbox = Inbox::new();
        accept(&mut inbox, 1, 1);
        accept(&mut inbox, 3, 1);
        inbox.begin(true);
        inbox.begin(true);
        accept(&mut inbox, 1, 1);
        assert_eq!(inbox.take(), Some(message(1)));
        assert_eq!(
            (inbox.take(), inbox.taken()),
            (Some(Event::SessionEnded), 0)
        );
        assert_eq!((all(&mut inbox), inbox.taken()), (vec![message(1)], 1));
    }
}
