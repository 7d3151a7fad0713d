pub(crate) const RID_COUNT_MAX: usize = 1 << 16;

pub(crate) const SLOTS_MAX: usize = 1 << SLOT_BITS;
const SLOT_BITS: u32 = 16;

/// The first operation's send order in the high bits, so that ids sort by age, and the request
/// table slot in the low bits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct RequestId(pub(crate) u64);

impl RequestId {
    pub(crate) const fn new(send_order: u64, slot: u32) -> Self {
        Self(send_order << SLOT_BITS | slot as u64)
    }

    pub(crate) const fn slot(self) -> usize {
        self.0 as usize & (SLOTS_MAX - 1)
    }
}
