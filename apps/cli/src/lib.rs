//! The `hovercraft` binary: the standard commands, the [bundled services](hovercraft_bundled), and
//! the `kv`, `lock`, `redis` and `new` commands.
//!
//! The `release` profile doesn't optimize this crate, so per-request code must be defined and
//! instantiated elsewhere.

mod kv;
mod lock;
mod new;
#[cfg(target_os = "linux")]
mod redis;

use std::process::ExitCode;

use hovercraft::Program;
use hovercraft::command::Failure;
use hovercraft::internal::ProgramExt;
use hovercraft_commands::{Command, Section};

const ABOUT: &str = "\
Replicated, linearizable, fault-tolerant services over UDP

Start with `hovercraft demo`: it runs three nodes on this machine, kills the leader under load, \
                     and checks that nothing was lost.";

/// Runs the command given on the command line.
pub fn main() -> ExitCode {
    program("hovercraft").run()
}

/// Builds a [`Program`] called `name` with all of the binary's services and commands.
pub fn program(name: &str) -> Program {
    let program = hovercraft_bundled::add_to(Program::new(name))
        .about(ABOUT)
        .version(concat!(
            env!("CARGO_PKG_VERSION"),
            ", commit ",
            env!("HOVERCRAFT_COMMIT")
        ))
        .example("demo", "kill the leader under load and check the results")
        .example("up", "run 3 nodes on this machine until Ctrl-C")
        .example("kv set greeting hello", "in a second terminal")
        .example("kv get greeting", "")
        .example("status", "")
        .command("kv", kv::run)
        .defined_command(Command::new("new", new::run).in_section(Section::Develop))
        .command("lock", lock::run);
    with_redis(program)
}

/// Adds the `redis` command, or a stub that explains why it's unavailable.
fn with_redis(program: Program) -> Program {
    #[cfg(target_os = "linux")]
    if hovercraft_platform::has_linux() {
        return program.command("redis", redis::run);
    }

    /// Serve Redis clients (Linux only).
    #[derive(clap::Args)]
    struct Ignored {
        #[arg(hide = true, allow_hyphen_values = true)]
        words: Vec<std::ffi::OsString>,
    }
    program.command("redis", |_: Ignored| {
        Err(Failure::usage(hovercraft_bundled::why_no_redis()))
    })
}
