//! A client for asynchronous programs, in which any number of tasks share one socket.
//!
//! One task, the driver, receives replies and sends requests and retransmissions. A caller queues
//! its request, wakes the driver and waits for the completion. So requests of several tasks share a
//! bundle, and leave in one system call.
//!
//! Users import it from `hovercraft::client`, with the `tokio` feature.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::marker::PhantomData;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures_core::Stream;
use hovercraft_config::ClientOptions;
use hovercraft_core::Position;
use hovercraft_core::service::{Interface, Service};
use hovercraft_runtime::client::{
    CallError, CallErrorKind, ConnectError, Connection, Executed, LastError, decode_event,
    decode_reply, encode_idempotent,
};
use r2p2::Instant;
use r2p2::client::{Class, Completion, Event, Ticket};
use r2p2::wire::{INBOX_BYTES, MESSAGE_COST};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::{Notify, Semaphore, SemaphorePermit, oneshot};
use tokio::task::AbortHandle;

/// Maximum size in bytes of the events that wait in a subscription. Further events are only counted
/// as missed. The limit is large because one retransmitted message can release the client's whole
/// inbox at once.
const FEED_BYTES: usize = 2 * INBOX_BYTES;

/// Reason for the error of a call that the driver task can no longer complete.
const RUNTIME_ENDED: &str = "the tokio runtime of the client has shut down";

/// The encoded reply to a call, or the reason why there is none.
type Answer = Result<Bytes, CallError>;

/// A client of the service `S` for asynchronous programs.
///
/// Clones are cheap and share one socket and one session. Any number of tasks can use them at the
/// same time. Operations in flight are concurrent: the group may execute them in any order. To
/// execute one after another, await the first before you start the second.
///
/// The service takes all clones for one client, which holds the same locks. If the tasks serve
/// different users, set [`ClientOptions::acts_for`], or give each user a client.
///
/// # Backpressure
/// The client sends only as many operations as the group and the network can take, and keeps at
/// most [`ClientOptions::outstanding_max`]. Further calls wait for room, in the order in which they
/// were first polled. They need no memory beside their own futures.
///
/// All waiting counts towards [`ClientOptions::timeout`]. An operation that an overload has held
/// back for half of that time is not sent any more, and fails as [`CallErrorKind::Overloaded`]. The
/// error of an operation that was never sent always says [`Executed::No`].
///
/// # Dropped futures
/// A future does nothing until it is polled. If it is dropped before it has completed, for example
/// by a timeout or in `select!`, the client gives the operation up. One that was still waiting is
/// never executed. One that was sent may have been executed or not, as after [`Executed::Maybe`].
/// The group may still execute a copy that is on its way, but not after it has executed a later
/// operation of this client.
///
/// So do not drop the future of a write whose outcome matters. Await it in a task of its own
/// (`tokio::spawn(client.call(&request))`), which continues if its caller is cancelled. Or use
/// [`call_idempotent`](Self::call_idempotent), so that you can retry it.
///
/// # Runtime
/// The client needs a tokio runtime with I/O and time. When that runtime shuts down, all calls fail
/// as [`CallErrorKind::Cancelled`].
///
/// ```no_run
/// use hovercraft::ClusterConfig;
/// use hovercraft::client::AsyncClient;
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let client = AsyncClient::<bytes::Bytes>::connect(&ClusterConfig::default().client_options())?;
/// let (first, second) = tokio::try_join!(client.call(b"increment"), client.call(b"increment"))?;
/// println!("{first:?}, {second:?}");
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct AsyncClient<S = Bytes> {
    driver: Arc<Driver>,
    interface: PhantomData<fn() -> S>,
}

impl<S> Clone for AsyncClient<S> {
    fn clone(&self) -> Self {
        Self {
            driver: Arc::clone(&self.driver),
            interface: PhantomData,
        }
    }
}

impl<S: Interface> AsyncClient<S> {
    /// Opens a socket and sends nothing yet. The first operation shows whether the group answers.
    ///
    /// # Errors
    /// If the key file cannot be used, no socket can send to the cluster, or the encoding does not
    /// support a type of `S`.
    ///
    /// # Panics
    /// Outside of a tokio runtime, or if the runtime has no I/O or no time.
    pub fn connect(options: &ClientOptions) -> Result<Self, ConnectError> {
        let connection = Connection::open_for::<S>(options)?;
        Ok(Self {
            driver: Arc::new(Driver::start(connection)?),
            interface: PhantomData,
        })
    }

    /// Sends a request, and returns the reply. [`classify`](Interface::classify) decides whether it
    /// is sent as a read or as a write.
    ///
    /// The future borrows neither the client nor the request, so it can be spawned.
    ///
    /// # Errors
    /// If there is no reply. [`CallError::executed`] says whether the request was executed anyway.
    #[must_use = "the request is not sent unless the future is awaited"]
    pub fn call(
        &self,
        request: &S::Request,
    ) -> impl Future<Output = Result<S::Reply, CallError>> + Send + use<S> {
        self.run(S::classify(request), Ok(S::encode_request(request)))
    }

    /// Returns the position in the log of the latest reply to any clone of this client, or the
    /// default before the first. See
    /// [`Client::position`](hovercraft_runtime::client::Client::position).
    pub fn position(&self) -> Position {
        self.driver.shared.state().connection.core().position()
    }

    /// Returns a stream of the messages that the service sends to this client. Each subscription
    /// gets every event.
    ///
    /// Messages that arrive before any subscription exists are delivered to the first one, provided
    /// that the cluster still holds them. A subscription that falls 16 MiB behind is told how many
    /// messages it has missed.
    ///
    /// If [`ClientOptions::session_expiry`] is set, the client keeps its session alive even while
    /// it is only waiting for events. It reports [`Event::ContactLost`] if that fails. Without that
    /// option, the cluster ends the session after a period without operations.
    pub fn subscribe(&self) -> Subscription<S> {
        let mut state = self.driver.shared.state();
        state.subscriptions += 1;
        let id = state.subscriptions;
        state.feeds.insert(id, Feed::default());
        // The driver delivers what has arrived before.
        self.driver.shared.changed.notify_one();
        Subscription {
            driver: Arc::clone(&self.driver),
            id,
            interface: PhantomData,
        }
    }

    /// Ends the session, so that the service knows at once that this client is gone. Completes when
    /// the group has confirmed it, after [`ClientOptions::timeout`] at the latest. The next
    /// operation opens another session.
    #[must_use = "nothing happens unless the future is awaited"]
    pub fn close(&self) -> impl Future<Output = ()> + Send + use<S> {
        self.end(Connection::begin_close)
    }

    /// Ends the session like [`close`](Self::close), but tells the service that the session has
    /// expired rather than been closed.
    ///
    /// Use this in a proxy that holds the session on behalf of a remote client, when that client
    /// has vanished. The remote client may still rely on its leases, and a service may end leases
    /// at once when a session is closed.
    #[must_use = "nothing happens unless the future is awaited"]
    pub fn abandon(&self) -> impl Future<Output = ()> + Send + use<S> {
        self.end(Connection::begin_abandon)
    }

    /// Renews the client's session now, or opens one if there is none. Returns whether the cluster
    /// has confirmed the renewal within [`ClientOptions::timeout`]. If so, the session lasts for
    /// its full expiry time, counted from this call.
    #[must_use = "nothing happens unless the future is awaited"]
    pub fn renew(&self) -> impl Future<Output = bool> + Send + use<S> {
        let driver = Arc::clone(&self.driver);
        async move {
            let (renewed, confirmed) = oneshot::channel();
            let timeout = {
                let mut state = driver.shared.state();
                let asked = state.connection.begin_renewal();
                state.renewing.retain(|(_, caller)| !caller.is_closed());
                state.renewing.push((asked, renewed));
                state.connection.core().core().config().timeout
            };
            driver.shared.changed.notify_one();
            tokio::time::timeout(timeout, confirmed).await == Ok(Ok(()))
        }
    }

    fn end(&self, begin: fn(&mut Connection)) -> impl Future<Output = ()> + Send + use<S> {
        let driver = Arc::clone(&self.driver);
        async move {
            let (closed, confirmed) = oneshot::channel();
            {
                let mut state = driver.shared.state();
                if state.has_ended {
                    return;
                }
                begin(&mut state.connection);
                state.closing.push(closed);
            }
            driver.shared.changed.notify_one();
            _ = confirmed.await;
        }
    }

    /// Why the client gets no replies, as far as it can see. Call this after
    /// [`Event::ContactLost`]; a [`CallError`] already includes it.
    pub fn last_error(&self) -> LastError {
        self.driver.shared.state().connection.last_error()
    }

    /// Returns a future that runs one operation. It owns everything that it needs, so that it can
    /// run in a task of its own.
    fn run(
        &self,
        class: Class,
        request: Result<Bytes, CallError>,
    ) -> impl Future<Output = Result<S::Reply, CallError>> + Send + use<S> {
        let driver = Arc::clone(&self.driver);
        async move { decode_reply::<S>(driver.run(class, request?).await?) }
    }
}

impl<S: Service> AsyncClient<S> {
    /// Like [`call`](Self::call), but the cluster executes a write only once for each `key`. See
    /// [`Client::call_idempotent`](hovercraft_runtime::client::Client::call_idempotent).
    ///
    /// # Errors
    /// As for [`call`](Self::call), or if the key is invalid or was used for a different request.
    #[must_use = "the request is not sent unless the future is awaited"]
    pub fn call_idempotent(
        &self,
        key: &str,
        request: &S::Request,
    ) -> impl Future<Output = Result<S::Reply, CallError>> + Send + use<S> {
        self.run(
            <S as Service>::classify(request),
            encode_idempotent::<S>(key, request),
        )
    }
}

impl AsyncClient<Bytes> {
    /// Like [`call`](Self::call), which sends raw bytes as a write, but with an explicit class. See
    /// [`Interface::classify`] for its effect.
    ///
    /// # Errors
    /// As for [`call`](Self::call).
    #[must_use = "the request is not sent unless the future is awaited"]
    pub fn call_as(
        &self,
        class: Class,
        request: &[u8],
    ) -> impl Future<Output = Result<Bytes, CallError>> + Send + use<> {
        self.run(class, Ok(Bytes::copy_from_slice(request)))
    }
}

/// Stream of the events of a client. [`AsyncClient::subscribe`] returns it.
#[derive(Debug)]
#[must_use = "dropping a subscription discards its events"]
pub struct Subscription<S = Bytes> {
    driver: Arc<Driver>,
    id: u64,
    interface: PhantomData<fn() -> S>,
}

impl<S: Interface> Subscription<S> {
    /// Returns the next event, or `None` when the runtime of the client has ended. A dropped future
    /// loses no event.
    pub async fn next(&mut self) -> Option<Event<S::Event>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }
}

impl<S: Interface> Stream for Subscription<S> {
    type Item = Event<S::Event>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut state = self.driver.shared.state();
        let Some(feed) = state.feeds.get_mut(&self.id) else {
            return Poll::Ready(None);
        };
        let Some(event) = feed.take() else {
            feed.waker = Some(context.waker().clone());
            return Poll::Pending;
        };
        drop(state);
        Poll::Ready(Some(decode_event::<S>(event)))
    }
}

impl<S> Drop for Subscription<S> {
    fn drop(&mut self) {
        self.driver.shared.state().feeds.remove(&self.id);
    }
}

/// Queue of the events that were received for one subscriber, and that it has not consumed yet.
#[derive(Debug, Default)]
struct Feed {
    events: VecDeque<Event>,
    /// Memory that `events` take, in bytes.
    bytes: usize,
    /// Number of service messages that the subscriber has lost after those queued in `events`.
    /// Either the queue was full, or the session reported them as missed.
    missed: u64,
    has_session_ended: bool,
    /// The duration in [`Event::ContactLost`] for which the group was silent, if that is the most
    /// recent event.
    silence: Option<Duration>,
    waker: Option<Waker>,
}

impl Feed {
    /// Returns the bytes that an event counts for in a subscription's buffer: a fixed overhead,
    /// plus the body if it is a message.
    fn cost(event: &Event) -> usize {
        MESSAGE_COST
            + if let Event::Message { body, .. } = event {
                body.len()
            } else {
                0
            }
    }

    fn push(&mut self, event: Event) {
        let has_room = self.bytes < FEED_BYTES && self.missed == 0 && !self.has_session_ended;
        self.silence = None;
        match event {
            Event::ContactLost { silence } => self.silence = Some(silence),
            event if has_room => {
                self.bytes += Self::cost(&event);
                self.events.push_back(event);
            }
            Event::Missed { count } => self.missed += count,
            Event::SessionEnded => self.has_session_ended = true,
            _ => self.missed += 1,
        }
        self.wake();
    }

    fn take(&mut self) -> Option<Event> {
        if let Some(event) = self.events.pop_front() {
            self.bytes -= Self::cost(&event);
            return Some(event);
        }
        if self.missed > 0 {
            return Some(Event::Missed {
                count: std::mem::take(&mut self.missed),
            });
        }
        if std::mem::take(&mut self.has_session_ended) {
            return Some(Event::SessionEnded);
        }
        self.silence
            .take()
            .map(|silence| Event::ContactLost { silence })
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

/// Handle of the background task that sends and receives for an `AsyncClient`. The task ends when
/// all clones of the client, and all their futures and subscriptions, are dropped.
#[derive(Debug)]
struct Driver {
    shared: Arc<Shared>,
    task: AbortHandle,
}

/// State that the driver task shares with the callers.
#[derive(Debug)]
struct Shared {
    state: Mutex<State>,
    /// Wakes the driver task when a caller has given it something to do.
    changed: Notify,
    /// Limits the outstanding operations: each needs a permit, whether it was sent or not.
    room: Semaphore,
}

#[derive(Debug)]
struct State {
    connection: Connection,
    /// The callers of the outstanding operations, sorted by ticket.
    waiting: VecDeque<(Ticket, oneshot::Sender<Answer>)>,
    /// Callers that wait for the end of the session.
    closing: Vec<oneshot::Sender<()>>,
    /// Callers that wait for a renewal of the session, with the time at which each has asked.
    renewing: Vec<(Instant, oneshot::Sender<()>)>,
    /// The buffer of each subscription to the service's messages, by the subscription's serial
    /// number.
    feeds: BTreeMap<u64, Feed>,
    /// Number of subscriptions so far.
    subscriptions: u64,
    /// Whether the driver task has ended, together with its runtime.
    has_ended: bool,
}

impl Driver {
    fn start(connection: Connection) -> Result<Self, ConnectError> {
        let socket = connection
            .socket()
            .and_then(|socket| socket.try_clone_to_owned())
            .map_err(ConnectError::runtime)?;
        // SAFETY: an `OwnedFd` is open, and names the same file, until it is dropped.
        let socket = unsafe { AsyncFd::register_with_interest(socket, Interest::READABLE) };
        let socket = socket.map_err(|error| ConnectError::runtime(error.into()))?;
        let room = Semaphore::new(connection.core().core().config().outstanding_max);
        let state = State {
            connection,
            waiting: VecDeque::new(),
            closing: Vec::new(),
            renewing: Vec::new(),
            feeds: BTreeMap::new(),
            subscriptions: 0,
            has_ended: false,
        };
        let shared = Arc::new(Shared {
            state: Mutex::new(state),
            changed: Notify::new(),
            room,
        });
        let task = tokio::spawn(drive(EndOnDrop(Arc::clone(&shared)), socket)).abort_handle();
        Ok(Self { shared, task })
    }

    async fn run(&self, class: Class, request: Bytes) -> Answer {
        let (_permit, waited) = self.shared.wait_for_room().await;
        let mut operation = Operation::submit(&self.shared, class, request, waited)?;
        let answer = (&mut operation.answer).await;
        operation.has_ended = true;

        // Without a driver task nothing answers any more.
        answer.unwrap_or_else(|_| {
            Err(CallError::new(
                CallErrorKind::Cancelled,
                Executed::Maybe,
                RUNTIME_ENDED,
            ))
        })
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Shared {
    /// Waits until the limit on outstanding operations, sent or not, permits one more. Returns the
    /// permit and the time spent waiting.
    ///
    /// The wait needs no timeout of its own. All permits are held by earlier calls, which time out
    /// before this call would.
    async fn wait_for_room(&self) -> (SemaphorePermit<'_>, Duration) {
        if let Ok(permit) = self.room.try_acquire() {
            return (permit, Duration::ZERO);
        }
        let began = self.state().connection.now();
        let permit = self
            .room
            .acquire()
            .await
            .expect("the semaphore is never closed");
        (permit, self.state().connection.now().since(began))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Receives, sends and completes operations until the task is aborted.
async fn drive(shared: EndOnDrop, socket: AsyncFd<OwnedFd>) {
    loop {
        let timeout = shared.0.state().turn();
        tokio::select! {
            () = shared.0.changed.notified() => {}
            ready = socket.readable() => match ready {
                // The next turn reads everything that has arrived by then.
                Ok(mut ready) => ready.clear_ready(),
                Err(_) => return,
            },
            () = tokio::time::sleep(timeout) => {}
        }
    }
}

/// Ends all operations when the driver task ends, so that no caller waits for ever.
struct EndOnDrop(Arc<Shared>);

impl Drop for EndOnDrop {
    fn drop(&mut self) {
        let mut state = self.0.state();
        state.has_ended = true;
        state.cancel_all(RUNTIME_ENDED);
        state.waiting.clear();
        state.closing.clear();
        state.renewing.clear();
        for mut feed in std::mem::take(&mut state.feeds).into_values() {
            feed.wake();
        }
    }
}

impl State {
    /// Sends and receives, and passes completions and events to their callers. Returns the longest
    /// time that may pass until the next call.
    fn turn(&mut self) -> Duration {
        match self.connection.poll() {
            Ok(completions) => self.complete(completions),
            Err(error) => {
                tracing::warn!(%error, "the client's socket has failed");
                self.cancel_all(&format!("the client's socket has failed: {error}"));
            }
        }
        if !self.feeds.is_empty() && self.deliver_events() {
            // The acknowledgement. A failed socket is noticed by the next turn.
            _ = self.connection.flush();
        }
        if !self.connection.core().core().is_updating() {
            self.closing
                .drain(..)
                .for_each(|caller| _ = caller.send(()));
        }
        if !self.renewing.is_empty() {
            let used = self.connection.core().core().session_used();
            self.renewing
                .extract_if(.., |(asked, _)| used >= Some(*asked))
                .for_each(|(_, caller)| _ = caller.send(()));
            if !self.connection.core().core().is_renewing() {
                self.renewing.clear();
            }
        }
        self.connection.poll_after()
    }

    /// Copies each event that has arrived from the service into the queue of every subscriber.
    /// Returns whether any event had arrived.
    fn deliver_events(&mut self) -> bool {
        let mut has_any = false;
        while let Some(event) = self.connection.poll_event() {
            self.feeds
                .values_mut()
                .for_each(|feed| feed.push(event.clone()));
            has_any = true;
        }
        has_any
    }

    /// Removes and returns the channel on which the caller of `ticket` waits. It tries the front of
    /// the queue first, because most operations end in the order of their tickets.
    fn take_caller(&mut self, ticket: Ticket) -> Option<oneshot::Sender<Answer>> {
        let is_first = self.waiting.front()?.0 == ticket;
        let at = if is_first {
            0
        } else {
            self.waiting
                .binary_search_by_key(&ticket, |(of, _)| *of)
                .ok()?
        };
        self.waiting.remove(at).map(|(_, caller)| caller)
    }

    fn complete(&mut self, completions: Vec<Completion>) {
        for completion in completions {
            if let Some(caller) = self.take_caller(completion.ticket) {
                // The caller may have dropped its future.
                _ = caller.send(self.connection.result(completion.outcome));
            }
        }
    }

    /// Ends all operations because of `reason`. The core knows which of them were never sent.
    fn cancel_all(&mut self, reason: &str) {
        for completion in self
            .connection
            .give_up(self.waiting.iter().map(|(ticket, _)| *ticket))
        {
            if let Some(caller) = self.take_caller(completion.ticket) {
                _ = caller.send(
                    self.connection
                        .result_of_cancelled(completion.outcome, reason),
                );
            }
        }
    }
}

/// An operation in flight. It is given up if its caller drops it before it is complete.
struct Operation<'a> {
    shared: &'a Shared,
    ticket: Ticket,
    answer: oneshot::Receiver<Answer>,
    has_ended: bool,
}

impl<'a> Operation<'a> {
    /// Queues an operation for sending. `waited` is the time that the caller has already waited for
    /// a free slot, and counts towards the operation's timeout.
    ///
    /// # Errors
    /// The request is too large, or the client's runtime has shut down.
    fn submit(
        shared: &'a Shared,
        class: Class,
        request: Bytes,
        waited: Duration,
    ) -> Result<Self, CallError> {
        let mut state = shared.state();
        if state.has_ended {
            return Err(CallError::new(
                CallErrorKind::Cancelled,
                Executed::No,
                RUNTIME_ENDED,
            ));
        }

        let ticket = state.connection.submit_after(waited, class, request)?;
        let (caller, answer) = oneshot::channel();
        state.waiting.push_back((ticket, caller));
        shared.changed.notify_one();
        Ok(Self {
            shared,
            ticket,
            answer,
            has_ended: false,
        })
    }
}

impl Drop for Operation<'_> {
    fn drop(&mut self) {
        if self.has_ended {
            return;
        }
        let mut state = self.shared.state();
        if state.take_caller(self.ticket).is_some() {
            let completions = state.connection.give_up([self.ticket]);
            state.complete(completions);
            // The room may have let another operation go, which has a timer now.
            self.shared.changed.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_subscription_learns_what_it_has_missed() {
        let mut feed = Feed::default();
        let fitting = (FEED_BYTES / MESSAGE_COST) as u64;
        let message = |number| Event::Message {
            number,
            body: Bytes::new(),
        };
        for number in 1..=fitting + 2 {
            feed.push(message(number));
        }
        feed.push(Event::Missed { count: 3 });
        feed.push(Event::SessionEnded);
        for number in 1..=fitting {
            assert_eq!(feed.take(), Some(message(number)));
        }
        assert_eq!(feed.take(), Some(Event::Missed { count: 5 }));
        assert_eq!(
            (feed.take(), feed.take()),
            (Some(Event::SessionEnded), None)
        );
        feed.push(message(1));
        let lost = |seconds| Event::ContactLost {
            silence: Duration::from_secs(seconds),
        };
        feed.push(lost(1));
        feed.push(lost(2));
        assert_eq!(
            [(); 3].map(|()| feed.take()),
            [Some(message(1)), Some(lost(2)), None]
        );
    }
}
