//! `cargo lab bench state`: measures a cluster whose state is larger than a node's memory.
//!
//! The emulated disks need root, FUSE and loop devices, and `$TMPDIR` needs space for about eight
//! times the state. The emulation uses this machine's CPUs, so a busy machine slows the disks.
//!
//! `--evict` doesn't empty a node's own cache, so check that the *disk reads per operation*, which
//! count all nodes, are what you expect. If *reads in flight* is close to 1, a single thread is
//! waiting for one read at a time, and more IOPS wouldn't help.
//!
//! A small state is merged too quickly for the `compaction` phase, which fails the run. A large one
//! can take very long, because a node throttles its merges while requests wait for the disk.
//!
//! The results are in docs/reference/performance.md#state-on-disk.

mod load;
mod report;
mod rows;
mod run;
mod table_files;
mod workload;

use std::process::ExitCode;
use std::time::Duration;

use clap::{ValueEnum, value_parser};
use emulated_disk::Speed;
use hovercraft_bench::cgroups::{Controller, Resource};
use hovercraft_bench::system::GroupArgs;
use hovercraft_bench::{json_report, parse_rate, parse_seconds};
use hovercraft_commands::args::{DurabilityArg, ModeArg};
use hovercraft_commands::output::{
    EXIT_FAILED, Failure, format_duration, format_size, group_digits, pluralize, say,
};
use hovercraft_commands::processes::Events;
use hovercraft_measure::machine::Machine;
use serde_json::json;

use self::report::Report;
pub(crate) use self::rows::{PREFETCHING_ROWS, ROWS, Rows};
use self::run::Run;
use self::workload::{Dataset, SCAN_ROWS, ServiceKind};
use super::testbed::Testbed;

/// Measure reads, writes and maintenance with a state that is larger than memory.
///
/// Fills a table on durable nodes, each with its memory limited by a cgroup and optionally on an
/// emulated cloud disk. Files go to $TMPDIR, which must be on a disk. Fails if any operation does.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:
  sudo target/release/lab bench state --disk cloud
  sudo target/release/lab bench state --disk cloud --rows 300000 --phases backup,replacement
  cargo lab bench state --rows 100000 --memory-mib 0 --duration 5")]
pub(crate) struct Args {
    /// Phases to run after the fill, in this order [default: all that are possible].
    #[arg(long, value_enum, value_delimiter = ',', value_name = "LIST")]
    phases: Vec<Phase>,
    /// The service that the nodes run.
    #[arg(long, value_enum, default_value = "kv")]
    service: ServiceKind,
    /// Number of nodes, 1 to 9.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 3,
        value_parser = value_parser!(u16).range(1..=9)
    )]
    nodes: u16,
    /// Number of rows, 10 to 1000000000.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 4_000_000,
        value_parser = value_parser!(u64).range(SCAN_ROWS..=1_000_000_000)
    )]
    rows: u64,
    /// Size of a row's value in bytes, 1 to 4000.
    #[arg(
        long,
        value_name = "BYTES",
        default_value_t = 1000,
        value_parser = value_parser!(u64).range(1..=4000)
    )]
    row_bytes: u64,
    /// Memory limit per node in MiB, including its page cache, or 0 for none. A limit requires
    /// root.
    #[arg(long, value_name = "MIB", default_value_t = 256)]
    memory_mib: u32,
    /// Durability of acknowledged writes: os or sync.
    #[arg(long, value_enum, default_value = "sync", hide_possible_values = true)]
    durability: DurabilityArg,
    /// Print the result as one JSON object.
    #[arg(long)]
    json: bool,

    /// Where the nodes keep their data.
    #[arg(long, value_enum, default_value = "local", help_heading = "Disk")]
    disk: DiskKind,
    /// A cloud disk's latency in µs [default: 1000].
    #[arg(long, value_name = "US", help_heading = "Disk")]
    latency_us: Option<u32>,
    /// A cloud disk's I/Os per second [default: 3000].
    #[arg(
        long,
        value_name = "N",
        value_parser = value_parser!(u32).range(1..),
        help_heading = "Disk"
    )]
    iops: Option<u32>,
    /// A cloud disk's bandwidth in MB/s [default: 125].
    #[arg(
        long,
        value_name = "MB",
        value_parser = value_parser!(u32).range(1..),
        help_heading = "Disk"
    )]
    mb_per_s: Option<u32>,
    /// Keep dropping the tables from the page cache during uniform reads, writes and scans, so that
    /// a small state behaves like a large one.
    #[arg(long, help_heading = "Disk")]
    evict: bool,

    /// Duration of each measurement of reads, writes or scans, in seconds.
    #[arg(
        long,
        value_name = "SECONDS",
        value_parser = parse_seconds,
        default_value = "10",
        help_heading = "Load"
    )]
    duration: Duration,
    /// Reads or writes in flight during those measurements, 1 to 4096. Scans use an eighth.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 128,
        value_parser = value_parser!(u64).range(1..=4096),
        help_heading = "Load"
    )]
    in_flight: u64,
    /// Writes per second during a compaction, reboot, backup or replacement.
    #[arg(
        long,
        value_name = "RATE",
        value_parser = parse_rate,
        default_value = "300",
        help_heading = "Load"
    )]
    rate: f64,
    /// End the compaction phase after this many seconds, and leave the merge running.
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds, help_heading = "Load")]
    compaction_limit: Option<Duration>,
}

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
enum DiskKind {
    /// This machine's own disk, which the nodes share
    Local,
    /// An emulated cloud volume for each node, which counts its I/O; requires root
    Cloud,
}

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// Reads of uniformly chosen rows
    Reads,
    /// Scans of 10 rows
    Scans,
    /// Overwrites of uniformly chosen rows
    Writes,
    /// Reads of rows that fit into memory
    HotReads,
    /// Overwrites of rows that fit into memory
    HotWrites,
    /// A merge of all table files
    Compaction,
    /// A node crashes and restarts; on a cloud disk, it also loses its page cache
    Reboot,
    /// `cluster backup`
    Backup,
    /// A node loses its data and fetches it again; requires three nodes
    Replacement,
}

impl Phase {
    const fn name(self) -> &'static str {
        match self {
            Self::Reads => "reads",
            Self::Scans => "scans",
            Self::Writes => "writes",
            Self::HotReads => "hot-reads",
            Self::HotWrites => "hot-writes",
            Self::Compaction => "compaction",
            Self::Reboot => "reboot",
            Self::Backup => "backup",
            Self::Replacement => "replacement",
        }
    }
}

pub(crate) fn run(args: &Args) -> Result<ExitCode, Failure> {
    args.check()?;
    let memory = args.memory_bytes();
    let controller = memory
        .map(|_| Controller::find(Resource::Memory))
        .transpose()?;
    if let Some(controller) = &controller {
        controller.remove_orphans();
    }

    let machine = Machine::current();
    let events = Events::listen()?;
    let dataset = args.dataset();
    // A node starts outside its cgroup, so it can't detect the limit itself.
    let group =
        GroupArgs::new(ModeArg::Hovercraft, args.nodes, args.durability).with_memory(memory);
    let limit = controller.as_ref().zip(memory);
    let capacity = (args.disk == DiskKind::Cloud).then(|| dataset.disk_capacity());
    let Some(testbed) = Testbed::start(args.service.app(), group, limit, capacity, &events)? else {
        return Ok(ExitCode::from(EXIT_FAILED));
    };

    let mut report = Report::new(args.json);
    let nodes = args.describe_nodes();
    report.print(&format!("{machine}\n{nodes}\n{dataset}\n"));
    let measured = Run::new(args, &events, testbed, &mut report).measure();
    if args.json {
        let results = json!({ "nodes": nodes, "state": dataset, "figures": report.figures() });
        say(json_report(&machine, results));
    }
    measured.and(report.verdict())?;
    Ok(ExitCode::SUCCESS)
}

impl Args {
    fn check(&self) -> Result<(), Failure> {
        let has_speed = self.latency_us.or(self.iops).or(self.mb_per_s).is_some();
        let problem = if self.durability == DurabilityArg::Memory {
            "--durability memory keeps no state on disk; choose os or sync"
        } else if has_speed && self.disk != DiskKind::Cloud {
            "--latency-us, --iops and --mb-per-s require --disk cloud"
        } else if self.duration.is_zero() {
            "--duration must be greater than 0"
        } else if !self.phases.iter().all(|phase| self.is_possible(*phase)) {
            "a replacement requires at least 3 nodes, so that a majority keeps its data"
        } else {
            return Ok(());
        };
        Err(Failure::usage(problem))
    }

    fn phases(&self) -> Vec<Phase> {
        if !self.phases.is_empty() {
            return self.phases.clone();
        }
        let all = Phase::value_variants().iter().copied();
        all.filter(|phase| self.is_possible(*phase)).collect()
    }

    fn is_possible(&self, phase: Phase) -> bool {
        phase != Phase::Replacement || self.nodes >= 3
    }

    const fn dataset(&self) -> Dataset {
        Dataset::new(self.service, self.rows, self.row_bytes)
    }

    fn memory_bytes(&self) -> Option<u64> {
        (self.memory_mib > 0).then(|| u64::from(self.memory_mib) << 20)
    }

    fn speed(&self) -> Speed {
        let cloud = Speed::CLOUD;
        let latency = self.latency_us.map(|us| Duration::from_micros(us.into()));
        let bytes_per_second = self.mb_per_s.map(|mb| u64::from(mb) * 1_000_000);
        Speed {
            latency: latency.unwrap_or(cloud.latency),
            iops: self.iops.map_or(cloud.iops, u64::from),
            bytes_per_second: bytes_per_second.unwrap_or(cloud.bytes_per_second),
        }
    }

    fn describe_nodes(&self) -> String {
        let memory = match self.memory_bytes() {
            Some(bytes) => format!("{} of memory", format_size(bytes)),
            None => "no memory limit".to_owned(),
        };
        let speed = self.speed();
        let disk = match self.disk {
            DiskKind::Local => "this machine's disk".to_owned(),
            DiskKind::Cloud => format!(
                "an emulated disk ({}, {} IOPS, {} MB/s)",
                format_duration(speed.latency),
                group_digits(speed.iops),
                group_digits(speed.bytes_per_second / 1_000_000)
            ),
        };
        let nodes = pluralize(self.nodes.into(), "node");
        let durability = hovercraft_config::Durability::from(self.durability).name();
        format!("{nodes}, {durability}, each with {memory} and {disk}")
    }
}
