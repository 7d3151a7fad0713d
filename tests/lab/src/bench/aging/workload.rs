//! The workloads' requests, and the replies that they expect.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use clap::ValueEnum;
use hovercraft_core::service::{decode, encode};
use hovercraft_kv::{Request, Response};
use r2p2::client::Class;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde::Serialize;

use super::jobs::JobRequest;

const VALUE_LEN: usize = 200;
/// Size of each value in the static data.
pub(super) const STATIC_VALUE_LEN: usize = 16_000;
/// `history` reads its oldest rows once per this many operations.
const HISTORY_READ_EVERY: u64 = 21;

/// A request pattern that keeps replacing rows while the data size stays constant.
#[derive(ValueEnum, Serialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "lowercase")]
pub(super) enum Workload {
    /// A typed service that appends jobs to a table and pops the first one
    Queue,
    /// Reads and writes of values with a TTL; some are renewed and others expire
    Cache,
    /// Rows are appended, and the oldest are read and deleted
    History,
    /// Overwrites of uniformly chosen keys
    Uniform,
    /// Overwrites, with watchers that come and go without closing their sessions
    Watchers,
}

impl Workload {
    /// The service's name for `--app`.
    pub(super) fn service(self) -> &'static str {
        if self == Self::Queue { "jobs" } else { "kv" }
    }

    /// Whether `reply` is valid for a successful request of this workload.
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
        let value = self.to_possible_value().expect("no workload is hidden");
        f.pad(value.get_name())
    }
}

/// A workload's size and rate.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shape {
    pub(super) rows: u64,
    /// Number of large values in the static data.
    pub(super) static_rows: u64,
    /// Operations per second.
    pub(super) rate: f64,
}

pub(super) struct Requests {
    workload: Workload,
    shape: Shape,
    rng: SmallRng,
    sent: u64,
    /// `history` currently holds the rows `oldest..next`.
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
        self.shape.static_rows + self.shape.rows
    }

    /// Returns write `number` of the fill, which starts with the static data.
    pub(super) fn fill(&mut self, number: u64) -> Bytes {
        let Some(row) = number.checked_sub(self.shape.static_rows) else {
            if self.workload == Workload::Queue {
                return encode(&JobRequest::Store("x".repeat(STATIC_VALUE_LEN)));
            }
            let set = Request::Set {
                key: key("other", number),
                value: value(STATIC_VALUE_LEN),
            };
            return set.encode();
        };
        if self.workload != Workload::Cache {
            return self.write(row);
        }

        // Start in the steady state, where ages are exponentially distributed and some values have
        // expired.
        let age = -self.rng.random::<f64>().ln();
        let ttl = self.ttl().mul_f64((1.0 - age).max(0.0)) + Duration::from_millis(1);
        let set = Request::SetFor {
            key: key("row", row),
            value: value(VALUE_LEN),
            ttl,
        };
        set.encode()
    }

    /// Returns the next steady-state request.
    pub(super) fn next(&mut self) -> (Class, Bytes) {
        self.sent += 1;
        let is_even = self.sent.is_multiple_of(2);
        let row = self.rng.random_range(0..self.shape.rows);
        match self.workload {
            Workload::Queue if is_even => (Class::Write, encode(&JobRequest::Pop)),
            Workload::Cache if is_even => {
                let key = key("row", row);
                (Class::Read, Request::Get { key }.encode())
            }
            Workload::History => self.next_history_request(),
            _ => (Class::Write, self.write(row)),
        }
    }

    fn next_history_request(&mut self) -> (Class, Bytes) {
        if self.sent.is_multiple_of(HISTORY_READ_EVERY) {
            let scan = Request::Scan {
                start: Bytes::from("row/"),
                end: Some(Bytes::from("row0")),
                limit: 10,
            };
            (Class::Read, scan.encode())
        } else if self.next - self.oldest > self.shape.rows {
            let key = key("row", self.oldest);
            self.oldest += 1;
            (Class::Write, Request::Del { key }.encode())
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

    /// The mean interval between writes to a key, so that 63 % of the values are renewed and the
    /// rest expire.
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
