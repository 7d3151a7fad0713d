//! Compares the latency of local and linearizable reads of a cached table row.
//!
//! Run it with `cargo bench -p hovercraft-bundled --bench local_reads`.
//!
//! Three durable nodes run in this process with keys enabled, so linearizable reads only cross the
//! loopback device. A single thread issues one read at a time, alternating between the two kinds in
//! rounds.

use std::error::Error;
use std::time::{Duration, Instant};
use std::{env, fs};

use hdrhistogram::Histogram;
use hovercraft::config::{ClusterConfig, Durability, FanOut, LocalPorts};
use hovercraft::{CallError, Class, Client, Context, NodeId, QueryContext, Service, Table};
use hovercraft_config::keys;
use serde::{Deserialize, Serialize};

const ROUNDS: usize = 10;
const READS_PER_ROUND: u64 = 2000;
const ROWS: u64 = 1000;
const VALUE: &str = "twenty-four bytes a pair";

#[derive(Default, Serialize, Deserialize)]
struct Store(Table<u64, String>);

#[derive(Serialize, Deserialize)]
enum Request {
    Get(u64),
    Put(u64, String),
}

impl Service for Store {
    type Request = Request;
    type Reply = Option<String>;
    type Event = ();

    fn classify(request: &Request) -> Class {
        if matches!(request, Request::Get(_)) {
            Class::Read
        } else {
            Class::Write
        }
    }

    fn apply(&mut self, request: Request, _: &mut Context<'_>) -> Option<String> {
        if let Request::Put(key, value) = request {
            self.0.put(&key, &value);
        }
        None
    }

    fn query(&self, request: Request, _: &QueryContext) -> Option<String> {
        let Request::Get(key) = request else {
            return None;
        };
        self.0.get(&key)
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let directory = env::temp_dir().join(format!("hovercraft-bench-{}", std::process::id()));
    let key = directory.join("cluster.key");
    fs::create_dir(&directory)?;
    keys::create_cluster(&key)?;

    let mut config = ClusterConfig::local(3, &LocalPorts::free(3)?);
    if config.probe_multicast().is_err() {
        config.fan_out = FanOut::Unicast;
    }
    config.key_file = Some(key);
    config.runtime_dir = Some(directory.clone());
    config.data_dir = Some(directory.clone());
    // With `sync`, the linearizable read would also wait for the disk.
    config.durability = Some(Durability::Os);

    let result = compare(&config);
    fs::remove_dir_all(&directory)?;
    result
}

fn compare(config: &ClusterConfig) -> Result<(), Box<dyn Error>> {
    let start = |id| hovercraft::Node::spawn(config, NodeId(id), "store", Store::default);
    let nodes = [start(1)?, start(2)?, start(3)?];
    hovercraft::init(config, Duration::from_secs(10))?;

    let mut client = Client::<Store>::connect(&config.client_options())?;
    for key in 0..ROWS {
        client.call(&Request::Put(key, VALUE.to_owned()))?;
    }
    let node = &nodes[0];
    let position = client.position();
    node.blocking_ready()?;

    let mut local = Histogram::new(3)?;
    let mut linearizable = Histogram::new(3)?;
    for _ in 0..ROUNDS {
        measure(&mut local, |request| {
            node.blocking_read_stale_after(position, request)
        })?;
        measure(&mut linearizable, |request| client.call(request))?;
    }

    for (name, nanos) in [("local", local), ("linearizable", linearizable)] {
        let [median, p99] =
            [0.5, 0.99].map(|quantile| nanos.value_at_quantile(quantile) as f64 / 1e3);
        println!("{name:>12} read of a cached row: median {median:.1} µs, p99 {p99:.1} µs");
    }
    Ok(())
}

/// Runs one round of reads and records their latencies in `nanos`.
#[expect(clippy::disallowed_methods, reason = "a benchmark measures real time")]
fn measure(
    nanos: &mut Histogram<u64>,
    mut read: impl FnMut(&Request) -> Result<Option<String>, CallError>,
) -> Result<(), Box<dyn Error>> {
    for number in 0..READS_PER_ROUND {
        let start = Instant::now();
        let row = read(&Request::Get(number % ROWS))?;
        nanos.record(start.elapsed().as_nanos() as u64)?;
        assert_eq!(row.as_deref(), Some(VALUE));
    }
    Ok(())
}
