//! Ends a server that gets no memory with an exit code of its own.
//!
//! The server would abort, as it does for a bug, and its node would blame the command. A line in
//! the log could not tell the two apart, because scripts can write any line.

use std::alloc::{GlobalAlloc, Layout, System};

use crate::handover::OUT_OF_MEMORY;
use crate::{api, process};

/// An allocation of so many bytes would fail on every replica, so it is the fault of the command.
const ABSURD: usize = 1 << 40;

/// Replaces the server's reaction to a failed allocation.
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

/// The allocator of this library: that of the system, with the same reaction.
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
