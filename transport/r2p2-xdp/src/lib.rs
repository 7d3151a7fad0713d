//! The `xdp` datapath: kernel bypass with AF_XDP, alongside UDP sockets.
//!
//! An XDP program redirects incoming datagrams into rings that we share with the kernel, and we
//! build outgoing frames ourselves. The ordinary UDP sockets stay open for the traffic that the
//! rings can't carry: IPv6, fragments, datagrams for local peers or unknown neighbours, and sends
//! that use segmentation offload.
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
//! Linux 5.19, a driver with native XDP, `CAP_NET_RAW`, `CAP_NET_ADMIN`, `CAP_BPF`, and 17 MiB of
//! locked memory per receive queue. On other systems the crate is empty. It has only been run on
//! veth in copy mode, never on a real NIC.
//!
//! # Security
//! Ring traffic bypasses the firewall and IPsec. UDP checksums aren't verified, because virtual
//! interfaces leave them incomplete, so payloads must be authenticated.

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

/// Returns the `xdp` provider. [Register](Provider::register) it so that configurations can select
/// it.
///
/// Only the first [`attach`](Provider::attach) to an interface needs capabilities. After dropping
/// them, a process still has rings for four sockets at a time; any others receive through the
/// kernel.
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
