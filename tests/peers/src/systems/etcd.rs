//! Three etcd members, called through gRPC.

use std::process::Stdio;

use anyhow::{Context, Result};
use etcd_client::{Client, KvClient};
use tempfile::TempDir;
use tokio::process::{Child, Command};

use super::Durability;
use crate::load::{self, Data, Load, Measurement, Store};
use crate::servers::{self, NODES};

/// A member's database size limit in bytes. Large values would exceed the default of 2 GiB.
const QUOTA: u64 = 16 << 30;

pub fn version() -> Result<String> {
    let text = servers::version("etcd").context("put a release from https://etcd.io on PATH")?;
    let version = text
        .lines()
        .find_map(|line| line.strip_prefix("etcd Version: "));
    Ok(format!(
        "etcd {}",
        version.context("`etcd --version` prints no version")?
    ))
}

#[derive(Clone, Copy, Debug)]
pub struct Timers {
    pub heartbeat_ms: u32,
    pub election_ms: u32,
}

impl Timers {
    /// etcd's own defaults.
    pub const DEFAULT: Self = Self {
        heartbeat_ms: 100,
        election_ms: 1000,
    };
}

pub struct Cluster {
    members: Vec<Child>,
    client_ports: Vec<u16>,
    peer_ports: Vec<u16>,
    durability: Durability,
    timers: Timers,
    directory: TempDir,
}

impl Cluster {
    pub fn start(durability: Durability, timers: Timers) -> Result<Self> {
        let mut client_ports = servers::free_ports(2 * NODES)?;
        let peer_ports = client_ports.split_off(NODES);
        let directory = servers::scratch()?;
        let mut cluster = Self {
            members: Vec::new(),
            client_ports,
            peer_ports,
            durability,
            timers,
            directory,
        };

        for member in 0..NODES {
            cluster.members.push(cluster.spawn(member)?);
        }
        Ok(cluster)
    }

    /// Waits until every member accepts writes, and returns the index of the leader.
    pub async fn leader(&self) -> Result<usize> {
        servers::wait_until(self.directory.path(), async || {
            let mut leader = None;
            for member in 0..NODES {
                let mut client = self.connect(member).await?;
                client.put("ready", "", None).await?;
                let status = client.status().await?;
                if status
                    .header()
                    .is_some_and(|header| header.member_id() == status.leader())
                {
                    leader = Some(member);
                }
            }
            leader.context("no member is the leader")
        })
        .await
    }

    /// Opens a new connection to a member.
    pub async fn connect(&self, member: usize) -> Result<Client> {
        Ok(Client::connect([url(self.client_ports[member])], None).await?)
    }

    pub async fn fill(&self, data: Data) -> Result<()> {
        let leader = self.leader().await?;
        load::fill(&self.connect(leader).await?.kv_client(), data).await
    }

    /// Talks to the leader directly, which saves the hop through a follower.
    pub async fn measure(&self, load: Load) -> Result<Measurement> {
        let leader = self.leader().await?;
        let mut connections = Vec::new();
        for _ in 0..load.connections() {
            connections.push(self.connect(leader).await?.kv_client());
        }
        load::run(&connections, load).await
    }

    /// Sends SIGKILL to a member, and returns without waiting for its exit.
    pub fn kill(&mut self, member: usize) -> Result<()> {
        Ok(self.members[member].start_kill()?)
    }

    /// Restarts a killed member with its data.
    pub async fn restart(&mut self, member: usize) -> Result<()> {
        self.members[member].wait().await?;
        self.members[member] = self.spawn(member)?;
        Ok(())
    }

    pub async fn stop(mut self) -> Result<()> {
        for member in &mut self.members {
            member.kill().await?;
        }
        Ok(())
    }

    fn spawn(&self, member: usize) -> Result<Child> {
        let all: Vec<_> = (0..NODES)
            .map(|other| format!("m{other}={}", url(self.peer_ports[other])))
            .collect();
        let client_url = url(self.client_ports[member]);
        let peer_url = url(self.peer_ports[member]);

        let mut command = Command::new("etcd");
        command
            .args([
                "--name",
                &format!("m{member}"),
                "--initial-cluster",
                &all.join(","),
            ])
            .args([
                "--listen-client-urls",
                &client_url,
                "--advertise-client-urls",
                &client_url,
            ])
            .args([
                "--listen-peer-urls",
                &peer_url,
                "--initial-advertise-peer-urls",
                &peer_url,
            ])
            .args([
                "--heartbeat-interval",
                &self.timers.heartbeat_ms.to_string(),
            ])
            .args(["--election-timeout", &self.timers.election_ms.to_string()])
            .args(["--quota-backend-bytes", &QUOTA.to_string()])
            // At the default level, etcd would spend time logging a warning for each slow request.
            .args(["--logger", "zap", "--log-level", "error"])
            .arg("--data-dir")
            .arg(self.directory.path().join(member.to_string()))
            .stdout(Stdio::null());
        if self.durability != Durability::Sync {
            command.arg("--unsafe-no-fsync");
        }
        servers::spawn(&mut command, self.directory.path(), member)
    }
}

fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

impl Store for KvClient {
    async fn put(&mut self, key: String, value: Vec<u8>) -> Result<()> {
        KvClient::put(self, key, value, None).await?;
        Ok(())
    }

    /// A range request is linearizable by default.
    async fn get(&mut self, key: String) -> Result<bool> {
        Ok(KvClient::get(self, key, None).await?.count() == 1)
    }
}
