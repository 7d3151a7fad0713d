//! Gives the server a dedicated exit code for running out of memory.
//!
//! By default, Redis aborts when it runs out of memory, just as it does when it hits a bug. The
//! node would then wrongly blame the command that was running. The node can't rely on the server's
//! log to tell the two cases apart, because scripts can write anything to that log.

use std::alloc::{GlobalAlloc, Layout, System};

use crate::handover::OUT_OF_MEMORY;
use crate::{api, process};

/// An allocation of this size would fail on every replica, so it's the command's fault.
const IMPOSSIBLE_LEN: usize = 1 << 40;

pub(crate) fn install_oom_handler() {
    type SetHandler = extern "C" fn(extern "C" fn(usize));
    // SAFETY: the function has this type in Redis and in Valkey.
    let symbol =
        unsafe { api::symbol::<SetHandler>(api::RTLD_DEFAULT, c"zmalloc_set_oom_handler") };
    if let Some(set_handler) = symbol {
        set_handler(on_out_of_memory);
    }
}

extern "C" fn on_out_of_memory(len: usize) {
    if len >= IMPOSSIBLE_LEN {
        eprintln!("a command has asked for {len} bytes of memory");
        std::process::abort();
    }
    process::_exit(OUT_OF_MEMORY)
}

struct OomAllocator;

#[global_allocator]
static ALLOCATOR: OomAllocator = OomAllocator;

fn exit_if_null(memory: *mut u8, len: usize) -> *mut u8 {
    if memory.is_null() {
        on_out_of_memory(len);
    }
    memory
}

// SAFETY: every method forwards to the system allocator.
unsafe impl GlobalAlloc for OomAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller has the same obligations.
        exit_if_null(unsafe { System.alloc(layout) }, layout.size())
    }

    unsafe fn realloc(&self, memory: *mut u8, layout: Layout, len: usize) -> *mut u8 {
        // SAFETY: the caller has the same obligations.
        exit_if_null(unsafe { System.realloc(memory, layout, len) }, len)
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        // SAFETY: the caller has the same obligations.
        unsafe { System.dealloc(memory, layout) }
    }
}
