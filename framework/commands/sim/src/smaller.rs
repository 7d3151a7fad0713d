//! Reduces a failed run to a smaller one, within limits.

use std::io::{self, IsTerminal};
use std::time::Duration;

use hovercraft_commands::output::{tell, tell_progress};
use r2p2::Instant;
use r2p2_udp::Clock;
use simulator::swarm::search::shrink::{Shrunk, shrink_simulation};
use simulator::swarm::{Case, Report};

use crate::target::Target;

/// Maximum number of simulation runs that are tried while shrinking a failed run to a smaller one.
const RUNS_MAX: u64 = 2_000;

/// Options of the reduction.
#[derive(clap::Args, Debug)]
pub(crate) struct ShrinkArgs {
    /// Do not reduce a failed run to a smaller one with the same failure.
    #[arg(long)]
    no_shrink: bool,
    /// Time limit for the reduction in seconds.
    #[arg(
        long,
        value_name = "SECONDS",
        default_value_t = 60,
        conflicts_with = "no_shrink"
    )]
    shrink_time: u64,
}

impl ShrinkArgs {
    /// Returns the smallest run with the same failure that a limited search finds. `None` if the
    /// run did not fail, or with `--no-shrink`.
    pub(crate) fn of(
        &self,
        target: Target<'_>,
        case: &Case,
        report: &Report,
        silent: bool,
    ) -> Option<Shrunk> {
        if self.no_shrink || !report.has_failed() {
            return None;
        }
        let clock = Clock::new();
        let shows = !silent && io::stderr().is_terminal();
        let shrunk = shrink_simulation(target.simulation, case, report, |progress| {
            if shows {
                tell_progress(format_args!(
                    "\rreducing the failed run: {} runs tried, {} reductions kept ",
                    progress.tried, progress.kept
                ));
            }
            let spent = clock.now().since(Instant::ZERO);
            progress.tried < RUNS_MAX && spent < Duration::from_secs(self.shrink_time)
        });
        if shows {
            tell("");
        }
        Some(shrunk)
    }
}
