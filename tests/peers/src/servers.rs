//! Helpers for server processes on this machine.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use tempfile::TempDir;
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

pub const NODES: usize = 3;
const START_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How many lines of each log an error quotes.
const LOG_LINES: usize = 5;

/// Returns the output of `binary --version`.
pub fn version(binary: impl AsRef<OsStr>) -> Result<String> {
    let binary = binary.as_ref();
    let output = std::process::Command::new(binary).arg("--version").output();
    let output = output.with_context(|| format!("cannot run {}", binary.display()))?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Creates a directory in `$TMPDIR`, which is removed when dropped.
pub fn scratch() -> Result<TempDir> {
    TempDir::with_prefix("peers-").context("cannot create a temporary directory")
}

/// Returns TCP ports that are currently free.
pub fn free_ports(count: usize) -> Result<Vec<u16>> {
    // Keep all listeners open until the end, so that the ports differ.
    let listeners = (0..count)
        .map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))
        .collect::<Result<Vec<_>, _>>()?;
    listeners
        .iter()
        .map(|listener| Ok(listener.local_addr()?.port()))
        .collect()
}

/// Starts a node that logs to `directory`. Dropping the child kills it.
pub fn spawn(command: &mut Command, directory: &Path, node: usize) -> Result<Child> {
    let log = File::create(directory.join(format!("{node}.log")))?;
    let child = command.stderr(log).kill_on_drop(true).spawn();
    child.with_context(|| format!("cannot start {}", command.as_std().get_program().display()))
}

/// Retries `check` until it succeeds. On a timeout, the error quotes the logs in `directory`.
pub async fn wait_until<T>(directory: &Path, check: impl AsyncFn() -> Result<T>) -> Result<T> {
    let mut last_error = anyhow!("no reply");
    let attempts = async {
        loop {
            match check().await {
                Ok(value) => return value,
                Err(error) => last_error = error,
            }
            sleep(POLL_INTERVAL).await;
        }
    };

    let result = timeout(START_TIMEOUT, attempts).await;
    result.map_err(|_| {
        anyhow!(
            "the cluster is not ready after {START_TIMEOUT:?}: {last_error:#}{}",
            logs(directory)
        )
    })
}

/// Returns the last lines of each node's log.
pub fn logs(directory: &Path) -> String {
    let mut text = String::new();
    for node in 0..NODES {
        let log = fs::read_to_string(directory.join(format!("{node}.log"))).unwrap_or_default();
        for line in log
            .lines()
            .skip(log.lines().count().saturating_sub(LOG_LINES))
        {
            text += &format!("\nnode {}: {line}", node + 1);
        }
    }
    text
}
