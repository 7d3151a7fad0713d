//! Constants shared by a node and the module library in its Redis server process. Both compile this
//! file.

/// Name of the environment variable that holds the directory of the node's Redis files.
pub(crate) const DIRECTORY_VARIABLE: &str = "HOVERCRAFT_REDIS_DIRECTORY";

/// Environment variable that holds the file descriptor of the Landlock ruleset for the Redis server
/// process. It is unset if the kernel has no Landlock.
pub(crate) const RULESET_VARIABLE: &str = "HOVERCRAFT_REDIS_RULESET";

/// File in the server's directory with the seccomp program, as an array of `sock_filter`. It is
/// empty if the kernel has no seccomp.
pub(crate) const FILTER_FILE: &str = "filter";

/// Stands for the server's process id in the seccomp program, which is compiled before the process
/// exists. No process has this id.
pub(crate) const OWN_PID: u32 = 0x7fff_c0de;

/// Exit code of a server that got no memory from the system.
pub(crate) const OUT_OF_MEMORY: i32 = 71;
