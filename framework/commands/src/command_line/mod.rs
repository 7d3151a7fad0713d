mod help;
pub mod nested;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::OnceLock;

use clap::ArgMatches;
use hovercraft_config::AmbiguousPath;
use hovercraft_core::Format;

use self::nested::Invocation;
use crate::basic::{
    call, cluster, data, demo, doctor, key, manual, node, record, roles, status, up,
};
use crate::catalog::{CATALOG, Catalog, catalog};
use crate::definition::{Command, Section};
use crate::naming::{self, binary_name};
use crate::output::{self, Failure};
use crate::processes;

const LIBRARY: &str = concat!("HovercRaft ", env!("CARGO_PKG_VERSION"));

static COMMANDS: OnceLock<Vec<Command>> = OnceLock::new();

fn all_commands(mut additional: Vec<Command>) -> Vec<Command> {
    // These commands depend on Cargo features. A missing one gets a placeholder that says so.
    let [sim, bench, http, top] = ["sim", "bench", "http", "top"].map(|name| {
        match additional.iter().position(|command| command.name() == name) {
            Some(position) => additional.remove(position),
            None => Command::placeholder(name),
        }
    });
    // Hide `demo` if no service supports it. Running it anyway explains what's missing.
    let demo = Command::new("demo", |args| demo::run(&args))
        .adapted(|demo| demo.hide(catalog().apps.iter().all(|app| app.checked.is_none())));

    let mut all = vec![demo, Command::new("up", |args| up::run(&args))];
    all.append(&mut additional);
    let mut add = |section, commands: Vec<Command>| {
        for command in commands {
            // Applications were free to use this name before release 0.2.
            if command.name() == "data" && all.iter().any(|own| own.name() == "data") {
                continue;
            }
            all.push(command.in_section(section));
        }
    };
    add(Section::Try, vec![Command::new("call", call::run)]);
    add(
        Section::Develop,
        vec![
            sim,
            bench,
            Command::new("record", |args| record::run(&args)),
        ],
    );
    add(
        Section::Run,
        vec![
            Command::new("node", |args| node::run(&args)),
            Command::new("aggregator", |args| roles::aggregator(&args)),
            Command::new("gateway", |args| roles::gateway(&args)),
            Command::new("router", |args| roles::router(&args)),
            http,
        ],
    );
    add(
        Section::Operate,
        vec![
            Command::new("status", |args| status::run(&args)),
            top,
            Command::new("doctor", |args| doctor::run(&args)),
            Command::new("data", |args| data::run(&args)),
            Command::new("cluster", |args| cluster::run(&args)),
            Command::new("key", |args| key::run(&args)),
        ],
    );
    add(
        Section::Other,
        vec![
            Command::new("completions", |args| {
                manual::completions(args, installed_definition())
            }),
            Command::new("manual", |args| manual::pages(args, installed_definition())),
        ],
    );

    // A stable sort keeps the application's commands first in their section, apart from `demo` and
    // `up`.
    all.sort_by_key(Command::section);
    all
}

/// Parses `arguments`, runs the command, and returns its exit code. Panics if called twice in a
/// process.
///
/// `name` is what messages call the binary. As in [`std::env::args_os`], the first argument is the
/// path of the executable.
pub fn run(name: &str, catalog: Catalog, arguments: Vec<OsString>) -> ExitCode {
    naming::set_binary_name(name, name);
    if !std::env::args_os().eq(arguments.iter().cloned()) {
        processes::relaunch_through_host();
    }
    execute(catalog, arguments)
}

/// Like [`run`], for a command that a host's parser has recognized.
pub fn run_nested(name: &str, catalog: Catalog, invocation: &Invocation) -> ExitCode {
    naming::set_binary_name(name, invocation.path());
    processes::relaunch_through_host();
    let arguments = [&[naming::short_name().into()], invocation.arguments()].concat();
    execute(catalog, arguments)
}

fn execute(mut catalog: Catalog, mut arguments: Vec<OsString>) -> ExitCode {
    let commands = COMMANDS.get_or_init(|| all_commands(std::mem::take(&mut catalog.commands)));
    assert!(
        CATALOG.set(catalog).is_ok(),
        "a process can only run one `Program`"
    );

    processes::die_with_parent();
    if let Some(command) = processes::relaunched_command() {
        arguments = [vec![naming::short_name().into()], command].concat();
    }

    let result = match definition(commands).try_get_matches_from(arguments) {
        Ok(matches) => dispatch(commands, &matches),
        Err(message) => Ok(help::explain_usage(message)),
    };
    #[cfg(feature = "opentelemetry")]
    crate::logging::otlp::flush();
    output::finish(result.unwrap_or_else(|failure: Failure| failure.report()))
}

fn dispatch(commands: &[Command], matches: &ArgMatches) -> Result<ExitCode, Failure> {
    let (name, matches) = matches
        .subcommand()
        .expect("the definition requires a command");
    let command = commands
        .iter()
        .find(|command| command.name() == name)
        .expect("the definition has only these commands");

    let levels = || std::iter::successors(Some(matches), |level| Some(level.subcommand()?.1));
    let result = levels()
        .try_for_each(check_paths)
        .and_then(|()| command.run(matches));

    // With `--json` on any level of subcommands, also report a failure as JSON.
    let is_json = levels().any(|level| matches!(level.try_get_one("json"), Ok(Some(true))));
    result.inspect_err(|failure| {
        if is_json {
            failure.say_as_json();
        }
    })
}

/// Refuses any path argument that the shell has left unexpanded, as in `--data=~/data`.
fn check_paths(matches: &ArgMatches) -> Result<(), Failure> {
    let ambiguous = matches
        .ids()
        .filter_map(|id| matches.try_get_many::<PathBuf>(id.as_str()).ok().flatten())
        .flatten()
        .filter_map(|path| AmbiguousPath::of(path))
        .find(|path| !path.exists());
    ambiguous.map_or(Ok(()), |path| Err(Failure::usage(path)))
}

fn installed_definition() -> clap::Command {
    definition(COMMANDS.get().map_or(&[], Vec::as_slice))
}

/// Builds the clap definition of the whole command line, including its version and help.
fn definition(commands: &[Command]) -> clap::Command {
    let catalog = catalog();
    let version = match &catalog.version {
        Some(version) => format!("{version} "),
        None => String::new(),
    };
    let version = format!("{version}({LIBRARY}, {})", Format::NEWEST);

    let layouts: Vec<String> = hovercraft_core::LAYOUTS
        .iter()
        .chain(&hovercraft_runtime::storage::LAYOUTS)
        .map(|(name, number)| format!("{name} {number}"))
        .collect();

    let mut command = clap::Command::new(naming::short_name())
        .long_version(format!("{version}\nlayouts: {}", layouts.join(", ")))
        .version(version)
        .subcommand_required(true)
        .arg_required_else_help(true)
        .subcommands(commands.iter().map(Command::definition));
    // By default, the usage line starts with the executable's file name.
    if binary_name() != naming::short_name() {
        command = command.bin_name(binary_name());
    }
    if let Some(about) = &catalog.about {
        command = command
            .about(about.lines().next().unwrap_or_default().to_owned())
            .long_about(about.to_owned());
    }

    let command = naming::rename_in_help(command.after_help(help::examples()), binary_name());
    help::with_sections(command, commands)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_definition_is_valid() {
        definition(&all_commands(Vec::new())).debug_assert();
    }

    #[test]
    fn the_help_lists_the_commands_in_the_order_of_use() {
        /// Does nothing.
        #[derive(clap::Args)]
        struct Nothing {}

        let own = |name| Command::new(name, |_: Nothing| Ok(ExitCode::SUCCESS));
        let mut additional = vec![own("kv"), own("new").in_section(Section::Develop)];
        additional.extend(["lock", "http", "top", "sim", "bench"].map(own));
        let help = definition(&all_commands(additional))
            .render_help()
            .to_string();

        let list = help
            .lines()
            .skip_while(|line| *line != "Try:")
            .take_while(|line| *line != "Options:");
        let names: Vec<&str> = list
            .filter_map(|line| line.split_whitespace().next())
            .collect();
        // `demo` is hidden because there is no service.
        let expected = "Try: up kv lock call Develop: new sim bench record Run: node aggregator \
                        gateway router http Operate: status top doctor data cluster key Other: \
                        completions manual help";
        assert_eq!(names.join(" "), expected, "{help}");
    }

    #[test]
    fn the_help_names_only_what_every_binary_has() {
        let commands = all_commands(Vec::new());
        let exists = |name: &str| {
            commands
                .iter()
                .any(|command| command.name() == name && !command.is_placeholder())
        };

        let mut pending: Vec<_> = commands
            .iter()
            .map(|command| naming::rename_in_help(command.definition(), "TRIAL"))
            .collect();
        while let Some(mut command) = pending.pop() {
            command.build();
            pending.extend(command.get_subcommands().cloned());
            let help = command.render_long_help().to_string();
            let words: Vec<&str> = help
                .split([' ', '\n', '`', '.', ','])
                .filter(|word| !word.is_empty())
                .collect();
            for pair in words.windows(2) {
                assert!(
                    pair[0] != "TRIAL" || exists(pair[1]),
                    "there is no command `{}`:\n{help}",
                    pair[1]
                );
            }
            for bundled in ["--app", "kv", "Redis", "redis"] {
                assert!(!words.contains(&bundled), "`{bundled}` is in:\n{help}");
            }
        }
    }

    #[test]
    fn cluster_points_to_status() {
        for name in ["status", "members"] {
            let parsed = definition(&all_commands(Vec::new())).try_get_matches_from([
                "hovercraft",
                "cluster",
                name,
            ]);
            let message = help::with_tip(parsed.expect_err(name)).to_string();
            assert!(message.contains("`hovercraft status`"), "{message}");
        }
    }

    #[test]
    fn names_from_other_systems_point_to_the_command() {
        for (name, command) in [
            ("member", "`hovercraft status`"),
            ("backup", "`hovercraft cluster backup`"),
        ] {
            let parsed =
                definition(&all_commands(Vec::new())).try_get_matches_from(["hovercraft", name]);
            let message = help::with_tip(parsed.expect_err(name)).to_string();
            assert!(message.contains(command), "{message}");
        }
    }

    #[test]
    fn a_command_that_was_left_out_names_its_feature() {
        let commands = all_commands(Vec::new());
        let help = definition(&commands).render_help().to_string();
        for arguments in [
            &["top"][..],
            &["http", "--help"],
            &["sim", "run", "--seed", "7"],
            &["bench", "-x"],
        ] {
            let name = arguments[0];
            let matches = definition(&commands)
                .try_get_matches_from([&["book"], arguments].concat())
                .expect(name);
            let failure = dispatch(&commands, &matches).expect_err(name);
            assert!(
                format!("{failure:?}").contains(&format!("the `{name}` feature")),
                "{failure:?}"
            );
            assert!(!help.contains(&format!("\n  {name} ")), "{help}");
        }
    }
}
