//! Collects changes into batches for the write-ahead log (WAL). A node mustn't promise anything
//! that a crash could make it forget, so this module also holds back the messages that depend on a
//! batch.
//!
//! Changes accumulate while the node handles inputs, and then go to the driver as one batch (see
//! [`crate::storage`]). Until that batch is persisted:
//!
//! - Vote requests and replies wait for the term and vote.
//! - Acknowledgements wait for the term and the entries.
//! - Execution, and the leader counting itself towards a quorum, wait for the entries.
//! - A PeerHello waits for this process's start record, and a PeerHelloAck for the peer's.
//!
//! Heartbeat replies and rejections don't have to wait. They promise nothing that a restart could
//! break, because the votes that elected the leader are already persisted. See
//! docs/internals/protocol/invariants.md#rafts-guarantees.

use std::collections::VecDeque;

use super::wal::WalTracker;
use crate::consensus::Consensus;
use crate::id::{LogIndex, MemberId, NodeId, Term};
use crate::message::{Message, StateHash};
use crate::node::output::status::Queue;
use crate::node::output::{Outbox, Output};
use crate::storage::hashes::ConfirmedHashes;
use crate::storage::hashes::Outcome;
use crate::storage::starts::Starts;
use crate::storage::{HardState, PeerStorage, Persist, StoredRecord};

/// Excess messages are dropped, which is safe because elections are retried.
const HELD_MESSAGES_MAX: usize = 256;

#[derive(Debug)]
pub(super) struct Persistence {
    durable: bool,
    last_batch: u64,
    first_changed: Option<LogIndex>,
    pending_boot_ids: Vec<(MemberId, u64)>,
    /// This node's start history, until the first batch persists it.
    starts: Starts,
    /// The batch, possibly the next one, that records the latest process start of any member.
    start_batch: u64,
    hard_state: HardState,
    hard_state_batch: u64,
    persisted_batch: u64,
    promised_batch: u64,
    promise_batches: VecDeque<u64>,
    pending_peer_updates: Vec<PeerStorage>,
    pending_hashes: ConfirmedHashes,
    /// Whether pending peer updates and hashes have waited too long to piggyback on another write.
    is_overdue: bool,
    needs_new_segment: bool,
    is_by_sole_member: bool,
    pending_repair: Option<RepairedRecords>,
    in_flight: VecDeque<BatchRange>,
    held_messages: VecDeque<HeldMessage>,
}

#[derive(Clone, Copy, Debug)]
struct BatchRange {
    number: u64,
    first: LogIndex,
    last: LogIndex,
    term: Term,
}

#[derive(Debug)]
struct HeldMessage {
    required_batch: u64,
    to: NodeId,
    term: Term,
    message: Message,
}

#[derive(Debug)]
struct RepairedRecords {
    first: LogIndex,
    records: Vec<StoredRecord>,
}

/// The last entry of the log that is persisted.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PersistedEnd {
    pub(super) index: LogIndex,
    /// `None` if the term has to be looked up in the log.
    pub(super) term: Option<Term>,
}

impl Persistence {
    pub(super) fn new(
        durable: bool,
        hard_state: HardState,
        last_batch: u64,
        starts: Starts,
    ) -> Self {
        Self {
            durable,
            last_batch,
            first_changed: None,
            pending_boot_ids: Vec::new(),
            starts,
            // A durable node's next batch records its own start.
            start_batch: last_batch + u64::from(durable),
            hard_state,
            hard_state_batch: 0,
            persisted_batch: last_batch,
            promised_batch: 0,
            promise_batches: VecDeque::new(),
            pending_peer_updates: Vec::new(),
            pending_hashes: ConfirmedHashes::default(),
            is_overdue: false,
            needs_new_segment: false,
            is_by_sole_member: false,
            pending_repair: None,
            in_flight: VecDeque::new(),
            held_messages: VecDeque::new(),
        }
    }

    pub(super) fn queue(&self) -> Queue {
        Queue::new(
            "messages that wait for the disk",
            self.held_messages.len(),
            HELD_MESSAGES_MAX,
        )
    }

    pub(super) fn mark_changed_from(&mut self, index: LogIndex) {
        if self.durable {
            self.first_changed = Some(
                self.first_changed
                    .map_or(index, |changed| changed.min(index)),
            );
        }
    }

    pub(super) fn record_boot_id(&mut self, member: MemberId, boot_id: u64) {
        if self.durable {
            self.pending_boot_ids.push((member, boot_id));
        }
    }

    pub(super) fn record_peer_start(&mut self, peer: PeerStorage) {
        if self.durable && !mutated!(PeerHelloAckBeforeDisk) {
            PeerStorage::update(&mut self.pending_peer_updates, &[peer]);
            self.start_batch = self.last_batch + 1;
        }
    }

    pub(super) fn are_starts_persisted(&self) -> bool {
        self.start_batch <= self.persisted_batch
    }

    /// Queues updates on what peers have stored. They piggyback on the next batch, unless earlier
    /// updates or hashes are still waiting, which forces a write.
    pub(super) fn queue_peer_updates(&mut self, updates: &[PeerStorage]) {
        if self.durable {
            self.is_overdue =
                !self.pending_peer_updates.is_empty() || !self.pending_hashes.is_empty();
            PeerStorage::update(&mut self.pending_peer_updates, updates);
        }
    }

    pub(super) fn queue_hash(
        &mut self,
        (hash, outcome): (StateHash, Outcome),
        updates: &[PeerStorage],
    ) {
        if self.durable {
            PeerStorage::update(&mut self.pending_peer_updates, updates);
            self.pending_hashes.push(hash, outcome);
        }
    }

    pub(super) fn flush_hashes(&mut self) {
        self.is_overdue |= !self.pending_hashes.is_empty();
    }

    pub(super) fn sync_as_sole_member(&mut self) {
        self.is_by_sole_member = true;
    }

    pub(super) fn start_new_segment(&mut self) {
        self.needs_new_segment = true;
    }

    /// Returns the number of the batch that will hold `records`.
    pub(super) fn repair(&mut self, first: LogIndex, records: Vec<StoredRecord>) -> u64 {
        verify!(
            self.pending_repair.is_none() && self.first_changed.is_none(),
            "a batch has one run of records"
        );
        self.pending_repair = Some(RepairedRecords { first, records });
        self.last_batch + 1
    }

    pub(super) fn persisted_batch(&self) -> u64 {
        self.persisted_batch
    }

    pub(super) fn next_batch(&self) -> u64 {
        self.last_batch + 1
    }

    /// Returns the last persisted batch that other nodes rely on, or 0 until this process's start
    /// is persisted.
    ///
    /// Members persist each other's batch numbers. A batch that contains only such numbers doesn't
    /// count, or members would trigger each other's writes endlessly.
    pub(super) fn promised_batch(&self) -> u64 {
        self.promised_batch
    }

    /// Queues a new term or vote for the next batch.
    ///
    /// Panics if the term decreases or a vote changes.
    pub(super) fn set_hard_state(&mut self, hard_state: HardState) {
        if self.hard_state == hard_state {
            return;
        }

        let HardState { term, vote } = self.hard_state;
        let is_first_vote = hard_state.term == term && vote.is_none();
        assert!(
            hard_state.term > term || is_first_vote,
            "a node keeps its term and its vote: {hard_state:?} follows {:?}",
            self.hard_state
        );

        self.hard_state = hard_state;
        self.hard_state_batch = self.last_batch + 1;
    }

    pub(super) fn handle_log_replaced(&mut self) {
        self.first_changed = None;
        // The batches in flight hold entries of the old log. Their completion must not mark the
        // same indexes of the new log as persisted.
        guard!("persisted-of-replaced-log", !self.in_flight.is_empty());
        self.in_flight.clear();
        self.await_new_base();
    }

    /// Delays acknowledgements, as a term change does, until the next batch records the log's new
    /// base. Without that record, a node that restarts with a damaged snapshot wouldn't notice the
    /// loss.
    pub(super) fn await_new_base(&mut self) {
        if self.durable {
            self.hard_state_batch = self.last_batch + 1;
        }
    }

    pub(super) fn is_term_persisted(&self) -> bool {
        self.hard_state_batch <= self.persisted_batch
    }

    pub(super) fn send_when_persisted(
        &mut self,
        to: NodeId,
        term: Term,
        message: Message,
        out: &mut Outbox,
    ) {
        // If a vote left before it was stored, we could crash, forget it, and vote for a second
        // candidate in the same term.
        if self.is_term_persisted() || mutated!(PromiseBeforeDisk) {
            out.send(to, term, &message);
        } else if self.held_messages.len() < HELD_MESSAGES_MAX {
            guard!("promise-before-disk");
            self.held_messages.push_back(HeldMessage {
                required_batch: self.hard_state_batch,
                to,
                term,
                message,
            });
        } else {
            out.counters_mut().votes_dropped += 1;
        }
    }

    /// Drops the held messages instead of sending them if `may_promise` is false.
    pub(super) fn release_promises(&mut self, may_promise: bool, out: &mut Outbox) {
        while let Some(next) = self.held_messages.front()
            && next.required_batch <= self.persisted_batch
        {
            if let Some(promise) = self.held_messages.pop_front()
                && !guard!("promise-by-stale-store", !may_promise)
            {
                out.send(promise.to, promise.term, &promise.message);
            }
        }
    }

    /// Hands the pending changes to the driver as one batch, unless none of them requires a write.
    pub(super) fn persist(
        &mut self,
        raft: &Consensus,
        compacted: Option<(LogIndex, Term)>,
        wal: &mut WalTracker,
        out: &mut Outbox,
    ) {
        let number = self.last_batch + 1;
        let mut hard_state = (self.hard_state_batch == number).then_some(self.hard_state);
        if let Some(state) = &mut hard_state
            && state.vote.is_some()
            && mutated!(VoteNotPersisted)
        {
            state.vote = None;
        }
        let changed = self.first_changed.take();
        let boot_ids = std::mem::take(&mut self.pending_boot_ids);

        // A promise is a change that other nodes will rely on.
        let is_promise = hard_state.is_some()
            || changed.is_some()
            || !boot_ids.is_empty()
            || self.start_batch == number;
        let is_repair = self.pending_repair.is_some();
        let follows_checkpoint = wal.take_new_checkpoint();
        let is_due = self.is_overdue || self.needs_new_segment || follows_checkpoint;
        // Peer updates and hashes alone aren't worth a sync. They wait for the next batch, or until
        // they are overdue.
        if !is_promise && !is_repair && compacted.is_none() && !is_due {
            return;
        }

        self.last_batch = number;
        self.is_overdue = false;
        let peers = std::mem::take(&mut self.pending_peer_updates);
        let starts = std::mem::take(&mut self.starts);
        let hashes = std::mem::take(&mut self.pending_hashes);

        let log = raft.log();
        let last = log.last();
        let first = changed.unwrap_or(last + 1);
        let mut records = Vec::new();
        for record in (first..=last).filter_map(|index| log.get(index)) {
            wal.append(record);
            records.push(record.into());
        }
        if is_promise {
            self.promise_batches.push_back(number);
        }

        verify!(
            records.is_empty() || compacted.is_none_or(|(index, _)| index < first),
            "a batch never compacts its own records"
        );
        assert_eq!(
            records.len() as u64,
            last + 1 - first,
            "the log keeps records until they are persisted"
        );
        verify!(
            log.last_term() <= self.hard_state.term,
            "no entry is stored before its term"
        );
        verify!(
            compacted.is_none_or(|(index, _)| index <= raft.commit()),
            "the WAL drops only committed entries"
        );

        if first <= last
            && let Some(term) = log.term_at(last)
        {
            self.in_flight.push_back(BatchRange {
                number,
                first,
                last,
                term,
            });
        }

        out.counters_mut().batches_persisted += 1;
        let starts_afresh = std::mem::take(&mut self.needs_new_segment);
        let (first, records) = match self.pending_repair.take() {
            Some(repaired) => (repaired.first, repaired.records),
            None => (first, records),
        };
        let batch = Persist {
            number,
            hard_state,
            boot_ids,
            peers,
            starts,
            hashes,
            compacted,
            isolates_damage: starts_afresh,
            follows_checkpoint,
            is_by_sole_member: std::mem::take(&mut self.is_by_sole_member),
            is_repair,
            first,
            records,
        };
        out.push(Output::Persist(batch));
    }

    /// Returns how far the log is now persisted, if the batches up to `number` contained records.
    pub(super) fn mark_persisted(&mut self, number: u64) -> Option<PersistedEnd> {
        assert!(
            number <= self.last_batch,
            "only existing batches are persisted"
        );
        self.persisted_batch = self.persisted_batch.max(number);

        while let Some(&batch) = self.promise_batches.front()
            && batch <= number
        {
            self.promise_batches.pop_front();
            self.promised_batch = batch;
        }

        let mut last_written = None;
        while let Some(&written) = self.in_flight.front()
            && written.number <= number
        {
            self.in_flight.pop_front();
            last_written = Some(written);
        }
        let BatchRange { last, term, .. } = last_written?;

        // A later batch may replace some of these records, and they vanish from the disk before
        // their replacements are persisted.
        let first_rewritten = self
            .in_flight
            .iter()
            .map(|written| written.first)
            .chain(self.first_changed)
            .min();
        match first_rewritten {
            Some(first) if guard!("persisted-but-replaced", first <= last) => Some(PersistedEnd {
                index: first - 1,
                term: None,
            }),
            _ => Some(PersistedEnd {
                index: last,
                term: Some(term),
            }),
        }
    }

    pub(super) fn check(&self) -> Result<(), String> {
        let Self {
            promised_batch: promised,
            persisted_batch: persisted,
            last_batch: number,
            ..
        } = *self;
        invariant!(
            promised <= persisted && persisted <= number,
            "batches {promised}, {persisted}, {number} are not in order"
        );

        let in_flight = || self.in_flight.iter().map(|written| written.number);
        invariant!(
            in_flight().is_sorted() && in_flight().all(|batch| batch > persisted),
            "a persisted batch counts as in flight"
        );
        invariant!(
            self.held_messages
                .iter()
                .all(|promise| promise.required_batch > persisted),
            "a vote waits for a persisted batch"
        );
        invariant!(
            self.durable || number == 0,
            "a node without a disk has written batch {number}"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::fixture::*;

    /// Enters term 1, and writes that as batch 1.
    fn in_new_term(parts: &mut Parts) -> Persistence {
        let mut persistence = Persistence::new(true, HardState::default(), 0, Starts::default());
        persistence.set_hard_state(HardState {
            term: 1,
            vote: None,
        });
        write(&mut persistence, parts);
        persistence
    }

    /// Returns whether a batch was written.
    fn write(persistence: &mut Persistence, parts: &mut Parts) -> bool {
        persistence.persist(
            parts.replica.raft(),
            None,
            &mut WalTracker::default(),
            &mut parts.out,
        );
        !parts.outputs().is_empty()
    }

    #[test]
    fn votes_at_the_limit_and_one_past_it_and_a_stale_store_sends_none() {
        for (may_promise, sent) in [(true, HELD_MESSAGES_MAX), (false, 0)] {
            let mut parts = Parts::new(|_| {});
            let mut persistence = in_new_term(&mut parts);
            for _ in 0..=HELD_MESSAGES_MAX {
                persistence.send_when_persisted(
                    NodeId(2),
                    1,
                    Message::Vote(vote(false)),
                    &mut parts.out,
                );
            }
            persistence.mark_persisted(1);
            persistence.release_promises(may_promise, &mut parts.out);
            assert_eq!(
                (parts.sent().len(), parts.out.counters().votes_dropped),
                (sent, 1)
            );
        }
    }

    #[test]
    fn nothing_is_promised_until_the_wal_knows_of_a_received_snapshot() {
        let mut parts = Parts::following(|_| {});
        let mut persistence = in_new_term(&mut parts);
        persistence.mark_persisted(1);
        persistence.handle_log_replaced();
        assert!(write(&mut persistence, &mut parts) && !persistence.is_term_persisted());
        persistence.mark_persisted(2);
        assert!(persistence.is_term_persisted());
    }

    #[test]
    fn records_that_a_later_batch_replaces_do_not_count_as_persisted() {
        for (changed, index, term) in [(4, 3, Some(1)), (3, 2, None)] {
            let mut parts = Parts::following(|_| {});
            let mut persistence = in_new_term(&mut parts);
            parts.extend(blanks(3));
            persistence.mark_changed_from(1);
            write(&mut persistence, &mut parts);
            persistence.mark_changed_from(changed);
            assert_eq!(
                persistence.mark_persisted(2),
                Some(PersistedEnd { index, term })
            );
        }
    }

    #[test]
    fn records_of_a_log_that_a_snapshot_has_replaced_do_not_count_as_persisted() {
        let mut parts = Parts::following(|_| {});
        let mut persistence = in_new_term(&mut parts);
        parts.extend(blanks(3));
        persistence.mark_changed_from(1);
        write(&mut persistence, &mut parts);
        persistence.handle_log_replaced();
        assert_eq!(persistence.mark_persisted(2), None);
    }

    #[test]
    fn news_about_other_members_wait_one_round_and_promise_nothing() {
        let mut parts = Parts::new(|_| {});
        let mut persistence = in_new_term(&mut parts);
        persistence.queue_peer_updates(&[PeerStorage {
            member: member(2),
            process: 1,
            stored: 9,
        }]);
        assert!(!write(&mut persistence, &mut parts));
        persistence.queue_peer_updates(&[]);
        assert!(write(&mut persistence, &mut parts));
        persistence.mark_persisted(2);
        assert_eq!(persistence.promised_batch(), 1);
    }

    #[test]
    fn a_hash_gets_one_batch_of_its_own_only_if_no_other_batch_takes_it() {
        for is_busy in [false, true] {
            let mut parts = Parts::new(|_| {});
            let mut persistence = in_new_term(&mut parts);
            persistence.queue_hash(
                (
                    StateHash {
                        index: 1,
                        ..StateHash::default()
                    },
                    Outcome::Confirmed,
                ),
                &[],
            );
            if is_busy {
                persistence.set_hard_state(HardState {
                    term: 2,
                    vote: None,
                });
            }
            assert_eq!(write(&mut persistence, &mut parts), is_busy);
            for writes in [!is_busy, false] {
                persistence.queue_peer_updates(&[]);
                assert_eq!(write(&mut persistence, &mut parts), writes);
            }
        }
    }

    #[test]
    fn check_finds_a_vote_that_waits_for_a_persisted_batch() {
        let mut parts = Parts::new(|_| {});
        let mut persistence = in_new_term(&mut parts);
        persistence.send_when_persisted(NodeId(2), 1, Message::Vote(vote(false)), &mut parts.out);
        assert_eq!(persistence.check(), Ok(()));
        persistence.mark_persisted(1);
        assert_broken(persistence.check(), "a vote waits");
    }
}
