use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;

use super::Precondition;
use crate::id::{ClusterId, GroupId, LogIndex, MemberId, NodeId, Term};
use crate::membership::{Member, Membership};

/// Longer reports omit host names. The client's address may be spoofed, so a reply may be at most
/// three times the padded request.
const LEN_WITH_NAMES_MAX: usize = 700;

/// The latest committed membership known to the responding node.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct MembersReport {
    /// The node's group.
    pub group: GroupId,
    /// The node's cluster, as far as known.
    pub cluster: ClusterId,
    /// The members and their epoch.
    pub membership: Membership,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// The leader's term. Of several reports, the highest term identifies the latest leader.
    pub term: Term,
    /// Index of the last settings or membership entry in the node's log, committed or not.
    pub config_index: LogIndex,
    /// Whether the log contains a newer, uncommitted membership.
    pub has_later_membership: bool,
}

impl MembersReport {
    /// Encodes the report as protobuf, without host names if it would be too long.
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

        if message.encoded_len() > LEN_WITH_NAMES_MAX {
            let without_names = Membership {
                names: BTreeMap::new(),
                ..self.membership.clone()
            };
            message.membership = without_names.emit();
        }
        message.encode_to_vec().into()
    }

    /// Decodes and validates a report.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let message = ReportMessage::decode(bytes).ok()?;
        let membership = Membership::parse(&message.membership)?;

        let addresses_are_valid = membership
            .members
            .values()
            .flat_map(|member| member.addresses.all())
            .all(|address| address.is_host());
        if !addresses_are_valid {
            return None;
        }

        let leader = u16::try_from(message.leader)
            .ok()
            .map(NodeId)
            .filter(|node| membership.member_of(*node).is_some());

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

    /// Returns the precondition for a command to the responding node.
    pub const fn precondition(&self) -> Precondition {
        Precondition::new(self.cluster, self.term, self.config_index)
    }

    /// Whether the node runs in `unreplicated` mode, where it leads without an election.
    pub const fn is_unreplicated(&self) -> bool {
        self.leader.is_some() && self.term == 0
    }

    /// The leader, if it is known and a member.
    pub fn leader(&self) -> Option<(MemberId, &Member)> {
        self.membership.member_of(self.leader?)
    }
}

#[derive(Clone, PartialEq, prost::Message)]
struct ReportMessage {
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
            membership: Membership::from_voters([1, 2, 3].map(voter)),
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
            let decoded = MembersReport::decode(&report.encode()).unwrap();
            assert_eq!(decoded.membership.names.len(), kept);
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
        fn damaged_reports_are_safe(
            at in any::<prop::sample::Index>(),
            byte: u8,
            cut in 0..40usize,
        ) {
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
