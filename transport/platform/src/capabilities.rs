//! Giving up the capabilities that kernel bypass needs only at startup.

use std::io;

/// Permanently drops the capabilities with which a kernel-bypass datapath attaches to an interface.
///
/// These are `CAP_NET_RAW`, `CAP_NET_ADMIN`, `CAP_BPF`, `CAP_IPC_LOCK` and `CAP_SYS_ADMIN`. The
/// call also sets `no_new_privs`, so that no child process regains them; `sudo` no longer works in
/// a child either. It does nothing if the thread has none of them, and on systems other than Linux.
///
/// Capabilities belong to a thread. So this affects only the calling thread, and the threads and
/// processes that it starts later. Call it in `main`, before you start an async runtime.
///
/// # Errors
/// If a sandbox forbids `capget`, `capset` or `prctl`.
pub fn drop_capabilities() -> io::Result<()> {
    // A fallback must not leave a privilege in place.
    #[cfg(target_os = "linux")]
    return crate::linux::capabilities::drop_for_bypass();
    #[cfg(not(target_os = "linux"))]
    Ok(())
}

/// Drops the same capabilities in a helper thread that may start before the process has attached
/// its datapath, such as the thread that writes the log.
pub fn drop_in_helper_thread() {
    // If this fails, so does the call of the main thread, which reports it.
    _ = drop_capabilities();
}

/// Returns whether this thread has `CAP_BPF` without being root, which suggests that it was granted
/// its capabilities for kernel bypass.
pub fn were_granted_for_bypass() -> bool {
    #[cfg(target_os = "linux")]
    return crate::linux::capabilities::has_bpf_without_root();
    #[cfg(not(target_os = "linux"))]
    false
}
