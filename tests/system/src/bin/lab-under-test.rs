//! The `lab` binary, built together with its tests.

use std::process::ExitCode;

fn main() -> ExitCode {
    lab::cli::main()
}
