use std::process::ExitCode;

use hovercraft_commands::output::{Failure, say, say_verbatim};
use simulator::swarm::Report;
use simulator::swarm::search::shrink::run_again;

use crate::overrides::CaseArgs;
use crate::recording::RecordingArgs;
use crate::report;
use crate::shrink::ShrinkArgs;
use crate::target::TargetArgs;

/// Simulate one run.
#[derive(clap::Args, Debug)]
pub(crate) struct Run {
    #[command(flatten)]
    selection: CaseArgs,
    #[command(flatten)]
    target: TargetArgs,
    #[command(flatten)]
    shrink: ShrinkArgs,
    /// Print the result as one JSON object.
    #[arg(long)]
    json: bool,
}

/// Replay a run and print its last events.
#[derive(clap::Args, Debug)]
pub(crate) struct Replay {
    #[command(flatten)]
    selection: CaseArgs,
    #[command(flatten)]
    target: TargetArgs,
    #[command(flatten)]
    recording: RecordingArgs,
    /// Print the result as one JSON object.
    #[arg(long)]
    json: bool,
}

impl Run {
    pub(crate) fn run(&self) -> Result<ExitCode, Failure> {
        let target = self.target.target()?;
        let case = self.selection.case(target.simulation)?;
        if !self.json {
            say(target.simulation.describe(&case));
        }

        let report = target.simulation.run(&case);
        if !self.json {
            report::print(target, &case, &report);
        }

        let shrunk = self.shrink.shrink(target, &case, &report, self.json);
        if self.json {
            say_verbatim(report::to_json(target, &case, &report, shrunk.as_ref()));
        } else if let Some(shrunk) = &shrunk {
            report::print_shrunk(target, &case, shrunk);
        }
        Ok(report::exit_code(&report.verdict))
    }
}

impl Replay {
    pub(crate) fn run(&self) -> Result<ExitCode, Failure> {
        let target = self.target.target()?;
        let case = self.selection.case(target.simulation)?;
        if !self.json {
            say(target.simulation.describe(&case));
        }

        let simulation = target.simulation;
        let (report, recording) = match self.recording.datagrams() {
            Some(datagrams) => run_again(
                simulation,
                || simulation.record(&case, datagrams),
                |(report, _)| report.has_failed(),
            ),
            None => (
                run_again(simulation, || simulation.run(&case), Report::has_failed),
                None,
            ),
        };

        if self.json {
            say_verbatim(report::to_json(target, &case, &report, None));
        } else {
            report::print_with_events(target, &case, &report);
        }
        if let Some(recording) = recording {
            self.recording.write(target, &case, &report, &recording)?;
        }
        Ok(report::exit_code(&report.verdict))
    }
}
