//! Configuration of the router.

use std::collections::BTreeSet;
use std::time::Duration;

use r2p2::Address;
use serde::{Deserialize, Serialize};

/// How the router chooses a worker.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Choice {
    /// Join the bounded shortest queue: each worker has at most [`RouterConfig::bound`] requests,
    /// and the others wait in the router.
    #[default]
    Jbsq,
    /// Forwards each request immediately to the worker with the fewest unanswered requests.
    ShortestQueue,
    /// Forwards each request immediately, to the servers behind the router in turn.
    RoundRobin,
    /// Forwards each request immediately to a random one of the servers behind the router.
    Random,
}

/// Configuration of a [`Router`](super::Router).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RouterConfig {
    /// How the router chooses a worker.
    pub choice: Choice,
    /// Limit on the unanswered requests of a worker with [`Choice::Jbsq`]. 1 gives the shortest
    /// waiting times. With more, a worker need not wait on the network for its next request.
    pub bound: usize,
    /// Addresses that may register as workers. `None` permits all.
    pub permitted: Option<BTreeSet<Address>>,
    /// Addresses of plain R2P2 servers, which cannot register with the router. If the list is not
    /// empty, the router forwards requests only to these servers, and never evicts them. They get
    /// the clients' packets unchanged, with the client as the sender.
    pub servers: Vec<Address>,
    /// Limit on the number of workers, the servers over which the router distributes requests.
    pub workers_max: usize,
    /// Time without a packet after which a worker is evicted.
    pub silence: Duration,
    /// Time after which an unanswered request no longer counts as in flight, and its credit is
    /// released; at least 1 ms.
    pub credit_deadline: Duration,
    /// Maximum total number of unanswered requests at all workers (the servers behind the router).
    pub in_flight_max: usize,
    /// Maximum number of requests that wait in the router until a backend server (worker) has room.
    /// Further requests are refused.
    pub waiting_max: usize,
    /// Maximum total size in bytes of the request packets that wait in the router for a free
    /// server.
    pub waiting_bytes_max: usize,
    /// Time after which a waiting request is refused.
    pub waiting_age_max: Duration,
    /// Size of the window for detecting duplicate FEEDBACK items, as a number of items per backend
    /// server. With each item, a server tells the router that it has answered a request.
    pub feedback_window: u64,
}

impl Default for RouterConfig {
    /// Returns the defaults. The policy is JBSQ(2): join the shortest queue, with at most 2
    /// requests per server. Up to 64 servers may register, and each is evicted after 1 s of
    /// silence. Up to 65536 requests may be unanswered, each for 1 s. Up to 16384 requests of 64
    /// MiB in total may wait, each for 100 ms.
    fn default() -> Self {
        Self {
            choice: Choice::Jbsq,
            bound: 2,
            permitted: None,
            servers: Vec::new(),
            workers_max: 64,
            silence: Duration::from_secs(1),
            credit_deadline: Duration::from_secs(1),
            in_flight_max: 65_536,
            waiting_max: 16_384,
            waiting_bytes_max: 64 << 20,
            waiting_age_max: Duration::from_millis(100),
            feedback_window: r2p2::feedback::WINDOW,
        }
    }
}
