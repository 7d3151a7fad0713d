//! `cargo lab bench against-redis`: the key-value store and Redis, on equal terms.
//!
//! Redis runs alone, and with two replicas of which one must acknowledge each pipeline (`WAIT 1`),
//! which is replication without consensus. `tests/peers` measures systems with consensus.
//!
//! One thread drives all clients of either system, because a server pays for each client thread
//! that it has to wake.

use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::Duration;

use bytes::Bytes;
use hovercraft::Class;
use hovercraft_bench::cgroups::{Cgroup, Controller, Resource};
use hovercraft_bench::scale::resources::{Allowance, Resources, parse_cpu};
use hovercraft_bench::trial::generator_failure;
use hovercraft_commands::args::DurabilityArg;
use hovercraft_commands::output::{Failure, pluralize};
use hovercraft_commands::processes::{Events, Process};
use hovercraft_measure::generator::{self, Observer, Options, Request, Requests, Target};
use hovercraft_measure::load::Pace;
use hovercraft_measure::machine::is_installed;
use hovercraft_measure::tcp::{self, RequestProtocol};
use r2p2::Address;

use super::rounds::{self, Answers, KvCluster, RoundsArgs, Sample, VALUE};
use super::servers::{self, Scratch, at, exchange, free_ports, wait_until};

/// Compare the key-value store with Redis, at equal pipeline depth and with equal CPU quotas.
///
/// Every server process gets the same share of a core, like a small machine of its own. With
/// `sync`, Redis syncs its append-only file before it replies. Needs redis-server, and root unless
/// you pass --cpu none.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Examples:\n  hovercraft bench against-redis\n  hovercraft bench against-redis \
                  --window 1 --cpu none"
)]
pub(super) struct Args {
    /// Share of a core for each server process, 10% to 1600%, or `none` for no limit.
    #[arg(long, value_name = "SHARE", value_parser = parse_cpu, default_value = "15%")]
    cpu: Allowance,
    /// Number of clients, 1 to 512.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 16,
        value_parser = clap::value_parser!(u16).range(1..=512)
    )]
    clients: u16,
    /// Writes that each client keeps in flight, 1 to 1024. For Redis, the depth of a pipeline.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 64,
        value_parser = clap::value_parser!(u16).range(1..=1024)
    )]
    window: u16,
    #[command(flatten)]
    rounds: RoundsArgs,
}

#[derive(Clone, Copy)]
enum System {
    Redis { replicas: usize },
    Kv { nodes: u16 },
}

const SYSTEMS: [(&str, System); 4] = [
    ("Redis", System::Redis { replicas: 0 }),
    ("Redis, 2 replicas, WAIT 1", System::Redis { replicas: 2 }),
    ("unreplicated", System::Kv { nodes: 1 }),
    ("hovercraft, N = 3", System::Kv { nodes: 3 }),
];

pub(super) fn run(args: &Args) -> Result<ExitCode, Failure> {
    if !is_installed("redis-server") {
        return Err(Failure::new("`redis-server` is not on the PATH")
            .todo("Install the redis-server package."));
    }
    let resources = Resources {
        cpu_percent: args.cpu,
        link_mbit: None,
    };
    let load = format!(
        "{} with {} in flight each; {resources}",
        pluralize(args.clients.into(), "client"),
        args.window
    );

    let mut systems = SYSTEMS.to_vec();
    if args.rounds.durability != DurabilityArg::Memory {
        // An unreplicated node can't use a disk.
        systems.retain(|(_, system)| !matches!(system, System::Kv { nodes: 1 }));
    }
    args.rounds
        .compare(&load, "client", &systems, |system, events| {
            // These outlive the servers, because only an empty cgroup can be removed.
            let mut cgroups = Vec::new();
            match system {
                System::Redis { replicas } => args.measure_redis(replicas, &mut cgroups),
                System::Kv { nodes } => args.measure_kv(nodes, &mut cgroups, events),
            }
        })
}

impl Args {
    fn measure_redis(&self, replicas: usize, cgroups: &mut Vec<Cgroup>) -> Result<Sample, Failure> {
        let scratch = Scratch::new()?;
        let (processes, master) = start_redis(replicas, self.rounds.durability, scratch.path())?;
        let pids: Vec<u32> = processes.iter().map(Process::pid).collect();
        self.limit_cpu(&pids, cgroups)?;

        let mut pipelines = Pipelines::new(self.window.into(), replicas > 0);
        self.rounds.measure(None, &pids, None, |duration| {
            let report = tcp::closed_loop(
                &[master],
                self.clients.into(),
                Duration::ZERO,
                duration,
                &mut pipelines,
                &mut Unobserved,
            )
            .map_err(generator_failure)?;
            let writes = report.answered * u64::from(self.window);
            Ok(Answers::new(writes, duration, &report.latencies))
        })
    }

    fn measure_kv(
        &self,
        nodes: u16,
        cgroups: &mut Vec<Cgroup>,
        events: &Events,
    ) -> Result<Sample, Failure> {
        // Spinning would use up a node's quota.
        let cluster = KvCluster::start(nodes, self.rounds.durability, self.cpu.is_none(), events)?;
        let pids = cluster.pids();
        self.limit_cpu(&pids, cgroups)?;

        let sets = rounds::sets();
        let requests = |_: usize| -> Box<dyn Requests> {
            Box::new(Sets {
                all: sets.clone(),
                drawn: 0,
            })
        };
        let pace = Pace::Closed {
            window: self.window.into(),
        };
        self.rounds
            .measure(None, &pids, Some(&cluster), |duration| {
                let target = Target::Cluster(Box::new(cluster.client_options()));
                let options = Options::new(target, pace, self.clients.into(), duration);
                let report = generator::run(&options, &requests, &mut Unobserved)
                    .map_err(generator_failure)?;
                let total = report.measured.total;
                match total.offered - total.answered {
                    0 => Ok(Answers::new(total.completed, duration, &total.from_due)),
                    failed => Err(Failure::new(format!("{failed} writes failed"))
                        .todo("Raise --cpu, or lower --clients or --window.")),
                }
            })
    }

    fn limit_cpu(&self, pids: &[u32], cgroups: &mut Vec<Cgroup>) -> Result<(), Failure> {
        let Some(percent) = self.cpu else {
            return Ok(());
        };
        let advise = |failure: Failure| {
            failure.todo("Run this as root and outside any container, or pass --cpu none.")
        };
        let controller = Controller::find(Resource::Cpu).map_err(advise)?;
        controller.remove_orphans();
        for &pid in pids {
            cgroups.push(controller.limit_cpu(pid, percent).map_err(advise)?);
        }
        Ok(())
    }
}

/// Returns the processes and the master's address, once all replicas are in sync.
fn start_redis(
    replicas: usize,
    durability: DurabilityArg,
    scratch: &Path,
) -> Result<(Vec<Process>, Address), Failure> {
    let persistence: &[&str] = match durability {
        DurabilityArg::Memory => &["--appendonly", "no"],
        DurabilityArg::Os => &["--appendonly", "yes", "--appendfsync", "no"],
        DurabilityArg::Sync => &["--appendonly", "yes", "--appendfsync", "always"],
    };
    let ports = free_ports(1 + replicas)?;
    let mut processes = Vec::new();
    for (number, port) in ports.iter().enumerate() {
        let directory = scratch.join(format!("redis-{port}"));
        let mut command = Command::new("redis-server");
        command
            .args(["--port", &port.to_string(), "--bind", "127.0.0.1"])
            .args(persistence)
            // A rewrite runs in a child process, whose CPU time we wouldn't see.
            .args(["--save", "", "--auto-aof-rewrite-percentage", "0"])
            // By default, the master waits 5 s for more replicas before it syncs the first.
            .args(["--repl-diskless-sync-delay", "0", "--dir"])
            .arg(&directory);
        if number > 0 {
            command.args(["--replicaof", "127.0.0.1", &ports[0].to_string()]);
        }
        processes.push(servers::spawn(command, &directory)?);
    }

    let master = at(ports[0]);
    let wait = format!("WAIT {replicas} 100\r\n");
    let in_sync = format!(":{replicas}\r\n");
    wait_until("Redis", || {
        exchange(master, wait.as_bytes()) == in_sync.as_bytes()
    })?;
    Ok((processes, master))
}

struct Unobserved;

impl Observer for Unobserved {}

/// Repeats the writes to `kv`.
struct Sets {
    all: Vec<Bytes>,
    drawn: usize,
}

impl Requests for Sets {
    fn draw(&mut self) -> Request {
        self.drawn += 1;
        Request {
            class: Class::Write,
            body: self.all[self.drawn % self.all.len()].clone(),
            then: None,
        }
    }
}

/// Repeats the same writes for Redis, in pipelines of `depth`, each followed by WAIT if `waits` is
/// set.
struct Pipelines {
    sets: Vec<String>,
    written: usize,
    depth: usize,
    waits: bool,
}

impl Pipelines {
    fn new(depth: usize, waits: bool) -> Self {
        let set = |key: String| {
            let key_len = key.len();
            let value_len = VALUE.len();
            format!("*3\r\n$3\r\nSET\r\n${key_len}\r\n{key}\r\n${value_len}\r\n{VALUE}\r\n")
        };
        Self {
            sets: rounds::keys().map(set).collect(),
            written: 0,
            depth,
            waits,
        }
    }
}

impl RequestProtocol for Pipelines {
    fn write_request(&mut self, to: &mut Vec<u8>) {
        for _ in 0..self.depth {
            to.extend_from_slice(self.sets[self.written % self.sets.len()].as_bytes());
            self.written += 1;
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
        Ok(lines >= self.depth + usize::from(self.waits))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_redis_reply_is_complete_with_all_its_lines() {
        let mut redis = Pipelines::new(2, true);
        assert_eq!(redis.is_complete_reply(b"+OK\r\n+OK\r\n"), Ok(false));
        assert_eq!(redis.is_complete_reply(b"+OK\r\n+OK\r\n:1\r\n"), Ok(true));
        assert!(redis.is_complete_reply(b"-ERR no\r\n").is_err());
        let mut request = Vec::new();
        redis.write_request(&mut request);
        assert!(request.starts_with(b"*3\r\n$3\r\nSET\r\n$16\r\nuser000000000000\r\n$24\r\n"));
    }
}
