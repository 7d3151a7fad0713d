//! The `hovercraft` program, built together with its tests.

use std::process::ExitCode;

fn main() -> ExitCode {
    hovercraft_cli::main()
}
