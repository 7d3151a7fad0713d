//! `peers etcd-failover`: the counterpart of `hovercraft bench failover --kinds crash`.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use etcd_client::KvClient;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::machine::Machine;
use crate::report::rounded;
use crate::runtime;
use crate::servers::NODES;
use crate::systems::Durability;
use crate::systems::etcd::{self, Cluster, Timers};

/// Timeout of a write, which would otherwise block for seconds if it was forwarded to the dead
/// leader.
const ATTEMPT: Duration = Duration::from_millis(50);
/// Writers per surviving member. Together they start a write about every 3 ms.
const WRITERS: u32 = 8;
/// Duration of the load before the leader is killed.
const LOAD_BEFORE: Duration = Duration::from_millis(200);
/// Time limit for etcd to accept a write again.
const OUTAGE_MAX: Duration = Duration::from_secs(20);

/// Measure the time from kill -9 of etcd's leader to the first reply to a later write.
#[derive(clap::Args, Debug)]
pub struct Args {
    /// Number of kills with etcd's default timers, and again with shorter ones.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 15,
        value_parser = clap::value_parser!(u16).range(1..)
    )]
    repetitions: u16,
}

pub fn run(args: &Args) -> Result<()> {
    let mut text = format!(
        "- Machine: {}\n- Version: {}\n\n",
        Machine::this()?,
        etcd::version()?
    );
    text += "| Heartbeat, ms | Election timeout, ms | Kills | Median outage, ms | Longest, ms \
             |\n|---|---|---|---|---|";

    for timers in [
        Timers::DEFAULT,
        Timers {
            heartbeat_ms: 10,
            election_ms: 100,
        },
    ] {
        let mut outages = runtime::run(1, measure(timers, args.repetitions))?;
        outages.sort();
        let ms = |index: usize| rounded(outages[index].as_secs_f64() * 1e3);
        let Timers {
            heartbeat_ms,
            election_ms,
        } = timers;
        let kills = outages.len();
        text += &format!(
            "\n| {heartbeat_ms} | {election_ms} | {kills} | {} | {} |",
            ms(kills / 2),
            ms(kills - 1)
        );
    }
    println!("{text}");
    Ok(())
}

async fn measure(timers: Timers, repetitions: u16) -> Result<Vec<Duration>> {
    let mut cluster = Cluster::start(Durability::Sync, timers)?;
    let mut outages = Vec::new();
    for number in 1..=repetitions {
        let leader = cluster.leader().await?;
        let outage = kill(&mut cluster, leader).await?;
        eprintln!(
            "[{number}/{repetitions}] election timeout of {} ms: {} ms",
            timers.election_ms,
            outage.as_millis()
        );
        outages.push(outage);
        cluster.restart(leader).await?;
    }
    cluster.stop().await?;
    Ok(outages)
}

/// Kills the leader under load, and returns the outage.
async fn kill(cluster: &mut Cluster, leader: usize) -> Result<Duration> {
    let (sender, mut replies) = mpsc::unbounded_channel();
    let mut writers = JoinSet::new();
    for member in (0..NODES).filter(|&member| member != leader) {
        let client = cluster.connect(member).await?.kv_client();
        for writer in 0..WRITERS {
            writers.spawn(write_repeatedly(
                client.clone(),
                ATTEMPT * writer / WRITERS,
                sender.clone(),
            ));
        }
    }

    sleep(LOAD_BEFORE).await;
    cluster.kill(leader)?;
    let killed = Instant::now();

    let first_reply = async {
        loop {
            let reply = replies.recv().await.expect("this function holds a sender");
            if reply.sent > killed {
                return reply.received - killed;
            }
        }
    };
    timeout(OUTAGE_MAX, first_reply)
        .await
        .with_context(|| format!("etcd accepted no write for {OUTAGE_MAX:?}"))
}

struct Reply {
    sent: Instant,
    received: Instant,
}

/// Starts a write every [`ATTEMPT`]. `offset` keeps the writers from retrying in lockstep.
async fn write_repeatedly(
    mut client: KvClient,
    offset: Duration,
    replies: mpsc::UnboundedSender<Reply>,
) {
    sleep(offset).await;
    let mut periods = tokio::time::interval(ATTEMPT);
    loop {
        periods.tick().await;
        let sent = Instant::now();
        if let Ok(Ok(_)) = timeout(ATTEMPT, client.put("key", "value", None)).await {
            _ = replies.send(Reply {
                sent,
                received: Instant::now(),
            });
        }
    }
}
