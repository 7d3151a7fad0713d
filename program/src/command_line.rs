//! The list of all commands: parses the arguments of this process, and runs the one that they name.

use std::io::IsTerminal as _;
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

use crate::catalog::catalog;
use crate::output::{self, Failure};
use crate::words::{self, program_name};
use crate::workload::WorkloadOptions;
use crate::{bench, call, cluster, demo, doctor, http, key, node, processes, roles, sim, status, top, up};

#[derive(Parser, Debug)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    Demo(demo::Args),
    Up(up::Args),
    Node(node::Args),
    Aggregator(roles::AggregatorArgs),
    Gateway(roles::GatewayArgs),
    Router(roles::RouterArgs),
    Call(call::Args),
    Http(http::Args),
    Status(status::Args),
    Top(top::Args),
    Doctor(doctor::Args),
    Cluster(cluster::Args),
    Key(key::Args),
    Sim(sim::Args),
    Bench(Box<bench::Args>),
}

/// Runs the command that the arguments of this process name.
pub(crate) fn run() -> ExitCode {
    processes::die_with_parent();
    let parsed = definition().try_get_matches().and_then(|matches| {
        // The commands of the program come first: `Cli` does not know them.
        let own = matches.subcommand().and_then(|(name, matches)| {
            let command = catalog().commands.iter().find(|command| (command.definition)().get_name() == name)?;
            Some((command, matches.clone()))
        });
        if own.is_some() { Ok((None, own)) } else { Cli::from_arg_matches(&matches).map(|cli| (Some(cli), None)) }
    });
    let result = match parsed {
        Err(message) => Ok(explain_usage(&message)),
        Ok((_, Some((command, matches)))) => (command.run)(&matches),
        Ok((Some(cli), None)) => cli.command.run(),
        Ok((None, None)) => unreachable!("the arguments name a command"),
    };
    #[cfg(feature = "opentelemetry")]
    crate::otlp::flush();
    output::finish(result.unwrap_or_else(|failure: Failure| failure.report()))
}

impl Command {
    fn run(self) -> Result<ExitCode, Failure> {
        match self {
            Self::Demo(args) => demo::run(&args),
            Self::Up(args) => up::run(&args),
            Self::Node(args) => node::run(&args),
            Self::Aggregator(args) => roles::aggregator(&args),
            Self::Gateway(args) => roles::gateway(&args),
            Self::Router(args) => roles::router(&args),
            Self::Call(args) => call::run(args),
            Self::Http(args) => http::run(&args),
            Self::Status(args) => status::run(&args),
            Self::Top(args) => top::run(&args),
            Self::Doctor(args) => doctor::run(&args),
            Self::Cluster(args) => cluster::run(&args),
            Self::Key(args) => key::run(&args),
            Self::Sim(args) => sim::run(&args),
            Self::Bench(args) => bench::run(&args),
        }
    }
}

/// The command line of this program.
fn definition() -> clap::Command {
    let catalog = catalog();
    let mut command = Cli::command().name(program_name()).version(catalog.version.as_str());
    if let Some(about) = &catalog.about {
        command = command.about(about.lines().next().unwrap_or_default().to_owned()).long_about(about.to_owned());
    }
    for own in &catalog.commands {
        command = command.subcommand((own.definition)());
    }
    // A command that cannot work in this program explains that if it is used, but is not
    // advertised.
    let has_requests = catalog.workloads().next().is_some();
    let can_demo = catalog.apps.iter().any(|app| app.checked.is_some());
    for (name, works) in [("bench", has_requests), ("demo", can_demo)] {
        command = command.mut_subcommand(name, |command| command.hide(!works));
    }
    command = command.mut_subcommand("bench", |bench| bench.mut_subcommands(hide_unread));
    words::own_help(command.after_help(examples()))
}

/// Hides the options that no workload of this program reads.
fn hide_unread(command: clap::Command) -> clap::Command {
    let options = <WorkloadOptions as clap::Args>::augment_args(clap::Command::new(""));
    command.mut_args(|arg| {
        let is_option = options.get_arguments().any(|option| option.get_id() == arg.get_id());
        if is_option && !catalog().has_option(arg.get_id().as_str()) { arg.hide(true) } else { arg }
    })
}

/// The end of the help.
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
        definition().debug_assert();
    }
}
