//! The `lab` binary, which `cargo lab` runs.

use std::process::ExitCode;

fn main() -> ExitCode {
    lab::cli::main()
}
