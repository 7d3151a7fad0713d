//! Lets short messages pass long ones, such that neither kind starves.

/// Decides whether a short (single-packet) or a long message is sent next. The two kinds get equal
/// numbers of packets: a long message waits for as many short ones as it has packets.
#[derive(Clone, Copy, Debug, Default)]
pub struct Turns {
    /// Number of single-packet messages that have overtaken the multi-packet message that is next
    /// in line.
    passed: usize,
}

impl Turns {
    /// Returns whether a waiting single-packet message may be sent ahead of the next multi-packet
    /// message, which has `packets` packets.
    #[inline]
    pub fn is_short_next(&self, packets: usize) -> bool {
        self.passed < packets
    }

    /// Records that a short message has overtaken a queued long one. The count keeps long messages
    /// from starving.
    pub const fn short_passed(&mut self) {
        self.passed += 1;
    }

    /// Records that a long message was sent. This resets the count of short messages that have
    /// overtaken a long one, so that they may overtake again.
    pub const fn long_taken(&mut self) {
        self.passed = 0;
    }
}
