//! Decides whether a waiting read has news, and tells the node which reads to hold and to wake.
//! See docs/internals/protocol/waiting-reads.md.

use std::time::Duration;

use r2p2::Instant;
use r2p2::wire::{Seen, Wait};

use super::{Applier, DirectRead};
use crate::id::LogIndex;
use crate::service::Reply;
use crate::service::wakes::{self, Keys, Recording};

/// No read is held for longer than this, whatever its client asks for.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(2);

/// The extra state of a [`DirectRead`] that waits for news. Times are on this node's clock.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WaitState {
    /// The client's last reply, if it watches the read.
    pub seen: Option<Seen>,
    /// Cleared for the run that ends the wait.
    pub may_hold: bool,
    /// When the wait ends.
    pub until: Instant,
    /// When the client gives up.
    pub deadline: Instant,
    /// When the read got its read index, and with it the leader's time.
    pub indexed_at: Instant,
}

/// A read that has run without finding news.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Held {
    pub(crate) read: DirectRead,
    /// The state that it has seen. It must never run on an older one.
    pub(crate) index: LogIndex,
    /// Empty if any change may be news.
    pub(crate) keys: Vec<u64>,
    /// Whether the state has changed while it ran on a worker.
    pub(crate) is_woken: bool,
    /// How long after [`WaitState::indexed_at`] the time alone changes its reply.
    pub(crate) expires_after: Option<Duration>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum WaitEvent {
    Held(Box<Held>),
    /// The state has changed, and these keys were woken.
    Changed(Vec<u64>),
    /// Any key may have been woken.
    AllWoken,
}

/// The events that concern waiting reads, since the last report.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct WaitReport {
    /// In order, because a change only wakes the reads that have run before it.
    pub(crate) events: Vec<WaitEvent>,
    /// How long waiting reads have occupied the applier's thread.
    pub(crate) busy: Duration,
}

pub(super) enum Verdict {
    Hold(Vec<u64>),
    /// Reply with this extension, and without the body if that has `seen`.
    Reply(Wait),
}

impl WaitState {
    pub(super) fn recording(&self) -> Recording {
        match self.seen {
            Some(_) => Recording::WatchedRead,
            None => Recording::Read,
        }
    }

    /// `changed_at` is the last entry that may have changed the service's state.
    pub(super) fn judge(&self, reply: &Reply, keys: Keys, changed_at: LogIndex) -> Verdict {
        if reply.failed() || reply.refused() {
            return Verdict::Reply(Wait::default());
        }

        let same = (self.seen).filter(|seen| seen.digest == Seen::digest_of(reply.as_bytes()));
        let is_news = match self.seen {
            // A reply with a `HashMap` or the time differs on every run, and its client would spin.
            Some(seen) => same.is_none() && (seen.index == 0 || changed_at > seen.index),
            None => keys.hashes.is_empty() || keys.has_feed_news,
        };
        if is_news || !self.may_hold {
            Verdict::Reply(Wait {
                millis: 0,
                seen: same,
            })
        } else if keys.has_overflowed {
            Verdict::Hold(Vec::new())
        } else {
            Verdict::Hold(keys.hashes)
        }
    }
}

impl Applier {
    /// Records how long the waiting read that was just handled took, so that the node can pace
    /// them. Without this, only their replies count.
    pub fn record_waiting_time(&mut self, duration: Duration) {
        self.wait_report().busy += duration;
    }

    /// Hands a read that has run at `index` back to the node.
    #[cold]
    pub(super) fn hold(
        &mut self,
        mut read: DirectRead,
        index: LogIndex,
        keys: Vec<u64>,
        expiry: Option<Instant>,
    ) {
        // Log time keeps up with the node's clock, so this outlasts the wait without a word from
        // the node.
        let time = read.leader_time.unwrap_or(self.sessions().time());
        self.reports_changes_until = self.reports_changes_until.max(time + WAIT_MAX);

        // From now on the read only runs for a reason, so any other reply is news.
        if let Some(seen) = read.wait.as_mut().and_then(|wait| wait.seen.as_mut()) {
            seen.index = 0;
        }
        let held = Held {
            read,
            index,
            keys,
            is_woken: self.replicated.changed_at() > index,
            expires_after: (expiry.filter(|at| *at != Instant::ZERO)).map(|at| at.since(time)),
        };
        self.counters.reads_held += 1;
        (self.wait_report().events).push(WaitEvent::Held(Box::new(held)));
    }

    /// Ends the recording of entry `index`, and reports what it has woken.
    #[cold]
    pub(super) fn report_changes(&mut self, index: LogIndex) {
        let mut keys = wakes::finish();
        if self.replicated.changed_at() < index {
            return;
        }

        let events = &mut self.wait_report().events;
        match events.last_mut() {
            Some(WaitEvent::AllWoken) => {}
            _ if keys.has_overflowed => events.push(WaitEvent::AllWoken),
            Some(WaitEvent::Changed(earlier)) => earlier.append(&mut keys.hashes),
            _ => events.push(WaitEvent::Changed(keys.hashes)),
        }
    }

    /// Wakes all reads, because the state has been replaced.
    pub(super) fn report_new_state(&mut self) {
        if self.reports_changes_until > Instant::ZERO {
            self.wait_report().events.push(WaitEvent::AllWoken);
        }
    }

    /// The node gets the report without delay, even if it stays empty.
    pub(super) fn wait_report(&mut self) -> &mut WaitReport {
        let executed = self.executed_reads.get_or_insert_default();
        executed.waits.get_or_insert_default()
    }
}
