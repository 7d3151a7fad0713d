//! Runs a node: sockets, threads and a clock around the protocol cores, which make all decisions.
//!
//! `hovercraft-control` opens an [`Endpoint`], determines the node's identity, and then runs a
//! [`Driver`].
//!
//! # Parts
//! A node consists of a *process* and a *group*. The process has the keys, the sockets and the
//! journal. The group has the node core, the service and the snapshots. The network thread takes
//! turns, in each of which it lends the process to the group.
//!
//! # Threads
//! With one thread, the node executes requests on its network thread. It returns to the network
//! after 50 µs, or after 500 µs of bundled writes. Within a bundle of writes it notices the time
//! only when a coarse clock ticks. Under overload both get equal time.
//! With two threads, the second one executes requests and answers clients itself. The network
//! thread never waits for it, so heartbeats go out however long an operation takes. An idle node
//! blocks in the kernel until its next timer.
//!
//! In both cases, workers execute the long requests of a service with partitions.
//!
//! Some helper threads never delay the network thread: one watches the processes of other members,
//! one keeps snapshots ([`hovercraft_core::snapshot`]), and a durable node has one that writes its
//! log ([`hovercraft_core::storage`]).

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
pub use driver::{Driver, Parts};
pub use error::{RunError, StartError};
pub use incompatibility::DataIncompatibility;
pub use local::LocalReplica;
pub use process::{Endpoint, ExtraCounters, Sockets, WaitingSockets, open_sockets, protectors};
pub use role_watch::RoleChanges;
pub use stamp::Stamp;
pub use stopper::Stopper;

/// Size in bytes of the stack of a thread that runs the service. Serde recurses once for each level
/// of a state, whose nesting has no limit. Pages that are never used take no memory.
const SERVICE_STACK: usize = 64 << 20;

/// Prepares a thread that runs code of the service.
pub fn service_thread(name: String) -> thread::Builder {
    thread::Builder::new().name(name).stack_size(SERVICE_STACK)
}

/// Opens a datapath with one socket on loopback, for tests of the parts of a node.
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
