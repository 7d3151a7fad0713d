//! Decides whether a local read is executed, waits or fails
//! (docs/internals/protocol/services.md#local-reads).
//!
//! The applier executes its work in order. So a read has reached its position as soon as the entry
//! at that position has been dispatched, and the node need not wait until it is applied.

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

/// Maximum number of pending local reads of a node.
pub const LOCAL_READS_MAX: usize = 4096;

/// Maximum number of local reads that wait for their position. Positions may come from the
/// application's users, and forged ones must not crowd out other reads. So at this limit, the read
/// that is furthest ahead fails.
const AHEAD_MAX: usize = LOCAL_READS_MAX / 2;

/// Maximum number of local reads that the applier has. A log entry never waits for more than these.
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
    /// Time at which the read fails if it has no result yet.
    pub deadline: Instant,
}

/// The pending local reads of a node.
#[derive(Debug)]
pub(crate) struct LocalReads {
    config: Arc<NodeConfig>,
    classify: fn(u32, &[u8]) -> Class,
    /// Reads that wait for their position, by its index.
    ahead: BTreeMap<(LogIndex, LocalReadId), LocalRead>,
    /// Reads that wait until the applier has fewer than [`EXECUTING_MAX`].
    ready: VecDeque<LocalRead>,
    executing: Vec<Executing>,
    /// No pending read expires before this time. `None` if no deadline is pending.
    next_deadline: Option<Instant>,
    /// The latest comparison with an active version, which is too slow to repeat for each read.
    compared: Option<Comparison>,
}

/// A read that the applier has.
#[derive(Debug)]
struct Executing {
    id: LocalReadId,
    /// `None` once the read has timed out.
    deadline: Option<Instant>,
}

/// Whether the requests and replies of this build have the same meaning for an active version.
#[derive(Clone, Copy, Debug)]
struct Comparison {
    version: u32,
    is_compatible: bool,
}

impl LocalReads {
    /// Creates the state without pending reads. `classify` tells reads from writes.
    pub(crate) fn new(config: &Arc<NodeConfig>, classify: fn(u32, &[u8]) -> Class) -> Self {
        Self {
            config: Arc::clone(config),
            classify,
            ahead: BTreeMap::new(),
            ready: VecDeque::new(),
            executing: Vec::new(),
            next_deadline: None,
            compared: None,
        }
    }

    /// Queues `read`, or fails it. `readable` is whether the replica's state may be read.
    pub(crate) fn add(
        &mut self,
        read: LocalRead,
        readable: Result<(), Unavailable>,
        execution: &Execution,
        cx: &mut Context<'_>,
    ) {
        cx.counters().local_reads_received += 1;
        if let Err(error) = self.admit(&read, readable, execution.dispatched(), cx) {
            fail(read.id, error, cx.out);
            return;
        }

        self.next_deadline = Some(
            self.next_deadline
                .map_or(read.deadline, |next| next.min(read.deadline)),
        );
        let is_ahead = read.after.index() > execution.dispatched();
        self.ahead.insert((read.after.index(), read.id), read);

        if is_ahead
            && self.ahead.len() > AHEAD_MAX
            && let Some((_, furthest)) = self.ahead.pop_last()
        {
            fail(furthest.id, LocalReadError::QueueFull, cx.out);
        }
    }

    fn admit(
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

    /// Applies the checks that a client's request passes on its way to the service.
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

        if is_read(self.classify, version, request) {
            Ok(())
        } else {
            Err(LocalReadError::NotARead)
        }
    }

    /// Whether the `active` version would accept a client of this build. It does not before a
    /// migration that changes the requests.
    fn is_compatible(&mut self, active: &Descriptor) -> bool {
        let version = active.version();
        if let Some(known) = self.compared.filter(|known| known.version == version) {
            return known.is_compatible;
        }

        let is_compatible = !matches!(
            self.config.service.own().client_hello().fit(active),
            Fit::Foreign(_)
        );
        self.compared = Some(Comparison {
            version,
            is_compatible,
        });
        is_compatible
    }

    /// Whether [`advance`](Self::advance) may have something to do.
    #[inline]
    pub(crate) fn is_active(&self) -> bool {
        self.next_deadline.is_some()
    }

    /// Fails the reads that have expired or cannot be answered, and gives the applier those that
    /// have reached their position.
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
            for read in std::mem::take(&mut self.ahead)
                .into_values()
                .chain(self.ready.drain(..))
            {
                fail(read.id, LocalReadError::Unavailable(reason), cx.out);
            }
        }

        while let Some(first) = self.ahead.first_entry()
            && (first.key().0 <= execution.dispatched() || mutated!(LocalReadBeforePosition))
        {
            self.ready.push_back(first.remove());
        }

        while self.executing.len() < EXECUTING_MAX
            && let Some(LocalRead {
                id,
                query,
                after,
                deadline,
            }) = self.ready.pop_front()
        {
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

    fn expire(&mut self, now: Instant, out: &mut Outbox) {
        let mut next_deadline: Option<Instant> = None;
        let mut survives = |id, deadline: Instant, error| {
            if deadline <= now {
                fail(id, error, out);
                return false;
            }
            next_deadline = Some(next_deadline.map_or(deadline, |next| next.min(deadline)));
            true
        };

        self.ahead.retain(|_, read| {
            survives(
                read.id,
                read.deadline,
                LocalReadError::PositionNotReached(read.after),
            )
        });
        self.ready
            .retain(|read| survives(read.id, read.deadline, LocalReadError::Timeout));
        // The applier still has these reads, so they keep their slots.
        for read in &mut self.executing {
            read.deadline = read
                .deadline
                .filter(|deadline| survives(read.id, *deadline, LocalReadError::Timeout));
        }
        self.next_deadline = next_deadline;
    }

    /// Forgets reads whose results are no longer needed, unless the applier already has them.
    pub(crate) fn cancel(&mut self, ids: &BTreeSet<LocalReadId>) {
        self.ahead.retain(|_, read| !ids.contains(&read.id));
        self.ready.retain(|read| !ids.contains(&read.id));
    }

    /// Frees the slot of a read that the applier has finished.
    pub(crate) fn finish(&mut self, id: LocalReadId) {
        self.executing.retain(|read| read.id != id);
    }

    /// Returns a time that is not after the deadline of any pending read.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.next_deadline
    }

    /// Returns the number of pending reads, and its limit.
    pub(crate) fn queue(&self) -> Queue {
        Queue::new("local reads", self.len(), LOCAL_READS_MAX)
    }

    fn len(&self) -> usize {
        self.ahead.len() + self.ready.len() + self.executing.len()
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
