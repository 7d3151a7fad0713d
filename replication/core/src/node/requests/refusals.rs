//! Logs when the node starts and stops refusing requests.
//!
//! An overloaded node refuses thousands of requests per second, and any client can provoke a
//! refusal, so a line for each would flood the log. The code that refuses a request only counts it.
//! This module reads the counters a few times per second, and logs the changes for each reason.

use std::time::Duration;

use r2p2::Instant;

use crate::id::NodeId;
use crate::node::output::Counters;

/// How long a reason must be absent to count as over. It limits each reason to two lines in this
/// time, however the refusals are spaced.
const QUIET_MIN: Duration = Duration::from_secs(5);

/// A reason's name in the log, and the counter of its refusals.
type Reason = (&'static str, fn(&Counters) -> u64);

const REASONS: [Reason; 14] = [
    ("too large", |c| c.requests_refused_too_long),
    ("invalid session", |c| c.requests_refused_invalid_session),
    ("invalid bundle", |c| c.requests_refused_invalid_bundle),
    ("no session", |c| c.requests_forbidden),
    ("revoked key", |c| c.requests_refused_revoked),
    ("not an operator", |c| c.admin_requests_forbidden),
    ("queue full", |c| c.requests_refused_full),
    ("waited too long", |c| c.requests_refused_waited_too_long),
    ("past the deadline", |c| c.requests_refused_abandoned),
    ("not the leader", |c| c.requests_ignored_not_leader),
    ("too many direct reads", |c| c.direct_reads_dropped_full),
    ("too many session updates", |c| {
        c.session_updates_refused_full
    }),
    ("too many local reads", |c| c.local_reads_refused_full),
    ("replica not readable", |c| {
        c.local_reads_refused_unavailable
    }),
];

#[derive(Debug)]
pub(crate) struct RefusalLog {
    node: NodeId,
    /// In the order of [`REASONS`].
    tallies: [Tally; REASONS.len()],
    is_over_quota: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    count: u64,
    /// The count before the current run of refusals.
    count_at_start: u64,
    /// When the count last rose, or `None` between runs.
    rose_at: Option<Instant>,
}

impl RefusalLog {
    pub(crate) fn new(node: NodeId) -> Self {
        Self {
            node,
            tallies: Default::default(),
            is_over_quota: false,
        }
    }

    /// Logs what has changed since the last call.
    #[cold]
    pub(crate) fn update(&mut self, now: Instant, counters: &Counters, is_over_quota: bool) {
        let node = self.node;
        for ((reason, count_of), tally) in REASONS.into_iter().zip(&mut self.tallies) {
            let count = count_of(counters);
            let refused = count - tally.count_at_start;
            if count > tally.count {
                if tally.rose_at.is_none() {
                    tracing::debug!(%node, reason, refused, "started refusing requests");
                }
                tally.count = count;
                tally.rose_at = Some(now);
            } else if tally.rose_at.is_some_and(|at| now.since(at) >= QUIET_MIN) {
                tracing::debug!(%node, reason, refused, "stopped refusing requests");
                tally.count_at_start = count;
                tally.rose_at = None;
            }
        }

        // These requests are refused in their log entries, so the node has no counter for them.
        match (self.is_over_quota, is_over_quota) {
            (false, true) => tracing::debug!(%node, "over the quota; refusing writes"),
            (true, false) => tracing::debug!(%node, "within the quota again"),
            (false, false) | (true, true) => {}
        }
        self.is_over_quota = is_over_quota;
    }
}
