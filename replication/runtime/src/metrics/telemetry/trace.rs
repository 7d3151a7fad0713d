//! Spans of sampled operations.
//!
//! Packets carry no trace context. The client and all nodes learn the index of an operation's entry
//! anyway, and each derives the sampling decision and the ids from it. The index is known only
//! late, so a span is created after its end, and states its times in fields.

use std::collections::BTreeSet;

use hovercraft_core::id::{LogIndex, NodeId};
use r2p2::Instant;
use r2p2::client::{Class, Completion, Ticket};
use r2p2_udp::wall_time;
use tracing::Span;
use tracing::field::Empty;

/// Target of the `tracing` spans of sampled operations.
///
/// Each has the fields `name`, `trace_id`, `span_id`, `parent_id` (0 for the client),
/// `start_unix_ns`, `duration_ns` and `index`. A node adds `node` and `replier`, and the client
/// `attempts`.
pub const TRACE_TARGET: &str = "hovercraft::trace";

/// Id of the client's span, which is the parent of those of the nodes.
const CLIENT_SPAN: u64 = 1;

/// Whether the operation at `index` is traced. With `one_in` = 0, none is.
#[inline]
pub(super) fn is_sampled(index: LogIndex, one_in: u64) -> bool {
    one_in != 0 && scrambled(index) <= u64::MAX / one_in
}

/// Spreads an index over 64 bits by Fibonacci hashing. Plain indexes would always sample the same
/// step of a periodic workload.
fn scrambled(index: LogIndex) -> u64 {
    index.wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// The trace of one operation.
pub(super) struct Trace {
    id: String,
    index: LogIndex,
    /// Unix time in nanoseconds at which the monotonic clock of this process was zero.
    zero_unix_ns: u64,
}

impl Trace {
    #[cold]
    pub(super) fn new(cluster: u64, index: LogIndex, now: Instant) -> Self {
        let zero_unix_ns = wall_time()
            .saturating_mul(1000)
            .saturating_sub(now.as_nanos());
        Self {
            id: format!("{cluster:016x}{:016x}", scrambled(index)),
            index,
            zero_unix_ns,
        }
    }

    /// Creates the tracing span for one node's work on the traced operation. The span records
    /// whether the node is the leader (`leads`) and whether it answers the client (`replies`). Each
    /// of the `stages` gets a child span: stage i lasts from `times[i]` to `times[i + 1]`.
    pub(super) fn node(
        &self,
        node: NodeId,
        (leads, replies): (bool, bool),
        stages: &[&str],
        times: &[Instant],
    ) {
        let id = u64::from(node.0) << 8;
        let role = if leads { "leader" } else { "follower" };
        let span = self
            .span(role, (id, CLIENT_SPAN), times[0], times[times.len() - 1])
            .entered();
        span.record("node", node.0).record("replier", replies);
        let mut durations = Vec::new();
        for ((stage, ends), child) in stages.iter().zip(times.windows(2)).zip(id + 1..) {
            self.span(stage, (child, id), ends[0], ends[1])
                .record("node", node.0);
            durations.push(format!("{stage} {:?}", ends[1].since(ends[0])));
        }
        tracing::debug!(target: TRACE_TARGET, "{}", durations.join(", "));
    }

    fn span(
        &self,
        name: &str,
        (span_id, parent_id): (u64, u64),
        start: Instant,
        end: Instant,
    ) -> Span {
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
        )
    }
}

/// Creates the spans of a client.
#[derive(Debug)]
pub(crate) struct ClientTracer {
    one_in: u64,
    /// The reads in flight, if the client uses direct reads (reads without a log entry of their
    /// own). They are not traced, because their replies carry the log index of another operation.
    direct_reads: Option<BTreeSet<Ticket>>,
}

impl ClientTracer {
    /// Creates the tracer of a client that traces one in `one_in` operations. `None` if it traces
    /// none.
    pub(crate) fn new(one_in: u64, direct_reads: bool) -> Option<Self> {
        (one_in != 0).then(|| Self {
            one_in,
            direct_reads: direct_reads.then(BTreeSet::new),
        })
    }

    pub(crate) fn submitted(&mut self, ticket: Ticket, class: Class) {
        if let (Some(reads), Class::Read) = (&mut self.direct_reads, class) {
            reads.insert(ticket);
        }
    }

    pub(crate) fn completed(&mut self, now: Instant, cluster: u64, completion: &Completion) {
        let is_direct = self
            .direct_reads
            .as_mut()
            .is_some_and(|reads| reads.remove(&completion.ticket));
        if let Some(index) = completion
            .entry_index
            .filter(|index| !is_direct && is_sampled(*index, self.one_in))
        {
            let span = Trace::new(cluster, index, now).span(
                "client",
                (CLIENT_SPAN, 0),
                completion.submitted,
                now,
            );
            span.record("attempts", completion.attempts);
            tracing::debug!(target: TRACE_TARGET, parent: &span, "answered");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_step_of_a_periodic_workload_gets_its_share() {
        for step in 0..4 {
            let sampled = |one_in| {
                (0..10_000)
                    .filter(|round| is_sampled(4 * round + step, one_in))
                    .count()
            };
            assert_eq!((sampled(0), sampled(1)), (0, 10_000));
            assert!((95..=105).contains(&sampled(100)), "{}", sampled(100));
        }
    }
}
