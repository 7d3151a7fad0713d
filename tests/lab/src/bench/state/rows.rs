//! The typed service that `bench state` measures besides `kv`.

use hovercraft_core::service::table::Table;
use hovercraft_core::{Class, Context, QueryContext, Service};
use serde::{Deserialize, Serialize};

/// The name of `Rows<false>` for `--app`.
pub(crate) const ROWS: &str = "rows";
/// The name of `Rows<true>`.
pub(crate) const PREFETCHING_ROWS: &str = "prefetching-rows";

/// A single table. Without `PREFETCH`, it acts like a service that doesn't implement `prefetch`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Rows<const PREFETCH: bool> {
    rows: Table<u64, String>,
}

/// The reply has the rows that were read.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum RowRequest {
    Get(u64),
    Scan {
        start: u64,
        limit: usize,
    },
    /// Stores the same row under each key, so that a small request can write a lot of data.
    Put {
        keys: Vec<u64>,
        row: String,
    },
}

impl<const PREFETCH: bool> Service for Rows<PREFETCH> {
    type Request = RowRequest;
    type Reply = Vec<String>;
    type Event = ();

    fn classify(request: &RowRequest) -> Class {
        match request {
            RowRequest::Get(_) | RowRequest::Scan { .. } => Class::Read,
            RowRequest::Put { .. } => Class::Write,
        }
    }

    fn apply(&mut self, request: RowRequest, _: &mut Context<'_>) -> Vec<String> {
        if let RowRequest::Put { keys, row } = request {
            for key in &keys {
                self.rows.put(key, &row);
            }
        }
        Vec::new()
    }

    fn query(&self, request: RowRequest, _: &QueryContext) -> Vec<String> {
        match request {
            RowRequest::Get(key) => Vec::from_iter(self.rows.get(&key)),
            RowRequest::Scan { start, limit } => {
                let rows = self.rows.range(start..).take(limit);
                rows.map(|(_, row)| row).collect()
            }
            RowRequest::Put { .. } => Vec::new(),
        }
    }

    fn prefetch(&self, request: &RowRequest) {
        if !PREFETCH {
            return;
        }
        match request {
            RowRequest::Get(key) | RowRequest::Scan { start: key, .. } => self.rows.prefetch(key),
            RowRequest::Put { keys, .. } => keys.iter().for_each(|key| self.rows.prefetch(key)),
        }
    }
}
