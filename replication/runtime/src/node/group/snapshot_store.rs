//! The snapshot thread: it writes snapshots, reads them for other nodes and stores received ones
//! (docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins).
//!
//! It does one job at a time. The node core limits the number of waiting jobs, because it has only
//! a limited number of chunks in flight.
//!
//! A durable node reads its journal on a second thread, because execution and followers wait for
//! these reads, and taking a snapshot may last minutes.
//!
//! It writes the checkpoints of its tables on a third thread, for the same reason.
//!
//! Only taking a snapshot runs at low priority. On a busy machine a low-priority thread may wait
//! for seconds, during which a node that receives a snapshot would fall behind again.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};

use bytes::Bytes;
use crossbeam_channel::{Receiver, Sender, bounded, unbounded};
use hovercraft_core::applier::{Applier, Frozen, RestoreError};
use hovercraft_core::id::NodeId;
use hovercraft_core::service::SnapshotView;
use hovercraft_core::snapshot::{
    MemorySnapshotStore, Opened, Received, SnapshotInfo, SnapshotStore, SnapshotStoreEvent,
    SnapshotStoreWork, SnapshotWanted, keep,
};
use hovercraft_core::storage::{Journal, MemoryJournal, StorageError};
use hovercraft_core::table::carry_out;
use hovercraft_platform::thread::{Priority, set_priority};
use r2p2_udp::Waker;

use crate::metrics::{SnapshotStoreCounters, SnapshotStoreGauges, of_part};
use crate::node::RunError;
use crate::node::failure::Failure;
use crate::storage::{DiskJournal, Tables};

/// While a snapshot is written, its progress is reported to the node core each time this many more
/// bytes are done.
const REPORT_EVERY: u64 = 4 << 20;

/// Handle through which the network thread gives work to the thread that writes and reads
/// snapshots, and receives its results.
pub(super) struct SnapshotThread {
    handle: SnapshotStoreHandle,
    events: Receiver<SnapshotStoreEvent>,
    node: NodeId,
    /// The thread, until it has been joined.
    thread: Option<JoinHandle<()>>,
    /// The thread that reads the journal, and its jobs.
    reader: Option<(JoinHandle<()>, Sender<Job>)>,
    /// The thread that writes checkpoints.
    saver: Option<JoinHandle<()>>,
}

/// A sender of jobs to the snapshot thread. The network thread and the thread that executes
/// requests each have one.
#[derive(Clone)]
pub(super) struct SnapshotStoreHandle {
    jobs: Sender<Job>,
    checkpoints: Sender<Job>,
    tables: Option<Tables>,
    to_network: Sender<SnapshotStoreEvent>,
    waker: Waker,
    shared: Arc<Shared>,
}

enum Job {
    Work(SnapshotStoreWork),
    Take(SnapshotWanted, Box<Frozen>),
    Save(SnapshotWanted, Box<Frozen>),
    /// Opens a snapshot and passes it to a function that reads it.
    Open(SnapshotInfo, Box<dyn FnOnce(Opened) + Send>),
    /// Ends the thread.
    End,
}

#[derive(Default)]
struct Shared {
    /// Set when the node stops. It cancels the current job.
    stop: AtomicBool,
    failure: Failure,
    pushed: AtomicU64,
    done: AtomicU64,
    taken: AtomicU64,
    installed: AtomicU64,
    read: AtomicU64,
    received: AtomicU64,
    refused: AtomicU64,
}

impl SnapshotThread {
    pub(super) fn spawn(
        snapshot_store: Box<dyn SnapshotStore>,
        durable: Option<(DiskJournal, Tables)>,
        waker: Waker,
        node: NodeId,
    ) -> io::Result<Self> {
        let (jobs, to_do) = unbounded();
        let (to_network, events) = unbounded();
        let (journal, tables) = durable.unzip();
        let (checkpoints, to_save) = unbounded();
        let handle = SnapshotStoreHandle {
            jobs,
            checkpoints,
            tables,
            to_network,
            waker,
            shared: Arc::new(Shared::default()),
        };
        let thread = handle.spawn(
            format!("{node}-snapshots"),
            snapshot_store,
            MemoryJournal::default(),
            to_do,
        )?;
        let mut spawned = Self {
            handle,
            events,
            node,
            thread: Some(thread),
            reader: None,
            saver: None,
        };
        if let Some(journal) = journal {
            let (jobs, to_do) = unbounded();
            let name = format!("{node}-reader");
            let no_snapshot_store = Box::new(MemorySnapshotStore::new());
            spawned.reader = Some((
                spawned
                    .handle
                    .spawn(name, no_snapshot_store, journal, to_do)?,
                jobs,
            ));
            let name = format!("{node}-checkpoint");
            let no_snapshot_store = Box::new(MemorySnapshotStore::new());
            spawned.saver = Some(spawned.handle.spawn(
                name,
                no_snapshot_store,
                MemoryJournal::default(),
                to_save,
            )?);
        }
        Ok(spawned)
    }

    /// Returns a handle to this snapshot thread, for use by the code that executes requests.
    pub(super) fn handle(&self) -> SnapshotStoreHandle {
        self.handle.clone()
    }

    /// Queues `work`, such as reading or writing a snapshot, for a background thread.
    pub(super) fn push(&self, work: SnapshotStoreWork) {
        match (&work, &self.reader) {
            (
                SnapshotStoreWork::ReadJournal { .. } | SnapshotStoreWork::ScrubJournal,
                Some((_, jobs)),
            ) => {
                self.handle.push_to(jobs, Job::Work(work));
            }
            _ => self.handle.push(Job::Work(work)),
        }
    }

    /// Returns the next result of the background threads, if one is waiting.
    ///
    /// # Errors
    /// One of these threads has failed, or a read of a table has failed.
    pub(super) fn next_event(&mut self) -> Result<Option<SnapshotStoreEvent>, StorageError> {
        self.handle.check_tables()?;
        self.handle.shared.failure.check("snapshot")?;
        Ok(self.events.try_recv().ok())
    }

    /// Cancels the current jobs and all waiting ones, and waits for the background threads to end.
    pub(super) fn finish(&mut self) -> Result<(), RunError> {
        self.handle.shared.stop.store(true, Ordering::Relaxed);
        self.handle.push(Job::End);
        self.handle.push_to(&self.handle.checkpoints, Job::End);
        // The reader ends when its channel is closed.
        let reader = self.reader.take().map(|(thread, _)| thread);
        let joined = [self.thread.take(), reader, self.saver.take()]
            .map(|thread| thread.is_none_or(|thread| thread.join().is_ok()));
        if joined.contains(&false) {
            Err(RunError::Panicked {
                node: self.node,
                thread: "snapshot",
            })
        } else {
            Ok(())
        }
    }

    pub(super) fn counters(&self) -> Vec<(String, u64)> {
        let shared = &self.handle.shared;
        let value = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let counters = SnapshotStoreCounters {
            snapshots_taken: value(&shared.taken),
            snapshots_installed: value(&shared.installed),
            snapshot_chunks_read: value(&shared.read),
            snapshot_chunks_received: value(&shared.received),
            snapshot_chunks_refused: value(&shared.refused),
        };
        let gauges = SnapshotStoreGauges {
            jobs_waiting: value(&shared.pushed).saturating_sub(value(&shared.done)),
        };
        let tables = self
            .handle
            .tables
            .as_ref()
            .map(Tables::counters)
            .unwrap_or_default();
        of_part("snapshot_store", counters.iter().chain(gauges.iter()))
            .chain(of_part("tables", tables.iter()))
            .collect()
    }
}

impl Drop for SnapshotThread {
    /// Joins the thread if [`SnapshotThread::finish`] was not called, because the network thread
    /// panicked or never started.
    fn drop(&mut self) {
        let _ = self.finish();
    }
}

impl SnapshotStoreHandle {
    /// Queues a job that writes the `frozen` state, as a checkpoint or as a snapshot file.
    pub(super) fn save(&self, wanted: SnapshotWanted, frozen: Frozen) {
        if self
            .tables
            .as_ref()
            .is_some_and(|tables| frozen.belongs_in(tables.store()))
        {
            self.push_to(&self.checkpoints, Job::Save(wanted, Box::new(frozen)));
        } else {
            self.push(Job::Take(wanted, Box::new(frozen)));
        }
    }

    /// Reports that the state is not saved, because the service has panicked.
    pub(super) fn skip_save(&self) {
        self.report(SnapshotStoreEvent::NotSaved(None));
    }

    /// Returns an error if a read of a table has failed. After such an error, the node must send no
    /// further reply.
    pub(super) fn check_tables(&self) -> Result<(), StorageError> {
        self.tables
            .as_ref()
            .map_or(Ok(()), |tables| tables.store().check())
    }

    /// Opens a snapshot. The channel stays empty if the snapshot store fails or the node stops; the
    /// network thread notices both.
    pub(super) fn open(&self, info: SnapshotInfo) -> Receiver<Opened> {
        let (give, opened) = bounded(1);
        self.push(Job::Open(
            info,
            Box::new(move |opened| _ = give.send(opened)),
        ));
        opened
    }

    /// Restores an applier from a snapshot on the snapshot thread and returns it through the
    /// channel. The channel stays empty if the snapshot store fails or the node stops.
    pub(super) fn install(
        &self,
        info: SnapshotInfo,
        mut applier: Applier,
    ) -> Receiver<Result<Applier, RestoreError>> {
        let (give, installed) = bounded(1);
        let handle = self.clone();
        let restore = move |opened| {
            let restored = handle.restore(opened, &mut applier);
            if let Some(result) = restored.map(|there| there.then_some(applier)).transpose() {
                _ = give.send(result);
                handle.waker.wake();
            }
        };
        self.push(Job::Open(info, Box::new(restore)));
        installed
    }

    /// Loads the snapshot `opened` into `applier`, which executes the log on the service's state,
    /// and notifies the node's protocol logic. Returns false if the node begins to shut down
    /// meanwhile. In that case `applier` must not be used again.
    pub(super) fn restore(
        &self,
        opened: Opened,
        applier: &mut Applier,
    ) -> Result<bool, RestoreError> {
        let mut state = Interrupted {
            inner: opened.state,
            handle: self,
            len: 0,
        };
        let restored = if self.is_in_store(&opened.info) {
            applier.resume(&opened.info)
        } else {
            applier.restore(&mut state)
        };
        if self.is_stopping() {
            return Ok(false);
        }
        // A failed read of a table unwinds through the service, and so looks like an error of it.
        self.check_tables()?;
        restored?;
        self.shared.installed.fetch_add(1, Ordering::Relaxed);
        self.report(SnapshotStoreEvent::Installed(opened.info));
        Ok(true)
    }

    /// Whether the node's tables on disk already contain the state of this snapshot, so that the
    /// applier need not read a snapshot file.
    fn is_in_store(&self, info: &SnapshotInfo) -> bool {
        self.tables
            .as_ref()
            .is_some_and(|tables| tables.store().has(info))
    }

    /// Whether the node is stopping, so that jobs are cancelled.
    pub(super) fn is_stopping(&self) -> bool {
        self.shared.stop.load(Ordering::Relaxed)
    }

    /// Starts a thread that carries out `jobs` on snapshots, the journal or checkpoints. It reports
    /// the results through this handle.
    fn spawn(
        &self,
        name: String,
        snapshot_store: Box<dyn SnapshotStore>,
        mut journal: impl Journal + 'static,
        jobs: Receiver<Job>,
    ) -> io::Result<JoinHandle<()>> {
        let own = self.clone();
        let work = move || {
            own.shared.failure.watch(&own.waker, || {
                run_jobs(snapshot_store, &mut journal, &jobs, &own)
            })
        };
        crate::node::service_thread(name).spawn(work)
    }

    fn push(&self, job: Job) {
        self.push_to(&self.jobs, job);
    }

    fn push_to(&self, jobs: &Sender<Job>, job: Job) {
        self.shared.pushed.fetch_add(1, Ordering::Relaxed);
        // The send fails only if the thread has ended, which `next_event` reports.
        _ = jobs.send(job);
    }

    fn report(&self, event: SnapshotStoreEvent) {
        _ = self.to_network.send(event);
        self.waker.wake();
    }
}

fn run_jobs(
    mut snapshot_store: Box<dyn SnapshotStore>,
    journal: &mut dyn Journal,
    jobs: &Receiver<Job>,
    handle: &SnapshotStoreHandle,
) -> Result<(), StorageError> {
    while let Ok(job) = jobs.recv() {
        if handle.is_stopping() {
            break;
        }
        let store = handle.tables.as_ref().map(|tables| &**tables.store());
        let durable = || store.expect("only a durable node has checkpoints");
        let event = match job {
            Job::Take(wanted, view) => {
                let view = Interruptible {
                    view,
                    handle: handle.clone(),
                };
                with_low_priority(|| keep(&mut *snapshot_store, &wanted, Box::new(view))).map(Some)
            }
            Job::Work(work) => carry_out(&mut *snapshot_store, (journal, store), work),
            Job::Save(wanted, frozen) => frozen.save(durable(), &wanted).map(Some),
            Job::Open(info, give) if handle.is_in_store(&info) => {
                give(Opened {
                    info,
                    meta: Bytes::new(),
                    state: Box::new(io::empty()),
                });
                Ok(None)
            }
            Job::Open(info, give) => {
                let missing = || {
                    StorageError::Damaged(format!(
                        "the snapshot of entry {} is missing",
                        info.index
                    ))
                };
                snapshot_store
                    .open(info.id)
                    .and_then(|opened| opened.ok_or_else(missing))
                    .map(|opened| {
                        give(opened);
                        None
                    })
            }
            Job::End => break,
        };
        if handle.is_stopping() {
            break;
        }
        let shared = &handle.shared;
        shared.done.fetch_add(1, Ordering::Relaxed);
        if let Some(event) = event? {
            let counter = match &event {
                SnapshotStoreEvent::Saved { info, .. } | SnapshotStoreEvent::Exported(info)
                    if !info.is_checkpoint() =>
                {
                    Some(&shared.taken)
                }
                SnapshotStoreEvent::Read { .. } => Some(&shared.read),
                SnapshotStoreEvent::Received {
                    received: Received::Refused(_),
                    ..
                } => Some(&shared.refused),
                SnapshotStoreEvent::Received { .. } => Some(&shared.received),
                _ => None,
            };
            counter.map(|counter| counter.fetch_add(1, Ordering::Relaxed));
            handle.report(event);
        }
    }
    // A partly received snapshot is useless after the node has stopped.
    snapshot_store.abandon()
}

/// Runs `job` on a temporary low-priority thread, and returns its result.
///
/// The snapshot thread does not lower its own priority, because it could never raise it again. A
/// permanent low-priority thread would delay the exit of a killed process, which holds its ports
/// and connections until every thread has been scheduled.
fn with_low_priority<T: Send>(job: impl FnOnce() -> T + Send) -> T {
    let mut job = Some(job);
    let mut run = || job.take().expect("the job runs once")();
    let done = thread::scope(|scope| {
        let thread = crate::node::service_thread("snapshot".to_owned()).spawn_scoped(scope, || {
            // The threads that serve requests run first.
            set_priority(Priority::Low);
            run()
        });
        Some(
            thread
                .ok()?
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
        )
    });
    // The system may have no further thread.
    done.unwrap_or_else(run)
}

/// Wraps the service state that is being written to a snapshot, so that the write is cancelled when
/// the node stops.
struct Interruptible {
    view: Box<dyn SnapshotView>,
    handle: SnapshotStoreHandle,
}

impl SnapshotView for Interruptible {
    fn write(self: Box<Self>, to: &mut dyn Write) -> io::Result<()> {
        self.view.write(&mut Interrupted {
            inner: to,
            handle: &self.handle,
            len: 0,
        })
    }
}

/// A reader or writer that fails once the node stops. A writer reports its progress.
struct Interrupted<'a, T> {
    inner: T,
    handle: &'a SnapshotStoreHandle,
    /// Number of bytes written.
    len: u64,
}

impl<T> Interrupted<'_, T> {
    fn check(&self) -> io::Result<()> {
        if self.handle.is_stopping() {
            Err(io::Error::other("the node is stopping"))
        } else {
            Ok(())
        }
    }
}

impl<T: Read> Read for Interrupted<'_, T> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        self.check()?;
        self.inner.read(to)
    }
}

impl<T: Write> Write for Interrupted<'_, T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.check()?;
        let before = self.len;
        let written = self.inner.write(bytes)?;
        self.len += written as u64;
        if before / REPORT_EVERY < self.len / REPORT_EVERY {
            self.handle.report(SnapshotStoreEvent::Saving(self.len));
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use r2p2_udp::Clock;

    use super::*;
    use crate::node::loopback_datapath;
    use hovercraft_core::applier::ApplierConfig;
    use hovercraft_core::service::{BoxError, Class, Context, QueryContext, Reply, StateMachine};
    use hovercraft_core::snapshot::MemorySnapshotStore;

    struct EmptyService;

    impl StateMachine for EmptyService {
        fn classify(_: &[u8]) -> Class {
            Class::Write
        }

        fn apply(&mut self, _: &Bytes, _: &mut Context<'_>, _: &mut Reply) {}

        fn query(&self, _: &Bytes, _: &QueryContext, _: &mut Reply) {}

        fn snapshot(&self) -> Vec<u8> {
            Vec::new()
        }

        fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
            Ok(())
        }
    }

    /// Restores twice from an unreadable snapshot. While the node runs, that is reported as an
    /// error of the snapshot. Once the node is stopping, the restore counts as cancelled instead.
    #[test]
    fn a_restore_cancelled_by_a_stopping_node_is_not_an_error() {
        let datapath = loopback_datapath(Clock::new());
        let mut snapshot_store = SnapshotThread::spawn(
            Box::new(MemorySnapshotStore::new()),
            None,
            datapath.waker(),
            NodeId(1),
        )
        .unwrap();
        let handle = snapshot_store.handle();
        let mut applier = Applier::new(EmptyService, ApplierConfig::new(NodeId(1)));
        let info = SnapshotInfo {
            id: 1,
            index: 9,
            term: 1,
            len: 100,
        };
        let opened = || Opened {
            info,
            meta: Bytes::new(),
            state: Box::new(io::empty()),
        };
        let broken = handle.restore(opened(), &mut applier);
        assert!(
            matches!(broken, Err(RestoreError::Snapshot(_))),
            "{broken:?}"
        );

        snapshot_store.finish().unwrap();
        assert!(matches!(handle.restore(opened(), &mut applier), Ok(false)));
        assert_eq!(handle.shared.installed.load(Ordering::Relaxed), 0);
    }
}
