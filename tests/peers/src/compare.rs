//! `peers compare`: runs the same loads on all systems.

use std::path::PathBuf;
use std::time::Instant;
use std::{fmt, fs, iter};

use anyhow::{Context, Result, ensure};
use serde::Serialize;

use crate::load::{Data, Load, Measurement, Operation, Workload};
use crate::machine::{self, Machine};
use crate::report::{Column, Report};
use crate::systems::{Access, Case, Durability, System, etcd, hiqlite, hovercraft, redis};
use crate::{chart, runtime};

/// Limit on the total size of a store's values, in bytes. Larger values get fewer records.
const DATA_BYTES_MAX: u64 = 200_000_000;
/// Values of at least this many bytes are large.
const LARGE_VALUE: u16 = 1000;
/// Operations in flight for large values.
const LARGE_IN_FLIGHT: u16 = 64;

/// Compare the throughput and latency of reads and writes.
///
/// The systems take turns over several rounds, with their files in $TMPDIR. Progress goes to
/// stderr, and Markdown tables to stdout. Exits with code 1 if any operation failed.
#[derive(clap::Args, Debug)]
pub struct Args {
    /// Path of the `hovercraft` binary. `etcd` and `redis-server` must be on PATH.
    #[arg(long, value_name = "PATH", default_value = "target/release/hovercraft")]
    hovercraft: PathBuf,
    /// Systems to measure, separated by commas.
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_value = "hovercraft,typed,redis,etcd,hiqlite"
    )]
    systems: Vec<System>,
    /// Durability levels to measure, separated by commas.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "sync")]
    durability: Vec<Durability>,
    /// Also measure HovercRaft's client without bundles, and hiqlite's inside the leader.
    #[arg(long)]
    all_clients: bool,
    /// Number of records, or fewer if their values would exceed 200 MB.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 200_000,
        value_parser = clap::value_parser!(u64).range(1..)
    )]
    records: u64,
    /// Sizes of the values, separated by commas. Keys are 16 bytes.
    #[arg(
        long,
        value_name = "BYTES",
        value_delimiter = ',',
        default_value = "24,1000,16000",
        value_parser = clap::value_parser!(u16).range(1..=16_384)
    )]
    value_sizes: Vec<u16>,
    /// Numbers of operations in flight, over all connections. Values of 1 kB or more always get 64.
    #[arg(
        long,
        value_name = "N",
        value_delimiter = ',',
        default_value = "1,64,1024"
    )]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=1024))]
    in_flight: Vec<u16>,
    /// Number of rounds.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 3,
        value_parser = clap::value_parser!(u16).range(1..)
    )]
    rounds: u16,
    #[command(flatten)]
    workload: Workload,
    #[command(flatten)]
    durations: Durations,
    /// Also write peers.json and peers.svg to this directory.
    #[arg(long, value_name = "DIRECTORY")]
    out: Option<PathBuf>,
}

/// How long each measurement lasts.
#[derive(clap::Args, Clone, Copy, Serialize, Debug)]
pub struct Durations {
    /// Milliseconds for reads, and for one write in flight.
    #[arg(long, value_name = "MS", default_value_t = 500)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    short_ms: u64,
    /// Milliseconds for concurrent writes.
    #[arg(long, value_name = "MS", default_value_t = 2000)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    medium_ms: u64,
    /// Milliseconds for concurrent writes of small values to HovercRaft and Redis.
    #[arg(long, value_name = "MS", default_value_t = 12_000)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    long_ms: u64,
}

impl Durations {
    /// A run of concurrent writes should span several checkpoints. Those are four seconds apart
    /// with small values, and more frequent with large ones
    /// (docs/internals/protocol/snapshots.md#tables). Redis rewrites its log about as rarely.
    fn ms(self, case: Case, column: Column) -> u64 {
        let is_slow = matches!(case.system, System::Etcd | System::Hiqlite);
        if case.operation == Operation::Read || column.in_flight == 1 {
            self.short_ms
        } else if is_slow || column.data.value_size >= LARGE_VALUE {
            self.medium_ms
        } else {
            self.long_ms
        }
    }
}

impl fmt::Display for Durations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [short, medium, long] =
            [self.short_ms, self.medium_ms, self.long_ms].map(|ms| ms as f64 / 1e3);
        write!(
            f,
            "{short} s (short), {medium} s (medium) or {long} s (long)"
        )
    }
}

pub fn run(args: &Args) -> Result<()> {
    let connections = args.workload.connections;
    let columns = args.columns();
    for &Column { in_flight, .. } in &columns {
        let is_even = in_flight < connections || in_flight.is_multiple_of(connections);
        ensure!(
            is_even,
            "{in_flight} in flight is not a multiple of --connections {connections}"
        );
    }
    let clusters = args.clusters();
    ensure!(
        !clusters.is_empty(),
        "none of these systems is measured with this --durability; try `sync`"
    );
    if let Some(directory) = &args.out {
        fs::create_dir_all(directory)
            .with_context(|| format!("cannot create {}", directory.display()))?;
    }

    let versions = args
        .systems
        .iter()
        .filter_map(|&system| args.version(system))
        .collect::<Result<_>>()?;
    let mut report = Report::new(
        Machine::this()?,
        versions,
        args.workload,
        args.durations,
        columns.clone(),
        args.rounds,
    );
    runtime::run(
        args.workload.load_threads,
        measure_all(args, &clusters, &columns, &mut report),
    )?;

    print!("{report}");
    if let Some(directory) = &args.out {
        fs::write(
            directory.join("peers.json"),
            serde_json::to_string_pretty(&report)? + "\n",
        )?;
        fs::write(directory.join("peers.svg"), chart::draw(&report)?)?;
    }
    ensure!(
        report.failed() == 0,
        "{} operations failed; the tables show where",
        report.failed()
    );
    Ok(())
}

impl Args {
    /// Returns the cases, grouped by cluster.
    fn clusters(&self) -> Vec<Vec<Case>> {
        let mut clusters = Vec::new();
        for &durability in &self.durability {
            clusters.extend(
                self.systems
                    .iter()
                    .map(|&system| Case::all(system, durability)),
            );
        }
        for cases in &mut clusters {
            cases.retain(|case| self.all_clients || case.access == Access::Remote);
        }
        clusters.retain(|cases| !cases.is_empty());
        clusters
    }

    fn columns(&self) -> Vec<Column> {
        let mut columns = Vec::new();
        for &value_size in &self.value_sizes {
            let data = Data {
                records: self.records.min(DATA_BYTES_MAX / u64::from(value_size)),
                value_size,
            };
            let in_flight = match value_size {
                ..LARGE_VALUE => &self.in_flight[..],
                _ => &[LARGE_IN_FLIGHT],
            };
            columns.extend(
                in_flight
                    .iter()
                    .map(|&in_flight| Column { data, in_flight }),
            );
        }
        columns
    }

    fn version(&self, system: System) -> Option<Result<String>> {
        match system {
            System::Hovercraft => Some(hovercraft::version(&self.hovercraft)),
            // It's built from the same checkout as this binary.
            System::Typed => None,
            System::Redis => Some(redis::version()),
            System::Etcd => Some(etcd::version()),
            System::Hiqlite => Some(Ok(hiqlite::VERSION.to_owned())),
        }
    }
}

async fn measure_all(
    args: &Args,
    cases: &[Vec<Case>],
    columns: &[Column],
    report: &mut Report,
) -> Result<()> {
    let start = Instant::now();
    let progress = |text: &str| eprintln!("[{} s] {text}", start.elapsed().as_secs());
    let describe = |case: Case| format!("{}, {}", case.durability.name(), case.name());
    let runs = cases.iter().flatten().count() * columns.len() * usize::from(args.rounds);
    let mut finished = 0;

    // Each value size gets new clusters, which stay up for all its rounds.
    for columns in columns.chunk_by(|a, b| a.data == b.data) {
        let data = columns[0].data;

        // A hiqlite cluster takes many seconds to form, so start all before filling any.
        let mut clusters = Vec::new();
        for cases in cases {
            let cluster = Cluster::start(args, cases[0]).await;
            clusters.push(cluster.with_context(|| format!("cannot start {}", describe(cases[0])))?);
        }
        for (cluster, cases) in clusters.iter_mut().zip(cases) {
            let name = describe(cases[0]);
            progress(&format!("{name}: creating {} records", data.records));
            let result = cluster.fill(data, args.workload).await;
            result.with_context(|| format!("cannot prepare {name}"))?;
        }

        for _ in 0..args.rounds {
            for (cluster, cases) in clusters.iter_mut().zip(cases) {
                machine::settle().await;
                for (&case, &column) in cases
                    .iter()
                    .flat_map(|case| iter::repeat(case).zip(columns))
                {
                    let operations = case.operation.plural().to_lowercase();
                    let name = format!("{}: {operations} of {column}", describe(case));
                    let load = Load {
                        workload: args.workload,
                        data,
                        operation: case.operation,
                        in_flight: column.in_flight,
                        duration_ms: args.durations.ms(case, column),
                    };
                    let result = cluster.measure(case.access, load).await;
                    let measurement = result.with_context(|| format!("cannot measure {name}"))?;
                    finished += 1;
                    progress(&format!(
                        "{finished}/{runs} {name}: {:.0}/s",
                        measurement.rate
                    ));
                    report.add(case, column, measurement);
                }
            }
        }

        for cluster in clusters {
            cluster.stop().await?;
        }
    }
    Ok(())
}

enum Cluster {
    Hovercraft(Box<hovercraft::Cluster>),
    Redis(redis::Server),
    Etcd(etcd::Cluster),
    Hiqlite(hiqlite::Cluster),
}

impl Cluster {
    async fn start(args: &Args, case: Case) -> Result<Self> {
        let Case {
            system, durability, ..
        } = case;
        Ok(match system {
            System::Hovercraft | System::Typed => {
                let cluster = hovercraft::Cluster::start(&args.hovercraft, system, durability);
                Self::Hovercraft(Box::new(cluster.await?))
            }
            System::Redis => Self::Redis(redis::Server::start()?),
            System::Etcd => Self::Etcd(etcd::Cluster::start(durability, etcd::Timers::DEFAULT)?),
            System::Hiqlite => Self::Hiqlite(hiqlite::Cluster::start(durability)?),
        })
    }

    async fn fill(&mut self, data: Data, workload: Workload) -> Result<()> {
        match self {
            Self::Hovercraft(cluster) => cluster.fill(data).await,
            Self::Redis(server) => server.fill(data).await,
            Self::Etcd(cluster) => cluster.fill(data).await,
            Self::Hiqlite(cluster) => cluster.fill(data, workload.connections).await,
        }
    }

    async fn measure(&mut self, access: Access, load: Load) -> Result<Measurement> {
        match self {
            Self::Hovercraft(cluster) => cluster.measure(access, load).await,
            Self::Redis(server) => server.measure(load).await,
            Self::Etcd(cluster) => cluster.measure(load).await,
            Self::Hiqlite(cluster) => cluster.measure(access, load).await,
        }
    }

    async fn stop(self) -> Result<()> {
        match self {
            Self::Hovercraft(cluster) => cluster.stop().await,
            Self::Redis(server) => server.stop().await,
            Self::Etcd(cluster) => cluster.stop().await,
            Self::Hiqlite(cluster) => cluster.stop().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use crate::Command;

    #[test]
    fn large_values_get_200_mb_of_records_and_one_column() {
        let Command::Compare(args) = Command::parse_from(["peers", "compare"]) else {
            panic!("parsed as another command");
        };
        let columns: Vec<_> = args
            .columns()
            .iter()
            .map(|column| format!("{column}: {}", column.data.records))
            .collect();
        let expected = [
            "24 B, 1 in flight: 200000",
            "24 B, 64 in flight: 200000",
            "24 B, 1,024 in flight: 200000",
            "1 kB, 64 in flight: 200000",
            "16 kB, 64 in flight: 12500",
        ];
        assert_eq!(columns, expected);
    }
}
