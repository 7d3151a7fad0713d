//! Shows the driver which call is running, so that it can notice one that hangs or kills the
//! process (docs/internals/protocol/hangs.md).

use std::fmt;
use std::sync::Arc;

use crate::id::LogIndex;

/// One call of the service in an entry. Calls sort in the order of their execution.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct CallId {
    /// Index of the entry.
    pub index: LogIndex,
    /// Which of its callbacks and operations this is.
    pub call: u32,
}

impl CallId {
    pub(super) const fn callback(index: LogIndex, ordinal: u32) -> Self {
        Self {
            index,
            call: ordinal,
        }
    }

    /// The operation at `position` in the entry at `index`.
    pub const fn operation(index: LogIndex, position: u8) -> Self {
        Self {
            index,
            call: 1 << 31 | position as u32,
        }
    }
}

/// A call that this node must not run again, because it has hung or killed the process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct GivenUp {
    /// The call.
    pub call: CallId,
    /// Whether this node may have finished it at an earlier time. If so, only an operator can drop
    /// it.
    pub may_have_finished: bool,
}

/// The kind of call that a thread is running.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Running {
    /// A write, timer or session callback that the cluster can drop.
    Write(CallId),
    /// A change of version, or any call of this entry in format 1.
    Unlimited(LogIndex),
    /// A read.
    Read,
}

/// Is told about each call of the service, on the thread that runs it.
pub trait Beacon: Send + Sync + fmt::Debug {
    /// Supplies the names that `method` indexes. Later lists extend earlier ones.
    fn name_methods(&self, names: Vec<String>);

    /// Precedes a call.
    fn enter(&self, running: Running, method: usize);

    /// Follows a call, even one that has panicked, before any reply to it leaves.
    fn leave(&self);
}

/// The names that precede those of the methods.
pub(super) const CALLBACK_NAMES: [&str; 4] =
    ["timer", "session_opened", "session_closed", "upgraded"];

/// A call that is yet to be shown on a [`Beacon`].
#[derive(Clone, Debug)]
pub(super) struct Signal {
    pub(super) beacon: Arc<dyn Beacon>,
    pub(super) running: Running,
    pub(super) method: usize,
}

/// Runs `call`, which must not unwind, and shows it meanwhile.
#[inline(always)]
pub(super) fn show<R>(
    signal: Option<(&dyn Beacon, Running, usize)>,
    call: impl FnOnce() -> R,
) -> R {
    if let Some((beacon, running, method)) = signal {
        beacon.enter(running, method);
    }
    let result = call();
    if let Some((beacon, ..)) = signal {
        beacon.leave();
    }
    result
}

impl Signal {
    pub(super) fn borrow(&self) -> (&dyn Beacon, Running, usize) {
        (&*self.beacon, self.running, self.method)
    }
}
