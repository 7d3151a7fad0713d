//! Three hiqlite nodes, each in a process of this binary.

pub mod node;
mod store;

use std::process::Stdio;

use anyhow::{Context, Result};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};

use self::store::Connection;
use super::{Access, Durability};
use crate::load::{self, Data, Load, Measurement};
use crate::servers::{self, NODES};

/// The version that Cargo.toml pins.
pub const VERSION: &str = "hiqlite 0.15.3";

pub struct Cluster {
    nodes: Vec<Child>,
    ports: Vec<u16>,
    durability: Durability,
    /// Empty until [`Self::fill`] has connected.
    connections: Vec<Connection>,
    directory: TempDir,
}

impl Cluster {
    pub fn start(durability: Durability) -> Result<Self> {
        let ports = servers::free_ports(2 * NODES)?;
        let port_list = ports
            .iter()
            .map(u16::to_string)
            .collect::<Vec<_>>()
            .join(",");
        let directory = servers::scratch()?;
        let mut cluster = Self {
            nodes: Vec::new(),
            ports,
            durability,
            connections: Vec::new(),
            directory,
        };
        let directory = cluster.directory.path();

        for node in 0..NODES {
            let mut command = Command::new(std::env::current_exe()?);
            command
                .args([
                    "hiqlite-node",
                    "--id",
                    &(node + 1).to_string(),
                    "--ports",
                    &port_list,
                ])
                .args(["--durability", durability.name(), "--data-dir"])
                .arg(directory.join(node.to_string()))
                .stdin(Stdio::piped())
                .stdout(Stdio::piped());
            cluster
                .nodes
                .push(servers::spawn(&mut command, directory, node)?);
        }
        Ok(cluster)
    }

    /// Connects, waits until all nodes are voters, and creates the records.
    pub async fn fill(&mut self, data: Data, connections: u16) -> Result<()> {
        let members = node::members(&self.ports);
        for _ in 0..connections {
            let connect = async || Connection::remote(&members, self.durability).await;
            let connection = servers::wait_until(self.directory.path(), connect).await?;
            self.connections.push(connection);
        }

        self.leader().await?;
        self.connections[0].fill(data).await
    }

    pub async fn measure(&mut self, access: Access, load: Load) -> Result<Measurement> {
        if access != Access::InLeader {
            return load::run(&self.connections, load).await;
        }

        let leader = self.leader().await?;
        let result = run_inside(&mut self.nodes[leader], load).await;
        result.with_context(|| {
            format!(
                "the leader reported no result{}",
                servers::logs(self.directory.path())
            )
        })
    }

    pub async fn stop(mut self) -> Result<()> {
        for node in &mut self.nodes {
            node.kill().await?;
        }
        Ok(())
    }

    /// Waits until all nodes are voters, and returns the index of the leader.
    async fn leader(&self) -> Result<usize> {
        let id = servers::wait_until(self.directory.path(), async || {
            self.connections[0].leader().await
        })
        .await?;
        Ok(id as usize - 1)
    }
}

/// Has a node run the load itself; see [`node::run`].
async fn run_inside(node: &mut Child, load: Load) -> Result<Measurement> {
    let request = serde_json::to_string(&load)? + "\n";
    node.stdin
        .as_mut()
        .expect("stdin is a pipe")
        .write_all(request.as_bytes())
        .await?;

    let mut reply = String::new();
    BufReader::new(node.stdout.as_mut().expect("stdout is a pipe"))
        .read_line(&mut reply)
        .await?;
    Ok(serde_json::from_str(&reply)?)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_reported_version_is_the_pinned_one() {
        let pin = super::VERSION.replace(' ', " = { version = \"=") + "\"";
        assert!(include_str!("../../../Cargo.toml").contains(&pin), "{pin}");
    }
}
