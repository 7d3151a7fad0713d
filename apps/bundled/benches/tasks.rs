//! Measures write throughput from many tasks that share one `AsyncClient`, against the key-value
//! store and against a typed service with a table.
//!
//! `cargo bench -p hovercraft-bundled --bench tasks` uses 1000 tasks; append `-- 100` for 100.
//!
//! The three nodes run in this process with keys enabled. Rounds alternate between bundles on and
//! off, and the median of each is reported.

use std::borrow::Borrow;
use std::error::Error;
use std::time::{Duration, Instant};
use std::{env, fs};

use bytes::Bytes;
use hovercraft::client::{AsyncClient, CallError, ClientOptions};
use hovercraft::config::{ClusterConfig, FanOut, LocalPorts};
use hovercraft::service::{Interface, IntoStateMachine};
use hovercraft::{Class, Context, NodeId, QueryContext, Service, Table};
use hovercraft_config::keys;
use hovercraft_kv::{Kv, Request};
use serde::{Deserialize, Serialize};

const ROUNDS: usize = 5;
const ROUND: Duration = Duration::from_secs(2);
const RECORDS: u64 = 10_000;
/// Writes between two clock checks in a task.
const STRIDE: u64 = 10;
const VALUE: &str = "twenty-four bytes a pair";

#[derive(Default, Serialize, Deserialize)]
struct Store(Table<String, String>);

impl Service for Store {
    type Request = (String, String);
    type Reply = ();
    type Event = ();

    fn classify(_: &(String, String)) -> Class {
        Class::Write
    }

    fn apply(&mut self, (key, value): (String, String), _: &mut Context<'_>) {
        self.0.put(&key, &value);
    }

    fn query(&self, _: (String, String), _: &QueryContext) {}
}

fn main() -> Result<(), Box<dyn Error>> {
    let tasks = env::args()
        .find_map(|argument| argument.parse().ok())
        .unwrap_or(1000_u64);
    let set = |key: String| {
        Request::Set {
            key: key.into(),
            value: VALUE.into(),
        }
        .encode()
    };

    measure::<_, Kv, Bytes, _>("kv", set, tasks)?;
    measure::<_, Store, Store, _>("typed", |key| (key, VALUE.to_owned()), tasks)
}

/// Benchmarks three nodes of service `S` through a client with interface `I`. `set` builds the
/// request for a key.
fn measure<
    Kind,
    S: IntoStateMachine<Kind> + Default + 'static,
    I: Interface<Reply: Send> + 'static,
    R: Borrow<I::Request> + 'static,
>(
    name: &str,
    set: fn(String) -> R,
    tasks: u64,
) -> Result<(), Box<dyn Error>> {
    let directory = env::temp_dir().join(format!("hovercraft-bench-{}", std::process::id()));
    let key = directory.join("cluster.key");
    let mut config = ClusterConfig::local(3, &LocalPorts::free(3)?);
    if config.probe_multicast().is_err() {
        config.fan_out = FanOut::Unicast;
    }
    fs::create_dir(&directory)?;
    keys::create_cluster(&key)?;
    config.key_file = Some(key);
    config.runtime_dir = Some(directory.clone());

    let nodes: Result<Vec<_>, _> = (1..=3)
        .map(|id| hovercraft::Node::spawn(&config, NodeId(id), name, S::default))
        .collect();
    let rates = nodes
        .map_err(Box::from)
        .and_then(|_nodes| median_rates::<I, R>(&config, set, tasks));
    fs::remove_dir_all(&directory)?;

    let [with, without] = rates?;
    println!(
        "{name}, {tasks} tasks, writes of 24 B per second: {with} with bundles, {without} without"
    );
    Ok(())
}

/// Returns the writes per second with bundles and without.
fn median_rates<I: Interface<Reply: Send> + 'static, R: Borrow<I::Request> + 'static>(
    config: &ClusterConfig,
    set: fn(String) -> R,
    tasks: u64,
) -> Result<[u64; 2], Box<dyn Error>> {
    hovercraft::init(config, Duration::from_secs(10))?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;

    let mut rates = [Vec::new(), Vec::new()];
    for round in 1..=ROUNDS {
        for (rates, bundles) in rates.iter_mut().zip([true, false]) {
            let options = ClientOptions {
                bundles,
                ..config.client_options()
            };
            rates.push(runtime.block_on(rate::<I, R>(&options, set, tasks))?);
        }
        eprintln!("round {round} of {ROUNDS}");
    }
    Ok(rates.map(|mut rates| *rates.select_nth_unstable(ROUNDS / 2).1))
}

/// Returns the writes per second of one round.
#[expect(clippy::disallowed_methods, reason = "a benchmark measures real time")]
async fn rate<I: Interface<Reply: Send> + 'static, R: Borrow<I::Request> + 'static>(
    options: &ClientOptions,
    set: fn(String) -> R,
    tasks: u64,
) -> Result<u64, Box<dyn Error>> {
    let client = AsyncClient::<I>::connect(options)?;
    let start = Instant::now();
    let write = |task: u64, client: AsyncClient<I>| async move {
        let mut written = 0;
        while written % STRIDE != 0 || start.elapsed() < ROUND {
            let key = format!("user{:012}", (task + written * tasks) % RECORDS);
            let reply = client.call(set(key).borrow());
            reply.await?;
            written += 1;
        }
        Ok::<_, CallError>(written)
    };

    let writers: Vec<_> = (0..tasks)
        .map(|task| tokio::spawn(write(task, client.clone())))
        .collect();
    let mut written = 0;
    for writer in writers {
        written += writer.await??;
    }
    Ok((written as f64 / start.elapsed().as_secs_f64()) as u64)
}
