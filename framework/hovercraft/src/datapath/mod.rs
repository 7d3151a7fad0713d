//! The interface below nodes, clients and network roles, for programs with a datapath of their own.
//!
//! Implement [`Datapath`] and [`Sender`], pass the `Suite`, and [register](Provider::register) a
//! [`Provider`] before the program reads its configuration. The key `datapath` then accepts its
//! name. The [guide](crate#guide) explains the steps, and `examples/memory_datapath.rs` takes them.
//!
//! The suite needs the feature `conformance`, which belongs under `[dev-dependencies]`.
//!
//! This is how the suite and a node use a datapath:
//!
//! ```no_run
//! use hovercraft::datapath::{Clock, Provider, ReceiveBatch, Setup, SocketOptions, Suite, TransmitBatch};
//!
//! let provider = Provider::named(Provider::PORTABLE)?;
//! Suite::new(provider.clone()).without_multicast().run()?;
//!
//! let mut setup = Setup::new(Clock::new());
//! let socket = setup.add_socket(std::net::UdpSocket::bind("127.0.0.1:0")?, SocketOptions::default());
//! let mut datapath = provider.open(setup)?;
//!
//! let (mut sent, mut received) = (TransmitBatch::new(), ReceiveBatch::new());
//! sent.push(socket, datapath.local_address(socket), "to myself".into());
//! datapath.transmit(&mut sent)?;
//! datapath.wait(None)?;
//! datapath.receive(socket, 16, &mut received)?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#[cfg(feature = "conformance")]
mod conformance;

#[cfg(feature = "conformance")]
pub use conformance::{Failures, Suite};
#[doc(inline)]
pub use r2p2_udp::{
    Buffer, Clock, DATAGRAM_MAX, Datapath, Outgoing, Provider, ReceiveBatch, Received, Sender, Setup, SetupError,
    SocketCounters, SocketId, SocketOptions, TransmitBatch, UnknownDatapath, Wake, Waker,
};
