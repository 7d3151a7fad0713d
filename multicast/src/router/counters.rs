r2p2::counters! {
    /// Event counts for a [`Router`](super::Router).
    pub struct RouterCounters;

    /// Packets received, valid or not.
    packets_received,
    /// Requests received, counted by their first packet to arrive.
    requests_received,
    /// Requests that had to wait for a worker.
    requests_waited,
    /// Requests refused because the queue was full.
    requests_refused_full,
    /// Requests refused because they waited too long for a worker.
    requests_refused_waited_too_long,
    /// Further packets and duplicates of known requests.
    packets_of_known_requests,
    /// Times that a worker was free but the total in-flight limit had been reached. A waiting
    /// request can count more than once.
    credits_exhausted,
    /// Malformed packets.
    packets_refused_malformed,
    /// Packets that are neither REQUEST nor FEEDBACK.
    packets_refused_unexpected_type,
    /// Request packets refused because their routing policy is not load-balanced.
    packets_refused_wrong_policy,
    /// Request packets refused because their source address cannot receive a reply.
    packets_refused_unusable_source,
    /// Request packets refused because they had already been forwarded, their header is too long,
    /// or they have extensions and the workers are plain R2P2 servers.
    packets_refused_not_forwardable,
    /// FEEDBACK packets from addresses that are not workers.
    feedback_ignored_unknown_sender,
    /// Worker registrations, including those after a restart.
    workers_registered,
    /// Workers that deregistered.
    workers_left,
    /// Workers evicted for being silent too long.
    workers_evicted,
    /// Registrations refused because the address is not permitted.
    workers_refused_not_permitted,
    /// Registrations refused because the worker limit was reached.
    workers_refused_full,
}

r2p2::counters! {
    /// Gauges for a [`Router`](super::Router).
    pub struct RouterGauges;

    /// Requests forwarded and not yet answered.
    in_flight_requests,
    /// Requests waiting for a free worker.
    waiting_requests,
    /// Current number of workers.
    workers,
}

r2p2::counters! {
    /// Gauges for one of a [`Router`](super::Router)'s workers.
    pub struct WorkerGauges;

    /// Requests forwarded to a worker and not yet answered.
    worker_in_flight_requests,
}
