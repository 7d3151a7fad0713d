//! UDP datapaths on loopback sockets.

use std::net::{Ipv4Addr, UdpSocket};
use std::sync::mpsc;
use std::time::Duration;

use bytes::Bytes;
use prerequisites::{holds, require};

use super::*;
use crate::{DATAGRAM_MAX, SocketOptions};

/// Time limit that only prevents a hanging test.
const GUARD: Duration = Duration::from_secs(60);

#[test]
fn a_batch_arrives_complete_and_in_order() {
    let Pair { mut left, mut right, a, b } = pair(SocketOptions::default());
    // The batch needs several system calls in each direction.
    let contents: Vec<Bytes> = (0..200_u16).map(|i| Bytes::from(vec![i.to_be_bytes()[1]; usize::from(i)])).collect();
    let mut batch = TransmitBatch::new();
    for packet in &contents {
        batch.push(a, right.local_address(b), packet.clone());
    }
    left.transmit(&mut batch).expect("the sockets are usable");
    assert!(batch.is_empty());

    let mut received = ReceiveBatch::new();
    receive_all(&mut right, b, 200, &mut received);
    for (received, sent) in received.iter().zip(&contents) {
        assert_eq!((received.socket, received.from), (b, left.local_address(a)));
        assert_eq!(received.bytes, sent);
    }
    let bytes = (0..200).sum();
    let counters = left.counters(a);
    assert_eq!((counters.transmitted_datagrams, counters.transmitted_bytes), (200, bytes));
    let counters = right.counters(b);
    assert_eq!((counters.received_datagrams, counters.received_bytes), (200, bytes));
    assert_eq!(right.receive(b, 1, &mut received).expect("the socket is usable"), 0);
}

#[test]
fn each_datagram_of_a_run_states_when_it_has_arrived() {
    let Pair { mut left, mut right, a, b } = pair(SocketOptions::default());
    send(&mut left, a, right.local_address(b), 5, 100);
    let mut received = ReceiveBatch::new();
    receive_all(&mut right, b, 5, &mut received);
    let now = right.clock().now();
    assert!(received.iter().all(|received| received.arrived.is_some_and(|at| at <= now)));
}

#[test]
fn a_stamp_from_before_the_last_read_or_from_the_future_is_not_believed() {
    let at = |seconds| Instant::ZERO + Duration::from_secs(seconds);
    let arrival = |seconds: u64| monotonic(seconds * 1_000_000, (at(10), 1_000_000_000), at(7));
    assert_eq!([998, 996, 1005].map(arrival), [Some(at(8)), None, Some(at(10))]);
}

/// A sandbox may forbid the calls that handle several datagrams at once. The plain ones must do the
/// same.
#[test]
fn datagrams_arrive_although_a_sandbox_forbids_batched_calls() {
    for error in [libc::EPERM, libc::ENOSYS] {
        let transfer = move || {
            forbid_in_this_thread(&[libc::SYS_recvmmsg, libc::SYS_sendmmsg, libc::SYS_epoll_pwait2], error);
            a_batch_arrives_complete_and_in_order();
            let mut pair = pair(SocketOptions::default());
            let deadline = pair.right.clock().now() + Duration::from_millis(1);
            assert_eq!(pair.right.wait(Some(deadline)).expect("the system can wait"), Wake::Deadline);
        };
        std::thread::spawn(transfer).join().expect("the thread does not panic");
    }
}

/// Makes these system calls fail in the calling thread.
fn forbid_in_this_thread(calls: &[libc::c_long], error: i32) {
    const LOAD: u16 = (libc::BPF_LD | libc::BPF_W | libc::BPF_ABS) as u16;
    const JUMP_IF_EQUAL: u16 = (libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K) as u16;
    const RETURN: u16 = (libc::BPF_RET | libc::BPF_K) as u16;
    let step = |code, jt, k| libc::sock_filter { code, jt, jf: 0, k };
    // The number of the call is the first field of what the filter sees.
    let mut filter = vec![step(LOAD, 0, 0)];
    for (at, call) in calls.iter().enumerate() {
        filter.push(step(JUMP_IF_EQUAL, (calls.len() - at) as u8, *call as u32));
    }
    filter.push(step(RETURN, 0, libc::SECCOMP_RET_ALLOW));
    filter.push(step(RETURN, 0, libc::SECCOMP_RET_ERRNO | error as u32));
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    // SAFETY: the program points to a filter that outlives the call. It applies to this thread
    // only.
    let installed = unsafe {
        libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0
            && libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program) == 0
    };
    assert!(installed, "{}", io::Error::last_os_error());
}

#[test]
fn runs_are_invisible_to_receivers() {
    for (sends, receives) in [(true, true), (true, false), (false, true), (false, false)] {
        let clock = Clock::new();
        let make = |runs| {
            let mut builder = UdpDatapath::builder(clock);
            let id = builder.socket(bind(), SocketOptions { runs, ..SocketOptions::default() });
            (builder.build().expect("the sockets are valid"), id)
        };
        let ((mut left, a), (mut right, b)) = (make(sends), make(receives));
        require!("udp-segment", holds(left.capabilities().segmentation_offload == sends, "this kernel sends no runs"));
        // The last datagram of the run is shorter, and the next one is longer again.
        let lens = [[100; 63].as_slice(), &[7], &[100; 10], &[0]].concat();
        let contents: Vec<Bytes> = lens.iter().enumerate().map(|(i, &len)| Bytes::from(vec![i as u8; len])).collect();
        let mut batch = TransmitBatch::new();
        for packet in &contents {
            batch.push(a, right.local_address(b), packet.clone());
        }
        left.transmit(&mut batch).expect("the sockets are usable");
        let mut received = ReceiveBatch::new();
        receive_all(&mut right, b, contents.len(), &mut received);
        assert!(received.iter().map(|received| received.bytes).eq(&contents));
        let (left, right) = (left.counters(a), right.counters(b));
        assert_eq!((left.transmitted_datagrams, right.received_datagrams), (75, 75));
        assert_eq!(left.transmitted_buffers, if sends { 3 } else { 75 });
        assert_eq!(right.received_buffers, if sends && receives { 3 } else { 75 });
        assert_eq!(left.runs_split, 0);
    }
}

#[test]
fn too_long_datagrams_in_a_run_are_counted_one_by_one() {
    let Pair { mut left, mut right, a, b } = pair(SocketOptions { datagram_max: 100, ..SocketOptions::default() });
    let mut batch = TransmitBatch::new();
    for len in [101, 101, 100] {
        batch.push(a, right.local_address(b), Bytes::from(vec![1; len]));
    }
    left.transmit(&mut batch).expect("the sockets are usable");
    let mut received = ReceiveBatch::new();
    receive_all(&mut right, b, 1, &mut received);
    assert_eq!((right.counters(b).received_datagrams, right.counters(b).datagrams_dropped_too_long), (1, 2));
}

#[test]
fn receive_respects_its_budget() {
    let Pair { mut left, mut right, a, b } = pair(SocketOptions { runs: false, ..SocketOptions::default() });
    send(&mut left, a, right.local_address(b), 100, 10);
    let mut received = ReceiveBatch::new();
    assert_eq!(right.receive(b, 0, &mut received).expect("the socket is usable"), 0);
    for budget in (0..100).map(|round| round % 3 + 1) {
        if received.len() == 100 {
            break;
        }
        wait_readable(&mut right);
        let before = received.len();
        let taken = right.receive(b, budget, &mut received).expect("the socket is usable");
        assert!((1..=budget).contains(&taken), "{taken} of {budget}");
        assert_eq!(received.len(), before + taken);
    }
    assert_eq!(received.len(), 100);
}

#[test]
fn datagram_length_at_the_limit_and_one_past_it() {
    let Pair { mut left, mut right, a, b } =
        pair(SocketOptions { datagram_max: DATAGRAM_MAX, ..SocketOptions::default() });
    let sent: Vec<u8> = (0..DATAGRAM_MAX).map(|i| (i % 251) as u8).collect();
    let mut batch = TransmitBatch::new();
    for len in [DATAGRAM_MAX, 1, DATAGRAM_MAX, DATAGRAM_MAX + 1, 0] {
        batch.push(a, right.local_address(b), Bytes::from([&sent[..], &[0]].concat()).slice(..len));
    }
    left.transmit(&mut batch).expect("the sockets are usable");
    let mut received = ReceiveBatch::new();
    receive_all(&mut right, b, 4, &mut received);
    assert!(received.iter().map(|received| received.bytes).eq([&sent[..], &sent[..1], &sent[..], &[]]));
    assert_eq!(left.counters(a).transmit_errors, 1, "one datagram exceeds the limit");
}

#[test]
fn too_long_datagrams_are_counted_and_not_delivered() {
    let Pair { mut left, mut right, a, b } = pair(SocketOptions { datagram_max: 100, ..SocketOptions::default() });
    for len in [99, 101, 100, 1000] {
        send(&mut left, a, right.local_address(b), 1, len);
    }
    let mut received = ReceiveBatch::new();
    let mut taken = 0;
    while taken < 4 {
        wait_readable(&mut right);
        taken += right.receive(b, 10, &mut received).expect("the socket is usable");
    }
    assert!(received.iter().map(|received| received.bytes.len()).eq([99, 100]));
    let counters = right.counters(b);
    assert_eq!((counters.received_datagrams, counters.datagrams_dropped_too_long), (2, 2));
}

#[test]
fn one_packet_to_several_receivers() {
    let clock = Clock::new();
    let mut builder = UdpDatapath::builder(clock);
    let ids: Vec<SocketId> = (0..4).map(|_| builder.socket(bind(), SocketOptions::default())).collect();
    let mut datapath = builder.build().expect("the sockets are valid");
    let addresses: Vec<Address> = ids.iter().map(|&id| datapath.local_address(id)).collect();
    let mut batch = TransmitBatch::new();
    batch.push_many(ids[0], &addresses[1..], Bytes::from_static(b"to all of you"));
    datapath.transmit(&mut batch).expect("the sockets are usable");
    let mut received = ReceiveBatch::new();
    for &id in &ids[1..] {
        received.clear();
        receive_all(&mut datapath, id, 1, &mut received);
        let only = received.iter().next().expect("one datagram was received");
        assert_eq!((only.socket, only.from, only.bytes), (id, addresses[0], &b"to all of you"[..]));
    }
    assert_eq!(datapath.counters(ids[0]).transmitted_datagrams, 3);
}

#[test]
fn a_closed_port_does_not_affect_other_receivers() {
    let Pair { mut left, mut right, a, b } = pair(SocketOptions::default());
    let closed = closed_port();
    let open = right.local_address(b);
    let mut batch = TransmitBatch::new();
    for i in 0..20 {
        batch.push_many(a, &[closed, open], Bytes::from(vec![i]));
    }
    left.transmit(&mut batch).expect("the sockets are usable");
    let mut received = ReceiveBatch::new();
    receive_all(&mut right, b, 20, &mut received);
    assert!(received.iter().map(|received| received.bytes[0]).eq(0..20));
}

#[test]
fn an_invalid_destination_does_not_affect_other_receivers() {
    let Pair { mut left, mut right, a, b } = pair(SocketOptions::default());
    let impossible = Address::v4(Ipv4Addr::LOCALHOST, 0);
    let open = right.local_address(b);
    let mut batch = TransmitBatch::new();
    for i in 0..3 {
        batch.push_many(a, &[impossible, open], Bytes::from(vec![i]));
    }
    left.transmit(&mut batch).expect("the sockets are usable");
    let mut received = ReceiveBatch::new();
    receive_all(&mut right, b, 3, &mut received);
    let counters = left.counters(a);
    assert_eq!((counters.transmitted_datagrams, counters.transmit_errors), (3, 3));
}

#[test]
fn refusals_on_a_connected_socket_lose_no_other_datagrams() {
    let (connected, other) = (bind(), bind());
    let closed = closed_port();
    connected.connect(closed).expect("the address is valid");
    let mut builder = UdpDatapath::builder(Clock::new());
    let a = builder.socket(connected, SocketOptions::default());
    let b = builder.socket(other, SocketOptions::default());
    let mut datapath = builder.build().expect("the sockets are valid");
    let open = datapath.local_address(b);
    let mut received = ReceiveBatch::new();
    // The kernel limits the rate of refusals that it reports, so their number varies. The tests of
    // `sender` cover the handling of each error.
    for i in 0..10 {
        let mut batch = TransmitBatch::new();
        batch.push_many(a, &[closed, open], Bytes::from(vec![i]));
        datapath.transmit(&mut batch).expect("the sockets are usable");
        assert_eq!(datapath.receive(a, 10, &mut received).expect("the socket is usable"), 0);
    }
    receive_all(&mut datapath, b, 10, &mut received);
    assert!(received.iter().map(|received| received.bytes[0]).eq(0..10));
}

#[test]
fn kernel_drops_are_counted() {
    let Pair { mut left, mut right, a, b } =
        pair(SocketOptions { receive_buffer: 8192, runs: false, ..SocketOptions::default() });
    require!("so-meminfo", holds(right.capabilities().kernel_drops, "this kernel does not report drops"));
    assert_eq!(right.counters(b).datagrams_dropped_kernel, 0);
    let sent = 500;
    send(&mut left, a, right.local_address(b), sent, 1000);
    let mut received = ReceiveBatch::new();
    let guard = right.clock().now() + GUARD;
    while right.counters(b).datagrams_dropped_kernel + received.len() as u64 != sent as u64 {
        right.receive(b, sent, &mut received).expect("the socket is usable");
        assert!(right.clock().now() < guard, "{} received, {:?}", received.len(), right.counters(b));
    }
    assert!(right.counters(b).datagrams_dropped_kernel > 0);
    assert!(!received.is_empty());
}

#[test]
fn a_wait_ends_at_its_deadline_and_not_before() {
    for spin in [Duration::ZERO, Duration::from_micros(50), Duration::MAX] {
        let mut datapath = single(spin).0;
        let clock = datapath.clock();
        for wait in [Duration::ZERO, Duration::from_nanos(1), Duration::from_micros(300)] {
            let deadline = clock.now() + wait;
            assert_eq!(datapath.wait(Some(deadline)).expect("the sockets can be polled"), Wake::Deadline);
            assert!(clock.now() >= deadline);
        }
    }
}

#[test]
fn waits_report_readable_until_all_datagrams_are_read() {
    for spin in [Duration::ZERO, Duration::from_micros(50), Duration::MAX] {
        let (mut datapath, id) = single(spin);
        let own = datapath.local_address(id);
        send(&mut datapath, id, own, 1, 5);
        send(&mut datapath, id, own, 1, 5);
        let mut received = ReceiveBatch::new();
        wait_readable(&mut datapath);
        assert_eq!(datapath.receive(id, 1, &mut received).expect("the socket is usable"), 1);
        wait_readable(&mut datapath);
        assert_eq!(datapath.receive(id, 1, &mut received).expect("the socket is usable"), 1);
        assert_eq!(datapath.wait(Some(Instant::ZERO)).expect("the sockets can be polled"), Wake::Deadline);
        assert!(!datapath.readable(id));
    }
}

#[test]
fn deferred_datagrams_do_not_end_a_wait() {
    let (mut datapath, id) = single(Duration::ZERO);
    let own = datapath.local_address(id);
    let mut received = ReceiveBatch::new();
    for round in 1..=3 {
        datapath.defer(id, true);
        send(&mut datapath, id, own, 1, 5);
        let soon = datapath.clock().now() + Duration::from_micros(300);
        assert_eq!(datapath.wait(Some(soon)).expect("the sockets can be polled"), Wake::Deadline);
        assert!(datapath.readable(id));
        assert_eq!(datapath.receive(id, 9, &mut received).expect("the socket is usable"), 1);
        send(&mut datapath, id, own, 1, 5);
        datapath.defer(id, false);
        wait_readable(&mut datapath);
        assert_eq!(datapath.receive(id, 9, &mut received).expect("the socket is usable"), 1);
        assert_eq!(received.len(), 2 * round);
    }
}

#[test]
fn deferring_has_no_effect_while_spinning() {
    let (mut datapath, id) = single(Duration::MAX);
    datapath.defer(id, true);
    let own = datapath.local_address(id);
    send(&mut datapath, id, own, 1, 5);
    wait_readable(&mut datapath);
}

#[test]
fn a_wake_up_before_a_wait_ends_one_wait() {
    for spin in [Duration::ZERO, Duration::from_micros(50), Duration::MAX] {
        let mut datapath = single(spin).0;
        let waker = datapath.waker();
        waker.wake();
        waker.clone().wake();
        assert_eq!(datapath.wait(None).expect("the sockets can be polled"), Wake::Woken);
        assert!(datapath.readable(SocketId(0)), "the sockets were not checked");
        assert_eq!(datapath.wait(Some(Instant::ZERO)).expect("the sockets can be polled"), Wake::Deadline);
    }
}

#[test]
fn no_wake_up_from_another_thread_is_lost() {
    for spin in [Duration::ZERO, Duration::from_micros(5), Duration::MAX] {
        let mut datapath = single(spin).0;
        let waker = datapath.waker();
        let (give, take) = mpsc::channel();
        let (answer, answered) = mpsc::channel();
        std::thread::scope(|scope| {
            scope.spawn(move || {
                for i in 0..5000_u32 {
                    give.send(i).expect("the receiver exists");
                    waker.wake();
                    // In half of the iterations the other thread is certainly waiting, or about to
                    // wait.
                    if i % 2 == 0 {
                        answered.recv().expect("the sender exists");
                    }
                }
            });
            let mut expected = 0;
            while expected < 5000 {
                let deadline = datapath.clock().now() + GUARD;
                assert_eq!(datapath.wait(Some(deadline)).expect("the sockets can be polled"), Wake::Woken);
                for i in take.try_iter() {
                    assert_eq!(i, expected);
                    expected += 1;
                    if i % 2 == 0 {
                        answer.send(()).expect("the receiver exists");
                    }
                }
            }
        });
    }
}

#[test]
fn another_thread_sends_from_the_same_port() {
    let Pair { left, mut right, a, b } = pair(SocketOptions::default());
    let (to, from) = (right.local_address(b), left.local_address(a));
    let sender = left.sender();
    drop(left);
    std::thread::scope(|scope| {
        scope.spawn(move || {
            let mut batch = TransmitBatch::new();
            batch.push(a, to, Bytes::from_static(b"reply"));
            sender.transmit(&mut batch).expect("the sockets are usable");
            assert_eq!(sender.counters(a).transmitted_datagrams, 1);
        });
        let mut received = ReceiveBatch::new();
        receive_all(&mut right, b, 1, &mut received);
        let only = received.iter().next().expect("one datagram was received");
        assert_eq!((only.from, only.bytes), (from, &b"reply"[..]));
    });
}

#[test]
fn handles_go_to_other_threads() {
    fn shared<T: Clone + Send + Sync>(_: &T) {}
    fn moved<T: Send>(_: &T) {}
    let datapath = single(Duration::ZERO).0;
    shared(&datapath.waker());
    shared(&datapath.sender());
    shared(&datapath.clock());
    moved(&datapath);
}

#[test]
fn faults_apply_to_real_sockets() {
    use crate::fault::{Faults, Faulty};

    let Pair { left, right, a, b } = pair(SocketOptions::default());
    let to = right.local_address(b);
    let mut left = Faulty::new(left, 1, Faults { transmit_duplication: 1.0, ..Faults::NONE });
    let mut right = Faulty::new(right, 2, Faults { receive_loss: 0.5, ..Faults::NONE });
    send(&mut left, a, to, 100, 10);
    assert_eq!(left.counters(a).transmitted_datagrams, 200);
    assert_eq!(left.fault_counters(a).transmitted_datagrams_duplicated, 100);
    let mut received = ReceiveBatch::new();
    let mut taken = 0;
    while taken < 200 {
        let guard = right.inner().clock().now() + GUARD;
        assert_eq!(right.wait(Some(guard)).expect("the sockets can be polled"), Wake::Readable);
        taken += right.receive(b, 30, &mut received).expect("the socket is usable");
    }
    assert_eq!(right.counters(b).received_datagrams, 200);
    let lost = right.fault_counters(b).received_datagrams_lost;
    assert!(lost > 0);
    assert_eq!(received.len() as u64, 200 - lost);
}

struct Pair {
    left: UdpDatapath,
    right: UdpDatapath,
    a: SocketId,
    b: SocketId,
}

fn pair(options: SocketOptions) -> Pair {
    let clock = Clock::new();
    let make = || {
        let mut builder = UdpDatapath::builder(clock);
        let id = builder.socket(bind(), options);
        (builder.build().expect("the sockets are valid"), id)
    };
    let ((left, a), (right, b)) = (make(), make());
    Pair { left, right, a, b }
}

fn single(spin: Duration) -> (UdpDatapath, SocketId) {
    let mut builder = UdpDatapath::builder(Clock::new());
    builder.spin(spin);
    let id = builder.socket(bind(), SocketOptions::default());
    (builder.build().expect("the sockets are valid"), id)
}

fn bind() -> UdpSocket {
    UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("loopback can be bound")
}

/// Returns a port that is not bound now. If another process binds it during the test, it only
/// receives a few bytes.
fn closed_port() -> Address {
    Address::from(bind().local_addr().expect("the socket is bound"))
}

fn send(datapath: &mut impl Datapath, socket: SocketId, to: Address, count: usize, len: usize) {
    let mut batch = TransmitBatch::new();
    for _ in 0..count {
        batch.push(socket, to, Bytes::from(vec![7; len]));
    }
    datapath.transmit(&mut batch).expect("the sockets are usable");
}

fn wait_readable(datapath: &mut UdpDatapath) {
    let guard = datapath.clock().now() + GUARD;
    assert_eq!(datapath.wait(Some(guard)).expect("the sockets can be polled"), Wake::Readable);
}

/// Receives until `batch` has `count` datagrams, and checks that there are no more.
fn receive_all(datapath: &mut UdpDatapath, socket: SocketId, count: usize, batch: &mut ReceiveBatch) {
    while batch.len() < count {
        wait_readable(datapath);
        datapath.receive(socket, count + 1, batch).expect("the socket is usable");
    }
    assert_eq!(batch.len(), count);
}
