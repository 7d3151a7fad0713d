//! Replaces the clocks of the Redis server's main thread with deterministic ones. Other threads
//! keep the real clocks, which they need in order to sleep.
//!
//! Wall-clock time comes from the log entry that is executing, and the monotonic clock is frozen
//! while a script runs.
//!
//! The monotonic clock also limits how much work a script can do. Lua reads it every 100,000
//! instructions, so the number of readings is the same on every replica. Once a script has used up
//! its budget of readings, the clock jumps ahead and the server kills the script.

use std::cell::Cell;
use std::ffi::{c_int, c_long};
use std::sync::OnceLock;

use crate::api::{self, Handle};
use crate::table::{Kind, Spec};

/// Work after which a script is killed, unless it has written. One command is one unit.
const WORK_BUDGET: u64 = 2_000_000;
/// Work at which we crash the server, to stop a script that has written and so can't be killed.
const WORK_MAX: u64 = 100 * WORK_BUDGET;
const WORK_PER_READING: u64 = 1000;
/// Seconds that the clock jumps when the budget is spent. Must exceed `busy-reply-threshold`.
const JUMP_SECONDS: c_long = 6;

const CLOCK_REALTIME: c_int = 0;
const CLOCK_MONOTONIC: c_int = 1;

/// A `timeval` or `timespec`.
type Time = [c_long; 2];

#[derive(Clone, Copy)]
struct Script {
    started_at: Time,
    work: u64,
    is_overdue: bool,
    is_running: bool,
}

thread_local! {
    static WALL_CLOCK_MICROS: Cell<Option<u64>> = const { Cell::new(None) };
    static SCRIPT: Cell<Option<Script>> = const { Cell::new(None) };
    /// Whether a Lua command has arrived since the last `MULTI`, so `EXEC` may run a script.
    static IS_SCRIPT_QUEUED: Cell<bool> = const { Cell::new(false) };
    static SECONDS_AHEAD: Cell<c_long> = const { Cell::new(0) };
}

/// Sets the clock to 1970, so that no key expires while the server loads its data.
pub(crate) fn start_at_epoch() {
    set_wall_clock(1_000_000);
}

pub(crate) fn set_wall_clock(micros: u64) {
    WALL_CLOCK_MICROS.set(Some(micros));
    end_script();
}

pub(crate) fn end_script() {
    SCRIPT.set(None);
}

pub(crate) fn may_be_in_script() -> bool {
    SCRIPT.get().is_some()
}

/// Charges a command to the running script's budget. Returns true if the command starts a new
/// script instead.
pub(crate) fn count_command(spec: &Spec) -> bool {
    let runs_lua = match spec.name {
        "evalsha_ro" | "fcall_ro" | "function|load" | "function|restore" => true,
        "exec" => IS_SCRIPT_QUEUED.get(),
        _ => spec.kind == Kind::Script,
    };
    // The server rejects nested scripts, so they mustn't renew the budget.
    let runs_lua = runs_lua && !api::is_in_script();
    IS_SCRIPT_QUEUED.set(runs_lua || (IS_SCRIPT_QUEUED.get() && spec.name != "multi"));

    if runs_lua {
        SCRIPT.set(Some(Script {
            started_at: real_time(CLOCK_MONOTONIC),
            work: 0,
            is_overdue: false,
            is_running: false,
        }));
    } else if let Some(mut script) = SCRIPT.get() {
        script.work += 1;
        SCRIPT.set(Some(script));
    }
    runs_lua
}

/// Refunds the clock reading that Redis makes before each call into this module.
pub(crate) fn refund_reading() {
    if let Some(mut script) = SCRIPT.get() {
        script.work = script.work.saturating_sub(WORK_PER_READING);
        SCRIPT.set(Some(script));
    }
}

#[unsafe(no_mangle)]
extern "C" fn gettimeofday(time: Option<&mut Time>, zone: Option<&mut [c_int; 2]>) -> c_int {
    if let Some(time) = time {
        *time = match WALL_CLOCK_MICROS.get() {
            Some(micros) => [micros / 1_000_000, micros % 1_000_000].map(|part| part as c_long),
            None => {
                let [seconds, nanos] = real_time(CLOCK_REALTIME);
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

    let [seconds, nanos] = match SCRIPT.get() {
        Some(script) => count_reading(script),
        None => real_time(clock),
    };
    *time = [seconds + SECONDS_AHEAD.get(), nanos];
    0
}

/// Charges a clock reading to `script`, and returns the frozen time.
fn count_reading(mut script: Script) -> Time {
    // Command filters don't run inside `EXEC`, but every script reads the clock before it starts,
    // so this is where the budget is renewed.
    let was_running = script.is_running;
    script.is_running = api::is_in_script();
    if was_running && !script.is_running {
        script.work = 0;
        script.is_overdue = false;
    }

    let work = script.work + WORK_PER_READING;
    SCRIPT.set(Some(Script {
        work,
        is_overdue: script.is_overdue || work >= WORK_BUDGET,
        ..script
    }));

    if work >= WORK_BUDGET && !script.is_overdue {
        SECONDS_AHEAD.set(SECONDS_AHEAD.get() + JUMP_SECONDS);
        // The jump makes the server serve other connections before it resumes the script.
        let sent = crate::sandbox::send_to_self(b"SCRIPT KILL\r\nFUNCTION KILL\r\n");
        sent.expect("the server listens on its socket");
    }

    assert!(work < WORK_MAX, "a script has written, and does not end");
    script.started_at
}

fn real_time(clock: c_int) -> Time {
    let mut time = [0; 2];
    read_real(clock, &mut time);
    time
}

fn read_real(clock: c_int, time: &mut Time) -> c_int {
    static REAL: OnceLock<extern "C" fn(c_int, Handle) -> c_int> = OnceLock::new();

    let real = REAL.get_or_init(|| {
        // SAFETY: this is the type of `clock_gettime`.
        let symbol = unsafe { api::symbol(api::RTLD_NEXT, c"clock_gettime") };
        symbol.expect("libc has clock_gettime")
    });
    real(clock, time.as_mut_ptr().cast())
}
