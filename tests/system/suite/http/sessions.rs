//! Sessions give each HTTP caller its own client identity.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use system_tests::{Process, Up, signal, until};

use super::server::Server;

/// Duration of all leases. A new cluster grants no locks for this long.
const LEASE_S: u64 = 10;

/// Starts a lock service and its server, and waits until the service grants locks.
fn lock_service() -> (Up, Server) {
    let up = Up::start(&["--app", "locks"]);
    let server = Server::start(&up, "locks");
    let probe = server.open_session(120);
    until("earlier leases are over", || {
        server
            .reply(&probe, &claim("probe", false))
            .get("Held")
            .is_some()
    });
    assert_eq!(server.send(&format!("DELETE {probe} HTTP/1.1"), "").0, 204);
    (up, server)
}

fn claim(name: &str, wait: bool) -> Value {
    let lease = json!({ "secs": LEASE_S, "nanos": 0 });
    json!({ "Claim": { "name": name, "owner": "test", "lease": lease, "wait": wait } })
}

fn release(name: &str) -> Value {
    json!({ "Release": { "name": name } })
}

/// Returns the first held lock.
fn first_lock(server: &Server) -> Value {
    server.reply("", &json!({ "List": { "after": null } }))["Locks"][0].clone()
}

#[test]
fn two_callers_never_hold_one_lock() {
    let (up, server) = lock_service();
    let other = Server::start(&up, "locks");
    assert_eq!(
        server.reply("", &claim("a", false)),
        json!({ "Refused": "NoSession" })
    );
    let [first, second] = [(); 2].map(|()| server.open_session(120));

    let keyed = |path: &str| {
        server.send(
            &format!("POST {path}/call HTTP/1.1\r\nidempotency-key: mine"),
            &claim("a", false).to_string(),
        )
    };
    let held = keyed(&first);
    assert!(held.1.contains("Held") && keyed(&first) == held, "{held:?}");
    assert_eq!(
        keyed(&second).0,
        422,
        "the reply is true only in the first session"
    );

    assert_eq!(server.reply(&second, &claim("a", false)), "Busy");
    assert_eq!(
        [&second, ""].map(|path| server.reply(path, &release("a"))),
        ["NotClaimed"; 2]
    );
    assert_eq!(
        other
            .send(
                &format!("POST {first}/call HTTP/1.1"),
                &release("a").to_string()
            )
            .0,
        404
    );
    assert_eq!(
        server
            .send(&format!("POST {first}/keep-alive HTTP/1.1"), "")
            .0,
        204
    );

    assert_eq!(server.send(&format!("DELETE {first} HTTP/1.1"), "").0, 204);
    assert!([404, 410].contains(&keyed(&first).0));
    assert!(
        server
            .reply(&second, &claim("a", false))
            .get("Held")
            .is_some()
    );

    // A stopping server must not release locks, because its callers still rely on their leases.
    let mut stream = server.begin(&format!("GET {second}/events HTTP/1.1"), "").1;
    let mut server = server;
    signal(server.process.pid(), libc::SIGTERM);
    assert_eq!(stream.end(), "stopping");
    assert!(server.process.wait().expect("the process ends").success());
    assert_eq!(first_lock(&other)["name"], "a");
}

#[test]
fn a_caller_that_vanishes_loses_its_session_and_keeps_its_lease() {
    let (_up, server) = lock_service();
    let (_, mut holder) = server.begin("POST /events HTTP/1.1", &claim("a", false).to_string());
    assert!(holder.next().2.get("Held").is_some());
    let waiter = server.open_session(3);
    assert_eq!(server.reply(&waiter, &claim("a", true)), "Waiting");

    assert_eq!(
        server
            .begin(&format!("GET {waiter}/events HTTP/1.1"), "")
            .1
            .end(),
        "expired"
    );

    drop(holder);
    server.until_empty();
    let lock = first_lock(&server);
    assert_eq!((&lock["name"], &lock["waiting"]), (&json!("a"), &json!(0)));
    assert_eq!(
        server
            .send(&format!("POST {waiter}/keep-alive HTTP/1.1"), "")
            .0,
        404
    );
}

#[test]
fn a_broken_stream_resumes_after_its_last_event() {
    let (_up, server) = lock_service();
    let [holder, waiter] = [(); 2].map(|()| server.open_session(120));
    for name in ["a", "b", "c"] {
        server.reply(&holder, &claim(name, true));
        server.reply(&waiter, &claim(name, true));
    }
    let after = |last: u64| {
        server.begin(
            &format!("GET {waiter}/events HTTP/1.1\r\nlast-event-id: {last}"),
            "",
        )
    };
    let granted =
        |(_, id, data): (String, Option<u64>, Value)| (id, data["Granted"]["name"].clone());

    let mut broken = after(0).1;
    server.reply(&holder, &release("a"));
    server.reply(&holder, &release("b"));
    assert_eq!(granted(broken.next()), (Some(1), json!("a")));

    drop(broken);
    server.reply(&holder, &release("c"));
    let mut resumed = after(1).1;
    assert_eq!(
        [resumed.next(), resumed.next()].map(granted),
        [(Some(2), json!("b")), (Some(3), json!("c"))]
    );

    assert_eq!(after(4).0, 400);
    let mut last = after(3).1;
    assert_eq!(resumed.end(), "replaced");
    assert_eq!(server.send(&format!("DELETE {waiter} HTTP/1.1"), "").0, 204);
    assert_eq!(last.end(), "closed");
    assert_eq!(
        server
            .send(
                "POST /events HTTP/1.1\r\nlast-event-id: 1",
                &claim("a", true).to_string()
            )
            .0,
        410
    );
}

#[test]
fn a_stream_that_has_lost_the_cluster_says_so() {
    let up = Up::start(&["--app", "counter"]);
    let server = Server::start(&up, "counter");
    let session = server.open_session(2);
    let mut stream = server
        .begin(&format!("GET {session}/events HTTP/1.1"), "")
        .1;

    for id in up.ids() {
        signal(up.pid(id), libc::SIGSTOP);
    }
    // Any request keeps the session alive at the server, even a rejected one.
    until("the session has ended", || {
        server
            .send(&format!("POST {session}/call HTTP/1.1"), "nonsense")
            .0
            == 404
    });
    assert_eq!(stream.end(), "lost");

    for id in up.ids() {
        signal(up.pid(id), libc::SIGCONT);
    }
}

#[test]
fn two_python_clients_hold_a_lock_one_after_the_other() {
    let up = Up::start(&["--app", "locks"]);
    let server = Server::start(&up, "locks");
    let start = || {
        let mut command = Command::new("python3");
        command.arg(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../apps/examples/lock.py"
        ));
        command
            .args(["payroll", &format!("http://{}", server.address)])
            .env("no_proxy", "*");
        let mut process =
            Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped())).ok()?;
        let lines = BufReader::new(process.take_stdout()?)
            .lines()
            .map_while(Result::ok);
        Some((process, lines))
    };
    let token = |line: Option<String>| line?.strip_prefix("held with token ")?.parse::<u64>().ok();

    let (mut first, mut first_says) =
        prerequisites::require!("python3", start().ok_or("it cannot be started"));
    let first_token = token(first_says.next()).expect("the first program gets the lock");
    let (_second, mut second_says) = start().expect("Python has started before");
    until("the second program waits", || {
        first_lock(&server)["waiting"] == 1
    });

    drop(first.take_stdin());
    assert_eq!(first_says.next().as_deref(), Some("released"));
    assert!(token(second_says.next()) > Some(first_token));
}
