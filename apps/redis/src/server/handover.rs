//! Constants shared with the module, which also compiles this file.

pub(crate) const DIRECTORY_VARIABLE: &str = "HOVERCRAFT_REDIS_DIRECTORY";

/// Environment variable with the Landlock ruleset's descriptor. Unset without Landlock.
pub(crate) const RULESET_VARIABLE: &str = "HOVERCRAFT_REDIS_RULESET";

/// The seccomp program, as an array of `sock_filter`. Empty without seccomp.
pub(crate) const FILTER_FILE: &str = "filter";

/// Placeholder for the server's pid in the seccomp program, which is compiled first. No real
/// process has it.
pub(crate) const OWN_PID: u32 = 0x7fff_c0de;

/// Exit code of a server that ran out of memory.
pub(crate) const OUT_OF_MEMORY: i32 = 71;
