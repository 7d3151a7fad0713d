//! Dropping the capabilities that kernel bypass and raw sockets only need at startup.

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

/// Calls [`drop_capabilities`] if this thread has `CAP_BPF` or `CAP_NET_RAW` without being root.
///
/// Operators grant those for kernel bypass or a router's raw socket, but a systemd drop-in or file
/// capabilities also give them to processes that need neither.
pub fn drop_if_granted() -> io::Result<()> {
    #[cfg(target_os = "linux")]
    if crate::linux::capabilities::were_granted() {
        return drop_capabilities();
    }
    Ok(())
}
