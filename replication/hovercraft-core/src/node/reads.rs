//! Direct reads: reads without a log entry of their own (protocol.md §5.8).
//!
//! A client may send a read to one node alone, which answers it. The reply must reflect every
//! write that was acknowledged before the read. So the node asks the leader for a *place*: index
//! and term of an entry that the leader proposes *after* the question arrived. That may be any
//! entry, or one without contents that is proposed for this purpose only. The node executes the
//! read right behind that entry. If the entry at that index has the same term, every write that was
//! acknowledged before the read lies before it. If another leader had acknowledged writes that this
//! leader did not know, the entry could not have been committed any more.
//!
//! The question rides on an acknowledgement, and its reply on the first Append with that entry.
//!
//! Each node has one question in flight, and the leader one entry without contents. Reads that come
//! in the meantime share the next one. So the cost per read falls with their number. Nothing here
//! is repeated: if a message is lost, the client sends the read to all nodes after a timeout, and
//! it goes through the log like a write.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use r2p2::wire::Mark;
use r2p2::{Instant, Shares};

use super::context::Context;
use super::intake::ClientRequest;
use super::output::Outbox;
use super::status::Queue;
use crate::applier::Work;
use crate::config::NodeConfig;
use crate::consensus::Consensus;
use crate::id::{LogIndex, NodeId, Term};
use crate::log::entry::RequestHead;
use crate::message::{Append, ReadIndex};

/// Time after which an unanswered question counts as lost.
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(2);

/// Maximum time that the applier needs for the direct reads of a node. It executes no entry
/// meanwhile, so a longer time would look like a service that hangs.
pub(super) const WORK_MAX: Duration = Duration::from_millis(100);

/// The direct reads of a node, and on a leader the questions for places.
#[derive(Debug)]
pub(super) struct Reads {
    config: Arc<NodeConfig>,
    /// Reads for which the leader was not asked yet.
    fresh: Vec<Read>,
    /// Reads for which the leader was asked.
    asked: VecDeque<Asked>,
    /// Reads that have a place.
    placed: Vec<Placed>,
    /// Reads that the applier was given.
    dispatched: VecDeque<Dispatched>,
    /// Number of the fresh, asked, placed and dispatched reads, by client key.
    counts: Shares,
    /// Bytes of the fresh, asked, placed and dispatched reads, by client key.
    bytes: Shares,
    /// Number of the last question.
    number: u64,
    /// On a leader: the last question of each follower, until an entry is proposed behind it.
    questions: Vec<ReadIndex>,
    /// On a leader: the questions that the next Append answers. It ends with their entry.
    answers: Vec<ReadIndex>,
    /// On a leader: index of the last entry in this term that was proposed only to be a place.
    proposed: LogIndex,
    /// On a leader: the last place that a follower was given.
    given: LogIndex,
}

/// The next step of a leader towards places for the reads that wait.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum PlaceNeed {
    /// No read waits, or the entry for the last ones is not committed yet.
    Wait,
    /// The leader must propose an entry without contents.
    Entry,
    /// The leader can give places, because it has proposed an entry after the questions came.
    Ready,
}

/// A direct read that the applier was not given yet.
#[derive(Debug)]
struct Read {
    request: RequestHead,
    body: Bytes,
    /// Time of arrival.
    at: Instant,
    mark: Mark,
}

/// Reads that wait for the reply to a question.
#[derive(Debug)]
struct Asked {
    question: u64,
    since: Instant,
    reads: Vec<Read>,
}

/// Reads to execute behind the entry with this index and term.
#[derive(Debug)]
struct Placed {
    index: LogIndex,
    term: Term,
    reads: Vec<Read>,
}

/// A read that the applier executes behind the entry `behind`, so before any later entry.
#[derive(Debug)]
struct Dispatched {
    behind: LogIndex,
    key: u32,
    bytes: usize,
}

impl Reads {
    /// Creates the part without reads.
    pub(super) fn new(config: &Arc<NodeConfig>) -> Self {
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

    /// Takes the reads of a request that was sent to this node alone. If too many wait, they are
    /// counted and dropped. The applier executes `capacity` reads in [`WORK_MAX`].
    pub(super) fn take(
        &mut self,
        ClientRequest { arrival, head, body }: ClientRequest,
        mark: Mark,
        applied: LogIndex,
        capacity: usize,
        out: &mut Outbox,
    ) {
        self.executed(applied);
        // Only a later entry frees the room of executed reads, and in an idle group only a read
        // causes one.
        let count_max = self.config.limits.direct_reads_max;
        let busy_limits = (capacity.min(count_max), self.config.limits.window_bytes_max);
        head.for_each_operation(body, |request, body| {
            let (count_max, bytes_max) = if self.is_idle(applied) { (count_max, usize::MAX) } else { busy_limits };
            if self.add(Read { request, body, at: arrival.began, mark }, count_max, bytes_max) {
                out.counters_mut().direct_reads_received += 1;
            } else {
                out.counters_mut().direct_reads_dropped_full += 1;
            }
        });
    }

    /// As a follower: returns the number of a question for the leader, if there are new reads and no
    /// question is in flight. Otherwise returns 0.
    pub(super) fn ask(&mut self, cx: &mut Context<'_>) -> u64 {
        let is_in_flight = |last: &Asked| cx.now.since(last.since) < ASK_AGAIN_AFTER;
        if self.fresh.is_empty() || self.asked.back().is_some_and(is_in_flight) || cx.raft.other_leader().is_none() {
            return 0;
        }
        self.number += 1;
        self.asked.push_back(Asked { question: self.number, since: cx.now, reads: std::mem::take(&mut self.fresh) });
        cx.counters().read_indexes_requested += 1;
        self.number
    }

    /// As a follower: when [`Self::ask`] will have a question, if nothing else happens.
    pub(super) fn next_question(&self, now: Instant, raft: &Consensus) -> Option<Instant> {
        let has_question = !self.fresh.is_empty() && raft.other_leader().is_some();
        has_question.then(|| self.asked.back().map_or(now, |last| last.since + ASK_AGAIN_AFTER))
    }

    /// As the leader: notes the question of a follower's process. It is answered when the next entry
    /// has been proposed.
    pub(super) fn handle_question(&mut self, node: NodeId, process: u32, number: u64) {
        // The reply to the last question of a process answers all earlier ones too.
        match self.questions.iter_mut().find(|last| last.node == node) {
            Some(last) if last.process == process => last.number = last.number.max(number),
            Some(last) => *last = ReadIndex { node, process, number },
            None => self.questions.push(ReadIndex { node, process, number }),
        }
    }

    /// As the leader: whether reads or questions wait for an entry.
    pub(super) fn need_entry(&self) -> bool {
        !self.fresh.is_empty() || !self.questions.is_empty()
    }

    /// As the leader: tells whether places can be given. `before` was the last index when the
    /// questions came, so a later entry is needed.
    pub(super) fn need(&self, before: LogIndex, raft: &Consensus) -> PlaceNeed {
        if !self.need_entry() {
            PlaceNeed::Wait
        } else if raft.log().last() != before {
            PlaceNeed::Ready
        } else if self.proposed > raft.commit() {
            PlaceNeed::Wait
        } else {
            PlaceNeed::Entry
        }
    }

    /// As the leader: notes that the entry at `index` was proposed only to be a place.
    pub(super) fn note_proposed(&mut self, index: LogIndex, out: &mut Outbox) {
        self.proposed = index;
        out.counters_mut().entries_proposed_for_reads += 1;
    }

    /// As the leader: gives the last entry of the log as a place to all followers that have asked,
    /// and to its own reads.
    pub(super) fn assign_places(&mut self, raft: &Consensus) {
        let (index, fresh) = (raft.log().last(), std::mem::take(&mut self.fresh));
        self.place((index, raft.term()), fresh);
        if !self.questions.is_empty() {
            (self.given, self.answers) = (index, std::mem::take(&mut self.questions));
        }
    }

    /// As the leader: removes the replies that belong to the last entry of the log. No later Append
    /// has them, so a retransmission answers no question.
    pub(super) fn take_answers(&mut self) -> Vec<ReadIndex> {
        std::mem::take(&mut self.answers)
    }

    /// As a follower: removes the replies from an Append, and takes the one to this node.
    #[inline]
    pub(super) fn handle_read_indexes(&mut self, append: &mut Append, out: &mut Outbox) {
        let (me, replies) = (self.config.me.node(), std::mem::take(&mut append.read_indexes));
        let Some(reply) = replies.iter().find(|reply| reply.node == me) else { return };
        // The reply to a question of an earlier process of this node would be too old for the
        // reads of this process.
        if reply.process != self.config.process() {
            return out.counters_mut().read_indexes_outdated += 1;
        }
        while self.asked.front().is_some_and(|asked| asked.question <= reply.number) {
            let reads = self.asked.pop_front().map_or_else(Vec::new, |asked| asked.reads);
            self.place((append.last(), append.entries_term), reads);
        }
    }

    /// Gives the applier the reads whose place is the entry `behind`, which it was given last, or
    /// an earlier one. Returns their number.
    pub(super) fn dispatch(&mut self, behind: LogIndex, cx: &mut Context<'_>) -> usize {
        if self.placed.is_empty() {
            return 0;
        }
        let before = self.dispatched.len();
        for placed in std::mem::take(&mut self.placed) {
            if placed.index > behind {
                self.placed.push(placed);
                continue;
            }
            // If another leader's entry is at that index, writes may have been acknowledged that
            // the leader asked did not know of. The reads need another place.
            if cx.raft.log().term_at(placed.index) != Some(placed.term) {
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

    /// Removes old reads at every tick.
    pub(super) fn tick(&mut self, now: Instant, applied: LogIndex) {
        if self.counts.total() > 0 {
            self.executed(applied);
            self.expire(now - self.config.timing.order_age_max);
        }
    }

    /// Begins a new term or another leader. Questions to the last leader are not answered any more,
    /// so the next leader is asked for the same reads.
    pub(super) fn forget_questions(&mut self) {
        self.questions.clear();
        (self.proposed, self.given) = (0, 0);
        self.fresh.extend(self.asked.drain(..).flat_map(|asked| asked.reads));
    }

    /// Whether a question for a read index is open, or this node has given or proposed one.
    pub(super) fn has_questions(&self) -> bool {
        !self.questions.is_empty() || !self.asked.is_empty() || self.proposed.max(self.given) > 0
    }

    /// Whether a follower has reads behind one of the entries after `told`, up to `commit`. Only
    /// the last place is known here. If earlier places are among these entries, their reads wait
    /// until the last one is committed too.
    pub(super) const fn others_wait(&self, told: LogIndex, commit: LogIndex) -> bool {
        told < self.given && self.given <= commit
    }

    /// The direct reads, and their limit.
    pub(super) fn queue(&self) -> Queue {
        Queue::new("direct reads", self.counts.total(), self.config.limits.direct_reads_max)
    }

    /// Checks that each read counts towards the limits once, and that only a leader has questions.
    pub(super) fn check(&self, raft: &Consensus) -> Result<(), String> {
        let asked = self.asked.iter().flat_map(|asked| &asked.reads);
        let waiting = self.fresh.iter().chain(asked).chain(self.placed.iter().flat_map(|placed| &placed.reads));
        let lengths = waiting.map(|read| read.body.len()).chain(self.dispatched.iter().map(|read| read.bytes));
        let found = lengths.fold((0, 0), |(count, bytes), len| (count + 1, bytes + len));
        let counted = (self.counts.total(), self.bytes.total());
        invariant!(found == counted, "there are {found:?} direct reads and bytes, but {counted:?} are counted");
        invariant!(self.answers.is_empty(), "the replies to questions have missed the Append of their entry");
        invariant!(raft.is_leader() || self.questions.is_empty(), "a follower has questions for places");
        Ok(())
    }

    /// Whether no read waits for a place, or for an entry after `applied`.
    fn is_idle(&self, applied: LogIndex) -> bool {
        self.fresh.is_empty()
            && self.asked.is_empty()
            && self.placed.is_empty()
            && self.dispatched.back().is_none_or(|last| last.behind <= applied)
    }

    /// Adds a read. Returns false if there is no room.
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

    fn place(&mut self, (index, term): (LogIndex, Term), reads: Vec<Read>) {
        if !reads.is_empty() {
            self.placed.push(Placed { index, term, reads });
        }
    }

    /// Removes the reads that were executed before the entry `applied`.
    fn executed(&mut self, applied: LogIndex) {
        while let Some(&Dispatched { behind, key, bytes }) = self.dispatched.front()
            && behind < applied
        {
            self.counts.remove(key, 1);
            self.bytes.remove(key, bytes);
            self.dispatched.pop_front();
        }
    }

    /// Removes the reads that came before `oldest` and that the applier was not given. Their
    /// clients have asked all nodes by now.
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
        reads.assign_places(parts.replica.raft());
        assert_eq!(reads.take_answers(), [ReadIndex { node: NodeId(2), process: 2, number: 1 }]);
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
    fn a_place_is_proposed_after_the_question_and_one_at_a_time() {
        let (mut parts, _) = Parts::leading(|_| {});
        let mut reads = Reads::new(&parts.config);
        reads.handle_question(NodeId(2), 5, 1);
        assert_eq!(reads.need(1, parts.replica.raft()), PlaceNeed::Entry);
        parts.extend(blanks(1));
        reads.note_proposed(2, &mut parts.out);
        assert_eq!([1, 2].map(|before| reads.need(before, parts.replica.raft())), [PlaceNeed::Ready, PlaceNeed::Wait]);
        reads.assign_places(parts.replica.raft());
        assert_eq!(reads.take_answers(), [ReadIndex { node: NodeId(2), process: 5, number: 1 }]);
        assert_eq!(reads.take_answers(), [], "a retransmitted Append answers no question");
    }

    #[test]
    fn check_finds_a_read_that_is_counted_but_lost() {
        let (parts, mut reads) = asking();
        assert_eq!(reads.check(parts.replica.raft()), Ok(()));
        reads.asked.clear();
        assert_broken(reads.check(parts.replica.raft()), "are counted");
    }
}
