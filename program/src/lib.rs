//! The command line of a program that runs a replicated service.
//!
//! [`main`] makes a whole program of a service: it runs nodes and clusters, operates and measures
//! them, and sends requests. [`App`] and [`Program`] add what the commands cannot know: random
//! requests, checks, further services, and commands of your own. The program `hovercraft` is built
//! in the same way.
//!
//! Each command has a file of its own. They know a service only as an [`App`] without its type, so
//! a program compiles little more than its service.
//!
//! All texts call the program `hovercraft`. Module `words` replaces that by the name of the program
//! before a user reads them.

mod app;
mod bench;
mod call;
mod cluster;
pub mod command;
pub mod demo;
mod doctor;
mod front_end;
mod health;
mod http;
mod key;
mod local;
mod logging;
mod node;
#[cfg(feature = "opentelemetry")]
mod otlp;
mod output;
mod place;
mod processes;
mod program;
mod roles;
mod runnable;
mod schema;
mod signals;
mod sim;
mod status;
mod top;
mod up;
mod watchdog;
mod words;
pub mod workload;

use std::io::IsTerminal as _;
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

pub use self::app::{App, CounterRequests};
use self::output::Failure;
pub use self::program::Program;
use self::program::program;
pub use self::runnable::Runnable;

/// Runs a program for one service: the `main` function of most programs.
///
/// `name` is the name of the executable file. `new` creates the initial state of the service, which
/// must be the same on every node. The returned exit code is 0 for success, 1 if the command or a
/// check failed, and 2 for invalid arguments or configuration.
///
/// ```no_run
/// # use simulator::Registers;
/// fn main() -> std::process::ExitCode {
///     hovercraft_program::main("registers", Registers::default)
/// }
/// ```
pub fn main<K: 'static, S: Runnable<K> + 'static>(name: &str, new: impl Fn() -> S + Send + Sync + 'static) -> ExitCode {
    App::new(name, new).run()
}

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
fn run() -> ExitCode {
    processes::die_with_parent();
    let parsed = definition().try_get_matches().and_then(|matches| {
        // The commands of the program come first: `Cli` does not know them.
        let own = matches.subcommand().and_then(|(name, matches)| {
            let command = program().commands().iter().find(|command| (command.definition)().get_name() == name)?;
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
    otlp::flush();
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
    let program = program();
    let mut command = Cli::command().name(program.name()).version(program.version_text());
    if let Some(about) = program.about_text() {
        command = command.about(about.lines().next().unwrap_or_default().to_owned()).long_about(about.to_owned());
    }
    for own in program.commands() {
        command = command.subcommand((own.definition)());
    }
    // A command that cannot work in this program explains that if it is used, but is not advertised.
    let has_requests = program.workloads().next().is_some();
    let can_demo = program.apps().iter().any(|app| app.checked.is_some());
    for (name, works) in [("bench", has_requests), ("demo", can_demo)] {
        command = command.mut_subcommand(name, |command| command.hide(!works));
    }
    words::own_help(command.after_help(examples()))
}

/// The end of the help.
fn examples() -> String {
    let program = program();
    let built_in = [("up", "run 3 nodes on this machine until Ctrl-C"), ("status", "the state of every node")];
    let own = program.examples().iter().map(|(arguments, does)| (arguments.as_str(), does.as_str()));
    let mut all: Vec<(&str, &str)> = own.collect();
    if all.is_empty() {
        all.extend(built_in);
    }
    let lines = all.iter().map(|(arguments, does)| {
        let command = format!("{} {arguments}", program.name());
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

/// Parses a share, such as `1%` or `0.01`.
fn parse_share(text: &str) -> Result<f64, String> {
    let (number, unit) = match text.strip_suffix('%') {
        Some(percent) => (percent, 0.01),
        None => (text, 1.0),
    };
    let share =
        number.trim().parse::<f64>().map_err(|_| "expected a percentage such as 1%, or a share such as 0.01")? * unit;
    if (0.0..1.0).contains(&share) {
        Ok(share)
    } else {
        Err("a share must be at least 0 and less than 1 (100%)".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_definition_is_valid() {
        definition().debug_assert();
    }

    #[test]
    fn shares_are_parsed() {
        assert_eq!(parse_share("1%"), Ok(0.01));
        assert_eq!(parse_share("0.25"), Ok(0.25));
        assert_eq!(parse_share("0"), Ok(0.0));
        for wrong in ["", "x", "100%", "-1%", "1.5", "NaN"] {
            assert!(parse_share(wrong).is_err(), "{wrong}");
        }
    }
}
