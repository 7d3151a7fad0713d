//! Chooses each request's *replier*, the node that answers the client.
//!
//! The leader tracks a queue of assigned entries for each node, and bounds it so that a slow node
//! isn't given more work. An entry stays in the queue until the node reports it as applied, so a
//! distant majority or slow disks fill the queue even if the node keeps up. The bound is therefore
//! an adaptive [`Window`]. It grows while latency stays at its idle level, and shrinks towards
//! [`QUEUE_MIN`] when entries have to wait.
//!
//! See docs/internals/protocol/normal-case.md#order-and-replier.

use std::collections::VecDeque;
use std::time::Duration;

use r2p2::congestion::{InFlight, PathDelay, Window, WindowLimits};
use r2p2::{Address, Instant};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};

use super::usual_delay::UsualDelay;
use crate::flow::Queueing;
use crate::id::{LogIndex, NodeId};

/// Initial and minimum size of a queue's adaptive bound, unless B or the work limit is lower. A
/// bundle's writes count once towards it, since all nodes execute them anyway.
pub const QUEUE_MIN: usize = 32;

/// Weight up to which a queue counts as short, so that its commits show the [`UsualDelay`]. It's
/// above the minimum, because a bound that noise keeps shrinking hovers just over that.
const SHORT_WEIGHT_MAX: usize = 2 * QUEUE_MIN;

/// Execution time that one node's queue may hold, on top of the commit latency.
const WORK_MAX: Duration = Duration::from_millis(50);

/// How the leader chooses the node that answers a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum ReplierChoice {
    /// The node with the shortest queue, unless it is full (join bounded shortest queue).
    #[default]
    Jbsq,
    /// A random eligible node. Intended as a baseline for comparison.
    Random,
}

/// The leader's per-term record of the replies that each node owes.
#[derive(Debug)]
pub struct Repliers {
    choice: ReplierChoice,
    idle_replier: NodeId,
    /// Hard limit on the operations per queue (B in the protocol).
    queue_max: usize,
    /// Limit on the operations per queue, derived from the service's speed.
    work_max: usize,
    queues: Vec<Queue>,
    in_step_followers: usize,
    choice_count: u64,
    run: Option<Run>,
    rng: SmallRng,
}

/// Consecutive writes from one client that share a replier.
#[derive(Clone, Copy, Debug)]
struct Run {
    client: Address,
    node: NodeId,
    len: usize,
    expires_at: Instant,
}

/// A longer gap ends a run, because the client may have timed out on that very replier.
const RUN_GAP_MAX: Duration = Duration::from_millis(1);

/// Limits the operations per run, so that large replies are also spread over all nodes.
const RUN_MAX: usize = 8;

#[derive(Debug)]
struct Queue {
    node: NodeId,
    owed: VecDeque<OwedReply>,
    operations: usize,
    /// Like `operations`, but each entry's writes count only once.
    weight: usize,
    applied: LogIndex,
    presumed_empty_until: Instant,
    last_chosen: u64,
    window: Window,
    bound: usize,
    sample: Option<Sample>,
    applied_since_sample: usize,
    /// Delay from ordering to commit.
    commit_delay: PathDelay,
    /// Delay from commit to the node's applied report.
    report_delay: PathDelay,
    usual_commit_delay: UsualDelay,
    /// Whether the last sample's report delay exceeded [`WORK_MAX`].
    is_late: bool,
}

#[derive(Clone, Copy, Debug)]
struct OwedReply {
    index: LogIndex,
    operations: u8,
    weight: u8,
    has_reads: bool,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    index: LogIndex,
    ordered_at: Option<Instant>,
    committed_at: Option<Instant>,
    /// The queue's highest weight since the entry was ordered.
    weight_max: usize,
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
            presumed_empty_until: Instant::ZERO,
            last_chosen: 0,
            window: Window::new(WindowLimits {
                unit: min,
                initial: min,
                min,
                max: queue_max,
            }),
            bound: min,
            sample: None,
            applied_since_sample: 0,
            commit_delay: PathDelay::default(),
            report_delay: PathDelay::default(),
            usual_commit_delay: UsualDelay::default(),
            is_late: false,
        }
    }

    fn has_capacity(&self, operations_max: usize) -> bool {
        let is_within_bound = self.operations < self.bound || self.weight < QUEUE_MIN;
        (is_within_bound && self.operations < operations_max) || mutated!(QueueUnbounded)
    }

    fn estimated_len(&self, now: Instant) -> usize {
        if now < self.presumed_empty_until {
            0
        } else {
            self.operations
        }
    }

    fn remove(&mut self, owed: OwedReply) {
        self.operations -= usize::from(owed.operations);
        self.weight -= usize::from(owed.weight);
    }

    /// Adapts the bound to the sampled entry's latency, once it's applied.
    fn measure(&mut self, now: Instant, commit: LogIndex) {
        let Some(sample) = &mut self.sample else {
            return;
        };
        let ordered_at = *sample.ordered_at.get_or_insert(now);
        sample.weight_max = sample.weight_max.max(self.weight);
        if self.operations >= self.bound {
            // Called for its side effect, which tells the window that it's fully used.
            self.window.admits(now, self.operations, 1);
        }
        if sample.index <= commit {
            sample.committed_at.get_or_insert(now);
        }
        if sample.index > self.applied {
            return;
        }

        let committed_at = sample.committed_at.unwrap_or(now);
        let to_commit = committed_at.since(ordered_at);
        let to_report = now.since(committed_at);
        self.usual_commit_delay
            .observe(to_commit, sample.weight_max <= SHORT_WEIGHT_MAX);

        // An entry may have to wait for a running sync before its own starts, and the replier's
        // disk may be out of step with the majority's. A smaller bound would shorten neither wait,
        // since one sync covers all waiting entries. So each delay may exceed its base by as long
        // as a commit usually takes.
        let allowance = self.usual_commit_delay.get();
        let observe = |path: &mut PathDelay, delay: Duration| {
            let base = path.base().map_or(delay, |base| base.min(delay));
            Queueing::observe(path, now, delay.saturating_sub(allowance).max(base))
        };
        let commit_queueing = observe(&mut self.commit_delay, to_commit);
        let report_queueing = observe(&mut self.report_delay, to_report);
        self.is_late = to_report > WORK_MAX;

        let in_flight = InFlight {
            sent: ordered_at,
            cost: std::mem::take(&mut self.applied_since_sample).min(self.bound),
            total: self.bound,
        };
        let queueing = commit_queueing.max(report_queueing);
        queueing.adjust_window(&mut self.window, now, in_flight);
        self.bound = self.window.size();
        self.sample = None;
    }
}

impl Repliers {
    /// Creates an empty queue of at most `queue_max` operations for each node. `leader` starts out
    /// as the idle replier.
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
            idle_replier: leader,
            queue_max,
            work_max: usize::MAX,
            queues,
            in_step_followers: 0,
            choice_count: 0,
            run: None,
            rng: SmallRng::seed_from_u64(seed),
        }
    }

    /// Replaces the set of repliers. Clients that a removed node owed replies to have to
    /// retransmit.
    pub fn set_nodes(&mut self, nodes: &[NodeId]) {
        self.queues.retain(|queue| nodes.contains(&queue.node));
        for node in nodes {
            if self.queue_mut(*node).is_none() {
                self.queues.push(Queue::new(*node, self.queue_max));
            }
        }
    }

    /// The preferred replier while the group is idle.
    pub fn idle_replier(&self) -> NodeId {
        self.idle_replier
    }

    /// Sets the preferred replier for an idle group.
    pub fn set_idle_replier(&mut self, node: NodeId) {
        self.idle_replier = node;
    }

    /// Chooses the next entry's replier among the `eligible` nodes whose queue isn't full.
    ///
    /// The default policy picks the shortest queue. Ties go to [`Self::idle_replier`] if all are
    /// empty, and otherwise to the least recently chosen node.
    ///
    /// `writer` is the client's address for a write, or `None` for a read. Under load, up to
    /// `RUN_MAX` consecutive writes from one client share a replier, so that their replies can be
    /// sent as one buffer. Reads run only on the replier, so they're spread individually.
    pub fn choose(
        &mut self,
        now: Instant,
        writer: Option<Address>,
        eligible: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        let work_max = self.work_max.min(self.queue_max);
        let is_available = |queue: &Queue| queue.has_capacity(work_max) && eligible(queue.node);
        let is_idle = self
            .queues
            .iter()
            .all(|queue| queue.estimated_len(now) == 0 || !eligible(queue.node));
        let run = self.run.filter(|run| {
            !is_idle && Some(run.client) == writer && run.len < RUN_MAX && now <= run.expires_at
        });

        let picked = match self.choice {
            ReplierChoice::Jbsq => {
                let run_queue = run.and_then(|run| {
                    self.queues
                        .iter()
                        .position(|queue| queue.node == run.node && is_available(queue))
                });
                match run_queue {
                    Some(position) => &mut self.queues[position],
                    None => self
                        .queues
                        .iter_mut()
                        .filter(|queue| is_available(queue))
                        .min_by_key(|queue| {
                            let yields_to_first = is_idle && queue.node != self.idle_replier;
                            (queue.estimated_len(now), yields_to_first, queue.last_chosen)
                        })?,
                }
            }
            ReplierChoice::Random => {
                let mut candidates: Vec<&mut Queue> = self
                    .queues
                    .iter_mut()
                    .filter(|queue| is_available(queue))
                    .collect();
                if candidates.is_empty() {
                    return None;
                }
                let position = self.rng.random_range(0..candidates.len());
                candidates.swap_remove(position)
            }
        };

        self.choice_count += 1;
        picked.last_chosen = self.choice_count;

        let node = picked.node;
        let len = match run {
            Some(run) if run.node == node => run.len + 1,
            _ => 1,
        };
        self.run = writer.map(|client| Run {
            client,
            node,
            len,
            expires_at: now + RUN_GAP_MAX,
        });
        Some(node)
    }

    /// Like [`Self::choose`], but round-robin, for clients that see network congestion.
    ///
    /// Queue lengths mislead under congestion: an entry leaves its queue while the reply may still
    /// be stuck on the link, and followers' reports lag, so the leader of five nodes would send a
    /// third of the replies.
    ///
    /// A node that reports late gets one request at a time while others have capacity, so that
    /// replies don't pile up on its link.
    pub fn choose_round_robin(&mut self, eligible: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let work_max = self.work_max.min(self.queue_max);
        let picked = self
            .queues
            .iter_mut()
            .filter(|queue| queue.has_capacity(work_max) && eligible(queue.node))
            .min_by_key(|queue| (queue.is_late && queue.operations > 0, queue.last_chosen))?;

        self.choice_count += 1;
        picked.last_chosen = self.choice_count;
        self.run = None;
        Some(picked.node)
    }

    /// Adds the entry at `index` to `replier`'s queue. `reads` of its `operations` are reads.
    ///
    /// A bundle may overshoot the bound, since only its first operation has to fit. A new leader
    /// also announces inherited entries, so that they count against the bound.
    pub fn announce(&mut self, replier: NodeId, index: LogIndex, operations: u8, reads: u8) {
        if let Some(run) = &mut self.run {
            run.len += usize::from(operations - 1);
        }

        let Some(queue) = self.queue_mut(replier) else {
            return;
        };
        if index <= queue.applied {
            return;
        }

        let weight = operations.min(reads + 1);
        queue.owed.push_back(OwedReply {
            index,
            operations,
            weight,
            has_reads: reads > 0,
        });
        queue.presumed_empty_until = Instant::ZERO;
        queue.operations += usize::from(operations);
        queue.weight += usize::from(weight);
        queue.sample.get_or_insert(Sample {
            index,
            ordered_at: None,
            committed_at: None,
            weight_max: 0,
        });
    }

    /// Adapts the queue bounds to the measured latency. Called after each batch, with the number of
    /// in-step followers.
    pub fn measure(&mut self, now: Instant, commit: LogIndex, in_step: usize) {
        // If the number changed, a different majority commits now, and it may be farther away.
        if self.in_step_followers != in_step {
            self.in_step_followers = in_step;
            for queue in &mut self.queues {
                queue.commit_delay = PathDelay::default();
                queue.report_delay = PathDelay::default();
            }
        }

        for queue in &mut self.queues {
            queue.measure(now, commit);
        }
    }

    /// Limits each queue to what the service can execute in 50 ms plus the commit latency.
    /// `capacity` converts that time into a number of operations.
    ///
    /// This bounds latency, since requests can't be shed once they're in the log. With three queues
    /// of 32 entries at 10 ms each, every reply and keep-alive would take a second.
    #[inline]
    pub fn limit_work(&mut self, capacity: impl FnOnce(Duration) -> usize) {
        let commit_delay = self
            .queues
            .iter()
            .find_map(|queue| queue.commit_delay.base());
        self.work_max = capacity(WORK_MAX + commit_delay.unwrap_or_default());
    }

    /// Removes the entries at and after `index`, whose proposal was dropped.
    pub fn retract(&mut self, index: LogIndex) {
        for queue in &mut self.queues {
            while let Some(&owed) = queue.owed.back()
                && owed.index >= index
            {
                queue.owed.pop_back();
                queue.remove(owed);
            }
            queue.sample.take_if(|sample| sample.index >= index);
        }
    }

    /// Records that `node` has acknowledged up to `matched`. Ignored unless it's the [idle
    /// replier](Self::idle_replier).
    ///
    /// Some followers execute an entry right after acknowledging it, but we only learn that from
    /// their next acknowledgement, expected by `due`. If the node owes just one entry, without
    /// reads, we presume it answered until then. Otherwise it would look busy, and a single
    /// client's next write would always go elsewhere.
    pub fn handle_ack(&mut self, node: NodeId, matched: LogIndex, due: Instant) {
        let is_idle_replier = node == self.idle_replier;
        let Some(queue) = self.queue_mut(node) else {
            return;
        };
        if !is_idle_replier || queue.owed.len() != 1 {
            return;
        }

        let owed = queue.owed[0];
        if owed.index <= matched && !owed.has_reads && queue.presumed_empty_until == Instant::ZERO {
            queue.presumed_empty_until = due;
        }
    }

    /// Records that `node` has applied everything up to `index`.
    pub fn handle_applied(&mut self, now: Instant, node: NodeId, index: LogIndex) {
        let Some(queue) = self.queue_mut(node) else {
            return;
        };

        queue.applied = queue.applied.max(index);
        while let Some(&owed) = queue.owed.front()
            && owed.index <= queue.applied
        {
            queue.owed.pop_front();
            queue.remove(owed);
            queue.applied_since_sample += usize::from(owed.operations);
        }
        // We don't know the commit index here, so pass 0.
        queue.measure(now, 0);
    }

    /// Number of operations that `node` has yet to answer.
    pub fn owed(&self, node: NodeId) -> usize {
        self.queues
            .iter()
            .find(|queue| queue.node == node)
            .map_or(0, |queue| queue.operations)
    }

    /// Whether a node other than `me` owes a reply for an entry in `notified + 1..=commit`.
    pub fn is_reply_owed_by_others(
        &self,
        me: NodeId,
        notified: LogIndex,
        commit: LogIndex,
    ) -> bool {
        let owes = |queue: &Queue| {
            let position = queue.owed.partition_point(|owed| owed.index <= notified);
            let next = queue.owed.get(position);
            next.is_some_and(|owed| owed.index <= commit)
        };
        self.queues
            .iter()
            .any(|queue| queue.node != me && owes(queue))
    }

    fn queue_mut(&mut self, node: NodeId) -> Option<&mut Queue> {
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
                let Some(node) = repliers.choose(Instant::ZERO, None, |_| true) else {
                    return false;
                };
                repliers.announce(node, *index, 16, reads);
                true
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
            [(); 4].map(|()| repliers.choose_round_robin(|_| true).unwrap().0),
            [1, 2, 1, 2]
        );
    }

    #[test]
    fn an_idle_group_answers_from_its_first_node() {
        let mut repliers = jbsq(4);
        repliers.set_idle_replier(NodeId(2));
        for index in 1..=3 {
            assert_eq!(
                repliers.choose(Instant::ZERO, None, |_| true),
                Some(NodeId(2))
            );
            repliers.announce(NodeId(2), index, 1, 1);
            repliers.handle_applied(Instant::ZERO, NodeId(2), index);
        }
    }

    #[test]
    fn an_acknowledged_write_counts_as_answered_until_its_report_is_due() {
        let due = Instant::from_nanos(9);
        for (reads, matched, now, chosen) in
            [(0, 1, 8, 2), (0, 1, 9, 1), (0, 0, 8, 1), (1, 1, 8, 1)]
        {
            let mut repliers = jbsq(4);
            repliers.set_idle_replier(NodeId(2));
            repliers.announce(NodeId(2), 1, 1, reads);
            repliers.handle_ack(NodeId(2), matched, due);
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

        repliers.handle_applied(Instant::ZERO, NodeId(3), 2);
        repliers.set_idle_replier(NodeId(2));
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

        repliers.handle_applied(Instant::ZERO, NodeId(2), 4);
        assert_eq!(repliers.choose(Instant::ZERO, None, only_two), None);

        repliers.handle_applied(Instant::ZERO, NodeId(2), 5);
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
            let node = repliers
                .choose(Instant::ZERO, None, |node| node != NodeId(3))
                .unwrap();
            counts[usize::from(node.0)] += 1;
        }
        assert!(counts[1] > 100 && counts[2] > 100, "{counts:?}");
        assert_eq!(counts[3], 0);
    }

    /// Keeps one node's queue full for 9 s and returns its peak length. Commits take `commit_ms`,
    /// and the node executes `rate` entries per millisecond.
    fn longest_queue(queue_max: usize, commit_ms: usize, rate: u64) -> usize {
        let mut repliers = jbsq(queue_max);
        let node = NodeId(1);
        let mut lasts = Vec::new();
        let mut last = 0;
        let mut applied = 0;
        let mut longest = 0;

        for millis in 0..9000usize {
            let now = Instant::ZERO + Duration::from_millis(millis as u64);
            let commit = millis.checked_sub(commit_ms).map_or(0, |then| lasts[then]);
            applied = commit.min(applied + rate);
            repliers.handle_applied(now, node, applied);
            while repliers
                .choose(Instant::ZERO, None, |other| other == node)
                .is_some()
            {
                last += 1;
                repliers.announce(node, last, 1, 1);
            }
            lasts.push(last);

            repliers.measure(now, commit, 2);
            longest = longest.max(repliers.owed(node));
        }
        longest
    }

    #[test]
    fn a_queue_grows_up_to_its_limit_while_commits_take_long_but_not_for_a_slow_node() {
        assert_eq!(longest_queue(500, 30, 1000), 500);
        // The shortest queue's delay becomes the base, and the margin above it admits a few more.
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
