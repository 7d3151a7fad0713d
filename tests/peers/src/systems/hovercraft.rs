//! Three HovercRaft nodes, started by `hovercraft up` and called through `AsyncClient`.

use std::path::Path;
use std::process::Stdio;

use anyhow::{Context, Result, bail, ensure};
use hovercraft_config::{ClientOptions, ClusterConfig};
use hovercraft_runtime::client::Class;
use hovercraft_tokio::AsyncClient;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

use super::{Access, Case, Durability};
use crate::load::{self, Load, Measurement, Store};
use crate::servers::{self, NODES};

// The tags in apps/kv/src/codec/mod.rs. Depending on that crate would build most of the framework.
const GET: u8 = 1;
const SET: u8 = 2;
const VALUE: u8 = 1;
const STORED: u8 = 2;

pub fn version(binary: &Path) -> Result<String> {
    let output = std::process::Command::new(binary)
        .arg("--version")
        .output()
        .with_context(|| {
            format!(
                "cannot run {}; build it with `cargo build --release`, or set --hovercraft",
                binary.display()
            )
        })?;
    let text = String::from_utf8_lossy(&output.stdout);
    Ok(text
        .split(['(', '\n'])
        .next()
        .unwrap_or_default()
        .trim()
        .to_owned())
}

/// Starts a cluster for this run alone, because its frequent heartbeats would otherwise take CPU
/// time from the other systems.
pub async fn measure(binary: &Path, case: Case, load: Load) -> Result<Measurement> {
    let directory = servers::scratch()?;
    let mut up = start(binary, case.durability, directory.path()).await?;

    let config = ClusterConfig::load(directory.path().join("cluster/default.toml"))?;
    let options = ClientOptions {
        bundles: case.access != Access::Unbundled,
        ..config.client_options()
    };
    let clients = (0..load.connections())
        .map(|_| AsyncClient::connect(&options))
        .collect::<Result<Vec<AsyncClient>, _>>()?;
    load::fill(&clients[0], load.workload).await?;
    let measurement = load::run(&clients, load).await?;

    // The nodes die with their parent.
    up.kill().await?;
    Ok(measurement)
}

/// Runs `hovercraft up`, and waits for the line that it prints once the cluster is ready.
async fn start(binary: &Path, durability: Durability, directory: &Path) -> Result<Child> {
    let mut command = Command::new(binary);
    command
        .args(["up", "--nodes", &NODES.to_string(), "--dir"])
        .arg(directory.join("cluster"))
        .stdout(Stdio::piped());
    if durability != Durability::Memory {
        command
            .args(["--durability", durability.name(), "--data"])
            .arg(directory.join("data"));
    }
    let mut up = servers::spawn(&mut command, directory, 0)?;

    let mut ready = String::new();
    BufReader::new(up.stdout.as_mut().expect("stdout is a pipe"))
        .read_line(&mut ready)
        .await?;
    ensure!(
        !ready.is_empty(),
        "`hovercraft up` exited{}",
        servers::logs(directory)
    );
    Ok(up)
}

impl Store for AsyncClient {
    async fn put(&mut self, key: String, value: Vec<u8>) -> Result<()> {
        let request = encode(SET, &[key.as_bytes(), value.as_slice()]);
        let reply = self.call_as(Class::Write, &request).await?;
        ensure!(reply[..] == [STORED], "the reply to a write is {reply:?}");
        Ok(())
    }

    async fn get(&mut self, key: String) -> Result<bool> {
        let request = encode(GET, &[key.as_bytes()]);
        let reply = self.call_as(Class::Read, &request).await?;
        match reply[..] {
            [VALUE, exists, ..] => Ok(exists == 1),
            _ => bail!("the reply to a read is {reply:?}"),
        }
    }
}

fn encode(tag: u8, fields: &[&[u8]]) -> Vec<u8> {
    let len: usize = fields.iter().map(|field| 4 + field.len()).sum();
    let mut request = Vec::with_capacity(1 + len);
    request.push(tag);
    for field in fields {
        request.extend_from_slice(&(field.len() as u32).to_be_bytes());
        request.extend_from_slice(field);
    }
    request
}
