//! Groups on the loopback interface.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use prerequisites::{holds, require};
use r2p2_udp::datapath::{ReceiveBatch, TransmitBatch};
use r2p2_udp::{Clock, Provider, Setup, SocketOptions};

use super::*;
use crate::fan_out::probe::PROBE_TIMEOUT;

#[test]
fn every_member_on_this_host_receives_every_datagram() {
    let Some(group) = loopback_group(Ipv4Addr::new(239, 77, 0, 1)) else {
        return;
    };
    let members: Vec<UdpSocket> = (0..3).map(|_| join(&group)).collect();
    let sending = group
        .sender_socket(TTL_DEFAULT)
        .expect("loopback can be bound");

    for i in 0..10 {
        for receiver in group.receivers() {
            sending
                .send_to(&[i], receiver)
                .expect("loopback accepts datagrams");
        }
    }

    for member in &members {
        for i in 0..10 {
            assert_eq!(
                receive(member),
                (vec![i], sending.local_addr().expect("the socket is bound"))
            );
        }
    }
}

#[test]
fn each_member_receives_a_run_as_one_buffer() {
    let Some(group) = loopback_group(Ipv4Addr::new(239, 77, 0, 7)) else {
        return;
    };
    let open = |sockets: Vec<UdpSocket>| {
        let mut setup = Setup::new(Clock::new());
        let ids: Vec<_> = sockets
            .into_iter()
            .map(|it| setup.add_socket(it, SocketOptions::default()))
            .collect();
        (
            Provider::default()
                .open(setup)
                .expect("the sockets are valid"),
            ids,
        )
    };
    let (mut members, ids) = open((0..3).map(|_| join(&group)).collect());
    let (mut sending, sender) = open(vec![
        group
            .sender_socket(TTL_DEFAULT)
            .expect("loopback can be bound"),
    ]);

    let mut batch = TransmitBatch::new();
    for i in 0..20 {
        batch.push_many(sender[0], group.receivers(), Bytes::from(vec![i; 30]));
    }
    sending
        .transmit(&mut batch)
        .expect("the sockets are usable");
    let is_run = sending.counters(sender[0]).transmitted_buffers == 1;
    require!("udp-segment", holds(is_run, "this system sends no runs"));

    for member in ids {
        let mut received = ReceiveBatch::new();
        while received.len() < 20 {
            members.wait(None).expect("the sockets can be polled");
            members
                .receive(member, 20, &mut received)
                .expect("the socket is usable");
        }
        assert!(
            received
                .iter()
                .map(|received| received.bytes.to_vec())
                .eq((0..20).map(|i| vec![i; 30]))
        );
        assert_eq!(members.counters(member).received_buffers, 1);
    }
}

#[test]
fn a_node_receives_its_own_datagrams_too() {
    let Some(group) = loopback_group(Ipv4Addr::new(239, 77, 0, 2)) else {
        return;
    };
    let node = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("loopback can be bound");
    group
        .configure_sender(&node, TTL_DEFAULT)
        .expect("the group is valid");
    let own = join(&group);
    let other = join(&group);

    node.send_to(b"append", group.receivers()[0])
        .expect("loopback accepts datagrams");
    for member in [own, other] {
        assert_eq!(
            receive(&member),
            (
                b"append".to_vec(),
                node.local_addr().expect("the socket is bound")
            )
        );
    }
}

#[test]
fn groups_with_the_same_port_are_separate() {
    let Some(one) = loopback_group(Ipv4Addr::new(239, 77, 0, 3)) else {
        return;
    };
    let Group::Multicast { address, interface } = one.clone() else {
        unreachable!("loopback_group returns a multicast group")
    };
    let address = Address::v4(Ipv4Addr::new(239, 77, 0, 4), address.port());
    let two = Group::Multicast { address, interface };
    let in_one = join(&one);
    let in_two = join(&two);

    let sending = one
        .sender_socket(TTL_DEFAULT)
        .expect("loopback can be bound");
    sending
        .send_to(b"one", one.receivers()[0])
        .expect("loopback accepts datagrams");
    sending
        .send_to(b"two", two.receivers()[0])
        .expect("loopback accepts datagrams");

    assert_eq!(receive(&in_one).0, b"one");
    assert_eq!(receive(&in_two).0, b"two");
}

#[test]
fn an_exclusively_used_port_is_reported() {
    let Some(group) = loopback_group(Ipv4Addr::new(239, 77, 0, 5)) else {
        return;
    };
    let port = group.receivers()[0].port();
    let _exclusive = UdpSocket::bind(group.receivers()[0]).expect("loopback can be bound");
    let error = group.join(anywhere()).expect_err("the port is in use");
    assert!(matches!(error, JoinError::PortInUse { .. }), "{error}");
    assert!(
        error
            .to_string()
            .contains(&format!("ss -ulnp 'sport = :{port}'")),
        "{error}"
    );
}

#[test]
fn the_sender_of_a_unicast_group_reaches_each_member() {
    let members: Vec<Address> = free_addresses(3);
    let group = Group::Unicast {
        members: members.clone(),
    };
    assert_eq!(group.receivers(), members);
    let sockets: Vec<UdpSocket> = members
        .iter()
        .map(|&own| group.join(own).expect("the group can be joined"))
        .collect();

    let sending = group
        .sender_socket(TTL_DEFAULT)
        .expect("loopback can be bound");
    assert!(
        sending
            .local_addr()
            .expect("the socket is bound")
            .ip()
            .is_loopback(),
        "a group on loopback needs only a loopback socket"
    );

    for receiver in group.receivers() {
        sending
            .send_to(b"to all", receiver)
            .expect("loopback accepts datagrams");
    }

    for socket in &sockets {
        assert_eq!(receive(socket).0, b"to all");
    }

    let error = group
        .join(members[1])
        .expect_err("two processes cannot have the same address");
    assert!(
        matches!(error, JoinError::PortInUse { address } if address == members[1]),
        "{error}"
    );
}

#[test]
fn a_process_must_be_a_member_with_an_address_of_this_host() {
    let members = vec![Address::v4(Ipv4Addr::new(198, 51, 100, 1), 7000)];
    let group = Group::Unicast {
        members: members.clone(),
    };
    let error = group
        .join(anywhere())
        .expect_err("this address is not a member");
    assert!(
        error
            .to_string()
            .contains("the members are 198.51.100.1:7000"),
        "{error}"
    );
    let error = group
        .join(members[0])
        .expect_err("the address belongs to another host");
    assert!(matches!(error, JoinError::Bind { .. }), "{error}");
}

#[test]
fn invalid_groups_are_refused_with_a_remedy() {
    let multicast = |address: &str| Group::Multicast {
        address: address.parse().expect("a valid address"),
        interface: Interface::Loopback,
    };
    let unicast = |members: &[&str]| Group::Unicast {
        members: members
            .iter()
            .map(|member| member.parse().expect("a valid address"))
            .collect(),
    };
    for (group, says) in [
        (multicast("10.0.0.1:7000"), "239.0.0.0/8"),
        (multicast("240.0.0.1:7000"), "not a multicast address"),
        (multicast("224.0.0.251:7000"), "network equipment"),
        (multicast("239.77.0.1:0"), "no port"),
        (unicast(&[]), "no members"),
        (unicast(&["127.0.0.1:0"]), "no port"),
        (
            unicast(&["127.0.0.1:1", "239.77.0.1:1"]),
            "not the address of one host",
        ),
        (unicast(&["0.0.0.0:1"]), "not the address of one host"),
        (
            unicast(&["127.0.0.1:1", "127.0.0.2:1", "127.0.0.1:1"]),
            "twice",
        ),
    ] {
        let error = group.validate().expect_err(says).to_string();
        assert!(error.contains(says), "{error}");
        assert!(
            matches!(group.join(anywhere()), Err(JoinError::Group(_))),
            "{group}"
        );
        assert!(
            matches!(group.sender_socket(1), Err(SenderError::Group(_))),
            "{group}"
        );
    }

    for group in [
        multicast("224.0.1.0:1"),
        multicast("239.255.255.255:65535"),
        unicast(&["127.0.0.1:1"]),
    ] {
        group.validate().expect("the group is valid");
    }
}

#[test]
fn unknown_interfaces_and_invalid_ttls_are_refused() {
    let address = Address::v4(Ipv4Addr::new(239, 77, 0, 6), 7000);
    let group = Group::Multicast {
        address,
        interface: Interface::Named("no-such-interface".to_owned()),
    };
    let error = group
        .join(anywhere())
        .expect_err("the interface does not exist");
    assert!(error.to_string().contains("no-such-interface"), "{error}");
    assert!(
        error.to_string().contains("127.0.0.1"),
        "the error lists the existing interfaces: {error}"
    );

    let group = Group::Multicast {
        address,
        interface: Interface::Loopback,
    };
    assert!(matches!(
        group.sender_socket(256),
        Err(SenderError::Ttl(256))
    ));
    group.sender_socket(255).expect("255 is the largest TTL");
    group.sender_socket(0).expect("0 is the smallest TTL");
}

#[test]
fn groups_print_on_one_line() {
    let address = Address::v4(Ipv4Addr::new(239, 77, 0, 1), 7000);
    let group = Group::Multicast {
        address,
        interface: Interface::Loopback,
    };
    assert_eq!(group.to_string(), "multicast 239.77.0.1:7000 on loopback");
    let address = Address::v4(Ipv4Addr::LOCALHOST, 1);
    let group = Group::Unicast {
        members: vec![address, Address::v4(Ipv4Addr::LOCALHOST, 2)],
    };
    assert_eq!(group.to_string(), "unicast to 127.0.0.1:1, 127.0.0.1:2");
}

/// Returns a group with a free port, or `None` if this host has no multicast.
fn loopback_group(ip: Ipv4Addr) -> Option<Group> {
    let address = Address::new(ip, free_addresses(1)[0].port());
    let group = Group::Multicast {
        address,
        interface: Interface::Loopback,
    };
    prerequisites::check("multicast", crate::fan_out::probe(&group, PROBE_TIMEOUT)).map(|()| group)
}

fn join(group: &Group) -> UdpSocket {
    group.join(anywhere()).expect("the group can be joined")
}

/// A placeholder for `own`, which multicast groups ignore.
fn anywhere() -> Address {
    Address::v4(Ipv4Addr::LOCALHOST, 1)
}

fn receive(socket: &UdpSocket) -> (Vec<u8>, SocketAddr) {
    // Only there to keep the test from hanging.
    socket
        .set_read_timeout(Some(Duration::from_secs(60)))
        .expect("the timeout is valid");
    let mut buffer = [0; 100];
    let (len, from) = socket.recv_from(&mut buffer).expect("a datagram arrives");
    (buffer[..len].to_vec(), from)
}

/// Returns distinct free ports on a loopback address that other processes are unlikely to use.
fn free_addresses(count: usize) -> Vec<Address> {
    // macOS only has 127.0.0.1.
    let choices =
        [Ipv4Addr::new(127, 77, 0, 1), Ipv4Addr::LOCALHOST].map(|ip| SocketAddr::from((ip, 0)));
    let bind = || UdpSocket::bind(&choices[..]).expect("loopback can be bound");
    let sockets: Vec<UdpSocket> = (0..count).map(|_| bind()).collect();
    let address =
        |socket: &UdpSocket| Address::from(socket.local_addr().expect("the socket is bound"));
    sockets.iter().map(address).collect()
}
