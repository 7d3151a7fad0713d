use std::sync::Arc;

use bytes::Bytes;
use r2p2::{Address, Instant};

/// The sans-I/O core of an aggregator, gateway or router.
///
/// # Contract
///
/// After `handle_packet` or `handle_timeout`, the shell carries out each
/// [`poll_output`](Self::poll_output) until it gets [`Output::Timeout`]. Time must not run
/// backwards.
///
/// The shell sends from a single socket at the role's address, but may receive on others too. It
/// answers status requests itself.
pub trait Role: Send + 'static {
    /// A single word that names the role in logs and status reports, and names its thread.
    const NAME: &'static str;

    /// Handles a UDP payload. Never panics; invalid packets are counted by reason.
    fn handle_packet(&mut self, now: Instant, from: Address, packet: &[u8]);

    /// Fires any timers that have expired by `now`. Spurious calls are harmless.
    fn handle_timeout(&mut self, now: Instant);

    /// Returns the next action for the shell.
    fn poll_output(&mut self, now: Instant) -> Output;

    /// Returns all counters. Their names are in snake case, and stable across releases.
    fn counters(&self) -> Vec<(String, u64)>;

    /// Returns all gauges.
    fn gauges(&self) -> Vec<(String, u64)> {
        Vec::new()
    }
}

/// An action for the shell to carry out.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Output {
    /// Send a packet, preserving the order of outputs.
    Send {
        /// The destination.
        to: To,
        /// The UDP payload.
        packet: Bytes,
    },
    /// Send a packet with a spoofed source address. Requires the `send_as_clients` option.
    SendAs {
        /// The source address.
        from: Address,
        /// The destination.
        to: Address,
        /// The UDP payload.
        packet: Bytes,
    },
    /// Nothing more to do until this time, which may be [`Instant::FAR_FUTURE`].
    Timeout(Instant),
}

/// A packet's destination.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum To {
    /// A single address, possibly multicast.
    One(Address),
    /// A copy to each address.
    Each(Arc<[Address]>),
}

impl To {
    /// Returns the destination addresses.
    pub fn addresses(&self) -> &[Address] {
        match self {
            Self::One(address) => std::slice::from_ref(address),
            Self::Each(addresses) => addresses,
        }
    }
}
