//! The typed service behind the `queue` workload.

use hovercraft_core::service::table::Table;
use hovercraft_core::{Class, Context, QueryContext, Service};
use serde::{Deserialize, Serialize};

/// A naive job queue: popping scans for the table's first row instead of tracking the head.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Jobs {
    queue: Table<u64, String>,
    last_id: u64,
    /// Static data stored alongside the queue.
    files: Table<u64, String>,
}

/// The reply is the id of the affected row, or `None` if the queue is empty.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum JobRequest {
    Push(String),
    Pop,
    /// Stores data outside the queue.
    Store(String),
}

impl Service for Jobs {
    type Request = JobRequest;
    type Reply = Option<u64>;
    type Event = ();

    fn classify(_: &JobRequest) -> Class {
        Class::Write
    }

    fn allow_over_quota(request: &JobRequest) -> bool {
        matches!(request, JobRequest::Pop)
    }

    fn apply(&mut self, request: JobRequest, _: &mut Context<'_>) -> Option<u64> {
        let (table, row) = match request {
            JobRequest::Push(job) => (&mut self.queue, job),
            JobRequest::Store(file) => (&mut self.files, file),
            JobRequest::Pop => {
                let (id, _) = self.queue.iter().next()?;
                self.queue.delete(&id);
                return Some(id);
            }
        };
        self.last_id += 1;
        table.put(&self.last_id, &row);
        Some(self.last_id)
    }

    fn query(&self, _: JobRequest, _: &QueryContext) -> Option<u64> {
        None
    }
}
