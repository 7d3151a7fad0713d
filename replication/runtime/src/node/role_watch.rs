//! Tells the process that runs a node which role the node has, and whether it has caught up.
//!
//! The network thread publishes both, and never waits for a reader. If a reader holds the lock, the
//! thread publishes a new role in its next loop iteration instead.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, TryLockError};
use std::task::{Context, Poll, Waker};

use hovercraft_core::consensus::Role;
use r2p2::Instant;
use r2p2_udp::Clock;

/// The node's Raft role and whether it has caught up. The node's network thread publishes these
/// values, and other threads of the process read them.
#[derive(Debug)]
struct Shared {
    clock: Clock,
    leads: AtomicBool,
    /// Number of loop iterations of the network thread so far.
    turns: AtomicU64,
    /// Time until which the node is ready, in nanoseconds; 0 if it is not ready.
    ready_until: AtomicU64,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug)]
struct State {
    role: Role,
    /// Counter of the node's role changes, by which readers notice a new role. It starts at 1.
    number: u64,
    has_ended: bool,
    /// Wakers of the async tasks that wait for a new role, by the id of their `RoleChanges`.
    wakers: BTreeMap<u64, Waker>,
    /// Number of [`RoleChanges`] created so far, which gives each its id.
    readers: u64,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wake_all(&self, mut state: MutexGuard<'_, State>) {
        let wakers = std::mem::take(&mut state.wakers);
        drop(state);
        self.changed.notify_all();
        wakers.into_values().for_each(Waker::wake);
    }
}

/// The sending end of the channel on which the network thread publishes the node's Raft role.
/// Dropping it ends all [`RoleChanges`] subscriptions.
#[derive(Debug)]
pub struct Publisher {
    shared: Arc<Shared>,
    published: Role,
}

/// The reading end of the channel through which a node publishes its Raft role and its readiness to
/// the program that runs it.
#[derive(Clone, Debug)]
pub struct RoleWatch(Arc<Shared>);

/// Creates the publishing and the reading side, for a node that begins as a follower.
pub fn channel(clock: Clock) -> (Publisher, RoleWatch) {
    let role = Role::Follower;
    let state = State { role, number: 1, has_ended: false, wakers: BTreeMap::new(), readers: 0 };
    let shared = Arc::new(Shared {
        clock,
        leads: AtomicBool::new(false),
        turns: AtomicU64::new(0),
        ready_until: AtomicU64::new(0),
        state: Mutex::new(state),
        changed: Condvar::new(),
    });
    (Publisher { shared: Arc::clone(&shared), published: role }, RoleWatch(shared))
}

impl Publisher {
    /// Publishes the node's Raft role to the program that runs the node. Also publishes
    /// `ready_until`, the time until which the node counts as caught up; `None` if it is not ready.
    pub fn publish(&mut self, role: Role, ready_until: Option<Instant>) {
        // Only this thread writes the number, so it needs no atomic addition.
        self.shared.turns.store(self.shared.turns.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
        let nanos = ready_until.map_or(0, |at| at.as_nanos().max(1));
        self.shared.ready_until.store(nanos, Ordering::Relaxed);
        if role == self.published {
            return;
        }
        self.shared.leads.store(role == Role::Leader, Ordering::Relaxed);
        let mut state = match self.shared.state.try_lock() {
            Ok(state) => state,
            Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
            Err(TryLockError::WouldBlock) => return,
        };
        state.role = role;
        state.number += 1;
        self.published = role;
        self.shared.wake_all(state);
    }
}

impl Drop for Publisher {
    fn drop(&mut self) {
        self.shared.leads.store(false, Ordering::Relaxed);
        self.shared.ready_until.store(0, Ordering::Relaxed);
        let mut state = self.shared.lock();
        state.has_ended = true;
        self.shared.wake_all(state);
    }
}

impl RoleWatch {
    /// Whether the node is the leader, as far as it knows.
    pub fn is_leader(&self) -> bool {
        self.0.leads.load(Ordering::Relaxed)
    }

    pub(super) fn turns(&self) -> u64 {
        self.0.turns.load(Ordering::Relaxed)
    }

    /// Whether the node is ready now, by the time that it has last published.
    pub fn caught_up(&self) -> bool {
        let at = self.0.ready_until.load(Ordering::Relaxed);
        at > 0 && self.0.clock.now() <= Instant::from_nanos(at)
    }

    /// Subscribes to the roles of the node.
    pub fn role_changes(&self) -> RoleChanges {
        let mut state = self.0.lock();
        state.readers += 1;
        RoleChanges { shared: Arc::clone(&self.0), reader: state.readers, seen: 0 }
    }
}

/// The roles of a node over time: first its present role, then each later one.
///
/// A reader that is slower than the elections misses roles, but never the latest one. The roles end
/// when the node stops.
///
/// As an iterator it blocks the thread. Tasks call [`changed`](Self::changed) instead, with any
/// async runtime.
#[derive(Debug)]
pub struct RoleChanges {
    shared: Arc<Shared>,
    reader: u64,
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
        let mut state = self.shared.lock();
        if state.has_ended {
            return Poll::Ready(None);
        }
        if state.number == self.seen {
            state.wakers.insert(self.reader, context.waker().clone());
            return Poll::Pending;
        }
        self.seen = state.number;
        Poll::Ready(Some(state.role))
    }
}

impl Iterator for RoleChanges {
    type Item = Role;

    fn next(&mut self) -> Option<Role> {
        let state = self.shared.lock();
        let is_old = |state: &mut State| !state.has_ended && state.number == self.seen;
        let state = self.shared.changed.wait_while(state, is_old).unwrap_or_else(PoisonError::into_inner);
        if state.has_ended {
            return None;
        }
        self.seen = state.number;
        Some(state.role)
    }
}

impl Drop for RoleChanges {
    fn drop(&mut self) {
        self.shared.lock().wakers.remove(&self.reader);
    }
}

#[cfg(test)]
mod tests {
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

    #[test]
    fn a_reader_gets_the_present_role_and_then_every_later_one() {
        let (mut publisher, role_watch) = channel(Clock::new());
        let mut changes = role_watch.role_changes();
        assert_eq!(changes.next(), Some(Role::Follower));
        publisher.publish(Role::Leader, None);
        assert!(role_watch.is_leader());
        assert_eq!(changes.next(), Some(Role::Leader));
        publisher.publish(Role::Candidate, None);
        publisher.publish(Role::Follower, None);
        assert_eq!(changes.next(), Some(Role::Follower), "only the latest role counts");

        let reader = std::thread::spawn(move || changes.next());
        drop(publisher);
        assert_eq!(reader.join().expect("the reader does not panic"), None);
        assert!(!role_watch.is_leader());
    }

    #[test]
    fn a_task_is_woken_by_a_change_and_by_the_end() {
        let count = Arc::new(Count::default());
        let waker = Waker::from(Arc::clone(&count));
        let context = Context::from_waker(&waker);
        let (mut publisher, role_watch) = channel(Clock::new());
        let mut changes = role_watch.role_changes();
        assert_eq!(changes.poll_changed(&context), Poll::Ready(Some(Role::Follower)));
        for _ in 0..3 {
            assert_eq!(changes.poll_changed(&context), Poll::Pending);
        }
        publisher.publish(Role::Follower, None);
        assert_eq!(count.0.load(Ordering::SeqCst), 0, "the role is the same");
        publisher.publish(Role::Leader, None);
        assert_eq!(count.0.load(Ordering::SeqCst), 1);
        assert_eq!(changes.poll_changed(&context), Poll::Ready(Some(Role::Leader)));
        assert_eq!(changes.poll_changed(&context), Poll::Pending);
        drop(publisher);
        assert_eq!(count.0.load(Ordering::SeqCst), 2);
        assert_eq!(changes.poll_changed(&context), Poll::Ready(None));

        drop(role_watch.role_changes());
        assert!(role_watch.0.lock().wakers.is_empty());
    }

    #[test]
    fn a_change_is_published_later_if_a_reader_holds_the_lock() {
        let (mut publisher, role_watch) = channel(Clock::new());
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
        let clock = Clock::new();
        let (mut publisher, role_watch) = channel(clock);
        assert!(!role_watch.caught_up());
        publisher.publish(Role::Follower, Some(Instant::FAR_FUTURE));
        assert!(role_watch.caught_up());
        publisher.publish(Role::Follower, Some(Instant::ZERO));
        assert!(!role_watch.caught_up());
        publisher.publish(Role::Follower, None);
        assert!(!role_watch.caught_up());
    }
}
