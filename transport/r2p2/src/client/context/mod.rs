//! What all parts of the client share, and get as their `cx` argument.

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

use nonces::Nonces;
use output::Output;

/// A received packet with a valid header.
#[derive(Clone, Copy)]
pub(crate) struct Datagram<'a> {
    pub(crate) now: Instant,
    /// Time since which the datagram has waited in its socket.
    pub(crate) arrived: Instant,
    pub(crate) from: Address,
    pub(crate) header: &'a Header,
    pub(crate) payload: &'a [u8],
}

/// The settings of a client, its sources of numbers, and its buffers for input and output.
#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) config: ClientConfig,
    /// Id of the cluster; 0 while it is not known.
    pub(crate) cluster: u64,
    /// Number of tickets (ids of operations) issued so far. The client's own requests to open or
    /// update a session take one too.
    tickets: u64,
    pub(crate) nonces: Nonces,
    pub(crate) rng: SmallRng,
    /// The packets of incomplete replies and events.
    pub(crate) reassembler: Reassembler,
    pub(crate) output: Output,
    pub(crate) counters: ClientCounters,
}

impl Context {
    pub(crate) fn new(config: ClientConfig, seed: u64) -> Self {
        Self {
            cluster: 0,
            tickets: 0,
            nonces: Nonces::new(config.nonce_seed.unwrap_or(seed), config.updates_after),
            rng: SmallRng::seed_from_u64(seed),
            reassembler: Reassembler::new(config.reassembly, DigestKey::default()),
            output: Output::default(),
            counters: ClientCounters::default(),
            config,
        }
    }

    /// Creates an operation, and gives it the next ticket: the serial number by which the caller
    /// recognises its completion.
    pub(crate) const fn new_operation(
        &mut self,
        body: Bytes,
        submitted: Instant,
        deadline: Instant,
    ) -> Operation {
        self.tickets += 1;
        Operation::new(Ticket(self.tickets), body, submitted, deadline)
    }

    /// Returns the id of the cluster, if it is known.
    pub(crate) const fn known_cluster(&self) -> Option<u64> {
        if self.cluster == 0 {
            None
        } else {
            Some(self.cluster)
        }
    }

    /// Returns whether a message about a session comes from this client's cluster. The session id
    /// alone cannot show that: another cluster, or one that has replaced this cluster, may use the
    /// same id.
    #[inline]
    pub(crate) fn is_of_cluster(&self, message: &Extensions) -> bool {
        let is_other = message
            .cluster
            .map_or(self.config.nonce_seed.is_some(), |cluster| {
                cluster != self.cluster
            });
        self.cluster == 0 || !guard!("client-packet-of-other-cluster", is_other)
    }
}
