//! Tells the application which role its node has, and whether the node is ready.
//!
//! A [`RoleWatch`] outlives restarts of the node. Each run has a [`Publisher`], with which the
//! network thread publishes both. If a reader holds the lock, that thread publishes a new role in
//! its next loop iteration instead of waiting.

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

/// The reason why a running node is not ready.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Unready {
    /// The node is not a member of a cluster yet.
    #[error("it waits until its cluster adds it, or until a new cluster is initialized")]
    Waiting,
    /// The replication protocol knows a reason.
    #[error(transparent)]
    Protocol(NotReady),
    /// The node has not executed all committed entries.
    #[error("it has not caught up with the leader")]
    Lagging,
}

/// The state that the network thread publishes, and other threads of the process read.
#[derive(Debug)]
struct Shared {
    clock: Clock,
    leads: AtomicBool,
    /// Number of loop iterations of the network thread so far.
    turns: AtomicU64,
    /// Time until which the node is ready, in nanoseconds of `clock`; 0 if it is not ready.
    ready_until: AtomicU64,
    /// Whether a task waits for readiness. Otherwise the publisher does not take the lock for it.
    is_ready_awaited: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    role: Role,
    /// Counter of the node's role changes, by which readers notice a new role. It starts at 1.
    number: u64,
    unready: Unready,
    has_ended: bool,
    /// Wakers of the waiting tasks, by the id of their [`Waiter`].
    wakers: BTreeMap<u64, Waker>,
    /// Number of [`Waiter`]s created so far, which gives each its id.
    waiters: u64,
}

impl State {
    fn set_role(&mut self, role: Role) {
        self.number += u64::from(role != self.role);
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

/// Releases the lock, and then wakes all waiting tasks.
fn wake_all(mut state: MutexGuard<'_, State>) {
    let wakers = std::mem::take(&mut state.wakers);
    drop(state);
    wakers.into_values().for_each(Waker::wake);
}

/// The network thread's end of a [`RoleWatch`]. Dropping it makes the node a follower that is not
/// ready.
#[derive(Debug)]
pub struct Publisher {
    shared: Arc<Shared>,
    /// How much later than the clock of the watch the clock of this run has started.
    clock_offset: Duration,
    role: Role,
    ready_until: Option<Instant>,
    unready: Unready,
}

impl Publisher {
    /// Publishes the node's Raft role, and the time until which it counts as ready (`None` if it is
    /// not).
    pub fn publish(&mut self, role: Role, ready_until: Option<Instant>) {
        // Only this thread writes the number, so it needs no atomic addition.
        self.shared.turns.store(
            self.shared.turns.load(Ordering::Relaxed) + 1,
            Ordering::Relaxed,
        );
        // The role comes first, so that a task that has waited for readiness sees it.
        if role != self.role {
            self.publish_role(role);
        }
        if ready_until != self.ready_until {
            self.publish_readiness(ready_until);
        }
    }

    /// Publishes the reason that applies whenever the node is not ready.
    pub fn explain(&mut self, unready: Unready) {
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
            .leads
            .store(role == Role::Leader, Ordering::Relaxed);
        let Some(mut state) = self.shared.try_lock() else {
            return;
        };
        state.set_role(role);
        self.role = role;
        wake_all(state);
    }

    fn publish_readiness(&mut self, ready_until: Option<Instant>) {
        self.ready_until = ready_until;
        let offset = self.clock_offset.as_nanos() as u64;
        let nanos = ready_until.map_or(0, |at| at.as_nanos().saturating_add(offset).max(1));

        // `RoleWatch::ready` accesses these two in the opposite order, so one side sees the other.
        self.shared.ready_until.store(nanos, Ordering::SeqCst);
        if ready_until.is_some() && self.shared.is_ready_awaited.swap(false, Ordering::SeqCst) {
            // This cannot be deferred, because an idle node may have no next iteration.
            wake_all(self.shared.lock());
        }
    }
}

impl Drop for Publisher {
    fn drop(&mut self) {
        self.shared.leads.store(false, Ordering::Relaxed);
        self.shared.ready_until.store(0, Ordering::SeqCst);
        let mut state = self.shared.lock();
        state.set_role(Role::Follower);
        state.unready = Unready::Lagging;
        wake_all(state);
    }
}

/// The role and the readiness of a node, across all its runs.
#[derive(Clone, Debug)]
pub struct RoleWatch(Arc<Shared>);

impl Default for RoleWatch {
    /// Creates the watch of a node that is a follower and not ready.
    fn default() -> Self {
        let state = State {
            role: Role::Follower,
            number: 1,
            unready: Unready::Lagging,
            has_ended: false,
            wakers: BTreeMap::new(),
            waiters: 0,
        };
        Self(Arc::new(Shared {
            clock: Clock::new(),
            leads: AtomicBool::new(false),
            turns: AtomicU64::new(0),
            ready_until: AtomicU64::new(0),
            is_ready_awaited: AtomicBool::new(false),
            state: Mutex::new(state),
        }))
    }
}

impl RoleWatch {
    /// Creates the publisher for a run whose times come from `clock`, which must be younger than
    /// this watch. The publisher of the previous run must have been dropped.
    pub fn publisher(&self, clock: Clock) -> Publisher {
        Publisher {
            shared: Arc::clone(&self.0),
            clock_offset: self.0.clock.now().since(clock.now()),
            role: Role::Follower,
            ready_until: None,
            unready: Unready::Lagging,
        }
    }

    /// Announces that the node will not run again, which ends all waits.
    pub fn end(&self) {
        let mut state = self.0.lock();
        state.has_ended = true;
        wake_all(state);
    }

    /// Whether the node is the leader, as far as it knows.
    pub fn is_leader(&self) -> bool {
        self.0.leads.load(Ordering::Relaxed)
    }

    /// Number of loop iterations of the node's network threads so far.
    pub fn turns(&self) -> u64 {
        self.0.turns.load(Ordering::Relaxed)
    }

    /// Whether the node is ready now, by the time that it has last published.
    pub fn is_ready(&self) -> bool {
        let at = self.0.ready_until.load(Ordering::SeqCst);
        at > 0 && self.0.clock.now() <= Instant::from_nanos(at)
    }

    /// Returns why the running node is not ready, or `None` if it is.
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
            } else {
                self.is_ready().then_some(true)
            }
        };
        poll_fn(|context| waiter.poll(context, check)).await
    }

    /// Waits until [`end`](Self::end) has been called.
    pub async fn ended(&self) {
        let waiter = Waiter::new(&self.0);
        poll_fn(|context| waiter.poll(context, |state| state.has_ended.then_some(()))).await;
    }

    /// Subscribes to the roles of the node.
    pub fn role_changes(&self) -> RoleChanges {
        RoleChanges {
            waiter: Waiter::new(&self.0),
            seen: 0,
        }
    }
}

/// The slot in which one task leaves its waker. Dropping it frees the slot, so cancelled waits use
/// no memory.
#[derive(Debug)]
struct Waiter {
    shared: Arc<Shared>,
    id: u64,
}

impl Waiter {
    fn new(shared: &Arc<Shared>) -> Self {
        let mut state = shared.lock();
        state.waiters += 1;
        Self {
            shared: Arc::clone(shared),
            id: state.waiters,
        }
    }

    /// Returns the result of `check`. If there is none, wakes the task at the next change.
    fn poll<T>(&self, context: &Context<'_>, check: impl FnOnce(&State) -> Option<T>) -> Poll<T> {
        let mut state = self.shared.lock();
        if let Some(result) = check(&state) {
            return Poll::Ready(result);
        }
        let replaced = state.wakers.insert(self.id, context.waker().clone());
        // Dropping a waker can drop its task, and so another waiter.
        drop(state);
        drop(replaced);
        Poll::Pending
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        // The waker is dropped after the lock, as in `poll`.
        let _waker = self.shared.lock().wakers.remove(&self.id);
    }
}

/// The roles of a node over time: first its present role, then each later one.
///
/// A reader that is slower than the elections misses roles, but never the latest one. A node that
/// restarts is a follower. The roles end when the node stops for good.
///
/// As an iterator it blocks the thread. Tasks call [`changed`](Self::changed) instead, with any
/// async runtime.
#[derive(Debug)]
pub struct RoleChanges {
    waiter: Waiter,
    /// Serial number of the last role that this reader has returned.
    seen: u64,
}

impl RoleChanges {
    /// Waits until the node's Raft role changes, and returns the new role. The first call returns
    /// the present role at once. Returns `None` if the node has stopped.
    ///
    /// This method is cancel safe: dropping the future loses no change.
    pub async fn changed(&mut self) -> Option<Role> {
        poll_fn(|context| self.poll_changed(context)).await
    }

    fn poll_changed(&mut self, context: &Context<'_>) -> Poll<Option<Role>> {
        self.waiter.poll(context, |state| {
            if state.has_ended {
                return Some(None);
            }
            let seen = std::mem::replace(&mut self.seen, state.number);
            (seen != state.number).then_some(Some(state.role))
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
        publisher.explain(Unready::Waiting);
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
