//! Counters of the server endpoint.

use crate::reassembly::Rejects;

crate::counters! {
    /// Counters of a [`Server`](super::Server). They never decrease.
    pub struct ServerCounters {
        /// Refused packets by reason.
        rejected: Rejects,
    };

    /// Packets received, valid or not.
    packets_received,
    /// Requests that the server endpoint has received completely and passed to its caller.
    requests_received,
    /// FEEDBACK packets (reports of answered requests) that the endpoint has received and passed to
    /// its caller as events.
    feedback_received,
    /// Requests refused for their length.
    requests_refused_too_long,
    /// First packets of multi-packet requests that arrived at the group's address. They are
    /// reported as events, so that the caller can acknowledge them.
    handshakes_received,
    /// First packets of multi-packet requests that arrived at the group address and asked for an
    /// ACK, while this server was set not to acknowledge them.
    handshakes_unacknowledged,
    /// First packets of multi-packet requests that arrived again shortly after this server had
    /// acknowledged them.
    handshakes_retransmitted,
    /// ACK packets sent.
    acks_sent,
    /// Packets of a type that servers do not receive.
    packets_refused_unexpected_type,
    /// Packets refused because they claim to be forwarded for a client, but do not come from a
    /// permitted gateway or router.
    packets_refused_unknown_forwarder,
    /// Packets whose source cannot receive a reply: port 0, or an unspecified, multicast or
    /// broadcast address.
    packets_refused_unusable_source,
    /// Packets of requests for another cluster.
    packets_refused_other_cluster,
    /// Request packets refused because they carry no cluster id, and this server requires one.
    packets_refused_without_cluster,
    /// Outgoing packets dropped because the server's send queue already held `transmits_max`
    /// packets.
    packets_dropped_full,
    /// Requests dropped because some of their packets did not arrive in time.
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
