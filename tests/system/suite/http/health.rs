//! Health probes need no token, and readiness tracks the cluster.

use std::io::{Read, Write};

use system_tests::{Scratch, Up, run, signal, until};

use super::access::replace;
use super::server::Server;

/// Probes like a load balancer: without a token, and with a host name unknown to the server.
fn probe(server: &Server, request: &str) -> u16 {
    let mut stream = server.connect();
    write!(
        stream,
        "{request} HTTP/1.1\r\nhost: 10.1.2.3:8080\r\nconnection: close\r\n\r\n"
    )
    .unwrap();
    let mut reply = String::new();
    stream.read_to_string(&mut reply).unwrap();
    reply
        .split(' ')
        .nth(1)
        .and_then(|status| status.parse().ok())
        .expect(&reply)
}

fn until_readiness_is(server: &Server, status: u16) {
    until(&format!("/readyz answers {status}"), || {
        probe(server, "GET /readyz") == status
    });
}

#[test]
fn a_server_is_ready_while_a_majority_runs_and_alive_without_one() {
    let up = Up::start(&["--app", "counter"]);
    let server = Server::start(&up, "counter");
    until_readiness_is(&server, 200);
    assert_eq!(probe(&server, "HEAD /livez"), 200);
    assert_eq!(probe(&server, "POST /readyz"), 405);
    assert_eq!(probe(&server, "GET /limits"), 403);

    for id in 1..=2 {
        assert!(signal(up.pid(id), libc::SIGSTOP));
    }
    until_readiness_is(&server, 503);
    assert_eq!(probe(&server, "GET /livez"), 200);

    for id in 1..=2 {
        assert!(signal(up.pid(id), libc::SIGCONT));
    }
    until_readiness_is(&server, 200);
}

#[test]
fn a_server_with_tokens_is_ready_while_any_of_its_keys_works() {
    let up = Up::start(&["--app", "counter"]);
    let scratch = Scratch::new();
    let source = up.config().key_source();
    let own = source
        .path()
        .and_then(|path| path.to_str())
        .expect("the cluster has a key file");
    let other = scratch.path("other");
    run(["key", "new", &other]).good();
    for (name, cluster) in [("foreign", other.as_str()), ("reader", own)] {
        run([
            "key",
            "client",
            name,
            "--read",
            "--cluster",
            cluster,
            "--out",
            &scratch.path(name),
        ])
        .good();
    }
    let tokens = scratch.path("tokens");
    replace(
        &tokens,
        "token-of-a-stranger foreign\ntoken-of-a-reader-0 reader\n",
        0o600,
    );

    let server = Server::with(&up, "counter", 4096, &["--tokens", &tokens]);
    until_readiness_is(&server, 200);
    replace(&tokens, "unusable", 0o600);
    until_readiness_is(&server, 503);
}
