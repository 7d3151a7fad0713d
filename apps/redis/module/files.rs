//! Redirects two files that the Redis server opens at startup: `/dev/urandom` and `/proc/cpuinfo`.

use std::ffi::{CStr, c_char};
use std::sync::atomic::{AtomicBool, Ordering};

use crate::api::{self, Handle};

static IS_SEEDED: AtomicBool = AtomicBool::new(false);

/// Whether the Redis server has read the seed of its hash tables from the file that the node
/// substitutes for `/dev/urandom`.
pub(crate) fn is_seeded() -> bool {
    IS_SEEDED.load(Ordering::Relaxed)
}

fn substitute(path: &CStr) -> &CStr {
    match path.to_bytes() {
        // With one seed for the hash tables of all servers, a cursor of `SCAN` is valid on every
        // replica.
        b"/dev/urandom" => {
            IS_SEEDED.store(true, Ordering::Relaxed);
            c"seed"
        }
        // If Valkey finds a constant TSC there, it reads the time without the C library.
        b"/proc/cpuinfo" => c"/dev/null",
        _ => path,
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fopen64(path: *const c_char, mode: *const c_char) -> Handle {
    type Open = unsafe extern "C" fn(*const c_char, *const c_char) -> Handle;
    // SAFETY: the caller passes the arguments of `fopen64`, and this is its type.
    unsafe {
        let path = if path.is_null() {
            path
        } else {
            substitute(CStr::from_ptr(path)).as_ptr()
        };
        api::symbol::<Open>(api::BEHIND, c"fopen64").expect("the C library opens files")(path, mode)
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fopen(path: *const c_char, mode: *const c_char) -> Handle {
    // SAFETY: both functions take the same arguments.
    unsafe { fopen64(path, mode) }
}
