//! The faults that `bench failover` injects.

use clap::ValueEnum;
use hovercraft_commands::args::ModeArg;
use serde::Serialize;

/// A fault.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Kind {
    /// Kill the leader with kill -9.
    Crash,
    /// Stop the leader with SIGSTOP, as if its machine had failed, until the repetition is over.
    Silence,
    /// Stop the leader with SIGSTOP for --pause-ms, then continue it; it should stay the leader.
    Pause,
    /// Ask the leader to stop with SIGTERM; it transfers its leadership first.
    Stop,
    /// Kill the aggregator with kill -9 (only in mode hovercraft++).
    Aggregator,
}

impl Kind {
    /// All faults that are possible in `mode`.
    pub(super) fn all(mode: ModeArg) -> impl Iterator<Item = Self> {
        Self::value_variants()
            .iter()
            .copied()
            .filter(move |kind| kind.happens_in(mode))
    }

    pub(super) fn happens_in(self, mode: ModeArg) -> bool {
        self != Self::Aggregator || mode == ModeArg::HovercraftPlusPlus
    }

    /// Number of elections that the fault justifies. Every further election is a false alarm.
    pub(super) fn elections(self) -> u64 {
        match self {
            Self::Crash | Self::Silence | Self::Stop => 1,
            Self::Pause | Self::Aggregator => 0,
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Crash => "crash",
            Self::Silence => "silence",
            Self::Pause => "pause",
            Self::Stop => "stop",
            Self::Aggregator => "aggregator",
        }
    }
}
