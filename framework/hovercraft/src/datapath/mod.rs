//! Pluggable network I/O for nodes, clients and network roles.
//!
//! To add your own datapath:
//!
//! 1. Implement [`Datapath`] and [`Sender`].
//! 2. Test them with `Suite`, by enabling the `conformance` feature in `[dev-dependencies]`.
//! 3. [Register](Provider::register) a [`Provider`] before the configuration is loaded.
//! 4. Select it by name with the `datapath` configuration key.
//!
//! The `xdp` feature provides a kernel-bypass datapath. See `docs/operations/kernel-bypass.md` for
//! how to use it, and when to call [`drop_capabilities`].
//!
//! # Examples
//!
//! ```no_run
//! use std::net::UdpSocket;
//!
//! use hovercraft::datapath::{Clock, Provider, Setup, SocketOptions, Suite};
//! use hovercraft::datapath::{ReceiveBatch, TransmitBatch};
//!
//! let provider = Provider::named(Provider::PORTABLE)?;
//! Suite::new(provider.clone()).without_multicast().run()?;
//!
//! let mut setup = Setup::new(Clock::new());
//! let socket = setup.add_socket(UdpSocket::bind("127.0.0.1:0")?, SocketOptions::default());
//! let mut datapath = provider.open(setup)?;
//!
//! let mut sent = TransmitBatch::new();
//! sent.push(socket, datapath.local_address(socket), "to myself".into());
//! datapath.transmit(&mut sent)?;
//!
//! let mut received = ReceiveBatch::new();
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

/// Registers the `xdp` datapath in this process. This is a no-op outside Linux.
///
/// `hovercraft::main`, `Program` and [`Node::spawn`](crate::Node::spawn) do this for you. Only call
/// it if you connect a client or [attach](crate::ClusterConfig::attach_datapath) the datapath
/// before using any of those.
#[cfg(feature = "xdp")]
pub fn register_xdp() {
    #[cfg(target_os = "linux")]
    if hovercraft_platform::has_linux() && Provider::named(Provider::XDP).is_err() {
        r2p2_xdp::provider().register();
    }
}
