//! Redirects the server's startup reads of `/dev/urandom` and `/proc/cpuinfo`.

use std::ffi::{CStr, c_char};
use std::sync::atomic::{AtomicBool, Ordering};

use crate::api::{self, Handle};

static IS_SEEDED: AtomicBool = AtomicBool::new(false);

pub(crate) fn is_seeded() -> bool {
    IS_SEEDED.load(Ordering::Relaxed)
}

fn substitute_path(path: &CStr) -> &CStr {
    match path.to_bytes() {
        // A shared hash seed makes `SCAN` cursors valid on every replica.
        b"/dev/urandom" => {
            IS_SEEDED.store(true, Ordering::Relaxed);
            c"seed"
        }
        // Valkey bypasses libc's clock if it finds a constant TSC here.
        b"/proc/cpuinfo" => c"/dev/null",
        _ => path,
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fopen64(path: *const c_char, mode: *const c_char) -> Handle {
    type Open = unsafe extern "C" fn(*const c_char, *const c_char) -> Handle;
    // SAFETY: `Open` is the type of `fopen64`, and the caller passes valid arguments for it.
    unsafe {
        let path = if path.is_null() {
            path
        } else {
            substitute_path(CStr::from_ptr(path)).as_ptr()
        };
        let open = api::symbol::<Open>(api::RTLD_NEXT, c"fopen64").expect("libc has fopen64");
        open(path, mode)
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn fopen(path: *const c_char, mode: *const c_char) -> Handle {
    // SAFETY: both functions take the same arguments.
    unsafe { fopen64(path, mode) }
}
