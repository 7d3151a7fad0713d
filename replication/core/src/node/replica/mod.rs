//! Wraps Raft and keeps its log in sync with the request bodies and the WAL.
//!
//! Other components may read Raft's state and advance its commit index. Any other change is a
//! *step* ([`Replica::step`], [`Replica::propose`]), which the node must finish before the next:
//!
//! 1. [`Replica::store`] joins new entries with their bodies and appends them to the log.
//! 2. [`Replica::translate`] sends each Raft message, or returns it as a [`Duty`].
//! 3. [`Replica::take_role_change`] reports a change of term or role.
//!
//! See docs/internals/protocol/raft-crate.md.

pub(super) mod log_reader;
mod persistence;
pub(super) mod wal;

use std::sync::Arc;

use r2p2::Instant;
use raft::eraftpb::{Message as RaftMessage, MessageType};

use self::persistence::{PersistedEnd, Persistence};
use self::wal::WalTracker;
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

pub(super) struct Replica {
    config: Arc<NodeConfig>,
    raft: Consensus,
    persistence: Persistence,
    last_role: RoleInTerm,
    has_new_membership: bool,
    /// Set when entries are replaced, or a settings or membership entry is appended.
    may_have_config_change: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RoleInTerm {
    pub(crate) term: Term,
    pub(crate) role: Role,
}

impl RoleInTerm {
    fn of(raft: &Consensus) -> Self {
        Self {
            term: raft.term(),
            role: raft.role(),
        }
    }
}

/// A Raft message that the leader or follower must build and send itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Duty {
    Probe {
        to: MemberId,
        prev: LogIndex,
    },
    Heartbeat,
    Acknowledge,
    AnswerHeartbeat,
    Reject {
        to: NodeId,
        term: Term,
        reject: Reject,
    },
}

/// Identifies the process that runs a member. Each id is 0 if unknown.
pub(super) struct ProcessIds {
    pub(super) boot_id: u64,
    pub(super) process: u32,
}

impl Replica {
    pub(super) fn new(
        config: &Arc<NodeConfig>,
        log: Log,
        hard_state: HardState,
        last_batch: u64,
        starts: Starts,
    ) -> Self {
        let raft = Consensus::new(config, log);
        let mut persistence = Persistence::new(config.durable, hard_state, last_batch, starts);
        if config.durable {
            // The snapshot's term may be newer than the stored one.
            persistence.set_hard_state(raft.hard_state());
        }

        Self {
            config: Arc::clone(config),
            last_role: RoleInTerm {
                term: raft.term(),
                role: Role::Follower,
            },
            has_new_membership: false,
            may_have_config_change: false,
            raft,
            persistence,
        }
    }

    /// Recreates Raft from a repaired `log`. Raft must not have processed any input yet.
    pub(super) fn resume(&mut self, log: Log) {
        self.raft = Consensus::new(&self.config, log);
        self.persistence.set_hard_state(self.raft.hard_state());
        self.last_role = RoleInTerm {
            term: self.raft.term(),
            role: Role::Follower,
        };
    }

    pub(super) fn raft(&self) -> &Consensus {
        &self.raft
    }

    /// Runs a Raft step, which the caller must then finish as the [module docs](self) describe.
    pub(super) fn step(&mut self, step: impl FnOnce(&mut Consensus)) {
        step(&mut self.raft);
    }

    #[must_use]
    pub(super) fn propose(&mut self, entries: Vec<AppendEntry>) -> bool {
        self.raft.propose(entries)
    }

    /// Stores the entries from the last step, and returns its messages for [`Self::translate`].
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
            self.persistence.set_hard_state(self.raft.hard_state());
        }
        if !self.config.durable || self.raft.is_leader() && mutated!(LeaderCountsBeforeDisk) {
            // Without a disk, an entry counts as persisted once it's in the log.
            let last = self.raft.log().last();
            if last > self.raft.persisted()
                && let Some(term) = self.raft.log().term_at(last)
            {
                self.raft.mark_persisted(last, term);
            }
        }

        self.raft.take_messages()
    }

    /// Appends Raft's new entries to the log with their bodies, replacing any that conflict.
    fn store_entries(
        &mut self,
        now: Instant,
        unstable: Unstable,
        bodies: &mut Bodies,
        execution: &mut Execution,
        out: &mut Outbox,
    ) {
        let Unstable {
            first,
            term,
            entries,
        } = unstable;
        verify!(first <= self.raft.log().last() + 1, "a log has no gaps");
        verify!(
            self.raft.log().term_at(first) != Some(term),
            "only a conflicting entry is replaced"
        );

        let has_conflict = first <= self.raft.log().last();
        let contains_kind = |kind| entries.iter().any(|item| item.entry.kind == kind);
        // A truncation may remove a membership entry, which brings the previous membership back.
        let may_change_members = has_conflict || contains_kind(EntryKind::Membership);
        self.may_have_config_change |= may_change_members || contains_kind(EntryKind::Settings);

        if has_conflict && !mutated!(TruncationSkipped) {
            execution.handle_truncation(first);
            for record in self.raft.log_mut().truncate(first) {
                out.counters_mut().entries_replaced += 1;
                // We may hold the only copy of this request. The new leader may also have ordered
                // it at another index, so it must be back before we build the new records.
                bodies.put_back(record);
            }
        }

        self.persistence.mark_changed_from(first);
        for item in entries {
            let record = bodies.build_record(now, term, item, self.raft.log());
            self.raft.log_mut().append(record);
        }
        self.raft.mark_stored();

        // A membership counts as soon as it's appended. Waiting for its commit would be unsafe,
        // because a restart forgets the commit index.
        if may_change_members {
            self.sync_membership();
        }
    }

    pub(super) fn sync_membership(&mut self) {
        self.has_new_membership |= self.raft.sync_membership();
    }

    pub(super) fn take_membership_change(&mut self) -> bool {
        self.may_have_config_change = false;
        std::mem::take(&mut self.has_new_membership)
    }

    pub(super) fn has_pending_change(&self) -> bool {
        self.may_have_config_change
            || self.has_new_membership
            || RoleInTerm::of(&self.raft) != self.last_role
    }

    pub(super) fn recycle_messages(&mut self, messages: Vec<RaftMessage>) {
        self.raft.recycle_messages(messages);
    }

    /// Sends a `raft` crate message in our wire format, or returns it as a [`Duty`].
    ///
    /// `process_of` returns a member's boot id and process id. A vote carries both, so that it only
    /// counts for the process that requested it.
    pub(super) fn translate(
        &mut self,
        message: RaftMessage,
        process_of: impl FnOnce(MemberId) -> ProcessIds,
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
            // A rejection promises nothing, so it needn't wait for the disk.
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
            // Don't acknowledge entries until they're persisted.
            MessageType::MsgAppendResponse
                if Some(to) == self.raft.leader() && message.index > self.raft.persisted() => {}
            MessageType::MsgAppendResponse if Some(to) == self.raft.leader() => {
                return Some(Duty::Acknowledge);
            }
            // The recipient is a stale leader, and our term will make it step down.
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
                    .send_when_persisted(to.node(), term, Message::Vote(vote), out);
            }
            MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse => {
                let ProcessIds { boot_id, process } = process_of(to);
                let reply = VoteReply {
                    pre: message.msg_type == MessageType::MsgRequestPreVoteResponse,
                    reject: message.reject,
                    commit: message.commit,
                    commit_term: message.commit_term,
                    boot_id,
                    process,
                };
                self.persistence.send_when_persisted(
                    to.node(),
                    term,
                    Message::VoteReply(reply),
                    out,
                );
            }
            MessageType::MsgTimeoutNow => out.send(to.node(), term, &Message::TimeoutNow),
            // The log never offers Raft a snapshot, and proposals are never forwarded.
            _ => {}
        }
        None
    }

    /// Returns the previous term and role, if either has changed since the last call.
    pub(super) fn take_role_change(&mut self, out: &mut Outbox) -> Option<RoleInTerm> {
        let current = RoleInTerm::of(&self.raft);
        if current == self.last_role {
            return None;
        }

        let RoleInTerm { term, role } = current;
        tracing::info!(node = %self.config.me.node(), term, ?role, "role or term changed");
        out.counters_mut().role_changes += 1;
        if role == Role::Leader {
            out.counters_mut().elections_won += 1;
        }
        Some(std::mem::replace(&mut self.last_role, current))
    }

    /// Replaces the log with the empty `log` that follows a received snapshot, as a Raft step.
    ///
    /// `committed_in` is a term in which the snapshot's last entry was known to be committed.
    /// Returns the old log's uncommitted records in reverse order.
    pub(super) fn restore(&mut self, log: Log, committed_in: Term) -> Vec<LogRecord> {
        let commit = self.raft.commit();
        let base = log.last();
        assert!(
            self.raft.log().term_at(base) != log.term_at(base),
            "a log that continues a snapshot is kept"
        );

        let replaced = self.raft.log_mut().truncate(commit + 1);
        self.raft
            .restore(log.with_wal(self.config.durable), committed_in);
        self.persistence.handle_log_replaced();
        self.has_new_membership = true;
        replaced
    }

    #[inline]
    pub(super) fn note_key(&mut self, key: u64) {
        self.raft.log_mut().note_key(key);
    }

    /// Appends the single-member membership entry of a recovery, as a Raft step.
    pub(super) fn append_recovery_membership(&mut self, record: LogRecord) {
        self.persistence
            .mark_changed_from(self.raft.log().last() + 1);
        self.raft.append_for_recovery(record);
        self.persistence.sync_as_sole_member();
        self.has_new_membership = true;
    }
}

impl Replica {
    pub(super) fn commit_by_notice(&mut self, commit: LogIndex) {
        self.raft.commit_by_notice(commit);
    }

    /// Returns how many entries it committed. Only valid with three voters.
    pub(super) fn commit_with_leader(&mut self, leader_persisted: LogIndex) -> u64 {
        let before = self.raft.commit();
        self.raft.commit_with_leader(leader_persisted);
        self.raft.commit() - before
    }

    pub(super) fn advance_applied(&mut self, index: LogIndex) {
        self.raft.mark_applied(index);
    }

    pub(super) fn confirm_match(&mut self, follower: MemberId, matched: LogIndex) {
        self.raft.resume_replication(follower, matched);
    }

    pub(super) fn forget_leader(&mut self) {
        self.raft.forget_leader();
    }

    pub(super) fn mark_followers_active(&mut self) {
        self.raft.mark_followers_active();
    }

    pub(super) fn reset_election_timer(&mut self) {
        self.raft.reset_election_timer();
    }

    /// Evicts entries up to `applied` from memory, as far as the retention limits require.
    ///
    /// A follower that is receiving a snapshot will need the entries after `held_after`, so higher
    /// limits apply to them unless they can be read back from disk.
    pub(super) fn compact(&mut self, applied: LogIndex, held_after: Option<LogIndex>) {
        let limits = &self.config.limits;
        let log = self.raft.log_mut();
        let held_after = held_after.filter(|_| !self.config.durable);
        if !log.can_compact(applied) {
            return;
        }

        let last_unheld = held_after.map_or(applied, |index| index.min(applied));
        log.compact(last_unheld, &limits.retention);

        if held_after.is_some() {
            let snapshots = &limits.snapshots;
            let retention = Retention {
                entries_max: snapshots.hold_entries_max.max(limits.retention.entries_max),
                bytes_max: snapshots.hold_bytes_max.max(limits.retention.bytes_max),
                ..limits.retention
            };
            log.compact(applied, &retention);
        }
    }
}

impl Replica {
    /// Returns the last entry that the WAL may drop once a saved state covers it.
    pub(super) fn compaction_limit(&self, applied: LogIndex) -> LogIndex {
        // The WAL must keep entries that are neither executed nor in memory.
        let log = self.raft.log();
        let is_replaying = applied + 1 < log.first();
        let limit = if is_replaying {
            applied.max(log.oldest() - 1)
        } else {
            LogIndex::MAX
        };
        guard!(
            "compact-wal-during-replay",
            self.raft.applicable_index() > limit
        );
        self.raft.applicable_index().min(limit)
    }

    /// Hands all pending changes to the driver as one batch.
    ///
    /// The new batch drops entries up to `compacted`, which must not exceed
    /// [`Self::compaction_limit`].
    pub(super) fn persist(
        &mut self,
        compacted: Option<(LogIndex, Term)>,
        wal: &mut WalTracker,
        out: &mut Outbox,
    ) {
        if let Some((index, _)) = compacted {
            self.forget_wal_up_to(index);
        }
        self.persistence.persist(&self.raft, compacted, wal, out);
    }

    pub(super) fn await_snapshot_in_wal(&mut self) {
        self.persistence.await_new_base();
    }

    /// Rewrites lost `records` starting at `first`, or truncates the WAL there if `records` is
    /// empty. Returns the batch number.
    pub(super) fn store_repaired(&mut self, first: LogIndex, records: Vec<StoredRecord>) -> u64 {
        self.persistence.repair(first, records)
    }

    pub(super) fn persisted_batch(&self) -> u64 {
        self.persistence.persisted_batch()
    }

    pub(super) fn next_batch(&self) -> u64 {
        self.persistence.next_batch()
    }

    /// Whether the log's latest membership has no other member, not even a learner.
    pub(super) fn is_sole_member(&self, me: MemberId) -> bool {
        self.raft.membership().members.keys().eq([&me])
    }

    /// Sets [`Persist::is_by_sole_member`](crate::storage::Persist) in the next batch.
    pub(super) fn sync_as_sole_member(&mut self) {
        self.persistence.sync_as_sole_member();
    }

    pub(super) fn start_wal_segment(&mut self) {
        self.persistence.start_new_segment();
    }

    pub(super) fn forget_wal_up_to(&mut self, index: LogIndex) {
        self.raft.forget_wal_up_to(index);
    }

    pub(super) fn log_mut(&mut self) -> &mut Log {
        self.raft.log_mut()
    }

    /// Marks the batches up to `number` as persisted.
    ///
    /// Returns the last newly persisted entry, which the caller must report to Raft.
    pub(super) fn mark_persisted(
        &mut self,
        number: u64,
        out: &mut Outbox,
    ) -> Option<(LogIndex, Term)> {
        let last_persisted = self.persistence.mark_persisted(number);
        out.set_stored_batch(self.persistence.promised_batch());
        let PersistedEnd { index, term } = last_persisted?;
        let term = term.or_else(|| self.raft.log().term_at(index))?;
        Some((index, term))
    }

    pub(super) fn release_promises(&mut self, may_promise: bool, out: &mut Outbox) {
        self.persistence.release_promises(may_promise, out);
    }

    pub(super) fn send_when_persisted(&mut self, to: NodeId, message: Message, out: &mut Outbox) {
        self.persistence
            .send_when_persisted(to, self.raft.term(), message, out);
    }

    /// Whether the term, the vote and the log's base are all persisted.
    pub(super) fn is_term_persisted(&self) -> bool {
        self.persistence.is_term_persisted()
    }

    pub(super) fn are_starts_persisted(&self) -> bool {
        self.persistence.are_starts_persisted()
    }

    pub(super) fn promised_batch(&self) -> u64 {
        self.persistence.promised_batch()
    }

    pub(super) fn store_boot_id(&mut self, member: MemberId, boot_id: u64) {
        self.persistence.record_boot_id(member, boot_id);
    }

    pub(super) fn store_peer_start(&mut self, peer: PeerStorage) {
        self.persistence.record_peer_start(peer);
    }

    pub(super) fn store_peer_updates(&mut self, updates: &[PeerStorage]) {
        self.persistence.queue_peer_updates(updates);
    }

    /// Queues a state hash that a quorum has confirmed for the next batch.
    ///
    /// After a restart we treat the hashed entry as committed. `updates` records how much each
    /// member has stored, so that we can detect one that has since lost the entry.
    pub(super) fn store_hash(&mut self, hash: (StateHash, Outcome), updates: &[PeerStorage]) {
        self.persistence.queue_hash(hash, updates);
    }

    pub(super) fn flush_hashes(&mut self) {
        self.persistence.flush_hashes();
    }

    pub(super) fn queue(&self) -> Queue {
        self.persistence.queue()
    }

    pub(super) fn check(&self) -> Result<(), String> {
        let raft = &self.raft;
        invariant!(
            !raft.has_output(),
            "a Raft step left behind entries or messages"
        );
        invariant!(
            self.last_role == RoleInTerm::of(raft),
            "the role change from {:?} was not handled",
            self.last_role
        );
        invariant!(
            raft.membership() == raft.log().membership(),
            "Raft's membership differs from the log's"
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
            "the log is missing entries that Raft reads before an election"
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
            (parts.sent(), parts.replica.is_term_persisted()),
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
        let AppendEntry { entry, body } =
            membership_entry(&group().with_sole_member(member(1), []).unwrap());
        parts.replica.append_recovery_membership(LogRecord {
            term: 1,
            entry,
            body: body.unwrap(),
            arrived_at: START,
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
    fn only_a_node_without_a_disk_acknowledges_entries_immediately() {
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
    fn a_replay_keeps_the_wal_although_a_received_snapshot_contains_it() {
        let mut parts = Parts::following(|config| {
            config.durable = true;
            config.limits.retention.entries_max = 2;
        });
        parts.extend(blanks(6));
        parts.persist();
        parts.commit();
        parts.replica.compact(6, None);
        parts.snapshots.register(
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
