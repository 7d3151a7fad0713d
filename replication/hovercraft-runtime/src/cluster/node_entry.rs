//! One node in the configuration.

use std::net::IpAddr;

use hovercraft_core::id::{Incarnation, MemberId, NodeId};
use hovercraft_core::membership::Addresses;
use r2p2::Address;
use serde::{Deserialize, Serialize};

use super::host;

/// Maximum number of nodes in a group.
pub const NODES_MAX: usize = 9;

/// Identity and addresses of one node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeEntry {
    /// Id of the node, from 1 to [`NodeId::MAX`].
    pub id: u16,
    /// Incarnation with which the node starts in a new group. Each loss of the node's data
    /// increases it by one (protocol.md §7.5).
    #[serde(default = "first_incarnation")]
    pub incarnation: u32,
    /// Whether the node joins an existing group, either as a new node or after losing its data. If
    /// it starts without data, it asks the members to add it.
    #[serde(default, skip_serializing_if = "is_false")]
    pub join: bool,
    /// Whether a node that joins stays a learner, which receives the whole log and never votes.
    #[serde(default, skip_serializing_if = "is_false")]
    pub learner: bool,
    /// Whether a memory-mode node may start an empty cluster although some members cannot be asked
    /// whether they still have the state (protocol.md §7.5). An operator decides this for one start
    /// (`hovercraft node --new`), so the configuration file has no such key.
    #[serde(skip)]
    pub new: bool,
    /// IP address at which the node opens its sockets, if it differs from the addresses at which others
    /// reach the node. `0.0.0.0` means all addresses of the machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listen: Option<IpAddr>,
    /// Address at which the node receives requests for itself alone, and from which it answers
    /// clients.
    #[serde(deserialize_with = "host::one")]
    pub requests: Address,
    /// Address at which the node receives requests for all nodes, with `fan_out = "unicast"`.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "host::optional")]
    pub group_requests: Option<Address>,
    /// Address at which the node receives messages of other nodes, and from which it sends to them.
    #[serde(deserialize_with = "host::one")]
    pub peers: Address,
    /// Address at which the node serves its metrics over HTTP, under `/metrics`.
    #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "host::optional")]
    pub metrics: Option<Address>,
}

fn is_false(flag: &bool) -> bool {
    !*flag
}

fn first_incarnation() -> u32 {
    1
}

impl NodeEntry {
    /// Id of the node.
    pub fn node(&self) -> NodeId {
        NodeId(self.id)
    }

    /// Addresses that the membership records for the node.
    pub fn addresses(&self) -> Addresses {
        Addresses { peers: self.peers, requests: self.requests, group_requests: self.group_requests }
    }

    /// Address at which the node opens the socket that others reach at `address`.
    pub fn local(&self, address: Address) -> Address {
        Address::new(self.listen.unwrap_or(address.ip()), address.port())
    }

    /// Raft identity of the node: its id and incarnation.
    pub fn member(&self) -> MemberId {
        MemberId::new(self.node(), Incarnation(self.incarnation))
    }
}
