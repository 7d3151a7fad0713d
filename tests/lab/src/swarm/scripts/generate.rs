//! Generates random scripts.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::SmallRng;

use super::messages::{JAMMED, KEYS, Pair, Step};
use super::model::BATCH_MAX;

/// Alarms this far ahead are usually reached by a jump of the clocks.
pub(super) const FAR: Duration = Duration::from_millis(1_500);

const NESTING_MAX: usize = 2;

/// Which steps a series of scripts may have.
///
/// A node's journal only grows while calls succeed, and it only relies on marks while they save
/// every change. So each series leaves out some kinds of steps.
#[derive(Clone, Copy, Debug)]
pub(super) struct Mix {
    /// Steps that only a rebuild can undo.
    touches: bool,
    attempts: bool,
    panics: bool,
    failure_share: f64,
}

impl Mix {
    pub(super) fn random(may_panic: bool, rng: &mut SmallRng) -> Self {
        Self {
            touches: rng.random(),
            attempts: rng.random(),
            panics: may_panic && rng.random(),
            failure_share: [0.15, 0.4][rng.random_range(0..2)],
        }
    }

    pub(super) fn script(self, rng: &mut SmallRng) -> Vec<Step> {
        self.steps(0, rng)
    }

    fn steps(self, depth: usize, rng: &mut SmallRng) -> Vec<Step> {
        let mut steps = Vec::new();
        for _ in 0..rng.random_range(1..=5) {
            self.add_step(&mut steps, depth, rng);
        }
        if rng.random_bool(self.failure_share) {
            let panics = self.panics && rng.random_bool(0.3);
            steps.push(if panics { Step::Panic } else { Step::Fail });
        }
        steps
    }

    fn add_step(self, steps: &mut Vec<Step>, depth: usize, rng: &mut SmallRng) {
        let key = rng.random_range(0..KEYS);
        // A request leaves out a section in which all values are 0.
        let value = rng.random_range(0..4);
        // Few delays, so that deadlines coincide.
        let delay = Duration::from_millis([0, 2, 2, 10, 40][rng.random_range(0..5)]);
        let step = match rng.random_range(0..400) {
            0..30 => Step::Insert(Pair { key, value }),
            30..45 => Step::Remove(key),
            45..80 => Step::Put(Pair { key, value }),
            80..95 => Step::Delete(key),
            95..100 => Step::Sum,
            100..135 => Step::SetTimer(key, delay),
            // The first one's call asks about the second.
            135..150 => {
                let ids = [key, (key + 1) % KEYS];
                return steps.extend(ids.map(|id| Step::SetTimer(id, delay)));
            }
            150..170 => Step::CancelTimer(key),
            170..195 => Step::AskTimer(key),
            195..225 => Step::SetAlarm(key, delay),
            225..235 => Step::SetAlarm(key, FAR),
            235..250 => Step::CancelAlarm(key),
            250 => {
                let keys = 0..BATCH_MAX as u64 + value;
                return steps.extend(keys.map(|key| Step::SetAlarm(key, delay)));
            }
            251..270 => Step::Send(key),
            270..285 => Step::Draw,
            285..305 if self.touches => Step::Push(value),
            305..310 if self.touches => Step::Refill([0, KEYS, 129, 260][value as usize]),
            310..315 if self.panics => Step::Jam(false),
            // The other alarm is in the same batch, and must ring all the same.
            315..325 if self.panics => {
                steps.extend([key, JAMMED].map(|key| Step::SetAlarm(key, delay)));
                Step::Jam(true)
            }
            325..360 if self.attempts && depth < NESTING_MAX => {
                Step::Attempt(self.steps(depth + 1, rng))
            }
            _ => Step::Note,
        };
        steps.push(step);
    }
}
