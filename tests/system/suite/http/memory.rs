//! Bodies and messages stay within their memory budgets, and one client key can't starve another.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;

use serde_json::{Value, json};
use system_tests::{Scratch, Up, run, until};

use super::access::replace;
use super::server::{Server, parse};

const GREEDY: &str = "authorization: Bearer token-of-greedy-0123";
const MODEST: &str = "authorization: Bearer token-of-modest-0123";
const BODY_MAX: usize = 1 << 20;

#[test]
fn a_body_in_tiny_chunks_costs_only_its_bytes() {
    let up = Up::start(&["--app", "counter", "--nodes", "1"]);
    let server = Server::start(&up, "counter");
    assert_eq!(server.reply("", &json!("Get")), 0);
    let before = peak_bytes(&server);

    let mut callers = [(); 100].map(|()| begin(&server, "transfer-encoding: chunked"));
    for _ in 0..100 {
        for caller in &mut callers {
            caller.write_all(b"1\r\n \r\n").expect("the server reads");
        }
        // Give the server time to read these chunks, so that the next ones land in another buffer.
        server.limits();
    }
    for caller in &mut callers {
        caller
            .write_all(b"3\r\nGet\r\n0\r\n\r\n")
            .expect("the server reads");
        assert_eq!(status(caller), "HTTP/1.1 200");
    }

    let growth = peak_bytes(&server) - before;
    assert!(growth < 10 << 20, "the server has grown by {growth} bytes");
}

#[test]
fn long_requests_are_refused_before_they_are_decoded() {
    let (_up, _scratch, server) = store();
    let get = r#"{"Get": {"key": "a"}}"#;
    let padded = |len: usize| call(&server, MODEST, &(" ".repeat(len - get.len()) + get)).0;
    assert_eq!([BODY_MAX, BODY_MAX + 1].map(padded), [200, 413]);
    let (status, problem) = call(
        &server,
        MODEST,
        &json!({ "Set": { "key": "", "value": vec![0; 1 << 16] } }).to_string(),
    );
    assert!(
        status == 413 && problem.contains("limits.request_max"),
        "{problem}"
    );
    let (status, problem) = call(
        &server,
        MODEST,
        &json!({ "a".repeat(BODY_MAX / 2): 1 }).to_string(),
    );
    assert!(status == 400 && problem.len() < 4096, "{problem}");
}

#[test]
fn slow_bodies_of_one_key_leave_memory_for_another() {
    let (_up, _scratch, server) = store();
    let almost_all = vec![b' '; BODY_MAX - 1];
    let mut slow = Vec::new();
    until("the key has used up its share", || {
        let mut caller = begin(&server, &format!("{GREEDY}\r\ncontent-length: {BODY_MAX}"));
        // The server may have refused the body already.
        _ = caller.write_all(&almost_all);
        slow.push(caller);
        limit(&server, "body_bytes", "refused") > 0
    });

    assert!(limit(&server, "body_bytes", "used") <= limit(&server, "body_bytes", "max") / 2);
    let get = r#"{"Get": {"key": "a"}}"#;
    assert_eq!(
        call(&server, MODEST, &(" ".repeat(BODY_MAX - get.len()) + get)).0,
        200
    );
    assert_eq!(
        call(&server, GREEDY, get).0,
        200,
        "a short body needs no budget"
    );

    drop(slow);
    until("the memory is free", || {
        limit(&server, "body_bytes", "used") == 0
    });
}

#[test]
fn replies_count_until_their_readers_have_taken_them() {
    let (_up, _scratch, server) = store();
    // Each of these characters takes six bytes in JSON.
    set(&server, "a", &"\u{1}".repeat(60_000));
    let get = r#"{"Get": {"key": "a"}}"#;
    let mut slow = Vec::new();
    let refusal = (0..1000).find_map(|_| {
        let mut caller = begin(
            &server,
            &format!("{GREEDY}\r\ncontent-length: {}", get.len()),
        );
        caller.write_all(get.as_bytes()).expect("the server reads");
        let status = status(&mut caller);
        slow.push(caller);
        (status != "HTTP/1.1 200").then_some(status)
    });
    assert_eq!(refusal.as_deref(), Some("HTTP/1.1 503"));
    assert_eq!(call(&server, MODEST, get).0, 200);
    drop(slow);
    until("the memory is free", || {
        limit(&server, "body_bytes", "used") == 0
    });
}

#[test]
#[ignore = "second tier"]
fn stalled_streams_miss_events_and_prompt_ones_do_not() {
    let (_up, _scratch, server) = store();
    let watch = |token: &str| {
        let (status, mut stream) = server.begin(
            &format!("POST /events HTTP/1.1\r\n{token}"),
            r#"{"Watch": {"prefix": ""}}"#,
        );
        assert_eq!((status, stream.next().2), (200, json!("Watching")));
        stream
    };
    let mut stalled = [GREEDY; 8].map(watch);
    let mut prompt = [GREEDY, MODEST].map(watch);

    let value = "v".repeat(60_000);
    let clock = r2p2_udp::Clock::new();
    let mut read_at = clock.now();
    let mut has_missed = false;
    let is_full = (1..=200).any(|number| {
        set(&server, "a", &value);
        for (name, id, _) in prompt.iter_mut().map(|stream| stream.next()) {
            assert_eq!((name.as_str(), id), ("message", Some(number)));
        }
        // The server closes a stream that goes unread for 20 s, which could happen on a busy
        // machine.
        if clock.now().since(read_at).as_secs() >= 3 {
            read_at = clock.now();
            has_missed |= stalled.each_mut().map(|stream| stream.next().0)[0] == "missed";
        }
        limit(&server, "message_bytes", "dropped") > 100
    });

    assert!(
        is_full
            && limit(&server, "message_bytes", "used") <= limit(&server, "message_bytes", "max")
    );
    if !has_missed {
        let gap = std::iter::repeat_with(|| stalled[0].next().0).find(|name| name != "message");
        assert_eq!(gap.as_deref(), Some("missed"));
    }

    drop((stalled, prompt));
    until("the memory is free", || {
        limit(&server, "message_bytes", "used") == 0
    });
}

/// Starts a key-value store, and a server with the tokens of two client keys.
fn store() -> (Up, Scratch, Server) {
    let up = Up::start(&["--nodes", "1"]);
    let scratch = Scratch::new();
    let source = up.config().key_source();
    let cluster = source
        .path()
        .and_then(|path| path.to_str())
        .expect("the cluster has a key file");
    let lines = ["greedy", "modest"].map(|name| {
        run([
            "key",
            "client",
            name,
            "--cluster",
            cluster,
            "--out",
            &scratch.path(name),
        ])
        .good();
        format!("token-of-{name}-0123 {name}\n")
    });
    replace(&scratch.path("tokens"), &lines.concat(), 0o600);
    let server = Server::with(&up, "kv", 4096, &["--tokens", &scratch.path("tokens")]);
    (up, scratch, server)
}

fn call(server: &Server, token: &str, body: &str) -> (u16, String) {
    server.send(&format!("POST /call HTTP/1.1\r\n{token}"), body)
}

fn set(server: &Server, key: &str, value: &str) {
    assert_eq!(
        call(
            server,
            MODEST,
            &json!({ "Set": { "key": key, "value": value } }).to_string()
        )
        .1,
        "\"Stored\""
    );
}

fn limit(server: &Server, name: &str, field: &str) -> u64 {
    let limits: Value = parse(
        &server
            .send(&format!("GET /limits HTTP/1.1\r\n{MODEST}"), "")
            .1,
    );
    limits[name][field].as_u64().expect("the server reports it")
}

/// Sends only the headers of a call.
fn begin(server: &Server, fields: &str) -> TcpStream {
    let mut caller = server.connect();
    caller.set_nodelay(true).expect("this is TCP");
    write!(
        caller,
        "POST /call HTTP/1.1\r\nhost: localhost\r\n{fields}\r\n\r\n"
    )
    .expect("the server reads");
    caller
}

/// Reads a response up to its status.
fn status(caller: &mut TcpStream) -> String {
    let mut start = [0; 12];
    caller.read_exact(&mut start).expect("the server responds");
    String::from_utf8_lossy(&start).into_owned()
}

/// Returns the server's peak resident memory.
fn peak_bytes(server: &Server) -> usize {
    let status = fs::read_to_string(format!("/proc/{}/status", server.process.pid()))
        .expect("the server runs");
    let kibibytes = status.lines().find_map(|line| {
        line.strip_prefix("VmHWM:")?
            .strip_suffix("kB")?
            .trim()
            .parse()
            .ok()
    });
    kibibytes
        .map(|kibibytes: usize| kibibytes << 10)
        .expect("Linux reports VmHWM")
}
