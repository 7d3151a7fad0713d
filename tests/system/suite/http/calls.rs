//! Calls outside sessions.

use std::collections::BTreeSet;
use std::thread;

use serde_json::{Value, json};
use system_tests::Up;

use super::server::Server;

#[test]
fn requests_are_json_and_errors_say_what_to_do() {
    let up = Up::start(&["--app", "counter"]);
    let server = Server::start(&up, "counter");
    assert_eq!(server.call(&json!({ "Add": 5 })), (200, "5".to_owned()));
    assert_eq!(server.call(&json!("Get")), (200, "5".to_owned()));

    let problem = |(status, body): (u16, String)| {
        let problem: Value = serde_json::from_str(&body).expect("a problem is JSON");
        assert_eq!(
            (problem["status"].as_u64(), &problem["executed"]),
            (Some(status.into()), &json!("no")),
            "{problem}"
        );
        (
            status,
            problem["detail"]
                .as_str()
                .expect("it has a detail")
                .to_owned(),
        )
    };
    let (status, why) = problem(server.call(&json!({ "Remove": 5 })));
    assert!(
        status == 400 && why.contains("unknown variant `Remove`"),
        "{why}"
    );
    assert_eq!(problem(server.send("GET /call HTTP/1.1", "")).0, 405);
    assert_eq!(problem(server.send("GET / HTTP/1.1", "")).0, 404);
    let (status, why) = problem(server.send("POST /call/add HTTP/1.1", ""));
    assert!(status == 404 && why.contains("POST /call"), "{why}");
    assert_eq!(
        problem(server.call_with_key(&json!({ "Add": 5 }), &"x".repeat(256))).0,
        400
    );

    let (status, description) = server.send("GET /openapi.json HTTP/1.1", "");
    let description: Value = serde_json::from_str(&description).expect("the description is JSON");
    let schemas = &description["components"]["schemas"];
    let variants = ["RequestGet", "RequestAdd"]
        .map(|name| json!({ "$ref": format!("#/components/schemas/{name}") }));
    assert_eq!(
        (status, &schemas["Request"]["oneOf"]),
        (200, &json!(variants))
    );
    assert_eq!(schemas["RequestGet"]["enum"], json!(["Get"]));
    assert_eq!(
        schemas["RequestAdd"]["properties"]["Add"],
        json!({ "type": "integer", "format": "uint64", "minimum": 0 })
    );

    let paths = description["paths"]
        .as_object()
        .expect("there are paths")
        .values();
    let operations: Vec<_> = paths
        .flat_map(|path| ["get", "post", "delete"].map(|of| path.get(of)))
        .flatten()
        .collect();
    let ids: BTreeSet<_> = operations
        .iter()
        .filter_map(|operation| operation["operationId"].as_str())
        .collect();
    assert_eq!(ids.len(), operations.len(), "operation ids must be unique");

    assert_eq!(
        server.call(&json!({ "Add": u64::MAX - 6 })).1,
        (u64::MAX - 1).to_string(),
        "no digit is lost"
    );
    assert_eq!(
        problem(server.send("POST /call HTTP/1.1", r#"{"Add": 1e3}"#)).0,
        400
    );
}

#[test]
fn the_store_speaks_json_beside_its_own_encoding() {
    let up = Up::start(&["--nodes", "1"]);
    let server = Server::start(&up, "kv");
    let (_, mut watch) = server.begin("POST /events HTTP/1.1", r#"{"Watch": {"prefix": "a"}}"#);
    let page = json!({ "Page": { "pairs": [["a", "grün"], ["b", [255, 0]]], "next": "c" } });
    let ttl = json!({ "secs": 3600, "nanos": 0 });
    for (request, reply) in [
        (json!({ "Get": { "key": "a" } }), json!({ "Value": null })),
        (
            json!({ "Set": { "key": "a", "value": "grün" } }),
            json!("Stored"),
        ),
        (
            json!({ "SetFor": { "key": [98], "value": [255, 0], "ttl": ttl } }),
            json!("Stored"),
        ),
        (
            json!({ "Incr": { "key": "c", "delta": i64::MIN } }),
            json!({ "Number": i64::MIN }),
        ),
        (json!({ "Scan": { "start": "", "limit": 2 } }), page),
        (
            json!({ "Cas": { "key": "a", "new": "x" } }),
            json!({ "Mismatch": "grün" }),
        ),
        (
            json!({ "Cas": { "key": "b", "expect": [255, 0], "new": "x" } }),
            json!("Swapped"),
        ),
        (json!({ "Del": { "key": "a" } }), json!({ "Deleted": true })),
        (
            json!({ "Scan": { "start": "", "limit": 0 } }),
            json!({ "Error": "the limit of a scan must be at least 1" }),
        ),
    ] {
        assert_eq!(server.reply("", &request), reply, "{request}");
    }
    assert_eq!(
        server.reply("", &json!({ "Quota": {} }))["Usage"]["quota"],
        8_u64 << 30
    );
    let changes = [
        json!("Watching"),
        json!({ "Set": { "key": "a", "value": "grün" } }),
        json!({ "Deleted": "a" }),
    ];
    assert_eq!([(); 3].map(|()| watch.next().2), changes);

    assert_eq!(up.get("b"), "x");
    assert_eq!(
        server.send("POST /call HTTP/1.1", "\x01\0\0\0\x01b"),
        (200, "\x01\x01\0\0\0\x01x".to_owned())
    );

    // A stream is text, so it encodes the events of a binary watch.
    let (_, mut binary) = server.begin("POST /events HTTP/1.1", "\x08\0\0\0\0");
    assert_eq!(binary.next_text().0, "reply");
    for (byte, hex) in [(13, "0d"), (10, "0a"), (255, "ff")] {
        server.reply("", &json!({ "Set": { "key": "c", "value": [byte] } }));
        let event = binary.next().2;
        assert!(event["hex"].as_str().unwrap().ends_with(hex), "{event}");
    }

    let marked = "\u{feff}{\"Get\": {\"key\": \"b\"}}\r\n";
    assert_eq!(
        server.send("POST /call HTTP/1.1", marked),
        (200, r#"{"Value":"x"}"#.to_owned())
    );
    for (request, why) in [
        (
            json!({ "Cas": { "key": "a", "expected": "x", "new": "y" } }),
            "unknown field `expected`",
        ),
        (
            json!({ "Get": { "key": "k".repeat(1025) } }),
            "the limit is 1024",
        ),
        (json!("Flush"), "unknown variant `Flush`"),
    ] {
        let (status, problem) = server.call(&request);
        assert!(status == 400 && problem.contains(why), "{problem}");
    }
}

#[test]
fn a_repeated_key_is_executed_once_whichever_server_and_leader_gets_it() {
    let up = Up::start(&["--app", "counter"]);
    let first = Server::start(&up, "counter");
    let second = Server::start(&up, "counter");
    let add = json!({ "Add": 5 });

    // Retry at another server while the first attempt is still in flight.
    thread::scope(|scope| {
        let calls = [&first, &second, &first, &second]
            .map(|server| scope.spawn(|| server.call_with_key(&add, "one")));
        for call in calls {
            assert_eq!(
                call.join().expect("no assertion has failed"),
                (200, "5".to_owned())
            );
        }
    });

    drop(first);
    up.kill(up.leader());
    assert_eq!(second.call_with_key(&add, "two"), (200, "10".to_owned()));

    drop(second);
    let restarted = Server::start(&up, "counter");
    assert_eq!(restarted.call_with_key(&add, "one"), (200, "5".to_owned()));
    assert_eq!(restarted.call_with_key(&add, "two"), (200, "10".to_owned()));
    assert_eq!(restarted.call(&json!("Get")), (200, "10".to_owned()));
    assert_eq!(
        restarted.call_with_key(&json!({ "Add": 6 }), "two").0,
        422,
        "the key belongs to another request"
    );
}

#[test]
fn a_cluster_of_another_service_refuses_the_calls() {
    let up = Up::start(&[]);
    let (status, body) = Server::start(&up, "counter").call(&json!({ "Add": 5 }));
    let problem: Value = serde_json::from_str(&body).expect("a problem is JSON");
    assert_eq!(
        (status, &problem["executed"]),
        (409, &json!("no")),
        "{problem}"
    );
    assert!(
        problem["detail"]
            .as_str()
            .is_some_and(|detail| detail.contains("`kv`")),
        "{problem}"
    );
}

#[test]
fn a_write_over_the_quota_gets_507() {
    let up = Up::start(&["--nodes", "1"]);
    let server = Server::start(&up, "kv");
    let set = json!({ "Set": { "key": "a", "value": "x" } });
    server.reply("", &set);
    up.cluster(&["quota", "1B"]).good();

    let (status, body) = server.call(&set);
    assert!(
        status == 507 && body.contains("quota of 1 bytes"),
        "{status}: {body}"
    );

    assert_eq!(
        up.cluster(&["quota", "default", "--json"]).json()["quota"],
        8_u64 << 30
    );
    assert_eq!(server.reply("", &set), "Stored");
}
