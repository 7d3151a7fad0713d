//! Orders requests and chooses a replier for each.
//!
//! See docs/internals/protocol/normal-case.md#order-and-replier.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use r2p2::{Address, Digest, Instant};

use super::replicator::Followers;
use super::throttle::{Culprit, Throttle};
use crate::collections::fair_queue::{FairQueue, Size};
use crate::config::NodeConfig;
use crate::consensus::Consensus;
use crate::id::{LogIndex, MemberId, NodeId};
use crate::in_flight::repliers::Repliers;
use crate::in_flight::unordered::Waiting;
use crate::message::AppendEntry;
use crate::node::context::Context;
use crate::node::output::DisputeRole;
use crate::node::output::status::Queue;
use crate::node::requests::bodies::{Bodies, Queued};
use crate::node::requests::execution::Backlog;
use crate::node::requests::intake::Intake;

/// Bytes of unapplied requests allowed in the log beyond the remaining quota.
const QUOTA_OVERSHOOT: u64 = 1 << 20;

#[derive(Debug)]
pub(crate) struct Orderer {
    config: Arc<NodeConfig>,
    /// Requests waiting for a log entry, queued fairly among client keys.
    pending: FairQueue<PendingRequest>,
    throttle: Throttle<PendingRequest>,
    known_by_forward_ids: BTreeSet<Digest>,
    window: ByteWindow,
    /// Index of the term's first entry. `window` doesn't cover earlier ones.
    term_start: LogIndex,
    repliers: Repliers,
    /// Estimated time until a request ordered now would be executed.
    execution_delay: Duration,
    /// The last index that a request may get until more timers have fired.
    request_limit: LogIndex,
}

#[derive(Clone, Copy, Debug)]
struct PendingRequest {
    identity: Digest,
    /// Changes if the request is dropped and buffered again, so that it can't be ordered twice.
    serial: u64,
    /// Whether it has already waited in the throttle.
    is_released: bool,
}

impl PendingRequest {
    fn get(self, bodies: &Bodies) -> Option<&Waiting> {
        let waiting = bodies.unordered().get(&self.identity);
        waiting.filter(|waiting| waiting.serial == self.serial)
    }
}

#[derive(Debug)]
pub(super) struct Batch {
    pub(super) entries: Vec<AppendEntry>,
    /// Whether a full window or full replier queues cut the batch short.
    pub(super) is_stalled: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct LogPosition {
    pub(super) last: LogIndex,
    pub(super) applied: LogIndex,
    /// Log time for the new entries.
    pub(super) time: Instant,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct ReplierNeeds {
    /// The client's address, if the request is a write.
    writer: Option<Address>,
    operations: u8,
    reads: u8,
    /// Whether the leader missed the request. If so, it may also miss the client's requests for the
    /// rest of a large reply, so a follower should reply.
    is_missed_by_leader: bool,
    is_link_full: bool,
    /// Whether the followers are silent, because the replicas dispute their state.
    is_disputed: bool,
}

impl ReplierNeeds {
    pub(super) const TICK_ENTRY: Self = Self {
        writer: None,
        operations: 1,
        reads: 0,
        is_missed_by_leader: false,
        is_link_full: false,
        is_disputed: false,
    };
}

#[derive(Clone, Copy, Debug)]
enum Unorderable {
    /// The client has timed out, or will before the request is executed.
    Late,
    Revoked,
    /// Followers may already have dropped the body, but the client can still retransmit it.
    Old,
}

impl Orderer {
    /// Queues all unordered requests, and rebuilds the replier queues from the unapplied entries.
    pub(super) fn new(
        config: &Arc<NodeConfig>,
        raft: &Consensus,
        applied: LogIndex,
        bodies: &Bodies,
    ) -> Self {
        let mut repliers = Repliers::new(
            config.me.node(),
            raft.membership().incoming().map(MemberId::node),
            config.replier_choice,
            config.limits.replier_queue_max,
            config.seed ^ raft.term(),
        );

        // Skip applied entries: the log may be long, and the whole group is waiting for us.
        let log = raft.log();
        for index in log.first().max(applied + 1)..=log.last() {
            if let Some(record) = log.get(index) {
                let entry = &record.entry;
                repliers.announce(
                    entry.replier,
                    index,
                    entry.request.operations(),
                    entry.read_count(),
                );
            }
        }

        let mut pending = FairQueue::default();
        for waiting in bodies.unordered().in_arrival_order() {
            let request = PendingRequest {
                identity: waiting.head.identity,
                serial: waiting.serial,
                is_released: false,
            };
            pending.push_sized(waiting.head.key, queue_size(waiting), request);
        }

        Self {
            config: Arc::clone(config),
            pending,
            throttle: Throttle::new(),
            known_by_forward_ids: BTreeSet::new(),
            window: ByteWindow::default(),
            term_start: log.last(),
            repliers,
            execution_delay: Duration::ZERO,
            request_limit: LogIndex::MAX,
        }
    }

    pub(crate) fn set_request_limit(&mut self, limit: Option<LogIndex>) {
        self.request_limit = limit.unwrap_or(LogIndex::MAX);
    }

    pub(super) fn pending(&self) -> usize {
        self.pending.len()
    }

    pub(super) fn repliers(&self) -> &Repliers {
        &self.repliers
    }

    pub(super) fn repliers_mut(&mut self) -> &mut Repliers {
        &mut self.repliers
    }

    #[inline]
    pub(super) fn adapt_to_service(&mut self, backlog: &Backlog, unapplied: u64) {
        self.repliers.limit_work(|time| backlog.capacity(time));
        self.execution_delay = backlog.time_needed(unapplied);
    }

    pub(crate) fn push(&mut self, queued: Queued, is_by_forward_ids: bool) {
        let request = PendingRequest {
            identity: queued.identity,
            serial: queued.serial,
            is_released: false,
        };
        self.pending.push_sized(queued.key, queued.size, request);
        if is_by_forward_ids {
            self.known_by_forward_ids.insert(queued.identity);
        }
    }

    /// See [`Throttle::punish`].
    pub(crate) fn punish(&mut self, culprit: Culprit, began: Instant, now: Instant) {
        self.throttle.punish(culprit, began, now);
    }

    #[inline]
    fn culprit_of(&self, request: PendingRequest, waiting: &Waiting) -> Option<Culprit> {
        if self.throttle.is_idle() || request.is_released {
            return None;
        }
        self.throttle.culprit_of(&waiting.head, &waiting.body)
    }

    /// Queues the throttled requests whose turn has come at log time `now`. `progress` is the
    /// applied and the last index.
    pub(crate) fn release_throttled(
        &mut self,
        now: Instant,
        progress: (LogIndex, LogIndex),
        bodies: &Bodies,
    ) {
        let is_waiting = |request: &PendingRequest| request.get(bodies).is_some();
        for request in self.throttle.release(now, progress, is_waiting) {
            let Some(waiting) = request.get(bodies) else {
                continue;
            };
            let released = PendingRequest {
                is_released: true,
                ..request
            };
            self.pending
                .push_sized(waiting.head.key, queue_size(waiting), released);
        }
    }

    /// Drops [`Unorderable`] and evicted requests from the front of the queue.
    ///
    /// Late requests stay in the unordered set and get no refusal, or else a delayed ForwardIds
    /// could queue them again without their deadline. The others are discarded and refused.
    pub(crate) fn drop_unorderable(
        &mut self,
        intake: &mut Intake,
        bodies: &mut Bodies,
        cx: &mut Context<'_>,
    ) {
        while let Some(&request) = self.pending.get(0) {
            if let Some(waiting) = request.get(bodies) {
                let Some(reason) = self.unorderable_reason(waiting, bodies, cx) else {
                    let Some(culprit) = self.culprit_of(request, waiting) else {
                        break;
                    };
                    cx.counters().requests_throttled += 1;
                    self.throttle.hold(culprit, request);
                    self.pop();
                    continue;
                };

                let counters = cx.counters();
                match reason {
                    Unorderable::Late => counters.requests_refused_abandoned += 1,
                    Unorderable::Revoked => counters.requests_refused_revoked += 1,
                    Unorderable::Old => counters.requests_refused_waited_too_long += 1,
                }

                let head = waiting.head;
                if let Unorderable::Late = reason {
                    intake.forwarders_mut().finished(&head);
                } else {
                    bodies.discard(&request.identity);
                    intake.refuse(&head, cx.out);
                }
            }

            self.pending.pop();
            self.known_by_forward_ids.remove(&request.identity);
        }

        // Overtaken requests can expire behind the front, and would pile up while ordering is
        // stalled.
        let unordered = bodies.unordered();
        if self.pending.len() > unordered.len() {
            self.pending.retain(|request| request.get(bodies).is_some());
            self.known_by_forward_ids
                .retain(|identity| unordered.contains(identity));
        }
    }

    /// Creates entries for the requests at the front of the queue, and assigns their repliers.
    pub(super) fn next_batch(
        &mut self,
        position: LogPosition,
        followers: &Followers,
        intake: &Intake,
        backlog: &mut Backlog,
        bodies: &Bodies,
        cx: &Context<'_>,
    ) -> Batch {
        self.window.release_up_to(position.applied);
        let bytes_max = self.window_bytes_max(position.applied, intake);
        let count_max = self.pending.len().min(self.config.limits.batch_entries_max);

        let mut last = position.last;
        let mut entries = Vec::with_capacity(count_max);
        while entries.len() < count_max
            && let Some(&request) = self.pending.get(entries.len())
        {
            // `drop_unorderable` removes these once they reach the front.
            let Some(waiting) = request.get(bodies) else {
                break;
            };
            if self.unorderable_reason(waiting, bodies, cx).is_some()
                || self.culprit_of(request, waiting).is_some()
            {
                break;
            }

            let mut entry =
                intake.entry_for(&waiting.head, &waiting.body, NodeId::NONE, position.time);
            let len = waiting.body.len();
            let is_window_full = last - position.applied
                >= self.config.limits.window_entries_max as u64
                || last >= self.request_limit
                || !self.window.fits(len, bytes_max);
            if is_window_full && !mutated!(WindowUnbounded) {
                return Batch {
                    entries,
                    is_stalled: true,
                };
            }

            let needs = ReplierNeeds {
                writer: if entry.read_only {
                    None
                } else {
                    Some(entry.request.client)
                },
                operations: entry.request.operations(),
                reads: entry.read_count(),
                is_missed_by_leader: self.known_by_forward_ids.contains(&request.identity),
                is_link_full: waiting.arrival.is_link_full,
                is_disputed: cx.out.dispute_role() == DisputeRole::Answering,
            };
            // Wait rather than overfill a queue, because its bound limits how many replies a crash
            // can lose.
            let Some(replier) =
                self.assign_replier(cx.now, needs, LogPosition { last, ..position }, followers)
            else {
                return Batch {
                    entries,
                    is_stalled: true,
                };
            };

            last += 1;
            entry.replier = replier;
            entry.mark = backlog.mark(
                cx.now,
                &waiting.head,
                waiting.arrival.queued_at,
                !self.pending.is_in_order(),
            );
            self.window.push(last, len);
            entries.push(AppendEntry { entry, body: None });
        }

        Batch {
            entries,
            is_stalled: false,
        }
    }

    /// The window's current byte limit, which shrinks near the quota because the size of the tables
    /// doesn't include unapplied writes.
    fn window_bytes_max(&self, applied: LogIndex, intake: &Intake) -> usize {
        // The window doesn't count the entries of earlier terms, and they may use up the rest of
        // the quota.
        let remaining = if self.has_applied_earlier_terms(applied) {
            intake.quota().remaining()
        } else {
            0
        };
        let limit = self.config.limits.window_bytes_max as u64;
        remaining.saturating_add(QUOTA_OVERSHOOT).min(limit) as usize
    }

    pub(super) fn has_applied_earlier_terms(&self, applied: LogIndex) -> bool {
        applied + 1 >= self.term_start
    }

    /// Returns the reason, if any, why a request must no longer be ordered.
    ///
    /// The estimated execution delay is capped relative to the wait so far, so that a bad estimate
    /// never drops a request that has just arrived or has a distant deadline.
    #[inline]
    fn unorderable_reason(
        &self,
        waiting: &Waiting,
        bodies: &Bodies,
        cx: &Context<'_>,
    ) -> Option<Unorderable> {
        let now = cx.now;
        let waited = now.since(waiting.inserted_at);
        let execution_delay = if self.execution_delay.is_zero() {
            Duration::ZERO
        } else {
            self.execution_delay.min(waited * 4)
        };

        if now + execution_delay >= waiting.arrival.deadline {
            Some(Unorderable::Late)
        } else if cx
            .raft
            .settings()
            .is_revoked(waiting.head.key, waiting.head.credential.epoch())
        {
            // The intake has checked the key, but it was revoked while the request waited.
            guard!("order-with-revoked-key");
            Some(Unorderable::Revoked)
        } else if guard!(
            "order-old-request",
            bodies.is_too_old(now, waiting.inserted_at)
        ) {
            Some(Unorderable::Old)
        } else {
            None
        }
    }

    /// Also adds the entry to the replier's queue. Returns `None` if no node can take it.
    pub(super) fn assign_replier(
        &mut self,
        now: Instant,
        needs: ReplierNeeds,
        position: LogPosition,
        followers: &Followers,
    ) -> Option<NodeId> {
        let me = self.config.me.node();
        let is_window_open =
            position.last - position.applied < self.config.limits.window_entries_max as u64;
        let is_spread = self.config.mode.is_spread() && !needs.is_disputed;
        let can_reply = |node| {
            if node == me {
                is_window_open
            } else {
                is_spread && followers.can_reply(now, node, position.last)
            }
        };

        let preferred = if needs.is_missed_by_leader {
            self.repliers
                .choose(now, needs.writer, |node| node != me && can_reply(node))
        } else if needs.is_link_full {
            self.repliers.choose_round_robin(can_reply)
        } else {
            None
        };
        let replier = preferred.or_else(|| self.repliers.choose(now, needs.writer, can_reply))?;

        self.repliers
            .announce(replier, position.last + 1, needs.operations, needs.reads);
        Some(replier)
    }

    /// Dequeues a request that has been ordered.
    ///
    /// Returns whether the dequeued request was known only from ForwardIds.
    pub(super) fn pop(&mut self) -> bool {
        self.pending
            .pop()
            .is_some_and(|request| self.known_by_forward_ids.remove(&request.identity))
    }

    /// Releases the replier and window slots of the entries from `first` on, which Raft refused.
    pub(crate) fn retract(&mut self, first: LogIndex) {
        self.repliers.retract(first);
        self.window.release_from(first);
    }

    pub(super) fn queues(&self) -> [Queue; 3] {
        let limits = &self.config.limits;
        let oldest_len = self.window.bodies.front().map_or(0, |body| body.len);
        [
            Queue::new(
                "announced bodies",
                self.window.bodies.len(),
                limits.window_entries_max,
            ),
            Queue::new(
                "bytes of announced bodies",
                self.window.total_bytes,
                limits.window_bytes_max.max(oldest_len),
            ),
            Queue::new(
                "requests known by ForwardIds",
                self.known_by_forward_ids.len(),
                self.pending.len(),
            ),
        ]
    }

    pub(super) fn check(&self, last: LogIndex) -> Result<(), String> {
        let ByteWindow {
            bodies,
            total_bytes: sum,
        } = &self.window;
        invariant!(
            bodies.iter().map(|body| body.len).sum::<usize>() == *sum,
            "the bodies in the window do not add up to {sum} bytes"
        );
        invariant!(
            bodies.back().is_none_or(|body| body.index <= last),
            "a body is announced beyond entry {last}"
        );
        Ok(())
    }
}

fn queue_size(waiting: &Waiting) -> Size {
    Size {
        len: waiting.body.len(),
        operations: waiting.head.operations(),
    }
}

#[derive(Debug, Default)]
struct ByteWindow {
    /// In log order.
    bodies: VecDeque<OrderedBody>,
    total_bytes: usize,
}

#[derive(Debug)]
struct OrderedBody {
    index: LogIndex,
    len: usize,
}

impl ByteWindow {
    /// Whether `len` more bytes fit.
    ///
    /// An empty window accepts any size, so that a large body can't block the queue.
    fn fits(&self, len: usize, bytes_max: usize) -> bool {
        self.total_bytes + len <= bytes_max || self.bodies.is_empty()
    }

    fn push(&mut self, index: LogIndex, len: usize) {
        self.bodies.push_back(OrderedBody { index, len });
        self.total_bytes += len;
    }

    fn release_up_to(&mut self, index: LogIndex) {
        while let Some(body) = self.bodies.front()
            && body.index <= index
        {
            self.total_bytes -= body.len;
            self.bodies.pop_front();
        }
    }

    fn release_from(&mut self, first: LogIndex) {
        self.bodies.retain(|body| body.index < first);
        self.total_bytes = self.bodies.iter().map(|body| body.len).sum();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::context::context;
    use crate::node::fixture::*;

    #[test]
    fn the_byte_window_forgets_applied_and_retracted_bodies() {
        let mut window = ByteWindow::default();
        for (index, len) in [(4, 10), (5, 20), (6, 30), (7, 40)] {
            window.push(index, len);
        }
        window.release_up_to(4);
        assert_eq!((window.bodies.len(), window.total_bytes), (3, 90));
        window.release_from(6);
        assert_eq!((window.bodies.len(), window.total_bytes), (1, 20));
        window.release_up_to(9);
        assert_eq!((window.bodies.len(), window.total_bytes), (0, 0));
    }

    /// Batches `count` requests after entry 1. Returns the orderer, the batch's length and whether
    /// it stalled.
    fn batch(count: u64, configure: fn(&mut NodeConfig)) -> (Orderer, (usize, bool)) {
        let (mut parts, leader) = Parts::leading(configure);
        for seq in 1..=count {
            parts.insert_request(seq);
        }

        let raft = parts.replica.raft();
        let at = LogPosition {
            last: 1,
            applied: 1,
            time: START,
        };
        let mut orderer = Orderer::new(&parts.config, raft, 1, &parts.bodies);
        let backlog = parts.execution.backlog_mut();
        let batch = orderer.next_batch(
            at,
            leader.followers(),
            &parts.intake,
            backlog,
            &parts.bodies,
            &Context::new(START, raft, &mut parts.out),
        );
        (orderer, (batch.entries.len(), batch.is_stalled))
    }

    #[test]
    fn a_full_window_or_a_missing_replier_stalls_the_ordering() {
        let limits_of_three: [fn(&mut NodeConfig); 3] = [
            |config| config.limits.window_entries_max = 3,
            |config| config.limits.window_bytes_max = 15,
            |config| config.limits.replier_queue_max = 1,
        ];
        for limit in limits_of_three {
            assert_eq!(
                [3, 4].map(|count| batch(count, limit).1),
                [(3, false), (3, true)]
            );
        }
        assert_eq!(
            batch(4, |config| config.limits.batch_entries_max = 3).1,
            (3, false),
            "the next batch may follow"
        );
    }

    #[test]
    fn a_body_that_is_longer_than_the_window_is_ordered_alone() {
        assert_eq!(
            batch(2, |config| config.limits.window_bytes_max = 4).1,
            (1, true)
        );
    }

    #[test]
    fn a_request_is_refused_when_followers_may_have_dropped_its_body() {
        for (millis, pending) in [(999, 1), (1000, 0)] {
            let (mut parts, _) = Parts::leading(|_| {});
            parts.insert_request(1);
            let mut orderer = Orderer::new(&parts.config, parts.replica.raft(), 1, &parts.bodies);
            orderer.drop_unorderable(
                &mut parts.intake,
                &mut parts.bodies,
                context!(parts, at(millis)),
            );
            assert_eq!(
                (orderer.pending(), parts.bodies.unordered().len()),
                (pending, pending)
            );
            assert_eq!(parts.outputs().len(), 1 - pending, "the DROP");
        }
    }

    #[test]
    fn check_finds_a_batch_that_was_neither_proposed_nor_retracted() {
        let (mut orderer, _) = batch(1, |_| {});
        assert_broken(orderer.check(1), "beyond entry 1");
        orderer.retract(2);
        assert_eq!(orderer.check(1), Ok(()));
    }
}
