//! Keeps the newest membership beside the boot marker of a memory-mode node (protocol.md §7.5).

use std::io;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use hovercraft_core::id::NodeId;
use hovercraft_core::membership::Membership;

use crate::node::startup::BootMarkers;

/// Pause after a failed write.
const RETRY_AFTER: Duration = Duration::from_secs(10);

/// The network thread's side of the thread that records the membership in a file. Dropping it
/// writes a pending membership and ends the thread.
pub(super) struct MembershipRecord {
    pending: Arc<(Mutex<Pending>, Condvar)>,
    /// The thread, until it has been joined.
    thread: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct Pending {
    /// The membership that is not written yet. A newer one replaces it, because only the newest
    /// matters.
    membership: Option<Membership>,
    is_closed: bool,
}

impl MembershipRecord {
    pub(super) fn spawn(markers: BootMarkers, node: NodeId) -> io::Result<Self> {
        let pending = Arc::<(Mutex<Pending>, Condvar)>::default();
        let shared = Arc::clone(&pending);
        let work = move || {
            let (pending, changed) = &*shared;
            loop {
                let idle = |pending: &mut Pending| pending.membership.is_none() && !pending.is_closed;
                let guard = pending.lock().unwrap_or_else(PoisonError::into_inner);
                let mut guard = changed.wait_while(guard, idle).unwrap_or_else(PoisonError::into_inner);
                let Some(membership) = guard.membership.take() else { return };
                drop(guard);
                let Err(error) = markers.write_membership(&membership) else { continue };
                tracing::warn!(
                    %node, epoch = membership.epoch, %error,
                    "cannot record the membership, so this node would not know which members to ask after a restart; \
                     it tries again"
                );
                let guard = pending.lock().unwrap_or_else(PoisonError::into_inner);
                let waited = changed.wait_timeout_while(guard, RETRY_AFTER, idle);
                let (mut guard, _) = waited.unwrap_or_else(PoisonError::into_inner);
                if !guard.is_closed {
                    guard.membership.get_or_insert(membership);
                }
            }
        };
        let thread = thread::Builder::new().name(format!("{node}-members")).spawn(work)?;
        Ok(Self { pending, thread: Some(thread) })
    }

    /// Hands a new membership to the thread.
    pub(super) fn set(&self, membership: Membership) {
        self.change(|pending| pending.membership = Some(membership));
    }

    fn change(&self, change: impl FnOnce(&mut Pending)) {
        let (pending, changed) = &*self.pending;
        change(&mut pending.lock().unwrap_or_else(PoisonError::into_inner));
        changed.notify_one();
    }
}

impl Drop for MembershipRecord {
    fn drop(&mut self) {
        self.change(|pending| pending.is_closed = true);
        if let Some(thread) = self.thread.take() {
            // A panic in this thread does not matter any more, because the node has stopped.
            _ = thread.join();
        }
    }
}
