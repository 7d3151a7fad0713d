//! The `hovercraft` binary.

use std::process::ExitCode;

fn main() -> ExitCode {
    hovercraft_cli::main()
}
