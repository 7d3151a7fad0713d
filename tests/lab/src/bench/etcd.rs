//! A cluster of three etcd members, used through etcd's JSON gateway.

use std::path::{Path, PathBuf};
use std::process::Command;

use hovercraft_bench::placement::PlacementArgs;
use hovercraft_commands::output::Failure;
use hovercraft_commands::processes::Process;
use hovercraft_measure::tcp::RequestProtocol;
use r2p2::Address;
use serde_json::Value;

use super::servers::{self, at, exchange, free_ports, wait_until};

/// Number of members.
pub(super) const MEMBERS: usize = 3;
/// Maximum size of an etcd member's database file in bytes. The default of 2 GiB is too small for
/// `bench state`.
const QUOTA: u64 = 16 << 30;

/// Heartbeat interval and election timeout of etcd, in milliseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timers {
    pub(super) heartbeat: u32,
    pub(super) election: u32,
}

impl Default for Timers {
    /// etcd's own defaults.
    fn default() -> Self {
        Self { heartbeat: 100, election: 1000 }
    }
}

/// A running etcd cluster.
#[derive(Debug)]
pub(super) struct Etcd<'a> {
    pub(super) members: Vec<Process>,
    name: &'a str,
    timers: Timers,
    ports: Vec<u16>,
    scratch: PathBuf,
    placement: &'a PlacementArgs,
}

impl<'a> Etcd<'a> {
    /// Starts the members, and waits until each of them accepts writes.
    pub(super) fn start(
        name: &'a str,
        timers: Timers,
        scratch: &Path,
        placement: &'a PlacementArgs,
    ) -> Result<Self, Failure> {
        // The members of an earlier cluster may have left files, so every cluster has its own
        // directory.
        let scratch = scratch.join(format!("etcd-{}", timers.election));
        let mut etcd = Self { members: Vec::new(), name, timers, ports: free_ports(2 * MEMBERS)?, scratch, placement };
        for member in 0..MEMBERS {
            let started = etcd.spawn(member)?;
            etcd.members.push(started);
        }
        etcd.wait_ready()?;
        Ok(etcd)
    }

    /// Client address of each member.
    pub(super) fn servers(&self) -> [Address; MEMBERS] {
        std::array::from_fn(|member| at(self.ports[2 * member]))
    }

    /// Waits until every member accepts writes.
    pub(super) fn wait_ready(&self) -> Result<(), Failure> {
        let mut put = Vec::new();
        Puts::new(1, 1).request(&mut put);
        wait_until(self.name, || {
            self.servers().iter().all(|server| exchange(*server, &put).starts_with(b"HTTP/1.1 200"))
        })
    }

    /// Index of the member that reports itself as the leader.
    pub(super) fn leader(&self) -> Option<usize> {
        let mut ask = Vec::new();
        post("/v3/maintenance/status", "{}", &mut ask);
        self.servers().iter().position(|server| {
            let reply = exchange(*server, &ask);
            let text = String::from_utf8_lossy(&reply);
            let body: Option<Value> = text.split_once("\r\n\r\n").and_then(|(_, body)| serde_json::from_str(body).ok());
            body.is_some_and(|body| body["leader"].is_string() && body["leader"] == body["header"]["member_id"])
        })
    }

    /// Restarts a member with its data.
    pub(super) fn restart(&mut self, member: usize) -> Result<(), Failure> {
        // The old process must have released its ports.
        drop(self.members.remove(member));
        let again = self.spawn(member)?;
        self.members.insert(member, again);
        Ok(())
    }

    fn spawn(&self, member: usize) -> Result<Process, Failure> {
        let url = |port: u16| format!("http://127.0.0.1:{port}");
        let all: Vec<String> =
            (0..MEMBERS).map(|member| format!("m{member}={}", url(self.ports[2 * member + 1]))).collect();
        let (clients, peers) = (url(self.ports[2 * member]), url(self.ports[2 * member + 1]));
        let directory = self.scratch.join(format!("member-{member}"));
        let mut command = Command::new("etcd");
        command
            .args(["--name", &format!("m{member}")])
            .args(["--listen-client-urls", &clients, "--advertise-client-urls", &clients])
            .args(["--listen-peer-urls", &peers, "--initial-advertise-peer-urls", &peers])
            .args(["--heartbeat-interval", &self.timers.heartbeat.to_string()])
            .args(["--election-timeout", &self.timers.election.to_string()])
            .args(["--quota-backend-bytes", &QUOTA.to_string()])
            .args(["--initial-cluster", &all.join(","), "--initial-cluster-state", "new", "--data-dir"])
            .arg(&directory);
        servers::spawn(command, &directory, self.placement)
    }
}

/// Requests that put one key after the other.
#[derive(Debug)]
pub(super) struct Puts {
    number: u64,
    /// Distance between the keys of two consecutive requests.
    step: u64,
    records: u64,
    value: String,
}

impl Puts {
    /// Creates requests that cycle over `records` keys, with values of about `value_len` bytes.
    pub(super) fn new(records: u64, value_len: usize) -> Self {
        // "eHh4" is "xxx" in Base64.
        Self { number: 0, step: 1, records, value: "eHh4".repeat(value_len.div_ceil(3)) }
    }

    /// Spreads consecutive puts evenly over all keys.
    pub(super) fn scattered(self) -> Self {
        // A prime step reaches every key.
        Self { step: 2_654_435_761, ..self }
    }
}

impl RequestProtocol for Puts {
    fn request(&mut self, to: &mut Vec<u8>) {
        self.number += self.step;
        // Twelve digits are valid Base64 too.
        let body = format!("{{\"key\":\"{:012}\",\"value\":\"{}\"}}", self.number % self.records, self.value);
        post("/v3/kv/put", &body, to);
    }

    fn answered(&self, bytes: &[u8]) -> Result<bool, String> {
        let Some(head_len) = bytes.windows(4).position(|window| window == b"\r\n\r\n") else { return Ok(false) };
        let head = String::from_utf8_lossy(&bytes[..head_len]).to_ascii_lowercase();
        if !head.starts_with("http/1.1 200") {
            return Err(format!("etcd refused a request: {}", String::from_utf8_lossy(bytes)));
        }
        let length = head.lines().find_map(|line| line.strip_prefix("content-length:")?.trim().parse::<usize>().ok());
        let length = length.ok_or("etcd's response has no valid Content-Length")?;
        Ok(bytes.len() >= head_len + 4 + length)
    }
}

fn post(path: &str, body: &str, to: &mut Vec<u8>) {
    let head = format!("POST {path} HTTP/1.1\r\nHost: etcd\r\nContent-Length: {}\r\n\r\n", body.len());
    to.extend_from_slice(head.as_bytes());
    to.extend_from_slice(body.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_is_complete_with_its_body() {
        let puts = Puts::new(1, 24);
        assert_eq!(puts.answered(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{"), Ok(false));
        assert_eq!(puts.answered(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}"), Ok(true));
        assert!(puts.answered(b"HTTP/1.1 503 No\r\nContent-Length: 2\r\n\r\n{}").is_err());
    }
}
