//! The roster: the members of the group as this node communicates with them
//! (docs/internals/protocol/restart.md, docs/internals/protocol/membership.md#membership).
//!
//! Votes and acknowledgements count by the latest membership in the log alone. Communication needs
//! more than that, because the log may be far behind. A node also listens to the members of the
//! latest committed membership, and to those of a later one that another node has told it. The
//! roster keeps the addresses and boot ids of all of them.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use r2p2::Address;

use crate::consensus::Consensus;
use crate::id::{MemberId, NodeId};
use crate::membership::{Addresses, Member, Membership};
use crate::message::Envelope;
use crate::storage::PeerStorage;
use crate::storage::starts::Starts;

/// Maximum number of unlisted peers that this node remembers. A peer is unlisted if the node has
/// heard from it, but knows neither a membership that contains it nor of its removal. The limit is
/// generous, because all peers that a node has ever heard from become unlisted if it loses its
/// snapshot.
pub(super) const UNLISTED_MAX: usize = 1024;

/// The members with which a node communicates.
#[derive(Debug)]
pub(super) struct Roster {
    me: MemberId,
    /// Other members by the latest membership in the log.
    peers: Vec<MemberId>,
    /// The other members in the latest membership that this node knows, whether from its log or
    /// from another node.
    sources: Vec<MemberId>,
    /// Addresses of the nodes whose messages this node accepts.
    addresses: BTreeMap<NodeId, Address>,
    /// Members that have moved, until the membership states their new addresses.
    relocated: BTreeMap<MemberId, Relocated>,
    /// Addresses of the other nodes according to the configuration or a name server. They are tried
    /// while a node is silent.
    hints: BTreeMap<NodeId, Vec<Address>>,
    /// The members that this node has heard.
    heard: BTreeMap<MemberId, Heard>,
    /// The last unsupported version of the message format that came from each address, so that each
    /// is logged only once.
    foreign_versions: BTreeMap<Address, u8>,
    /// A committed membership that this node was configured with, or has learnt from another node.
    /// It is dropped when the log has a later committed one.
    told: Option<Membership>,
    /// Sequence number (epoch) of the latest committed membership in the log, as of the last time
    /// that this list of members was updated.
    committed_epoch: u64,
    /// Whether this list of members is out of date. It is set when the node learns of another
    /// membership, or of a member's new address.
    is_outdated: bool,
}

/// New addresses of a member.
#[derive(Debug)]
struct Relocated {
    /// The member's old address, which the membership still lists.
    was: Address,
    /// The address from which the member sends, and to which this node sends.
    at: Address,
    /// The addresses that the member itself reports.
    addresses: Addresses,
    /// Whether the member has answered at its new address since the last check.
    is_confirmed: bool,
}

/// What this node remembers about a member from which it has received a message.
#[derive(Clone, Copy, Debug)]
struct Heard {
    /// The boot id in the member's first message: a random number that identifies one copy of the
    /// member's state.
    boot_id: u64,
    /// Random id that the member's current process drew when it started. `None` if this node has
    /// not heard from the member since its own start, and had stored no such id before.
    process: Option<u32>,
    /// Number of the last journal batch that the member's process is known to have written; 0 if
    /// there is none.
    stored: u64,
    /// Whether this node's record of the member (the fields `process` and `stored`) has changed
    /// since it was last handed to storage to be persisted.
    is_news: bool,
}

/// How the process that has sent a message relates to the process that this node remembers for that
/// member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Process {
    /// This is the first message that this node has received from the member. The node records the
    /// sending process as that member's process.
    New,
    /// The message comes from a process of the member that this node already knows and accepts.
    Known,
    /// The message comes from a newly started process of the member, which this node accepts. It is
    /// the first sign of that start that this node has seen.
    Started,
    /// The sender is a member with a disk, but an earlier or later process than the one that this
    /// node remembers. That process has yet to introduce itself with a PeerHello message, which
    /// lists the processes that have written the member's data.
    NoPeerHello,
    /// The sender has another boot id, the random number that a node draws when it starts without
    /// data. So the sender lacks the data of the member's known process.
    Other,
    /// The sender's data directory has been rolled back: it lacks writes that this node knows the
    /// member had persisted.
    Outdated {
        /// Sequence number of the last batch that the member is known to have written to its
        /// write-ahead log.
        stored: u64,
    },
}

impl Roster {
    /// Creates a roster: this node's table of the members with which it communicates. It is empty
    /// until the first [`update`](Self::update). `told` is the membership with which the node was
    /// configured. The last two arguments are remembered from before a restart. `boot_ids` has the
    /// random id of each member's data store, and `storage` says how much each member had
    /// persisted.
    pub(super) fn new(
        me: MemberId,
        told: Membership,
        boot_ids: impl IntoIterator<Item = (MemberId, u64)>,
        storage: &[PeerStorage],
    ) -> Self {
        let heard = boot_ids.into_iter().map(|(member, boot_id)| {
            let known = storage.iter().find(|known| known.member == member);
            let stored = known.map_or(0, |known| known.stored);
            let process = known.map(|known| known.process);
            (
                member,
                Heard {
                    boot_id,
                    process,
                    stored,
                    is_news: false,
                },
            )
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
            committed_epoch: told.epoch,
            told: Some(told),
            is_outdated: false,
        }
    }

    /// Returns the other members of the group, according to the latest membership in the log,
    /// whether or not it is committed.
    pub(super) fn peers(&self) -> &[MemberId] {
        &self.peers
    }

    /// Members that this node can ask for request bodies, snapshots and the membership. They are
    /// taken from the latest membership that this node has learnt of. The membership in its own log
    /// would not do, because all those members may have left the group.
    pub(super) fn sources(&self) -> &[MemberId] {
        &self.sources
    }

    /// The address to which messages for `node` are sent.
    pub(super) fn address(&self, node: NodeId) -> Option<Address> {
        self.addresses.get(&node).copied()
    }

    /// Returns the address of each node whose messages this node accepts.
    pub(super) fn addresses(&self) -> &BTreeMap<NodeId, Address> {
        &self.addresses
    }

    /// Returns the memberships from whose members this node accepts messages: the committed and the
    /// latest one in its log, and any that another node has reported.
    pub(super) fn listened<'a>(
        &'a self,
        raft: &'a Consensus,
    ) -> impl Iterator<Item = &'a Membership> {
        self.told
            .iter()
            .chain([raft.committed_membership(), raft.membership()])
    }

    /// Whether this node accepts messages from `member`. It does if `member` is in the latest
    /// membership, the committed membership, or a membership that another node has reported.
    pub(super) fn listens_to(&self, member: MemberId, raft: &Consensus) -> bool {
        self.listened(raft)
            .any(|membership| membership.get(member).is_some())
    }

    /// Whether `address` belongs to one of the nodes whose messages this node accepts.
    pub(super) fn has_address(&self, address: Address) -> bool {
        self.addresses.values().any(|known| *known == address)
    }

    /// Returns the boot id that this node has recorded for `member`. A boot id is a random number
    /// that a node draws when it starts without data.
    pub(super) fn boot_id(&self, member: MemberId) -> Option<u64> {
        self.heard.get(&member).map(|heard| heard.boot_id)
    }

    /// Returns the random number that identifies a member's process, as stated in the last message
    /// that this node has accepted from that member. Each process draws it at its start.
    pub(super) fn process(&self, member: MemberId) -> Option<u32> {
        self.heard.get(&member)?.process
    }

    /// The members whose boot id this node remembers. A boot id is the random number that a process
    /// draws when it starts without data.
    pub(super) fn heard(&self) -> impl Iterator<Item = MemberId> {
        self.heard.keys().copied()
    }

    /// Returns the number of members whose boot id this node remembers. A boot id is the random
    /// number that a node draws when it starts without data.
    pub(super) fn boot_id_count(&self) -> usize {
        self.heard.len()
    }

    /// Notes that a member has moved. Returns whether that is new.
    pub(super) fn relocate(&mut self, member: MemberId, at: Address, addresses: Addresses) -> bool {
        let Some(was) = self
            .relocated
            .get(&member)
            .map(|known| known.was)
            .or_else(|| self.address(member.node()))
        else {
            return false;
        };
        let is_new = self.address(member.node()) != Some(at);
        let before = self.relocated.insert(
            member,
            Relocated {
                was,
                at,
                addresses,
                is_confirmed: true,
            },
        );
        self.is_outdated |= is_new || before.is_none_or(|before| before.addresses != addresses);
        is_new
    }

    /// Whether a member has moved to this address.
    pub(super) fn is_relocated(&self, member: MemberId, at: Address) -> bool {
        self.relocated
            .get(&member)
            .is_some_and(|relocated| relocated.at == at)
    }

    /// Returns the members whose network addresses have changed, each with the new addresses that
    /// it has reported.
    pub(super) fn relocated(&self) -> impl Iterator<Item = (MemberId, Addresses)> {
        self.relocated
            .iter()
            .map(|(id, relocated)| (*id, relocated.addresses))
    }

    /// Returns the new address of `member`, and whether the member has answered from that address
    /// since the last call. `None` if no change of its address is recorded.
    pub(super) fn check_move(&mut self, member: MemberId) -> Option<(Address, bool)> {
        self.relocated
            .get_mut(&member)
            .map(|moved| (moved.at, std::mem::take(&mut moved.is_confirmed)))
    }

    /// Returns `membership` with the new addresses of those members that have moved and proved
    /// their new address.
    pub(super) fn located(&self, membership: &Membership) -> Membership {
        let mut membership = membership.clone();
        for (id, moved) in &self.relocated {
            if let Some(member) = membership.members.get_mut(id) {
                member.addresses = Addresses {
                    peers: moved.at,
                    ..moved.addresses
                };
            }
        }
        membership
    }

    /// Sets the addresses that the configuration or a name server gives for `node`. They are tried
    /// while the node is silent.
    pub(super) fn set_hints(&mut self, node: NodeId, at: Vec<Address>) {
        self.hints.insert(node, at);
    }

    /// Returns alternative addresses at which `member` may be reachable, such as its previous
    /// address. The address that this node currently uses for the member is left out.
    pub(super) fn hints(&self, member: MemberId) -> impl Iterator<Item = Address> {
        let stated = self
            .hints
            .get(&member.node())
            .into_iter()
            .flatten()
            .copied();
        let left = self.relocated.get(&member).map(|moved| moved.was);
        stated
            .chain(left)
            .filter(move |at| self.address(member.node()) != Some(*at))
    }

    /// Checks whether a message comes from the process that this node knows for the sending member,
    /// or from another one, as after a restart. This node remembers the first process that it hears
    /// from, and the number of that process's last write to its write-ahead log.
    ///
    /// A new process replaces the remembered one only if its write-ahead log contains that write.
    /// `starts` provides the evidence. It is present only in the message with which a process
    /// introduces itself (PeerHello). Messages from one process may arrive out of order.
    pub(super) fn identify(&mut self, sender: &Envelope, starts: Option<&Starts>) -> Process {
        let Envelope {
            boot_id,
            process,
            stored,
            ..
        } = *sender;
        let heard = match self.heard.entry(sender.from) {
            Entry::Vacant(entry) => {
                entry.insert(Heard {
                    boot_id,
                    process: Some(process),
                    stored,
                    is_news: stored > 0,
                });
                return Process::New;
            }
            Entry::Occupied(entry) => entry.into_mut(),
        };
        if heard.boot_id != boot_id {
            guard!("peer-with-other-boot-id");
            return Process::Other;
        }
        if let Some(before) = heard
            .process
            .filter(|before| *before != process && heard.stored > 0)
        {
            // A process whose start is not stored yet has no batch that this node could remember.
            match starts.filter(|_| stored > 0) {
                None => {
                    guard!("restart-without-peer-hello");
                    return Process::NoPeerHello;
                }
                Some(starts)
                    if starts.has_batch(before, heard.stored) || mutated!(StaleStoreAccepted) => {}
                Some(_) => {
                    guard!("peer-with-stale-store");
                    return Process::Outdated {
                        stored: heard.stored,
                    };
                }
            }
            heard.stored = 0;
        }
        let has_started = heard.stored == 0 && (stored > 0 || heard.process != Some(process));
        heard.process = Some(process);
        heard.is_news |= stored > heard.stored;
        heard.stored = heard.stored.max(stored);
        if has_started {
            Process::Started
        } else {
            Process::Known
        }
    }

    /// Returns the number of the last batch that each other member is known to have written to its
    /// disk. Includes only the members for which this knowledge has changed since the last call.
    pub(super) fn take_news(&mut self) -> Vec<PeerStorage> {
        let news = self.heard.iter_mut().filter_map(|(member, heard)| {
            let process = heard
                .process
                .filter(|_| std::mem::take(&mut heard.is_news))?;
            Some(PeerStorage {
                member: *member,
                process,
                stored: heard.stored,
            })
        });
        news.collect()
    }

    /// Records that `from` sends messages in the wire format `version`, which this node does not
    /// use. Returns `true` unless the same version was already recorded for that address.
    pub(super) fn note_foreign_version(&mut self, from: Address, version: u8) -> bool {
        self.foreign_versions.insert(from, version) != Some(version)
    }

    /// Returns the latest committed membership that this node knows. That is `in_log`, the latest
    /// committed one in its log, unless another member has reported a newer one.
    pub(super) fn latest_committed<'a>(&'a self, in_log: &'a Membership) -> &'a Membership {
        self.told
            .as_ref()
            .filter(|told| told.epoch > in_log.epoch)
            .unwrap_or(in_log)
    }

    /// Records a committed membership that another node has sent. It takes effect when `update`
    /// next rebuilds the list of members with which this node communicates.
    pub(super) fn learn(&mut self, told: Membership) {
        self.told = Some(told);
        self.is_outdated = true;
    }

    /// Whether this node's list of the members with which it communicates needs an update.
    /// `committed_epoch` is the version number of the latest committed membership in the log.
    pub(super) fn is_outdated(&self, committed_epoch: u64) -> bool {
        self.is_outdated || committed_epoch != self.committed_epoch
    }

    /// Updates the list of members with which this node communicates, given the `latest` membership
    /// in the log and the latest `committed` one. Returns the members that this node has heard, but
    /// from which it no longer accepts messages, each with its last address.
    ///
    /// This node remembers up to [`UNLISTED_MAX`] such members, and forgets each one once it knows
    /// that the member was removed.
    pub(super) fn update(
        &mut self,
        latest: &Membership,
        committed: &Membership,
    ) -> Vec<(MemberId, Address)> {
        self.is_outdated = false;
        self.committed_epoch = committed.epoch;
        self.told = self
            .told
            .take()
            .filter(|told| told.epoch >= committed.epoch);
        let newest = self
            .told
            .as_ref()
            .filter(|told| told.epoch > latest.epoch)
            .unwrap_or(latest);
        self.peers = latest
            .members
            .keys()
            .copied()
            .filter(|member| *member != self.me)
            .collect();
        self.sources = newest
            .members
            .keys()
            .copied()
            .filter(|member| *member != self.me)
            .collect();
        let mut listened: Vec<&Membership> = self.told.iter().chain([committed, latest]).collect();
        // The address in the latest membership wins.
        listened.sort_by_key(|membership| membership.epoch);
        let members = listened.iter().flat_map(|membership| &membership.members);
        let mut addresses: BTreeMap<_, _> = members
            .map(|(id, member)| (id.node(), member.addresses.peers))
            .collect();
        // The membership decides again once it states another address than the one that a member
        // has left.
        self.relocated.retain(|id, moved| {
            let holder = listened
                .iter()
                .rev()
                .find_map(|membership| membership.of_node(id.node()));
            let is_stated = |member: &Member| {
                (member.addresses, member.addresses.peers) == (moved.addresses, moved.at)
            };
            addresses.get(&id.node()) == Some(&moved.was)
                && holder.is_some_and(|(holder, member)| holder == *id && !is_stated(member))
        });
        addresses.extend(
            self.relocated
                .iter()
                .map(|(id, relocated)| (id.node(), relocated.at)),
        );
        let departed: Vec<MemberId> = self
            .heard()
            .filter(|id| {
                listened
                    .iter()
                    .all(|membership| membership.get(*id).is_none())
            })
            .collect();
        let before = std::mem::replace(&mut self.addresses, addresses);
        self.foreign_versions
            .retain(|at, _| self.addresses.values().any(|address| address == at));
        // A member that is neither listed nor removed belongs to a membership that this node has
        // yet to commit, for example after its restart. If the node forgot that member's process,
        // it would accept a stale store.
        let is_removed = |id: &MemberId| {
            self.told
                .iter()
                .chain([committed])
                .any(|known| known.was_removed(*id))
        };
        let (removed, unlisted): (Vec<MemberId>, Vec<MemberId>) =
            departed.iter().copied().partition(is_removed);
        guard!("unlisted-member-forgotten", !unlisted.is_empty());
        for id in removed.iter().chain(unlisted.iter().skip(UNLISTED_MAX)) {
            self.heard.remove(id);
        }
        departed
            .into_iter()
            .filter_map(|id| Some((id, *before.get(&id.node())?)))
            .collect()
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
        assert_eq!(
            (roster.peers(), roster.sources()),
            (&[member(2), member(3)][..], &[member(2), member(3)][..])
        );
        roster.learn(group(4, &[1, 5]));
        assert!(roster.is_outdated(1));
        roster.update(&group(1, &[1, 2, 3]), &group(1, &[1, 2, 3]));
        assert!(!roster.is_outdated(1) && roster.is_outdated(2));
        assert_eq!(
            (roster.peers(), roster.sources()),
            (&[member(2), member(3)][..], &[member(5)][..])
        );
        assert!(
            roster.has_address(address(2)) && roster.has_address(address(5)),
            "it listens to both memberships"
        );
    }

    #[test]
    fn a_told_membership_counts_until_the_log_has_committed_a_later_one() {
        let mut roster = Roster::new(member(1), group(1, &[1, 2]), [], &[]);
        roster.learn(group(4, &[1, 5]));
        roster.update(&group(3, &[1, 2]), &group(3, &[1, 2]));
        assert_eq!(roster.latest_committed(&group(3, &[1, 2])).epoch, 4);
        roster.update(&group(5, &[1, 6]), &group(5, &[1, 6]));
        assert_eq!(roster.told, None);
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
        let identified =
            processes.map(|(id, boot_id)| roster.identify(&envelope(id, boot_id, 1, 0), None));
        assert_eq!(
            identified,
            [
                Process::New,
                Process::Known,
                Process::Other,
                Process::Started,
                Process::Other
            ]
        );
        assert_eq!(
            (roster.boot_id(member(2)), roster.boot_id_count()),
            (Some(20), 2)
        );
        assert_eq!(
            roster.update(&group(2, &[1, 2]), &group(1, &[1, 2, 3])),
            [],
            "the change may be taken back"
        );
        let without = Membership {
            removed: [(NodeId(3), member(3).incarnation())].into(),
            ..group(2, &[1, 2])
        };
        assert_eq!(roster.update(&without, &without), [(member(3), address(3))]);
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
        roster.learn(group(2, &[1, 2, 3]));
        roster.update(&group(1, &[1, 2]), &group(1, &[1, 2]));
        assert_eq!(
            roster.identify(&envelope(3, 30, 2, 10), Some(&after(8))),
            Process::Outdated { stored: 9 }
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
            roster.identify(&envelope(2, 20, process, stored), starts.as_ref())
        };
        let first = [0, 5, 9, 7].map(|stored| hear(1, stored, None));
        assert_eq!(
            first,
            [
                Process::New,
                Process::Started,
                Process::Known,
                Process::Known
            ]
        );
        assert_eq!(
            hear(2, 30, None),
            Process::NoPeerHello,
            "it may have stored other batches than those it lacks"
        );
        assert_eq!(hear(2, 30, Some(after(8))), Process::Outdated { stored: 9 });
        assert_eq!(
            hear(2, 0, Some(after(9))),
            Process::NoPeerHello,
            "its start is not stored yet"
        );
        assert_eq!(
            [hear(2, 10, Some(after(9))), hear(2, 11, None)],
            [Process::Started, Process::Known]
        );
        assert_eq!(
            hear(1, 9, None),
            Process::NoPeerHello,
            "a late message of the earlier process"
        );
        assert_eq!(
            roster.take_news(),
            [PeerStorage {
                member: member(2),
                process: 2,
                stored: 11
            }]
        );
        assert_eq!(roster.take_news(), []);
    }

    #[test]
    fn a_process_that_has_stored_nothing_yet_counts_as_a_start_too() {
        let mut roster = Roster::new(member(1), group(1, &[1, 2]), [], &[]);
        let heard = [1, 2, 2].map(|process| roster.identify(&envelope(2, 20, process, 0), None));
        assert_eq!(heard, [Process::New, Process::Started, Process::Known]);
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
            restart().identify(&late, None),
            Process::Known,
            "a late message of the same process"
        );
        let introduced =
            [9, 8].map(|loaded| restart().identify(&envelope(2, 20, 2, 10), Some(&after(loaded))));
        assert_eq!(
            introduced,
            [Process::Started, Process::Outdated { stored: 9 }]
        );
    }

    #[test]
    fn a_foreign_version_is_new_once_per_address_and_version() {
        let mut roster = Roster::new(member(1), group(1, &[1, 2]), [], &[]);
        let noted = [2, 2, 3].map(|version| roster.note_foreign_version(address(2), version));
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
                loaded: 0,
            },
            Start { process: 2, loaded },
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
            ..Membership::of_voters(ids.iter().map(|id| (member(*id), addresses(*id))))
        }
    }
}
