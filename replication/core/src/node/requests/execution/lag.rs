//! Measures how far execution lags the group, for [readiness](crate::node::StatusReport::unready).
//!
//! Comparing indexes isn't enough, because a restarted node doesn't know what's committed, and
//! under load the commit index is always ahead. Instead we timestamp the leader's commit index, and
//! are up to date as of that time once we've executed it.

use r2p2::Instant;

use crate::id::LogIndex;

#[derive(Debug, Default)]
pub(super) struct Lag {
    awaited: Option<Sample>,
    reached: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    commit: LogIndex,
    at: Instant,
}

impl Lag {
    /// Samples the leader's `commit` index, unless we have yet to reach the previous sample.
    pub(super) fn record(&mut self, now: Instant, commit: LogIndex, applied: LogIndex) {
        self.reached = self.reached(applied);
        let is_behind = self.awaited.is_some_and(|sample| sample.commit > applied);
        if !is_behind {
            self.awaited = Some(Sample { commit, at: now });
        }
    }

    /// Returns the time as of which we're up to date, or `None` if we've never caught up.
    pub(super) fn reached(&self, applied: LogIndex) -> Option<Instant> {
        match self.awaited {
            Some(sample) if sample.commit <= applied => Some(sample.at),
            _ => self.reached,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_up_to_date_for_the_time_whose_commit_index_it_has_executed() {
        let at = Instant::from_nanos;
        let mut lag = Lag::default();
        assert_eq!(lag.reached(7), None, "no leader was heard yet");
        lag.record(at(1), 9, 7);
        lag.record(at(2), 12, 8);
        assert_eq!(lag.reached(8), None);
        assert_eq!(lag.reached(9), Some(at(1)));
        lag.record(at(3), 12, 11);
        assert_eq!(lag.reached(11), Some(at(1)));
        lag.record(at(4), 15, 13);
        assert_eq!(lag.reached(14), Some(at(3)));
        lag.record(at(5), 16, 16);
        assert_eq!(
            lag.reached(16),
            Some(at(5)),
            "an idle node is up to date at every heartbeat"
        );
    }
}
