//! Repairs disk damage found at startup by fetching the lost data from other members. The design
//! follows "Protocol-Aware Recovery for Consensus-Based Storage" (FAST 2018). See
//! docs/internals/protocol/repair.md.
//!
//! The storage layer knows the term of every entry, even if the entry itself is unreadable. Because
//! an index and a term identify an entry, any member can supply a copy, and no leader is needed.
//! During a repair, the node neither runs Raft nor executes entries.
//!
//! If the other members have already compacted a damaged entry, the node fetches a snapshot
//! instead. If the entry provably never committed, the node drops it along with all later entries.
//!
//! A leader may rely on any entry that the node once acknowledged. While such an entry is missing,
//! the node therefore doesn't vote or acknowledge, unless no leader can ever count the old
//! acknowledgement. The repair ends only once the repaired log is persisted.

mod search;
mod source;

use std::sync::Arc;

use bytes::Bytes;
use r2p2::Instant;

use self::search::{LastSource, Outcome, Search};
use super::restore::{Needed, Restoration, Restored};
use crate::config::NodeConfig;
use crate::id::{LogIndex, MemberId, Term};
use crate::log::read_cache;
use crate::message::{RepairOffer, RepairReply};
use crate::node::output::status::Damage;
use crate::node::output::{CommandError, Outbox};
use crate::node::peers::Peers;
use crate::node::replica::Replica;
use crate::node::snapshots::Transfer;
use crate::snapshot::{SnapshotInfo, SnapshotStoreWork};
use crate::storage::{StorageError, Stored, StoredRecord};

pub(crate) use self::source::RepairSource;

/// Maximum number of repaired WAL batches in flight before the repair pauses.
const UNPERSISTED_BATCHES_MAX: u64 = 64;

pub(crate) struct Repair {
    config: Arc<NodeConfig>,
    restoration: Restoration,
    /// First index of the WAL read in flight.
    pending_read: Option<LogIndex>,
    /// The search for the next entry, started once the local disk has failed to return it.
    search: Option<Search>,
    last_source: Option<LastSource>,
    /// The last WAL batch in which the repair stored or dropped entries.
    last_batch: u64,
    is_abandoned: bool,
}

impl Repair {
    /// Starts a repair. Fails if this node has never had another member to ask.
    pub(crate) fn new(
        config: &Arc<NodeConfig>,
        restoration: Restoration,
        out: &mut Outbox,
    ) -> Result<Self, StorageError> {
        let what = restoration
            .needed()
            .map(Needed::describe)
            .unwrap_or_default();
        if !restoration.has_other_members() {
            return Err(StorageError::Damaged(format!(
                "{what} cannot be read, and the group has no other member"
            )));
        }

        tracing::warn!(
            node = %config.me.node(),
            "{what} cannot be read from disk; fetching it from the other members, and not voting \
             until then. Check the disk, unless you deleted or replaced a file"
        );
        match restoration.needed() {
            // Damaged snapshots are counted when they are replaced.
            Some(Needed::Snapshot(..)) if !restoration.stored().damaged_snapshots.is_empty() => {}
            Some(Needed::Snapshot(..)) => out.counters_mut().snapshots_damaged += 1,
            _ => out.counters_mut().wal_damaged += 1,
        }

        Ok(Self {
            config: Arc::clone(config),
            restoration,
            pending_read: None,
            search: None,
            last_source: None,
            last_batch: 0,
            is_abandoned: false,
        })
    }

    pub(crate) fn stored(&self) -> &Stored {
        self.restoration.stored()
    }

    pub(crate) fn lost_data(&self) -> Option<String> {
        self.restoration.needed().map(Needed::describe)
    }

    /// Falls back to the last index if nothing is missing.
    pub(crate) fn needed_index(&self) -> LogIndex {
        match self.restoration.needed() {
            Some(Needed::Snapshot(index, _) | Needed::Entry(index, _)) => index,
            None => self.restoration.log().last(),
        }
    }

    pub(crate) fn damage(&self) -> Damage {
        Damage {
            index: self.needed_index(),
            is_state: matches!(self.restoration.needed(), Some(Needed::Snapshot(..))),
        }
    }

    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.search.as_ref().map(Search::next_due)
    }

    /// Starts the next read or fetch.
    ///
    /// Returns whether the repair is complete.
    pub(crate) fn advance(
        &mut self,
        now: Instant,
        peers: &Peers,
        replica: &Replica,
        transfer: &mut Transfer,
        out: &mut Outbox,
    ) -> bool {
        let unpersisted_batches = self.last_batch.saturating_sub(replica.persisted_batch());
        let Some(needed) = self.restoration.needed().filter(|_| !self.is_abandoned) else {
            // Wait for the disk, or we could acknowledge an entry that only other nodes have
            // stored.
            return self.pending_read.is_none()
                && !guard!("repair-not-persisted", unpersisted_batches > 0);
        };

        match (&mut self.search, needed) {
            (Some(search), _) => {
                let term = replica.raft().term();
                let needs_snapshot = search.send_request_if_due(now, peers.sources(), term, out);
                if needs_snapshot {
                    transfer.fetch_for_repair(now, search.index(), peers.sources());
                }
            }
            (None, Needed::Snapshot(..)) => {
                self.search = Some(Search::new(now, &self.config, needed, None));
                transfer.fetch_for_repair(now, self.needed_index(), peers.sources());
            }
            (None, Needed::Entry(first, _))
                if self.pending_read.is_none() && unpersisted_batches < UNPERSISTED_BATCHES_MAX =>
            {
                self.pending_read = Some(first);
                let bytes_max = read_cache::run_bytes(&self.config.limits.retention);
                out.snapshot_store(SnapshotStoreWork::ReadWal { first, bytes_max });
            }
            (None, Needed::Entry(..)) => {}
        }
        false
    }

    /// Appends the readable records of a WAL read, or starts a search if there are none.
    pub(crate) fn handle_read(
        &mut self,
        now: Instant,
        first: LogIndex,
        read: Result<Vec<StoredRecord>, StorageError>,
        out: &mut Outbox,
    ) {
        self.pending_read = None;
        // A snapshot may have arrived in the meantime.
        let needed = match self.restoration.needed() {
            Some(needed @ Needed::Entry(index, _)) if index == first => needed,
            _ => return,
        };

        let last_source = self.last_source.take();
        let records = self.restoration.records_or_empty(first, read);
        match self.restoration.append(now, &records) {
            Ok(0) => self.search = Some(Search::new(now, &self.config, needed, last_source)),
            Ok(_) => {}
            Err(error) => out.stop(error.into()),
        }
    }

    /// Handles a member's reply by storing the entries that it supplies, or by truncating the log
    /// if the lost entry was never committed.
    pub(crate) fn handle_reply(
        &mut self,
        now: Instant,
        from: MemberId,
        reply: RepairReply,
        replica: &mut Replica,
        out: &mut Outbox,
    ) {
        let is_outdated = self.is_proven_uncommitted(&reply.offer);
        let membership = self.restoration.log().membership();
        let outcome = self
            .search
            .as_mut()
            .and_then(|search| search.handle_reply(now, from, reply, membership));

        let Some(outcome) = outcome else {
            out.counters_mut().repair_replies_ignored += 1;
            return;
        };

        let first = self.needed_index();
        match outcome {
            Outcome::Found {
                mut records,
                mut rest,
            } => {
                // The member's log may differ after the requested entry, so keep only what fits.
                _ = self.restoration.append(now, &records);
                let appended = (self.restoration.log().last() + 1 - first) as usize;
                if appended == 0 {
                    out.counters_mut().repair_replies_ignored += 1;
                    return;
                }
                if appended != records.len() {
                    records.truncate(appended);
                    rest = Vec::new();
                }

                self.last_source = Some(LastSource {
                    member: from,
                    partial_record: rest,
                });
                out.counters_mut().entries_repaired += appended as u64;
                if !mutated!(RepairNotStored) {
                    self.last_batch = replica.store_repaired(first, records);
                }
            }
            _ if (is_outdated || outcome == Outcome::NotFound) && self.can_drop_lost_entry() => {
                self.truncate(out);
                self.last_batch = replica.store_repaired(first, Vec::new());
            }
            Outcome::Pending | Outcome::NotFound => return,
        }
        self.search = None;
    }

    /// Drops the damaged entry and all later ones, in memory only.
    fn truncate(&mut self, out: &mut Outbox) {
        let node = self.config.me.node();
        let first = self.needed_index();
        let last = self.stored().log.last();
        verify!(
            first > self.stored().snapshot_index(),
            "the entries of a snapshot are never dropped"
        );

        tracing::warn!(%node, first, last, "truncating the log at a damaged entry");
        out.counters_mut().entries_replaced += last + 1 - first;
        self.restoration.truncate();
    }

    /// Abandons the search because an operator is recovering the cluster from this node.
    ///
    /// Nothing is written yet. The recovery entry replaces the damaged suffix in a single batch, so
    /// a crash can't leave a voter of the old cluster that has forgotten acknowledged entries.
    pub(crate) fn abandon(&mut self) -> Result<(), CommandError> {
        if self.is_abandoned {
            return Ok(());
        }

        match self.restoration.needed() {
            // Without the snapshot, there is no intact start of the log to continue from.
            Some(Needed::Snapshot(index, _)) => Err(CommandError::Damaged(index)),
            Some(Needed::Entry(index, _)) if self.search.is_some() => {
                let membership = self.restoration.log().membership();
                if membership.get(self.config.me).is_none() {
                    return Err(CommandError::Damaged(index));
                }
                self.search = None;
                self.is_abandoned = true;
                Ok(())
            }
            Some(Needed::Entry(..)) | None => Err(CommandError::Reading),
        }
    }

    pub(crate) fn is_abandoned(&self) -> bool {
        self.is_abandoned
    }

    pub(crate) fn last_restored_index(&self) -> LogIndex {
        self.restoration.log().last()
    }

    pub(crate) fn last_restored_term(&self) -> Term {
        self.restoration.log().last_term()
    }

    /// Whether a member's reply proves that no leader has counted the lost entry toward a quorum,
    /// or ever will.
    ///
    /// If the member has an entry from a later leader but not the lost entry, then the lost entry
    /// was uncommitted. That leader's term must also be at least ours, or we may have acknowledged
    /// the entry to an even later leader.
    fn is_proven_uncommitted(&self, holding: &RepairOffer) -> bool {
        let RepairOffer::Absent { last_term, .. } = *holding else {
            return false;
        };
        last_term > self.stored().log.last_term()
            && !guard!(
                "damaged-tail-outdated-by-old-term",
                last_term < self.stored().hard_state.term
            )
    }

    /// Whether the lost data may be dropped, which rules out snapshots and entries that a quorum
    /// has executed.
    fn can_drop_lost_entry(&self) -> bool {
        let Some(Needed::Entry(index, _)) = self.restoration.needed() else {
            return false;
        };
        !guard!(
            "drop-of-confirmed-entry",
            index <= self.restoration.confirmed_index()
        )
    }

    /// Restarts the repair from a received snapshot if it is newer than the stored one.
    pub(crate) fn handle_snapshot(
        &mut self,
        now: Instant,
        info: SnapshotInfo,
        meta: Bytes,
    ) -> Result<(), StorageError> {
        if info.index <= self.stored().snapshot_index() {
            return Ok(());
        }

        let stored = Stored {
            snapshot: Some((info, meta)),
            ..self.stored().clone()
        };
        self.restoration = Restoration::new(now, &self.config, stored)?;
        self.search = None;
        self.last_source = None;
        // The snapshot may cover the damage, and the entries after it haven't been read yet.
        self.is_abandoned = false;
        Ok(())
    }

    /// Returns the restored state. The log must be complete unless the repair was abandoned.
    pub(crate) fn finish(mut self, out: &mut Outbox) -> (Restored, Stored) {
        if self.is_abandoned {
            self.truncate(out);
        }
        assert!(
            self.restoration.needed().is_none(),
            "a repair ends only with a complete log"
        );

        let last = self.restoration.log().last();
        tracing::info!(node = %self.config.me.node(), last, "log repair complete");
        self.restoration.finish()
    }

    pub(crate) fn check(&self) -> Result<(), String> {
        let searched = self.search.as_ref().map(Search::index);
        invariant!(
            searched.is_none_or(|index| index == self.needed_index()),
            "searching for entry {searched:?}, which is not needed"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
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

    /// Storage of a node in `term` with two entries from term 1.
    fn stored(term: Term) -> Stored {
        let mut stored = Stored::default();
        stored.log.extend_to(2, 1);
        stored.hard_state.term = term;
        stored
    }

    /// A node that can't read entry 1 and is searching for it among members 2 and 3.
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

        /// Has both members reply that they are leaderless and their logs end in `last_term`
        /// without the entry. Returns whether the node dropped it.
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
                    offer: RepairOffer::Absent {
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
