use std::time::Duration;

use hovercraft_core::MemberId;
use r2p2::Instant;

use super::timer::WakeUp;
use crate::flight::Party;
use crate::schedule::Schedule;
use crate::world::datagram::Datagram;

#[derive(Debug)]
pub(crate) enum ScheduledEvent {
    /// A datagram reaches the receiver's link.
    Arrive(Datagram),
    /// A datagram reaches its receiver.
    Deliver(Datagram),
    /// A node finishes processing a datagram.
    Read {
        node: u16,
        generation: u64,
    },
    WakeUp {
        party: Party,
        number: u64,
    },
    ProcessExit {
        to: u16,
        process: u64,
        member: MemberId,
        boot_id: u64,
    },
    StorageDone {
        id: u16,
        process: u64,
        notice: StorageCompletion,
    },
    Start {
        id: u16,
    },
    /// A slow service reports its progress.
    Applied {
        id: u16,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum StorageCompletion {
    Synced,
    SnapshotStoreDone,
}

/// Beyond this, some core must be requesting immediate wake-ups forever.
const EVENTS_PER_INSTANT_MAX: u64 = 100_000;

#[derive(Debug, Default)]
pub(crate) struct EventQueue {
    now: Instant,
    events: Schedule<ScheduledEvent>,
    events_at_instant: u64,
}

impl EventQueue {
    pub(crate) fn now(&self) -> Instant {
        self.now
    }

    /// Times in the past are clamped to now.
    pub(crate) fn schedule(&mut self, at: Instant, event: ScheduledEvent) {
        self.events.push(at.max(self.now), event);
    }

    pub(crate) fn schedule_after(&mut self, wait: Duration, event: ScheduledEvent) {
        self.events.push(self.now + wait, event);
    }

    pub(crate) fn schedule_wake_up(&mut self, party: Party, wake_up: Option<WakeUp>) {
        if let Some(WakeUp { at, number }) = wake_up {
            self.schedule(at, ScheduledEvent::WakeUp { party, number });
        }
    }

    pub(crate) fn advance(&mut self, end: Instant) -> Option<ScheduledEvent> {
        let Some((at, event)) = self.events.pop_until(end) else {
            self.now = end;
            return None;
        };

        self.events_at_instant = if at == self.now {
            self.events_at_instant + 1
        } else {
            0
        };
        assert!(
            self.events_at_instant < EVENTS_PER_INSTANT_MAX,
            "virtual time does not advance; last event: {event:?}"
        );

        self.now = at;
        Some(event)
    }

    pub(crate) fn complete_pending_work(&mut self) {
        use ScheduledEvent::{Applied, StorageDone};
        self.events.bring_forward(self.now, |event| {
            matches!(event, StorageDone { .. } | Applied { .. })
        });
    }

    pub(crate) fn last_arrival(&self) -> Instant {
        use ScheduledEvent::{Arrive, Deliver, ProcessExit};
        let arrivals = self
            .events
            .iter()
            .filter(|(_, event)| matches!(event, Arrive(_) | Deliver(_) | ProcessExit { .. }));
        arrivals.map(|(at, _)| at).max().unwrap_or(self.now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const END: Instant = Instant::from_nanos(100);

    #[test]
    fn only_work_is_brought_forward() {
        let mut event_queue = EventQueue::default();
        event_queue.schedule_wake_up(
            Party::Gateway,
            Some(WakeUp {
                at: Instant::from_nanos(200),
                number: 1,
            }),
        );
        event_queue.schedule_after(Duration::from_nanos(300), ScheduledEvent::Applied { id: 1 });
        assert!(event_queue.advance(END).is_none());

        event_queue.complete_pending_work();
        assert!(matches!(
            event_queue.advance(END),
            Some(ScheduledEvent::Applied { id: 1 })
        ));
        assert!(event_queue.advance(END).is_none());
        assert_eq!((event_queue.now(), event_queue.last_arrival()), (END, END));
    }

    #[test]
    #[should_panic(expected = "virtual time does not advance")]
    fn endless_events_at_one_instant_are_found() {
        let mut event_queue = EventQueue::default();
        for _ in 0..EVENTS_PER_INSTANT_MAX {
            event_queue.schedule(Instant::ZERO, ScheduledEvent::Applied { id: 1 });
            event_queue.advance(END);
        }
    }
}
