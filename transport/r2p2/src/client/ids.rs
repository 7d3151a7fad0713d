//! The two ids of a request: its rid on the wire, and its [`RequestId`] inside the client.

use super::outcome::Ticket;

/// Number of distinct request ids on the wire, where they have 16 bits.
pub(crate) const RIDS: usize = 1 << 16;

/// Limit on the number of requests that exist at the same time.
pub(crate) const SLOTS_MAX: usize = 1 << SLOT_BITS;
const SLOT_BITS: u32 = 16;

/// Identifies a request inside the client. The high bits hold the serial number (ticket) of the
/// request's first operation, so older requests have smaller ids. The low bits are its position in
/// the table of requests in flight.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct RequestId(pub(crate) u64);

impl RequestId {
    pub(crate) const fn new(ticket: Ticket, slot: u32) -> Self {
        Self(ticket.0 << SLOT_BITS | slot as u64)
    }

    /// Returns the ticket (the caller's handle) of the operation for which this request was
    /// created. A request may carry further operations.
    pub(crate) const fn ticket(self) -> Ticket {
        Ticket(self.0 >> SLOT_BITS)
    }

    /// Returns the position of the request in the table of requests in flight.
    pub(crate) const fn slot(self) -> usize {
        self.0 as usize & (SLOTS_MAX - 1)
    }
}
