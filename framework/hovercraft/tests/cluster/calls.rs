//! Call results: `CallError` kinds, idempotency keys and the client's position.

use std::time::Duration;

use bytes::Bytes;
use hovercraft::client::{
    CallErrorKind, ClientOptions, ConnectErrorKind, LastError, PipelinedClient,
};
use hovercraft::config::{FanOut, Mode};
use hovercraft::service::{BoxError, Interface, encode, encoded_len};
use hovercraft::testing::Harness;
use hovercraft::{
    AsyncClient, Class, Client, ClusterConfig, Context, Executed, Position, QueryContext, Service,
    Table, UnixTime,
};
use hovercraft_config::keys::{KeySource, create_client};
use hovercraft_control::admin::Operator;
use hovercraft_core::admin::AdminCommand;
use serde::{Deserialize, Serialize};

use crate::harness::{Cluster, GUARD, TempDir, config, failure, number};

const REPLY_MAX: usize = 1000;

/// A list of strings. Every reply is a string too.
#[derive(Default, Serialize, Deserialize)]
struct Notes(Table<u64, (UnixTime, String)>);

#[derive(Serialize, Deserialize)]
enum Request {
    /// Returns the number of notes.
    Count,
    /// Adds a note, and returns the number of notes.
    Add(String),
    /// Adds a note, and returns a reply that exceeds the limit by this many bytes.
    Fill(usize),
    /// A read that panics.
    Panic,
}

impl Service for Notes {
    type Request = Request;
    type Reply = String;
    type Event = ();

    fn classify(request: &Request) -> Class {
        if matches!(request, Request::Count | Request::Panic) {
            Class::Read
        } else {
            Class::Write
        }
    }

    fn apply(&mut self, request: Request, context: &mut Context<'_>) -> String {
        let text = if let Request::Add(text) = &request {
            text.clone()
        } else {
            String::new()
        };
        self.0.put(&self.0.len(), &(context.wall_clock(), text));

        match request {
            Request::Fill(excess) => {
                "x".repeat(context.reply_max() - encoded_len(&context.reply_max()) + excess)
            }
            _ => self.0.len().to_string(),
        }
    }

    fn query(&self, request: Request, _: &QueryContext) -> String {
        assert!(matches!(request, Request::Count), "requested by the test");
        self.0.len().to_string()
    }
}

fn add(text: &str) -> Request {
    Request::Add(text.to_owned())
}

fn notes(nodes: usize) -> Cluster<Notes> {
    let adapt = |config: &mut ClusterConfig| {
        config.fan_out = FanOut::Unicast;
        config.limits.reply_max = REPLY_MAX;
    };
    Cluster::with_service(nodes, adapt, Notes::default)
}

fn client(cluster: &Cluster<Notes>) -> Client<Notes> {
    Client::connect(&cluster.options()).unwrap()
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap()
}

#[test]
fn an_idempotency_key_is_executed_once_whichever_client_retries_it() {
    let cluster = notes(3);
    let mut first = client(&cluster);
    assert_eq!(first.call_idempotent("order 7", &add("a")).unwrap(), "1");
    assert_eq!(first.call(&add("b")).unwrap(), "2");

    let mut second = client(&cluster);
    assert_eq!(second.call_idempotent("order 7", &add("a")).unwrap(), "1");
    assert!(
        second.position() > first.position(),
        "a repeated reply covers the original write"
    );

    let mut pipelined = PipelinedClient::<Notes>::connect(&cluster.options()).unwrap();
    pipelined.submit_idempotent("order 7", &add("a")).unwrap();
    assert_eq!(
        pipelined.wait(GUARD).unwrap().remove(0).result.unwrap(),
        "1"
    );

    runtime().block_on(async {
        let shared = AsyncClient::<Notes>::connect(&cluster.options()).unwrap();
        assert_eq!(
            shared.call_idempotent("order 7", &add("a")).await.unwrap(),
            "1"
        );
        assert_eq!(
            shared.call_idempotent("order 8", &add("a")).await.unwrap(),
            "3"
        );
    });

    let reused = second.call_idempotent("order 7", &add("another"));
    assert_eq!(
        failure(reused),
        (CallErrorKind::IdempotencyKeyReused, Executed::No)
    );
    assert_eq!(
        second.call_idempotent("order 7", &Request::Count).unwrap(),
        "3",
        "a read ignores its key"
    );
}

#[test]
fn the_harness_gives_the_replies_and_errors_of_a_real_cluster() {
    let cluster = notes(1);
    let mut client = client(&cluster);
    let mut harness = Harness::new(Notes::default);
    harness.set_reply_max(REPLY_MAX);

    let calls = [
        (None, add("a")),
        (Some("order 7"), add("b")),
        (Some("order 7"), add("b")),
        (Some("order 7"), add("another")),
        (Some(""), add("c")),
        (None, Request::Fill(0)),
        (None, Request::Fill(1)),
        (None, add(&"x".repeat(64 << 10))),
        (None, Request::Count),
    ];
    for (step, (key, request)) in calls.iter().enumerate() {
        match key {
            Some(key) => {
                assert_eq!(
                    harness.call_idempotent(key, request),
                    client.call_idempotent(key, request),
                    "step {step}"
                )
            }
            None => assert_eq!(harness.call(request), client.call(request), "step {step}"),
        }
    }
    assert_eq!(harness.state().0.len(), 4);
}

#[test]
fn an_invalid_idempotency_key_is_not_executed() {
    let cluster = notes(1);
    let mut client = client(&cluster);
    let invalid = (CallErrorKind::InvalidIdempotencyKey, Executed::No);
    for key in ["", &"k".repeat(256), "\0session", "größe", "line\n"] {
        assert_eq!(
            failure(client.call_idempotent(key, &add("a"))),
            invalid,
            "{key:?}"
        );
    }
    runtime().block_on(async {
        let shared = AsyncClient::<Notes>::connect(&cluster.options()).unwrap();
        assert_eq!(
            failure(shared.call_idempotent("", &add("a")).await),
            invalid
        );
    });

    assert_eq!(
        client.call_idempotent(&"k".repeat(255), &add("a")).unwrap(),
        "1"
    );
}

#[test]
fn a_reply_may_fill_the_limit_and_a_larger_one_is_executed() {
    let cluster = notes(1);
    let mut client = client(&cluster);
    assert_eq!(
        encoded_len(&client.call(&Request::Fill(0)).unwrap()),
        REPLY_MAX
    );

    let too_large = (CallErrorKind::ReplyTooLarge, Executed::Yes);
    let error = client.call(&Request::Fill(1)).unwrap_err();
    assert_eq!(
        error.to_string(),
        "the request was executed, but the reply is longer than the limit of 1000 bytes"
    );
    assert_eq!((error.kind(), error.executed()), too_large);
    for _ in 0..2 {
        assert_eq!(
            failure(client.call_idempotent("fill", &Request::Fill(1))),
            too_large
        );
    }
    assert_eq!(client.call(&Request::Count).unwrap(), "3");
}

/// A client of [`Notes`] that expects a different reply type.
struct Outdated;

impl Interface for Outdated {
    type Request = Request;
    type Reply = ();
    type Event = ();

    fn classify(request: &Request) -> Class {
        <Notes as Service>::classify(request)
    }

    fn encode_request(request: &Request) -> Bytes {
        encode(request)
    }

    fn decode_reply(_: Bytes) -> Result<(), BoxError> {
        Err("expected no text".into())
    }

    fn decode_event(_: Bytes) -> Result<(), BoxError> {
        Ok(())
    }
}

#[test]
fn a_reply_that_the_client_cannot_decode_is_executed() {
    let cluster = notes(1);
    let error = Client::<Outdated>::connect(&cluster.options())
        .unwrap()
        .call(&add("a"))
        .unwrap_err();
    assert_eq!(
        (error.kind(), error.executed()),
        (CallErrorKind::InvalidReply, Executed::Yes)
    );
    assert!(error.to_string().contains("expected no text"), "{error}");
    assert_eq!(client(&cluster).call(&Request::Count).unwrap(), "1");
}

#[test]
fn refusals_have_their_kinds_and_are_not_executed() {
    let cluster = notes(1);
    let mut client = client(&cluster);
    assert_eq!(
        failure(client.call(&Request::Panic)),
        (CallErrorKind::QueryPanicked, Executed::No)
    );

    let options = ClientOptions {
        service: Some("another".to_owned()),
        ..cluster.options()
    };
    let mut foreign = Client::<Notes>::connect(&options).unwrap();
    assert_eq!(
        failure(foreign.call(&add("a"))),
        (CallErrorKind::Refused, Executed::No)
    );

    let directory = TempDir::new();
    let key = directory.0.join("reader.key");
    create_client(
        cluster.config.key_file.as_ref().unwrap(),
        &key,
        "reader",
        0,
        None,
    )
    .unwrap();
    let options = ClientOptions {
        keys: KeySource::File(key),
        ..cluster.options()
    };
    let mut reader = Client::<Notes>::connect(&options).unwrap();
    assert_eq!(
        failure(reader.call(&add("a"))),
        (CallErrorKind::PermissionDenied, Executed::No)
    );
    assert_eq!(reader.call(&Request::Count).unwrap(), "0");

    // The leader measures the tables after executing a write, so a few may still get through.
    Operator::connect(&cluster.options())
        .unwrap()
        .command(&AdminCommand::Quota(1), GUARD)
        .unwrap();
    let mut executed = 0;
    let refused = loop {
        match client.call(&add("a")) {
            Ok(_) => executed += 1,
            refused => break refused,
        }
        cluster.guard();
    };
    assert_eq!(failure(refused), (CallErrorKind::OverQuota, Executed::No));
    assert_eq!(client.call(&Request::Count).unwrap(), executed.to_string());
}

#[test]
fn the_error_of_a_state_machine_keeps_its_text() {
    let cluster = Cluster::start_unicast(1);
    let error = cluster.client().call(b"fail").unwrap_err();
    assert_eq!(
        (error.kind(), error.executed()),
        (CallErrorKind::Service, Executed::Yes)
    );
    assert_eq!(error.reason(), "requested by the test");
}

/// Returns client options for a cluster that isn't running.
fn without_nodes() -> ClientOptions {
    ClusterConfig {
        insecure: true,
        fan_out: FanOut::Unicast,
        ..config(1)
    }
    .client_options()
}

#[test]
fn a_call_that_reaches_no_node_is_not_executed_and_says_why() {
    let options = ClientOptions {
        timeout: Duration::from_millis(20),
        ..without_nodes()
    };
    let error = Client::<Notes>::connect(&options)
        .unwrap()
        .call(&add("a"))
        .unwrap_err();
    assert_eq!(
        (error.kind(), error.executed()),
        (CallErrorKind::Unavailable, Executed::No)
    );
    assert_eq!(error.diagnosis(), Some(LastError::NoNode));

    let message = error.to_string();
    assert!(
        message.starts_with("the request was not executed") && message.contains("no node answers"),
        "{message}"
    );
}

#[test]
fn a_full_queue_refuses_an_operation() {
    let options = ClientOptions {
        outstanding_max: 1,
        ..without_nodes()
    };
    let mut client = PipelinedClient::<Notes>::connect(&options).unwrap();
    client.submit(&add("a")).unwrap();
    assert_eq!(
        failure(client.submit(&add("b"))),
        (CallErrorKind::QueueFull, Executed::No)
    );
}

#[test]
fn no_write_is_accepted_until_the_caller_knows_that_an_earlier_one_has_failed() {
    let options = ClientOptions {
        timeout: Duration::from_millis(20),
        ..without_nodes()
    };
    let mut client = PipelinedClient::<Notes>::connect(&options).unwrap();
    client.submit(&add("a")).unwrap();
    while client.outstanding() > 0 {
        client.next_event(options.timeout).unwrap();
    }
    assert_eq!(
        failure(client.submit(&add("b"))),
        (CallErrorKind::QueueFull, Executed::No)
    );
    assert_eq!(client.wait(GUARD).unwrap().len(), 1);
    client.submit(&add("a")).unwrap();

    runtime().block_on(async {
        let client = AsyncClient::<Notes>::connect(&options).unwrap();
        let ordered = client.ordered();
        let unavailable = (CallErrorKind::Unavailable, Executed::No);
        assert_eq!(failure(ordered.call(&add("a")).await), unavailable);
        assert_eq!(
            failure(ordered.call(&add("b")).await),
            (CallErrorKind::Cancelled, Executed::No)
        );
        assert_eq!(failure(client.ordered().call(&add("a")).await), unavailable);
    });
}

#[test]
fn a_cancelled_operation_may_have_been_executed_only_if_it_was_sent() {
    let cluster = notes(1);
    let mut client = PipelinedClient::<Notes>::connect(&cluster.options()).unwrap();

    // The first operation waits for its session.
    let unsent = client.submit(&add("a")).unwrap();
    assert!(client.cancel(unsent));
    assert_eq!(
        failure(client.wait(GUARD).unwrap().remove(0).result),
        (CallErrorKind::Cancelled, Executed::No)
    );

    client.submit(&Request::Count).unwrap();
    assert_eq!(client.wait(GUARD).unwrap().remove(0).result.unwrap(), "0");

    // `flush` doesn't read the socket, so the reply can't complete the operation first.
    let sent = client.submit(&add("a")).unwrap();
    client.flush().unwrap();
    assert!(client.cancel(sent));
    assert_eq!(
        failure(client.wait(GUARD).unwrap().remove(0).result),
        (CallErrorKind::Cancelled, Executed::Maybe)
    );
}

#[test]
fn a_missing_key_file_is_a_connect_error_of_its_own_kind() {
    let directory = TempDir::new();
    let options = ClientOptions {
        keys: KeySource::File(directory.0.join("missing.key")),
        ..without_nodes()
    };
    let error = Client::<Bytes>::connect(&options).unwrap_err();
    assert_eq!(error.kind(), ConnectErrorKind::Key);
    assert!(error.to_string().contains("missing.key"), "{error}");
}

#[test]
fn the_position_names_the_entry_of_the_latest_reply() {
    let cluster = Cluster::start_unicast(3);
    let mut client = cluster.client();
    assert_eq!(client.position(), Position::default());

    // A multi-packet reply counts like any other.
    let long = format!("echo {}", "x".repeat(50_000));
    for request in ["add a 1", &long, "fail"] {
        let before = client.position();
        _ = client.call(request.as_bytes());
        assert!(client.position() > before, "{request:.10}");
    }

    let written = client.position();
    assert_eq!(
        written.cluster().0,
        cluster.status(cluster.leader()).cluster
    );
    cluster.until(|| {
        cluster
            .statuses()
            .iter()
            .all(|status| status.applied >= written.index())
    });

    let mut reader = cluster.client();
    assert_eq!(number(reader.call_as(Class::Read, b"get a")), 1);
    assert!(reader.position() >= written);
}

#[test]
fn the_clones_of_a_client_share_a_position_that_covers_bundles() {
    let cluster = Cluster::start_unicast(3);
    runtime().block_on(async {
        let client = AsyncClient::<Bytes>::connect(&cluster.options()).unwrap();
        let clone = client.clone();
        assert_eq!(number(clone.call(b"add a 1").await), 1);
        let first = client.position();
        assert!(first > Position::default());

        // These tasks all submit before the driver task runs, so they get bundled.
        let calls: Vec<_> = (0..20)
            .map(|_| tokio::spawn(clone.call(b"add a 1")))
            .collect();
        for call in calls {
            call.await.unwrap().unwrap();
        }
        assert!(client.position() > first);
        assert_eq!(client.position(), clone.position());
    });
}

#[test]
fn a_position_does_not_carry_over_to_another_cluster() {
    // An unreplicated node starts a new, empty cluster each time.
    let mut cluster = Cluster::start(1, |config| {
        config.mode = Mode::Unreplicated;
        config.fan_out = FanOut::Unicast;
    });
    let mut client = cluster.client();
    for _ in 0..20 {
        client.call(b"add a 1").unwrap();
    }
    let former = client.position();

    cluster.stop(0);
    cluster.restart(0);
    assert_eq!(
        failure(client.call(b"add a 1")),
        (CallErrorKind::ClusterReplaced, Executed::Maybe)
    );
    assert_eq!(
        client.position(),
        former,
        "the new cluster has not replied yet"
    );

    assert_eq!(number(client.call(b"add a 1")), 1);
    assert_eq!(client.position().partial_cmp(&former), None);
}
