use std::io::{self, IsTerminal};
use std::time::Duration;

use hovercraft_commands::output::{tell, tell_progress};
use r2p2::Instant;
use r2p2_udp::Clock;
use simulator::swarm::search::shrink::{Shrunk, shrink_simulation};
use simulator::swarm::{Case, Report};

use crate::target::Target;

const RUNS_MAX: u64 = 2_000;

#[derive(clap::Args, Debug)]
pub(crate) struct ShrinkArgs {
    /// Do not shrink a failed run to a smaller one with the same failure.
    #[arg(long)]
    no_shrink: bool,
    /// Time limit for shrinking, in seconds.
    #[arg(
        long,
        value_name = "SECONDS",
        default_value_t = 60,
        conflicts_with = "no_shrink"
    )]
    shrink_time: u64,
}

impl ShrinkArgs {
    /// Searches for a smaller run with the same failure. Returns `None` if the run didn't fail, or
    /// with `--no-shrink`.
    pub(crate) fn shrink(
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
        let show_progress = !silent && io::stderr().is_terminal();
        let shrunk = shrink_simulation(target.simulation, case, report, |progress| {
            if show_progress {
                tell_progress(format_args!(
                    "\rreducing the failed run: {} runs tried, {} reductions kept ",
                    progress.tried, progress.kept
                ));
            }
            let elapsed = clock.now().since(Instant::ZERO);
            progress.tried < RUNS_MAX && elapsed < Duration::from_secs(self.shrink_time)
        });
        if show_progress {
            tell("");
        }

        Some(shrunk)
    }
}
