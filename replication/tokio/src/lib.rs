//! An async client that lets any number of tasks share one socket.
//!
//! A single driver task does all the I/O. Callers queue a request, wake the driver and await the
//! completion, so requests from several tasks share a bundle and a system call.
//!
//! Import it from `hovercraft::client`, with the `tokio` feature.

mod ordered;
mod waiting;
mod watchdog;

use std::collections::{BTreeMap, HashMap, VecDeque};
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
    CallError, CallErrorKind, ConnectError, Connection, Executed, LastError, Origin, Waiter,
    decode_event, decode_reply, encode_idempotent,
};
use r2p2::Instant;
use r2p2::client::{Class, Completion, Notification, Ticket};
use r2p2::wire::{INBOX_BYTES, MESSAGE_COST};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::runtime::{self, Handle};
use tokio::sync::{Notify, oneshot};
use tokio::task::AbortHandle;

use self::ordered::OrderedWrite;
use self::waiting::WaitingRead;
use self::watchdog::Watchdog;

/// Buffer limit per subscription, beyond which events are only counted as missed. It's large
/// because one retransmitted message can release the client's whole inbox at once.
const QUEUE_BYTES_MAX: usize = 2 * INBOX_BYTES;

const RUNTIME_ENDED: &str = "the tokio runtime of the client has shut down; connect a new client";
const FORKED: &str = "the client belongs to the parent process; connect a new one after a fork";

type CallResult = Result<Bytes, CallError>;

/// An async client for the service `S`.
///
/// Clones are cheap, share one socket and session, and can be used from any number of tasks.
/// Operations in flight may execute in any order, except for the writes of an
/// [`ordered`](Self::ordered) handle.
///
/// To the service, all clones are the same client and hold the same locks. If your tasks act for
/// different users, set [`ClientOptions::acts_for`] or give each user a client.
///
/// # Backpressure
/// The client sends only as fast as the group and the network allow, with at most
/// [`ClientOptions::outstanding_max`] operations in flight. Further calls wait in the order in
/// which they were first polled, using about 200 bytes each besides the request. Only with more
/// than 16 million of them does a call fail with [`CallErrorKind::QueueFull`].
///
/// If calls keep arriving faster than the group answers, the newest are sent first, so that they
/// are answered quickly. The first call that has waited for half of [`ClientOptions::timeout`]
/// fails with [`CallErrorKind::Overloaded`], and for the rest of that overload, most waiting calls
/// do so within 0.5 s. To have a large job wait instead, limit the number of its concurrent calls.
///
/// All waiting counts towards the timeout. An operation that was never sent always reports
/// [`Executed::No`].
///
/// # Cancellation
/// Futures do nothing until polled. Dropping one early, for example on a timeout or in `select!`,
/// cancels its operation. If it hadn't been sent yet, it's never executed. Otherwise the outcome is
/// unknown, as with [`Executed::Maybe`]: the group may still execute a copy in transit, though not
/// after a later operation from this client.
///
/// Don't drop the future of a write whose outcome matters. Either spawn it
/// (`tokio::spawn(client.call(&request))`) so that it survives the caller's cancellation, or use
/// [`call_idempotent`](Self::call_idempotent) so that you can retry it.
///
/// # Runtime
/// The client needs a tokio runtime with I/O and time enabled. When that runtime shuts down, all
/// calls fail with [`CallErrorKind::ClientStopped`], and subscriptions end. The same happens in a
/// forked child, which must create its own runtime and client.
///
/// You can await calls anywhere. If the client's runtime doesn't run its tasks meanwhile, like a
/// current-thread runtime outside `block_on`, a background thread does the I/O instead. Calls then
/// still end within their timeout, but take tens of milliseconds.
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
    /// For an ordered handle, how many ordered writes had failed when it was made.
    known_failures: Option<u64>,
    interface: PhantomData<fn() -> S>,
}

impl<S> Clone for AsyncClient<S> {
    fn clone(&self) -> Self {
        Self {
            driver: Arc::clone(&self.driver),
            known_failures: self.known_failures,
            interface: PhantomData,
        }
    }
}

impl<S: Interface> AsyncClient<S> {
    /// Opens a socket without contacting the cluster, which happens on the first operation.
    ///
    /// # Errors
    /// Fails if the key file is unusable, no socket can send to the cluster, or the encoding
    /// doesn't support one of the types of `S`.
    ///
    /// # Panics
    /// Panics outside a tokio runtime, or if the runtime doesn't have I/O and time enabled.
    pub fn connect(options: &ClientOptions) -> Result<Self, ConnectError> {
        let connection = Connection::open_for::<S>(&ClientOptions {
            // All calls wait in the core, because it can't detect an overload in a queue that it
            // doesn't see. Each belongs to a future, so the application limits their number.
            held_max: Some(usize::MAX),
            ..options.clone()
        })?;
        Ok(Self {
            driver: Arc::new(Driver::start(connection)?),
            known_failures: None,
            interface: PhantomData,
        })
    }

    /// Sends a request and returns the reply.
    ///
    /// [`classify`](Interface::classify) decides whether it is sent as a read or a write. The
    /// future borrows neither the client nor the request, so it can be spawned.
    ///
    /// # Errors
    /// Fails if there is no reply. [`CallError::executed`] tells you whether the request was
    /// executed anyway.
    #[must_use = "the request is not sent unless the future is awaited"]
    pub fn call(
        &self,
        request: &S::Request,
    ) -> impl Future<Output = Result<S::Reply, CallError>> + Send + use<S> {
        self.run(
            S::classify(request),
            S::try_encode_request(request).map_err(CallError::from),
        )
    }

    /// Returns a handle whose writes execute in the order in which you call them.
    ///
    /// They're queued by the call, before their future is polled, and dropping the future cancels
    /// one. Later writes continue after a cancellation or a reply, even an error. Under overload,
    /// new ones fail with [`CallErrorKind::QueueFull`]. Reads stay concurrent.
    ///
    /// If the client gives up on a write, for example after its timeout, no later one runs in its
    /// place: the outstanding ones fail, and so do all further writes of the existing handles,
    /// which share one order. Find out where to continue, and take a new handle.
    #[must_use]
    pub fn ordered(&self) -> Self {
        let state = self.driver.shared.state();
        Self {
            known_failures: Some(state.map_or(0, |it| it.connection.ordered_failures())),
            ..self.clone()
        }
    }

    /// Returns the log position of the latest reply to any clone, or the default if there is none
    /// yet. See [`Client::position`](hovercraft_runtime::client::Client::position).
    pub fn position(&self) -> Position {
        let state = self.driver.shared.state();
        state.map_or_else(Position::default, |it| it.connection.core().position())
    }

    /// Returns a stream of the events that the service sends to this client.
    ///
    /// Every subscription receives every event. Events sent before any subscription exists go to
    /// the first one, if the cluster still holds them. A subscription that falls 16 MiB behind is
    /// told how many it missed.
    ///
    /// The client keeps its session alive while a subscription exists. With
    /// [`ClientOptions::session_expiry`], it also reports [`Notification::ContactLost`] if it
    /// can't.
    pub fn subscribe(&self) -> Subscription<S> {
        // Without a queue, the subscription has already ended.
        let mut id = 0;
        if let Ok(mut state) = self.driver.shared.running() {
            state.last_subscription_id += 1;
            id = state.last_subscription_id;
            state.queues.insert(id, EventQueue::default());

            // Let the driver deliver any earlier events.
            self.driver.shared.wake_driver.notify_one();
        }
        Subscription {
            driver: Arc::clone(&self.driver),
            id,
            interface: PhantomData,
        }
    }

    /// Closes the session, so that the service learns immediately that this client is gone.
    ///
    /// Completes when the group confirms, or after [`ClientOptions::timeout`]. The next operation
    /// opens a new session.
    #[must_use = "nothing happens unless the future is awaited"]
    pub fn close(&self) -> impl Future<Output = ()> + Send + use<S> {
        self.end_session(Connection::begin_close)
    }

    /// Like [`close`](Self::close), but the service sees the session as expired rather than closed.
    ///
    /// Use this in a proxy whose remote client has vanished. That client may still rely on its
    /// leases, which a service may end immediately when a session is closed.
    #[must_use = "nothing happens unless the future is awaited"]
    pub fn abandon(&self) -> impl Future<Output = ()> + Send + use<S> {
        self.end_session(Connection::begin_abandon)
    }

    /// Renews the session now, or opens one if there is none.
    ///
    /// Returns whether the cluster confirmed it within [`ClientOptions::timeout`]. If so, the
    /// session lasts its full expiry time, counted from this call.
    #[must_use = "nothing happens unless the future is awaited"]
    pub fn renew(&self) -> impl Future<Output = bool> + Send + use<S> {
        let driver = Arc::clone(&self.driver);
        async move {
            let (caller, confirmation) = oneshot::channel();
            let started = driver.shared.start(|state| {
                let requested_at = state.connection.begin_renewal();
                let timeout = state.connection.core().core().config().timeout;
                state
                    .pending_renewals
                    .retain(|renewal| !renewal.caller.is_closed());
                state.pending_renewals.push(Renewal {
                    requested_at,
                    deadline: requested_at + timeout,
                    caller,
                });
            });
            started.is_ok() && driver.shared.answer(confirmation).await.is_some()
        }
    }

    /// Starts ending the session with `begin`, and waits until the driver task sees it finish.
    fn end_session(&self, begin: fn(&mut Connection)) -> impl Future<Output = ()> + Send + use<S> {
        let driver = Arc::clone(&self.driver);
        async move {
            let (caller, confirmation) = oneshot::channel();
            let started = driver.shared.start(|state| {
                begin(&mut state.connection);
                state.pending_closes.push(caller);
            });
            if started.is_ok() {
                driver.shared.answer(confirmation).await;
            }
        }
    }

    /// Returns the client's best explanation for not receiving replies.
    ///
    /// Call this after [`Notification::ContactLost`]. A [`CallError`] already includes it.
    pub fn last_error(&self) -> LastError {
        let state = self.driver.shared.state();
        state.map_or(LastError::NoReply, |it| it.connection.last_error())
    }

    fn run(
        &self,
        class: Class,
        request: Result<Bytes, CallError>,
    ) -> impl Future<Output = Result<S::Reply, CallError>> + Send + use<S> {
        let driver = Arc::clone(&self.driver);
        let call = request.and_then(|body| match self.known_failures {
            Some(known) if class == Class::Write => {
                OrderedWrite::submit(&driver, known, body).map(Call::Queued)
            }
            _ if class == Class::Read
                && let Some(waiter) = Waiter::current() =>
            {
                Ok(Call::Waiting(body, waiter))
            }
            _ => Ok(Call::Unsent(body)),
        });
        async move {
            decode_reply::<S>(match call? {
                Call::Unsent(body) => driver.run(class, body).await?,
                // Without the box, every call's future would be this large.
                Call::Waiting(body, waiter) => Box::pin(driver.run_waiting(body, waiter)).await?,
                Call::Queued(write) => write.result().await?,
            })
        }
    }
}

impl<S: Service> AsyncClient<S> {
    /// Like [`call`](Self::call), but executes a write only once per `key`. See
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
        self.call_with_key(Some(key), request)
    }

    /// Gives calls with and without a key the same type of future, for the generated clients.
    #[doc(hidden)]
    pub fn call_with_key(
        &self,
        key: Option<&str>,
        request: &S::Request,
    ) -> impl Future<Output = Result<S::Reply, CallError>> + Send + use<S> {
        let encoded = match key {
            Some(key) => encode_idempotent::<S>(key, request),
            None => S::try_encode_request(request).map_err(CallError::from),
        };
        self.run(<S as Service>::classify(request), encoded)
    }
}

impl AsyncClient<Bytes> {
    /// Sends raw bytes with an explicit class, whereas [`call`](Self::call) always sends them as a
    /// write.
    ///
    /// See [`Interface::classify`] for what the class means.
    #[must_use = "the request is not sent unless the future is awaited"]
    pub fn call_as(
        &self,
        class: Class,
        request: &[u8],
    ) -> impl Future<Output = Result<Bytes, CallError>> + Send + use<> {
        self.run(class, Ok(Bytes::copy_from_slice(request)))
    }
}

/// A call whose future hasn't been polled yet.
enum Call {
    Unsent(Bytes),
    Waiting(Bytes, Waiter),
    Queued(OrderedWrite),
}

/// A stream of service events, returned by [`AsyncClient::subscribe`].
#[derive(Debug)]
#[must_use = "dropping a subscription discards its events"]
pub struct Subscription<S = Bytes> {
    driver: Arc<Driver>,
    id: u64,
    interface: PhantomData<fn() -> S>,
}

impl<S: Interface> Subscription<S> {
    /// Returns the next event, or `None` once the client has
    /// [stopped](CallErrorKind::ClientStopped).
    ///
    /// This method is cancel safe: dropping the future doesn't lose an event.
    pub async fn next(&mut self) -> Option<Notification<S::Event>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }
}

impl<S: Interface> Stream for Subscription<S> {
    type Item = Notification<S::Event>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let shared = &self.driver.shared;
        let Ok(mut state) = shared.running() else {
            return Poll::Ready(None);
        };
        let Some(queue) = state.queues.get_mut(&self.id) else {
            return Poll::Ready(None);
        };
        let Some(event) = queue.pop() else {
            queue.waker = Some(context.waker().clone());
            queue.is_awaited_elsewhere =
                !Handle::try_current().is_ok_and(|runtime| runtime.id() == self.driver.runtime);
            if queue.is_awaited_elsewhere {
                shared.watch(&mut state);
            }
            return Poll::Pending;
        };

        queue.is_awaited_elsewhere = false;
        drop(state);
        Poll::Ready(Some(decode_event::<S>(event)))
    }
}

impl<S> Drop for Subscription<S> {
    fn drop(&mut self) {
        if let Ok(mut state) = self.driver.shared.running() {
            state.queues.remove(&self.id);
            if state.queues.is_empty() {
                state.connection.set_listening(false);
            }
        }
    }
}

#[derive(Debug, Default)]
struct EventQueue {
    events: VecDeque<Notification>,
    bytes: usize,
    /// Events lost after those in `events`, to overflow or as reported by the session.
    missed: u64,
    has_session_ended: bool,
    /// Set if the most recent event is [`Notification::ContactLost`].
    silence: Option<Duration>,
    waker: Option<Waker>,
    /// Whether the subscriber last waited outside the client's runtime. One that waits inside needs
    /// no watchdog, which would keep the session of a hung application alive.
    is_awaited_elsewhere: bool,
}

impl EventQueue {
    fn cost(event: &Notification) -> usize {
        match event {
            Notification::Event { body, .. } => MESSAGE_COST + body.len(),
            _ => MESSAGE_COST,
        }
    }

    /// Queues `event`, or only records its loss if the queue is full. After a loss, nothing is
    /// queued until the subscriber has been told, which keeps events in order.
    fn push(&mut self, event: Notification) {
        let has_capacity =
            self.bytes < QUEUE_BYTES_MAX && self.missed == 0 && !self.has_session_ended;

        self.silence = None;
        match event {
            Notification::ContactLost { silence } => self.silence = Some(silence),
            event if has_capacity => {
                self.bytes += Self::cost(&event);
                self.events.push_back(event);
            }
            Notification::Missed { count } => self.missed += count,
            Notification::SessionEnded => self.has_session_ended = true,
            _ => self.missed += 1,
        }
        self.wake();
    }

    /// Returns the next queued event, followed by what was recorded instead of queued.
    fn pop(&mut self) -> Option<Notification> {
        if let Some(event) = self.events.pop_front() {
            self.bytes -= Self::cost(&event);
            return Some(event);
        }
        if self.missed > 0 {
            return Some(Notification::Missed {
                count: std::mem::take(&mut self.missed),
            });
        }
        if std::mem::take(&mut self.has_session_ended) {
            return Some(Notification::SessionEnded);
        }
        self.silence
            .take()
            .map(|silence| Notification::ContactLost { silence })
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

/// Handle to the I/O task, which is aborted once all clones, futures and subscriptions are dropped.
#[derive(Debug)]
struct Driver {
    shared: Arc<Shared>,
    task: AbortHandle,
    runtime: runtime::Id,
}

#[derive(Debug)]
struct Shared {
    state: Mutex<State>,
    wake_driver: Notify,
    watchdog: Watchdog,
    origin: Origin,
}

#[derive(Debug)]
struct State {
    connection: Connection,
    pending_calls: HashMap<Ticket, oneshot::Sender<CallResult>>,
    /// Those of `pending_calls` that wait for news.
    waiting_reads: BTreeMap<Ticket, WaitingRead>,
    pending_closes: Vec<oneshot::Sender<()>>,
    pending_renewals: Vec<Renewal>,
    queues: BTreeMap<u64, EventQueue>,
    last_subscription_id: u64,
    /// The driver task has ended, along with its runtime.
    has_ended: bool,
    is_watched: bool,
    /// The driver task hasn't run since the watchdog last checked.
    is_driver_quiet: bool,
    /// Nor has it run since the watchdog woke it.
    is_driver_stalled: bool,
}

#[derive(Debug)]
struct Renewal {
    requested_at: Instant,
    deadline: Instant,
    caller: oneshot::Sender<()>,
}

impl Driver {
    /// Registers the connection's socket with tokio and spawns the driver task.
    fn start(connection: Connection) -> Result<Self, ConnectError> {
        let socket = connection
            .socket()
            .and_then(|socket| socket.try_clone_to_owned())
            .map_err(ConnectError::runtime)?;
        // SAFETY: an `OwnedFd` stays open and refers to the same file until it is dropped.
        let socket = unsafe { AsyncFd::register_with_interest(socket, Interest::READABLE) };
        let socket = socket.map_err(|error| ConnectError::runtime(error.into()))?;

        let state = State {
            connection,
            pending_calls: HashMap::new(),
            waiting_reads: BTreeMap::new(),
            pending_closes: Vec::new(),
            pending_renewals: Vec::new(),
            queues: BTreeMap::new(),
            last_subscription_id: 0,
            has_ended: false,
            is_watched: false,
            is_driver_quiet: false,
            is_driver_stalled: false,
        };

        let shared = Arc::new(Shared {
            state: Mutex::new(state),
            wake_driver: Notify::new(),
            watchdog: Watchdog::get().map_err(ConnectError::watchdog)?,
            origin: Origin::here(),
        });
        let task = DriverTask {
            shared: Arc::clone(&shared),
            socket: Some(socket),
        };
        Ok(Self {
            shared,
            task: tokio::spawn(task.run()).abort_handle(),
            runtime: Handle::current().id(),
        })
    }

    /// Submits the operation and awaits its result.
    async fn run(&self, class: Class, request: Bytes) -> CallResult {
        let (caller, answer) = oneshot::channel();
        let mut operation = Operation::submit(&self.shared, class, request, caller)?;
        let answer = self.shared.answer(answer).await;
        operation.is_complete = true;
        answer.unwrap_or_else(|| Err(self.shared.stopped(Executed::Maybe)))
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        // Waking the task would signal the parent's runtime.
        if !self.shared.origin.is_inherited() {
            self.task.abort();
        }
    }
}

impl Shared {
    /// Returns `None` in a forked child if the state is locked, because the thread that locked it
    /// may not exist there.
    fn state(&self) -> Option<MutexGuard<'_, State>> {
        if self.origin.is_inherited() {
            self.state.try_lock().ok()
        } else {
            Some(self.state.lock().unwrap_or_else(PoisonError::into_inner))
        }
    }

    /// Returns the state, unless the client has stopped.
    ///
    /// The connection would reconnect in a forked child, but tokio doesn't support forks, so there
    /// would be no task to drive it.
    fn running(&self) -> Result<MutexGuard<'_, State>, CallError> {
        self.state()
            .filter(|state| !state.has_ended && !self.origin.is_inherited())
            .ok_or_else(|| self.stopped(Executed::No))
    }

    #[cold]
    fn stopped(&self, executed: Executed) -> CallError {
        let reason = if self.origin.is_inherited() {
            FORKED
        } else {
            RUNTIME_ENDED
        };
        CallError::new(CallErrorKind::ClientStopped, executed, reason)
    }

    /// Calls `add_work`, and ensures that the driver or the watchdog does that work.
    fn start<T>(self: &Arc<Self>, add_work: impl FnOnce(&mut State) -> T) -> Result<T, CallError> {
        let mut state = self.running()?;
        let added = add_work(&mut state);
        self.watch(&mut state);
        drop(state);
        self.wake_driver.notify_one();
        Ok(added)
    }

    /// Cancels an operation whose future was dropped, unless it has completed.
    fn cancel(&self, ticket: Ticket) {
        // Don't wake the driver. A large job that is being dropped would free one slot after
        // another, and all of it would be sent. The operation's reply or timer wakes it instead.
        if let Ok(mut state) = self.running()
            && state.pending_calls.remove(&ticket).is_some()
        {
            state.connection.cancel(ticket);
            state.waiting_reads.remove(&ticket);
        }
    }

    /// Awaits the driver's answer. Returns `None` if it gives none, or if the process has forked.
    async fn answer<T>(&self, mut answer: oneshot::Receiver<T>) -> Option<T> {
        poll_fn(|context| match Pin::new(&mut answer).poll(context) {
            Poll::Pending if self.origin.is_inherited() => Poll::Ready(None),
            poll => poll.map(Result::ok),
        })
        .await
    }

    fn watch(self: &Arc<Self>, state: &mut State) {
        if !std::mem::replace(&mut state.is_watched, true) {
            self.watchdog.watch(Arc::downgrade(self));
        }
    }

    /// Runs a turn if callers are waiting for a driver task that doesn't run. Returns whether the
    /// watchdog must call again.
    fn stand_in_for_driver(&self) -> bool {
        let Ok(mut state) = self.running() else {
            return false;
        };

        // Go on for one more check, so that a busy client isn't registered for each call.
        let was_quiet = std::mem::replace(&mut state.is_driver_quiet, true);
        if was_quiet && !state.has_waiting_callers() {
            state.is_watched = false;
        } else if was_quiet {
            if std::mem::replace(&mut state.is_driver_stalled, true) {
                state.turn();
            }
            // The driver may just have nothing to do. If it does run again, it also needs to know
            // that our turn has moved its timer.
            self.wake_driver.notify_one();
        }
        state.is_watched
    }
}

/// The driver task. Dropping it fails all operations, so that no caller waits forever.
struct DriverTask {
    shared: Arc<Shared>,
    /// Only `None` while dropping.
    socket: Option<AsyncFd<OwnedFd>>,
}

impl DriverTask {
    /// Runs a turn whenever a caller, the socket or a timer needs one.
    async fn run(self) {
        let Some(socket) = &self.socket else { return };
        loop {
            let (callers, timeout) = {
                let Ok(mut state) = self.shared.running() else {
                    return;
                };
                state.is_driver_quiet = false;
                state.is_driver_stalled = false;
                (state.pending_calls.len(), state.turn())
            };
            tokio::select! {
                () = self.shared.wake_driver.notified() => {
                    // A multi-threaded runtime runs a woken task next, so we would send each call
                    // before the next caller has run. A single caller has no one to wait for.
                    if callers > 1 {
                        requeue().await;
                    }
                }
                ready = socket.readable() => match ready {
                    // The next turn drains the socket.
                    Ok(mut ready) => ready.clear_ready(),
                    Err(_) => return,
                },
                () = tokio::time::sleep(timeout) => {}
            }
        }
    }
}

impl Drop for DriverTask {
    fn drop(&mut self) {
        if let Ok(mut state) = self.shared.running() {
            state.has_ended = true;
            state.cancel_all(CallErrorKind::ClientStopped, RUNTIME_ENDED);
        }
        if self.shared.origin.is_inherited() {
            // The epoll instance is shared, so this would deregister the parent's socket.
            std::mem::forget(self.socket.take());
        }

        let Some(mut state) = self.shared.state() else {
            return;
        };
        state.pending_calls.clear();
        state.waiting_reads.clear();
        state.pending_closes.clear();
        state.pending_renewals.clear();
        for mut queue in std::mem::take(&mut state.queues).into_values() {
            queue.wake();
        }
    }
}

/// Moves the current task to the back of its worker's run queue.
///
/// `tokio::task::yield_now` would wait until the worker next polls for I/O instead. That costs a
/// system call, and takes dozens of turns of other tasks if the worker is busy.
async fn requeue() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

impl State {
    fn has_waiting_callers(&self) -> bool {
        self.pending_calls.len() > self.waiting_reads.len()
            || self
                .waiting_reads
                .values()
                .any(|read| read.is_awaited_elsewhere)
            || !self.pending_closes.is_empty()
            || !self.pending_renewals.is_empty()
            || self.queues.values().any(|queue| queue.is_awaited_elsewhere)
    }

    /// Does I/O and dispatches completions and events.
    ///
    /// Returns the maximum delay until the next turn.
    fn turn(&mut self) -> Duration {
        match self.connection.poll() {
            Ok(completions) => self.complete(completions),
            Err(error) => {
                tracing::warn!(%error, "the client's socket failed");
                let reason = format!("the client's socket failed: {error}");
                self.cancel_all(CallErrorKind::Cancelled, &reason);
            }
        }

        if !self.queues.is_empty() && self.deliver_events() {
            // Send the acknowledgement. The next turn will notice a socket error.
            _ = self.connection.flush();
        }

        if !self.connection.core().core().is_updating() {
            for caller in self.pending_closes.drain(..) {
                _ = caller.send(());
            }
        }
        if !self.pending_renewals.is_empty() {
            self.complete_renewals();
        }

        let timeout = self.connection.poll_after();
        self.pending_renewals.first().map_or(timeout, |oldest| {
            timeout.min(oldest.deadline.since(self.connection.now()))
        })
    }

    /// Notifies the callers whose renewal is confirmed. The others are dropped at their deadline,
    /// or if no renewal is in progress any more, which they see as failure.
    fn complete_renewals(&mut self) {
        let used_at = self.connection.core().core().session_used();
        let is_confirmed = |renewal: &mut Renewal| used_at >= Some(renewal.requested_at);
        for renewal in self.pending_renewals.extract_if(.., is_confirmed) {
            _ = renewal.caller.send(());
        }

        let is_renewing = self.connection.core().core().is_renewing();
        let now = self.connection.now();
        self.pending_renewals
            .retain(|renewal| is_renewing && now < renewal.deadline);
    }

    fn deliver_events(&mut self) -> bool {
        let mut has_any = false;
        while let Some(event) = self.connection.poll_event() {
            for queue in self.queues.values_mut() {
                queue.push(event.clone());
            }
            has_any = true;
        }
        has_any
    }

    fn complete(&mut self, completions: Vec<Completion>) {
        for completion in completions {
            if let Some(read) = self.waiting_reads.remove(&completion.ticket) {
                read.waiter.record(self.connection.now(), &completion);
            }
            if let Some(caller) = self.pending_calls.remove(&completion.ticket) {
                // The caller may have dropped its future.
                _ = caller.send(self.connection.result(completion.outcome));
            }
        }
    }

    /// Fails all operations. They are cancelled in the core, which knows which ones were never
    /// sent.
    fn cancel_all(&mut self, kind: CallErrorKind, reason: &str) {
        #[expect(clippy::disallowed_methods, reason = "the order doesn't matter")]
        let tickets = self.pending_calls.keys().copied();
        for completion in self.connection.cancel_and_collect(tickets) {
            self.waiting_reads.remove(&completion.ticket);
            if let Some(caller) = self.pending_calls.remove(&completion.ticket) {
                let answer = self
                    .connection
                    .result_of_cancelled(completion.outcome, kind, reason);
                _ = caller.send(answer);
            }
        }
    }
}

/// An operation in flight, cancelled if dropped before it completes.
struct Operation<'a> {
    shared: &'a Shared,
    ticket: Ticket,
    is_complete: bool,
}

impl<'a> Operation<'a> {
    /// Queues an operation.
    fn submit(
        shared: &'a Arc<Shared>,
        class: Class,
        request: Bytes,
        caller: oneshot::Sender<CallResult>,
    ) -> Result<Self, CallError> {
        let ticket = shared.start(|state| {
            let submitted = state.connection.submit(class, request);
            submitted.inspect(|ticket| _ = state.pending_calls.insert(*ticket, caller))
        })??;
        Ok(Self {
            shared,
            ticket,
            is_complete: false,
        })
    }
}

impl Drop for Operation<'_> {
    fn drop(&mut self) {
        if !self.is_complete {
            self.shared.cancel(self.ticket);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_subscription_learns_what_it_has_missed() {
        let mut queue = EventQueue::default();
        let fitting = (QUEUE_BYTES_MAX / MESSAGE_COST) as u64;
        let message = |number| Notification::Event {
            number,
            body: Bytes::new(),
        };
        for number in 1..=fitting + 2 {
            queue.push(message(number));
        }
        queue.push(Notification::Missed { count: 3 });
        queue.push(Notification::SessionEnded);

        for number in 1..=fitting {
            assert_eq!(queue.pop(), Some(message(number)));
        }
        assert_eq!(queue.pop(), Some(Notification::Missed { count: 5 }));
        assert_eq!(
            (queue.pop(), queue.pop()),
            (Some(Notification::SessionEnded), None)
        );

        queue.push(message(1));
        let lost = |seconds| Notification::ContactLost {
            silence: Duration::from_secs(seconds),
        };
        queue.push(lost(1));
        queue.push(lost(2));
        assert_eq!(
            [(); 3].map(|()| queue.pop()),
            [Some(message(1)), Some(lost(2)), None]
        );
    }
}
