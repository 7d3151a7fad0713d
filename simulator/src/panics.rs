//! Catches panics without printing a backtrace, so that a run can report them as its verdict.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, PanicHookInfo, catch_unwind, set_hook, take_hook};
use std::sync::Once;

thread_local! {
    /// The last panic's message and location. `None` outside [`catch`].
    static CAUGHT: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Runs `f`, returning the message and source location if it panics. Calls may be nested.
pub fn catch<T>(f: impl FnOnce() -> T) -> Result<T, String> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let previous = take_hook();
        set_hook(Box::new(move |info| {
            hovercraft_core::note_panic_location(info);
            let is_caught = CAUGHT.with_borrow_mut(|caught| {
                let Some(caught) = caught else {
                    return false;
                };
                *caught = describe(info);
                true
            });
            if !is_caught {
                previous(info);
            }
        }));
    });

    let outer = CAUGHT.replace(Some(String::new()));
    let result = catch_unwind(AssertUnwindSafe(f));
    let caught = CAUGHT.replace(outer).unwrap_or_default();
    result.map_err(|_| caught)
}

pub(crate) fn last_message() -> String {
    CAUGHT.with_borrow(Clone::clone).unwrap_or_default()
}

fn describe(info: &PanicHookInfo<'_>) -> String {
    let payload = info.payload();
    let text = match payload.downcast_ref::<&str>() {
        Some(text) => (*text).to_owned(),
        None => payload
            .downcast_ref::<String>()
            .cloned()
            .unwrap_or_default(),
    };
    match info.location() {
        Some(location) => format!("{text} ({}:{})", location.file(), location.line()),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_is_reported_with_its_location() {
        assert_eq!(catch(|| 7), Ok(7));
        let report = catch(|| panic!("test panic")).unwrap_err();
        assert!(
            report.starts_with("test panic (") && report.contains("panics.rs"),
            "{report}"
        );
    }

    #[test]
    fn a_panic_inside_another_call_is_reported_by_that_call() {
        let report = catch(|| {
            assert!(
                catch(|| panic!("inner panic"))
                    .unwrap_err()
                    .starts_with("inner panic")
            );
            assert_eq!(last_message(), "");
            panic!("outer panic")
        });
        assert!(report.unwrap_err().starts_with("outer panic"));
    }
}
