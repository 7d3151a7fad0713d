//! Streams, sessions and idle connections can't crowd out calls, and calls held back by flow
//! control get a 503.

use std::io::{Read, Write};

use serde_json::json;
use system_tests::{Up, counter, signal, until};

use super::server::Server;

#[test]
fn calls_are_answered_when_everything_else_is_full() {
    let up = Up::start(&["--app", "counter"]);
    let server = Server::with(&up, "counter", 256, &[]);
    let max = |of: &str| {
        server.limits()[of]["max"]
            .as_u64()
            .expect("the limit is a number")
    };
    let stream = || server.begin("GET /events?request=Get HTTP/1.1", "");
    let streams: Vec<_> = (0..max("streams")).map(|_| stream()).collect();
    assert!(streams.iter().all(|(status, _)| *status == 200));
    let sessions: Vec<_> = (0..max("sessions"))
        .map(|_| server.open_session(120))
        .collect();
    assert_eq!(
        (stream().0, server.send("POST /sessions HTTP/1.1", "").0),
        (503, 503)
    );

    let beginnings = [
        "",
        "POST /ca",
        "POST /call HTTP/1.1\r\nhost: localhost\r\ncontent-length: 3\r\n\r\nG",
    ];
    let mut slow = Vec::new();
    for (beginning, sum) in beginnings.iter().cycle().zip(1..=10) {
        for _ in 0..30 {
            slow.push(server.connect());
            // The server may already have evicted the connection.
            _ = slow
                .last()
                .expect("there is one")
                .write_all(beginning.as_bytes());
        }
        assert_eq!(server.reply("", &json!({ "Add": 1 })), sum);
    }
    assert_eq!(server.reply(&sessions[0], &json!("Get")), 10);
    until("the full server is ready", || {
        server.send("GET /readyz HTTP/1.1", "").0 == 200
    });
    assert!(server.limits()["connections"]["displaced"].as_u64() >= Some(300 - max("connections")));

    let opened = (streams.len() + sessions.len()) as u64;
    drop((streams, slow));
    for session in sessions {
        assert_eq!(
            server.send(&format!("DELETE {session} HTTP/1.1"), "").0,
            204
        );
    }
    server.until_empty();
    until("the cluster has ended all sessions", || {
        counter(&up.status(), 1, "applier.sessions_ended") >= opened
    });
    assert_eq!(stream().0, 200);
}

#[test]
fn calls_that_the_window_holds_back_get_503_and_are_not_executed() {
    const CALLS: usize = 200;
    let up = Up::start(&["--app", "counter", "--nodes", "1"]);
    let server = Server::with_short_timeout(&up, "counter");
    until("the server has a session", || {
        server.call(&json!("Get")).0 == 200
    });

    signal(up.pid(1), libc::SIGSTOP);
    let request = "POST /call HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\ncontent-length: \
                   9\r\n\r\n{\"Add\":1}";
    let mut calls = [(); CALLS].map(|()| server.connect());
    for call in &mut calls {
        call.write_all(request.as_bytes())
            .expect("the server reads");
    }

    let mut unknown = 0;
    for mut call in calls {
        let mut reply = String::new();
        call.read_to_string(&mut reply).expect("the server answers");
        if reply.starts_with("HTTP/1.1 504 ") {
            unknown += 1;
        } else {
            let parts = [
                "HTTP/1.1 503 ",
                "\r\nretry-after: 1\r\n",
                r#""executed":"no""#,
            ];
            assert!(parts.iter().all(|part| reply.contains(part)), "{reply}");
        }
    }
    assert!(unknown < CALLS / 2, "{unknown} calls were sent");

    signal(up.pid(1), libc::SIGCONT);
    until("the server reads the sum", || {
        let (status, sum) = server.call(&json!("Get"));
        assert!(
            status != 200 || sum.parse::<usize>().expect("the sum is a number") <= unknown,
            "{sum} > {unknown}"
        );
        status == 200
    });
}
