//! Parts of a node for the tests of other parts.

use std::sync::Arc;

use r2p2::Address;

use crate::config::NodeConfig;
use crate::id::{Incarnation, MemberId, NodeId};
use crate::membership::{Addresses, Membership};

/// The configuration of member `me` in a group of three.
pub(super) fn config(me: u16) -> Arc<NodeConfig> {
    Arc::new(NodeConfig::new(member(me), Membership::of_voters((1..=3).map(|id| (member(id), addresses(id))))))
}

pub(super) fn member(id: u16) -> MemberId {
    MemberId::new(NodeId(id), Incarnation(1))
}

pub(super) fn addresses(id: u16) -> Addresses {
    let at = |port| Address::v4(std::net::Ipv4Addr::LOCALHOST, port);
    Addresses { peers: at(7000 + id), requests: at(8000 + id), group_requests: None }
}
