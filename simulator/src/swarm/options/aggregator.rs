use std::fmt;

use super::random::Sampler;

/// Aggregator faults, which only apply in `hovercraft++` mode.
#[derive(Clone, PartialEq, Debug)]
pub struct AggregatorOptions {
    /// Aggregators crash and restart.
    pub crashes: bool,
    /// Aggregators are paused. Half of the time, another one starts meanwhile.
    pub pauses: bool,
    /// Aggregators are cut off from some nodes.
    pub cuts: bool,
    /// A second aggregator runs at times.
    pub twins: bool,
}

impl AggregatorOptions {
    pub(super) fn generate(sampler: Sampler) -> Self {
        Self {
            crashes: sampler.chance("aggregator crashes", 0.5),
            pauses: sampler.chance("aggregator pauses", 0.5),
            cuts: sampler.chance("aggregator cuts", 0.5),
            twins: sampler.chance("aggregator twins", 0.5),
        }
    }

    pub(super) fn describe(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            crashes,
            pauses,
            cuts,
            twins,
        } = self;
        writeln!(
            f,
            "aggregator crashes {crashes}, pauses {pauses}, cuts {cuts}, second process (twin) \
             {twins}"
        )
    }
}
