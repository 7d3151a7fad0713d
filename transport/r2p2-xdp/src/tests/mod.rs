//! Tests against the kernel, in network namespaces. They need root, and are skipped without it.

mod attaching;
mod program;
mod testbed;
mod traffic;

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use r2p2::Address;
use r2p2_udp::{
    Clock, Datapath, Provider, ReceiveBatch, Setup, SocketCounters, SocketId, SocketOptions,
    TransmitBatch,
};
use socket2::{Domain, Socket, Type};

use self::testbed::{Host, Switch, address};
use crate::program::Program;

const FIRST: SocketId = SocketId(0);
const PORT: u16 = 7400;
const GROUP: Ipv4Addr = Ipv4Addr::new(239, 9, 9, 9);
/// Keeps a failing test from hanging.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a switch and its hosts 1 to `N`, or reports that the test is skipped.
fn network<const N: usize>(queues: u32) -> Option<(Switch, [Host; N])> {
    prerequisites::check("xdp", Program::load(1, 1))?;
    let switch = prerequisites::check("xdp", Switch::new(queues))?;
    let hosts = std::array::from_fn(|index| switch.add_host(index as u8 + 1));
    Some((switch, hosts))
}

fn clock() -> Clock {
    static CLOCK: OnceLock<Clock> = OnceLock::new();
    *CLOCK.get_or_init(Clock::new)
}

/// Polls `is_done`, which must itself block briefly.
#[track_caller]
fn until(what: &str, mut is_done: impl FnMut() -> bool) {
    let deadline = clock().now() + TIMEOUT;
    while !is_done() {
        assert!(clock().now() < deadline, "timed out waiting until {what}");
    }
}

fn at(host: u8) -> Address {
    Address::v4(address(host), PORT)
}

/// Retries because another test's child process holds copies of all descriptors until its `exec`.
fn bind(address: impl Into<SocketAddr>) -> UdpSocket {
    let address = address.into();
    let mut socket = None;
    until("the port is free", || {
        socket = UdpSocket::bind(address).ok();
        socket.is_some()
    });
    socket.unwrap()
}

fn join() -> UdpSocket {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None).unwrap();
    socket.set_reuse_address(true).unwrap();
    socket
        .bind(&SocketAddr::from((GROUP, PORT + 1)).into())
        .unwrap();
    socket
        .join_multicast_v4(&GROUP, &Ipv4Addr::UNSPECIFIED)
        .unwrap();
    socket.into()
}

fn xdp() -> Provider {
    crate::provider().attach("eth0").unwrap()
}

/// A datapath with helpers that panic on errors.
struct Peer(Box<dyn Datapath>);

impl Peer {
    fn open(provider: &Provider, sockets: impl IntoIterator<Item = UdpSocket>) -> Self {
        let mut setup = Setup::new(clock());
        for socket in sockets {
            setup.add_socket(
                socket,
                SocketOptions {
                    datagram_max: 9000,
                    ..SocketOptions::default()
                },
            );
        }
        Self(provider.open(setup).unwrap())
    }

    /// Opens the `xdp` datapath with one wildcard socket.
    fn xdp(host: &Host) -> Self {
        host.run(|| Self::open(&xdp(), [bind((Ipv4Addr::UNSPECIFIED, PORT))]))
    }

    /// Opens the `linux` datapath with one wildcard socket.
    fn kernel(host: &Host) -> Self {
        host.run(|| Self::open(&Provider::default(), [bind((Ipv4Addr::UNSPECIFIED, PORT))]))
    }

    fn send(&mut self, to: Address, payloads: &[&[u8]]) {
        let mut batch = TransmitBatch::new();
        for payload in payloads {
            batch.push(FIRST, to, Bytes::copy_from_slice(payload));
        }
        self.0.transmit(&mut batch).unwrap();
    }

    /// Returns what `socket` has received, after a wait of up to 5 ms.
    fn poll(&mut self, socket: SocketId) -> ReceiveBatch {
        let mut batch = ReceiveBatch::new();
        self.0
            .wait(Some(clock().now() + Duration::from_millis(5)))
            .unwrap();
        if self.0.readable(socket) {
            self.0.receive(socket, 10_000, &mut batch).unwrap();
        }
        batch
    }

    /// Receives until `payload` arrives, and returns its sender.
    #[track_caller]
    fn expect(&mut self, socket: SocketId, payload: &[u8]) -> Address {
        let mut sender = None;
        until("the datagram arrives", || {
            sender = self
                .poll(socket)
                .iter()
                .find(|received| received.bytes == payload)
                .map(|received| received.from);
            sender.is_some()
        });
        sender.unwrap()
    }

    /// Sends probes until one reaches `receiver` through the ring.
    #[track_caller]
    fn warm_up(&mut self, to: Address, receiver: &mut Self, socket: SocketId) {
        let mut number = 0_u64;
        until("a frame from the ring arrives", || {
            number += 1;
            let before = self.counters().ring_transmitted_datagrams;
            self.send(to, &[&number.to_be_bytes()]);
            let has_arrived = receiver
                .poll(socket)
                .iter()
                .any(|received| received.bytes == number.to_be_bytes());
            has_arrived && self.counters().ring_transmitted_datagrams > before
        });
    }

    fn counters(&self) -> SocketCounters {
        self.0.counters(FIRST)
    }
}
