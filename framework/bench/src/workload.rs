//! The [`Workload`] trait and the workloads installed in this process.

use std::sync::{LazyLock, OnceLock};

use clap::builder::{ArgPredicate, PossibleValue, PossibleValuesParser};
use hovercraft_commands::any_app::AnyApp;
use hovercraft_commands::catalog::catalog;
use hovercraft_commands::requests::RequestGenerator;
use hovercraft_core::service::BoxError;
use hovercraft_measure::random_requests::RandomRequests;
use hovercraft_measure::service_time::ServiceTime;

#[doc(no_inline)]
pub use hovercraft_measure::generator::{Ended, Request, Requests};

/// A `bench` workload, which generates requests for one service.
pub trait Workload: Send + Sync {
    /// The `--workload` value that selects this workload.
    fn name(&self) -> &str;

    /// A one-sentence description for `--help`.
    fn about(&self) -> &str;

    /// The [`WorkloadOptions`] fields that this workload reads. `--help` hides options that no
    /// workload reads.
    fn options(&self) -> &'static [&'static str] {
        &[]
    }

    /// Rejects options that are invalid for this workload. Called first, on the main thread.
    fn prepare(&self, _: &WorkloadOptions) -> Result<(), BoxError> {
        Ok(())
    }

    /// Creates the request stream for one load thread.
    fn requests(&self, options: &WorkloadOptions, part: Part) -> Box<dyn Requests>;

    /// Creates the requests that write one thread's share of the initial records, or `None` if the
    /// workload needs none.
    fn fill(&self, _: &WorkloadOptions, _: Part) -> Option<Box<dyn Requests>> {
        None
    }

    /// Describes the operations in a few words.
    fn describe(&self, _: &WorkloadOptions) -> String {
        self.name().to_owned()
    }
}

/// Identifies one load thread and its share of the load.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Part {
    /// The thread's index, starting at 0.
    pub number: u64,
    /// Number of threads.
    pub parts: u64,
    /// Total number of clients across all threads.
    pub clients: u64,
    /// The seed shared by all threads.
    pub seed: u64,
}

impl Part {
    /// Returns a random seed unique to this thread.
    pub fn own_seed(&self) -> u64 {
        self.seed.wrapping_mul(0x2545_f491_4f6c_dd1d) ^ self.number
    }
}

/// Options for individual operations. Each workload reads only some of them.
#[derive(clap::Args, Clone, Debug)]
#[non_exhaustive]
pub struct WorkloadOptions {
    /// Size of a synthetic request in bytes, at least 9.
    #[arg(
        long,
        value_name = "BYTES",
        default_value_t = WorkloadOptions::DEFAULT.request_size,
        help_heading = "Load"
    )]
    pub request_size: usize,
    /// Size of a synthetic reply in bytes.
    #[arg(
        long,
        value_name = "BYTES",
        default_value_t = WorkloadOptions::DEFAULT.reply_size,
        help_heading = "Load"
    )]
    pub reply_size: u32,
    /// CPU time of a synthetic operation in µs, 0 to 100000: `10`, `exp:10` (exponential with this
    /// mean), or `bimodal:1,100,10%` (10 % take 100 µs, the rest 1 µs).
    #[arg(
        long,
        value_name = "TIME",
        value_parser = parse_service_time,
        default_value = "0",
        help_heading = "Load"
    )]
    #[doc(hidden)]
    pub service_time: ServiceTime,
    /// Share of operations that are reads, such as 50% or 0.5. Some workloads define their own
    /// share.
    #[arg(
        long,
        value_name = "SHARE",
        value_parser = parse_share_inclusive,
        default_value = "0",
        help_heading = "Load"
    )]
    pub reads: f64,
    /// Number of records to preload, 1 to 10000000 [default: 200000, or 10000 with --value-size].
    #[arg(
        long,
        value_name = "N",
        default_value_t = WorkloadOptions::DEFAULT.records,
        // As many of the largest values would take 12 GB on each node.
        default_value_if("value_size", ArgPredicate::IsPresent, "10000"),
        hide_default_value = true,
        value_parser = clap::value_parser!(u64).range(1..=RECORDS_MAX),
        help_heading = "Load"
    )]
    pub records: u64,
    /// Size of a value in bytes, at most 61440 [default: 24, unless the workload has its own].
    #[arg(long, value_name = "BYTES", help_heading = "Load")]
    pub value_size: Option<usize>,
}

const RECORDS_MAX: u64 = 10_000_000;
const DEFAULT_VALUE_SIZE: usize = 24;

impl Default for WorkloadOptions {
    fn default() -> Self {
        Self::DEFAULT
    }
}

impl WorkloadOptions {
    /// The command line's defaults.
    #[doc(hidden)]
    pub const DEFAULT: Self = Self {
        request_size: 24,
        reply_size: 8,
        service_time: ServiceTime::Fixed { us: 0.0 },
        reads: 0.0,
        records: 200_000,
        value_size: None,
    };

    #[doc(hidden)]
    pub const fn with_value_size(self, bytes: usize) -> Self {
        Self {
            value_size: Some(bytes),
            ..self
        }
    }

    /// Returns the value size in bytes, applying the default.
    pub fn value_len(&self) -> usize {
        self.value_size.unwrap_or(DEFAULT_VALUE_SIZE)
    }
}

/// A set of workloads.
#[derive(Default)]
pub struct Workloads {
    /// The default `--workload`, or `None` for the first.
    pub default: Option<String>,
    /// Each workload with the name of its service.
    pub by_app: Vec<(String, Box<dyn Workload>)>,
}

/// Global because the `--workload` parser needs it before any command runs.
static WORKLOADS: OnceLock<Workloads> = OnceLock::new();

/// Returns the installed workloads.
pub fn workloads() -> &'static Workloads {
    // An embedding application defines its commands before installing workloads, and unit tests
    // install none.
    static EMPTY: LazyLock<Workloads> = LazyLock::new(Workloads::default);
    WORKLOADS.get().unwrap_or_else(|| &EMPTY)
}

impl Workloads {
    /// Installs these workloads for the whole process. Panics if called twice.
    pub fn install(self) {
        assert!(
            WORKLOADS.set(self).is_ok(),
            "workloads are already installed"
        );
    }

    /// Iterates over the workloads and their services.
    pub fn iter(&'static self) -> impl Iterator<Item = (&'static AnyApp, &'static dyn Workload)> {
        self.by_app
            .iter()
            .filter_map(|(app, workload)| Some((catalog().find_app(app)?, &**workload)))
    }

    pub(crate) fn name_parser(&'static self) -> PossibleValuesParser {
        PossibleValuesParser::new(
            self.iter()
                .map(|(_, workload)| PossibleValue::new(workload.name()).help(workload.about())),
        )
    }

    pub(crate) fn default_name(&'static self) -> Option<&'static str> {
        self.default
            .as_deref()
            .or_else(|| self.iter().next().map(|(_, workload)| workload.name()))
    }

    pub(crate) fn has_option(&'static self, name: &str) -> bool {
        self.iter()
            .any(|(_, workload)| workload.options().contains(&name))
    }
}

/// The `requests` workload, which sends the application's own random requests.
pub struct RandomWorkload(pub RequestGenerator);

impl Workload for RandomWorkload {
    fn name(&self) -> &str {
        "requests"
    }

    fn about(&self) -> &str {
        "Random requests generated by this application"
    }

    fn requests(&self, _: &WorkloadOptions, part: Part) -> Box<dyn Requests> {
        Box::new(RandomRequests::new(
            self.0.clone(),
            part.own_seed(),
            part.clients,
        ))
    }
}

fn parse_share_inclusive(text: &str) -> Result<f64, String> {
    if matches!(text.trim(), "1" | "100%") {
        Ok(1.0)
    } else {
        hovercraft_commands::command::parse_share(text)
    }
}

fn parse_service_time(text: &str) -> Result<ServiceTime, String> {
    let parse_us = |text: &str| match text.trim().parse::<f64>() {
        Ok(us) if (0.0..=100_000.0).contains(&us) => Ok(us),
        _ => Err(format!("{text:?} is not a time in µs from 0 to 100000")),
    };
    match text.split_once(':') {
        None => Ok(ServiceTime::Fixed {
            us: parse_us(text)?,
        }),
        Some(("fixed", us)) => Ok(ServiceTime::Fixed { us: parse_us(us)? }),
        Some(("exp", us)) => Ok(ServiceTime::Exponential { us: parse_us(us)? }),
        Some(("bimodal", rest)) => match rest.split(',').collect::<Vec<_>>()[..] {
            [us, long_us, share] => Ok(ServiceTime::Bimodal {
                us: parse_us(us)?,
                long_us: parse_us(long_us)?,
                share: hovercraft_commands::command::parse_share(share)?,
            }),
            _ => Err("expected bimodal:SHORT,LONG,SHARE, such as bimodal:1,100,10%".to_owned()),
        },
        Some(_) => Err("expected a time such as 10, exp:10 or bimodal:1,100,10%".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches as _};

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
    fn large_values_get_fewer_records_by_default() {
        let records = |options: &str| {
            let command = WorkloadOptions::augment_args(clap::Command::new("run"));
            let matches = command.get_matches_from(format!("run {options}").split_whitespace());
            WorkloadOptions::from_arg_matches(&matches).unwrap().records
        };
        assert_eq!(records(""), 200_000);
        assert_eq!(records("--value-size 61440"), 10_000);
        assert_eq!(records("--value-size 1000 --records 200000"), 200_000);
    }

    #[test]
    fn a_whole_share_may_be_100_percent() {
        assert_eq!(parse_share_inclusive("100%"), Ok(1.0));
        assert_eq!(parse_share_inclusive("75%"), Ok(0.75));
        assert!(parse_share_inclusive("101%").is_err());
    }
}
