//! A record of callbacks and events, which only a replay for `cluster log --effects` keeps.

use std::ops::Range;

use bytes::Bytes;

use super::{ClientId, SessionEnd, UnixTime};

/// The callbacks and events of one operation or entry.
#[derive(Debug, Default)]
pub struct Trail {
    /// In the order in which they ran.
    pub callbacks: Vec<Callback>,
    /// The events of the write or upgrade itself.
    pub events: Vec<(ClientId, Bytes)>,
}

/// One call of a timer or session callback.
#[derive(Debug)]
pub struct Callback {
    /// Why it was called.
    pub trigger: Trigger,
    /// Whether it panicked, so that it has changed nothing and runs again later.
    pub has_failed: bool,
    /// The key as JSON, and the time, of each alarm that it has taken.
    pub alarms: Vec<(String, UnixTime)>,
    /// The alarm that it has found to be the cause of the last failure.
    pub failed_alarm: Option<(String, UnixTime)>,
    /// The events that it has sent.
    pub events: Vec<(ClientId, Bytes)>,
    /// Where those are among the entry's events.
    positions: Range<usize>,
}

/// Why a callback was called.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Trigger {
    /// The timer with this id has fired, in this partition of a parallel service.
    Timer(u64, Option<u64>),
    /// A client has opened a session.
    SessionOpened(ClientId),
    /// A client's session has ended.
    SessionClosed(ClientId, SessionEnd),
}

impl Trail {
    /// `events` are those that the entry has produced so far, here and below.
    pub(crate) fn begin_callback(&mut self, trigger: Trigger, events: &[(ClientId, Bytes)]) {
        self.callbacks.push(Callback {
            trigger,
            has_failed: true,
            alarms: Vec::new(),
            failed_alarm: None,
            events: Vec::new(),
            positions: events.len()..events.len(),
        });
    }

    pub(crate) fn finish_callback(&mut self, events: &[(ClientId, Bytes)]) {
        if let Some(callback) = self.callbacks.last_mut() {
            callback.has_failed = false;
            callback.positions.end = events.len();
            callback.events = events[callback.positions.clone()].to_vec();
        }
    }

    /// The applier only knows which partition it has woken, not which of its timers was due.
    pub(crate) fn name_timer(&mut self, id: u64, partition: u64) {
        if let Some(callback) = self.callbacks.last_mut() {
            callback.trigger = Trigger::Timer(id, Some(partition));
        }
    }

    pub(super) fn name_alarms(&mut self, alarms: Vec<(String, UnixTime)>) {
        if let Some(callback) = self.callbacks.last_mut() {
            callback.alarms = alarms;
        }
    }

    /// A run that has failed isn't executed again in a replay, so the next one names the alarm.
    pub(super) fn name_failed_alarm(&mut self, key: &str, at: UnixTime) {
        if let Some(callback) = self.callbacks.last_mut() {
            callback.failed_alarm = Some((key.to_owned(), at));
        }
    }

    /// Keeps those of `events` that no callback has sent.
    pub(crate) fn finish_entry(&mut self, events: &[(ClientId, Bytes)]) {
        let mut start = 0;
        for Callback { positions, .. } in &self.callbacks {
            self.events
                .extend_from_slice(&events[start..positions.start]);
            start = positions.end;
        }
        self.events.extend_from_slice(&events[start..]);
    }
}
