//! Three nodes of HovercRaft's key-value store, called through `AsyncClient`.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result, bail, ensure};
use hovercraft::{AsyncClient, Class, ClusterConfig};
use hovercraft_kv::{Request, Response};
use serde::Deserialize;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

use super::{Access, Case, Durability};
use crate::load::{self, Load, Measurement, Store, TIMEOUT};
use crate::servers::{self, NODES};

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

/// Measures on a new cluster. It forms within a second, and if it stayed up between runs, its
/// frequent heartbeats would take CPU time from the other systems.
pub async fn measure(binary: &Path, case: Case, load: Load) -> Result<Measurement> {
    let directory = servers::scratch()?;
    let (mut up, config) = start(binary, case.durability, directory.path()).await?;

    let mut options = config.client_options();
    options.timeout = TIMEOUT;
    options.bundles = case.access != Access::Unbundled;

    // Like the other systems, measure on connections that the fill hasn't warmed up.
    let filler: AsyncClient = AsyncClient::connect(&options)?;
    load::fill(&filler, load.workload).await?;
    filler.close().await;

    let connections = (0..load.connections())
        .map(|_| AsyncClient::connect(&options))
        .collect::<Result<Vec<AsyncClient>, _>>()?;
    let measurement = load::run(&connections, load).await?;
    for connection in connections {
        connection.close().await;
    }

    // The nodes die with their parent.
    up.kill().await?;
    Ok(measurement)
}

/// Runs `hovercraft up`, and waits until its cluster is ready.
async fn start(
    binary: &Path,
    durability: Durability,
    directory: &Path,
) -> Result<(Child, ClusterConfig)> {
    #[derive(Deserialize)]
    struct Ready {
        config: PathBuf,
    }

    let mut command = Command::new(binary);
    command
        .args(["up", "--json", "--nodes", &NODES.to_string(), "--dir"])
        .arg(directory.join("run"))
        .stdout(Stdio::piped());
    if durability == Durability::Memory {
        command.arg("--memory");
    } else {
        command
            .args(["--durability", durability.name(), "--data"])
            .arg(directory.join("data"));
    }
    let mut up = servers::spawn(&mut command, directory, 0)?;

    let stdout = up.stdout.as_mut().expect("it is piped");
    let Some(line) = BufReader::new(stdout).lines().next_line().await? else {
        bail!("`hovercraft up` has exited{}", servers::logs(directory));
    };
    let ready: Ready = serde_json::from_str(&line)?;
    Ok((up, ClusterConfig::load(ready.config)?))
}

impl Store for AsyncClient {
    async fn put(&mut self, key: String, value: Vec<u8>) -> Result<()> {
        let request = Request::Set {
            key: key.into(),
            value: value.into(),
        };
        let reply = self.call_as(Class::Write, &request.encode()).await?;
        let response = Response::decode(&reply)?;
        ensure!(response == Response::Stored, "a set returned {response:?}");
        Ok(())
    }

    async fn get(&mut self, key: String) -> Result<bool> {
        let request = Request::Get { key: key.into() };
        let reply = self.call_as(Class::Read, &request.encode()).await?;
        match Response::decode(&reply)? {
            Response::Value(value) => Ok(value.is_some()),
            response => bail!("a get returned {response:?}"),
        }
    }
}
