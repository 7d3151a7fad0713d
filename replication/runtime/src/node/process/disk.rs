//! The disk thread, which writes the WAL so that the network thread never waits for the disk.
//!
//! A single sync covers all batches that were waiting when it began (group commit), so a slower
//! disk just syncs more batches at a time. The queue can't grow without bound, because the node
//! core accepts only a limited amount of new data until earlier data is persisted. See
//! docs/internals/protocol/normal-case.md#acknowledgement.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use hovercraft_core::id::NodeId;
use hovercraft_core::node::Histogram;
use hovercraft_core::storage::{Persist, Storage, StorageError};
use hovercraft_platform::thread::minimize_wake_latency;
use hovercraft_storage::group_commit::{IDLE_DELAY, commit};
use r2p2_udp::{Clock, Waker};

use crate::metrics::{DiskCounters, DiskGauges, with_prefix};
use crate::node::RunError;
use crate::node::failure::ThreadFailure;

pub(super) struct Disk {
    last_pushed: u64,
    last_reported: u64,
    shared: Arc<Shared>,
    node: NodeId,
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    queue: Queue,
    last_persisted: AtomicU64,
    failure: ThreadFailure,
    batches_written: AtomicU64,
    syncs: AtomicU64,
    sync_durations: Mutex<Histogram>,
}

impl Disk {
    pub(super) fn spawn(
        store: impl Storage + Send + 'static,
        waker: Waker,
        node: NodeId,
        realtime: bool,
    ) -> io::Result<Self> {
        let shared = Arc::new(Shared {
            queue: Queue::default(),
            last_persisted: AtomicU64::new(0),
            failure: ThreadFailure::default(),
            batches_written: AtomicU64::new(0),
            syncs: AtomicU64::new(0),
            sync_durations: Mutex::new(Histogram::new("disk.sync_duration")),
        });

        let thread_shared = Arc::clone(&shared);
        let write = move || {
            if realtime {
                // Avoid priority inversion, since the real-time network thread may wait for our
                // lock.
                minimize_wake_latency(realtime);
            }
            thread_shared
                .failure
                .run_and_record(&waker, || write_batches(store, &thread_shared, &waker));
        };

        let thread = thread::Builder::new()
            .name(format!("{node}-disk"))
            .spawn(write)?;
        Ok(Self {
            last_pushed: 0,
            last_reported: 0,
            shared,
            node,
            thread: Some(thread),
        })
    }

    pub(super) fn push(&mut self, batch: Persist) {
        self.last_pushed = batch.number;
        self.shared.queue.push(batch);
    }

    /// Returns the last persisted batch number, if it changed.
    pub(super) fn take_persisted(&mut self) -> Result<Option<u64>, StorageError> {
        self.shared.failure.check("disk")?;

        let persisted = self.shared.last_persisted.load(Ordering::Acquire);
        let previous = std::mem::replace(&mut self.last_reported, persisted);
        Ok((persisted > previous).then_some(persisted))
    }

    pub(super) fn sync_durations(&self) -> Histogram {
        self.shared
            .sync_durations
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    pub(super) fn counters(&self) -> Vec<(String, u64)> {
        let counters = DiskCounters {
            batches_written: self.shared.batches_written.load(Ordering::Relaxed),
            syncs: self.shared.syncs.load(Ordering::Relaxed),
        };
        let gauges = DiskGauges {
            batches_waiting: self.last_pushed - self.last_reported,
        };
        with_prefix("disk", counters.iter().chain(gauges.iter())).collect()
    }

    pub(super) fn finish(&mut self) -> Result<(), RunError> {
        self.shared.queue.close();
        let Some(thread) = self.thread.take() else {
            return Ok(());
        };
        thread.join().map_err(|_| RunError::Panicked {
            node: self.node,
            thread: "disk",
        })
    }
}

impl Drop for Disk {
    /// Joins the thread if the network thread panicked or never started, and so skipped `finish`.
    fn drop(&mut self) {
        _ = self.finish();
    }
}

/// Batches waiting to be written. Not a channel, because a channel's receiver spins and yields
/// before sleeping, taking CPU from the threads that produce the next batches.
#[derive(Default)]
struct Queue {
    waiting: Mutex<Waiting>,
    changed: Condvar,
}

#[derive(Default)]
struct Waiting {
    batches: Vec<Persist>,
    /// Lets `push` skip the notification, which is a system call even without a waiter.
    is_asleep: bool,
    is_closed: bool,
}

impl Queue {
    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn close(&self) {
        self.lock().is_closed = true;
        self.changed.notify_one();
    }

    fn push(&self, batch: Persist) {
        let mut waiting = self.lock();
        waiting.batches.push(batch);
        let is_asleep = std::mem::take(&mut waiting.is_asleep);
        drop(waiting);
        if is_asleep {
            self.changed.notify_one();
        }
    }

    fn is_empty(&self) -> bool {
        self.lock().batches.is_empty()
    }

    /// Waits up to `timeout` for batches and swaps them into `batches`, which must be empty.
    /// Returns `false` once the queue is closed.
    fn take(&self, batches: &mut Vec<Persist>, timeout: Duration) -> bool {
        let is_idle = |waiting: &mut Waiting| waiting.batches.is_empty() && !waiting.is_closed;
        let mut waiting = self.lock();
        waiting.is_asleep = true;

        waiting = self
            .changed
            .wait_timeout_while(waiting, timeout, is_idle)
            .unwrap_or_else(PoisonError::into_inner)
            .0;
        waiting.is_asleep = false;
        std::mem::swap(&mut waiting.batches, batches);
        !waiting.is_closed
    }
}

/// The disk thread's loop: commits all waiting batches with one sync, until the queue is closed and
/// empty.
fn write_batches(
    mut store: impl Storage,
    shared: &Shared,
    waker: &Waker,
) -> Result<(), StorageError> {
    let mut batches = Vec::new();
    let mut timeout = IDLE_DELAY;
    loop {
        let is_open = shared.queue.take(&mut batches, timeout);
        let Some(number) = batches.last().map(|batch| batch.number) else {
            if !is_open {
                return Ok(());
            }
            // Nothing arrived for `IDLE_DELAY`. Tell the store once, then wait indefinitely.
            store.on_idle()?;
            timeout = Duration::MAX;
            continue;
        };
        timeout = IDLE_DELAY;

        let stopwatch = Clock::new();
        commit(&mut store, &batches)?;
        let sync_ns = stopwatch.now().as_nanos();
        shared.syncs.fetch_add(1, Ordering::Relaxed);
        shared
            .batches_written
            .fetch_add(batches.len() as u64, Ordering::Relaxed);
        shared.last_persisted.store(number, Ordering::Release);
        waker.wake();

        batches.clear();
        shared
            .sync_durations
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .record(sync_ns);

        // Skip the marker if another batch is waiting, because that batch would overwrite it and
        // also shows that the earlier ones are safe.
        if shared.queue.is_empty() {
            store.mark_safe()?;
        }
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use r2p2_udp::datapath::Datapath;

    use super::*;
    use crate::node::loopback_datapath;
    use hovercraft_core::storage::Stored;

    /// Turns a hang into a failure. No passing test comes close to it.
    const GUARD: Duration = Duration::from_secs(60);

    /// Records the batches written, and fails at batch `fails_at`.
    struct TestStore {
        seen: Arc<Mutex<Vec<u64>>>,
        fails_at: u64,
    }

    impl Storage for TestStore {
        fn write(&mut self, batch: &Persist) -> Result<(), StorageError> {
            let mut seen = self.seen.lock().unwrap();
            seen.push(batch.number);
            if batch.number == self.fails_at {
                Err(StorageError::Io("full".into()))
            } else {
                Ok(())
            }
        }

        fn sync(&mut self) -> Result<(), StorageError> {
            Ok(())
        }

        fn load(&mut self) -> Result<Stored, StorageError> {
            Ok(Stored::default())
        }
    }

    fn batch(number: u64) -> Persist {
        Persist {
            number,
            first: 1,
            ..Persist::default()
        }
    }

    type Seen = Arc<Mutex<Vec<u64>>>;

    fn spawn(clock: Clock, fails_at: u64) -> (Box<dyn Datapath>, Disk, Seen) {
        let sockets = loopback_datapath(clock);
        let seen = Arc::default();
        let store = TestStore {
            seen: Arc::clone(&seen),
            fails_at,
        };
        let disk = Disk::spawn(store, sockets.waker(), NodeId(1), false).unwrap();
        (sockets, disk, seen)
    }

    #[test]
    fn every_batch_is_written_once_and_in_order() {
        let clock = Clock::new();
        let (mut sockets, mut disk, seen) = spawn(clock, 0);
        let end = clock.now() + GUARD;
        let total = 3000;
        let mut next = 1;
        let mut safe = 0;

        while safe < total {
            // Vary the burst size, so that the disk thread falls asleep in some of the pauses.
            let burst = next % 7 + 1;
            for _ in 0..burst.min(total + 1 - next) {
                disk.push(batch(next));
                next += 1;
            }
            if let Some(number) = disk.take_persisted().unwrap() {
                assert!(safe < number && number < next, "{safe}, {number}");
                assert!(
                    seen.lock().unwrap().len() as u64 >= number,
                    "a batch is reported before it is written"
                );
                safe = number;
            } else if next % 3 == 0 || next > total {
                sockets.wait(Some(end)).unwrap();
                assert!(clock.now() < end, "no progress beyond batch {safe}");
            }
        }

        disk.finish().unwrap();
        assert_eq!(*seen.lock().unwrap(), (1..=total).collect::<Vec<_>>());
    }

    #[test]
    fn a_failure_is_reported_after_the_batches_before_it() {
        for fails_at in [1, 5] {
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
                match disk.take_persisted() {
                    Ok(Some(number)) => safe = number,
                    Ok(None) => _ = sockets.wait(Some(end)).unwrap(),
                    Err(error) => break error,
                }
                assert!(clock.now() < end, "no progress beyond batch {safe}");
            };

            assert_eq!(
                (error, safe),
                (StorageError::Io("full".into()), fails_at - 1)
            );
        }
    }
}
