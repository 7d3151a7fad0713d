mod chain;
mod nonces;
mod output;

use bytes::Bytes;
use rand::SeedableRng;
use rand::rngs::SmallRng;

use super::config::ClientConfig;
use super::counters::ClientCounters;
use super::outcome::Ticket;
use super::request::Operation;
use crate::reassembly::Reassembler;
use crate::wire::{Extensions, Header};
use crate::{Address, DigestKey, Instant};

use chain::Chain;
use nonces::Nonces;
use output::Output;

#[derive(Clone, Copy)]
pub(crate) struct Datagram<'a> {
    pub(crate) now: Instant,
    pub(crate) arrived_at: Instant,
    pub(crate) from: Address,
    pub(crate) header: &'a Header,
    pub(crate) payload: &'a [u8],
}

#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) config: ClientConfig,
    pub(crate) cluster: u64,
    last_ticket: u64,
    pub(crate) chain: Chain,
    pub(crate) nonces: Nonces,
    pub(crate) rng: SmallRng,
    pub(crate) reassembler: Reassembler,
    pub(crate) output: Output,
    pub(crate) counters: ClientCounters,
}

impl Context {
    pub(crate) fn new(config: ClientConfig, seed: u64) -> Self {
        Self {
            cluster: 0,
            last_ticket: 0,
            chain: Chain::default(),
            nonces: Nonces::new(config.nonce_seed.unwrap_or(seed), config.updates_after),
            rng: SmallRng::seed_from_u64(seed),
            reassembler: Reassembler::new(config.reassembly, DigestKey::default()),
            output: Output::default(),
            counters: ClientCounters::default(),
            config,
        }
    }

    /// Starts over with `seed`, keeping only what the application has seen or is waiting for.
    pub(crate) fn detach(&mut self, seed: u64) {
        let config = ClientConfig {
            nonce_seed: self.config.nonce_seed.map(|old| old ^ seed),
            ..self.config.clone()
        };
        *self = Self {
            cluster: self.cluster,
            last_ticket: self.last_ticket,
            output: std::mem::take(&mut self.output).without_packets(),
            counters: std::mem::take(&mut self.counters),
            ..Self::new(config, seed)
        };
    }

    pub(crate) const fn last_ticket(&self) -> Ticket {
        Ticket(self.last_ticket)
    }

    pub(crate) const fn new_operation(
        &mut self,
        body: Bytes,
        submitted: Instant,
        deadline: Instant,
    ) -> Operation {
        self.last_ticket += 1;
        Operation::new(Ticket(self.last_ticket), body, submitted, deadline)
    }

    pub(crate) const fn known_cluster(&self) -> Option<u64> {
        if self.cluster == 0 {
            None
        } else {
            Some(self.cluster)
        }
    }

    /// Returns whether a session message comes from our cluster.
    ///
    /// Session ids alone aren't unique across clusters.
    #[inline]
    pub(crate) fn is_own_cluster(&self, message: &Extensions) -> bool {
        let is_other = match message.cluster {
            Some(cluster) => cluster != self.cluster,
            None => self.config.nonce_seed.is_some(),
        };
        self.cluster == 0 || !guard!("client-packet-of-other-cluster", is_other)
    }
}
