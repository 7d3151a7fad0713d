//! The `hovercraft` binary, built as part of this package so that the tests can run it.

use std::process::ExitCode;

fn main() -> ExitCode {
    hovercraft_cli::main()
}
