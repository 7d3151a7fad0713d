use std::fmt;
use std::time::Duration;

use hovercraft_runtime::client::CallError;

use super::cursor::Cursor;
use super::pager::{Action, Batch, FeedError, IntoPage, Pager, Start, page_of};
use crate::pause;

/// A blocking iterator over the events in a feed, which it reads through the client `C`.
///
/// Each item is a [`Batch`], so that one transaction or acknowledgement can cover many events.
/// `next` blocks until there are events or a read fails. The iterator never ends, even after [an
/// error](FeedError), unless you ask it to [stop at the head](Self::stop_at_head).
///
/// # Examples
/// The [module](super) shows a worker for a real cluster. This consumer reads from a
/// [`Harness`](crate::testing::Harness), with a closure that supplies the method's other argument:
///
/// ```
/// use hovercraft::feed::{Consumer, Cursor, FeedError, Page, Start};
/// use hovercraft::testing::Harness;
/// use hovercraft::{Context, Feed};
///
/// #[derive(Default, serde::Serialize, serde::Deserialize)]
/// struct Sensors {
///     readings: [Feed<i32>; 2],
/// }
///
/// #[hovercraft::service]
/// impl Sensors {
///     pub fn record(&mut self, sensor: u8, value: i32, context: &mut Context<'_>) -> bool {
///         let feed = self.readings.get_mut(usize::from(sensor));
///         feed.is_some_and(|feed| feed.push(value, context).is_ok())
///     }
///
///     pub fn readings(&self, sensor: u8, after: Cursor) -> Result<Page<i32>, String> {
///         let feed = self.readings.get(usize::from(sensor)).ok_or("no such sensor")?;
///         Ok(feed.read(after))
///     }
/// }
///
/// let mut sensors = SensorsClient::from(Harness::new(Sensors::default));
/// sensors.record(1, 21)?;
///
/// let start = Start::After(Cursor::default());
/// let consumer = Consumer::new(sensors, start, |sensors, after| sensors.readings(1, after));
/// let batches = consumer.stop_at_head().collect::<Result<Vec<_>, FeedError>>()?;
/// assert_eq!(batches[0].entries[0].event, 21);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[must_use = "a consumer reads nothing unless it is iterated"]
pub struct Consumer<C, F> {
    client: C,
    read: F,
    pager: Pager,
}

impl<C, F> Consumer<C, F> {
    /// Creates a consumer. Nothing is sent until it's iterated.
    ///
    /// `read` calls the service's method that [reads](super::Feed::read) the feed after a cursor,
    /// and returns [a page or an error](IntoPage). It's usually a method of the generated client,
    /// such as `ShopClient::outbox`, or a closure such as
    /// `|shop, after| shop.changes(tenant, after)`. If your service implements the trait by hand,
    /// pass a [`Client`](crate::Client) and a closure around its `call`.
    pub fn new<P: IntoPage>(client: C, start: Start, read: F) -> Self
    where
        F: FnMut(&mut C, Cursor) -> Result<P, CallError>,
    {
        Self {
            client,
            read,
            pager: Pager::new(start),
        }
    }

    /// Has a node hold each read until there are events, so that they arrive at once.
    ///
    /// An idle consumer then makes one read per second. The [poll interval](Self::poll_interval)
    /// only applies where no node can hold the read, such as behind a gateway. On a
    /// [`Harness`](crate::testing::Harness), `next` returns `None` instead of waiting.
    pub fn waiting(mut self) -> Self {
        self.pager.wait();
        self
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
    pub fn client_mut(&mut self) -> &mut C {
        &mut self.client
    }

    /// Unwraps the underlying client.
    pub fn into_client(self) -> C {
        self.client
    }
}

impl<C, F, P> Iterator for Consumer<C, F>
where
    F: FnMut(&mut C, Cursor) -> Result<P, CallError>,
    P: IntoPage,
{
    type Item = Result<Batch<P::Event>, FeedError>;

    fn next(&mut self) -> Option<Self::Item> {
        while let Action::Read { delay, after } = self.pager.next_action() {
            pause::block(delay);
            let mut read = || (self.read)(&mut self.client, after);
            let page = page_of(match self.pager.waiter() {
                Some(waiter) => waiter.scope(read),
                None => read(),
            });
            if let Some(item) = self.pager.handle_read(page) {
                return Some(item);
            }
        }
        None
    }
}

impl<C, F> fmt::Debug for Consumer<C, F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consumer")
            .field("pager", &self.pager)
            .finish_non_exhaustive()
    }
}
