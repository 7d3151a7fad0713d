//! Services, workloads and own commands of the program of this process.

use std::process::ExitCode;
use std::sync::OnceLock;

use clap::ArgMatches;
use clap::builder::{PossibleValue, PossibleValuesParser};
use simulator::Simulation;

use crate::any_app::AnyApp;
use crate::output::Failure;
use crate::workload::Workload;

/// The contents of a [`Program`](crate::Program).
#[derive(Default)]
pub(crate) struct Catalog {
    pub(crate) about: Option<String>,
    pub(crate) version: String,
    pub(crate) examples: Vec<(String, String)>,
    pub(crate) apps: Vec<AnyApp>,
    pub(crate) commands: Vec<OwnCommand>,
    pub(crate) workload: Option<String>,
    pub(crate) simulation: Option<Box<dyn Simulation>>,
}

type Run = Box<dyn Fn(&ArgMatches) -> Result<ExitCode, Failure> + Send + Sync>;

/// A command that only this program has.
pub(crate) struct OwnCommand {
    pub(crate) definition: Box<dyn Fn() -> clap::Command + Send + Sync>,
    pub(crate) run: Run,
}

/// Set once, when the program starts.
pub(crate) static CATALOG: OnceLock<Catalog> = OnceLock::new();

/// The catalog of this process.
pub(crate) fn catalog() -> &'static Catalog {
    // Unit tests run without a program.
    CATALOG.get_or_init(Catalog::default)
}

impl Catalog {
    /// The service with this name, or the first one.
    pub(crate) fn find_app(&'static self, name: &str) -> Option<&'static AnyApp> {
        self.apps.iter().find(|app| app.name == name).or(self.apps.first())
    }

    /// The service with this name, or with `None` all services.
    pub(crate) fn apps_named(&'static self, name: Option<&str>) -> impl Iterator<Item = &'static AnyApp> {
        self.apps.iter().filter(move |app| name.is_none_or(|name| app.name == name))
    }

    /// The simulation of a service, or the one that is used without `--app`.
    pub(crate) fn simulation_of(&'static self, app: Option<&str>) -> Option<&'static dyn Simulation> {
        let default = self.simulation.as_deref().filter(|_| app.is_none());
        default.or_else(|| self.find_app(app.unwrap_or_default())?.simulation.as_deref())
    }

    /// The services that `sim` can simulate.
    pub(crate) fn simulated(&'static self) -> impl Iterator<Item = &'static AnyApp> {
        self.apps.iter().filter(|app| app.simulation.is_some())
    }

    /// Name of the service that is used without `--app`.
    pub(crate) fn default_app(&'static self) -> Option<&'static str> {
        self.apps.first().map(|app| app.name.as_str())
    }

    /// Parser of `--app` for these services.
    pub(crate) fn names(apps: impl Iterator<Item = &'static AnyApp>) -> PossibleValuesParser {
        values(apps.map(|app| (app.name.as_str(), app.about.as_str())))
    }

    /// All workloads, each with the service that executes it.
    pub(crate) fn workloads(&'static self) -> impl Iterator<Item = (&'static AnyApp, &'static dyn Workload)> {
        self.apps.iter().flat_map(|app| app.workloads.iter().map(move |workload| (app, &**workload)))
    }

    /// Parser of `--workload`.
    pub(crate) fn workload_names(&'static self) -> PossibleValuesParser {
        values(self.workloads().map(|(_, workload)| (workload.name(), workload.about())))
    }

    /// Name of the workload that is used without `--workload`.
    pub(crate) fn default_workload(&'static self) -> Option<&'static str> {
        let first = || self.workloads().next().map(|(_, workload)| workload.name());
        self.workload.as_deref().or_else(first)
    }

    /// Whether a workload reads the option with this name.
    pub(crate) fn has_option(&'static self, name: &str) -> bool {
        self.workloads().any(|(_, workload)| workload.options().contains(&name))
    }
}

fn values(named: impl Iterator<Item = (&'static str, &'static str)>) -> PossibleValuesParser {
    PossibleValuesParser::new(named.map(|(name, about)| PossibleValue::new(name).help(about)))
}

/// The failure of a command that needs random requests, in a program that has none.
pub(crate) fn missing_requests(command: &str) -> Failure {
    Failure::usage(format!("`hovercraft {command}` needs requests to send, and this program draws none"))
        .means("Only the author of a service knows which requests make sense.")
        .todo(
            "In `main`, replace `hovercraft::main(name, new)` by \
             `hovercraft::App::new(name, new).requests(|rng, client| …).run()`.",
        )
}
