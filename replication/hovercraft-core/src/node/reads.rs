//! Direct reads: reads without a log entry of their own (protocol.md §5.8).
//!
//! A client may send a read to one node alone, which answers it. The answer must reflect every
//! write that was acknowledged before the read. So the node asks the leader for a *place*: index
//! and term of an entry that the leader proposes *after* the question arrived. That may be any
//! entry, or one without contents that is proposed for this purpose only. The node executes the
//! read right behind that entry. If the entry at that index has the same term, every write that was
//! acknowledged before the read lies before it. If another leader had acknowledged writes that this
//! leader did not know, the entry could not have been committed any more.
//!
//! Each node has one question in flight, and the leader one entry without contents. Reads that come
//! in the meantime share the next one. So the cost per read falls with their number. Nothing here
//! is repeated: if a message is lost, the client sends the read to all nodes after a timeout, and
//! it goes through the log like a write.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use r2p2::{Instant, Shares};

use super::Node;
use crate::applier::Work;
use crate::entry::{Entry, RequestHead};
use crate::id::{LogIndex, MemberId, Term};
use crate::message::{AppendEntry, Message, ReadIndex, ReadPlace};

/// Time after which an unanswered question counts as lost.
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(2);

/// Maximum number of direct reads on a node that are not known to be executed. Writes wait behind
/// those that the applier has.
const READS_MAX: usize = 1024;

/// The direct reads of a node, and on a leader the questions for places.
#[derive(Debug, Default)]
pub(super) struct DirectReads {
    /// Reads for which the leader was not asked yet.
    fresh: Vec<Read>,
    /// Reads for which the leader was asked.
    asked: VecDeque<Asked>,
    /// Reads that have a place.
    placed: Vec<Placed>,
    /// Reads that the applier was given.
    dispatched: VecDeque<Dispatched>,
    /// Number of reads in all four states.
    counts: Shares,
    /// Bytes of their bodies.
    bytes: Shares,
    /// Number of the last question.
    number: u64,
    /// On a leader: the last question of each follower, until it is answered.
    questions: Vec<(MemberId, ReadIndex)>,
    /// On a leader: index of the last entry in this term that was proposed only to be a place.
    proposed: LogIndex,
    /// On a leader: the last place that a follower was given.
    given: LogIndex,
}

#[derive(Debug)]
struct Read {
    request: RequestHead,
    body: Bytes,
    /// Time of arrival.
    at: Instant,
}

/// Reads that wait for the answer to a question.
#[derive(Debug)]
struct Asked {
    question: u64,
    since: Instant,
    reads: Vec<Read>,
}

/// Reads to execute behind this entry.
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

impl DirectReads {
    /// Begins a new term or another leader. Questions to the last leader are not answered any more,
    /// so the next leader is asked for the same reads.
    pub(super) fn forget_questions(&mut self) {
        self.questions.clear();
        (self.proposed, self.given) = (0, 0);
        self.fresh.extend(self.asked.drain(..).flat_map(|asked| asked.reads));
    }

    /// Whether a follower has reads behind one of the entries after `told`, up to `commit`. Only
    /// the last place is known here. If earlier places are among these entries, their reads wait
    /// until the last one is committed too.
    pub(super) const fn others_wait(&self, told: LogIndex, commit: LogIndex) -> bool {
        told < self.given && self.given <= commit
    }

    /// The number of reads, and its maximum.
    pub(super) fn fill(&self) -> (usize, usize) {
        (self.counts.total(), READS_MAX)
    }

    /// Whether no read waits for a place, or for an entry after `applied`.
    fn is_idle(&self, applied: LogIndex) -> bool {
        self.fresh.is_empty()
            && self.asked.is_empty()
            && self.placed.is_empty()
            && self.dispatched.back().is_none_or(|last| last.behind <= applied)
    }

    /// Adds a read. Returns false if there is no room.
    fn add(&mut self, read: Read, bytes_max: usize) -> bool {
        let (key, bytes) = (read.request.key, read.body.len());
        if !self.counts.admits(key, 1, READS_MAX) || !self.bytes.admits(key, bytes, bytes_max) {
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

impl Node {
    /// Takes a read that was sent to this node alone.
    pub(super) fn take_read(&mut self, now: Instant, request: RequestHead, body: Bytes) {
        self.reads.executed(self.execution.applied);
        // Only a later entry frees the bytes of executed reads, and in an idle group only a read
        // causes one.
        let is_idle = self.reads.is_idle(self.execution.applied);
        let bytes_max = if is_idle { usize::MAX } else { self.config.limits.window_bytes_max };
        if self.reads.add(Read { request, body, at: now }, bytes_max) {
            self.counters.direct_reads_received += 1;
        } else {
            self.counters.direct_reads_dropped_full += 1;
        }
    }

    /// As a follower: asks the leader for a place, if there are new reads and no question is in
    /// flight.
    pub(super) fn request_place(&mut self, now: Instant) {
        let is_answered = self.reads.asked.back().is_none_or(|last| now.since(last.since) >= ASK_AGAIN_AFTER);
        if self.reads.fresh.is_empty() || !is_answered {
            return;
        }
        let Some(leader) = self.consensus.leader().filter(|leader| *leader != self.config.me) else { return };
        let reads = &mut self.reads;
        reads.number += 1;
        let (number, fresh) = (reads.number, std::mem::take(&mut reads.fresh));
        reads.asked.push_back(Asked { question: number, since: now, reads: fresh });
        self.counters.read_indexes_requested += 1;
        let question = ReadIndex { process: self.config.feedback_epoch, number };
        self.send(leader.node(), self.consensus.term(), &Message::ReadIndex(question));
    }

    /// As the leader: notes a follower's question. It is answered when the next entry has been
    /// proposed.
    pub(super) fn handle_read_index(&mut self, from: MemberId, term: Term, question: ReadIndex) {
        if self.leading.is_none() || term != self.consensus.term() {
            self.counters.peer_messages_ignored_unexpected += 1;
            return;
        }
        // The answer to the last question of a process answers all earlier ones too.
        match self.reads.questions.iter_mut().find(|(asker, _)| *asker == from) {
            Some((_, last)) if last.process == question.process => last.number = last.number.max(question.number),
            Some((_, last)) => *last = question,
            None => self.reads.questions.push((from, question)),
        }
    }

    /// As the leader: gives the last entry of the log as a place to all followers that have asked,
    /// and to its own reads. `before` was the last index when the questions came, so a later entry
    /// is needed.
    pub(super) fn assign_places(&mut self, now: Instant, before: LogIndex) {
        if self.reads.fresh.is_empty() && self.reads.questions.is_empty() {
            return;
        }
        let is_stale = mutated!(ReadPlaceOfThePast);
        if self.consensus.log().last() == before && !is_stale {
            let is_one_in_flight = self.reads.proposed > self.consensus.commit();
            if is_one_in_flight || !self.propose_place(now) {
                return;
            }
        }
        let log = self.consensus.log();
        let index = if is_stale { self.consensus.commit() } else { log.last() };
        let Some(term) = log.term_at(index) else { return };
        let fresh = std::mem::take(&mut self.reads.fresh);
        self.reads.place((index, term), fresh);
        for (asker, ReadIndex { process, number }) in std::mem::take(&mut self.reads.questions) {
            self.reads.given = index;
            let place = ReadPlace { process, number, index, term };
            self.send(asker.node(), self.consensus.term(), &Message::ReadPlace(place));
        }
    }

    /// Proposes an entry without contents, if this leader may propose anything now. Returns whether
    /// it did and still leads.
    pub(super) fn propose_place(&mut self, now: Instant) -> bool {
        let (last, window) = (self.consensus.log().last(), self.config.limits.window_entries_max as u64);
        let may_propose = self.persistence.is_term_safe()
            && last - self.execution.applied < window
            && self.heard_quorum(now, self.config.timing.election_min());
        let Some(time) = self.leading.as_ref().map(|leading| leading.time(now)) else { return false };
        let entry = Entry { time, ..Entry::term_start() };
        let is_proposed = may_propose && self.consensus.propose(vec![AppendEntry { entry, body: None }]);
        if is_proposed {
            self.reads.proposed = last + 1;
            self.counters.entries_proposed_for_reads += 1;
            self.advance(now);
        }
        is_proposed && self.leading.is_some()
    }

    /// As a follower: takes the place that the leader has given.
    pub(super) fn handle_read_place(&mut self, place: &ReadPlace) {
        // The answer to a question of an earlier process of this node would be too old for the
        // reads of this process.
        if place.process != self.config.feedback_epoch && !mutated!(ReadPlaceOfAnyProcess) {
            self.counters.peer_messages_ignored_process_ended += 1;
            return;
        }
        while let Some(asked) = self.reads.asked.front()
            && asked.question <= place.number
        {
            let reads = self.reads.asked.pop_front().map_or_else(Vec::new, |asked| asked.reads);
            self.reads.place((place.index, place.term), reads);
        }
    }

    /// Gives the applier the reads whose entry it has already been given.
    pub(super) fn dispatch_reads(&mut self) {
        if self.reads.placed.is_empty() {
            return;
        }
        let behind = self.execution.dispatched;
        for placed in std::mem::take(&mut self.reads.placed) {
            if placed.index > behind {
                self.reads.placed.push(placed);
                continue;
            }
            // If another leader's entry is at that index, writes may have been acknowledged that
            // the leader asked did not know of. The reads need another place.
            if self.consensus.log().term_at(placed.index) != Some(placed.term) && !mutated!(ReadPlaceOfAnyTerm) {
                self.counters.direct_reads_displaced += placed.reads.len() as u64;
                self.reads.fresh.extend(placed.reads);
                continue;
            }
            for Read { request, body, at } in placed.reads {
                self.reads.dispatched.push_back(Dispatched { behind, key: request.key, bytes: body.len() });
                self.outbox.apply(Work::Query { request, body, received: at });
            }
        }
    }

    /// Removes old reads at every tick.
    pub(super) fn expire_reads(&mut self, now: Instant) {
        if self.reads.counts.total() > 0 {
            self.reads.executed(self.execution.applied);
            self.reads.expire(now - self.config.timing.order_age_max);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(at: u64) -> Read {
        Read { request: RequestHead::NONE, body: Bytes::from_static(b"12345678"), at: Instant::from_nanos(at) }
    }

    #[test]
    fn reads_count_towards_the_limit_until_they_are_executed_or_expired() {
        let mut reads = DirectReads::default();
        for at in 0..READS_MAX as u64 {
            assert!(reads.add(read(at), usize::MAX));
        }
        assert!(!reads.add(read(0), usize::MAX));
        reads.expire(Instant::from_nanos(24));
        assert_eq!(reads.fill().0, READS_MAX - 24);
        let fresh = std::mem::take(&mut reads.fresh);
        reads.dispatched.extend(fresh.iter().map(|_| Dispatched { behind: 7, key: 0, bytes: 8 }));
        reads.executed(7);
        assert_eq!(
            reads.fill().0,
            READS_MAX - 24,
            "only a later entry shows that the reads behind entry 7 are executed"
        );
        reads.executed(8);
        assert_eq!((reads.counts.total(), reads.bytes.total()), (0, 0));
        assert!(reads.add(read(1), 16) && reads.add(read(1), 16) && !reads.add(read(1), 16));
    }
}
