//! The disk thread, which writes the log of a durable node so that the network thread never waits
//! for the disk (protocol.md §5.5, §6.2).
//!
//! One sync makes all batches safe that were waiting when it began (group commit), so a slower disk
//! leads to larger groups. The node core limits the number of waiting batches: while its data is
//! not safe, it accepts nothing beyond its window.
//!
//! Without syncs, waking the other thread costs both threads more than writing does. While the
//! store can write without blocking ([`Storage::write_nonblocking`]), the network thread therefore
//! owns it and writes directly. When the store can no longer do that, it returns to the disk
//! thread. The order of batches is preserved because there is only one store.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use hovercraft_core::id::NodeId;
use hovercraft_core::node::Histogram;
use hovercraft_core::storage::{Persist, Storage, StorageError};
use hovercraft_platform::thread::run_soon;
use hovercraft_storage::group_commit::{REST_AFTER, commit};
use r2p2_udp::{Clock, Waker};

use crate::metrics::{DiskCounters, DiskGauges, of_part};
use crate::node::NodeError;
use crate::node::failure::Failure;

/// The handle through which the network thread passes log writes to the disk thread, and learns
/// when they are persisted.
pub(super) struct Disk<S> {
    /// The log store, while the network thread may write to it directly instead of through the disk
    /// thread.
    store: Option<S>,
    /// Number of the last batch of log writes that the node has handed over to be persisted.
    pushed: u64,
    /// Number of the last batch that was reported to the node core as persisted.
    reported: u64,
    /// Number of the last batch that the network thread has written itself.
    written: u64,
    /// Count of the batches that the network thread has written itself.
    at_once: u64,
    shared: Arc<Shared<S>>,
    node: NodeId,
    /// The thread, until it has been joined.
    thread: Option<JoinHandle<()>>,
}

struct Shared<S> {
    queue: Queue<S>,
    /// Number of the last batch that the disk thread has persisted.
    safe: AtomicU64,
    failure: Failure,
    batches: AtomicU64,
    syncs: AtomicU64,
    sync_durations: Mutex<Histogram>,
}

impl<S: Storage + Send + 'static> Disk<S> {
    pub(super) fn spawn(store: S, waker: Waker, node: NodeId, realtime: bool) -> io::Result<Self> {
        let waiting = Waiting { batches: Vec::new(), store: None, is_closed: false };
        let shared = Arc::new(Shared {
            queue: Queue { waiting: Mutex::new(waiting), changed: Condvar::new() },
            safe: AtomicU64::new(0),
            failure: Failure::default(),
            batches: AtomicU64::new(0),
            syncs: AtomicU64::new(0),
            sync_durations: Mutex::new(Histogram::new("disk.sync_duration")),
        });
        let thread_shared = Arc::clone(&shared);
        let write = move || {
            if realtime {
                // The network thread then runs before all ordinary threads and may wait for this
                // thread's lock.
                run_soon(realtime);
            }
            thread_shared.failure.watch(&waker, || write_all(store, &thread_shared, &waker));
        };
        let thread = thread::Builder::new().name(format!("{node}-disk")).spawn(write)?;
        Ok(Self { store: None, pushed: 0, reported: 0, written: 0, at_once: 0, shared, node, thread: Some(thread) })
    }

    /// Queues the next batch for the journal, or writes it at once if that cannot block.
    /// [`Disk::progress`] reports when it is persisted, which may be immediately.
    pub(super) fn push(&mut self, batch: Persist) {
        self.pushed = batch.number;
        let (mut store, batch) = match self.store.take() {
            Some(store) => (store, batch),
            None => match self.shared.queue.push(batch) {
                Some(taken) => taken,
                None => return,
            },
        };
        match store.write_nonblocking(&batch) {
            Ok(true) => {
                self.written = batch.number;
                self.at_once += 1;
                self.store = Some(store);
            }
            Ok(false) => self.shared.queue.put_back(store, batch),
            Err(error) => self.shared.failure.record(error),
        }
    }

    /// Returns the number of the last persisted batch if it has changed since the last call.
    ///
    /// # Errors
    /// A write has failed on either thread, or the disk thread has failed otherwise.
    pub(super) fn progress(&mut self) -> Result<Option<u64>, StorageError> {
        self.shared.failure.check("disk")?;
        let safe = self.shared.safe.load(Ordering::Acquire).max(self.written);
        let is_new = safe > self.reported;
        self.reported = safe;
        Ok(is_new.then_some(safe))
    }

    pub(super) fn sync_durations(&self) -> Histogram {
        self.shared.sync_durations.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn counters(&self) -> Vec<(String, u64)> {
        let counters = DiskCounters {
            batches_written: self.shared.batches.load(Ordering::Relaxed) + self.at_once,
            batches_written_directly: self.at_once,
            syncs: self.shared.syncs.load(Ordering::Relaxed),
        };
        let gauges = DiskGauges { batches_waiting: self.pushed - self.reported };
        of_part("disk", counters.iter().chain(gauges.iter())).collect()
    }
}

impl<S> Disk<S> {
    /// Waits until all batches are written and the thread has ended.
    pub(super) fn finish(&mut self) -> Result<(), NodeError> {
        self.shared.queue.end(self.store.take());
        let Some(thread) = self.thread.take() else { return Ok(()) };
        thread.join().map_err(|_| NodeError::Panicked { node: self.node, thread: "disk" })
    }
}

impl<S> Drop for Disk<S> {
    /// Joins the thread if [`Disk::finish`] was not called, because the network thread panicked or
    /// never started.
    fn drop(&mut self) {
        _ = self.finish();
    }
}

/// Batches that wait to be written. This is not a channel, because a channel's receiver spins and
/// yields before it sleeps. That takes processor time from the threads that produce the next
/// batches.
struct Queue<S> {
    waiting: Mutex<Waiting<S>>,
    changed: Condvar,
}

struct Waiting<S> {
    batches: Vec<Persist>,
    /// Hand-over slot for the log store. The store is here only while it can write without blocking
    /// and no thread is using it. The network thread may take it if `batches` is empty, and the
    /// disk thread otherwise.
    store: Option<S>,
    /// Whether the network thread has added its last batch.
    is_closed: bool,
}

impl<S> Queue<S> {
    fn end(&self, store: Option<S>) {
        self.change(|waiting| {
            waiting.store = store.or(waiting.store.take());
            waiting.is_closed = true;
        });
    }

    fn change(&self, change: impl FnOnce(&mut Waiting<S>)) {
        change(&mut self.waiting.lock().unwrap_or_else(PoisonError::into_inner));
        self.changed.notify_one();
    }
}

impl<S: Storage> Queue<S> {
    /// Queues a batch for the disk thread. If no batch waits and the store is available, it instead
    /// returns the store and the batch, for the caller to write.
    fn push(&self, batch: Persist) -> Option<(S, Persist)> {
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        if waiting.batches.is_empty()
            && let Some(store) = waiting.store.take()
        {
            return Some((store, batch));
        }
        waiting.batches.push(batch);
        drop(waiting);
        self.changed.notify_one();
        None
    }

    /// Hands the store back to the disk thread, together with a batch that could not be written
    /// without blocking.
    fn put_back(&self, store: S, batch: Persist) {
        self.change(|waiting| {
            waiting.store = Some(store);
            waiting.batches.push(batch);
        });
    }

    /// Offers the log store to the network thread, which can then write to it directly. The disk
    /// thread keeps the store if a batch already waits to be written, or if the queue is closed.
    fn lend(&self, store: &mut Option<S>) {
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        if waiting.batches.is_empty() && !waiting.is_closed {
            waiting.store = store.take();
        }
    }

    /// Waits for batches of log writes, and swaps them into `batches`, which must be empty. If
    /// `timeout` passes first, `batches` stays empty. Returns false if no further batches will
    /// follow.
    ///
    /// The disk thread may have left its storage handle in this queue for another thread to use.
    /// Unless the wait times out, this call moves the handle back into `store`.
    fn take(&self, store: &mut Option<S>, batches: &mut Vec<Persist>, timeout: Option<Duration>) -> bool {
        let nothing = |waiting: &mut Waiting<S>| waiting.batches.is_empty() && !waiting.is_closed;
        let waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        let mut waiting = match timeout {
            None => self.changed.wait_while(waiting, nothing).unwrap_or_else(PoisonError::into_inner),
            Some(timeout) => {
                self.changed.wait_timeout_while(waiting, timeout, nothing).unwrap_or_else(PoisonError::into_inner).0
            }
        };
        if !nothing(&mut waiting) {
            *store = store.take().or(waiting.store.take());
        }
        std::mem::swap(&mut waiting.batches, batches);
        !waiting.is_closed
    }
}

fn write_all<S: Storage>(store: S, shared: &Shared<S>, waker: &Waker) -> Result<(), StorageError> {
    let mut store = Some(store);
    let mut batches = Vec::new();
    let mut timeout = Some(REST_AFTER);
    loop {
        let more = shared.queue.take(&mut store, &mut batches, timeout);
        let Some(number) = batches.last().map(|batch| batch.number) else {
            if !more {
                return Ok(());
            }
            // While the network thread has the store, there is nothing to do.
            store.as_mut().map_or(Ok(()), S::rest)?;
            timeout = None;
            continue;
        };
        timeout = Some(REST_AFTER);
        let current = store.as_mut().expect("the disk thread has the store while batches wait");
        let began = Clock::new();
        commit(current, &batches)?;
        let nanos = began.now().as_nanos();
        shared.syncs.fetch_add(1, Ordering::Relaxed);
        shared.batches.fetch_add(batches.len() as u64, Ordering::Relaxed);
        shared.safe.store(number, Ordering::Release);
        waker.wake();
        batches.clear();
        shared.sync_durations.lock().unwrap_or_else(PoisonError::into_inner).record(nanos);
        if current.prepare_nonblocking()? {
            shared.queue.lend(&mut store);
        } else {
            current.mark_safe()?;
        }
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use r2p2_udp::datapath::Datapath;

    use super::*;
    use crate::node::loopback_datapath;
    use hovercraft_core::storage::Stored;

    /// Limit after which a test fails instead of hanging. No test comes close to it.
    const GUARD: Duration = Duration::from_secs(60);

    /// A store that records its batches, writes only a few of them without blocking, and fails at a
    /// given batch.
    struct TestStore {
        seen: Arc<Mutex<Vec<u64>>>,
        synced: u64,
        /// Number of batches that the test store can still write without blocking.
        room: u64,
        fails_at: u64,
    }

    impl Storage for TestStore {
        fn write(&mut self, batch: &Persist) -> Result<(), StorageError> {
            self.room = 0;
            let mut seen = self.seen.lock().unwrap();
            seen.push(batch.number);
            if batch.number == self.fails_at { Err(StorageError::Io("full".to_owned())) } else { Ok(()) }
        }

        fn sync(&mut self) -> Result<(), StorageError> {
            self.synced += 1;
            // After every third sync, no batch can be written without blocking.
            self.room = 4 * (self.synced % 3);
            Ok(())
        }

        fn write_nonblocking(&mut self, batch: &Persist) -> Result<bool, StorageError> {
            if self.room == 0 {
                return Ok(false);
            }
            let room = self.room - 1;
            self.write(batch)?;
            self.room = room;
            Ok(true)
        }

        fn prepare_nonblocking(&mut self) -> Result<bool, StorageError> {
            Ok(self.room > 0)
        }

        fn load(&mut self) -> Result<Stored, StorageError> {
            Ok(Stored::default())
        }
    }

    fn batch(number: u64) -> Persist {
        let (boot_ids, peers, records) = (Vec::new(), Vec::new(), Vec::new());
        Persist {
            number,
            hard_state: None,
            boot_ids,
            peers,
            starts: Default::default(),
            hashes: Default::default(),
            compacted: None,
            starts_afresh: false,
            follows_checkpoint: false,
            is_repair: false,
            first: 1,
            records,
        }
    }

    /// The numbers of the batches that a store has written.
    type Seen = Arc<Mutex<Vec<u64>>>;

    fn spawn(clock: Clock, fails_at: u64) -> (Box<dyn Datapath>, Disk<TestStore>, Seen) {
        let sockets = loopback_datapath(clock);
        let seen = Arc::default();
        let store = TestStore { seen: Arc::clone(&seen), synced: 0, room: 0, fails_at };
        let disk = Disk::spawn(store, sockets.waker(), NodeId(1), false).unwrap();
        (sockets, disk, seen)
    }

    #[test]
    fn both_threads_write_every_batch_once_and_in_order() {
        let clock = Clock::new();
        let (mut sockets, mut disk, seen) = spawn(clock, 0);
        let (end, total) = (clock.now() + GUARD, 3000);
        let (mut next, mut safe) = (1, 0);
        while safe < total {
            // Bursts of different lengths, so that the store moves between the threads in some of
            // the pauses.
            let burst = next % 7 + 1;
            for _ in 0..burst.min(total + 1 - next) {
                disk.push(batch(next));
                next += 1;
            }
            if let Some(number) = disk.progress().unwrap() {
                assert!(safe < number && number < next, "{safe}, {number}");
                assert!(seen.lock().unwrap().len() as u64 >= number, "a batch is reported before it is written");
                safe = number;
            } else if next % 3 == 0 || next > total {
                sockets.wait(Some(end)).unwrap();
                assert!(clock.now() < end, "no progress beyond batch {safe}");
            }
        }
        let at_once = disk.at_once;
        assert!(at_once > 0 && at_once < total, "{at_once}");
        disk.finish().unwrap();
        assert_eq!(*seen.lock().unwrap(), (1..=total).collect::<Vec<_>>());
    }

    #[test]
    fn a_failure_is_reported_whichever_thread_encounters_it() {
        for fails_at in [1, 2, 5, 6] {
            let clock = Clock::new();
            let (mut sockets, mut disk, _) = spawn(clock, fails_at);
            let end = clock.now() + GUARD;
            let mut safe = 0;
            let mut next = 1;
            let error = loop {
                if next == safe + 1 {
                    disk.push(batch(next));
                    next += 1;
                }
                match disk.progress() {
                    Ok(Some(number)) => safe = number,
                    Ok(None) => _ = sockets.wait(Some(end)).unwrap(),
                    Err(error) => break error,
                }
                assert!(clock.now() < end, "no progress beyond batch {safe}");
            };
            assert_eq!((error, safe), (StorageError::Io("full".to_owned()), fails_at - 1));
        }
    }
}
