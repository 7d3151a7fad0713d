use std::collections::BTreeSet;
use std::time::Duration;

use r2p2::Address;
use serde::{Deserialize, Serialize};

/// How the router chooses a worker.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Choice {
    /// Join the bounded shortest queue: each worker gets at most [`RouterConfig::bound`] requests,
    /// and the rest wait in the router.
    #[default]
    Jbsq,
    /// Forward immediately to the worker with the fewest requests in flight.
    ShortestQueue,
    /// Forward immediately to each worker in turn.
    RoundRobin,
    /// Forward immediately to a random worker.
    Random,
}

/// Configuration of a [`Router`](super::Router).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RouterConfig {
    /// How the router chooses a worker.
    pub choice: Choice,
    /// Maximum requests in flight per worker under [`Choice::Jbsq`]. 1 minimizes queueing, while
    /// more hides the network round trip.
    pub bound: usize,
    /// Addresses that may register as workers. `None` permits all.
    pub permitted: Option<BTreeSet<Address>>,
    /// Plain R2P2 servers, which can't register. If there are any, they're the only workers and are
    /// never evicted. They get packets unchanged, from the client's address.
    pub servers: Vec<Address>,
    /// Maximum number of workers.
    pub workers_max: usize,
    /// How long a worker may be silent before it's evicted.
    pub silence: Duration,
    /// How long an unanswered request holds its credit (at least 1 ms).
    pub credit_deadline: Duration,
    /// Maximum requests in flight across all workers.
    pub in_flight_max: usize,
    /// Maximum requests waiting for a worker. Any more are refused.
    pub waiting_max: usize,
    /// Maximum total size of waiting requests, in bytes.
    pub waiting_bytes_max: usize,
    /// How long a request may wait before it's refused.
    pub waiting_age_max: Duration,
    /// How many recent FEEDBACK items per worker are checked for duplicates.
    pub feedback_window: u64,
}

impl Default for RouterConfig {
    /// JBSQ(2) over up to 64 workers, evicted after 1 s of silence. 65,536 requests may be in
    /// flight for 1 s, and 16,384 (64 MiB) may wait for 100 ms.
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
