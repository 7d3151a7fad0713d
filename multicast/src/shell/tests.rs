//! Tests of the shell, using a trivial core.

use std::net::Ipv4Addr;
use std::net::UdpSocket;
use std::time::Duration;

use bytes::Bytes;
use r2p2::server::response_head;
use r2p2::wire::{Extensions, Header, MessageType, Packet, Policy};
use r2p2_udp::Clock;

use super::*;
use crate::To;

/// Only there to keep a test from hanging.
const GUARD: Duration = Duration::from_secs(60);

/// Forwards every packet, and sends one of its own at `greet_at`.
struct Forwarder {
    to: To,
    greet_at: Instant,
    waiting: Vec<Bytes>,
    forwarded: u64,
}

impl Role for Forwarder {
    const NAME: &'static str = "forwarder";

    fn handle_packet(&mut self, _: Instant, _: Address, packet: &[u8]) {
        self.forwarded += 1;
        self.waiting.insert(0, Bytes::copy_from_slice(packet));
    }

    fn handle_timeout(&mut self, now: Instant) {
        if now >= self.greet_at {
            self.greet_at = Instant::FAR_FUTURE;
            self.waiting.insert(0, Bytes::from_static(b"it is time"));
        }
    }

    fn poll_output(&mut self, _: Instant) -> Output {
        match self.waiting.pop() {
            Some(packet) => Output::Send {
                to: self.to.clone(),
                packet,
            },
            None => Output::Timeout(self.greet_at),
        }
    }

    fn counters(&self) -> Vec<(String, u64)> {
        vec![("forwarded".to_owned(), self.forwarded)]
    }

    fn gauges(&self) -> Vec<(String, u64)> {
        vec![("waiting".to_owned(), self.waiting.len() as u64)]
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "these tests send through real sockets"
)]
fn bind() -> UdpSocket {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("loopback can be bound");
    socket
        .set_read_timeout(Some(GUARD))
        .expect("the timeout is valid");
    socket
}

fn at(socket: &UdpSocket) -> Address {
    Address::from(socket.local_addr().expect("the socket is bound"))
}

fn forwarder(to: To, greet_at: Instant) -> Forwarder {
    Forwarder {
        to,
        greet_at,
        waiting: Vec::new(),
        forwarded: 0,
    }
}

fn receive(socket: &UdpSocket) -> Vec<u8> {
    let mut buffer = vec![0; 2048];
    let len = socket.recv(&mut buffer).expect("a datagram arrives");
    buffer.truncate(len);
    buffer
}

fn ask(socket: &UdpSocket, role: &RunningRole, rid: u16, body: &[u8]) {
    let extensions = Extensions {
        admin: true,
        ..Extensions::default()
    };
    let head = r2p2::MessageHead {
        kind: MessageType::Request,
        policy: Policy::Fixed,
        ..response_head(rid, extensions)
    };
    r2p2::message::write_packets(&head, body, 1472, &mut |packet| {
        socket
            .send_to(&packet, role.address())
            .expect("loopback accepts datagrams");
    })
    .expect("the body fits into one packet");
}

#[test]
fn packets_are_forwarded_in_order_from_the_roles_address() {
    let client = bind();
    let one = bind();
    let two = bind();
    let core = forwarder(To::Each([at(&one), at(&two)].into()), Instant::FAR_FUTURE);
    let role = start(
        core,
        Clock::new(),
        bind(),
        Vec::new(),
        RoleOptions::default(),
    )
    .expect("the role can start");

    for number in 0..100 {
        client
            .send_to(&[number], role.address())
            .expect("loopback accepts datagrams");
    }

    for receiver in [&one, &two] {
        for number in 0..100 {
            let mut buffer = [0; 10];
            let (len, from) = receiver.recv_from(&mut buffer).expect("a datagram arrives");
            assert_eq!(
                (&buffer[..len], from),
                (&[number][..], role.address().into())
            );
        }
    }

    role.stop();
    role.wait().expect("the role was asked to stop");
}

#[test]
fn a_role_receives_on_joined_sockets_and_gets_timeouts() {
    let receiver = bind();
    let joined = bind();
    let group = at(&joined);
    let clock = Clock::new();
    let core = forwarder(
        To::One(at(&receiver)),
        clock.now() + Duration::from_millis(5),
    );
    let role = start(core, clock, bind(), vec![joined], RoleOptions::default())
        .expect("the role can start");
    assert_eq!(receive(&receiver), b"it is time");

    receiver
        .send_to(b"to the group", group)
        .expect("loopback accepts datagrams");
    assert_eq!(receive(&receiver), b"to the group");
    drop(role);
}

#[test]
fn the_shell_answers_status_requests_itself() {
    let client = bind();
    let core = forwarder(To::One(at(&client)), Instant::FAR_FUTURE);
    let options = RoleOptions {
        group: 7,
        ..RoleOptions::default()
    };
    let role = start(core, Clock::new(), bind(), Vec::new(), options).expect("the role can start");
    client
        .send_to(b"pass this on", role.address())
        .expect("loopback accepts datagrams");
    assert_eq!(receive(&client), b"pass this on");

    // Requests that only nodes support are counted and not answered.
    ask(&client, &role, 8, b"members");
    ask(&client, &role, 9, b"status");
    let reply = receive(&client);
    let packet = Packet::new_checked(&reply[..]).expect("the packet is valid");
    let header = Header::parse(&packet).expect("the header is valid");
    assert_eq!(
        (header.kind, header.rid, header.extensions.admin),
        (MessageType::Response, 9, true)
    );

    let status = RoleStatus::decode(packet.payload()).expect("the report is valid");
    assert_eq!((status.role.as_str(), status.group), ("forwarder", 7));
    assert_eq!(status.address, role.address().to_string());
    let values = [
        "forwarder.forwarded",
        "runtime.admin_requests_answered",
        "runtime.admin_requests_invalid",
        "socket.received_datagrams.own",
    ];
    assert_eq!(values.map(|name| status.value(name)), [1, 1, 1, 3]);
}
