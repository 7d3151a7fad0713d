//! The thread of a service that needs time for each request.

use std::collections::VecDeque;
use std::time::Duration;

use hovercraft_core::NodeId;
use hovercraft_core::applier::Work;
use hovercraft_core::log::entry::EntryKind;
use r2p2::Instant;

/// Work that waits for the applier, in order. All times are those of the node's clock.
#[derive(Default)]
pub(super) struct ServiceThread {
    /// Each piece of work, with the time of its arrival and its duration.
    waiting: VecDeque<(Work, Instant, Duration)>,
    /// Time at which the service finished its last request.
    free: Instant,
}

impl ServiceThread {
    /// Adds work of the node `me`, whose service needs `service_time` for each request. The work
    /// takes `delay` longer. Returns the work if it need not wait.
    pub(super) fn push(
        &mut self,
        now: Instant,
        work: Work,
        me: NodeId,
        (service_time, delay): (Duration, Duration),
    ) -> Option<Work> {
        if service_time.is_zero() && delay.is_zero() && self.waiting.is_empty() {
            return Some(work);
        }
        let is_request = match &work {
            Work::Apply(committed) => {
                let entry = &committed.entry;
                entry.kind == EntryKind::Request && (!entry.read_only || entry.replier == me)
            }
            other => matches!(other, Work::Query { .. }),
        };
        self.waiting.push_back((work, now, if is_request { service_time + delay } else { delay }));
        None
    }

    /// Returns whether no work waits.
    pub(super) fn is_idle(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns when the oldest work is finished, or `FAR_FUTURE` if there is none.
    pub(super) fn due(&self) -> Instant {
        self.waiting.front().map_or(Instant::FAR_FUTURE, |(_, arrived, takes)| self.free.max(*arrived) + *takes)
    }

    /// Takes the oldest work if it is finished, together with the time at which it was.
    pub(super) fn pop(&mut self, now: Instant) -> Option<(Work, Instant)> {
        let due = Some(self.due()).filter(|due| *due <= now)?;
        self.waiting.pop_front().map(|(work, ..)| (work, due))
    }

    /// Records that the service has executed a request until `at`. A duplicate never reaches the
    /// service, so it delays no later work.
    pub(super) fn served_until(&mut self, at: Instant) {
        self.free = at;
    }
}
