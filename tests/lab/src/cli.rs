//! The `lab` binary: `hovercraft` plus the project's own swarm and benchmarks.

use std::process::ExitCode;

use hovercraft::App;
use hovercraft::internal::ProgramExt;

use crate::bench::aging::Jobs;
use crate::bench::state::{PREFETCHING_ROWS, ROWS, Rows};
use crate::{bench, swarm};

/// The cargo alias that runs this build, as shown in help and replay commands.
pub const NAME: &str = if cfg!(feature = "mutations") {
    "cargo lab-mutations"
} else {
    "cargo lab"
};

const ABOUT: &str = "\
The `hovercraft` binary, plus the project's own swarm and benchmarks

Without --app, `sim` simulates a test service that exercises the whole protocol. `bench` also \
                     measures the machine, the clients, other systems, long runs, large states and \
                     the experiments of the paper.";

/// Runs the command given in this process's arguments.
pub fn main() -> ExitCode {
    hovercraft_cli::program(NAME)
        .about(ABOUT)
        .example("sim swarm --minutes 5", "look for bugs in the protocol")
        .example("bench floor", "measure the machine without any protocol")
        .simulation(swarm::registers())
        .defined_command(bench::command())
        .app(App::new("jobs", Jobs::default).about("A job queue, for `bench aging`"))
        .app(App::new(ROWS, Rows::<false>::default).about("One table, for `bench state`"))
        .app(App::new(PREFETCHING_ROWS, Rows::<true>::default).about("The same, with `prefetch`"))
        .run()
}
