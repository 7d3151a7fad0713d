//! Catches panics so that a run can report them as its verdict, with message and source location.
//! No backtrace is printed.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, PanicHookInfo, catch_unwind, set_hook, take_hook};
use std::sync::Once;

thread_local! {
    /// Message and location of the last panic, while a run is in progress in this thread.
    static CAUGHT: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Runs `f`. Returns the message and the source location if it panics. Calls may be nested.
pub fn catch<T>(f: impl FnOnce() -> T) -> Result<T, String> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let previous = take_hook();
        set_hook(Box::new(move |info| {
            let running = CAUGHT.with_borrow_mut(|caught| {
                caught
                    .as_mut()
                    .map(|caught| *caught = describe(info))
                    .is_some()
            });
            if !running {
                previous(info);
            }
        }));
    });
    let outer = CAUGHT.replace(Some(String::new()));
    let result = catch_unwind(AssertUnwindSafe(f));
    let caught = CAUGHT.replace(outer).unwrap_or_default();
    result.map_err(|_| caught)
}

/// Returns the message and the source location of the last panic in the innermost [`catch`] of this
/// thread.
pub(crate) fn last() -> String {
    CAUGHT.with_borrow(Clone::clone).unwrap_or_default()
}

fn describe(info: &PanicHookInfo<'_>) -> String {
    let payload = info.payload();
    let text = payload.downcast_ref::<&str>().copied().map(str::to_owned);
    let text = text
        .or_else(|| payload.downcast_ref::<String>().cloned())
        .unwrap_or_default();
    match info.location() {
        Some(place) => format!("{text} ({}:{})", place.file(), place.line()),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_panic_is_reported_with_its_location() {
        assert_eq!(catch(|| 7), Ok(7));
        let told = catch(|| panic!("test panic")).unwrap_err();
        assert!(
            told.starts_with("test panic (") && told.contains("panics.rs"),
            "{told}"
        );
    }

    #[test]
    fn a_panic_inside_another_call_is_reported_by_that_call() {
        let told = catch(|| {
            assert!(
                catch(|| panic!("inner panic"))
                    .unwrap_err()
                    .starts_with("inner panic")
            );
            assert_eq!(last(), "");
            panic!("outer panic")
        });
        assert!(told.unwrap_err().starts_with("outer panic"));
    }
}
