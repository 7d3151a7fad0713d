//! The addresses and boot ids of the members that a node talks to.
//!
//! The roster covers up to three memberships: the latest one in the node's log, the latest
//! committed one, and any newer one that the node has learned from a peer. The third is needed
//! because the node's log may be too far behind to name the current members.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use r2p2::Address;

use crate::consensus::Consensus;
use crate::id::{MemberId, NodeId};
use crate::membership::{Addresses, Member, Membership};
use crate::message::Envelope;
use crate::storage::PeerStorage;
use crate::storage::starts::Starts;

/// Limits the remembered peers that are neither in a known membership nor known to be removed. It
/// is generous because losing a snapshot puts every past peer in that state.
pub(super) const UNLISTED_MAX: usize = 1024;

#[derive(Debug)]
pub(super) struct Roster {
    me: MemberId,
    /// The other members in the log's latest membership.
    peers: Vec<MemberId>,
    /// The other members in the newest known membership, whether logged or learned.
    sources: Vec<MemberId>,
    addresses: BTreeMap<NodeId, Address>,
    /// Members that have moved, until the membership catches up.
    relocated: BTreeMap<MemberId, VerifiedMove>,
    /// Configured or resolved addresses to try while a node is silent.
    hints: BTreeMap<NodeId, Vec<Address>>,
    heard: BTreeMap<MemberId, ProcessRecord>,
    /// The last unsupported format version seen from each address, so each is logged once.
    foreign_versions: BTreeMap<Address, u8>,
    /// A committed membership from the configuration or a peer, kept until the log commits a newer
    /// one.
    learned_membership: Option<Membership>,
    committed_epoch: u64,
    is_outdated: bool,
}

#[derive(Debug)]
struct VerifiedMove {
    /// The old address, still listed in the membership.
    old_address: Address,
    /// The source address of the member's messages, and the destination of ours.
    new_address: Address,
    addresses: Addresses,
    /// Whether the member has answered at `new_address` since the last check.
    is_confirmed: bool,
}

pub(super) struct MoveCheck {
    pub(super) at: Address,
    pub(super) is_confirmed: bool,
}

#[derive(PartialEq, Eq, Debug)]
pub(super) struct Departed {
    pub(super) member: MemberId,
    pub(super) at: Address,
}

#[derive(Clone, Copy, Debug)]
struct ProcessRecord {
    boot_id: u64,
    /// The current process id. `None` if it was neither stored nor heard since startup.
    process: Option<u32>,
    /// The last WAL batch that the process is known to have written, or 0.
    last_batch: u64,
    /// Whether `process` or `last_batch` has changed since it was last persisted.
    is_dirty: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ProcessStatus {
    /// The first message from this member. Its process is now on record.
    New,
    Known,
    /// The first message from a restarted process, which is accepted.
    Started,
    /// A different process of a durable member, which has yet to send a PeerHello.
    NoPeerHello,
    /// A process with a different boot id, and so without the member's data.
    OtherBootId,
    /// A process whose data directory was rolled back.
    StaleStore {
        stored: u64,
    },
}

impl Roster {
    /// Creates a roster that stays empty until the first [`update`](Self::update).
    pub(super) fn new(
        me: MemberId,
        configured: Membership,
        boot_ids: impl IntoIterator<Item = (MemberId, u64)>,
        storage: &[PeerStorage],
    ) -> Self {
        let heard = boot_ids.into_iter().map(|(member, boot_id)| {
            let record = storage.iter().find(|record| record.member == member);
            let stored = record.map_or(0, |record| record.stored);
            let process = record.map(|record| record.process);
            let heard = ProcessRecord {
                boot_id,
                process,
                last_batch: stored,
                is_dirty: false,
            };
            (member, heard)
        });

        Self {
            me,
            peers: Vec::new(),
            sources: Vec::new(),
            addresses: BTreeMap::new(),
            relocated: BTreeMap::new(),
            hints: BTreeMap::new(),
            heard: heard.collect(),
            foreign_versions: BTreeMap::new(),
            committed_epoch: configured.epoch,
            learned_membership: Some(configured),
            is_outdated: false,
        }
    }

    pub(super) fn peers(&self) -> &[MemberId] {
        &self.peers
    }

    /// The members to ask for bodies, snapshots and the membership. These come from the newest
    /// known membership, because those in the log may all have left.
    pub(super) fn sources(&self) -> &[MemberId] {
        &self.sources
    }

    pub(super) fn address(&self, node: NodeId) -> Option<Address> {
        self.addresses.get(&node).copied()
    }

    pub(super) fn addresses(&self) -> &BTreeMap<NodeId, Address> {
        &self.addresses
    }

    pub(super) fn accepted_memberships<'a>(
        &'a self,
        raft: &'a Consensus,
    ) -> impl Iterator<Item = &'a Membership> {
        self.learned_membership
            .iter()
            .chain([raft.committed_membership(), raft.membership()])
    }

    pub(super) fn listens_to(&self, member: MemberId, raft: &Consensus) -> bool {
        self.accepted_memberships(raft)
            .any(|membership| membership.get(member).is_some())
    }

    pub(super) fn has_address(&self, address: Address) -> bool {
        self.addresses.values().any(|known| *known == address)
    }

    pub(super) fn boot_id(&self, member: MemberId) -> Option<u64> {
        self.heard.get(&member).map(|heard| heard.boot_id)
    }

    pub(super) fn process(&self, member: MemberId) -> Option<u32> {
        self.heard.get(&member)?.process
    }

    pub(super) fn heard(&self) -> impl Iterator<Item = MemberId> {
        self.heard.keys().copied()
    }

    pub(super) fn boot_id_count(&self) -> usize {
        self.heard.len()
    }

    /// Returns whether the address is new.
    pub(super) fn record_move(
        &mut self,
        member: MemberId,
        address: Address,
        addresses: Addresses,
    ) -> bool {
        let current_address = self.address(member.node());
        let listed_address = self.relocated.get(&member).map(|moved| moved.old_address);
        let Some(old_address) = listed_address.or(current_address) else {
            return false;
        };

        let relocated = VerifiedMove {
            old_address,
            new_address: address,
            addresses,
            is_confirmed: true,
        };
        let previous = self.relocated.insert(member, relocated);
        let is_new = current_address != Some(address);
        self.is_outdated |=
            is_new || previous.is_none_or(|previous| previous.addresses != addresses);
        is_new
    }

    pub(super) fn has_moved_to(&self, member: MemberId, address: Address) -> bool {
        self.relocated
            .get(&member)
            .is_some_and(|relocated| relocated.new_address == address)
    }

    pub(super) fn relocated(&self) -> impl Iterator<Item = (MemberId, Addresses)> {
        self.relocated
            .iter()
            .map(|(id, relocated)| (*id, relocated.addresses))
    }

    /// Returns the state of `member`'s move, if any, and resets its confirmation.
    pub(super) fn check_move(&mut self, member: MemberId) -> Option<MoveCheck> {
        let moved = self.relocated.get_mut(&member)?;
        Some(MoveCheck {
            at: moved.new_address,
            is_confirmed: std::mem::take(&mut moved.is_confirmed),
        })
    }

    pub(super) fn with_verified_addresses(&self, membership: &Membership) -> Membership {
        let mut membership = membership.clone();
        for (id, moved) in &self.relocated {
            if let Some(member) = membership.members.get_mut(id) {
                member.addresses = Addresses {
                    peers: moved.new_address,
                    ..moved.addresses
                };
            }
        }
        membership
    }

    pub(super) fn set_hints(&mut self, node: NodeId, addresses: Vec<Address>) {
        self.hints.insert(node, addresses);
    }

    /// Returns the addresses to try for `member` besides the current one, including the one it
    /// moved from.
    pub(super) fn hints(&self, member: MemberId) -> impl Iterator<Item = Address> {
        let configured = self
            .hints
            .get(&member.node())
            .into_iter()
            .flatten()
            .copied();
        let previous = self.relocated.get(&member).map(|moved| moved.old_address);
        configured
            .chain(previous)
            .filter(move |hint| self.address(member.node()) != Some(*hint))
    }

    /// Compares a message's sender with the process on record, and updates the record.
    ///
    /// A restarted process is accepted only if its WAL contains the last batch known from its
    /// predecessor. The proof is `starts`, which only a PeerHello carries. Messages may arrive out
    /// of order.
    pub(super) fn identify_process(
        &mut self,
        sender: &Envelope,
        starts: Option<&Starts>,
    ) -> ProcessStatus {
        let Envelope {
            boot_id,
            process,
            stored,
            ..
        } = *sender;
        let record = match self.heard.entry(sender.from) {
            Entry::Vacant(entry) => {
                entry.insert(ProcessRecord {
                    boot_id,
                    process: Some(process),
                    last_batch: stored,
                    is_dirty: stored > 0,
                });
                return ProcessStatus::New;
            }
            Entry::Occupied(entry) => entry.into_mut(),
        };
        if record.boot_id != boot_id {
            guard!("peer-with-other-boot-id");
            return ProcessStatus::OtherBootId;
        }

        // Another process has replaced one that had stored data, so check for a rollback.
        if let Some(previous_process) = record.process
            && previous_process != process
            && record.last_batch > 0
        {
            // Until the new process has persisted its start, it has no batch for us to record.
            let starts = match starts {
                Some(starts) if stored > 0 => starts,
                _ => {
                    guard!("restart-without-peer-hello");
                    return ProcessStatus::NoPeerHello;
                }
            };
            let has_last_batch = starts.has_batch(previous_process, record.last_batch)
                || mutated!(StaleStoreAccepted);
            if !has_last_batch {
                guard!("peer-with-stale-store");
                return ProcessStatus::StaleStore {
                    stored: record.last_batch,
                };
            }
            record.last_batch = 0;
        }

        let has_started = record.last_batch == 0 && (stored > 0 || record.process != Some(process));
        record.process = Some(process);
        record.is_dirty |= stored > record.last_batch;
        record.last_batch = record.last_batch.max(stored);
        if has_started {
            ProcessStatus::Started
        } else {
            ProcessStatus::Known
        }
    }

    pub(super) fn take_storage_updates(&mut self) -> Vec<PeerStorage> {
        let mut updates = Vec::new();
        for (member, record) in &mut self.heard {
            if let Some(process) = record.process
                && std::mem::take(&mut record.is_dirty)
            {
                updates.push(PeerStorage {
                    member: *member,
                    process,
                    stored: record.last_batch,
                });
            }
        }
        updates
    }

    pub(super) fn record_foreign_version(&mut self, from: Address, version: u8) -> bool {
        self.foreign_versions.insert(from, version) != Some(version)
    }

    pub(super) fn latest_committed<'a>(&'a self, in_log: &'a Membership) -> &'a Membership {
        match &self.learned_membership {
            Some(learned) if learned.epoch > in_log.epoch => learned,
            _ => in_log,
        }
    }

    pub(super) fn learn_membership(&mut self, membership: Membership) {
        self.learned_membership = Some(membership);
        self.is_outdated = true;
    }

    pub(super) fn is_outdated(&self, committed_epoch: u64) -> bool {
        self.is_outdated || committed_epoch != self.committed_epoch
    }

    /// Rebuilds the roster from the log's `latest` and `committed` memberships, and returns the
    /// members that dropped out.
    pub(super) fn update(&mut self, latest: &Membership, committed: &Membership) -> Vec<Departed> {
        self.is_outdated = false;
        self.committed_epoch = committed.epoch;
        self.learned_membership
            .take_if(|learned| learned.epoch < committed.epoch);

        let newest = match &self.learned_membership {
            Some(learned) if learned.epoch > latest.epoch => learned,
            _ => latest,
        };
        let other_members = |membership: &Membership| {
            let members = membership.members.keys().copied();
            members.filter(|member| *member != self.me).collect()
        };
        self.peers = other_members(latest);
        self.sources = other_members(newest);

        // Sort by epoch so that the newest address wins.
        let mut memberships: Vec<&Membership> = self
            .learned_membership
            .iter()
            .chain([committed, latest])
            .collect();
        memberships.sort_by_key(|membership| membership.epoch);
        let members = memberships
            .iter()
            .flat_map(|membership| &membership.members);
        let mut addresses: BTreeMap<_, _> = members
            .map(|(id, member)| (id.node(), member.addresses.peers))
            .collect();

        // A verified move overrides the membership only while that still lists the old address.
        self.relocated.retain(|id, moved| {
            let newest_listing = memberships
                .iter()
                .rev()
                .find_map(|membership| membership.member_of(id.node()));
            let is_recorded = |member: &Member| {
                member.addresses == moved.addresses && member.addresses.peers == moved.new_address
            };
            let lists_old_address = addresses.get(&id.node()) == Some(&moved.old_address);
            lists_old_address
                && newest_listing
                    .is_some_and(|(listed_id, member)| listed_id == *id && !is_recorded(member))
        });
        for (id, moved) in &self.relocated {
            addresses.insert(id.node(), moved.new_address);
        }

        let is_listed = |id: MemberId| {
            memberships
                .iter()
                .any(|membership| membership.get(id).is_some())
        };
        let departed: Vec<MemberId> = self.heard().filter(|id| !is_listed(*id)).collect();
        let old_addresses = std::mem::replace(&mut self.addresses, addresses);
        self.foreign_versions
            .retain(|sender, _| self.addresses.values().any(|address| address == sender));
        self.forget_removed(&departed, committed);

        departed
            .into_iter()
            .filter_map(|member| {
                let at = *old_addresses.get(&member.node())?;
                Some(Departed { member, at })
            })
            .collect()
    }

    /// Forgets the `departed` members that are known to be removed, and any beyond
    /// [`UNLISTED_MAX`].
    ///
    /// The rest belong to a membership that this node has yet to commit, e.g. after a restart.
    /// Forgetting their processes would let it accept a stale store.
    fn forget_removed(&mut self, departed: &[MemberId], committed: &Membership) {
        let is_removed = |id: &MemberId| {
            let mut memberships = self.learned_membership.iter().chain([committed]);
            memberships.any(|membership| membership.was_removed(*id))
        };
        let (removed, unlisted): (Vec<MemberId>, Vec<MemberId>) =
            departed.iter().copied().partition(is_removed);

        guard!("unlisted-member-forgotten", !unlisted.is_empty());
        for id in removed.iter().chain(unlisted.iter().skip(UNLISTED_MAX)) {
            self.heard.remove(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::id::GroupId;
    use crate::membership::Addresses;
    use crate::node::fixture::member;
    use crate::storage::starts::Start;

    #[test]
    fn peers_follow_the_log_and_sources_the_latest_known_membership() {
        let mut roster = Roster::new(member(1), group(1, &[1, 2, 3]), [], &[]);
        roster.update(&group(1, &[1, 2, 3]), &group(1, &[1, 2, 3]));
        assert_eq!(roster.peers(), [member(2), member(3)]);
        assert_eq!(roster.sources(), [member(2), member(3)]);

        roster.learn_membership(group(4, &[1, 5]));
        assert!(roster.is_outdated(1));
        roster.update(&group(1, &[1, 2, 3]), &group(1, &[1, 2, 3]));
        assert!(!roster.is_outdated(1) && roster.is_outdated(2));
        assert_eq!(roster.peers(), [member(2), member(3)]);
        assert_eq!(roster.sources(), [member(5)]);
        assert!(
            roster.has_address(address(2)) && roster.has_address(address(5)),
            "it listens to both memberships"
        );
    }

    #[test]
    fn a_told_membership_counts_until_the_log_has_committed_a_later_one() {
        let mut roster = Roster::new(member(1), group(1, &[1, 2]), [], &[]);
        roster.learn_membership(group(4, &[1, 5]));
        roster.update(&group(3, &[1, 2]), &group(3, &[1, 2]));
        assert_eq!(roster.latest_committed(&group(3, &[1, 2])).epoch, 4);

        roster.update(&group(5, &[1, 6]), &group(5, &[1, 6]));
        assert_eq!(roster.learned_membership, None);
        assert_eq!(roster.latest_committed(&group(5, &[1, 6])).epoch, 5);
        assert_eq!(
            (roster.address(NodeId(5)), roster.address(NodeId(6))),
            (None, Some(address(6)))
        );
    }

    #[test]
    fn the_first_boot_id_is_remembered_until_the_member_has_left() {
        let mut roster = Roster::new(member(1), group(1, &[1, 2, 3]), [(member(3), 30)], &[]);
        roster.update(&group(1, &[1, 2, 3]), &group(1, &[1, 2, 3]));
        let processes = [(2, 20), (2, 20), (2, 21), (3, 30), (3, 31)];
        let identified = processes
            .map(|(id, boot_id)| roster.identify_process(&envelope(id, boot_id, 1, 0), None));
        assert_eq!(
            identified,
            [
                ProcessStatus::New,
                ProcessStatus::Known,
                ProcessStatus::OtherBootId,
                ProcessStatus::Started,
                ProcessStatus::OtherBootId
            ]
        );
        assert_eq!(
            (roster.boot_id(member(2)), roster.boot_id_count()),
            (Some(20), 2)
        );

        assert_eq!(
            roster.update(&group(2, &[1, 2]), &group(1, &[1, 2, 3])),
            [],
            "the change may still be reverted"
        );

        let without = Membership {
            removed: [(NodeId(3), member(3).incarnation())].into(),
            ..group(2, &[1, 2])
        };
        let departed = Departed {
            member: member(3),
            at: address(3),
        };
        assert_eq!(roster.update(&without, &without), [departed]);
        assert_eq!(roster.boot_id(member(3)), None);
    }

    #[test]
    fn a_restarted_witness_remembers_a_member_that_it_has_yet_to_commit() {
        let known = PeerStorage {
            member: member(3),
            process: 1,
            stored: 9,
        };
        let mut roster = Roster::new(member(1), group(1, &[1, 2]), [(member(3), 30)], &[known]);
        roster.update(&group(1, &[1, 2]), &group(1, &[1, 2]));
        roster.learn_membership(group(2, &[1, 2, 3]));
        roster.update(&group(1, &[1, 2]), &group(1, &[1, 2]));
        assert_eq!(
            roster.identify_process(&envelope(3, 30, 2, 10), Some(&after(8))),
            ProcessStatus::StaleStore { stored: 9 }
        );
    }

    #[test]
    fn a_limited_number_of_members_outside_all_memberships_is_remembered() {
        for (heard, kept) in [
            (UNLISTED_MAX, UNLISTED_MAX),
            (UNLISTED_MAX + 1, UNLISTED_MAX),
        ] {
            let mut roster = Roster::new(
                member(1),
                group(1, &[1]),
                (2..).take(heard).map(|id| (member(id), 7)),
                &[],
            );
            roster.update(&group(1, &[1]), &group(1, &[1]));
            assert_eq!(roster.boot_id_count(), kept);
        }
    }

    #[test]
    fn another_process_is_heard_when_it_has_shown_the_last_known_batch() {
        let mut roster = Roster::new(member(1), group(1, &[1, 2]), [], &[]);
        let mut hear = |process, stored, starts: Option<Starts>| {
            roster.identify_process(&envelope(2, 20, process, stored), starts.as_ref())
        };
        let first = [0, 5, 9, 7].map(|stored| hear(1, stored, None));
        assert_eq!(
            first,
            [
                ProcessStatus::New,
                ProcessStatus::Started,
                ProcessStatus::Known,
                ProcessStatus::Known
            ]
        );

        assert_eq!(
            hear(2, 30, None),
            ProcessStatus::NoPeerHello,
            "it may have stored different batches in place of the missing ones"
        );
        assert_eq!(
            hear(2, 30, Some(after(8))),
            ProcessStatus::StaleStore { stored: 9 }
        );
        assert_eq!(
            hear(2, 0, Some(after(9))),
            ProcessStatus::NoPeerHello,
            "its start is not stored yet"
        );
        assert_eq!(
            [hear(2, 10, Some(after(9))), hear(2, 11, None)],
            [ProcessStatus::Started, ProcessStatus::Known]
        );
        assert_eq!(
            hear(1, 9, None),
            ProcessStatus::NoPeerHello,
            "a late message of the earlier process"
        );

        assert_eq!(
            roster.take_storage_updates(),
            [PeerStorage {
                member: member(2),
                process: 2,
                stored: 11
            }]
        );
        assert_eq!(roster.take_storage_updates(), []);
    }

    #[test]
    fn a_process_that_has_stored_nothing_yet_counts_as_a_start_too() {
        let mut roster = Roster::new(member(1), group(1, &[1, 2]), [], &[]);
        let heard =
            [1, 2, 2].map(|process| roster.identify_process(&envelope(2, 20, process, 0), None));
        assert_eq!(
            heard,
            [
                ProcessStatus::New,
                ProcessStatus::Started,
                ProcessStatus::Known
            ]
        );
    }

    #[test]
    fn a_restarted_node_remembers_how_much_the_members_had_stored() {
        let known = PeerStorage {
            member: member(2),
            process: 1,
            stored: 9,
        };
        let restart = || Roster::new(member(1), group(1, &[1, 2]), [(member(2), 20)], &[known]);
        let late = envelope(2, 20, 1, 8);
        assert_eq!(
            restart().identify_process(&late, None),
            ProcessStatus::Known,
            "a late message of the same process"
        );

        let introduced = [9, 8].map(|loaded| {
            restart().identify_process(&envelope(2, 20, 2, 10), Some(&after(loaded)))
        });
        assert_eq!(
            introduced,
            [
                ProcessStatus::Started,
                ProcessStatus::StaleStore { stored: 9 }
            ]
        );
    }

    #[test]
    fn a_foreign_version_is_new_once_per_address_and_version() {
        let mut roster = Roster::new(member(1), group(1, &[1, 2]), [], &[]);
        let noted = [2, 2, 3].map(|version| roster.record_foreign_version(address(2), version));
        assert_eq!(noted, [true, false, true]);
    }

    fn envelope(id: u16, boot_id: u64, process: u32, stored: u64) -> Envelope {
        Envelope {
            process,
            stored,
            ..Envelope::new(GroupId(1), member(id), boot_id, 1)
        }
    }

    /// The starts of process 2, which continues after batch `loaded` of process 1.
    fn after(loaded: u64) -> Starts {
        Starts::from_iter([
            Start {
                process: 1,
                last_loaded_batch: 0,
            },
            Start {
                process: 2,
                last_loaded_batch: loaded,
            },
        ])
    }

    fn address(id: u16) -> Address {
        Address::v4(Ipv4Addr::LOCALHOST, 7000 + id)
    }

    fn group(epoch: u64, ids: &[u16]) -> Membership {
        let addresses = |id| Addresses {
            peers: address(id),
            requests: address(id),
            group_requests: None,
        };
        Membership {
            epoch,
            ..Membership::from_voters(ids.iter().map(|id| (member(*id), addresses(*id))))
        }
    }
}
