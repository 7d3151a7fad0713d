//! The program of this process: its name, its services and its own commands.

use std::process::ExitCode;

use simulator::Simulation;

use crate::app::App;
use crate::catalog::{CATALOG, Catalog, OwnCommand};
use crate::output::Failure;
use crate::runnable::Runnable;
use crate::{command_line, words};

/// A program with all commands of this crate, for one or more services.
///
/// [`main`](crate::main) is enough for a program with one service. `Program` is for several
/// services, and for commands of your own:
///
/// ```no_run
/// # use hovercraft_program::{App, Program};
/// # use simulator::Registers;
/// # fn main() -> std::process::ExitCode {
/// Program::new("store")
///     .about("Replicated registers.")
///     .app(App::new("registers", Registers::default))
///     .run()
/// # }
/// ```
pub struct Program {
    name: String,
    catalog: Catalog,
}

/// Name and version of this library, as `--version` prints them.
const LIBRARY: &str = concat!("HovercRaft ", env!("CARGO_PKG_VERSION"));

impl Program {
    /// Creates a program without a service. `name` is the name of its executable file.
    pub fn new(name: impl Into<String>) -> Self {
        Self { name: name.into(), catalog: Catalog { version: format!("({LIBRARY})"), ..Catalog::default() } }
    }

    /// Sets the description at the top of the help. Its first line should be a sentence of its own.
    #[must_use]
    pub fn about(mut self, about: impl Into<String>) -> Self {
        self.catalog.about = Some(about.into());
        self
    }

    /// Sets the version that `--version` prints, usually `env!("CARGO_PKG_VERSION")`.
    #[must_use]
    pub fn version(mut self, version: &str) -> Self {
        self.catalog.version = format!("{version} ({LIBRARY})");
        self
    }

    /// Adds an example to the help: the arguments, and what they do.
    #[must_use]
    pub fn example(mut self, arguments: impl Into<String>, does: impl Into<String>) -> Self {
        self.catalog.examples.push((arguments.into(), does.into()));
        self
    }

    /// Adds a service. The first one is the default; `--app NAME` selects another.
    #[must_use]
    pub fn app<K: 'static, S: Runnable<K> + 'static>(mut self, app: App<S, K>) -> Self {
        self.catalog.apps.push(app.erase());
        self
    }

    /// Adds a command. `A` defines its arguments, and its documentation is the help.
    #[must_use]
    pub fn command<A: clap::Args + 'static>(
        mut self,
        name: &'static str,
        run: fn(A) -> Result<ExitCode, Failure>,
    ) -> Self {
        self.catalog.commands.push(OwnCommand {
            definition: Box::new(move || A::augment_args(clap::Command::new(name))),
            run: Box::new(move |matches| run(A::from_arg_matches(matches).map_err(Failure::usage)?)),
        });
        self
    }

    /// Sets the workload that `bench` uses without `--workload` [default: the first one].
    #[must_use]
    pub fn workload(mut self, name: impl Into<String>) -> Self {
        self.catalog.workload = Some(name.into());
        self
    }

    /// Sets the simulation that `sim` runs without `--app` [default: that of the first service].
    #[must_use]
    pub fn simulation(mut self, simulation: impl Simulation + 'static) -> Self {
        self.catalog.simulation = Some(Box::new(simulation));
        self
    }

    /// Runs the command that the arguments of this process name, and returns its exit code.
    ///
    /// # Panics
    /// If a program already runs in this process.
    pub fn run(self) -> ExitCode {
        assert!(CATALOG.set(self.catalog).is_ok(), "a process runs one program");
        words::set_program_name(self.name);
        command_line::run()
    }
}

impl<K: 'static, S: Runnable<K> + 'static> App<S, K> {
    /// Runs a program that has this service and its name.
    pub fn run(self) -> ExitCode {
        Program::new(self.name.clone()).app(self.with_defaults()).run()
    }
}
