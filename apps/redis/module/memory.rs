//! Makes a Redis server that runs out of memory exit with a dedicated exit code.
//!
//! By default the server aborts, as it does for a bug, and its node would blame the command. A log
//! message could not tell the two cases apart, because scripts can log any text.

use std::alloc::{GlobalAlloc, Layout, System};

use crate::handover::OUT_OF_MEMORY;
use crate::{api, process};

/// Allocation size in bytes from which a failure is blamed on the command, because the allocation
/// would fail on every replica.
const ABSURD: usize = 1 << 40;

/// Installs this module's out-of-memory handler in the Redis server. It replaces the default
/// handler, which aborts the process.
pub(crate) fn watch() {
    type Set = extern "C" fn(extern "C" fn(usize));
    // SAFETY: the function has this type in Redis and in Valkey.
    if let Some(set) = unsafe { api::symbol::<Set>(api::ANYWHERE, c"zmalloc_set_oom_handler") } {
        set(on_failure);
    }
}

extern "C" fn on_failure(len: usize) {
    if len >= ABSURD {
        eprintln!("a command has asked for {len} bytes of memory");
        std::process::abort();
    }
    process::_exit(OUT_OF_MEMORY)
}

/// The allocator of this library. It wraps the system allocator, and handles a failed allocation in
/// the same way as for the Redis server.
struct Watched;

#[global_allocator]
static ALLOCATOR: Watched = Watched;

fn checked(memory: *mut u8, len: usize) -> *mut u8 {
    if memory.is_null() {
        on_failure(len);
    }
    memory
}

// SAFETY: each method passes its arguments to the allocator of the system, and returns the result.
unsafe impl GlobalAlloc for Watched {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller has the same obligations.
        checked(unsafe { System.alloc(layout) }, layout.size())
    }

    unsafe fn realloc(&self, memory: *mut u8, layout: Layout, len: usize) -> *mut u8 {
        // SAFETY: the caller has the same obligations.
        checked(unsafe { System.realloc(memory, layout, len) }, len)
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        // SAFETY: the caller has the same obligations.
        unsafe { System.dealloc(memory, layout) }
    }
}
