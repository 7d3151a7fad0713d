//! Records which node led in which term, and whether a fault explains each change.

use std::collections::BTreeSet;
use std::time::Duration;

use r2p2::Instant;

/// Time after a fault in which it may still cause a change: an election, and a second one if the
/// first fails.
const AFTERMATH: Duration = Duration::from_secs(2);

/// All leaders of a run.
#[derive(Clone, Debug, Default)]
pub struct Leaders {
    /// Terms and their leaders.
    led: BTreeSet<(u64, u16)>,
    /// Changes until this time are explained by a fault.
    expected_until: Instant,
    unexplained: u64,
}

impl Leaders {
    /// Records a fault that may change the leader and lasts until `until`.
    pub fn expect(&mut self, until: Instant) {
        self.expected_until = self.expected_until.max(until + AFTERMATH);
    }

    /// Records a leader. Returns whether this is a change that no fault explains.
    pub fn lead(&mut self, now: Instant, term: u64, id: u16) -> bool {
        let is_first = self.led.is_empty();
        let unexplained = self.led.insert((term, id)) && !is_first && now > self.expected_until;
        self.unexplained += u64::from(unexplained);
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

    /// A term with two leaders, which would violate the protocol.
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
            !leaders.lead(at(50), 1, 1),
            "the first leader is not a change"
        );
        leaders.expect(at(60));
        leaders.expect(at(55));
        assert!(!leaders.lead(at(61), 2, 3));
        assert!(leaders.lead(at(70), 3, 1));
        assert!(!leaders.lead(at(71), 3, 1), "this leader is already known");
        assert_eq!(
            (leaders.changes(), leaders.unexplained(), leaders.disputed()),
            (2, 1, None)
        );
        leaders.lead(at(72), 2, 2);
        assert_eq!(leaders.disputed(), Some(2));
    }
}
