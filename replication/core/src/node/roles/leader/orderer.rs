//! The leader puts requests in order, and chooses for each the replier: the node that sends the
//! reply (docs/internals/protocol/normal-case.md#order-and-replier).

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use r2p2::{Address, Digest, Instant};

use super::replicator::Followers;
use crate::collections::fair_queue::{FairQueue, Size};
use crate::config::NodeConfig;
use crate::consensus::Consensus;
use crate::id::{LogIndex, MemberId, NodeId};
use crate::message::AppendEntry;
use crate::node::context::Context;
use crate::node::output::status::Queue;
use crate::node::requests::bodies::{Bodies, Queued};
use crate::node::requests::execution::Backlog;
use crate::node::requests::intake::Intake;
use crate::requests::repliers::Repliers;
use crate::requests::unordered::Waiting;

/// Bytes of unapplied requests that may be in the log beyond what the quota has space for.
const QUOTA_OVERSHOOT: u64 = 1 << 20;

/// The leader's queue of requests that wait for a log entry, and its record of the replies assigned
/// to each node.
#[derive(Debug)]
pub(crate) struct Orderer {
    config: Arc<NodeConfig>,
    /// Requests that wait for a log entry, queued fairly among the clients' keys. Each item has the
    /// hash that identifies the request, and the serial number under which the node has buffered
    /// the request. A request that is dropped and buffered again is queued under a new number, so
    /// no request gets two entries.
    pending: FairQueue<(Digest, u64)>,
    /// Requests whose multicast this leader has missed. It knows them only because a follower has
    /// reported their ids in a ForwardIds message.
    by_forward_ids: BTreeSet<Digest>,
    window: ByteWindow,
    /// Index of the first entry of this term. `window` does not count the entries before it.
    term_start: LogIndex,
    repliers: Repliers,
    /// Estimated time until the service would execute a request that is appended to the log now,
    /// behind the entries not yet executed. A request needs this much time before its client's
    /// deadline.
    time_needed: Duration,
}

/// The leader's position in its log at the moment when it turns waiting requests into a batch of
/// entries.
#[derive(Clone, Copy, Debug)]
pub(super) struct Position {
    /// Index of the last entry in the leader's log.
    pub(super) last: LogIndex,
    /// Index of the last entry that the leader has applied.
    pub(super) applied: LogIndex,
    /// The timestamp that the leader writes into the new log entries.
    pub(super) time: Instant,
}

/// The properties of an entry that influence which node is chosen to reply.
#[derive(Clone, Copy, Debug)]
pub(super) struct Need {
    /// Address of the client that sent the entry's request, if the request is a write; `None` if it
    /// only reads.
    writer: Option<Address>,
    operations: u8,
    reads: u8,
    /// Whether the leader did not receive the request itself, and learned of it only from a
    /// follower's ForwardIds message. The leader might then also miss the packets in which the
    /// client asks for the rest of a long reply. So the leader is chosen to reply only if no
    /// follower can.
    is_unheard: bool,
    is_link_full: bool,
}

impl Need {
    /// The properties of a tick entry, which carries time and session updates instead of a request.
    pub(super) const TICK_ENTRY: Self = Self {
        writer: None,
        operations: 1,
        reads: 0,
        is_unheard: false,
        is_link_full: false,
    };
}

/// Reason why the leader must not order a waiting request.
#[derive(Clone, Copy, Debug)]
enum Unorderable {
    /// The request's client has given up, or will do so before the service reaches the request
    /// (docs/internals/protocol/flow-control.md).
    Late,
    /// The key of the request's client is revoked.
    Revoked,
    /// The request is so old that followers may have dropped its body
    /// (docs/internals/protocol/loss.md#missing-body). Its client still waits, and may retransmit
    /// it.
    Old,
}

impl Orderer {
    /// Creates the request-ordering state of a newly elected leader. It queues all received
    /// requests that have no log entry yet. Each entry after `applied` counts towards the load of
    /// the node that is assigned to answer its client.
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
        // Entries that are already applied here are left out: the whole group waits for this loop,
        // and the log may be long.
        let log = raft.log();
        for index in log.first().max(applied + 1)..=log.last() {
            if let Some(record) = log.get(index) {
                let entry = &record.entry;
                repliers.announce(
                    entry.replier,
                    index,
                    entry.request.operations(),
                    entry.reads(),
                );
            }
        }
        let mut pending = FairQueue::default();
        for waiting in bodies.unordered().in_arrival_order() {
            let size = Size {
                len: waiting.body.len(),
                operations: waiting.head.operations(),
            };
            pending.push_sized(
                waiting.head.key,
                size,
                (waiting.head.identity, waiting.stay),
            );
        }
        Self {
            config: Arc::clone(config),
            pending,
            by_forward_ids: BTreeSet::new(),
            window: ByteWindow::default(),
            term_start: log.last(),
            repliers,
            time_needed: Duration::ZERO,
        }
    }

    /// Number of requests that wait to be ordered. It may include requests whose bodies have been
    /// removed meanwhile.
    pub(super) fn pending(&self) -> usize {
        self.pending.len()
    }

    /// For each voter, the requests that the leader has chosen it to answer and that it has not yet
    /// reported as executed.
    pub(super) fn repliers(&self) -> &Repliers {
        &self.repliers
    }

    /// Returns the leader's record of which log entries each voter must answer. The caller updates
    /// it with applied entries and new voters.
    pub(super) fn repliers_mut(&mut self) -> &mut Repliers {
        &mut self.repliers
    }

    /// Adapts the leader's next batch of log entries to the speed at which the service executes
    /// them. The service has yet to execute `unapplied` operations.
    #[inline]
    pub(super) fn follow_service(&mut self, backlog: &Backlog, unapplied: u64) {
        self.repliers.limit_work(|time| backlog.capacity(time));
        self.time_needed = backlog.time_needed(unapplied);
    }

    /// Queues a request for ordering. `is_by_forward_ids` says that the leader learned of it only
    /// from a follower; this is remembered until the request is ordered or dropped.
    pub(crate) fn push(
        &mut self,
        Queued {
            key,
            identity,
            stay,
            size,
        }: Queued,
        is_by_forward_ids: bool,
    ) {
        self.pending.push_sized(key, size, (identity, stay));
        if is_by_forward_ids {
            self.by_forward_ids.insert(identity);
        }
    }

    /// Drops requests from the front of the leader's queue if they must not get a log entry
    /// ([`Unorderable`]). Also drops those whose bodies are no longer stored as waiting for an
    /// entry.
    ///
    /// A request that would miss its client's deadline gets no refusal; it leaves the queue but
    /// stays stored. If it were discarded, a follower's delayed report of the request (ForwardIds)
    /// could queue it again without its deadline. The other unorderable requests are discarded and
    /// refused.
    pub(crate) fn drop_unorderable(
        &mut self,
        intake: &mut Intake,
        bodies: &mut Bodies,
        cx: &mut Context<'_>,
    ) {
        while let Some((identity, stay)) = self.pending.get(0).copied() {
            if let Some(waiting) = bodies
                .unordered()
                .get(&identity)
                .filter(|waiting| waiting.stay == stay)
            {
                let Some(reason) = self.unorderable(waiting, bodies, cx) else {
                    break;
                };
                let head = waiting.head;
                let counters = cx.counters();
                *match reason {
                    Unorderable::Late => &mut counters.requests_refused_given_up,
                    Unorderable::Revoked => &mut counters.requests_refused_revoked,
                    Unorderable::Old => &mut counters.requests_refused_waited_too_long,
                } += 1;
                if let Unorderable::Late = reason {
                    intake.forwarders_mut().finished(&head);
                } else {
                    bodies.discard(&identity);
                    intake.refuse(&head, cx.out);
                }
            }
            self.pending.pop();
            self.by_forward_ids.remove(&identity);
        }
        // Requests that were passed can expire behind the front, without bound while ordering
        // stalls.
        let unordered = bodies.unordered();
        if self.pending.len() > unordered.len() {
            self.pending.retain(|(identity, stay)| {
                unordered
                    .get(identity)
                    .is_some_and(|waiting| waiting.stay == *stay)
            });
            self.by_forward_ids
                .retain(|identity| unordered.contains(identity));
        }
    }

    /// Creates log entries for the requests at the front of the queue, and chooses for each the
    /// node that will answer the client. The returned bool is true if backpressure has cut the
    /// batch short. Either too many entries or bytes were unapplied, or no node could take on
    /// another reply.
    pub(super) fn next_batch(
        &mut self,
        at: Position,
        followers: &Followers,
        intake: &Intake,
        backlog: &mut Backlog,
        bodies: &Bodies,
        cx: &Context<'_>,
    ) -> (Vec<AppendEntry>, bool) {
        let Position {
            mut last,
            applied,
            time,
        } = at;
        let now = cx.now;
        self.window.applied(applied);
        // The size of the tables does not include unapplied writes, so the window narrows near the
        // quota.
        let remaining = if self.has_applied_earlier_terms(applied) {
            intake.quota().remaining()
        } else {
            0
        };
        let bytes_max = remaining
            .saturating_add(QUOTA_OVERSHOOT)
            .min(self.config.limits.window_bytes_max as u64);
        let count_max = self.pending.len().min(self.config.limits.batch_entries_max);
        let mut entries = Vec::with_capacity(count_max);
        while let Some(&(identity, stay)) = (entries.len() < count_max)
            .then(|| self.pending.get(entries.len()))
            .flatten()
        {
            // A request that cannot be ordered is dropped when it comes to the front of the queue.
            let Some(waiting) = bodies
                .unordered()
                .get(&identity)
                .filter(|waiting| waiting.stay == stay)
            else {
                break;
            };
            if self.unorderable(waiting, bodies, cx).is_some() {
                break;
            }
            let mut entry = intake.entry_for(&waiting.head, &waiting.body, NodeId::NONE, time);
            let len = waiting.body.len();
            let limits = &self.config.limits;
            let is_window_full = last - applied >= limits.window_entries_max as u64
                || !self.window.has_room(len, bytes_max as usize);
            if is_window_full && !mutated!(WindowUnbounded) {
                return (entries, true);
            }
            let need = Need {
                writer: (!entry.read_only).then_some(entry.request.client),
                operations: entry.request.operations(),
                reads: entry.reads(),
                is_unheard: self.by_forward_ids.contains(&identity),
                is_link_full: waiting.arrival.is_link_full,
            };
            let Some(replier) = self.announce(now, need, Position { last, ..at }, followers) else {
                return (entries, true);
            };
            last += 1;
            entry.replier = replier;
            entry.mark = backlog.mark(
                now,
                &waiting.head,
                waiting.arrival.queued,
                !self.pending.is_in_order(),
            );
            self.window.announce(last, len);
            entries.push(AppendEntry { entry, body: None });
        }
        (entries, false)
    }

    pub(super) fn has_applied_earlier_terms(&self, applied: LogIndex) -> bool {
        applied + 1 >= self.term_start
    }

    /// Returns why a waiting request must no longer be appended to the log; `None` if it still may
    /// be.
    ///
    /// One reason is that its execution is estimated to begin after its client's deadline. The
    /// estimated delay is capped at four times the request's wait so far. So a wrong estimate never
    /// drops a request that has just arrived, or whose deadline is distant.
    #[inline]
    fn unorderable(
        &self,
        waiting: &Waiting,
        bodies: &Bodies,
        cx: &Context<'_>,
    ) -> Option<Unorderable> {
        let now = cx.now;
        let raft = &cx.raft;
        let waited = now.since(waiting.at);
        let needed = if self.time_needed.is_zero() {
            Duration::ZERO
        } else {
            self.time_needed.min(waited * 4)
        };
        if now + needed >= waiting.arrival.deadline {
            Some(Unorderable::Late)
        } else if raft.settings().revokes(waiting.head.key) {
            guard!("order-with-revoked-key");
            Some(Unorderable::Revoked)
        } else {
            guard!("order-old-request", bodies.is_old(now, waiting.at)).then_some(Unorderable::Old)
        }
    }

    /// Chooses the node that will send the client the reply for the next log entry, and counts the
    /// entry among that node's outstanding replies
    /// (docs/internals/protocol/normal-case.md#order-and-replier). Returns `None` if no node can
    /// take on another reply now.
    pub(super) fn announce(
        &mut self,
        now: Instant,
        Need {
            writer,
            operations,
            reads,
            is_unheard,
            is_link_full,
        }: Need,
        at: Position,
        followers: &Followers,
    ) -> Option<NodeId> {
        let me = self.config.me.node();
        let has_room = at.last - at.applied < self.config.limits.window_entries_max as u64;
        let is_spread = self.config.mode.is_spread();
        let can_reply = |node| {
            if node == me {
                has_room
            } else {
                is_spread && followers.can_reply(now, node, at.last)
            }
        };
        let preferred = match (is_unheard, is_link_full) {
            (true, _) => self
                .repliers
                .choose(now, writer, |node| node != me && can_reply(node)),
            (false, true) => self.repliers.choose_in_turn(can_reply),
            (false, false) => None,
        };
        let replier = preferred.or_else(|| self.repliers.choose(now, writer, can_reply))?;
        self.repliers
            .announce(replier, at.last + 1, operations, reads);
        Some(replier)
    }

    /// Removes the request at the front of the leader's queue, because it has got a log entry.
    /// Returns whether the leader learned of it only from a follower, by a ForwardIds message.
    pub(super) fn pop(&mut self) -> bool {
        self.pending
            .pop()
            .is_some_and(|(identity, _)| self.by_forward_ids.remove(&identity))
    }

    /// Undoes the accounting for the entries from index `first` on, because Raft has refused to
    /// append them. They no longer count as load on the nodes chosen to answer them, or towards the
    /// byte limit on unapplied requests.
    pub(crate) fn retract(&mut self, first: LogIndex) {
        self.repliers.retract(first);
        self.window.retract(first);
    }

    /// Returns three pairs of usage and limit for the leader's queues. The first is the number of
    /// request bodies of unapplied entries, and the second is their size in bytes. The third is the
    /// number of requests that the leader knows only from followers' reports.
    pub(super) fn queues(&self) -> [Queue; 3] {
        let limits = &self.config.limits;
        let longest_alone = self.window.bodies.front().map_or(0, |(_, len)| *len);
        [
            Queue::new(
                "announced bodies",
                self.window.bodies.len(),
                limits.window_entries_max,
            ),
            Queue::new(
                "bytes of announced bodies",
                self.window.sum,
                limits.window_bytes_max.max(longest_alone),
            ),
            Queue::new(
                "requests known by ForwardIds",
                self.by_forward_ids.len(),
                self.pending.len(),
            ),
        ]
    }

    /// Checks the leader's accounting of request bodies that are proposed and not yet applied.
    /// Their total must equal the sum of their lengths, and none may have an index beyond `last`.
    pub(super) fn check(&self, last: LogIndex) -> Result<(), String> {
        let ByteWindow { bodies, sum } = &self.window;
        invariant!(
            bodies.iter().map(|(_, len)| len).sum::<usize>() == *sum,
            "the window does not have {sum} bytes"
        );
        invariant!(
            bodies.back().is_none_or(|(index, _)| *index <= last),
            "a body is announced beyond entry {last}"
        );
        Ok(())
    }
}

/// Tracks the sizes of the request bodies that the leader has appended to its log but not yet
/// applied. The setting `window_bytes_max` limits their sum.
#[derive(Debug, Default)]
struct ByteWindow {
    /// Log index and body length in bytes of each request that the leader has proposed and not
    /// applied yet, in log order.
    bodies: VecDeque<(LogIndex, usize)>,
    sum: usize,
}

impl ByteWindow {
    /// Whether a request body of `len` bytes keeps the ordered but unapplied bodies within
    /// `bytes_max`. If there are none, any length fits, because a long body would otherwise block
    /// the queue.
    fn has_room(&self, len: usize, bytes_max: usize) -> bool {
        self.sum + len <= bytes_max || self.bodies.is_empty()
    }

    fn announce(&mut self, index: LogIndex, len: usize) {
        self.bodies.push_back((index, len));
        self.sum += len;
    }

    /// Stops counting the request bodies of the entries up to `index` against the limit on
    /// unapplied bytes, because those entries have been applied.
    fn applied(&mut self, index: LogIndex) {
        while self
            .bodies
            .front()
            .is_some_and(|(announced, _)| *announced <= index)
        {
            self.sum -= self.bodies.pop_front().map_or(0, |(_, len)| len);
        }
    }

    /// Stops counting the request bodies from log index `first` on towards the limit on unapplied
    /// bytes, because their proposal to Raft was dropped.
    fn retract(&mut self, first: LogIndex) {
        self.bodies.retain(|(index, _)| *index < first);
        self.sum = self.bodies.iter().map(|(_, len)| len).sum();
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
            window.announce(index, len);
        }
        window.applied(4);
        assert_eq!((window.bodies.len(), window.sum), (3, 90));
        window.retract(6);
        assert_eq!((window.bodies.len(), window.sum), (1, 20));
        window.applied(9);
        assert_eq!((window.bodies.len(), window.sum), (0, 0));
    }

    /// Makes a batch of `count` waiting requests, behind entry 1. Returns the orderer, the length
    /// of the batch, and whether it has stalled.
    fn batch(count: u64, configure: fn(&mut NodeConfig)) -> (Orderer, (usize, bool)) {
        let (mut parts, leader) = Parts::leading(configure);
        (1..=count).for_each(|seq| parts.insert_request(seq));
        let raft = parts.replica.raft();
        let at = Position {
            last: 1,
            applied: 1,
            time: START,
        };
        let mut orderer = Orderer::new(&parts.config, raft, 1, &parts.bodies);
        let backlog = parts.execution.backlog_mut();
        let (entries, is_stalled) = orderer.next_batch(
            at,
            leader.followers(),
            &parts.intake,
            backlog,
            &parts.bodies,
            &Context::new(START, raft, &mut parts.out),
        );
        (orderer, (entries.len(), is_stalled))
    }

    #[test]
    fn a_full_window_or_the_lack_of_a_replier_stalls_the_ordering() {
        let room_for_three: [fn(&mut NodeConfig); 3] = [
            |config| config.limits.window_entries_max = 3,
            |config| config.limits.window_bytes_max = 15,
            |config| config.limits.replier_queue_max = 1,
        ];
        for limit in room_for_three {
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
