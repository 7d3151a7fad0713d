//! Front ends that die or lose their cluster, and clients that fail over to another.

use std::fs;
use std::process::Command;

use system_tests::{Scratch, signal, until};

use super::harness::{CLOSED, Cluster, connect, write_secret};

#[test]
fn a_dead_front_end_takes_no_element_and_its_successor_ends_its_subscriptions() {
    let Some(mut cluster) = Cluster::start(&[]) else {
        return;
    };
    let mut here = cluster.connect();
    let address = cluster.front_end(&[]);
    here.expect("XGROUP CREATE stream group $ MKSTREAM", "OK");
    let waits = [
        ("BLPOP list 0", "RPUSH list a", "[list a]"),
        ("BLMOVE from to LEFT LEFT 0", "RPUSH from b", "b"),
        ("BZPOPMIN zset 0", "ZADD zset 1 c", "[zset c 1]"),
        (
            "XREADGROUP GROUP group me BLOCK 0 STREAMS stream >",
            "XADD stream 1-1 d 1",
            "[[stream [[1-1 [d 1]]]]]",
        ),
    ];
    let wait_at = |address: &str| {
        let clients = waits.map(|(wait, ..)| {
            let mut client = connect(address);
            client.send(wait);
            client
        });
        until("the clients wait", || {
            connect(address).info("blocked_clients") == 4
        });
        clients
    };

    let _doomed = wait_at(&address);
    let mut listener = connect(&address);
    listener.expect("SUBSCRIBE news", "[subscribe");
    cluster.kill_newest();

    // These waiters, at a third front end, are queued behind the dead ones.
    let living = wait_at(&cluster.front_end(&[]));
    for (mut client, (_, push, reply)) in living.into_iter().zip(waits) {
        here.call(push);
        assert_eq!(client.read(), reply);
    }
    connect(&cluster.front_end_at(&address, &[])).expect("PUBLISH news 1", "0");

    // Without a successor, the session expires.
    listener = connect(&address);
    listener.expect("SUBSCRIBE news", "[subscribe");
    signal(cluster.newest(), libc::SIGSTOP);
    until("the subscription has ended", || {
        here.call("PUBSUB NUMSUB news") == "[news 0]"
    });
}

#[test]
fn a_front_end_names_itself_only_while_it_has_a_majority() {
    let Some(mut cluster) = Cluster::start(&[]) else {
        return;
    };
    let scratch = Scratch::new();
    let [data, sentinel] = ["secret", "watcher"]
        .map(|password| write_secret(&scratch.path(password), &format!("{password}\n")));
    let options = [
        "--master-name",
        "shop",
        "--password",
        &format!("default={data}"),
        "--sentinel-password",
        &sentinel,
    ];
    let address = cluster.front_end(&options);
    let ask = || connect(&address).call("AUTH watcher\nSENTINEL get-master-addr-by-name shop");
    let named = format!("[{}]", address.replace(':', " "));
    assert_eq!(ask(), named);
    let [mut idle, mut waiter] = [(); 2].map(|()| connect(&address));
    idle.expect("SENTINEL masters", "NOAUTH");
    idle.expect("AUTH watcher\nGET a", "NOAUTH");
    idle.expect("AUTH secret\nROLE", "[master");
    waiter.expect("AUTH secret", "OK");
    waiter.send("BLPOP jobs 0");

    let majority = [1, 2].map(|id| cluster.up.pid(id));
    for node in majority {
        signal(node, libc::SIGSTOP);
    }
    assert_eq!(idle.read(), CLOSED);
    assert!(waiter.read().starts_with("ERR") && waiter.read() == CLOSED);
    assert_eq!(ask(), "nil");
    let mut late = connect(&address);
    late.expect(
        "AUTH secret\nGET a",
        "LOADING this front end cannot reach its cluster",
    );
    assert_eq!(late.read(), CLOSED);

    for node in majority {
        signal(node, libc::SIGCONT);
    }
    until("the front end names itself again", || ask() == named);
    until("it serves again", || {
        connect(&address).call("AUTH secret\nRPUSH other a") == "1"
    });
}

#[test]
fn tls_carries_long_values_and_follows_a_replaced_certificate() {
    prerequisites::require!("openssl", prerequisites::runs("openssl version"));
    let Some(mut cluster) = Cluster::start(&["--nodes", "1"]) else {
        return;
    };
    let scratch = Scratch::new();
    let [chain, key, old] = ["chain", "key", "old"].map(|name| scratch.path(name));
    let certify = || {
        let mut openssl = Command::new("openssl");
        openssl.args(
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=redis"
                .split(' '),
        );
        assert!(
            openssl
                .args(["-out", &chain, "-keyout", &key])
                .output()
                .unwrap()
                .status
                .success()
        );
    };

    certify();
    fs::copy(&chain, &old).unwrap();
    let address = cluster.front_end(&["--tls-cert", &chain, "--tls-key", &key]);
    let value = "x".repeat(1_000_000);
    let input = format!(
        "*3\r\n$3\r\nSET\r\n$1\r\na\r\n${}\r\n{value}\r\nGET a\r\nQUIT\r\n",
        value.len()
    );
    let input = write_secret(&scratch.path("input"), &input);

    let works_with = |trusted: &str| {
        let mut openssl = Command::new("openssl");
        openssl.args([
            "s_client",
            "-quiet",
            "-verify_return_error",
            "-connect",
            &address,
            "-CAfile",
            trusted,
        ]);
        let output = openssl
            .stdin(fs::File::open(&input).unwrap())
            .output()
            .unwrap();
        output.status.success()
            && output.stdout == format!("+OK\r\n${}\r\n{value}\r\n+OK\r\n", value.len()).as_bytes()
    };

    assert!(works_with(&old));
    certify();
    until("the new certificate is in use", || works_with(&chain));
    assert!(!works_with(&old));
    assert_ne!(connect(&address).call("PING"), "PONG");
}
