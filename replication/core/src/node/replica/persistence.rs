//! Batches changes for the WAL, and holds back the messages that depend on them.
//!
//! Changes accumulate while the node handles inputs, and then go to the driver as one batch (see
//! [`crate::storage`]). Until that batch is persisted:
//!
//! - Vote requests and replies wait for the term and vote.
//! - Acknowledgements wait for the term and the entries.
//! - Execution, and the leader counting itself towards a quorum, wait for the entries.
//! - A PeerHello waits for this process's start record, and a PeerHelloAck for the peer's.
//!
//! Heartbeat replies and rejections needn't wait. They promise nothing that a restart could break,
//! because the leader was elected by persisted votes. See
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
const PROMISES_MAX: usize = 256;

#[derive(Debug)]
pub(super) struct Persistence {
    durable: bool,
    number: u64,
    changed: Option<LogIndex>,
    boot_ids: Vec<(MemberId, u64)>,
    /// This node's start history, until the first batch persists it.
    starts: Starts,
    /// The batch, possibly the next one, that records the latest process start of any member.
    start_in: u64,
    hard_state: HardState,
    hard_state_in: u64,
    persisted: u64,
    promised: u64,
    promising: VecDeque<u64>,
    peers: Vec<PeerStorage>,
    hashes: ConfirmedHashes,
    /// Whether `peers` and `hashes` have waited too long to piggyback on another write.
    is_overdue: bool,
    starts_afresh: bool,
    repaired: Option<RepairedRecords>,
    in_flight: VecDeque<Written>,
    promises: VecDeque<Promise>,
}

#[derive(Clone, Copy, Debug)]
struct Written {
    number: u64,
    first: LogIndex,
    last: LogIndex,
    term: Term,
}

#[derive(Debug)]
struct Promise {
    after: u64,
    to: NodeId,
    term: Term,
    message: Message,
}

#[derive(Debug)]
struct RepairedRecords {
    first: LogIndex,
    records: Vec<StoredRecord>,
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
            number: last_batch,
            changed: None,
            boot_ids: Vec::new(),
            starts,
            start_in: last_batch + u64::from(durable),
            hard_state,
            hard_state_in: 0,
            persisted: last_batch,
            promised: 0,
            promising: VecDeque::new(),
            peers: Vec::new(),
            hashes: ConfirmedHashes::default(),
            is_overdue: false,
            starts_afresh: false,
            repaired: None,
            in_flight: VecDeque::new(),
            promises: VecDeque::new(),
        }
    }

    pub(super) fn queue(&self) -> Queue {
        Queue::new(
            "messages that wait for the disk",
            self.promises.len(),
            PROMISES_MAX,
        )
    }

    pub(super) fn changed_from(&mut self, index: LogIndex) {
        if self.durable {
            self.changed = Some(self.changed.map_or(index, |changed| changed.min(index)));
        }
    }

    pub(super) fn record_boot_id(&mut self, member: MemberId, boot_id: u64) {
        if self.durable {
            self.boot_ids.push((member, boot_id));
        }
    }

    /// Records that a peer's process has started, which forces a write.
    pub(super) fn record_peer_start(&mut self, peer: PeerStorage) {
        if self.durable && !mutated!(PeerHelloAckBeforeDisk) {
            PeerStorage::update(&mut self.peers, &[peer]);
            self.start_in = self.number + 1;
        }
    }

    pub(super) fn are_starts_safe(&self) -> bool {
        self.start_in <= self.persisted
    }

    /// Queues updates on what peers have stored. They piggyback on the next batch, unless earlier
    /// updates or hashes are still waiting, which forces a write.
    pub(super) fn queue_peer_updates(&mut self, updates: &[PeerStorage]) {
        if self.durable {
            self.is_overdue = !self.peers.is_empty() || !self.hashes.is_empty();
            PeerStorage::update(&mut self.peers, updates);
        }
    }

    /// Queues a confirmed hash and peer updates without forcing a write.
    pub(super) fn queue_hash(
        &mut self,
        (hash, outcome): (StateHash, Outcome),
        updates: &[PeerStorage],
    ) {
        if self.durable {
            PeerStorage::update(&mut self.peers, updates);
            self.hashes.push(hash, outcome);
        }
    }

    pub(super) fn hurry_hashes(&mut self) {
        self.is_overdue |= !self.hashes.is_empty();
    }

    pub(super) fn start_afresh(&mut self) {
        self.starts_afresh = true;
    }

    /// Adds lost `records` to the next batch, and returns its number.
    pub(super) fn repair(&mut self, first: LogIndex, records: Vec<StoredRecord>) -> u64 {
        verify!(
            self.repaired.is_none() && self.changed.is_none(),
            "a batch has one run of records"
        );
        self.repaired = Some(RepairedRecords { first, records });
        self.number + 1
    }

    pub(super) fn persisted(&self) -> u64 {
        self.persisted
    }

    pub(super) fn next_batch(&self) -> u64 {
        self.number + 1
    }

    /// Returns the last persisted batch that other nodes rely on, or 0 until this process's start
    /// is persisted.
    ///
    /// Members persist each other's batch numbers. A batch that contains only such numbers doesn't
    /// count, or members would trigger each other's writes endlessly.
    pub(super) fn promised(&self) -> u64 {
        self.promised
    }

    /// Queues a new term or vote for the next batch. Panics if the term decreases or a vote
    /// changes.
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
        self.hard_state_in = self.number + 1;
    }

    pub(super) fn log_replaced(&mut self) {
        self.changed = None;
        guard!("persisted-of-replaced-log", !self.in_flight.is_empty());
        self.in_flight.clear();
        self.await_new_base();
    }

    /// Delays acknowledgements, as a term change does, until the next batch records the log's new
    /// base. Without that record, a node that restarts with a damaged snapshot wouldn't notice the
    /// loss.
    pub(super) fn await_new_base(&mut self) {
        if self.durable {
            self.hard_state_in = self.number + 1;
        }
    }

    pub(super) fn is_term_safe(&self) -> bool {
        self.hard_state_in <= self.persisted
    }

    pub(super) fn promise(&mut self, to: NodeId, term: Term, message: Message, out: &mut Outbox) {
        if self.is_term_safe() || mutated!(PromiseBeforeDisk) {
            out.send(to, term, &message);
        } else if self.promises.len() < PROMISES_MAX {
            guard!("promise-before-disk");
            self.promises.push_back(Promise {
                after: self.hard_state_in,
                to,
                term,
                message,
            });
        } else {
            out.counters_mut().votes_dropped += 1;
        }
    }

    /// Sends the held messages whose batch is now persisted, or drops them if `may_promise` is
    /// false.
    pub(super) fn release_promises(&mut self, may_promise: bool, out: &mut Outbox) {
        while let Some(next) = self.promises.front()
            && next.after <= self.persisted
        {
            if let Some(promise) = self.promises.pop_front()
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
        let number = self.number + 1;
        let mut hard_state = (self.hard_state_in == number).then_some(self.hard_state);
        if let Some(state) = &mut hard_state
            && state.vote.is_some()
            && mutated!(VoteNotPersisted)
        {
            state.vote = None;
        }
        let changed = self.changed.take();
        let boot_ids = std::mem::take(&mut self.boot_ids);

        // A promise is a change that other nodes will rely on.
        let is_promise = hard_state.is_some()
            || changed.is_some()
            || !boot_ids.is_empty()
            || self.start_in == number;
        let is_repair = self.repaired.is_some();
        let follows_checkpoint = wal.take_new_checkpoint();
        let is_due = self.is_overdue || self.starts_afresh || follows_checkpoint;
        if !is_promise && !is_repair && compacted.is_none() && !is_due {
            return;
        }

        self.number = number;
        self.is_overdue = false;
        let peers = std::mem::take(&mut self.peers);
        let starts = std::mem::take(&mut self.starts);
        let hashes = std::mem::take(&mut self.hashes);

        let log = raft.log();
        let last = log.last();
        let first = changed.unwrap_or(last + 1);
        let mut records = Vec::new();
        for record in (first..=last).filter_map(|index| log.get(index)) {
            wal.append(record);
            records.push(record.into());
        }
        if is_promise {
            self.promising.push_back(number);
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
            self.in_flight.push_back(Written {
                number,
                first,
                last,
                term,
            });
        }

        out.counters_mut().batches_persisted += 1;
        let starts_afresh = std::mem::take(&mut self.starts_afresh);
        let (first, records) = match self.repaired.take() {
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
            starts_afresh,
            follows_checkpoint,
            is_repair,
            first,
            records,
        };
        out.push(Output::Persist(batch));
    }

    /// Marks the batches up to `number` as persisted. If they contained records, returns the log's
    /// new persisted index and, if known, its term.
    pub(super) fn persisted_up_to(&mut self, number: u64) -> Option<(LogIndex, Option<Term>)> {
        assert!(number <= self.number, "only existing batches are persisted");
        self.persisted = self.persisted.max(number);

        while let Some(&batch) = self.promising.front()
            && batch <= number
        {
            self.promising.pop_front();
            self.promised = batch;
        }

        let mut last_written = None;
        while let Some(&written) = self.in_flight.front()
            && written.number <= number
        {
            self.in_flight.pop_front();
            last_written = Some(written);
        }
        let Written { last, term, .. } = last_written?;

        // A later batch may replace some of these records, and they vanish from the disk before
        // their replacements are persisted.
        let first_rewritten = self
            .in_flight
            .iter()
            .map(|written| written.first)
            .chain(self.changed)
            .min();
        match first_rewritten {
            Some(first) if guard!("persisted-but-replaced", first <= last) => {
                Some((first - 1, None))
            }
            _ => Some((last, Some(term))),
        }
    }

    pub(super) fn check(&self) -> Result<(), String> {
        let Self {
            promised,
            persisted,
            number,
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
            self.promises
                .iter()
                .all(|promise| promise.after > persisted),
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
        for (may_promise, sent) in [(true, PROMISES_MAX), (false, 0)] {
            let mut parts = Parts::new(|_| {});
            let mut persistence = in_new_term(&mut parts);
            for _ in 0..=PROMISES_MAX {
                persistence.promise(NodeId(2), 1, Message::Vote(vote(false)), &mut parts.out);
            }
            persistence.persisted_up_to(1);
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
        persistence.persisted_up_to(1);
        persistence.log_replaced();
        assert!(write(&mut persistence, &mut parts) && !persistence.is_term_safe());
        persistence.persisted_up_to(2);
        assert!(persistence.is_term_safe());
    }

    #[test]
    fn records_that_a_later_batch_replaces_do_not_count_as_persisted() {
        for (changed, reached) in [(4, (3, Some(1))), (3, (2, None))] {
            let mut parts = Parts::following(|_| {});
            let mut persistence = in_new_term(&mut parts);
            parts.extend(blanks(3));
            persistence.changed_from(1);
            write(&mut persistence, &mut parts);
            persistence.changed_from(changed);
            assert_eq!(persistence.persisted_up_to(2), Some(reached));
        }
    }

    #[test]
    fn records_of_a_log_that_a_snapshot_has_replaced_do_not_count_as_persisted() {
        let mut parts = Parts::following(|_| {});
        let mut persistence = in_new_term(&mut parts);
        parts.extend(blanks(3));
        persistence.changed_from(1);
        write(&mut persistence, &mut parts);
        persistence.log_replaced();
        assert_eq!(persistence.persisted_up_to(2), None);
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
        persistence.persisted_up_to(2);
        assert_eq!(persistence.promised(), 1);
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
        persistence.promise(NodeId(2), 1, Message::Vote(vote(false)), &mut parts.out);
        assert_eq!(persistence.check(), Ok(()));
        persistence.persisted_up_to(1);
        assert_broken(persistence.check(), "a vote waits");
    }
}
