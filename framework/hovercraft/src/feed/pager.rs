//! The sans-I/O state machine behind both consumers.

use std::fmt;
use std::time::Duration;

use hovercraft_core::service::Interface;
use hovercraft_runtime::client::CallError;

use super::cursor::Cursor;
use super::page::{Entry, Page};

const DEFAULT_POLL_INTERVAL: Duration = Duration::from_millis(100);
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// Where a consumer starts, and what it does if its cursor is no longer valid.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Start {
    /// Starts after a stored cursor, or at the first event for the default cursor.
    ///
    /// Events are never skipped silently. The consumer reports [`FeedError::Trimmed`] or
    /// [`FeedError::Diverged`] instead.
    After(Cursor),
    /// Starts at the oldest event. Use this for a consumer that acknowledges events by trimming
    /// them, instead of storing a cursor.
    ///
    /// If another worker has trimmed the next events, or a restore has rewound the feed, the
    /// consumer silently resumes at the oldest event. Don't call [`keep`](super::Feed::keep) on an
    /// outbox, because the lost events would go unnoticed.
    Outbox,
}

/// One page of events, as yielded by a consumer.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Batch<T> {
    /// The events, in order. Never empty.
    pub entries: Vec<Entry<T>>,
    /// The cursor of the last entry. Store or acknowledge it once you have handled them all.
    pub cursor: Cursor,
    /// The cursor of the feed's newest event at the time of the read.
    pub head: Cursor,
}

impl<T> Batch<T> {
    /// Returns how many events followed this batch at the time of the read, or 0 if the consumer
    /// has caught up.
    pub fn backlog(&self) -> u64 {
        self.head.number().saturating_sub(self.cursor.number())
    }
}

/// The error yielded when a consumer can't read the next events.
///
/// Errors neither end the consumer nor move its cursor. Asking for the next item retries the read,
/// with exponential backoff from 100 ms to 5 s. `Trimmed` and `Diverged` recur until you call
/// [`seek`](super::Consumer::seek).
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FeedError {
    /// Events were trimmed before the consumer read them.
    #[error(
        "unread events were trimmed; rebuild from the service's state, or skip them by seeking to \
         {oldest}"
    )]
    Trimmed {
        /// The cursor from which the remaining events can be read.
        oldest: Cursor,
    },
    /// The consumer has seen events that the feed no longer contains, as happens after a restore.
    #[error(
        "the cursor is not from this feed's history; rebuild from the service's state, or read \
         the remaining events by seeking to {oldest}"
    )]
    Diverged {
        /// The cursor from which the remaining events can be read.
        oldest: Cursor,
    },
    /// The read failed, for example because the cluster was unreachable until the client timed out.
    #[error(transparent)]
    Call(CallError),
    /// The consumer's `page` function found no page in the service's reply.
    #[error(
        "the service's reply contains no page; check the request, and that this client may read \
         the feed"
    )]
    UnexpectedReply,
}

pub(super) struct Pager<S: Interface<Request: Sized>, T> {
    build_request: Box<dyn Fn(Cursor) -> S::Request + Send + Sync>,
    extract_page: Box<dyn Fn(S::Reply) -> Option<Page<T>> + Send + Sync>,
    start: Start,
    poll_interval: Duration,
    stops_at_head: bool,
    cursor: Cursor,
    state: State,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    Behind,
    /// At the head, but `None` hasn't been yielded yet.
    JustReachedHead,
    AtHead,
    Failed {
        backoff: Duration,
    },
}

#[derive(PartialEq, Eq, Debug)]
pub(super) enum Action<R> {
    /// Wait for `delay`, send `request`, and pass the result to [`Pager::handle_reply`].
    Read { delay: Duration, request: R },
    /// Yield `None`.
    End,
}

impl<S: Interface<Request: Sized>, T> Pager<S, T> {
    pub(super) fn new(
        start: Start,
        request: impl Fn(Cursor) -> S::Request + Send + Sync + 'static,
        page: impl Fn(S::Reply) -> Option<Page<T>> + Send + Sync + 'static,
    ) -> Self {
        let cursor = match start {
            Start::After(cursor) => cursor,
            // If that position has been trimmed, the first reply tells us the oldest cursor.
            Start::Outbox => Cursor::default(),
        };
        Self {
            build_request: Box::new(request),
            extract_page: Box::new(page),
            start,
            poll_interval: DEFAULT_POLL_INTERVAL,
            stops_at_head: false,
            cursor,
            state: State::Behind,
        }
    }

    pub(super) fn set_poll_interval(&mut self, interval: Duration) {
        self.poll_interval = interval;
    }

    pub(super) fn stop_at_head(&mut self) {
        self.stops_at_head = true;
    }

    pub(super) fn cursor(&self) -> Cursor {
        self.cursor
    }

    pub(super) fn seek(&mut self, after: Cursor) {
        self.cursor = after;
        self.state = State::Behind;
    }

    pub(super) fn next_action(&mut self) -> Action<S::Request> {
        let delay = match self.state {
            State::Behind => Duration::ZERO,
            State::AtHead => self.poll_interval,
            State::Failed { backoff } => backoff,
            State::JustReachedHead => {
                self.state = State::AtHead;
                return Action::End;
            }
        };
        Action::Read {
            delay,
            request: (self.build_request)(self.cursor),
        }
    }

    /// Handles the result of a read, and returns the item to yield, if any. An error doubles the
    /// backoff.
    pub(super) fn handle_reply(
        &mut self,
        reply: Result<S::Reply, CallError>,
    ) -> Option<Result<Batch<T>, FeedError>> {
        let page = reply
            .map_err(FeedError::Call)
            .and_then(|reply| (self.extract_page)(reply).ok_or(FeedError::UnexpectedReply));
        let item = page.and_then(|page| self.handle_page(page));

        if item.is_err() {
            let backoff = match self.state {
                State::Failed { backoff } => BACKOFF_MAX.min(2 * backoff),
                _ => BACKOFF_MIN,
            };
            self.state = State::Failed { backoff };
        }
        item.transpose()
    }

    fn handle_page(&mut self, page: Page<T>) -> Result<Option<Batch<T>>, FeedError> {
        match page {
            Page::Events { entries, head } => Ok(self.handle_events(entries, head)),
            // An outbox resumes at the oldest event, unless that cursor was just rejected, which
            // would loop.
            Page::Trimmed { oldest } | Page::Diverged { oldest }
                if self.start == Start::Outbox && oldest != self.cursor =>
            {
                self.seek(oldest);
                Ok(None)
            }
            Page::Trimmed { oldest } => Err(FeedError::Trimmed { oldest }),
            Page::Diverged { oldest } => Err(FeedError::Diverged { oldest }),
        }
    }

    fn handle_events(&mut self, entries: Vec<Entry<T>>, head: Cursor) -> Option<Batch<T>> {
        let last_cursor = entries.last().map(|entry| entry.cursor);
        let is_at_head = last_cursor.is_none_or(|cursor| cursor == head);
        self.state = if !is_at_head {
            State::Behind
        } else if self.stops_at_head {
            State::JustReachedHead
        } else {
            State::AtHead
        };

        self.cursor = last_cursor?;

        Some(Batch {
            entries,
            cursor: self.cursor,
            head,
        })
    }
}

impl<S: Interface<Request: Sized>, T> fmt::Debug for Pager<S, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pager")
            .field("cursor", &self.cursor)
            .field("state", &self.state)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};

    use super::*;
    use crate::client::{CallErrorKind, Executed};
    use crate::{Class, Context, Feed, QueryContext, Service};

    #[derive(Default, Serialize, Deserialize)]
    struct Numbers(Feed<u32>);

    impl Service for Numbers {
        type Request = Cursor;
        type Reply = Option<Page<u32>>;
        type Event = ();

        fn classify(_: &Cursor) -> Class {
            Class::Read
        }

        fn apply(&mut self, after: Cursor, context: &mut Context<'_>) -> Self::Reply {
            self.query(after, context)
        }

        fn query(&self, after: Cursor, _: &QueryContext) -> Self::Reply {
            Some(self.0.read(after))
        }
    }

    impl Numbers {
        fn of(events: impl IntoIterator<Item = u32>) -> Self {
            let mut numbers = Self::default();
            for event in events {
                numbers.0.push(event, &QueryContext::at(1)).unwrap();
            }
            numbers
        }
    }

    fn pager(start: Start) -> Pager<Numbers, u32> {
        Pager::new(start, |cursor| cursor, |reply| reply)
    }

    /// Performs the next read, asserting that it's delayed by `millis`.
    #[track_caller]
    fn read(
        pager: &mut Pager<Numbers, u32>,
        millis: u64,
        service: &Numbers,
    ) -> Option<Result<Batch<u32>, FeedError>> {
        let Action::Read { delay, request } = pager.next_action() else {
            panic!("the consumer has ended")
        };
        assert_eq!(delay, Duration::from_millis(millis));
        pager.handle_reply(Ok(service.query(request, &QueryContext::at(1))))
    }

    #[track_caller]
    fn events(item: Option<Result<Batch<u32>, FeedError>>) -> Vec<u32> {
        item.unwrap()
            .unwrap()
            .entries
            .into_iter()
            .map(|entry| entry.event)
            .collect()
    }

    #[test]
    fn a_consumer_waits_only_at_the_head() {
        let mut service = Numbers::of(0..300);
        let mut pager = pager(Start::After(Cursor::default()));
        pager.set_poll_interval(Duration::from_millis(7));

        assert_eq!(
            read(&mut pager, 0, &service).unwrap().unwrap().backlog(),
            44
        );
        assert_eq!(
            events(read(&mut pager, 0, &service)),
            Vec::from_iter(256..300)
        );
        assert_eq!(read(&mut pager, 7, &service), None);

        service.0.push(300, &QueryContext::at(1)).unwrap();
        assert_eq!(events(read(&mut pager, 7, &service)), [300]);
        assert_eq!(pager.cursor(), service.0.head());
    }

    #[test]
    fn a_consumer_that_stops_at_the_head_can_continue() {
        let mut service = Numbers::default();
        let mut pager = pager(Start::Outbox);
        pager.stop_at_head();
        assert_eq!(read(&mut pager, 0, &service), None);
        assert_eq!(pager.next_action(), Action::End);

        service.0.push(1, &QueryContext::at(1)).unwrap();
        assert_eq!(events(read(&mut pager, 100, &service)), [1]);
        assert_eq!(pager.next_action(), Action::End);
    }

    #[test]
    fn failures_back_off_and_lose_no_event() {
        let service = Numbers::of([1]);
        let mut pager = pager(Start::Outbox);
        pager.set_poll_interval(Duration::ZERO);
        let timeout = CallError::new(CallErrorKind::Timeout, Executed::Maybe, "no reply");

        for millis in [100, 200, 400, 800, 1600, 3200, 5000, 5000] {
            assert_eq!(
                pager.handle_reply(Err(timeout.clone())),
                Some(Err(FeedError::Call(timeout.clone())))
            );
            let delay = Duration::from_millis(millis);
            assert_eq!(
                pager.next_action(),
                Action::Read {
                    delay,
                    request: Cursor::default()
                }
            );
        }
        assert_eq!(events(read(&mut pager, 5000, &service)), [1]);

        assert_eq!(
            pager.handle_reply(Ok(None)),
            Some(Err(FeedError::UnexpectedReply))
        );
        assert_eq!(read(&mut pager, 100, &service), None);
    }

    #[test]
    fn a_gap_is_reported_until_the_consumer_seeks() {
        let mut service = Numbers::of([1, 2]);
        let oldest = service.0.trim(Numbers::of([1]).0.head());
        let lost = Numbers::of([1, 7]).0.head();

        for (cursor, error) in [
            (Cursor::default(), FeedError::Trimmed { oldest }),
            (lost, FeedError::Diverged { oldest }),
        ] {
            let mut pager = pager(Start::After(cursor));
            assert_eq!(read(&mut pager, 0, &service), Some(Err(error.clone())));
            assert_eq!(read(&mut pager, 100, &service), Some(Err(error)));

            pager.seek(oldest);
            assert_eq!(events(read(&mut pager, 0, &service)), [2]);
        }
    }

    #[test]
    fn an_outbox_worker_continues_after_a_trim_by_another_and_after_a_restore() {
        let mut pager = pager(Start::Outbox);
        assert_eq!(events(read(&mut pager, 0, &Numbers::of([1]))), [1]);

        let mut service = Numbers::of([1, 2, 3]);
        service.0.trim(Numbers::of([1, 2]).0.head());
        assert_eq!(read(&mut pager, 100, &service), None);
        assert_eq!(events(read(&mut pager, 0, &service)), [3]);

        let restored = Numbers::of([1, 7]);
        assert_eq!(read(&mut pager, 100, &restored), None);
        assert_eq!(events(read(&mut pager, 0, &restored)), [1, 7]);
    }

    #[test]
    fn an_outbox_worker_does_not_spin_on_a_service_that_ignores_its_cursor() {
        let mut pager = pager(Start::Outbox);
        let oldest = Numbers::of([1]).0.head();
        let reply = Ok(Some(Page::Trimmed { oldest }));
        assert_eq!(pager.handle_reply(reply.clone()), None);
        assert_eq!(
            pager.handle_reply(reply),
            Some(Err(FeedError::Trimmed { oldest }))
        );
    }
}
