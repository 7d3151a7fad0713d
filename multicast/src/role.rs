//! The trait of the aggregator, the gateway and the router: the interface between their state
//! machines and the code that does their I/O.

use std::sync::Arc;

use bytes::Bytes;
use r2p2::{Address, Instant};

/// Core of a role: aggregator, gateway or router.
///
/// It performs no I/O, reads no clock and uses no randomness beyond its seed, so the simulator runs
/// the same code as `shell::start`.
///
/// # Contract
///
/// *Mutate, then drain.* After calls of `handle_packet` or `handle_timeout`, the shell calls
/// [`poll_output`](Self::poll_output) until it returns [`Output::Timeout`], carries out each
/// output, and calls `handle_timeout` at that time. Time must not run backwards.
///
/// The shell sends everything from one socket at the role's own address. It may receive on further
/// sockets, such as that of a multicast group. The core does not learn which socket received a
/// packet.
///
/// The shell itself answers status requests of operators (extension *admin*,
/// docs/internals/protocol/sessions.md) with a [`RoleStatus`](crate::RoleStatus). They do not reach
/// the core.
pub trait Role: Send + 'static {
    /// Name of the role in logs, in its status, and as the name of its thread. A single word.
    const NAME: &'static str;

    /// Processes a UDP payload from `from`. No input causes a panic. Refused packets are counted by
    /// reason.
    fn handle_packet(&mut self, now: Instant, from: Address, packet: &[u8]);

    /// Processes everything that is due at `now`. The call has no effect if nothing is due.
    fn handle_timeout(&mut self, now: Instant);

    /// Returns the next action for the shell (the caller, which does the I/O).
    fn poll_output(&mut self, now: Instant) -> Output;

    /// Returns all counters since the start. Their names consist of words and underscores, and
    /// later versions keep them.
    fn counters(&self) -> Vec<(String, u64)>;

    /// Returns the name and current value of each gauge. Unlike counters, gauges can decrease.
    fn gauges(&self) -> Vec<(String, u64)> {
        Vec::new()
    }
}

/// An action that a role's state machine asks of its shell (the code that does the I/O).
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Output {
    /// Send a UDP payload. Packets must be sent in the order of the outputs.
    Send {
        /// Destination of the packet.
        to: To,
        /// The complete UDP payload.
        packet: Bytes,
    },
    /// Send a UDP payload with a source address other than this process's own. This requires the
    /// I/O option `send_as_clients`.
    SendAs {
        /// Source address to put into the packet instead of the role's own address.
        from: Address,
        /// Destination.
        to: Address,
        /// The complete UDP payload.
        packet: Bytes,
    },
    /// Nothing else to do now. Call `handle_timeout` at this time; [`Instant::FAR_FUTURE`] means
    /// never.
    Timeout(Instant),
}

/// Destination of a packet. The role's state machine decides about fan-out, and the I/O code only
/// sends the copies.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum To {
    /// One address, which may be a multicast address.
    One(Address),
    /// Send one copy of the packet to each of these addresses.
    Each(Arc<[Address]>),
}

impl To {
    /// Returns the addresses to which the packet is sent.
    pub fn addresses(&self) -> &[Address] {
        match self {
            Self::One(address) => std::slice::from_ref(address),
            Self::Each(addresses) => addresses,
        }
    }
}
