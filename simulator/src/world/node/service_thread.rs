use std::time::Duration;

use hovercraft_core::NodeId;
use hovercraft_core::applier::{Applier, Overlap, Queued, RunningReads, Tag, Work, WorkQueue};
use hovercraft_core::log::entry::RequestHead;
use r2p2::Instant;

/// The applier's work queue, timed by the node's clock.
pub(super) struct ServiceThread {
    /// Work without a pace is executed as soon as it is queued.
    queue: WorkQueue<Pace>,
    /// When the service finished its last request.
    idle_since: Instant,
    /// Extra time for each read. A change also affects the read that is running.
    read_time: Duration,
    hangs: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Pace {
    arrived_at: Instant,
    service_time: Duration,
    /// Time needed for the work, or for a bundle's first operation.
    duration: Duration,
    /// Set if that is a client's read.
    read: Option<RequestHead>,
    is_admitted: bool,
    has_slow_reads: bool,
}

/// How much of a bundle to execute in one step.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stride {
    Bundle,
    /// Virtual time passes between operations.
    Operation,
}

impl Tag for Pace {}

impl Pace {
    pub(super) fn service_time(self) -> Duration {
        self.service_time
    }

    pub(super) fn stride(self) -> Stride {
        if self.service_time.is_zero() && !self.has_slow_reads {
            Stride::Bundle
        } else {
            Stride::Operation
        }
    }
}

impl ServiceThread {
    pub(super) fn new() -> Self {
        Self {
            // The checkers inspect the state after each operation. Overlap is left to the twin.
            queue: WorkQueue::new(Overlap::None),
            idle_since: Instant::ZERO,
            read_time: Duration::ZERO,
            hangs: false,
        }
    }

    pub(super) fn queue(&mut self) -> &mut WorkQueue<Pace> {
        &mut self.queue
    }

    /// Queues work that takes `service_time` per request plus `delay`. Returns whether it must be
    /// executed immediately.
    pub(super) fn push(
        &mut self,
        now: Instant,
        work: Work,
        me: NodeId,
        service_time: Duration,
        delay: Duration,
    ) -> bool {
        let has_slow_reads = !self.read_time.is_zero();
        let is_slow_read = has_slow_reads && read_of(&work, me).is_some();
        let is_instant = service_time.is_zero() && delay.is_zero() && !is_slow_read;
        if is_instant && !self.hangs && self.queue.is_empty() {
            self.queue.push(work);
            return true;
        }

        let duration = if is_request(&work, me) {
            service_time + delay
        } else {
            delay
        };
        let pace = Pace {
            arrived_at: now,
            service_time,
            duration,
            read: read_of(&work, me),
            is_admitted: false,
            has_slow_reads,
        };
        self.queue.push(Queued {
            work,
            tag: Some(pace),
        });
        false
    }

    /// Times the next operation of the bundle that has just paused.
    pub(super) fn pace_remainder(&mut self, me: NodeId) {
        if let Some(Queued {
            work,
            tag: Some(pace),
        }) = self.queue.first_mut()
        {
            pace.duration = if is_request(work, me) {
                pace.service_time
            } else {
                Duration::ZERO
            };
            pace.read = read_of(work, me);
            pace.is_admitted = false;
        }
    }

    pub(super) fn set_read_time(&mut self, time: Duration) {
        self.read_time = time;
    }

    pub(super) fn set_hangs(&mut self, hangs: bool) {
        self.hangs = hangs;
    }

    /// The read whose time is passing. The applier gets it only at the end of that time.
    pub(super) fn running_read(&self) -> Option<&RequestHead> {
        self.queue.first()?.tag.as_ref()?.read.as_ref()
    }

    /// Lets the next operation skip its read time if it is a read that the node refuses to start.
    pub(super) fn admit_read(&mut self, applier: &Applier) {
        if let Some(Queued {
            work,
            tag: Some(pace),
        }) = self.queue.first_mut()
            && pace.read.is_some()
            && !std::mem::replace(&mut pace.is_admitted, true)
            && !applier.admit_read(work)
        {
            pace.read = None;
        }
    }

    /// Lets the next operation take no time if it is a withdrawn read.
    pub(super) fn skip_withdrawn(&mut self, reads: &RunningReads) {
        if let Some(Queued {
            work,
            tag: Some(pace),
        }) = self.queue.first_mut()
            && reads.will_skip(work)
        {
            pace.duration = Duration::ZERO;
            pace.read = None;
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.queue.is_empty()
    }

    pub(super) fn next_finish_at(&self) -> Instant {
        let Some(oldest) = self.first_pace().filter(|_| !self.hangs) else {
            return Instant::FAR_FUTURE;
        };
        let started_at = self.idle_since.max(oldest.arrived_at);
        let read_time = if oldest.read.is_some() {
            self.read_time
        } else {
            Duration::ZERO
        };
        started_at + oldest.duration + read_time
    }

    pub(super) fn first_pace(&self) -> Option<Pace> {
        self.queue.first()?.tag
    }

    /// Records that the service was busy until `at`. Not for duplicates, which never reach the
    /// service and so don't delay later work.
    pub(super) fn set_busy_until(&mut self, at: Instant) {
        self.idle_since = at;
    }
}

/// Returns the work's first operation if that is a read that this node executes.
fn read_of(work: &Work, me: NodeId) -> Option<RequestHead> {
    match work {
        Work::Apply(committed) if !committed.replayed => committed
            .operations()
            .advance()
            .filter(|first| first.entry.read_only && first.count_for(me) > 0)
            .map(|first| first.entry.request),
        Work::Query(read) => Some(read.request),
        _ => None,
    }
}

/// Whether this node's service executes the work, or its first operation.
fn is_request(work: &Work, me: NodeId) -> bool {
    match work {
        Work::Apply(committed) => committed
            .operations()
            .advance()
            .is_some_and(|first| first.count_for(me) > 0),
        other => matches!(other, Work::Query(_)),
    }
}
