//! Counters of the gateway.

use r2p2::wire::ParseErrors;

r2p2::counters! {
    /// Counters of a [`Gateway`](super::Gateway), except those of credits.
    pub struct GatewayCounters {
        /// Malformed packets.
        rejected: ParseErrors,
    };

    /// Packets received, valid or not.
    packets_received,
    /// Packets forwarded to the nodes.
    packets_forwarded,
    /// Requests that received a credit.
    requests_admitted,
    /// Requests answered with DROP.
    requests_refused,
    /// Further packets of recently refused messages.
    packets_after_refusal,
    /// Further packets, copies and retransmissions of admitted requests.
    packets_of_known_requests,
    /// Keep-alives, other session updates and SACKs, which need no credit.
    packets_of_session_updates,
    /// SACKs for messages dropped because they were too many or too long. Clients retransmit them.
    sacks_dropped,
    /// Retransmissions that received another credit, because the first had returned at its
    /// deadline.
    credits_charged_again,
    /// Operations forgotten early because too many were remembered.
    operations_forgotten,
    /// Requests without a policy for replicated services.
    packets_refused_wrong_policy,
    /// Packets of requests for another cluster.
    packets_refused_other_cluster,
    /// Requests whose source cannot receive a reply.
    packets_refused_unusable_source,
    /// Requests that were forwarded before, or whose header is too long.
    packets_refused_not_forwardable,
    /// Packets that are neither REQUEST nor FEEDBACK.
    packets_refused_unexpected_type,
    /// FEEDBACK packets from unknown addresses.
    feedback_ignored_unknown_sender,
    /// Changes of the group's members.
    nodes_changed,
    /// Reports of members with an earlier epoch, or of another cluster.
    nodes_outdated,
}

r2p2::counters! {
    /// Current values of a [`Gateway`](super::Gateway).
    pub struct GatewayGauges;

    /// Requests admitted and not yet answered.
    in_flight_requests,
    /// Number of requests in flight at which further ones are refused.
    in_flight_requests_limit,
    /// Admitted operations whose retransmissions need no credit.
    remembered_operations,
    /// Epoch of the membership that the gateway knows.
    membership_epoch,
    /// Nodes that get copies, because multicast does not reach them.
    nodes_without_multicast,
}
