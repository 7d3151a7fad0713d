//! Measures writes to the key-value store from many tasks that share one `AsyncClient`.
//!
//! `cargo bench -p hovercraft-cli --bench tasks` uses 1000 tasks; append `-- 100` for 100.
//!
//! The three nodes run in this process, with keys. Rounds with and without bundles alternate, and
//! the medians count.

use std::error::Error;
use std::time::{Duration, Instant};
use std::{env, fs};

use bytes::Bytes;
use hovercraft::client::AsyncClient;
use hovercraft_core::NodeId;
use hovercraft_kv::{Kv, Request};
use hovercraft_runtime::client::{ClientOptions, Outcome};
use hovercraft_runtime::config::{ClusterConfig, FanOut, LocalPorts};
use hovercraft_runtime::keys;

const ROUNDS: usize = 5;
const ROUND: Duration = Duration::from_secs(2);
const RECORDS: u64 = 10_000;
/// Number of writes after which a task looks at the clock.
const STRIDE: u64 = 10;

fn main() -> Result<(), Box<dyn Error>> {
    let tasks = env::args().find_map(|argument| argument.parse().ok()).unwrap_or(1000_u64);
    let directory = env::temp_dir().join(format!("hovercraft-bench-{}", std::process::id()));
    let mut config = ClusterConfig::local(3, &LocalPorts::free(3)?);
    config.fan_out = if config.fan_out_works().is_ok() { config.fan_out } else { FanOut::Unicast };
    let key = directory.join("cluster.key");
    fs::create_dir(&directory)?;
    keys::create_cluster(&key)?;
    (config.key_file, config.runtime_dir) = (Some(key), Some(directory.clone()));
    let result = run(&config, tasks);
    fs::remove_dir_all(&directory)?;
    result
}

fn run(config: &ClusterConfig, tasks: u64) -> Result<(), Box<dyn Error>> {
    let _nodes =
        (1..=3).map(|id| hovercraft::start(config, NodeId(id), "kv", Kv::default())).collect::<Result<Vec<_>, _>>()?;
    hovercraft::init(config, Duration::from_secs(10))?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut rates = [Vec::new(), Vec::new()];
    for round in 1..=ROUNDS {
        for (rates, bundles) in rates.iter_mut().zip([true, false]) {
            rates.push(runtime.block_on(rate(&ClientOptions { bundles, ..config.client_options() }, tasks))?);
        }
        eprintln!("round {round} of {ROUNDS}");
    }
    let [with, without] = rates.map(|mut rates| *rates.select_nth_unstable(ROUNDS / 2).1);
    println!("{tasks} tasks, writes of 24 B per second: {with} with bundles, {without} without");
    Ok(())
}

/// Returns the writes per second of one round.
#[expect(clippy::disallowed_methods, reason = "a benchmark measures real time")]
async fn rate(options: &ClientOptions, tasks: u64) -> Result<u64, Box<dyn Error>> {
    let (client, began) = (AsyncClient::<Bytes>::connect(options)?, Instant::now());
    let write = |task: u64, client: AsyncClient| async move {
        let mut written = 0;
        while written % STRIDE != 0 || began.elapsed() < ROUND {
            let key = format!("user{:012}", (task + written * tasks) % RECORDS).into();
            match client.write(&Request::Set { key, value: Bytes::from_static(&[0; 24]) }.encode()).await {
                Outcome::Ok(_) => written += 1,
                other => return Err(format!("a write has ended as {other:?}")),
            }
        }
        Ok(written)
    };
    let mut written = 0;
    for task in (0..tasks).map(|task| tokio::spawn(write(task, client.clone()))).collect::<Vec<_>>() {
        written += task.await??;
    }
    Ok((written as f64 / began.elapsed().as_secs_f64()) as u64)
}
