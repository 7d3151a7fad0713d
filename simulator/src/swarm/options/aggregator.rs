//! Options for the faults of aggregators.

use std::fmt;

use super::random::Draw;

/// The faults of the aggregators.
#[derive(Clone, PartialEq, Debug)]
pub struct AggregatorOptions {
    /// Whether aggregators crash and restart. Aggregators exist only in mode `hovercraft++`.
    pub crashes: bool,
    /// Whether aggregators are paused. In half of the cases another one starts meanwhile.
    pub pauses: bool,
    /// Whether aggregators are cut off from some nodes.
    pub cuts: bool,
    /// Whether a second aggregator runs at times.
    pub twins: bool,
}

impl AggregatorOptions {
    pub(super) fn draw(draw: Draw) -> Self {
        Self {
            crashes: draw.chance("aggregator crashes", 0.5),
            pauses: draw.chance("aggregator pauses", 0.5),
            cuts: draw.chance("aggregator cuts", 0.5),
            twins: draw.chance("aggregator twins", 0.5),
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
