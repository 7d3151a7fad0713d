//! Repair of damage that a node finds at its start (docs/internals/protocol/restart.md), after
//! "Protocol-Aware Recovery for Consensus-Based Storage" (FAST 2018).
//!
//! # Contract
//! The storage knows the term of every entry, also of one that it cannot read. Index and term
//! identify an entry in every log. So any member that has the entry can replace it, and no leader
//! is needed.
//!
//! [`Repair`] exists from the start of a damaged node until its log is complete. It restores the
//! log in order, from the journal where that is readable and otherwise from the members. Meanwhile
//! the node takes no step of Raft and executes nothing. It only introduces itself, and serves what
//! it has ([`RepairSource`]).
//!
//! | the members answer | the node |
//! |---|---|
//! | with the entry | stores it, and goes on |
//! | that a snapshot has replaced it | receives a snapshot, and begins again behind that |
//! | with a proof that it was never committed | drops it and all later entries |
//! | anything else, or nothing | asks again, and reports what is missing |
//!
//! # Invariants
//! - The node never votes or acknowledges as if it lacked an entry that it has acknowledged, unless
//!   no leader can ever count that acknowledgement.
//! - The repair ends only when the storage has the same log.

mod search;
mod source;

use std::sync::Arc;

use bytes::Bytes;
use r2p2::Instant;

use self::search::{Outcome, Search};
use super::restore::{Needed, Restoration, Restored};
use crate::config::NodeConfig;
use crate::id::{LogIndex, MemberId};
use crate::log::read_cache;
use crate::message::{Holding, RepairReply};
use crate::node::output::status::Damage;
use crate::node::output::{CommandError, Outbox};
use crate::node::peers::Peers;
use crate::node::replica::Replica;
use crate::node::snapshots::Transfer;
use crate::snapshot::{SnapshotInfo, SnapshotStoreWork};
use crate::storage::{StorageError, Stored, StoredRecord};

pub(crate) use self::source::RepairSource;

/// Maximum number of journal batches with fetched entries that may wait for the disk. At this limit
/// the repair pauses before the next entry.
const BATCHES_MAX: u64 = 64;

/// Repairs a node's damaged storage at its start, with entries or a snapshot from other members.
/// See the [module](self).
pub(crate) struct Repair {
    config: Arc<NodeConfig>,
    restoration: Restoration,
    /// Index from which the journal is being read.
    reading: Option<LogIndex>,
    /// The search among the other members for a copy of the log entry that the repair needs next.
    /// It begins once this node's own disk has failed to return that entry.
    search: Option<Search>,
    /// The member that last sent log records to repair this node's damaged log, and the first bytes
    /// of the next record, which came in the same reply.
    last_source: Option<(MemberId, Vec<u8>)>,
    /// Number of the last journal batch with which the repair has stored fetched entries or dropped
    /// entries.
    last_batch: u64,
    is_given_up: bool,
}

impl Repair {
    /// Begins a repair, because `restoration` cannot rebuild the log from this node's storage
    /// alone.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if this node has never had another member that it could ask.
    pub(crate) fn new(
        config: &Arc<NodeConfig>,
        restoration: Restoration,
        out: &mut Outbox,
    ) -> Result<Self, StorageError> {
        let what = restoration
            .needed()
            .map(Needed::describe)
            .unwrap_or_default();
        if !restoration.has_others() {
            return Err(StorageError::Damaged(format!(
                "{what} cannot be read, and the group has no other member"
            )));
        }
        tracing::warn!(
            node = %config.me.node(),
            "{what} cannot be read from the disk. The node asks the other members for it, and does \
             not vote until then. Unless you have deleted or replaced a file, check its disk"
        );
        match restoration.needed() {
            // Those are counted when they are replaced.
            Some(Needed::Snapshot(..)) if !restoration.stored().damaged_snapshots.is_empty() => {}
            Some(Needed::Snapshot(..)) => out.counters_mut().snapshots_damaged += 1,
            _ => out.counters_mut().journal_damaged += 1,
        }
        let config = Arc::clone(config);
        Ok(Self {
            config,
            restoration,
            reading: None,
            search: None,
            last_source: None,
            last_batch: 0,
            is_given_up: false,
        })
    }

    /// Returns the durable state that this node found in its damaged storage. It includes the term
    /// of every log entry, even of the lost entries.
    pub(crate) fn stored(&self) -> &Stored {
        self.restoration.stored()
    }

    /// Describes the lost data that the repair of this node's damaged storage needs next; `None` if
    /// it needs none.
    pub(crate) fn lost_data(&self) -> Option<String> {
        self.restoration.needed().map(Needed::describe)
    }

    /// Index of the entry or snapshot that the repair needs next; the last index of the log if
    /// nothing is missing.
    pub(crate) fn position(&self) -> LogIndex {
        match self.restoration.needed() {
            Some(Needed::Snapshot(index, _) | Needed::Entry(index, _)) => index,
            None => self.restoration.log().last(),
        }
    }

    /// Returns what the repair needs next, for the status report.
    pub(crate) fn damage(&self) -> Damage {
        Damage {
            index: self.position(),
            is_state: matches!(self.restoration.needed(), Some(Needed::Snapshot(..))),
        }
    }

    /// Time at which [`Self::advance`] asks the members again.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.search.as_ref().map(Search::next_due)
    }

    /// Begins the next read or request, if one is due. Returns whether the repair is complete.
    pub(crate) fn advance(
        &mut self,
        now: Instant,
        peers: &Peers,
        replica: &Replica,
        transfer: &mut Transfer,
        out: &mut Outbox,
    ) -> bool {
        let unsafe_batches = self.last_batch.saturating_sub(replica.persisted_batch());
        let Some(needed) = self.restoration.needed().filter(|_| !self.is_given_up) else {
            return self.reading.is_none() && !guard!("repair-not-persisted", unsafe_batches > 0);
        };
        match (&mut self.search, needed) {
            (Some(search), _) => {
                if search.ask_if_due(now, peers.sources(), replica.raft().term(), out) {
                    transfer.repair(now, search.index(), peers.sources());
                }
            }
            (None, Needed::Snapshot(..)) => {
                self.search = Some(Search::new(now, &self.config, needed, None));
                transfer.repair(now, self.position(), peers.sources());
            }
            (None, Needed::Entry(first, _))
                if self.reading.is_none() && unsafe_batches < BATCHES_MAX =>
            {
                self.reading = Some(first);
                let bytes_max = read_cache::run_bytes(&self.config.limits.retention);
                out.snapshot_store(SnapshotStoreWork::ReadJournal { first, bytes_max });
            }
            (None, Needed::Entry(..)) => {}
        }
        false
    }

    /// Handles the result of reading the on-disk journal from the log index `first` on. Appends the
    /// readable records to the log that is being repaired. If there are none, starts to ask other
    /// members for the entry.
    pub(crate) fn handle_read(
        &mut self,
        now: Instant,
        first: LogIndex,
        read: Result<Vec<StoredRecord>, StorageError>,
        out: &mut Outbox,
    ) {
        self.reading = None;
        // A snapshot may have arrived meanwhile.
        let needed = self
            .restoration
            .needed()
            .filter(|needed| matches!(needed, Needed::Entry(at, _) if *at == first));
        let Some(needed) = needed else { return };
        let last_source = self.last_source.take();
        match self
            .restoration
            .append(now, &self.restoration.readable(first, read))
        {
            Ok(0) => self.search = Some(Search::new(now, &self.config, needed, last_source)),
            Ok(_) => {}
            Err(error) => out.stop(error.into()),
        }
    }

    /// Handles a member's reply to this node's request for log entries or a snapshot that its
    /// damaged storage has lost.
    pub(crate) fn handle_reply(
        &mut self,
        now: Instant,
        from: MemberId,
        reply: RepairReply,
        replica: &mut Replica,
        out: &mut Outbox,
    ) {
        let is_outdated = self.is_outdated_by(&reply.holding);
        let membership = self.restoration.log().membership();
        let outcome = self
            .search
            .as_mut()
            .and_then(|search| search.handle_reply(now, from, reply, membership));
        let first = self.position();
        match outcome {
            None => return out.counters_mut().repair_replies_ignored += 1,
            Some(Outcome::Found(mut records, rest)) => {
                // The member's log may differ behind the requested entry.
                _ = self.restoration.append(now, &records);
                let count = (self.restoration.log().last() + 1 - first) as usize;
                if count == 0 {
                    return out.counters_mut().repair_replies_ignored += 1;
                }
                self.last_source = Some((
                    from,
                    if count == records.len() {
                        rest
                    } else {
                        Vec::new()
                    },
                ));
                records.truncate(count);
                out.counters_mut().entries_repaired += count as u64;
                if !mutated!(RepairNotStored) {
                    self.last_batch = replica.store_repaired(first, records);
                }
            }
            Some(outcome) if (is_outdated || outcome == Outcome::Nowhere) && self.may_drop() => {
                self.truncate(out);
                self.last_batch = replica.store_repaired(first, Vec::new());
            }
            Some(Outcome::Open | Outcome::Nowhere) => return,
        }
        self.search = None;
    }

    /// Drops the damaged entry that is next in line for repair, and all later entries, in memory.
    fn truncate(&mut self, out: &mut Outbox) {
        let node = self.config.me.node();
        let first = self.position();
        let last = self.stored().log.last();
        verify!(
            first > self.stored().snapshot_index(),
            "the entries of a snapshot are never dropped"
        );
        tracing::warn!(%node, first, last, "dropping the entries from a damaged one on");
        out.counters_mut().entries_replaced += last + 1 - first;
        self.restoration.truncate();
    }

    /// Stops asking other members for the damaged entry, because an operator lets this node
    /// continue alone.
    ///
    /// Nothing is stored yet. The entry with which the node continues alone replaces the damaged
    /// one and all later ones in a single batch, so a crash cannot leave a voter of the old cluster
    /// that has forgotten acknowledged entries.
    ///
    /// # Errors
    /// `CommandError::Damaged` if the snapshot or the tables are lost, or if the intact entries do
    /// not make this node a member. `CommandError::Reading` if the node is still reading its WAL,
    /// which may have more intact entries.
    pub(crate) fn give_up(&mut self) -> Result<(), CommandError> {
        let is_member = self
            .restoration
            .log()
            .membership()
            .get(self.config.me)
            .is_some();
        match self.restoration.needed() {
            _ if self.is_given_up => {}
            Some(Needed::Snapshot(index, _)) => return Err(CommandError::Damaged(index)),
            Some(Needed::Entry(index, _)) if self.search.is_some() && !is_member => {
                return Err(CommandError::Damaged(index));
            }
            Some(Needed::Entry(..)) if self.search.is_some() => self.search = None,
            Some(Needed::Entry(..)) | None => return Err(CommandError::Reading),
        }
        self.is_given_up = true;
        Ok(())
    }

    /// Whether an operator has ended this repair with [`Self::give_up`].
    pub(crate) fn is_given_up(&self) -> bool {
        self.is_given_up
    }

    /// Index of the last entry that the repair has restored so far.
    pub(crate) fn last(&self) -> LogIndex {
        self.restoration.log().last()
    }

    /// Whether this node may drop a log entry that its disk has lost, given another member's reply
    /// `holding`. The reply must prove that no leader has counted this node's copy towards a
    /// quorum, or ever will.
    ///
    /// That is the case if the member has an entry from a later leader whose log lacked the lost
    /// entry. The lost entry was then not committed before that leader's term. In addition, this
    /// node has acknowledged nothing to a later leader.
    fn is_outdated_by(&self, holding: &Holding) -> bool {
        let Holding::Absent { last_term, .. } = *holding else {
            return false;
        };
        last_term > self.stored().log.last_term()
            && !guard!(
                "damaged-tail-outdated-by-old-term",
                last_term < self.stored().hard_state.term
            )
    }

    fn may_drop(&self) -> bool {
        let Some(Needed::Entry(index, _)) = self.restoration.needed() else {
            return false;
        };
        !guard!(
            "drop-of-confirmed-entry",
            index <= self.restoration.confirmed()
        )
    }

    /// Restarts the repair of this node's damaged storage from a snapshot that it has received.
    /// Does so only if the snapshot is newer than the stored one.
    ///
    /// # Errors
    /// See [`Restoration::new`].
    pub(crate) fn handle_snapshot(
        &mut self,
        now: Instant,
        info: SnapshotInfo,
        meta: Bytes,
    ) -> Result<(), StorageError> {
        if info.index > self.stored().snapshot_index() {
            let stored = Stored {
                snapshot: Some((info, meta)),
                ..self.stored().clone()
            };
            self.restoration = Restoration::new(now, &self.config, stored)?;
            self.search = None;
            self.last_source = None;
            // The snapshot may replace the damage, and the entries after it have not been read.
            self.is_given_up = false;
        }
        Ok(())
    }

    /// Ends the repair of this node's damaged storage. Returns the log, which must be complete
    /// again unless the repair is given up, and the other data loaded from the storage.
    pub(crate) fn finish(mut self, out: &mut Outbox) -> (Restored, Stored) {
        if self.is_given_up {
            self.truncate(out);
        }
        assert!(
            self.restoration.needed().is_none(),
            "a repair ends only with a complete log"
        );
        tracing::info!(node = %self.config.me.node(), last = self.restoration.log().last(), "the log is complete again");
        self.restoration.finish()
    }

    /// Checks that any ongoing search among the other members is for the log entry or snapshot that
    /// the repair needs next.
    pub(crate) fn check(&self) -> Result<(), String> {
        let searched = self.search.as_ref().map(Search::index);
        invariant!(
            searched.is_none_or(|index| index == self.position()),
            "entry {searched:?} is searched in vain"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::Term;
    use crate::membership::{MemberRole, Membership};
    use crate::message::{Message, StateHash};
    use crate::node::fixture::*;

    #[test]
    fn an_entry_is_dropped_only_after_all_members_have_denied_it_twice() {
        let mut node = Damaged::new(group(), stored(1));
        assert_eq!(
            [START, START].map(|now| node.drops_after_poll(now, 0)),
            [false, true]
        );
    }

    #[test]
    fn a_sole_voter_keeps_an_entry_that_no_learner_has() {
        let mut membership = group();
        for learner in membership.members.values_mut().skip(1) {
            learner.role = MemberRole::Learner { promote: false };
        }
        let mut node = Damaged::new(membership, stored(1));
        assert_eq!(
            [0, 100, 200].map(|millis| node.drops_after_poll(at(millis), 0)),
            [false; 3]
        );
    }

    /// The node may have acknowledged the entry to the leader of its own term.
    #[test]
    fn an_entry_is_not_dropped_for_a_log_that_ends_before_the_term_of_the_node() {
        for (last_term, is_dropped) in [(2, false), (3, true)] {
            let mut node = Damaged::new(group(), stored(3));
            assert_eq!(node.drops_after_poll(START, last_term), is_dropped);
        }
    }

    #[test]
    fn an_entry_that_a_stored_hash_covers_is_never_dropped() {
        for (confirmed, is_dropped) in [(None, true), (Some(1), false)] {
            let hashes = confirmed
                .into_iter()
                .map(|index| StateHash {
                    index,
                    ..StateHash::default()
                })
                .collect();
            let mut node = Damaged::new(
                group(),
                Stored {
                    hashes,
                    ..stored(1)
                },
            );
            assert_eq!(node.drops_after_poll(START, 2), is_dropped);
        }
    }

    /// The storage of a node in `term` that has two entries of term 1.
    fn stored(term: Term) -> Stored {
        let mut stored = Stored::default();
        stored.log.extend_to(2, 1);
        stored.hard_state.term = term;
        stored
    }

    /// A node that cannot read entry 1, and searches for it among members 2 and 3.
    struct Damaged {
        parts: Parts,
        repair: Repair,
    }

    impl Damaged {
        fn new(membership: Membership, stored: Stored) -> Self {
            let mut parts = Parts::following(|config| config.durable = true);
            parts.outputs();
            let config = Arc::new(NodeConfig {
                durable: true,
                ..NodeConfig::new(member(1), membership)
            });
            let restoration = Restoration::new(START, &config, stored).unwrap();
            let mut repair = Repair::new(&config, restoration, &mut parts.out).unwrap();
            repair.handle_read(START, 1, Ok(Vec::new()), &mut parts.out);
            Self { parts, repair }
        }

        /// Lets both members reply that they have no leader, and that their logs end in `last_term`
        /// without the entry. Returns whether the node has dropped it.
        fn drops_after_poll(&mut self, now: Instant, last_term: Term) -> bool {
            let Self { parts, repair } = self;
            repair.advance(
                now,
                &parts.peers,
                &parts.replica,
                &mut Transfer::new(&parts.config),
                &mut parts.out,
            );
            let sent = parts.sent();
            assert_eq!(sent.len(), 2, "both members are asked");

            for message in sent {
                let (To::Member(id), Message::RepairFetch(fetch)) = message else {
                    panic!("{message:?}")
                };
                let reply = RepairReply {
                    fetch,
                    holding: Holding::Absent {
                        last_term,
                        has_leader: false,
                    },
                };
                repair.handle_reply(now, member(id), reply, &mut parts.replica, &mut parts.out);
            }
            repair.stored().log.last() == 0
        }
    }
}
