//! The `sim` command, which simulates whole clusters in virtual time. A run is determined by its
//! seed, and checked against every invariant.

#![forbid(unsafe_code)]

#[cfg(feature = "mutations")]
mod guards;
#[cfg(feature = "mutations")]
mod mutants;
mod overrides;
mod recording;
mod report;
mod saved;
mod shrink;
mod single;
mod summary;
mod swarm;
mod target;
mod verdicts;

use std::process::ExitCode;

use hovercraft_commands::output::Failure;

pub use self::target::Simulations;

/// Simulate whole clusters in virtual time: real node and client code, injected faults, one seed
/// per run.
///
/// The seed determines the cluster size, mode, limits, workload and faults. A run first injects
/// faults, checking all invariants after every step. Then the faults stop, and a majority must
/// recover and answer every client. Finally, the clients' history must be linearizable. A failed
/// run is shrunk to a smaller one with the same failure.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Exit codes: 0 no failure, 1 an invariant was violated or an error was logged, 2 \
                  invalid arguments, 3 no recovery after the faults, 4 panic, 5 the history was \
                  too complex to check, 6 bounds on speed or traffic were missed (only for \
                  HovercRaft's own services).\n\n\
    Examples:\n  hovercraft sim run --seed 7                the seed also chooses the mode and the \
                  size\n  hovercraft sim run --seed 7 --mode hovercraft --with nodes=3\n  \
                  hovercraft sim replay --seed 7             repeat the run and print its last \
                  events\n  hovercraft sim replay --seed 7 --html run.html  also write a page with \
                  a diagram\n  hovercraft sim run --seed 7 --without loss,kills --with \
                  clients=1\n  hovercraft sim swarm --minutes 5           as many runs as possible \
                  in 5 minutes\n  hovercraft sim swarm --hours 12 --resume swarm.json  continue a \
                  long swarm, and save what fails\n  hovercraft sim swarm --runs 1000 --seed 1  \
                  always the same 1000 runs\n  hovercraft sim swarm --mode raft           only \
                  clusters in mode raft"
)]
struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(clap::Subcommand, Debug)]
enum Command {
    Run(single::Run),
    Replay(single::Replay),
    Swarm(swarm::Swarm),
    #[cfg(feature = "mutations")]
    Mutants(mutants::Mutants),
}

/// Returns the `sim` command, which runs the [installed](Simulations::install) simulations.
pub fn command() -> hovercraft_commands::Command {
    hovercraft_commands::Command::new("sim", |args| run(&args))
}

fn run(args: &Args) -> Result<ExitCode, Failure> {
    match &args.command {
        Command::Run(run) => run.run(),
        Command::Replay(replay) => replay.run(),
        Command::Swarm(swarm) => swarm.run(),
        #[cfg(feature = "mutations")]
        Command::Mutants(mutants) => mutants.run(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_definition_is_valid() {
        <Args as clap::Args>::augment_args(clap::Command::new("sim")).debug_assert();
    }
}
