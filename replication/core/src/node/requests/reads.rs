//! Direct reads: reads without a log entry of their own (protocol.md §5.8).
//!
//! A client may send a read to one node alone, which answers it. The reply must reflect every write
//! that was acknowledged before the read. So the node sends the leader a request (a *question*) for
//! a read index. That is the index and term of an entry that the leader proposes
//! *after* the request arrived. It may be any entry, or an empty one that is proposed for this
//! purpose only.
//!
//! The node executes the read right after that entry. If the entry at that index has the same term,
//! every write that was acknowledged before the read precedes it. If another leader had
//! acknowledged writes that this leader did not know, the entry could not have been committed any
//! more.
//!
//! The request travels in an acknowledgement, and its reply in the first Append with that entry.
//!
//! Each node has one request in flight, and the leader one empty entry. Reads that arrive in the
//! meantime share the next one. So the cost per read falls with their number. Nothing here is
//! retransmitted: if a message is lost, the client sends the read to all nodes after a timeout, and
//! it goes through the log like a write.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use r2p2::wire::Mark;
use r2p2::{Instant, Shares};

use super::intake::ClientRequest;
use crate::applier::Work;
use crate::config::NodeConfig;
use crate::consensus::Consensus;
use crate::id::{LogIndex, NodeId, Term};
use crate::log::entry::RequestHead;
use crate::message::{Append, ReadIndex};
use crate::node::context::Context;
use crate::node::output::Outbox;
use crate::node::output::status::Queue;

/// Time after which an unanswered read index request counts as lost.
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(2);

/// Limit on the total execution time of a node's pending reads that bypass the log. No log entries
/// are applied while these reads run, so a longer time would make the service appear to hang.
pub(crate) const WORK_MAX: Duration = Duration::from_millis(100);

/// The direct reads (reads without a log entry) of a node, and on a leader the followers' read
/// index requests.
#[derive(Debug)]
pub(crate) struct Reads {
    config: Arc<NodeConfig>,
    /// Reads for which no read index was requested from the leader yet.
    fresh: Vec<Read>,
    /// Reads that wait for the leader's reply to a read index request.
    asked: VecDeque<Asked>,
    /// Reads whose read index is known. Each waits until the log entry at that index has been
    /// passed on for execution.
    placed: Vec<Placed>,
    /// Reads that have been handed to the applier, the component that executes requests.
    dispatched: VecDeque<Dispatched>,
    /// Number of direct reads (reads without a log entry) that this node holds in any stage, by the
    /// key that authenticates their client.
    counts: Shares,
    /// Bytes of the read requests that this node holds and has not answered yet, for each client
    /// credential.
    bytes: Shares,
    /// Number of this node's last read index request.
    number: u64,
    /// On a leader: each follower's latest request for a read index. A request stays here until the
    /// leader proposes its next log entry.
    questions: Vec<ReadIndex>,
    /// On a leader: the followers' requests for a read index that will be answered in the next
    /// Append. They all get the index of that Append's last entry.
    answers: Vec<ReadIndex>,
    /// On a leader: index of the last empty entry in this term that was proposed only to serve as a
    /// read index.
    proposed: LogIndex,
    /// On a leader: the last read index that was given to a follower.
    given: LogIndex,
}

/// What a leader must do next to give the waiting reads a read index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReadIndexNeed {
    /// The leader has nothing to do. Either no read waits for a read index, or the empty entry that
    /// it proposed for the previous reads is not committed yet.
    Wait,
    /// The leader must propose an empty log entry, whose index becomes the read index of the
    /// waiting reads.
    Entry,
    /// The leader can give the waiting reads a read index now, because it has proposed a log entry
    /// since they arrived.
    Ready,
}

/// A read that this node answers without a log entry, and has not passed on for execution yet.
#[derive(Debug)]
struct Read {
    request: RequestHead,
    body: Bytes,
    /// Time at which the read request began to arrive at this node.
    at: Instant,
    mark: Mark,
}

/// Reads that wait for the reply to one read index request.
#[derive(Debug)]
struct Asked {
    question: u64,
    since: Instant,
    reads: Vec<Read>,
}

/// Reads that have been assigned a read index. They are executed once the log entry with this
/// `index` and `term` has been applied.
#[derive(Debug)]
struct Placed {
    index: LogIndex,
    term: Term,
    reads: Vec<Read>,
}

/// A read that has been handed over for execution. It runs after the log entry at the index
/// `behind`, and before any later entry.
#[derive(Debug)]
struct Dispatched {
    behind: LogIndex,
    key: u32,
    bytes: usize,
}

impl Reads {
    /// Creates the state with no pending reads.
    pub(crate) fn new(config: &Arc<NodeConfig>) -> Self {
        Self {
            config: Arc::clone(config),
            fresh: Vec::new(),
            asked: VecDeque::new(),
            placed: Vec::new(),
            dispatched: VecDeque::new(),
            counts: Shares::default(),
            bytes: Shares::default(),
            number: 0,
            questions: Vec::new(),
            answers: Vec::new(),
            proposed: 0,
            given: 0,
        }
    }

    /// Queues the reads in a request that a client has sent only to this node. They will be
    /// answered without a log entry. `mark`, the request's congestion signal, is stored with each
    /// read.
    ///
    /// If the queue is full, the new reads are dropped and counted. Reads that have been executed
    /// by the log index `applied` no longer take up room. On a busy node, the queue holds at most
    /// `capacity` reads: as many as the node can execute in [`WORK_MAX`].
    pub(crate) fn take(
        &mut self,
        ClientRequest { arrival, head, body }: &mut ClientRequest,
        mark: Mark,
        applied: LogIndex,
        capacity: usize,
        out: &mut Outbox,
    ) {
        self.executed(applied);
        // Only a later entry frees the slots of executed reads, and in an idle group only a read
        // causes one. So an idle node admits any read, and the last slot is reserved for it.
        let limits = &self.config.limits;
        let busy_limits = (capacity.min(limits.direct_reads_max.saturating_sub(1)), limits.window_bytes_max);
        head.for_each_operation(std::mem::take(body), |request, body| {
            let (count_max, bytes_max) = if self.is_idle(applied) { (usize::MAX, usize::MAX) } else { busy_limits };
            if self.add(Read { request, body, at: arrival.began, mark }, count_max, bytes_max) {
                out.counters_mut().direct_reads_received += 1;
            } else {
                out.counters_mut().direct_reads_dropped_full += 1;
            }
        });
    }

    /// As a follower: starts a read index request and returns its number, if there are new reads
    /// and no request is in flight. Otherwise returns 0.
    pub(crate) fn ask(&mut self, cx: &mut Context<'_>) -> u64 {
        let is_in_flight = |last: &Asked| cx.now.since(last.since) < ASK_AGAIN_AFTER;
        if self.fresh.is_empty() || self.asked.back().is_some_and(is_in_flight) || cx.raft.other_leader().is_none() {
            return 0;
        }
        self.number += 1;
        self.asked.push_back(Asked { question: self.number, since: cx.now, reads: std::mem::take(&mut self.fresh) });
        cx.counters().read_indexes_requested += 1;
        self.number
    }

    /// As a follower: when [`Self::ask`] will start the next read index request, if nothing else
    /// happens. `None` without new reads or a leader.
    pub(crate) fn next_question(&self, now: Instant, raft: &Consensus) -> Option<Instant> {
        let has_question = !self.fresh.is_empty() && raft.other_leader().is_some();
        has_question.then(|| self.asked.back().map_or(now, |last| last.since + ASK_AGAIN_AFTER))
    }

    /// On the leader: records a ReadIndex request from the follower `node`. `process` identifies
    /// the follower's current run, and `number` the request. The leader answers once it has
    /// proposed its next log entry.
    pub(crate) fn handle_question(&mut self, node: NodeId, process: u32, number: u64) {
        // The reply to the last question of a process answers all earlier ones too.
        match self.questions.iter_mut().find(|last| last.node == node) {
            Some(last) if last.process == process => last.number = last.number.max(number),
            Some(last) => {
                guard!("question-of-other-process");
                *last = ReadIndex { node, process, number };
            }
            None => self.questions.push(ReadIndex { node, process, number }),
        }
    }

    /// Whether the leader must append a new log entry, because its own reads or followers' read
    /// index requests wait for one.
    pub(crate) fn need_entry(&self) -> bool {
        !self.fresh.is_empty() || !self.questions.is_empty()
    }

    /// Returns the leader's next step towards a read index for the waiting reads: wait, use an
    /// existing log entry, or propose a new entry. The read index must be above `before`, the last
    /// log index when the reads arrived.
    pub(crate) fn need(&self, before: LogIndex, raft: &Consensus) -> ReadIndexNeed {
        if !self.need_entry() {
            ReadIndexNeed::Wait
        } else if raft.log().last() != before {
            ReadIndexNeed::Ready
        } else if self.proposed > raft.commit() {
            ReadIndexNeed::Wait
        } else {
            ReadIndexNeed::Entry
        }
    }

    /// As the leader: records that the empty entry at `index` was proposed only to serve as a read
    /// index.
    pub(crate) fn note_proposed(&mut self, index: LogIndex, out: &mut Outbox) {
        self.proposed = index;
        out.counters_mut().entries_proposed_for_reads += 1;
    }

    /// Gives a read index to the leader's own waiting reads, and to all followers that have
    /// requested one. The read index is the index of the last log entry. Only the leader calls
    /// this.
    pub(crate) fn assign_read_indexes(&mut self, raft: &Consensus) {
        let (index, fresh) = (raft.log().last(), std::mem::take(&mut self.fresh));
        self.set_read_index((index, raft.term()), fresh);
        if !self.questions.is_empty() {
            (self.given, self.answers) = (index, std::mem::take(&mut self.questions));
        }
    }

    /// Removes and returns the leader's pending replies to its followers' read index requests. The
    /// caller attaches them to the Append that carries the log's last entry. They are sent only
    /// once, even if that Append is retransmitted.
    pub(crate) fn take_replies(&mut self) -> Vec<ReadIndex> {
        std::mem::take(&mut self.answers)
    }

    /// As a follower: removes from `append` the leader's replies to read index requests. If a reply
    /// is addressed to this process, the reads that wait for it get their read index.
    #[inline]
    pub(crate) fn handle_read_indexes(&mut self, append: &mut Append, out: &mut Outbox) {
        let (me, replies) = (self.config.me.node(), std::mem::take(&mut append.read_indexes));
        let Some(reply) = replies.iter().find(|reply| reply.node == me) else { return };
        // The reply to a question of an earlier process of this node would be too old for the
        // reads of this process.
        if guard!("read-index-of-earlier-process", reply.process != self.config.process()) {
            return out.counters_mut().read_indexes_outdated += 1;
        }
        while self
            .asked
            .front()
            .is_some_and(|asked| !guard!("read-index-of-earlier-question", asked.question > reply.number))
        {
            let reads = self.asked.pop_front().map_or_else(Vec::new, |asked| asked.reads);
            self.set_read_index((append.last(), append.entries_term), reads);
        }
    }

    /// Gives the applier the reads whose read index is at most `behind`, the last entry that the
    /// applier was given. Returns their number.
    pub(crate) fn dispatch(&mut self, behind: LogIndex, cx: &mut Context<'_>) -> usize {
        if self.placed.is_empty() {
            return 0;
        }
        let before = self.dispatched.len();
        for placed in std::mem::take(&mut self.placed) {
            if placed.index > behind {
                guard!("read-before-its-index");
                self.placed.push(placed);
                continue;
            }
            // If another leader's entry is at that index, writes may have been acknowledged that
            // the leader asked did not know of. The reads need another read index.
            if cx.raft.log().term_at(placed.index) != Some(placed.term) {
                guard!("read-index-displaced");
                cx.counters().direct_reads_displaced += placed.reads.len() as u64;
                self.fresh.extend(placed.reads);
                continue;
            }
            for Read { request, body, at, mark } in placed.reads {
                self.dispatched.push_back(Dispatched { behind, key: request.key, bytes: body.len() });
                cx.out.apply(Work::Query { request, body, received: at, mark });
            }
        }
        self.dispatched.len() - before
    }

    /// At every tick of the node's clock, forgets the reads that have been executed, and drops
    /// those that have waited too long.
    pub(crate) fn tick(&mut self, now: Instant, applied: LogIndex) {
        if self.counts.total() > 0 {
            self.executed(applied);
            self.expire(now - self.config.timing.order_age_max);
        }
    }

    /// Forgets all outstanding read index requests when the term or the leader changes, because the
    /// former leader will not answer them. The reads that waited for an answer are queued for a
    /// request to the next leader.
    pub(crate) fn forget_questions(&mut self) {
        guard!("question-outlives-term", !self.questions.is_empty());
        self.questions.clear();
        (self.proposed, self.given) = (0, 0);
        self.fresh.extend(self.asked.drain(..).flat_map(|asked| asked.reads));
    }

    /// Removes all reads that have not been handed over for execution. They get no reply.
    pub(crate) fn discard_waiting(&mut self) {
        self.expire(Instant::FAR_FUTURE);
    }

    /// Whether a read index request is pending, or this node has assigned or proposed a read index
    /// in this term.
    pub(crate) fn has_questions(&self) -> bool {
        !self.questions.is_empty() || !self.asked.is_empty() || self.proposed.max(self.given) > 0
    }

    /// On the leader: returns whether announcing the commit index `commit` would let a follower
    /// answer its waiting reads. `told` is the commit index that the leader last announced.
    ///
    /// The check considers only the latest read index that the leader has handed out. Reads with an
    /// earlier read index above `told` therefore wait until the latest one is committed too.
    pub(crate) const fn others_wait(&self, told: LogIndex, commit: LogIndex) -> bool {
        told < self.given && self.given <= commit
    }

    /// Returns the number of pending direct reads (reads without a log entry), and its limit.
    pub(crate) fn queue(&self) -> Queue {
        Queue::new("direct reads", self.counts.total(), self.config.limits.direct_reads_max)
    }

    /// Checks the invariants of the reads that bypass the log. The counters of pending reads and of
    /// their bytes must match the reads that are actually held. Only a leader may hold read index
    /// requests from followers, and no reply to such a request may be left unsent.
    pub(crate) fn check(&self, raft: &Consensus) -> Result<(), String> {
        let asked = self.asked.iter().flat_map(|asked| &asked.reads);
        let waiting = self.fresh.iter().chain(asked).chain(self.placed.iter().flat_map(|placed| &placed.reads));
        let lengths = waiting.map(|read| read.body.len()).chain(self.dispatched.iter().map(|read| read.bytes));
        let found = lengths.fold((0, 0), |(count, bytes), len| (count + 1, bytes + len));
        let counted = (self.counts.total(), self.bytes.total());
        invariant!(found == counted, "there are {found:?} direct reads and bytes, but {counted:?} are counted");
        invariant!(self.answers.is_empty(), "the replies to questions have missed the Append of their entry");
        invariant!(raft.is_leader() || self.questions.is_empty(), "a follower has questions for read indexes");
        Ok(())
    }

    /// Whether no read waits for a read index, or for an entry after `applied`.
    fn is_idle(&self, applied: LogIndex) -> bool {
        self.fresh.is_empty()
            && self.asked.is_empty()
            && self.placed.is_empty()
            && self.dispatched.back().is_none_or(|last| last.behind <= applied)
    }

    /// Adds a read to those that wait on this node. Returns false if the limit on their number
    /// (`count_max`) or on their bytes (`bytes_max`) leaves no room for this client's read.
    fn add(&mut self, read: Read, count_max: usize, bytes_max: usize) -> bool {
        let (key, bytes) = (read.request.key, read.body.len());
        if !self.counts.admits(key, 1, count_max) || !self.bytes.admits(key, bytes, bytes_max) {
            return false;
        }
        self.counts.add(key, 1);
        self.bytes.add(key, bytes);
        self.fresh.push(read);
        true
    }

    fn set_read_index(&mut self, (index, term): (LogIndex, Term), reads: Vec<Read>) {
        if !reads.is_empty() {
            self.placed.push(Placed { index, term, reads });
        }
    }

    /// Releases the quota held by reads that are known to have finished, now that the log entry at
    /// `applied` has been executed. These reads have no log entry of their own, and were queued for
    /// execution ahead of that entry.
    fn executed(&mut self, applied: LogIndex) {
        while let Some(&Dispatched { behind, key, bytes }) = self.dispatched.front()
            && behind < applied
        {
            self.counts.remove(key, 1);
            self.bytes.remove(key, bytes);
            self.dispatched.pop_front();
        }
    }

    /// Removes the reads that arrived before `oldest` and have not yet been handed over for
    /// execution. By now, their clients have retransmitted them to all nodes.
    fn expire(&mut self, oldest: Instant) {
        let mut is_young = |read: &Read| {
            let is_young = read.at >= oldest;
            if !is_young {
                self.counts.remove(read.request.key, 1);
                self.bytes.remove(read.request.key, read.body.len());
            }
            is_young
        };
        self.fresh.retain(&mut is_young);
        self.asked.iter_mut().for_each(|asked| asked.reads.retain(&mut is_young));
        self.placed.iter_mut().for_each(|placed| placed.reads.retain(&mut is_young));
        self.asked.retain(|asked| !asked.reads.is_empty());
        self.placed.retain(|placed| !placed.reads.is_empty());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::context::context;
    use crate::node::fixture::*;

    fn read(at: u64) -> Read {
        Read {
            request: RequestHead::NONE,
            body: Bytes::from_static(b"12345678"),
            at: Instant::from_nanos(at),
            mark: Mark::NONE,
        }
    }

    /// The default of [`Limits::direct_reads_max`](crate::Limits::direct_reads_max).
    const READS_MAX: usize = 1024;

    #[test]
    fn reads_count_towards_the_limit_until_they_are_executed_or_expired() {
        let mut reads = Reads::new(&Parts::new(|_| {}).config);
        for at in 0..READS_MAX as u64 {
            assert!(reads.add(read(at), READS_MAX, usize::MAX));
        }
        assert!(!reads.add(read(0), READS_MAX, usize::MAX));
        reads.expire(Instant::from_nanos(24));
        assert_eq!(reads.queue().len, READS_MAX - 24);
        let fresh = std::mem::take(&mut reads.fresh);
        reads.dispatched.extend(fresh.iter().map(|_| Dispatched { behind: 7, key: 0, bytes: 8 }));
        reads.executed(7);
        assert_eq!(
            reads.queue().len,
            READS_MAX - 24,
            "only a later entry shows that the reads behind entry 7 are executed"
        );
        reads.executed(8);
        assert_eq!((reads.counts.total(), reads.bytes.total()), (0, 0));
        assert!(
            reads.add(read(1), READS_MAX, 16)
                && reads.add(read(1), READS_MAX, 16)
                && !reads.add(read(1), READS_MAX, 16)
        );
    }

    /// A follower that has asked its first question, for one read.
    fn asking() -> (Parts, Reads) {
        let mut parts = Parts::following(|_| {});
        let mut reads = Reads::new(&parts.config);
        reads.add(read(0), READS_MAX, usize::MAX);
        assert_eq!(reads.ask(context!(parts, START)), 1);
        (parts, reads)
    }

    #[test]
    fn the_question_of_a_new_process_replaces_that_of_its_predecessor() {
        let (parts, _) = Parts::leading(|_| {});
        let mut reads = Reads::new(&parts.config);
        reads.handle_question(NodeId(2), 1, 9);
        reads.handle_question(NodeId(2), 2, 1);
        reads.assign_read_indexes(parts.replica.raft());
        assert_eq!(reads.take_replies(), [ReadIndex { node: NodeId(2), process: 2, number: 1 }]);
    }

    #[test]
    fn a_second_question_waits_until_the_first_counts_as_lost() {
        let (mut parts, mut reads) = asking();
        reads.add(read(0), READS_MAX, usize::MAX);
        assert_eq!(reads.next_question(START, parts.replica.raft()), Some(at(2)));
        assert_eq!([1, 2].map(|millis| reads.ask(context!(parts, at(millis)))), [0, 2]);
        assert_eq!(reads.next_question(START, parts.replica.raft()), None);
    }

    #[test]
    fn a_read_is_executed_only_behind_the_very_entry_that_this_process_was_given() {
        for (behind, term, other_process, executed) in [(2, 1, 0, 1), (1, 1, 0, 0), (2, 2, 0, 0), (2, 1, 1, 0)] {
            let (mut parts, mut reads) = asking();
            parts.extend(blanks(2));
            let reply = ReadIndex { node: NodeId(1), process: parts.config.process() ^ other_process, number: 1 };
            let mut append = Append { entries_term: term, read_indexes: vec![reply], ..append(0, blanks(2)) };
            reads.handle_read_indexes(&mut append, &mut parts.out);
            reads.dispatch(behind, context!(parts, START));
            assert_eq!(parts.work().len(), executed, "{behind} {term} {other_process}");
        }
    }

    #[test]
    fn a_read_index_is_proposed_after_the_question_and_one_at_a_time() {
        let (mut parts, _) = Parts::leading(|_| {});
        let mut reads = Reads::new(&parts.config);
        reads.handle_question(NodeId(2), 5, 1);
        assert_eq!(reads.need(1, parts.replica.raft()), ReadIndexNeed::Entry);
        parts.extend(blanks(1));
        reads.note_proposed(2, &mut parts.out);
        assert_eq!(
            [1, 2].map(|before| reads.need(before, parts.replica.raft())),
            [ReadIndexNeed::Ready, ReadIndexNeed::Wait]
        );
        reads.assign_read_indexes(parts.replica.raft());
        assert_eq!(reads.take_replies(), [ReadIndex { node: NodeId(2), process: 5, number: 1 }]);
        assert_eq!(reads.take_replies(), [], "a retransmitted Append answers no question");
    }

    #[test]
    fn check_finds_a_read_that_is_counted_but_lost() {
        let (parts, mut reads) = asking();
        assert_eq!(reads.check(parts.replica.raft()), Ok(()));
        reads.asked.clear();
        assert_broken(reads.check(parts.replica.raft()), "are counted");
    }
}
