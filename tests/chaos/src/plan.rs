//! Parameters of a run.

use std::path::PathBuf;
use std::time::Duration;

use super::schedule::Kind;
use super::setup::Setup;

/// The settings of a run.
#[derive(Debug)]
pub struct Plan {
    /// The cluster and its load.
    pub setup: Setup,
    /// No new round starts after this time.
    pub length: Duration,
    /// How long each round injects faults.
    pub round: Duration,
    /// Kinds of faults to inject.
    pub kinds: Vec<Kind>,
    /// Whether every round uses all of `kinds`.
    pub always: bool,
    /// Path of the `hovercraft` binary.
    pub program: PathBuf,
    /// Directory for all files of the run.
    pub directory: PathBuf,
    /// Whether to print progress on stderr.
    pub verbose: bool,
}
