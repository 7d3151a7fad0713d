//! The load for a service that only provides a random request generator.

use std::sync::Arc;

use bytes::Bytes;
use hovercraft_runtime::client::Class;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::generator::{Request, Requests};

/// Generates a random request for the given client.
pub type Generate = Arc<dyn Fn(&mut SmallRng, u64) -> (Class, Bytes) + Send + Sync>;

/// Random requests, each on behalf of a random client.
pub struct RandomRequests {
    generate: Generate,
    rng: SmallRng,
    clients: u64,
}

impl RandomRequests {
    /// Creates one thread's stream. `clients` is the total across all threads.
    pub fn new(generate: Generate, seed: u64, clients: u64) -> Self {
        Self {
            generate,
            rng: SmallRng::seed_from_u64(seed),
            clients,
        }
    }
}

impl Requests for RandomRequests {
    fn draw(&mut self) -> Request {
        let client = self.rng.random_range(0..self.clients.max(1));
        let (class, body) = (self.generate)(&mut self.rng, client);
        Request {
            class,
            body,
            then: None,
        }
    }
}
