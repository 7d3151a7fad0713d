//! Spans for sampled operations.
//!
//! The client and the nodes must agree on which operations to trace and on their trace ids, but
//! packets carry no trace context. Instead, they all derive both from the operation's log index,
//! which they learn anyway. The index isn't known when an operation starts, so spans are created
//! afterwards and carry their real times as fields.

use std::collections::BTreeSet;

use hovercraft_core::id::{LogIndex, NodeId};
use r2p2::Instant;
use r2p2::client::{Class, Completion, Ticket};
use r2p2_udp::wall_time;
use tracing::Span;
use tracing::field::Empty;

use super::sampling::{hash_index, is_sampled};
use super::stopwatch::StageTimes;

/// The `tracing` target of sampled operations.
///
/// Every span has the fields `name`, `trace_id`, `span_id`, `parent_id` (0 for the client),
/// `start_unix_ns`, `duration_ns` and `index`. Nodes add `node` and `replier`, and on the nodes
/// that execute the call also `method`, `key` and any `failure`. The client adds `attempts`.
pub const TRACE_TARGET: &str = "hovercraft::trace";

/// Id of the client's span, the parent of the nodes' spans.
const CLIENT_SPAN: u64 = 1;

pub(super) struct Trace {
    id: String,
    index: LogIndex,
    /// Unix time at which this process's monotonic clock was zero.
    zero_unix_ns: u64,
}

impl Trace {
    #[cold]
    pub(super) fn new(cluster: u64, index: LogIndex, now: Instant) -> Self {
        let zero_unix_ns = wall_time()
            .saturating_mul(1000)
            .saturating_sub(now.as_nanos());
        Self {
            id: format!("{cluster:016x}{:016x}", hash_index(index)),
            index,
            zero_unix_ns,
        }
    }

    /// Emits a node's span, with a child for each stage `i` from `times[i]` to `times[i + 1]`.
    pub(super) fn emit_node_spans(
        &self,
        node: NodeId,
        stage_times: &StageTimes,
        method: Option<&str>,
        stages: &[&str],
        times: &[Instant],
    ) {
        // The low byte numbers the stages' spans.
        let node_span_id = u64::from(node.0) << 8;
        let role = if stage_times.is_leader {
            "leader"
        } else {
            "follower"
        };
        let span = self
            .span(
                role,
                node_span_id,
                CLIENT_SPAN,
                times[0],
                times[times.len() - 1],
            )
            .entered();
        span.record("node", node.0)
            .record("replier", stage_times.is_replier);
        if let Some(call) = stage_times.call {
            span.record("method", method)
                .record("key", tracing::field::display(call.key()));
            if let Some(failure) = call.failure() {
                span.record("failure", failure.name());
            }
        }

        let mut durations = Vec::new();
        let stage_bounds = stages.iter().zip(times.windows(2));
        for ((stage, bounds), span_id) in stage_bounds.zip(node_span_id + 1..) {
            let start = bounds[0];
            let end = bounds[1];
            self.span(stage, span_id, node_span_id, start, end)
                .record("node", node.0);
            durations.push(format!("{stage} {:?}", end.since(start)));
        }
        tracing::debug!(target: TRACE_TARGET, "{}", durations.join(", "));
    }

    fn span(&self, name: &str, span_id: u64, parent_id: u64, start: Instant, end: Instant) -> Span {
        tracing::info_span!(
            target: TRACE_TARGET,
            "operation",
            name,
            trace_id = self.id,
            span_id,
            parent_id,
            start_unix_ns = self.zero_unix_ns + start.as_nanos(),
            duration_ns = end.since(start).as_nanos() as u64,
            index = self.index,
            node = Empty,
            replier = Empty,
            attempts = Empty,
            method = Empty,
            key = Empty,
            failure = Empty,
        )
    }
}

#[derive(Debug)]
pub(crate) struct ClientTracer {
    one_in: u64,
    /// Direct reads in flight. They aren't traced, because their replies carry another operation's
    /// index.
    direct_reads: Option<BTreeSet<Ticket>>,
}

impl ClientTracer {
    pub(crate) fn new(one_in: u64, direct_reads: bool) -> Option<Self> {
        if one_in == 0 {
            return None;
        }
        Some(Self {
            one_in,
            direct_reads: direct_reads.then(BTreeSet::new),
        })
    }

    pub(crate) fn on_submitted(&mut self, ticket: Ticket, class: Class) {
        if let Some(reads) = &mut self.direct_reads
            && class == Class::Read
        {
            reads.insert(ticket);
        }
    }

    /// Emits the client's span for a completed operation, if it is sampled.
    pub(crate) fn on_completed(&mut self, now: Instant, cluster: u64, completion: &Completion) {
        let is_direct = self
            .direct_reads
            .as_mut()
            .is_some_and(|reads| reads.remove(&completion.ticket));
        let Some(index) = completion.entry_index else {
            return;
        };
        if is_direct || !is_sampled(index, self.one_in) {
            return;
        }

        let trace = Trace::new(cluster, index, now);
        let span = trace.span("client", CLIENT_SPAN, 0, completion.submitted, now);
        span.record("attempts", completion.attempts);
        tracing::debug!(target: TRACE_TARGET, parent: &span, "answered");
    }
}
