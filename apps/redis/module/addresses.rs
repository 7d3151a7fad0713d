//! Hides memory addresses, which differ between replicas.
//!
//! Lua prints tables and functions with `%p`, as in `tostring({})`, so we override that conversion.

use std::ffi::{CStr, c_char, c_int};

use crate::api::Handle;

const HIDDEN: &CStr = c"hidden";
const PA_POINTER: c_int = 5;

unsafe extern "C" {
    fn fputs(text: *const c_char, stream: Handle) -> c_int;
    safe fn register_printf_specifier(
        conversion: c_int,
        print_hidden: unsafe extern "C" fn(Handle, Handle, Handle) -> c_int,
        describe_arguments: extern "C" fn(Handle, usize, Option<&mut c_int>, Handle) -> c_int,
    ) -> c_int;
}

pub(crate) fn hide() -> Result<(), &'static str> {
    match register_printf_specifier(b'p'.into(), print_hidden, describe_arguments) {
        0 => Ok(()),
        _ => Err("a way to hide addresses"),
    }
}

unsafe extern "C" fn print_hidden(stream: Handle, _: Handle, _: Handle) -> c_int {
    // SAFETY: libc passes a valid output stream.
    if unsafe { fputs(HIDDEN.as_ptr(), stream) } < 0 {
        -1
    } else {
        HIDDEN.count_bytes() as c_int
    }
}

extern "C" fn describe_arguments(
    _: Handle,
    capacity: usize,
    kind: Option<&mut c_int>,
    _: Handle,
) -> c_int {
    if capacity > 0
        && let Some(kind) = kind
    {
        *kind = PA_POINTER;
    }
    1
}
