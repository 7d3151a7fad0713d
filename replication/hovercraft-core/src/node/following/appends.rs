//! A follower takes Appends into its log, in order and only with their bodies (protocol.md §6.2,
//! §7.2). Appends that come too early wait in
//! [`PendingAppends`](crate::pending_appends::PendingAppends).

use r2p2::{Digest, Instant};

use crate::entry::EntryKind;
use crate::id::{LogIndex, MemberId, Term};
use crate::membership::Membership;
use crate::message::{Append, AppendEntries, AppendEntry};
use crate::node::Node;

impl Node {
    pub(in crate::node) fn handle_append(&mut self, now: Instant, from: MemberId, term: Term, append: Append) {
        self.counters.appends_received += 1;
        // No log has entries of a later term than its leader's. The crate does not check this.
        if append.entries_term > term && !mutated!(LaterEntriesAccepted) {
            self.counters.peer_messages_ignored_unexpected += 1;
            return;
        }
        if !self.accepts_leader(now, from, term) {
            return;
        }
        self.take_append(now, from, append);
        self.retry_pending_appends(now);
    }

    /// Takes the pending Appends that can be taken now, because an earlier Append or a body has
    /// come.
    pub(in crate::node) fn retry_pending_appends(&mut self, now: Instant) {
        let Some(leader) = self.consensus.leader() else { return };
        while let Some(append) = self.pending_appends.take_ready(self.consensus.term(), self.consensus.log().last()) {
            if !self.take_append(now, leader, append) {
                return;
            }
        }
    }

    /// Gives up on the gap in front of a pending Append: Raft rejects the Append, and the leader
    /// goes back. All other pending Appends are dropped, since they lie behind the same gap and one
    /// rejection is enough.
    pub(in crate::node) fn reject_overdue_append(&mut self, now: Instant, append: Append) {
        self.pending_appends.clear();
        let Some(leader) = self.consensus.leader() else { return };
        let append = Append { entries: AppendEntries::default(), ..append };
        self.consensus.step_append(leader, self.consensus.term(), append);
        self.advance(now);
    }

    /// Appends the longest prefix whose bodies are here. The rest becomes a pending Append, and its
    /// missing bodies are fetched. Returns whether the log has taken anything.
    fn take_append(&mut self, now: Instant, from: MemberId, append: Append) -> bool {
        let term = self.consensus.term();
        // The log is compacted here too, and not only after entries were applied: a service that
        // hangs must not keep old entries.
        self.compact_log(now);
        if !append.entries.0.is_empty() && self.is_full() {
            self.counters.appends_dropped_log_full += 1;
            return false;
        }
        if append.prev > self.consensus.log().last() {
            self.note_lag(now, append.prev);
            self.hold(now, term, append);
            return false;
        }
        let append = self.before_own_removal(self.after_commit(append));
        let inline: Vec<Digest> = append.entries.0.iter().filter_map(|item| self.take_inline_body(now, item)).collect();
        let entries = &append.entries.0;
        let commit = self.consensus.commit();
        // A late copy of an Append may name entries that were committed long ago and whose bodies
        // have left the log. If their bodies were fetched, they would wait to be ordered again, and
        // a sessionless request would be executed twice.
        let has_body = |item: &AppendEntry, index: LogIndex| {
            let request = &item.entry.request;
            index <= commit
                || mutated!(AcknowledgeWithoutBody)
                || !item.entry.needs_body()
                || self.body_len(&request.identity) == Some(request.body_len as usize)
        };
        let numbered = || entries.iter().zip(append.prev + 1..);
        let taken = numbered().take_while(|(item, index)| has_body(item, *index)).count();
        let missing: Vec<_> = numbered()
            .skip(taken)
            .filter(|(item, index)| !has_body(item, *index))
            .map(|(item, index)| (item.entry.request.identity, index))
            .collect();
        let is_complete = taken == entries.len();
        if !is_complete {
            for (identity, index) in missing {
                self.note_missing_body(now, identity, index, None);
            }
            self.hold(now, term, rest_of(&append, taken));
        }
        if taken == 0 && !is_complete {
            // No body is lost here, because the pending Append keeps its own copies.
            self.drop_inline_bodies(&inline);
            return false;
        }
        let (persisted, arm) = (append.persisted, append.arm);
        let mut prefix = append;
        prefix.entries.0.truncate(taken);
        let reaches_end = prefix.last() >= self.consensus.log().last();
        if !prefix.entries.0.is_empty() {
            self.following.appended_at = Some(now);
        }
        self.consensus.step_append(from, term, prefix);
        self.advance(now);
        // If Raft has refused the entries, the bodies that came with them are dropped.
        self.drop_inline_bodies(&inline);
        self.following.leader_persisted = self.following.leader_persisted.max(persisted);
        // A late copy of an armed Append does not show whether later Appends are armed too.
        if arm == 0 || reaches_end {
            self.following.arm = arm;
        }
        self.commit_early();
        let overtaking = self.following.unproved.as_ref().filter(|said| self.is_proved(said)).map(|said| said.commit);
        self.following.unproved.take_if(|_| overtaking.is_some());
        self.take_notice(overtaking.unwrap_or(0));
        true
    }

    /// Removes the entries up to the commit index from an Append. The crate would refuse an Append
    /// that begins before the commit index as a whole, and the leader would learn that only from a
    /// timeout.
    fn after_commit(&self, append: Append) -> Append {
        let (commit, log) = (self.consensus.commit(), self.consensus.log());
        let overlaps = append.prev < commit && commit < append.last();
        // If the terms are equal, it is the same entry, and so are all entries before it.
        if overlaps && log.term_at(commit) == Some(append.entries_term) {
            return rest_of(&append, (commit - append.prev) as usize);
        }
        append
    }

    /// Cuts an Append off before the entry that removes this node from the group. The remaining
    /// voters may need this node's vote until that entry is committed. With the entry this node
    /// would have a longer log than they have, and would refuse its vote.
    fn before_own_removal(&self, mut append: Append) -> Append {
        let removes = |item: &AppendEntry| {
            item.entry.kind == EntryKind::Membership
                && item.body.as_deref().and_then(Membership::parse).is_some_and(|next| next.was_removed(self.config.me))
        };
        if let Some(at) = append.entries.0.iter().position(removes)
            && !mutated!(OwnRemovalTaken)
        {
            append.entries.0.truncate(at);
        }
        append
    }

    /// Whether the log is full and cannot be compacted, because a slow service has not executed the
    /// committed entries. The leader repeats refused Appends, and does not choose such a node as a
    /// replier (§5.3, §7.4).
    ///
    /// Entries that are not known to be committed do not count. The leader's window limits them,
    /// and the node needs further Appends to learn that they are committed.
    fn is_full(&self) -> bool {
        let (log, limits) = (self.consensus.log(), &self.config.limits);
        // Entries that a snapshot covers are never executed here.
        let covered = self.snapshots.installing.unwrap_or(0);
        let behind = self.consensus.commit() - self.execution.applied.max(covered);
        let entries_max = limits.retention.entries_max.max(limits.window_entries_max) as u64;
        let bytes_max = limits.retention.bytes_max.max(limits.window_bytes_max);
        behind >= entries_max || behind > 0 && log.bytes() >= bytes_max && log.first() > self.execution.applied
    }

    /// Takes a body that travels with its entry, as in mode `raft`. Returns its identity if the
    /// node did not have it.
    fn take_inline_body(&mut self, now: Instant, item: &AppendEntry) -> Option<Digest> {
        let head = item.entry.request;
        let body = item.body.as_ref()?;
        let is_new =
            item.entry.needs_body() && !self.has_body(&head.identity) && self.identity_of(&head, body) == head.identity;
        if is_new {
            self.unordered.insert_needed(now, head, body.clone());
        }
        is_new.then_some(head.identity)
    }

    /// Drops bodies that came with an Append and that the log has not taken. They have bypassed the
    /// limits of the unordered set, so they must not stay there.
    fn drop_inline_bodies(&mut self, inline: &[Digest]) {
        for identity in inline {
            self.unordered.take(identity);
        }
    }

    fn hold(&mut self, now: Instant, term: Term, append: Append) {
        self.counters.appends_deferred += 1;
        if !self.pending_appends.hold(now, term, append) {
            self.counters.appends_dropped_full += 1;
        }
    }
}

/// The part of an Append behind its first `taken` entries.
fn rest_of(append: &Append, taken: usize) -> Append {
    Append {
        prev: append.prev + taken as u64,
        prev_term: if taken > 0 { append.entries_term } else { append.prev_term },
        entries: AppendEntries(append.entries.0[taken..].to_vec()),
        ..append.clone()
    }
}
