//! Counters of the client endpoint.

use crate::reassembly::Rejects;

crate::counters! {
    /// Counters of a [`Client`](super::Client). They never decrease.
    pub struct ClientCounters {
        /// Refused packets by reason.
        rejected: Rejects,
    };

    /// Operations and admin requests accepted.
    submitted,
    /// Submissions refused because the client had too many unsent operations (`held_max`), admin
    /// requests in flight (`admin_max`), queued outgoing packets, or results that the caller has
    /// not taken.
    refused_full,
    /// Operations that the client refused to send because they were longer than `request_max`
    /// bytes.
    refused_too_large,
    /// Operations that ended as `Ok`.
    completed_ok,
    /// Operations that ended as `NotExecuted`.
    completed_not_executed,
    /// Operations that ended as `Unknown`.
    completed_unknown,
    /// Operations that ended as `Expired`.
    completed_expired,
    /// Operations that ended with the outcome `TooLarge`, because they exceeded a size limit.
    completed_too_large,
    /// Operations that ended as `ReplyGone`: they were executed, but the servers no longer had the
    /// reply.
    completed_reply_gone,
    /// Operations that ended because the cluster was replaced, for example by a restore from a
    /// backup (outcome `ClusterReplaced`).
    completed_cluster_replaced,
    /// Operations to which the service replied with an error (outcome `ServiceError`).
    completed_service_error,
    /// Operations that the client dropped unsent, because they had waited half of their timeout for
    /// room in a congestion window. They are also counted as not executed.
    shed,
    /// Replies with a congestion mark, which says that the request has met a persistent queue in
    /// the servers.
    replies_marked,
    /// Transmissions of requests whose packets were spread over time, because the network had a
    /// queue.
    copies_paced,
    /// Requests that carried several operations at once (bundles). Retransmissions are not counted.
    bundles_sent,
    /// Operations that were first transmitted in a bundle, a request that carries several
    /// operations.
    bundled,
    /// Pulls sent. A pull is a message in which the client asks the server for some of the packets
    /// of a long reply.
    pulls_sent,
    /// Times that the client has requested packets of a long reply again, because they were lost.
    pulls_retransmitted,
    /// Sessions opened.
    sessions_opened,
    /// Sessions replaced because they were idle.
    sessions_idle,
    /// Sessions that had expired on the servers.
    sessions_expired,
    /// Times that the client has told the application that contact is lost, because the servers had
    /// not confirmed the session for its whole expiry time.
    contacts_lost,
    /// Session updates sent: keep-alives, acknowledgements of the service's messages, and requests
    /// to end the session.
    session_updates,
    /// Messages received that the service has pushed to this client, as opposed to replies.
    messages_received,
    /// Messages from the service that were dropped, because they were duplicates or the client had
    /// no room for them.
    messages_duplicated,
    /// Selective acknowledgements (SACKs) sent. They tell the leader which of the service's
    /// messages this client lacks.
    sacks_sent,
    /// Packets with messages pushed by the service that were ignored, because they belong to
    /// another session.
    messages_ignored,
    /// Retransmission timeouts.
    timeouts,
    /// Requests sent again. A request that carries several operations counts once per
    /// retransmission.
    retransmissions,
    /// Changes of the node addresses.
    nodes_changed,
    /// Requests sent again because the nodes' addresses changed. They also count as
    /// retransmissions.
    redirected,
    /// Retransmissions not sent because the client's queue of outgoing packets already held
    /// `transmits_max` packets.
    retransmissions_skipped,
    /// Retransmissions put off because the request probably still waited in a queue or for a
    /// stalled process.
    retransmissions_deferred,
    /// Packets sent.
    packets_sent,
    /// Packets received, valid or not.
    packets_received,
    /// DROP packets (explicit refusals of a request, as under overload) that delayed or ended an
    /// operation.
    drops,
    /// Ignored DROP packets (refusals of a request): the operation was not in flight, or an earlier
    /// DROP had already delayed it.
    drops_ignored,
    /// NOT LEADER replies from a single node that made the client resend the operation to the whole
    /// group.
    not_leader,
    /// NOT LEADER replies that the client ignored because it had already sent the operation to all
    /// nodes, or had already scheduled a retry.
    not_leader_ignored,
    /// ACKs that the client has used. They ask for the remaining packets of a multi-packet request,
    /// or say which of its packets a server lacks.
    acks,
    /// ACKs for requests that do not wait for one.
    acks_ignored,
    /// Reply packets received for operations that had already ended. The reply was late, came from
    /// a second replica, or answered another transmission of the same request.
    responses_late,
    /// Reply packets with a request id that this client has never used.
    responses_unknown,
    /// Probes sent to find out which nodes multicast reaches, or to keep NATs and firewalls open.
    probes_sent,
    /// Reply packets that carry the request id of an operation in flight but do not otherwise match
    /// that operation, or that have an invalid status.
    responses_mismatched,
    /// Packets of a type that clients do not receive.
    packets_refused_unexpected_type,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique() {
        let counters = ClientCounters::default();
        let names: std::collections::BTreeSet<_> = counters.iter().map(|(name, _)| name).collect();
        assert_eq!(names.len(), counters.iter().count());
    }
}
