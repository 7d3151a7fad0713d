//! What a run does, and where.

use std::path::PathBuf;
use std::time::Duration;

use super::schedule::Kind;
use super::setup::Setup;

/// Parameters of a run.
#[derive(Debug)]
pub struct Plan {
    /// The cluster and its load.
    pub setup: Setup,
    /// Time after which no new round begins.
    pub length: Duration,
    /// Time during which a round injects faults.
    pub round: Duration,
    /// Kinds of faults to inject.
    pub kinds: Vec<Kind>,
    /// Whether every round has all of these kinds.
    pub always: bool,
    /// Path of the `hovercraft` program.
    pub program: PathBuf,
    /// Directory for all files of the run.
    pub directory: PathBuf,
    /// Whether to print progress on stderr.
    pub verbose: bool,
}
