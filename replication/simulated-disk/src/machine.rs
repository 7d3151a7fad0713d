//! The state behind a simulated disk: files, faults, and the current process's handles.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, ErrorKind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use hovercraft_core::file_system::{Background, PAGE};
use hovercraft_core::storage::DiskSpace;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::faults::{Fault, Loss, Trap};
use super::tree::{Inode, Tree};

#[derive(Clone, Debug)]
pub(super) struct Shared(Arc<Mutex<Machine>>);

impl Shared {
    pub(super) fn new(seed: u64) -> Self {
        Machine::new_shared(Tree::new(), 0, seed)
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Machine> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn lock_for_change(&self) -> MutexGuard<'_, Machine> {
        let mut machine = self.lock();
        if machine.jobs.is_empty() || machine.is_in_job || !machine.rng.random_ratio(1, 6) {
            return machine;
        }
        drop(machine);
        self.run_next_job();
        self.lock()
    }

    pub(super) fn spawn(&self, job: Box<dyn FnOnce() + Send>) -> Box<dyn Background> {
        let job = Arc::new(Mutex::new(Some(job)));
        self.lock().jobs.push_back(Arc::downgrade(&job));
        Box::new(Spawned {
            shared: self.clone(),
            job,
        })
    }

    /// Returns `false` if no job was queued.
    pub(super) fn run_next_job(&self) -> bool {
        let Some(job) = self.lock().jobs.pop_front() else {
            return false;
        };
        if let Some(job) = job.upgrade() {
            self.run(&job);
        }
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

/// `None` once started.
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

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Change {
    Allocate,
    Overwrite,
    SyncFile,
    Other,
}

#[derive(Clone, Copy, Debug)]
struct Capacity {
    reported_size: u64,
    usable: u64,
}

/// A trap that fires after `changes_left` more changes.
#[derive(Clone, Copy, Debug)]
struct PendingTrap {
    trap: Trap,
    changes_left: u32,
}

#[derive(Debug)]
pub(super) struct Machine {
    tree: Tree,
    rng: SmallRng,
    fault: Option<Fault>,
    capacity: Option<Capacity>,
    trap: Option<PendingTrap>,
    changes_until_copy: Option<u32>,
    captured_copy: Option<Tree>,
    process: u64,
    has_crashed: bool,
    boots: u64,
    handle_counts: BTreeMap<Inode, usize>,
    locks: BTreeMap<Inode, Weak<()>>,
    /// Weak, because a job holds a handle to the machine.
    jobs: VecDeque<Weak<Job>>,
    /// Jobs must not nest, because the inner one might wait for the outer.
    is_in_job: bool,
}

impl Machine {
    fn new_shared(tree: Tree, boots: u64, seed: u64) -> Shared {
        Shared(Arc::new(Mutex::new(Self {
            tree,
            rng: SmallRng::seed_from_u64(seed),
            fault: None,
            capacity: None,
            trap: None,
            changes_until_copy: None,
            captured_copy: None,
            process: 0,
            has_crashed: false,
            boots,
            handle_counts: BTreeMap::new(),
            locks: BTreeMap::new(),
            jobs: VecDeque::new(),
            is_in_job: false,
        })))
    }

    pub(super) fn copy(&self, seed: u64) -> Shared {
        Self::new_shared(self.tree.clone(), self.boots, seed)
    }

    pub(super) fn schedule_copy(&mut self, changes: u32) {
        self.changes_until_copy = Some(changes);
        self.captured_copy = None;
    }

    pub(super) fn take_copy(&mut self, seed: u64) -> Option<Shared> {
        self.changes_until_copy = None;
        self.captured_copy
            .take()
            .map(|tree| Self::new_shared(tree, self.boots, seed))
    }

    pub(super) fn tree(&mut self) -> &mut Tree {
        &mut self.tree
    }

    pub(super) fn process(&self) -> u64 {
        self.process
    }

    pub(super) fn boots(&self) -> u64 {
        self.boots
    }

    pub(super) fn set_fault(&mut self, fault: Option<Fault>) {
        self.fault = fault;
    }

    pub(super) fn set_size(&mut self, size: u64, usable: u64) {
        self.capacity = Some(Capacity {
            reported_size: size,
            usable,
        });
    }

    pub(super) fn space(&self) -> Option<DiskSpace> {
        let Capacity {
            reported_size: size,
            usable,
        } = self.capacity?;
        let used = self.tree.sizes().map(|(_, len)| len).sum();
        Some(DiskSpace {
            available: usable.saturating_sub(used),
            size,
        })
    }

    pub(super) fn set_trap(&mut self, trap: Option<(Trap, u32)>) {
        self.trap = trap.map(|(trap, changes_left)| PendingTrap { trap, changes_left });
    }

    pub(super) fn has_trap(&self) -> bool {
        self.trap.is_some()
    }

    pub(super) fn has_crashed(&self) -> bool {
        self.has_crashed
    }

    pub(super) fn end_process(&mut self) {
        self.process += 1;
        self.has_crashed = false;
        self.trap = None;
        self.handle_counts.clear();
        self.locks.clear();
        self.jobs.clear();
    }

    pub(super) fn lose_power(&mut self, loss: Loss) {
        self.end_process();
        self.boots += 1;
        self.tree.lose_power(loss, &mut self.rng);
    }

    pub(super) fn check_alive(&self, process: u64) -> io::Result<()> {
        if process == self.process && !self.has_crashed {
            Ok(())
        } else {
            Err(io::Error::other("the process has died"))
        }
    }

    /// Counts a change towards the pending copy and trap, and fails if a trap or fault hits it.
    pub(super) fn inject_faults(&mut self, process: u64, change: Change) -> io::Result<()> {
        self.check_alive(process)?;

        if self.changes_until_copy == Some(0) {
            self.captured_copy = Some(self.tree.clone());
        }
        self.changes_until_copy = self.changes_until_copy.and_then(|left| left.checked_sub(1));

        let simulated_error = || Err(io::Error::other("simulated I/O error"));
        match &mut self.trap {
            Some(PendingTrap {
                changes_left: changes_left @ 1..,
                ..
            }) => *changes_left -= 1,
            Some(PendingTrap {
                trap: Trap::FailedSync,
                ..
            }) if change != Change::SyncFile => {}
            Some(PendingTrap { trap, .. }) => {
                let trap = *trap;
                self.trap = None;
                self.has_crashed = trap == Trap::Crash;
                return if trap == Trap::NoSpace {
                    no_space()
                } else {
                    simulated_error()
                };
            }
            None => {}
        }

        match (self.fault, change) {
            (Some(Fault::Broken | Fault::Unavailable), _) => simulated_error(),
            (Some(_), Change::Allocate) | (Some(Fault::FullForAllWrites), Change::Overwrite) => {
                no_space()
            }
            _ => Ok(()),
        }
    }

    /// Writes `bytes` to a file.
    ///
    /// A failed write is torn at a random page boundary.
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

        let mut result = self.inject_faults(process, change);
        let exceeds_capacity = change == Change::Allocate
            && self
                .space()
                .is_some_and(|space| space.available < end - len);
        if exceeds_capacity {
            result = result.and(no_space());
        }

        let written_end = if result.is_ok() {
            end
        } else {
            let page_boundary = self.rng.random_range(at..=end) / PAGE * PAGE;
            page_boundary.max(at)
        };
        let written = &bytes[..(written_end - at) as usize];
        self.tree
            .contents(inode)?
            .write(written, at as usize, &mut self.rng);
        result
    }

    pub(super) fn sync_file(&mut self, process: u64, inode: Inode) -> io::Result<()> {
        self.check_alive(process)?;
        let result = self.inject_faults(process, Change::SyncFile);
        let contents = self.tree.contents(inode)?;
        if result.is_ok() {
            contents.sync();
        } else if !self.has_crashed && self.fault != Some(Fault::Unavailable) {
            contents.fail_sync(&mut self.rng);
        }
        result
    }

    pub(super) fn lock_directory(&mut self, inode: Inode) -> Option<Arc<()>> {
        let holder = self.locks.entry(inode).or_default();
        if holder.strong_count() > 0 {
            return None;
        }

        let lock = Arc::new(());
        *holder = Arc::downgrade(&lock);
        Some(lock)
    }

    pub(super) fn open_handle(&mut self, inode: Inode) {
        *self.handle_counts.entry(inode).or_default() += 1;
    }

    pub(super) fn close_handle(&mut self, process: u64, inode: Inode) {
        if process == self.process {
            self.handle_counts
                .entry(inode)
                .and_modify(|count| *count -= 1);
            self.handle_counts.retain(|_, count| *count > 0);
        }
    }

    pub(super) fn drop_unreachable(&mut self) {
        self.tree.drop_unreachable(&self.handle_counts);
    }
}

fn no_space() -> io::Result<()> {
    Err(io::Error::new(
        ErrorKind::StorageFull,
        "no space left on the simulated device",
    ))
}
