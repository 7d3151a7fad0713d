//! The JSON file that lets a long swarm be resumed.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use hovercraft_commands::output::Failure;
use serde::{Deserialize, Serialize};
use serde_json::json;
use simulator::swarm::Verdict;

use crate::verdicts::Verdicts;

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
    verdicts: Verdicts,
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

    pub(crate) fn verdicts(&self) -> &Verdicts {
        &self.verdicts
    }

    /// Records a finished run, and saves immediately unless it was clean.
    pub(crate) fn record(
        &mut self,
        number: u64,
        seed: u64,
        verdict: &Verdict,
    ) -> Result<(), Failure> {
        self.ended.insert(number);
        while self.ended.remove(&self.next) {
            self.next += 1;
        }

        if *verdict == Verdict::Clean {
            return Ok(());
        }
        self.verdicts.add(seed, verdict);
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
    use super::*;

    #[test]
    fn a_swarm_continues_where_it_ended_and_keeps_failed_runs() {
        let path =
            std::env::temp_dir().join(format!("hovercraft-swarm-{}.json", std::process::id()));
        let mut saved = SavedSwarm::open(&path, None, "", 7).expect("the file is new");
        let stall = Verdict::Liveness("there is no leader".to_owned());
        let late = Verdict::MissedBound("there is no leader yet".to_owned());
        let writable = "the directory is writable";

        saved.record(1, 11, &Verdict::Clean).expect(writable);
        assert_eq!(saved.next(), 0);
        saved.record(0, 10, &stall).expect(writable);
        saved.record(3, u64::MAX, &late).expect(writable);

        // Run 2 never finished, so run 3 is repeated.
        let mut again = SavedSwarm::open(&path, None, "", 8).expect("the file is valid");
        assert_eq!((again.seed(), again.next()), (7, 2));
        again.record(2, 12, &late).expect(writable);
        again.record(3, u64::MAX, &late).expect(writable);
        let verdicts = again.verdicts();
        assert_eq!(
            (again.next(), verdicts.failed(), verdicts.missed_bounds()),
            (4, 1, 2)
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
