//! Generates a random history of calls for the service's current version, and records their
//! results.

use std::time::Duration;

use hovercraft_core::{ClientId, SessionEnd};
use r2p2::Instant;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use super::recording::{Part, Recording, Step};
use super::replay::{Course, is_same, replay};
use super::trial::{COPIES, Candidate, Trial, panic_among, write};
use crate::output::Failure;
use crate::replica::{Call, Replica};
use crate::requests::{Draw, missing_requests};

/// Number of parts in the random history of calls that is recorded for a service version, to test
/// later code against. Each part ends with a snapshot.
const PARTS: usize = 2;

/// Maximum number of log entries in one part of the random call history that is recorded to test
/// later versions of a service. Each part ends with a snapshot.
const PART_ENTRIES_MAX: usize = 120;

/// A recorded test history consists of parts, each of which ends with a snapshot. Once a part has
/// this many log entries, it ends as soon as the service has a pending timer. The snapshot then
/// contains a timer.
const PART_ENTRIES_MIN: usize = 100;

/// Size limit in bytes for the text of the service calls recorded between two snapshots. When it is
/// reached, that part of the recorded history ends early.
const PART_BYTES_MAX: usize = 16_000;

/// Number of clients. Each has at most one session at a time.
const CLIENTS: usize = 3;

/// Maximum time by which a generated history jumps ahead to fire a timer. A service may set a timer
/// in the far future to mean "never".
const WAIT_MAX: Duration = Duration::from_secs(400 * 24 * 3600);

/// Generates a random history of calls for the service's current version, and records their
/// results. `requests` generates the clients' requests. With `None`, they are random values of the
/// request type.
///
/// # Errors
/// If the service's version and types cannot be described, or no request can be generated. Also if
/// the service panics in a write, or is not deterministic.
pub(super) fn draw(
    candidate: &Candidate,
    name: &str,
    requests: Option<&Draw>,
) -> Result<Recording, Failure> {
    let versions = candidate.versions(name).map_err(cannot_record)?;
    let own = versions.own();
    let trial = Trial::new(candidate, own, own);
    let mut log = Log {
        candidate,
        requests,
        trial: &trial,
        replica: trial.start(),
        rng: SmallRng::seed_from_u64(1),
        index: 0,
        now: Instant::ZERO,
        sessions: [None; CLIENTS],
        ends: [SessionEnd::Evicted, SessionEnd::Expired, SessionEnd::Closed],
    };
    let parts = (0..PARTS).map(|_| log.part()).collect::<Result<_, _>>()?;
    let mut recording = Recording {
        descriptor: (**own).clone(),
        parts,
    };
    drop_varying_reads(&trial, &mut recording);
    replay(candidate, name, &recording).map_err(|finding| {
        cannot_record("the same code gives other results when it executes the history again")
            .means(finding.what)
            .todo(
                "A service may depend only on its state, the request and the context, and its \
                 snapshot must contain the whole state. Look for the order of a HashMap, a clock, \
                 random numbers, a global variable, or `#[serde(skip)]`.",
            )
    })?;
    Ok(recording)
}

fn cannot_record(why: impl std::fmt::Display) -> Failure {
    Failure::new(format!("cannot record this version: {why}"))
}

/// Removes from `recording` the reads to which different instances of the service give different
/// replies. Such reads are legal: only one node executes a read, so the reply may depend on the
/// iteration order of a `HashMap`.
fn drop_varying_reads(trial: &Trial<'_>, recording: &mut Recording) {
    let mut varying = Vec::new();
    for course in [Course::Whole; COPIES]
        .into_iter()
        .chain(Course::all(recording))
    {
        // The replay that follows reports every other problem.
        _ = course.run(trial, recording, &mut |replica, step| {
            if !is_same(&trial.execute(replica, step), &step.facts) {
                varying.push(step.index);
            }
            Ok(())
        });
    }
    for part in &mut recording.parts {
        part.steps
            .retain(|step| !(matches!(step.call, Call::Read(_)) && varying.contains(&step.index)));
    }
}

/// A simulated log of random entries, and the copy of the service that executes it.
struct Log<'a> {
    candidate: &'a Candidate,
    requests: Option<&'a Draw>,
    trial: &'a Trial<'a>,
    replica: Replica,
    rng: SmallRng,
    /// Index of the last entry generated for this simulated log. The field `now` is that entry's
    /// timestamp.
    index: u64,
    now: Instant,
    sessions: [Option<ClientId>; CLIENTS],
    /// The reasons for which sessions end, used in rotation. A history ends only a few sessions, so
    /// a random choice could miss a reason.
    ends: [SessionEnd; 3],
}

impl Log<'_> {
    /// Generates random log entries, executes them, and then takes a snapshot of the service.
    /// Returns the resulting calls of the service and the snapshot, which form one part of a
    /// recorded test history.
    fn part(&mut self) -> Result<Part, Failure> {
        let mut steps = Vec::new();
        let mut bytes = 0;
        for entries in 1..=PART_ENTRIES_MAX {
            let first = steps.len();
            self.entry(&mut steps)?;
            bytes += steps[first..]
                .iter()
                .map(|step| step.to_string().len())
                .sum::<usize>();
            if bytes >= PART_BYTES_MAX
                || (entries >= PART_ENTRIES_MIN && self.next_timer().is_some())
            {
                break;
            }
        }
        let snapshot = write(&self.replica).map_err(cannot_record)?;
        let text = self
            .candidate
            .state_value(&snapshot)
            .map(|state| state.short())
            .unwrap_or_default();
        Ok(Part {
            steps,
            snapshot,
            text,
        })
    }

    /// Generates a random log entry and executes it, after the service's timers that are due by its
    /// time. Appends each call of the service to `steps`.
    fn entry(&mut self, steps: &mut Vec<Step>) -> Result<(), Failure> {
        self.index += 1;
        self.now = self.next_time();
        while let Some((_, id)) = self.next_timer().filter(|(at, _)| *at <= self.now) {
            steps.push(self.execute(None, Call::Timer(id), String::new())?);
            self.index += 1;
        }
        let number = self.rng.random_range(0..CLIENTS);
        steps.push(match self.sessions[number] {
            None => {
                let client = *self.sessions[number].insert(ClientId(self.index));
                self.execute(None, Call::SessionOpened(client), String::new())?
            }
            Some(client) if self.rng.random_ratio(1, 25) => {
                self.sessions[number] = None;
                self.ends.rotate_left(1);
                self.execute(
                    None,
                    Call::SessionClosed(client, self.ends[0]),
                    String::new(),
                )?
            }
            Some(client) => {
                let request = match self.requests {
                    Some(draw) => draw(&mut self.rng, number as u64).1,
                    None => self
                        .candidate
                        .draw(&mut self.rng)
                        .map_err(|_| missing_requests("record"))?,
                };
                let call = self.replica.classify(self.candidate.version(), &request);
                self.execute(Some(client), call, self.candidate.request_text(&request))?
            }
        });
        Ok(())
    }

    fn next_timer(&self) -> Option<(Instant, u64)> {
        self.replica.effects().timers.iter().next()
    }

    /// Picks a random timestamp for the next log entry. Most entries follow within milliseconds, so
    /// that they execute while timers are pending. Some jump to the next timer, and a few jump by
    /// seconds or hours.
    fn next_time(&mut self) -> Instant {
        let timer = self
            .next_timer()
            .map(|(at, _)| at)
            .filter(|at| *at <= self.now + WAIT_MAX);
        let millis_max = match (self.rng.random_range(0..100), timer) {
            (0..8, Some(at)) => return at.max(self.now),
            (8..14, _) => 3000,
            (14, _) => 2 * 3600 * 1000,
            _ => 20,
        };
        self.now + Duration::from_millis(self.rng.random_range(0..=millis_max))
    }

    fn execute(
        &mut self,
        client: Option<ClientId>,
        call: Call,
        text: String,
    ) -> Result<Step, Failure> {
        let mut step = Step {
            index: self.index,
            now: self.now,
            client,
            call,
            text,
            facts: Vec::new(),
        };
        step.facts = self.trial.execute(&mut self.replica, &step);
        match panic_among(&step.facts) {
            // The panic of a read is only an error for its client.
            Some(panic) if !matches!(step.call, Call::Read(_)) => {
                Err(cannot_record(format!("at {}, {panic}", step.title()))
                    .means("Such a panic would stop every node of a cluster.")
                    .todo("Let the service return an error in its reply instead."))
            }
            _ => Ok(step),
        }
    }
}
