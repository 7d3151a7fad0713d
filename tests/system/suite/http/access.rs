//! Access control: tokens, permissions and TLS.

use std::fs::{self, Permissions};
use std::io::Write;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use hovercraft::{ClusterConfig, client_key_of};
use hovercraft_config::Durability;
use hovercraft_control::metrics::MetricsServer;
use prerequisites::{holds, require, runs};
use serde_json::json;
use system_tests::nodes::Nodes;
use system_tests::{Scratch, Up, program, run, unicast_config, until};

use super::server::{Server, parse};
use crate::doctor::wrapper;
use crate::samples::restore_commit_00f63028;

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
fn outside_loopback_tokens_and_passwords_need_tls() {
    // The configuration is missing, so a command that passes the check still opens no socket.
    let scratch = Scratch::new();
    let config = scratch.path("missing.toml");
    let is_refused = |command: &str| {
        let finished = run(command.split(' ').chain(["--config", &config]));
        let is_refused = finished.stderr.contains("add --trusted-network");
        assert!(
            is_refused || finished.stderr.contains("missing.toml"),
            "{finished:?}"
        );
        is_refused
    };

    for command in [
        "http --tokens file",
        "redis --user shop=file",
        "redis --password default=file",
        "redis --any-user --sentinel-password file",
    ] {
        let refusals = [
            "0.0.0.0:0",
            "0.0.0.0:0 --trusted-network",
            "0.0.0.0:0 --tls-cert chain --tls-key key",
            "127.0.0.1:0",
        ]
        .map(|more| is_refused(&format!("{command} --listen {more}")));
        assert_eq!(refusals, [true, false, false, false], "{command}");
    }
    for command in ["http --insecure", "redis", "redis --any-user"] {
        assert!(!is_refused(&format!("{command} --listen 0.0.0.0:0")));
    }

    let refusals = ["0.0.0.0:1", "0.0.0.0:1 --trusted-network", "127.0.0.1:1"].map(|more| {
        is_refused(&format!(
            "redis import --source-password file --follow {more}"
        ))
    });
    assert_eq!(refusals, [true, false, false]);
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
    let watch = |token| server.begin(&head(token, "GET /watch?request=Get"), "").1;
    let mut watches = [reader, bob].map(watch);
    assert_eq!(watches.each_mut().map(|watch| watch.next().2), [2, 2]);
    replace(&path, &all, 0o644);
    assert_eq!(add(alice).0, 503, "other users can read the tokens");
    replace(&path, &format!("{bob} bob"), 0o600);
    assert_eq!((add(alice).0, add(bob).0), (401, 200));
    assert_eq!(stream.end(), "refused");
    let [unlisted, listed] = &mut watches;
    assert_eq!(
        server.send(&head(bob, "POST /call"), r#"{"Add": 1}"#).1,
        "3"
    );
    assert_eq!(listed.next().2, 3);
    assert_eq!(unlisted.end(), "refused");

    up.cluster(&["revoke", "bob"]).good();
    let (status, problem) = server.send(&head(bob, "POST /sessions"), "");
    assert!(status == 403 && problem.contains("revoked"), "{problem}");
    let (name, _, last) = listed.next();
    assert!(
        name == "end" && last.to_string().contains("revoked"),
        "{last}"
    );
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

fn may_scrape(server: &MetricsServer, token: &str) -> bool {
    let mut stream = TcpStream::connect(server.address()).expect("the server listens");
    // With an `Origin`, even the server's own user needs a token.
    let headers = format!("Origin: http://example.com\r\nAuthorization: Bearer {token}");
    write!(stream, "GET /metrics HTTP/1.1\r\n{headers}\r\n\r\n").expect("the server reads");
    let reply = std::io::read_to_string(stream).expect("the server replies");
    !reply.starts_with("HTTP/1.1 401 ")
}

/// Follows docs/operations/keys.md#rotating-the-cluster-key.
#[test]
fn callers_keep_their_identity_through_a_key_rotation() {
    let mut cluster = Nodes::new(ClusterConfig {
        durability: Some(Durability::Os),
        ..unicast_config(1)
    });
    let start = |cluster: &mut Nodes| {
        cluster.start_with_options(1, "--app counter");
        cluster.cluster(&["wait", "--timeout", "60"]).good();
    };
    start(&mut cluster);

    let scratch = Scratch::new();
    let key_file = cluster.config.key_file.clone().unwrap();
    let key_file = key_file.to_str().unwrap();
    let key = |arguments: &[&str]| {
        run([&["key"], arguments, &["--cluster", key_file]].concat())
            .good()
            .to_owned()
    };
    let issue = |name: &str| {
        let printed = key(&["client", name, "--out", &scratch.path("new")]);
        let number = format!("(key number {})", client_key_of(name));
        assert!(printed.contains(&number), "{printed}");
        fs::rename(scratch.path("new"), scratch.path(name)).unwrap();
    };
    issue("alice");
    issue("bob");

    let [alice, bob, owner] = TOKENS;
    let tokens = scratch.path("tokens");
    let lines = format!("{alice} alice\n{bob} bob\n{owner} {key_file}\n");
    replace(&tokens, &lines, 0o600);
    let mut command = Command::new(program());
    command.args([
        "http",
        "--listen=127.0.0.1:0",
        "--app=counter",
        "--timeout=60",
    ]);
    command
        .args(["--tokens", &tokens, "--config"])
        .arg(cluster.path());
    let server = Server::run(command);
    let head =
        |token: &str, path: &str| format!("POST {path} HTTP/1.1\r\nauthorization: Bearer {token}");
    let pay = |token| {
        server.send(
            &(head(token, "/call") + "\r\nidempotency-key: one"),
            r#"{"Add": 1}"#,
        )
    };
    let open = |token| {
        let reply = parse(
            &server
                .send(&head(token, "/sessions"), r#"{"expiry": 120}"#)
                .1,
        );
        let session = reply["session"].as_str().expect("the session is open");
        head(token, &format!("/sessions/{session}/call"))
    };
    assert_eq!([alice, owner].map(|token| pay(token).1), ["1", "2"]);
    let mut sessions = vec![open(alice), open(owner)];
    cluster
        .cluster(&["revoke", "--file", &scratch.path("bob")])
        .good();

    let any = "127.0.0.1:0".parse().unwrap();
    let options = cluster.config.client_options();
    let metrics = MetricsServer::start(any, options.nodes[0].1, options).unwrap();
    let old_token = key(&["metrics"]);

    for step in ["add", "use", "drop"] {
        key(&["replace", step]);
        assert!(may_scrape(&metrics, &key(&["metrics"])), "{step}");
        assert_eq!(may_scrape(&metrics, &old_token), step != "drop", "{step}");
        cluster.stop(1);
        start(&mut cluster);

        if step == "use" {
            assert_eq!(pay(bob).0, 403, "the old key is still revoked");
            issue("alice");
            issue("bob");
            sessions.push(open(bob));
            // Later settings still list the old key, which must not end the new one's session.
            cluster.cluster(&["set", "seed=7"]).good();
        }
        assert_eq!(
            [alice, owner].map(|token| pay(token).1),
            ["1", "2"],
            "{step}"
        );
        for session in &sessions {
            assert_eq!(server.send(session, "Get"), (200, "2".into()), "{step}");
        }
    }

    until("the revocation is forgotten", || {
        let listed = cluster.cluster(&["revoke", "alice", "--json"]).json();
        listed["revoked"] == json!([client_key_of("alice")])
    });
}

/// Both have sessions, idempotency keys and a revocation, all with 32-bit key numbers.
#[test]
fn a_backup_and_a_base_of_commit_00f63028_are_restored() {
    for directory in ["backup", "archive"] {
        let (_scratch, config) = restore_commit_00f63028(directory);
        let up = Up::start(&["--app", "counter", "--config", &config]);
        let server = Server::start(&up, "counter");
        assert_eq!(server.send("POST /call HTTP/1.1", r#"{"Add": 1}"#).1, "121");
    }
}

/// The sample was recorded on 2027-01-02 at 17:16 UTC, and a restore counts the time since then.
#[test]
#[ignore = "second tier"]
fn the_idempotency_keys_of_commit_00f63028_last_for_a_day_from_their_write() {
    let faketime =
        "env LD_PRELOAD=/usr/$LIB/faketime/libfaketimeMT.so.1 DONT_FAKE_MONOTONIC=1 TZ=UTC";
    let Some(faketime) = wrapper("faketime", faketime) else {
        return;
    };
    for (directory, date, reply) in [
        ("backup", "2027-01-03 16:00:00", "100"),
        ("archive", "2027-01-03 16:00:00", "100"),
        ("backup", "2027-01-03 18:00:00", "220"),
    ] {
        let (_scratch, config) = restore_commit_00f63028(directory);
        let mut command = Command::new(&faketime[0]);
        command
            .args(&faketime[1..])
            .arg(program())
            .env("FAKETIME", format!("@{date}"));
        let up = Up::start_program(command, &["--app", "counter", "--config", &config]);
        let server = Server::start(&up, "counter");

        let retry = "POST /call HTTP/1.1\r\nidempotency-key: one";
        assert_eq!(
            server.send(retry, r#"{"Add": 100}"#),
            (200, reply.into()),
            "{directory} on {date}"
        );
    }
}
