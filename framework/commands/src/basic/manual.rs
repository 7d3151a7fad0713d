use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::{fs, io};

use clap_complete::aot::{Shell, generate};
use hovercraft_config::trusted;

use crate::naming::short_name;
use crate::output::{Failure, say, say_bytes};

/// Print a shell completion script.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:\n  \
    hovercraft completions bash >> ~/.bash_completion\n  \
    hovercraft completions fish | source")]
pub(crate) struct Completions {
    /// Shell to generate the script for.
    shell: Shell,
}

/// Write a man page for each command.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:\n  hovercraft manual ~/.local/share/man/man1")]
pub(crate) struct Pages {
    /// Output directory, which is created if needed.
    directory: PathBuf,
}

pub(crate) fn completions(
    Completions { shell }: Completions,
    mut program: clap::Command,
) -> Result<ExitCode, Failure> {
    // The generator panics on a write error, so give it a buffer.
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
    let written =
        trusted::create_directory(&directory).and_then(|()| write_pages(&program, &directory));
    written.map_err(|error| {
        Failure::new(format!("cannot write to {}: {error}", directory.display()))
    })?;

    say(format_args!(
        "wrote the pages to {}; start with {}.1",
        directory.display(),
        short_name()
    ));
    Ok(ExitCode::SUCCESS)
}

fn write_pages(command: &clap::Command, directory: &Path) -> io::Result<()> {
    // Leave the manual's name and the date blank, so that long command names fit in the header and
    // footer.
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

    for subcommand in command.get_subcommands().filter(|sub| !sub.is_hide_set()) {
        write_pages(subcommand, directory)?;
    }
    Ok(())
}

/// Splits the EXTRA section, where the generator puts all `after_help` text, into the conventional
/// EXIT STATUS, NOTES and EXAMPLES sections.
fn with_usual_sections(page: &str) -> String {
    let Some((before, rest)) = page.split_once(".SH EXTRA\n") else {
        return page.to_owned();
    };
    let extra_len = rest
        .find("\n.SH ")
        .map_or(rest.len(), |newline| newline + 1);
    let (extra, after) = rest.split_at(extra_len);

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
