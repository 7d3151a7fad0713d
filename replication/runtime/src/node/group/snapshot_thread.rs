//! The snapshot thread, which writes snapshots, reads them for peers and stores received ones.
//!
//! The thread runs one job at a time. Its queue stays bounded because the node core limits the
//! number of snapshot chunks in flight. Writing a snapshot can take minutes, so a durable node uses
//! separate threads for WAL reads and checkpoints.
//!
//! Taking a snapshot is the only job that runs at low priority. On a busy machine, a low-priority
//! thread can starve for seconds. If that happened while a node was receiving a snapshot to catch
//! up, the node would fall behind again.

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};

use bytes::Bytes;
use crossbeam_channel::{Receiver, Sender, bounded, unbounded};
use hovercraft_core::applier::{Applier, Frozen, RestoreError};
use hovercraft_core::checkpoint::execute_work;
use hovercraft_core::id::NodeId;
use hovercraft_core::service::SnapshotView;
use hovercraft_core::snapshot::{
    MemorySnapshotStore, Opened, Received, SnapshotInfo, SnapshotRequest, SnapshotStore,
    SnapshotStoreEvent, SnapshotStoreWork, save_snapshot,
};
use hovercraft_core::storage::{MemoryWal, StorageError, Wal};
use hovercraft_platform::thread::{Priority, set_priority};
use r2p2_udp::Waker;

use crate::metrics::{SnapshotStoreCounters, SnapshotStoreGauges, with_prefix};
use crate::node::RunError;
use crate::node::data::DurableStorage;
use crate::node::failure::ThreadFailure;
use crate::storage::snapshot_store::FileSnapshotStore;
use crate::storage::{Tables, files};

const PROGRESS_INTERVAL_BYTES: u64 = 4 << 20;

pub(super) struct SnapshotThread {
    handle: SnapshotStoreHandle,
    events: Receiver<SnapshotStoreEvent>,
    node: NodeId,
    thread: Option<JoinHandle<()>>,
    reader: Option<WalReader>,
    checkpoint_thread: Option<JoinHandle<()>>,
}

struct WalReader {
    thread: JoinHandle<()>,
    jobs: Sender<Job>,
}

/// Submits jobs from either the network thread or the executing thread.
#[derive(Clone)]
pub(super) struct SnapshotStoreHandle {
    jobs: Sender<Job>,
    checkpoints: Sender<Job>,
    tables: Option<Tables>,
    disputed_state: Option<PathBuf>,
    to_network: Sender<SnapshotStoreEvent>,
    waker: Waker,
    shared: Arc<Shared>,
}

enum Job {
    Work(SnapshotStoreWork),
    TakeSnapshot(SnapshotRequest, Box<Frozen>),
    SaveCheckpoint(SnapshotRequest, Box<Frozen>),
    SetAside(PathBuf, SnapshotRequest, Box<Frozen>),
    Open(SnapshotInfo, Box<dyn FnOnce(Opened) + Send>),
    Exit,
}

#[derive(Default)]
struct Shared {
    /// Cancels the current job when the node stops.
    stop: AtomicBool,
    failure: ThreadFailure,
    jobs_pushed: AtomicU64,
    jobs_done: AtomicU64,
    snapshots_taken: AtomicU64,
    installed: AtomicU64,
    chunks_read: AtomicU64,
    chunks_received: AtomicU64,
    chunks_refused: AtomicU64,
}

impl Shared {
    fn count_event(&self, event: &SnapshotStoreEvent) {
        let counter = match event {
            SnapshotStoreEvent::Saved { info, .. } | SnapshotStoreEvent::Exported(info)
                if !info.is_checkpoint() =>
            {
                &self.snapshots_taken
            }
            SnapshotStoreEvent::Read { .. } => &self.chunks_read,
            SnapshotStoreEvent::Received {
                received: Received::Refused(_),
                ..
            } => &self.chunks_refused,
            SnapshotStoreEvent::Received { .. } => &self.chunks_received,
            _ => return,
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }
}

impl SnapshotThread {
    /// Starts the snapshot thread and, for a durable node, the WAL reader and checkpoint threads.
    pub(super) fn spawn(
        snapshot_store: Box<dyn SnapshotStore>,
        durable: Option<DurableStorage>,
        waker: Waker,
        node: NodeId,
    ) -> io::Result<Self> {
        let (jobs, job_receiver) = unbounded();
        let (to_network, events) = unbounded();
        let disputed_state = durable.as_ref().map(|it| it.disputed_state.clone());
        let (wal, tables) = durable.map(|durable| (durable.wal, durable.tables)).unzip();
        let (checkpoints, checkpoint_receiver) = unbounded();
        let handle = SnapshotStoreHandle {
            jobs,
            checkpoints,
            tables,
            disputed_state,
            to_network,
            waker,
            shared: Arc::new(Shared::default()),
        };

        let thread = handle.spawn(
            format!("{node}-snapshots"),
            snapshot_store,
            MemoryWal::default(),
            job_receiver,
        )?;
        let mut threads = Self {
            handle,
            events,
            node,
            thread: Some(thread),
            reader: None,
            checkpoint_thread: None,
        };

        if let Some(wal) = wal {
            let (jobs, job_receiver) = unbounded();
            let name = format!("{node}-reader");
            let unused_store = Box::new(MemorySnapshotStore::new());
            let thread = threads
                .handle
                .spawn(name, unused_store, wal, job_receiver)?;
            threads.reader = Some(WalReader { thread, jobs });

            let name = format!("{node}-checkpoint");
            let unused_store = Box::new(MemorySnapshotStore::new());
            threads.checkpoint_thread = Some(threads.handle.spawn(
                name,
                unused_store,
                MemoryWal::default(),
                checkpoint_receiver,
            )?);
        }
        Ok(threads)
    }

    pub(super) fn handle(&self) -> SnapshotStoreHandle {
        self.handle.clone()
    }

    pub(super) fn push(&self, work: SnapshotStoreWork) {
        let reads_wal = matches!(
            work,
            SnapshotStoreWork::ReadWal { .. } | SnapshotStoreWork::ScrubWal
        );
        match &self.reader {
            Some(reader) if reads_wal => self.handle.push_to(&reader.jobs, Job::Work(work)),
            _ => self.handle.push(Job::Work(work)),
        }
    }

    /// Returns the next result, if any. Fails if one of the threads or a table read has failed.
    pub(super) fn next_event(&mut self) -> Result<Option<SnapshotStoreEvent>, StorageError> {
        self.handle.check_tables()?;
        self.handle.shared.failure.check("snapshot")?;
        Ok(self.events.try_recv().ok())
    }

    /// Cancels all jobs and joins the threads.
    pub(super) fn finish(&mut self) -> Result<(), RunError> {
        self.handle.shared.stop.store(true, Ordering::Relaxed);
        self.handle.push(Job::Exit);
        self.handle.push_to(&self.handle.checkpoints, Job::Exit);

        // The reader exits when its channel closes, which happens here.
        let reader = self
            .reader
            .take()
            .map(|WalReader { thread, jobs: _ }| thread);
        let exited_cleanly = [self.thread.take(), reader, self.checkpoint_thread.take()]
            .map(|thread| thread.is_none_or(|thread| thread.join().is_ok()));

        if exited_cleanly.contains(&false) {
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
            snapshots_taken: value(&shared.snapshots_taken),
            snapshots_installed: value(&shared.installed),
            snapshot_chunks_read: value(&shared.chunks_read),
            snapshot_chunks_received: value(&shared.chunks_received),
            snapshot_chunks_refused: value(&shared.chunks_refused),
        };
        let gauges = SnapshotStoreGauges {
            jobs_waiting: value(&shared.jobs_pushed).saturating_sub(value(&shared.jobs_done)),
        };
        let tables = self
            .handle
            .tables
            .as_ref()
            .map(Tables::counters)
            .unwrap_or_default();

        with_prefix("snapshot_store", counters.iter().chain(gauges.iter()))
            .chain(with_prefix("tables", tables.iter()))
            .collect()
    }
}

impl Drop for SnapshotThread {
    /// Joins the threads if the network thread panicked or never started, and so skipped `finish`.
    fn drop(&mut self) {
        let _ = self.finish();
    }
}

impl SnapshotStoreHandle {
    pub(super) fn save(&self, wanted: SnapshotRequest, frozen: Frozen) {
        if let Some(tables) = &self.tables
            && frozen.belongs_in(tables.store())
        {
            self.push_to(
                &self.checkpoints,
                Job::SaveCheckpoint(wanted, Box::new(frozen)),
            );
        } else {
            self.push(Job::TakeSnapshot(wanted, Box::new(frozen)));
        }
    }

    /// Saves a copy of the state for the operator. The snapshot that replaces the state is stored
    /// by the same thread, so it comes later.
    pub(super) fn set_aside(&self, wanted: &SnapshotRequest, applier: &Applier) {
        if let Some(path) = &self.disputed_state
            && applier.halted().is_none()
        {
            let frozen = Box::new(applier.freeze());
            self.push(Job::SetAside(path.clone(), wanted.clone(), frozen));
        }
    }

    /// Reports that nothing was saved, because the service has panicked.
    pub(super) fn skip_save(&self) {
        self.report(SnapshotStoreEvent::NotSaved(None));
    }

    /// Fails if a table read has failed, after which the node must not send any more replies.
    pub(super) fn check_tables(&self) -> Result<(), StorageError> {
        self.tables
            .as_ref()
            .map_or(Ok(()), |tables| tables.store().check())
    }

    /// Opens a snapshot on the snapshot thread. The channel stays empty if the store fails or the
    /// node stops, both of which the network thread notices.
    pub(super) fn open(&self, info: SnapshotInfo) -> Receiver<Opened> {
        let (sender, opened) = bounded(1);
        self.push(Job::Open(
            info,
            Box::new(move |opened| _ = sender.send(opened)),
        ));
        opened
    }

    /// Restores `applier` on the snapshot thread and sends it back. The channel stays empty if the
    /// store fails or the node stops.
    pub(super) fn install(
        &self,
        info: SnapshotInfo,
        mut applier: Applier,
    ) -> Receiver<Result<Applier, RestoreError>> {
        let (sender, installed) = bounded(1);
        let handle = self.clone();
        let restore = move |opened| {
            let result = match handle.restore(opened, &mut applier) {
                Ok(true) => Ok(applier),
                Ok(false) => return,
                Err(error) => {
                    drop(applier);
                    Err(error)
                }
            };
            _ = sender.send(result);
            handle.waker.wake();
        };
        self.push(Job::Open(info, Box::new(restore)));
        installed
    }

    /// Loads a snapshot into `applier` and notifies the node core.
    ///
    /// Returns `false` if the node starts stopping during the restore, which leaves `applier`
    /// unusable.
    pub(super) fn restore(
        &self,
        opened: Opened,
        applier: &mut Applier,
    ) -> Result<bool, RestoreError> {
        let mut state = InterruptibleIo {
            inner: opened.state,
            handle: self,
            bytes_written: 0,
        };
        let restored = if self.is_in_tables(&opened.info) {
            applier.resume(&opened.info)
        } else {
            applier.restore(&mut state)
        };

        if self.is_stopping() {
            return Ok(false);
        }

        // Check the tables first: a failed read unwinds through the service and looks like its
        // error.
        self.check_tables()?;
        restored?;

        self.shared.installed.fetch_add(1, Ordering::Relaxed);
        self.report(SnapshotStoreEvent::Installed(opened.info));
        Ok(true)
    }

    fn is_in_tables(&self, info: &SnapshotInfo) -> bool {
        self.tables
            .as_ref()
            .is_some_and(|tables| tables.store().has(info))
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.shared.stop.load(Ordering::Relaxed)
    }

    fn spawn(
        &self,
        name: String,
        snapshot_store: Box<dyn SnapshotStore>,
        mut wal: impl Wal + 'static,
        jobs: Receiver<Job>,
    ) -> io::Result<JoinHandle<()>> {
        let handle = self.clone();
        let work = move || {
            handle.shared.failure.run_and_record(&handle.waker, || {
                run_jobs(snapshot_store, &mut wal, &jobs, &handle)
            })
        };
        crate::node::service_thread(name).spawn(work)
    }

    fn push(&self, job: Job) {
        self.push_to(&self.jobs, job);
    }

    fn push_to(&self, jobs: &Sender<Job>, job: Job) {
        self.shared.jobs_pushed.fetch_add(1, Ordering::Relaxed);
        // Fails only if the thread has exited, which `next_event` reports.
        _ = jobs.send(job);
    }

    fn report(&self, event: SnapshotStoreEvent) {
        _ = self.to_network.send(event);
        self.waker.wake();
    }
}

/// Runs `jobs` one at a time and reports their results, until the node stops or the store fails.
fn run_jobs(
    mut snapshot_store: Box<dyn SnapshotStore>,
    wal: &mut dyn Wal,
    jobs: &Receiver<Job>,
    handle: &SnapshotStoreHandle,
) -> Result<(), StorageError> {
    while let Ok(job) = jobs.recv() {
        if handle.is_stopping() {
            break;
        }

        let store = handle.tables.as_ref().map(|tables| &**tables.store());
        let table_store = || store.expect("only a durable node has checkpoints");
        let event = match job {
            Job::TakeSnapshot(wanted, view) => {
                let view = InterruptibleView {
                    view,
                    handle: handle.clone(),
                };
                with_low_priority(|| save_snapshot(&mut *snapshot_store, &wanted, Box::new(view)))
                    .map(Some)
            }
            Job::SetAside(path, wanted, view) => {
                let handle = handle.clone();
                set_aside(&path, &wanted, InterruptibleView { view, handle });
                Ok(None)
            }
            Job::Work(work) => execute_work(&mut *snapshot_store, (wal, store), work),
            Job::SaveCheckpoint(wanted, frozen) => frozen.save(table_store(), &wanted).map(Some),
            Job::Open(info, on_opened) if handle.is_in_tables(&info) => {
                on_opened(Opened {
                    info,
                    meta: Bytes::new(),
                    state: Box::new(io::empty()),
                });
                Ok(None)
            }
            Job::Open(info, on_opened) => {
                let missing_error = || {
                    StorageError::Damaged(format!(
                        "the snapshot of entry {} is missing",
                        info.index
                    ))
                };
                snapshot_store
                    .open(info.id)
                    .and_then(|opened| opened.ok_or_else(missing_error))
                    .map(|opened| {
                        on_opened(opened);
                        None
                    })
            }
            Job::Exit => break,
        };

        if handle.is_stopping() {
            break;
        }

        let shared = &handle.shared;
        shared.jobs_done.fetch_add(1, Ordering::Relaxed);
        if let Some(event) = event? {
            shared.count_event(&event);
            handle.report(event);
        }
    }

    // A partially received snapshot is useless once the node stops.
    snapshot_store.abandon()
}

/// Makes `state` the only snapshot in the directory `path`. A failure doesn't hold up the repair.
fn set_aside(path: &Path, wanted: &SnapshotRequest, state: InterruptibleView) {
    let save = || {
        let mut store = FileSnapshotStore::open(&files(), path)?;
        let info = store.put(wanted.index, wanted.term, &wanted.meta, Box::new(state))?;
        store.remove_before(info.index)?;
        Ok::<_, StorageError>(store.path_of(&info))
    };
    match save() {
        Ok(file) => tracing::warn!(
            file = %file.display(),
            "saved the state that this replica gives up. Delete the file when you no longer need it"
        ),
        Err(error) => tracing::warn!(
            reason = error.detail(),
            "cannot save the state that this replica gives up"
        ),
    }
}

/// Runs `job` on a temporary low-priority thread.
///
/// The snapshot thread can't lower its own priority, because it could never raise it again. A
/// permanent low-priority thread would delay the exit of a killed process, which holds its ports
/// and connections until every thread has been scheduled.
fn with_low_priority<T: Send>(job: impl FnOnce() -> T + Send) -> T {
    let mut job = Some(job);
    let mut run = || job.take().expect("the job runs once")();
    let outcome = thread::scope(|scope| {
        let thread = crate::node::service_thread("snapshot".to_owned()).spawn_scoped(scope, || {
            set_priority(Priority::Low);
            run()
        });
        match thread.ok()?.join() {
            Ok(result) => Some(result),
            Err(panic) => std::panic::resume_unwind(panic),
        }
    });

    outcome.unwrap_or_else(run)
}

struct InterruptibleView {
    view: Box<dyn SnapshotView>,
    handle: SnapshotStoreHandle,
}

impl SnapshotView for InterruptibleView {
    fn write(self: Box<Self>, writer: &mut dyn Write) -> io::Result<()> {
        self.view.write(&mut InterruptibleIo {
            inner: writer,
            handle: &self.handle,
            bytes_written: 0,
        })
    }
}

/// A reader or writer that fails once the node stops. As a writer, it also reports progress.
struct InterruptibleIo<'a, T> {
    inner: T,
    handle: &'a SnapshotStoreHandle,
    bytes_written: u64,
}

impl<T> InterruptibleIo<'_, T> {
    fn check_not_stopping(&self) -> io::Result<()> {
        if self.handle.is_stopping() {
            Err(io::Error::other("the node is stopping"))
        } else {
            Ok(())
        }
    }
}

impl<T: Read> Read for InterruptibleIo<'_, T> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.check_not_stopping()?;
        self.inner.read(buffer)
    }
}

impl<T: Write> Write for InterruptibleIo<'_, T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.check_not_stopping()?;
        let intervals_before = self.bytes_written / PROGRESS_INTERVAL_BYTES;
        let written = self.inner.write(bytes)?;
        self.bytes_written += written as u64;
        if self.bytes_written / PROGRESS_INTERVAL_BYTES > intervals_before {
            self.handle
                .report(SnapshotStoreEvent::Saving(self.bytes_written));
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
