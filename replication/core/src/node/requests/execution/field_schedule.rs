//! Decides when a replica hashes its service's plain fields.
//!
//! Unlike the other hashes, this one isn't kept up to date, and costs as much as encoding the
//! fields. A larger state is therefore hashed less often: at *level* n, only when the number of the
//! hashing period passes a multiple of 2^n. Replicas with equal states pick the same entries. Those
//! at different levels, such as one that has just started, still share the entries of the higher
//! level. See docs/internals/protocol/divergence.md#plain-fields.

use crate::id::LogIndex;

/// The encoded size up to which fields are hashed in every period.
const LEN_PER_PERIOD: usize = 16 << 10;

/// How many levels lower a replica goes while it's idle, or while it waits for a confirmation.
const HURRY: u32 = 4;

/// Applies while the first hash is computed, so that slow ones don't pile up in the applier.
const PROVISIONAL_LEVEL: u32 = 8;

#[derive(Debug, Default)]
pub(super) struct FieldSchedule {
    /// `None` until the first hash is requested.
    level: Option<u32>,
    last_requested: LogIndex,
    /// Idle periods since that request.
    idle_periods: u64,
}

impl FieldSchedule {
    pub(super) fn last_requested(&self) -> LogIndex {
        self.last_requested
    }

    /// Whether to hash after an entry that passes a multiple of 2^`passed` periods.
    pub(super) fn is_due(&self, passed: u32, is_urgent: bool) -> bool {
        let hurry = if is_urgent { HURRY } else { 0 };
        passed + hurry >= self.level.unwrap_or(0)
    }

    /// Counts a period without entries, and returns whether to hash after the last one.
    pub(super) fn pass_idle_period(&mut self, dispatched: LogIndex) -> bool {
        self.idle_periods += 1;
        dispatched > self.last_requested && self.is_due(self.idle_periods.ilog2(), true)
    }

    pub(super) fn record_request(&mut self, index: LogIndex) {
        self.level.get_or_insert(PROVISIONAL_LEVEL);
        self.last_requested = index;
        self.idle_periods = 0;
    }

    /// `len` is the size of the encoded fields in bytes.
    pub(super) fn record_len(&mut self, len: usize) {
        self.level = Some(len.div_ceil(LEN_PER_PERIOD).next_power_of_two().ilog2());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_interval_grows_with_the_size() {
        for (len, periods, idle_periods) in [
            (0, 1, 1),
            (LEN_PER_PERIOD, 1, 1),
            (LEN_PER_PERIOD + 1, 2, 1),
            (1 << 20, 64, 4),
        ] {
            let mut schedule = FieldSchedule::default();
            schedule.record_request(1);
            schedule.record_len(len);

            let is_due = |period: &u64| schedule.is_due(period.trailing_zeros(), false);
            assert_eq!((1..).find(is_due), Some(periods));
            let waited = (1..).find(|_| schedule.pass_idle_period(2));
            assert_eq!(waited, Some(idle_periods));
        }
    }
}
