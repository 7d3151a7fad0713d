//! Load of the failover benchmark. If the service has a counter, every operation increments it. The
//! replies and the final value show whether an increment was lost or executed twice.

use history::linearizability::increments::Totals;
use hovercraft_commands::any_app::{AnyApp, CounterRequests};
use hovercraft_commands::catalog::catalog;
use hovercraft_commands::output::Failure;
use hovercraft_commands::requests::missing_requests;
use hovercraft_measure::journal::{Entries, Source};
use hovercraft_runtime::client::{Class, Client};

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
        let mut counters = catalog()
            .apps
            .iter()
            .filter_map(|app| Some(Self::Increments(app, app.counter?)));
        let workload = || {
            workloads()
                .iter()
                .next()
                .map(|(app, workload)| Self::Requests(app, workload))
        };
        counters
            .next()
            .or_else(workload)
            .ok_or_else(|| missing_requests("bench failover"))
    }

    /// Name of the service that executes the requests.
    pub(super) fn service(self) -> &'static str {
        let (Self::Increments(app, _) | Self::Requests(app, _)) = self;
        &app.name
    }

    /// Whether this load can detect writes that were lost or executed twice.
    pub(super) fn counts(self) -> bool {
        matches!(self, Self::Increments(..))
    }

    /// Requests of the clients in repetition `number`.
    pub(super) fn source(self, number: u64) -> Source {
        match self {
            Self::Increments(_, counter) => {
                let CounterRequests {
                    increment, value, ..
                } = counter(&counter_name(number));
                Source::Counter { increment, value }
            }
            Self::Requests(_, workload) => {
                let part = Part {
                    number: 0,
                    parts: 1,
                    clients: 1,
                    seed: number,
                };
                Source::Any(workload.requests(&WorkloadOptions::default(), part))
            }
        }
    }

    /// Reads the counter of repetition `number`, and compares it with the results of all
    /// increments. Without a counter, there is nothing to compare.
    pub(super) fn check(
        self,
        number: u64,
        entries: Entries,
        client: &mut Client,
    ) -> Result<Totals, Failure> {
        if let Some(wrong) = entries.wrong {
            return Err(Failure::new(wrong));
        }
        let Self::Increments(_, counter) = self else {
            return Ok(Totals::new(0, 0, Vec::new()));
        };

        let counter = counter(&counter_name(number));
        let reply = client
            .call_as(Class::Read, &counter.read)
            .map_err(|error| {
                Failure::new(format!("cannot read the counter after the fault: {error}"))
            })?;
        let last = (counter.value)(&reply).ok_or_else(|| {
            Failure::new(format!(
                "unexpected reply to a read of the counter: {reply:?}"
            ))
        })?;
        Ok(Totals::new(0, last, entries.increments))
    }
}

fn counter_name(repetition: u64) -> String {
    format!("increments-{repetition}")
}
