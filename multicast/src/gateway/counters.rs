use r2p2::wire::ParseErrors;

r2p2::counters! {
    /// Event counts for a [`Gateway`](super::Gateway), apart from its credits.
    pub struct GatewayCounters {
        /// Malformed packets.
        rejected: ParseErrors,
    };

    /// Packets received, valid or not.
    packets_received,
    /// Packets forwarded to the nodes.
    packets_forwarded,
    /// Requests admitted.
    requests_admitted,
    /// Requests answered with DROP.
    requests_refused,
    /// Further packets of recently refused multi-packet requests.
    packets_after_refusal,
    /// Further packets, duplicates and retransmissions of admitted requests.
    packets_of_known_requests,
    /// Keep-alives, other session updates and selective acknowledgements (SACKs) that bypassed the
    /// in-flight limit.
    packets_of_session_updates,
    /// Selective acknowledgements (SACKs) of events dropped for being too frequent or too large.
    /// Clients retransmit them.
    sacks_dropped,
    /// Retransmitted requests that were charged a new credit because their first one had expired.
    credits_charged_again,
    /// Admitted operations forgotten early because the table was full.
    operations_forgotten,
    /// Request packets refused because their R2P2 routing policy is not a replicated one.
    packets_refused_wrong_policy,
    /// Request packets meant for another cluster.
    packets_refused_other_cluster,
    /// Request packets refused because their source address cannot receive a reply.
    packets_refused_unusable_source,
    /// Request packets refused because they had already been forwarded, or their header is too
    /// long.
    packets_refused_not_forwardable,
    /// Packets that are neither REQUEST nor FEEDBACK.
    packets_refused_unexpected_type,
    /// FEEDBACK packets from unknown addresses.
    feedback_ignored_unknown_sender,
    /// Membership changes.
    nodes_changed,
    /// Membership reports ignored because they were stale or from another cluster.
    nodes_outdated,
}

r2p2::counters! {
    /// Gauges for a [`Gateway`](super::Gateway).
    pub struct GatewayGauges;

    /// Requests admitted and not yet answered.
    in_flight_requests,
    /// Current limit on requests in flight.
    in_flight_requests_limit,
    /// Admitted operations whose retransmissions bypass the in-flight limit.
    remembered_operations,
    /// Latest membership epoch known to the gateway.
    membership_epoch,
    /// Nodes that are sent requests by unicast because multicast does not reach them.
    nodes_without_multicast,
}
