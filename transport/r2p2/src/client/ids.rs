use super::outcome::Ticket;

pub(crate) const RID_COUNT_MAX: usize = 1 << 16;

pub(crate) const SLOTS_MAX: usize = 1 << SLOT_BITS;
const SLOT_BITS: u32 = 16;

/// The first operation's ticket in the high bits, so that ids sort by age, and the request table
/// slot in the low bits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct RequestId(pub(crate) u64);

impl RequestId {
    pub(crate) const fn new(ticket: Ticket, slot: u32) -> Self {
        Self(ticket.0 << SLOT_BITS | slot as u64)
    }

    pub(crate) const fn ticket(self) -> Ticket {
        Ticket(self.0 >> SLOT_BITS)
    }

    pub(crate) const fn slot(self) -> usize {
        self.0 as usize & (SLOTS_MAX - 1)
    }
}
