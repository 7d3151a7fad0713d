//! The thread of a service that needs time for each request.

use std::collections::VecDeque;
use std::time::Duration;

use hovercraft_core::NodeId;
use hovercraft_core::applier::Work;
use r2p2::Instant;

/// Work that waits for the applier, in order. All times are those of the node's clock.
#[derive(Default)]
pub(super) struct ServiceThread {
    waiting: VecDeque<Waiting>,
    /// Time at which the service finished its last request.
    free: Instant,
}

/// A piece of work that is queued for the service's thread, with its timing. The service executes
/// the operations of a bundle (a request with several operations) one at a time.
pub(super) struct Waiting {
    pub(super) work: Work,
    pub(super) pace: Pace,
}

/// When a piece of work for the service has arrived, and how long it takes.
#[derive(Clone, Copy)]
pub(super) struct Pace {
    arrived: Instant,
    /// Time that the service needs for a request.
    service_time: Duration,
    /// Time that the work or its first operation needs.
    takes: Duration,
}

impl Pace {
    /// Returns whether simulated time passes between the operations of a bundle (a request with
    /// several operations).
    pub(super) fn pauses(self) -> bool {
        !self.service_time.is_zero()
    }
}

impl ServiceThread {
    /// Queues work of the node `me`, whose service needs `service_time` for each request, plus
    /// `delay` for this work. Returns the work if the caller can execute it at once.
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
        let takes = if is_request(&work, me) {
            service_time + delay
        } else {
            delay
        };
        self.waiting.push_back(Waiting {
            work,
            pace: Pace {
                arrived: now,
                service_time,
                takes,
            },
        });
        None
    }

    /// Puts the unexecuted operations of a bundle (a request with several operations) back at the
    /// front of the queue.
    pub(super) fn resume(&mut self, mut rest: Waiting, me: NodeId) {
        rest.pace.takes = if is_request(&rest.work, me) {
            rest.pace.service_time
        } else {
            Duration::ZERO
        };
        self.waiting.push_front(rest);
    }

    /// Returns whether no work waits.
    pub(super) fn is_idle(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns when the oldest work is finished, or `FAR_FUTURE` if there is none.
    pub(super) fn due(&self) -> Instant {
        self.waiting.front().map_or(Instant::FAR_FUTURE, |first| {
            self.free.max(first.pace.arrived) + first.pace.takes
        })
    }

    /// Takes the oldest work if its execution time has elapsed by `now`, together with the time at
    /// which it finished.
    pub(super) fn pop(&mut self, now: Instant) -> Option<(Waiting, Instant)> {
        let due = Some(self.due()).filter(|due| *due <= now)?;
        self.waiting.pop_front().map(|first| (first, due))
    }

    /// Records that the service has executed a request until `at`. A duplicate never reaches the
    /// service, so it delays no later work.
    pub(super) fn served_until(&mut self, at: Instant) {
        self.free = at;
    }
}

/// Returns whether the service of the node `me` executes the work, or its first operation.
fn is_request(work: &Work, me: NodeId) -> bool {
    match work {
        Work::Apply(committed) => committed
            .operations()
            .advance()
            .is_some_and(|first| first.count_for(me) > 0),
        other => matches!(other, Work::Query(_)),
    }
}
