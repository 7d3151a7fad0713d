//! Measures Redis for comparison, with the same value size, cores and number of connections.
//!
//! Redis keeps all data in memory. It runs standalone, standalone with pipelining, and with two
//! replicas of which one must acknowledge each write (`WAIT 1`), which is replication without
//! consensus. `tests/peers` measures systems with consensus.

use std::cell::RefCell;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use hovercraft_bench::load::LoadArgs;
use hovercraft_bench::placement::PlacementArgs;
use hovercraft_bench::progress::{self, ProgressObserver};
use hovercraft_commands::output::{Failure, Table, group_digits};
use hovercraft_commands::processes::{Events, Process};
use hovercraft_measure::latencies::Summary;
use hovercraft_measure::machine::is_installed;
use hovercraft_measure::tcp::{self, RequestProtocol};
use hovercraft_platform::{process, thread};
use r2p2::Address;
use serde::Serialize;

use super::servers::{self, Scratch, at, exchange, free_ports, wait_until};

/// Commands per round trip when pipelining.
const PIPELINE: usize = 16;

#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Peer {
    name: String,
    /// Why there is no result.
    skipped: Option<String>,
    rate: f64,
    latency: Summary,
    busiest_us: f64,
    all_us: f64,
}

impl Peer {
    fn skipped(name: &str, reason: &str) -> Self {
        Self {
            name: name.to_owned(),
            skipped: Some(reason.to_owned()),
            ..Self::default()
        }
    }

    /// Formats a row for [`table`].
    fn cells(&self) -> Vec<String> {
        if let Some(reason) = &self.skipped {
            return vec![self.name.clone(), format!("skipped: {reason}")];
        }
        vec![
            self.name.clone(),
            group_digits(self.rate as u64),
            format!("{:.1}", self.latency.p50_us),
            format!("{:.1}", self.latency.p99_us),
            format!("{:.1}", self.latency.p999_us),
            format!("{:.2}", self.busiest_us),
            format!("{:.2}", self.all_us),
        ]
    }
}

pub(crate) fn table(peers: &[Peer]) -> Table {
    let mut table = Table::new(&[
        "other system",
        "replies/s",
        "p50 µs",
        "p99 µs",
        "p99.9 µs",
        "busiest µs",
        "all µs",
    ]);
    for peer in peers {
        table.row(peer.cells());
    }
    table
}

pub(crate) fn run(
    load: &LoadArgs,
    placement: &PlacementArgs,
    events: &Events,
) -> Result<Vec<Peer>, Failure> {
    let scratch = Scratch::new()?;
    let bench = Bench {
        load,
        placement,
        events,
    };

    let mut peers = Vec::new();
    for (name, replicas, sets) in [
        ("Redis, alone", 0, 1),
        ("Redis, pipelines of 16", 0, PIPELINE),
        ("Redis, 2 replicas, WAIT 1", 2, 1),
    ] {
        let peer = if is_installed("redis-server") {
            bench.redis(name, replicas, sets, scratch.path())?
        } else {
            Peer::skipped(name, "redis-server is not installed")
        };
        peers.push(peer);
    }
    Ok(peers)
}

/// Totals at the start or end of the measured period.
struct Boundary {
    answered: u64,
    cpu_times: Vec<Duration>,
}

struct Bench<'a> {
    load: &'a LoadArgs,
    placement: &'a PlacementArgs,
    events: &'a Events,
}

impl Bench<'_> {
    fn redis(
        &self,
        name: &str,
        replicas: u16,
        sets: usize,
        scratch: &Path,
    ) -> Result<Peer, Failure> {
        let ports = free_ports(1 + usize::from(replicas))?;
        let mut processes = Vec::new();
        for (number, port) in ports.iter().enumerate() {
            let directory = scratch.join(format!("redis-{port}"));
            let mut command = Command::new("redis-server");
            command
                .args([
                    "--port",
                    &port.to_string(),
                    "--bind",
                    "127.0.0.1",
                    "--save",
                    "",
                    "--appendonly",
                    "no",
                    "--dir",
                ])
                .arg(&directory);
            if number > 0 {
                command.args(["--replicaof", "127.0.0.1", &ports[0].to_string()]);
            }
            processes.push(servers::spawn(command, &directory, self.placement)?);
        }

        let server = at(ports[0]);
        let ready = b"*3\r\n$4\r\nWAIT\r\n$1\r\n2\r\n$3\r\n100\r\n";
        wait_until(name, || match replicas {
            0 => exchange(server, b"PING\r\n").starts_with(b"+PONG"),
            _ => exchange(server, ready).starts_with(b":2"),
        })?;

        let mut protocol = Resp {
            sets,
            waits: replicas > 0,
            number: 0,
            load: self.load,
        };
        self.measure(name, &[server], &mut protocol, sets, &processes)
    }

    /// Runs a closed loop against `servers`. Each request of `protocol` counts as `writes` writes.
    fn measure(
        &self,
        name: &str,
        servers: &[Address],
        protocol: &mut dyn RequestProtocol,
        writes: usize,
        processes: &[Process],
    ) -> Result<Peer, Failure> {
        let boundaries = RefCell::new(Vec::new());
        let cpu_time = |server: &Process| process::cpu_time(server.pid()).unwrap_or_default();
        let on_boundary = |answered| {
            let cpu_times = processes.iter().map(cpu_time).collect();
            boundaries.borrow_mut().push(Boundary {
                answered,
                cpu_times,
            });
        };

        let bar = progress::bar(name.to_owned());
        let mut watch = ProgressObserver {
            bar: bar.clone(),
            events: self.events,
            on_boundary: Box::new(on_boundary),
        };
        let load = self.load;
        let cores = self.placement.load_cores();
        let run = || {
            tcp::closed_loop(
                servers,
                load.clients as usize,
                load.warm_up,
                load.duration,
                protocol,
                &mut watch,
            )
        };
        let report = thread::on_cores(&cores, run).unwrap_or_else(|error| Err(error.into()));
        let report = report.map_err(|error| Failure::new(format!("{name}: {error}")))?;
        drop(watch);
        bar.clear();

        let boundaries = boundaries.into_inner();
        let [start, end] = &boundaries[..] else {
            return Err(Failure::new(format!(
                "{name}: the run ended before the measurement was complete"
            )));
        };

        let operations = end.answered.saturating_sub(start.answered).max(1) as f64 * writes as f64;
        let costs: Vec<f64> = end
            .cpu_times
            .iter()
            .zip(&start.cpu_times)
            .map(|(after, before)| {
                after.saturating_sub(*before).as_nanos() as f64 / 1e3 / operations
            })
            .collect();
        Ok(Peer {
            name: name.to_owned(),
            skipped: None,
            rate: report.answered as f64 * writes as f64 / load.duration.as_secs_f64(),
            latency: report.latencies.summary(),
            busiest_us: costs.iter().copied().fold(0.0, f64::max),
            all_us: costs.iter().sum(),
        })
    }
}

/// Generates Redis requests of `sets` SET commands each, followed by WAIT if `waits` is set.
struct Resp<'a> {
    sets: usize,
    waits: bool,
    number: u64,
    load: &'a LoadArgs,
}

impl RequestProtocol for Resp<'_> {
    fn write_request(&mut self, to: &mut Vec<u8>) {
        for _ in 0..self.sets {
            self.number += 1;
            let key = format!("user{:012}", self.number % self.load.operations.records);
            let value = vec![b'x'; self.load.operations.value_len()];
            let header = format!(
                "*3\r\n$3\r\nSET\r\n${}\r\n{key}\r\n${}\r\n",
                key.len(),
                value.len()
            );
            to.extend_from_slice(header.as_bytes());
            to.extend_from_slice(&value);
            to.extend_from_slice(b"\r\n");
        }
        if self.waits {
            to.extend_from_slice(b"*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$1\r\n0\r\n");
        }
    }

    fn is_complete_reply(&self, bytes: &[u8]) -> Result<bool, String> {
        if bytes.first() == Some(&b'-') {
            return Err(format!(
                "Redis refused a request: {}",
                String::from_utf8_lossy(bytes).trim()
            ));
        }
        let lines = bytes.iter().filter(|byte| **byte == b'\n').count();
        Ok(lines >= self.sets + usize::from(self.waits))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_redis_reply_is_complete_with_all_its_lines() {
        let arguments = <LoadArgs as clap::Args>::augment_args(clap::Command::new("load"))
            .get_matches_from(["load"]);
        let load = <LoadArgs as clap::FromArgMatches>::from_arg_matches(&arguments)
            .expect("every load option has a default");
        let mut redis = Resp {
            sets: 1,
            waits: true,
            number: 0,
            load: &load,
        };
        assert_eq!(redis.is_complete_reply(b"+OK\r\n"), Ok(false));
        assert_eq!(redis.is_complete_reply(b"+OK\r\n:1\r\n"), Ok(true));
        assert!(redis.is_complete_reply(b"-ERR no\r\n").is_err());
        let mut request = Vec::new();
        redis.write_request(&mut request);
        assert!(request.starts_with(b"*3\r\n$3\r\nSET\r\n$16\r\nuser000000000001\r\n$24\r\n"));
    }
}
