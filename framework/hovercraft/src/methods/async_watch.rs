use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use hovercraft_core::Service;

use super::AsyncChannel;
use super::watch::Watcher;
use crate::{CallError, pause};

type PendingRead<R> = Pin<Box<dyn Future<Output = Result<R, CallError>> + Send>>;

/// An async stream of the latest result of a read, which it makes through the channel `C`.
///
/// It yields the same items as a [`Watch`](super::Watch), and can be moved into a task.
#[must_use = "a watch reads nothing unless it is polled"]
pub struct AsyncWatch<C, S: Service, T> {
    channel: C,
    watcher: Watcher<S, T>,
    /// The read in flight. It's stored here rather than in `next`'s future, for cancel safety.
    read: Option<PendingRead<S::Reply>>,
}

/// Nothing in it is pinned, apart from the boxed read.
impl<C, S: Service, T> Unpin for AsyncWatch<C, S, T> {}

impl<C, S: Service, T> AsyncWatch<C, S, T> {
    /// Like [`Watch::new`](super::Watch::new).
    pub fn new(
        channel: C,
        request: S::Request,
        extract: fn(S::Reply) -> Result<T, CallError>,
    ) -> Self {
        Self {
            channel,
            watcher: Watcher::new(request, extract),
            read: None,
        }
    }
}

impl<C: AsyncChannel<S> + 'static, S: Service, T> AsyncWatch<C, S, T> {
    /// Waits for the next result or error. Never returns `None`.
    ///
    /// # Cancel safety
    /// If the future is dropped, the next call resumes the same read. That may have ended long
    /// ago, in which case the item after it is the current result.
    ///
    /// # Panics
    /// Panics if called outside a Tokio runtime with timers enabled.
    pub async fn next(&mut self) -> Option<Result<T, CallError>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }
}

impl<C: AsyncChannel<S> + 'static, S: Service, T> Stream for AsyncWatch<C, S, T> {
    type Item = Result<T, CallError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Self {
            channel,
            watcher,
            read,
        } = self.get_mut();
        loop {
            let pending = read.get_or_insert_with(|| {
                let (waiter, delay) = (watcher.waiter.clone(), watcher.delay);
                let call = waiter.scope(|| channel.send(None, &watcher.request));
                Box::pin(async move {
                    pause::sleep(delay).await;
                    waiter.drive(call).await
                })
            });
            let reply = ready!(pending.as_mut().poll(context));
            *read = None;
            let waited = watcher.waiter.take_waited();
            if let Some(item) = watcher.handle_reply(reply, waited) {
                return Poll::Ready(Some(item));
            }
        }
    }
}

impl<C, S: Service, T> fmt::Debug for AsyncWatch<C, S, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AsyncWatch").finish_non_exhaustive()
    }
}
