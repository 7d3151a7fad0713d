//! Options that describe the load.

use std::time::Duration;

use hovercraft_commands::any_app::AnyApp;
use hovercraft_commands::output::{Failure, pluralize};
use hovercraft_commands::processes::NodeCommand;
use hovercraft_commands::requests::missing_generator_failure;
use hovercraft_config::ClientOptions;
use hovercraft_measure::arrivals::Process;
use hovercraft_measure::generator::{Options, Target};
use hovercraft_measure::load::Pace;
use serde_json::{Value, json};

use super::placement::PlacementArgs;
use crate::workload::{Part, Workload, WorkloadOptions, workloads};

/// Limited because each client needs a socket.
const CLIENTS_MAX: u64 = 512;

/// Command-line options for the load.
#[derive(clap::Args, Clone, Debug)]
pub struct LoadArgs {
    /// The workload to run.
    #[arg(
        long,
        value_parser = workloads().name_parser(),
        default_value = workloads().default_name(),
        help_heading = "Load"
    )]
    pub workload: Option<String>,
    /// Options for individual operations.
    #[command(flatten)]
    pub operations: WorkloadOptions,
    /// Send each operation in its own request, and every read through the log.
    #[arg(long, help_heading = "Load")]
    pub as_in_paper: bool,
    /// Number of logical clients, 1 to 512; each has a socket and a session.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 16,
        value_parser = clap::value_parser!(u64).range(1..=CLIENTS_MAX),
        help_heading = "Load"
    )]
    pub clients: u64,
    /// Number of threads that run the clients, 1 to 64.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        value_parser = clap::value_parser!(u64).range(1..=64),
        help_heading = "Load"
    )]
    pub load_threads: u64,
    /// Distribution of inter-arrival times in an open loop.
    #[arg(long, value_enum, default_value_t = Process::Poisson, help_heading = "Load")]
    pub arrivals: Process,
    /// Warm-up time before the measurement, in seconds.
    #[arg(
        long,
        value_name = "SECONDS",
        value_parser = super::parse_seconds,
        default_value = "1",
        help_heading = "Load"
    )]
    pub warm_up: Duration,
    /// Duration of the measurement, in seconds.
    #[arg(
        long,
        value_name = "SECONDS",
        value_parser = super::parse_seconds,
        default_value = "5",
        help_heading = "Load"
    )]
    pub duration: Duration,
    /// Time after which an unanswered operation fails, in seconds.
    #[arg(
        long,
        value_name = "SECONDS",
        value_parser = super::parse_seconds,
        default_value = "2",
        help_heading = "Load"
    )]
    pub timeout: Duration,
    /// Random seed for arrivals, keys and so on.
    #[arg(long, value_name = "N", default_value_t = 1, help_heading = "Load")]
    pub seed: u64,
}

impl LoadArgs {
    /// Returns the selected workload and its service.
    pub fn workload(&self) -> Result<(&'static AnyApp, &'static dyn Workload), Failure> {
        let name = self.workload.as_deref().unwrap_or_default();
        workloads()
            .iter()
            .find(|(_, workload)| workload.name() == name)
            .ok_or_else(|| missing_generator_failure("bench"))
    }

    /// Returns the command that starts a node with the workload's service.
    pub fn node_command(&self) -> Result<NodeCommand, Failure> {
        self.workload()
            .map(|(app, _)| NodeCommand::ThisBinary(&app.name))
    }

    /// Rejects conflicting or out-of-range options.
    pub fn check(&self) -> Result<(), Failure> {
        let (_, workload) = self.workload()?;
        if self.load_threads > self.clients {
            return Err(Failure::usage(format!(
                "--load-threads {} exceeds --clients {}",
                self.load_threads, self.clients
            )));
        }
        if self.duration.is_zero() {
            return Err(Failure::usage("--duration must be greater than 0"));
        }

        workload
            .prepare(&self.operations)
            .map_err(|error| Failure::usage(error.to_string()))
    }

    pub(crate) fn apply_to_client(&self, options: ClientOptions) -> ClientOptions {
        ClientOptions {
            timeout: self.timeout,
            direct_reads: options.direct_reads && !self.as_in_paper,
            bundles: !self.as_in_paper,
            ..options
        }
    }

    /// Returns the load generator's options.
    pub fn generator_options(
        &self,
        target: Target,
        pace: Pace,
        placement: &PlacementArgs,
    ) -> Options {
        let options = Options::new(target, pace, self.clients as usize, self.duration);
        Options {
            threads: self.load_threads as usize,
            warm_up: self.warm_up,
            seed: self.seed,
            ..placement.apply_to_generator(options)
        }
    }

    /// Returns an open loop at `rate` if given, and otherwise a closed loop with `window` (default
    /// 4).
    pub fn pace(&self, rate: Option<f64>, window: Option<u64>) -> Pace {
        match rate {
            Some(rate) => Pace::Open {
                process: self.arrivals,
                rate,
            },
            None => Pace::Closed {
                window: window.unwrap_or(4) as usize,
            },
        }
    }

    /// Returns generator thread `number`'s share of the load.
    pub fn part(&self, number: usize) -> Part {
        Part {
            number: number as u64,
            parts: self.load_threads,
            clients: self.clients,
            seed: self.seed,
        }
    }

    /// Describes the load in one line.
    pub fn describe(&self) -> String {
        let operations = match self.workload() {
            Ok((_, workload)) => workload.describe(&self.operations),
            Err(_) => String::new(),
        };
        let variant = if self.as_in_paper {
            ", without bundles and direct reads"
        } else {
            ""
        };
        format!(
            "{operations}{variant}; {} on {}",
            pluralize(self.clients, "client"),
            pluralize(self.load_threads, "thread")
        )
    }

    /// Describes the load for the JSON report.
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
