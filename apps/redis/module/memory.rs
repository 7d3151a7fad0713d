//! Gives the server a dedicated exit code for running out of memory.
//!
//! By default it aborts, just as on a bug, and the node would blame the command. The log can't
//! distinguish the two, because scripts can write anything to it.

use std::alloc::{GlobalAlloc, Layout, System};

use crate::handover::OUT_OF_MEMORY;
use crate::{api, process};

/// Allocations of this many bytes would fail on every replica, so they are the command's fault.
const ABSURD: usize = 1 << 40;

/// Replaces the server's out-of-memory handler.
pub(crate) fn watch() {
    type Set = extern "C" fn(extern "C" fn(usize));
    // SAFETY: the function has this type in Redis and in Valkey.
    if let Some(set) = unsafe { api::symbol::<Set>(api::RTLD_DEFAULT, c"zmalloc_set_oom_handler") }
    {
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

/// The system allocator, with failures handled like the server's.
struct Watched;

#[global_allocator]
static ALLOCATOR: Watched = Watched;

fn checked(memory: *mut u8, len: usize) -> *mut u8 {
    if memory.is_null() {
        on_failure(len);
    }
    memory
}

// SAFETY: every method forwards to the system allocator.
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
