//! [`RandomRequests`]: the load on a service whose program only knows how to generate one request.

use std::sync::Arc;

use bytes::Bytes;
use hovercraft_runtime::client::Class;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use crate::generator::{Request, Requests};

/// Generates a random request for the client with the given number.
pub type Generate = Arc<dyn Fn(&mut SmallRng, u64) -> (Class, Bytes) + Send + Sync>;

/// Random requests, each on behalf of a random client.
pub struct RandomRequests {
    generate: Generate,
    rng: SmallRng,
    clients: u64,
}

impl RandomRequests {
    /// Creates the requests of one thread, for a load with `clients` clients in total.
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
