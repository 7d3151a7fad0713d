/// Lets single-packet messages overtake multi-packet ones without starving them.
///
/// Both kinds get an equal share of packets: a message of n packets is overtaken at most n times.
#[derive(Clone, Copy, Debug, Default)]
pub struct Turns {
    times_overtaken: usize,
}

impl Turns {
    /// Returns whether a single-packet message may overtake the next message of `packets` packets.
    #[inline]
    pub fn may_overtake(&self, packets: usize) -> bool {
        self.times_overtaken < packets
    }

    /// Records that a single-packet message overtook a multi-packet one.
    pub const fn on_overtaken(&mut self) {
        self.times_overtaken += 1;
    }

    /// Records that a multi-packet message was sent.
    pub const fn on_large_sent(&mut self) {
        self.times_overtaken = 0;
    }
}
