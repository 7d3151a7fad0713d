//! Maximum silence of a leader before a follower suspects it (protocol.md §7.3). It is four times
//! the longest silence in the last 10 to 20 seconds after which the leader was heard again, within
//! bounds. So a leader on a busy machine gets more time, and keeps that time for a while.
//!
//! A leader tolerates the silence of its followers in the same way.
//!
//! The follower counts silence in its own ticks. Ticks that it has missed are not made up for, so a
//! process that did not run concludes nothing from its own absence.

/// Minimum number of silent ticks until a leader is suspected: six heartbeats.
const TICKS_MIN: u32 = 12;
/// Maximum number of silent ticks until a leader is suspected.
pub(super) const TICKS_MAX: u32 = 80;
/// Factor between the longest silence so far and the one that makes a leader suspected.
const FACTOR: u32 = 4;
/// Number of ticks for which the longest silence is remembered at least. At most it is remembered
/// for twice as long.
const MEMORY: u32 = 2000;

/// The silence of a leader, and how much of it is tolerated.
#[derive(Debug)]
pub(super) struct Patience {
    /// Ticks since the leader was heard.
    silent: u32,
    /// The longest silence in the last `age` ticks, and in the `MEMORY` ticks before those.
    longest: [u32; 2],
    /// Ticks since the present period of `MEMORY` ticks began.
    age: u32,
}

impl Default for Patience {
    fn default() -> Self {
        // Nothing is known about the machine yet, so the leader gets a little more than the
        // minimum.
        Self { silent: 0, longest: [TICKS_MAX / FACTOR / 4, 0], age: 0 }
    }
}

impl Patience {
    /// Notes that a new leader is heard. The silence before its election does not count.
    pub(super) fn begin(&mut self) {
        self.silent = 0;
    }

    /// Notes that the same leader is heard again.
    pub(super) fn heard(&mut self) {
        self.longest[0] = self.longest[0].max(self.silent);
        self.silent = 0;
    }

    /// Number of ticks since the last sign of life.
    pub(super) fn silent(&self) -> u32 {
        self.silent
    }

    /// Counts a tick without a sign of life. Returns whether the silence is too long.
    pub(super) fn tick(&mut self) -> bool {
        self.silent = self.silent.saturating_add(1);
        self.age += 1;
        if self.age == MEMORY {
            (self.age, self.longest) = (0, [0, self.longest[0]]);
        }
        self.silent >= self.ticks()
    }

    /// Number of silent ticks from which the silence is too long.
    fn ticks(&self) -> u32 {
        let longest = self.longest[0].max(self.longest[1]);
        longest.saturating_mul(FACTOR).clamp(TICKS_MIN, TICKS_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of ticks after which a silence is too long.
    fn limit(patience: &mut Patience) -> u32 {
        patience.heard();
        (1..).find(|_| patience.tick()).expect("the limit is bounded")
    }

    fn heard_every(patience: &mut Patience, silence: u32, ticks: u32) {
        patience.heard();
        for _ in 0..ticks / silence {
            for _ in 0..silence {
                assert!(!patience.tick());
            }
            patience.heard();
        }
    }

    #[test]
    fn a_leader_that_was_silent_for_long_gets_more_time_for_a_while() {
        let mut patience = Patience::default();
        heard_every(&mut patience, 2, 2 * MEMORY);
        heard_every(&mut patience, 8, 8);
        heard_every(&mut patience, 2, MEMORY);
        assert_eq!(limit(&mut patience), 8 * FACTOR);
        patience.begin();
        heard_every(&mut patience, 2, 2 * MEMORY);
        assert_eq!(limit(&mut patience), TICKS_MIN);
    }

    #[test]
    fn each_false_alarm_raises_the_limit_up_to_its_maximum() {
        let mut patience = Patience::default();
        heard_every(&mut patience, 2, 2 * MEMORY);
        let silence = limit(&mut patience);
        assert!(limit(&mut patience) > 3 * silence);
        assert_eq!(limit(&mut patience), TICKS_MAX);
    }
}
