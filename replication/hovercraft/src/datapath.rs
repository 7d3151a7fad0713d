//! The interface below nodes, clients and network roles, for programs with a datapath of their own.
//!
//! Implement [`Datapath`] and [`Sender`], pass the [`Suite`], and [register](Provider::register) a
//! [`Provider`] before the program reads its configuration. The key `datapath` then accepts its
//! name. docs/datapaths.md explains the steps, and `examples/memory_datapath.rs` takes them.

#[doc(inline)]
pub use r2p2_udp::conformance::{Failures, Suite};
#[doc(inline)]
pub use r2p2_udp::{
    Buffer, Clock, DATAGRAM_MAX, Datapath, Outgoing, Provider, ReceiveBatch, Received, Sender, Setup, SetupError,
    SocketCounters, SocketId, SocketOptions, TransmitBatch, UnknownDatapath, Wake, Waker,
};
