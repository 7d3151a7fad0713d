//! Lets other threads go first while the server executes writes that are answered already.
//!
//! Linux often wakes a thread on the core of a busy server, although another core is about to be
//! idle. The thread then waits for a whole `MSET`. A lower priority would also delay the commands
//! that clients wait for.

use std::cell::Cell;
use std::time::Duration;

use crate::clock;

/// Number of keys between two yields. They take about 50 µs.
const KEYS: u32 = 32;
/// A longer yield has given a whole time slice to another program, and further ones would starve
/// the server.
const YIELD_MAX: Duration = Duration::from_millis(2);
/// The server then does not yield for so many times the length of that yield.
const PAUSE_FACTOR: u32 = 10;

thread_local! {
    static COUNT: Cell<u32> = const { Cell::new(0) };
    static PAUSED_UNTIL: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Counts a key of a blind write, and yields the core if that is due.
pub(crate) fn count_key() {
    COUNT.set((COUNT.get() + 1) % KEYS);
    let Some(began) = (COUNT.get() == 0).then(clock::uptime).filter(|now| *now >= PAUSED_UNTIL.get()) else { return };
    std::thread::yield_now();
    let waited = clock::uptime().saturating_sub(began);
    if waited > YIELD_MAX {
        PAUSED_UNTIL.set(began + waited * PAUSE_FACTOR);
    }
}
