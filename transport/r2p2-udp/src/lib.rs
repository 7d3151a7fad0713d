//! Batched sending and receiving of datagrams: the trait [`Datapath`], its implementation with UDP
//! sockets, and a fault injector for any implementation. This crate does not interpret the contents
//! of datagrams.

mod alarm;
mod clock;
pub mod datapath;
pub mod fault;
mod guarded;
mod losses;
mod poller;
mod random;
mod raw;
mod runs;
mod sender;
mod socket;
mod spin;
mod sys;
mod udp_datapath;
mod waker;

pub use clock::Clock;
pub use datapath::{
    Capabilities, DATAGRAM_MAX, Datapath, Outgoing, ReceiveBatch, Received, SocketCounters, SocketId, TransmitBatch,
    Wake,
};
pub use guarded::{Guarded, wall_time};
pub use random::random_bytes;
pub use raw::{raw_socket, write_datagram};
pub use sender::Sender;
pub use socket::{BufferSizes, SetupError, SocketOptions};
pub use udp_datapath::{Builder, UdpDatapath};
pub use waker::Waker;

#[cfg(not(target_os = "linux"))]
compile_error!("r2p2-udp needs Linux: recvmmsg, sendmmsg, epoll and eventfd");
