use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::Stream;
use hovercraft_core::service::Interface;
use hovercraft_runtime::client::CallError;
use hovercraft_tokio::AsyncClient;

use super::cursor::Cursor;
use super::page::Page;
use super::pager::{Action, Batch, FeedError, Pager, Start};

type PendingRead<Reply> = Pin<Box<dyn Future<Output = Result<Reply, CallError>> + Send>>;

/// An async stream of the events in a feed of the service `S`.
///
/// It yields the same items as a [`Consumer`](super::Consumer), and can be moved into a task.
///
/// ```no_run
/// # use hovercraft::feed::{Cursor, Page};
/// # use hovercraft::{Class, Context, Feed, QueryContext, Service};
/// # #[derive(Default, serde::Serialize, serde::Deserialize)]
/// # struct Shop(Feed<u32>);
/// # #[derive(serde::Serialize, serde::Deserialize)]
/// # enum Request { Events(Cursor), Ack(Cursor) }
/// # impl Service for Shop {
/// #     type Request = Request;
/// #     type Reply = Option<Page<u32>>;
/// #     type Event = ();
/// #     fn classify(_: &Request) -> Class { Class::Write }
/// #     fn apply(&mut self, _: Request, _: &mut Context) -> Self::Reply { None }
/// #     fn query(&self, _: Request, _: &QueryContext) -> Self::Reply { None }
/// # }
/// use hovercraft::AsyncClient;
/// use hovercraft::feed::{AsyncConsumer, Start};
///
/// async fn print_outbox(client: AsyncClient<Shop>) -> Result<(), Box<dyn std::error::Error>> {
///     let mut consumer =
///         AsyncConsumer::new(client.clone(), Start::Outbox, Request::Events, |reply| reply);
///     while let Some(batch) = consumer.next().await {
///         let batch = batch?;
///         println!("{:?}", batch.entries);
///         client.call(&Request::Ack(batch.cursor)).await?;
///     }
///     Ok(())
/// }
/// ```
#[must_use = "a consumer reads nothing unless it is polled"]
pub struct AsyncConsumer<S: Interface<Request: Sized>, T> {
    client: AsyncClient<S>,
    pager: Pager<S, T>,
    /// The read in flight. It's stored here rather than in `next`'s future, for cancel safety.
    read: Option<PendingRead<S::Reply>>,
}

impl<S: Interface<Request: Sized>, T> AsyncConsumer<S, T> {
    /// Creates a consumer, like [`Consumer::new`](super::Consumer::new).
    pub fn new(
        client: AsyncClient<S>,
        start: Start,
        request: impl Fn(Cursor) -> S::Request + Send + Sync + 'static,
        page: impl Fn(S::Reply) -> Option<Page<T>> + Send + Sync + 'static,
    ) -> Self {
        Self {
            client,
            pager: Pager::new(start, request, page),
            read: None,
        }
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

    fn start_read(&self, delay: Duration, request: &S::Request) -> PendingRead<S::Reply> {
        let call = self.client.call(request);
        Box::pin(async move {
            // Even a zero-length sleep would wait for the timer's next tick.
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            call.await
        })
    }
}

impl<S: Interface<Request: Sized>, T> Stream for AsyncConsumer<S, T> {
    type Item = Result<Batch<T>, FeedError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        loop {
            if let Some(read) = &mut this.read {
                let reply = ready!(read.as_mut().poll(context));
                this.read = None;
                if let Some(item) = this.pager.handle_reply(reply) {
                    return Poll::Ready(Some(item));
                }
            }

            match this.pager.next_action() {
                Action::Read { delay, request } => {
                    this.read = Some(this.start_read(delay, &request))
                }
                Action::End => return Poll::Ready(None),
            }
        }
    }
}

impl<S: Interface<Request: Sized>, T> fmt::Debug for AsyncConsumer<S, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AsyncConsumer")
            .field("pager", &self.pager)
            .finish_non_exhaustive()
    }
}
