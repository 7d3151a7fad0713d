use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::Stream;
use hovercraft_runtime::client::CallError;

use super::cursor::Cursor;
use super::page::Page;
use super::pager::{Action, Batch, FeedError, IntoPage, Pager, Start, page_of};
use crate::pause;

type PendingRead<T> = Pin<Box<dyn Future<Output = Result<Page<T>, FeedError>> + Send>>;

/// An async stream of the events in a feed, whose type is `T`.
///
/// It yields the same items as a [`Consumer`](super::Consumer), and can be moved into a task.
///
/// ```no_run
/// # use hovercraft::Feed;
/// # use hovercraft::feed::{Cursor, Page};
/// # #[derive(Default, serde::Serialize, serde::Deserialize)]
/// # struct Shop { outbox: Feed<u32> }
/// # #[hovercraft::service]
/// # impl Shop {
/// #     pub fn outbox(&self, after: Cursor) -> Page<u32> { self.outbox.read(after) }
/// #     pub fn ack(&mut self, cursor: Cursor) { self.outbox.trim(cursor); }
/// # }
/// use hovercraft::feed::{AsyncConsumer, Start};
///
/// async fn print_outbox(shop: AsyncShopClient) -> Result<(), Box<dyn std::error::Error>> {
///     let mut consumer = AsyncConsumer::new(shop.clone(), Start::Outbox, AsyncShopClient::outbox);
///     while let Some(batch) = consumer.next().await {
///         let batch = batch?;
///         println!("{:?}", batch.entries);
///         shop.ack(batch.cursor).await?;
///     }
///     Ok(())
/// }
/// ```
#[must_use = "a consumer reads nothing unless it is polled"]
pub struct AsyncConsumer<T> {
    /// Returns a future that waits for the delay, and then reads the page after the cursor.
    start_read: Box<dyn FnMut(Duration, Cursor) -> PendingRead<T> + Send>,
    pager: Pager,
    /// The read in flight. It's stored here rather than in `next`'s future, for cancel safety.
    read: Option<PendingRead<T>>,
}

impl<T> AsyncConsumer<T> {
    /// Creates a consumer, like [`Consumer::new`](super::Consumer::new).
    ///
    /// `read` is a method of the generated async client, such as `AsyncShopClient::outbox`, or a
    /// closure such as `move |shop, after| shop.changes(tenant, after)`. Like the futures of the
    /// clients, its future must not borrow the client, and must do nothing until it's polled.
    pub fn new<C, R, P>(
        client: C,
        start: Start,
        mut read: impl FnMut(&C, Cursor) -> R + Send + 'static,
    ) -> Self
    where
        C: Send + 'static,
        R: Future<Output = Result<P, CallError>> + Send + 'static,
        P: IntoPage<Event = T>,
    {
        let start_read = move |delay: Duration, after: Cursor| -> PendingRead<T> {
            let call = read(&client, after);
            Box::pin(async move {
                pause::sleep(delay).await;
                page_of(call.await)
            })
        };
        Self {
            start_read: Box::new(start_read),
            pager: Pager::new(start),
            read: None,
        }
    }

    /// Like [`Consumer::waiting`](super::Consumer::waiting).
    pub fn waiting(mut self) -> Self {
        self.pager.wait();
        self
    }

    /// Sets the delay between reads once the consumer has caught up. Defaults to 100 ms.
    pub fn poll_interval(mut self, interval: Duration) -> Self {
        self.pager.set_poll_interval(interval);
        self
    }

    /// Like [`Consumer::stop_at_head`](super::Consumer::stop_at_head).
    pub fn stop_at_head(mut self) -> Self {
        self.pager.stop_at_head();
        self
    }

    /// Returns the cursor that the next read starts after.
    pub fn cursor(&self) -> Cursor {
        self.pager.cursor()
    }

    /// Cancels any read in flight, and resumes after `after`.
    pub fn seek(&mut self, after: Cursor) {
        self.read = None;
        self.pager.seek(after);
    }

    /// Waits for the next batch or error. Only returns `None` with
    /// [`stop_at_head`](Self::stop_at_head).
    ///
    /// # Cancel safety
    /// No events are lost if the future is dropped, and the next call resumes the same delay or
    /// read.
    ///
    /// # Panics
    /// Panics if called outside a Tokio runtime with timers enabled.
    pub async fn next(&mut self) -> Option<Result<Batch<T>, FeedError>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }
}

impl<T> Stream for AsyncConsumer<T> {
    type Item = Result<Batch<T>, FeedError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        match this.pager.waiter().cloned() {
            Some(waiter) => waiter.scope(|| this.poll_batch(context)),
            None => this.poll_batch(context),
        }
    }
}

impl<T> AsyncConsumer<T> {
    fn poll_batch(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Batch<T>, FeedError>>> {
        loop {
            if let Some(read) = &mut self.read {
                let page = ready!(read.as_mut().poll(context));
                self.read = None;
                if let Some(item) = self.pager.handle_read(page) {
                    return Poll::Ready(Some(item));
                }
            }

            match self.pager.next_action() {
                Action::Read { delay, after } => self.read = Some((self.start_read)(delay, after)),
                Action::End => return Poll::Ready(None),
            }
        }
    }
}

impl<T> fmt::Debug for AsyncConsumer<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AsyncConsumer")
            .field("pager", &self.pager)
            .finish_non_exhaustive()
    }
}
