use crate::reassembly::Rejects;

crate::counters! {
    /// Monotonic counters of a [`Client`](super::Client).
    pub struct ClientCounters {
        /// Rejected packets by reason.
        rejected: Rejects,
    };

    /// Operations and admin requests accepted.
    submitted,
    /// Submissions rejected because of `held_max`, `admin_max`, or a full transmit or completion
    /// queue.
    refused_full,
    /// Submissions rejected for exceeding `request_max`.
    refused_too_large,
    /// Operations completed as `Ok`.
    completed_ok,
    /// Operations completed as `NotExecuted`.
    completed_not_executed,
    /// Operations completed as `Unknown`.
    completed_unknown,
    /// Operations completed as `Expired`.
    completed_expired,
    /// Operations completed as `TooLarge`.
    completed_too_large,
    /// Operations completed as `ReplyGone`: executed, but the reply was evicted.
    completed_reply_gone,
    /// Operations completed as `ClusterReplaced`, for example after a restore.
    completed_cluster_replaced,
    /// Operations completed as `ServiceError`.
    completed_service_error,
    /// Held operations that were failed because of overload. Also counted as not executed.
    shed,
    /// Operations that were sent before older ones, because the queue kept growing.
    sent_newest_first,
    /// Replies marked because the request met a standing queue in the servers.
    replies_marked,
    /// Transmissions that were paced because of network queueing.
    copies_paced,
    /// Requests with several operations, excluding retransmissions.
    bundles_sent,
    /// Operations first sent in a bundle.
    bundled,
    /// Requests for further packets of a large reply.
    pulls_sent,
    /// Pulls repeated because packets were lost.
    pulls_retransmitted,
    /// IN_PROGRESS packets that made the client keep waiting for a read, or pass it on.
    in_progress,
    /// IN_PROGRESS packets that were late, repeated or for no read in flight.
    in_progress_ignored,
    /// Polls that asked whether a read is still in progress.
    polls_sent,
    /// Waiting reads that were sent as ordinary ones, because direct reads are off or not possible
    /// yet, the request is long, or 8,192 reads were waiting.
    waits_not_asked,
    /// Waiting reads that were repeated as ordinary ones, because their node was silent or refused.
    waits_given_up,
    /// Reads that failed because no node had started them after half of their timeout.
    reads_shed,
    /// Sessions opened.
    sessions_opened,
    /// Sessions expired by the servers.
    sessions_expired,
    /// Times that the session went unconfirmed for its whole expiry period.
    contacts_lost,
    /// Keep-alives, event acknowledgements and session closes sent.
    session_updates,
    /// Events received from the service.
    messages_received,
    /// Events dropped as duplicates or for lack of buffer space.
    messages_duplicated,
    /// Selective acknowledgements sent to report missing events.
    sacks_sent,
    /// Event packets ignored because they were for another session.
    messages_ignored,
    /// Retransmission timeouts.
    timeouts,
    /// Requests retransmitted. A bundle counts as one.
    retransmissions,
    /// Changes of the node addresses.
    nodes_changed,
    /// Retransmissions caused by a change of node addresses.
    redirected,
    /// Retransmissions skipped because the transmit queue was full.
    retransmissions_skipped,
    /// Retransmissions deferred because the request was probably just queued or stalled.
    retransmissions_deferred,
    /// Packets sent.
    packets_sent,
    /// Packets received, valid or not.
    packets_received,
    /// DROPs that delayed or failed an operation.
    drops,
    /// DROPs for operations that were not in flight or already backing off.
    drops_ignored,
    /// Requests that were dropped because they had overtaken an ordered write.
    writes_early,
    /// Ordered writes that the client has given up on, not counting cancellations.
    ordered_writes_failed,
    /// NOT LEADER replies that caused a retransmission to the group.
    not_leader,
    /// NOT LEADER replies to requests already sent to the group or scheduled for a retry.
    not_leader_ignored,
    /// ACKs that asked for the remaining or missing packets of a request.
    acks,
    /// Unexpected ACKs.
    acks_ignored,
    /// Late or duplicate reply packets for completed operations.
    responses_late,
    /// Reply packets with a request id that this client has never used.
    responses_unknown,
    /// Probes sent to test multicast or keep NATs and firewalls open.
    probes_sent,
    /// Reply packets with the id of a request in flight, but other identifiers or an invalid
    /// status.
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
