//! Delivers events exactly once, in order, and without silent gaps.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use crate::wire::{INBOX_BYTES, MESSAGE_COST, Sack};

/// An event from the service, or news about missing events or the session.
///
/// `M` is the event type. This client returns bytes, which higher layers may decode.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Notification<M = Bytes> {
    /// An event that the service has sent.
    Event {
        /// Position in the session, starting at 1.
        number: u64,
        /// The payload.
        body: M,
    },
    /// The servers dropped events before delivering them.
    ///
    /// When the unacknowledged events of all clients exceed a size limit, the client with the
    /// largest backlog loses its oldest. The servers also drop events that are too large, or that
    /// this client would misread because the service's types have changed. The notification doesn't
    /// say which happened.
    Missed {
        /// Number of missed events.
        count: u64,
    },
    /// An event couldn't be decoded, probably because the service is newer than the client. Never
    /// occurs when receiving raw bytes.
    Unreadable {
        /// Position in the session, starting at 1.
        number: u64,
        /// Why decoding failed.
        reason: String,
    },
    /// The session expired or was closed, or its cluster was replaced. The service knows this too,
    /// and later notifications are for a new session. A forked child also gets this for its
    /// parent's session, which continues in the parent.
    SessionEnded,
    /// No server has confirmed the session for its whole expiry time, so events may be missing.
    ///
    /// The client keeps trying, and repeats this every expiry period. Once it reconnects, either
    /// the events resume without a gap or another notification reports the loss. Only clients that
    /// set an expiry get this notification.
    ContactLost {
        /// Time since the servers last confirmed the session.
        silence: Duration,
    },
}

impl<M> Notification<M> {
    /// Converts the body of an event. If `decode` fails, returns [`Notification::Unreadable`].
    #[doc(hidden)]
    pub fn decoded<T>(self, decode: impl FnOnce(M) -> Result<T, String>) -> Notification<T> {
        match self {
            Self::Event { number, body } => match decode(body) {
                Ok(body) => Notification::Event { number, body },
                Err(reason) => Notification::Unreadable { number, reason },
            },
            Self::Missed { count } => Notification::Missed { count },
            Self::Unreadable { number, reason } => Notification::Unreadable { number, reason },
            Self::SessionEnded => Notification::SessionEnded,
            Self::ContactLost { silence } => Notification::ContactLost { silence },
        }
    }
}

#[derive(Debug)]
struct Ready {
    /// Last message that the event delivers or reports missed, or 0 if it is from an earlier
    /// session.
    last: u64,
    event: Notification,
}

/// Reorders messages and buffers them until the application polls them.
///
/// It holds at most [`INBOX_BYTES`], except that the next message is always accepted once all
/// earlier ones in the session have been polled.
#[derive(Debug)]
pub(super) struct Inbox {
    next_expected: u64,
    /// Out-of-order messages. `None` if the servers discarded the body.
    out_of_order: BTreeMap<u64, Option<Bytes>>,
    newest: u64,
    /// Missing ranges up to `newest`, as start and exclusive end.
    gaps: BTreeMap<u64, u64>,
    ready: VecDeque<Ready>,
    /// Last message that the application has polled or missed.
    last_polled: u64,
    /// Total [`cost`] of `out_of_order` and `ready`.
    bytes: usize,
}

fn cost(body: Option<&Bytes>) -> usize {
    body.map_or(0, Bytes::len) + MESSAGE_COST
}

impl Inbox {
    pub(super) const fn new() -> Self {
        Self {
            next_expected: 1,
            out_of_order: BTreeMap::new(),
            newest: 0,
            gaps: BTreeMap::new(),
            ready: VecDeque::new(),
            last_polled: 0,
            bytes: 0,
        }
    }

    /// Stores a message, and returns `false` if it is a duplicate or doesn't fit. The servers have
    /// discarded all messages before `oldest_retained`.
    pub(super) fn accept(
        &mut self,
        number: u64,
        oldest_retained: u64,
        body: Option<Bytes>,
    ) -> bool {
        self.update_bounds(number, oldest_retained);

        // Always accept the message that the application is waiting for, because events from
        // earlier sessions may be using up the space.
        let cost = cost(body.as_ref());
        let is_awaited = number == self.next_expected && number == self.last_polled + 1;
        if self.bytes + cost > INBOX_BYTES && !is_awaited {
            return false;
        }
        // `update_bounds` has put every new number into a gap, so one that is in none is a
        // duplicate.
        let gap = self.gaps.range(..=number).next_back();
        let Some((&start, &end)) = gap.filter(|(_, end)| number < **end) else {
            return false;
        };

        self.gaps.remove(&start);
        if start < number {
            self.gaps.insert(start, number);
        }
        if number + 1 < end {
            self.gaps.insert(number + 1, end);
        }
        self.bytes += cost;
        self.out_of_order.insert(number, body);
        self.promote_in_order();
        true
    }

    /// Records that messages exist up to `newest`, and that those before `oldest_retained` are
    /// gone.
    pub(super) fn update_bounds(&mut self, newest: u64, oldest_retained: u64) {
        // Keep `newest + 1` from overflowing. No real session gets this far.
        let newest = newest
            .max(oldest_retained.saturating_sub(1))
            .min(u64::MAX - 1);
        if newest > self.newest {
            let start = match self.gaps.last_key_value() {
                Some((&start, &end)) if end > self.newest => start,
                _ => self.newest + 1,
            };
            self.gaps.insert(start, newest + 1);
            self.newest = newest;
        }
        self.skip_to(oldest_retained);
    }

    pub(super) const fn newest(&self) -> u64 {
        self.newest
    }

    pub(super) fn is_missing_any(&self, first: u64, last: u64) -> bool {
        first <= last
            && self
                .gaps
                .range(..=last)
                .next_back()
                .is_some_and(|(_, end)| *end > first)
    }

    /// Builds an unlabeled SACK for the gaps up to `newest`.
    pub(super) fn sack(&self, newest: u64) -> Sack {
        let gaps = self
            .gaps
            .range(..=newest)
            .take(Sack::GAPS_MAX)
            .map(|(start, end)| *start..(newest + 1).min(*end));
        let room = INBOX_BYTES.saturating_sub(self.bytes) as u64;
        Sack {
            taken: self.last_polled,
            newest,
            room,
            label: 0,
            gaps: gaps.collect(),
        }
    }

    pub(super) fn pop_event(&mut self) -> Option<Notification> {
        let Ready { last, event } = self.ready.pop_front()?;
        if let Notification::Event { body, .. } = &event {
            self.bytes -= cost(Some(body));
        }
        self.last_polled = self.last_polled.max(last);
        Some(event)
    }

    pub(super) fn is_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    pub(super) const fn last_polled(&self) -> u64 {
        self.last_polled
    }

    /// Whether any message of this session was delivered or reported missed.
    pub(super) const fn is_used(&self) -> bool {
        self.next_expected > 1
    }

    /// Prepares for a new session, keeping the events that are ready.
    pub(super) fn reset(&mut self) {
        for (_, body) in std::mem::take(&mut self.out_of_order) {
            self.bytes -= cost(body.as_ref());
        }
        for ready in &mut self.ready {
            // Every session numbers its events from 1. Polling event 7 of the old one must not
            // acknowledge the first seven of the new one.
            ready.last = 0;
        }

        self.gaps.clear();
        self.next_expected = 1;
        self.newest = 0;
        self.last_polled = 0;
    }

    pub(super) fn end_session(&mut self) {
        self.reset();

        let event = Notification::SessionEnded;
        if self.ready.back().is_none_or(|ready| ready.event != event) {
            self.ready.push_back(Ready { last: 0, event });
        }
    }

    /// Reports the end of a session that had no events, ahead of those of later sessions.
    pub(super) fn report_earlier_end(&mut self) {
        let event = Notification::SessionEnded;
        // An unread end stands for the later ones too, and its session's events must precede it.
        if self.ready.iter().all(|ready| ready.event != event) {
            self.ready.push_front(Ready { last: 0, event });
        }
    }

    pub(super) fn check(&self) -> Result<(), String> {
        invariant!(
            self.last_polled < self.next_expected,
            "message {} was taken before it arrived",
            self.last_polled
        );
        let is_from_this_session = |ready: &Ready| ready.last < self.next_expected;
        invariant!(
            self.ready.iter().all(is_from_this_session),
            "a message of an earlier session has a number in this one"
        );

        let is_sorted = self
            .out_of_order
            .first_key_value()
            .is_none_or(|(number, _)| *number > self.next_expected);
        invariant!(
            is_sorted,
            "an early message is not after message {}",
            self.next_expected
        );

        let missing: u64 = self.gaps.iter().map(|(start, end)| end - start).sum();
        let is_covered =
            missing + self.out_of_order.len() as u64 == self.newest + 1 - self.next_expected;
        invariant!(
            is_covered,
            "{missing} messages from {} to {} are in gaps",
            self.next_expected,
            self.newest
        );

        let ready = self.ready.iter().filter_map(|ready| match &ready.event {
            Notification::Event { body, .. } => Some(body),
            _ => None,
        });
        let bytes: usize = ready
            .map(Some)
            .chain(self.out_of_order.values().map(Option::as_ref))
            .map(cost)
            .sum();
        invariant!(
            bytes == self.bytes,
            "the inbox counts {} of {bytes} bytes",
            self.bytes
        );
        Ok(())
    }

    fn promote_in_order(&mut self) {
        while let Some(body) = self.out_of_order.remove(&self.next_expected) {
            match body {
                Some(body) => {
                    let number = self.next_expected;
                    let event = Notification::Event { number, body };
                    self.ready.push_back(Ready {
                        last: number,
                        event,
                    });
                }
                None => {
                    self.bytes -= cost(None);
                    self.report_missed(self.next_expected, 1);
                }
            }
            self.next_expected += 1;
        }
    }

    /// Reports all missing messages before `first` as missed.
    fn skip_to(&mut self, first: u64) {
        while let Some(gap) = self.gaps.first_entry().filter(|gap| *gap.key() < first) {
            let (start, end) = gap.remove_entry();
            if first < end {
                self.gaps.insert(first, end);
            }
            self.next_expected = first.min(end);
            self.report_missed(self.next_expected - 1, self.next_expected - start);
            self.promote_in_order();
        }
    }

    fn report_missed(&mut self, last: u64, count: u64) {
        if let Some(previous) = self.ready.back_mut()
            && let Notification::Missed { count: total } = &mut previous.event
        {
            previous.last = last;
            *total += count;
        } else {
            let event = Notification::Missed { count };
            self.ready.push_back(Ready { last, event });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(number: u64) -> Notification {
        Notification::Event {
            number,
            body: Bytes::from(number.to_string()),
        }
    }

    fn accept(inbox: &mut Inbox, number: u64, first: u64) -> bool {
        inbox.accept(number, first, Some(number.to_string().into()))
    }

    fn all(inbox: &mut Inbox) -> Vec<Notification> {
        assert_eq!(inbox.check(), Ok(()));
        std::iter::from_fn(|| inbox.pop_event()).collect()
    }

    #[test]
    fn events_are_taken_once_and_in_order() {
        let mut inbox = Inbox::new();
        assert!(accept(&mut inbox, 2, 1) && !accept(&mut inbox, 2, 1) && accept(&mut inbox, 4, 1));
        assert_eq!((inbox.pop_event(), inbox.last_polled()), (None, 0));
        assert!(accept(&mut inbox, 1, 1) && !accept(&mut inbox, 1, 1));
        assert_eq!(
            (all(&mut inbox), inbox.last_polled()),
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
                Notification::Missed { count: 2 },
                message(3),
                Notification::Missed { count: 2 }
            ]
        );
        assert_eq!(inbox.last_polled(), 5);

        assert!(inbox.accept(6, 6, None));
        assert_eq!(
            all(&mut inbox),
            [Notification::Missed { count: 1 }, message(7)]
        );

        // The servers have dropped all messages, and say so with the number of the last one.
        assert!(!inbox.accept(u64::MAX - 1, u64::MAX, None));
        assert_eq!(
            (all(&mut inbox), inbox.last_polled()),
            (
                vec![Notification::Missed {
                    count: u64::MAX - 8
                }],
                u64::MAX - 1
            )
        );
    }

    #[test]
    fn a_sack_names_the_missing_events() {
        let mut inbox = Inbox::new();
        for number in [1, 4, 6] {
            assert!(accept(&mut inbox, number, 1));
        }
        inbox.update_bounds(8, 1);
        inbox.update_bounds(9, 1);
        assert_eq!(
            (inbox.sack(9).gaps, inbox.sack(7).gaps),
            (vec![2..4, 5..6, 7..10], vec![2..4, 5..6, 7..8])
        );
        assert_eq!(
            [(4, 4), (4, 5), (3, 4)].map(|(first, last)| inbox.is_missing_any(first, last)),
            [false, true, true]
        );

        inbox.update_bounds(u64::MAX, u64::MAX);
        assert!(!accept(&mut inbox, u64::MAX, u64::MAX) && inbox.check().is_ok());
    }

    #[test]
    fn an_application_that_takes_nothing_holds_a_bounded_number_of_bytes() {
        let mut inbox = Inbox::new();
        let count = INBOX_BYTES as u64 / 1024;
        let body = Some(Bytes::from(vec![0; 1024 - MESSAGE_COST]));
        assert!((1..=count).all(|number| inbox.accept(number, 1, body.clone())));
        assert!(!inbox.accept(count + 1, 1, None) && inbox.sack(0).room == 0);
        assert!(inbox.pop_event().is_some() && inbox.accept(count + 1, 1, body));

        let mut inbox = Inbox::new();
        assert!(
            inbox.accept(1, 1, Some(vec![0; INBOX_BYTES + 1].into())),
            "one message always has room"
        );
        assert!(!accept(&mut inbox, 2, 1));
    }

    #[test]
    fn the_first_event_of_a_session_is_accepted_after_those_of_an_earlier_one() {
        let mut inbox = Inbox::new();
        assert!(inbox.accept(1, 1, Some(vec![0; INBOX_BYTES].into())));
        inbox.end_session();
        assert!(accept(&mut inbox, 1, 1) && !accept(&mut inbox, 2, 1));
    }

    #[test]
    fn events_of_two_sessions_do_not_mix() {
        let mut inbox = Inbox::new();
        accept(&mut inbox, 1, 1);
        accept(&mut inbox, 3, 1);
        inbox.end_session();
        inbox.end_session();
        accept(&mut inbox, 1, 1);
        assert_eq!(inbox.pop_event(), Some(message(1)));
        assert_eq!(
            (inbox.pop_event(), inbox.last_polled()),
            (Some(Notification::SessionEnded), 0)
        );
        assert_eq!(
            (all(&mut inbox), inbox.last_polled()),
            (vec![message(1)], 1)
        );
    }
}
