//! Server processes of other systems on TCP ports of this machine. They never outlive this program.

use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use hovercraft_bench::placement::PlacementArgs;
use hovercraft_commands::output::Failure;
use hovercraft_commands::processes::Process;
use r2p2::Address;
use r2p2_udp::Clock;

/// Time limit for a server to become ready.
const START_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval between two requests to a server that is not ready.
const PACE: Duration = Duration::from_millis(50);

/// Starts a server on the cores of the nodes, with a directory for its files.
pub(super) fn spawn(
    mut command: Command,
    directory: &Path,
    placement: &PlacementArgs,
) -> Result<Process, Failure> {
    let program = command.get_program().to_owned();
    let cannot = |error| Failure::new(format!("cannot start {}: {error}", program.display()));
    hovercraft_config::trusted::create_directory(directory).map_err(cannot)?;
    command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    placement
        .on_node_cores(|| Process::spawn(&mut command))?
        .map_err(cannot)
}

/// A temporary directory, removed when dropped.
#[derive(Debug)]
pub(super) struct Scratch(PathBuf);

impl Scratch {
    pub(super) fn new() -> Result<Self, Failure> {
        let path = std::env::temp_dir().join(format!("hovercraft-peers-{}", std::process::id()));
        hovercraft_config::trusted::create_directory(&path).map_err(|error| {
            Failure::new(format!(
                "cannot create the directory {}: {error}",
                path.display()
            ))
        })?;
        Ok(Self(path))
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        _ = fs::remove_dir_all(&self.0);
    }
}

pub(super) fn at(port: u16) -> Address {
    Address::v4(Ipv4Addr::LOCALHOST, port)
}

/// TCP ports that are free now.
pub(super) fn free_ports(count: usize) -> Result<Vec<u16>, Failure> {
    let listen = || TcpListener::bind((Ipv4Addr::LOCALHOST, 0));
    let cannot = |error| Failure::new(format!("cannot find a free TCP port: {error}"));
    // All listeners exist at once, so that the ports differ.
    let listeners = (0..count)
        .map(|_| listen())
        .collect::<Result<Vec<_>, _>>()
        .map_err(cannot)?;
    listeners
        .iter()
        .map(|listener| {
            listener
                .local_addr()
                .map(|address| address.port())
                .map_err(cannot)
        })
        .collect()
}

/// Sends one request on a new connection, and returns the start of the reply: one read of at most
/// 1024 bytes. The result is empty after an error, or without a reply within one second.
pub(super) fn exchange(server: Address, request: &[u8]) -> Vec<u8> {
    let ask = || {
        let mut stream = TcpStream::connect(server)?;
        stream.set_read_timeout(Some(Duration::from_secs(1)))?;
        stream.write_all(request)?;
        let mut reply = vec![0; 1024];
        let len = stream.read(&mut reply)?;
        reply.truncate(len);
        Ok::<_, std::io::Error>(reply)
    };
    ask().unwrap_or_default()
}

pub(super) fn wait_until(name: &str, mut ready: impl FnMut() -> bool) -> Result<(), Failure> {
    let clock = Clock::new();
    let (_keep, never) = std::sync::mpsc::channel::<()>();
    while !ready() {
        if clock.now().since(r2p2::Instant::ZERO) > START_TIMEOUT {
            return Err(Failure::new(format!(
                "{name} did not become ready within {START_TIMEOUT:?}"
            )));
        }
        // The channel never receives anything: this waits for `PACE`.
        _ = never.recv_timeout(PACE);
    }
    Ok(())
}
