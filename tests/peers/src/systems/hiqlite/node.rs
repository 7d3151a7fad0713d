//! The process of one hiqlite node.

use anyhow::{Result, ensure};
use hiqlite::{LogSync, Node, NodeConfig, RaftConfig};
use tokio::io::{AsyncBufReadExt, BufReader};

use super::store::{Cache, Connection, SECRET};
use crate::load;
use crate::systems::Durability;

/// hiqlite's authors advise raising the default of 10,000 for write-heavy loads.
const LOGS_UNTIL_SNAPSHOT: u64 = 100_000;
/// Size of a WAL file in bytes, as in hiqlite's own benchmark.
const WAL_SIZE: u32 = 8 << 20;

/// Run a hiqlite node until stdin is closed.
#[derive(clap::Args, Debug)]
pub struct Args {
    /// Id of this node, from 1.
    #[arg(long)]
    id: u64,
    /// The API port and the Raft port of each node.
    #[arg(long, value_delimiter = ',')]
    ports: Vec<u16>,
    #[arg(long, value_enum)]
    durability: Durability,
    #[arg(long)]
    data_dir: String,
}

/// Returns the cluster's members. `ports` holds each node's API port followed by its Raft port.
pub fn members(ports: &[u16]) -> Vec<Node> {
    let address = |port| format!("127.0.0.1:{port}");
    let member = |(id, &[api, raft]): (u64, &[u16; 2])| Node {
        id,
        addr_api: address(api),
        addr_raft: address(raft),
    };
    (1..).zip(ports.as_chunks().0).map(member).collect()
}

/// Runs a node. For each JSON [`load::Load`] on stdin, runs it with the embedded client and prints
/// a [`load::Measurement`].
pub fn run(args: &Args) -> Result<()> {
    crate::runtime::builder().build()?.block_on(serve(args))
}

async fn serve(args: &Args) -> Result<()> {
    let client = hiqlite::start_node_with_cache::<Cache>(config(args)).await?;
    let connections = [Connection::new(client, args.durability)];

    let mut requests = BufReader::new(tokio::io::stdin()).lines();
    while let Some(request) = requests.next_line().await? {
        let measurement = load::run(&connections, serde_json::from_str(&request)?).await?;
        ensure!(
            connections[0].leader().await? == args.id,
            "the leader changed during the run"
        );
        println!("{}", serde_json::to_string(&measurement)?);
    }
    Ok(())
}

/// The settings follow the advice in `examples/bench` in hiqlite's repository.
fn config(args: &Args) -> NodeConfig {
    let defaults = NodeConfig::default();
    let raft_config = RaftConfig {
        // Its authors suggest more than 128 for write-heavy loads.
        max_payload_entries: 1024,
        // Heartbeats queue behind writes, so the defaults cause elections with 1024 in flight.
        heartbeat_interval: 1000,
        election_timeout_min: 20_000,
        election_timeout_max: 30_000,
        ..NodeConfig::default_raft_config(LOGS_UNTIL_SNAPSHOT)
    };
    NodeConfig {
        node_id: args.id,
        nodes: members(&args.ports),
        listen_addr_api: "127.0.0.1".into(),
        listen_addr_raft: "127.0.0.1".into(),
        data_dir: args.data_dir.clone().into(),
        secret_raft: SECRET.to_owned(),
        secret_api: SECRET.to_owned(),
        raft_config,
        wal_size: WAL_SIZE,
        wal_sync: if args.durability == Durability::Sync {
            LogSync::Immediate
        } else {
            defaults.wal_sync.clone()
        },
        cache_storage_disk: false,
        ..defaults
    }
}
