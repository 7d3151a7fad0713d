//! The list of all commands: parses the arguments of this process, and runs the one that they name.

use std::ffi::OsString;
use std::io::IsTerminal as _;
use std::process::ExitCode;
use std::sync::OnceLock;

use clap::ArgMatches;
use hovercraft_core::Format;

use crate::catalog::{CATALOG, Catalog, catalog};
use crate::naming::{self, program_name};
use crate::output::{self, Failure};
use crate::{call, cluster, demo, doctor, key, manual, node, processes, roles, status, up, versions};

/// Name and version of this library, as `--version` prints them.
const LIBRARY: &str = concat!("HovercRaft ", env!("CARGO_PKG_VERSION"));

/// All commands of this process. They are set once, when the program starts.
static COMMANDS: OnceLock<Vec<Command>> = OnceLock::new();

type Run = Box<dyn Fn(&ArgMatches) -> Result<ExitCode, Failure> + Send + Sync>;

/// A command of a program, such as `status`.
pub struct Command {
    name: &'static str,
    add_arguments: fn(clap::Command) -> clap::Command,
    adapt: fn(clap::Command) -> clap::Command,
    run: Run,
}

impl Command {
    /// Creates a command. `A` defines its arguments, and the documentation of `A` is its help.
    pub fn new<A: clap::Args + 'static>(name: &'static str, run: fn(A) -> Result<ExitCode, Failure>) -> Self {
        let run = move |matches: &ArgMatches| run(A::from_arg_matches(matches).map_err(Failure::usage)?);
        Self { name, add_arguments: A::augment_args, adapt: |command| command, run: Box::new(run) }
    }

    /// Sets a function that adapts the definition to the program, for example to hide options. It
    /// is called when the [`catalog`] is complete.
    #[must_use]
    pub fn adapted(self, adapt: fn(clap::Command) -> clap::Command) -> Self {
        Self { adapt, ..self }
    }

    /// Creates a hidden placeholder for a command whose cargo feature, of the same name, is
    /// disabled. It accepts any arguments, and fails with a message that names the feature.
    fn left_out(name: &'static str) -> Self {
        let fail = move |_: &ArgMatches| {
            Err(Failure::usage(format!("this program was built without the command `{name}`"))
                .todo(format!("Build it with the feature `{name}` of the crate `hovercraft`.")))
        };
        let accept_all = |command: clap::Command| {
            let all = clap::Arg::new("arguments").num_args(0..).allow_hyphen_values(true).hide(true);
            let about = format!("Needs the feature `{}` of the crate `hovercraft`", command.get_name());
            command.about(about).arg(all).disable_help_flag(true).hide(true)
        };
        Self { name, add_arguments: accept_all, adapt: |command| command, run: Box::new(fail) }
    }

    fn definition(&self) -> clap::Command {
        (self.adapt)((self.add_arguments)(clap::Command::new(self.name)))
    }
}

/// Returns the basic commands and the program's `additional` ones, in the order of the help.
fn all_commands(mut additional: Vec<Command>) -> Vec<Command> {
    let mut optional = |name| match additional.iter().position(|command| command.name == name) {
        Some(position) => additional.remove(position),
        None => Command::left_out(name),
    };
    let mut all = vec![
        // Without a checked load, `demo` explains that if it is used, but is not advertised.
        Command::new("demo", |args| demo::run(&args))
            .adapted(|demo| demo.hide(catalog().apps.iter().all(|app| app.checked.is_none()))),
        Command::new("up", |args| up::run(&args)),
        Command::new("node", |args| node::run(&args)),
        Command::new("aggregator", |args| roles::aggregator(&args)),
        Command::new("gateway", |args| roles::gateway(&args)),
        Command::new("router", |args| roles::router(&args)),
        Command::new("call", call::run),
        optional("http"),
        Command::new("status", |args| status::run(&args)),
        optional("top"),
        Command::new("doctor", |args| doctor::run(&args)),
        Command::new("cluster", |args| cluster::run(&args)),
        Command::new("key", |args| key::run(&args)),
        Command::new("record", |args| versions::command::run(&args)),
        optional("sim"),
        optional("bench"),
    ];
    all.append(&mut additional);
    all.extend([Command::new("completions", manual::completions), Command::new("manual", manual::pages)]);
    all
}

/// Runs the command that `arguments` name, and returns its exit code. `name` is the name of the
/// program in all texts. The first argument is the path of the executable file, as in
/// [`std::env::args_os`].
///
/// # Panics
/// If a program already runs in this process.
pub fn run(name: String, mut catalog: Catalog, arguments: Vec<OsString>) -> ExitCode {
    let commands = COMMANDS.get_or_init(|| all_commands(std::mem::take(&mut catalog.commands)));
    assert!(CATALOG.set(catalog).is_ok(), "a process runs one program");
    naming::set_program_name(name);
    processes::die_with_parent();
    let result = match definition(commands).try_get_matches_from(arguments) {
        Ok(matches) => dispatch(commands, &matches),
        Err(message) => Ok(explain_usage(&message)),
    };
    #[cfg(feature = "opentelemetry")]
    crate::otlp::flush();
    output::finish(result.unwrap_or_else(|failure: Failure| failure.report()))
}

/// Runs the command that the parsed arguments name.
fn dispatch(commands: &[Command], matches: &ArgMatches) -> Result<ExitCode, Failure> {
    let (name, matches) = matches.subcommand().expect("the definition requires a command");
    let command = commands.iter().find(|command| command.name == name).expect("the definition has only these commands");
    let mut levels = std::iter::successors(Some(matches), |level| Some(level.subcommand()?.1));
    let is_json = levels.any(|level| matches!(level.try_get_one("json"), Ok(Some(true))));
    (command.run)(matches).inspect_err(|failure| {
        if is_json {
            failure.say_as_json();
        }
    })
}

/// Returns the clap definition of the running program's command line.
pub(crate) fn own_definition() -> clap::Command {
    definition(COMMANDS.get().map_or(&[], Vec::as_slice))
}

/// Builds the clap definition of the command line for a program with these commands.
fn definition(commands: &[Command]) -> clap::Command {
    let catalog = catalog();
    let version = catalog.version.as_ref().map_or_else(String::new, |version| format!("{version} "));
    let version = format!("{version}({LIBRARY}, {})", Format::NEWEST);
    let layouts = hovercraft_core::LAYOUTS.iter().chain(&hovercraft_runtime::storage::LAYOUTS);
    let layouts: Vec<String> = layouts.map(|(name, number)| format!("{name} {number}")).collect();
    let mut command = clap::Command::new(naming::short_name())
        // clap wants a text that lives as long as the process.
        .long_version(&*format!("{version}\nlayouts: {}", layouts.join(", ")).leak())
        .version(&*version.leak())
        .subcommand_required(true)
        .arg_required_else_help(true)
        .subcommands(commands.iter().map(Command::definition));
    // By default the usage starts with the name of the executable file.
    if program_name() != naming::short_name() {
        command = command.bin_name(program_name());
    }
    if let Some(about) = &catalog.about {
        command = command.about(about.lines().next().unwrap_or_default().to_owned()).long_about(about.to_owned());
    }
    naming::own_help(command.after_help(examples()))
}

/// Returns the text at the end of the help: the examples and the exit codes.
fn examples() -> String {
    let catalog = catalog();
    let built_in = [("up", "run 3 nodes on this machine until Ctrl-C"), ("status", "the state of every node")];
    let own = catalog.examples.iter().map(|(arguments, does)| (arguments.as_str(), does.as_str()));
    let mut all: Vec<(&str, &str)> = own.collect();
    if all.is_empty() {
        all.extend(built_in);
    }
    let lines = all.iter().map(|(arguments, does)| {
        let command = format!("{} {arguments}", program_name());
        format!("  {command:<35}  {does}").trim_end().to_owned()
    });
    format!(
        "Examples:\n{}\n\n\
         Exit codes: 0 success, 1 the command or a check failed, 2 invalid arguments or configuration.",
        lines.collect::<Vec<_>>().join("\n")
    )
}

/// Prints the help or version that was asked for, or what is wrong with the arguments.
fn explain_usage(message: &clap::Error) -> ExitCode {
    if message.use_stderr() {
        _ = message.print();
        return output::EXIT_USAGE.into();
    }
    let text = message.render();
    let has_colours = std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    let text = if has_colours { text.ansi().to_string() } else { text.to_string() };
    output::say_bytes(output::wrapped(&text, output::terminal_width().min(100)).as_bytes());
    ExitCode::SUCCESS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_definition_is_valid() {
        definition(&all_commands(Vec::new())).debug_assert();
    }

    #[test]
    fn a_command_that_was_left_out_names_its_feature() {
        let commands = all_commands(Vec::new());
        let help = definition(&commands).render_help().to_string();
        for arguments in [&["top"][..], &["http", "--help"], &["sim", "run", "--seed", "7"], &["bench", "-x"]] {
            let name = arguments[0];
            let matches = definition(&commands).try_get_matches_from([&["book"], arguments].concat()).expect(name);
            let failure = dispatch(&commands, &matches).expect_err(name);
            assert!(format!("{failure:?}").contains(&format!("the feature `{name}`")), "{failure:?}");
            assert!(!help.contains(&format!("\n  {name} ")), "{help}");
        }
    }
}
