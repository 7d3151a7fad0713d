use std::io::{self, IsTerminal, Write as _};
use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue, ErrorKind};

use crate::catalog::catalog;
use crate::definition::{Command, Section};
use crate::naming::binary_name;
use crate::output;

struct Row {
    section: Section,
    name: &'static str,
    about: String,
}

/// Groups the commands in the help by section.
///
/// clap only supports one heading for subcommands, so this replaces its list with a template.
pub(super) fn with_sections(program: clap::Command, commands: &[Command]) -> clap::Command {
    let mut rows = Vec::new();
    for command in commands {
        if let Some(shown) = program
            .find_subcommand(command.name())
            .filter(|found| !found.is_hide_set())
        {
            let about = shown
                .get_about()
                .map(ToString::to_string)
                .unwrap_or_default();
            rows.push(Row {
                section: command.section(),
                name: command.name(),
                about,
            });
        }
    }
    // clap only adds this command while parsing.
    rows.push(Row {
        section: Section::Other,
        name: "help",
        about: "Print this message, or the help for a command".to_owned(),
    });

    let header = *program.get_styles().get_header();
    let literal = *program.get_styles().get_literal();
    let width = rows.iter().map(|row| row.name.len()).max().unwrap_or(0);
    let mut sections = Vec::new();
    for rows in rows.chunk_by(|row, next| row.section == next.section) {
        let mut text = format!("{header}{}:{header:#}", heading(rows[0].section));
        for Row { name, about, .. } in rows {
            text += &format!("\n  {literal}{name:<width$}{literal:#}  {about}");
        }
        sections.push(text);
    }

    // Keep the list in the template: with `wrap_help`, clap would wrap it and break the columns.
    let head = "{about-with-newline}\n{usage-heading} {usage}";
    let options = format!("{header}Options:{header:#}\n{{options}}{{after-help}}");
    program.help_template(format!("{head}\n\n{}\n\n{options}", sections.join("\n\n")))
}

const fn heading(section: Section) -> &'static str {
    match section {
        Section::Try => "Try",
        Section::Develop => "Develop",
        Section::Run => "Run",
        Section::Operate => "Operate",
        Section::Other => "Other",
    }
}

pub(super) fn examples() -> String {
    let catalog = catalog();
    let built_in = [
        ("up", "run 3 nodes on this machine until Ctrl-C"),
        ("status", "show the state of every node"),
    ];
    let mut examples: Vec<(&str, &str)> = catalog
        .examples
        .iter()
        .map(|(arguments, description)| (arguments.as_str(), description.as_str()))
        .collect();
    if examples.is_empty() {
        examples.extend(built_in);
    }

    let lines = examples.iter().map(|(arguments, description)| {
        let command = format!("{} {arguments}", binary_name());
        format!("  {command:<35}  {description}")
            .trim_end()
            .to_owned()
    });
    format!(
        "Examples:\n{}\n\nExit codes: 0 success, 1 the command or a check failed, 2 invalid \
         arguments or configuration.",
        lines.collect::<Vec<_>>().join("\n")
    )
}

pub(super) fn explain_usage(message: clap::Error) -> ExitCode {
    if !message.use_stderr() {
        output::say_bytes(render_help(&message, &io::stdout()).as_bytes());
        return ExitCode::SUCCESS;
    }

    if message.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand {
        let help = render_help(&message, &io::stderr());
        _ = io::stderr().write_all(help.as_bytes());
    } else {
        _ = with_tip(with_escaped_arguments(message)).print();
    }
    output::EXIT_USAGE.into()
}

/// Escapes the arguments that `error` quotes. Clap prints them as they are, between its colours.
fn with_escaped_arguments(mut error: clap::Error) -> clap::Error {
    for kind in [
        ContextKind::InvalidSubcommand,
        ContextKind::InvalidArg,
        ContextKind::InvalidValue,
    ] {
        let Some(ContextValue::String(argument)) = error.get(kind) else {
            continue;
        };
        let escaped = hovercraft_config::text::escape(argument).to_string();
        if escaped != *argument {
            error.insert(kind, ContextValue::String(escaped));
            // A tip may repeat the argument.
            error.remove(ContextKind::Suggested);
        }
    }
    error
}

fn render_help(message: &clap::Error, stream: &impl IsTerminal) -> String {
    let text = message.render();
    let has_colours = stream.is_terminal() && std::env::var_os("NO_COLOR").is_none();
    let text = if has_colours {
        text.ansi().to_string()
    } else {
        text.to_string()
    };
    wrap(&text)
}

/// Wraps to the terminal's width, capped at 100 columns for readability.
pub(super) fn wrap(help: &str) -> String {
    output::wrap_text(help, output::terminal_width().min(100))
}

/// Suggests the right command for likely guesses, such as `cluster members` or names from other
/// systems.
pub(super) fn with_tip(mut error: clap::Error) -> clap::Error {
    let Some(ContextValue::String(name)) = error.get(ContextKind::InvalidSubcommand) else {
        return error;
    };

    let program = binary_name();
    let tip = match name.as_str() {
        "status" | "members" | "member" | "endpoint" | "health" => {
            format!("`{program} status` shows the members and their state")
        }
        "init" | "backup" | "restore" | "snapshot" => {
            format!("a similar command exists: `{program} cluster {name}`")
        }
        _ => return error,
    };
    error.insert(
        ContextKind::Suggested,
        ContextValue::StyledStrs(vec![tip.into()]),
    );
    error
}
