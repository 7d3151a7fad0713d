//! `hovercraft completions` and `hovercraft manual`: the command line for shells and for `man`.

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap_complete::aot::{Shell, generate};
use hovercraft_runtime::trusted;

use crate::command_line::own_definition;
use crate::naming::program_name;
use crate::output::{Failure, say, say_bytes};

/// Print the script with which a shell completes the commands and options of this program.
#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:\n  \
        hovercraft completions bash >> ~/.bash_completion\n  \
        hovercraft completions fish | source")]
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

pub(crate) fn completions(Completions { shell }: Completions) -> Result<ExitCode, Failure> {
    // The generator panics if it cannot write, so it gets a buffer.
    let mut script = Vec::new();
    generate(shell, &mut own_definition(), program_name(), &mut script);
    say_bytes(&script);
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn pages(Pages { directory }: Pages) -> Result<ExitCode, Failure> {
    let mut program = own_definition().disable_help_subcommand(true);
    program.build();
    let written = trusted::create_directory(&directory).and_then(|()| write(&program, &directory));
    written.map_err(|error| Failure::new(format!("cannot write to {}: {error}", directory.display())))?;
    say(format_args!("wrote the pages to {}; begin with {}.1", directory.display(), program_name()));
    Ok(ExitCode::SUCCESS)
}

/// Writes the pages of a command and of its visible subcommands.
fn write(command: &clap::Command, directory: &Path) -> io::Result<()> {
    // Long names fill the header and the footer, so nothing else has room there.
    clap_mangen::Man::new(command.clone()).source(program_name()).manual(" ").date(" ").generate_to(directory)?;
    command.get_subcommands().filter(|sub| !sub.is_hide_set()).try_for_each(|sub| write(sub, directory))
}
