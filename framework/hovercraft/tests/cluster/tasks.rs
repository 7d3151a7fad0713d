//! Async tasks that share one client.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use hovercraft::client::AsyncClient;
use hovercraft::feed::{AsyncConsumer, FeedError, Page, Start};
use hovercraft_config::{ClientOptions, FanOut, Threads};
use hovercraft_runtime::client::{CallErrorKind, Class, Executed, Notification};
use tokio::runtime::{Builder, Runtime};

use crate::harness::{Cluster, GUARD, config, counter, failure, number};
use crate::ledger::{Gate, Ledger};

fn runtime() -> Runtime {
    Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap()
}

#[test]
fn tasks_share_one_client_and_each_operation_is_executed_once() {
    let cluster = Cluster::start_unicast(3);
    // There are more tasks than operations in flight, so the rest have to queue.
    let options = ClientOptions {
        outstanding_max: 16,
        ..cluster.options()
    };

    runtime().block_on(async {
        let client = AsyncClient::<Bytes>::connect(&options).unwrap();
        let tasks: Vec<_> = (0..500)
            .map(|_| tokio::spawn(client.call(b"add a 1")))
            .collect();
        let mut replies = BTreeSet::new();
        for task in tasks {
            replies.insert(number(task.await.unwrap()));
        }
        assert_eq!(replies, (1..=500).collect());
        assert_eq!(number(client.call_as(Class::Read, b"get a").await), 500);

        let limit = options.request_max;
        assert_eq!(
            failure(client.call(&vec![b'x'; limit + 1]).await),
            (CallErrorKind::RequestTooLarge, Executed::No)
        );
    });

    cluster.converge();
    let opened: u64 = counter(&cluster.status(0), "applier.sessions_opened");
    assert_eq!(opened, 1, "all tasks use one session");
}

#[test]
fn the_writes_of_an_ordered_handle_execute_in_the_order_of_the_calls() {
    let cluster = Cluster::start_unicast(3);
    runtime().block_on(async {
        let client = AsyncClient::<Bytes>::connect(&cluster.options()).unwrap();
        let ordered = client.ordered();
        let calls: Vec<_> = (0..500).map(|_| ordered.call(b"add a 1")).collect();
        for (position, call) in calls.into_iter().enumerate().rev() {
            assert_eq!(number(call.await), position as u64 + 1);
        }
    });
}

#[test]
fn a_dropped_future_abandons_its_operation_and_frees_capacity_for_another() {
    let gate = Arc::new(Gate::default());
    let cluster = Cluster::with_service(
        3,
        |config| {
            config.fan_out = FanOut::Unicast;
            config.threads = Threads::Two;
        },
        Ledger::behind(&gate),
    );
    let options = ClientOptions {
        outstanding_max: 1,
        ..cluster.options()
    };

    runtime().block_on(async {
        let client = AsyncClient::<Bytes>::connect(&options).unwrap();
        let waiting = tokio::spawn(client.call(b"wait"));
        gate.until_waiting(3);
        waiting.abort();
        assert!(waiting.await.unwrap_err().is_cancelled());
        gate.open();
        // The only slot is free again, and the next operation follows the dropped one.
        assert_eq!(number(client.call(b"add a 1").await), 1);
    });
}

/// Polls a call once, so that it joins the queue.
async fn begin<F: Future>(call: F) -> Pin<Box<F>> {
    let mut call = Box::pin(call);
    assert!(poll_fn(|context| Poll::Ready(call.as_mut().poll(context).is_pending())).await);
    call
}

/// Starts one node, whose service blocks on a `wait` request until the gate opens.
fn gated() -> (Cluster, Arc<Gate>) {
    let gate = Arc::new(Gate::default());
    let cluster = Cluster::with_service(
        1,
        |config| {
            config.fan_out = FanOut::Unicast;
            config.threads = Threads::Two;
        },
        Ledger::behind(&gate),
    );
    (cluster, gate)
}

#[test]
fn calls_wait_for_capacity_in_order_and_a_dropped_one_is_not_executed() {
    let (cluster, gate) = gated();
    let options = ClientOptions {
        outstanding_max: 1,
        ..cluster.options()
    };
    runtime().block_on(async {
        let client = AsyncClient::<Bytes>::connect(&options).unwrap();
        let mut calls = vec![begin(client.call(b"wait")).await];
        for _ in 0..10 {
            calls.push(begin(client.call(b"add a 1")).await);
        }

        drop(calls.remove(5));
        let tasks: Vec<_> = calls.into_iter().rev().map(tokio::spawn).collect();
        gate.open();
        for (task, sum) in tasks.into_iter().zip((1..=9).rev()) {
            assert_eq!(number(task.await.unwrap()), sum);
        }
        assert_eq!(number(client.call_as(Class::Read, b"get a").await), 9);
    });
}

#[test]
fn a_dropped_call_that_the_window_has_held_back_is_not_executed() {
    let (cluster, gate) = gated();
    runtime().block_on(async {
        let client = AsyncClient::<Bytes>::connect(&cluster.options()).unwrap();
        let mut calls = vec![begin(client.call(b"wait")).await];
        gate.until_waiting(1);
        for _ in 0..200 {
            calls.push(begin(client.call(b"add a 1")).await);
        }
        drop(begin(client.call(b"add a 1000")).await);
        gate.open();
        for call in calls {
            number(call.await);
        }
        assert_eq!(number(client.call_as(Class::Read, b"get a").await), 200);
    });
}

#[test]
fn dropping_a_large_job_does_not_send_the_rest_of_it() {
    const CALLS: u64 = 5000;
    let (cluster, gate) = gated();
    runtime().block_on(async {
        let client = AsyncClient::<Bytes>::connect(&cluster.options()).unwrap();
        let mut calls = vec![begin(client.call(b"wait")).await];
        gate.until_waiting(1);
        for _ in 0..CALLS {
            calls.push(begin(client.call(b"add a 1")).await);
        }
        drop(calls);
        gate.open();
        number(client.call(b"add a 1").await);
    });

    // Retransmissions count too.
    let received = counter(&cluster.status(0), "node.requests_received");
    assert!(received < CALLS / 5, "{received} requests");
}

/// Tokio runs a woken task next, so a driver that doesn't yield sends one or two writes per entry.
#[test]
fn the_calls_of_concurrent_tasks_share_log_entries() {
    const TASKS: u64 = 64;
    const CALLS: u64 = 100;
    let cluster = Cluster::start_unicast(3);
    runtime().block_on(async {
        let client = AsyncClient::<Bytes>::connect(&cluster.options()).unwrap();
        let spawn_caller = |_| {
            let client = client.clone();
            tokio::spawn(async move {
                for _ in 0..CALLS {
                    number(client.call(b"add a 1").await);
                }
            })
        };
        for task in Vec::from_iter((0..TASKS).map(spawn_caller)) {
            task.await.unwrap();
        }
    });

    cluster.converge();
    let entries = cluster.status(0).applied;
    assert!(TASKS * CALLS >= 4 * entries, "{entries} entries");
}

#[test]
fn every_subscription_gets_every_event_once_and_the_end_of_the_session() {
    let cluster = Cluster::start_unicast(3);
    runtime().block_on(async {
        let client = AsyncClient::<Bytes>::connect(&cluster.options()).unwrap();
        // The first event is buffered until there is a subscription.
        assert_eq!(number(client.call(b"tell one").await), 1);
        let mut first = client.subscribe();
        assert_eq!(
            first.next().await,
            Some(Notification::Event {
                number: 1,
                body: "one".into()
            })
        );

        let mut subscriptions = [first, client.subscribe()];
        assert_eq!(number(client.call(b"tell two").await), 1);
        for subscription in &mut subscriptions {
            assert_eq!(
                subscription.next().await,
                Some(Notification::Event {
                    number: 2,
                    body: "two".into()
                })
            );
        }

        client.close().await;
        for subscription in &mut subscriptions {
            assert_eq!(subscription.next().await, Some(Notification::SessionEnded));
        }

        assert_eq!(number(client.call(b"tell three").await), 1);
        let [first, _] = &mut subscriptions;
        assert_eq!(
            first.next().await,
            Some(Notification::Event {
                number: 1,
                body: "three".into()
            })
        );
    });
}

#[test]
fn operations_end_with_the_runtime_of_their_client() {
    // No node runs, so nothing answers.
    let options = config(3).client_options();
    let first = runtime();
    let client = first.block_on(async { AsyncClient::<Bytes>::connect(&options).unwrap() });
    let second = runtime();
    second.block_on(async {
        // Without a session, the client holds back both operations.
        let write = begin(client.call(b"add a 1")).await;
        let read = begin(client.call_as(Class::Read, b"get a")).await;
        let mut earlier = client.subscribe();
        let renewal = begin(client.renew()).await;
        drop(tokio::task::spawn_blocking(move || drop(first)).await);
        for result in [write.await, read.await, client.call(b"add a 1").await] {
            assert!(!result.as_ref().unwrap_err().is_transient());
            assert_eq!(
                failure(result),
                (CallErrorKind::ClientStopped, Executed::No)
            );
        }
        assert!(!renewal.await && !client.renew().await);
        assert_eq!(earlier.next().await, None);
        assert_eq!(client.subscribe().next().await, None);
    });
}

/// Returns a client whose runtime runs only inside `block_on`.
fn on_idle_runtime(options: &ClientOptions) -> (Runtime, AsyncClient) {
    let idle = Builder::new_current_thread().enable_all().build().unwrap();
    let client = idle.block_on(async { AsyncClient::connect(options).unwrap() });
    (idle, client)
}

fn on_other_runtime(test: impl Future<Output = ()>) {
    runtime().block_on(async { tokio::time::timeout(GUARD, test).await.unwrap() });
}

#[test]
fn a_client_works_while_its_runtime_is_not_driven() {
    let cluster = Cluster::start_unicast(1);
    let (idle, client) = on_idle_runtime(&cluster.options());
    on_other_runtime(async {
        assert_eq!(number(client.call(b"tell one").await), 1);
        let event = client.subscribe().next().await;
        assert!(matches!(event, Some(Notification::Event { body, .. }) if body == "one"));
        assert!(client.renew().await);
        client.close().await;
    });
    assert_eq!(number(idle.block_on(client.call(b"add a 1"))), 1);
}

#[test]
fn calls_time_out_while_their_runtime_is_not_driven() {
    // No node runs, so nothing answers.
    let (_idle, client) = on_idle_runtime(&ClientOptions {
        timeout: Duration::from_millis(100),
        ..config(3).client_options()
    });
    on_other_runtime(async {
        let result = client.call(b"add a 1").await;
        assert_eq!(failure(result), (CallErrorKind::Unavailable, Executed::No));
        assert!(!client.renew().await);
    });
}

#[test]
fn a_consumer_that_was_pausing_reports_the_end_of_its_runtime() {
    let (first, client) = on_idle_runtime(&config(3).client_options());
    let too_large = vec![0; config(3).client_options().request_max + 1];
    let mut request = Some(too_large);
    let mut consumer = AsyncConsumer::new(client, Start::Outbox, move |client, _| {
        let call = client.call(&request.take().unwrap_or_default());
        async {
            call.await
                .map(|_| -> Page<u8> { unreachable!("no node runs") })
        }
    });
    first.block_on(async {
        // The failure starts a backoff.
        consumer.next().await.unwrap().unwrap_err();
        drop(begin(consumer.next()).await);
    });

    drop(first);
    on_other_runtime(async {
        let Some(Err(FeedError::Call(error))) = consumer.next().await else {
            panic!("the read must fail")
        };
        assert_eq!(error.kind(), CallErrorKind::ClientStopped);
    });
}
