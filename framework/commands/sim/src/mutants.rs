//! `sim mutants`: checks that the swarm finds injected bugs, since a simulator that never fails
//! proves nothing.

use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use hovercraft_commands::output::{
    EXIT_FAILED, Failure, Table, group_digits, say, tell, tell_progress,
};
use hovercraft_core::mutation::Mutation;
use r2p2::Instant;
use r2p2_udp::Clock;
use serde_json::{Value, json};
use simulator::Simulation;
use simulator::swarm::Case;
use simulator::swarm::search::mutants::{self, Hunt};

use crate::target::{Target, TargetArgs};

/// Check that the simulator detects injected protocol bugs.
///
/// For each mutant, simulates runs on one core until a run fails that passes without it, starting
/// with the run that found it before. Exits with 0 only if every mutant is detected.
#[derive(clap::Args, Debug)]
pub(crate) struct Mutants {
    /// Time limit per mutant in seconds, at least 1.
    #[arg(long, default_value_t = 120, value_parser = clap::value_parser!(u32).range(1..))]
    seconds_per_mutant: u32,
    /// Seed that all run seeds are derived from.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Skip the recorded run, to see how quickly the swarm finds each mutant.
    #[arg(long)]
    fresh: bool,
    /// Test only this mutant. May be repeated.
    #[arg(long, value_name = "NAME")]
    only: Vec<Mutation>,
    #[command(flatten)]
    target: TargetArgs,
    /// Print the result as one JSON object.
    #[arg(long)]
    json: bool,
}

struct TimedHunt {
    hunt: Hunt,
    wall_time: Duration,
}

impl Mutants {
    pub(crate) fn run(&self) -> Result<ExitCode, Failure> {
        let target = self.target.target()?;
        let mutations = if self.only.is_empty() {
            Mutation::ALL.to_vec()
        } else {
            self.only.clone()
        };

        let hunts = self.hunt_all(target.simulation, &mutations);
        let missed = hunts
            .iter()
            .filter(|timed| timed.hunt.found.is_none())
            .count();

        if self.json {
            let mutations: Vec<Value> = hunts.iter().map(|timed| timed.to_json(target)).collect();
            say(json!({ "seed": self.seed, "mutations": mutations, "missed": missed }));
        } else {
            let mut table = Table::new(&[
                "mutation",
                "breaks",
                "detected by",
                "runs",
                "virtual",
                "real",
                "replay with: hovercraft",
            ]);
            for timed in &hunts {
                table.row(timed.table_row(target));
            }
            say(table);
            say(format!(
                "{} of {} mutations detected (swarm with seed {})",
                hunts.len() - missed,
                hunts.len(),
                self.seed
            ));
        }
        Ok(ExitCode::from(if missed == 0 { 0 } else { EXIT_FAILED }))
    }

    /// Searches for a failing run for each of `mutations`, in parallel, and returns the results in
    /// the same order.
    fn hunt_all(&self, simulation: &Simulation, mutations: &[Mutation]) -> Vec<TimedHunt> {
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        let clock = Clock::new();
        let next_index = AtomicUsize::new(0);
        let hunts = Mutex::new(Vec::new());

        let work = || {
            while let Some(&mutation) = mutations.get(next_index.fetch_add(1, Ordering::Relaxed)) {
                let timed = self.hunt(simulation, mutation, &clock);
                let mut hunts = hunts
                    .lock()
                    .expect("no thread panics while it holds the lock");
                if !self.json {
                    clear_progress();
                    let done = hunts.len() + 1;
                    tell(format_args!(
                        "{done:>3}/{} {}",
                        mutations.len(),
                        timed.progress_line()
                    ));
                }
                hunts.push(timed);
            }
        };
        std::thread::scope(|scope| {
            for _ in 0..threads {
                scope.spawn(work);
            }
        });

        let mut hunts = hunts
            .into_inner()
            .expect("no thread panicked while it held the lock");
        hunts.sort_by_key(|timed| {
            mutations
                .iter()
                .position(|mutation| *mutation == timed.hunt.mutation)
        });
        hunts
    }

    /// Searches for a run that fails with `mutation`, until the time limit.
    fn hunt(&self, simulation: &Simulation, mutation: Mutation, clock: &Clock) -> TimedHunt {
        let limit = Duration::from_secs(self.seconds_per_mutant.into());
        let started = clock.now();
        let recorded_seed = if self.fresh {
            None
        } else {
            simulation.recorded_seed(mutation.name())
        };

        let hunt = mutants::hunt(simulation, mutation, recorded_seed, self.seed, |runs| {
            self.show_progress(clock.now(), mutation, runs);
            clock.now().since(started) < limit
        });
        TimedHunt {
            hunt,
            wall_time: clock.now().since(started),
        }
    }

    fn show_progress(&self, now: Instant, mutation: Mutation, runs: u64) {
        const RUNS_PER_UPDATE: u64 = 8;

        if !self.json && io::stderr().is_terminal() && runs.is_multiple_of(RUNS_PER_UPDATE) {
            clear_progress();
            tell_progress(format_args!(
                "{:.0?}: {mutation}, {} runs",
                now.since(Instant::ZERO),
                group_digits(runs)
            ));
        }
    }
}

impl TimedHunt {
    fn found_by(&self) -> String {
        match &self.hunt.found {
            Some(report) => mutants::kind(&report.verdict),
            None => "NOT DETECTED".to_owned(),
        }
    }

    fn progress_line(&self) -> String {
        format!(
            "{}: {} after {} runs, {:.1?}",
            self.hunt.mutation,
            self.found_by(),
            group_digits(self.hunt.runs),
            self.wall_time
        )
    }

    fn replay_command(&self, target: Target<'_>) -> Option<String> {
        let seed = self.hunt.found.as_ref()?.seed;
        let command = target.replay_command(&Case::of(seed));
        Some(format!("{command} --mutation {}", self.hunt.mutation))
    }

    fn table_row(&self, target: Target<'_>) -> [String; 7] {
        let replay = self.replay_command(target).unwrap_or_default();
        [
            self.hunt.mutation.name().to_owned(),
            self.hunt.mutation.section().to_owned(),
            self.found_by(),
            group_digits(self.hunt.runs),
            format!("{:.1} s", self.hunt.time.as_secs_f64()),
            format!("{:.1} s", self.wall_time.as_secs_f64()),
            replay.trim_start_matches("hovercraft ").to_owned(),
        ]
    }

    fn to_json(&self, target: Target<'_>) -> Value {
        let hunt = &self.hunt;
        let found = self.hunt.found.as_ref();
        json!({
            "mutation": hunt.mutation.name(),
            "section": hunt.mutation.section(),
            "description": hunt.mutation.description(),
            "found": found.is_some(),
            "found_by": found.map(|report| mutants::kind(&report.verdict)),
            "detail": found.map(|report| report.verdict.to_string()),
            "seed": found.map(|report| report.seed),
            "trace": found.map(|report| format!("{:016x}", report.trace)),
            "replay": self.replay_command(target),
            "runs": hunt.runs,
            "virtual_seconds": hunt.time.as_secs_f64(),
            "real_seconds": self.wall_time.as_secs_f64(),
        })
    }
}

fn clear_progress() {
    if io::stderr().is_terminal() {
        tell_progress("\r\x1b[K");
    }
}
