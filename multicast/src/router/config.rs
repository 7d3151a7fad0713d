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
    /// The worker with the fewest unanswered requests, immediately.
    ShortestQueue,
    /// All workers in turn, immediately.
    RoundRobin,
    /// A random worker, immediately.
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
    /// Plain R2P2 servers, which cannot register. If there are any, they are the only workers, and
    /// they are never evicted. They get the clients' packets unchanged, with the client as the
    /// sender.
    pub servers: Vec<Address>,
    /// Limit on the number of workers.
    pub workers_max: usize,
    /// Time without a packet after which a worker is evicted.
    pub silence: Duration,
    /// Time after which the credit of an unanswered request returns; at least 1 ms.
    pub credit_deadline: Duration,
    /// Limit on the unanswered requests of all workers.
    pub in_flight_max: usize,
    /// Limit on the requests that wait for a worker. Further ones are refused.
    pub waiting_max: usize,
    /// Limit on the bytes of waiting packets.
    pub waiting_bytes_max: usize,
    /// Time after which a waiting request is refused.
    pub waiting_age_max: Duration,
    /// Number of the latest FEEDBACK items of a node among which repetitions are recognised.
    pub feedback_window: u64,
}

impl Default for RouterConfig {
    /// JBSQ(2); 64 workers, evicted after 1 s of silence; credits for 1 s; 65 536 unanswered
    /// requests; 16 384 waiting requests with 64 MiB for 100 ms.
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
