//! Describes the machine that a result was measured on.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use hovercraft_platform::machine::{self, Names};
use serde::Serialize;

/// A machine and its load.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Machine {
    /// The CPU model.
    pub cpu: String,
    /// Cores available to this process.
    pub cores: usize,
    /// The kernel name, such as `Linux`.
    pub system: String,
    /// The kernel release.
    pub kernel: String,
    /// The one-minute load average at creation, which hints at other activity.
    pub load: f64,
}

impl Machine {
    /// Describes this machine, leaving unavailable values empty or zero.
    pub fn current() -> Self {
        let Names {
            system, release, ..
        } = machine::names();
        Self {
            cpu: machine::cpu_model(),
            cores: std::thread::available_parallelism().map_or(0, usize::from),
            system,
            kernel: release,
            load: machine::load(),
        }
    }
}

impl std::fmt::Display for Machine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self {
            cpu,
            cores,
            system,
            kernel,
            load,
        } = self;
        write!(
            f,
            "{cores} cores of {cpu}, {system} {kernel}, load {load:.1} at the start"
        )
    }
}

/// Returns the disk space used under `directory`, in bytes. Files that vanish meanwhile count as
/// zero.
pub fn disk_usage(directory: &Path) -> u64 {
    // `blocks` is always in units of 512 bytes.
    let entry_usage = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => disk_usage(&entry.path()),
        metadata => metadata.map_or(0, |metadata| metadata.blocks() * 512),
    };
    fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .map(entry_usage)
        .sum()
}

/// Whether `program` is on the `PATH`.
pub fn is_installed(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|directory| directory.join(program).is_file())
}
