//! Changes on their way to the disk, and the messages that wait for them
//! (docs/internals/protocol/invariants.md#rafts-guarantees,
//! docs/internals/protocol/invariants.md#no-acknowledgement-without-the-body). [`crate::storage`]
//! describes the contract with the driver.
//!
//! Changes are collected while inputs are handled, and leave as one batch when the node settles.
//! The following wait for the driver's report that a batch is persisted.
//!
//! - Requests for votes, and replies to them, wait for the term and the vote.
//! - Acknowledgements wait for the term and for the entries.
//! - The leader's own count and the execution of entries wait for the entries, through Raft's
//!   persisted index.
//! - The PeerHello of this process waits for its start, and a PeerHelloAck for the start of the
//!   accepted process.
//!
//! Nothing else has to wait. A reply to a heartbeat and a rejection promise nothing that a restart
//! could break, because the leader of a term was elected by votes that were persisted.

use std::collections::VecDeque;

use super::wal::Wal;
use crate::consensus::Consensus;
use crate::id::{LogIndex, MemberId, NodeId, Term};
use crate::message::{Message, StateHash};
use crate::node::output::status::Queue;
use crate::node::output::{Outbox, Output};
use crate::storage::hashes::ConfirmedHashes;
use crate::storage::hashes::Outcome;
use crate::storage::starts::Starts;
use crate::storage::{HardState, PeerStorage, Persist, StoredRecord};

/// Maximum number of messages that wait until term and vote are persisted. Further messages are
/// dropped; elections send them again.
const PROMISES_MAX: usize = 256;

/// Changes that must be persisted, and messages that wait for that.
#[derive(Debug)]
pub(super) struct Persistence {
    durable: bool,
    /// Number of the last batch of changes that was given to the driver to persist.
    number: u64,
    /// Lowest log index whose entry was added or replaced since the last batch of writes went to
    /// the disk; `None` if there is none.
    changed: Option<LogIndex>,
    /// Members that this node has newly heard from, to be recorded in the next disk write. Each
    /// comes with its boot id, the random number that it drew when it started without data.
    boot_ids: Vec<(MemberId, u64)>,
    /// The history of the processes that were started on this node's data. It is held here until
    /// the current process persists it with its first write to the journal.
    starts: Starts,
    /// Sequence number of the disk write batch that records the latest process start, of this node
    /// or of another member. While that record still waits for a batch, this is the number of the
    /// next batch.
    start_in: u64,
    /// The current term and vote.
    hard_state: HardState,
    /// Number of the batch of storage writes that contains the current term and vote. If term or
    /// vote have changed since the last batch was handed to the storage, this is the number of the
    /// next batch.
    hard_state_in: u64,
    /// Number of the last batch that is persisted.
    persisted: u64,
    /// Sequence number of this process's last completed disk write that other nodes rely on, such
    /// as a vote or log entries. It is 0 if there has been no such write yet.
    promised: u64,
    /// Sequence numbers of the journal writes (batches) that are not persisted yet and on which
    /// other nodes will rely. Examples are those with a vote or log entries.
    promising: VecDeque<u64>,
    /// New information about how far each other member has written its own write-ahead log. This
    /// node saves it with its next disk write.
    peers: Vec<PeerStorage>,
    /// State hashes that a quorum has confirmed, to be persisted with the next batch.
    hashes: ConfirmedHashes,
    /// Whether the updates in `peers` and `hashes` have waited too long, and now need their own
    /// write to the write-ahead log. Normally they piggyback on the next write that happens anyway.
    is_overdue: bool,
    /// Whether the next write begins a fresh part of the journal, because the earlier part is
    /// damaged or its disk space is needed. See [`Persist::starts_afresh`].
    starts_afresh: bool,
    /// Records that the storage had lost and that the next batch writes again, with the index of
    /// the first one. `None` if the next batch is no repair.
    repaired: Option<(LogIndex, Vec<StoredRecord>)>,
    /// Batches with records that are not persisted yet.
    in_flight: VecDeque<Written>,
    /// Messages that must not be sent until the term and the vote are persisted.
    promises: VecDeque<Promise>,
}

/// The log records in the batch `number`: their first and last index, and the term of the last
/// record.
#[derive(Clone, Copy, Debug)]
struct Written {
    number: u64,
    first: LogIndex,
    last: LogIndex,
    term: Term,
}

/// A message that must not leave before a batch is persisted.
#[derive(Debug)]
struct Promise {
    after: u64,
    to: NodeId,
    term: Term,
    message: Message,
}

impl Persistence {
    /// Creates the tracker of pending disk writes for a node that is starting. `starts` lists the
    /// node's recent startups, and is the only data that has yet to be persisted. `number` is the
    /// sequence number of the last write batch in storage.
    pub(super) fn new(durable: bool, hard_state: HardState, number: u64, starts: Starts) -> Self {
        Self {
            durable,
            number,
            changed: None,
            boot_ids: Vec::new(),
            starts,
            start_in: number + u64::from(durable),
            hard_state,
            hard_state_in: 0,
            persisted: number,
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

    /// Returns the length and the limit of the queue of messages that wait until term and vote are
    /// persisted.
    pub(super) fn queue(&self) -> Queue {
        Queue::new(
            "messages that wait for the disk",
            self.promises.len(),
            PROMISES_MAX,
        )
    }

    /// Notes that the records from `index` on have changed.
    pub(super) fn changed_from(&mut self, index: LogIndex) {
        if self.durable {
            self.changed = Some(self.changed.map_or(index, |changed| changed.min(index)));
        }
    }

    /// Queues the boot id of `member` for the next write to disk, after the first message from that
    /// member has arrived. A boot id is a random number that identifies a member's storage, or its
    /// process if it has no disk.
    pub(super) fn heard_first(&mut self, member: MemberId, boot_id: u64) {
        if self.durable {
            self.boot_ids.push((member, boot_id));
        }
    }

    /// Notes that another member's process has started. The next batch written to the journal
    /// records this, and is written even if it has no other contents.
    pub(super) fn heard_start(&mut self, of: PeerStorage) {
        if self.durable && !mutated!(PeerHelloAckBeforeDisk) {
            PeerStorage::update(&mut self.peers, &[of]);
            self.start_in = self.number + 1;
        }
    }

    /// Whether every process start that this node knows of is durably recorded on its disk. That
    /// covers the starts of this node and of other members.
    pub(super) fn are_starts_safe(&self) -> bool {
        self.start_in <= self.persisted
    }

    /// Queues `news`, a record of how much data other members have stored, to be saved with this
    /// node's next log write. If an earlier such record or a state hash is still waiting, forces a
    /// write even if there is nothing else to store.
    pub(super) fn note_peers(&mut self, news: &[PeerStorage]) {
        if self.durable {
            self.is_overdue = !self.peers.is_empty() || !self.hashes.is_empty();
            PeerStorage::update(&mut self.peers, news);
        }
    }

    /// Queues two things for the write-ahead log: `hash`, a state hash that a quorum has confirmed,
    /// and `news`, the other members' reports of how much they have stored. Both are persisted with
    /// the next write, but do not trigger one.
    pub(super) fn note_hash(
        &mut self,
        (hash, outcome): (StateHash, Outcome),
        news: &[PeerStorage],
    ) {
        if self.durable {
            PeerStorage::update(&mut self.peers, news);
            self.hashes.push(hash, outcome);
        }
    }

    /// Makes a disk write due at once if hashes of the replicated state are waiting to be
    /// persisted. Called when the node is stopping.
    pub(super) fn hurry_hashes(&mut self) {
        self.is_overdue |= !self.hashes.is_empty();
    }

    /// Makes the next write begin a new section of the write-ahead log, stored separately from all
    /// earlier writes. This is used when the earlier section is damaged or its disk space is
    /// needed. The write happens even if there is nothing else to persist.
    pub(super) fn start_afresh(&mut self) {
        self.starts_afresh = true;
    }

    /// Adds `records`, which replace log entries that the disk has lost from the index `first` on,
    /// to the next batch of journal writes. Returns the number of that batch.
    pub(super) fn repair(&mut self, first: LogIndex, records: Vec<StoredRecord>) -> u64 {
        verify!(
            self.repaired.is_none() && self.changed.is_none(),
            "a batch has one run of records"
        );
        self.repaired = Some((first, records));
        self.number + 1
    }

    /// Number of the last batch of storage writes (log entries, term and vote) that has been
    /// persisted.
    pub(super) fn persisted(&self) -> u64 {
        self.persisted
    }

    pub(super) fn next_batch(&self) -> u64 {
        self.number + 1
    }

    /// Returns the sequence number of the last persisted write batch on which other nodes rely.
    /// This node must still have that batch after a restart. The result is 0 until this process has
    /// recorded its own start on disk.
    ///
    /// Members also persist each other's sequence numbers. A batch that contains only such numbers
    /// does not advance the result. Otherwise each of these batches would trigger another one on
    /// the other members, endlessly.
    pub(super) fn promised(&self) -> u64 {
        self.promised
    }

    /// Notes the current term and vote.
    pub(super) fn hard_state_is(&mut self, hard_state: HardState) {
        if self.hard_state != hard_state {
            let HardState { term, vote } = self.hard_state;
            let is_later = hard_state.term > term || hard_state.term == term && vote.is_none();
            assert!(
                is_later,
                "a node keeps its term and its vote: {hard_state:?} follows {:?}",
                self.hard_state
            );
            self.hard_state = hard_state;
            self.hard_state_in = self.number + 1;
        }
    }

    /// Notes that a snapshot has replaced the log, which is empty now. Reports about older records
    /// no longer matter.
    pub(super) fn log_replaced(&mut self) {
        self.changed = None;
        guard!("persisted-of-replaced-log", !self.in_flight.is_empty());
        self.in_flight.clear();
        self.await_new_base();
    }

    /// Holds back acknowledgements to the leader until the next write to the write-ahead log is
    /// durable, as after a change of term. That write records that the log now starts after a
    /// snapshot. Without the record, a node that restarts with a damaged snapshot would not notice
    /// that the snapshot is missing.
    pub(super) fn await_new_base(&mut self) {
        if self.durable {
            self.hard_state_in = self.number + 1;
        }
    }

    /// Whether the current term and vote are persisted. After a snapshot has replaced the log, the
    /// log's new start must be persisted too.
    pub(super) fn is_term_safe(&self) -> bool {
        self.hard_state_in <= self.persisted
    }

    /// Sends a message whose receiver will rely on this node's term or vote. The message is held
    /// back until the term and the vote are persisted, and dropped if too many messages are already
    /// waiting.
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

    /// Sends the queued votes and vote requests for which this node's term and vote have now been
    /// persisted. If `may_promise` is false, drops those messages instead.
    pub(super) fn release_promises(&mut self, may_promise: bool, out: &mut Outbox) {
        while self
            .promises
            .front()
            .is_some_and(|promise| promise.after <= self.persisted)
        {
            if let Some(Promise {
                to, term, message, ..
            }) = self
                .promises
                .pop_front()
                .filter(|_| !guard!("promise-by-stale-store", !may_promise))
            {
                out.send(to, term, &message);
            }
        }
    }

    /// Gives the driver all changes to persist, as one batch. `compacted` is the index and term up
    /// to which the journal may drop its entries, if that point has advanced.
    pub(super) fn persist(
        &mut self,
        raft: &Consensus,
        compacted: Option<(LogIndex, Term)>,
        wal: &mut Wal,
        out: &mut Outbox,
    ) {
        let number = self.number + 1;
        let hard_state = (self.hard_state_in == number).then_some(self.hard_state);
        let hard_state = hard_state.map(|hard_state| HardState {
            vote: hard_state.vote.filter(|_| !mutated!(VoteNotPersisted)),
            ..hard_state
        });
        let changed = self.changed.take();
        let boot_ids = std::mem::take(&mut self.boot_ids);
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
            "the journal drops only committed entries"
        );
        if let Some(term) = log.term_at(last).filter(|_| first <= last) {
            self.in_flight.push_back(Written {
                number,
                first,
                last,
                term,
            });
        }
        out.counters_mut().batches_persisted += 1;
        let starts_afresh = std::mem::take(&mut self.starts_afresh);
        let (first, records) = self.repaired.take().unwrap_or((first, records));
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

    /// Notes that the batches up to `number` are persisted. Returns the index up to which the log
    /// is persisted, and the term of that entry if it is known; `None` if no records were
    /// persisted.
    pub(super) fn persisted_up_to(&mut self, number: u64) -> Option<(LogIndex, Option<Term>)> {
        assert!(number <= self.number, "only existing batches are persisted");
        self.persisted = self.persisted.max(number);
        while let Some(promised) = self
            .promising
            .front()
            .copied()
            .filter(|batch| *batch <= number)
        {
            self.promising.pop_front();
            self.promised = promised;
        }
        let mut reached = None;
        while let Some(written) = self
            .in_flight
            .front()
            .copied()
            .filter(|written| written.number <= number)
        {
            self.in_flight.pop_front();
            reached = Some(written);
        }
        let Written { last, term, .. } = reached?;
        // A later batch may replace some of these records. They disappear from the disk before the
        // new ones are persisted.
        let replaced = self
            .in_flight
            .iter()
            .map(|written| written.first)
            .chain(self.changed)
            .min();
        match replaced {
            Some(first) if guard!("persisted-but-replaced", first <= last) => {
                Some((first - 1, None))
            }
            _ => Some((last, Some(term))),
        }
    }

    /// Checks the invariants of the numbered batches in which changes are written to disk. Batches
    /// must be persisted in order. A batch that is already persisted must not count as in flight,
    /// and no message may still be waiting for it.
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
            in_flight().is_sorted() && in_flight().all(|at| at > persisted),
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

    /// A node that has entered term 1, and written that as batch 1.
    fn in_new_term(parts: &mut Parts) -> Persistence {
        let mut persistence = Persistence::new(true, HardState::default(), 0, Starts::default());
        persistence.hard_state_is(HardState {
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
            &mut Wal::default(),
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
    fn nothing_is_promised_until_the_journal_knows_of_a_received_snapshot() {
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
        persistence.note_peers(&[PeerStorage {
            member: member(2),
            process: 1,
            stored: 9,
        }]);
        assert!(!write(&mut persistence, &mut parts));
        persistence.note_peers(&[]);
        assert!(write(&mut persistence, &mut parts));
        persistence.persisted_up_to(2);
        assert_eq!(persistence.promised(), 1);
    }

    #[test]
    fn a_hash_gets_one_batch_of_its_own_only_if_no_other_batch_takes_it() {
        for is_busy in [false, true] {
            let mut parts = Parts::new(|_| {});
            let mut persistence = in_new_term(&mut parts);
            persistence.note_hash(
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
                persistence.hard_state_is(HardState {
                    term: 2,
                    vote: None,
                });
            }
            assert_eq!(write(&mut persistence, &mut parts), is_busy);
            for writes in [!is_busy, false] {
                persistence.note_peers(&[]);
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
