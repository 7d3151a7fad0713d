//! The progress of the apply thread.

use hovercraft_core::id::LogIndex;

use super::sync::{AtomicU64, Ordering};

/// The highest applied log index. The apply thread writes it, and the network thread reads it for
/// its acknowledgements.
///
/// A thread that reads an index also sees everything that the apply thread did before it published
/// that index, including the replies that it sent. A node must never report an entry as applied
/// before its reply has been sent (protocol.md §6.5).
#[derive(Debug)]
pub struct AppliedIndex(AtomicU64);

impl AppliedIndex {
    /// Creates the value with `index`, which is 0 or the last index of a snapshot.
    #[must_use]
    pub fn new(index: LogIndex) -> Self {
        Self(AtomicU64::new(index))
    }

    /// Publishes that everything up to `index` is applied. Only the apply thread may call this, and
    /// `index` must not decrease.
    pub fn publish(&self, index: LogIndex) {
        // Only this thread writes the value, so reading it back needs no ordering.
        debug_assert!(self.0.load(Ordering::Relaxed) <= index, "the applied index must not decrease");
        // Release pairs with the Acquire in `read`. It makes the replies visible together with the
        // index.
        self.0.store(index, Ordering::Release);
    }

    /// Returns the newest index known to this thread. Successive calls on one thread never return a
    /// lower one.
    #[must_use]
    pub fn read(&self) -> LogIndex {
        self.0.load(Ordering::Acquire)
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn a_published_index_is_read() {
        let applied = AppliedIndex::new(7);
        assert_eq!(applied.read(), 7);
        applied.publish(7);
        applied.publish(9);
        assert_eq!(applied.read(), 9);
    }

    #[test]
    #[cfg(debug_assertions)]
    #[should_panic(expected = "must not decrease")]
    fn a_lower_index_is_rejected() {
        AppliedIndex::new(7).publish(6);
    }
}

#[cfg(all(test, loom))]
mod loom_tests {
    use loom::sync::Arc;
    use loom::sync::atomic::AtomicU64 as Replies;
    use loom::thread;

    use super::*;

    #[test]
    fn replies_are_visible_together_with_their_index() {
        loom::model(|| {
            let shared = Arc::new((AppliedIndex::new(0), Replies::new(0)));
            let apply = {
                let shared = Arc::clone(&shared);
                thread::spawn(move || {
                    for index in 1..=2 {
                        shared.1.store(index, Ordering::Relaxed);
                        shared.0.publish(index);
                    }
                })
            };
            let first = shared.0.read();
            assert!(shared.1.load(Ordering::Relaxed) >= first, "an applied entry is visible before its reply");
            let second = shared.0.read();
            assert!(second >= first);
            assert!(shared.1.load(Ordering::Relaxed) >= second, "an applied entry is visible before its reply");
            apply.join().unwrap();
            assert_eq!(shared.0.read(), 2);
        });
    }
}
