//! Datagram I/O: the [`Datapath`] trait, two implementations on UDP sockets, and wrappers for
//! encryption and fault injection.

mod clock;
pub mod datapath;
pub mod fault;
#[cfg(target_os = "linux")]
pub mod linux;
mod losses;
mod portable;
mod protected;
mod provider;
mod queues;
mod random;
mod raw;
mod socket;

pub use clock::Clock;
pub use datapath::{
    Buffer, DATAGRAM_MAX, Datapath, Outgoing, ReceiveBatch, Received, Sender, Setup, SetupError,
    SocketCounters, SocketId, SocketOptions, TransmitBatch, Wake, Waker,
};
pub use protected::{Protected, wall_time};
pub use provider::{Provider, UnknownDatapath};
pub use queues::Queues;
pub use raw::write_datagram;
pub use socket::{BufferSizes, TRANSMIT_WAIT};
