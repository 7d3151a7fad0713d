//! The conformance suite, with its senders and receivers on different hosts.

use ::chaos::namespaces::{Namespaces, sh};
use ::chaos::setup::{Host, INTERFACE, Network, address};
use hovercraft::datapath::Suite;
use system_tests::HANG;

use super::site::{KernelCounters, Site, on, recreate_interface};

const SENDERS: Host = Host::Node(1);
const RECEIVERS: Host = Host::Node(2);

#[test]
#[ignore = "second tier"]
fn the_suite_passes_with_one_queue() {
    run_suite(1);
}

#[test]
#[ignore = "second tier"]
fn the_suite_passes_with_four_queues() {
    run_suite(4);
}

fn run_suite(queues: u32) {
    let Some(_site) = Site::enter(Network::Bridge, "") else {
        return;
    };
    for host in [SENDERS, RECEIVERS] {
        recreate_interface(host, queues);
    }
    // While ARP is pending, the kernel queues only part of a batch, and the rest may overtake it.
    sh(&format!(
        "ip -n n2 link set eth0 address 02:00:00:00:00:22 && ip -n n1 neighbour replace {} lladdr \
         02:00:00:00:00:22 dev eth0",
        address(RECEIVERS)
    ))
    .unwrap();

    let attach = |host| on(host, || r2p2_xdp::provider().attach(INTERFACE).unwrap());
    let suite = Suite::new(attach(SENDERS))
        .at(address(SENDERS))
        .second_host(attach(RECEIVERS), address(RECEIVERS), || {
            Namespaces::move_thread(RECEIVERS).unwrap()
        })
        .timeout(HANG);
    on(SENDERS, || suite.run()).unwrap();

    // Sockets should only receive what a host sends to itself, and only transmit runs plus one
    // batch per second. All other frames use the rings.
    let senders = KernelCounters::of(SENDERS);
    let receivers = KernelCounters::of(RECEIVERS);
    assert!(
        receivers.frames_received >= 30_000 && receivers.socket_received < 50,
        "{receivers:?}"
    );
    assert!(
        senders.frames_received >= 200 && senders.socket_received < 50,
        "{senders:?}"
    );
    assert!(
        senders.frames_transmitted >= senders.socket_transmitted + 100,
        "{senders:?}"
    );
}
