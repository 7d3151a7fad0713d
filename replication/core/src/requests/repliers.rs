//! Choice of the replier, the node that answers a request, with a bounded queue per node
//! (docs/reference/glossary.md "bounded queue",
//! docs/internals/protocol/normal-case.md#order-and-replier).
//!
//! An entry stays in its replier's queue until it is committed, executed and reported as applied.
//! With a distant majority or slow disks, a queue holds many entries although the replier is not
//! the cause of the delay. So the bound of each queue is a [`Window`]. It grows while entries take
//! no longer than on an idle path, and shrinks to [`QUEUE_MIN`] when they wait. The queues of a
//! slow service are shorter still ([`Repliers::limit_work`]).

use std::collections::VecDeque;
use std::time::Duration;

use r2p2::congestion::{InFlight, PathDelay, Window, WindowLimits};
use r2p2::{Address, Instant};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use serde::{Deserialize, Serialize};

use crate::flow::Queueing;
use crate::id::{LogIndex, NodeId};

/// Initial and lowest value of the adaptive limit on the pending operations that the leader assigns
/// to one node to answer. The configured maximum (B) and the limit for a slow service take
/// precedence if they are lower. Several writes in one request count as one operation here, because
/// all nodes execute them anyway.
pub const QUEUE_MIN: usize = 32;

/// Limit on the total execution time of the pending requests that the leader assigns to one node to
/// answer. The commit latency is added to this limit.
const WORK_MAX: Duration = Duration::from_millis(50);

/// How the leader chooses the replier, the node that answers a request, among the eligible nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum ReplierChoice {
    /// The node with the shortest queue, if that has room (join bounded shortest queue).
    #[default]
    Jbsq,
    /// A random eligible node answers the request. This policy is a baseline for comparison with
    /// the default one.
    Random,
}

/// The leader's record of which node must send the client's reply for which log entries, with one
/// queue for each node. It lasts for one term.
#[derive(Debug)]
pub struct Repliers {
    choice: ReplierChoice,
    /// The node that is chosen to reply while the group is idle, because its reply would reach the
    /// client first.
    first: NodeId,
    /// Maximum number of operations that one node must answer and has not yet reported as applied.
    /// The protocol specification calls this limit B.
    queue_max: usize,
    /// Maximum number of pending operations that one node may be assigned to answer, derived from
    /// how fast the service executes requests.
    work_max: usize,
    queues: Vec<Queue>,
    /// Number of followers that were caught up at the last call of [`Self::measure`]. A follower is
    /// caught up if the leader has sent it all log entries.
    in_step: usize,
    chosen: u64,
    run: Option<Run>,
    rng: SmallRng,
}

/// Successive writes of one client that the same node answers.
#[derive(Clone, Copy, Debug)]
struct Run {
    client: Address,
    node: NodeId,
    len: usize,
    /// Deadline for the client's next write to be assigned to the same replying node, `node`. For a
    /// write after this time, the leader chooses the replying node afresh.
    until: Instant,
}

/// A client's consecutive writes are assigned to the same replying node only if they are at most
/// this far apart. After a longer gap, the client may have timed out because of that very node.
const RUN_GAP_MAX: Duration = Duration::from_millis(1);

/// Maximum number of successive operations of one client that are assigned to the same node, so
/// that long replies are spread over all nodes too.
const RUN_MAX: usize = 8;

#[derive(Debug)]
struct Queue {
    node: NodeId,
    /// The log entries whose clients this node still has to answer, in log order.
    owed: VecDeque<Owed>,
    /// Total number of operations in `owed`, the log entries to which this node still has to reply.
    operations: usize,
    /// Amount of work in `owed`, the log entries that this node has yet to answer. Each read counts
    /// as 1, and all writes of one entry together count as 1.
    weight: usize,
    applied: LogIndex,
    /// Until this time, the leader assumes that this node owes no replies. This applies when the
    /// node had just one write to answer, and has acknowledged its log entry but not yet reported
    /// executing it. See [`Repliers::acknowledged`].
    answered_until: Instant,
    /// Logical time at which the leader last chose this node to answer a client, as a value of the
    /// counter `Repliers::chosen`. It lets the leader prefer the least recently chosen node.
    last_chosen: u64,
    window: Window,
    /// Current limit on the operations that are assigned to this node to answer and that it has not
    /// yet applied. It is the size of `window` as a whole number.
    bound: usize,
    /// The entry whose latency is being measured. One entry is sampled in each round trip.
    timed: Option<Timed>,
    /// Number of operations that the node has reported as applied since the last latency sample.
    reported: usize,
    /// Measured delays from ordering an entry to its commit.
    commit_delay: PathDelay,
    /// Measured delays from the commit of an entry to the node's report that it is applied.
    report_delay: PathDelay,
    /// Whether this node was slow to apply the last measured log entry. It was if more than
    /// [`WORK_MAX`] passed between the entry's commit and the node's report that it has applied the
    /// entry.
    is_late: bool,
}

#[derive(Clone, Copy, Debug)]
struct Owed {
    index: LogIndex,
    operations: u8,
    /// Weight of this log entry for the node that has to answer it. Each read in the entry counts
    /// 1, and all its writes together count 1. The adaptive limit of a queue applies only once its
    /// total weight reaches [`QUEUE_MIN`].
    weight: u8,
    has_reads: bool,
}

#[derive(Clone, Copy, Debug)]
struct Timed {
    index: LogIndex,
    ordered: Option<Instant>,
    committed: Option<Instant>,
}

impl Queue {
    fn new(node: NodeId, queue_max: usize) -> Self {
        let min = QUEUE_MIN.min(queue_max);
        Self {
            node,
            owed: VecDeque::new(),
            operations: 0,
            weight: 0,
            applied: 0,
            answered_until: Instant::ZERO,
            last_chosen: 0,
            window: Window::new(WindowLimits {
                unit: min,
                initial: min,
                min,
                max: queue_max,
            }),
            bound: min,
            timed: None,
            reported: 0,
            commit_delay: PathDelay::default(),
            report_delay: PathDelay::default(),
            is_late: false,
        }
    }

    /// Whether the leader may choose this node to send the client's reply for another log entry.
    /// `operations_max` is the hard limit on the node's unanswered operations. The caller derives
    /// it from `queue_max` and the speed of the service.
    fn has_room(&self, operations_max: usize) -> bool {
        let is_within_bound = self.operations < self.bound || self.weight < QUEUE_MIN;
        is_within_bound && self.operations < operations_max || mutated!(QueueUnbounded)
    }

    /// Number of the operations that the leader has assigned to this node to answer, and that it
    /// has probably not answered yet.
    fn len(&self, now: Instant) -> usize {
        if now < self.answered_until {
            0
        } else {
            self.operations
        }
    }

    fn remove(&mut self, owed: Owed) {
        self.operations -= usize::from(owed.operations);
        self.weight -= usize::from(owed.weight);
    }

    /// Measures the latency of one sampled log entry, for which this queue's node was chosen to
    /// answer the client. When the node reports that entry as applied, uses the latency to adjust
    /// how many outstanding replies the node may have.
    fn measure(&mut self, now: Instant, commit: LogIndex) {
        let Some(timed) = &mut self.timed else { return };
        let sent = *timed.ordered.get_or_insert(now);
        if self.operations >= self.bound {
            self.window.admits(now, self.operations, 1);
        }
        if timed.index <= commit {
            timed.committed.get_or_insert(now);
        }
        if timed.index > self.applied {
            return;
        }
        let committed = timed.committed.unwrap_or(now);
        // An entry may wait for a sync of the disks that has just begun, and then for its own.
        let to_commit = committed.since(sent);
        let base = self.commit_delay.base().unwrap_or_default();
        let to_commit = to_commit.saturating_sub(base).max(to_commit.min(base));
        let queue = Queueing::observe(&mut self.commit_delay, now, to_commit);
        let queue = queue.max(Queueing::observe(
            &mut self.report_delay,
            now,
            now.since(committed),
        ));
        self.is_late = now.since(committed) > WORK_MAX;
        let cost = std::mem::take(&mut self.reported).min(self.bound);
        queue.adapt(
            &mut self.window,
            now,
            InFlight {
                sent,
                cost,
                total: self.bound,
            },
        );
        (self.bound, self.timed) = (self.window.size(), None);
    }
}

impl Repliers {
    /// Creates the state for choosing which of `nodes` replies to each request, by the policy
    /// `choice`. Each node starts with an empty queue of at most `queue_max` unanswered operations.
    /// Initially, `leader` replies while the cluster is idle. `seed` is for random choices.
    pub fn new(
        leader: NodeId,
        nodes: impl IntoIterator<Item = NodeId>,
        choice: ReplierChoice,
        queue_max: usize,
        seed: u64,
    ) -> Self {
        let queues = nodes
            .into_iter()
            .map(|node| Queue::new(node, queue_max))
            .collect();
        Self {
            choice,
            first: leader,
            queue_max,
            work_max: usize::MAX,
            queues,
            in_step: 0,
            chosen: 0,
            run: None,
            rng: SmallRng::seed_from_u64(seed),
        }
    }

    /// Replaces the set of nodes that the leader may choose to answer requests. The queue of
    /// replies that a removed node still owes is dropped, and the affected clients retransmit.
    pub fn set_nodes(&mut self, nodes: &[NodeId]) {
        self.queues.retain(|queue| nodes.contains(&queue.node));
        for node in nodes {
            if self.queue(*node).is_none() {
                self.queues.push(Queue::new(*node, self.queue_max));
            }
        }
    }

    /// Returns the node that the leader prefers for sending the reply to a client while the cluster
    /// is idle.
    pub fn first(&self) -> NodeId {
        self.first
    }

    /// Sets the node that is chosen to reply to a client while the group is idle.
    pub fn set_first(&mut self, node: NodeId) {
        self.first = node;
    }

    /// Chooses the node that will reply to the client for the next log entry, among those that
    /// `eligible` accepts and whose queue has room. `None` if there is no such node. The policy
    /// `Random` picks any of them. The default policy picks the shortest queue of outstanding
    /// replies, with the following rules.
    ///
    /// If the queues of all eligible nodes are empty, the node whose reply would reach the client
    /// [first](Self::first) is chosen. Other ties go to the least recently chosen node.
    ///
    /// `writer` is the client's address for a write, and `None` for a read. Unless all queues are
    /// empty, up to `RUN_MAX` successive writes of one client go to the same node. Their replies
    /// then pass through the kernels of both hosts as one buffer. This puts no extra load on that
    /// node, since all nodes execute writes. Only the chosen node executes a read, so reads are
    /// spread one by one.
    pub fn choose(
        &mut self,
        now: Instant,
        writer: Option<Address>,
        eligible: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        let work_max = self.work_max.min(self.queue_max);
        let room = |queue: &Queue| queue.has_room(work_max) && eligible(queue.node);
        let idle = self
            .queues
            .iter()
            .all(|queue| queue.len(now) == 0 || !eligible(queue.node));
        let run = self.run.filter(|run| {
            !idle && Some(run.client) == writer && run.len < RUN_MAX && now <= run.until
        });
        let picked = match self.choice {
            ReplierChoice::Jbsq => {
                match run.and_then(|run| {
                    self.queues
                        .iter()
                        .position(|queue| queue.node == run.node && room(queue))
                }) {
                    Some(at) => self.queues.get_mut(at),
                    None => self
                        .queues
                        .iter_mut()
                        .filter(|queue| room(queue))
                        .min_by_key(|queue| {
                            (
                                queue.len(now),
                                idle && queue.node != self.first,
                                queue.last_chosen,
                            )
                        }),
                }
            }
            ReplierChoice::Random => {
                let mut able: Vec<&mut Queue> =
                    self.queues.iter_mut().filter(|queue| room(queue)).collect();
                if able.is_empty() {
                    None
                } else {
                    let at = self.rng.random_range(0..able.len());
                    Some(able.swap_remove(at))
                }
            }
        }?;
        self.chosen += 1;
        picked.last_chosen = self.chosen;
        let node = picked.node;
        let len = run
            .filter(|run| run.node == picked.node)
            .map_or(0, |run| run.len);
        self.run = writer.map(|client| Run {
            client,
            node,
            len: len + 1,
            until: now + RUN_GAP_MAX,
        });
        Some(node)
    }

    /// Chooses the node that will reply to a request, in round-robin order. It is used for clients
    /// that see network congestion. Returns the least recently chosen node that `eligible` accepts
    /// and whose queue of unanswered requests has room.
    ///
    /// Under congestion, queue lengths are a poor guide. A request leaves its queue even if the
    /// reply is still waiting for a congested link. Also, the leader's queue looks shortest,
    /// because a follower's queue shrinks only when its progress report arrives. If the shortest
    /// queue were chosen, the leader of five nodes would send a third of the replies.
    ///
    /// A node that reports its progress late gets one request at a time, as long as other nodes
    /// have room. Otherwise a third of all replies could wait in a standing queue of 130 ms on one
    /// follower's link.
    pub fn choose_in_turn(&mut self, eligible: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let work_max = self.work_max.min(self.queue_max);
        let able = self
            .queues
            .iter_mut()
            .filter(|queue| queue.has_room(work_max) && eligible(queue.node));
        let picked =
            able.min_by_key(|queue| (queue.is_late && queue.operations > 0, queue.last_chosen))?;
        self.chosen += 1;
        (picked.last_chosen, self.run) = (self.chosen, None);
        Some(picked.node)
    }

    /// Records that the node `replier` must send the reply for the log entry at `index`. The entry
    /// has `operations` operations, of which `reads` are reads.
    ///
    /// Each node may owe only a limited number of replies, but only the entry's first operation has
    /// to fit within that limit. A new leader also records the entries of earlier leaders, so that
    /// they count against the limit.
    pub fn announce(&mut self, replier: NodeId, index: LogIndex, operations: u8, reads: u8) {
        if let Some(run) = &mut self.run {
            run.len += usize::from(operations - 1);
        }
        if let Some(queue) = self.queue(replier)
            && index > queue.applied
        {
            let weight = operations.min(reads + 1);
            queue.owed.push_back(Owed {
                index,
                operations,
                weight,
                has_reads: reads > 0,
            });
            queue.answered_until = Instant::ZERO;
            queue.operations += usize::from(operations);
            queue.weight += usize::from(weight);
            queue.timed.get_or_insert(Timed {
                index,
                ordered: None,
                committed: None,
            });
        }
    }

    /// Adapts each node's limit on outstanding replies to the measured latency of its entries. The
    /// limit counts the operations that the node must answer and has not reported as applied. The
    /// leader calls this after each batch.
    ///
    /// `in_step` is the number of followers that have been sent all entries. When that number
    /// changes, the measured delays are reset.
    pub fn measure(&mut self, now: Instant, commit: LogIndex, in_step: usize) {
        // Other followers form the majority now, and they may be further away.
        if std::mem::replace(&mut self.in_step, in_step) != in_step {
            for queue in &mut self.queues {
                (queue.commit_delay, queue.report_delay) = Default::default();
            }
        }
        self.queues
            .iter_mut()
            .for_each(|queue| queue.measure(now, commit));
    }

    /// Sets how many unanswered operations the leader may assign to one node, which must send their
    /// replies. The limit is the number that the service can execute in 50 ms plus the commit
    /// latency. `capacity` converts that time into this number.
    ///
    /// The limit bounds latency, because a request cannot be dropped once it is in the log. Suppose
    /// that three nodes each had 32 entries assigned, and each entry took 10 ms. Every reply and
    /// every keep-alive would then take a second.
    #[inline]
    pub fn limit_work(&mut self, capacity: impl FnOnce(Duration) -> usize) {
        let commit = self
            .queues
            .iter()
            .find_map(|queue| queue.commit_delay.base());
        self.work_max = capacity(WORK_MAX + commit.unwrap_or_default());
    }

    /// Cancels the replies that nodes were assigned to send for the log entries from `index` on,
    /// because the proposal of these entries was dropped.
    pub fn retract(&mut self, index: LogIndex) {
        for queue in &mut self.queues {
            while let Some(&owed) = queue.owed.back().filter(|owed| owed.index >= index) {
                queue.owed.pop_back();
                queue.remove(owed);
            }
            queue.timed.take_if(|timed| timed.index >= index);
        }
    }

    /// Records that `node` has acknowledged the log up to `matched`. Has an effect only if `node`
    /// is the preferred replier of an idle group (`first`).
    ///
    /// Some followers can commit an entry without waiting for the leader, and so execute it right
    /// after acknowledging it. The leader learns of the execution only from their next
    /// acknowledgement, which is expected by `due`. If `node` has only one entry to answer, without
    /// reads, the leader assumes until `due` that it has done so. Otherwise the follower would look
    /// busy, and a lone client's next write would always be assigned to another node.
    pub fn acknowledged(&mut self, node: NodeId, matched: LogIndex, due: Instant) {
        let is_first = node == self.first;
        if let Some(queue) = self
            .queue(node)
            .filter(|queue| is_first && queue.owed.len() == 1)
            && queue
                .owed
                .front()
                .is_some_and(|owed| owed.index <= matched && !owed.has_reads)
            && queue.answered_until == Instant::ZERO
        {
            queue.answered_until = due;
        }
    }

    /// Records that `node` has applied everything up to `index`.
    pub fn applied(&mut self, now: Instant, node: NodeId, index: LogIndex) {
        if let Some(queue) = self.queue(node) {
            queue.applied = queue.applied.max(index);
            while let Some(&owed) = queue
                .owed
                .front()
                .filter(|owed| owed.index <= queue.applied)
            {
                queue.owed.pop_front();
                queue.remove(owed);
                queue.reported += usize::from(owed.operations);
            }
            queue.measure(now, 0);
        }
    }

    /// Number of operations that `node` has yet to answer.
    pub fn owed(&self, node: NodeId) -> usize {
        self.queues
            .iter()
            .find(|queue| queue.node == node)
            .map_or(0, |queue| queue.operations)
    }

    /// Whether a node other than `me` still has to reply to a client for a log entry after index
    /// `told`, up to and including `commit`.
    pub fn others_owe(&self, me: NodeId, told: LogIndex, commit: LogIndex) -> bool {
        let owes = |queue: &Queue| {
            let first = queue.owed.partition_point(|owed| owed.index <= told);
            queue
                .owed
                .get(first)
                .is_some_and(|owed| owed.index <= commit)
        };
        self.queues
            .iter()
            .any(|queue| queue.node != me && owes(queue))
    }

    fn queue(&mut self, node: NodeId) -> Option<&mut Queue> {
        self.queues.iter_mut().find(|queue| queue.node == node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_writes_of_a_bundle_count_once_for_the_least_size_of_a_queue() {
        for (reads, queue_max, entries) in [(0, 1024, 32), (7, 1024, 4), (16, 1024, 2), (0, 100, 7)]
        {
            let mut repliers =
                Repliers::new(NodeId(1), [NodeId(1)], ReplierChoice::Jbsq, queue_max, 0);
            let announce = |index: &u64| {
                let chosen = repliers.choose(Instant::ZERO, None, |_| true);
                chosen
                    .map(|node| repliers.announce(node, *index, 16, reads))
                    .is_some()
            };
            assert_eq!((1..).take_while(announce).count(), entries);
        }
    }

    #[test]
    fn a_bundle_counts_with_all_its_operations_in_a_run() {
        let mut repliers = Repliers::new(NodeId(1), [1, 2].map(NodeId), ReplierChoice::Jbsq, 32, 0);
        let chosen = [(1, 4), (2, 4), (3, 1)].map(|(index, operations)| {
            let node = repliers
                .choose(Instant::ZERO, Some(Address::NONE), |_| true)
                .unwrap();
            repliers.announce(node, index, operations, operations);
            node.0
        });
        assert_eq!(chosen, [1, 1, 2]);
    }

    #[test]
    fn behind_a_full_link_the_nodes_take_turns_although_their_queues_differ() {
        let mut repliers =
            Repliers::new(NodeId(1), [1, 2, 3].map(NodeId), ReplierChoice::Jbsq, 2, 0);
        repliers.announce(NodeId(2), 1, 1, 1);
        repliers.announce(NodeId(3), 2, 2, 2);
        assert_eq!(
            [(); 4].map(|()| repliers.choose_in_turn(|_| true).unwrap().0),
            [1, 2, 1, 2]
        );
    }

    #[test]
    fn an_idle_group_answers_from_its_first_node() {
        let mut repliers = jbsq(4);
        repliers.set_first(NodeId(2));
        for index in 1..=3 {
            assert_eq!(
                repliers.choose(Instant::ZERO, None, |_| true),
                Some(NodeId(2))
            );
            repliers.announce(NodeId(2), index, 1, 1);
            repliers.applied(Instant::ZERO, NodeId(2), index);
        }
    }

    #[test]
    fn an_acknowledged_write_counts_as_answered_until_its_report_is_due() {
        let due = Instant::from_nanos(9);
        for (reads, matched, now, chosen) in
            [(0, 1, 8, 2), (0, 1, 9, 1), (0, 0, 8, 1), (1, 1, 8, 1)]
        {
            let mut repliers = jbsq(4);
            repliers.set_first(NodeId(2));
            repliers.announce(NodeId(2), 1, 1, reads);
            repliers.acknowledged(NodeId(2), matched, due);
            assert_eq!(
                repliers.choose(Instant::from_nanos(now), None, |_| true),
                Some(NodeId(chosen))
            );
        }
    }

    #[test]
    fn load_spreads_evenly() {
        let mut repliers = jbsq(4);
        let mut counts = [0; 4];
        for index in 1..=12 {
            let node = repliers.choose(Instant::ZERO, None, |_| true).unwrap();
            repliers.announce(node, index, 1, 1);
            counts[usize::from(node.0)] += 1;
        }
        assert_eq!(counts, [0, 4, 4, 4]);
    }

    #[test]
    fn writes_of_one_client_in_a_row_are_answered_by_one_node() {
        let mut repliers = jbsq(100);
        let mut index = 0;
        let mut choose = |client: u16, count: usize| {
            let writer = (client > 0).then(|| Address::v4([127, 0, 0, 1].into(), client));
            let mut chosen = Vec::new();
            for _ in 0..count {
                let node = repliers.choose(Instant::ZERO, writer, |_| true).unwrap();
                index += 1;
                repliers.announce(node, index, 1, 1);
                chosen.push(node.0);
            }
            chosen
        };
        assert_eq!(choose(7, 4), [1, 1, 1, 1]);
        assert_eq!(choose(8, 4), [2, 2, 2, 2]);
        assert_eq!(
            choose(9, 10),
            [3, 3, 3, 3, 3, 3, 3, 3, 1, 1],
            "a run ends after 8 writes, and the next node answers"
        );
        assert_eq!(choose(0, 4), [2, 2, 1, 2], "reads go to the shortest queue");
    }

    #[test]
    fn a_run_ends_when_its_node_is_not_eligible_and_when_all_queues_are_empty() {
        let writer = Some(Address::v4([127, 0, 0, 1].into(), 7));
        let mut repliers = jbsq(2);
        assert_eq!(
            repliers.choose(Instant::ZERO, writer, |node| node == NodeId(3)),
            Some(NodeId(3))
        );
        repliers.announce(NodeId(3), 1, 1, 1);
        assert_eq!(
            repliers.choose(Instant::ZERO, writer, |_| true),
            Some(NodeId(3))
        );
        repliers.announce(NodeId(3), 2, 1, 1);
        assert_eq!(
            repliers.choose(Instant::ZERO, writer, |_| true),
            Some(NodeId(1)),
            "the queue of n3 is full"
        );
        repliers.applied(Instant::ZERO, NodeId(3), 2);
        repliers.set_first(NodeId(2));
        assert_eq!(
            repliers.choose(Instant::ZERO, writer, |_| true),
            Some(NodeId(2)),
            "an idle group replies from its first node"
        );
    }

    #[test]
    fn a_queue_at_the_limit_and_one_below() {
        let mut repliers = jbsq(2);
        let only_two = |node| node == NodeId(2);
        for index in [5, 6] {
            assert_eq!(
                repliers.choose(Instant::ZERO, None, only_two),
                Some(NodeId(2))
            );
            repliers.announce(NodeId(2), index, 1, 1);
        }
        assert_eq!(repliers.choose(Instant::ZERO, None, only_two), None);
        repliers.applied(Instant::ZERO, NodeId(2), 4);
        assert_eq!(repliers.choose(Instant::ZERO, None, only_two), None);
        repliers.applied(Instant::ZERO, NodeId(2), 5);
        assert_eq!(
            repliers.choose(Instant::ZERO, None, only_two),
            Some(NodeId(2))
        );
        assert_eq!(repliers.owed(NodeId(2)), 1);
    }

    #[test]
    fn retracting_removes_exactly_the_dropped_entries() {
        let mut repliers = jbsq(4);
        repliers.announce(NodeId(1), 7, 1, 1);
        repliers.announce(NodeId(1), 8, 1, 1);
        repliers.announce(NodeId(2), 9, 1, 1);
        repliers.retract(8);
        assert_eq!((repliers.owed(NodeId(1)), repliers.owed(NodeId(2))), (1, 0));
    }

    #[test]
    fn random_uses_every_eligible_node_and_no_other() {
        let nodes = [1, 2, 3].map(NodeId);
        let mut repliers = Repliers::new(NodeId(1), nodes, ReplierChoice::Random, 1000, 7);
        let mut counts = [0; 4];
        for _ in 0..300 {
            counts[usize::from(
                repliers
                    .choose(Instant::ZERO, None, |node| node != NodeId(3))
                    .unwrap()
                    .0,
            )] += 1;
        }
        assert!(counts[1] > 100 && counts[2] > 100, "{counts:?}");
        assert_eq!(counts[3], 0);
    }

    /// Keeps the queue of one node full for 9 s. A commit takes `commit_ms`, and the node executes
    /// `rate` entries in each millisecond. Returns the greatest length of the queue.
    fn longest_queue(queue_max: usize, commit_ms: usize, rate: u64) -> usize {
        let mut repliers = jbsq(queue_max);
        let node = NodeId(1);
        let mut lasts = Vec::new();
        let mut last = 0;
        let mut applied = 0;
        let mut longest = 0;
        for millis in 0..9000usize {
            let commit = millis.checked_sub(commit_ms).map_or(0, |then| lasts[then]);
            applied = commit.min(applied + rate);
            repliers.applied(
                Instant::ZERO + Duration::from_millis(millis as u64),
                node,
                applied,
            );
            while repliers
                .choose(Instant::ZERO, None, |other| other == node)
                .is_some()
            {
                last += 1;
                repliers.announce(node, last, 1, 1);
            }
            lasts.push(last);
            repliers.measure(
                Instant::ZERO + Duration::from_millis(millis as u64),
                commit,
                2,
            );
            longest = longest.max(repliers.owed(node));
        }
        longest
    }

    #[test]
    fn a_queue_grows_up_to_its_limit_while_commits_take_long_but_not_for_a_slow_node() {
        assert_eq!(longest_queue(500, 30, 1000), 500);
        // The delay of the shortest queue becomes the base, and the margin above it fits a few
        // more.
        assert!(
            longest_queue(500, 1, 1) <= QUEUE_MIN * 3 / 2,
            "{}",
            longest_queue(500, 1, 1)
        );
    }

    fn jbsq(queue_max: usize) -> Repliers {
        Repliers::new(
            NodeId(1),
            [1, 2, 3].map(NodeId),
            ReplierChoice::Jbsq,
            queue_max,
            1,
        )
    }
}
