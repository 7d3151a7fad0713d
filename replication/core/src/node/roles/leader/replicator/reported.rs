//! The state that a follower reports in its acknowledgements.

use std::time::Duration;

use r2p2::Instant;
use r2p2::wire::KeyEpochs;

use crate::id::LogIndex;
use crate::message::AppendAck;
use crate::node::roles::clocks::Reading;
use crate::node::roles::leader::upgrade::Offer;

#[derive(Debug, Default)]
pub(crate) struct Reported {
    applied: LogIndex,
    commit: LogIndex,
    service_wait: Duration,
    disk_size: Option<u64>,
    key_epochs: KeyEpochs,
    clock: Option<Reading>,
    offer: Option<Offer>,
}

impl Reported {
    pub(crate) fn applied(&self) -> LogIndex {
        self.applied
    }

    /// The highest index that the follower has known to be committed.
    pub(crate) fn commit(&self) -> LogIndex {
        self.commit
    }

    /// Size of the follower's file system in bytes.
    pub(crate) fn disk_size(&self) -> Option<u64> {
        self.disk_size
    }

    /// The epochs whose client keys the follower accepts, or all until it answers a heartbeat.
    pub(crate) fn key_epochs(&self) -> KeyEpochs {
        self.key_epochs
    }

    /// Timed by the leader's monotonic clock, so that it stays valid when log time makes a step.
    pub(crate) fn clock(&self) -> Option<Reading> {
        self.clock
    }

    /// Mean time that entries wait for execution on the follower.
    pub(super) fn service_wait(&self) -> Duration {
        self.service_wait
    }

    pub(super) fn offer(&self) -> Option<Offer> {
        self.offer
    }

    pub(super) fn update(&mut self, now: Instant, ack: &AppendAck) {
        if ack.clock > 0 && (ack.heartbeat || self.clock.is_none()) {
            self.clock = Some(Reading::new(ack.clock, now));
        }
        if ack.heartbeat {
            self.service_wait = Duration::from_micros(ack.service_wait_us.into());
            self.disk_size = ack.disk_size;
            self.key_epochs = ack.key_epochs;
        }

        // This can regress: a restarted node replays its log, and makes a poor replier meanwhile.
        self.applied = ack.applied;
        self.commit = self.commit.max(ack.commit);

        if ack.version > 0 {
            self.offer = Some(Offer {
                version: ack.version,
                format: ack.format,
                fingerprint: ack.fingerprint,
            });
        }
    }

    /// Records an applied index relayed by the aggregator, which may be stale.
    pub(super) fn raise_applied(&mut self, applied: LogIndex) {
        self.applied = self.applied.max(applied);
    }
}
