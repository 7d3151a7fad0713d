//! Compares an on-disk feed that has seen ten million events with a new one.
//!
//! Run with `cargo bench -p hovercraft --no-default-features --bench feed`, and append `--
//! 2` for two million. `$TMPDIR` should be on a disk.
//!
//! Each feed is the outbox of a durable in-process node. The backlog spans several checkpoints, so
//! events reach the disk before they are trimmed, and leave tombstones.

use std::error::Error;
use std::path::Path;
use std::time::Duration;
use std::{env, fs};

use hovercraft::feed::{Consumer, Cursor, PAGE_EVENTS_MAX, Page, Start};
use hovercraft::{CallError, ClusterConfig, Context, Feed, NodeId};
use hovercraft_config::{Durability, FanOut, LocalPorts, keys};
use hovercraft_control::admin;
use r2p2_udp::Clock;
use serde::{Deserialize, Serialize};

type Result<T> = std::result::Result<T, Box<dyn Error>>;
type Read = fn(&mut OutboxClient, Cursor) -> std::result::Result<Page<String>, CallError>;

const NODE: NodeId = NodeId(1);
const EVENT: &str = "an event of thirty-two bytes....";
const BACKLOG_PAGES: usize = 200;
/// The two feeds are measured in alternation, so that both see the same background load.
const ROUNDS: usize = 10;
const PAGES_PER_ROUND: usize = 200;

#[derive(Default, Serialize, Deserialize)]
struct Outbox {
    feed: Feed<String>,
}

#[hovercraft::service]
impl Outbox {
    pub fn push_page(&mut self, context: &mut Context<'_>) {
        for _ in 0..PAGE_EVENTS_MAX {
            self.feed
                .push(EVENT.to_owned(), context)
                .expect("the event is small");
        }
    }

    pub fn events(&self, after: Cursor) -> Page<String> {
        self.feed.read(after)
    }

    pub fn ack(&mut self, cursor: Cursor) {
        self.feed.trim(cursor);
    }
}

fn main() -> Result<()> {
    let millions = env::args()
        .find_map(|argument| argument.parse().ok())
        .unwrap_or(10);
    let directory = env::temp_dir().join(format!("hovercraft-bench-{}", std::process::id()));
    let result = compare(&directory, millions);
    fs::remove_dir_all(&directory)?;
    result
}

fn compare(directory: &Path, millions: usize) -> Result<()> {
    let aged_config = configure(&directory.join("aged"))?;
    let _aged_node = hovercraft::Node::spawn(&aged_config, NODE, "outbox", Outbox::default)?;
    let mut aged = fill(&aged_config)?;
    for million in 1..=millions {
        let pages = 1_000_000_usize.div_ceil(PAGE_EVENTS_MAX);
        eprintln!(
            "million {million}: {:.0} ns per event",
            nanos_per_event(cycle(&mut aged, pages)?, pages)
        );
    }

    let new_config = configure(&directory.join("new"))?;
    let _new_node = hovercraft::Node::spawn(&new_config, NODE, "outbox", Outbox::default)?;
    let mut new = fill(&new_config)?;
    let mut aged_time = Duration::ZERO;
    let mut new_time = Duration::ZERO;
    for _ in 0..ROUNDS {
        aged_time += cycle(&mut aged, PAGES_PER_ROUND)?;
        new_time += cycle(&mut new, PAGES_PER_ROUND)?;
    }

    for (name, config, time) in [
        ("new", &new_config, new_time),
        ("aged", &aged_config, aged_time),
    ] {
        let nanos = nanos_per_event(time, ROUNDS * PAGES_PER_ROUND);
        println!(
            "{name}: {nanos:.0} ns to push, read and trim an event; {} checkpoints",
            checkpoints(config)?
        );
    }
    println!(
        "aged by {millions} million events / new: {:.2}",
        aged_time.div_duration_f64(new_time)
    );
    Ok(())
}

fn configure(directory: &Path) -> Result<ClusterConfig> {
    fs::create_dir_all(directory)?;
    let key = directory.join("cluster.key");
    keys::create_cluster(&key)?;

    let mut config = ClusterConfig::local(1, &LocalPorts::free(1)?);
    config.fan_out = FanOut::Unicast;
    config.key_file = Some(key);
    config.runtime_dir = Some(directory.to_owned());
    config.data_dir = Some(directory.to_owned());
    config.durability = Some(Durability::Os);
    // Checkpoints are taken every 1/32 of this.
    config.limits.snapshot_bytes = 64 << 20;
    Ok(config)
}

/// Initializes the cluster, pushes the backlog, and returns its consumer.
fn fill(config: &ClusterConfig) -> Result<Consumer<OutboxClient, Read>> {
    hovercraft::init(config, Duration::from_secs(10))?;
    let mut client = OutboxClient::connect(&config.client_options())?;
    for _ in 0..BACKLOG_PAGES {
        client.push_page()?;
    }
    let read: Read = OutboxClient::events;
    Ok(Consumer::new(client, Start::Outbox, read))
}

/// Returns how long it takes to push, read and trim `pages` pages.
fn cycle(consumer: &mut Consumer<OutboxClient, Read>, pages: usize) -> Result<Duration> {
    let clock = Clock::new();
    let start = clock.now();
    for _ in 0..pages {
        consumer.client_mut().push_page()?;
        let batch = consumer.next().expect("the consumer never ends")?;
        assert_eq!(batch.entries.len(), PAGE_EVENTS_MAX);
        consumer.client_mut().ack(batch.cursor)?;
    }
    Ok(clock.now().since(start))
}

fn nanos_per_event(time: Duration, pages: usize) -> f64 {
    time.as_nanos() as f64 / (pages * PAGE_EVENTS_MAX) as f64
}

fn checkpoints(config: &ClusterConfig) -> Result<u64> {
    let status = admin::status(&config.client_options(), NODE)?;
    let counter = status
        .counters
        .iter()
        .find(|counter| counter.name == "node.checkpoints_saved")
        .ok_or("the node has no checkpoint counter")?;
    Ok(counter.value)
}
