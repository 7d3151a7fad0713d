use std::ffi::OsString;
use std::fmt;
use std::process::ExitCode;

use hovercraft_commands::command::Failure;
use hovercraft_commands::{Catalog, Runnable};

use crate::app::App;
use crate::contents::Contents;
use crate::subcommand::Command;

/// Runs the command line for a single service. For most binaries, this is all that `main` needs.
///
/// `name` is the name of the executable. `new` creates the service's initial state, which must be
/// the same on every node. The exit code is 0 on success, 1 if the command or a check failed, and 2
/// for invalid arguments or configuration.
///
/// ```no_run
/// # #[derive(Default, serde::Serialize, serde::Deserialize)]
/// # struct Counter { count: u64 }
/// # #[hovercraft::service]
/// # impl Counter { pub fn add(&mut self, n: u64) -> u64 { self.count += n; self.count } }
/// fn main() -> std::process::ExitCode {
///     hovercraft::main("counter", Counter::default)
/// }
/// ```
pub fn main<K: 'static, S: Runnable<K> + 'static>(
    name: &str,
    new: impl Fn() -> S + Send + Sync + 'static,
) -> ExitCode {
    App::new(name, new).run()
}

/// A command-line application for one or more services.
///
/// For a single service without custom commands, [`main`] is simpler.
///
/// ```no_run
/// # use hovercraft::{App, Program};
/// # #[derive(Default, serde::Serialize, serde::Deserialize)]
/// # struct Counter { count: u64 }
/// # #[hovercraft::service]
/// # impl Counter { pub fn add(&mut self, n: u64) -> u64 { self.count += n; self.count } }
/// # fn main() -> std::process::ExitCode {
/// Program::new("store")
///     .about("A replicated counter.")
///     .app(App::new("counter", Counter::default))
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
        f.debug_struct("Program")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

impl Program {
    /// Creates a program with no services. `name` is the name of the executable.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            contents: Contents::default(),
        }
    }

    /// Sets the description at the top of the help. Its first line should be a complete sentence.
    pub fn about(mut self, about: impl Into<String>) -> Self {
        self.contents.catalog.about = Some(about.into());
        self
    }

    /// Sets the version that `--version` prints, usually `env!("CARGO_PKG_VERSION")`.
    pub fn version(mut self, version: &str) -> Self {
        self.contents.catalog.version = Some(version.to_owned());
        self
    }

    /// Adds an example to the help.
    pub fn example(mut self, arguments: impl Into<String>, description: impl Into<String>) -> Self {
        self.contents
            .catalog
            .examples
            .push((arguments.into(), description.into()));
        self
    }

    /// Adds a service. The first one is the default; `--app NAME` selects another.
    pub fn app<K: 'static, S: Runnable<K> + 'static>(mut self, app: App<S, K>) -> Self {
        app.add_to(&mut self.contents);
        self
    }

    /// Adds a custom command, which the help lists before `call`.
    ///
    /// `A` defines the arguments, and its doc comments become the command's help.
    pub fn command<A: clap::Args + 'static>(
        mut self,
        name: &'static str,
        run: fn(A) -> Result<ExitCode, Failure>,
    ) -> Self {
        self.contents
            .catalog
            .commands
            .push(hovercraft_commands::Command::new(name, run));
        self
    }

    /// Sets the workload that `bench` uses without `--workload`. Defaults to the first one.
    #[cfg(feature = "bench")]
    pub fn workload(mut self, name: impl Into<String>) -> Self {
        self.contents.workloads.default = Some(name.into());
        self
    }

    /// Sets the simulation that `sim` runs without `--app`. Defaults to the first service's.
    #[cfg(feature = "sim")]
    pub fn simulation(mut self, simulation: impl Into<simulator::Simulation>) -> Self {
        self.contents.simulations.default = Some(simulation.into());
        self
    }

    /// Parses the process's arguments, runs the command, and returns its exit code.
    ///
    /// # Panics
    /// Panics if an `App` or `Program` has already run in this process.
    pub fn run(self) -> ExitCode {
        self.run_from(std::env::args_os())
    }

    /// Like [`run`](Self::run), but with explicit arguments.
    ///
    /// As in [`std::env::args_os`], the first argument is the executable's path. `up`, `demo` and
    /// `bench` re-execute this binary with the process's own arguments, plus more after `--`, and
    /// those child processes must also reach this call.
    ///
    /// ```no_run
    /// # use hovercraft::{App, Program};
    /// # #[derive(Default, serde::Serialize, serde::Deserialize)]
    /// # struct Counter { count: u64 }
    /// # #[hovercraft::service]
    /// # impl Counter { pub fn add(&mut self, n: u64) -> u64 { self.count += n; self.count } }
    /// # fn main() -> std::process::ExitCode {
    /// let program = Program::new("store").app(App::new("counter", Counter::default));
    /// program.run_from(["store", "up", "--nodes", "5"])
    /// # }
    /// ```
    ///
    /// # Panics
    /// Panics if an `App` or `Program` has already run in this process.
    pub fn run_from(self, arguments: impl IntoIterator<Item = impl Into<OsString>>) -> ExitCode {
        self.contents
            .run_from(&self.name, arguments.into_iter().map(Into::into).collect())
    }

    /// Runs a [`Command`] that your own parser produced, and returns its exit code.
    ///
    /// The command prints its own output and errors, including usage errors. If you have installed
    /// a `tracing` subscriber, it receives the command's logs.
    ///
    /// This blocks until the command finishes, and is safe to call inside `#[tokio::main]`. Return
    /// from `main` afterwards, because the command's signal handlers stay installed.
    ///
    /// `up`, `demo` and `bench` re-execute this binary with the same arguments for each node, so
    /// anything that `main` does before this call also happens in every node's process.
    ///
    /// Your parser doesn't know about commands added with [`command`](Self::command), so here they
    /// can only be used as [front ends](App::front_end).
    ///
    /// # Panics
    /// Panics if an `App` or `Program` has already run in this process.
    pub fn run_command(self, command: Command) -> ExitCode {
        self.contents
            .run_nested(&self.name, &command.into_invocation())
    }

    pub(crate) const fn catalog_mut(&mut self) -> &mut Catalog {
        &mut self.contents.catalog
    }
}
