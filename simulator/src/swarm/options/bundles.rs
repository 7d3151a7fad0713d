use std::fmt;
use std::time::Duration;

use super::random::Sampler;

const RUN_SHARE: f64 = 0.7;

/// How clients form bundles. No other option depends on these.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Bundles {
    /// Maximum operations per bundle.
    pub operations_max: usize,
    /// Maximum operations that a client submits together, and may have in flight.
    pub burst: usize,
    /// Each burst is all reads or all writes, which makes for large bundles.
    pub is_uniform: bool,
    /// Caps the service time, because a slow service replies to operations one by one and clients
    /// then hardly bundle.
    pub service_time_max: Option<Duration>,
}

impl Bundles {
    pub(super) fn generate(sampler: Sampler) -> Option<Self> {
        if !sampler.chance("bundles", RUN_SHARE) {
            return None;
        }

        let is_fast = sampler.chance("fast service", 0.7);
        Some(Self {
            operations_max: *sampler.pick("bundle", &[2, 3, 8, 32, 32, 32]),
            burst: *sampler.pick("burst", &[2, 3, 4, 8, 16, 40]),
            is_uniform: sampler.chance("uniform bursts", 0.3),
            service_time_max: is_fast.then(|| sampler.micros("time in a bundle", 2..=40)),
        })
    }

    /// Multiplier for each client's operation count, since bundles need enough load to grow.
    pub(crate) fn load_factor(self) -> usize {
        1 + self.burst / 16
    }
}

impl fmt::Display for Bundles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            operations_max,
            burst,
            is_uniform,
            service_time_max,
        } = self;
        write!(
            f,
            "up to {operations_max} operations, from turns of up to {burst}; {} times the \
             operations, uniform {is_uniform}, service time at most {service_time_max:?}",
            self.load_factor()
        )
    }
}
