//! Options that describe the load.

use std::time::Duration;

use hovercraft_commands::any_app::AnyApp;
use hovercraft_commands::output::{Failure, counted};
use hovercraft_commands::processes::NodeCommand;
use hovercraft_commands::requests::missing_requests;
use hovercraft_config::ClientOptions;
use hovercraft_measure::arrivals::Process;
use hovercraft_measure::generator::{Options, Target};
use hovercraft_measure::load::Pace;
use serde_json::{Value, json};

use super::placement::PlacementArgs;
use crate::workload::{Part, Workload, WorkloadOptions, workloads};

/// Maximum number of logical clients: each of them has a socket.
const CLIENTS_MAX: u64 = 512;

/// Operations of the clients, and their rate.
#[derive(clap::Args, Clone, Debug)]
pub struct LoadArgs {
    /// Kind of operations.
    #[arg(long, value_parser = workloads().names(), default_value = workloads().default_name(), help_heading = "Load")]
    pub workload: Option<String>,
    /// Options that describe single operations.
    #[command(flatten)]
    pub operations: WorkloadOptions,
    /// Send each operation in a request of its own, and each read through the log.
    #[arg(long, help_heading = "Load")]
    pub as_in_paper: bool,
    /// Number of logical clients, 1 to 512; each has a socket and a session.
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u64).range(1..=CLIENTS_MAX), help_heading = "Load")]
    pub clients: u64,
    /// Number of threads for the clients, 1 to 64.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=64), help_heading = "Load")]
    pub load_threads: u64,
    /// Distribution of the gaps between operations of an open loop.
    #[arg(long, value_enum, default_value_t = Process::Poisson, help_heading = "Load")]
    pub arrivals: Process,
    /// Duration of the load before the measurement, in seconds.
    #[arg(long, value_name = "SECONDS", value_parser = super::parse_seconds, default_value = "1", help_heading = "Load")]
    pub warm_up: Duration,
    /// Duration of the measurement, in seconds.
    #[arg(long, value_name = "SECONDS", value_parser = super::parse_seconds, default_value = "5", help_heading = "Load")]
    pub duration: Duration,
    /// Timeout of an operation without a reply, in seconds.
    #[arg(long, alias = "give-up", value_name = "SECONDS", value_parser = super::parse_seconds, default_value = "2", help_heading = "Load")]
    pub timeout: Duration,
    /// Seed for arrivals, keys and everything else that is random.
    #[arg(long, value_name = "N", default_value_t = 1, help_heading = "Load")]
    pub seed: u64,
}

impl LoadArgs {
    /// The workload, and the service that executes it.
    pub fn workload(&self) -> Result<(&'static AnyApp, &'static dyn Workload), Failure> {
        let name = self.workload.as_deref().unwrap_or_default();
        workloads()
            .iter()
            .find(|(_, workload)| workload.name() == name)
            .ok_or_else(|| missing_requests("bench"))
    }

    /// Arguments that start a node with the service of the workload.
    pub fn service(&self) -> Result<NodeCommand, Failure> {
        self.workload().map(|(app, _)| NodeCommand::Own(&app.name))
    }

    /// Rejects options that contradict each other or exceed a limit.
    pub fn check(&self) -> Result<(), Failure> {
        let wrong = |why: String| Err(Failure::usage(why));
        let (_, workload) = self.workload()?;
        if self.load_threads > self.clients {
            return wrong(format!(
                "--load-threads {} exceeds --clients {}",
                self.load_threads, self.clients
            ));
        }
        if self.duration.is_zero() {
            return wrong("--duration must be greater than 0".to_owned());
        }
        workload
            .prepare(&self.operations)
            .or_else(|error| wrong(error.to_string()))
    }

    /// Adapts the options of a client to this load.
    pub(crate) fn client(&self, options: ClientOptions) -> ClientOptions {
        let direct_reads = options.direct_reads && !self.as_in_paper;
        let bundles = !self.as_in_paper;
        ClientOptions {
            timeout: self.timeout,
            direct_reads,
            bundles,
            ..options
        }
    }

    /// Options of the load generator.
    pub fn options(&self, target: Target, pace: Pace, placement: &PlacementArgs) -> Options {
        let base = placement.place(Options::new(
            target,
            pace,
            self.clients as usize,
            self.duration,
        ));
        Options {
            threads: self.load_threads as usize,
            warm_up: self.warm_up,
            seed: self.seed,
            ..base
        }
    }

    /// Returns an open loop at `rate` if that is given. Otherwise returns a closed loop with
    /// `window` operations per client, by default 4.
    pub fn pace(&self, rate: Option<f64>, window: Option<u64>) -> Pace {
        let closed = Pace::Closed {
            window: window.unwrap_or(4) as usize,
        };
        rate.map_or(closed, |rate| Pace::Open {
            process: self.arrivals,
            rate,
        })
    }

    /// Returns the share of the load for the generator thread `number`.
    pub fn part(&self, number: usize) -> Part {
        Part {
            number: number as u64,
            parts: self.load_threads,
            clients: self.clients,
            seed: self.seed,
        }
    }

    /// One-line description of the load.
    pub fn describe(&self) -> String {
        let what = self.workload().map_or_else(
            |_| String::new(),
            |(_, workload)| workload.describe(&self.operations),
        );
        let way = if self.as_in_paper {
            ", without bundles and direct reads"
        } else {
            ""
        };
        format!(
            "{what}{way}; {} on {}",
            counted(self.clients, "client"),
            counted(self.load_threads, "thread")
        )
    }

    /// The load in the JSON document.
    pub fn json(&self) -> Value {
        json!({
            "description": self.describe(),
            "clients": self.clients,
            "threads": self.load_threads,
            "warm_up_s": self.warm_up.as_secs_f64(),
            "duration_s": self.duration.as_secs_f64(),
            "seed": self.seed,
        })
    }
}
