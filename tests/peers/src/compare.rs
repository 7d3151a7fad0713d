//! `peers compare`: runs the same loads on all systems.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result, ensure};

use crate::load::{Load, Measurement, Workload};
use crate::machine::Machine;
use crate::report::Report;
use crate::systems::{Case, Durability, System, etcd, hiqlite, hovercraft};
use crate::{chart, runtime};

/// Compare the throughput and latency of reads and writes on three nodes.
///
/// The systems take turns over several rounds, with their files in $TMPDIR. Progress goes to
/// stderr, and Markdown tables to stdout. Exits with code 1 if any operation failed.
#[derive(clap::Args, Debug)]
pub struct Args {
    /// Path of the `hovercraft` binary. `etcd` must be on PATH.
    #[arg(long, value_name = "PATH", default_value = "target/release/hovercraft")]
    hovercraft: PathBuf,
    /// Systems to measure, separated by commas.
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_value = "hovercraft,etcd,hiqlite"
    )]
    systems: Vec<System>,
    /// Durability levels to measure, separated by commas.
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_value = "memory,os,sync"
    )]
    durability: Vec<Durability>,
    /// Numbers of operations in flight, over all connections.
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
    /// Also write peers.json and peers.svg to this directory.
    #[arg(long, value_name = "DIRECTORY")]
    out: Option<PathBuf>,
}

pub fn run(args: &Args) -> Result<()> {
    let connections = args.workload.connections;
    for &in_flight in &args.in_flight {
        let is_even = in_flight < connections || in_flight.is_multiple_of(connections);
        ensure!(
            is_even,
            "--in-flight {in_flight} is not a multiple of --connections {connections}"
        );
    }
    let clusters = args.clusters();
    ensure!(
        !clusters.is_empty(),
        "etcd has no `memory` mode; choose another --durability"
    );
    if let Some(directory) = &args.out {
        fs::create_dir_all(directory)
            .with_context(|| format!("cannot create {}", directory.display()))?;
    }

    let versions = args
        .systems
        .iter()
        .map(|&system| args.version(system))
        .collect::<Result<_>>()?;
    let mut report = Report::new(
        Machine::this()?,
        versions,
        args.workload,
        args.in_flight.clone(),
        args.rounds,
    );
    runtime::run(
        args.workload.load_threads,
        measure_all(args, &clusters, &mut report),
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
        clusters.retain(|cases| !cases.is_empty());
        clusters
    }

    fn version(&self, system: System) -> Result<String> {
        match system {
            System::Hovercraft => hovercraft::version(&self.hovercraft),
            System::Etcd => etcd::version(),
            System::Hiqlite => Ok(hiqlite::VERSION.to_owned()),
        }
    }
}

async fn measure_all(args: &Args, cases: &[Vec<Case>], report: &mut Report) -> Result<()> {
    let start = Instant::now();
    let describe = |case: Case| format!("{}, {}", case.durability.name(), case.name());

    // A hiqlite cluster takes many seconds to form, so all clusters start together and stay up.
    let mut clusters = cases
        .iter()
        .map(|cases| Cluster::start(args, cases[0]))
        .collect::<Result<Vec<_>>>()?;
    for (cluster, cases) in clusters.iter_mut().zip(cases) {
        let name = describe(cases[0]);
        eprintln!("[{} s] preparing {name}", start.elapsed().as_secs());
        cluster
            .fill(args.workload)
            .await
            .with_context(|| format!("cannot prepare {name}"))?;
    }

    let mut runs = Vec::new();
    for (cluster, cases) in cases.iter().enumerate() {
        for &case in cases {
            runs.extend(args.in_flight.iter().map(|&in_flight| Run {
                cluster,
                case,
                in_flight,
            }));
        }
    }
    let runs = runs.repeat(args.rounds.into());

    for (number, &run) in (1..).zip(&runs) {
        let Run {
            cluster,
            case,
            in_flight,
        } = run;
        let name = format!(
            "{}: {} with {in_flight} in flight",
            describe(case),
            case.operation.plural().to_lowercase()
        );
        let load = Load {
            workload: args.workload,
            operation: case.operation,
            in_flight,
        };
        let result = clusters[cluster].measure(case, load).await;
        let measurement = result.with_context(|| format!("cannot measure {name}"))?;
        eprintln!(
            "[{} s, {number}/{}] {name}: {:.0}/s",
            start.elapsed().as_secs(),
            runs.len(),
            measurement.rate
        );
        report.add(case, in_flight, measurement);
    }

    for cluster in clusters {
        cluster.stop().await?;
    }
    Ok(())
}

#[derive(Clone, Copy)]
struct Run {
    /// Index of the cluster.
    cluster: usize,
    case: Case,
    in_flight: u16,
}

enum Cluster<'a> {
    /// Each run starts, fills and stops its own cluster.
    Hovercraft {
        binary: &'a Path,
    },
    Etcd(etcd::Cluster),
    Hiqlite(hiqlite::Cluster),
}

impl<'a> Cluster<'a> {
    fn start(args: &'a Args, case: Case) -> Result<Self> {
        Ok(match case.system {
            System::Hovercraft => Self::Hovercraft {
                binary: &args.hovercraft,
            },
            System::Etcd => Self::Etcd(etcd::Cluster::start(
                case.durability,
                etcd::Timers::DEFAULT,
            )?),
            System::Hiqlite => Self::Hiqlite(hiqlite::Cluster::start(case.durability)?),
        })
    }

    async fn fill(&mut self, workload: Workload) -> Result<()> {
        match self {
            Self::Hovercraft { .. } => Ok(()),
            Self::Etcd(cluster) => cluster.fill(workload).await,
            Self::Hiqlite(cluster) => cluster.fill(workload).await,
        }
    }

    async fn measure(&mut self, case: Case, load: Load) -> Result<Measurement> {
        match self {
            Self::Hovercraft { binary } => hovercraft::measure(binary, case, load).await,
            Self::Etcd(cluster) => cluster.measure(load).await,
            Self::Hiqlite(cluster) => cluster.measure(case.access, load).await,
        }
    }

    async fn stop(self) -> Result<()> {
        match self {
            Self::Hovercraft { .. } => Ok(()),
            Self::Etcd(cluster) => cluster.stop().await,
            Self::Hiqlite(cluster) => cluster.stop().await,
        }
    }
}
