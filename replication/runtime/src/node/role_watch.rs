//! Publishes a node's role and readiness to the application.
//!
//! The application reads them from a [`RoleWatch`], which stays valid when the node restarts. The
//! running node updates the watch through a [`Publisher`]. The network thread must not block, so if
//! a reader holds the lock, it publishes the new role in the next iteration of its loop instead.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use hovercraft_core::consensus::Role;
use hovercraft_core::node::NotReady;
use r2p2::Instant;
use r2p2_udp::Clock;

use super::block_on::block_on;

/// Why a running node isn't ready.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Unready {
    /// The node isn't a member of a cluster yet.
    #[error("it is waiting for its cluster to add it, or for a new cluster to be initialized")]
    Waiting,
    /// The replication protocol reports a reason.
    #[error(transparent)]
    Protocol(NotReady),
    /// The node hasn't applied all committed entries.
    #[error("it has not caught up with the leader")]
    Lagging,
}

#[derive(Debug)]
struct Shared {
    clock: Clock,
    is_leader: AtomicBool,
    turns: AtomicU64,
    /// In nanoseconds of `clock`, or 0 if not ready.
    ready_until: AtomicU64,
    /// Lets the publisher skip the lock unless a task is waiting for readiness.
    is_ready_awaited: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    role: Role,
    /// Starts at 1, and increments on each role change.
    role_changes: u64,
    unready: Unready,
    has_ended: bool,
    /// Keyed by [`Waiter`] id.
    wakers: BTreeMap<u64, Waker>,
    last_waiter_id: u64,
}

impl State {
    fn set_role(&mut self, role: Role) {
        if role != self.role {
            self.role_changes += 1;
        }
        self.role = role;
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn try_lock(&self) -> Option<MutexGuard<'_, State>> {
        match self.state.try_lock() {
            Ok(state) => Some(state),
            Err(TryLockError::Poisoned(poisoned)) => Some(poisoned.into_inner()),
            Err(TryLockError::WouldBlock) => None,
        }
    }
}

fn wake_all(mut state: MutexGuard<'_, State>) {
    let wakers = std::mem::take(&mut state.wakers);
    drop(state);
    for waker in wakers.into_values() {
        waker.wake();
    }
}

/// The network thread's end of a [`RoleWatch`]. Dropping it publishes an unready follower.
#[derive(Debug)]
pub struct Publisher {
    shared: Arc<Shared>,
    /// How much later this run's clock started than the watch's.
    clock_offset: Duration,
    role: Role,
    ready_until: Option<Instant>,
    unready: Unready,
}

impl Publisher {
    /// Publishes the role, and the time until which the node is ready (`None` if it isn't).
    pub fn publish(&mut self, role: Role, ready_until: Option<Instant>) {
        // Only this thread writes the counter, so no atomic add is needed.
        let turns = self.shared.turns.load(Ordering::Relaxed);
        self.shared.turns.store(turns + 1, Ordering::Relaxed);
        // Publish the role first, so that a task woken by readiness sees it.
        if role != self.role {
            self.publish_role(role);
        }
        if ready_until != self.ready_until {
            self.publish_readiness(ready_until);
        }
    }

    /// Sets the reason to report whenever the node isn't ready.
    pub fn set_unready_reason(&mut self, unready: Unready) {
        if unready != self.unready
            && let Some(mut state) = self.shared.try_lock()
        {
            state.unready = unready;
            self.unready = unready;
        }
    }

    #[cold]
    fn publish_role(&mut self, role: Role) {
        self.shared
            .is_leader
            .store(role == Role::Leader, Ordering::Relaxed);

        let Some(mut state) = self.shared.try_lock() else {
            return;
        };
        state.set_role(role);
        self.role = role;
        wake_all(state);
    }

    /// Publishes the readiness deadline on the watch's clock, and wakes the tasks that await it.
    fn publish_readiness(&mut self, ready_until: Option<Instant>) {
        self.ready_until = ready_until;
        let offset = self.clock_offset.as_nanos() as u64;
        // 0 is reserved for "not ready".
        let nanos = ready_until.map_or(0, |at| at.as_nanos().saturating_add(offset).max(1));

        // `RoleWatch::ready` accesses these two atomics in the opposite order, so at least one side
        // sees the other's write.
        self.shared.ready_until.store(nanos, Ordering::SeqCst);
        if ready_until.is_some() && self.shared.is_ready_awaited.swap(false, Ordering::SeqCst) {
            // Block rather than defer, because an idle node may have no next turn.
            wake_all(self.shared.lock());
        }
    }
}

impl Drop for Publisher {
    fn drop(&mut self) {
        self.shared.is_leader.store(false, Ordering::Relaxed);
        self.shared.ready_until.store(0, Ordering::SeqCst);

        let mut state = self.shared.lock();
        state.set_role(Role::Follower);
        state.unready = Unready::Lagging;
        wake_all(state);
    }
}

/// A node's role and readiness, across restarts.
#[derive(Clone, Debug)]
pub struct RoleWatch(Arc<Shared>);

impl Default for RoleWatch {
    fn default() -> Self {
        let state = State {
            role: Role::Follower,
            role_changes: 1,
            unready: Unready::Lagging,
            has_ended: false,
            wakers: BTreeMap::new(),
            last_waiter_id: 0,
        };
        Self(Arc::new(Shared {
            clock: Clock::new(),
            is_leader: AtomicBool::new(false),
            turns: AtomicU64::new(0),
            ready_until: AtomicU64::new(0),
            is_ready_awaited: AtomicBool::new(false),
            state: Mutex::new(state),
        }))
    }
}

impl RoleWatch {
    /// Creates the publisher for one run.
    ///
    /// `clock` must be younger than this watch, and the previous publisher must have been dropped.
    pub fn publisher(&self, clock: Clock) -> Publisher {
        Publisher {
            shared: Arc::clone(&self.0),
            clock_offset: self.0.clock.now().since(clock.now()),
            role: Role::Follower,
            ready_until: None,
            unready: Unready::Lagging,
        }
    }

    /// Signals that the node won't run again, which ends all waits.
    pub fn end(&self) {
        let mut state = self.0.lock();
        state.has_ended = true;
        wake_all(state);
    }

    /// Returns whether the node believes that it's the leader.
    pub fn is_leader(&self) -> bool {
        self.0.is_leader.load(Ordering::Relaxed)
    }

    /// Returns the total number of network loop turns.
    pub fn turns(&self) -> u64 {
        self.0.turns.load(Ordering::Relaxed)
    }

    /// Returns whether the last published readiness still holds.
    pub fn is_ready(&self) -> bool {
        let ready_until = self.0.ready_until.load(Ordering::SeqCst);
        ready_until > 0 && self.0.clock.now() <= Instant::from_nanos(ready_until)
    }

    /// Returns why the node isn't ready, or `None` if it is.
    pub fn unready(&self) -> Option<Unready> {
        if self.is_ready() {
            None
        } else {
            Some(self.0.lock().unready)
        }
    }

    /// Waits until the node is ready. Returns `false` if [`end`](Self::end) is called first.
    pub async fn ready(&self) -> bool {
        let waiter = Waiter::new(&self.0);
        let check = |state: &State| {
            self.0.is_ready_awaited.store(true, Ordering::SeqCst);
            if state.has_ended {
                Some(false)
            } else if self.is_ready() {
                Some(true)
            } else {
                None
            }
        };
        poll_fn(|context| waiter.poll(context, check)).await
    }

    /// Waits until [`end`](Self::end) has been called.
    pub async fn ended(&self) {
        let waiter = Waiter::new(&self.0);
        let check = |state: &State| if state.has_ended { Some(()) } else { None };
        poll_fn(|context| waiter.poll(context, check)).await;
    }

    /// Subscribes to the node's role changes.
    pub fn role_changes(&self) -> RoleChanges {
        RoleChanges {
            waiter: Waiter::new(&self.0),
            seen_changes: 0,
        }
    }
}

/// A task's waker slot, freed on drop so that cancelled waits don't leak.
#[derive(Debug)]
struct Waiter {
    shared: Arc<Shared>,
    id: u64,
}

impl Waiter {
    fn new(shared: &Arc<Shared>) -> Self {
        let mut state = shared.lock();
        state.last_waiter_id += 1;
        Self {
            shared: Arc::clone(shared),
            id: state.last_waiter_id,
        }
    }

    /// Ready once `check` returns `Some`. Otherwise the task is woken on the next change.
    fn poll<T>(&self, context: &Context<'_>, check: impl FnOnce(&State) -> Option<T>) -> Poll<T> {
        let mut state = self.shared.lock();
        if let Some(result) = check(&state) {
            return Poll::Ready(result);
        }

        let replaced = state.wakers.insert(self.id, context.waker().clone());
        // Unlock first, because dropping a waker can drop its task, and with it another waiter.
        drop(state);
        drop(replaced);
        Poll::Pending
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        // Drop the waker after unlocking, as in `poll`.
        let _waker = self.shared.lock().wakers.remove(&self.id);
    }
}

/// A node's current role, followed by each later one.
///
/// A slow reader may miss intermediate roles, but never the latest. A restarting node is a
/// follower. The sequence ends when the node stops for good.
///
/// Iterating blocks the thread. In async code, on any runtime, call [`changed`](Self::changed)
/// instead.
#[derive(Debug)]
pub struct RoleChanges {
    waiter: Waiter,
    seen_changes: u64,
}

impl RoleChanges {
    /// Waits for the node's role to change, and returns the new one.
    ///
    /// The first call returns the current role immediately. Returns `None` once the node has
    /// stopped.
    ///
    /// This method is cancel safe: dropping the future doesn't lose a change.
    pub async fn changed(&mut self) -> Option<Role> {
        poll_fn(|context| self.poll_changed(context)).await
    }

    fn poll_changed(&mut self, context: &Context<'_>) -> Poll<Option<Role>> {
        self.waiter.poll(context, |state| {
            if state.has_ended {
                return Some(None);
            }
            if self.seen_changes == state.role_changes {
                return None;
            }
            self.seen_changes = state.role_changes;
            Some(Some(state.role))
        })
    }
}

impl Iterator for RoleChanges {
    type Item = Role;

    fn next(&mut self) -> Option<Role> {
        block_on(self.changed())
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::atomic::AtomicUsize;
    use std::task::Wake;

    use super::*;

    #[derive(Default)]
    struct Count(AtomicUsize);

    impl Wake for Count {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    fn channel() -> (Publisher, RoleWatch) {
        let role_watch = RoleWatch::default();
        (role_watch.publisher(Clock::new()), role_watch)
    }

    #[test]
    fn a_reader_gets_the_present_role_and_then_every_later_one() {
        let (mut publisher, role_watch) = channel();
        let mut changes = role_watch.role_changes();
        assert_eq!(changes.next(), Some(Role::Follower));

        publisher.publish(Role::Leader, None);
        assert!(role_watch.is_leader());
        assert_eq!(changes.next(), Some(Role::Leader));
        publisher.publish(Role::Candidate, None);
        publisher.publish(Role::Follower, None);
        assert_eq!(
            changes.next(),
            Some(Role::Follower),
            "only the latest role counts"
        );

        publisher.publish(Role::Leader, None);
        assert_eq!(changes.next(), Some(Role::Leader));
        drop(publisher);
        assert_eq!(
            changes.next(),
            Some(Role::Follower),
            "a node that restarts does not lead"
        );

        let reader = std::thread::spawn(move || changes.next());
        role_watch.end();
        assert_eq!(reader.join().expect("the reader does not panic"), None);
        assert!(!role_watch.is_leader());
    }

    #[test]
    fn a_task_is_woken_by_a_change_and_by_the_end() {
        let count = Arc::new(Count::default());
        let waker = Waker::from(Arc::clone(&count));
        let context = Context::from_waker(&waker);
        let (mut publisher, role_watch) = channel();
        let mut changes = role_watch.role_changes();
        assert_eq!(
            changes.poll_changed(&context),
            Poll::Ready(Some(Role::Follower))
        );
        for _ in 0..3 {
            assert_eq!(changes.poll_changed(&context), Poll::Pending);
        }

        publisher.publish(Role::Follower, None);
        assert_eq!(count.0.load(Ordering::SeqCst), 0, "the role is the same");
        publisher.publish(Role::Leader, None);
        assert_eq!(count.0.load(Ordering::SeqCst), 1);
        assert_eq!(
            changes.poll_changed(&context),
            Poll::Ready(Some(Role::Leader))
        );
        assert_eq!(changes.poll_changed(&context), Poll::Pending);

        role_watch.end();
        assert_eq!(count.0.load(Ordering::SeqCst), 2);
        assert_eq!(changes.poll_changed(&context), Poll::Ready(None));

        drop(role_watch.role_changes());
        assert!(role_watch.0.lock().wakers.is_empty());
    }

    #[test]
    fn a_change_is_published_later_if_a_reader_holds_the_lock() {
        let (mut publisher, role_watch) = channel();
        let mut changes = role_watch.role_changes();
        assert_eq!(changes.next(), Some(Role::Follower));
        let held = role_watch.0.lock();
        publisher.publish(Role::Leader, None);
        drop(held);
        assert_eq!(role_watch.0.lock().role, Role::Follower);
        publisher.publish(Role::Leader, None);
        assert_eq!(changes.next(), Some(Role::Leader));
    }

    #[test]
    fn a_node_is_ready_until_the_published_time() {
        let (mut publisher, role_watch) = channel();
        assert!(!role_watch.is_ready());
        publisher.publish(Role::Follower, Some(Instant::FAR_FUTURE));
        assert_eq!(role_watch.unready(), None);

        let expired = role_watch.0.clock.now() + publisher.clock_offset;
        publisher.publish(Role::Follower, Some(Instant::ZERO));
        while role_watch.0.clock.now() <= expired {}
        assert_eq!(role_watch.unready(), Some(Unready::Lagging));

        publisher.publish(Role::Follower, None);
        publisher.set_unready_reason(Unready::Waiting);
        assert_eq!(role_watch.unready(), Some(Unready::Waiting));
    }

    #[test]
    fn a_wait_for_readiness_outlasts_a_restart_and_a_cancelled_one_leaves_no_waker() {
        let count = Arc::new(Count::default());
        let waker = Waker::from(Arc::clone(&count));
        let mut context = Context::from_waker(&waker);
        let (publisher, role_watch) = channel();
        assert_eq!(pin!(role_watch.ready()).poll(&mut context), Poll::Pending);
        assert!(role_watch.0.lock().wakers.is_empty());

        let mut ready = pin!(role_watch.ready());
        drop(publisher);
        assert_eq!(ready.as_mut().poll(&mut context), Poll::Pending);
        let mut publisher = role_watch.publisher(Clock::new());
        publisher.publish(Role::Follower, Some(Instant::FAR_FUTURE));
        assert_eq!(count.0.load(Ordering::SeqCst), 1);
        assert_eq!(ready.poll(&mut context), Poll::Ready(true));
    }
}
