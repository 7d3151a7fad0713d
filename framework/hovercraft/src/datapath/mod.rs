//! Pluggable network I/O for nodes, clients and network roles.
//!
//! To add your own datapath:
//!
//! 1. Implement [`Datapath`] and [`Sender`].
//! 2. Test them with `Suite`, by enabling the `conformance` feature in `[dev-dependencies]`.
//! 3. [Register](Provider::register) a [`Provider`] before the configuration is loaded.
//! 4. Select it by name with the `datapath` configuration key.
//!
//! Every command of your binary then accepts that name. Other binaries don't know it, so give them
//! a configuration without the key. The `memory_datapath` example is a small, complete datapath.
//!
//! The `xdp` feature provides a kernel-bypass datapath. See `docs/operations/kernel-bypass.md` for
//! how to use it, and when to call [`drop_capabilities`].
//!
//! # What a datapath does
//!
//! The interface deals only in UDP payloads and addresses, so headers, checksums, routes, ARP, NDP
//! and multicast MAC addresses are up to you. Payloads between machines never exceed
//! `limits.packet_max`, which by default fits in an Ethernet frame.
//!
//! Read your addresses from the sockets in the [`Setup`], and receive the traffic of any multicast
//! group among them. If the kernel doesn't have your NIC's address, set `listen = "0.0.0.0"` or
//! assign the address to a dummy interface. A process opens several datapaths, and `doctor` opens
//! one with no sockets. They have to share the NIC, so keep shared state in the [`Provider`]'s
//! closure and steer packets by destination port.
//!
//! Async clients, `http` and the Redis front end run their own event loops, so they need
//! [`Datapath::descriptor`]. You can combine several sources into one descriptor with epoll.
//!
//! # Avoiding copies
//!
//! To receive without copying, implement [`Buffer`] for your NIC's frames and pass each to
//! [`ReceiveBatch::lend`]. A frame is decrypted in place, and given back on the same thread before
//! the next wait. A node holds up to 1,536 buffers in each iteration of its event loop, so if your
//! pool runs low, copy with [`ReceiveBatch::push_received`] instead. Report a frame's arrival time
//! if you know it, as `clock.now()` minus its age.
//!
//! Outgoing packets are never built in the datapath's memory, so a NIC that can only send from
//! there, as with AF_XDP, costs one copy.
//!
//! # Kernel bypass
//!
//! If only one process can use the NIC, or opening it needs privileges, use
//! [`Provider::bypassing`], as the `r2p2-xdp` crate does. The rules for `xdp` then apply: only
//! nodes, network roles and clients that set `client.datapath` use your datapath, and it can't be
//! combined with `insecure` or `sessionless_clients`.
//!
//! - Serve the sockets in the [`Setup`] too, because traffic from the same machine, such as that of
//!   `status` and the node's own clients, arrives there and never reaches the NIC.
//! - Metrics, DNS, the multicast probe and the TCP connections that detect crashes still go through
//!   the kernel.
//! - AF_XDP bypasses nftables, so inject network faults at the switch.
//! - Generic XDP merges or drops the batched sends of the `linux` datapath on a virtual link. Run
//!   `ethtool -K DEVICE tx-udp-segmentation off`, or switch those senders to `portable`.
//! - veth leaves UDP checksums incomplete. Don't verify them there, but compute one for every frame
//!   that you send.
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
