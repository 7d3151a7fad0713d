//! The JSON file that lets a long swarm be resumed.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use hovercraft_commands::output::Failure;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use simulator::swarm::{Case, Report};

use crate::target::Target;

/// Failed runs beyond this many are only counted.
const FAILED_MAX: usize = 1_000;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct SavedSwarm {
    #[serde(skip)]
    path: PathBuf,
    seed: u64,
    /// The options that select the runs, including `--app`.
    overrides: String,
    /// The lowest run number that hasn't finished, where a resumed swarm continues.
    next: u64,
    /// Runs after `next` that have already finished.
    #[serde(skip)]
    ended: BTreeSet<u64>,
    failed_count: u64,
    failed: Vec<Value>,
}

impl SavedSwarm {
    /// Loads the swarm from `path`, which must match `seed` and `options`, or starts a new one if
    /// the file doesn't exist.
    pub(crate) fn open(
        path: &Path,
        seed: Option<u64>,
        options: &str,
        default_seed: u64,
    ) -> Result<Self, Failure> {
        let path = path.to_owned();
        let overrides = options.to_owned();
        let display_path = path.display().to_string();
        let text = match hovercraft_config::trusted::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let new = Self {
                    path,
                    seed: seed.unwrap_or(default_seed),
                    overrides,
                    ..Self::default()
                };
                new.save()?;
                return Ok(new);
            }
            Err(error) => return Err(Failure::new(format!("cannot read {display_path}: {error}"))),
        };

        let malformed = |_| {
            Failure::usage(format!(
                "{display_path} is not a saved swarm; choose another file name"
            ))
        };
        let saved = Self {
            path,
            ..serde_json::from_str(&text).map_err(malformed)?
        };

        if seed.is_some_and(|seed| seed != saved.seed) || saved.overrides != overrides {
            return Err(
                Failure::usage(format!("{display_path} belongs to another swarm")).todo(format!(
                    "It was started with `--seed {}{}`. Use these options, or another file.",
                    saved.seed, saved.overrides
                )),
            );
        }
        Ok(saved)
    }

    pub(crate) fn seed(&self) -> u64 {
        self.seed
    }

    pub(crate) fn next(&self) -> u64 {
        self.next
    }

    pub(crate) fn failed_count(&self) -> u64 {
        self.failed_count
    }

    /// Records a finished run, and saves immediately if it failed.
    pub(crate) fn record(
        &mut self,
        target: Target<'_>,
        number: u64,
        failed: Option<(&Case, &Report)>,
    ) -> Result<(), Failure> {
        self.ended.insert(number);
        while self.ended.remove(&self.next) {
            self.next += 1;
        }

        let Some((case, report)) = failed else {
            return Ok(());
        };
        let replay = target.replay_command(case);
        // A resumed swarm may repeat runs that had finished out of order.
        if self.failed.iter().any(|entry| entry["replay"] == replay) {
            return Ok(());
        }

        self.failed_count += 1;
        if self.failed.len() < FAILED_MAX {
            self.failed.push(json!({
                "replay": replay,
                "verdict": report.verdict.name(),
                "detail": report.verdict.to_string(),
            }));
        }
        self.save()
    }

    pub(crate) fn save(&self) -> Result<(), Failure> {
        let json = json!(self);
        let temporary = self.path.with_extension("part");
        hovercraft_config::trusted::write(&temporary, format!("{json:#}\n"))
            .and_then(|()| std::fs::rename(&temporary, &self.path))
            .map_err(|error| Failure::new(format!("cannot write {}: {error}", self.path.display())))
    }
}

#[cfg(test)]
mod tests {
    use simulator::swarm;

    use super::*;

    #[test]
    fn a_swarm_continues_where_it_ended_and_keeps_failed_runs() {
        let path =
            std::env::temp_dir().join(format!("hovercraft-swarm-{}.json", std::process::id()));
        let registers = crate::target::registers();
        let target = Target::new(&registers);
        let mut saved = SavedSwarm::open(&path, None, "", 7).expect("the file is new");
        let case = Case::of(3);
        let report = registers.run(&Case::of(swarm::seed_of(1, 1)));

        saved.record(target, 1, None).expect("nothing is written");
        assert_eq!(saved.next(), 0);
        saved
            .record(target, 0, Some((&case, &report)))
            .expect("the directory is writable");

        let again = SavedSwarm::open(&path, None, "", 8).expect("the file is valid");
        assert_eq!(
            (
                again.seed(),
                again.next(),
                again.failed_count(),
                again.failed.len()
            ),
            (7, 2, 1, 1)
        );

        assert!(
            SavedSwarm::open(&path, Some(8), "", 8).is_err(),
            "another seed"
        );
        assert!(
            SavedSwarm::open(&path, None, " --app locks", 8).is_err(),
            "another service"
        );

        std::fs::write(&path, "[]").expect("the directory is writable");
        assert!(SavedSwarm::open(&path, None, "", 8).is_err(), "not a swarm");
        std::fs::remove_file(&path).expect("the file exists");
    }
}
