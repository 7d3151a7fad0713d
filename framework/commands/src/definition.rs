use std::process::ExitCode;

use clap::ArgMatches;

use crate::output::Failure;

type Run = Box<dyn Fn(&ArgMatches) -> Result<ExitCode, Failure> + Send + Sync>;

/// A section of the help, in the order in which users tend to need them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Section {
    /// Start a local cluster and send requests. The default for an application's own commands.
    Try,
    /// Write and test a service.
    Develop,
    /// Run the processes of a deployment.
    Run,
    /// Watch and change a running cluster.
    Operate,
    /// Shell completions and man pages.
    Other,
}

/// A subcommand, such as `status`.
pub struct Command {
    name: &'static str,
    section: Section,
    add_arguments: fn(clap::Command) -> clap::Command,
    adapt: fn(clap::Command) -> clap::Command,
    run: Run,
    is_placeholder: bool,
}

impl Command {
    /// Creates a command with the arguments `A`, whose doc comment becomes the help.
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
            is_placeholder: false,
        }
    }

    /// Sets a function that adjusts the definition, for example to hide options. It runs once the
    /// [catalog](crate::catalog::catalog) is complete.
    #[must_use]
    pub fn adapted(self, adapt: fn(clap::Command) -> clap::Command) -> Self {
        Self { adapt, ..self }
    }

    /// Sets the help section that lists this command.
    #[must_use]
    pub fn in_section(self, section: Section) -> Self {
        Self { section, ..self }
    }

    pub(crate) fn placeholder(name: &'static str) -> Self {
        let fail = move |_: &ArgMatches| {
            let message = format!("this binary was built without the `{name}` command");
            let todo = format!("Build it with the `{name}` feature of the `hovercraft` crate.");
            Err(Failure::usage(message).todo(todo))
        };
        let accept_all = |command: clap::Command| {
            let arguments = clap::Arg::new("arguments")
                .num_args(0..)
                .allow_hyphen_values(true)
                .hide(true);
            let about = format!(
                "Requires the `{}` feature of the `hovercraft` crate",
                command.get_name()
            );
            command
                .about(about)
                .arg(arguments)
                .disable_help_flag(true)
                .hide(true)
        };

        Self {
            name,
            section: Section::Try,
            add_arguments: accept_all,
            adapt: |command| command,
            run: Box::new(fail),
            is_placeholder: true,
        }
    }

    pub(crate) const fn is_placeholder(&self) -> bool {
        self.is_placeholder
    }

    /// Returns the command's name.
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
