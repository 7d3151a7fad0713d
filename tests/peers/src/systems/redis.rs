//! One unreplicated Redis server that syncs its append-only file before it replies.

use std::process::Stdio;

use anyhow::{Context, Result};
use redis::aio::MultiplexedConnection;
use redis::io::tcp::TcpSettings;
use redis::{AsyncCommands, AsyncConnectionConfig, Client, IntoConnectionInfo};
use tempfile::TempDir;
use tokio::process::{Child, Command};

use crate::load::{self, Data, Load, Measurement, Store};
use crate::servers;

/// Requests that may wait for the connection's task. With the default of 50, most callers would
/// wait for a slot instead of joining the pipeline.
const PIPELINE: usize = 1024;

pub fn version() -> Result<String> {
    let text = servers::version("redis-server").context("install Redis, and put it on PATH")?;
    let version = text.split(' ').find_map(|word| word.strip_prefix("v="));
    Ok(format!(
        "Redis {}",
        version.context("`redis-server --version` prints no version")?
    ))
}

pub struct Server {
    process: Child,
    port: u16,
    directory: TempDir,
}

impl Server {
    pub fn start() -> Result<Self> {
        let port = servers::free_ports(1)?[0];
        let directory = servers::scratch()?;
        let mut command = Command::new("redis-server");
        command
            .args(["--bind", "127.0.0.1", "--port", &port.to_string()])
            .args(["--appendonly", "yes", "--appendfsync", "always"])
            .args(["--logfile", "/dev/stderr", "--dir"])
            .arg(directory.path())
            .stdout(Stdio::null());
        Ok(Self {
            process: servers::spawn(&mut command, directory.path(), 0)?,
            port,
            directory,
        })
    }

    pub async fn fill(&self, data: Data) -> Result<()> {
        let connect = async || self.connect().await;
        let connection = servers::wait_until(self.directory.path(), connect).await?;
        load::fill(&connection, data).await
    }

    pub async fn measure(&self, load: Load) -> Result<Measurement> {
        let mut connections = Vec::new();
        for _ in 0..load.connections() {
            connections.push(self.connect().await?);
        }
        load::run(&connections, load).await
    }

    /// Killing the server would leave behind a child that is rewriting the append-only file.
    pub async fn stop(mut self) -> Result<()> {
        // The server closes the connection without a reply.
        _ = redis::cmd("SHUTDOWN")
            .arg(&["NOSAVE", "FORCE"])
            .exec_async(&mut self.connect().await?)
            .await;
        Ok(self.process.kill().await?)
    }

    async fn connect(&self) -> Result<MultiplexedConnection> {
        let address = ("127.0.0.1", self.port)
            .into_connection_info()?
            .set_tcp_settings(TcpSettings::default().set_nodelay(true));
        // The load has its own timeout.
        let config = AsyncConnectionConfig::new()
            .set_response_timeout(None)
            .set_pipeline_buffer_size(PIPELINE);
        Ok(Client::open(address)?
            .get_multiplexed_async_connection_with_config(&config)
            .await?)
    }
}

impl Store for MultiplexedConnection {
    async fn put(&mut self, key: String, value: Vec<u8>) -> Result<()> {
        Ok(self.set(key, value).await?)
    }

    async fn get(&mut self, key: String) -> Result<bool> {
        let value: Option<Vec<u8>> = AsyncCommands::get(self, key).await?;
        Ok(value.is_some())
    }
}
