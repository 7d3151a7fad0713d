//! Configuration of the server endpoint.

use std::collections::BTreeSet;

use crate::Address;
use crate::reassembly::ReassemblyLimits;

/// Configuration of a [`Server`](super::Server).
#[derive(Clone, Debug)]
pub struct ServerConfig {
    /// Limits for multi-packet requests, and the length limit of all requests.
    pub reassembly: ReassemblyLimits,
    /// Addresses of the gateways and routers that may forward requests. Forwarded requests from
    /// other addresses are dropped.
    pub forwarders: BTreeSet<Address>,
    /// Accept requests that name no cluster. Clients of other implementations cannot name one. A
    /// server that accepts them needs addresses that no other cluster uses.
    pub anonymous: bool,
    /// Limit on packets that wait to be polled. Further packets are dropped and counted.
    pub transmits_max: usize,
    /// Limit on the RPC ids (client address and request id) that the server remembers having sent
    /// an ACK for, each for [`COPY_AGE_MAX`](crate::reassembly::COPY_AGE_MAX).
    pub acknowledged_max: usize,
}

impl Default for ServerConfig {
    /// Returns the defaults: no gateway or router may forward requests, and requests that name no
    /// cluster are accepted. Up to 4096 outgoing packets may wait to be polled. Up to 16,384
    /// acknowledged RPC ids are remembered.
    fn default() -> Self {
        Self {
            reassembly: ReassemblyLimits::default(),
            forwarders: BTreeSet::new(),
            anonymous: true,
            transmits_max: 4096,
            acknowledged_max: 16_384,
        }
    }
}
