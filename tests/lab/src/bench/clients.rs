//! `cargo lab bench clients`: the public clients, called as an application calls them.

use std::future::poll_fn;
use std::process::ExitCode;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use bytes::Bytes;
use hovercraft::client::{AsyncClient, CallError, PipelinedClient};
use hovercraft_commands::output::Failure;
use hovercraft_commands::processes::Events;
use hovercraft_measure::latencies::Latencies;
use tokio::runtime::Builder;
use tokio::task::JoinSet;

use super::rounds::{self, Answers, KvCluster, RoundsArgs, Sample};

const BUSY_TASKS_PER_WORKER: usize = 2;
/// How long a busy task computes before it yields.
const BUSY_SLICE: Duration = Duration::from_micros(10);

/// Compare AsyncClient with PipelinedClient, writing to three nodes of the key-value store.
///
/// Each task of the AsyncClient awaits one write at a time. The multi-threaded runtime has a worker
/// per core, unless TOKIO_WORKER_THREADS is set.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Examples:\n  hovercraft bench clients\n  hovercraft bench clients --in-flight 64 \
                  --callers multi-thread,current-thread,busy"
)]
pub(super) struct Args {
    /// Number of writes in flight, and so of tasks, 1 to 1024.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1024,
        value_parser = clap::value_parser!(u16).range(1..=1024)
    )]
    in_flight: u16,
    /// Callers to measure, separated by commas. Each is compared with the first.
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_values = ["pipelined", "multi-thread"]
    )]
    callers: Vec<Caller>,
    #[command(flatten)]
    rounds: RoundsArgs,
}

#[derive(clap::ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
enum Caller {
    /// One thread with a PipelinedClient.
    Pipelined,
    /// Tasks that share an AsyncClient on the multi-threaded runtime.
    MultiThread,
    /// The same on the current-thread runtime.
    CurrentThread,
    /// Like multi-thread, beside unrelated tasks that keep every worker busy.
    Busy,
}

impl Caller {
    const fn name(self) -> &'static str {
        match self {
            Self::Pipelined => "PipelinedClient",
            Self::MultiThread => "AsyncClient",
            Self::CurrentThread => "AsyncClient, current thread",
            Self::Busy => "AsyncClient, beside busy tasks",
        }
    }
}

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    let callers: Vec<_> = args
        .callers
        .iter()
        .map(|&caller| (caller.name(), caller))
        .collect();
    let load = format!("{} in flight", args.in_flight);
    args.rounds
        .compare(&load, "client", &callers, |caller, events| {
            measure(args, caller, events)
        })
}

fn measure(args: &Args, caller: Caller, events: &Events) -> Result<Sample, Failure> {
    let cluster = KvCluster::start(3, args.rounds.durability, true, events)?;
    let options = cluster.client_options();
    let sets: Arc<[Bytes]> = rounds::sets().into();
    let in_flight = usize::from(args.in_flight);
    let this_process = Some(std::process::id());
    let nodes = cluster.pids();

    let mut builder = match caller {
        Caller::Pipelined => {
            let mut client = PipelinedClient::<Bytes>::connect(&options)?;
            let load = |duration| write_pipelined(&mut client, &sets, in_flight, duration);
            return args
                .rounds
                .measure(this_process, &nodes, Some(&cluster), load);
        }
        Caller::MultiThread | Caller::Busy => Builder::new_multi_thread(),
        Caller::CurrentThread => Builder::new_current_thread(),
    };
    let runtime = builder.enable_all().build().map_err(Failure::new)?;
    if caller == Caller::Busy {
        for _ in 0..BUSY_TASKS_PER_WORKER * runtime.metrics().num_workers() {
            runtime.spawn(stay_busy());
        }
    }

    let client = runtime.block_on(async { AsyncClient::<Bytes>::connect(&options) })?;
    let load = |duration| runtime.block_on(write_from_tasks(&client, &sets, in_flight, duration));
    args.rounds
        .measure(this_process, &nodes, Some(&cluster), load)
}

fn write_pipelined(
    client: &mut PipelinedClient<Bytes>,
    sets: &[Bytes],
    in_flight: usize,
    duration: Duration,
) -> Result<Answers, Failure> {
    let mut sets = sets.iter().cycle();
    let mut latencies = Latencies::default();
    let mut pending = 0;
    let start = client.now();
    let mut now = start;
    loop {
        let elapsed = now.since(start);
        if elapsed < duration {
            for set in sets.by_ref().take(in_flight - pending) {
                client.submit(set).map_err(Failure::new)?;
            }
            pending = in_flight;
        } else if pending == 0 {
            return Ok(Answers::new(latencies.count(), elapsed, &latencies));
        }

        let completions = client.wait(duration).map_err(Failure::new)?;
        now = client.now();
        pending -= completions.len();
        for completion in completions {
            latencies.record(now.since(completion.submitted));
            completion.result.map_err(Failure::new)?;
        }
    }
}

async fn write_from_tasks(
    client: &AsyncClient<Bytes>,
    sets: &Arc<[Bytes]>,
    tasks: usize,
    duration: Duration,
) -> Result<Answers, Failure> {
    let start = Instant::now();
    let mut callers = JoinSet::new();
    for task in 0..tasks {
        let client = client.clone();
        let sets = Arc::clone(sets);
        callers.spawn(async move {
            // A shared histogram would need a lock, and one per task wouldn't fit in the cache.
            let mut waits: Vec<Duration> = Vec::new();
            let mut submitted = Instant::now();
            loop {
                let index = (task + waits.len() * tasks) % sets.len();
                client.call(&sets[index]).await?;
                let now = Instant::now();
                waits.push(now - submitted);
                if now - start >= duration {
                    return Ok::<_, CallError>(waits);
                }
                submitted = now;
            }
        });
    }
    let results = callers.join_all().await;
    let elapsed = start.elapsed();

    let mut latencies = Latencies::default();
    for waits in results {
        for wait in waits.map_err(Failure::new)? {
            latencies.record(wait);
        }
    }
    Ok(Answers::new(latencies.count(), elapsed, &latencies))
}

/// Computes forever. It doesn't use `yield_now`, which would let all other tasks go first.
async fn stay_busy() {
    poll_fn(|context| {
        let start = Instant::now();
        while start.elapsed() < BUSY_SLICE {
            std::hint::spin_loop();
        }
        context.waker().wake_by_ref();
        Poll::<()>::Pending
    })
    .await;
}
