//! Predicts the [interpreter](super::interpreter)'s reports with plain collections.
//!
//! The model lives outside the cluster, and rolls back by keeping a clone. It learns only the times
//! of the calls, their order, and their random numbers from the service.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use hovercraft_core::UnixTime;
use hovercraft_core::service::MIGRATION_TIMER;
use r2p2::Instant;
use simulator::streams::scramble;

use super::messages::{
    Fired, JAMMED, KEYS, Pair, Picture, Report, Results, Step, Time, row_key, steps_of_timer,
};

/// The most alarms that ring together.
pub(super) const BATCH_MAX: usize = 128;

/// The error describes the first difference.
pub(super) type Checked = Result<(), String>;

#[derive(Clone, Debug, Default)]
pub(super) struct Model {
    hash: u64,
    map: BTreeMap<u64, u64>,
    list: Vec<u64>,
    is_jammed: bool,
    /// Once a timer or alarm may have panicked, the order in which it's retried is unknown.
    has_jammed: bool,
    rows: BTreeMap<u64, u64>,
    timers: BTreeMap<u64, Instant>,
    alarms: BTreeMap<u64, UnixTime>,
    events: Vec<Pair>,
    /// The time of the last call.
    time: Time,
}

impl Model {
    /// Checks the `report` on `steps`, and on the timers that fired before them.
    pub(super) fn check(&mut self, steps: &[Step], report: &Report) -> Checked {
        for fired in &report.fired {
            self.check_timer(fired)
                .map_err(|what| format!("in {fired:?}, {what}"))?;
        }
        self.advance(report.time)?;
        compare("the state", &report.state, &self.picture())?;
        self.check_results(steps, &report.results)
    }

    pub(super) fn time(&self) -> Time {
        self.time
    }

    pub(super) fn row(&self, key: u64) -> Option<u64> {
        self.rows.get(&key).copied()
    }

    pub(super) fn alarm(&self, key: u64) -> Option<UnixTime> {
        self.alarms.get(&key).copied()
    }

    /// Returns all events that the client must get.
    pub(super) fn events(&self) -> &[Pair] {
        &self.events
    }

    /// Whether a timer or alarm that was due at `time` is still pending, although it can't have
    /// panicked.
    pub(super) fn has_overdue(&self, time: Time) -> bool {
        let is_healthy = |key: &u64| *key != JAMMED || !self.has_jammed;
        (self.timers.iter()).any(|(id, at)| is_healthy(id) && *at <= time.now)
            || (self.alarms.iter()).any(|(key, at)| is_healthy(key) && *at <= time.wall_clock)
    }

    /// Whether no timer or alarm is pending.
    pub(super) fn is_idle(&self) -> bool {
        self.timers.is_empty() && self.alarms.is_empty()
    }

    fn advance(&mut self, time: Time) -> Checked {
        let before = std::mem::replace(&mut self.time, time);
        if time.now < before.now || time.wall_clock < before.wall_clock {
            return Err(format!("{time:?} follows {before:?}"));
        }
        Ok(())
    }

    fn check_timer(&mut self, fired: &Fired) -> Checked {
        let Fired { id, time, .. } = *fired;
        self.advance(time)?;

        let mut due_alarms = Vec::new();
        if id < KEYS {
            let is_in_order = |other| !self.has_jammed || (other == JAMMED) == (id == JAMMED);
            let due = due_in_order(&self.timers, time.now);
            let next = due.into_iter().find(|other| is_in_order(*other));
            compare("the timer that fires", &Some(id), &next)?;
            self.timers.remove(&id);
        } else if id != MIGRATION_TIMER {
            due_alarms = due_in_order(&self.alarms, time.wall_clock);
        }

        if !self.has_jammed {
            due_alarms.truncate(BATCH_MAX);
            compare("the batch of alarms", &fired.alarms, &due_alarms)?;
        }
        for key in &fired.alarms {
            if !due_alarms.contains(key) || self.alarms.remove(key).is_none() {
                return Err(format!("alarm {key} rings, but isn't due"));
            }
        }
        if self.is_jammed && (id == JAMMED || fired.alarms.contains(&JAMMED)) {
            return Err("a call that has panicked takes effect".to_owned());
        }
        self.check_results(&steps_of_timer(id), &fired.results)
    }

    fn check_results(&mut self, steps: &[Step], found: &Results) -> Checked {
        let mut expected = Results::new();
        self.attempt(steps, &mut expected, found);
        compare("the list of results", found, &expected)
    }

    /// Runs `steps`, and returns whether they succeed. If not, they change nothing.
    fn attempt(&mut self, steps: &[Step], results: &mut Results, found: &Results) -> bool {
        let before = self.clone();
        let Time { now, wall_clock } = self.time;
        for step in steps {
            let result = match *step {
                Step::Note => {
                    let results = results.iter().flatten();
                    self.hash = results.fold(self.hash, |hash, result| scramble(hash ^ result));
                    Some(self.hash)
                }
                Step::Insert(Pair { key, value }) => self.map.insert(key, value),
                Step::Remove(key) => self.map.remove(&key),
                Step::Push(value) => {
                    self.list.push(value);
                    None
                }
                Step::Put(Pair { key, value }) => self.rows.insert(key, value),
                Step::Delete(key) => self.rows.remove(&key),
                Step::Refill(len) => {
                    self.rows = (0..len).map(|key| (key, key)).collect();
                    None
                }
                Step::Sum => Some(self.rows.values().sum()),
                Step::SetTimer(id, delay) => {
                    // A timer never fires along with the call that sets it.
                    let at = now + delay.max(Duration::from_nanos(1));
                    self.timers.insert(id, at);
                    Some(1)
                }
                Step::CancelTimer(id) => Some(self.timers.remove(&id).is_some().into()),
                Step::AskTimer(id) => {
                    let at = self.timers.get(&id);
                    results.push(Some(at.is_some_and(|at| *at <= now).into()));
                    Some(at.is_some().into())
                }
                Step::SetAlarm(key, delay) => {
                    self.alarms.insert(key, wall_clock + delay);
                    Some(delay.is_zero().into())
                }
                Step::CancelAlarm(key) => Some(self.alarms.remove(&key).is_some().into()),
                Step::Send(key) => {
                    let value = self.hash;
                    self.events.push(Pair { key, value });
                    None
                }
                Step::Draw => found.get(results.len()).copied().flatten(),
                Step::Jam(is_jammed) => {
                    self.is_jammed = is_jammed;
                    self.has_jammed |= is_jammed;
                    None
                }
                Step::Attempt(ref steps) => Some(self.attempt(steps, results, found).into()),
                Step::Fail | Step::Panic => {
                    *self = before;
                    return false;
                }
            };
            results.push(result);
        }
        true
    }

    fn picture(&self) -> Picture {
        let rows = self.rows.iter().take(KEYS as usize);
        let rows = rows.map(|(key, row)| (row_key(*key), *row));
        let alarms = (0..KEYS).map(|key| self.alarm(key));
        let alarms = alarms.map(|at| (at, at.is_some_and(|at| at <= self.time.wall_clock)));
        Picture {
            hash: self.hash,
            map: self.map.clone().into_iter().collect(),
            list: self.list.clone(),
            is_jammed: self.is_jammed,
            rows: (self.rows.len() as u64, rows.collect()),
            alarms: (self.alarms.len() as u64, alarms.collect()),
        }
    }
}

/// Returns the keys whose time has come at `now`, ordered by time and then by key.
fn due_in_order<T: Ord + Copy>(deadlines: &BTreeMap<u64, T>, now: T) -> Vec<u64> {
    let mut due = Vec::from_iter(deadlines.keys().copied());
    due.retain(|key| deadlines[key] <= now);
    due.sort_by_key(|key| deadlines[key]);
    due
}

pub(super) fn compare<T: PartialEq + Debug>(what: &str, found: &T, expected: &T) -> Checked {
    if found != expected {
        return Err(format!("{what} is {found:?} instead of {expected:?}"));
    }
    Ok(())
}
