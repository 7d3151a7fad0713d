//! Hides addresses in memory, which differ between replicas.
//!
//! Lua formats a table or a function with `%p`, as in `tostring({})`. The C library lets a program
//! replace that conversion.

use std::ffi::{CStr, c_char, c_int};

use crate::api::Handle;

const HIDDEN: &CStr = c"hidden";
/// The C library's code for a `printf` argument of pointer type.
const PA_POINTER: c_int = 5;

unsafe extern "C" {
    fn fputs(text: *const c_char, stream: Handle) -> c_int;
    safe fn register_printf_specifier(
        conversion: c_int,
        print: unsafe extern "C" fn(Handle, Handle, Handle) -> c_int,
        describe: extern "C" fn(Handle, usize, Option<&mut c_int>, Handle) -> c_int,
    ) -> c_int;
}

pub(crate) fn hide() -> Result<(), &'static str> {
    (register_printf_specifier(b'p'.into(), print, describe) == 0)
        .then_some(())
        .ok_or("a way to hide addresses")
}

unsafe extern "C" fn print(stream: Handle, _: Handle, _: Handle) -> c_int {
    // SAFETY: the C library passes the stream to which it prints.
    if unsafe { fputs(HIDDEN.as_ptr(), stream) } < 0 {
        -1
    } else {
        HIDDEN.count_bytes() as c_int
    }
}

/// Tells `printf` that the conversion `%p` takes one argument, a pointer.
extern "C" fn describe(_: Handle, room: usize, kind: Option<&mut c_int>, _: Handle) -> c_int {
    kind.filter(|_| room > 0)
        .into_iter()
        .for_each(|kind| *kind = PA_POINTER);
    1
}
