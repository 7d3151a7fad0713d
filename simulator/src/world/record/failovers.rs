//! Measures how long clients go without replies after a leader exits.

use std::time::Duration;

use hovercraft_core::LogIndex;
use r2p2::Instant;

#[derive(Debug, Default)]
pub(crate) struct Failovers {
    current: Option<Failover>,
    completed: Vec<Duration>,
}

#[derive(Clone, Copy, Debug)]
struct Failover {
    started_at: Instant,
    /// The highest commit index of any node when the leader exited.
    commit: LogIndex,
}

impl Failovers {
    pub(super) fn durations(&self) -> &[Duration] {
        &self.completed
    }

    pub(crate) fn record_leader_exit(&mut self, now: Instant, commit: LogIndex) {
        self.current.get_or_insert(Failover {
            started_at: now,
            commit,
        });
    }

    /// Ends the current failover if a client's reply is for an entry committed after the leader's
    /// exit.
    pub(crate) fn record_reply(&mut self, now: Instant, index: Option<LogIndex>) {
        if let Some(Failover {
            started_at: since,
            commit,
        }) = self.current
            && index.is_some_and(|index| index > commit)
        {
            self.current = None;
            self.completed.push(now.since(since));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failover_lasts_from_the_first_exit_to_the_reply_of_a_new_entry() {
        let mut failovers = Failovers::default();
        let at = Instant::from_nanos;
        failovers.record_leader_exit(at(10), 5);
        failovers.record_leader_exit(at(20), 6);
        for (now, index) in [(30, None), (40, Some(5)), (50, Some(6)), (60, Some(7))] {
            failovers.record_reply(at(now), index);
        }
        assert_eq!(failovers.durations(), [Duration::from_nanos(40)]);
    }
}
