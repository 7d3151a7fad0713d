//! Counters of the router.

r2p2::counters! {
    /// Counters of a [`Router`](super::Router).
    pub struct RouterCounters;

    /// Packets received, valid or not.
    packets_received,
    /// Requests received, counted by their first packet to arrive.
    requests_received,
    /// Requests that the router had to queue before it could forward them to a backend server.
    requests_waited,
    /// Requests refused because the router's queue of requests that wait for a backend server was
    /// full.
    requests_refused_full,
    /// Requests refused because they had waited too long in the router's queue for a free backend
    /// server.
    requests_refused_waited_too_long,
    /// Packets of requests that the router already knows: later packets of a long request, and
    /// duplicates.
    packets_of_known_requests,
    /// Attempts to forward a request that failed although a server was free, because too many
    /// requests were unanswered in total. A waiting request can count several times.
    credits_exhausted,
    /// Malformed packets.
    packets_refused_malformed,
    /// Packets that are neither REQUEST nor FEEDBACK.
    packets_refused_unexpected_type,
    /// Request packets refused because the routing policy in their header does not ask for load
    /// balancing.
    packets_refused_wrong_policy,
    /// Request packets refused because their source address cannot receive a reply.
    packets_refused_unusable_source,
    /// Request packets refused because a gateway or router had already forwarded them, or because
    /// their header is too long. With plain R2P2 servers, all request packets with header
    /// extensions.
    packets_refused_not_forwardable,
    /// FEEDBACK packets from addresses that are not workers.
    feedback_ignored_unknown_sender,
    /// Workers (the servers behind the router) that registered with it, or registered again after a
    /// restart.
    workers_registered,
    /// Workers (the servers behind the router) that deregistered from it.
    workers_left,
    /// Workers (servers behind the router) that were removed because no packet came from them for
    /// too long.
    workers_evicted,
    /// Attempts of servers to register as backends of the router that were refused because their
    /// addresses are not permitted.
    workers_refused_not_permitted,
    /// Registrations of servers (workers) that the router refused because it had too many already.
    workers_refused_full,
}

r2p2::counters! {
    /// Current values of a [`Router`](super::Router).
    pub struct RouterGauges;

    /// Requests forwarded and not yet answered.
    in_flight_requests,
    /// Requests that wait in the router's queue for a free backend server.
    waiting_requests,
    /// Number of workers (the servers to which the router distributes requests).
    workers,
}

r2p2::counters! {
    /// Gauges (metrics with a current value) for one backend server of a [`Router`](super::Router).
    pub struct WorkerGauges;

    /// Requests forwarded to a worker and not yet answered.
    worker_in_flight_requests,
}
