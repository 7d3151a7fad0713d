//! The `xdp` datapath: kernel bypass with AF_XDP, beside the UDP sockets.
//!
//! An XDP program redirects the datagrams for the sockets' addresses into rings, and the datapath
//! writes the frames of outgoing datagrams itself. The sockets stay open. They carry whatever the
//! rings cannot: IPv6, fragments, local peers, unknown neighbours, and runs for segmentation
//! offload.
//!
//! ```no_run
//! use r2p2_udp::{Clock, Setup, SocketOptions};
//!
//! let provider = r2p2_xdp::provider().attach("eth0")?;
//!
//! let mut setup = Setup::new(Clock::new());
//! setup.add_socket(std::net::UdpSocket::bind("0.0.0.0:7400")?, SocketOptions::default());
//! let datapath = provider.open(setup)?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Requirements
//! Linux 5.19, a driver with native XDP, the capabilities `CAP_NET_RAW`, `CAP_NET_ADMIN` and
//! `CAP_BPF`, and 17 MiB of locked memory for each receive queue. On other systems this crate is
//! empty. It has run only on veth interfaces in copy mode, and never on a real network card.
//!
//! # Security
//! The firewall and IPsec do not see the datagrams in the rings. UDP checksums are not verified,
//! because virtual interfaces leave them unfinished, so the payload must be authenticated.
//!
//! # Structure
//!
//! | Module | Purpose |
//! |---|---|
//! | `datapath`, `sender` | Serve the sockets of one thread, and choose between ring and socket |
//! | `device` | Owns what the process has on one interface: program, maps and rings |
//! | `monitor`, `netlink` | Ask the kernel about routes and addresses, on a thread of their own |
//! | `steering`, `next_hops` | Decide which addresses are redirected, and cache the routes; no I/O |
//! | `program`, `frame` | The XDP program, and the headers of a frame |
//! | `sys` | All unsafe code |

#![cfg(target_os = "linux")]
#![deny(unsafe_code)]

mod datapath;
mod device;
mod error;
mod frame;
mod monitor;
mod netlink;
mod next_hops;
mod program;
mod sender;
mod steering;
#[allow(unsafe_code)]
mod sys;
#[cfg(test)]
mod tests;

use r2p2_udp::{Provider, SetupError};

use self::datapath::Xdp;
use self::device::Device;

/// Returns the provider of the `xdp` datapath.
///
/// [Register](Provider::register) it so that configurations can select it. The first
/// [`attach`](Provider::attach) to an interface needs the capabilities. The process then keeps the
/// program and the rings until it exits, so it may drop its capabilities, and still open and close
/// datapaths for four sockets at a time. Further sockets receive through the kernel in that case.
pub fn provider() -> Provider {
    Provider::bypassing(Provider::XDP, |interface| {
        let device = Device::shared(interface).map_err(|error| SetupError::Attach {
            datapath: Provider::XDP,
            interface: interface.to_owned(),
            reason: error.into(),
        })?;
        Ok(Provider::new(Provider::XDP, move |setup| {
            Xdp::open(&device, setup)
        }))
    })
}
