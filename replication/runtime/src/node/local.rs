//! Passes local reads between the application's threads and the node's.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{self, Poll};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::Position;
use hovercraft_core::applier::{
    Applier, LocalAnswer, LocalQuery, LocalReadError, LocalReadId, Unavailable,
};
use hovercraft_core::client::CallError;
use hovercraft_core::node::{LocalRead, Node, StatusReport};
use hovercraft_core::service::Metrics;
use r2p2::Instant;
use r2p2_udp::{Clock, Waker};

use super::block_on::{block_on, block_on_until};

/// Timeout for the service's metrics. It's short because a scrape of the node's own metrics waits
/// for it.
const METRICS_TIMEOUT: Duration = Duration::from_millis(500);

/// How often to look for a node that is between two phases of its start.
const ATTACH_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A handle for reading an in-process node's replica, without the network.
///
/// Create it once, and pass a clone in [`DriverParts`](super::DriverParts) on every start. Calls
/// fail while no node is running. The futures work on any executor, because the node's threads
/// enforce the deadlines, and dropping one cancels its call.
#[derive(Clone, Default)]
pub struct LocalReplica(Arc<Shared>);

#[derive(Default)]
struct Shared {
    /// Lets the network thread check the [`Inbox`] without locking.
    has_events: AtomicBool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// `None` while no node is running.
    network_waker: Option<Waker>,
    /// `false` while the node waits to become a member, when it can only report its status.
    has_replica: bool,
    next_id: u64,
    /// One entry per live future.
    calls: BTreeMap<LocalReadId, Call>,
    inbox: Inbox,
}

/// Events that haven't reached the node core yet.
///
/// They need no limit of their own: each submitted read belongs to a live future, and the rest
/// concern reads that the core has admitted.
#[derive(Default)]
struct Inbox {
    submitted: BTreeMap<LocalReadId, SubmittedRead>,
    cancelled: BTreeSet<LocalReadId>,
    finished: Vec<LocalReadId>,
    is_status_requested: bool,
}

struct SubmittedRead {
    query: LocalQuery,
    after: Position,
}

enum Query {
    Service(SubmittedRead),
    Status,
}

enum Answer {
    Service(LocalAnswer),
    Status(Box<StatusReport>),
}

enum Call {
    Waiting {
        is_for_status: bool,
        waker: Option<task::Waker>,
    },
    Done(Result<Answer, LocalReadError>),
}

impl LocalReplica {
    /// Creates a handle that isn't attached to a node yet.
    pub fn new() -> Self {
        Self::default()
    }

    /// Executes a read on this node's replica once it has reached `after`.
    ///
    /// Pass `Position::default()` to read without waiting.
    ///
    /// # Errors
    /// Fails if the replica can't be read, doesn't reach `after` within the client timeout, or
    /// fails the request.
    pub async fn read(&self, request: Bytes, after: Position) -> Result<Bytes, CallError> {
        let query = Query::Service(SubmittedRead {
            query: LocalQuery::Request(request),
            after,
        });
        match self.call(query).await? {
            Answer::Service(LocalAnswer::Reply(reply)) => Ok(reply),
            _ => unreachable!("a request is answered with a reply"),
        }
    }

    /// Like [`read`](Self::read), but blocks the thread.
    pub fn blocking_read(&self, request: Bytes, after: Position) -> Result<Bytes, CallError> {
        block_on(self.read(request, after))
    }

    /// Collects the service's metrics from this node's replica.
    ///
    /// # Errors
    /// Fails if the replica can't be read, or the service is busy, panics or produces invalid
    /// metrics.
    pub async fn service_metrics(&self) -> Result<Metrics, LocalReadError> {
        let query = Query::Service(SubmittedRead {
            query: LocalQuery::Metrics,
            after: Position::default(),
        });
        match self.call(query).await? {
            Answer::Service(LocalAnswer::Metrics(metrics)) => Ok(*metrics),
            _ => unreachable!("a query for metrics is answered with metrics"),
        }
    }

    /// Like [`service_metrics`](Self::service_metrics), but blocks the thread.
    ///
    /// It times out even if the network thread hangs, so that a health check can still report the
    /// hang.
    pub fn blocking_service_metrics(&self) -> Result<Metrics, LocalReadError> {
        let clock = Clock::new();
        let deadline = clock.now() + 2 * METRICS_TIMEOUT;
        block_on_until(self.service_metrics(), clock, deadline)
            .unwrap_or(Err(LocalReadError::Timeout))
    }

    /// Returns the node's status report, or `None` if its network thread doesn't provide one within
    /// `timeout`.
    pub fn blocking_status(&self, timeout: Duration) -> Option<StatusReport> {
        let clock = Clock::new();
        let deadline = clock.now() + timeout;
        while clock.now() < deadline {
            if let Some(status) = block_on_until(self.status(), clock, deadline)? {
                return Some(status);
            }
            // Nothing is attached while a node that has just been added opens its new store.
            thread::park_timeout(ATTACH_POLL_INTERVAL);
        }
        None
    }

    /// Returns the node's status report, or `None` if it isn't running.
    pub async fn status(&self) -> Option<StatusReport> {
        match self.call(Query::Status).await.ok()? {
            Answer::Status(status) => Some(*status),
            Answer::Service(_) => unreachable!("a query for the status is answered with a status"),
        }
    }

    async fn call(&self, query: Query) -> Result<Answer, LocalReadError> {
        let pending = self.submit(query)?;
        poll_fn(|context| pending.poll(context)).await
    }

    /// Registers a call and wakes the network thread to handle it.
    fn submit(&self, query: Query) -> Result<PendingCall<'_>, LocalReadError> {
        let mut state = self.lock();
        let is_for_status = matches!(query, Query::Status);
        if state.network_waker.is_none() || !(is_for_status || state.has_replica) {
            return Err(LocalReadError::Unavailable(Unavailable::NotRunning));
        }

        let id = LocalReadId(state.next_id);
        state.next_id += 1;
        state.calls.insert(
            id,
            Call::Waiting {
                is_for_status,
                waker: None,
            },
        );
        match query {
            Query::Service(read) => _ = state.inbox.submitted.insert(id, read),
            Query::Status => state.inbox.is_status_requested = true,
        }

        self.wake_network(state);
        Ok(PendingCall { replica: self, id })
    }

    /// Attaches a starting node. `network` wakes its network thread, and `timeout` applies to
    /// reads.
    pub(super) fn attach(&self, network: Waker, timeout: Duration) -> Attachment {
        self.attach_with(network, Some(timeout))
    }

    /// Attaches a node that is waiting to become a member. Reads still fail.
    pub(super) fn attach_waiting(&self, network: Waker) -> Attachment {
        self.attach_with(network, None)
    }

    fn attach_with(&self, network: Waker, read_timeout: Option<Duration>) -> Attachment {
        let mut state = self.lock();
        state.network_waker = Some(network);
        state.has_replica = read_timeout.is_some();
        state.inbox = Inbox::default();
        Attachment {
            replica: self.clone(),
            timeout: read_timeout.unwrap_or_default(),
        }
    }

    #[inline]
    pub(super) fn deliver_replies(&self, applier: &mut Applier) {
        if applier.has_local_replies() {
            self.deliver_all(applier);
        }
    }

    /// Completes the answered calls, and queues their ids so that the core frees their slots.
    #[inline(never)]
    fn deliver_all(&self, applier: &mut Applier) {
        let mut state = self.lock();
        let mut wakers = Vec::new();
        for reply in applier.take_local_replies() {
            state.inbox.finished.push(reply.id);
            if let Some(call) = state.calls.get_mut(&reply.id) {
                wakers.extend(call.complete(reply.result.map(Answer::Service)));
            }
        }

        // Freeing the slots is urgent only if another read may be waiting for one.
        let any_waiting = state
            .calls
            .values()
            .any(|call| matches!(call, Call::Waiting { .. }));
        if any_waiting {
            self.wake_network(state);
        } else {
            self.0.has_events.store(true, Ordering::Release);
            drop(state);
        }
        wake_all(wakers);
    }

    fn wake_network(&self, state: MutexGuard<'_, State>) {
        self.0.has_events.store(true, Ordering::Release);
        let network = state.network_waker.clone();
        drop(state);
        if let Some(network) = network {
            network.wake();
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn wake_all(wakers: Vec<task::Waker>) {
    for waker in wakers {
        waker.wake();
    }
}

impl fmt::Debug for LocalReplica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalReplica").finish_non_exhaustive()
    }
}

impl Call {
    /// Stores the result unless there already is one, and returns the caller's waker.
    fn complete(&mut self, result: Result<Answer, LocalReadError>) -> Option<task::Waker> {
        let Self::Waiting { waker, .. } = self else {
            return None;
        };
        let waker = waker.take();
        *self = Self::Done(result);
        waker
    }
}

/// The caller's side of a call. Dropping it cancels the call.
struct PendingCall<'a> {
    replica: &'a LocalReplica,
    id: LocalReadId,
}

impl PendingCall<'_> {
    fn poll(&self, context: &task::Context<'_>) -> Poll<Result<Answer, LocalReadError>> {
        let mut state = self.replica.lock();
        if let Some(Call::Waiting { waker, .. }) = state.calls.get_mut(&self.id) {
            *waker = Some(context.waker().clone());
            return Poll::Pending;
        }

        match state.calls.remove(&self.id) {
            Some(Call::Done(result)) => Poll::Ready(result),
            _ => unreachable!("a call is not polled after its result"),
        }
    }
}

impl Drop for PendingCall<'_> {
    fn drop(&mut self) {
        let mut state = self.replica.lock();
        let call = state.calls.remove(&self.id);
        let is_unanswered_read = matches!(
            call,
            Some(Call::Waiting {
                is_for_status: false,
                ..
            })
        );
        // A read that is no longer in the inbox has reached the core, which must cancel it.
        if is_unanswered_read && state.inbox.submitted.remove(&self.id).is_none() {
            // No need to wake the network thread, since the core sees this before the next read.
            state.inbox.cancelled.insert(self.id);
            self.replica.0.has_events.store(true, Ordering::Release);
        }

        // Dropping a waker runs executor code, which must not happen under the lock.
        drop(state);
        drop(call);
    }
}

/// The network thread's side of a [`LocalReplica`]. Dropping it fails all pending calls.
pub(super) struct Attachment {
    replica: LocalReplica,
    timeout: Duration,
}

impl Attachment {
    #[inline]
    pub(super) fn has_events(&self) -> bool {
        self.replica.0.has_events.load(Ordering::Acquire)
    }

    /// Passes finished, cancelled and new reads to `node`.
    ///
    /// Returns whether a status report was requested.
    pub(super) fn forward_events(&self, now: Instant, node: &mut Node) -> bool {
        let mut state = self.replica.lock();
        self.replica.0.has_events.store(false, Ordering::Relaxed);
        let inbox = std::mem::take(&mut state.inbox);
        drop(state);

        if !inbox.cancelled.is_empty() {
            node.cancel_local_reads(&inbox.cancelled);
        }
        for id in inbox.finished {
            node.handle_local_read_finished(now, id);
        }
        for (id, SubmittedRead { query, after }) in inbox.submitted {
            let timeout = if query == LocalQuery::Metrics {
                METRICS_TIMEOUT
            } else {
                self.timeout
            };
            let deadline = now + timeout;
            node.read_locally(
                now,
                LocalRead {
                    id,
                    query,
                    after,
                    deadline,
                },
            );
        }
        inbox.is_status_requested
    }

    /// Returns how long a local read may take, if any caller is waiting for one.
    pub(super) fn timeout_if_awaited(&self) -> Option<Duration> {
        let is_awaited = |call: &Call| {
            matches!(
                call,
                Call::Waiting {
                    is_for_status: false,
                    ..
                }
            )
        };
        let state = self.replica.lock();
        state.calls.values().any(is_awaited).then_some(self.timeout)
    }

    /// Returns whether a status report was requested, for a node without a core.
    pub(super) fn take_status_request(&self) -> bool {
        std::mem::take(&mut self.replica.lock().inbox.is_status_requested)
    }

    pub(super) fn fail(&self, id: LocalReadId, error: LocalReadError) {
        let waker = self
            .replica
            .lock()
            .calls
            .get_mut(&id)
            .and_then(|call| call.complete(Err(error)));
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Completes every call that is waiting for a status report.
    pub(super) fn answer_status(&self, status: &StatusReport) {
        let mut state = self.replica.lock();
        let waiting = state.calls.values_mut().filter(|call| {
            matches!(
                call,
                Call::Waiting {
                    is_for_status: true,
                    ..
                }
            )
        });
        let wakers: Vec<_> = waiting
            .filter_map(|call| call.complete(Ok(Answer::Status(Box::new(status.clone())))))
            .collect();

        drop(state);
        wake_all(wakers);
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        let stopped = || Err(LocalReadError::Unavailable(Unavailable::NotRunning));
        let mut state = self.replica.lock();
        state.network_waker = None;
        state.inbox = Inbox::default();
        let wakers: Vec<_> = state
            .calls
            .values_mut()
            .filter_map(|call| call.complete(stopped()))
            .collect();

        drop(state);
        wake_all(wakers);
    }
}

#[cfg(test)]
mod tests {
    use hovercraft_core::client::{CallErrorKind, Executed};

    use super::*;
    use crate::node::block_on::poll_on_thread;

    fn attach(replica: &LocalReplica) -> Attachment {
        replica.attach(Waker::new(|| ()), Duration::from_secs(1))
    }

    #[test]
    fn calls_fail_while_no_node_runs_and_when_it_stops() {
        let replica = LocalReplica::new();
        let before = replica
            .blocking_read(Bytes::new(), Position::default())
            .unwrap_err();
        assert_eq!(
            (before.kind(), before.executed()),
            (CallErrorKind::Unavailable, Executed::No)
        );

        for _start in 0..2 {
            let attachment = attach(&replica);
            let mut read = Box::pin(replica.read(Bytes::new(), Position::default()));
            assert!(poll_on_thread(read.as_mut()).is_pending());
            assert!(attachment.has_events());

            drop(attachment);
            assert_eq!(block_on(read), Err(before.clone()));
        }
    }

    #[test]
    fn a_waiting_node_reports_its_status_unless_it_hangs_and_refuses_reads() {
        let replica = LocalReplica::new();
        let attachment = replica.attach_waiting(Waker::new(|| ()));
        let read = replica.blocking_read(Bytes::new(), Position::default());
        assert_eq!(read.unwrap_err().kind(), CallErrorKind::Unavailable);
        assert!(!attachment.take_status_request());

        let mut status = Box::pin(replica.status());
        assert!(poll_on_thread(status.as_mut()).is_pending());
        assert!(attachment.take_status_request());
        attachment.answer_status(&StatusReport::default());
        assert!(block_on(status).is_some());

        assert!(replica.blocking_status(Duration::from_millis(1)).is_none());
        assert!(replica.lock().calls.is_empty());
    }

    #[test]
    fn a_dropped_future_leaves_nothing_behind_or_cancels_its_read() {
        let replica = LocalReplica::new();
        let _attachment = attach(&replica);

        for is_with_core in [false, true] {
            let mut read = Box::pin(replica.read(Bytes::new(), Position::default()));
            assert!(poll_on_thread(read.as_mut()).is_pending());
            if is_with_core {
                replica.lock().inbox = Inbox::default();
            }
            drop(read);

            let state = replica.lock();
            assert!(state.calls.is_empty() && state.inbox.submitted.is_empty());
            assert_eq!(state.inbox.cancelled.len(), usize::from(is_with_core));
        }
    }
}
