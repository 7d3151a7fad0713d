//! Measures how far this node's execution lags behind the group, which helps to decide whether the
//! node is [ready](crate::node::StatusReport::unready).
//!
//! Comparing the applied index with the commit index isn't enough: a restarted node doesn't know
//! what's committed, and under load the commit index is always ahead. Instead, the node notes the
//! leader's commit index along with the current time. Once it has executed up to that index, it
//! knows that it's up to date as of that time.

use r2p2::Instant;

use crate::id::LogIndex;

#[derive(Debug, Default)]
pub(super) struct Lag {
    pending_sample: Option<Sample>,
    up_to_date_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    commit: LogIndex,
    learned_at: Instant,
}

impl Lag {
    pub(super) fn record(&mut self, now: Instant, commit: LogIndex, applied: LogIndex) {
        self.up_to_date_at = self.up_to_date_at(applied);
        let is_behind = self
            .pending_sample
            .is_some_and(|sample| sample.commit > applied);
        if !is_behind {
            self.pending_sample = Some(Sample {
                commit,
                learned_at: now,
            });
        }
    }

    pub(super) fn up_to_date_at(&self, applied: LogIndex) -> Option<Instant> {
        match self.pending_sample {
            Some(sample) if sample.commit <= applied => Some(sample.learned_at),
            _ => self.up_to_date_at,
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
        assert_eq!(lag.up_to_date_at(7), None, "no leader was heard yet");
        lag.record(at(1), 9, 7);
        lag.record(at(2), 12, 8);
        assert_eq!(lag.up_to_date_at(8), None);
        assert_eq!(lag.up_to_date_at(9), Some(at(1)));
        lag.record(at(3), 12, 11);
        assert_eq!(lag.up_to_date_at(11), Some(at(1)));
        lag.record(at(4), 15, 13);
        assert_eq!(lag.up_to_date_at(14), Some(at(3)));
        lag.record(at(5), 16, 16);
        assert_eq!(
            lag.up_to_date_at(16),
            Some(at(5)),
            "an idle node is up to date at every heartbeat"
        );
    }
}
