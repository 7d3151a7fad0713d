//! Measures the CPU time per packet of the gateway, router and aggregator, against a baseline that
//! forwards over the same loopback interface without any logic.
//!
//! ```text
//! # 1,000,000 requests each, or as many as given
//! cargo bench -p hovercraft-multicast --features shell --bench forwarding
//! cargo bench -p hovercraft-multicast --features shell --bench forwarding -- 100000
//! ```
//!
//! Requests go out in batches of 32, one batch at a time, so nothing is lost and queues stay short.
//! As on a busy node, one FEEDBACK packet reports the whole batch. The *bare* baseline just calls
//! `recvmmsg` and `sendmmsg` on the same buffers, as a C implementation would.
//!
//! The aggregator receives an Append and an acknowledgement from each follower, and sends a single
//! message. Its baseline receives and sends the same number of datagrams.

#![expect(
    clippy::disallowed_methods,
    reason = "this benchmark uses sockets and threads"
)]

use std::collections::VecDeque;
use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use hovercraft_multicast::aggregator::{Aggregator, AggregatorConfig, GroupConfig};
use hovercraft_multicast::gateway::{Gateway, GatewayConfig};
use hovercraft_multicast::id::{GroupId, Incarnation, MemberId, NodeId};
use hovercraft_multicast::message::{
    AggCommit, AppendAck, AppendHead, Arm, ArmMember, Armed, Envelope, Reader, Writer, kind,
};
use hovercraft_multicast::router::{Router, RouterConfig};
use hovercraft_multicast::shell::{RoleOptions, start};
use hovercraft_multicast::{Output, Role, To};
use r2p2::feedback::Outbox;
use r2p2::message::{MessageHead, write_packets};
use r2p2::wire::{Extensions, Feedback, HEADER_LEN, MessageType, Policy, Session};
use r2p2::{Address, Instant};
use r2p2_udp::{Clock, SocketOptions};

const BATCH: usize = 32;
const BODY: usize = 64;
const ROUNDS: usize = 3;

fn main() {
    if let Err(error) = hovercraft_platform::require_linux("this benchmark") {
        eprintln!("{error}");
        return;
    }

    let requests = std::env::args()
        .skip(1)
        .find_map(|argument| argument.parse().ok())
        .unwrap_or(1_000_000_usize);
    println!(
        "{requests} requests of {BODY} B, batches of {BATCH}; CPU time of the forwarding thread"
    );
    println!(
        "{:<28} {:>14} {:>18} {:>10}",
        "", "ns per packet", "ns per request", "of bare"
    );

    // Keep the best of several rounds, since background load can only add time.
    let mut forwarding = [f64::INFINITY; 4];
    let mut aggregation = [f64::INFINITY; 2];
    for _ in 0..ROUNDS {
        let kinds = [Kind::Bare, Kind::Copying, Kind::Gateway, Kind::Router];
        for (best, kind) in forwarding.iter_mut().zip(kinds) {
            *best = best.min(measure(requests, kind));
        }
        aggregation[0] = aggregation[0].min(measure_bare_aggregation(requests));
        aggregation[1] = aggregation[1].min(measure_aggregator(requests));
    }

    for (name, per_request) in ["bare", "shell that copies", "gateway", "router"]
        .into_iter()
        .zip(forwarding)
    {
        // One packet in, one out, and a share of one FEEDBACK.
        println!(
            "{name:<28} {:>14.0} {per_request:>18.0} {:>9.2}x",
            per_request / (2.0 + 1.0 / BATCH as f64),
            per_request / forwarding[0]
        );
    }

    println!(
        "\n{:<28} {:>14} {:>18} {:>10}",
        "", "ns per packet", "ns per Append", "of bare"
    );
    for (name, per_append) in ["bare, one of five", "aggregator of five"]
        .into_iter()
        .zip(aggregation)
    {
        // All packets in, and one out.
        let packets = (NODES + 1) as f64;
        println!(
            "{name:<28} {:>14.0} {per_append:>18.0} {:>9.2}x",
            per_append / packets,
            per_append / aggregation[0]
        );
    }
}

#[derive(Clone, Copy)]
enum Kind {
    Bare,
    Copying,
    Gateway,
    Router,
}

/// Forwards every packet unchanged.
struct Copying {
    to: Address,
    from_server: Address,
    waiting: VecDeque<bytes::Bytes>,
}

impl Role for Copying {
    const NAME: &'static str = "copying";

    fn handle_packet(&mut self, _: Instant, from: Address, packet: &[u8]) {
        if from != self.from_server {
            self.waiting
                .push_back(bytes::Bytes::copy_from_slice(packet));
        }
    }

    fn handle_timeout(&mut self, _: Instant) {}

    fn poll_output(&mut self, _: Instant) -> Output {
        match self.waiting.pop_front() {
            Some(packet) => Output::Send {
                to: To::One(self.to),
                packet,
            },
            None => Output::Timeout(Instant::FAR_FUTURE),
        }
    }

    fn counters(&self) -> Vec<(String, u64)> {
        Vec::new()
    }
}

/// Returns the forwarding thread's CPU time per request, in nanoseconds.
fn measure(requests: usize, kind: Kind) -> f64 {
    let client = bind();
    let server = bind();
    let to = at(&server);
    let options = RoleOptions {
        spin: Duration::ZERO,
        socket: SocketOptions::default(),
        ..RoleOptions::default()
    };

    match kind {
        Kind::Bare => {
            let socket = bind();
            let address = at(&socket);
            let thread = std::thread::spawn(move || bare(&socket, to, 1));
            let cost = drive(requests, &client, &server, address, Policy::Replicated);
            client
                .send_to(b"", address)
                .expect("loopback accepts datagrams");
            thread.join().expect("the thread does not panic");
            cost
        }
        Kind::Copying => {
            let core = Copying {
                to,
                from_server: to,
                waiting: VecDeque::new(),
            };
            let role =
                start(core, Clock::new(), bind(), Vec::new(), options).expect("the role can start");
            drive(
                requests,
                &client,
                &server,
                role.address(),
                Policy::Replicated,
            )
        }
        Kind::Gateway => {
            let config = GatewayConfig {
                receivers: [to].into(),
                nodes: [to].into(),
                ..GatewayConfig::default()
            };
            let role = start(
                Gateway::new(config, 1),
                Clock::new(),
                bind(),
                Vec::new(),
                options,
            )
            .expect("the role can start");
            drive(
                requests,
                &client,
                &server,
                role.address(),
                Policy::Replicated,
            )
        }
        Kind::Router => {
            let config = RouterConfig {
                bound: 2 * BATCH,
                silence: Duration::from_secs(600),
                ..RouterConfig::default()
            };
            let role = start(
                Router::new(config, 1),
                Clock::new(),
                bind(),
                Vec::new(),
                options,
            )
            .expect("the role can start");
            server
                .send_to(&Outbox::new(1).registration(false), role.address())
                .expect("loopback accepts datagrams");
            drive(
                requests,
                &client,
                &server,
                role.address(),
                Policy::LoadBalanced,
            )
        }
    }
}

/// Size of the aggregator's group.
const NODES: usize = 5;
/// Appends in flight at a time.
const APPENDS: usize = 8;

/// The baseline for [`measure_aggregator`]: forwards one in every `NODES` datagrams.
fn measure_bare_aggregation(appends: usize) -> f64 {
    let nodes = (0..NODES).map(|_| bind()).collect::<Vec<_>>();
    let listener = bind();
    let to = at(&listener);
    let socket = bind();
    let address = at(&socket);
    let thread = std::thread::spawn(move || bare(&socket, to, NODES));

    let cost = drive_appends(appends / APPENDS, &nodes, &listener, address, 0);

    nodes[0]
        .send_to(b"", address)
        .expect("loopback accepts datagrams");
    thread.join().expect("the thread does not panic");
    cost
}

/// Returns the aggregator's CPU time per Append, in nanoseconds.
fn measure_aggregator(appends: usize) -> f64 {
    let nodes = (0..NODES).map(|_| bind()).collect::<Vec<_>>();
    let listener = bind();
    let to = at(&listener);
    let group = GroupConfig {
        group: GROUP,
        nodes: nodes.iter().map(at).collect(),
        multicast: Some(to),
    };
    let options = RoleOptions {
        spin: Duration::ZERO,
        ..RoleOptions::default()
    };
    let core = Aggregator::new(AggregatorConfig::new(1, vec![group]));
    let role = start(core, Clock::new(), bind(), Vec::new(), options).expect("the role can start");

    let member = |(node, socket)| ArmMember {
        id: member(node),
        voter: true,
        boot_id: 1,
        address: at(socket),
    };
    let arm = Arm {
        request: 1,
        epoch: 1,
        first: 1,
        unicast: false,
        members: nodes.iter().enumerate().map(member).collect(),
    };
    nodes[0]
        .send_to(&internal(0, kind::ARM, |to| arm.emit(to)), role.address())
        .expect("loopback accepts datagrams");

    let mut buffer = [0; 2048];
    let len = nodes[0].recv(&mut buffer).expect("the aggregator answers");
    let mut armed = Reader::new(&buffer[HEADER_LEN..len]);
    Envelope::parse(&mut armed).expect("the envelope is valid");
    let armed = Armed::parse(&mut armed).expect("the reply is valid");

    drive_appends(
        appends / APPENDS,
        &nodes,
        &listener,
        role.address(),
        armed.arm,
    )
}

/// Sends Appends and their acknowledgements to `through`, and waits for the results.
fn drive_appends(
    rounds: usize,
    nodes: &[UdpSocket],
    listener: &UdpSocket,
    through: Address,
    arm: u64,
) -> f64 {
    let mut buffer = [0; 2048];
    let mut last = 1;
    let before = other_threads_cpu_ns();
    for _ in 0..rounds {
        for _ in 0..APPENDS {
            last += 1;
            let head = AppendHead {
                prev: last - 1,
                prev_term: 1,
                commit: last - 1,
                persisted: last,
                arm,
                entries_term: 1,
                count: 1,
            };
            let append = internal(0, kind::APPEND, |to| {
                head.emit(to);
                to.bytes(&[0; 65]);
            });
            nodes[0]
                .send_to(&append, through)
                .expect("loopback accepts datagrams");

            for (node, socket) in nodes.iter().enumerate().skip(1) {
                let ack = AppendAck {
                    matched: last,
                    applied: last - 1,
                    arm,
                    epoch: 1,
                    ..AppendAck::default()
                };
                socket
                    .send_to(
                        &internal(node, kind::APPEND_ACK, |to| ack.emit(to)),
                        through,
                    )
                    .expect("loopback accepts datagrams");
            }
        }

        let mut heard = 0;
        while heard < APPENDS {
            let len = listener.recv(&mut buffer).expect("a message arrives");
            let mut message = Reader::new(&buffer[HEADER_LEN..len]);
            let (_, kind) = Envelope::parse(&mut message).expect("the envelope is valid");
            if kind != kind::AGG_COMMIT {
                heard += 1;
                continue;
            }

            let announced = AggCommit::parse(&mut message).expect("the message is valid");
            if announced.commit == last {
                break;
            }
        }
    }

    (other_threads_cpu_ns() - before) as f64 / (rounds * APPENDS) as f64
}

const GROUP: GroupId = GroupId(1);

fn member(node: usize) -> MemberId {
    MemberId::new(NodeId(node as u16 + 1), Incarnation(1))
}

/// Encodes an internal message from `node` as a datagram.
fn internal(node: usize, kind: u8, write: impl FnOnce(&mut Writer)) -> bytes::Bytes {
    let mut message = Envelope::new(GROUP, member(node), 1, 1).emit(kind);
    write(&mut message);
    let extensions = Extensions::default();
    let head = MessageHead {
        kind: MessageType::RaftMessage,
        policy: Policy::Fixed,
        rid: 1,
        extensions,
    };
    head.packets(&message.finish(), 1472)
        .expect("the message fits into one packet")
        .remove(0)
}

/// Sends requests to `through`, receives the forwarded ones, and reports them as answered.
fn drive(
    requests: usize,
    client: &UdpSocket,
    server: &UdpSocket,
    through: Address,
    policy: Policy,
) -> f64 {
    let mut outbox = Outbox::new(1);
    let mut buffer = [0; 2048];
    let body = [7; BODY];
    let from = at(client);
    let mut seq = 0;

    let before = other_threads_cpu_ns();
    for _ in 0..requests / BATCH {
        for _ in 0..BATCH {
            seq += 1;
            let rid = seq as u16;
            // Only requests to a replicated group carry a session.
            let session = (policy == Policy::Replicated).then_some(Session {
                client: 9,
                seq,
                first_unacked: seq,
            });
            let head = MessageHead {
                kind: MessageType::Request,
                policy,
                rid,
                extensions: Extensions {
                    session,
                    ..Extensions::default()
                },
            };
            write_packets(&head, &body, 1472, &mut |packet| {
                client
                    .send_to(&packet, through)
                    .expect("loopback accepts datagrams");
            })
            .expect("the message fits into one packet");
            outbox.answered(Feedback { rid, client: from });
        }

        for _ in 0..BATCH {
            server.recv(&mut buffer).expect("the request is forwarded");
        }
        outbox.flush(&mut |packet| {
            server
                .send_to(&packet, through)
                .expect("loopback accepts datagrams");
        });
    }

    (other_threads_cpu_ns() - before) as f64 / (requests / BATCH * BATCH) as f64
}

/// Returns the total CPU time of all other threads, in nanoseconds.
fn other_threads_cpu_ns() -> u64 {
    let read = |clock| {
        let mut time = libc::timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        // SAFETY: `time` is valid for writing, and both clocks exist.
        let result = unsafe { libc::clock_gettime(clock, &raw mut time) };
        assert_eq!(result, 0, "clocks can be read");
        time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
    };
    read(libc::CLOCK_PROCESS_CPUTIME_ID).saturating_sub(read(libc::CLOCK_THREAD_CPUTIME_ID))
}

/// Forwards one in `every` datagrams to `to`, ignoring those from `to` itself. An empty datagram
/// stops it.
#[cfg(target_os = "linux")]
fn bare(socket: &UdpSocket, to: Address, every: usize) {
    use std::os::fd::AsRawFd;

    const BUFFERS: usize = 64;
    let mut seen = 0_usize;
    let mut buffers = vec![[0_u8; 2048]; BUFFERS];
    let mut names = vec![kernel(to); BUFFERS];
    let receiver = kernel(to);
    let mut parts: Vec<libc::iovec> = buffers
        .iter_mut()
        .map(|buffer| libc::iovec {
            iov_base: buffer.as_mut_ptr().cast(),
            iov_len: buffer.len(),
        })
        .collect();
    // SAFETY: an all-zero `mmsghdr` is valid.
    let mut messages = vec![unsafe { std::mem::zeroed::<libc::mmsghdr>() }; BUFFERS];
    let name_len = size_of::<libc::sockaddr_in>() as libc::socklen_t;

    loop {
        for (at, message) in messages.iter_mut().enumerate() {
            parts[at].iov_len = 2048;
            message.msg_hdr.msg_name = (&raw mut names[at]).cast();
            message.msg_hdr.msg_namelen = name_len;
            message.msg_hdr.msg_iov = &raw mut parts[at];
            message.msg_hdr.msg_iovlen = 1;
        }

        // SAFETY: each message points to its own name and iovec, which live until this function
        // returns. `MSG_WAITFORONE` blocks only for the first datagram.
        let received = unsafe {
            let flags = libc::MSG_WAITFORONE as _;
            libc::recvmmsg(
                socket.as_raw_fd(),
                messages.as_mut_ptr(),
                BUFFERS as _,
                flags,
                std::ptr::null_mut(),
            )
        };
        let received = usize::try_from(received).expect("recvmmsg succeeds");

        let mut kept = 0;
        for at in 0..received {
            let len = messages[at].msg_len as usize;
            if len == 0 {
                return;
            }
            if names[at].sin_port == receiver.sin_port {
                continue;
            }
            seen += 1;
            if !seen.is_multiple_of(every) {
                continue;
            }
            parts[at].iov_len = len;
            messages[kept].msg_hdr.msg_iov = &raw mut parts[at];
            messages[kept].msg_hdr.msg_name = (&raw const receiver).cast_mut().cast();
            messages[kept].msg_hdr.msg_namelen = name_len;
            kept += 1;
        }

        let mut sent = 0;
        while sent < kept {
            // SAFETY: the first `kept` messages point to the receiver's name and to filled parts.
            let more = unsafe {
                libc::sendmmsg(
                    socket.as_raw_fd(),
                    messages[sent..].as_mut_ptr(),
                    (kept - sent) as _,
                    0,
                )
            };
            sent += usize::try_from(more).expect("sendmmsg succeeds");
        }
    }
}

#[cfg(not(target_os = "linux"))]
fn bare(_: &UdpSocket, _: Address, _: usize) {
    unreachable!("`main` has checked for Linux");
}

#[cfg(target_os = "linux")]
fn kernel(address: Address) -> libc::sockaddr_in {
    libc::sockaddr_in {
        sin_family: libc::AF_INET as _,
        sin_port: address.port().to_be(),
        sin_addr: libc::in_addr {
            s_addr: u32::from_ne_bytes(address.ipv4().expect("loopback has IPv4").octets()),
        },
        sin_zero: [0; 8],
    }
}

fn bind() -> UdpSocket {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("loopback can be bound");
    socket
        .set_read_timeout(Some(Duration::from_secs(60)))
        .expect("the timeout is valid");
    socket
}

fn at(socket: &UdpSocket) -> Address {
    Address::from(socket.local_addr().expect("the socket is bound"))
}
