//! Counters of the gateway.

use r2p2::wire::ParseErrors;

r2p2::counters! {
    /// Counters of a [`Gateway`](super::Gateway), except those of its credits (the permits that
    /// limit the requests in flight).
    pub struct GatewayCounters {
        /// Malformed packets.
        rejected: ParseErrors,
    };

    /// Packets received, valid or not.
    packets_received,
    /// Packets forwarded to the nodes.
    packets_forwarded,
    /// Requests that the gateway has admitted: each received a credit, the right to be in flight to
    /// the nodes.
    requests_admitted,
    /// Requests answered with DROP.
    requests_refused,
    /// Further packets of multi-packet requests that the gateway has recently refused.
    packets_after_refusal,
    /// Further packets, copies and retransmissions of admitted requests.
    packets_of_known_requests,
    /// Packets with keep-alives, other session updates or selective acknowledgements (SACKs). They
    /// do not count towards the gateway's limit on requests in flight.
    packets_of_session_updates,
    /// Selective acknowledgements (SACKs) of the service's messages that the gateway has dropped,
    /// because they were too many or too long. Clients retransmit them.
    sacks_dropped,
    /// Retransmitted requests that were counted against the gateway's limit on requests in flight
    /// again, because their first reservation (credit) had expired.
    credits_charged_again,
    /// Admitted operations that the gateway forgot early, because its table of admitted operations
    /// was full.
    operations_forgotten,
    /// Request packets refused because the R2P2 routing policy in their header is not one for
    /// replicated services.
    packets_refused_wrong_policy,
    /// Packets of requests for another cluster.
    packets_refused_other_cluster,
    /// Request packets refused because their source address cannot receive a reply.
    packets_refused_unusable_source,
    /// Request packets refused because a gateway or router has already forwarded them, or because
    /// their header is too long to forward.
    packets_refused_not_forwardable,
    /// Packets that are neither REQUEST nor FEEDBACK.
    packets_refused_unexpected_type,
    /// FEEDBACK packets from unknown addresses.
    feedback_ignored_unknown_sender,
    /// Changes of the group's members.
    nodes_changed,
    /// Membership reports from nodes that were ignored, because they describe an older membership
    /// or another cluster.
    nodes_outdated,
}

r2p2::counters! {
    /// Current values of a [`Gateway`](super::Gateway).
    pub struct GatewayGauges;

    /// Requests admitted and not yet answered.
    in_flight_requests,
    /// Number of requests in flight at which further ones are refused.
    in_flight_requests_limit,
    /// Operations that the gateway remembers as admitted, so that their retransmissions pass even
    /// when its limit on requests in flight is reached.
    remembered_operations,
    /// Epoch of the membership that the gateway knows.
    membership_epoch,
    /// Nodes to which the gateway sends a unicast copy of each request, because multicast does not
    /// reach them.
    nodes_without_multicast,
}
