//! The replica: Raft with its log, and the persistence of both
//! (docs/internals/protocol/invariants.md#rafts-guarantees,
//! docs/internals/protocol/invariants.md#no-acknowledgement-without-the-body,
//! docs/internals/protocol/raft-crate.md).
//!
//! Other parts read Raft through [`Replica::raft`], and may raise its commit index. Anything else
//! that changes Raft is a *step* ([`Replica::step`], [`Replica::propose`]). After each step the
//! node carries out the results, before the next one:
//!
//! 1. [`Replica::store`] joins new entries with their bodies and puts them into the log.
//! 2. [`Replica::translate`] sends each message of Raft, or returns it as a [`Duty`] of the role.
//! 3. [`Replica::take_role_change`] tells whether term or role have changed.
//!
//! [`Replica::check`] fails if a step was left unfinished.
//!
//! The replica knows nothing of snapshots. It counts what it writes in a [`Wal`], and is told how
//! far to compact the journal. [`log_reader`] reads old entries back.

pub(super) mod log_reader;
mod persistence;
pub(super) mod wal;

use std::sync::Arc;

use r2p2::Instant;
use raft::eraftpb::{Message as RaftMessage, MessageType};

use self::persistence::Persistence;
use self::wal::Wal;
use crate::config::NodeConfig;
use crate::consensus::{Consensus, Role, Unstable};
use crate::id::{LogIndex, MemberId, NodeId, Term};
use crate::log::entry::EntryKind;
use crate::log::{Log, LogRecord, Retention};
use crate::message::{AppendAck, AppendEntry, Message, Reject, StateHash, Vote, VoteReply};
use crate::node::output::Outbox;
use crate::node::output::status::Queue;
use crate::node::requests::bodies::Bodies;
use crate::node::requests::execution::Execution;
use crate::storage::hashes::Outcome;
use crate::storage::starts::Starts;
use crate::storage::{HardState, PeerStorage, StoredRecord};

/// Raft with its log and its persistence.
pub(super) struct Replica {
    config: Arc<NodeConfig>,
    raft: Consensus,
    persistence: Persistence,
    /// Term and role at the last change of either.
    last_role: (Term, Role),
    /// Whether Raft has adopted another membership since the last call of `take_membership_change`.
    has_new_membership: bool,
    /// Whether a settings or membership entry was appended, or entries were replaced, since the
    /// last call of `take_membership_change`.
    has_rare_entries: bool,
}

/// A message that the `raft` crate wants to send, and that the node's leader or follower component
/// builds and sends itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Duty {
    /// The leader asks a follower whether its log matches at `prev`.
    Probe { to: MemberId, prev: LogIndex },
    /// The leader sends a heartbeat to all followers.
    Heartbeat,
    /// The follower acknowledges its log to the leader.
    Acknowledge,
    /// The follower answers a heartbeat.
    AnswerHeartbeat,
    /// The follower rejects an Append.
    Reject {
        to: NodeId,
        term: Term,
        reject: Reject,
    },
}

impl Replica {
    /// Creates a follower with a log restored from disk. `hard_state` is the stored Raft state, and
    /// `number` is the number of the last stored journal batch. `starts`, the record of the
    /// processes that have written this node's data, is persisted with the next batch.
    pub(super) fn new(
        config: &Arc<NodeConfig>,
        log: Log,
        hard_state: HardState,
        number: u64,
        starts: Starts,
    ) -> Self {
        let raft = Consensus::new(config, log);
        let mut persistence = Persistence::new(config.durable, hard_state, number, starts);
        if config.durable {
            // The term of the snapshot may be later than the stored one.
            persistence.hard_state_is(raft.hard_state());
        }
        Self {
            config: Arc::clone(config),
            last_role: (raft.term(), Role::Follower),
            has_new_membership: false,
            has_rare_entries: false,
            raft,
            persistence,
        }
    }

    /// Creates the Raft state machine anew from `log`, after the node has repaired its damaged log.
    /// Raft must not have processed any input before this call.
    pub(super) fn resume(&mut self, log: Log) {
        self.raft = Consensus::new(&self.config, log);
        self.persistence.hard_state_is(self.raft.hard_state());
        self.last_role = (self.raft.term(), Role::Follower);
    }

    /// The Raft state: term, role, log and commit index.
    pub(super) fn raft(&self) -> &Consensus {
        &self.raft
    }

    /// Calls `step` with mutable access to the Raft state. Afterwards the caller must store Raft's
    /// new entries, send its messages and handle any role change; see the [module](self).
    pub(super) fn step(&mut self, step: impl FnOnce(&mut Consensus)) {
        step(&mut self.raft);
    }

    /// Proposes entries, and returns whether Raft has accepted them. This counts as a Raft step,
    /// whose results the caller must carry out.
    #[must_use]
    pub(super) fn propose(&mut self, entries: Vec<AppendEntry>) -> bool {
        self.raft.propose(entries)
    }

    /// Stores the new log entries that Raft's last step has produced. Returns Raft's outgoing
    /// messages, which the caller passes to [`Self::translate`].
    #[must_use]
    pub(super) fn store(
        &mut self,
        now: Instant,
        bodies: &mut Bodies,
        execution: &mut Execution,
        out: &mut Outbox,
    ) -> Vec<RaftMessage> {
        if let Some(unstable) = self.raft.take_unstable() {
            self.store_entries(now, unstable, bodies, execution, out);
        }
        if self.config.durable {
            self.persistence.hard_state_is(self.raft.hard_state());
        }
        if !self.config.durable || self.raft.is_leader() && mutated!(LeaderCountsBeforeDisk) {
            // Without a disk an entry counts as persisted when the log has it.
            let last = self.raft.log().last();
            if last > self.raft.persisted()
                && let Some(term) = self.raft.log().term_at(last)
            {
                self.raft.persisted_up_to(last, term);
            }
        }
        self.raft.take_messages()
    }

    /// Appends the new entries from Raft to the log, after truncating any existing entries that
    /// conflict with them.
    fn store_entries(
        &mut self,
        now: Instant,
        Unstable {
            first,
            term,
            entries,
        }: Unstable,
        bodies: &mut Bodies,
        execution: &mut Execution,
        out: &mut Outbox,
    ) {
        verify!(first <= self.raft.log().last() + 1, "a log has no gaps");
        verify!(
            self.raft.log().term_at(first) != Some(term),
            "only a conflicting entry is replaced"
        );
        let replaces = first <= self.raft.log().last();
        let may_change_members = replaces
            || entries
                .iter()
                .any(|item| item.entry.kind == EntryKind::Membership);
        self.has_rare_entries |= may_change_members
            || entries
                .iter()
                .any(|item| item.entry.kind == EntryKind::Settings);
        if replaces && !mutated!(TruncationSkipped) {
            execution.replace_from(first);
            for record in self.raft.log_mut().truncate(first) {
                out.counters_mut().entries_replaced += 1;
                bodies.put_back(record);
            }
        }
        self.persistence.changed_from(first);
        for item in entries {
            let record = bodies.join(now, term, item, self.raft.log());
            self.raft.log_mut().append(record);
        }
        self.raft.stored();
        if may_change_members {
            self.follow_membership();
        }
    }

    /// Makes Raft count quorums by the latest membership in the log.
    pub(super) fn follow_membership(&mut self) {
        self.has_new_membership |= self.raft.follow_membership();
    }

    /// Whether Raft has adopted another membership since the last call.
    pub(super) fn take_membership_change(&mut self) -> bool {
        self.has_rare_entries = false;
        std::mem::take(&mut self.has_new_membership)
    }

    /// Whether term, role, membership or settings may have changed since the node last handled such
    /// changes.
    pub(super) fn has_changed(&self) -> bool {
        self.has_rare_entries
            || self.has_new_membership
            || (self.raft.term(), self.raft.role()) != self.last_role
    }

    /// Takes back the drained vector of messages from [`Self::store`], so that the next Raft step
    /// need not allocate one.
    pub(super) fn reuse(&mut self, messages: Vec<RaftMessage>) {
        self.raft.reuse(messages);
    }

    /// Sends a message of the `raft` crate in this protocol's format. If the node's leader or
    /// follower logic must build the message instead, returns a `Duty` that says what to send.
    ///
    /// `process_of` returns two random ids of a member, which identify its stored data and its
    /// running process. A vote carries both, so that it counts only for the process that has
    /// requested it.
    pub(super) fn translate(
        &mut self,
        message: RaftMessage,
        process_of: impl FnOnce(MemberId) -> (u64, u32),
        out: &mut Outbox,
    ) -> Option<Duty> {
        let to = MemberId::from_raft(message.to);
        let term = message.term;
        match message.msg_type {
            MessageType::MsgAppend => {
                return Some(Duty::Probe {
                    to,
                    prev: message.index,
                });
            }
            MessageType::MsgAppendResponse if message.reject => {
                let reject = Reject {
                    index: message.index,
                    hint: message.reject_hint,
                    hint_term: message.log_term,
                };
                out.counters_mut().appends_rejected += 1;
                return Some(Duty::Reject {
                    to: to.node(),
                    term,
                    reject,
                });
            }
            // The acknowledgement waits until the entries are persisted.
            MessageType::MsgAppendResponse
                if Some(to) == self.raft.leader() && message.index > self.raft.persisted() => {}
            MessageType::MsgAppendResponse if Some(to) == self.raft.leader() => {
                return Some(Duty::Acknowledge);
            }
            // The receiver leads an earlier term. The reply tells it that its term has ended.
            MessageType::MsgAppendResponse => {
                out.send(to.node(), term, &Message::AppendAck(AppendAck::default()));
            }
            MessageType::MsgHeartbeat => return Some(Duty::Heartbeat),
            MessageType::MsgHeartbeatResponse => return Some(Duty::AnswerHeartbeat),
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                let vote = Vote {
                    pre: message.msg_type == MessageType::MsgRequestPreVote,
                    transfer: !message.context.is_empty(),
                    last: message.index,
                    last_term: message.log_term,
                    commit: message.commit,
                    commit_term: message.commit_term,
                };
                self.persistence
                    .promise(to.node(), term, Message::Vote(vote), out);
            }
            MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse => {
                let (boot_id, process) = process_of(to);
                let reply = VoteReply {
                    pre: message.msg_type == MessageType::MsgRequestPreVoteResponse,
                    reject: message.reject,
                    commit: message.commit,
                    commit_term: message.commit_term,
                    boot_id,
                    process,
                };
                self.persistence
                    .promise(to.node(), term, Message::VoteReply(reply), out);
            }
            MessageType::MsgTimeoutNow => out.send(to.node(), term, &Message::TimeoutNow),
            // Raft sends no snapshots, because the log never offers one, and proposals are never
            // forwarded.
            _ => {}
        }
        None
    }

    /// Returns the former term and role, if either has changed since the last call.
    pub(super) fn take_role_change(&mut self, out: &mut Outbox) -> Option<(Term, Role)> {
        let term = self.raft.term();
        let role = self.raft.role();
        if (term, role) == self.last_role {
            return None;
        }
        tracing::info!(node = %self.config.me.node(), term, ?role, "role");
        out.counters_mut().role_changes += 1;
        out.counters_mut().elections_won += u64::from(role == Role::Leader);
        Some(std::mem::replace(&mut self.last_role, (term, role)))
    }

    /// Replaces the log with the empty `log` that follows a received snapshot. `known_in` is a term
    /// in which the snapshot's last entry was known to be committed. Returns the uncommitted
    /// records of the old log, the last one first. The caller must then process Raft's pending
    /// output, as after any Raft step.
    pub(super) fn restore(&mut self, log: Log, known_in: Term) -> Vec<LogRecord> {
        let commit = self.raft.commit();
        let base = log.last();
        assert!(
            self.raft.log().term_at(base) != log.term_at(base),
            "a log that continues a snapshot is kept"
        );
        let replaced = self.raft.log_mut().truncate(commit + 1);
        self.raft
            .restore(log.with_journal(self.config.durable), known_in);
        self.persistence.log_replaced();
        self.has_new_membership = true;
        replaced
    }

    /// Appends the membership entry with which this node continues alone after the majority is
    /// lost. The caller must then process Raft's pending output, as after any Raft step.
    pub(super) fn append_alone(&mut self, record: LogRecord) {
        self.persistence.changed_from(self.raft.log().last() + 1);
        self.raft.append_alone(record);
        self.has_new_membership = true;
    }
}

/// Methods that change Raft's state without producing log entries or messages.
impl Replica {
    /// Advances the commit index to `commit`, which was announced in the current term by a message
    /// without entries, such as a heartbeat. It advances no further than the part of the log that
    /// is known to match the leader's.
    pub(super) fn commit_by_notice(&mut self, commit: LogIndex) {
        self.raft.commit_by_notice(commit);
    }

    /// Commits the entries that this node and its leader have both persisted, which is valid only
    /// with three voters. Returns their number.
    pub(super) fn commit_with_leader(&mut self, leader_persisted: LogIndex) -> u64 {
        let before = self.raft.commit();
        self.raft.commit_with_leader(leader_persisted);
        self.raft.commit() - before
    }

    /// Tells Raft that this node has executed the entries up to `index`.
    pub(super) fn applied(&mut self, index: LogIndex) {
        self.raft.applied(index);
    }

    /// Takes a follower out of Raft's probe state. The follower has acknowledged the index
    /// `matched` again, which shows that its log matches the leader's up to there.
    pub(super) fn confirm(&mut self, follower: MemberId, matched: LogIndex) {
        self.raft.confirm(follower, matched);
    }

    /// Forgets the leader, because it may have failed. This node then votes for other candidates.
    pub(super) fn doubt_leader(&mut self) {
        self.raft.doubt_leader();
    }

    /// Marks all followers as recently active, so that the leader passes its next quorum check.
    pub(super) fn exempt_followers(&mut self) {
        self.raft.exempt_followers();
    }

    /// Resets a follower's election timer as if the leader had sent a heartbeat; see
    /// [`Consensus::exempt_leader`].
    pub(super) fn exempt_leader(&mut self) {
        self.raft.exempt_leader();
    }

    /// Drops entries up to `applied` from memory, as far as the log's size limits demand.
    ///
    /// If `held` is given, a follower that is receiving a snapshot will need the entries after that
    /// index. Higher limits then apply to these entries, unless the node is durable and can read
    /// them from disk.
    pub(super) fn compact(&mut self, applied: LogIndex, held: Option<LogIndex>) {
        let limits = &self.config.limits;
        let log = self.raft.log_mut();
        let held = held.filter(|_| !self.config.durable);
        if !log.may_compact(applied) {
            return;
        }
        log.compact(
            held.map_or(applied, |held| held.min(applied)),
            &limits.retention,
        );
        if held.is_some() {
            let entries_max = limits
                .snapshots
                .hold_entries_max
                .max(limits.retention.entries_max);
            let bytes_max = limits
                .snapshots
                .hold_bytes_max
                .max(limits.retention.bytes_max);
            log.compact(
                applied,
                &Retention {
                    entries_max,
                    bytes_max,
                    ..limits.retention
                },
            );
        }
    }
}

/// Persistence of the log and the Raft state on disk.
impl Replica {
    /// The last entry that the journal may drop once a saved state covers it. The node has executed
    /// the log up to `applied`.
    pub(super) fn compaction_limit(&self, applied: LogIndex) -> LogIndex {
        // The journal must keep the entries that are neither executed nor in memory.
        let log = self.raft.log();
        let is_replaying = applied + 1 < log.first();
        let limit = if is_replaying {
            applied.max(log.oldest() - 1)
        } else {
            LogIndex::MAX
        };
        guard!(
            "compact-journal-during-replay",
            self.raft.applicable() > limit
        );
        self.raft.applicable().min(limit)
    }

    /// Gives the driver everything that a durable node must persist and has changed since the last
    /// call, as one journal batch, and counts its records in `wal`.
    ///
    /// The batch drops the entries up to `compacted`, which must not exceed
    /// [`Self::compaction_limit`].
    pub(super) fn persist(
        &mut self,
        compacted: Option<(LogIndex, Term)>,
        wal: &mut Wal,
        out: &mut Outbox,
    ) {
        if let Some((index, _)) = compacted {
            self.forget_journal_up_to(index);
        }
        self.persistence.persist(&self.raft, compacted, wal, out);
    }

    /// Holds acknowledgements back until the next journal batch is persisted. The restored log
    /// continues from a snapshot that the journal does not record yet.
    pub(super) fn await_snapshot_in_journal(&mut self) {
        self.persistence.await_new_base();
    }

    /// Rewrites `records` that the storage has lost, from the index `first` on. If `records` is
    /// empty, removes the stored entries from `first` on. Returns the number of the journal batch
    /// that does so.
    pub(super) fn store_repaired(&mut self, first: LogIndex, records: Vec<StoredRecord>) -> u64 {
        self.persistence.repair(first, records)
    }

    /// Number of the last batch of storage writes (log entries, term and vote) that has been
    /// persisted.
    pub(super) fn persisted_batch(&self) -> u64 {
        self.persistence.persisted()
    }

    /// Number of the batch that will contain the changes made so far.
    pub(super) fn next_batch(&self) -> u64 {
        self.persistence.next_batch()
    }

    /// Makes the next write start a new part of the write-ahead log, separate from all earlier
    /// writes. This is used when the current part is damaged.
    pub(super) fn start_journal_afresh(&mut self) {
        self.persistence.start_afresh();
    }

    /// Notes that the entries up to `index` can no longer be read from the journal.
    pub(super) fn forget_journal_up_to(&mut self, index: LogIndex) {
        self.raft.forget_journal_up_to(index);
    }

    /// Mutable access to the log, for managing the entries that are read back from the journal.
    pub(super) fn journaled_log(&mut self) -> &mut Log {
        self.raft.log_mut()
    }

    /// Records that the journal batches up to `number` are persisted. Returns index and term of the
    /// last entry that is newly persisted, which the caller must report to Raft.
    pub(super) fn persisted_up_to(
        &mut self,
        number: u64,
        out: &mut Outbox,
    ) -> Option<(LogIndex, Term)> {
        let reached = self.persistence.persisted_up_to(number);
        out.set_stored(self.persistence.promised());
        let (index, term) = reached?;
        Some((index, term.or_else(|| self.raft.log().term_at(index))?))
    }

    /// Sends the queued votes and vote requests that were waiting for their term and vote to be
    /// persisted, if that has happened. If `may_promise` is false, drops them instead.
    pub(super) fn release_promises(&mut self, may_promise: bool, out: &mut Outbox) {
        self.persistence.release_promises(may_promise, out);
    }

    /// Sends a message as soon as the current term and vote are persisted ([`Self::is_term_safe`]).
    pub(super) fn promise(&mut self, to: NodeId, message: Message, out: &mut Outbox) {
        self.persistence.promise(to, self.raft.term(), message, out);
    }

    /// Whether the current term, the vote and the position at which the log begins are all
    /// persisted.
    pub(super) fn is_term_safe(&self) -> bool {
        self.persistence.is_term_safe()
    }

    /// Whether this node has persisted all the records that it keeps of process starts, both its
    /// own and those of other members.
    pub(super) fn are_starts_safe(&self) -> bool {
        self.persistence.are_starts_safe()
    }

    /// Number of the last write-ahead log batch that this process has persisted and on which other
    /// nodes rely, such as one with a vote or entries. It is 0 until the record of this process's
    /// start is persisted.
    pub(super) fn promised(&self) -> u64 {
        self.persistence.promised()
    }

    /// Persists the boot id of `member`, from which this node has just received the first message.
    /// A boot id is a random number that identifies a member's storage, or its process if it has no
    /// disk. The cluster id is persisted this way too, under a placeholder member.
    pub(super) fn store_boot_id(&mut self, member: MemberId, boot_id: u64) {
        self.persistence.heard_first(member, boot_id);
    }

    /// Records that another member's process has started, so that the next write to the journal
    /// persists this.
    pub(super) fn store_start(&mut self, of: PeerStorage) {
        self.persistence.heard_start(of);
    }

    /// Queues `news` for writing to this node's disk. It says how much of its own write-ahead log
    /// each other member is known to have written. The values are stored with the next write that
    /// happens anyway. If there is none before the next call, that call forces a write.
    pub(super) fn store_news(&mut self, news: &[PeerStorage]) {
        self.persistence.note_peers(news);
    }

    /// Persists a hash of the replicated state, after a quorum has confirmed that hash. The hash is
    /// written with the next batch of the write-ahead log. The next call of [`Self::store_news`] or
    /// [`Self::hurry_hashes`] forces that write.
    ///
    /// `news` says how much data each member has stored, and is written together with the hash.
    /// After a restart, this node treats the log entry at which the hash was taken as committed.
    /// `news` then lets it recognise a member that has lost that entry.
    pub(super) fn store_hash(&mut self, hash: (StateHash, Outcome), news: &[PeerStorage]) {
        self.persistence.note_hash(hash, news);
    }

    /// Forces the next write to the journal to include the hashes of the replicated state that are
    /// not persisted yet, even if there is nothing else to write.
    pub(super) fn hurry_hashes(&mut self) {
        self.persistence.hurry_hashes();
    }

    /// Returns the number of outgoing messages that are held back until a disk write is durable,
    /// and the limit on that number.
    pub(super) fn queue(&self) -> Queue {
        self.persistence.queue()
    }

    /// Checks the replica's invariants. For example, all output of the last Raft step must have
    /// been handled, and the commit and persisted indexes must lie within the log.
    pub(super) fn check(&self) -> Result<(), String> {
        let raft = &self.raft;
        invariant!(
            !raft.has_output(),
            "entries or messages of a step of Raft were left behind"
        );
        invariant!(
            self.last_role == (raft.term(), raft.role()),
            "the change from {:?} was not followed",
            self.last_role
        );
        invariant!(
            raft.membership() == raft.log().membership(),
            "Raft counts by another membership than the log's"
        );
        let commit = raft.commit();
        let persisted = raft.persisted();
        let last = raft.log().last();
        invariant!(
            commit.max(persisted) <= last,
            "commit {commit} or persisted {persisted} is beyond the log ({last})"
        );
        invariant!(
            raft.has_unapplied_entries(),
            "the log lacks entries that Raft reads before an election"
        );
        raft.log().check()?;
        self.persistence.check()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Timing;
    use crate::message::Append;
    use crate::node::fixture::*;

    #[test]
    fn a_vote_waits_for_the_disk() {
        let mut parts = Parts::new(|config| config.durable = true);
        parts.step(|raft| raft.step_vote(member(2), 1, &vote(false)));
        assert_eq!(
            (parts.sent(), parts.replica.is_term_safe()),
            (vec![], false)
        );
        parts.persist();
        assert_eq!(
            parts.sent(),
            [(To::Member(2), Message::VoteReply(granted()))]
        );
    }

    #[test]
    fn a_sole_voter_starts_no_election_until_its_log_is_persisted() {
        let mut parts = Parts::new(|config| config.durable = true);
        let AppendEntry { entry, body } = membership_entry(&group().alone(member(1), []).unwrap());
        parts.replica.append_alone(LogRecord {
            term: 1,
            entry,
            body: body.unwrap(),
            at: START,
        });
        let role_after_timeout = |parts: &mut Parts| {
            for _ in 0..2 * Timing::ELECTION_TICKS {
                parts.step(Consensus::tick);
            }
            parts.replica.raft().role()
        };

        assert_eq!(role_after_timeout(&mut parts), Role::Follower);
        parts.persist();
        assert_eq!(role_after_timeout(&mut parts), Role::Leader);
    }

    #[test]
    fn only_the_leader_can_start_an_election_with_timeout_now() {
        for (from, role) in [(3, Role::Follower), (2, Role::Candidate)] {
            let mut parts = Parts::following(|_| {});
            parts.step(|raft| raft.step_timeout_now(member(from), 1));
            assert_eq!(parts.replica.raft().role(), role);
        }
    }

    #[test]
    fn only_a_node_without_a_disk_acknowledges_entries_at_once() {
        assert_eq!(
            Parts::following(|_| {}).extend(blanks(1)),
            [Duty::Acknowledge]
        );
        assert_eq!(
            Parts::following(|config| config.durable = true).extend(blanks(1)),
            []
        );
    }

    #[test]
    fn the_request_of_a_replaced_entry_can_be_ordered_again() {
        let mut parts = Parts::following(|_| {});
        parts.log_request(1, 2);
        assert!(parts.bodies.unordered().is_empty());
        parts.step(|raft| {
            raft.step_append(
                member(3),
                2,
                Append {
                    entries_term: 2,
                    ..append(0, blanks(1))
                },
            )
        });
        assert!(parts.bodies.unordered().contains(&request(1).0.identity));
    }

    #[test]
    fn compaction_spares_unapplied_entries_and_those_behind_a_held_snapshot() {
        for (applied, held, first) in [(6, None, 5), (2, None, 3), (6, Some(1), 2)] {
            let mut parts = Parts::following(|config| config.limits.retention.entries_max = 2);
            parts.extend(blanks(6));
            parts.replica.compact(applied, held);
            assert_eq!(
                parts.replica.raft().log().first(),
                first,
                "{applied} {held:?}"
            );
        }
    }

    #[test]
    fn a_replay_keeps_the_journal_although_a_received_snapshot_contains_it() {
        let mut parts = Parts::following(|config| {
            (config.durable, config.limits.retention.entries_max) = (true, 2)
        });
        parts.extend(blanks(6));
        parts.persist();
        parts.commit();
        parts.replica.compact(6, None);
        parts.snapshots.keep(
            START,
            crate::snapshot::SnapshotInfo {
                id: 9,
                index: 6,
                term: 1,
                len: 9,
            },
        );
        for (applied, oldest) in [(3, 1), (4, 5)] {
            parts.execution.handle_applied(START, applied);
            parts.write_batch();
            assert_eq!(
                (
                    parts.replica.raft().log().oldest(),
                    parts.outputs().is_empty()
                ),
                (oldest, oldest == 1)
            );
        }
    }

    #[test]
    fn check_finds_a_step_that_was_not_carried_out() {
        let mut replica = Parts::following(|_| {}).replica;
        assert_eq!(replica.check(), Ok(()));
        replica.step(|raft| raft.step_append(member(2), 1, append(0, blanks(1))));
        assert_broken(replica.check(), "left behind");
    }
}
