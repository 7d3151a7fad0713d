//! Runs other systems' servers on local TCP ports. They never outlive this process.

use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use hovercraft_commands::output::Failure;
use hovercraft_commands::processes::Process;
use r2p2::Address;
use r2p2_udp::Clock;

const START_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Creates `directory` and starts a server.
pub(super) fn spawn(mut command: Command, directory: &Path) -> Result<Process, Failure> {
    let program = command.get_program().to_owned();
    let failure = |error| Failure::new(format!("cannot start {}: {error}", program.display()));
    hovercraft_config::trusted::create_directory(directory).map_err(failure)?;
    command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    Process::spawn(&mut command).map_err(failure)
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

/// Returns TCP ports that are currently free.
pub(super) fn free_ports(count: usize) -> Result<Vec<u16>, Failure> {
    let failure = |error| Failure::new(format!("cannot find a free TCP port: {error}"));

    // Keep all listeners open until the end, so that the ports differ.
    let mut listeners = Vec::new();
    let mut ports = Vec::new();
    for _ in 0..count {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).map_err(failure)?;
        ports.push(listener.local_addr().map_err(failure)?.port());
        listeners.push(listener);
    }
    Ok(ports)
}

/// Sends a request on a new connection, and returns up to 1024 bytes of the reply, or nothing after
/// an error or a one-second timeout.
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
        // The channel is only used as a timer.
        _ = never.recv_timeout(POLL_INTERVAL);
    }
    Ok(())
}
