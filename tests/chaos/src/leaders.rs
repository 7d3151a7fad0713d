//! Tracks the leader of each term, and whether a fault explains each change.

use std::collections::BTreeSet;
use std::time::Duration;

use r2p2::Instant;

/// How long a fault can still cause a change: one election, plus a retry.
const AFTERMATH: Duration = Duration::from_secs(2);

/// All leaders of a run.
#[derive(Clone, Debug, Default)]
pub struct Leaders {
    /// Terms and their leaders.
    led: BTreeSet<(u64, u16)>,
    /// A fault explains any change before this time.
    expected_until: Instant,
    unexplained: u64,
}

impl Leaders {
    /// Records a fault that may change the leader and lasts until `until`.
    pub fn expect_change(&mut self, until: Instant) {
        self.expected_until = self.expected_until.max(until + AFTERMATH);
    }

    /// Records a leader, and returns whether that's an unexplained change.
    pub fn record(&mut self, now: Instant, term: u64, id: u16) -> bool {
        let is_first = self.led.is_empty();
        let is_new = self.led.insert((term, id));
        let unexplained = is_new && !is_first && now > self.expected_until;
        if unexplained {
            self.unexplained += 1;
        }
        unexplained
    }

    /// Number of leader changes.
    pub fn changes(&self) -> usize {
        self.led.len().saturating_sub(1)
    }

    /// Number of leader changes that no fault explains.
    pub fn unexplained(&self) -> u64 {
        self.unexplained
    }

    /// Returns a term that had two leaders, which violates Raft.
    pub fn disputed(&self) -> Option<u64> {
        let terms: Vec<u64> = self.led.iter().map(|(term, _)| *term).collect();
        terms
            .windows(2)
            .find(|pair| pair[0] == pair[1])
            .map(|pair| pair[0])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::from_nanos(seconds * 1_000_000_000)
    }

    #[test]
    fn changes_long_after_the_last_fault_are_unexplained() {
        let mut leaders = Leaders::default();
        assert!(
            !leaders.record(at(50), 1, 1),
            "the first leader is not a change"
        );
        leaders.expect_change(at(60));
        leaders.expect_change(at(55));
        assert!(!leaders.record(at(61), 2, 3));
        assert!(leaders.record(at(70), 3, 1));
        assert!(
            !leaders.record(at(71), 3, 1),
            "this leader is already known"
        );
        assert_eq!(
            (leaders.changes(), leaders.unexplained(), leaders.disputed()),
            (2, 1, None)
        );
        leaders.record(at(72), 2, 2);
        assert_eq!(leaders.disputed(), Some(2));
    }
}
