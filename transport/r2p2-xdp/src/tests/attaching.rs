//! Privileges, errors, and the lifetime of the rings.

use std::net::Ipv4Addr;

use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

use super::{FIRST, PORT, Peer, at, bind, network, until, xdp};
use crate::device::Device;

/// Capabilities are per thread, so this affects no other test.
fn drop_capabilities(dropped: CapabilitySet) {
    let mut sets = capabilities(None).unwrap();
    sets.effective -= dropped;
    sets.permitted -= dropped;
    sets.inheritable -= dropped;
    set_capabilities(None, sets).unwrap();
}

fn error(interface: &str) -> String {
    crate::provider().attach(interface).unwrap_err().to_string()
}

#[test]
fn each_error_names_its_remedy() {
    let Some((_switch, [host])) = network(1) else {
        return;
    };
    host.ip("link add bridge0 type bridge");

    assert!(
        host.run(|| error("eth7"))
            .contains("eth7: it does not exist")
    );
    assert!(
        host.run(|| error("lo"))
            .contains("not an Ethernet interface")
    );
    assert!(host.run(|| error("bridge0")).contains("has no native XDP"));
    let unprivileged = host.run(|| {
        drop_capabilities(CapabilitySet::NET_RAW | CapabilitySet::BPF | CapabilitySet::SYS_ADMIN);
        error("eth0")
    });
    assert!(
        unprivileged.contains("does not have CAP_NET_RAW, CAP_BPF.")
            && unprivileged.contains("setcap")
    );
    assert!(!host.ip("link show eth0").contains("xdp"));
}

#[test]
#[ignore = "second tier"]
fn an_interface_has_one_user_and_is_free_when_that_has_gone() {
    let Some((_switch, [host])) = network(1) else {
        return;
    };
    let other_process = host.run(|| Device::attach("eth0")).unwrap();
    assert!(host.ip("link show eth0").contains("xdp"));
    assert!(host.run(|| error("eth0")).contains("another process"));

    drop(other_process);
    until("the program is detached", || {
        !host.ip("link show eth0").contains("xdp")
    });
    host.run(xdp);
}

#[test]
#[ignore = "second tier"]
fn the_limit_on_locked_memory_is_named() {
    let Some((_switch, [host])) = network(4) else {
        return;
    };
    let limit = rustix::process::getrlimit(rustix::process::Resource::Memlock).current;
    prerequisites::require!(
        "xdp",
        prerequisites::holds(limit.is_some_and(|bytes| bytes < 64 << 20), "no low limit")
    );

    let error = host.run(|| {
        drop_capabilities(CapabilitySet::IPC_LOCK);
        error("eth0")
    });
    assert!(
        error.contains("68 MiB of locked memory") && error.contains("LimitMEMLOCK"),
        "{error}"
    );
}

#[test]
fn the_rings_outlive_their_datapaths_and_the_capabilities() {
    let Some((_switch, [host, other])) = network(1) else {
        return;
    };
    let mut client = Peer::kernel(&other);

    host.run(|| {
        drop_capabilities(
            CapabilitySet::all()
                - CapabilitySet::NET_RAW
                - CapabilitySet::NET_ADMIN
                - CapabilitySet::BPF
                - CapabilitySet::IPC_LOCK,
        );
        xdp();
        drop_capabilities(CapabilitySet::all());
        let sockets = |count| (PORT..PORT + count).map(|port| bind((Ipv4Addr::UNSPECIFIED, port)));

        for round in 0..3 {
            let mut node = Peer::open(&xdp(), sockets(4));
            assert!(!node.0.advice().unwrap_or_default().contains("ring"));
            client.send(at(1), &[&[round]]);
            node.expect(FIRST, &[round]);
            assert_eq!(node.counters().ring_received_datagrams, 1);
            node.warm_up(at(2), &mut client, FIRST);
            client.send(at(1), &[b"for the old datapath"]);
        }

        let crowded = Peer::open(&xdp(), sockets(5));
        assert!(crowded.0.advice().unwrap().contains("got no AF_XDP ring"));
    });

    let mut successor = Peer::kernel(&host);
    client.send(at(1), &[b"for the kernel"]);
    successor.expect(FIRST, b"for the kernel");
}

#[test]
fn a_new_interface_is_served_by_the_sockets() {
    let Some((switch, [host, other])) = network(1) else {
        return;
    };
    let mut node = Peer::xdp(&host);
    let mut client = Peer::kernel(&other);
    node.warm_up(at(2), &mut client, FIRST);

    host.ip("link delete eth0");
    switch.connect(&host, 1);
    let mut exchange = |node: &mut Peer| {
        let mut replies = 0;
        // A single reply proves nothing, because one datagram a second uses the socket anyway.
        until("fifty datagrams in a row are answered", || {
            client.send(at(1), &[b"ping"]);
            if !node.poll(FIRST).is_empty() {
                node.send(at(2), &[b"pong"]);
            }
            replies = if client.poll(FIRST).is_empty() {
                0
            } else {
                replies + 1
            };
            replies == 50
        });
    };
    exchange(&mut node);

    drop(node);
    exchange(&mut Peer::xdp(&host));
}
