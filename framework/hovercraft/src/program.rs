//! The program of this process: its name, its services and its own commands.

use std::fmt;
use std::process::ExitCode;

#[cfg(feature = "bench")]
use hovercraft_bench::workload::Workloads;
use hovercraft_commands::command::Failure;
use hovercraft_commands::{Command, Runnable, Section};

use crate::app::App;
use crate::contents::Contents;

/// Runs a program for one service: the `main` function of most programs.
///
/// `name` is the name of the executable file. `new` creates the initial state of the service, which
/// must be the same on every node. The returned exit code is 0 for success, 1 if the command or a
/// check failed, and 2 for invalid arguments or configuration.
///
/// ```no_run
/// # use simulator::Registers;
/// fn main() -> std::process::ExitCode {
///     hovercraft::main("registers", Registers::default)
/// }
/// ```
pub fn main<K: 'static, S: Runnable<K> + 'static>(name: &str, new: impl Fn() -> S + Send + Sync + 'static) -> ExitCode {
    App::new(name, new).run()
}

/// A program for one or more services, with the commands that the features of this crate bring.
///
/// [`main`] is enough for a program with one service. `Program` is for several
/// services, and for commands of your own:
///
/// ```no_run
/// # use hovercraft::{App, Program};
/// # use simulator::Registers;
/// # fn main() -> std::process::ExitCode {
/// Program::new("store")
///     .about("Replicated registers.")
///     .app(App::new("registers", Registers::default))
///     .run()
/// # }
/// ```
#[must_use = "a `Program` does nothing until it runs"]
pub struct Program {
    name: String,
    contents: Contents,
}

impl fmt::Debug for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Program").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Program {
    /// Creates a program without a service. `name` is the name of its executable file.
    pub fn new(name: impl Into<String>) -> Self {
        Self { name: name.into(), contents: Contents::new() }
    }

    /// Sets the description at the top of the help. Its first line should be a sentence of its own.
    pub fn about(mut self, about: impl Into<String>) -> Self {
        self.contents.catalog.about = Some(about.into());
        self
    }

    /// Sets the version that `--version` prints, usually `env!("CARGO_PKG_VERSION")`.
    pub fn version(mut self, version: &str) -> Self {
        self.contents.catalog.version = Some(version.to_owned());
        self
    }

    /// Adds an example to the help: the arguments, and what they do.
    pub fn example(mut self, arguments: impl Into<String>, does: impl Into<String>) -> Self {
        self.contents.catalog.examples.push((arguments.into(), does.into()));
        self
    }

    /// Adds a service. The first one is the default; `--app NAME` selects another.
    pub fn app<K: 'static, S: Runnable<K> + 'static>(mut self, app: App<S, K>) -> Self {
        app.add_to(&mut self.contents);
        self
    }

    /// Adds a command. `A` defines its arguments, and its documentation is the help. The help of the
    /// program lists the command before `call`.
    pub fn command<A: clap::Args + 'static>(
        mut self,
        name: &'static str,
        run: fn(A) -> Result<ExitCode, Failure>,
    ) -> Self {
        self.contents.catalog.commands.push(Command::new(name, run));
        self
    }

    /// Like [`command`](Self::command), for a command that helps to develop a service. The help lists it
    /// with `sim` and `bench`.
    #[doc(hidden)]
    pub fn development_command<A: clap::Args + 'static>(
        mut self,
        name: &'static str,
        run: fn(A) -> Result<ExitCode, Failure>,
    ) -> Self {
        self.contents.catalog.commands.push(Command::new(name, run).in_section(Section::Develop));
        self
    }

    /// Sets the workload that `bench` uses without `--workload` [default: the first one].
    #[cfg(feature = "bench")]
    pub fn workload(mut self, name: impl Into<String>) -> Self {
        self.contents.workloads.default = Some(name.into());
        self
    }

    /// Replaces the function that creates the command `bench`. The project's `lab` binary uses this
    /// to offer additional benchmarks.
    #[cfg(feature = "bench")]
    #[doc(hidden)]
    pub fn bench_command(mut self, command: fn(Workloads) -> Command) -> Self {
        self.contents.bench_command = command;
        self
    }

    /// Sets the simulation that `sim` runs without `--app` [default: that of the first service].
    #[cfg(feature = "sim")]
    pub fn simulation(mut self, simulation: impl Into<simulator::Simulation>) -> Self {
        self.contents.simulations.default = Some(simulation.into());
        self
    }

    /// Runs the command that the arguments of this process name, and returns its exit code.
    ///
    /// # Panics
    /// If a program already runs in this process.
    pub fn run(self) -> ExitCode {
        self.contents.run(self.name)
    }
}
