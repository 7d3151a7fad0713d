//! Deterministic clocks for the main thread of the Redis server. Other threads keep the real
//! clocks, because they need them to sleep.
//!
//! The time of day is the time of the log entry. The monotonic clock stands still during a script.
//! Lua reads that clock every 100 000 instructions, so the number of readings measures the script's
//! work identically on all replicas. When the script's budget is used up, the clock jumps forward,
//! and the server kills the script.

use std::cell::Cell;
use std::ffi::{c_int, c_long};
use std::sync::OnceLock;

use crate::api::{self, Handle};
use crate::table::{Kind, Spec};

/// Units of work after which a script is killed, unless it has already written data. A Redis
/// command counts as one unit.
const BUDGET: u64 = 2_000_000;
/// Limit on the work of a Lua script, where one Redis command counts as one unit. A script that
/// reaches it crashes the Redis server on purpose. This stops scripts that cannot be killed because
/// they have already written data.
const WORK_MAX: u64 = 100 * BUDGET;
/// Units of work charged to a script for each clock reading. Lua reads the clock once per 100 000
/// instructions.
const READING: u64 = 1000;
/// Seconds by which the Redis server's monotonic clock is advanced when a Lua script has reached
/// its limit on work. The jump exceeds the server's `busy-reply-threshold`.
const JUMP: c_long = 6;

const CLOCK_REALTIME: c_int = 0;
const CLOCK_MONOTONIC: c_int = 1;

/// A `timeval` or a `timespec`: seconds and their fraction.
type Time = [c_long; 2];

#[derive(Clone, Copy)]
struct Script {
    began: Time,
    work: u64,
    is_overdue: bool,
    /// Whether a Lua script was running when the Redis server last read the monotonic clock.
    is_running: bool,
}

thread_local! {
    static MICROS: Cell<Option<u64>> = const { Cell::new(None) };
    static SCRIPT: Cell<Option<Script>> = const { Cell::new(None) };
    /// Whether a command that runs Lua has arrived since the last `MULTI`, so that `EXEC` may run a
    /// script.
    static IS_QUEUED: Cell<bool> = const { Cell::new(false) };
    /// Seconds that the emulated monotonic clock adds to the real one. It jumps ahead when a Lua
    /// script has used up its budget, so that Redis treats the script as running too long.
    static AHEAD: Cell<c_long> = const { Cell::new(0) };
}

/// Sets the emulated clock of the Redis server to 1970, so that no key expires while the server
/// loads its data.
pub(crate) fn take_over() {
    set(1_000_000);
}

pub(crate) fn set(micros: u64) {
    MICROS.set(Some(micros));
    end_script();
}

pub(crate) fn end_script() {
    SCRIPT.set(None);
}

/// Whether a Lua script may be running. Callers make this cheap check before [`api::is_in_script`].
pub(crate) fn may_be_in_script() -> bool {
    SCRIPT.get().is_some()
}

/// Counts a command as work of the running script, if there is one. Returns true if the command
/// itself starts a script, which then gets a fresh budget.
pub(crate) fn count_command(spec: &Spec) -> bool {
    let runs_lua = match spec.name {
        "evalsha_ro" | "fcall_ro" | "function|load" | "function|restore" => true,
        "exec" => IS_QUEUED.get(),
        _ => spec.kind == Kind::Script,
    };
    // The server refuses a script inside a script, which must not renew the budget either.
    let runs_lua = runs_lua && !api::is_in_script();
    IS_QUEUED.set(runs_lua || (IS_QUEUED.get() && spec.name != "multi"));
    let work = |script: Script| Script {
        work: script.work + 1,
        ..script
    };
    let start = || Script {
        began: real(CLOCK_MONOTONIC),
        work: 0,
        is_overdue: false,
        is_running: false,
    };
    SCRIPT.set(if runs_lua {
        Some(start())
    } else {
        SCRIPT.get().map(work)
    });
    runs_lua
}

/// Gives the running Lua script back the budget that one clock reading costs. A script's work is
/// measured by counting clock readings. Redis also reads the clock before each call into this
/// module, and that reading must not count.
pub(crate) fn refund_reading() {
    SCRIPT.set(SCRIPT.get().map(|script| Script {
        work: script.work.saturating_sub(READING),
        ..script
    }));
}

#[unsafe(no_mangle)]
extern "C" fn gettimeofday(time: Option<&mut Time>, zone: Option<&mut [c_int; 2]>) -> c_int {
    if let Some(time) = time {
        *time = match MICROS.get() {
            Some(micros) => [micros / 1_000_000, micros % 1_000_000].map(|part| part as c_long),
            None => {
                let [seconds, nanos] = real(CLOCK_REALTIME);
                [seconds, nanos / 1000]
            }
        };
    }
    if let Some(zone) = zone {
        *zone = [0, 0];
    }
    0
}

#[unsafe(no_mangle)]
extern "C" fn clock_gettime(clock: c_int, time: &mut Time) -> c_int {
    if clock != CLOCK_MONOTONIC {
        return read_real(clock, time);
    }
    let [seconds, nanos] = SCRIPT.get().map_or_else(|| real(clock), count_reading);
    *time = [seconds + AHEAD.get(), nanos];
    0
}

fn count_reading(mut script: Script) -> Time {
    // No filter runs inside `EXEC`. But each script reads the clock before it starts.
    if std::mem::replace(&mut script.is_running, api::is_in_script()) && !script.is_running {
        (script.work, script.is_overdue) = (0, false);
    }
    let work = script.work + READING;
    SCRIPT.set(Some(Script {
        work,
        is_overdue: script.is_overdue || work >= BUDGET,
        ..script
    }));
    if work >= BUDGET && !script.is_overdue {
        AHEAD.set(AHEAD.get() + JUMP);
        // The server now serves other connections before the script continues.
        let sent = crate::sandbox::send_to_self(b"SCRIPT KILL\r\nFUNCTION KILL\r\n");
        sent.expect("the server listens on its socket");
    }
    assert!(work < WORK_MAX, "a script has written, and does not end");
    script.began
}

fn real(clock: c_int) -> Time {
    let mut time = [0; 2];
    read_real(clock, &mut time);
    time
}

fn read_real(clock: c_int, time: &mut Time) -> c_int {
    static REAL: OnceLock<extern "C" fn(c_int, Handle) -> c_int> = OnceLock::new();
    // SAFETY: this is the type of `clock_gettime`.
    let find = || {
        unsafe { api::symbol(api::BEHIND, c"clock_gettime") }.expect("the C library has a clock")
    };
    REAL.get_or_init(find)(clock, time.as_mut_ptr().cast())
}
