//! Counters of the router.

r2p2::counters! {
    /// Counters of a [`Router`](super::Router).
    pub struct RouterCounters;

    /// Packets received, valid or not.
    packets_received,
    /// Requests received, counted by their first packet to arrive.
    requests_received,
    /// Requests that had to wait for a worker.
    requests_waited,
    /// Requests refused because too many were waiting.
    requests_refused_full,
    /// Requests refused because they had waited too long.
    requests_refused_waited_too_long,
    /// Further packets and copies of known requests.
    packets_of_known_requests,
    /// Requests that had to wait although a worker was free, because too many requests were
    /// unanswered.
    credits_exhausted,
    /// Malformed packets.
    packets_refused_malformed,
    /// Packets that are neither REQUEST nor FEEDBACK.
    packets_refused_unexpected_type,
    /// Requests whose policy is not load-balanced.
    packets_refused_wrong_policy,
    /// Requests whose source cannot receive a reply.
    packets_refused_unusable_source,
    /// Requests that were forwarded before, or whose header is too long.
    packets_refused_not_forwardable,
    /// FEEDBACK packets from addresses that are not workers.
    feedback_ignored_unknown_sender,
    /// Workers that registered, or registered again after a restart.
    workers_registered,
    /// Workers that left.
    workers_left,
    /// Workers evicted for their silence.
    workers_evicted,
    /// Registrations from addresses that are not permitted.
    workers_refused_not_permitted,
    /// Registrations refused because there were too many workers.
    workers_refused_full,
}

r2p2::counters! {
    /// Current values of a [`Router`](super::Router).
    pub struct RouterGauges;

    /// Requests forwarded and not yet answered.
    in_flight_requests,
    /// Requests that wait for a worker.
    waiting_requests,
    /// Workers.
    workers,
}

r2p2::counters! {
    /// Current values of one worker of a [`Router`](super::Router).
    pub struct WorkerGauges;

    /// Requests forwarded to a worker and not yet answered.
    worker_in_flight_requests,
}
