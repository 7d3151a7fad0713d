//! Packets from other senders than our clients: requests in the C implementation's format, and
//! garbage.

use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use bytes::Bytes;
use hovercraft_config::ClusterConfig;
use hovercraft_kv::{Request, Response};
use hovercraft_multicast::fan_out::TTL_DEFAULT;
use r2p2::Address;
use system_tests::{HANG, Up, counter, fresh_directory, local_config, multicast_works, until};

/// Encodes a single-packet request as the C implementation does: an 8-byte header, then the body.
fn c_request(policy: u8, rid: u16, body: &[u8]) -> Vec<u8> {
    let [high, low] = rid.to_be_bytes();
    let mut packet = vec![0xcc, 8, policy, 0xc0, high, low, 0, 1];
    packet.extend_from_slice(body);
    packet
}

#[test]
fn requests_of_the_c_implementation_are_answered_in_its_format() {
    if !multicast_works() {
        return;
    }
    let directory = fresh_directory();
    std::fs::create_dir(&directory).expect("the directory can be created");
    let path = directory.join("plain.toml");
    let config = local_config(3);
    let mut config = ClusterConfig {
        sessionless_clients: true,
        ..config
    };
    // This client never retransmits, so an election could lose its request.
    config.timing.tolerate_stalls();
    std::fs::write(&path, config.to_toml()).expect("the file can be written");
    let up = Up::start(&[
        "--memory",
        "--config",
        path.to_str().expect("the path is text"),
    ]);
    up.cluster(&["wait"]).good();

    let group = config.request_fan_out();
    let socket = group
        .sender_socket(TTL_DEFAULT)
        .expect("the socket can be opened");
    socket
        .set_read_timeout(Some(HANG))
        .expect("the timeout is valid");
    let nodes: Vec<Address> = config.nodes.iter().map(|entry| entry.requests).collect();

    let mut answered = Vec::new();
    let mut ask = |policy: u8, rid: u16, request: &Request| {
        let packet = c_request(policy, rid, &request.encode());
        socket
            .send_to(&packet, config.request_group)
            .expect("the datagram can be sent");
        let mut buffer = [0xa5; 2048];
        let (len, from) = socket.recv_from(&mut buffer).expect("a node answers");
        let [high, low] = rid.to_be_bytes();
        // Type RESPONSE, policy FIXED, first and last of 1 packet.
        assert_eq!(buffer[..8], [0xcc, 8, 0x11, 0xc0, high, low, 0, 1]);
        answered.push(rid);
        assert!(
            nodes.iter().any(|node| from == (*node).into()),
            "{from} is not the unicast address of a node"
        );
        Response::decode(&Bytes::copy_from_slice(&buffer[8..len]))
            .expect("the service's reply is valid")
    };

    // Policies REPLICATED and REPLICATED_NO_SIDE_EFFECTS.
    let set = Request::Set {
        key: "k".into(),
        value: "v".into(),
    };
    assert_eq!(ask(2, 7, &set), Response::Stored);
    assert_eq!(
        ask(3, 8, &Request::Get { key: "k".into() }),
        Response::Value(Some("v".into()))
    );

    // Each request must get exactly one reply. A duplicate would be mistaken for the next reply.
    for rid in 100..200 {
        assert_eq!(
            ask(
                2,
                rid,
                &Request::Incr {
                    key: "n".into(),
                    delta: 1
                }
            ),
            Response::Number(i64::from(rid) - 99)
        );
    }

    // Nodes ignore the policy: the service decides whether a request is a write.
    assert_eq!(
        ask(
            3,
            300,
            &Request::Set {
                key: "k".into(),
                value: "w".into()
            }
        ),
        Response::Stored
    );
    assert_eq!(
        ask(2, 301, &Request::Get { key: "k".into() }),
        Response::Value(Some("w".into()))
    );
    drop(answered);
    std::fs::remove_dir_all(directory).expect("the directory can be removed");
}

/// Reproducible pseudo-random bytes.
struct Noise(u64);

impl Noise {
    fn next(&mut self) -> u64 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        self.0 >> 33
    }

    /// Generates a random datagram. Three out of four start with all or part of a valid header.
    fn datagram(&mut self) -> Vec<u8> {
        let len = (self.next() % 1400) as usize;
        let mut bytes: Vec<u8> = (0..len).map(|_| self.next() as u8).collect();
        let header: &[u8] = match self.next() % 4 {
            0 => &[],
            1 => &[0xcc],
            2 => &[0xcc, 8],
            _ => &[0xcc, 8, 0x70, 0xc0, 0, 1, 0, 1],
        };
        for (byte, correct) in bytes.iter_mut().zip(header) {
            *byte = *correct;
        }
        bytes
    }
}

#[test]
fn garbage_at_every_port_is_counted_and_ignored() {
    const AT_A_TIME: usize = 20;
    const ENOUGH: u64 = 300;
    for fan_out in ["multicast", "unicast"] {
        if fan_out == "multicast" && !multicast_works() {
            continue;
        }
        let up = Up::start(&["--fan-out", fan_out]);
        up.set("before", "1");
        let config = up.config();
        let socket = config
            .request_fan_out()
            .sender_socket(TTL_DEFAULT)
            .expect("the socket can be opened");
        let mut targets: Vec<Address> = Vec::new();
        for entry in &config.nodes {
            targets.extend([entry.requests, entry.peers]);
            if fan_out == "unicast" {
                targets.extend(entry.group_requests);
            }
        }
        if fan_out == "multicast" {
            targets.extend([config.request_group, config.peer_group]);
        }

        let mut noise = Noise(1);
        until("the garbage has been counted", || {
            // Send a few at a time: a datagram that does not fit into a socket's buffer never
            // reaches the node.
            for _ in 0..AT_A_TIME {
                for target in &targets {
                    socket
                        .send_to(&noise.datagram(), target)
                        .expect("the datagram can be sent");
                }
            }
            let status = up.status();
            up.ids()
                .into_iter()
                .all(|id| counter(&status, id, "protector.packets_refused_unsealed") > ENOUGH)
        });

        assert_eq!(up.get("before"), "1");
        up.set("after", "2");
        assert!(
            up.ids()
                .into_iter()
                .all(|id| system_tests::alive(up.pid(id)))
        );
    }
}

#[test]
fn empty_and_maximum_length_datagrams_are_ignored() {
    let up = Up::start(&["--fan-out", "unicast"]);
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("the socket can be opened");
    socket
        .set_write_timeout(Some(Duration::from_secs(10)))
        .expect("the timeout is valid");
    for entry in &up.config().nodes {
        for port in [
            Some(entry.requests),
            Some(entry.peers),
            entry.group_requests,
        ]
        .into_iter()
        .flatten()
        {
            for len in [0, 1, 7, 8, 9, 1472, 1473, 16_384, 65_507] {
                socket
                    .send_to(&vec![0xcc; len], port)
                    .expect("the datagram can be sent");
            }
        }
    }

    up.set("a", "1");
    assert_eq!(up.get("a"), "1");
    assert!(
        up.ids()
            .into_iter()
            .all(|id| system_tests::alive(up.pid(id)))
    );
}
