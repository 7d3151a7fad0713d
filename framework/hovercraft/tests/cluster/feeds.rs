//! Feed consumers across leader failures and their own restarts.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use hovercraft::client::ClientOptions;
use hovercraft::config::{Durability, FanOut};
use hovercraft::feed::{AsyncConsumer, Batch, Consumer, Cursor, FeedError, Page, Start};
use hovercraft::{AsyncClient, Class, Client, Context, Feed, QueryContext, Service};
use serde::{Deserialize, Serialize};
use tokio::runtime::Builder;

use crate::harness::{Cluster, GUARD, counter};

const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A feed of consecutive numbers, starting at 1.
#[derive(Default, Serialize, Deserialize)]
struct Numbers(Feed<u64>);

#[derive(Serialize, Deserialize)]
enum Request {
    /// Pushes this many numbers.
    Push(u64),
    Events(Cursor),
    Ack(Cursor),
}

#[derive(PartialEq, Debug, Serialize, Deserialize)]
enum Reply {
    Backlog(u64),
    Page(Page<u64>),
}

impl Service for Numbers {
    type Request = Request;
    type Reply = Reply;
    type Event = ();

    fn classify(request: &Request) -> Class {
        if matches!(request, Request::Events(_)) {
            Class::Read
        } else {
            Class::Write
        }
    }

    fn apply(&mut self, request: Request, context: &mut Context<'_>) -> Reply {
        match request {
            Request::Push(count) => {
                for _ in 0..count {
                    self.0.push(self.0.head().number() + 1, context).unwrap();
                }
            }
            Request::Ack(cursor) => _ = self.0.trim(cursor),
            Request::Events(_) => return self.query(request, context),
        }
        Reply::Backlog(self.0.len())
    }

    fn query(&self, request: Request, _: &QueryContext) -> Reply {
        let Request::Events(after) = request else {
            unreachable!("it is a write")
        };
        Reply::Page(self.0.read(after))
    }
}

fn page(reply: Reply) -> Option<Page<u64>> {
    match reply {
        Reply::Page(page) => Some(page),
        Reply::Backlog(_) => None,
    }
}

fn start(nodes: usize) -> Cluster<Numbers> {
    Cluster::with_service(
        nodes,
        |config| config.fan_out = FanOut::Unicast,
        Numbers::default,
    )
}

fn client(cluster: &Cluster<Numbers>) -> Client<Numbers> {
    Client::connect(&cluster.options()).unwrap()
}

fn consumer(cluster: &Cluster<Numbers>, start: Start) -> Consumer<Numbers, u64> {
    Consumer::new(client(cluster), start, Request::Events, page).poll_interval(POLL_INTERVAL)
}

fn numbers(batch: &Batch<u64>) -> Vec<u64> {
    batch.entries.iter().map(|entry| entry.event).collect()
}

#[test]
fn an_iterator_yields_each_event_once_through_a_leader_stop_and_its_own_restart() {
    let mut cluster = start(3);
    let mut writer = client(&cluster);
    writer.call(&Request::Push(600)).unwrap();

    let mut first = consumer(&cluster, Start::After(Cursor::default()));
    let mut seen = numbers(&first.next().unwrap().unwrap());
    cluster.stop(cluster.leader());
    let batch = first.next().unwrap().unwrap();
    seen.extend(numbers(&batch));
    let stored = batch.cursor.to_string();

    // The consumer crashes before storing this batch.
    first.next().unwrap().unwrap();
    drop(first);
    writer.call(&Request::Push(100)).unwrap();

    for batch in consumer(&cluster, Start::After(stored.parse().unwrap())).stop_at_head() {
        seen.extend(numbers(&batch.unwrap()));
    }
    assert_eq!(seen, Vec::from_iter(1..=700));
}

#[test]
fn an_iterator_reports_trimmed_events_and_resumes_where_it_is_told() {
    let cluster = start(1);
    let mut writer = client(&cluster);
    writer.call(&Request::Push(1)).unwrap();
    let oldest = consumer(&cluster, Start::Outbox)
        .next()
        .unwrap()
        .unwrap()
        .cursor;
    writer.call(&Request::Ack(oldest)).unwrap();
    writer.call(&Request::Push(1)).unwrap();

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

    let client = Client::<Numbers>::connect(&options).unwrap();
    let mut consumer = Consumer::new(client, Start::Outbox, Request::Events, page).stop_at_head();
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
    let client = AsyncClient::<Numbers>::connect(&options).unwrap();
    let worker = || {
        let client = AsyncClient::<Numbers>::connect(&options).unwrap();
        AsyncConsumer::new(client, Start::Outbox, Request::Events, page)
            .poll_interval(POLL_INTERVAL)
    };
    let next = |worker: &mut AsyncConsumer<Numbers, u64>| {
        runtime.block_on(worker.next()).unwrap().unwrap()
    };
    let call = |request| runtime.block_on(client.call(&request)).unwrap();
    call(Request::Push(600));

    // The first worker acknowledges one batch, and stalls on the second.
    let mut first = worker();
    assert_eq!(
        call(Request::Ack(next(&mut first).cursor)),
        Reply::Backlog(344)
    );
    let unacknowledged = next(&mut first);
    cluster.stop(cluster.leader());

    let mut second = worker();
    assert_eq!(next(&mut second), unacknowledged);
    let last = next(&mut second);
    assert_eq!(numbers(&last), Vec::from_iter(513..=600));
    // This acknowledgement covers two pages, so it has to be repeated.
    assert_eq!(call(Request::Ack(last.cursor)), Reply::Backlog(88));
    assert_eq!(call(Request::Ack(last.cursor)), Reply::Backlog(0));

    // The first worker finds its events trimmed, and waits for the next one in a task.
    assert_eq!(call(Request::Ack(unacknowledged.cursor)), Reply::Backlog(0));
    let waiting = runtime.spawn(async move { tokio::time::timeout(GUARD, first.next()).await });
    call(Request::Push(1));
    let batch = runtime.block_on(waiting).unwrap().unwrap();
    assert_eq!(numbers(&batch.unwrap().unwrap()), [601]);
}

#[test]
fn a_stream_loses_nothing_if_its_futures_are_dropped() {
    let cluster = start(1);
    client(&cluster).call(&Request::Push(600)).unwrap();

    Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap()
        .block_on(async {
            let client = AsyncClient::<Numbers>::connect(&cluster.options()).unwrap();
            let mut stream =
                AsyncConsumer::new(client, Start::Outbox, Request::Events, page).stop_at_head();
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
    let shared = AsyncClient::<Numbers>::connect(&cluster.options()).unwrap();
    let mut stream = AsyncConsumer::new(shared, Start::Outbox, Request::Events, page)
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

    client(&cluster).call(&Request::Push(1)).unwrap();
    assert_eq!(numbers(&iterating.join().unwrap().unwrap().unwrap()), [1]);
    assert_eq!(
        numbers(&runtime.block_on(streaming).unwrap().unwrap().unwrap()),
        [1]
    );
}
