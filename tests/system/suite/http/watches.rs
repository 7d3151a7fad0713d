//! Reads as streams of server-sent events.

use std::io::{BufRead, BufReader, Write};

use serde_json::json;
use system_tests::until;

use super::methods::start_till;
use super::server::{Server, Stream, parse};

const BALANCE: &str = "/watch/balances?accounts=%5B%22ada%22%5D";

fn open(server: &Server, path: &str, last_id: &str) -> Stream {
    let head = format!("GET {path} HTTP/1.1\r\nlast-event-id: {last_id}");
    let (status, stream) = server.begin(&head, "");
    assert_eq!(status, 200);
    stream
}

fn call(server: &Server, method: &str, arguments: &serde_json::Value) {
    let head = format!("POST /call/{method} HTTP/1.1");
    assert_eq!(server.send(&head, &arguments.to_string()).0, 200);
}

#[test]
fn a_stream_has_each_new_result_and_resumes_without_a_repeat() {
    let (_up, server) = start_till();
    let deposit = |account, amount: u8| {
        let arguments = json!({ "account": account, "amount": amount });
        call(&server, "deposit", &arguments);
    };
    deposit("ada", 1);

    let in_session = server.open_session(60) + BALANCE;
    let posted = server.begin("POST /watch/balances HTTP/1.1", r#"{"accounts": ["ada"]}"#);
    let mut streams = vec![posted.1, open(&server, &in_session, "")];
    streams.extend([(); 5].map(|()| open(&server, BALANCE, "")));
    let mut expect = |balance: u8| {
        let events = Vec::from_iter(streams.iter_mut().map(Stream::next_fields));
        let [name, id, data] = &events[0];
        assert_eq!(
            (&**name, parse(data)),
            ("message", json!([{ "Ok": balance }]))
        );
        assert!(events.iter().all(|it| *it == events[0]), "{events:?}");
        id.clone()
    };
    let old = expect(1);
    let whole = r#"{"Balances": {"accounts": ["ada"]}}"#;
    let mut whole = server.begin("POST /watch HTTP/1.1", whole).1;
    assert_eq!(whole.next().2, json!({ "Balances": [{ "Ok": 1 }] }));
    deposit("bob", 7);
    deposit("ada", 2);
    let current = expect(3);
    assert_eq!(whole.next().2, json!({ "Balances": [{ "Ok": 3 }] }));
    drop(whole);

    let mut resumed = [&old, &current].map(|id| open(&server, BALANCE, id));
    assert_eq!(resumed[0].next().2, json!([{ "Ok": 3 }]));
    deposit("ada", 1);
    for mut stream in resumed {
        assert_eq!(stream.next().2, json!([{ "Ok": 4 }]));
    }

    drop(streams);
    until("the streams are gone", || {
        deposit("ada", 1);
        server.limits()["watches"]["used"] == 0
    });
}

#[test]
fn a_feed_resumes_after_the_last_event_and_reports_a_gap() {
    let (_up, server) = start_till();
    let order = |item| call(&server, "order", &json!({ "item": item }));
    let next = |stream: &mut Stream| {
        let [_, id, page] = stream.next_fields();
        let entries = parse(&page)["Events"]["entries"].take();
        let items = entries.as_array().expect(&page).iter();
        let items = items.map(|entry| entry["event"]["Ordered"]["item"].clone());
        (
            id,
            json!(Vec::from_iter(items)),
            entries[0]["cursor"].clone(),
        )
    };

    let mut stream = open(&server, "/watch/changes", "");
    order("bolt");
    let (first_id, items, _) = next(&mut stream);
    assert_eq!(items, json!(["bolt"]));
    order("nut");
    let (_, items, second) = next(&mut stream);
    assert_eq!(items, json!(["nut"]));

    order("pin");
    let in_query = format!("/watch/changes?after={first_id}");
    for (path, last_id) in [("/watch/changes", &*first_id), (&in_query, "")] {
        assert_eq!(
            next(&mut open(&server, path, last_id)).1,
            json!(["nut", "pin"])
        );
    }

    call(&server, "ack", &json!({ "cursor": second }));
    let (name, _, page) = open(&server, "/watch/changes", &first_id).next();
    assert!(name == "failed" && page["Trimmed"].is_object(), "{page}");
}

#[test]
fn a_bad_request_gets_a_problem_and_a_stream_passes_proxies() {
    let (_up, server) = start_till();
    for (head, expected, why) in [
        ("GET /watch/order?item=bolt HTTP/1.1", 400, "only a read"),
        ("GET /watch/balance HTTP/1.1", 404, "`balances`"),
        ("GET /watch/balances HTTP/1.1", 400, "accounts"),
        ("GET /watch/balances?%zz HTTP/1.1", 400, "percent-encoded"),
        ("GET /watch HTTP/1.1", 400, "?request="),
        ("GET /watch/changes?afetr=1-2 HTTP/1.1", 400, "afetr"),
        ("PUT /watch/caller HTTP/1.1", 405, "GET, POST"),
        (
            "GET /watch/changes HTTP/1.1\r\nlast-event-id: 7",
            400,
            "a cursor",
        ),
    ] {
        let (status, problem) = server.send(head, "");
        assert!(
            status == expected && problem.contains(why),
            "{head}: {problem}"
        );
    }

    let mut socket = server.connect();
    let request = b"GET /watch/caller HTTP/1.1\r\nhost: localhost\r\n\r\n";
    socket.write_all(request).unwrap();
    let lines = BufReader::new(socket).lines().map(Result::unwrap);
    let mut headers = lines.take_while(|line| !line.is_empty());
    assert!(headers.any(|line| line == "x-accel-buffering: no"));
}
