//! A typed service with one table, for quota tests.

use hovercraft_core::service::table::Table;
use hovercraft_core::{Class, Context, QueryContext, Service};
use serde::{Deserialize, Serialize};

/// Stores strings by number, and replies to every request with the row count.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Blobs(Table<u32, String>);

/// A request to [`Blobs`].
#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    /// Stores a row.
    Put(u32, String),
    /// Deletes a row.
    Delete(u32),
    /// Replaces the table with an empty one.
    Clear,
    /// Changes nothing.
    Count,
}

impl Service for Blobs {
    type Request = Request;
    type Reply = u64;
    type Event = ();

    fn classify(request: &Request) -> Class {
        if matches!(request, Request::Count) {
            Class::Read
        } else {
            Class::Write
        }
    }

    fn allow_over_quota(request: &Request) -> bool {
        matches!(request, Request::Delete(_) | Request::Clear)
    }

    fn apply(&mut self, request: Request, _: &mut Context<'_>) -> u64 {
        match request {
            Request::Put(key, text) => self.0.put(&key, &text),
            Request::Delete(key) => _ = self.0.delete(&key),
            Request::Clear => self.0 = Table::default(),
            Request::Count => {}
        }
        self.0.len()
    }

    fn query(&self, _: Request, _: &QueryContext) -> u64 {
        self.0.len()
    }
}
