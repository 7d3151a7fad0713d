//! Tests of the `linux` datapath beyond the conformance suite.

use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use bytes::Bytes;
use prerequisites::{holds, require};

use super::*;
use crate::{Provider, SocketOptions};

/// Keeps a failing test from hanging.
const GUARD: Duration = Duration::from_secs(60);

#[test]
fn each_datagram_of_a_run_states_when_it_has_arrived() {
    let Pair {
        mut left,
        mut right,
        a,
        b,
    } = pair(SocketOptions::default());
    send(&mut left, a, right.local_address(b), 5, 100);
    let mut received = ReceiveBatch::new();
    receive_all(&mut right, b, 5, &mut received);
    let now = right.clock.now();
    assert!(
        received
            .iter()
            .all(|received| received.arrived.is_some_and(|at| at <= now))
    );
}

#[test]
fn a_stamp_from_before_the_last_read_or_from_the_future_is_not_believed() {
    let at = |seconds| Instant::ZERO + Duration::from_secs(seconds);
    let time = ReadTime {
        now: at(10),
        unix_micros: 1_000_000_000,
    };
    let arrival = |seconds: u64| to_monotonic(seconds * 1_000_000, time, at(7));
    assert_eq!(
        [998, 996, 1005].map(arrival),
        [Some(at(8)), None, Some(at(10))]
    );
}

#[test]
fn a_sandbox_that_forbids_a_batched_call_leads_to_the_portable_datapath() {
    for (call, name, error) in [
        (libc::SYS_recvmmsg, "recvmmsg", libc::EPERM),
        (libc::SYS_sendmmsg, "sendmmsg", libc::ENOSYS),
    ] {
        let confined = move || {
            forbid_in_this_thread(&[call], error);
            let why = Linux::open(Setup::new(Clock::new()))
                .expect_err("the call is forbidden")
                .to_string();
            assert!(
                why.contains(name) && why.contains("datapath = \"portable\""),
                "{why}"
            );
            assert_eq!(Provider::default().name(), "portable");
        };
        std::thread::spawn(confined)
            .join()
            .expect("the thread does not panic");
    }
}

#[test]
fn a_wait_ends_at_its_deadline_without_epoll_pwait2() {
    let confined = || {
        forbid_in_this_thread(&[libc::SYS_epoll_pwait2], libc::ENOSYS);
        let mut datapath = single(Duration::ZERO).0;
        let deadline = datapath.clock.now() + Duration::from_millis(1);
        assert_eq!(
            datapath.wait(Some(deadline)).expect("the system can wait"),
            Wake::Deadline
        );
    };
    std::thread::spawn(confined)
        .join()
        .expect("the thread does not panic");
}

#[test]
fn a_wait_tells_which_sockets_are_empty() {
    let (mut datapath, id) = single(Duration::ZERO);
    assert_eq!(
        datapath
            .wait(Some(Instant::ZERO))
            .expect("the sockets can be polled"),
        Wake::Deadline
    );
    assert!(!datapath.readable(id));
}

/// Makes these system calls fail in the calling thread.
fn forbid_in_this_thread(calls: &[libc::c_long], error: i32) {
    const LOAD: u16 = (libc::BPF_LD | libc::BPF_W | libc::BPF_ABS) as u16;
    const JUMP_IF_EQUAL: u16 = (libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K) as u16;
    const RETURN: u16 = (libc::BPF_RET | libc::BPF_K) as u16;
    let step = |code, jt, k| libc::sock_filter { code, jt, jf: 0, k };

    // The system call number is the first field of `seccomp_data`.
    let mut filter = vec![step(LOAD, 0, 0)];
    for (at, call) in calls.iter().enumerate() {
        filter.push(step(JUMP_IF_EQUAL, (calls.len() - at) as u8, *call as u32));
    }
    filter.push(step(RETURN, 0, libc::SECCOMP_RET_ALLOW));
    filter.push(step(RETURN, 0, libc::SECCOMP_RET_ERRNO | error as u32));
    let program = libc::sock_fprog {
        len: filter.len() as u16,
        filter: filter.as_mut_ptr(),
    };

    // SAFETY: `program` points to a filter that outlives the call. It only affects this thread.
    let installed = unsafe {
        libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0
            && libc::prctl(
                libc::PR_SET_SECCOMP,
                libc::SECCOMP_MODE_FILTER,
                &raw const program,
            ) == 0
    };
    assert!(installed, "{}", io::Error::last_os_error());
}

#[test]
fn runs_are_invisible_to_receivers() {
    for (sends, receives) in [(true, true), (true, false), (false, true), (false, false)] {
        let clock = Clock::new();
        let make = |runs| {
            let mut setup = Setup::new(clock);
            let id = setup.add_socket(
                bind(),
                SocketOptions {
                    runs,
                    ..SocketOptions::default()
                },
            );
            (Linux::open(setup).expect("the sockets are valid"), id)
        };
        let (mut left, a) = make(sends);
        let (mut right, b) = make(receives);
        require!(
            "udp-segment",
            holds(
                (left.sockets.all()[0].segment_max() > 0) == sends,
                "this kernel sends no runs"
            )
        );

        // A smaller datagram ends the first run, and a new one starts after it.
        let lens = [[100; 63].as_slice(), &[7], &[100; 10], &[0]].concat();
        let contents: Vec<Bytes> = lens
            .iter()
            .enumerate()
            .map(|(i, &len)| Bytes::from(vec![i as u8; len]))
            .collect();
        let mut batch = TransmitBatch::new();
        for packet in &contents {
            batch.push(a, right.local_address(b), packet.clone());
        }
        left.transmit(&mut batch).expect("the sockets are usable");

        let mut received = ReceiveBatch::new();
        receive_all(&mut right, b, contents.len(), &mut received);
        assert!(received.iter().map(|received| received.bytes).eq(&contents));

        let left = left.counters(a);
        let right = right.counters(b);
        assert_eq!(
            (left.transmitted_datagrams, right.received_datagrams),
            (75, 75)
        );
        assert_eq!(left.transmitted_buffers, if sends { 3 } else { 75 });
        assert_eq!(
            right.received_buffers,
            if sends && receives { 3 } else { 75 }
        );
        assert_eq!(left.runs_split, 0);
    }
}

#[test]
fn too_long_datagrams_in_a_run_are_counted_one_by_one() {
    let Pair {
        mut left,
        mut right,
        a,
        b,
    } = pair(SocketOptions {
        datagram_max: 100,
        ..SocketOptions::default()
    });

    let mut batch = TransmitBatch::new();
    for len in [101, 101, 100] {
        batch.push(a, right.local_address(b), Bytes::from(vec![1; len]));
    }
    left.transmit(&mut batch).expect("the sockets are usable");

    let mut received = ReceiveBatch::new();
    receive_all(&mut right, b, 1, &mut received);
    assert_eq!(
        (
            right.counters(b).received_datagrams,
            right.counters(b).datagrams_dropped_too_long
        ),
        (1, 2)
    );
}

#[test]
fn refusals_on_a_connected_socket_lose_no_other_datagrams() {
    let connected = bind();
    let other = bind();
    let closed = closed_port();
    connected.connect(closed).expect("the address is valid");
    let mut setup = Setup::new(Clock::new());
    let a = setup.add_socket(connected, SocketOptions::default());
    let b = setup.add_socket(other, SocketOptions::default());
    let mut datapath = Linux::open(setup).expect("the sockets are valid");
    let open = datapath.local_address(b);

    let mut received = ReceiveBatch::new();
    // The kernel rate-limits these errors, so their number varies. The tests in `sender` cover each
    // one.
    for i in 0..10 {
        let mut batch = TransmitBatch::new();
        batch.push_many(a, &[closed, open], Bytes::from(vec![i]));
        datapath
            .transmit(&mut batch)
            .expect("the sockets are usable");
        assert_eq!(
            datapath
                .receive(a, 10, &mut received)
                .expect("the socket is usable"),
            0
        );
    }

    receive_all(&mut datapath, b, 10, &mut received);
    assert!(received.iter().map(|received| received.bytes[0]).eq(0..10));
}

#[test]
fn deferred_datagrams_do_not_end_a_wait() {
    let (mut datapath, id) = single(Duration::ZERO);
    let own = datapath.local_address(id);
    let mut received = ReceiveBatch::new();
    for round in 1..=3 {
        datapath.defer(id, true);
        send(&mut datapath, id, own, 1, 5);
        let soon = datapath.clock.now() + Duration::from_micros(300);
        assert_eq!(
            datapath
                .wait(Some(soon))
                .expect("the sockets can be polled"),
            Wake::Deadline
        );
        assert!(datapath.readable(id));
        assert_eq!(
            datapath
                .receive(id, 9, &mut received)
                .expect("the socket is usable"),
            1
        );

        send(&mut datapath, id, own, 1, 5);
        datapath.defer(id, false);
        wait_readable(&mut datapath);
        assert_eq!(
            datapath
                .receive(id, 9, &mut received)
                .expect("the socket is usable"),
            1
        );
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
fn faults_apply_to_real_sockets() {
    use crate::Queues;
    use crate::fault::{Faults, Faulty};

    let Pair { left, right, a, b } = pair(SocketOptions::default());
    let to = right.local_address(b);
    let deadline = right.clock.now() + GUARD;
    let mut left = Faulty::new(
        left.sender(),
        1,
        Faults {
            transmit_duplication: 1.0,
            ..Faults::NONE
        },
    );
    let mut right = Faulty::<Box<dyn Datapath>>::new(
        Box::new(right),
        2,
        Faults {
            receive_loss: 0.5,
            ..Faults::NONE
        },
    );

    let mut batch = TransmitBatch::new();
    batch.push_many(a, &[to; 100], Bytes::from_static(b"twice"));
    left.transmit(&mut batch).expect("the sockets are usable");
    assert_eq!(left.fault_counters(a).transmitted_datagrams_duplicated, 100);

    let mut received = ReceiveBatch::new();
    let mut taken = 0;
    while taken < 200 {
        assert_eq!(
            right
                .inner_mut()
                .wait(Some(deadline))
                .expect("the sockets can be polled"),
            Wake::Readable
        );
        taken += right
            .receive(b, 30, &mut received)
            .expect("the socket is usable");
    }

    let lost = right.fault_counters(b).received_datagrams_lost;
    assert!(lost > 0);
    assert_eq!(received.len() as u64, 200 - lost);
}

struct Pair {
    left: Linux,
    right: Linux,
    a: SocketId,
    b: SocketId,
}

fn pair(options: SocketOptions) -> Pair {
    let clock = Clock::new();
    let make = || {
        let mut setup = Setup::new(clock);
        let id = setup.add_socket(bind(), options);
        (Linux::open(setup).expect("the sockets are valid"), id)
    };
    let (left, a) = make();
    let (right, b) = make();
    Pair { left, right, a, b }
}

fn single(spin: Duration) -> (Linux, SocketId) {
    let mut setup = Setup::new(Clock::new());
    setup.set_spin(spin);
    let id = setup.add_socket(bind(), SocketOptions::default());
    (Linux::open(setup).expect("the sockets are valid"), id)
}

fn bind() -> UdpSocket {
    UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("loopback can be bound")
}

/// Returns a currently unbound port. If another process binds it, it only gets a few stray bytes.
fn closed_port() -> Address {
    Address::from(bind().local_addr().expect("the socket is bound"))
}

fn send(datapath: &mut impl Datapath, socket: SocketId, to: Address, count: usize, len: usize) {
    let mut batch = TransmitBatch::new();
    for _ in 0..count {
        batch.push(socket, to, Bytes::from(vec![7; len]));
    }
    datapath
        .transmit(&mut batch)
        .expect("the sockets are usable");
}

fn wait_readable(datapath: &mut Linux) {
    let deadline = datapath.clock.now() + GUARD;
    assert_eq!(
        datapath
            .wait(Some(deadline))
            .expect("the sockets can be polled"),
        Wake::Readable
    );
}

/// Receives until `batch` has `count` datagrams, and checks that there are no more.
fn receive_all(datapath: &mut Linux, socket: SocketId, count: usize, batch: &mut ReceiveBatch) {
    while batch.len() < count {
        wait_readable(datapath);
        datapath
            .receive(socket, count + 1, batch)
            .expect("the socket is usable");
    }
    assert_eq!(batch.len(), count);
}
