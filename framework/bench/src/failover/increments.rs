//! The failover load, which increments a counter, if there is one, to detect lost and duplicated
//! writes.

use history::linearizability::increments::Totals;
use hovercraft_commands::any_app::{AnyApp, CounterRequests};
use hovercraft_commands::catalog::catalog;
use hovercraft_commands::output::Failure;
use hovercraft_commands::requests::missing_generator_failure;
use hovercraft_measure::journal::{Entries, Source};
use hovercraft_runtime::client::{Class, Client};

use crate::workload::{Part, Workload, WorkloadOptions, workloads};

#[derive(Clone, Copy)]
pub(super) enum Load {
    Increments(&'static AnyApp, fn(&str) -> CounterRequests),
    /// A workload, which can be timed but can't reveal lost writes.
    Requests(&'static AnyApp, &'static dyn Workload),
}

impl Load {
    /// Picks the first service with a counter, falling back to the first workload.
    pub(super) fn select() -> Result<Self, Failure> {
        for app in &catalog().apps {
            if let Some(counter) = app.counter {
                return Ok(Self::Increments(app, counter));
            }
        }

        match workloads().iter().next() {
            Some((app, workload)) => Ok(Self::Requests(app, workload)),
            None => Err(missing_generator_failure("bench failover")),
        }
    }

    pub(super) fn service(self) -> &'static str {
        let (Self::Increments(app, _) | Self::Requests(app, _)) = self;
        &app.name
    }

    pub(super) fn has_counter(self) -> bool {
        matches!(self, Self::Increments(..))
    }

    /// Returns the requests for one repetition, which gets its own counter or seed.
    pub(super) fn request_source(self, repetition: u64) -> Source {
        match self {
            Self::Increments(_, counter) => {
                let CounterRequests {
                    increment, value, ..
                } = counter(&counter_name(repetition));
                Source::Counter { increment, value }
            }
            Self::Requests(_, workload) => {
                let part = Part {
                    number: 0,
                    parts: 1,
                    clients: 1,
                    seed: repetition,
                };
                Source::Any(workload.requests(&WorkloadOptions::default(), part))
            }
        }
    }

    /// Compares the counter with the recorded increments. Without a counter, the totals are zero.
    pub(super) fn check_counter(
        self,
        repetition: u64,
        entries: Entries,
        client: &mut Client,
    ) -> Result<Totals, Failure> {
        if let Some(error) = entries.first_error {
            return Err(Failure::new(error));
        }
        let Self::Increments(_, counter) = self else {
            return Ok(Totals::new(0, 0, Vec::new()));
        };

        let counter = counter(&counter_name(repetition));
        let reply = client
            .call_as(Class::Read, &counter.read)
            .map_err(|error| {
                Failure::new(format!("cannot read the counter after the fault: {error}"))
            })?;
        let final_value = (counter.value)(&reply).ok_or_else(|| {
            Failure::new(format!(
                "unexpected reply to a read of the counter: {reply:?}"
            ))
        })?;
        Ok(Totals::new(0, final_value, entries.increments))
    }
}

fn counter_name(repetition: u64) -> String {
    format!("increments-{repetition}")
}
