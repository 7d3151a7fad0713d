//! Statistics only visible inside the server: keyspace hits and misses, and calls from scripts.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use crate::event::Event;
use crate::table::{Kind, Spec};
use crate::{api, clock};

thread_local! {
    static LOOKUPS: Cell<u64> = const { Cell::new(0) };
    static MISSES: Cell<u64> = const { Cell::new(0) };
    static SCRIPT_CALLS: RefCell<BTreeMap<&'static str, u64>> =
        const { RefCell::new(BTreeMap::new()) };
}

/// Counts a command's key lookups, and the call itself if a script made it.
pub(crate) fn record_command(spec: &Spec, argument_count: usize) {
    if clock::may_be_in_script() && api::is_in_script() {
        SCRIPT_CALLS.with_borrow_mut(|calls| *calls.entry(spec.name).or_default() += 1);
    }

    let keys = match spec.name {
        _ if !matches!(spec.kind, Kind::Read | Kind::Unordered) => 0,
        "exists" | "mget" | "sdiff" | "sinter" | "sunion" => argument_count as u64 - 1,
        "dbsize" | "echo" | "evalsha_ro" | "fcall_ro" | "keys" | "ping" | "randomkey" | "scan"
        | "time" => 0,
        name if name.contains('|') && !name.starts_with("xinfo") => 0,
        _ => 1,
    };
    LOOKUPS.set(LOOKUPS.get() + keys);
}

pub(crate) fn record_miss() {
    MISSES.set(MISSES.get() + 1);
}

/// Runs `call` without counting keyspace misses. The counts of writes are replicated, but a scan
/// misses on every expired key that this replica hasn't evicted yet.
pub(crate) fn without_misses<T>(call: impl FnOnce() -> T) -> T {
    let before = MISSES.get();
    let result = call();
    MISSES.set(before);
    result
}

pub(crate) fn flush(events: &mut Vec<u8>) {
    // The server also reports misses for some writes and for our own commands.
    let lookups = LOOKUPS.take();
    let misses = MISSES.take().min(lookups);
    for (name, count) in [
        ("keyspace_hits", lookups - misses),
        ("keyspace_misses", misses),
    ] {
        if count > 0 {
            Event::Counted(name.as_bytes(), count).emit(events);
        }
    }

    for (name, count) in SCRIPT_CALLS.take() {
        Event::Counted(&[b"calls:", name.as_bytes()].concat(), count).emit(events);
    }
}
