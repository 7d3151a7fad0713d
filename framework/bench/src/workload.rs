//! Workloads of `bench`: [`Workload`].

use std::sync::{LazyLock, OnceLock};

use clap::builder::{PossibleValue, PossibleValuesParser};
use hovercraft_commands::any_app::AnyApp;
use hovercraft_commands::catalog::catalog;
use hovercraft_commands::requests::Draw;
use hovercraft_core::service::BoxError;
use hovercraft_measure::random_requests::RandomRequests;
use hovercraft_measure::service_time::ServiceTime;

#[doc(no_inline)]
pub use hovercraft_measure::generator::{Ended, Request, Requests};

/// A workload for `bench`: a generator of requests for one service.
pub trait Workload: Send + Sync {
    /// Value of `--workload` that selects this workload.
    fn name(&self) -> &str;

    /// One sentence for the help.
    fn about(&self) -> &str;

    /// Names of the fields of [`WorkloadOptions`] that this workload reads. The help shows only
    /// options that some workload of the program reads.
    fn options(&self) -> &'static [&'static str] {
        &[]
    }

    /// Checks the options. The command calls this first, on the main thread.
    ///
    /// # Errors
    /// The options are invalid for this workload.
    fn prepare(&self, _: &WorkloadOptions) -> Result<(), BoxError> {
        Ok(())
    }

    /// Creates the request stream of one thread of the load.
    fn requests(&self, options: &WorkloadOptions, part: Part) -> Box<dyn Requests>;

    /// Creates the requests with which a thread writes its part of the records before the load.
    /// `None` if the workload needs no records.
    fn fill(&self, _: &WorkloadOptions, _: Part) -> Option<Box<dyn Requests>> {
        None
    }

    /// Describes the operations in a few words.
    fn describe(&self, _: &WorkloadOptions) -> String {
        self.name().to_owned()
    }
}

/// Describes one thread of the load generator, and so its share of the load.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Part {
    /// Number of the thread, from 0.
    pub number: u64,
    /// Number of threads.
    pub parts: u64,
    /// Number of clients of all threads.
    pub clients: u64,
    /// Seed of the whole load.
    pub seed: u64,
}

impl Part {
    /// A seed for the random numbers of this thread.
    pub fn own_seed(&self) -> u64 {
        self.seed.wrapping_mul(0x2545_f491_4f6c_dd1d) ^ self.number
    }
}

/// Options that describe single operations. Each workload reads some of them.
#[derive(clap::Args, Clone, Debug)]
#[non_exhaustive]
pub struct WorkloadOptions {
    /// Size of a synthetic request in bytes, at least 9.
    #[arg(long, value_name = "BYTES", default_value_t = WorkloadOptions::DEFAULT.request_size, help_heading = "Load")]
    pub request_size: usize,
    /// Size of a synthetic reply in bytes.
    #[arg(long, value_name = "BYTES", default_value_t = WorkloadOptions::DEFAULT.reply_size, help_heading = "Load")]
    pub reply_size: u32,
    /// Computing time of a synthetic operation in µs, 0 to 100000: `10`, `exp:10` (exponential with
    /// this mean), or `bimodal:1,100,10%` (10 % take 100 µs, the others 1 µs).
    #[arg(long, value_name = "TIME", value_parser = parse_service_time, default_value = "0", help_heading = "Load")]
    #[doc(hidden)]
    pub service_time: ServiceTime,
    /// Share of operations that are reads, such as 50% or 0.5. Some workloads define their own
    /// share.
    #[arg(long, value_name = "SHARE", value_parser = parse_whole_share, default_value = "0", help_heading = "Load")]
    pub reads: f64,
    /// Number of records that the service is filled with, 1 to 10000000.
    #[arg(long, value_name = "N", default_value_t = WorkloadOptions::DEFAULT.records, value_parser = clap::value_parser!(u64).range(1..=RECORDS_MAX), help_heading = "Load")]
    pub records: u64,
    /// Size of a value in bytes, at most 61440 [default: 24, unless the workload has its own].
    #[arg(long, value_name = "BYTES", help_heading = "Load")]
    pub value_size: Option<usize>,
}

/// Maximum number of records that are written before a run.
const RECORDS_MAX: u64 = 10_000_000;
/// Size of a value without `--value-size`, in bytes. The YCSB workloads have their own default.
const VALUE_SIZE: usize = 24;

impl Default for WorkloadOptions {
    fn default() -> Self {
        Self::DEFAULT
    }
}

impl WorkloadOptions {
    /// The options of an empty command line.
    #[doc(hidden)]
    pub const DEFAULT: Self = Self {
        request_size: 24,
        reply_size: 8,
        service_time: ServiceTime::Fixed { us: 0.0 },
        reads: 0.0,
        records: 10_000,
        value_size: None,
    };

    /// Returns these options with the size of a value set to `bytes`.
    #[doc(hidden)]
    pub const fn with_value_size(self, bytes: usize) -> Self {
        Self {
            value_size: Some(bytes),
            ..self
        }
    }

    /// Size of a value in bytes.
    pub fn value_len(&self) -> usize {
        self.value_size.unwrap_or(VALUE_SIZE)
    }
}

/// The workloads of a program.
#[derive(Default)]
pub struct Workloads {
    /// Name of the workload that `bench` uses without `--workload`. `None` selects the first
    /// workload.
    pub default: Option<String>,
    /// Every workload, as (name of the service that executes it, workload).
    pub of_apps: Vec<(String, Box<dyn Workload>)>,
}

/// The workloads of this process. The parser of `--workload` needs them before any command runs.
static WORKLOADS: OnceLock<Workloads> = OnceLock::new();

/// Returns the workloads of this process.
pub fn workloads() -> &'static Workloads {
    // A host's parser defines the commands before the program starts, and unit tests have none.
    static EMPTY: LazyLock<Workloads> = LazyLock::new(Workloads::default);
    WORKLOADS.get().unwrap_or_else(|| &EMPTY)
}

impl Workloads {
    /// Makes these the workloads of this process.
    ///
    /// # Panics
    /// If it is called a second time in this process.
    pub fn install(self) {
        assert!(WORKLOADS.set(self).is_ok(), "a process runs one program");
    }

    /// Returns all workloads, each with the service that executes it.
    pub fn iter(&'static self) -> impl Iterator<Item = (&'static AnyApp, &'static dyn Workload)> {
        self.of_apps
            .iter()
            .filter_map(|(app, workload)| Some((catalog().find_app(app)?, &**workload)))
    }

    /// Returns the parser of `--workload`.
    pub(crate) fn names(&'static self) -> PossibleValuesParser {
        PossibleValuesParser::new(
            self.iter()
                .map(|(_, workload)| PossibleValue::new(workload.name()).help(workload.about())),
        )
    }

    /// Returns the name of the workload that is used without `--workload`.
    pub(crate) fn default_name(&'static self) -> Option<&'static str> {
        self.default
            .as_deref()
            .or_else(|| self.iter().next().map(|(_, workload)| workload.name()))
    }

    /// Returns whether any workload reads the option with this name.
    pub(crate) fn has_option(&'static self, name: &str) -> bool {
        self.iter()
            .any(|(_, workload)| workload.options().contains(&name))
    }
}

/// The workload `requests`: the random requests that a program draws for its service.
pub struct Drawn(pub Draw);

impl Workload for Drawn {
    fn name(&self) -> &str {
        "requests"
    }

    fn about(&self) -> &str {
        "Random requests, drawn by this program"
    }

    fn requests(&self, _: &WorkloadOptions, part: Part) -> Box<dyn Requests> {
        Box::new(RandomRequests::new(
            self.0.clone(),
            part.own_seed(),
            part.clients,
        ))
    }
}

/// Parses a share, which may be 100 %.
fn parse_whole_share(text: &str) -> Result<f64, String> {
    if matches!(text.trim(), "1" | "100%") {
        Ok(1.0)
    } else {
        hovercraft_commands::command::parse_share(text)
    }
}

fn parse_service_time(text: &str) -> Result<ServiceTime, String> {
    let number = |text: &str| {
        let number = text
            .trim()
            .parse::<f64>()
            .ok()
            .filter(|number| (0.0..=100_000.0).contains(number));
        number.ok_or_else(|| format!("{text:?} is not a time in µs from 0 to 100000"))
    };
    match text.split_once(':') {
        None => Ok(ServiceTime::Fixed { us: number(text)? }),
        Some(("fixed", us)) => Ok(ServiceTime::Fixed { us: number(us)? }),
        Some(("exp", us)) => Ok(ServiceTime::Exponential { us: number(us)? }),
        Some(("bimodal", rest)) => match rest.split(',').collect::<Vec<_>>()[..] {
            [us, long_us, share] => Ok(ServiceTime::Bimodal {
                us: number(us)?,
                long_us: number(long_us)?,
                share: hovercraft_commands::command::parse_share(share)?,
            }),
            _ => Err("expected bimodal:SHORT,LONG,SHARE, such as bimodal:1,100,10%".to_owned()),
        },
        Some(_) => Err("expected a time such as 10, exp:10 or bimodal:1,100,10%".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_times_are_parsed() {
        assert_eq!(parse_service_time("0"), Ok(ServiceTime::Fixed { us: 0.0 }));
        assert_eq!(
            parse_service_time("exp:2.5"),
            Ok(ServiceTime::Exponential { us: 2.5 })
        );
        assert_eq!(
            parse_service_time("bimodal:1,100,10%"),
            Ok(ServiceTime::Bimodal {
                us: 1.0,
                long_us: 100.0,
                share: 0.1
            })
        );
        for wrong in [
            "",
            "x",
            "-1",
            "exp",
            "exp:",
            "bimodal:1,2",
            "bimodal:1,2,100%",
            "uniform:3",
        ] {
            assert!(parse_service_time(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_whole_share_may_be_100_percent() {
        assert_eq!(parse_whole_share("100%"), Ok(1.0));
        assert_eq!(parse_whole_share("75%"), Ok(0.75));
        assert!(parse_whole_share("101%").is_err());
    }
}
