//! Dropping the capabilities that kernel bypass only needs at startup.

use std::io;

/// Permanently drops the capabilities needed to attach a kernel-bypass datapath.
///
/// These are `CAP_NET_RAW`, `CAP_NET_ADMIN`, `CAP_BPF`, `CAP_IPC_LOCK` and `CAP_SYS_ADMIN`. This
/// also sets `no_new_privs`, which stops `sudo` from working in a child. It's a no-op if the thread
/// has none of them, or outside Linux.
///
/// This only affects the calling thread and whatever it spawns later, so call it in `main`, before
/// starting an async runtime. Fails if a sandbox forbids `capget`, `capset` or `prctl`.
pub fn drop_capabilities() -> io::Result<()> {
    // Not `prefer_linux!`: privileges must be dropped even when fallbacks are forced.
    #[cfg(target_os = "linux")]
    return crate::linux::capabilities::drop_for_bypass();
    #[cfg(not(target_os = "linux"))]
    Ok(())
}

/// Like [`drop_capabilities`], for helper threads that may start before the datapath is attached.
pub fn drop_in_helper_thread() {
    // The main thread will hit the same error and report it.
    _ = drop_capabilities();
}

/// Returns whether this thread has `CAP_BPF` without being root, which suggests that its
/// capabilities were granted for kernel bypass.
pub fn were_granted_for_bypass() -> bool {
    #[cfg(target_os = "linux")]
    return crate::linux::capabilities::has_bpf_without_root();
    #[cfg(not(target_os = "linux"))]
    false
}
