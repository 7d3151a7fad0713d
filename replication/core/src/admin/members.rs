//! Report of the members of a group.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;

use super::Precondition;
use crate::id::{ClusterId, GroupId, LogIndex, MemberId, NodeId, Term};
use crate::membership::{Member, Membership};

/// Maximum length in bytes up to which a report of the members includes their host names. The
/// report may go to an unverified client address. To limit amplification attacks, the names must
/// not make it more than three times as long as the padded request.
const WITH_NAMES_MAX: usize = 700;

/// The members of a group, according to the latest committed membership that the answering node
/// knows.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MembersReport {
    /// The group to which the answering node belongs.
    pub group: GroupId,
    /// The cluster to which the answering node belongs, as far as the node knows it.
    pub cluster: ClusterId,
    /// The members, and the epoch (version number) of this membership.
    pub membership: Membership,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// Term of the leader. Of several reports, the one with the highest term has the latest leader.
    pub term: Term,
    /// Index of the last settings or membership entry in the node's log, committed or not.
    pub config_index: LogIndex,
    /// Whether the log has a later, uncommitted membership than `membership`.
    pub has_later_membership: bool,
}

impl MembersReport {
    /// Encodes the report as protobuf, because programs of other versions read it. The host names
    /// are omitted if the encoding would exceed 700 bytes with them.
    pub fn encode(&self) -> Bytes {
        let mut message = ReportMessage {
            membership: self.membership.emit(),
            leader: self.leader.map_or(0, u32::from),
            term: self.term,
            group: self.group.0,
            cluster: self.cluster.0,
            config_index: self.config_index,
            has_later_membership: self.has_later_membership,
        };
        if message.encoded_len() > WITH_NAMES_MAX {
            message.membership = Membership {
                names: BTreeMap::new(),
                ..self.membership.clone()
            }
            .emit();
        }
        message.encode_to_vec().into()
    }

    /// Decodes a report from arbitrary bytes. Returns `None` if they are not a valid report, or if
    /// it has an address that cannot belong to a host.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let message = ReportMessage::decode(bytes).ok()?;
        let membership = Membership::parse(&message.membership)?;
        if !membership
            .members
            .values()
            .flat_map(|member| member.addresses.all())
            .all(|at| at.is_host())
        {
            return None;
        }
        let leader = u16::try_from(message.leader)
            .ok()
            .map(NodeId)
            .filter(|node| membership.of_node(*node).is_some());
        Some(Self {
            group: GroupId(message.group),
            cluster: ClusterId(message.cluster),
            membership,
            leader,
            term: message.term,
            config_index: message.config_index,
            has_later_membership: message.has_later_membership,
        })
    }

    /// Returns the precondition for a command to the answering node.
    pub const fn precondition(&self) -> Precondition {
        Precondition::new(self.cluster, self.term, self.config_index)
    }

    /// Returns whether the node runs in `unreplicated` mode, where it leads without an election.
    pub const fn is_unreplicated(&self) -> bool {
        self.leader.is_some() && self.term == 0
    }

    /// The leader, if it is known and a member.
    pub fn leader(&self) -> Option<(MemberId, &Member)> {
        self.membership.of_node(self.leader?)
    }
}

#[derive(Clone, PartialEq, prost::Message)]
struct ReportMessage {
    /// The membership, encoded by [`Membership::emit`].
    #[prost(bytes = "vec", tag = "1")]
    membership: Vec<u8>,
    #[prost(uint32, tag = "2")]
    leader: u32,
    #[prost(uint64, tag = "3")]
    term: Term,
    #[prost(uint32, tag = "4")]
    group: u32,
    #[prost(fixed64, tag = "5")]
    cluster: u64,
    #[prost(uint64, tag = "6")]
    config_index: LogIndex,
    #[prost(bool, tag = "7")]
    has_later_membership: bool,
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use proptest::prelude::*;
    use r2p2::Address;

    use super::*;
    use crate::id::Incarnation;
    use crate::membership::{Addresses, HostName};

    fn addresses(node: u8) -> Addresses {
        let at = |port| Address::v4(Ipv4Addr::new(10, 0, 0, node), port);
        Addresses {
            peers: at(3),
            requests: at(1),
            group_requests: Some(at(2)),
        }
    }

    fn report(change: impl Fn(u8, &mut Addresses)) -> MembersReport {
        let voter = |node: u8| {
            let mut addresses = addresses(node);
            change(node, &mut addresses);
            (
                MemberId::new(NodeId(node.into()), Incarnation(1)),
                addresses,
            )
        };
        MembersReport {
            group: GroupId(3),
            cluster: ClusterId(7),
            membership: Membership::of_voters([1, 2, 3].map(voter)),
            leader: Some(NodeId(2)),
            term: 4,
            config_index: 9,
            has_later_membership: true,
        }
    }

    #[test]
    fn only_a_short_report_has_the_names() {
        for (len, kept) in [(100, 3), (250, 0)] {
            let mut report = report(|_, _| {});
            let name = HostName::parse(&vec![b'a'; len]);
            let names = report.membership.voters().map(|id| (id, name.as_ref()));
            report.membership = report.membership.with_names(names).unwrap();
            assert_eq!(
                MembersReport::decode(&report.encode())
                    .unwrap()
                    .membership
                    .names
                    .len(),
                kept
            );
        }
    }

    #[test]
    fn a_report_is_decoded_unchanged() {
        let report = report(|_, _| ());
        assert_eq!(
            MembersReport::decode(&report.encode()),
            Some(report.clone())
        );
        assert_eq!(report.leader().map(|(id, _)| id.node()), Some(NodeId(2)));
        let without_leader = MembersReport {
            leader: None,
            ..report
        };
        assert_eq!(
            MembersReport::decode(&without_leader.encode()),
            Some(without_leader)
        );
    }

    #[test]
    fn a_leader_that_is_not_a_member_is_ignored() {
        let report = MembersReport {
            leader: Some(NodeId(9)),
            ..report(|_, _| ())
        };
        assert_eq!(
            MembersReport::decode(&report.encode()).unwrap().leader,
            None
        );
    }

    #[test]
    fn a_report_with_an_invalid_address_is_refused() {
        let wrong: [fn(&mut Addresses); 4] = [
            |of| of.requests.set_port(0),
            |of| of.group_requests = Some(Address::v4(Ipv4Addr::new(239, 0, 0, 1), 5)),
            |of| of.peers.set_ip(Ipv4Addr::UNSPECIFIED),
            |of| of.requests.set_ip(Ipv4Addr::BROADCAST),
        ];
        for change in wrong {
            let report = report(|node, of| {
                if node == 2 {
                    change(of)
                }
            });
            assert_eq!(MembersReport::decode(&report.encode()), None);
        }
        let without = report(|_, of| of.group_requests = None);
        assert!(MembersReport::decode(&without.encode()).is_some());
    }

    proptest! {
        #[test]
        fn any_bytes_are_safe(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            if let Some(report) = MembersReport::decode(&bytes) {
                prop_assert_eq!(MembersReport::decode(&report.encode()), Some(report));
            }
        }

        #[test]
        fn damaged_reports_are_safe(at in any::<prop::sample::Index>(), byte: u8, cut in 0..40usize) {
            let mut bytes = report(|_, _| ()).encode().to_vec();
            let place = at.index(bytes.len());
            bytes[place] = byte;
            bytes.truncate(bytes.len() - cut);
            if let Some(report) = MembersReport::decode(&bytes) {
                prop_assert_eq!(MembersReport::decode(&report.encode()), Some(report));
            }
        }
    }
}
