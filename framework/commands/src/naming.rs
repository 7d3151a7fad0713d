//! Substitutes the binary's real name into messages that quote its commands.
//!
//! Most crates can't know which binary they end up in, so all messages say `hovercraft`. The real
//! name is substituted just before a message is printed.

use std::borrow::Cow;
use std::sync::OnceLock;

/// The subcommands to recognize besides `up`, including those specific to the `hovercraft` binary.
const COMMANDS: [&str; 22] = [
    "aggregator",
    "bench",
    "call",
    "cluster",
    "completions",
    "data",
    "demo",
    "doctor",
    "gateway",
    "http",
    "key",
    "kv",
    "lock",
    "manual",
    "new",
    "node",
    "record",
    "redis",
    "router",
    "sim",
    "status",
    "top",
];

static NAMES: OnceLock<Names> = OnceLock::new();

struct Names {
    path: String,
    short: String,
}

/// Sets the binary's `name`, and the `path` that the user types before a command. The two differ if
/// the commands are nested in a host's parser. Only the first call has an effect.
pub(crate) fn set_binary_name(name: &str, path: &str) {
    let short = name.rsplit(' ').next().unwrap_or_default();
    _ = NAMES.set(Names {
        path: path.to_owned(),
        short: short.to_owned(),
    });
}

/// Returns what the user types before a command, such as `hovercraft` or `shop admin`.
pub fn binary_name() -> &'static str {
    NAMES.get().map_or("hovercraft", |names| &names.path)
}

/// The binary's name as one word, for naming files and processes.
pub(crate) fn short_name() -> &'static str {
    NAMES.get().map_or("hovercraft", |names| &names.short)
}

pub(crate) fn with_binary_name(text: &str) -> Cow<'_, str> {
    rename(text, binary_name())
}

fn rename<'a>(text: &'a str, name: &str) -> Cow<'a, str> {
    const PLACEHOLDER: &str = "hovercraft ";
    if name == "hovercraft" || !text.contains(PLACEHOLDER) {
        return text.into();
    }

    let mut parts = text.split(PLACEHOLDER);
    let mut renamed = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let word = part
            .split(|c: char| !c.is_ascii_lowercase())
            .next()
            .unwrap_or_default();
        let is_command = word == "up" || COMMANDS.contains(&word);
        // Stay idempotent, even for a name such as `shop hovercraft`.
        let is_renamed = name
            .strip_suffix("hovercraft")
            .is_some_and(|start| renamed.ends_with(start));
        renamed += if is_command && !is_renamed {
            name
        } else {
            "hovercraft"
        };
        renamed.push(' ');
        renamed += part;
    }
    renamed.into()
}

/// Like [`with_binary_name`], for the help of `command` and all its subcommands.
pub(crate) fn rename_in_help(mut command: clap::Command, name: &str) -> clap::Command {
    let renamed = |text: Option<&clap::builder::StyledStr>| {
        text.map(|text| rename(&text.to_string(), name).into_owned())
    };
    if name == "hovercraft" {
        return command;
    }

    if let Some(about) = renamed(command.get_about()) {
        command = command.about(about);
    }
    if let Some(about) = renamed(command.get_long_about()) {
        command = command.long_about(about);
    }
    if let Some(help) = renamed(command.get_after_help()) {
        command = command.after_help(help);
    }
    command = command.mut_args(|mut arg| {
        if let Some(help) = renamed(arg.get_help()) {
            arg = arg.help(help);
        }
        if let Some(help) = renamed(arg.get_long_help()) {
            arg = arg.long_help(help);
        }
        arg
    });
    command.mut_subcommands(|subcommand| rename_in_help(subcommand, name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_commands_are_renamed() {
        assert_eq!(
            rename("start it with `hovercraft up --mode hovercraft`", "book"),
            "start it with `book up --mode hovercraft`"
        );
        assert_eq!(
            rename("hovercraft bench, or hovercraft sim run", "book"),
            "book bench, or book sim run"
        );
        for text in [
            "mode hovercraft and no more",
            "hovercraft uploads",
            "hovercraft",
            "",
            "the hovercraft program",
        ] {
            assert_eq!(rename(text, "book"), text);
        }
        assert_eq!(rename("`hovercraft up`", "hovercraft"), "`hovercraft up`");
    }

    #[test]
    fn renaming_twice_changes_nothing() {
        let once = rename("run `hovercraft up`", "shop hovercraft");
        assert_eq!(once, "run `shop hovercraft up`");
        assert_eq!(rename(&once, "shop hovercraft"), once);
    }
}
