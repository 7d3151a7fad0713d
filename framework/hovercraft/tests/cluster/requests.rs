//! Request execution: exactly-once semantics, large and invalid requests, and service panics.

use std::net::UdpSocket;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use hovercraft::node::NodeErrorKind;
use hovercraft_config::{ClientOptions, FanOut, Threads};
use hovercraft_control::admin::Operator;
use hovercraft_core::{Mode, NodeId, Position};
use hovercraft_runtime::client::{CallErrorKind, Class, Client, Executed};

use crate::harness::{Cluster, GUARD, counter, failure, number};
use crate::ledger::Ledger;

#[test]
fn mode_unreplicated_executes_requests() {
    let cluster = Cluster::start(1, |config| {
        config.mode = Mode::Unreplicated;
        config.fan_out = FanOut::Unicast;
    });
    let mut client = cluster.client();
    assert_eq!(number(client.call(b"add a 2")), 2);
    assert_eq!(number(client.call_as(Class::Read, b"get a")), 2);
    let status = cluster.status(0);
    assert_eq!(
        (&status.mode[..], &status.service[..]),
        ("unreplicated", "ledger")
    );
}

#[test]
fn a_status_may_be_longer_than_the_replies_of_the_service() {
    let cluster = Cluster::start(1, |config| {
        config.fan_out = FanOut::Unicast;
        config.limits.reply_max = 100;
    });
    assert_eq!(cluster.status(0).service, "ledger");
}

#[test]
fn many_requests_in_flight_are_each_executed_once() {
    let cluster = Cluster::start(3, |config| {
        config.fan_out = FanOut::Unicast;
        config.timing.tolerate_stalls();
    });

    let mut client = cluster.pipelined();
    let total = 3000;
    let mut replies = Vec::new();
    let mut submitted = 0;
    while replies.len() < total {
        while submitted < total && client.submit(b"add a 1").is_ok() {
            submitted += 1;
        }
        for completion in client.wait(GUARD).unwrap() {
            replies.push(number(completion.result));
        }
    }

    replies.sort_unstable();
    assert!(
        replies.into_iter().eq(1..=total as u64),
        "a write was lost or executed twice"
    );
    assert_eq!(client.outstanding(), 0);
    assert!(client.position() > Position::default());

    cluster.converge();
    // Every node has executed all writes and answered some of them.
    let statuses = cluster.statuses();
    for status in &statuses {
        assert_eq!(counter(status, "applier.writes_applied"), total as u64);
        assert!(
            counter(status, "applier.replies_sent") > 0,
            "node {} has sent no reply",
            status.node
        );
        assert_eq!(
            counter(status, "socket.datagrams_dropped_too_long.requests"),
            0
        );
    }
}

#[test]
fn each_read_is_executed_once() {
    let cluster = Cluster::start(3, |config| {
        config.fan_out = FanOut::Unicast;
        config.timing.tolerate_stalls();
    });
    let mut client = cluster.client();
    assert_eq!(number(client.call(b"add a 1")), 1);
    for _ in 0..100 {
        assert_eq!(number(client.call_as(Class::Read, b"get a")), 1);
    }

    // A read that was retransmitted after its reply may still be in progress.
    cluster.until(|| {
        let statuses = cluster.statuses();
        let sum = |name: &str| {
            statuses
                .iter()
                .map(|status| counter(status, name))
                .sum::<u64>()
        };
        let queries = sum("applier.reads_executed");
        let again = sum("node.reads_ordered_again");
        assert!(
            queries <= 100 + again,
            "{queries} reads executed, {again} ordered again"
        );
        queries == 100 + again
    });
}

#[test]
fn long_requests_and_replies_use_several_datagrams() {
    let cluster = Cluster::start_unicast(3);
    let mut client = cluster.client();
    let long = "x".repeat(50_000);
    let Ok(reply) = client.call(format!("echo {long}").as_bytes()) else {
        panic!("no reply")
    };
    assert!(reply == long.as_bytes());

    // The client rejects a request one byte over the limit without sending it.
    let limit = cluster.config.limits.request_max;
    let too_large = client.call(&vec![b'x'; limit + 1]).unwrap_err();
    assert_eq!(
        (too_large.kind(), too_large.executed()),
        (CallErrorKind::RequestTooLarge, Executed::No)
    );
    assert!(
        too_large.reason().contains(&format!("{limit} bytes")),
        "{too_large}"
    );

    // If the client doesn't know the limit, the nodes reject it.
    let mut unlimited = Client::<Bytes>::connect(&ClientOptions {
        request_max: 2 * limit,
        ..cluster.options()
    })
    .unwrap();
    assert_eq!(unlimited.call(&vec![b'x'; limit + 1]), Err(too_large));
    assert_eq!(number(unlimited.call(b"add a 1")), 1);
}

#[test]
fn requests_survive_lost_and_duplicated_datagrams() {
    for threads in [Threads::One, Threads::Two] {
        let cluster = Cluster::start(3, |config| {
            config.fan_out = FanOut::Unicast;
            config.threads = threads;
            config.faults.loss = 0.05;
            config.faults.duplicate = 0.05;
        });

        let mut client = cluster.pipelined();
        let mut replies = Vec::new();
        for _ in 0..500 {
            client.submit(b"add a 1").unwrap();
        }
        while client.outstanding() > 0 {
            replies.extend(
                client
                    .wait(GUARD)
                    .unwrap()
                    .into_iter()
                    .map(|completion| number(completion.result)),
            );
        }

        replies.sort_unstable();
        assert!(
            replies.into_iter().eq(1..=500),
            "a write was lost or executed twice"
        );

        cluster.converge();
        let statuses = cluster.statuses();
        let sum = |name: &str| {
            statuses
                .iter()
                .map(|status| counter(status, name))
                .sum::<u64>()
        };
        assert!(sum("faults.received_datagrams_lost.group_requests") > 0);
        assert!(sum("faults.received_datagrams_duplicated.peers") > 0);

        // In a burst, retransmissions may arrive before the Append, so use single writes to make
        // nodes fetch bodies.
        let mut client = cluster.client();
        cluster.until(|| {
            for _ in 0..20 {
                assert_eq!(number(client.call(b"add a 0")), 500);
            }
            cluster
                .statuses()
                .iter()
                .any(|status| counter(status, "node.bodies_fetched") > 0)
        });
    }
}

#[test]
fn invalid_datagrams_are_counted_and_ignored() {
    let cluster = Cluster::start_unicast(3);
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let garbage: [&[u8]; 6] = [
        b"",
        b"x",
        &[0xcc; 8],
        &[0xcc; 64],
        &[0; 1400],
        &[0xff; 3000],
    ];

    for entry in &cluster.config.nodes {
        for address in [entry.requests, entry.group_requests.unwrap(), entry.peers] {
            for bytes in garbage {
                socket.send_to(bytes, address).unwrap();
            }
        }
    }

    let mut client = cluster.client();
    assert_eq!(number(client.call(b"add a 1")), 1);
    cluster.until(|| {
        cluster.statuses().iter().all(|status| {
            counter(status, "socket.datagrams_dropped_too_long.requests") == 1
                && counter(status, "socket.datagrams_dropped_too_long.group_requests") == 1
                && counter(status, "protector.packets_refused_unsealed") >= 15
        })
    });
}

#[test]
fn a_sessionless_request_is_answered_in_the_format_of_the_published_implementation() {
    let cluster = Cluster::start(3, |config| {
        config.fan_out = FanOut::Unicast;
        config.sessionless_clients = true;
        // The requests below are sent only once, so an election could lose them.
        config.timing.tolerate_stalls();
    });
    let mut client = cluster.client();
    assert_eq!(number(client.call(b"add a 5")), 5);

    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(GUARD)).unwrap();
    for (rid, policy, body) in [(0x0102_u16, 2, "add a 1"), (0x0103, 3, "get a")] {
        // Single-packet request header: magic, header size, type and policy, flags (first and
        // last), rid, packet count.
        let [high, low] = rid.to_be_bytes();
        let request = [&[0xcc, 8, policy, 0xc0, high, low, 0, 1], body.as_bytes()].concat();
        for entry in &cluster.config.nodes {
            socket
                .send_to(&request, entry.group_requests.unwrap())
                .unwrap();
        }

        let mut buffer = [0; 2048];
        let (len, _) = socket.recv_from(&mut buffer).unwrap();
        let answer = &buffer[..len];
        assert_eq!(
            (answer[0], answer[1], answer[2] >> 4, answer[3]),
            (0xcc, 8, 1, 0xc0),
            "{answer:x?}"
        );
        assert_eq!((&answer[4..6], &answer[8..]), (&[high, low][..], &b"6"[..]));
    }
}

#[test]
fn a_write_that_panics_fails_and_the_group_continues() {
    for threads in [Threads::One, Threads::Two] {
        let cluster = Cluster::start(3, |config| {
            config.fan_out = FanOut::Unicast;
            config.threads = threads;
        });
        let mut client = cluster.client();
        assert_eq!(number(client.call(b"add a 5")), 5);

        assert_eq!(
            failure(client.call(b"panic now")),
            (CallErrorKind::WriteFailed, Executed::No)
        );
        assert_eq!(number(client.call(b"add a 1")), 6);
        cluster.converge();
    }
}

#[test]
fn a_call_stands_if_a_follower_got_further_into_its_bundle() {
    let has_started = AtomicBool::new(false);
    let service = move || Ledger {
        is_fixed: !has_started.swap(true, Ordering::Relaxed),
        ..Ledger::default()
    };
    let cluster = Cluster::with_service(
        3,
        |config| {
            config.fan_out = FanOut::Unicast;
            // Node 1 must not become the leader.
            config.timing.tolerate_stalls();
        },
        service,
    );
    let mut operator = Operator::connect(&cluster.options()).unwrap();
    operator.transfer(Some(NodeId(2)), GUARD).unwrap();

    let mut client = cluster.pipelined();
    client.submit(b"panic unfixed").unwrap();
    client.submit(b"panic now").unwrap();
    let mut results = Vec::new();
    cluster.until(|| {
        let done = client.wait(Duration::from_millis(10)).unwrap();
        results.extend(done.into_iter().map(|done| done.result));
        results.len() == 2
    });

    results.sort_by_key(Result::is_ok);
    assert_eq!(number(results.remove(1)), 1);
    assert_eq!(failure(results.remove(0)).0, CallErrorKind::WriteFailed);
    cluster.converge();
}

#[test]
fn a_panic_in_a_state_machine_is_not_skipped_while_a_member_is_silent() {
    let mut cluster = Cluster::start_unicast(3);
    let mut operator = Operator::connect(&cluster.options()).unwrap();
    operator.transfer(Some(NodeId(2)), GUARD).unwrap();
    cluster.nodes[0] = None;

    let mut client = cluster.pipelined();
    client.submit(b"panic now").unwrap();
    cluster.until(|| {
        assert_eq!(client.wait(Duration::from_millis(10)).unwrap(), []);
        (1..3).all(|node| cluster.status(node).halted.is_some())
    });

    let index = cluster.status(1).halted.unwrap();
    let refused = operator
        .skip(index, Duration::from_secs(3))
        .unwrap_err()
        .to_string();
    assert!(refused.contains("n1 may have executed it"), "{refused}");
    assert!(cluster.status(1).skipped.is_empty());
}

#[test]
fn a_panic_in_apply_stops_a_node_without_a_group() {
    let cluster = Cluster::start(1, |config| {
        config.mode = Mode::Unreplicated;
        config.fan_out = FanOut::Unicast;
    });
    let mut client = cluster.pipelined();
    client.submit(b"panic now").unwrap();
    while cluster.node(0).is_live() {
        assert_eq!(client.wait(Duration::from_millis(10)).unwrap(), []);
        cluster.guard();
    }
    let error = cluster.node(0).blocking_stopped().unwrap_err();
    assert_eq!(
        cluster.node(0).restarts(),
        0,
        "a restart would have lost the state unnoticed"
    );
    assert_eq!(error.kind(), NodeErrorKind::Service, "{error}");
    assert!(error.to_string().contains("key cluster"), "{error}");
    assert!(!error.to_string().contains("panic now"), "{error}");
}

#[test]
fn a_panic_in_query_becomes_an_error_reply() {
    let cluster = Cluster::start_unicast(3);
    let mut client = cluster.client();
    assert_eq!(
        failure(client.call_as(Class::Read, b"get panic")),
        (CallErrorKind::QueryPanicked, Executed::No)
    );
    assert_eq!(number(client.call(b"add a 1")), 1);
}

#[test]
fn a_replica_whose_state_differs_is_repaired() {
    for threads in [Threads::One, Threads::Two] {
        let has_started = AtomicBool::new(false);
        let service = move || {
            let is_first = !has_started.swap(true, Ordering::Relaxed);
            Ledger {
                numbers: [(Bytes::from("b"), u64::from(is_first))].into(),
                ..Ledger::default()
            }
        };
        let cluster = Cluster::with_service(3, |config| config.threads = threads, service);
        assert_eq!(number(cluster.client().call(b"add a 5")), 5);
        cluster.until(|| counter(&cluster.status(0), "node.states_repaired") == 1);
        assert_eq!(number(cluster.client().call(b"add b 2")), 2);
        cluster.converge();
    }
}
