//! The definition of one command: [`Command`].

use std::process::ExitCode;

use clap::ArgMatches;

use crate::output::Failure;

type Run = Box<dyn Fn(&ArgMatches) -> Result<ExitCode, Failure> + Send + Sync>;

/// The part of the help that lists a command. The parts are in the order in which people come to
/// need them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Section {
    /// Start a cluster on this machine, and send requests. A program's own commands are here by
    /// default.
    Try,
    /// Write and test a service.
    Develop,
    /// Run the processes of a deployment.
    Run,
    /// Watch and change a running cluster.
    Operate,
    /// Set up the shell and the manual.
    Other,
}

/// A command of a program, such as `status`.
pub struct Command {
    name: &'static str,
    section: Section,
    add_arguments: fn(clap::Command) -> clap::Command,
    adapt: fn(clap::Command) -> clap::Command,
    run: Run,
    is_left_out: bool,
}

impl Command {
    /// Creates a command. `A` defines its arguments, and the documentation of `A` is its help.
    pub fn new<A: clap::Args + 'static>(
        name: &'static str,
        run: fn(A) -> Result<ExitCode, Failure>,
    ) -> Self {
        let run =
            move |matches: &ArgMatches| run(A::from_arg_matches(matches).map_err(Failure::usage)?);
        Self {
            name,
            section: Section::Try,
            add_arguments: A::augment_args,
            adapt: |command| command,
            run: Box::new(run),
            is_left_out: false,
        }
    }

    /// Sets a function that adapts the definition to the program, for example to hide options. It
    /// is called when the [catalog](crate::catalog::catalog) is complete.
    #[must_use]
    pub fn adapted(self, adapt: fn(clap::Command) -> clap::Command) -> Self {
        Self { adapt, ..self }
    }

    /// Sets the part of the help that lists this command.
    #[must_use]
    pub fn in_section(self, section: Section) -> Self {
        Self { section, ..self }
    }

    /// Creates a hidden placeholder for a command whose cargo feature, of the same name, is
    /// disabled. It accepts any arguments, and fails with a message that names the feature.
    pub(crate) fn left_out(name: &'static str) -> Self {
        let fail = move |_: &ArgMatches| {
            Err(Failure::usage(format!(
                "this program was built without the command `{name}`"
            ))
            .todo(format!(
                "Build it with the feature `{name}` of the crate `hovercraft`."
            )))
        };
        let accept_all = |command: clap::Command| {
            let all = clap::Arg::new("arguments")
                .num_args(0..)
                .allow_hyphen_values(true)
                .hide(true);
            let about = format!(
                "Needs the feature `{}` of the crate `hovercraft`",
                command.get_name()
            );
            command
                .about(about)
                .arg(all)
                .disable_help_flag(true)
                .hide(true)
        };
        Self {
            name,
            section: Section::Try,
            add_arguments: accept_all,
            adapt: |command| command,
            run: Box::new(fail),
            is_left_out: true,
        }
    }

    pub(crate) const fn is_left_out(&self) -> bool {
        self.is_left_out
    }

    /// Returns the name that selects this command.
    pub const fn name(&self) -> &'static str {
        self.name
    }

    pub(crate) const fn section(&self) -> Section {
        self.section
    }

    pub(crate) fn run(&self, matches: &ArgMatches) -> Result<ExitCode, Failure> {
        (self.run)(matches)
    }

    pub(crate) fn definition(&self) -> clap::Command {
        (self.adapt)((self.add_arguments)(clap::Command::new(self.name)))
    }
}
