//! Load of the failover benchmark. If the service has a counter, every operation increments it. The
//! replies and the final value show whether an increment was lost or executed twice.

use std::sync::{Arc, Mutex, PoisonError};

use history::linearizability::increments::{Increment, Totals};
use hovercraft_commands::any_app::{AnyApp, CounterRequests};
use hovercraft_commands::catalog::catalog;
use hovercraft_commands::output::Failure;
use hovercraft_commands::processes::NodeCommand;
use hovercraft_commands::requests::missing_requests;
use hovercraft_measure::generator::{Ended, Request, Requests};
use hovercraft_measure::outage::Answered;
use hovercraft_runtime::client::{Client, Kind, NotExecuted, Outcome};

use crate::workload::{Part, Workload, WorkloadOptions, workloads};

/// Kind of requests that the clients send.
#[derive(Clone, Copy)]
pub(super) enum Load {
    /// Increments of a counter.
    Increments(&'static AnyApp, fn(&str) -> CounterRequests),
    /// The requests of a workload. The benchmark then times their replies, but cannot count lost
    /// writes.
    Requests(&'static AnyApp, &'static dyn Workload),
}

impl Load {
    /// The first service of this program that has a counter, or else the first workload.
    pub(super) fn of_program() -> Result<Self, Failure> {
        let mut counters = catalog().apps.iter().filter_map(|app| Some(Self::Increments(app, app.counter?)));
        let workload = || workloads().iter().next().map(|(app, workload)| Self::Requests(app, workload));
        counters.next().or_else(workload).ok_or_else(|| missing_requests("bench failover"))
    }

    pub(super) fn node(self) -> NodeCommand {
        let (Self::Increments(app, _) | Self::Requests(app, _)) = self;
        NodeCommand::Own(&app.name)
    }

    /// Whether this load can detect writes that were lost or executed twice.
    pub(super) fn counts(self) -> bool {
        matches!(self, Self::Increments(..))
    }

    /// Requests of the clients in repetition `number`.
    pub(super) fn source(self, number: u64) -> Source {
        match self {
            Self::Increments(_, counter) => Source::Counter(counter(&format!("increments-{number}"))),
            Self::Requests(_, workload) => {
                let part = Part { number: 0, parts: 1, clients: 1, seed: number };
                Source::Any(workload.requests(&WorkloadOptions::default(), part))
            }
        }
    }
}

/// Requests of one repetition.
pub(super) enum Source {
    Counter(CounterRequests),
    Any(Box<dyn Requests>),
}

/// Outcomes of all increments, from all threads.
#[derive(Clone, Debug, Default)]
pub(super) struct Journal(Arc<Mutex<Entries>>);

#[derive(Clone, Debug, Default)]
pub(super) struct Entries {
    pub(super) answered: Vec<Answered>,
    increments: Vec<Increment>,
    /// Description of the first unexpected reply or error that an increment has got.
    wrong: Option<String>,
}

impl Journal {
    pub(super) fn take(&self) -> Entries {
        std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// The requests of one thread, and their outcomes.
pub(super) struct Recorded {
    source: Source,
    entries: Entries,
    journal: Journal,
}

impl Recorded {
    pub(super) fn new(source: Source, journal: &Journal) -> Self {
        Self { source, entries: Entries::default(), journal: journal.clone() }
    }
}

impl Requests for Recorded {
    fn draw(&mut self) -> Request {
        match &mut self.source {
            Source::Counter(counter) => Request { kind: Kind::Write, body: counter.increment.clone(), then: None },
            Source::Any(requests) => requests.draw(),
        }
    }

    fn ended(&mut self, ended: &Ended<'_>) {
        let increment = match ended.outcome {
            Outcome::Ok(body) => {
                self.entries.answered.push(Answered { sent: ended.sent, at: ended.at });
                let Source::Counter(counter) = &self.source else { return };
                match (counter.value)(body) {
                    Some(value) => Increment::Answered { delta: 1, value },
                    None => {
                        self.entries.wrong.get_or_insert_with(|| format!("unexpected reply to an increment: {body:?}"));
                        Increment::Executed { delta: 1 }
                    }
                }
            }
            Outcome::ReplyGone => Increment::Executed { delta: 1 },
            Outcome::Unknown | Outcome::Expired | Outcome::ClusterReplaced => Increment::Unknown { delta: 1 },
            Outcome::NotExecuted(NotExecuted::Refused(reason)) => {
                self.entries.wrong.get_or_insert_with(|| format!("the cluster refused an increment: {reason}"));
                return;
            }
            Outcome::NotExecuted(_) | Outcome::TooLarge { .. } => return,
            Outcome::ServiceError(why) => {
                self.entries
                    .wrong
                    .get_or_insert_with(|| format!("the service reported an error: {}", why.escape_ascii()));
                Increment::Unknown { delta: 1 }
            }
        };
        self.entries.increments.push(increment);
    }
}

impl Drop for Recorded {
    fn drop(&mut self) {
        let mut all = self.journal.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.answered.append(&mut self.entries.answered);
        all.increments.append(&mut self.entries.increments);
        all.wrong = all.wrong.take().or(self.entries.wrong.take());
    }
}

impl Entries {
    /// Reads the counter, and compares it with the outcomes of all increments. Without a counter,
    /// there is nothing to compare.
    pub(super) fn check(self, source: Source, client: &mut Client) -> Result<Totals, Failure> {
        if let Some(wrong) = self.wrong {
            return Err(Failure::new(wrong));
        }
        let Source::Counter(counter) = source else { return Ok(Totals::new(0, 0, Vec::new())) };
        let outcome = client.read(&counter.read);
        let last = match &outcome {
            Outcome::Ok(body) => (counter.value)(body),
            _ => None,
        };
        let last = last.ok_or_else(|| Failure::new(format!("cannot read the counter after the fault: {outcome:?}")))?;
        Ok(Totals::new(0, last, self.increments))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use r2p2::Instant;

    use super::*;

    #[test]
    fn every_outcome_is_recorded_once() {
        let journal = Journal::default();
        let value = |reply: &Bytes| std::str::from_utf8(reply).ok()?.parse().ok();
        let counter = CounterRequests { increment: Bytes::from_static(b"+"), read: Bytes::new(), value };
        let mut increments = Recorded::new(Source::Counter(counter), &journal);
        let (sent, at) = (Instant::from_nanos(1), Instant::from_nanos(5));
        for outcome in [Outcome::Ok("1".into()), Outcome::Unknown, Outcome::ReplyGone, Outcome::TooLarge { limit: 1 }] {
            increments.ended(&Ended { sent, at, outcome: &outcome });
        }
        drop(increments);
        let entries = journal.take();
        assert_eq!(entries.answered, [Answered { sent, at }]);
        let totals = Totals::new(0, 2, entries.increments);
        assert_eq!((totals.acknowledged, totals.unknown, totals.check().is_ok()), (2, 1, true));
        assert_eq!(entries.wrong, None);
    }
}
