//! The time for which clients get no replies after the exit of a leader.

use std::time::Duration;

use hovercraft_core::LogIndex;
use r2p2::Instant;

/// Failovers: periods without replies after the exit of a leader.
#[derive(Debug, Default)]
pub(crate) struct Failovers {
    /// Time at which a leader's process ended, and the highest commit index of any node at that
    /// time.
    since: Option<(Instant, LogIndex)>,
    ended: Vec<Duration>,
}

impl Failovers {
    /// Returns the durations of the failovers that have ended.
    pub(super) fn durations(&self) -> &[Duration] {
        &self.ended
    }

    /// Records the exit of a leader. `commit` is the highest commit index of any node. A failover
    /// that is in progress continues.
    pub(crate) fn leader_ended(&mut self, now: Instant, commit: LogIndex) {
        self.since.get_or_insert((now, commit));
    }

    /// Records that a client has the reply to the entry `index`. That ends the failover if the
    /// entry was committed after the leader's exit.
    pub(crate) fn answered(&mut self, now: Instant, index: Option<LogIndex>) {
        if let Some((since, commit)) = self.since
            && index.is_some_and(|index| index > commit)
        {
            self.since = None;
            self.ended.push(now.since(since));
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
        failovers.leader_ended(at(10), 5);
        failovers.leader_ended(at(20), 6);
        for (now, index) in [(30, None), (40, Some(5)), (50, Some(6)), (60, Some(7))] {
            failovers.answered(at(now), index);
        }
        assert_eq!(failovers.durations(), [Duration::from_nanos(40)]);
    }
}
