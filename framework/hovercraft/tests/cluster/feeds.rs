//! Feed consumers across leader failures and their own restarts.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use hovercraft::client::ClientOptions;
use hovercraft::config::{Durability, FanOut};
use hovercraft::feed::{AsyncConsumer, Batch, Consumer, Cursor, FeedError, Page, Start};
use hovercraft::testing::{Caller, Harness};
use hovercraft::{AsyncClient, CallError, Context, Feed, QueryContext};
use serde::{Deserialize, Serialize};
use tokio::runtime::Builder;

use crate::harness::{Cluster, GUARD, counter};

const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A feed of consecutive numbers, starting at 1.
#[derive(Default, Serialize, Deserialize)]
struct Numbers {
    feed: Feed<u64>,
}

#[derive(Debug, Serialize, Deserialize)]
enum Denied {
    NotAnOperator,
    NoTopic(String),
}

#[hovercraft::service]
impl Numbers {
    pub fn push(&mut self, count: u64, context: &mut Context<'_>) {
        for _ in 0..count {
            let number = self.feed.head().number() + 1;
            self.feed.push(number, context).unwrap();
        }
    }

    pub fn read(&self, after: Cursor) -> Page<u64> {
        self.feed.read(after)
    }

    pub fn audit(&self, after: Cursor, context: &QueryContext) -> Result<Page<u64>, Denied> {
        if !context.is_operator() {
            return Err(Denied::NotAnOperator);
        }
        Ok(self.feed.read(after))
    }

    pub fn topic(&self, name: &str, after: Cursor) -> Result<Page<u64>, Denied> {
        if name != "numbers" {
            return Err(Denied::NoTopic(name.to_owned()));
        }
        Ok(self.feed.read(after))
    }

    /// Returns the backlog.
    pub fn ack(&mut self, cursor: Cursor) -> u64 {
        self.feed.trim(cursor);
        self.feed.len()
    }
}

type Read = fn(&mut NumbersClient, Cursor) -> Result<Page<u64>, CallError>;

fn start(nodes: usize) -> Cluster<Numbers> {
    Cluster::with_service(
        nodes,
        |config| config.fan_out = FanOut::Unicast,
        Numbers::default,
    )
}

fn client(cluster: &Cluster<Numbers>) -> NumbersClient {
    NumbersClient::connect(&cluster.options()).unwrap()
}

fn consumer(cluster: &Cluster<Numbers>, start: Start) -> Consumer<NumbersClient, Read> {
    let read: Read = NumbersClient::read;
    Consumer::new(client(cluster), start, read).poll_interval(POLL_INTERVAL)
}

fn numbers(batch: &Batch<u64>) -> Vec<u64> {
    batch.entries.iter().map(|entry| entry.event).collect()
}

#[test]
fn an_iterator_reads_from_a_harness_and_reports_the_error_of_the_service() {
    let mut service = NumbersClient::from(Harness::new(Numbers::default));
    service.push(2).unwrap();

    let operator = service.connect_as(Caller::default().operator());
    let session = service.in_session(operator);
    let mut allowed = Consumer::new(session, Start::Outbox, NumbersClient::audit).stop_at_head();
    let batch = allowed.next().unwrap().unwrap();
    assert_eq!(numbers(&batch), [1, 2]);
    assert_eq!(allowed.client_mut().ack(batch.cursor), Ok(0));
    assert_eq!(allowed.next(), None);

    let mut denied = Consumer::new(service, Start::Outbox, NumbersClient::audit).stop_at_head();
    let error = denied.next().unwrap().unwrap_err().to_string();
    assert!(error.contains("returned NotAnOperator"), "{error}");
}

#[test]
fn closures_supply_other_arguments_and_unwrap_replies() {
    let cluster = start(1);
    client(&cluster).push(1).unwrap();

    let name = "numbers".to_owned();
    let mut iterator = Consumer::new(client(&cluster), Start::Outbox, |service, after| {
        service.topic(&name, after)
    });
    assert_eq!(numbers(&iterator.next().unwrap().unwrap()), [1]);

    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let _context = runtime.enter();
    let untyped = AsyncClient::<Numbers>::connect(&cluster.options()).unwrap();
    let typed = AsyncNumbersClient::from(untyped.clone());

    let name = "letters".to_owned();
    let mut stream = AsyncConsumer::new(typed, Start::Outbox, move |service, after| {
        service.topic(&name, after)
    });
    let error = r#"NoTopic("letters")"#.to_owned();
    assert_eq!(
        runtime.block_on(stream.next()),
        Some(Err(FeedError::Service { error }))
    );

    let mut stream = AsyncConsumer::new(untyped, Start::Outbox, |client, after| {
        let call = client.call(&NumbersRequest::read(after));
        async move {
            call.await.map(|reply| match reply {
                NumbersReply::Read(page) => Ok(page),
                _ => Err("another reply"),
            })
        }
    });
    let batch = runtime.block_on(stream.next()).unwrap().unwrap();
    assert_eq!(numbers(&batch), [1]);
}

#[test]
fn an_iterator_yields_each_event_once_through_a_leader_stop_and_its_own_restart() {
    let mut cluster = start(3);
    let mut writer = client(&cluster);
    writer.push(600).unwrap();

    let mut first = consumer(&cluster, Start::After(Cursor::default()));
    let mut seen = numbers(&first.next().unwrap().unwrap());
    cluster.stop(cluster.leader());
    let batch = first.next().unwrap().unwrap();
    seen.extend(numbers(&batch));
    let stored = batch.cursor.to_string();

    // The consumer crashes before storing this batch.
    first.next().unwrap().unwrap();
    drop(first);
    writer.push(100).unwrap();

    for batch in consumer(&cluster, Start::After(stored.parse().unwrap())).stop_at_head() {
        seen.extend(numbers(&batch.unwrap()));
    }
    assert_eq!(seen, Vec::from_iter(1..=700));
}

#[test]
fn an_iterator_reports_trimmed_events_and_resumes_where_it_is_told() {
    let cluster = start(1);
    let mut writer = client(&cluster);
    writer.push(1).unwrap();
    let oldest = consumer(&cluster, Start::Outbox)
        .next()
        .unwrap()
        .unwrap()
        .cursor;
    writer.ack(oldest).unwrap();
    writer.push(1).unwrap();

    let mut late = consumer(&cluster, Start::After(Cursor::default()));
    assert_eq!(late.next(), Some(Err(FeedError::Trimmed { oldest })));
    late.seek(oldest);
    assert_eq!(numbers(&late.next().unwrap().unwrap()), [2]);
}

#[test]
fn an_iterator_continues_after_failed_calls() {
    let mut cluster = start(1);
    let options = ClientOptions {
        timeout: Duration::from_millis(20),
        ..cluster.options()
    };
    cluster.stop(0);

    let client = NumbersClient::connect(&options).unwrap();
    let mut consumer = Consumer::new(client, Start::Outbox, NumbersClient::read).stop_at_head();
    for _ in 0..2 {
        assert!(matches!(consumer.next(), Some(Err(FeedError::Call(_)))));
    }
}

#[test]
fn outbox_streams_take_over_from_each_other_through_a_leader_stop() {
    let mut cluster = start(3);
    let options = cluster.options();
    let runtime = Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let _context = runtime.enter();
    let client = AsyncNumbersClient::connect(&options).unwrap();
    let worker = || {
        let client = AsyncNumbersClient::connect(&options).unwrap();
        AsyncConsumer::new(client, Start::Outbox, AsyncNumbersClient::read)
            .poll_interval(POLL_INTERVAL)
    };
    let next = |worker: &mut AsyncConsumer<u64>| runtime.block_on(worker.next()).unwrap().unwrap();
    let push = |count| runtime.block_on(client.push(count)).unwrap();
    let ack = |cursor| runtime.block_on(client.ack(cursor)).unwrap();
    push(600);

    // The first worker acknowledges one batch, and stalls on the second.
    let mut first = worker();
    assert_eq!(ack(next(&mut first).cursor), 344);
    let unacknowledged = next(&mut first);
    cluster.stop(cluster.leader());

    let mut second = worker();
    assert_eq!(next(&mut second), unacknowledged);
    let last = next(&mut second);
    assert_eq!(numbers(&last), Vec::from_iter(513..=600));
    // This acknowledgement covers two pages, so it has to be repeated.
    assert_eq!(ack(last.cursor), 88);
    assert_eq!(ack(last.cursor), 0);

    // The first worker finds its events trimmed, and waits for the next one in a task.
    assert_eq!(ack(unacknowledged.cursor), 0);
    let waiting = runtime.spawn(async move { tokio::time::timeout(GUARD, first.next()).await });
    push(1);
    let batch = runtime.block_on(waiting).unwrap().unwrap();
    assert_eq!(numbers(&batch.unwrap().unwrap()), [601]);
}

#[test]
fn a_stream_loses_nothing_if_its_futures_are_dropped() {
    let cluster = start(1);
    client(&cluster).push(600).unwrap();

    Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap()
        .block_on(async {
            let client = AsyncNumbersClient::connect(&cluster.options()).unwrap();
            let mut stream =
                AsyncConsumer::new(client, Start::Outbox, AsyncNumbersClient::read).stop_at_head();
            let mut seen = Vec::new();
            loop {
                // Each future is polled only once.
                match poll_fn(|context| Poll::Ready(pin!(stream.next()).poll(context))).await {
                    Poll::Ready(Some(batch)) => seen.extend(numbers(&batch.unwrap())),
                    Poll::Ready(None) => break,
                    Poll::Pending => tokio::time::sleep(POLL_INTERVAL).await,
                }
                cluster.guard();
            }
            assert_eq!(seen, Vec::from_iter(1..=600));
        });
}

#[test]
fn polling_consumers_do_not_sync_the_disks() {
    const POLLS: u64 = 400;
    let configure = |config: &mut hovercraft::ClusterConfig| {
        config.fan_out = FanOut::Unicast;
        config.durability = Some(Durability::Sync);
        config.data_dir.clone_from(&config.runtime_dir);
    };
    let cluster = Cluster::with_service(3, configure, Numbers::default);
    let total = |name| {
        cluster
            .statuses()
            .iter()
            .map(|status| counter(status, name))
            .sum::<u64>()
    };
    let runtime = Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let _context = runtime.enter();

    let mut iterator = consumer(&cluster, Start::After(Cursor::default()));
    let iterating = std::thread::spawn(move || iterator.next());
    let shared = AsyncNumbersClient::connect(&cluster.options()).unwrap();
    let mut stream = AsyncConsumer::new(shared, Start::Outbox, AsyncNumbersClient::read)
        .poll_interval(POLL_INTERVAL);
    let streaming = runtime.spawn(async move { stream.next().await });

    cluster.until(|| total("applier.reads_executed") >= POLLS);
    // Sessions and retransmissions need some entries, but one per poll would mean 400 syncs.
    let syncs = total("node.batches_persisted") / 3;
    let polls = total("applier.reads_executed");
    assert!(
        syncs < polls / 4,
        "{syncs} syncs on each node for {polls} polls"
    );

    client(&cluster).push(1).unwrap();
    assert_eq!(numbers(&iterating.join().unwrap().unwrap().unwrap()), [1]);
    assert_eq!(
        numbers(&runtime.block_on(streaming).unwrap().unwrap().unwrap()),
        [1]
    );
}
