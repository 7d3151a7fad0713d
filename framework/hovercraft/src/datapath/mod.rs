//! The interface below nodes, clients and network roles, for programs with a datapath of their own.
//!
//! Implement [`Datapath`] and [`Sender`], pass the `Suite`, and [register](Provider::register) a
//! [`Provider`] before the program reads its configuration. The key `datapath` then accepts its
//! name. The [guide](crate#guide) explains the steps, and `examples/memory_datapath.rs` takes them.
//!
//! The `xdp` feature brings a datapath that bypasses the kernel. `docs/operations/kernel-bypass.md`
//! explains how to use it, and when to call [`drop_capabilities`].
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
pub use hovercraft_platform::capabilities::drop_capabilities;
#[doc(inline)]
pub use r2p2_udp::{
    Buffer, Clock, DATAGRAM_MAX, Datapath, Outgoing, Provider, ReceiveBatch, Received, Sender,
    Setup, SetupError, SocketCounters, SocketId, SocketOptions, TransmitBatch, UnknownDatapath,
    Wake, Waker,
};

/// Makes the `xdp` datapath available in this process. It does nothing on systems other than Linux.
///
/// `hovercraft::main`, `Program` and [`Node::spawn`](crate::Node::spawn) call this. An application
/// calls it itself if it connects a client with this datapath or
/// [attaches](crate::ClusterConfig::attach_datapath) before any of those.
#[cfg(feature = "xdp")]
pub fn register_xdp() {
    #[cfg(target_os = "linux")]
    if hovercraft_platform::has_linux() && Provider::named(Provider::XDP).is_err() {
        r2p2_xdp::provider().register();
    }
}
