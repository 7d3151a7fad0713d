//! Counts statistics that are only visible inside the Redis server: keyspace hits and misses, and
//! the commands that scripts call.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use crate::event::Event;
use crate::table::{Kind, Spec};
use crate::{api, clock};

thread_local! {
    /// Number of keys that the read commands of the current batch have looked up.
    static LOOKUPS: Cell<u64> = const { Cell::new(0) };
    static MISSES: Cell<u64> = const { Cell::new(0) };
    static SCRIPT_CALLS: RefCell<BTreeMap<&'static str, u64>> = const { RefCell::new(BTreeMap::new()) };
}

/// Counts the key lookups of a command, and its call if a script has issued it. `arguments` is the
/// number of arguments, including the command's name.
pub(crate) fn note_command(spec: &Spec, arguments: usize) {
    if clock::may_be_in_script() && api::is_in_script() {
        SCRIPT_CALLS.with_borrow_mut(|calls| *calls.entry(spec.name).or_default() += 1);
    }
    let keys = match spec.name {
        _ if !matches!(spec.kind, Kind::Read | Kind::Unordered) => 0,
        "exists" | "mget" | "sdiff" | "sinter" | "sunion" => arguments as u64 - 1,
        "dbsize" | "echo" | "evalsha_ro" | "fcall_ro" | "keys" | "ping" | "randomkey" | "scan"
        | "time" => 0,
        name => u64::from(!name.contains('|') || name.starts_with("xinfo")),
    };
    LOOKUPS.set(LOOKUPS.get() + keys);
}

pub(crate) fn note_miss() {
    MISSES.set(MISSES.get() + 1);
}

/// Runs `call` without counting its lookups of absent keys in Redis's `keyspace_misses`. The
/// statistics of writes are replicated, so they must be equal on all replicas. Without this
/// function, a scan would count a miss for each expired key that this particular replica has not
/// removed yet.
pub(crate) fn without_misses<T>(call: impl FnOnce() -> T) -> T {
    let before = MISSES.get();
    let result = call();
    MISSES.set(before);
    result
}

/// Appends the counters of the current batch of commands to `events`, and resets the counters.
pub(crate) fn take(events: &mut Vec<u8>) {
    // The server also reports misses of some writes, and of this library's own commands.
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
