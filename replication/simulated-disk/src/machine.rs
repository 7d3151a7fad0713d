//! The state behind a simulated disk: its files, its faults, and what the current process holds.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, ErrorKind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use hovercraft_core::file_system::{Background, PAGE};
use hovercraft_core::storage::DiskSpace;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use super::faults::{Fault, Loss, Trap};
use super::tree::{Inode, Tree};

/// A handle of a [`Machine`].
#[derive(Clone, Debug)]
pub(super) struct Shared(Arc<Mutex<Machine>>);

impl Shared {
    pub(super) fn new(seed: u64) -> Self {
        Machine::share(Tree::new(), seed)
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Machine> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the machine for a change. Sometimes a background job runs first.
    pub(super) fn lock_for_change(&self) -> MutexGuard<'_, Machine> {
        let mut machine = self.lock();
        if machine.jobs.is_empty() || machine.is_in_job || !machine.rng.random_ratio(1, 6) {
            return machine;
        }
        drop(machine);
        self.run_next_job();
        self.lock()
    }

    /// Adds a background job.
    pub(super) fn spawn(&self, job: Box<dyn FnOnce() + Send>) -> Box<dyn Background> {
        let job = Arc::new(Mutex::new(Some(job)));
        self.lock().jobs.push_back(Arc::downgrade(&job));
        Box::new(Spawned {
            shared: self.clone(),
            job,
        })
    }

    /// Runs the oldest queued background job, unless it has already run. Returns false if the queue
    /// was empty.
    pub(super) fn run_next_job(&self) -> bool {
        let Some(job) = self.lock().jobs.pop_front() else {
            return false;
        };
        job.upgrade().inspect(|job| self.run(job));
        true
    }

    fn run(&self, job: &Job) {
        let Some(job) = job.lock().unwrap_or_else(PoisonError::into_inner).take() else {
            return;
        };
        let was_in_job = std::mem::replace(&mut self.lock().is_in_job, true);
        job();
        self.lock().is_in_job = was_in_job;
    }
}

/// A background job that has not begun; `None` once it has.
type Job = Mutex<Option<Box<dyn FnOnce() + Send>>>;

struct Spawned {
    shared: Shared,
    job: Arc<Job>,
}

impl std::fmt::Debug for Spawned {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Spawned")
    }
}

impl Background for Spawned {
    fn is_finished(&self) -> bool {
        self.job
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .is_none()
    }

    fn wait(self: Box<Self>) {
        self.shared.run(&self.job);
    }
}

/// The kind of a file system change, which determines the faults that can affect it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Change {
    /// A new file or directory, or a write that needs a new page.
    Allocate,
    /// A write to existing pages.
    Overwrite,
    /// A sync of a file.
    SyncFile,
    /// A rename, a removal, or a sync of a directory or database.
    Other,
}

/// The state of one simulated disk: its files, its faults, and what the current process has open.
/// See the [module](self).
#[derive(Debug)]
pub(super) struct Machine {
    tree: Tree,
    rng: SmallRng,
    fault: Option<Fault>,
    /// The size that the disk reports, and how much of it files may use, both in bytes. `None` if
    /// it reports no size.
    size: Option<(u64, u64)>,
    trap: Option<(Trap, u32)>,
    /// Number of further changes after which the file tree is copied into `watched`. `None` if no
    /// copy is wanted.
    watch: Option<u32>,
    watched: Option<Tree>,
    /// Number of the current process.
    process: u64,
    has_crashed: bool,
    /// Number of handles that the process has of each open inode.
    open: BTreeMap<Inode, usize>,
    locks: BTreeMap<Inode, Weak<()>>,
    /// The background jobs. Their owners keep them alive, because a job has a handle of the
    /// machine.
    jobs: VecDeque<Weak<Job>>,
    /// Whether a background job is running. No other job may interrupt it, because that job might
    /// wait for the interrupted one.
    is_in_job: bool,
}

impl Machine {
    fn share(tree: Tree, seed: u64) -> Shared {
        Shared(Arc::new(Mutex::new(Self {
            tree,
            rng: SmallRng::seed_from_u64(seed),
            fault: None,
            size: None,
            trap: None,
            watch: None,
            watched: None,
            process: 0,
            has_crashed: false,
            open: BTreeMap::new(),
            locks: BTreeMap::new(),
            jobs: VecDeque::new(),
            is_in_job: false,
        })))
    }

    pub(super) fn copy(&self, seed: u64) -> Shared {
        Self::share(self.tree.clone(), seed)
    }

    pub(super) fn watch(&mut self, changes: u32) {
        (self.watch, self.watched) = (Some(changes), None);
    }

    pub(super) fn take_watched(&mut self, seed: u64) -> Option<Shared> {
        self.watch = None;
        self.watched.take().map(|tree| Self::share(tree, seed))
    }

    pub(super) fn tree(&mut self) -> &mut Tree {
        &mut self.tree
    }

    pub(super) fn process(&self) -> u64 {
        self.process
    }

    pub(super) fn set_fault(&mut self, fault: Option<Fault>) {
        self.fault = fault;
    }

    pub(super) fn set_size(&mut self, size: u64, usable: u64) {
        self.size = Some((size, usable));
    }

    pub(super) fn room(&self) -> Option<DiskSpace> {
        self.size.map(|(size, usable)| DiskSpace {
            available: usable.saturating_sub(self.tree.sizes().map(|it| it.1).sum()),
            size,
        })
    }

    pub(super) fn set_trap(&mut self, trap: Option<(Trap, u32)>) {
        self.trap = trap;
    }

    pub(super) fn has_trap(&self) -> bool {
        self.trap.is_some()
    }

    pub(super) fn has_crashed(&self) -> bool {
        self.has_crashed
    }

    pub(super) fn end_process(&mut self) {
        (self.process, self.has_crashed, self.trap) = (self.process + 1, false, None);
        self.open.clear();
        self.locks.clear();
        self.jobs.clear();
    }

    pub(super) fn lose_power(&mut self, loss: Loss) {
        self.end_process();
        self.tree.lose_power(loss, &mut self.rng);
    }

    /// Fails if `process` has ended.
    pub(super) fn check_alive(&self, process: u64) -> io::Result<()> {
        if process == self.process && !self.has_crashed {
            Ok(())
        } else {
            Err(io::Error::other("the process has died"))
        }
    }

    /// Decides whether a change by `process` succeeds. Returns the error of the one-time trap or
    /// the lasting fault that affects it.
    pub(super) fn admit(&mut self, process: u64, change: Change) -> io::Result<()> {
        self.check_alive(process)?;
        if self.watch == Some(0) {
            self.watched = Some(self.tree.clone());
        }
        self.watch = self.watch.and_then(|left| left.checked_sub(1));
        let broken = || Err(io::Error::other("simulated I/O error"));
        match &mut self.trap {
            Some((_, left @ 1..)) => *left -= 1,
            Some((Trap::FailedSync, _)) if change != Change::SyncFile => {}
            Some((trap, _)) => {
                let trap = *trap;
                (self.trap, self.has_crashed) = (None, trap == Trap::Crash);
                return if trap == Trap::NoSpace {
                    no_space()
                } else {
                    broken()
                };
            }
            None => {}
        }
        match (self.fault, change) {
            (Some(Fault::Broken), _) => broken(),
            (Some(_), Change::Allocate) | (Some(Fault::FullForAllWrites), Change::Overwrite) => {
                no_space()
            }
            _ => Ok(()),
        }
    }

    /// Writes to a file. A write that fails leaves a prefix, which ends at a page boundary.
    pub(super) fn write(
        &mut self,
        process: u64,
        inode: Inode,
        bytes: &[u8],
        at: u64,
    ) -> io::Result<()> {
        self.check_alive(process)?;
        let end = at + bytes.len() as u64;
        let len = self.tree.contents(inode)?.bytes().len() as u64;
        let change = if end > len.next_multiple_of(PAGE) {
            Change::Allocate
        } else {
            Change::Overwrite
        };
        let mut admitted = self.admit(process, change);
        if change == Change::Allocate
            && self.room().is_some_and(|space| space.available < end - len)
        {
            admitted = admitted.and(no_space());
        }
        let until = if admitted.is_ok() {
            end
        } else {
            (self.rng.random_range(at..=end) / PAGE * PAGE).max(at)
        };
        self.tree.contents(inode)?.write(
            &bytes[..(until - at) as usize],
            at as usize,
            &mut self.rng,
        );
        admitted
    }

    pub(super) fn sync_file(&mut self, process: u64, inode: Inode) -> io::Result<()> {
        self.check_alive(process)?;
        let admitted = self.admit(process, Change::SyncFile);
        let contents = self.tree.contents(inode)?;
        if admitted.is_ok() {
            contents.sync();
        } else if !self.has_crashed {
            contents.fail_sync(&mut self.rng);
        }
        admitted
    }

    /// Locks a directory until the result is dropped. Returns `None` if it is locked.
    pub(super) fn lock_directory(&mut self, inode: Inode) -> Option<Arc<()>> {
        let held = self.locks.entry(inode).or_default();
        (held.strong_count() == 0)
            .then(|| Arc::new(()))
            .inspect(|lock| *held = Arc::downgrade(lock))
    }

    pub(super) fn open(&mut self, inode: Inode) {
        *self.open.entry(inode).or_default() += 1;
    }

    pub(super) fn close(&mut self, process: u64, inode: Inode) {
        if process == self.process {
            self.open.entry(inode).and_modify(|count| *count -= 1);
            self.open.retain(|_, count| *count > 0);
        }
    }

    /// Frees the memory of files that are gone for good.
    pub(super) fn free(&mut self) {
        self.tree.free(&self.open);
    }
}

fn no_space() -> io::Result<()> {
    Err(io::Error::new(
        ErrorKind::StorageFull,
        "no space left on the simulated device",
    ))
}
