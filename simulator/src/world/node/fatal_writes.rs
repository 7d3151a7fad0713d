//! Writes that hang or kill their process, and what a node remembers about them.
//!
//! This stands in for the runtime's watchdog (docs/internals/protocol/hangs.md).

use std::time::Duration;

use hovercraft_core::applier::{CallId, Committed, GivenUp};
use r2p2::Instant;

/// The writes that never return on a host. Its node then restarts, and doesn't run them again.
#[derive(Clone, Copy, Debug)]
pub struct FatalWrites {
    /// Recognizes their requests.
    pub matches: fn(&[u8]) -> bool,
    /// How long the process lives on. Must not be zero.
    pub hang: Duration,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Watchdog {
    fatal: Option<FatalWrites>,
    /// The highest write that any process on this disk has finished.
    finished: Option<CallId>,
    /// When the process ends, and the write in which it is stuck until then.
    stuck: Option<(Instant, CallId)>,
}

impl Watchdog {
    pub(super) fn successor(&self) -> Self {
        Self {
            stuck: None,
            ..*self
        }
    }

    pub(super) fn set_fatal_writes(&mut self, fatal: Option<FatalWrites>) {
        self.fatal = fatal;
    }

    /// Returns `false` if the process must act as if this write had never returned.
    pub(super) fn lets_finish(&mut self, now: Instant, write: &Committed) -> bool {
        let call = CallId::operation(write.index, write.part.position);
        match self.fatal.filter(|fatal| (fatal.matches)(&write.body)) {
            Some(fatal) => self.stuck = Some((now + fatal.hang, call)),
            None => self.finished = self.finished.max(Some(call)),
        }
        !self.is_stuck()
    }

    pub(super) fn is_stuck(&self) -> bool {
        self.stuck.is_some()
    }

    pub(super) fn fires_at(&self) -> Instant {
        self.stuck.map_or(Instant::FAR_FUTURE, |(at, _)| at)
    }

    pub(super) fn give_up(&self, now: Instant) -> Option<GivenUp> {
        let (_, call) = self.stuck.filter(|(at, _)| *at <= now)?;
        Some(GivenUp {
            call,
            may_have_finished: Some(call) <= self.finished,
        })
    }
}
