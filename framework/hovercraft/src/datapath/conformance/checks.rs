//! The checks, each named after the rule that it tests.

use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::sync::mpsc;
use std::time::Duration;

use bytes::Bytes;
use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};
use r2p2::{Address, Instant};
use r2p2_udp::{
    DATAGRAM_MAX, Datapath, ReceiveBatch, SocketId, SocketOptions, TransmitBatch, Wake,
};
use socket2::{Domain, Socket, Type};

use super::fixture::{
    FIRST_SOCKET, Fixture, payloads, receive_available, send, wait_ignoring_wakes,
};
use super::host::Host;

pub(super) const MULTICAST: &str = "multicast_reaches_each_member_of_its_group_once";

macro_rules! named {
    ($($check:ident,)*) => { &[$((stringify!($check), $check),)*] };
}

type Check = fn(&Fixture);

pub(super) const ALL: &[(&str, Check)] = named![
    a_batch_arrives_complete_and_in_order,
    counters_count_datagrams_and_bytes,
    each_socket_receives_its_own_datagrams,
    receive_respects_its_budget,
    received_bytes_stay_until_their_batch_is_cleared,
    buffers_suffice_for_any_number_of_batches,
    too_long_datagrams_are_counted_and_not_delivered,
    a_datagram_that_cannot_be_sent_affects_no_other,
    a_socket_without_a_port_is_never_readable,
    multicast_reaches_each_member_of_its_group_once,
    a_full_queue_drops_datagrams_and_recovers,
    a_full_queue_counts_what_it_drops,
    a_wait_ends_at_its_deadline_and_not_before,
    waits_report_a_socket_until_it_is_empty,
    a_datagram_ends_a_wait_that_has_begun,
    a_deferred_socket_keeps_its_datagrams,
    a_wake_up_before_a_wait_ends_that_wait,
    no_wake_up_from_another_thread_is_lost,
    another_thread_sends_from_the_same_address,
    a_descriptor_announces_each_datagram_after_an_empty_socket,
];

/// Returns `count` packets, where packet `n` consists of `n` bytes with the value `n`.
fn numbered_packets(count: u8) -> Vec<Vec<u8>> {
    (0..count)
        .map(|number| vec![number; number.into()])
        .collect()
}

fn a_batch_arrives_complete_and_in_order(bench: &Fixture) {
    let [mut sender, mut receiver] = bench.open_pair(SocketOptions::default());
    // Equal sizes tempt a datapath to merge datagrams, and empty ones to drop them.
    let packets = [
        numbered_packets(100),
        (0..100).map(|number| vec![number; 100]).collect(),
        numbered_packets(1),
    ]
    .concat();

    let before = bench.now();
    send(
        &mut *sender,
        &[receiver.local_address(FIRST_SOCKET)],
        packets.clone(),
    );
    let batch = bench.receive_exactly(&mut *receiver, FIRST_SOCKET, packets.len());
    assert!(
        payloads(&batch) == packets,
        "the datagrams were changed or reordered"
    );

    for received in batch.iter() {
        assert_eq!(
            (received.socket, received.from),
            (FIRST_SOCKET, sender.local_address(FIRST_SOCKET)),
            "socket and sender"
        );
        // Allow for inexact conversion between clocks.
        let is_plausible = |at| at + Duration::from_millis(100) >= before && at <= bench.now();
        assert!(
            received.arrived.is_none_or(is_plausible),
            "arrival times must use the setup's clock"
        );
    }

    assert_eq!(
        receive_available(&mut *receiver, FIRST_SOCKET, 1, &mut ReceiveBatch::new()),
        0,
        "the socket is empty"
    );
}

fn counters_count_datagrams_and_bytes(bench: &Fixture) {
    let [mut sender, mut receiver] = bench.open_pair(SocketOptions::default());
    send(
        &mut *sender,
        &[receiver.local_address(FIRST_SOCKET)],
        numbered_packets(10),
    );
    bench.receive_exactly(&mut *receiver, FIRST_SOCKET, 10);

    let sender = sender.counters(FIRST_SOCKET);
    let receiver = receiver.counters(FIRST_SOCKET);
    assert_eq!(
        (
            sender.transmitted_datagrams,
            sender.transmitted_bytes,
            sender.received_datagrams
        ),
        // The packets hold 0 + 1 + … + 9 = 45 bytes.
        (10, 45, 0),
        "sender"
    );
    assert_eq!(
        (
            receiver.received_datagrams,
            receiver.received_bytes,
            receiver.transmitted_datagrams
        ),
        (10, 45, 0),
        "receiver"
    );
}

fn each_socket_receives_its_own_datagrams(bench: &Fixture) {
    let open = |host: &Host| {
        let sockets: Vec<_> = (0..4).map(|_| host.bind()).collect();
        let addresses: Vec<Address> = sockets
            .iter()
            .map(|socket| socket.local_addr().expect("it is bound").into())
            .collect();
        (
            bench.open_with(host, sockets, SocketOptions::default(), Duration::ZERO),
            addresses,
        )
    };
    let (mut sender, sources) = open(bench.here());
    let (mut receiver, destinations) = open(bench.there());

    let mut batch = TransmitBatch::new();
    for from in 0..4 {
        assert_eq!(
            sender.local_address(SocketId(from)),
            sources[from],
            "the address of a socket"
        );
        batch.push(
            SocketId(from),
            destinations[(from + 1) % 4],
            Bytes::from(vec![from as u8]),
        );
    }
    sender.transmit(&mut batch).expect("the sockets are usable");

    for (from, address) in sources.into_iter().enumerate() {
        let to = SocketId((from + 1) % 4);
        let batch = bench.receive_exactly(&mut *receiver, to, 1);
        assert!(
            batch
                .iter()
                .all(|it| (it.socket, it.from, it.bytes) == (to, address, &[from as u8])),
            "{to:?}"
        );
    }
}

fn receive_respects_its_budget(bench: &Fixture) {
    let [mut sender, mut receiver] = bench.open_pair(SocketOptions {
        runs: false,
        ..SocketOptions::default()
    });
    send(
        &mut *sender,
        &[receiver.local_address(FIRST_SOCKET)],
        numbered_packets(100),
    );

    let mut batch = ReceiveBatch::new();
    for budget in [0, 1, 2, 3].into_iter().cycle() {
        bench.wait_readable(&mut *receiver);
        let before = batch.len();
        let taken = receive_available(&mut *receiver, FIRST_SOCKET, budget, &mut batch);
        assert!(
            taken <= budget && (taken > 0 || budget == 0),
            "{taken} datagrams for a budget of {budget}"
        );

        assert_eq!(
            batch.len(),
            before + taken,
            "`receive` appends, and returns the number of datagrams"
        );
        if batch.len() >= 100 {
            break;
        }
    }
}

/// A datapath must not reuse a receive buffer while a batch still refers to it.
fn received_bytes_stay_until_their_batch_is_cleared(bench: &Fixture) {
    let [mut sender, mut receiver] = bench.open_pair(SocketOptions::default());
    let to = [receiver.local_address(FIRST_SOCKET)];
    send(&mut *sender, &to, numbered_packets(50));
    let kept = bench.receive_exactly(&mut *receiver, FIRST_SOCKET, 50);

    for _ in 0..100 {
        send(&mut *sender, &to, vec![vec![0xff; 50]; 50]);
        bench.receive_exactly(&mut *receiver, FIRST_SOCKET, 50);
    }

    drop(receiver);
    assert!(
        payloads(&kept) == numbered_packets(50),
        "later datagrams overwrote earlier ones"
    );
}

/// Returned buffers must be reused, even if they were modified in place or filtered out, as they
/// are during decryption.
fn buffers_suffice_for_any_number_of_batches(bench: &Fixture) {
    let [mut sender, mut receiver] = bench.open_pair(SocketOptions::default());
    for round in 0..=u8::MAX {
        send(
            &mut *sender,
            &[receiver.local_address(FIRST_SOCKET)],
            vec![vec![round; 8]; 128],
        );
        let mut batch = bench.receive_exactly(&mut *receiver, FIRST_SOCKET, 128);

        // Invert the second byte of each datagram, and keep bytes 1 and 2 of every other one.
        let mut count = 0;
        batch.filter(0, |_, _, bytes| {
            count += 1;
            bytes[1] = !bytes[1];
            (count % 2 == 0).then_some(1..3)
        });
        assert!(
            payloads(&batch) == vec![[!round, round]; 64],
            "`bytes` and `bytes_mut` differ in round {round}"
        );
    }
}

fn too_long_datagrams_are_counted_and_not_delivered(bench: &Fixture) {
    let [mut sender, mut receiver] = bench.open_pair(SocketOptions {
        datagram_max: 1000,
        ..SocketOptions::default()
    });
    send(
        &mut *sender,
        &[receiver.local_address(FIRST_SOCKET)],
        [999, 1001, 1400, 1000].map(|len| vec![7; len]),
    );

    let batch = bench.receive_exactly(&mut *receiver, FIRST_SOCKET, 2);
    assert!(
        batch
            .iter()
            .map(|received| received.bytes.len())
            .eq([999, 1000]),
        "the limit is inclusive"
    );

    let counters = receiver.counters(FIRST_SOCKET);
    assert_eq!(
        (
            counters.received_datagrams,
            counters.datagrams_dropped_too_long
        ),
        (2, 2),
        "delivered and too long"
    );
}

fn a_datagram_that_cannot_be_sent_affects_no_other(bench: &Fixture) {
    let [mut sender, mut receiver] = bench.open_pair(SocketOptions::default());
    let open_port = receiver.local_address(FIRST_SOCKET);
    // If another process binds this port meanwhile, it just gets a few stray bytes.
    let closed_port = bench
        .there()
        .bind()
        .local_addr()
        .expect("the socket is bound")
        .into();
    send(
        &mut *sender,
        &[closed_port, Address::new(open_port.ip(), 0), open_port],
        numbered_packets(10),
    );
    assert!(
        payloads(&bench.receive_exactly(&mut *receiver, FIRST_SOCKET, 10)) == numbered_packets(10),
        "the other datagrams changed"
    );

    // Keep only one batch in flight, because two could end up in different receive queues.
    let errors_before = sender.counters(FIRST_SOCKET).transmit_errors;
    send(
        &mut *sender,
        &[open_port],
        [vec![0; DATAGRAM_MAX + 1], vec![10; 10]],
    );
    assert_eq!(
        payloads(&bench.receive_exactly(&mut *receiver, FIRST_SOCKET, 1)),
        [[10; 10]],
        "the datagram after one that is too large"
    );
    assert_eq!(
        sender.counters(FIRST_SOCKET).transmit_errors,
        errors_before + 1,
        "a datagram over the UDP size limit must count as an error"
    );
}

fn a_socket_without_a_port_is_never_readable(bench: &Fixture) {
    let unbound = Socket::new(Domain::IPV4, Type::DGRAM, None).expect("a socket can be opened");
    let mut datapath = bench.open_with(
        bench.here(),
        vec![unbound.into()],
        SocketOptions::default(),
        Duration::ZERO,
    );
    assert_eq!(
        wait_ignoring_wakes(&mut *datapath, bench.now() + Duration::from_millis(1)),
        Wake::Deadline
    );
    assert_eq!(
        receive_available(&mut *datapath, FIRST_SOCKET, 1, &mut ReceiveBatch::new()),
        0
    );
}

fn multicast_reaches_each_member_of_its_group_once(bench: &Fixture) {
    let group = Ipv4Addr::new(239, 77, 40, 1);
    let other = Ipv4Addr::new(239, 77, 40, 2);
    let here = bench.here();
    let there = bench.there();
    let sender_membership = here.join(group, 0);
    let port = sender_membership
        .local_addr()
        .expect("the socket is bound")
        .port();

    let open =
        |host, sockets| bench.open_with(host, sockets, SocketOptions::default(), Duration::ZERO);
    // A node also receives its own multicast.
    let mut sender = open(here, vec![here.bind(), sender_membership]);
    let mut member = open(there, vec![there.join(group, port)]);
    let mut non_member = open(there, vec![there.join(other, port)]);

    send(
        &mut *sender,
        &[Address::v4(group, port)],
        numbered_packets(20),
    );
    send(
        &mut *sender,
        &[Address::v4(other, port)],
        [b"other".to_vec()],
    );

    let from = sender.local_address(FIRST_SOCKET);
    for (datapath, socket) in [(&mut sender, SocketId(1)), (&mut member, FIRST_SOCKET)] {
        let batch = bench.receive_exactly(&mut **datapath, socket, 20);
        assert!(
            payloads(&batch) == numbered_packets(20) && batch.iter().all(|it| it.from == from),
            "a member's datagrams"
        );
    }
    assert_eq!(
        payloads(&bench.receive_exactly(&mut *non_member, FIRST_SOCKET, 1)),
        [b"other"],
        "the datagrams of another group"
    );
}

/// Far more 1,000-byte datagrams than a 64 KiB receive queue can hold.
const FLOOD_DATAGRAMS: u16 = 20_000;

struct Flood {
    sender: Box<dyn Datapath>,
    receiver: Box<dyn Datapath>,
    numbers: Vec<u16>,
}

/// Floods an unread socket with numbered datagrams, and then drains it. An empty datagram, sent
/// once the socket goes quiet, marks the end.
fn flood(bench: &Fixture) -> Flood {
    let options = SocketOptions {
        receive_buffer: 64 << 10,
        runs: false,
        ..SocketOptions::default()
    };
    let [mut sender, mut receiver] = bench.open_pair(options);
    let to = [receiver.local_address(FIRST_SOCKET)];
    send(
        &mut *sender,
        &to,
        (0..FLOOD_DATAGRAMS).map(|number| number.to_be_bytes().repeat(500)),
    );

    let mut numbers = Vec::new();
    let deadline = bench.deadline();
    loop {
        assert!(
            bench.now() < deadline,
            "nothing arrives after the queue was full"
        );
        if wait_ignoring_wakes(&mut *receiver, bench.now() + Duration::from_millis(10))
            == Wake::Deadline
        {
            send(&mut *sender, &to, [Vec::new()]);
        }

        let mut batch = ReceiveBatch::new();
        receive_available(&mut *receiver, FIRST_SOCKET, 1, &mut batch);
        match batch.iter().next().map(|received| received.bytes) {
            Some([high, low, ..]) => numbers.push(u16::from_be_bytes([*high, *low])),
            Some(_) => {
                return Flood {
                    sender,
                    receiver,
                    numbers,
                };
            }
            None => {}
        }
    }
}

fn a_full_queue_drops_datagrams_and_recovers(bench: &Fixture) {
    let numbers = flood(bench).numbers;
    assert!(
        (1..FLOOD_DATAGRAMS.into()).contains(&numbers.len()),
        "a 64 KiB queue held {} datagrams",
        numbers.len()
    );
    assert!(
        numbers.is_sorted_by(|earlier, later| earlier < later),
        "datagrams are repeated or out of order"
    );
}

fn a_full_queue_counts_what_it_drops(bench: &Fixture) {
    let Flood {
        sender,
        receiver,
        numbers,
    } = flood(bench);
    if !receiver.counts_drops() {
        return;
    }

    let unsent = sender
        .counters(FIRST_SOCKET)
        .datagrams_dropped_send_buffer_full
        + sender.counters(FIRST_SOCKET).transmit_errors;
    let unread = receiver.counters(FIRST_SOCKET).datagrams_dropped_kernel;
    let missing = u64::from(FLOOD_DATAGRAMS) - numbers.len() as u64;
    // A real link may drop part of the flood, which neither end can count.
    let counted_min = if bench.has_two_hosts() { 1 } else { missing };
    assert!(
        (counted_min..=missing).contains(&(unsent + unread)),
        "{missing} datagrams are missing, but {unsent} count as unsent, {unread} as dropped"
    );
}

fn a_wait_ends_at_its_deadline_and_not_before(bench: &Fixture) {
    for mut datapath in bench.open_receivers_per_spin_mode() {
        for micros in [0, 1, 300, 2500] {
            let deadline = bench.now() + Duration::from_micros(micros);
            assert_eq!(
                wait_ignoring_wakes(&mut *datapath, deadline),
                Wake::Deadline,
                "there was no datagram or wake-up"
            );
            assert!(bench.now() >= deadline, "a wait of {micros} µs ended early");
        }
    }
}

fn waits_report_a_socket_until_it_is_empty(bench: &Fixture) {
    let mut other = bench.open_sender(SocketOptions::default());
    for mut datapath in bench.open_receivers_per_spin_mode() {
        let to = [datapath.local_address(FIRST_SOCKET)];
        // A kernel-bypass datapath receives its own datagrams by a different path, so test both.
        for _ in 0..3 {
            send(&mut *datapath, &to, [vec![1]]);
        }
        take_one_by_one(bench, &mut *datapath, 3);

        for _ in 0..3 {
            send(&mut *other, &to, [vec![1]]);
        }
        take_one_by_one(bench, &mut *datapath, 3);
    }
}

fn take_one_by_one(bench: &Fixture, datapath: &mut dyn Datapath, count: usize) {
    for _ in 0..count {
        bench.wait_readable(datapath);
        assert_eq!(
            wait_ignoring_wakes(datapath, Instant::ZERO),
            Wake::Readable,
            "with a past deadline too"
        );
        assert!(
            datapath.readable(FIRST_SOCKET),
            "`readable` hides a datagram"
        );
        assert_eq!(
            receive_available(datapath, FIRST_SOCKET, 1, &mut ReceiveBatch::new()),
            1
        );
    }
    assert_eq!(
        wait_ignoring_wakes(datapath, Instant::ZERO),
        Wake::Deadline,
        "the socket is empty"
    );
}

fn a_datagram_ends_a_wait_that_has_begun(bench: &Fixture) {
    const ROUNDS: usize = 200;
    let [mut left, mut right] = bench.open_pair(SocketOptions::default());
    let to_left = [left.local_address(FIRST_SOCKET)];
    let to_right = [right.local_address(FIRST_SOCKET)];

    std::thread::scope(|scope| {
        scope.spawn(move || {
            for _ in 0..ROUNDS {
                let batch = bench.receive_exactly(&mut *right, FIRST_SOCKET, 1);
                send(&mut *right, &to_left, payloads(&batch));
            }
        });
        for _ in 0..ROUNDS {
            send(&mut *left, &to_right, [vec![1]]);
            bench.receive_exactly(&mut *left, FIRST_SOCKET, 1);
        }
    });
}

fn a_deferred_socket_keeps_its_datagrams(bench: &Fixture) {
    let [mut sender, mut receiver] = bench.open_pair(SocketOptions::default());
    let to = [receiver.local_address(FIRST_SOCKET)];
    receiver.defer(FIRST_SOCKET, true);
    send(&mut *sender, &to, [vec![1]]);

    let mut batch = ReceiveBatch::new();
    let deadline = bench.deadline();
    while batch.is_empty() {
        assert!(
            bench.now() < deadline,
            "a deferred socket never counts as readable"
        );
        wait_ignoring_wakes(&mut *receiver, bench.now() + Duration::from_millis(1));
        if receiver.readable(FIRST_SOCKET) {
            receive_available(&mut *receiver, FIRST_SOCKET, 1, &mut batch);
        }
    }

    send(&mut *sender, &to, [vec![2]]);
    receiver.defer(FIRST_SOCKET, false);
    bench.wait_readable(&mut *receiver);
}

fn a_wake_up_before_a_wait_ends_that_wait(bench: &Fixture) {
    for mut datapath in bench.open_receivers_per_spin_mode() {
        let waker = datapath.waker();
        for deadline in [None, Some(Instant::ZERO)] {
            waker.wake();
            waker.clone().wake();
            assert_eq!(
                datapath.wait(deadline).expect("the datapath can wait"),
                Wake::Woken,
                "deadline {deadline:?}"
            );
            assert_eq!(
                wait_ignoring_wakes(&mut *datapath, Instant::ZERO),
                Wake::Deadline,
                "the wake-up is used up"
            );
        }
        drop(datapath);
        // Waking a dropped datapath must not crash.
        waker.wake();
    }
}

fn no_wake_up_from_another_thread_is_lost(bench: &Fixture) {
    const COUNT: u32 = 2000;
    // Skip the spin-only datapath, which would starve the other thread on a single core.
    for mut datapath in bench.open_receivers_per_spin_mode().take(2) {
        let waker = datapath.waker();
        let (number_tx, number_rx) = mpsc::channel();
        let (ack_tx, ack_rx) = mpsc::channel();

        std::thread::spawn(move || {
            for number in 0..COUNT {
                _ = number_tx.send(number);
                waker.wake();
                // Sync up every other round, so that the receiver is known to be waiting or about
                // to.
                if number % 2 == 0 && ack_rx.recv().is_err() {
                    return;
                }
            }
        });

        let mut taken = 0;
        while taken < COUNT {
            let wake = datapath
                .wait(Some(bench.deadline()))
                .expect("the datapath can wait");
            assert_eq!(wake, Wake::Woken, "wake-up {taken} was lost");
            for number in number_rx.try_iter() {
                taken += 1;
                if number % 2 == 0 {
                    _ = ack_tx.send(());
                }
            }
        }
    }
}

fn another_thread_sends_from_the_same_address(bench: &Fixture) {
    let [owner, mut receiver] = bench.open_pair(SocketOptions::default());
    let from = owner.local_address(FIRST_SOCKET);
    let to = receiver.local_address(FIRST_SOCKET);
    let sender = owner.sender();
    let send = move || {
        let mut batch = TransmitBatch::new();
        batch.push(FIRST_SOCKET, to, Bytes::from_static(b"reply"));
        sender.transmit(&mut batch)?;
        assert!(batch.is_empty(), "`transmit` leaves its batch empty");
        Ok::<(), std::io::Error>(())
    };

    std::thread::scope(|scope| scope.spawn(&send).join())
        .expect("no panic")
        .expect("the socket is usable");
    let batch = bench.receive_exactly(&mut *receiver, FIRST_SOCKET, 1);
    assert!(
        batch
            .iter()
            .all(|received| (received.from, received.bytes) == (from, b"reply")),
        "sender and content"
    );
    assert_eq!(
        owner.counters(FIRST_SOCKET).transmitted_datagrams,
        1,
        "the counters include those of senders"
    );

    // A sender may outlive its datapath. Sending may then fail, but must not crash.
    drop(owner);
    _ = send();
}

fn a_descriptor_announces_each_datagram_after_an_empty_socket(bench: &Fixture) {
    let [mut sender, mut receiver] = bench.open_pair(SocketOptions::default());
    let Some(descriptor) = receiver
        .descriptor(FIRST_SOCKET)
        .map(|descriptor| descriptor.as_raw_fd())
    else {
        return;
    };

    let mut poll = Poll::new().expect("a poller can be created");
    let mut events = Events::with_capacity(1);
    poll.registry()
        .register(&mut SourceFd(&descriptor), Token(0), Interest::READABLE)
        .expect("it can be polled");

    for _ in 0..3 {
        send(
            &mut *sender,
            &[receiver.local_address(FIRST_SOCKET)],
            [vec![1]],
        );
        let mut batch = ReceiveBatch::new();
        let deadline = bench.deadline();
        while batch.is_empty() {
            assert!(
                bench.now() < deadline,
                "the descriptor did not become readable"
            );
            let polled = poll.poll(&mut events, Some(deadline.since(bench.now())));
            if polled.is_ok() && !events.is_empty() {
                receive_available(&mut *receiver, FIRST_SOCKET, 2, &mut batch);
            }
        }
    }
}
