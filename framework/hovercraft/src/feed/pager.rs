//! The sans-I/O state machine behind both consumers.

use std::fmt;
use std::time::Duration;

use hovercraft_runtime::client::{CallError, Waited, Waiter};

use super::cursor::Cursor;
use super::page::{Entry, Page};
use crate::pause;

const DEFAULT_POLL_INTERVAL: Duration = Duration::from_millis(100);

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
    /// The read was executed, but the service returned `Err`, for example from an access check.
    #[error(
        "the service returned {error} instead of a page; check the read's arguments, and that \
         this client may read the feed"
    )]
    Service {
        /// The service's error, formatted with `{:?}`.
        error: String,
    },
}

/// A result that a consumer can read: a [`Page<T>`], or a `Result<Page<T>, E>` where `E: Debug`.
#[diagnostic::on_unimplemented(
    message = "a consumer can't read `{Self}`",
    note = "the read must return `Page<T>`, or `Result<Page<T>, E>` where `E` implements `Debug`"
)]
pub trait IntoPage {
    /// The type of the feed's events.
    type Event;

    /// Returns the page.
    ///
    /// # Errors
    /// Returns [`FeedError::Service`] if the service returned an error instead.
    fn into_page(self) -> Result<Page<Self::Event>, FeedError>;
}

impl<T> IntoPage for Page<T> {
    type Event = T;

    fn into_page(self) -> Result<Self, FeedError> {
        Ok(self)
    }
}

impl<T, E: fmt::Debug> IntoPage for Result<Page<T>, E> {
    type Event = T;

    fn into_page(self) -> Result<Page<T>, FeedError> {
        self.map_err(|error| FeedError::Service {
            error: format!("{error:?}"),
        })
    }
}

/// Merges the errors of the call and of the service.
pub(super) fn page_of<P: IntoPage>(
    reply: Result<P, CallError>,
) -> Result<Page<P::Event>, FeedError> {
    reply.map_err(FeedError::Call)?.into_page()
}

#[derive(Debug)]
pub(super) struct Pager {
    start: Start,
    poll_interval: Duration,
    stops_at_head: bool,
    /// Set if reads should wait for events.
    waiter: Option<Waiter>,
    /// The pause at the head, if the last read has waited.
    pause: Option<Duration>,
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
pub(super) enum Action {
    /// Wait for `delay`, read the page after `after`, and pass it to [`Pager::handle_read`].
    Read { delay: Duration, after: Cursor },
    /// Yield `None`.
    End,
}

impl Pager {
    pub(super) fn new(start: Start) -> Self {
        let cursor = match start {
            Start::After(cursor) => cursor,
            // If that position has been trimmed, the first reply tells us the oldest cursor.
            Start::Outbox => Cursor::default(),
        };
        Self {
            start,
            poll_interval: DEFAULT_POLL_INTERVAL,
            stops_at_head: false,
            waiter: None,
            pause: None,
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

    pub(super) fn wait(&mut self) {
        self.waiter = Some(Waiter::series());
    }

    /// Reads must be made in the scope of this.
    pub(super) fn waiter(&self) -> Option<&Waiter> {
        self.waiter.as_ref()
    }

    pub(super) fn cursor(&self) -> Cursor {
        self.cursor
    }

    pub(super) fn seek(&mut self, after: Cursor) {
        self.cursor = after;
        self.state = State::Behind;
    }

    pub(super) fn next_action(&mut self) -> Action {
        let delay = match self.state {
            State::Behind => Duration::ZERO,
            State::AtHead => self.pause.unwrap_or(self.poll_interval),
            State::Failed { backoff } => backoff,
            State::JustReachedHead => {
                self.state = State::AtHead;
                return Action::End;
            }
        };
        Action::Read {
            delay,
            after: self.cursor,
        }
    }

    /// Handles the result of a read, and returns the item to yield, if any. An error doubles the
    /// backoff.
    pub(super) fn handle_read<T>(
        &mut self,
        page: Result<Page<T>, FeedError>,
    ) -> Option<Result<Batch<T>, FeedError>> {
        let item = page.and_then(|page| self.handle_page(page));

        let waited = self.waiter.as_ref().map_or(Waited::No, Waiter::take_waited);
        let has_news = matches!(item, Ok(Some(_)));
        self.pause = (waited != Waited::No).then(|| waited.pause(has_news));
        if item.is_err() {
            let backoff = pause::backoff(match self.state {
                State::Failed { backoff } => Some(backoff),
                _ => None,
            });
            self.state = State::Failed { backoff };
        } else if waited == Waited::InVain && !has_news && self.state == State::AtHead {
            self.state = State::JustReachedHead;
        }
        item.transpose()
    }

    fn handle_page<T>(&mut self, page: Page<T>) -> Result<Option<Batch<T>>, FeedError> {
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

    fn handle_events<T>(&mut self, entries: Vec<Entry<T>>, head: Cursor) -> Option<Batch<T>> {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::{CallErrorKind, Executed};
    use crate::{Feed, QueryContext};

    fn feed_of(events: impl IntoIterator<Item = u32>) -> Feed<u32> {
        let mut feed = Feed::new();
        for event in events {
            feed.push(event, &QueryContext::at(1)).unwrap();
        }
        feed
    }

    /// Performs the next read, asserting that it's delayed by `millis`.
    #[track_caller]
    fn read(
        pager: &mut Pager,
        millis: u64,
        feed: &Feed<u32>,
    ) -> Option<Result<Batch<u32>, FeedError>> {
        let Action::Read { delay, after } = pager.next_action() else {
            panic!("the consumer has ended")
        };
        assert_eq!(delay, Duration::from_millis(millis));
        pager.handle_read(Ok(feed.read(after)))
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
        let mut feed = feed_of(0..300);
        let mut pager = Pager::new(Start::After(Cursor::default()));
        pager.set_poll_interval(Duration::from_millis(7));

        assert_eq!(read(&mut pager, 0, &feed).unwrap().unwrap().backlog(), 44);
        assert_eq!(events(read(&mut pager, 0, &feed)), Vec::from_iter(256..300));
        assert_eq!(read(&mut pager, 7, &feed), None);

        feed.push(300, &QueryContext::at(1)).unwrap();
        assert_eq!(events(read(&mut pager, 7, &feed)), [300]);
        assert_eq!(pager.cursor(), feed.head());
    }

    #[test]
    fn a_consumer_that_stops_at_the_head_can_continue() {
        let mut feed = feed_of([]);
        let mut pager = Pager::new(Start::Outbox);
        pager.stop_at_head();
        assert_eq!(read(&mut pager, 0, &feed), None);
        assert_eq!(pager.next_action(), Action::End);

        feed.push(1, &QueryContext::at(1)).unwrap();
        assert_eq!(events(read(&mut pager, 100, &feed)), [1]);
        assert_eq!(pager.next_action(), Action::End);
    }

    #[test]
    fn failures_back_off_and_lose_no_event() {
        let feed = feed_of([1]);
        let mut pager = Pager::new(Start::Outbox);
        pager.set_poll_interval(Duration::ZERO);
        let timeout = CallError::new(CallErrorKind::Timeout, Executed::Maybe, "no reply");

        for millis in [100, 200, 400, 800, 1600, 3200, 5000, 5000] {
            assert_eq!(
                pager.handle_read(page_of::<Page<u32>>(Err(timeout.clone()))),
                Some(Err(FeedError::Call(timeout.clone())))
            );
            let delay = Duration::from_millis(millis);
            assert_eq!(
                pager.next_action(),
                Action::Read {
                    delay,
                    after: Cursor::default()
                }
            );
        }
        assert_eq!(events(read(&mut pager, 5000, &feed)), [1]);

        let forbidden: Result<Page<u32>, u16> = Err(403);
        let error = "403".to_owned();
        assert_eq!(
            pager.handle_read(page_of(Ok(forbidden))),
            Some(Err(FeedError::Service { error }))
        );
        assert_eq!(read(&mut pager, 100, &feed), None);
    }

    #[test]
    fn a_gap_is_reported_until_the_consumer_seeks() {
        let mut feed = feed_of([1, 2]);
        let oldest = feed.trim(feed_of([1]).head());
        let lost = feed_of([1, 7]).head();

        for (cursor, error) in [
            (Cursor::default(), FeedError::Trimmed { oldest }),
            (lost, FeedError::Diverged { oldest }),
        ] {
            let mut pager = Pager::new(Start::After(cursor));
            assert_eq!(read(&mut pager, 0, &feed), Some(Err(error.clone())));
            assert_eq!(read(&mut pager, 100, &feed), Some(Err(error)));

            pager.seek(oldest);
            assert_eq!(events(read(&mut pager, 0, &feed)), [2]);
        }
    }

    #[test]
    fn an_outbox_worker_continues_after_a_trim_by_another_and_after_a_restore() {
        let mut pager = Pager::new(Start::Outbox);
        assert_eq!(events(read(&mut pager, 0, &feed_of([1]))), [1]);

        let mut feed = feed_of([1, 2, 3]);
        feed.trim(feed_of([1, 2]).head());
        assert_eq!(read(&mut pager, 100, &feed), None);
        assert_eq!(events(read(&mut pager, 0, &feed)), [3]);

        let restored = feed_of([1, 7]);
        assert_eq!(read(&mut pager, 100, &restored), None);
        assert_eq!(events(read(&mut pager, 0, &restored)), [1, 7]);
    }

    #[test]
    fn an_outbox_worker_does_not_spin_on_a_service_that_ignores_its_cursor() {
        let mut pager = Pager::new(Start::Outbox);
        let oldest = feed_of([1]).head();
        let reply = Ok(Page::<u32>::Trimmed { oldest });
        assert_eq!(pager.handle_read(reply.clone()), None);
        assert_eq!(
            pager.handle_read(reply),
            Some(Err(FeedError::Trimmed { oldest }))
        );
    }
}
