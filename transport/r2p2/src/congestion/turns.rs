//! Lets short messages pass long ones, such that neither kind starves.

/// Decides whether a short or a long message is next. The two kinds take turns by packets: a short
/// message has one, and a long one waits for as many short ones as it has packets.
#[derive(Clone, Copy, Debug, Default)]
pub struct Turns {
    /// Number of short messages that have passed the next long one.
    passed: usize,
}

impl Turns {
    /// Returns whether a short message may pass the next long one, which has `packets` packets.
    #[inline]
    pub fn is_short_next(&self, packets: usize) -> bool {
        self.passed < packets
    }

    /// Records that a short message has passed a long one.
    pub const fn short_passed(&mut self) {
        self.passed += 1;
    }

    /// Records that a long message has had its turn.
    pub const fn long_taken(&mut self) {
        self.passed = 0;
    }
}
