use crate::reassembly::Rejects;

crate::counters! {
    /// Counters of a [`Server`](super::Server).
    pub struct ServerCounters {
        /// Refused packets by reason.
        rejected: Rejects,
    };

    /// Packets received, valid or not.
    packets_received,
    /// Complete requests received.
    requests_received,
    /// FEEDBACK packets received.
    feedback_received,
    /// Requests refused as too large.
    requests_refused_too_long,
    /// First packets of multi-packet requests received on the group address.
    handshakes_received,
    /// Handshakes on the group address ignored because this server doesn't acknowledge them.
    handshakes_unacknowledged,
    /// Handshakes received again shortly after being acknowledged.
    handshakes_retransmitted,
    /// ACK packets sent.
    acks_sent,
    /// Packets of a type that servers don't handle.
    packets_refused_unexpected_type,
    /// Forwarded packets from an unknown gateway or router.
    packets_refused_unknown_forwarder,
    /// Packets whose source cannot receive a reply: port 0, or an unspecified, multicast or
    /// broadcast address.
    packets_refused_unusable_source,
    /// Packets of requests for another cluster.
    packets_refused_other_cluster,
    /// Request packets without the required cluster id.
    packets_refused_without_cluster,
    /// Outgoing packets dropped because the send queue was full.
    packets_dropped_full,
    /// Incomplete requests that timed out.
    requests_dropped_incomplete,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique() {
        let counters = ServerCounters::default();
        let names: std::collections::BTreeSet<_> = counters.iter().map(|(name, _)| name).collect();
        assert_eq!(names.len(), counters.iter().count());
    }
}
