//! The requests, replies and events of the [interpreter](super::interpreter).
//!
//! Some fields are marked as later additions, so that messages have sections for two versions.

use std::time::Duration;

use hovercraft_core::UnixTime;
use hovercraft_core::service::Since;
use r2p2::Instant;
use serde::{Deserialize, Serialize};

/// The number of keys in each collection, and of timer ids. Few, so that steps often meet.
pub(super) const KEYS: u64 = 6;

/// The timer and the alarm that panic during a [`Step::Jam`].
pub(super) const JAMMED: u64 = 1;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// Runs the steps until one fails, and answers with a [`Report`].
    Run {
        steps: Vec<Step>,
        /// How many of the timers' calls the client knows.
        #[serde(default, with = "Since::<3>")]
        known: usize,
    },
    /// Has news once the row with this key differs from `row`, or `deadline` has passed.
    Await {
        key: u64,
        row: Option<u64>,
        deadline: Instant,
    },
}

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(super) enum Step {
    /// Hashes the call's results so far into a plain field, so that a rebuild must reproduce them.
    Note,
    /// Changes a `BTreeMap`, whose old value a mark can save.
    Insert(Pair),
    Remove(u64),
    /// Changes a `Vec`, which only a rebuild can undo.
    Push(u64),
    /// Changes a row, and wakes the reads that wait for it.
    Put(Pair),
    Delete(u64),
    /// Replaces the table by one with this many rows, and starts to migrate it.
    Refill(u64),
    /// Adds up all rows.
    Sum,
    /// Sets a timer this far ahead.
    SetTimer(u64, Duration),
    CancelTimer(u64),
    /// Asks whether a timer is pending, and whether it's overdue.
    AskTimer(u64),
    /// Sets an alarm this far ahead, and asks whether it's due.
    SetAlarm(u64, Duration),
    CancelAlarm(u64),
    /// Sends an event.
    Send(u64),
    /// Generates an id and a random number.
    Draw,
    /// Sets whether the [`JAMMED`] timer and alarm panic.
    Jam(bool),
    /// Runs steps in a transaction, and continues if they fail.
    Attempt(Vec<Self>),
    Fail,
    Panic,
}

#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct Pair {
    pub(super) key: u64,
    #[serde(default, with = "Since::<2>")]
    pub(super) value: u64,
}

/// The result of each step, including those that were rolled back.
pub(super) type Results = Vec<Option<u64>>;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Answer {
    Ran(Box<Report>),
    Awaited {
        row: Option<u64>,
        alarm: Option<UnixTime>,
        has_passed: bool,
    },
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Report {
    /// The timers' calls that the client didn't know.
    pub(super) fired: Vec<Fired>,
    /// The state after those, and before the steps.
    pub(super) state: Picture,
    pub(super) is_migrated: bool,
    pub(super) time: Time,
    #[serde(default, with = "Since::<3>")]
    pub(super) results: Results,
}

/// A call of `timer`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Fired {
    pub(super) id: u64,
    pub(super) time: Time,
    #[serde(default, with = "Since::<2>")]
    pub(super) alarms: Vec<u64>,
    pub(super) results: Results,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Time {
    pub(super) now: Instant,
    pub(super) wall_clock: UnixTime,
}

/// The state, without most rows and alarms if there are many.
#[derive(PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct Picture {
    pub(super) hash: u64,
    pub(super) map: Vec<(u64, u64)>,
    pub(super) list: Vec<u64>,
    pub(super) is_jammed: bool,
    /// The number of rows, and the first [`KEYS`].
    pub(super) rows: (u64, Vec<(String, u64)>),
    /// The number of alarms, and for the first [`KEYS`] their time and whether they are due.
    pub(super) alarms: (u64, Vec<(Option<UnixTime>, bool)>),
}

/// Returns the steps with which the service handles a timer.
pub(super) fn steps_of_timer(id: u64) -> Vec<Step> {
    use Step::{AskTimer, Attempt, Fail, Note, Push, Send};
    match id {
        0 => vec![Attempt(vec![Push(id), Send(id), Fail]), Note],
        1..KEYS => vec![AskTimer(id), AskTimer(id + 1), Note, Send(id)],
        _ => Vec::new(),
    }
}

/// Returns a row's key. These sort like their numbers, and end around the blocks of the encoding.
pub(super) fn row_key(number: u64) -> String {
    let len = [3, 8, 9, 16, 17, 24][(number % KEYS) as usize];
    format!("{:x<len$}", format!("{number:03}"))
}
