//! Messages that a service has sent to this client: once, in order, and without silent gaps.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;

/// Maximum number of messages that wait for the application or for an earlier message.
const MESSAGES_MAX: usize = 1024;

/// Maximum size of all waiting messages in bytes. The next message in order is always accepted.
const BYTES_MAX: usize = 8 << 20;

/// A message that the service has sent unasked, or a notice about such messages or the session.
///
/// `M` is the type of the message. This client returns bytes, and layers above it may decode them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event<M = Bytes> {
    /// A message.
    Message {
        /// Number of the message in its session, counted from 1.
        number: u64,
        /// Contents of the message.
        body: M,
    },
    /// The servers no longer had the next messages, because the client has acknowledged none for
    /// too long, or because they were too long. Or the service has changed its types, so that this
    /// client would misread them.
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
        /// Time since the last confirmation of the session.
        silence: Duration,
    },
}

/// Orders the messages of a session, and keeps them until the application takes them.
#[derive(Debug)]
pub(super) struct Inbox {
    /// Number of the next message in order.
    next: u64,
    /// Messages that have overtaken an earlier one. `None` is a message that the servers did not
    /// keep.
    early: BTreeMap<u64, Option<Bytes>>,
    /// Events in order, each with the number of the last message that it covers. That is 0 for
    /// events of earlier sessions.
    ready: VecDeque<(u64, Event)>,
    /// Number of the last message that the application has taken or missed.
    taken: u64,
    bytes: usize,
}

impl Inbox {
    pub(super) const fn new() -> Self {
        Self { next: 1, early: BTreeMap::new(), ready: VecDeque::new(), taken: 0, bytes: 0 }
    }

    /// Adds a message. The servers no longer have the messages before `first`. Returns whether the
    /// message was new and had room.
    pub(super) fn accept(&mut self, number: u64, first: u64, body: Option<Bytes>) -> bool {
        self.skip_to(first);
        let len = body.as_ref().map_or(0, Bytes::len);
        let is_full = self.early.len() + self.ready.len() >= MESSAGES_MAX || self.bytes + len > BYTES_MAX;
        let has_room = !is_full || number == self.next && self.ready.is_empty();
        if number < self.next || !has_room || self.early.contains_key(&number) {
            return false;
        }
        self.bytes += len;
        self.early.insert(number, body);
        self.sort();
        true
    }

    /// Takes the next event for the application.
    pub(super) fn take(&mut self) -> Option<Event> {
        let (last, event) = self.ready.pop_front()?;
        if let Event::Message { body, .. } = &event {
            self.bytes -= body.len();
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

    /// Whether the session has received a message.
    pub(super) const fn is_used(&self) -> bool {
        self.next > 1
    }

    /// Begins another session. With `tells`, the application learns that the last one has ended.
    pub(super) fn begin(&mut self, tells: bool) {
        for (_, body) in std::mem::take(&mut self.early) {
            self.bytes -= body.map_or(0, |body| body.len());
        }
        self.ready.iter_mut().for_each(|(last, _)| *last = 0);
        if tells && self.ready.back().is_none_or(|(_, event)| *event != Event::SessionEnded) {
            self.ready.push_back((0, Event::SessionEnded));
        }
        (self.next, self.taken) = (1, 0);
    }

    /// Checks that no message waits although it is next, and that the size of the messages is known.
    pub(super) fn check(&self) -> Result<(), String> {
        invariant!(self.taken < self.next, "message {} was taken before it arrived", self.taken);
        let is_sorted = self.early.first_key_value().is_none_or(|(number, _)| *number > self.next);
        invariant!(is_sorted, "an early message is not after message {}", self.next);
        let ready = self.ready.iter().filter_map(|(_, event)| match event {
            Event::Message { body, .. } => Some(body),
            _ => None,
        });
        let bytes: usize = ready.chain(self.early.values().flatten()).map(Bytes::len).sum();
        invariant!(bytes == self.bytes, "the inbox counts {} of {bytes} bytes", self.bytes);
        Ok(())
    }

    /// Moves the early messages that no longer follow a gap to the ready ones.
    fn sort(&mut self) {
        while let Some(body) = self.early.remove(&self.next) {
            match body {
                Some(body) => self.ready.push_back((self.next, Event::Message { number: self.next, body })),
                None => self.miss(self.next, 1),
            }
            self.next += 1;
        }
    }

    /// Gives up the messages before `first` that have not arrived.
    fn skip_to(&mut self, first: u64) {
        while self.next < first {
            let next = self.early.first_key_value().map_or(first, |(number, _)| first.min(*number));
            if next > self.next {
                self.miss(next - 1, next - self.next);
                self.next = next;
            }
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
        Event::Message { number, body: Bytes::from(number.to_string()) }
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
        assert_eq!((all(&mut inbox), inbox.taken()), (vec![message(1), message(2)], 2));
        assert!(accept(&mut inbox, 3, 3));
        assert_eq!(all(&mut inbox), [message(3), message(4)]);
        assert_eq!(inbox.bytes, 0);
    }

    #[test]
    fn gaps_are_reported_at_their_place() {
        let mut inbox = Inbox::new();
        accept(&mut inbox, 3, 1);
        accept(&mut inbox, 7, 6);
        assert_eq!(all(&mut inbox), [Event::Missed { count: 2 }, message(3), Event::Missed { count: 2 }]);
        assert_eq!(inbox.taken(), 5);
        assert!(inbox.accept(6, 6, None));
        assert_eq!(all(&mut inbox), [Event::Missed { count: 1 }, message(7)]);
        // The servers have dropped all messages, and say so with the number of the last one.
        assert!(!inbox.accept(u64::MAX - 1, u64::MAX, None));
        assert_eq!((all(&mut inbox), inbox.taken()), (vec![Event::Missed { count: u64::MAX - 8 }], u64::MAX - 1));
    }

    #[test]
    fn an_application_that_takes_nothing_holds_a_bounded_number_of_messages() {
        let mut inbox = Inbox::new();
        for number in 1..=MESSAGES_MAX as u64 {
            assert!(accept(&mut inbox, number, 1));
        }
        assert!(!accept(&mut inbox, MESSAGES_MAX as u64 + 1, 1));
        assert_eq!(inbox.take(), Some(message(1)));
        assert!(accept(&mut inbox, MESSAGES_MAX as u64 + 1, 1));
        let mut inbox = Inbox::new();
        assert!(inbox.accept(1, 1, Some(vec![0; BYTES_MAX + 1].into())), "one message always has room");
        assert!(!accept(&mut inbox, 2, 1));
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
        assert_eq!((inbox.take(), inbox.taken()), (Some(Event::SessionEnded), 0));
        assert_eq!((all(&mut inbox), inbox.taken()), (vec![message(1)], 1));
    }
}
