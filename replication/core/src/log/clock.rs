//! Tracks the time of day without executing the log.

use r2p2::Instant;

use super::entry::{Entry, EntryKind};
use super::tick_entry::TickEntry;
use crate::service::{AgreedClock, UnixTime};

/// The [`AgreedClock`] and the log time after one entry.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct LogClock {
    #[prost(uint64, tag = "1")]
    zero_ns: u64,
    #[prost(uint64, tag = "2")]
    floor_ns: u64,
    #[prost(uint64, tag = "3")]
    log_time_ns: u64,
}

impl LogClock {
    /// Creates the clock after an entry with this log time.
    pub fn new(clock: AgreedClock, log_time: Instant) -> Self {
        Self {
            zero_ns: clock.zero.as_nanos(),
            floor_ns: clock.floor.as_nanos(),
            log_time_ns: log_time.as_nanos(),
        }
    }

    /// The conversion from log time to the time of day.
    pub fn agreed(&self) -> AgreedClock {
        AgreedClock {
            zero: UnixTime::from_nanos(self.zero_ns),
            floor: UnixTime::from_nanos(self.floor_ns),
        }
    }

    /// The log time of the entry.
    pub fn log_time(&self) -> Instant {
        Instant::from_nanos(self.log_time_ns)
    }

    /// The time of day of the entry.
    pub fn now(&self) -> UnixTime {
        self.agreed().at(self.log_time())
    }

    /// Like [`now`](Self::now), but `None` until the cluster's first leader has set the clock.
    pub fn time_of_day(&self) -> Option<UnixTime> {
        if self.agreed().is_set() {
            Some(self.now())
        } else {
            None
        }
    }

    /// Returns the clock after the next entry, including any correction that the entry makes.
    #[must_use]
    pub fn after_entry(&self, entry: &Entry, body: &[u8]) -> Self {
        // The first entry of a term has no timestamp.
        let log_time = self.log_time().max(entry.time);

        let mut clock = self.agreed();
        if entry.kind == EntryKind::Tick
            && let Some(TickEntry {
                clock: Some(zero),
                may_go_back: goes_back,
                ..
            }) = TickEntry::parse(body)
        {
            clock.correct(log_time, zero, goes_back);
        }

        Self::new(clock, log_time)
    }
}
