//! Measures what the subscribers of a feed cost a durable cluster with default settings.
//!
//! ```console
//! $ cargo bench -p hovercraft-lab --features cli --bench subscribers -- [NODES…]
//! ```
//!
//! Each node is a process of this program. The subscribers share at most 300 clients. Measuring the
//! capacity needs root.

#![expect(clippy::disallowed_methods, reason = "this times real processes")]

use std::error::Error;
use std::fmt::Write as _;
use std::path::Path;
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs};

use hovercraft::client::ClientOptions;
use hovercraft::feed::{AsyncConsumer, Cursor, Page, Start};
use hovercraft::{ClusterConfig, Context, Feed};
use hovercraft_bench::cgroups::{Cgroup, Controller, Resource};
use hovercraft_commands::output::Failure;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::JoinSet;

const SUBSCRIBERS: u32 = 300;
/// Enough that the writes' own cost hardly counts.
const MANY_SUBSCRIBERS: u32 = 3000;
const EVENTS_PER_WRITE: u32 = 10;
const PAGES: u32 = 90_000;
/// Seven nodes and their subscribers must fit on two cores.
const CPU_PERCENT: u32 = 10;
/// Set for the processes that run the service's commands.
const AS_SERVICE: &str = "AS_SERVICE";

type Result<T> = std::result::Result<T, Box<dyn Error>>;

#[derive(Default, Serialize, Deserialize)]
struct Ticker {
    /// Market, price and quantity.
    trades: Feed<(String, u64, u32)>,
}

#[hovercraft::service]
impl Ticker {
    pub fn trade(&mut self, context: &mut Context<'_>) {
        for quantity in 0..EVENTS_PER_WRITE {
            let trade = ("BTC-USD".to_owned(), context.seed() % 1_000_000, quantity);
            self.trades.push(trade, context).expect("a trade is small");
        }
    }

    pub fn head(&self) -> Cursor {
        self.trades.head()
    }

    pub fn trades(&self, after: Cursor) -> Page<(String, u64, u32)> {
        self.trades.read(after)
    }
}

fn main() -> Result<ExitCode> {
    if env::var_os(AS_SERVICE).is_some() {
        return Ok(hovercraft::main("ticker", Ticker::default));
    }

    let mut sizes: Vec<u16> = env::args().filter_map(|it| it.parse().ok()).collect();
    if sizes.is_empty() {
        sizes = vec![3, 5, 7];
    }
    let runtime = (tokio::runtime::Builder::new_current_thread().enable_all()).build()?;
    for size in sizes {
        println!("{size} nodes, {SUBSCRIBERS} subscribers, {EVENTS_PER_WRITE} events per write");
        let directory = env::temp_dir().join(format!("subscribers-{}", std::process::id()));
        fs::create_dir(&directory)?;
        let result =
            Cluster::start(&directory, size).and_then(|mut it| runtime.block_on(measure(&mut it)));
        fs::remove_dir_all(&directory)?;
        result?;
    }
    Ok(ExitCode::SUCCESS)
}

async fn measure(cluster: &mut Cluster) -> Result<()> {
    let writer = AsyncTickerClient::connect(&cluster.options)?;
    let alone = write_back_to_back(&writer).await?;

    let mut one = Subscribers::start(cluster, &writer, 1).await?;
    let mut delays = Vec::new();
    for _ in 0..100 {
        tokio::time::sleep(Duration::from_millis(30)).await;
        writer.trade().await?;
        let replied = Instant::now();
        one.receive(EVENTS_PER_WRITE).await?;
        delays.push(replied.elapsed());
    }
    drop(one);
    let delay = median(delays);
    println!("  from a write's reply to its only subscriber: {delay:.0?}");

    let mut some = Subscribers::start(cluster, &writer, SUBSCRIBERS).await?;
    let per_page = some.measure_pages(cluster, &writer).await?;
    let per_event = per_page.iter().sum::<f64>() / f64::from(EVENTS_PER_WRITE);
    println!("  CPU time per event, all nodes: {per_event:.2} µs");

    let beside = write_back_to_back(&writer).await?;
    println!("  a write's median: {alone:.2?} alone, {beside:.2?} beside the subscribers");
    drop(some);

    let mut many = Subscribers::start(cluster, &writer, MANY_SUBSCRIBERS).await?;
    if let Err(error) = cluster.limit_cpu() {
        println!("  skipped the capacity: {error}");
        return Ok(());
    }
    let start = Instant::now();
    let per_page = many.measure_pages(cluster, &writer).await?;
    let rate = f64::from(PAGES) / start.elapsed().as_secs_f64();
    println!(
        "  with {CPU_PERCENT} % of a core each: {rate:.0} pages/s, {per_page:.1?} µs per page"
    );
    Ok(())
}

async fn write_back_to_back(writer: &AsyncTickerClient) -> Result<Duration> {
    let mut latencies = Vec::new();
    for _ in 0..1000 {
        let start = Instant::now();
        writer.trade().await?;
        latencies.push(start.elapsed());
    }
    Ok(median(latencies))
}

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort();
    times[times.len() / 2]
}

/// Dropping this stops them.
struct Subscribers {
    tasks: JoinSet<()>,
    page_lengths: UnboundedReceiver<std::result::Result<usize, String>>,
}

impl Subscribers {
    /// Returns once each has received a write.
    async fn start(cluster: &Cluster, writer: &AsyncTickerClient, count: u32) -> Result<Self> {
        let (sender, page_lengths) = unbounded_channel();
        let mut tasks = JoinSet::new();
        let head = Start::After(writer.head().await?);
        let clients = (0..count.min(SUBSCRIBERS))
            .map(|_| AsyncTickerClient::connect(&cluster.options))
            .collect::<std::result::Result<Vec<_>, _>>()?;
        for client in clients.into_iter().cycle().take(count as usize) {
            let mut trades = AsyncConsumer::new(client, head, AsyncTickerClient::trades).waiting();
            let sender = sender.clone();
            tasks.spawn(async move {
                while let Some(batch) = trades.next().await {
                    let length = batch.map(|it| it.entries.len());
                    _ = sender.send(length.map_err(|error| error.to_string()));
                }
            });
        }

        let mut subscribers = Self {
            tasks,
            page_lengths,
        };
        writer.trade().await?;
        subscribers.receive(count * EVENTS_PER_WRITE).await?;
        Ok(subscribers)
    }

    /// Returns each node's CPU time per page that any node has delivered, in µs.
    async fn measure_pages(
        &mut self,
        cluster: &Cluster,
        writer: &AsyncTickerClient,
    ) -> Result<Vec<f64>> {
        let count = self.tasks.len() as u32;
        let before = cluster.cpu_seconds()?;
        // Each write waits for the one before to be delivered. Otherwise pages would fill up, which
        // makes an event far cheaper.
        for _ in 0..PAGES / count {
            writer.trade().await?;
            self.receive(count * EVENTS_PER_WRITE).await?;
        }
        let spent = cluster.cpu_seconds()?.into_iter().zip(before);
        Ok(spent
            .map(|(now, then)| (now - then) * 1e6 / f64::from(PAGES))
            .collect())
    }

    async fn receive(&mut self, events: u32) -> Result<()> {
        let mut left = events as usize;
        while left > 0 {
            left -= (self.page_lengths.recv().await).ok_or("the subscribers have stopped")??;
        }
        Ok(())
    }
}

/// Dropping this kills the nodes.
struct Cluster {
    nodes: Vec<Child>,
    options: ClientOptions,
    cgroups: Vec<Cgroup>,
}

impl Cluster {
    fn start(directory: &Path, size: u16) -> Result<Self> {
        let program = env::current_exe()?;
        let command = |words: &str| {
            let mut command = Command::new(&program);
            command.env(AS_SERVICE, "1").current_dir(directory);
            command.args(words.split(' '));
            command.stdout(Stdio::null()).stderr(Stdio::null());
            command
        };
        let run = |words: &str| -> Result<()> {
            let status = command(words).status()?;
            (status.success().then_some(())).ok_or_else(|| format!("`{words}`: {status}").into())
        };

        let key = directory.join("key").display().to_string();
        let mut config = format!("data_dir = \"data\"\nkey_file = {key:?}\n");
        for id in 1..=size {
            writeln!(
                config,
                "[[nodes]]\nid = {id}\nadvertise = \"127.0.0.1:75{id}0\""
            )?;
        }
        fs::write(directory.join("cluster.toml"), config)?;
        run("key new key")?;

        let mut cluster = Self {
            nodes: Vec::new(),
            cgroups: Vec::new(),
            options: ClusterConfig::load(directory.join("cluster.toml"))?.client_options(),
        };
        for id in 1..=size {
            let node = command(&format!("node --config cluster.toml --id {id}")).spawn()?;
            cluster.nodes.push(node);
        }
        run("cluster init --config cluster.toml")?;
        run("cluster wait --config cluster.toml")?;
        Ok(cluster)
    }

    fn limit_cpu(&mut self) -> std::result::Result<(), Failure> {
        let controller = Controller::find(Resource::Cpu)?;
        for node in &self.nodes {
            self.cgroups
                .push(controller.limit_cpu(node.id(), CPU_PERCENT)?);
        }
        Ok(())
    }

    fn cpu_seconds(&self) -> Result<Vec<f64>> {
        let of = |node: &Child| -> Result<f64> {
            let mut nanos = 0.0;
            for thread in fs::read_dir(format!("/proc/{}/task", node.id()))? {
                let times = fs::read_to_string(thread?.path().join("schedstat"))?;
                nanos += times.split(' ').next().unwrap_or_default().parse::<f64>()?;
            }
            Ok(nanos / 1e9)
        };
        self.nodes.iter().map(of).collect()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            _ = node.kill();
            _ = node.wait();
        }
    }
}
