//! One node in the configuration.

use hovercraft_core::id::{Incarnation, LogIndex, MemberId, NodeId};
use hovercraft_core::membership::Addresses;
use r2p2::Address;
use serde::{Deserialize, Deserializer, Serialize, de};

use super::schema::section;
use crate::names::host;

/// Identity and addresses of one node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "NodeSection", into = "NodeSection")]
pub struct NodeEntry {
    /// Id of the node, from 1 to [`NodeId::MAX`].
    pub id: u16,
    /// Whether the node joins later, instead of being an initial member. If it has no data, it asks
    /// to be added even if the group does not list it at its address.
    pub join: bool,
    /// Whether a node that joins stays a learner, which receives the whole log and never votes.
    pub learner: bool,
    /// Log index at which the node has stopped because replaying its log gave different results. If
    /// this is set, the node continues with the new results. It accepts only that one difference.
    pub accept_changed_replies: Option<LogIndex>,
    /// Local address to which the node binds its `requests` socket, if that differs from the
    /// advertised address. The node's other ports are shifted by the same offset. With port 0, the
    /// node binds the advertised ports. `0.0.0.0` means all IPv4 addresses of the machine, and `::`
    /// all IPv4 and IPv6 addresses.
    pub listen: Option<Address>,
    /// Address at which the node receives requests for itself alone, and from which it answers
    /// clients.
    pub requests: Address,
    /// Address at which the node receives the requests that clients send to all nodes, if
    /// `fan_out = "unicast"`. If no address is set, these requests arrive at the address
    /// `requests`.
    pub group_requests: Option<Address>,
    /// Address at which the node receives messages of other nodes, and from which it sends to them.
    pub peers: Address,
    /// Address at which the node serves its metrics over HTTP, under `/metrics`.
    pub metrics: Option<Address>,
}

section! {
    /// One `[[nodes]]` table as written in the configuration file. A [`NodeEntry`] is derived from
    /// it.
    pub(super) struct NodeSection as node {
        /// Number of the node.
        pub(super) id: Option<u16> = None, range 1..=NodeId::MAX, common true;
        /// Address at which clients and other nodes reach the node. It is shorthand for setting
        /// `requests` to this address, and `peers` to the same host with the next port.
        pub(super) advertise: Option<Address> = None, read "host::optional", common true;
        /// Address at which the node opens its sockets, if others reach it at another one. The port
        /// is optional. `0.0.0.0` means all IPv4 addresses of the machine, `::` all addresses.
        pub(super) listen: Option<Address> = None, read "host::listen", common true;
        /// Address at which the node serves its metrics over HTTP, under `/metrics`.
        pub(super) metrics: Option<Address> = None, read "host::optional", see "../operations/operating.md#metrics", common true;
        /// Marks a node that joins later, instead of being a founding member. When it starts
        /// without data, it asks to be added, even if the membership does not list it at this
        /// address.
        pub(super) join: bool = false, common true;
        /// Makes a joining node a permanent learner, which has all data and no vote.
        pub(super) learner: bool = false;
        /// Lets the node continue although replaying its log gives different replies than before.
        /// The value is the entry that the node reported when it stopped. Any other difference
        /// still stops it.
        pub(super) accept_changed_replies: Option<LogIndex> = None, range 0..=1 << 62, see "../operations/upgrades.md#changed-replies";
        /// Unicast address at which the node receives the client requests that are sent only to it.
        /// The node also sends its replies from this address.
        pub(super) requests: Option<Address> = None, read "host::optional";
        /// Address at which the node receives its unicast copy of each request that is meant for
        /// all nodes. It applies with `fan_out = "unicast"`, and only clients without sessions need
        /// it.
        pub(super) group_requests: Option<Address> = None, read "host::optional";
        /// Address for other nodes: messages by UDP, and by TCP the connections that show when the
        /// node's process ends.
        pub(super) peers: Option<Address> = None, read "host::optional";
    }
}

impl From<NodeEntry> for NodeSection {
    fn from(entry: NodeEntry) -> Self {
        Self {
            id: Some(entry.id),
            advertise: None,
            listen: entry.listen,
            metrics: entry.metrics,
            join: entry.join,
            learner: entry.learner,
            accept_changed_replies: entry.accept_changed_replies,
            requests: Some(entry.requests),
            group_requests: entry.group_requests,
            peers: Some(entry.peers),
        }
    }
}

#[doc(hidden)]
impl TryFrom<NodeSection> for NodeEntry {
    type Error = String;

    fn try_from(written: NodeSection) -> Result<Self, String> {
        let NodeSection {
            id,
            join,
            learner,
            accept_changed_replies,
            listen,
            advertise,
            requests,
            group_requests,
            peers,
            metrics,
        } = written;
        let id = id.ok_or("missing field `id`; give each node a number")?;
        let short = advertise
            .or(listen.filter(Address::is_host))
            .filter(|_| requests.is_none());
        if advertise.is_some() && requests.is_some() {
            return Err(format!(
                "node {id} has both `advertise` and `requests`, which mean the same; remove one"
            ));
        }
        let missing = |key| {
            format!(
                "missing field `{key}` of node {id}; write `requests` and `peers`, or `advertise`"
            )
        };
        let requests = requests.or(short).ok_or_else(|| missing("requests"))?;
        let next = short.map(|at| Address::new(at.ip(), at.port().wrapping_add(1)));
        let peers = peers.or(next).ok_or_else(|| missing("peers"))?;
        Ok(Self {
            id,
            join,
            learner,
            accept_changed_replies,
            listen,
            requests,
            group_requests,
            peers,
            metrics,
        })
    }
}

/// Deserializes `nodes`, which is either a list of nodes or a single DNS name for all nodes. A name
/// yields an empty list, and is looked up later.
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

impl NodeEntry {
    /// Id of the node.
    pub fn node(&self) -> NodeId {
        NodeId(self.id)
    }

    /// Returns the node's `peers` and `requests` addresses, in that order.
    pub fn advertised(&self) -> [Address; 2] {
        [self.peers, self.requests]
    }

    /// Addresses that the membership records for the node.
    #[doc(hidden)]
    pub fn addresses(&self) -> Addresses {
        Addresses {
            peers: self.peers,
            requests: self.requests,
            group_requests: self.group_requests,
        }
    }

    /// Returns the local address to which the node binds the socket that it advertises as
    /// `address`.
    #[doc(hidden)]
    pub fn local(&self, address: Address) -> Address {
        let Some(listen) = self.listen else {
            return address;
        };
        let shift = if listen.port() == 0 {
            0
        } else {
            listen.port().wrapping_sub(self.requests.port())
        };
        Address::new(listen.ip(), address.port().wrapping_add(shift))
    }

    /// Raft identity of the node in a new group: its id with incarnation 1. The incarnation rises
    /// when a node loses its storage.
    #[doc(hidden)]
    pub fn member(&self) -> MemberId {
        MemberId::new(self.node(), Incarnation(1))
    }
}
