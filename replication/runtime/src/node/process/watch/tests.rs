use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::time::Duration;

use hovercraft_core::id::{GroupId, Incarnation, NodeId};
use hovercraft_core::membership::Addresses;
use r2p2_udp::Datapath;

use super::hello::HELLO_LEN;
use super::*;
use crate::node::loopback_datapath;

/// Turns a hang into a failure. No passing test comes close to it.
const GUARD: Duration = Duration::from_secs(60);
const GROUP: GroupId = GroupId(7);

const fn member(id: u16) -> MemberId {
    MemberId::new(NodeId(id), Incarnation(1))
}

const fn process(id: u16, boot_id: u64) -> PeerProcess {
    PeerProcess {
        member: member(id),
        boot_id,
    }
}

/// Returns an address where nothing listens.
fn free_address() -> Address {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    Address::v4(Ipv4Addr::LOCALHOST, listener.local_addr().unwrap().port())
}

/// Returns members 1, 2, ... at these addresses.
fn group(addresses: &[Address]) -> Membership {
    let at = |peers| Addresses {
        peers,
        requests: peers,
        group_requests: None,
    };
    Membership::from_voters(
        (1..)
            .zip(addresses)
            .map(|(id, peers)| (member(id), at(*peers))),
    )
}

fn watch(id: u16, addresses: &[Address]) -> (ExitWatcher, Box<dyn Datapath>) {
    watch_with(id, addresses, Vec::new())
}

fn watch_with(
    id: u16,
    addresses: &[Address],
    secrets: Vec<Secret>,
) -> (ExitWatcher, Box<dyn Datapath>) {
    let clock = Clock::new();
    let sockets = loopback_datapath(clock);
    let address = addresses[usize::from(id - 1)];
    let mut watch = ExitWatcher::spawn(
        Hello {
            group: GROUP,
            member: member(id),
            boot_id: u64::from(id) * 100,
        },
        secrets,
        address,
        address,
        clock,
        sockets.waker(),
        false,
    )
    .unwrap();
    watch.set_members(&group(addresses));
    (watch, sockets)
}

fn wait_for(watch: &ExitWatcher, counter: &AtomicU64, value: u64) {
    let end = Clock::new();
    while counter.load(Ordering::Relaxed) < value {
        assert!(
            end.now().since(r2p2::Instant::ZERO) < GUARD,
            "{:?}",
            watch.counters
        );
        thread::yield_now();
    }
}

#[test]
fn the_end_of_a_process_is_reported_with_its_boot_id() {
    let addresses = [free_address(), free_address(), free_address()];
    let (one, _one) = watch(1, &addresses);
    let (two, _two) = watch(2, &addresses);
    wait_for(&one, &one.counters.connections, 1);
    wait_for(&two, &two.counters.connections, 1);
    drop(two);
    assert_eq!(one.ended.recv_timeout(GUARD), Ok(process(2, 200)));

    let (again, _again) = watch(2, &addresses);
    wait_for(&again, &again.counters.connections, 1);
    drop(again);
    assert_eq!(
        one.ended.recv_timeout(GUARD),
        Ok(process(2, 200)),
        "the second process must be reported too"
    );
    assert_eq!(
        one.ended.try_recv().ok(),
        None,
        "each process must be reported only once"
    );
}

#[test]
fn a_broken_connection_is_reopened_without_reporting_an_end() {
    let addresses = [free_address(), free_address()];
    let other = TcpListener::bind(addresses[1]).unwrap();
    let hello = Hello {
        group: GROUP,
        member: member(2),
        boot_id: 9,
    };
    let (one, _one) = watch(1, &addresses);

    for calls in 1..=3 {
        let (mut stream, _) = other.accept().unwrap();
        let mut theirs = [0; HELLO_LEN];
        stream.read_exact(&mut theirs).unwrap();
        assert_eq!(
            Hello::parse(&theirs),
            Some(Hello {
                group: GROUP,
                member: member(1),
                boot_id: 100
            })
        );
        stream.write_all(&hello.emit()).unwrap();
        wait_for(&one, &one.counters.connections, calls);
        // Make the drop reset the connection instead of closing it cleanly.
        socket2::SockRef::from(&stream)
            .set_linger(Some(Duration::ZERO))
            .unwrap();
    }

    wait_for(&one, &one.counters.broken, 2);
    drop(other);
    assert_eq!(one.ended.recv_timeout(GUARD), Ok(process(2, 9)));
}

#[test]
fn invalid_messages_and_unknown_members_are_refused() {
    let addresses = [free_address(), free_address()];
    let (one, _one) = watch(1, &addresses);
    let other_group = Hello {
        group: GroupId(8),
        member: member(2),
        boot_id: 9,
    };
    let no_member = Hello {
        group: GROUP,
        member: member(3),
        boot_id: 9,
    };
    let too_long = [
        &Hello {
            group: GROUP,
            member: member(2),
            boot_id: 9,
        }
        .emit()[..],
        &[0],
    ]
    .concat();
    let said = [
        vec![0; HELLO_LEN],
        other_group.emit().to_vec(),
        no_member.emit().to_vec(),
        too_long,
    ];

    for (refused, bytes) in (1..).zip(said) {
        let mut stream = loop {
            // The thread may not be listening yet.
            if let Ok(stream) = TcpStream::connect(addresses[0]) {
                break stream;
            }
        };
        stream.write_all(&bytes).unwrap();
        wait_for(&one, &one.counters.refused, refused);
        // The connection ends either with a reset or with a clean close.
        _ = stream.read_to_end(&mut Vec::new());
    }
}

/// Unauthenticated peers hog every connection they can get, and some pose as a member.
#[test]
fn unauthenticated_peers_neither_pretend_to_be_members_nor_keep_them_out() {
    let addresses = [free_address(), free_address()];
    let secrets = || vec![Secret::new([1; 32])];
    let (one, _one) = watch_with(1, &addresses, secrets());

    let mut held = Vec::new();
    while held.len() < 200 {
        if let Ok(mut stream) = TcpStream::connect(addresses[0]) {
            if held.len().is_multiple_of(2) {
                _ = stream.write_all(
                    &Hello {
                        group: GROUP,
                        member: member(2),
                        boot_id: 9,
                    }
                    .emit(),
                );
            }
            held.push(stream);
        }
    }

    let (two, _two) = watch_with(2, &addresses, secrets());
    wait_for(&one, &one.counters.connections, 1);
    drop(held);
    assert!(
        one.ended.try_recv().is_err(),
        "an unauthenticated peer's exit must not be reported as a member's"
    );
    drop(two);
    assert_eq!(one.ended.recv_timeout(GUARD), Ok(process(2, 200)));
}
