use std::time::Duration;

use rand::RngExt;
use rand::distr::uniform::SampleRange;

use crate::streams::stream;
use crate::swarm::seeds::seed_for;

/// Samples values by name, each from its own random stream.
#[derive(Clone, Copy)]
pub struct Sampler(u64);

impl Sampler {
    /// Creates a sampler for `seed`.
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Samples a value from `range`.
    pub fn range<T: rand::distr::uniform::SampleUniform, R: SampleRange<T>>(
        self,
        name: &str,
        range: R,
    ) -> T {
        stream(seed_for(self.0, name), name, 0).random_range(range)
    }

    /// Returns `true` for this fraction of seeds.
    pub fn chance(self, name: &str, share: f64) -> bool {
        stream(seed_for(self.0, name), name, 0).random_bool(share)
    }

    /// Picks an element of `from`.
    pub fn pick<T>(self, name: &str, from: &'static [T]) -> &'static T {
        &from[self.range(name, 0..from.len())]
    }

    /// Samples a duration from a range of microseconds.
    pub fn micros(self, name: &str, range: std::ops::RangeInclusive<u64>) -> Duration {
        Duration::from_micros(self.range(name, range))
    }

    /// Samples a fault rate: 0 for half of all seeds, otherwise a value below `max`.
    pub fn share(self, name: &str, max: f64) -> f64 {
        self.share_of(name, 0, max)
    }

    pub(super) fn share_of(self, name: &str, number: u64, max: f64) -> f64 {
        let mut rng = stream(seed_for(self.0, name), name, number);
        if rng.random_bool(0.5) {
            rng.random_range(0.0..max)
        } else {
            0.0
        }
    }
}

pub(super) fn percent(share: f64) -> String {
    format!("{:.1}%", share * 100.0)
}
