//! `sim mutants`: checks that the swarm detects deliberate mistakes in the protocol. A simulator
//! that never fails proves nothing.

use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use hovercraft_commands::output::{EXIT_FAILED, Failure, Table, grouped, say, tell, tell_progress};
use hovercraft_core::mutation::Mutation;
use r2p2::Instant;
use r2p2_udp::Clock;
use serde_json::{Value, json};
use simulator::Simulation;
use simulator::swarm::Case;
use simulator::swarm::search::mutants::{self, Hunt};

use crate::target::{Target, TargetArgs};

/// Check that the simulator detects deliberate mistakes in the protocol.
///
/// Each core takes one mutation after another, and simulates runs with it until one fails that
/// passes without it. The first run is the one that has found the mutation before. Exit code 0 only
/// if every mutation is detected.
#[derive(clap::Args, Debug)]
pub(crate) struct Mutants {
    /// Time limit per mutation in seconds, at least 1.
    #[arg(long, default_value_t = 120, value_parser = clap::value_parser!(u32).range(1..))]
    seconds_per_mutant: u32,
    /// Seed from which the seeds of all runs derive.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Do not begin with the recorded run, to see how soon the swarm finds each mutation.
    #[arg(long)]
    fresh: bool,
    /// Test only this mutation; repeat the option for several.
    #[arg(long, value_name = "NAME")]
    only: Vec<Mutation>,
    #[command(flatten)]
    target: TargetArgs,
    /// Print the result as one JSON object.
    #[arg(long)]
    json: bool,
}

/// Result of the search for a run that detects one mutation (a deliberate bug), and the wall-clock
/// time that it took.
struct Ended {
    hunt: Hunt,
    real: Duration,
}

impl Mutants {
    pub(crate) fn run(&self) -> Result<ExitCode, Failure> {
        let target = self.target.target()?;
        let mutations = if self.only.is_empty() {
            Mutation::ALL.to_vec()
        } else {
            self.only.clone()
        };
        let ended = self.hunt(target.simulation, &mutations);
        let missed = ended
            .iter()
            .filter(|ended| ended.hunt.found.is_none())
            .count();
        if self.json {
            let mutations: Vec<Value> = ended.iter().map(|ended| ended.to_json(target)).collect();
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
            ended.iter().for_each(|ended| table.row(ended.row(target)));
            say(table);
            say(format!(
                "{} of {} mutations detected (swarm with seed {})",
                ended.len() - missed,
                ended.len(),
                self.seed
            ));
        }
        Ok(ExitCode::from(if missed == 0 { 0 } else { EXIT_FAILED }))
    }

    /// Searches for a failing run of each mutation. Returns the results in the order of
    /// `mutations`.
    fn hunt(&self, simulation: &Simulation, mutations: &[Mutation]) -> Vec<Ended> {
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        let limit = Duration::from_secs(self.seconds_per_mutant.into());
        let clock = Clock::new();
        let next = AtomicUsize::new(0);
        let ended = Mutex::new(Vec::new());
        std::thread::scope(|scope| {
            for _ in 0..threads {
                scope.spawn(|| {
                    while let Some(&mutation) = mutations.get(next.fetch_add(1, Ordering::Relaxed))
                    {
                        let began = clock.now();
                        let real = || clock.now().since(began);
                        let first = simulation
                            .recorded_seed(mutation.name())
                            .filter(|_| !self.fresh);
                        let hunt = mutants::hunt(simulation, mutation, first, self.seed, |runs| {
                            self.progress(clock.now(), mutation, runs);
                            real() < limit
                        });
                        let hunted = Ended { hunt, real: real() };
                        let mut ended = ended
                            .lock()
                            .expect("no thread panics while it holds the lock");
                        ended.push(hunted);
                        if let (false, Some(hunted)) = (self.json, ended.last()) {
                            clear_progress();
                            tell(format_args!(
                                "{:>3}/{} {}",
                                ended.len(),
                                mutations.len(),
                                hunted.line()
                            ));
                        }
                    }
                });
            }
        });
        let mut ended = ended
            .into_inner()
            .expect("no thread panicked while it held the lock");
        ended.sort_by_key(|ended| {
            mutations
                .iter()
                .position(|mutation| *mutation == ended.hunt.mutation)
        });
        ended
    }

    fn progress(&self, now: Instant, mutation: Mutation, runs: u64) {
        if !self.json && io::stderr().is_terminal() && runs.is_multiple_of(8) {
            clear_progress();
            tell_progress(format_args!(
                "{:.0?}: {mutation}, {} runs",
                now.since(Instant::ZERO),
                grouped(runs)
            ));
        }
    }
}

impl Ended {
    fn found_by(&self) -> String {
        self.hunt
            .found
            .as_ref()
            .map_or("NOT DETECTED".to_owned(), |report| {
                mutants::kind(&report.verdict)
            })
    }

    fn line(&self) -> String {
        format!(
            "{}: {} after {} runs, {:.1?}",
            self.hunt.mutation,
            self.found_by(),
            grouped(self.hunt.runs),
            self.real
        )
    }

    fn replay(&self, target: Target<'_>) -> Option<String> {
        let seed = self.hunt.found.as_ref()?.seed;
        let command = target.replay_command(&Case::of(seed));
        Some(format!("{command} --mutation {}", self.hunt.mutation))
    }

    fn row(&self, target: Target<'_>) -> [String; 7] {
        let replay = self.replay(target).unwrap_or_default();
        [
            self.hunt.mutation.name().to_owned(),
            self.hunt.mutation.section().to_owned(),
            self.found_by(),
            grouped(self.hunt.runs),
            format!("{:.1} s", self.hunt.time.as_secs_f64()),
            format!("{:.1} s", self.real.as_secs_f64()),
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
            "replay": self.replay(target),
            "runs": hunt.runs,
            "virtual_seconds": hunt.time.as_secs_f64(),
            "real_seconds": self.real.as_secs_f64(),
        })
    }
}

fn clear_progress() {
    if io::stderr().is_terminal() {
        tell_progress("\r\x1b[K");
    }
}
