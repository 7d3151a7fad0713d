//! The system calls and files that only Linux has. The public modules of the same names document
//! each function.

pub(crate) mod build;
pub(crate) mod capabilities;
pub(crate) mod file;
pub(crate) mod local_user;
pub(crate) mod machine;
pub(crate) mod network;
pub(crate) mod process;
pub(crate) mod thread;

/// Returns the number after `prefix` in a line of a kernel file, such as one in /proc. `None` if
/// the file or line is missing, or the value is not a number, such as "max".
fn number(file: impl AsRef<std::path::Path>, prefix: &str) -> Option<u64> {
    let text = std::fs::read_to_string(file).ok()?;
    text.lines()
        .find_map(|line| line.strip_prefix(prefix))?
        .split_whitespace()
        .next()?
        .parse()
        .ok()
}
