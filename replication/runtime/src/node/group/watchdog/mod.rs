//! Watches the calls of the service, logs the long ones and gives up on those that hang. See
//! docs/internals/protocol/hangs.md.
//!
//! No call can block the network thread, so the watchdog needs no thread of its own.

mod files;
mod page;
#[cfg(all(test, not(loom)))]
mod tests;

use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{fmt, thread};

use hovercraft_core::applier::{Beacon, CallHistory, Running};
use hovercraft_core::id::{LogIndex, MemberId, NodeId};
use hovercraft_core::node::{Node, StatusReport};
use hovercraft_core::storage::Stored;
use hovercraft_platform::machine::kernel_boot_id;
use hovercraft_platform::mapping::Lines;
use hovercraft_platform::process::build_id;
use r2p2::Instant;
use r2p2_udp::Clock;

pub use self::files::has_died_in_call;
use self::files::{Owner, Verdicts};
use self::page::{Layout, Page, Unfinished};
use crate::metrics::{CallGauges, with_prefix};
use crate::node::StartError;
use crate::node::local::Attachment;
use crate::storage::{SeenReads, Tables};

/// How long a stopping node waits for a call.
pub(super) const STOP_PATIENCE: Duration = Duration::from_secs(5);
/// The same once a call is known to hang. It's enough for a thread that has nothing to do.
const HUNG_PATIENCE: Duration = Duration::from_millis(100);

const CALL_LIMIT: Duration = Duration::from_secs(30);
/// Replaces [`CALL_LIMIT`] in tests. Nodes needn't agree on it.
const CALL_LIMIT_VARIABLE: &str = "HOVERCRAFT_TEST_CALL_LIMIT_MS";

const LOOK_INTERVAL: Duration = Duration::from_millis(250);
/// The rest of a longer gap is a pause of the process, in which the call didn't run either.
const GAP_MAX: Duration = Duration::from_millis(500);
const FIRST_WARNING_AFTER: Duration = Duration::from_secs(1);
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct Watchdog {
    node: NodeId,
    clock: Clock,
    page: Arc<Page>,
    history: CallHistory,
    /// `None` in memory mode, where giving up a thread would lose the state.
    tables: Option<Tables>,
    seen_reads: SeenReads,
    limit: Duration,
    last_look: Instant,
    next_look: Instant,
    /// At most one for each thread.
    calls: Vec<Watched>,
    /// When a stopping node stops waiting for its calls.
    stop_deadline: Option<Instant>,
    has_left_thread_behind: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Threads {
    pub(super) workers: usize,
    pub(super) has_partitions: bool,
    /// Such a service only waits for another process, which it supervises itself.
    pub(super) is_pipelined: bool,
}

struct Watched {
    call: Unfinished,
    age: Duration,
    /// The age without the waits for table reads.
    busy: Duration,
    next_warning: Duration,
}

/// A call that a node has given up on.
#[derive(Clone, Debug, thiserror::Error)]
pub struct HungCall {
    method: String,
    entry: Option<LogIndex>,
    limit: Duration,
    thread_id: u32,
    page: Weak<Page>,
}

impl HungCall {
    /// Whether the call still occupies a thread and a copy of the state, after its node has stopped.
    pub fn holds_thread(&self) -> bool {
        self.page.strong_count() > 0
    }

    /// Lets all other threads go first, for a process that lives on with this call.
    pub fn lower_priority(&self) {
        hovercraft_platform::thread::demote(self.thread_id);
    }
}

impl fmt::Display for HungCall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { method, limit, .. } = self;
        match self.entry {
            Some(entry) => write!(f, "`{method}` in entry {entry}")?,
            None => write!(f, "the read `{method}`")?,
        }
        write!(f, " has not returned within {limit:?}")
    }
}

/// Returns for how long the oldest unfinished call of a node's service has run, or zero.
pub fn longest_call(report: &StatusReport) -> Duration {
    let mut counters = report.counters.iter();
    let gauge = counters.find(|it| it.name == "runtime.longest_call_us");
    Duration::from_micros(gauge.map_or(0, |gauge| gauge.value))
}

impl Watchdog {
    /// A durable node passes its directory, its store's boot id and contents, and its tables.
    pub(super) fn start(
        me: MemberId,
        clock: Clock,
        threads: Threads,
        disk: Option<(&Path, u64, &Stored)>,
        tables: Option<Tables>,
    ) -> Result<(Self, Verdicts), StartError> {
        let node = me.node();
        let layout = Layout::new(threads.workers, threads.has_partitions && disk.is_some());
        let (page, history, verdicts) = match disk {
            Some((directory, store, stored)) => {
                let owner = Owner {
                    node,
                    directory,
                    store,
                    kernel_boot_id: kernel_boot_id(),
                    build: build_id(),
                };
                files::open(owner, layout, stored)?
            }
            None => Default::default(),
        };
        let page = match page {
            Some(page) => page,
            None => {
                let lines = Lines::anonymous(layout.lines()).map_err(StartError::Thread)?;
                Page::new(lines, layout, None)
            }
        };

        for given_up in &verdicts.given_up {
            tracing::warn!(
                %node, entry = given_up.call.index,
                "this node has given up on a call that hung or killed it, and will not execute it"
            );
        }
        if let Some(method) = &verdicts.fatal_read {
            tracing::warn!(
                %node, method,
                "this node has died twice in this read, so it ignores the method for 30 s"
            );
        }

        let limit = std::env::var(CALL_LIMIT_VARIABLE).ok();
        let limit = limit.and_then(|millis| millis.parse().ok());
        let watchdog = Self {
            node,
            clock,
            page: Arc::new(page),
            history,
            tables,
            seen_reads: SeenReads::default(),
            limit: if threads.is_pipelined {
                Duration::MAX
            } else {
                limit.map_or(CALL_LIMIT, Duration::from_millis)
            },
            last_look: clock.now(),
            next_look: clock.now(),
            calls: Vec::new(),
            stop_deadline: None,
            has_left_thread_behind: false,
        };
        Ok((watchdog, verdicts))
    }

    pub(super) fn beacon(&self) -> Arc<dyn Beacon> {
        self.page.clone()
    }

    #[inline]
    pub(super) fn next_look(&self) -> Instant {
        self.next_look
    }

    /// Looks at the calls if that is due. After an error, the node must stop.
    #[inline(never)]
    pub(super) fn look(
        &mut self,
        now: Instant,
        node: &mut Node,
        local: &Attachment,
    ) -> Result<(), HungCall> {
        if now < self.next_look {
            return Ok(());
        }
        self.measure(now);

        let hung = self.give_up_writes().or_else(|| {
            self.tables.as_ref()?;
            let reads = self
                .calls
                .iter()
                .filter(|it| it.call.running == Running::Read);
            let read = reads.max_by_key(|it| it.busy)?;
            // The caller of a local read doesn't poll, but waits until its timeout.
            let is_overdue = read.busy >= self.limit
                && read.age >= local.timeout_if_awaited().unwrap_or_default();
            (is_overdue && node.handle_overdue_read(now, self.limit)).then_some(read.call)
        });
        let Some(call) = hung else {
            return Ok(());
        };

        self.stop_deadline = Some(now + HUNG_PATIENCE);
        Err(HungCall {
            method: self.page.method_name(call.method),
            entry: entry_of(call.running),
            limit: self.limit,
            thread_id: call.thread_id,
            page: Arc::downgrade(&self.page),
        })
    }

    /// Ages the calls that were running at the last look too, and logs the long ones.
    fn measure(&mut self, now: Instant) {
        let gap = now.since(self.last_look).min(GAP_MAX);
        self.last_look = now;
        self.next_look = now + LOOK_INTERVAL;
        let waited = self.tables.as_ref().map_or(Duration::ZERO, |tables| {
            tables.activity().wait_since(&mut self.seen_reads)
        });

        let earlier = std::mem::take(&mut self.calls);
        for call in self.page.unfinished() {
            let mut watched = match earlier.iter().find(|it| it.call == call) {
                Some(it) => Watched {
                    age: it.age + gap,
                    busy: it.busy + gap.saturating_sub(waited),
                    ..*it
                },
                None => Watched {
                    call,
                    age: Duration::ZERO,
                    busy: Duration::ZERO,
                    next_warning: FIRST_WARNING_AFTER,
                },
            };
            if watched.age >= watched.next_warning {
                watched.next_warning += WARNING_INTERVAL;
                tracing::warn!(
                    node = %self.node,
                    method = self.page.method_name(call.method),
                    entry = entry_of(call.running),
                    "the service has been in this call for {} s",
                    watched.age.as_secs()
                );
            }
            self.calls.push(watched);
        }
    }

    /// Gives up on all overdue writes, and returns one of them.
    fn give_up_writes(&self) -> Option<Unfinished> {
        // Otherwise the next run would only hang again.
        if !self.page.is_in_file() {
            return None;
        }

        let mut hung = None;
        for Watched { call, .. } in self.calls.iter().filter(|it| it.busy >= self.limit) {
            let Running::Write(id) = call.running else {
                continue;
            };
            let mut history = self.history.clone();
            self.page.add_finished(&mut history.finished);
            if history.has_time_limit(id) {
                self.page.give_up(call);
                hung = Some(*call);
            }
        }
        hung
    }

    pub(super) fn counters(&self) -> Vec<(String, u64)> {
        let longest = self.calls.iter().map(|it| it.age).max();
        let gauges = CallGauges {
            longest_call_us: longest.unwrap_or_default().as_micros() as u64,
        };
        with_prefix("runtime", gauges.iter()).collect()
    }

    pub(super) fn begin_stop(&self) {
        self.page.mark_stopping();
    }

    /// Returns how much longer the stopping node waits for its calls.
    pub(super) fn patience(&mut self) -> Duration {
        let now = self.clock.now();
        self.stop_deadline
            .get_or_insert(now + STOP_PATIENCE)
            .since(now)
    }

    pub(super) fn leave_thread_behind(&mut self) {
        self.has_left_thread_behind = true;
    }

    pub(super) fn has_left_thread_behind(&self) -> bool {
        self.has_left_thread_behind
    }
}

impl Drop for Watchdog {
    /// Makes any thread that outlives the node harmless to its next run.
    fn drop(&mut self) {
        self.begin_stop();
        // A report on a worker can take minutes and changes nothing, so it delays no shutdown.
        let patience = self.patience();
        let has_no_write = || self.page.unfinished().all(|it| it.running == Running::Read);
        wait_until(self.clock, patience, has_no_write);

        let unfinished: Vec<_> = self.page.unfinished().collect();
        if unfinished.is_empty() && !self.has_left_thread_behind {
            return;
        }
        self.page.close();
        if let Some(tables) = &self.tables {
            tables.store().release();
        }
        for call in unfinished {
            tracing::warn!(
                node = %self.node,
                method = self.page.method_name(call.method),
                entry = entry_of(call.running),
                "the node has stopped without waiting for this call to return"
            );
        }
    }
}

/// Polls `is_done` for up to `patience`, and returns its last result.
pub(super) fn wait_until(clock: Clock, patience: Duration, is_done: impl Fn() -> bool) -> bool {
    let deadline = clock.now() + patience;
    while !is_done() {
        if clock.now() >= deadline {
            return false;
        }
        thread::park_timeout(Duration::from_millis(1));
    }
    true
}

fn entry_of(running: Running) -> Option<LogIndex> {
    match running {
        Running::Write(call) => Some(call.index),
        Running::Unlimited(index) => Some(index),
        Running::Read => None,
    }
}
