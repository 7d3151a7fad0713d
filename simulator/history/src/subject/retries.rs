//! Retries only the part of a random value that its type has rejected.
//!
//! Starting over would hardly ever produce a variant that contains a validating type, because
//! another variant would get through first. But serde can't resume after an error, so we generate
//! the value again from the same random state, which changes only where the rejected part starts.

use std::collections::BTreeMap;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

/// Enough for a string to try every sample.
const REJECTIONS_PER_PART_MAX: usize = 64;

const ATTEMPTS_MAX: u32 = 5_000;

/// The state of the search for one value. Its parts are numbered in the order in which they start.
#[derive(Default)]
pub(super) struct Retries {
    rejections: BTreeMap<u32, usize>,
    next_part: u32,
    /// The innermost part that has failed in this attempt.
    rejected: Option<u32>,
    is_hopeless: bool,
}

/// How far the search for a part has come.
#[derive(Clone, Copy, Default)]
pub(super) struct Attempt {
    pub(super) rejections: usize,
    /// A random position that advances by one with each rejection, for going through a list.
    pub(super) position: usize,
}

impl Retries {
    /// Calls `generate` until it succeeds, or returns its last error.
    pub(super) fn run<E>(
        rng: &mut SmallRng,
        generate: &mut dyn FnMut(&mut SmallRng, &mut Self) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut retries = Self::default();
        let mut start = rng.clone();
        for _ in 1..ATTEMPTS_MAX {
            if generate(rng, &mut retries).is_ok() {
                return Ok(());
            }
            if retries.prepare_retry() {
                *rng = start.clone();
            } else {
                retries = Self::default();
                start = rng.clone();
            }
        }
        generate(rng, &mut retries)
    }

    /// Counts the last rejection. Returns `false` if it's better to start over.
    fn prepare_retry(&mut self) -> bool {
        let Some(part) = self.rejected.take().filter(|_| !self.is_hopeless) else {
            return false;
        };
        self.next_part = 0;
        // The later numbers will belong to other parts.
        self.rejections.retain(|other, _| *other <= part);
        let rejections = self.rejections.entry(part).or_default();
        *rejections += 1;
        *rejections < REJECTIONS_PER_PART_MAX
    }

    /// Starts a part and returns its number. If it was rejected before, this diverts `rng` and
    /// replaces `attempt`, which is otherwise that of the enclosing part.
    pub(super) fn enter(&mut self, rng: &mut SmallRng, attempt: &mut Attempt) -> u32 {
        let part = self.next_part;
        self.next_part += 1;
        if let Some(&rejections) = self.rejections.get(&part) {
            let position = usize::from(rng.random::<u16>()) + rejections;
            *rng = SmallRng::seed_from_u64(rng.random::<u64>() ^ rejections as u64);
            *attempt = Attempt {
                rejections,
                position,
            };
        }
        part
    }

    pub(super) fn on_failure(&mut self, part: u32) {
        self.rejected.get_or_insert(part);
    }

    /// Notes that the generator itself has failed, so that other contents wouldn't help.
    pub(super) fn on_dead_end(&mut self) {
        self.is_hopeless = true;
    }
}
