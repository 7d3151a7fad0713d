//! Access control: tokens, permissions and TLS.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use prerequisites::{holds, require, runs};
use serde_json::json;
use system_tests::{Scratch, Up, run};

use super::server::{Server, parse};

const TOKENS: [&str; 3] = [
    "token-of-alice-0123",
    "token-of-bob-012345",
    "token-of-a-reader-0",
];

/// Atomically replaces a secret file.
pub(super) fn replace(path: &str, text: &str, mode: u32) {
    let new = format!("{path}.new");
    fs::write(&new, text).expect("the file can be written");
    fs::set_permissions(&new, Permissions::from_mode(mode)).expect("the file is ours");
    fs::rename(new, path).expect("the file can be renamed");
}

#[test]
fn a_get_request_never_writes() {
    let up = Up::start(&["--app", "counter"]);
    let server = Server::start(&up, "counter");
    assert_eq!(
        server
            .send("GET /events?request=%7B%22Add%22:1%7D HTTP/1.1", "")
            .0,
        405
    );
    assert_eq!(
        server
            .begin("POST /events HTTP/1.1", r#"{"Add": 5}"#)
            .1
            .next(),
        ("reply".into(), None, json!(5))
    );
}

#[test]
fn outside_loopback_the_server_needs_tokens() {
    let refused = run(["http", "--listen", "0.0.0.0:0", "--any-user"]);
    assert!(refused.bad(2).contains("--tokens"), "{refused:?}");
}

#[test]
fn a_token_gives_only_what_its_key_has() {
    let up = Up::start(&["--app", "counter"]);
    let scratch = Scratch::new();
    let source = up.config().key_source();
    let cluster = source
        .path()
        .and_then(|path| path.to_str())
        .expect("the cluster has a key file");
    for (name, more) in [("alice", &[][..]), ("bob", &[]), ("reader", &["--read"])] {
        run([
            &[
                "key",
                "client",
                name,
                "--cluster",
                cluster,
                "--out",
                &scratch.path(name),
            ],
            more,
        ]
        .concat())
        .good();
    }

    let path = scratch.path("tokens");
    let [alice, bob, reader] = TOKENS;
    let all = format!("{alice} alice\n{bob} bob\n{reader} reader\n");
    replace(&path, &all, 0o600);
    let server = Server::with(&up, "counter", 4096, &["--tokens", &path]);
    let head =
        |token: &str, line: &str| format!("{line} HTTP/1.1\r\nauthorization: Bearer {token}");
    let add = |token| {
        server.send(
            &(head(token, "POST /call") + "\r\nidempotency-key: one"),
            r#"{"Add": 1}"#,
        )
    };

    assert_eq!(
        (server.call(&json!("Get")).0, add("token-of-a-stranger").0),
        (401, 401)
    );
    assert_eq!(server.send("GET /openapi.json HTTP/1.1", "").0, 401);
    assert_eq!(
        [alice, bob, alice, bob].map(|token| add(token).1),
        ["1", "2", "1", "2"]
    );
    let (status, problem) = add(reader);
    assert_eq!(
        (status, &parse(&problem)["executed"]),
        (403, &json!("no")),
        "{problem}"
    );

    let session = parse(
        &server
            .send(&head(alice, "POST /sessions"), r#"{"expiry": 120}"#)
            .1,
    )["session"]
        .clone();
    let line = format!(
        "POST /sessions/{}/call",
        session.as_str().expect("the session is open")
    );
    assert_eq!(
        [bob, alice].map(|token| server.send(&head(token, &line), "Get").0),
        [404, 200]
    );

    let mut stream = server.begin(&head(reader, "GET /events?request=Get"), "").1;
    assert_eq!(stream.next().2, 2);
    replace(&path, &all, 0o644);
    assert_eq!(add(alice).0, 503, "other users can read the tokens");
    replace(&path, &format!("{bob} bob"), 0o600);
    assert_eq!((add(alice).0, add(bob).0), (401, 200));
    assert_eq!(stream.end(), "refused");

    up.cluster(&["revoke", "bob"]).good();
    let (status, problem) = server.send(&head(bob, "POST /sessions"), "");
    assert!(status == 403 && problem.contains("revoked"), "{problem}");
}

#[test]
fn tls_uses_the_present_certificate() {
    /// Connects, trusting only the given certificate, and prints the reply.
    const CLIENT: &str = r#"
import socket, ssl, sys
raw = socket.create_connection(("127.0.0.1", int(sys.argv[1].split(":")[1])), timeout=60)
tls = ssl.create_default_context(cafile=sys.argv[2]).wrap_socket(raw, server_hostname="api.example")
tls.sendall(b"POST /call HTTP/1.1\r\nhost: api.example\r\ncontent-length: 3\r\n\r\nGet")
print(tls.recv(4096))"#;
    let up = Up::start(&["--app", "counter"]);
    let scratch = Scratch::new();
    let [chain, key, old] = ["chain", "key", "old"].map(|name| scratch.path(name));
    let issue = || {
        let options =
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test -addext";
        let mut command = Command::new("openssl");
        command.args(options.split(' ')).args([
            "subjectAltName=DNS:api.example",
            "-out",
            &chain,
            "-keyout",
            &key,
        ]);
        command.output().is_ok_and(|output| output.status.success())
    };

    require!("python3", runs("python3 -m ssl"));
    require!(
        "openssl",
        holds(issue(), "`openssl req` cannot issue a certificate")
    );
    let server = Server::with(
        &up,
        "counter",
        4096,
        &["--tls-cert", &chain, "--tls-key", &key],
    );

    let is_served = |trusted: &str| {
        let output = Command::new("python3")
            .args(["-c", CLIENT, &server.address, trusted])
            .output();
        output
            .expect("Python has started before")
            .stdout
            .starts_with(b"b'HTTP/1.1 200")
    };

    let _silent = server.connect();
    assert!(is_served(&chain));
    fs::copy(&chain, &old).expect("the file can be copied");
    replace(&key, "half of a replacement", 0o600);
    assert!(is_served(&old));
    assert!(issue() && is_served(&chain) && !is_served(&old));
}
