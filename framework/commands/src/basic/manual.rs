//! `hovercraft completions` and `hovercraft manual`: the command line for shells and for `man`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::{fs, io};

use clap_complete::aot::{Shell, generate};
use hovercraft_config::trusted;

use crate::naming::short_name;
use crate::output::{Failure, say, say_bytes};

/// Print the script with which a shell completes the commands and options of this program.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Examples:\n  hovercraft completions bash >> ~/.bash_completion\n  hovercraft \
                  completions fish | source"
)]
pub(crate) struct Completions {
    /// The shell.
    shell: Shell,
}

/// Write a manual page for each command of this program.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:\n  hovercraft manual ~/.local/share/man/man1")]
pub(crate) struct Pages {
    /// Directory for the pages. It is created if it is missing.
    directory: PathBuf,
}

pub(crate) fn completions(
    Completions { shell }: Completions,
    mut program: clap::Command,
) -> Result<ExitCode, Failure> {
    // The generator panics if it cannot write, so it gets a buffer.
    let mut script = Vec::new();
    generate(shell, &mut program, short_name(), &mut script);
    say_bytes(&script);
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn pages(
    Pages { directory }: Pages,
    program: clap::Command,
) -> Result<ExitCode, Failure> {
    let mut program = program.disable_help_subcommand(true);
    program.build();
    let written = trusted::create_directory(&directory).and_then(|()| write(&program, &directory));
    written.map_err(|error| {
        Failure::new(format!("cannot write to {}: {error}", directory.display()))
    })?;
    say(format_args!(
        "wrote the pages to {}; begin with {}.1",
        directory.display(),
        short_name()
    ));
    Ok(ExitCode::SUCCESS)
}

/// Writes the pages of a command and of its visible subcommands.
fn write(command: &clap::Command, directory: &Path) -> io::Result<()> {
    // Long names fill the header and the footer, so nothing else has room there.
    let man = clap_mangen::Man::new(command.clone())
        .source(short_name())
        .manual(" ")
        .date(" ");
    let mut page = Vec::new();
    man.render(&mut page)?;
    fs::write(
        directory.join(man.get_filename()),
        with_usual_sections(&String::from_utf8_lossy(&page)),
    )?;
    command
        .get_subcommands()
        .filter(|sub| !sub.is_hide_set())
        .try_for_each(|sub| write(sub, directory))
}

/// Moves the paragraphs of a man page's EXTRA section into conventional sections, such as those for
/// exit codes and examples. The man page generator fills EXTRA with all help text that follows the
/// options.
fn with_usual_sections(page: &str) -> String {
    let Some((before, rest)) = page.split_once(".SH EXTRA\n") else {
        return page.to_owned();
    };
    let (extra, after) = rest.split_at(rest.find("\n.SH ").map_or(rest.len(), |at| at + 1));
    let mut exit = Vec::new();
    let mut notes = Vec::new();
    let mut examples = Vec::new();
    for paragraph in extra.trim_end().split("\n\n") {
        match paragraph.split_once('\n') {
            Some(("Example:" | "Examples:", lines)) => examples.push(lines),
            _ if paragraph.starts_with("Exit code") => exit.push(paragraph),
            _ => notes.push(paragraph),
        }
    }
    let sections = [
        ("\"EXIT STATUS\"", exit),
        ("NOTES", notes),
        ("EXAMPLES", examples),
    ]
    .map(|(name, text)| {
        if text.is_empty() {
            String::new()
        } else {
            format!(".SH {name}\n{}\n", text.join("\n\n"))
        }
    });
    [before, &sections.concat(), after].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_behind_the_options_gets_the_usual_sections() {
        let page = ".SH NAME\na\n.SH EXTRA\nExamples:\n  b\n  c\n\nKeys:\n  q\n\nExit code \
                    1.\n.SH VERSION\nv\n";
        let sorted = ".SH NAME\na\n.SH \"EXIT STATUS\"\nExit code 1.\n.SH NOTES\nKeys:\n  q\n.SH \
                      EXAMPLES\n  b\n  c\n.SH VERSION\nv\n";
        assert_eq!(with_usual_sections(page), sorted);
        assert_eq!(
            with_usual_sections(".SH EXTRA\nExample:\n  b\n"),
            ".SH EXAMPLES\n  b\n"
        );
        assert_eq!(with_usual_sections(".SH NAME\na\n"), ".SH NAME\na\n");
    }
}
