//! Description of the machine that a result was measured on.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use hovercraft_platform::machine::{self, Names};
use serde::Serialize;

/// A machine and its load.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Machine {
    /// Model name of the processor.
    pub processor: String,
    /// Number of cores that this program may use.
    pub cores: usize,
    /// Name of the kernel, such as `Linux`.
    pub system: String,
    /// Release of the kernel.
    pub kernel: String,
    /// Load average over the last minute, read when this value was created: an indication of other
    /// activity on the machine.
    pub load: f64,
}

impl Machine {
    /// Describes this machine now. Values that the system does not provide are empty or zero.
    pub fn this() -> Self {
        let Names {
            system, release, ..
        } = machine::names();
        Self {
            processor: machine::processor(),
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
            processor,
            cores,
            system,
            kernel,
            load,
        } = self;
        write!(
            f,
            "{cores} cores of {processor}, {system} {kernel}, load {load:.1} at the start"
        )
    }
}

/// Disk space in bytes that all files below a directory occupy. A file that disappears meanwhile
/// counts as zero.
pub fn disk_taken(directory: &Path) -> u64 {
    // These blocks have 512 bytes, whatever the block size of the file system.
    let taken = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => disk_taken(&entry.path()),
        metadata => metadata.map_or(0, |metadata| metadata.blocks() * 512),
    };
    fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .map(taken)
        .sum()
}

/// Whether a directory of the PATH has this program.
pub fn installed(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|directory| directory.join(program).is_file())
}
