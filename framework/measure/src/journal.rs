//! Records reply times and counter increments for `bench failover`.

use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use history::linearizability::increments::Increment;
use hovercraft_runtime::client::{CallError, CallErrorKind, Class, Executed};

use crate::generator::{Ended, Request, Requests};
use crate::outage::Answered;

/// The requests that a [`RecordingRequests`] load sends.
pub enum Source {
    /// Increments of one counter.
    Counter {
        /// The encoded request that increments the counter.
        increment: Bytes,
        /// Decodes the counter's new value from a reply.
        value: fn(&Bytes) -> Option<i128>,
    },
    /// Any other requests, for which only reply times are recorded.
    Any(Box<dyn Requests>),
}

/// Collects the [`Entries`] of all load threads.
#[derive(Clone, Debug, Default)]
pub struct Journal(Arc<Mutex<Entries>>);

/// What a load has recorded.
#[derive(Clone, Debug, Default)]
pub struct Entries {
    /// The times of the answered operations.
    pub answered: Vec<Answered>,
    /// The increments that were executed, or may have been.
    pub increments: Vec<Increment>,
    /// The first unexpected reply or error.
    pub first_error: Option<String>,
}

impl Journal {
    /// Takes the entries of all [`RecordingRequests`] loads that have been dropped.
    pub fn take(&self) -> Entries {
        std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// One thread's requests, whose results are added to the [`Journal`] on drop.
pub struct RecordingRequests {
    source: Source,
    entries: Entries,
    journal: Journal,
}

impl RecordingRequests {
    /// Wraps `source` to record its results in `journal`.
    pub fn new(source: Source, journal: &Journal) -> Self {
        Self {
            source,
            entries: Entries::default(),
            journal: journal.clone(),
        }
    }
}

impl Requests for RecordingRequests {
    fn draw(&mut self) -> Request {
        match &mut self.source {
            Source::Counter { increment, .. } => Request {
                class: Class::Write,
                body: increment.clone(),
                then: None,
            },
            Source::Any(requests) => requests.draw(),
        }
    }

    /// Records the reply time, and whether the increment was or may have been executed.
    fn ended(&mut self, ended: &Ended<'_>) {
        let increment = match ended.result {
            Ok(body) => {
                self.entries.answered.push(Answered {
                    sent_at: ended.sent,
                    answered_at: ended.at,
                });
                let Source::Counter { value, .. } = &self.source else {
                    return;
                };
                match value(body) {
                    Some(value) => Increment::Answered { delta: 1, value },
                    None => {
                        self.entries.first_error.get_or_insert_with(|| {
                            format!("unexpected reply to an increment: {body:?}")
                        });
                        Increment::Executed { delta: 1 }
                    }
                }
            }
            Err(error) => {
                if !is_caused_by_faults(error) {
                    self.entries
                        .first_error
                        .get_or_insert_with(|| format!("an increment failed: {error}"));
                }
                match error.executed() {
                    Executed::No => return,
                    Executed::Maybe => Increment::Unknown { delta: 1 },
                    Executed::Yes => Increment::Executed { delta: 1 },
                }
            }
        };
        self.entries.increments.push(increment);
    }
}

/// Any error that an injected fault can't explain points to a mistake in the setup.
fn is_caused_by_faults(error: &CallError) -> bool {
    let is_transient = matches!(
        error.kind(),
        CallErrorKind::Unavailable | CallErrorKind::Overloaded | CallErrorKind::ReplyLost
    );
    is_transient || error.executed() == Executed::Maybe
}

impl Drop for RecordingRequests {
    fn drop(&mut self) {
        let mut shared = self
            .journal
            .0
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        shared.answered.append(&mut self.entries.answered);
        shared.increments.append(&mut self.entries.increments);
        shared.first_error = shared
            .first_error
            .take()
            .or(self.entries.first_error.take());
    }
}

#[cfg(test)]
mod tests {
    use history::linearizability::increments::Totals;
    use r2p2::Instant;

    use super::*;

    #[test]
    fn every_outcome_is_recorded_once() {
        let journal = Journal::default();
        let value = |reply: &Bytes| std::str::from_utf8(reply).ok()?.parse().ok();
        let mut increments = RecordingRequests::new(
            Source::Counter {
                increment: Bytes::from_static(b"+"),
                value,
            },
            &journal,
        );
        let sent = Instant::from_nanos(1);
        let at = Instant::from_nanos(5);
        for result in [
            Ok(Bytes::from_static(b"1")),
            Err(CallError::new(CallErrorKind::Timeout, Executed::Maybe, "")),
            Err(CallError::new(CallErrorKind::ReplyLost, Executed::Yes, "")),
            Err(CallError::new(CallErrorKind::Overloaded, Executed::No, "")),
        ] {
            increments.ended(&Ended {
                sent,
                at,
                result: result.as_ref(),
            });
        }
        drop(increments);

        let entries = journal.take();
        assert_eq!(
            entries.answered,
            [Answered {
                sent_at: sent,
                answered_at: at
            }]
        );
        let totals = Totals::new(0, 2, entries.increments);
        assert_eq!(
            (totals.acknowledged, totals.unknown, totals.check().is_ok()),
            (2, 1, true)
        );
        assert_eq!(entries.first_error, None);
    }
}
