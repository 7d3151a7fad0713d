//! The rows, the requests that read and write them, and the replies that those expect.

use std::fmt;
use std::ops::Range;

use bytes::Bytes;
use clap::ValueEnum;
use hovercraft_commands::output::group_digits;
use hovercraft_core::service::{decode, encode};
use hovercraft_kv::{Request, Response};
use r2p2::client::Class;
use rand::RngExt;
use rand::rngs::SmallRng;
use serde::Serialize;

use super::rows::{PREFETCHING_ROWS, ROWS, RowRequest};

pub(super) const SCAN_ROWS: u64 = 10;
/// About how much data one bulk request of the typed service writes.
const BATCH_BYTES: u64 = 100_000;
/// A generous estimate of what a row takes besides its value.
const ROW_OVERHEAD_BYTES: u64 = 64;
/// A prime above any row count, so that its multiples visit every row once.
const SCATTER: u128 = 2_654_435_761;

/// The service that the nodes run.
#[derive(ValueEnum, Serialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "kebab-case")]
pub(super) enum ServiceKind {
    /// The bundled key-value store
    Kv,
    /// A typed service with one table
    Typed,
    /// The same, but it implements `prefetch`
    TypedPrefetch,
}

impl ServiceKind {
    /// The service's name for `--app`.
    pub(super) const fn app(self) -> &'static str {
        match self {
            Self::Kv => "kv",
            Self::Typed => ROWS,
            Self::TypedPrefetch => PREFETCHING_ROWS,
        }
    }
}

/// The kind of request that a load sends. Rows are numbered in key order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Operation {
    /// Reads a random row among the first `among`.
    Read { among: u64 },
    /// Overwrites a random row among the first `among`.
    Write { among: u64 },
    /// Reads [`SCAN_ROWS`] consecutive rows.
    Scan,
    /// Writes each row once, in scattered order, so that the sorted runs overlap as they do with
    /// random keys.
    Fill,
    /// Writes the rows in key order, which needs few disk reads, and then starts over.
    Rewrite,
}

/// The state of a cluster under test.
#[derive(Serialize, Clone, Copy, Debug)]
pub(super) struct Dataset {
    service: ServiceKind,
    rows: u64,
    row_bytes: u64,
}

impl Dataset {
    /// Takes at least [`SCAN_ROWS`] rows.
    pub(super) const fn new(service: ServiceKind, rows: u64, row_bytes: u64) -> Self {
        Self {
            service,
            rows,
            row_bytes,
        }
    }

    pub(super) const fn rows(self) -> u64 {
        self.rows
    }

    /// Returns how many rows fit into `bytes`, up to all of them.
    pub(super) fn rows_in(self, bytes: u64) -> u64 {
        (bytes / (self.row_bytes + ROW_OVERHEAD_BYTES)).min(self.rows)
    }

    /// The size of all keys and values.
    pub(super) const fn bytes(self) -> u64 {
        let key_bytes = match self.service {
            ServiceKind::Kv => 16,
            ServiceKind::Typed | ServiceKind::TypedPrefetch => 8,
        };
        self.rows * (key_bytes + self.row_bytes)
    }

    /// A disk size whose default quota allows this data (docs/operations/capacity.md#disk).
    pub(super) fn disk_capacity(self) -> u64 {
        let tables = self.rows * (self.row_bytes + ROW_OVERHEAD_BYTES);
        (4 * tables + (1 << 30)).max(10 << 30)
    }

    /// Rows per request of [`Operation::Fill`] and [`Operation::Rewrite`].
    pub(super) fn batch_rows(self) -> u64 {
        match self.service {
            // It has no batch request, but clients bundle their requests.
            ServiceKind::Kv => 1,
            ServiceKind::Typed | ServiceKind::TypedPrefetch => self.rows_in(BATCH_BYTES),
        }
    }

    /// The number of bulk requests that write each row once.
    pub(super) fn batches(self) -> u64 {
        self.rows.div_ceil(self.batch_rows())
    }

    /// Generates request `number` of a load.
    pub(super) fn request(
        self,
        operation: Operation,
        number: u64,
        random: &mut SmallRng,
    ) -> (Class, Bytes) {
        match operation {
            Operation::Read { among } => (Class::Read, self.get(random.random_range(0..among))),
            Operation::Scan => {
                let first = random.random_range(0..=self.rows - SCAN_ROWS);
                (Class::Read, self.scan(first))
            }
            Operation::Write { among } => (Class::Write, self.put([random.random_range(0..among)])),
            Operation::Fill => {
                let scatter = |at| (u128::from(at) * SCATTER % u128::from(self.rows)) as u64;
                (Class::Write, self.put(self.batch(number).map(scatter)))
            }
            Operation::Rewrite => (Class::Write, self.put(self.batch(number))),
        }
    }

    /// Whether `reply` has as many complete rows as `operation` should return.
    pub(super) fn accepts(self, operation: Operation, reply: &Bytes) -> bool {
        let expected = match operation {
            Operation::Read { .. } => 1,
            Operation::Scan => SCAN_ROWS,
            Operation::Write { .. } | Operation::Fill | Operation::Rewrite => 0,
        };
        let lengths: Vec<usize> = if self.service == ServiceKind::Kv {
            match Response::decode(reply) {
                Ok(Response::Stored) => Vec::new(),
                Ok(Response::Value(Some(value))) => vec![value.len()],
                Ok(Response::Page(page)) => page.pairs.iter().map(|(_, it)| it.len()).collect(),
                _ => return false,
            }
        } else {
            match decode::<Vec<String>>(reply) {
                Ok(rows) => rows.iter().map(String::len).collect(),
                Err(_) => return false,
            }
        };
        lengths.len() as u64 == expected && lengths.iter().all(|len| *len as u64 == self.row_bytes)
    }

    fn batch(self, number: u64) -> Range<u64> {
        let first = number % self.batches() * self.batch_rows();
        first..self.rows.min(first + self.batch_rows())
    }

    /// Spreads the keys out, because consecutive ones would compress unrealistically well.
    const fn key(self, row: u64) -> u64 {
        row * (u64::MAX / self.rows)
    }

    fn kv_key(self, row: u64) -> Bytes {
        format!("{:016x}", self.key(row)).into()
    }

    fn get(self, row: u64) -> Bytes {
        if self.service != ServiceKind::Kv {
            return encode(&RowRequest::Get(self.key(row)));
        }
        let key = self.kv_key(row);
        Request::Get { key }.encode()
    }

    fn scan(self, first: u64) -> Bytes {
        if self.service != ServiceKind::Kv {
            return encode(&RowRequest::Scan {
                start: self.key(first),
                limit: SCAN_ROWS as usize,
            });
        }
        let scan = Request::Scan {
            start: self.kv_key(first),
            end: None,
            limit: SCAN_ROWS,
        };
        scan.encode()
    }

    /// Takes up to [`Self::batch_rows`] rows.
    fn put(self, rows: impl IntoIterator<Item = u64>) -> Bytes {
        let mut rows = rows.into_iter();
        let row = "x".repeat(self.row_bytes as usize);
        if self.service != ServiceKind::Kv {
            let keys = rows.map(|row| self.key(row)).collect();
            return encode(&RowRequest::Put { keys, row });
        }
        let set = Request::Set {
            key: self.kv_key(rows.next().expect("a batch is never empty")),
            value: row.into(),
        };
        set.encode()
    }
}

impl fmt::Display for Dataset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let service = match self.service {
            ServiceKind::Kv => "kv",
            ServiceKind::Typed => "a typed service without prefetch",
            ServiceKind::TypedPrefetch => "a typed service with prefetch",
        };
        let [rows, row_bytes] = [self.rows, self.row_bytes].map(group_digits);
        write!(f, "{service}, {rows} rows of {row_bytes} bytes")
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn a_fill_writes_each_row_once_and_out_of_order() {
        let dataset = Dataset::new(ServiceKind::Typed, 1000, 1000);
        let mut random = SmallRng::seed_from_u64(1);
        let mut written = Vec::new();
        for number in 0..dataset.batches() {
            let (_, request) = dataset.request(Operation::Fill, number, &mut random);
            let Ok(RowRequest::Put { keys, .. }) = decode(&request) else {
                panic!("a fill only writes");
            };
            written.extend(keys);
        }
        assert!(!written.is_sorted());
        written.sort_unstable();
        assert!(
            written
                .into_iter()
                .eq((0..1000).map(|row| dataset.key(row)))
        );
    }

    #[test]
    fn a_missing_or_truncated_row_is_a_wrong_reply() {
        let read = Operation::Read { among: 10 };
        let typed = |operation, rows: &[&str]| {
            Dataset::new(ServiceKind::Typed, 10, 2).accepts(operation, &encode(&rows))
        };
        assert!(typed(read, &["xx"]) && typed(Operation::Scan, &["xx"; 10]));
        assert!(!typed(read, &[]) && !typed(read, &["x"]) && !typed(Operation::Scan, &["xx"; 9]));

        let kv = |value: Option<&'static str>| {
            let reply = Response::Value(value.map(Bytes::from)).encode();
            Dataset::new(ServiceKind::Kv, 10, 2).accepts(read, &reply)
        };
        assert!(kv(Some("xx")) && !kv(Some("x")) && !kv(None));
    }
}
