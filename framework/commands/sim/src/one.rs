//! `sim run` and `sim replay`: a single run.

use std::process::ExitCode;

use hovercraft_commands::output::{Failure, say};
use simulator::swarm::Report;
use simulator::swarm::search::shrink::run_again;

use crate::departures::CaseArgs;
use crate::look::RecordingArgs;
use crate::report;
use crate::smaller::ShrinkArgs;
use crate::target::TargetArgs;

/// Simulate one run.
#[derive(clap::Args, Debug)]
pub(crate) struct Run {
    #[command(flatten)]
    selection: CaseArgs,
    #[command(flatten)]
    target: TargetArgs,
    #[command(flatten)]
    smaller: ShrinkArgs,
    /// Print the result as one JSON object.
    #[arg(long)]
    json: bool,
}

/// Repeat a run, and print its last events.
#[derive(clap::Args, Debug)]
pub(crate) struct Replay {
    #[command(flatten)]
    selection: CaseArgs,
    #[command(flatten)]
    target: TargetArgs,
    #[command(flatten)]
    look: RecordingArgs,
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
            report::tell(target, &case, &report, false);
        }
        let shrunk = self.smaller.of(target, &case, &report, self.json);
        match shrunk {
            shrunk if self.json => say(report::to_json(target, &case, &report, shrunk.as_ref())),
            Some(shrunk) => report::tell_shrunk(target, &case, &shrunk),
            None => {}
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
        let (report, recording) = match self.look.datagrams() {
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
            say(report::to_json(target, &case, &report, None));
        } else {
            report::tell(target, &case, &report, true);
        }
        if let Some(recording) = recording {
            self.look.write(target, &case, &report, &recording)?;
        }
        Ok(report::exit_code(&report.verdict))
    }
}
