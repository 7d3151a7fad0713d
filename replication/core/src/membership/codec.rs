//! Memberships are protobuf, so that other versions can read them.

use std::net::Ipv4Addr;

use prost::Message;
use r2p2::Address;

use super::{Addresses, HostName, MEMBERS_MAX, Member, MemberRole, Membership};
use crate::id::{Incarnation, MemberId, NodeId};

const REMOVED_MAX: usize = NodeId::MAX as usize;

#[derive(Clone, PartialEq, Message)]
struct MembershipProto {
    #[prost(uint64, tag = "1")]
    epoch: u64,
    #[prost(message, repeated, tag = "2")]
    members: Vec<MemberProto>,
    /// Raft ids.
    #[prost(uint64, repeated, tag = "3")]
    removed: Vec<u64>,
    #[prost(uint32, repeated, tag = "4")]
    awaited: Vec<u32>,
}

#[derive(Clone, PartialEq, Message)]
struct MemberProto {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint32, tag = "2")]
    role: u32,
    #[prost(fixed64, tag = "3")]
    peers: u64,
    #[prost(fixed64, tag = "4")]
    requests: u64,
    #[prost(fixed64, optional, tag = "5")]
    group_requests: Option<u64>,
    /// The IPv6 addresses among the three above, in order, 16 bytes each.
    #[prost(bytes = "vec", tag = "6")]
    ipv6: Vec<u8>,
    #[prost(string, optional, tag = "7")]
    name: Option<String>,
    #[prost(fixed64, optional, tag = "8")]
    boot_id: Option<u64>,
}

const ROLES: [MemberRole; 5] = [
    MemberRole::Voter,
    MemberRole::Joining,
    MemberRole::Leaving,
    MemberRole::Learner { promote: false },
    MemberRole::Learner { promote: true },
];

pub(super) fn emit(membership: &Membership) -> Vec<u8> {
    let members = membership.members.iter().map(|(id, member)| MemberProto {
        id: id.raft(),
        // 1-based, because protobuf can't distinguish 0 from absent.
        role: ROLES
            .iter()
            .position(|role| *role == member.role)
            .map_or(0, |index| index as u32 + 1),
        peers: encode_address(member.addresses.peers),
        requests: encode_address(member.addresses.requests),
        group_requests: member.addresses.group_requests.map(encode_address),
        ipv6: member
            .addresses
            .all()
            .filter(|address| address.ipv4().is_none())
            .flat_map(|address| address.ipv6().octets())
            .collect(),
        name: membership
            .names
            .get(id)
            .map(|name| name.as_str().to_owned()),
        boot_id: membership.boot_ids.get(id).copied(),
    });

    MembershipProto {
        epoch: membership.epoch,
        members: members.collect(),
        removed: membership
            .removed
            .iter()
            .map(|(node, incarnation)| MemberId::new(*node, *incarnation).raft())
            .collect(),
        awaited: membership
            .awaited
            .iter()
            .map(|node| node.0.into())
            .collect(),
    }
    .encode_to_vec()
}

/// Decodes untrusted bytes.
///
/// Each node may appear only once, as a member or as removed.
pub(super) fn parse(bytes: &[u8]) -> Option<Membership> {
    let proto = MembershipProto::decode(bytes).ok()?;
    if proto.members.len() > MEMBERS_MAX || proto.removed.len() > REMOVED_MAX {
        return None;
    }

    let mut membership = Membership {
        epoch: proto.epoch,
        ..Membership::default()
    };
    for member in &proto.members {
        let id = parse_member_id(member.id)?;
        let role = *ROLES.get((member.role as usize).checked_sub(1)?)?;
        let mut ipv6 = member.ipv6.as_chunks().0.iter();
        let mut decode = |word| decode_address(word, &mut ipv6);
        let addresses = Addresses {
            peers: decode(member.peers)?,
            requests: decode(member.requests)?,
            group_requests: match member.group_requests {
                Some(word) => Some(decode(word)?),
                None => None,
            },
        };

        if membership.member_of(id.node()).is_some() {
            return None;
        }
        if let Some(name) = &member.name {
            membership
                .names
                .insert(id, HostName::parse(name.as_bytes())?);
        }
        if let Some(boot_id) = member.boot_id {
            membership.boot_ids.insert(id, boot_id);
        }
        membership.members.insert(id, Member { role, addresses });
    }

    for removed in &proto.removed {
        let id = parse_member_id(*removed)?;
        let is_duplicate = membership
            .removed
            .insert(id.node(), id.incarnation())
            .is_some();
        if is_duplicate || membership.member_of(id.node()).is_some() {
            return None;
        }
    }

    for node in proto.awaited {
        let node = u16::try_from(node).ok()?;
        if !(1..=NodeId::MAX).contains(&node) {
            return None;
        }
        membership.awaited.insert(NodeId(node));
    }

    // Without a voter, the membership could never change again.
    if membership.incoming().next().is_none() || membership.outgoing().next().is_none() {
        return None;
    }
    Some(membership)
}

/// Marks an address word that holds only the port of an IPv6 address.
const IPV6_FLAG: u64 = 1 << 48;

fn encode_address(address: Address) -> u64 {
    if address.ipv4().is_some() {
        address.word()
    } else {
        IPV6_FLAG | u64::from(address.port())
    }
}

fn decode_address<'a>(word: u64, ipv6: &mut impl Iterator<Item = &'a [u8; 16]>) -> Option<Address> {
    let port = word as u16;
    match u32::try_from(word >> 16) {
        Ok(ip) => Some(Address::v4(Ipv4Addr::from(ip), port)),
        Err(_) if word >> 16 == IPV6_FLAG >> 16 => Some(Address::new(*ipv6.next()?, port)),
        Err(_) => None,
    }
}

fn parse_member_id(raft_id: u64) -> Option<MemberId> {
    let node = raft_id >> 32;
    let incarnation = raft_id as u32;
    if !(1..=u64::from(NodeId::MAX)).contains(&node) || incarnation == 0 {
        return None;
    }
    Some(MemberId::new(NodeId(node as u16), Incarnation(incarnation)))
}
