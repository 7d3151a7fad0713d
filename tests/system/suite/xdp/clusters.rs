//! Nodes, network roles and clients with the `xdp` datapath.

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::path::Path;

use ::chaos::links::{Cast, Links, Rule};
use ::chaos::namespaces::sh;
use ::chaos::setup::{Host, Network, address};
use hovercraft_commands::processes::Role;
use system_tests::load::Load;
use system_tests::{HANG, until};

use super::site::{
    KernelCounters, SOCKETS, Site, WITHOUT_CAPABILITIES, XDP, is_attached, load, on,
    recreate_interface, report, run_on, sum,
};

#[test]
fn single_datagrams_bypass_the_kernel_and_other_traffic_reaches_it() {
    let Some(mut site) = Site::enter(Network::Bridge, "") else {
        return;
    };
    site.start_nodes(1..=3);
    let load = site.init_with_load();
    wait_until_the_nodes_bypass_the_kernel(&site, &load);

    let node = Host::Node(1);
    let bind = |host| on(host, || UdpSocket::bind((address(host), 7499))).unwrap();
    let local = bind(node);
    let remote = bind(Host::Clients);
    local.set_read_timeout(Some(HANG)).unwrap();
    remote.send_to(b"udp", local.local_addr().unwrap()).unwrap();
    assert_eq!(local.recv(&mut [0; 8]).unwrap(), 3);

    // The kernel learns about the closed port from ICMP.
    local.connect((address(Host::Clients), 7498)).unwrap();
    local.send(b"to a closed port").unwrap();
    assert_eq!(
        local.recv(&mut [0; 8]).unwrap_err().kind(),
        ErrorKind::ConnectionRefused
    );

    // This TCP port has the same number as a redirected UDP port.
    let listener = on(node, || TcpListener::bind((address(node), 7400))).unwrap();
    let at = listener.local_addr().unwrap();
    on(Host::Clients, || TcpStream::connect_timeout(&at, HANG))
        .unwrap()
        .write_all(b"tcp")
        .unwrap();
    let mut text = String::new();
    listener
        .accept()
        .unwrap()
        .0
        .read_to_string(&mut text)
        .unwrap();
    assert_eq!(text, "tcp");
    load.finish();
}

/// The clients are behind an IP router, so replies need the MAC address of their next hop.
#[test]
#[ignore = "second tier"]
fn the_nodes_follow_routes_new_mac_addresses_and_a_new_interface() {
    let Some(mut site) = Site::enter(Network::Nat, "fan_out = 'unicast'") else {
        return;
    };
    // Flushing the rules turns the NAT into a plain router.
    sh(
        "ip netns exec nat nft flush ruleset && for id in 1 2 3; do ip -n n$id route add \
         192.168.77.0/24 via 10.77.0.100 || exit 1; done",
    )
    .unwrap();
    site.start_nodes(1..=3);
    let load = site.init_with_load();
    wait_until_the_nodes_bypass_the_kernel(&site, &load);

    sh(
        "ip -n nat link set eth0 address 02:00:00:00:00:aa && ip -n n1 link set eth0 address \
         02:00:00:00:00:bb",
    )
    .unwrap();
    wait_until_the_nodes_bypass_the_kernel(&site, &load);

    recreate_interface(Host::Node(3), 1);
    sh("ip -n n3 route add 192.168.77.0/24 via 10.77.0.100").unwrap();
    let log = Role::Node(3).log(Path::new("/run"));
    until("the node logs the loss of its rings", || {
        fs::read_to_string(&log)
            .unwrap()
            .contains("all datagrams now use the sockets")
    });
    site.wait_for_rise(Role::Node(3), "applier.writes_applied", 100);
    assert!(!is_attached(Host::Node(3)));

    site.kill(3);
    site.start_nodes([3]);
    site.wait_for_rise(Role::Node(3), "applier.writes_applied", 100);
    site.wait_for_rings(Role::Node(3));
    load.finish();
}

/// Redirecting the leader's multicast would hide it from the aggregator, and frames sent through
/// the leader's ring would not reach an aggregator on the same host.
#[test]
#[ignore = "second tier"]
fn a_mixed_cluster_has_its_aggregator_on_the_host_of_a_node() {
    let keys = "mode = 'hovercraft++'\naggregator.address = '10.77.0.1:7500'";
    let Some(mut site) = Site::enter(Network::Bridge, keys) else {
        return;
    };
    site.start_nodes([1, 2]);
    site.start(Role::Node(3), Host::Node(3), SOCKETS);
    site.start(Role::Aggregator, Host::Node(1), SOCKETS);
    let load = site.init_with_load();

    for leader in 1..=3 {
        until("the chosen node leads", || {
            run_on(
                Host::Clients,
                &[],
                &["cluster", "transfer", &leader.to_string(), "--config", XDP],
            );
            site.leader() == leader
        });
        site.wait_for_rise(Role::Aggregator, "socket.received_datagrams.joined", 100);
        site.wait_for_rise(Role::Aggregator, "aggregator.commits_announced", 10);
        site.wait_for_rings(Role::Node(1));
        site.wait_for_rings(Role::Node(2));
    }
    assert!(!is_attached(Host::Node(3)));
    load.finish();
}

#[test]
#[ignore = "second tier"]
fn the_aggregator_and_the_gateway_use_their_rings() {
    let keys = "mode = 'hovercraft++'\naggregator.address = '10.77.0.101:7400'\ngateway.address = \
                '10.77.0.102:7400'";
    let Some(mut site) = Site::enter(Network::Bridge, keys) else {
        return;
    };
    site.start_nodes(1..=3);
    site.start(Role::Aggregator, Host::Aggregator, XDP);
    site.start(Role::Gateway, Host::Gateway, XDP);
    let load = site.init_with_load();

    site.wait_for_rise(Role::Aggregator, "aggregator.commits_announced", 100);
    site.wait_for_rings(Role::Aggregator);
    site.wait_for_rise(Role::Gateway, "gateway.feedback_accepted", 100);
    site.wait_for_rings(Role::Gateway);
    load.finish();
}

#[test]
#[ignore = "second tier"]
fn the_router_uses_its_rings() {
    // The router has no role of its own, because `up` never starts one.
    const ROUTER: Role = Role::FrontEnd("router");
    let keys = "mode = 'unreplicated'\nrouter.address = '10.77.0.102:7400'";
    let Some(mut site) = Site::enter(Network::Bridge, keys) else {
        return;
    };
    site.start_nodes(1..=3);
    site.start(ROUTER, Host::Gateway, XDP);
    site.status();

    // A router's clients don't retry, and the nodes may not have registered yet.
    let mut replies = 0;
    until("20 requests are answered", || {
        let finished = run_on(
            Host::Clients,
            &[],
            &["kv", "--config", XDP, "--timeout", "2", "set", "a", "1"],
        );
        if finished.code == Some(0) {
            replies += 1;
        }
        replies == 20
    });
    assert!(site.counter(ROUTER, "socket.ring_received_datagrams.") >= replies);
    assert!(site.counter(ROUTER, "socket.ring_transmitted_datagrams.") > 0);
}

#[test]
#[ignore = "second tier"]
fn a_client_bypasses_the_kernel_only_if_it_asks_for_that() {
    const CLIENT: &str = "/run/client.toml";
    let Some(mut site) = Site::enter(Network::Bridge, "") else {
        return;
    };
    fs::write(
        CLIENT,
        format!(
            "client.datapath = 'xdp'\n{}",
            fs::read_to_string(XDP).unwrap()
        ),
    )
    .unwrap();
    site.start_nodes(1..=3);
    site.init();

    let increment = |prefix, config| {
        run_on(
            Host::Clients,
            prefix,
            &["kv", "--config", config, "incr", "commands"],
        )
    };
    assert_eq!(increment(&WITHOUT_CAPABILITIES, XDP).good(), "1");
    assert_eq!(increment(&WITHOUT_CAPABILITIES, CLIENT).good(), "2");
    let refused = run_on(
        Host::Clients,
        &WITHOUT_CAPABILITIES,
        &["bench", "run", "--workload", "kv", "--config", CLIENT],
    );
    assert!(
        refused.code != Some(0) && refused.stderr.contains("CAP_NET_RAW"),
        "{refused:?}"
    );

    r2p2_xdp::provider().register();
    let load = load(CLIENT);
    load.answered(50);
    let before = KernelCounters::of(Host::Clients);
    load.answered(500);
    let after = KernelCounters::of(Host::Clients);
    let by_socket = after.socket_received + after.socket_transmitted
        - before.socket_received
        - before.socket_transmitted;
    assert!(
        by_socket < 200,
        "1000 round trips have used the sockets {by_socket} times"
    );
    load.finish();
}

#[test]
#[ignore = "second tier"]
fn a_flood_of_the_request_port_causes_no_election_and_takes_no_frames_from_peers() {
    // These timeouts are long enough that a busy machine alone causes no election.
    let keys = "timing = { tick_ms = 50, acknowledged_within_ms = 2000, hang_timeout_ms = 60000 }";
    let Some(mut site) = Site::enter(Network::Bridge, keys) else {
        return;
    };
    site.start_nodes(1..=3);
    let load = site.init_with_load();
    let leader = site.leader();
    let follower = leader % 3 + 1;
    let term = report(&site.status(), Role::Node(leader))["term"].clone();

    let attacker = on(Host::Clients, || UdpSocket::bind("0.0.0.0:0")).unwrap();
    let flood = |id, datagrams| {
        for _ in 0..datagrams {
            attacker
                .send_to(&[0xff; 200], (address(Host::Node(id)), 7400))
                .unwrap();
        }
    };
    // A running node might keep up with the attacker, so pause one to overflow its rings.
    site.process(Role::Node(follower)).pause();
    flood(follower, 10_000);
    site.process(Role::Node(follower)).signal(libc::SIGCONT);
    for id in [follower, leader] {
        flood(id, 200_000);
    }
    load.answered(50);

    let status = site.status();
    let flooded = report(&status, Role::Node(follower));
    assert!(
        sum(flooded, "socket.datagrams_dropped_kernel.requests") > 0,
        "the ring has overflowed"
    );
    assert!(
        sum(flooded, "socket.ring_received_datagrams.requests") > 2000,
        "the flood has gone into the ring"
    );
    for id in 1..=3 {
        let node = report(&status, Role::Node(id));
        assert_eq!(node["term"], term, "the term of node {id}");
        assert_eq!(
            sum(node, "socket.datagrams_dropped_kernel.peer"),
            0,
            "frames of peers that node {id} has lost"
        );
    }
    load.finish();
}

#[test]
#[ignore = "second tier"]
fn a_killed_node_is_noticed_leaves_nothing_attached_and_restarts_immediately() {
    let Some(mut site) = Site::enter(Network::Bridge, "") else {
        return;
    };
    site.start_nodes(1..=3);
    let load = site.init_with_load();
    until("all nodes watch each other", || {
        (1..=3).all(|id| site.counter(Role::Node(id), "watch.connections_identified") >= 2)
    });

    let victim = site.leader();
    assert!(is_attached(Host::Node(victim)));
    site.kill(victim);
    until("the program is detached", || {
        !is_attached(Host::Node(victim))
    });
    for survivor in (1..=3).filter(|id| *id != victim) {
        until("the watch connection reports the crash", || {
            site.counter(Role::Node(survivor), "watch.processes_ended") > 0
        });
    }
    load.answered(50);

    // The kernel releases the queue lazily, so the second restart finds it still busy.
    site.start_nodes([victim]);
    site.wait_for_rise(Role::Node(victim), "applier.writes_applied", 100);
    site.kill(victim);
    site.start_nodes([victim]);
    site.wait_for_rise(Role::Node(victim), "applier.writes_applied", 100);
    site.wait_for_rings(Role::Node(victim));
    load.finish();
}

/// Chaos relies on this, because firewall rules on the hosts would let heartbeats through.
#[test]
#[ignore = "second tier"]
fn a_partition_on_the_bridge_stops_the_frames_of_the_rings() {
    let Some(mut site) = Site::enter(Network::Bridge, "") else {
        return;
    };
    site.start_nodes(1..=3);
    let load = site.init_with_load();
    let leader = site.leader();
    site.wait_for_rings(Role::Node(leader));

    let mut links = Links::default();
    for other in (1..=3).filter(|id| *id != leader) {
        links.add(vec![Rule {
            from: Host::Node(leader),
            to: Host::Node(other),
            cast: Cast::Any,
            percent: 100,
        }]);
    }
    site.filter(&links);
    until("another node leads", || site.leader() != leader);

    site.filter(&Links::default());
    load.answered(50);
    load.finish();
}

/// Waits for a period of load in which under 1% of the nodes' datagrams use a socket, according to
/// both their counters and the kernel's. A run sent or received as one buffer counts once.
///
/// One datagram per second and destination always uses the socket. That share is higher when a busy
/// machine stalls the load, in which case we try again.
#[track_caller]
fn wait_until_the_nodes_bypass_the_kernel(site: &Site, load: &Load) {
    until("under 1 % of the datagrams use a socket", || {
        let before = Traffic::of_nodes(site);
        load.answered(500);
        let after = Traffic::of_nodes(site);

        let by_ring = after.by_ring - before.by_ring;
        let by_socket = after.by_socket - before.by_socket;
        let in_kernel = after.in_kernel - before.in_kernel;
        eprintln!(
            "{by_ring} datagrams used a ring and {by_socket} a socket; the kernel has counted \
             {in_kernel}"
        );
        100 * by_socket.max(in_kernel) < by_ring
    });
}

/// The datagrams that all nodes have received and transmitted.
#[derive(Default)]
struct Traffic {
    by_ring: u64,
    by_socket: u64,
    /// The kernel's count of `by_socket`, from /proc/net/snmp.
    in_kernel: u64,
}

impl Traffic {
    fn of_nodes(site: &Site) -> Self {
        let status = site.status();
        let mut traffic = Self::default();
        for id in 1..=3 {
            let node = report(&status, Role::Node(id));
            for direction in ["received", "transmitted"] {
                let by_ring = sum(node, &format!("socket.ring_{direction}_datagrams."));
                traffic.by_ring += by_ring;
                traffic.by_socket += sum(node, &format!("socket.{direction}_buffers.")) - by_ring;
            }
            let kernel = KernelCounters::of(Host::Node(id));
            traffic.in_kernel += kernel.socket_received + kernel.socket_transmitted;
        }
        traffic
    }
}
