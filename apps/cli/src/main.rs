//! The `hovercraft` program.

use std::process::ExitCode;

fn main() -> ExitCode {
    hovercraft_cli::main()
}
