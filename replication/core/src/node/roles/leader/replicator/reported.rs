//! What a follower says about itself in its acknowledgements.

use std::time::Duration;

use r2p2::Instant;

use crate::id::LogIndex;
use crate::message::AppendAck;
use crate::node::roles::clocks::Reading;
use crate::node::roles::leader::upgrade::Offer;

/// The latest values that a follower has reported in this term.
#[derive(Debug, Default)]
pub(crate) struct Reported {
    applied: LogIndex,
    service_wait: Duration,
    disk_size: Option<u64>,
    clock: Option<Reading>,
    program: Option<Offer>,
}

impl Reported {
    /// Highest index that the follower has applied.
    pub(crate) fn applied(&self) -> LogIndex {
        self.applied
    }

    /// Size of the follower's file system in bytes.
    pub(crate) fn disk_size(&self) -> Option<u64> {
        self.disk_size
    }

    /// The follower's time of day.
    pub(crate) fn clock(&self) -> Option<Reading> {
        self.clock
    }

    /// Mean time for which log entries wait to be executed on the follower.
    pub(super) fn service_wait(&self) -> Duration {
        self.service_wait
    }

    /// The versions that the follower's executable could upgrade to: a version of the service, and
    /// a version of the message and file format.
    pub(super) fn program(&self) -> Option<Offer> {
        self.program
    }

    /// Records the values in `ack`, which has arrived at the log time `time`.
    pub(super) fn update(&mut self, time: Instant, ack: &AppendAck) {
        if ack.clock > 0 && (ack.heartbeat || self.clock.is_none()) {
            self.clock = Some(Reading::new(ack.clock, time));
        }
        if ack.heartbeat {
            self.service_wait = Duration::from_micros(ack.service_wait_us.into());
            self.disk_size = ack.disk_size;
        }
        // The applied index may go back: a restarted node executes its log again, and is not a good
        // replier meanwhile.
        self.applied = ack.applied;
        if ack.version > 0 {
            self.program = Some(Offer {
                version: ack.version,
                format: ack.format,
                fingerprint: ack.fingerprint,
            });
        }
    }

    /// Records an applied index that the aggregator has relayed. It may be old, so it never lowers
    /// the known one.
    pub(super) fn raise_applied(&mut self, applied: LogIndex) {
        self.applied = self.applied.max(applied);
    }
}
