//! Counters of a reassembler.

crate::counters! {
    /// Packets and messages that a [`Reassembler`](super::Reassembler) skipped or dropped. Counters
    /// never decrease. The caller counts refused packets, which it receives as
    /// [`Reject`](super::Reject).
    pub struct ReassemblyCounters;

    /// Packets that were received before.
    copies,
    /// Incomplete messages dropped because their sender reused the request id (rid) for another
    /// message.
    restarted,
    /// Incomplete messages dropped because their remaining packets did not arrive within the time
    /// limit `age_max`.
    expired,
    /// Incomplete messages dropped because of `slots_per_peer`.
    evicted_slots_per_peer,
    /// Incomplete messages dropped because of `slots_max`.
    evicted_slots,
    /// Incomplete messages dropped because of `bytes_max`.
    evicted_bytes,
}
