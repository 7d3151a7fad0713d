use std::collections::BTreeSet;

use crate::Address;
use crate::reassembly::ReassemblyLimits;

/// Configuration of a [`Server`](super::Server).
#[derive(Clone, Debug)]
pub struct ServerConfig {
    /// Limits on request size and incomplete requests.
    pub reassembly: ReassemblyLimits,
    /// Gateways and routers allowed to forward requests.
    pub forwarders: BTreeSet<Address>,
    /// Accept requests without a cluster id, as other implementations send. Only safe on addresses
    /// that no other cluster uses.
    pub anonymous: bool,
    /// Maximum number of queued outgoing packets. The excess is dropped.
    pub transmits_max: usize,
    /// Maximum number of RPC ids remembered to suppress duplicate ACKs.
    pub acknowledged_max: usize,
}

impl Default for ServerConfig {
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
