//! The `hovercraft` binary: the commands that every program has, the [bundled
//! services](hovercraft_bundled), and the `kv`, `lock`, `redis` and `new` commands.
//!
//! The `release` profile does not optimise this crate. Code that runs for each request belongs
//! elsewhere, and so does the instantiation of such code if it is generic.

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

/// Runs the command that the arguments of this process name.
pub fn main() -> ExitCode {
    program("hovercraft").run()
}

/// Returns all services and commands of the `hovercraft` binary, as a program called `name`.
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

/// Adds the `redis` command. On systems where it cannot run, adds a stub that reports the reason.
fn with_redis(program: Program) -> Program {
    #[cfg(target_os = "linux")]
    if hovercraft_platform::has_linux() {
        return program.command("redis", redis::run);
    }

    /// Serve Redis clients; only on Linux.
    #[derive(clap::Args)]
    struct Ignored {
        #[arg(hide = true, allow_hyphen_values = true)]
        words: Vec<std::ffi::OsString>,
    }
    program.command("redis", |_: Ignored| {
        Err(Failure::usage(hovercraft_bundled::why_no_redis()))
    })
}
