//! One node in the configuration.

use hovercraft_core::id::{Incarnation, MemberId, NodeId};
use hovercraft_core::membership::Addresses;
use r2p2::Address;
use serde::{Deserialize, Deserializer, Serialize, de};

use crate::network::host;

/// Maximum number of nodes in a group.
pub const NODES_MAX: usize = 9;

/// Identity and addresses of one node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "Written")]
pub struct NodeEntry {
    /// Id of the node, from 1 to [`NodeId::MAX`].
    pub id: u16,
    /// Whether the node joins an existing group, either as a new node or after losing its data. If
    /// it starts without data, it asks the members to add it.
    #[serde(skip_serializing_if = "is_false")]
    pub join: bool,
    /// Whether a node that joins stays a learner, which receives the whole log and never votes.
    #[serde(skip_serializing_if = "is_false")]
    pub learner: bool,
    /// Whether a memory-mode node may start an empty cluster although some members cannot be asked
    /// whether they still have the state (protocol.md §7.5). An operator decides this for one start
    /// (`hovercraft node --new`), so the configuration file has no such key.
    #[serde(skip)]
    pub new: bool,
    /// Address at which the node opens the socket for `requests`, if others reach it at another
    /// one. The other ports keep their distance to it. With port 0, all ports are those that others
    /// use. `0.0.0.0` means all IPv4 addresses of the machine, and `::` all of both families.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listen: Option<Address>,
    /// Address at which the node receives requests for itself alone, and from which it answers
    /// clients.
    pub requests: Address,
    /// Address at which the node receives requests for all nodes, with `fan_out = "unicast"`.
    /// Without it, they arrive at `requests`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group_requests: Option<Address>,
    /// Address at which the node receives messages of other nodes, and from which it sends to them.
    pub peers: Address,
    /// Address at which the node serves its metrics over HTTP, under `/metrics`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metrics: Option<Address>,
}

/// A node as the file states it. `advertise` is short for `requests`, with `peers` at the next
/// port.
#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields)]
pub(super) struct Written {
    pub(super) id: u16,
    #[serde(default)]
    pub(super) join: bool,
    #[serde(default)]
    pub(super) learner: bool,
    #[serde(default, deserialize_with = "host::listen")]
    pub(super) listen: Option<Address>,
    #[serde(default, deserialize_with = "host::optional")]
    pub(super) advertise: Option<Address>,
    #[serde(default, deserialize_with = "host::optional")]
    pub(super) requests: Option<Address>,
    #[serde(default, deserialize_with = "host::optional")]
    pub(super) group_requests: Option<Address>,
    #[serde(default, deserialize_with = "host::optional")]
    pub(super) peers: Option<Address>,
    #[serde(default, deserialize_with = "host::optional")]
    pub(super) metrics: Option<Address>,
}

impl TryFrom<Written> for NodeEntry {
    type Error = String;

    fn try_from(written: Written) -> Result<Self, String> {
        let Written { id, join, learner, listen, advertise, requests, group_requests, peers, metrics } = written;
        let short = advertise.or(listen.filter(Address::is_host)).filter(|_| requests.is_none());
        if advertise.is_some() && requests.is_some() {
            return Err(format!("node {id} has both `advertise` and `requests`, which mean the same; remove one"));
        }
        let missing = |key| format!("missing field `{key}` of node {id}; write `requests` and `peers`, or `advertise`");
        let requests = requests.or(short).ok_or_else(|| missing("requests"))?;
        let next = short.map(|at| Address::new(at.ip(), at.port().wrapping_add(1)));
        let peers = peers.or(next).ok_or_else(|| missing("peers"))?;
        Ok(Self { id, join, learner, new: false, listen, requests, group_requests, peers, metrics })
    }
}

/// For serde: a list of nodes, or one name for all, which is looked up later.
pub(super) fn list_or_name<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<NodeEntry>, D::Error> {
    struct Nodes;
    impl<'de> de::Visitor<'de> for Nodes {
        type Value = Vec<NodeEntry>;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("[[nodes]] tables, or one name for all nodes")
        }

        fn visit_str<E>(self, _: &str) -> Result<Self::Value, E> {
            Ok(Vec::new())
        }

        fn visit_seq<A: de::SeqAccess<'de>>(self, list: A) -> Result<Self::Value, A::Error> {
            Vec::deserialize(de::value::SeqAccessDeserializer::new(list))
        }
    }
    from.deserialize_any(Nodes)
}

fn is_false(flag: &bool) -> bool {
    !*flag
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
        let Some(listen) = self.listen else { return address };
        let shift = if listen.port() == 0 { 0 } else { listen.port().wrapping_sub(self.requests.port()) };
        Address::new(listen.ip(), address.port().wrapping_add(shift))
    }

    /// Raft identity of the node in a new group: its id and the first incarnation.
    pub fn member(&self) -> MemberId {
        MemberId::new(self.node(), Incarnation(1))
    }
}
