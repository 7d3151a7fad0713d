//! Embeds the commands in an application's own clap parser, the *host*.
//!
//! We add a stub for each command to the host. The stub collects its arguments verbatim, and we
//! parse them later.
//!
//! There are two reasons not to add the real definitions. They depend on the services, which the
//! host only supplies after parsing. clap also merges global options by id across all levels, so
//! our `--config` would overwrite the host's `config` with a value of another type.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::path::Path;

use clap::error::ErrorKind;
use clap::{Arg, ArgMatches, value_parser};

use super::{all_commands, help};
use crate::definition::{Command, Section};
use crate::naming;

/// Id of a hidden option that marks a stub. Its default value carries the command's path to
/// [`Invocation::from_matches`].
const PATH_ARG: &str = "hovercraft-path";
/// Id of the positional that collects everything after the first [`POSITIONAL_COUNT`] arguments.
const REMAINING_ARGS: &str = "hovercraft-rest";
const ARGS_AFTER_DOUBLE_DASH: &str = "hovercraft-escaped";
/// The number of arguments among which the host's global options are recognized. Each needs its own
/// positional, because clap stops looking for options inside a multi-value one.
const POSITIONAL_COUNT: usize = 32;

thread_local! {
    /// Names of our commands that the host defines itself. This can't be stored in the parser,
    /// because clap's `has_subcommand` receives only the name.
    static SHADOWED: RefCell<BTreeSet<String>> = const { RefCell::new(BTreeSet::new()) };
}

/// A command that the host's parser has recognized, with its unparsed arguments.
#[derive(Clone, Debug)]
pub struct Invocation {
    path: String,
    arguments: Vec<OsString>,
}

impl Invocation {
    /// Extracts the invocation from the matches of the command that contains the stubs. Fails if
    /// the subcommand isn't one of ours.
    pub fn from_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let Some((name, stub)) = matches.subcommand() else {
            return Err(clap::Error::raw(
                ErrorKind::MissingSubcommand,
                "a subcommand is required",
            ));
        };
        let Ok(Some(path)) = stub.try_get_one::<String>(PATH_ARG) else {
            return Err(clap::Error::raw(
                ErrorKind::InvalidSubcommand,
                format!("unrecognized subcommand '{name}'"),
            ));
        };

        let mut arguments = Vec::new();
        let levels = std::iter::successors(Some((name, stub)), |(_, level)| level.subcommand());
        for (name, level) in levels {
            arguments.push(name.into());
            for id in positional_ids().chain([REMAINING_ARGS.to_owned()]) {
                if let Some(values) = level.get_raw(&id) {
                    arguments.extend(values.map(OsStr::to_owned));
                }
            }
            if let Some(escaped) = level.get_raw(ARGS_AFTER_DOUBLE_DASH) {
                arguments.push("--".into());
                arguments.extend(escaped.map(OsStr::to_owned));
            }
        }
        Ok(Self {
            path: path.clone(),
            arguments,
        })
    }

    /// Returns what the user types before a command's name, such as `shop admin`.
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Returns the command's name followed by its arguments.
    pub fn arguments(&self) -> &[OsString] {
        &self.arguments
    }
}

/// Returns the commands to offer in a host, including the `optional` ones from enabled features.
///
/// `completions` and `manual` are omitted because they can't see the host's command line.
fn offered_commands(optional: Vec<Command>) -> impl Iterator<Item = Command> {
    all_commands(optional)
        .into_iter()
        .filter(|command| command.section() != Section::Other && !command.is_placeholder())
}

/// Whether `name` is one of our commands in the parser that this thread used last.
pub fn has_command(name: &str, optional: Vec<Command>) -> bool {
    let is_shadowed = SHADOWED.with_borrow(|names| names.contains(name));
    !is_shadowed && offered_commands(optional).any(|command| command.name() == name)
}

/// Adds a stub for each command to `host`.
///
/// `expand` must call [`expand_stub`] with the same `optional` commands. The caller supplies it
/// because clap's deferred functions can't capture.
pub fn add_stubs(
    mut host: clap::Command,
    optional: Vec<Command>,
    expand: fn(clap::Command) -> clap::Command,
) -> clap::Command {
    for command in offered_commands(optional) {
        if host.find_subcommand(command.name()).is_some() {
            mark_shadowed(command.name());
            continue;
        }

        let about = command
            .definition()
            .get_about()
            .cloned()
            .unwrap_or_default();
        let path = Arg::new(PATH_ARG)
            .long(PATH_ARG)
            .hide(true)
            .help("Internal");
        host = host.subcommand(
            clap::Command::new(command.name())
                .about(about)
                .arg(path)
                .defer(expand),
        );
    }
    host.defer(hide_shadowed_stubs)
}

fn mark_shadowed(name: &str) {
    SHADOWED.with_borrow_mut(|names| names.insert(name.to_owned()));
}

/// Hides stubs that clash with subcommands the host added later. clap can't remove a subcommand, so
/// each is replaced with an empty, hidden one under another name.
fn hide_shadowed_stubs(host: clap::Command) -> clap::Command {
    let is_stub =
        |command: &clap::Command| command.get_arguments().any(|arg| arg.get_id() == PATH_ARG);
    let host_names: BTreeSet<String> = host
        .get_subcommands()
        .filter(|command| !is_stub(command))
        .flat_map(|command| command.get_all_aliases().chain([command.get_name()]))
        .map(str::to_owned)
        .collect();

    host.mut_subcommands(|command| {
        if !is_stub(&command) || !host_names.contains(command.get_name()) {
            return command;
        }
        mark_shadowed(command.get_name());
        clap::Command::new(format!("hovercraft-{}", command.get_name())).hide(true)
    })
}

/// Gives a stub its arguments and help. This is deferred until clap reaches the stub, because only
/// then does it have its full path and the host's global options.
pub fn expand_stub(stub: clap::Command, optional: Vec<Command>) -> clap::Command {
    let name = stub.get_name().to_owned();
    let Some(command) = offered_commands(optional).find(|command| command.name() == name) else {
        return stub;
    };
    // The host may shadow this name at another level of its parser.
    SHADOWED.with_borrow_mut(|names| names.remove(&name));

    let path = match stub.get_bin_name().and_then(|full| full.rsplit_once(' ')) {
        Some((path, _)) => path.to_owned(),
        None => command_path_from_args(std::env::args_os(), &name),
    };

    // A command's usage only includes its path if it was built as a subcommand.
    let real = naming::rename_in_help(command.definition(), &path);
    let mut parent = clap::Command::new("parent")
        .bin_name(&path)
        .subcommand(real);
    parent.build();
    let real = parent
        .find_subcommand_mut(&name)
        .expect("it was just added");

    let mut our_flags = BTreeSet::new();
    collect_flags(real, &mut our_flags);
    let stub = stub
        .disable_help_flag(true)
        .disable_version_flag(our_flags.contains("--version"))
        .infer_long_args(false)
        .mut_arg(PATH_ARG, |arg| arg.default_value(path))
        .mut_args(|arg| {
            if flags(&arg).any(|flag| our_flags.contains(&flag)) {
                disable_option(arg)
            } else {
                arg
            }
        });
    mirror(stub, real)
}

/// Finds the path to command `name` in the process's arguments.
///
/// A fallback for hosts that call `build`, which expands the stubs before naming them.
fn command_path_from_args(mut arguments: impl Iterator<Item = OsString>, name: &str) -> String {
    let executable = arguments.next().unwrap_or_default();
    let executable = Path::new(&executable)
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned();

    let mut path = executable.clone();
    for argument in arguments {
        match argument.to_string_lossy().as_ref() {
            word if word == name => return path,
            // An option's value would look like a subcommand, and may be a secret.
            word if word.starts_with('-') => break,
            "help" => {}
            word => path = format!("{path} {word}"),
        }
    }
    executable
}

/// Returns all spellings of an option, such as `--help` and `-h`.
fn flags(arg: &Arg) -> impl Iterator<Item = String> {
    let longs = arg
        .get_all_aliases()
        .into_iter()
        .flatten()
        .chain(arg.get_long());
    let shorts = arg
        .get_all_short_aliases()
        .into_iter()
        .flatten()
        .chain(arg.get_short());
    longs
        .map(|long| format!("--{long}"))
        .chain(shorts.map(|short| format!("-{short}")))
}

fn collect_flags(command: &clap::Command, found: &mut BTreeSet<String>) {
    found.extend(command.get_arguments().flat_map(flags));
    for subcommand in command.get_subcommands() {
        collect_flags(subcommand, found);
    }
}

/// Renames one of the host's global options so that ours gets the value, since clap can't remove an
/// argument.
fn disable_option(arg: Arg) -> Arg {
    let long = format!("hovercraft-host-{}", arg.get_id());
    arg.long(long)
        .alias(None)
        .short(None)
        .short_alias(None)
        .hide(true)
}

fn positional_ids() -> impl Iterator<Item = String> {
    (0..POSITIONAL_COUNT).map(|index| format!("hovercraft-word-{index}"))
}

/// Makes `stub` accept any arguments, and copies the help and subcommands from `real` because the
/// host's parser handles `help cluster init` itself.
fn mirror(stub: clap::Command, real: &mut clap::Command) -> clap::Command {
    let help = help::wrap(&real.render_long_help().ansi().to_string());
    let usage = real.render_usage().to_string();

    let positional = |id: String| {
        Arg::new(id)
            .value_parser(value_parser!(OsString))
            .hide(true)
            .help("An argument of the command")
    };
    let mut stub = stub
        .override_help(help)
        .override_usage(usage.trim_start_matches("Usage: ").to_owned())
        .args(positional_ids().map(|id| positional(id).allow_hyphen_values(true)))
        .arg(
            positional(REMAINING_ARGS.to_owned())
                .num_args(1..)
                .allow_hyphen_values(true),
        )
        .arg(
            positional(ARGS_AFTER_DOUBLE_DASH.to_owned())
                .num_args(1..)
                .last(true),
        );

    // clap adds `help` to the stub by itself.
    for real in real
        .get_subcommands_mut()
        .filter(|real| real.get_name() != "help")
    {
        let about = real.get_about().cloned().unwrap_or_default();
        let subcommand = clap::Command::new(real.get_name().to_owned())
            .about(about)
            .hide(real.is_hide_set());
        stub = stub.subcommand(mirror(subcommand, real));
    }
    stub
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_path_is_found_in_the_arguments_of_the_process() {
        let path =
            |line: &str| command_path_from_args(line.split(' ').map(OsString::from), "status");
        assert_eq!(path("/bin/shop status --json"), "shop");
        assert_eq!(path("./shop admin status"), "shop admin");
        assert_eq!(path("shop --token secret status"), "shop");
        assert_eq!(path("shop help admin status"), "shop admin");
        assert_eq!(path("shop completions bash"), "shop");
    }
}
