//! Waiting reads and watches, through the generated clients.

use std::collections::HashMap;
use std::thread;

use hovercraft::config::FanOut;
use hovercraft::feed::{AsyncConsumer, Consumer, Cursor, Page, Start};
use hovercraft::methods::Waiting;
use hovercraft::testing::Harness;
use hovercraft::{Context, Feed, QueryContext, Table};
use serde::{Deserialize, Serialize};
use tokio::runtime::Builder;

use crate::harness::{Cluster, counter};

#[derive(Default, Serialize, Deserialize)]
struct Mail {
    boxes: Table<String, u64>,
    log: Feed<u64>,
}

#[hovercraft::service]
impl Mail {
    pub fn put(&mut self, to: String, letter: u64, context: &mut Context<'_>) {
        self.boxes.put(&to, &letter);
        self.log.push(letter, context).unwrap();
        context.wake(&to);
    }

    pub fn take(&self, name: &str, context: &QueryContext) -> Option<u64> {
        let letter = self.boxes.get(name);
        if letter.is_none() {
            context.wait_for(name);
        }
        letter
    }

    pub fn sum(&self) -> u64 {
        self.boxes.iter().map(|(_, letter)| letter).sum()
    }

    pub fn squares(&self) -> HashMap<u64, u64> {
        (0..50).map(|n| (n, n * n)).collect()
    }

    pub fn log(&self, after: Cursor) -> Page<u64> {
        self.log.read(after)
    }

    #[read_view(sum)]
    fn view(&self) -> Option<Self> {
        Some(Self {
            boxes: self.boxes.read_view()?,
            log: Feed::default(),
        })
    }
}

fn start() -> (Cluster<Mail>, MailClient) {
    let unicast = |config: &mut hovercraft::ClusterConfig| config.fan_out = FanOut::Unicast;
    let cluster = Cluster::with_service(3, unicast, Mail::default);
    let writer = MailClient::connect(&cluster.options()).unwrap();
    (cluster, writer)
}

fn held(cluster: &Cluster<Mail>) -> u64 {
    let statuses = cluster.statuses();
    (statuses.iter().map(|it| counter(it, "applier.reads_held"))).sum()
}

#[test]
fn blocking_subscribers_are_held_and_get_the_news() {
    let (cluster, mut writer) = start();
    let connect = || MailClient::connect(&cluster.options()).unwrap();
    let (mut private, mut watcher, reader) = (connect(), connect(), connect());
    let mut sums = watcher.watch().sum();
    assert_eq!(sums.next(), Some(Ok(0)));
    let mut log = Consumer::new(reader, Start::Outbox, MailClient::log).waiting();

    let mut take = || private.waiting().take("ada").unwrap();
    let subscribers: [&mut (dyn FnMut() -> u64 + Send); 3] = [
        &mut || std::iter::repeat_with(&mut take).flatten().next().unwrap(),
        &mut || sums.next().unwrap().unwrap(),
        &mut || log.next().unwrap().unwrap().entries[0].event,
    ];
    thread::scope(|scope| {
        let subscribers = subscribers.map(|subscriber| {
            let before = held(&cluster);
            let subscriber = scope.spawn(subscriber);
            cluster.until(|| held(&cluster) > before);
            subscriber
        });
        writer.put("ada".into(), 5).unwrap();
        assert_eq!(subscribers.map(|it| it.join().unwrap()), [5; 3]);
    });
}

#[test]
fn async_subscribers_miss_nothing_when_the_leader_stops() {
    let (mut cluster, mut writer) = start();
    let runtime = Builder::new_multi_thread().enable_all().build().unwrap();
    let _context = runtime.enter();
    let mail = AsyncMailClient::connect(&cluster.options()).unwrap();

    let consumers = [(); 30].map(|()| {
        let mut log =
            AsyncConsumer::new(mail.clone(), Start::Outbox, AsyncMailClient::log).waiting();
        runtime.spawn(async move {
            let mut letters = Vec::new();
            while letters.len() < 100 {
                let batch = log.next().await.unwrap().unwrap();
                letters.extend(batch.entries.iter().map(|entry| entry.event));
            }
            letters
        })
    });
    let mut latest = mail.watch().take("ada");
    let watched = runtime.spawn(async move {
        let mut letters = Vec::new();
        while letters.last() != Some(&Some(100)) {
            letters.push(latest.next().await.unwrap().unwrap());
        }
        letters
    });

    cluster.until(|| held(&cluster) >= 30);
    for letter in 1..=100 {
        writer.put("ada".into(), letter).unwrap();
        if letter == 50 {
            cluster.stop(cluster.leader());
        }
    }
    for consumer in consumers {
        assert_eq!(runtime.block_on(consumer).unwrap(), Vec::from_iter(1..=100));
    }
    let watched = runtime.block_on(watched).unwrap();
    assert!(watched.is_sorted_by(|a, b| a < b), "{watched:?}");
    assert_eq!(runtime.block_on(mail.waiting().take("ada")), Ok(Some(100)));
}

#[test]
fn a_reply_that_is_encoded_differently_each_time_is_still_held() {
    let (cluster, mut mail) = start();
    for squares in mail.watch().squares().take(4) {
        assert_eq!(squares.unwrap()[&7], 49);
    }
    assert!(held(&cluster) > 0);
}

#[derive(Default, Serialize, Deserialize)]
struct Namesake;

#[hovercraft::service]
impl Namesake {
    pub fn watch(&mut self) -> u8 {
        1
    }

    pub fn waiting(&self) -> u8 {
        2
    }
}

#[test]
fn methods_of_the_same_name_win() {
    let mut client = NamesakeClient::from(Harness::new(Namesake::default));
    assert_eq!((client.watch(), client.waiting()), (Ok(1), Ok(2)));

    let mut ours = NamesakeClient::from(Waiting::new(&mut *client));
    assert_eq!(ours.waiting(), Ok(2));
    let results = NamesakeClientWatch::from(&mut *client).waiting();
    assert_eq!(Vec::from_iter(results), [Ok(2)]);
}
