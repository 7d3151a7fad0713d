//! The five workloads: which requests they send, and which replies they accept.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use clap::ValueEnum;
use hovercraft_core::service::{decode, encode};
use hovercraft_kv::{Request, Response};
use r2p2::client::Class;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use serde::Serialize;

use super::jobs::JobRequest;

/// Size of a row's value in bytes.
const VALUE_LEN: usize = 200;
/// Size of a value of the data that lies beside a workload.
pub(super) const OTHER_VALUE_LEN: usize = 16_000;
/// Every so many operations, `history` reads its oldest rows.
const HISTORY_READ_EVERY: u64 = 21;

/// A pattern of requests whose data keeps its size while its rows are replaced.
#[derive(ValueEnum, Serialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "lowercase")]
pub(super) enum Workload {
    /// A typed service: jobs are appended to a table, and the first one is taken
    Queue,
    /// Reads and writes of values with a TTL, of which some are renewed and others expire
    Cache,
    /// Rows are appended, and the oldest are read and deleted
    History,
    /// Overwrites of uniformly chosen keys
    Uniform,
    /// Overwrites, with watchers that arrive and die without a goodbye
    Watchers,
}

impl Workload {
    /// The name of the service, as `--app` takes it.
    pub(super) fn service(self) -> &'static str {
        if self == Self::Queue { "jobs" } else { "kv" }
    }

    /// Whether a successful request of this workload can have this reply.
    pub(super) fn accepts(self, reply: &Bytes) -> bool {
        if self == Self::Queue {
            return matches!(decode::<Option<u64>>(reply), Ok(Some(_)));
        }
        match Response::decode(reply) {
            Ok(Response::Stored | Response::Deleted(true)) => true,
            Ok(Response::Value(value)) => value.is_none_or(|value| value.len() == VALUE_LEN),
            Ok(Response::Page(page)) => !page.pairs.is_empty(),
            _ => false,
        }
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(
            self.to_possible_value()
                .expect("no workload is hidden")
                .get_name(),
        )
    }
}

/// The size of a workload, and its speed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shape {
    pub(super) rows: u64,
    /// Number of large values that are written once, and then left alone.
    pub(super) other_rows: u64,
    /// Operations per second.
    pub(super) rate: f64,
}

/// Generates the requests of a workload.
pub(super) struct Requests {
    workload: Workload,
    shape: Shape,
    rng: SmallRng,
    sent: u64,
    /// The rows of `history` are `oldest..next`.
    oldest: u64,
    next: u64,
}

impl Requests {
    pub(super) fn new(workload: Workload, shape: Shape) -> Self {
        Self {
            workload,
            shape,
            rng: SmallRng::seed_from_u64(1),
            sent: 0,
            oldest: 0,
            next: shape.rows,
        }
    }

    /// Number of writes that bring the workload to its full size.
    pub(super) fn fill_len(&self) -> u64 {
        self.shape.other_rows + self.shape.rows
    }

    /// Returns the write with this number among those of [`Self::fill_len`].
    pub(super) fn fill(&mut self, number: u64) -> Bytes {
        match (number.checked_sub(self.shape.other_rows), self.workload) {
            (None, Workload::Queue) => encode(&JobRequest::Store("x".repeat(OTHER_VALUE_LEN))),
            (None, _) => Request::Set {
                key: key("other", number),
                value: value(OTHER_VALUE_LEN),
            }
            .encode(),
            (Some(row), Workload::Cache) => {
                // In the steady state, the ages of the values are exponential, and some have
                // expired.
                let age = -self.rng.random::<f64>().ln();
                let ttl = self.ttl().mul_f64((1.0 - age).max(0.0)) + Duration::from_millis(1);
                Request::SetFor {
                    key: key("row", row),
                    value: value(VALUE_LEN),
                    ttl,
                }
                .encode()
            }
            (Some(row), _) => self.write(row),
        }
    }

    /// Returns the next request of the steady state.
    pub(super) fn next(&mut self) -> (Class, Bytes) {
        self.sent += 1;
        let is_even = self.sent.is_multiple_of(2);
        let row = self.rng.random_range(0..self.shape.rows);
        match self.workload {
            Workload::Queue if is_even => (Class::Write, encode(&JobRequest::Pop)),
            Workload::Cache if is_even => (
                Class::Read,
                Request::Get {
                    key: key("row", row),
                }
                .encode(),
            ),
            Workload::History => self.next_of_history(),
            _ => (Class::Write, self.write(row)),
        }
    }

    fn next_of_history(&mut self) -> (Class, Bytes) {
        if self.sent.is_multiple_of(HISTORY_READ_EVERY) {
            let scan = Request::Scan {
                start: Bytes::from("row/"),
                end: Some(Bytes::from("row0")),
                limit: 10,
            };
            (Class::Read, scan.encode())
        } else if self.next - self.oldest > self.shape.rows {
            self.oldest += 1;
            (
                Class::Write,
                Request::Del {
                    key: key("row", self.oldest - 1),
                }
                .encode(),
            )
        } else {
            self.next += 1;
            (Class::Write, self.write(self.next - 1))
        }
    }

    fn write(&self, row: u64) -> Bytes {
        let key = key("row", row);
        match self.workload {
            Workload::Queue => encode(&JobRequest::Push("x".repeat(VALUE_LEN))),
            Workload::Cache => Request::SetFor {
                key,
                value: value(VALUE_LEN),
                ttl: self.ttl(),
            }
            .encode(),
            Workload::History | Workload::Uniform | Workload::Watchers => Request::Set {
                key,
                value: value(VALUE_LEN),
            }
            .encode(),
        }
    }

    /// The mean time between two writes of a key. Then 63 % of the values are renewed, and the rest
    /// expire.
    fn ttl(&self) -> Duration {
        Duration::from_secs_f64(self.shape.rows as f64 / (self.shape.rate / 2.0))
    }
}

fn key(prefix: &str, number: u64) -> Bytes {
    format!("{prefix}/{number:012}").into()
}

fn value(len: usize) -> Bytes {
    vec![b'x'; len].into()
}
