//! Compares the front end with plain Redis for connections that read late, never read or close
//! early.

use std::io::{Read as _, Write as _};
use std::net::Shutdown;

use system_tests::{Scratch, until};

use super::harness::{CLOSED, Cluster, Plain, connect};

/// Calls `script` with the address of plain Redis, of a default front end, and of one with
/// `--any-user`.
fn side_by_side(script: impl Fn(&str)) {
    let Some(mut cluster) = Cluster::start(&["--nodes", "1"]) else {
        return;
    };
    let scratch = Scratch::new();
    let plain = Plain::start(&scratch, "unused.rdb");
    for address in [
        &plain.address,
        &cluster.address(),
        &cluster.front_end(&["--any-user"]),
    ] {
        connect(address).expect("FLUSHALL\nSETRANGE long 99999 x", "100000");
        script(address);
    }
}

#[test]
#[ignore = "second tier"]
fn a_pipeline_that_is_sent_before_any_reply_is_read_ends() {
    side_by_side(|address| {
        // The replies overflow the connection's output buffer, and the remaining commands the
        // kernel's buffers.
        let mut client = connect(address);
        let value = "x".repeat(50_000);
        client.send(&("GET long\n".repeat(450) + &format!("SET a {value}\n").repeat(400) + "PING"));
        for _ in 0..450 {
            assert_eq!(client.read().len(), 100_000);
        }
        for _ in 0..400 {
            assert_eq!(client.read(), "OK");
        }
        assert_eq!(client.read(), "PONG");

        client
            .send(&("GET long\n".repeat(120) + "QUIT\n" + &format!("SET a {value}\n").repeat(400)));
        assert_eq!(client.read().len(), 100_000);
    });
}

#[test]
#[ignore = "second tier"]
fn the_commands_of_a_client_that_reads_late_take_effect_before_it_does() {
    side_by_side(|address| {
        let [mut late, mut other] = [(); 2].map(|()| connect(address));
        late.send(&("GET long\n".repeat(500) + "RPUSH done 1"));
        other.expect("BLPOP done 0", "[done 1]");
        for _ in 0..500 {
            assert_eq!(late.read().len(), 100_000);
        }
        assert_eq!(late.read(), "1");
    });
}

#[test]
fn a_connection_that_is_closed_half_or_early_behaves_as_with_redis() {
    side_by_side(|address| {
        let mut other = connect(address);
        let mut half = connect(address);
        half.socket()
            .write_all(b"INCR n\r\nINCR n\r\n*2\r\n$4\r\nINCR\r\n$1\r\nn")
            .unwrap();
        half.socket().shutdown(Shutdown::Write).unwrap();
        assert_eq!([half.read(), half.read(), half.read()], ["1", "2", CLOSED]);

        let mut early = connect(address);
        early.expect("PING", "PONG");
        early.send(&"INCR n\n".repeat(1000));
        drop(early);
        until("its commands are executed", || {
            other.call("GET n") == "1002"
        });

        // This client's EOF is queued behind more input than the kernel buffers.
        let mut blocked = connect(address);
        blocked.send("BLPOP jobs 0");
        until("the client waits", || other.info("blocked_clients") == 1);
        blocked.send(&format!("ECHO {}\n", "x".repeat(50_000)).repeat(400));
        drop(blocked);
        until("its wait has ended", || other.info("blocked_clients") == 0);
        other.expect("RPUSH jobs a\nLLEN jobs", "1");
    });
}

#[test]
#[ignore = "second tier"]
fn a_client_that_never_reads_is_closed_and_no_other() {
    let Some(cluster) = Cluster::start(&["--nodes", "1"]) else {
        return;
    };
    let [mut deaf, mut other] = [(); 2].map(|()| cluster.connect());
    deaf.expect("SETRANGE long 499999 x", "500000");
    deaf.send(&("GET long\n".repeat(600) + "SET done 1"));
    // Wait in small steps, so that none times out on a starved machine.
    for count in (50..=500).step_by(50) {
        until("the replies pile up", || {
            other.info("keyspace_hits") >= count || other.info("evicted_clients") == 1
        });
    }
    assert!(
        other.info("keyspace_hits") >= 250,
        "the client is not closed early"
    );
    until("the client is closed", || {
        other.info("evicted_clients") == 1
    });
    let mut replies = Vec::new();
    _ = deaf.socket().read_to_end(&mut replies);
    assert!(replies.len() < 100_000_000);
    other.expect("GET done", "nil");
}
