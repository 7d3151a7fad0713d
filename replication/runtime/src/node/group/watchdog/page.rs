//! Shows the calls that each thread is executing, to the watchdog and to the node's next run.
//!
//! The page consists of cache lines: a header, one *slot* for each thread, and for a service with
//! partitions a ring of the latest finished calls. It may be read after a kill at any instruction.
//! A half-written call id can then make a call look finished, but never the reverse.

use std::cell::Cell;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicU8, AtomicU64, AtomicUsize};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;

use hovercraft_core::applier::{Beacon, CallId, FINISHED_CALLS_MAX, FinishedCalls, Running};
use hovercraft_platform::mapping::{Line, Lines};

/// Two network threads, or the apply thread; the snapshot thread; and the extra worker.
const THREADS_BESIDE_WORKERS: usize = 4;
const RING_LINES: usize = FINISHED_CALLS_MAX / CALLS_PER_LINE;
const CALLS_PER_LINE: usize = 4;

// The words of the header.
const IS_STOPPING: usize = 0;
/// Two words. All calls before this one count as finished.
const FINISHED_BEFORE: usize = 2;

// The words of a slot.
/// Two words. The thread's latest write.
const WRITE: usize = 0;
/// Counts entries and exits, so it's odd during a call.
const STEPS: usize = 2;
/// The method's position, shifted left by two, and one of the kinds below.
const WHAT: usize = 3;
const UNLIMITED_INDEX: usize = 4;
const IS_OVERDUE: usize = 5;
const THREAD_ID: usize = 6;

const KIND_WRITE: u64 = 0;
const KIND_UNLIMITED: u64 = 1;
const KIND_READ: u64 = 2;
const KIND_MASK: u64 = 3;

// The reasons for `leave` to do more than count.
const HAS_RING: u8 = 1;
const IS_CLOSED: u8 = 2;

thread_local! {
    /// The line of this thread's slot. Each run starts its own threads, so none serves two pages.
    static SLOT: Cell<usize> = const { Cell::new(usize::MAX) };
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Layout {
    pub(super) slots: usize,
    /// Without partitions, calls finish in order, so a thread's latest one implies all others.
    pub(super) has_ring: bool,
}

/// A call that hadn't returned when its slot was read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Unfinished {
    pub(super) slot: usize,
    /// Tells the thread's calls apart.
    pub(super) steps: u64,
    pub(super) running: Running,
    pub(super) method: usize,
    pub(super) is_overdue: bool,
    pub(super) thread_id: u32,
}

impl Layout {
    pub(super) fn new(workers: usize, has_ring: bool) -> Self {
        Self {
            slots: workers + THREADS_BESIDE_WORKERS,
            has_ring,
        }
    }

    pub(super) fn lines(self) -> usize {
        1 + self.slots + if self.has_ring { RING_LINES } else { 0 }
    }

    pub(super) fn is_stopping(lines: &[Line]) -> bool {
        lines[0][IS_STOPPING].load(Relaxed) != 0
    }

    pub(super) fn unfinished(self, lines: &[Line]) -> impl Iterator<Item = Unfinished> {
        (1..=self.slots).filter_map(|slot| read_slot(lines, slot))
    }

    /// Adds the calls that have finished. That may miss some while the threads are running.
    pub(super) fn add_finished(self, lines: &[Line], finished: &mut FinishedCalls) {
        finished.insert_before(load_call(&lines[0][FINISHED_BEFORE..]));
        if self.has_ring {
            for call in lines[1 + self.slots..].as_flattened().chunks(2) {
                finished.insert(load_call(call));
            }
            return;
        }

        for slot in 1..=self.slots {
            match read_slot(lines, slot).map(|call| call.running) {
                Some(Running::Write(call)) => finished.insert_before(call),
                _ => finished.insert_through(load_call(&lines[slot][WRITE..])),
            }
        }
    }
}

fn read_slot(lines: &[Line], slot: usize) -> Option<Unfinished> {
    let line = &lines[slot];
    let steps = line[STEPS].load(Acquire);
    let is_overdue = line[IS_OVERDUE].load(Relaxed) != 0;
    let what = line[WHAT].load(Relaxed);
    // An overdue call may have reached `leave` since, but never returns from it.
    (steps % 2 == 1 || is_overdue).then(|| Unfinished {
        slot,
        steps,
        running: match what & KIND_MASK {
            KIND_WRITE => Running::Write(load_call(&line[WRITE..])),
            KIND_UNLIMITED => Running::Unlimited(line[UNLIMITED_INDEX].load(Relaxed)),
            _ => Running::Read,
        },
        method: (what >> 2) as usize,
        is_overdue,
        thread_id: line[THREAD_ID].load(Relaxed) as u32,
    })
}

#[inline]
fn load_call(words: &[AtomicU64]) -> CallId {
    CallId {
        index: words[0].load(Relaxed),
        call: words[1].load(Relaxed) as u32,
    }
}

#[inline]
fn store_call(words: &[AtomicU64], call: CallId) {
    words[0].store(call.index, Release);
    words[1].store(call.call.into(), Release);
}

#[derive(Debug)]
pub(super) struct Page {
    lines: Lines,
    layout: Layout,
    duties: AtomicU8,
    slots_taken: AtomicUsize,
    /// The next position in the ring. The lock also covers `FINISHED_BEFORE`.
    ring_position: Mutex<usize>,
    methods: Mutex<Vec<String>>,
    /// The mapped file, and the offset at which it lists the methods.
    file: Option<(File, u64)>,
}

impl Page {
    pub(super) fn new(lines: Lines, layout: Layout, file: Option<(File, u64)>) -> Self {
        Self {
            lines,
            layout,
            duties: AtomicU8::new(if layout.has_ring { HAS_RING } else { 0 }),
            slots_taken: AtomicUsize::new(0),
            ring_position: Mutex::new(0),
            methods: Mutex::default(),
            file,
        }
    }

    /// Whether the node's next run can read this page.
    pub(super) fn is_in_file(&self) -> bool {
        self.file.is_some()
    }

    pub(super) fn unfinished(&self) -> impl Iterator<Item = Unfinished> {
        self.layout.unfinished(&self.lines)
    }

    pub(super) fn add_finished(&self, finished: &mut FinishedCalls) {
        self.layout.add_finished(&self.lines, finished);
    }

    pub(super) fn method_name(&self, position: usize) -> String {
        let name = lock(&self.methods).get(position).cloned();
        name.unwrap_or_default()
    }

    pub(super) fn mark_stopping(&self) {
        self.lines[0][IS_STOPPING].store(1, Relaxed);
    }

    /// From now on, no write returns from [`leave`](Beacon::leave), so none is answered.
    pub(super) fn close(&self) {
        self.mark_stopping();
        self.duties.fetch_or(IS_CLOSED, SeqCst);
    }

    /// Closes the page, and marks `call` as overdue unless it has just finished.
    pub(super) fn give_up(&self, call: &Unfinished) {
        // `leave` accesses these two in the opposite order, so at least one side sees the other.
        self.close();
        let line = &self.lines[call.slot];
        if line[STEPS].load(SeqCst) == call.steps {
            line[IS_OVERDUE].store(1, Relaxed);
        }
    }

    #[cold]
    fn take_slot(&self) -> &Line {
        let slot = self.slots_taken.fetch_add(1, Relaxed) + 1;
        assert!(slot <= self.layout.slots, "every thread has a slot");
        SLOT.set(slot);
        let line = &self.lines[slot];
        line[THREAD_ID].store(hovercraft_platform::thread::own_id().into(), Relaxed);
        line
    }

    /// A thread goes back after an older state was restored, and its slot then forgets `latest`.
    #[cold]
    fn go_back_from(&self, latest: CallId) {
        if !self.layout.has_ring {
            let _guard = lock(&self.ring_position);
            self.count_as_finished_through(latest);
        }
    }

    fn count_as_finished_through(&self, call: CallId) {
        let next = match call.call.checked_add(1) {
            Some(next) => CallId { call: next, ..call },
            None => CallId {
                index: call.index + 1,
                call: 0,
            },
        };
        let before = &self.lines[0][FINISHED_BEFORE..];
        store_call(before, next.max(load_call(before)));
    }

    #[inline(never)]
    fn do_duties(&self, line: &Line, duties: u8) {
        let kind = line[WHAT].load(Relaxed) & KIND_MASK;
        if duties & IS_CLOSED != 0 && kind != KIND_READ {
            // The node may have promised that this call had no result.
            loop {
                thread::park();
            }
        }

        if duties & HAS_RING != 0 && kind == KIND_WRITE {
            let mut position = lock(&self.ring_position);
            let words = &self.lines[1 + self.layout.slots..].as_flattened()[2 * *position..];
            self.count_as_finished_through(load_call(words));
            store_call(words, load_call(&line[WRITE..]));
            *position = (*position + 1) % FINISHED_CALLS_MAX;
        }
    }
}

impl Beacon for Page {
    fn name_methods(&self, names: Vec<String>) {
        if let Some((file, offset)) = &self.file {
            // Without the names, the next run's log only says less.
            _ = file.write_all_at(names.join("\n").as_bytes(), *offset);
        }
        *lock(&self.methods) = names;
    }

    fn enter(&self, running: Running, method: usize) {
        let line = match self.lines.get(SLOT.get()) {
            Some(line) => line,
            None => self.take_slot(),
        };
        let kind = match running {
            Running::Write(call) => {
                let latest = load_call(&line[WRITE..]);
                if call <= latest {
                    self.go_back_from(latest);
                }
                store_call(&line[WRITE..], call);
                KIND_WRITE
            }
            Running::Unlimited(index) => {
                line[UNLIMITED_INDEX].store(index, Relaxed);
                KIND_UNLIMITED
            }
            Running::Read => KIND_READ,
        };
        line[WHAT].store((method as u64) << 2 | kind, Release);

        let steps = line[STEPS].load(Relaxed);
        debug_assert!(steps % 2 == 0, "calls don't nest");
        line[STEPS].store(steps + 1, Release);
    }

    fn leave(&self) {
        let line = &self.lines[SLOT.get()];
        line[STEPS].fetch_add(1, SeqCst);
        let duties = self.duties.load(SeqCst);
        if duties != 0 {
            self.do_duties(line, duties);
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
