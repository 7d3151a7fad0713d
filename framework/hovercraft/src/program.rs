//! The program of this process: its name, its services and its own commands.

use std::ffi::OsString;
use std::fmt;
use std::process::ExitCode;

use hovercraft_commands::command::Failure;
use hovercraft_commands::{Catalog, Runnable};

use crate::app::App;
use crate::contents::Contents;
use crate::subcommand::Command;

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
pub fn main<K: 'static, S: Runnable<K> + 'static>(
    name: &str,
    new: impl Fn() -> S + Send + Sync + 'static,
) -> ExitCode {
    App::new(name, new).run()
}

/// A program for one or more services, with the commands that the features of this crate bring.
///
/// [`main`] is enough for a program with one service. `Program` is for several services, and for
/// commands of your own:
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
        f.debug_struct("Program")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

impl Program {
    /// Creates a program without a service. `name` is the name of its executable file.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            contents: Contents::default(),
        }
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
        self.contents
            .catalog
            .examples
            .push((arguments.into(), does.into()));
        self
    }

    /// Adds a service. The first one is the default; `--app NAME` selects another.
    pub fn app<K: 'static, S: Runnable<K> + 'static>(mut self, app: App<S, K>) -> Self {
        app.add_to(&mut self.contents);
        self
    }

    /// Adds a command. `A` defines its arguments, and its documentation is the help. The help of
    /// the program lists the command before `call`.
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

    /// Sets the workload that `bench` uses without `--workload` [default: the first one].
    #[cfg(feature = "bench")]
    pub fn workload(mut self, name: impl Into<String>) -> Self {
        self.contents.workloads.default = Some(name.into());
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
    /// If a program has already run in this process.
    pub fn run(self) -> ExitCode {
        self.run_from(std::env::args_os())
    }

    /// Like [`run`](Self::run), with the given arguments. The first is the path of the executable
    /// file, as in [`std::env::args_os`].
    ///
    /// `up`, `demo` and `bench` start this executable again, with the arguments of this process and
    /// further ones after `--`. Such a process must reach this call too.
    ///
    /// ```no_run
    /// # use hovercraft::{App, Program};
    /// # use simulator::Registers;
    /// # fn main() -> std::process::ExitCode {
    /// let program = Program::new("store").app(App::new("registers", Registers::default));
    /// program.run_from(["store", "up", "--nodes", "5"])
    /// # }
    /// ```
    ///
    /// # Panics
    /// If a program has already run in this process.
    pub fn run_from(self, arguments: impl IntoIterator<Item = impl Into<OsString>>) -> ExitCode {
        self.contents
            .run_from(&self.name, arguments.into_iter().map(Into::into).collect())
    }

    /// Runs a [`Command`] from your own parser, and returns its exit code. It prints its own output
    /// and errors, including those about invalid arguments.
    ///
    /// The call blocks until the command has finished, also inside `#[tokio::main]`. Return from
    /// `main` afterwards, because the command's signal handlers stay installed. If you have
    /// installed a `tracing` subscriber, it gets the command's logs.
    ///
    /// `up`, `demo` and `bench` start this executable again with the same arguments, once for each
    /// node. So whatever `main` does before this call also happens in each node's process.
    ///
    /// Your parser does not know the commands of [`command`](Self::command), so they serve only as
    /// [front ends](App::front_end) here.
    ///
    /// # Panics
    /// If a program has already run in this process.
    pub fn run_command(self, command: Command) -> ExitCode {
        self.contents
            .run_nested(&self.name, &command.into_invocation())
    }

    pub(crate) const fn catalog_mut(&mut self) -> &mut Catalog {
        &mut self.contents.catalog
    }
}
