//! `hovercraft sim`: simulates whole clusters in virtual time. One seed determines the run; every
//! invariant is checked.
//!
//! | file | contents |
//! |---|---|
//! | `one` | `sim run` and `sim replay` |
//! | `look` | their `--html` and `--pcap` |
//! | `many` | `sim swarm` |
//! | `saved` | the file of a long swarm |
//! | `mutants` | `sim mutants`, in test builds with the feature `mutations` |
//! | `guards` | `sim swarm --guards`, in the same builds |
//! | `target` | the service of the simulated clusters |
//! | `departures` | options that select a run, or change what its seed draws |
//! | `smaller` | shrinking of a failed run |
//! | `report` | output for one run |
//! | `summary` | output for a swarm |

#![forbid(unsafe_code)]

mod departures;
#[cfg(feature = "mutations")]
mod guards;
mod look;
mod many;
#[cfg(feature = "mutations")]
mod mutants;
mod one;
mod report;
mod saved;
mod smaller;
mod summary;
mod target;

use std::process::ExitCode;

use hovercraft_commands::output::Failure;

pub use self::target::Simulations;

/// Simulate whole clusters in virtual time: real node and client code, injected faults, one seed
/// per run.
///
/// The seed determines the size of the cluster, the mode, limits, workload and faults. In the first
/// phase faults occur, and all invariants are checked after every step. In the second phase the
/// faults stop, a majority must recover, and every client must get a reply. Finally the history of
/// the clients must be linearizable. A failed run is reduced to a smaller one with the same
/// failure.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Exit codes: 0 no failure, 1 an invariant was violated or an error was logged, 2 \
                  invalid arguments, 3 no recovery after the faults, 4 panic, 5 the history was \
                  too complex to check.\n\n\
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
    Run(one::Run),
    Replay(one::Replay),
    Swarm(many::Swarm),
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
