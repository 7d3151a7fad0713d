use std::time::Duration;
use std::{fmt, thread};

use hovercraft_core::service::Interface;
use hovercraft_runtime::client::Client;

use super::cursor::Cursor;
use super::page::Page;
use super::pager::{Action, Batch, FeedError, Pager, Start};

/// A blocking iterator over the events in a feed of the service `S`.
///
/// Each item is a [`Batch`], so that one transaction or acknowledgement can cover many events.
/// `next` blocks until there are events or a read fails. The iterator never ends, even after [an
/// error](FeedError), unless you ask it to [stop at the head](Self::stop_at_head).
#[must_use = "a consumer reads nothing unless it is iterated"]
pub struct Consumer<S: Interface<Request: Sized>, T> {
    client: Client<S>,
    pager: Pager<S, T>,
}

impl<S: Interface<Request: Sized>, T> Consumer<S, T> {
    /// Creates a consumer. Nothing is sent until it's iterated.
    ///
    /// `request` builds the service request that [reads](super::Feed::read) the feed after a
    /// cursor. `page` extracts the page from the reply, or returns `None` if the reply is something
    /// else.
    pub fn new(
        client: Client<S>,
        start: Start,
        request: impl Fn(Cursor) -> S::Request + Send + Sync + 'static,
        page: impl Fn(S::Reply) -> Option<Page<T>> + Send + Sync + 'static,
    ) -> Self {
        Self {
            client,
            pager: Pager::new(start, request, page),
        }
    }

    /// Sets the delay between reads once the consumer has caught up. Defaults to 100 ms.
    pub fn poll_interval(mut self, interval: Duration) -> Self {
        self.pager.set_poll_interval(interval);
        self
    }

    /// Makes `next` return `None` whenever the consumer has caught up, instead of waiting for
    /// events.
    ///
    /// Calling `next` again resumes after the [poll interval](Self::poll_interval).
    pub fn stop_at_head(mut self) -> Self {
        self.pager.stop_at_head();
        self
    }

    /// Returns the cursor that the next read starts after.
    pub fn cursor(&self) -> Cursor {
        self.pager.cursor()
    }

    /// Resumes immediately after the given cursor.
    ///
    /// Use this to recover from [`FeedError::Trimmed`] or [`FeedError::Diverged`], or to read a
    /// batch again.
    pub fn seek(&mut self, after: Cursor) {
        self.pager.seek(after);
    }

    /// Returns the client, for acknowledgements and other calls between batches.
    pub fn client_mut(&mut self) -> &mut Client<S> {
        &mut self.client
    }

    /// Unwraps the underlying client.
    pub fn into_client(self) -> Client<S> {
        self.client
    }
}

impl<S: Interface<Request: Sized>, T> Iterator for Consumer<S, T> {
    type Item = Result<Batch<T>, FeedError>;

    #[expect(
        clippy::disallowed_methods,
        reason = "a feed is polled, so there is no event to wait for"
    )]
    fn next(&mut self) -> Option<Self::Item> {
        while let Action::Read { delay, request } = self.pager.next_action() {
            thread::sleep(delay);
            let reply = self.client.call(&request);
            if let Some(item) = self.pager.handle_reply(reply) {
                return Some(item);
            }
        }
        None
    }
}

impl<S: Interface<Request: Sized>, T> fmt::Debug for Consumer<S, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consumer")
            .field("pager", &self.pager)
            .finish_non_exhaustive()
    }
}
