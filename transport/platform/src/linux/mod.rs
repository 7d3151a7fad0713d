//! Linux implementations, documented in the public modules of the same names.

pub(crate) mod build;
pub(crate) mod capabilities;
pub(crate) mod file;
pub(crate) mod local_user;
pub(crate) mod machine;
pub(crate) mod network;
pub(crate) mod process;
pub(crate) mod thread;

/// Parses the number after `prefix` in a kernel file.
///
/// Returns `None` if the word after `prefix` is missing or not numeric, like "max".
fn read_number(file: impl AsRef<std::path::Path>, prefix: &str) -> Option<u64> {
    let text = std::fs::read_to_string(file).ok()?;
    text.lines()
        .find_map(|line| line.strip_prefix(prefix))?
        .split_whitespace()
        .next()?
        .parse()
        .ok()
}
