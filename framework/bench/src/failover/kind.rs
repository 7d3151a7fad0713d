//! The faults that `bench failover` injects.

use clap::ValueEnum;
use hovercraft_commands::args::ModeArg;
use serde::Serialize;

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum FaultKind {
    /// Kill the leader with kill -9.
    Crash,
    /// Freeze the leader with SIGSTOP for the whole repetition, as if its machine had failed.
    Silence,
    /// Freeze the leader with SIGSTOP for --pause-ms; it should remain the leader.
    Pause,
    /// Shut the leader down with SIGTERM; it transfers leadership first.
    Stop,
    /// Kill the aggregator with kill -9 (only in mode hovercraft++).
    Aggregator,
}

impl FaultKind {
    pub(super) fn all(mode: ModeArg) -> impl Iterator<Item = Self> {
        Self::value_variants()
            .iter()
            .copied()
            .filter(move |kind| kind.is_possible_in(mode))
    }

    pub(super) fn is_possible_in(self, mode: ModeArg) -> bool {
        self != Self::Aggregator || mode == ModeArg::HovercraftPlusPlus
    }

    /// How many elections this fault should cause. Any more are false alarms.
    pub(super) fn expected_elections(self) -> u64 {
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
