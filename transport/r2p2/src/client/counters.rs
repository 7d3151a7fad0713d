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
    /// Submissions refused because of `held_max`, `admin_max` or too many completions that wait for
    /// the caller.
    refused_full,
    /// Submissions refused because of `request_max`.
    refused_too_large,
    /// Operations that ended as `Ok`.
    completed_ok,
    /// Operations that ended as `NotExecuted`.
    completed_not_executed,
    /// Operations that ended as `Unknown`.
    completed_unknown,
    /// Operations that ended as `Expired`.
    completed_expired,
    /// Operations that ended as `TooLarge`.
    completed_too_large,
    /// Operations that ended as `ReplyGone`.
    completed_reply_gone,
    /// Operations that ended as `ClusterReplaced`.
    completed_cluster_replaced,
    /// Operations that ended as `ServiceError`.
    completed_service_error,
    /// Operations that were not sent, because a congestion window had held them for half of their
    /// timeout. They also count as not executed.
    shed,
    /// Replies that have met a standing queue in the servers.
    replies_marked,
    /// Copies of requests whose packets were spread over time, because the network had a queue.
    copies_paced,
    /// Requests that have carried the first copies of several operations.
    bundles_sent,
    /// Operations whose first copy was in a bundle.
    bundled,
    /// Pulls sent, each for some packets of a long reply.
    pulls_sent,
    /// Times that packets of a reply were lost, and were pulled again.
    pulls_retransmitted,
    /// Sessions opened.
    sessions_opened,
    /// Sessions replaced because they were idle.
    sessions_idle,
    /// Sessions that had expired on the servers.
    sessions_expired,
    /// Reports that the servers have not confirmed the session for its expiry time.
    contacts_lost,
    /// Updates of the session sent: keep-alives, acknowledgements of messages, and the end.
    session_updates,
    /// Messages of the service received.
    messages_received,
    /// Messages received again, or without room for them.
    messages_duplicated,
    /// SACKs sent, which name the messages that are missing.
    sacks_sent,
    /// Packets with messages for another session.
    messages_ignored,
    /// Retransmission timeouts.
    timeouts,
    /// Copies sent after the first one of an operation or a bundle.
    retransmissions,
    /// Changes of the node addresses.
    nodes_changed,
    /// Copies sent because the node addresses changed. They also count as retransmissions.
    redirected,
    /// Copies not sent because `transmits_max` packets were waiting for the caller.
    retransmissions_skipped,
    /// Copies not sent, because the request probably still waited in a queue or for a stalled process.
    retransmissions_deferred,
    /// Packets sent.
    packets_sent,
    /// Packets received, valid or not.
    packets_received,
    /// DROPs that delayed or ended an operation.
    drops,
    /// DROPs without an operation in flight, or for one that is already delayed.
    drops_ignored,
    /// NOT LEADER replies that sent an operation back to the group.
    not_leader,
    /// Ignored NOT LEADER replies. The operation had already gone to the group, so the leader has
    /// it too.
    not_leader_ignored,
    /// ACKs that released the remaining packets of a request.
    acks,
    /// ACKs for requests that do not wait for one.
    acks_ignored,
    /// Packets of replies to operations that have ended: late replies, or replies of another
    /// replica or to another copy.
    responses_late,
    /// Packets of replies to a rid that was never used.
    responses_unknown,
    /// Probes of the paths to the nodes.
    probes_sent,
    /// Packets of replies that do not match the operation in flight under their rid, or that have
    /// an invalid status.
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
