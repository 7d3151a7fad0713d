//! Queues, dispatches and expires local reads. See docs/internals/protocol/services.md#local-reads.
//!
//! The applier works in order, so a read can be dispatched right after the entry at its position.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use r2p2::Instant;

use super::execution::Execution;
use crate::applier::{LocalQuery, LocalReadError, LocalReadId, Unavailable, Work};
use crate::config::{Mode, NodeConfig};
use crate::id::LogIndex;
use crate::log::settings::Settings;
use crate::node::context::Context;
use crate::node::output::status::Queue;
use crate::node::output::{Outbox, Output};
use crate::position::Position;
use crate::service::{Class, Descriptor, Fit, is_read};

/// Maximum number of pending local reads per node.
pub const LOCAL_READS_MAX: usize = 4096;

/// Limits the reads waiting for their position. Positions may come from end users, and forged ones
/// must not crowd out other reads, so the read furthest ahead is evicted.
const AWAITING_POSITION_MAX: usize = LOCAL_READS_MAX / 2;

/// Limits the reads queued in the applier, and so how long they can delay a log entry.
const EXECUTING_MAX: usize = 16;

/// A read of this node's own replica; see [`Node::read_locally`](crate::Node::read_locally).
#[derive(Clone, Debug)]
pub struct LocalRead {
    /// Identifies the read in its result. No two pending reads may have the same id.
    pub id: LocalReadId,
    /// The query for the service.
    pub query: LocalQuery,
    /// The position that the replica must have reached.
    pub after: Position,
    /// When the read fails if it's still unanswered.
    pub deadline: Instant,
}

#[derive(Debug)]
pub(crate) struct LocalReads {
    config: Arc<NodeConfig>,
    classify: fn(u32, &[u8]) -> Class,
    awaiting_position: BTreeMap<(LogIndex, LocalReadId), LocalRead>,
    ready: VecDeque<LocalRead>,
    executing: Vec<Executing>,
    /// Lower bound on the deadlines of all pending reads.
    next_deadline: Option<Instant>,
    /// Cached, because the comparison is too slow to repeat for each read.
    compatibility: Option<Compatibility>,
}

#[derive(Debug)]
struct Executing {
    id: LocalReadId,
    /// `None` once the read has timed out.
    deadline: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Compatibility {
    version: u32,
    is_compatible: bool,
}

impl LocalReads {
    pub(crate) fn new(config: &Arc<NodeConfig>, classify: fn(u32, &[u8]) -> Class) -> Self {
        Self {
            config: Arc::clone(config),
            classify,
            awaiting_position: BTreeMap::new(),
            ready: VecDeque::new(),
            executing: Vec::new(),
            next_deadline: None,
            compatibility: None,
        }
    }

    pub(crate) fn add(
        &mut self,
        read: LocalRead,
        readable: Result<(), Unavailable>,
        execution: &Execution,
        cx: &mut Context<'_>,
    ) {
        cx.counters().local_reads_received += 1;
        if let Err(error) = self.check_admission(&read, readable, execution.dispatched(), cx) {
            fail(read.id, error, cx.out);
            return;
        }

        let next = self.next_deadline.unwrap_or(read.deadline);
        self.next_deadline = Some(next.min(read.deadline));
        let is_ahead = read.after.index() > execution.dispatched();
        self.awaiting_position
            .insert((read.after.index(), read.id), read);

        if is_ahead
            && self.awaiting_position.len() > AWAITING_POSITION_MAX
            && let Some((_, furthest)) = self.awaiting_position.pop_last()
        {
            fail(furthest.id, LocalReadError::QueueFull, cx.out);
        }
    }

    fn check_admission(
        &mut self,
        read: &LocalRead,
        readable: Result<(), Unavailable>,
        dispatched: LogIndex,
        cx: &Context<'_>,
    ) -> Result<(), LocalReadError> {
        if !cx.out.cluster().agrees_with(read.after.cluster()) {
            return Err(LocalReadError::ForeignPosition(read.after));
        }
        readable.map_err(LocalReadError::Unavailable)?;
        if self.len() >= LOCAL_READS_MAX {
            return Err(LocalReadError::QueueFull);
        }

        if let LocalQuery::Request(request) = &read.query {
            self.check_request(request, cx.raft.log().settings_at(dispatched))?;
        }
        Ok(())
    }

    /// Applies the same size, version and read-only checks as for a client's request.
    fn check_request(&mut self, request: &[u8], settings: &Settings) -> Result<(), LocalReadError> {
        let is_replicated = self.config.mode != Mode::Unreplicated;
        let limit = if is_replicated {
            settings.request_max
        } else {
            self.config.limits.request_max
        };
        if request.len() > limit {
            return Err(LocalReadError::TooLarge { limit });
        }

        let version = settings.service_version();
        if is_replicated && !self.is_compatible(&settings.service) {
            return Err(LocalReadError::Incompatible(version));
        }

        if !is_read(self.classify, version, request) {
            return Err(LocalReadError::NotARead);
        }
        Ok(())
    }

    /// Whether the `active` version would accept a client of this build. That isn't the case before
    /// a migration that changes the requests.
    fn is_compatible(&mut self, active: &Descriptor) -> bool {
        let version = active.version();
        if let Some(cached) = self
            .compatibility
            .filter(|cached| cached.version == version)
        {
            return cached.is_compatible;
        }

        let fit = self.config.service.own().client_hello().fit(active);
        let is_compatible = !matches!(fit, Fit::Foreign(_));
        self.compatibility = Some(Compatibility {
            version,
            is_compatible,
        });
        is_compatible
    }

    #[inline]
    pub(crate) fn is_active(&self) -> bool {
        self.next_deadline.is_some()
    }

    /// Fails expired and unanswerable reads, and dispatches those that have reached their position.
    pub(crate) fn advance(
        &mut self,
        readable: Result<(), Unavailable>,
        execution: &Execution,
        cx: &mut Context<'_>,
    ) {
        if self
            .next_deadline
            .is_some_and(|deadline| deadline <= cx.now)
        {
            self.expire(cx.now, cx.out);
        }

        if let Err(reason) = readable {
            let ahead = std::mem::take(&mut self.awaiting_position).into_values();
            for read in ahead.chain(self.ready.drain(..)) {
                fail(read.id, LocalReadError::Unavailable(reason), cx.out);
            }
        }

        while let Some(first) = self.awaiting_position.first_entry()
            && (first.key().0 <= execution.dispatched() || mutated!(LocalReadBeforePosition))
        {
            self.ready.push_back(first.remove());
        }

        while self.executing.len() < EXECUTING_MAX
            && let Some(read) = self.ready.pop_front()
        {
            let LocalRead {
                id,
                query,
                after,
                deadline,
            } = read;
            // A recovery may have replaced the cluster while the read was waiting.
            if !cx.out.cluster().agrees_with(after.cluster()) {
                fail(id, LocalReadError::ForeignPosition(after), cx.out);
                continue;
            }
            self.executing.push(Executing {
                id,
                deadline: Some(deadline),
            });
            cx.out.apply(Work::LocalRead { id, query });
        }

        if self.len() == 0 {
            self.next_deadline = None;
        }
    }

    /// Fails the reads whose deadline has passed, and recomputes the next deadline.
    fn expire(&mut self, now: Instant, out: &mut Outbox) {
        let mut next_deadline: Option<Instant> = None;
        let mut keep_or_fail = |id, deadline: Instant, error| {
            if deadline <= now {
                fail(id, error, out);
                return false;
            }
            next_deadline = Some(next_deadline.map_or(deadline, |next| next.min(deadline)));
            true
        };

        self.awaiting_position.retain(|_, read| {
            let error = LocalReadError::PositionNotReached(read.after);
            keep_or_fail(read.id, read.deadline, error)
        });
        self.ready
            .retain(|read| keep_or_fail(read.id, read.deadline, LocalReadError::Timeout));
        // These reads are still queued in the applier, so they keep their slots.
        for read in &mut self.executing {
            if let Some(deadline) = read.deadline
                && !keep_or_fail(read.id, deadline, LocalReadError::Timeout)
            {
                read.deadline = None;
            }
        }
        self.next_deadline = next_deadline;
    }

    pub(crate) fn cancel(&mut self, ids: &BTreeSet<LocalReadId>) {
        self.awaiting_position
            .retain(|_, read| !ids.contains(&read.id));
        self.ready.retain(|read| !ids.contains(&read.id));
    }

    pub(crate) fn finish(&mut self, id: LocalReadId) {
        self.executing.retain(|read| read.id != id);
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.next_deadline
    }

    pub(crate) fn queue(&self) -> Queue {
        Queue::new("local reads", self.len(), LOCAL_READS_MAX)
    }

    fn len(&self) -> usize {
        self.awaiting_position.len() + self.ready.len() + self.executing.len()
    }
}

fn fail(id: LocalReadId, error: LocalReadError, out: &mut Outbox) {
    let counters = out.counters_mut();
    let counter = match error {
        LocalReadError::Unavailable(_) => &mut counters.local_reads_refused_unavailable,
        LocalReadError::QueueFull => &mut counters.local_reads_refused_full,
        LocalReadError::PositionNotReached(_) | LocalReadError::Timeout => {
            &mut counters.local_reads_refused_timeout
        }
        _ => &mut counters.local_reads_refused_invalid,
    };
    *counter += 1;
    out.push(Output::LocalReadFailed { id, error });
}
