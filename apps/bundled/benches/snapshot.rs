//! Measures request latency while every node of a durable key-value cluster writes a snapshot.
//!
//! `cargo bench -p hovercraft-bundled --bench snapshot` uses 1 GB of data;
//! append `-- 200` for 200 MB.
//!
//! The three nodes run in this process and share its CPUs and disk, so absolute numbers mean
//! little. Look at the ratio of the latencies during and before the snapshots, and at the number of
//! elections, which must be 0.

use std::collections::BTreeMap;
use std::env;
use std::error::Error;
use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use hdrhistogram::Histogram;
use hovercraft::client::PipelinedClient;
use hovercraft::config::{ClusterConfig, Durability, FanOut, LocalPorts};
use hovercraft::{Class, NodeId};
use hovercraft_control::admin::Operator;
use hovercraft_core::admin::AdminCommand;
use hovercraft_core::node::StatusReport;
use hovercraft_kv::{Kv, Request};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

/// Size of each value, in bytes.
const VALUE_LEN: usize = 1000;
/// Writes in flight while filling the store.
const FILL_WINDOW: usize = 256;
/// Operations per second while measuring. Half of them are writes.
const RATE: u32 = 1000;
/// Limit on operations in flight. Time spent waiting for a free slot counts as latency.
const OUTSTANDING_MAX: usize = 1000;
/// How long to measure before the snapshots start.
const BASELINE: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(10);

fn main() -> Result<(), Box<dyn Error>> {
    let megabytes = env::args()
        .find_map(|argument| argument.parse().ok())
        .unwrap_or(1000_u64);

    for durability in [Durability::Os, Durability::Sync] {
        let directory = env::temp_dir().join(format!("hovercraft-bench-{}", std::process::id()));
        let mut config = ClusterConfig::local(3, &LocalPorts::free(3)?);
        if config.probe_multicast().is_err() {
            config.fan_out = FanOut::Unicast;
        }
        config.durability = Some(durability);
        config.data_dir = Some(directory.clone());
        // Disable automatic snapshots.
        config.limits.snapshot_bytes = 1 << 40;

        let result = run(&config, megabytes);
        fs::remove_dir_all(&directory)?;
        result?;
    }
    Ok(())
}

fn run(config: &ClusterConfig, megabytes: u64) -> Result<(), Box<dyn Error>> {
    let nodes = (1..=3)
        .map(|id| hovercraft::Node::spawn(config, NodeId(id), "kv", Kv::default))
        .collect::<Result<Vec<_>, _>>()?;
    hovercraft::init(config, Duration::from_secs(10))?;

    let mut client = PipelinedClient::<Bytes>::connect(&config.client_options())?;
    let mut operator = Operator::connect(&config.client_options())?;

    let rows = megabytes * 1_000_000 / VALUE_LEN as u64;
    println!(
        "{} durability, {rows} rows of {VALUE_LEN} B",
        config.durability().name()
    );
    fill(&mut client, rows)?;

    let mut rng = SmallRng::seed_from_u64(1);
    // Warm up first, because the nodes are still busy with the effects of the fill.
    measure(&mut client, &mut rng, rows, |elapsed| {
        elapsed >= BASELINE / 2
    })?;
    let before = measure(&mut client, &mut rng, rows, |elapsed| elapsed >= BASELINE)?;

    let status_before = statuses(&mut operator, config)?;
    for entry in &config.nodes {
        operator.command_to(entry.requests, &AdminCommand::Snapshot(0), TIMEOUT)?;
    }

    let all_taken = Arc::new(AtomicBool::new(false));
    let watcher = {
        let all_taken = Arc::clone(&all_taken);
        let config = config.clone();
        let mut operator = Operator::connect(&config.client_options())?;
        thread::spawn(move || {
            while !statuses(&mut operator, &config)
                .is_ok_and(|all| all.iter().all(|status| snapshots_taken(status) > 0))
            {
                thread::park_timeout(Duration::from_millis(200));
            }
            all_taken.store(true, Ordering::Relaxed);
        })
    };

    let start = client.now();
    let during = measure(&mut client, &mut rng, rows, |_| {
        all_taken.load(Ordering::Relaxed)
    })?;
    let took = client.now().since(start);
    watcher.join().expect("the watcher thread does not panic");
    let status_after = statuses(&mut operator, config)?;

    println!("  three snapshots took {:.1} s", took.as_secs_f64());
    let ms =
        |histogram: &Histogram<u64>, quantile| histogram.value_at_quantile(quantile) as f64 / 1e6;
    for (name, quantile) in [("p50", 0.5), ("p99", 0.99), ("p99.9", 0.999)] {
        let before = ms(&before, quantile);
        let during = ms(&during, quantile);
        println!(
            "  {name:>6}: {before:.2} ms before, {during:.2} ms during, ratio {:.2}",
            during / before
        );
    }

    let longest = |histogram: &Histogram<u64>| histogram.max() as f64 / 1e6;
    println!(
        "  longest: {:.1} ms before, {:.1} ms during",
        longest(&before),
        longest(&during)
    );

    let term = |all: &[StatusReport]| all.iter().map(|status| status.term).max().unwrap_or(0);
    println!(
        "  elections during the snapshots: {}",
        term(&status_after) - term(&status_before)
    );

    drop(nodes);
    Ok(())
}

fn fill(client: &mut PipelinedClient, rows: u64) -> Result<(), Box<dyn Error>> {
    let mut next = 0;
    while next < rows || client.outstanding() > 0 {
        while next < rows && client.outstanding() < FILL_WINDOW {
            client.submit(&set(next))?;
            next += 1;
        }
        for completion in client.wait(TIMEOUT)? {
            if let Err(error) = completion.result {
                return Err(format!("a write failed while filling the store: {error:?}").into());
            }
        }
    }
    Ok(())
}

/// Returns latencies in nanoseconds, measured from each operation's scheduled send time.
fn measure(
    client: &mut PipelinedClient,
    rng: &mut SmallRng,
    rows: u64,
    done: impl Fn(Duration) -> bool,
) -> Result<Histogram<u64>, Box<dyn Error>> {
    let mut latencies = Histogram::new(3)?;
    let mut scheduled = BTreeMap::new();
    let start = client.now();
    let mut next = start;

    while !done(client.now().since(start)) || client.outstanding() > 0 {
        let is_done = done(client.now().since(start));
        while !is_done && next <= client.now() && client.outstanding() < OUTSTANDING_MAX {
            let key = rng.random_range(0..rows);
            let (class, body) = if rng.random_bool(0.5) {
                (Class::Write, set(key))
            } else {
                (Class::Read, Request::Get { key: key_of(key) }.encode())
            };
            scheduled.insert(client.submit_as(class, &body)?, next);
            next += Duration::from_secs(1) / RATE;
        }

        let is_full = client.outstanding() >= OUTSTANDING_MAX;
        let timeout = if is_done || is_full {
            TIMEOUT
        } else {
            next.since(client.now())
        };
        for completion in client.wait(timeout)? {
            if let Some(due) = scheduled.remove(&completion.ticket) {
                latencies.record(client.now().since(due).as_nanos() as u64)?;
            }
        }
    }
    Ok(latencies)
}

fn set(number: u64) -> Bytes {
    Request::Set {
        key: key_of(number),
        value: vec![number as u8; VALUE_LEN].into(),
    }
    .encode()
}

fn key_of(number: u64) -> Bytes {
    format!("key-{number:010}").into()
}

fn statuses(
    operator: &mut Operator,
    config: &ClusterConfig,
) -> Result<Vec<StatusReport>, Box<dyn Error>> {
    Ok(config
        .nodes
        .iter()
        .map(|entry| operator.status(entry.requests, TIMEOUT))
        .collect::<Result<_, _>>()?)
}

fn snapshots_taken(status: &StatusReport) -> u64 {
    status
        .counters
        .iter()
        .find(|counter| counter.name == "snapshot_store.snapshots_taken")
        .map_or(0, |counter| counter.value)
}
