use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::Service;
use hovercraft_core::service::encode;
use hovercraft_runtime::client::{Waited, Waiter};

use super::{Channel, Methods};
use crate::{CallError, pause};

/// Takes a method's result out of the service's reply.
pub(super) type Extract<S, T> = fn(<S as Service>::Reply) -> Result<T, CallError>;

/// A blocking iterator over the latest result of a read, which it makes through the channel `C`.
///
/// The first item is the current result, and each later one differs from the one before. If the
/// result changes faster than you take items, you skip some. Each item is the result of a
/// linearizable read, so none is older than an earlier one.
///
/// An error doesn't end the iterator. It tries again with a backoff from 100 ms to 5 s, and then
/// yields the current result even if that is unchanged.
///
/// Nothing happens in a [`Harness`](crate::testing::Harness) while you wait, so there `next`
/// returns `None` if the result is unchanged:
///
/// ```
/// # #[derive(Default, serde::Serialize, serde::Deserialize)]
/// # struct Counter { count: u64 }
/// # #[hovercraft::service]
/// # impl Counter {
/// #     pub fn add(&mut self, amount: u64) { self.count += amount; }
/// #     pub fn count(&self) -> u64 { self.count }
/// # }
/// let mut counter = CounterClient::from(hovercraft::testing::Harness::new(Counter::default));
/// let mut counts = counter.watch().count();
/// assert_eq!([counts.next(), counts.next()], [Some(Ok(0)), None]);
///
/// counts.client().add(5)?;
/// assert_eq!(counts.next(), Some(Ok(5)));
/// # Ok::<(), hovercraft::CallError>(())
/// ```
#[must_use = "a watch reads nothing unless it is iterated"]
pub struct Watch<C, S: Service, T> {
    channel: C,
    watcher: Watcher<S, T>,
}

impl<C, S: Service, T> Watch<C, S, T> {
    /// Watches `request`, which must be a read. The generated clients do this after `watch()`.
    ///
    /// `extract` takes the item out of a reply. For the whole reply, pass `Ok`.
    pub fn new(
        channel: C,
        request: S::Request,
        extract: fn(S::Reply) -> Result<T, CallError>,
    ) -> Self {
        Self {
            channel,
            watcher: Watcher::new(request, extract),
        }
    }

    /// Returns a client for other calls between two items.
    pub fn client(&mut self) -> S::Client<&mut C>
    where
        S: Methods,
    {
        (&mut self.channel).into()
    }
}

impl<C: Channel<S>, S: Service, T> Iterator for Watch<C, S, T> {
    type Item = Result<T, CallError>;

    fn next(&mut self) -> Option<Self::Item> {
        let watcher = &mut self.watcher;
        loop {
            pause::block(watcher.delay);
            let reply = (watcher.waiter).scope(|| self.channel.send(None, &watcher.request));
            let waited = watcher.waiter.take_waited();
            let item = watcher.handle_reply(reply, waited);
            if item.is_some() || waited == Waited::InVain {
                return item;
            }
        }
    }
}

impl<C, S: Service, T> fmt::Debug for Watch<C, S, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch").finish_non_exhaustive()
    }
}

/// The part of a watch that does no I/O.
pub(super) struct Watcher<S: Service, T> {
    pub(super) request: S::Request,
    pub(super) waiter: Waiter,
    /// The pause before the next read.
    pub(super) delay: Duration,
    extract: Extract<S, T>,
    has_failed: bool,
    /// The encoding of the last reply, which needn't implement `PartialEq`.
    last: Option<Bytes>,
}

impl<S: Service, T> Watcher<S, T> {
    pub(super) fn new(request: S::Request, extract: Extract<S, T>) -> Self {
        Self {
            request,
            waiter: Waiter::watching(None),
            delay: Duration::ZERO,
            extract,
            has_failed: false,
            last: None,
        }
    }

    /// Returns the item to yield, if any.
    pub(super) fn handle_reply(
        &mut self,
        reply: Result<S::Reply, CallError>,
        waited: Waited,
    ) -> Option<Result<T, CallError>> {
        let had_failed = std::mem::replace(&mut self.has_failed, reply.is_err());
        let previous = std::mem::replace(&mut self.last, reply.as_ref().ok().map(encode));
        let is_news = reply.is_err() || self.last != previous;

        self.delay = if self.has_failed && waited != Waited::InVain {
            pause::backoff(had_failed.then_some(self.delay))
        } else {
            waited.pause(is_news)
        };
        is_news.then(|| reply.and_then(self.extract))
    }
}
