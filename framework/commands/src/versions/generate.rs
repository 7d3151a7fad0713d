use std::time::Duration;

use history::subject::{Exercised, Keys};
use hovercraft_core::{ClientId, SessionEnd};
use r2p2::Instant;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::recording::{Format, Part, Recording, TrialCall};
use super::replay::{RestartMode, are_same_facts, replay};
use super::requests::Requests;
use super::trial::{COPIES, Candidate, Trial, find_panic, take_snapshot};
use crate::output::Failure;
use crate::replica::{Call, Replica};
use crate::requests::RequestGenerator;

const PARTS_MIN: usize = 2;

/// A history gets more parts while a method or variant hasn't succeeded.
const PARTS_MAX: usize = 4;

const PART_ENTRIES_MAX: usize = 120;

/// After this many entries, a part ends as soon as a timer is pending, so that its snapshot
/// contains one.
const PART_ENTRIES_MIN: usize = 100;

const PART_BYTES_MAX: usize = 16_000;

/// One in this many entries is never a timer, so that histories cover overdue timers too.
const OVERTAKING_INTERVAL: u64 = 3;

/// Limits how far to jump ahead to a timer, since a far-future one may mean "never".
const TIMER_JUMP_MAX: Duration = Duration::from_secs(400 * 24 * 3600);

/// Records a random history with a client for each of `keys`, and returns what it has reached.
/// Without `requests`, it uses random values of the request type.
///
/// Fails if no request can be generated, or the service has indescribable types, panics on a write
/// or is nondeterministic.
pub(super) fn generate_recording(
    candidate: &Candidate,
    name: &str,
    requests: Option<&RequestGenerator>,
    keys: &Keys,
) -> Result<(Recording, Exercised), Failure> {
    let versions = candidate.versions(name).map_err(cannot_record)?;
    let current = versions.own();
    let trial = Trial::new(candidate, current, current);
    let mut log = HistoryGenerator {
        candidate,
        keys,
        requests: Requests::new(candidate, requests, keys, current.is_typed()),
        trial: &trial,
        replica: trial.new_replica(),
        rng: SmallRng::seed_from_u64(1),
        index: 0,
        now: Instant::ZERO,
        sessions: vec![None; keys.all().len()],
        session_end_reasons: [SessionEnd::Evicted, SessionEnd::Expired, SessionEnd::Closed],
    };

    let mut parts = Vec::new();
    while parts.len() < PARTS_MIN
        || (parts.len() < PARTS_MAX && log.requests.exercised().has_gaps())
    {
        parts.push(log.generate_part()?);
        log.requests.aim_at_gaps();
    }
    let mut recording = Recording {
        format: Format::Second,
        descriptor: (**current).clone(),
        parts,
        switches: Vec::new(),
    };

    drop_varying_reads(&trial, &mut recording);
    replay(candidate, name, &recording).map_err(|finding| {
        cannot_record("the same code gives different results when it replays the history")
            .means(finding.what)
            .todo(
                "A service may depend only on its state, the request and the context, and its \
                 snapshot must contain the whole state. Look for HashMap iteration order, clocks, \
                 random numbers, global variables or `#[serde(skip)]`.",
            )
    })?;
    Ok((recording, log.requests.exercised().clone()))
}

fn cannot_record(reason: impl std::fmt::Display) -> Failure {
    Failure::new(format!("cannot record this version: {reason}"))
}

/// Removes the reads whose reply varies between replays. Only one node executes a read, so its
/// reply may legally depend on `HashMap` iteration order.
fn drop_varying_reads(trial: &Trial<'_>, recording: &mut Recording) {
    let mut varying = Vec::new();
    let modes = [RestartMode::Never; COPIES]
        .into_iter()
        .chain(RestartMode::all(recording));
    for mode in modes {
        // The replay afterwards reports any other problem.
        _ = mode.run(trial, recording, &mut |replica, step| {
            if !are_same_facts(&trial.execute(replica, step), &step.facts) {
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

struct HistoryGenerator<'a> {
    candidate: &'a Candidate,
    keys: &'a Keys,
    requests: Requests<'a>,
    trial: &'a Trial<'a>,
    replica: Replica,
    rng: SmallRng,
    /// The last entry's index. `now` is its timestamp.
    index: u64,
    now: Instant,
    /// The session of each client.
    sessions: Vec<Option<ClientId>>,
    /// The reasons for ending a session. They are used in rotation, because so few sessions end
    /// that a random choice could miss one.
    session_end_reasons: [SessionEnd; 3],
}

impl HistoryGenerator<'_> {
    fn generate_part(&mut self) -> Result<Part, Failure> {
        let mut steps = Vec::new();
        let mut text_len = 0;
        for entry_count in 1..=PART_ENTRIES_MAX {
            let first_new_step = steps.len();
            self.generate_entry(&mut steps)?;
            text_len += steps[first_new_step..]
                .iter()
                .map(|step| step.to_string().len())
                .sum::<usize>();

            let can_end = entry_count >= PART_ENTRIES_MIN && self.next_timer().is_some();
            if text_len >= PART_BYTES_MAX || can_end {
                break;
            }
        }

        let snapshot = take_snapshot(&self.replica).map_err(cannot_record)?;
        let text = self
            .candidate
            .state_value(&snapshot)
            .map(|state| state.to_short_string())
            .unwrap_or_default();
        Ok(Part {
            steps,
            snapshot,
            text,
        })
    }

    /// Fires some of the due timers, then executes a random entry, appending each call to `steps`.
    fn generate_entry(&mut self, steps: &mut Vec<TrialCall>) -> Result<(), Failure> {
        self.index += 1;
        self.now = self.next_time();
        while !self.index.is_multiple_of(OVERTAKING_INTERVAL)
            && let Some((_, id)) = self.next_timer().filter(|(at, _)| *at <= self.now)
        {
            steps.push(self.execute(None, Call::Timer(id))?);
            self.index += 1;
        }

        let slot = self.rng.random_range(0..self.sessions.len());
        steps.push(match self.sessions[slot] {
            None => {
                let client = *self.sessions[slot].insert(ClientId(self.index));
                self.execute(Some(slot), Call::SessionOpened(client))?
            }
            Some(client) if self.rng.random_ratio(1, 25) => {
                self.sessions[slot] = None;
                self.session_end_reasons.rotate_left(1);
                let call = Call::SessionClosed(client, self.session_end_reasons[0]);
                self.execute(None, call)?
            }
            Some(_) => {
                let request = self.requests.generate(&mut self.rng, slot)?;
                let call = self.replica.classify(self.candidate.version(), &request);
                self.execute(Some(slot), call)?
            }
        });
        Ok(())
    }

    fn next_timer(&self) -> Option<(Instant, u64)> {
        self.replica.effects().timers.iter().next()
    }

    /// Picks the next entry's time. Most follow within milliseconds, so that they run while timers
    /// are pending. Some jump to the next timer, and a few by seconds or hours.
    fn next_time(&mut self) -> Instant {
        let timer = self
            .next_timer()
            .map(|(at, _)| at)
            .filter(|at| *at <= self.now + TIMER_JUMP_MAX);
        let millis_max = match (self.rng.random_range(0..100), timer) {
            (0..8, Some(at)) => return at.max(self.now),
            (8..14, _) => 3000,
            (14, _) => 2 * 3600 * 1000,
            _ => 20,
        };
        self.now + Duration::from_millis(self.rng.random_range(0..=millis_max))
    }

    /// Executes `call` at the current index and time, and returns it with its results. `slot` is
    /// the number of the client that sends a request or opens a session.
    ///
    /// Fails if anything other than a read panics.
    fn execute(&mut self, slot: Option<usize>, call: Call) -> Result<TrialCall, Failure> {
        let (client, text) = match (&call, slot) {
            (Call::Write(request) | Call::Read(request), Some(slot)) => {
                let text = self.candidate.request_text(request);
                (self.sessions[slot], self.keys.name_numbers(text))
            }
            _ => (None, String::new()),
        };
        let mut step = TrialCall {
            format: Format::Second,
            index: self.index,
            now: self.now,
            client,
            key: slot.map(|slot| self.keys.of(slot).clone()),
            call,
            text,
            facts: Vec::new(),
        };

        let reply;
        (step.facts, reply) = self.trial.execute_with_reply(&mut self.replica, &step);
        self.requests.on_call(&step, reply.as_ref());
        if self.next_timer().is_some() {
            self.requests.on_timer_set();
        }
        for (session, event) in self.replica.effects().messages.iter() {
            if let Some(slot) = self.sessions.iter().position(|it| *it == Some(*session)) {
                self.requests.on_event(event, self.keys.of(slot));
            }
        }

        match find_panic(&step.facts) {
            // A panic in a read only fails that request.
            Some(panic) if !matches!(step.call, Call::Read(_)) => {
                Err(cannot_record(format!("at {}, {panic}", step.title()))
                    .means("In a cluster, such a panic would fail the call and delay others.")
                    .todo("Have the service return an error in its reply instead."))
            }
            _ => Ok(step),
        }
    }
}
