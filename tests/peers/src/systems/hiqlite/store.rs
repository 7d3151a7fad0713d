//! The key-value store on top of hiqlite's client.

use anyhow::{Context, Result, ensure};
use hiqlite::macros::{CacheVariants, params};
use hiqlite::{Client, Node};

use crate::load::{self, Data, Store};
use crate::servers::NODES;
use crate::systems::Durability;

/// Needn't be secret, because the nodes only listen on the loopback interface.
pub const SECRET: &str = "only for this benchmark";
const CREATE: &str = "CREATE TABLE kv (key TEXT PRIMARY KEY, value BLOB NOT NULL) WITHOUT ROWID";
const PUT: &str =
    "INSERT INTO kv VALUES ($1, $2) ON CONFLICT (key) DO UPDATE SET value = excluded.value";
const GET: &str = "SELECT value FROM kv WHERE key = $1";
/// Records per transaction during the fill.
const FILL_BATCH: u64 = 100;

#[derive(CacheVariants, Debug)]
pub enum Cache {
    Records,
}

/// A client that uses the cache for [`Durability::Memory`], and otherwise SQLite. Each has its own
/// Raft group.
#[derive(Clone)]
pub struct Connection {
    client: Client,
    durability: Durability,
}

impl Connection {
    pub fn new(client: Client, durability: Durability) -> Self {
        Self { client, durability }
    }

    /// Connects to the leader.
    pub async fn remote(members: &[Node], durability: Durability) -> Result<Self> {
        let addresses = members
            .iter()
            .map(|member| member.addr_api.clone())
            .collect();
        let client = Client::remote(
            addresses,
            false,
            false,
            SECRET.to_owned(),
            false,
            None,
            None,
        )
        .await?;
        Ok(Self::new(client, durability))
    }

    /// Returns the leader's id. Fails unless all nodes are voters, because a smaller quorum would
    /// be unfairly fast.
    pub async fn leader(&self) -> Result<u64> {
        let metrics = match self.durability {
            Durability::Memory => self.client.metrics_cache().await?,
            Durability::Os | Durability::Sync => self.client.metrics_db().await?,
        };

        let voters = metrics.membership_config.membership().get_joint_config();
        ensure!(
            voters.len() == 1 && voters[0].len() == NODES,
            "the voters are {voters:?}"
        );
        metrics.current_leader.context("there is no leader")
    }

    /// Creates all records.
    pub async fn fill(&self, data: Data) -> Result<()> {
        if self.durability == Durability::Memory {
            return load::fill(self, data).await;
        }

        self.client.execute(CREATE, Vec::new()).await?;
        let mut rng = rand::make_rng();
        for first in (0..data.records).step_by(FILL_BATCH as usize) {
            let records = first..data.records.min(first + FILL_BATCH);
            let puts =
                records.map(|record| (PUT, params!(load::key(record), data.value(&mut rng))));
            for result in self.client.txn(puts).await? {
                result?;
            }
        }
        Ok(())
    }
}

impl Store for Connection {
    async fn put(&mut self, key: String, value: Vec<u8>) -> Result<()> {
        if self.durability == Durability::Memory {
            self.client
                .put_bytes(Cache::Records, key, value, None)
                .await?;
        } else {
            self.client.execute(PUT, params!(key, value)).await?;
        }
        Ok(())
    }

    async fn get(&mut self, key: String) -> Result<bool> {
        if self.durability == Durability::Memory {
            Ok(self.client.get_bytes(Cache::Records, key).await?.is_some())
        } else {
            Ok(self.client.query_consistent(GET, params!(key)).await?.len() == 1)
        }
    }
}
