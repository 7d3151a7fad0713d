crate::counters! {
    /// Counters of a [`Reassembler`](super::Reassembler). The caller counts
    /// [`Reject`](super::Reject)s itself.
    pub struct ReassemblyCounters;

    /// Duplicate packets.
    copies,
    /// Incomplete messages dropped because their sender reused the request id.
    restarted,
    /// Incomplete messages dropped after `age_max`.
    expired,
    /// Incomplete messages dropped because of `slots_per_peer`.
    evicted_slots_per_peer,
    /// Incomplete messages dropped because of `slots_max`.
    evicted_slots,
    /// Incomplete messages dropped because of `bytes_max`.
    evicted_bytes,
}
