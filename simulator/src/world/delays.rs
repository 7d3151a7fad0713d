//! Slow services, and delays that outlast the fault that has caused them.

use std::time::Duration;

use r2p2::Instant;

use super::{ScheduledEvent, World};

/// Delay between the execution of entries and its report to the node, as with a service on another
/// thread.
#[derive(Debug, Default)]
pub(super) struct ServiceDelay {
    pub(super) delay: Duration,
    /// Whether a report is on its way.
    pub(super) is_pending: bool,
}

impl World {
    /// Sets the additional time that a node needs to check a received snapshot.
    pub(crate) fn set_seal_delay(&mut self, id: u16, delay: Duration) {
        self.host_mut(id).archive.set_seal_delay(delay);
    }

    /// Whether a node is checking a received snapshot.
    pub(crate) fn is_sealing(&self, id: u16) -> bool {
        self.host(id).archive.is_sealing()
    }

    /// Sets the time after which a node learns that its service has executed an entry.
    pub fn set_service_delay(&mut self, id: u16, delay: Duration) {
        self.host_mut(id).service.delay = delay;
    }

    /// Completes the present work of all disks and services now. Its duration was fixed when it
    /// began, so a repaired disk would still hang.
    pub fn end_hangs(&mut self) {
        use ScheduledEvent::{Applied, Archived, Synced};
        self.events.bring_forward(self.now, |event| matches!(event, Synced { .. } | Archived { .. } | Applied { .. }));
    }

    /// Returns when the last datagram or exit notice arrives that is on its way now.
    pub fn last_arrival(&self) -> Instant {
        use ScheduledEvent::{Arrive, Deliver, ProcessExit};
        let arrivals =
            self.events.iter().filter(|(_, event)| matches!(event, Arrive(_) | Deliver(_) | ProcessExit { .. }));
        arrivals.map(|(at, _)| at).max().unwrap_or(self.now)
    }

    /// Schedules the report of a slow service, if its node lacks one.
    pub(super) fn schedule_report(&mut self, id: u16) {
        let host = self.host_mut(id);
        let is_ahead = host.running.as_ref().is_some_and(|running| running.applier.applied() > running.node.applied());
        if is_ahead && !host.service.delay.is_zero() && !std::mem::replace(&mut host.service.is_pending, true) {
            let delay = host.service.delay;
            self.schedule(self.now + delay, ScheduledEvent::Applied { id });
        }
    }

    /// Tells a node how far its slow service has come. A paused node gets a later report.
    pub(super) fn report_applied(&mut self, id: u16) {
        let now = self.now;
        let host = self.host_mut(id);
        host.service.is_pending = false;
        if let Some(running) = &mut host.running
            && !host.is_paused
        {
            running.report_applied(host.clock.local(now));
            self.drive_node(id);
        }
    }
}
