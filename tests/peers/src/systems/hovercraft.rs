//! Three HovercRaft nodes, which run either the bundled key-value store or the typed service.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result, bail, ensure};
use hovercraft::client::ClientOptions;
use hovercraft::{AsyncClient, Class, ClusterConfig};
use hovercraft_kv::{Request, Response};
use serde::Deserialize;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

use super::typed::AsyncRecordsClient;
use super::{Access, Durability, System};
use crate::load::{self, Data, Load, Measurement, Store, TIMEOUT};
use crate::servers::{self, NODES};

pub fn version(binary: &Path) -> Result<String> {
    let text = servers::version(binary)
        .context("build HovercRaft with `cargo build --release`, or set --hovercraft")?;
    Ok(text
        .split(['(', '\n'])
        .next()
        .unwrap_or_default()
        .trim()
        .to_owned())
}

pub struct Cluster {
    /// The `up` command, whose children are the nodes.
    up: Child,
    is_typed: bool,
    options: ClientOptions,
    _directory: TempDir,
}

impl Cluster {
    /// Runs `up`, and waits until its cluster is ready. The typed service doesn't need `binary`.
    pub async fn start(binary: &Path, system: System, durability: Durability) -> Result<Self> {
        #[derive(Deserialize)]
        struct Ready {
            config: PathBuf,
        }

        let directory = servers::scratch()?;
        let is_typed = system == System::Typed;
        let mut command = Command::new(binary);
        if is_typed {
            command = Command::new(std::env::current_exe()?);
            command.arg("typed");
        }
        command
            .args(["up", "--json", "--nodes", &NODES.to_string(), "--dir"])
            .arg(directory.path())
            .stdout(Stdio::piped());
        match durability {
            Durability::Memory => command.arg("--memory"),
            _ => command.args(["--durability", durability.name()]),
        };
        let mut up = servers::spawn(&mut command, directory.path(), 0)?;

        let stdout = up.stdout.as_mut().expect("it is piped");
        let Some(line) = BufReader::new(stdout).lines().next_line().await? else {
            bail!("`up` has exited{}", servers::logs(directory.path()));
        };
        let ready: Ready = serde_json::from_str(&line)?;
        let mut options = ClusterConfig::load(ready.config)?.client_options();
        options.timeout = TIMEOUT;
        Ok(Self {
            up,
            is_typed,
            options,
            _directory: directory,
        })
    }

    pub async fn fill(&self, data: Data) -> Result<()> {
        if self.is_typed {
            load::fill(&AsyncRecordsClient::connect(&self.options)?, data).await
        } else {
            load::fill(&<AsyncClient>::connect(&self.options)?, data).await
        }
    }

    pub async fn measure(&self, access: Access, load: Load) -> Result<Measurement> {
        let mut options = self.options.clone();
        options.bundles = access != Access::Unbundled;

        let connections = 0..load.connections();
        if self.is_typed {
            let clients = connections.map(|_| AsyncRecordsClient::connect(&options));
            load::run(&clients.collect::<Result<Vec<_>, _>>()?, load).await
        } else {
            let clients = connections.map(|_| <AsyncClient>::connect(&options));
            load::run(&clients.collect::<Result<Vec<_>, _>>()?, load).await
        }
    }

    /// The nodes die with their parent.
    pub async fn stop(mut self) -> Result<()> {
        Ok(self.up.kill().await?)
    }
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
