//! Tasks of an asynchronous program that share one client.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use hovercraft_async::AsyncClient;
use hovercraft_runtime::client::{ClientOptions, Event, NotExecuted, Outcome};
use hovercraft_runtime::config::{FanOut, Threads};
use tokio::runtime::{Builder, Runtime};

use crate::harness::{Cluster, config, counter, number};
use crate::ledger::{Gate, Ledger};

fn runtime() -> Runtime {
    Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap()
}

#[test]
fn tasks_share_one_client_and_each_operation_is_executed_once() {
    let cluster = Cluster::start(3, |config| config.fan_out = FanOut::Unicast);
    // More tasks than operations in flight: the others wait for their turn.
    let options = ClientOptions { outstanding_max: 16, ..cluster.options() };
    runtime().block_on(async {
        let client = AsyncClient::<Bytes>::connect(&options).unwrap();
        let tasks: Vec<_> = (0..500).map(|_| tokio::spawn(client.write(b"add a 1"))).collect();
        let mut replies = BTreeSet::new();
        for task in tasks {
            replies.insert(number(task.await.unwrap()));
        }
        assert_eq!(replies, (1..=500).collect());
        assert_eq!(number(client.read(b"get a").await), 500);
        let limit = options.request_max;
        assert_eq!(client.write(&vec![b'x'; limit + 1]).await, Outcome::TooLarge { limit });
    });
    cluster.converge();
    let opened: u64 = counter(&cluster.status(0), "applier.sessions_opened");
    assert_eq!(opened, 1, "all tasks use one session");
}

#[test]
fn a_dropped_future_gives_its_operation_up_and_makes_room_for_another() {
    let gate = Arc::new(Gate::default());
    let cluster = Cluster::with_service(
        3,
        |config| (config.fan_out, config.threads) = (FanOut::Unicast, Threads::Two),
        || Ledger { gate: Some(Arc::clone(&gate)), ..Ledger::default() },
    );
    let options = ClientOptions { outstanding_max: 1, ..cluster.options() };
    runtime().block_on(async {
        let client = AsyncClient::<Bytes>::connect(&options).unwrap();
        let waiting = tokio::spawn(client.write(b"wait"));
        gate.until_waiting(3);
        waiting.abort();
        assert!(waiting.await.unwrap_err().is_cancelled());
        gate.open();
        // The only permit is free again, and the next operation follows the dropped one.
        assert_eq!(number(client.write(b"add a 1").await), 1);
    });
}

#[test]
fn every_subscription_gets_every_message_once_and_the_end_of_the_session() {
    let cluster = Cluster::start(3, |config| config.fan_out = FanOut::Unicast);
    runtime().block_on(async {
        let client = AsyncClient::<Bytes>::connect(&cluster.options()).unwrap();
        // The first message waits for a subscription.
        assert_eq!(number(client.write(b"tell one").await), 1);
        let mut first = client.subscribe();
        assert_eq!(first.next().await, Some(Event::Message { number: 1, body: "one".into() }));
        let mut subscriptions = [first, client.subscribe()];
        assert_eq!(number(client.write(b"tell two").await), 1);
        for subscription in &mut subscriptions {
            assert_eq!(subscription.next().await, Some(Event::Message { number: 2, body: "two".into() }));
        }
        client.close().await;
        for subscription in &mut subscriptions {
            assert_eq!(subscription.next().await, Some(Event::SessionEnded));
        }
        assert_eq!(number(client.write(b"tell three").await), 1);
        let [first, _] = &mut subscriptions;
        assert_eq!(first.next().await, Some(Event::Message { number: 1, body: "three".into() }));
    });
}

#[test]
fn operations_end_with_the_runtime_of_their_client() {
    // No node runs, so nothing answers.
    let options = config(3).client_options();
    let first = runtime();
    let client = first.block_on(async { AsyncClient::<Bytes>::connect(&options).unwrap() });
    let second = runtime();
    let waiting = second.spawn(client.write(b"add a 1"));
    let held = second.spawn(client.read(b"get a"));
    second.block_on(async {
        drop(tokio::task::spawn_blocking(move || drop(first)).await);
        let ended =
            |outcome: &Outcome| matches!(outcome, Outcome::Unknown | Outcome::NotExecuted(NotExecuted::NeverSent));
        for outcome in [waiting.await.unwrap(), held.await.unwrap(), client.write(b"add a 1").await] {
            assert!(ended(&outcome), "{outcome:?}");
        }
    });
}
