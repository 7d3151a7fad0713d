//! Runs a node by connecting the protocol cores to sockets, threads and a clock.
//!
//! # Parts
//! A node has two parts. The *process* owns the keys, sockets and WAL, and the *group* owns the
//! node core, service and snapshots. The network thread runs a loop whose iterations are called
//! *turns*. In each turn, the group borrows the process to do its I/O.
//!
//! # Threads
//! A node runs on one or two main threads. With one, the network thread also executes requests. It
//! returns to I/O after executing for 50 µs, or 500 µs for bundled writes. While it executes a
//! bundle, it checks the time only when a coarse clock ticks. Under overload, execution and I/O get
//! equal time. If a call is slow, a spare thread takes over the network, and the two swap roles.
//!
//! With two threads, the second executes requests and sends the replies. The network thread never
//! waits for it, so heartbeats go out however long an operation takes. An idle node blocks in the
//! kernel until its next timer.
//!
//! In both cases, a partitioned service runs its long requests on worker threads.
//!
//! Helper threads watch other members' processes, store snapshots ([`hovercraft_core::snapshot`])
//! and write a durable node's WAL ([`hovercraft_core::storage`]). They never delay the network
//! thread.

mod block_on;
mod data;
mod driver;
mod error;
mod failure;
mod group;
pub mod handoff;
mod incompatibility;
mod local;
mod process;
pub mod role_watch;
pub mod stale_store;
mod stamp;
mod stopper;

use std::thread;

pub use hovercraft_core::consensus::Role;

pub use block_on::block_on;
pub use driver::{Driver, DriverParts};
pub use error::{RunError, StartError};
pub use group::{HungCall, has_died_in_call, longest_call};
pub use incompatibility::DataIncompatibility;
pub use local::LocalReplica;
pub use process::{Endpoint, ExtraCounters, Sockets, WaitingSockets, open_sockets, protectors};
pub use role_watch::RoleChanges;
pub use stamp::Stamp;
pub use stopper::Stopper;

/// Stack size for service threads, in bytes. Serde recurses once per nesting level of the state,
/// which is unbounded. Untouched pages cost nothing.
const SERVICE_STACK_SIZE: usize = 64 << 20;

/// Returns a builder for a thread that runs service code.
pub fn service_thread(name: String) -> thread::Builder {
    thread::Builder::new()
        .name(name)
        .stack_size(SERVICE_STACK_SIZE)
}

/// Opens a datapath with one loopback socket.
#[cfg(test)]
fn loopback_datapath(clock: r2p2_udp::Clock) -> Box<dyn r2p2_udp::Datapath> {
    use std::net::{Ipv4Addr, UdpSocket};

    use r2p2_udp::{Provider, Setup, SocketOptions};

    let mut setup = Setup::new(clock);
    setup.add_socket(
        UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap(),
        SocketOptions::default(),
    );
    Provider::default().open(setup).unwrap()
}
