use hovercraft_core::id::{Incarnation, LogIndex, MemberId, NodeId};
use hovercraft_core::membership::Addresses;
use r2p2::Address;
use serde::{Deserialize, Deserializer, Serialize, de};

use super::schema::section;
use crate::names::host;

/// A node's id and addresses.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "NodeSection", into = "NodeSection")]
pub struct NodeEntry {
    /// The node id, from 1 to [`NodeId::MAX`].
    pub id: u16,
    /// Whether the node joins an existing cluster instead of being an initial member. When it has
    /// no data, it asks to be added even if the membership doesn't list its address.
    pub join: bool,
    /// Whether a joining node remains a learner, which replicates the log but never votes.
    pub learner: bool,
    /// The log index at which the node stopped because a replay produced different replies. Setting
    /// it accepts that one difference and lets the node continue.
    pub accept_changed_replies: Option<LogIndex>,
    /// Where to bind the `requests` socket, if not at the advertised address.
    ///
    /// The node's other sockets use the same IP address, and port 0 keeps the advertised port.
    /// `0.0.0.0` binds all IPv4 addresses, and `::` all IPv4 and IPv6 addresses.
    pub listen: Option<Address>,
    /// Where the node receives unicast requests, and the source address of its replies.
    pub requests: Address,
    /// With `fan_out = "unicast"`, where the node receives requests addressed to all nodes.
    /// Defaults to `requests`.
    pub group_requests: Option<Address>,
    /// The address for traffic between nodes.
    pub peers: Address,
    /// Whether `peers` comes from `advertise`, as the port after `requests`. Its socket then binds
    /// the port after that of `listen`, whereas an explicit port is bound as it is.
    pub has_implicit_peers: bool,
    /// Where the node serves `/metrics` over HTTP.
    pub metrics: Option<Address>,
}

section! {
    /// A `[[nodes]]` table as written, before it's expanded into a [`NodeEntry`].
    pub(super) struct NodeSection as node {
        /// The node's unique id.
        pub(super) id: Option<u16> = None, range 1..=NodeId::MAX, common true;
        /// The address at which clients and other nodes reach this node. Shorthand for setting
        /// `requests` to this address, and `peers` to the next port on the same host.
        pub(super) advertise: Option<Address> = None, read "host::optional", common true;
        /// The address to bind, if it differs from the advertised one. The port is optional, and
        /// doesn't affect a port that is set in `peers` or `group_requests`.
        /// `0.0.0.0` binds all IPv4 addresses, and `::` all IPv4 and IPv6 addresses.
        pub(super) listen: Option<Address> = None, read "host::listen", common true;
        /// The address at which the node serves `/metrics` over HTTP.
        pub(super) metrics: Option<Address> = None,
            read "host::optional", see "../operations/operating.md#metrics", common true;
        /// Makes the node join an existing cluster instead of being an initial member. When it
        /// starts without data, it asks to be added, even if the membership doesn't list it at this
        /// address.
        pub(super) join: bool = false, common true;
        /// Keeps a joining node as a learner, which replicates all data but never votes.
        pub(super) learner: bool = false;
        /// Lets the node continue after replaying its log produced different replies than before.
        /// Set it to the log index that the node reported when it stopped. Any other difference
        /// still stops the node.
        pub(super) accept_changed_replies: Option<LogIndex> = None,
            range 0..=1 << 62, see "../operations/upgrades.md#changed-replies";
        /// The address at which the node receives unicast requests from clients, and from which it
        /// replies.
        pub(super) requests: Option<Address> = None, read "host::optional";
        /// With `fan_out = "unicast"`, the address at which the node receives its copy of requests
        /// addressed to all nodes. Only sessionless clients need it.
        pub(super) group_requests: Option<Address> = None, read "host::optional";
        /// The address for traffic between nodes: UDP for messages, and TCP for the connections
        /// that detect a crashed process.
        pub(super) peers: Option<Address> = None, read "host::optional";
    }
}

impl From<NodeEntry> for NodeSection {
    fn from(entry: NodeEntry) -> Self {
        // Spelling out an implicit `peers` would change the port that the node binds.
        let is_shorthand = entry.is_shorthand();
        let if_explicit = |address| (!is_shorthand).then_some(address);
        Self {
            id: Some(entry.id),
            advertise: is_shorthand.then_some(entry.requests),
            listen: entry.listen,
            metrics: entry.metrics,
            join: entry.join,
            learner: entry.learner,
            accept_changed_replies: entry.accept_changed_replies,
            requests: if_explicit(entry.requests),
            group_requests: entry.group_requests,
            peers: if_explicit(entry.peers),
        }
    }
}

/// A `[[nodes]]` table is incomplete or contradicts itself.
#[derive(Debug, thiserror::Error)]
pub enum NodeSectionError {
    #[error("missing field `id`; give each node a unique number")]
    MissingId,
    #[error(
        "node {id} has both `advertise` and `requests`, which set the same address; remove one"
    )]
    AdvertiseAndRequests { id: u16 },
    #[error("missing field `{key}` of node {id}; set `advertise`, or `requests` and `peers`")]
    MissingAddress { id: u16, key: &'static str },
}

#[doc(hidden)]
impl TryFrom<NodeSection> for NodeEntry {
    type Error = NodeSectionError;

    fn try_from(section: NodeSection) -> Result<Self, NodeSectionError> {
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
        } = section;
        let id = id.ok_or(NodeSectionError::MissingId)?;
        if advertise.is_some() && requests.is_some() {
            return Err(NodeSectionError::AdvertiseAndRequests { id });
        }

        // `advertise`, or a `listen` address that names one host, stands for both `requests` and
        // `peers`.
        let shorthand = match requests {
            Some(_) => None,
            None => advertise.or(listen.filter(Address::is_host)),
        };
        let has_implicit_peers = peers.is_none();
        let missing = |key| NodeSectionError::MissingAddress { id, key };
        let requests = requests.or(shorthand).ok_or_else(|| missing("requests"))?;
        let peers = peers
            .or(shorthand.map(next_port))
            .ok_or_else(|| missing("peers"))?;

        Ok(Self {
            id,
            join,
            learner,
            accept_changed_replies,
            listen,
            requests,
            group_requests,
            peers,
            has_implicit_peers,
            metrics,
        })
    }
}

fn next_port(address: Address) -> Address {
    Address::new(address.ip(), address.port().wrapping_add(1))
}

/// Deserializes `nodes`. A DNS name yields an empty list, and is resolved later.
pub(super) fn list_or_name<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<NodeEntry>, D::Error> {
    struct NodesVisitor;

    impl<'de> de::Visitor<'de> for NodesVisitor {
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

    deserializer.deserialize_any(NodesVisitor)
}

impl NodeEntry {
    /// Returns the id as a [`NodeId`].
    pub fn node(&self) -> NodeId {
        NodeId(self.id)
    }

    /// Returns the node's `peers` and `requests` addresses, in that order.
    pub fn advertised(&self) -> [Address; 2] {
        [self.peers, self.requests]
    }

    #[doc(hidden)]
    pub fn addresses(&self) -> Addresses {
        Addresses {
            peers: self.peers,
            requests: self.requests,
            group_requests: self.group_requests,
        }
    }

    /// Maps one of the node's advertised addresses to the address that it binds.
    #[doc(hidden)]
    pub fn bind_address(&self, address: Address) -> Address {
        let Some(listen) = self.listen else {
            return address;
        };
        match listen.port() {
            0 => Address::new(listen.ip(), address.port()),
            _ if address == self.requests => listen,
            _ if address == self.peers && self.is_shorthand() => next_port(listen),
            _ => Address::new(listen.ip(), address.port()),
        }
    }

    /// Whether `advertise` alone describes `requests` and `peers`.
    fn is_shorthand(&self) -> bool {
        self.has_implicit_peers && self.peers == next_port(self.requests)
    }

    /// Returns the node's addresses, or `None` if one of its names didn't resolve.
    #[doc(hidden)]
    pub fn resolved_addresses(&self) -> Option<Addresses> {
        Some(self.addresses()).filter(|addresses| !addresses.all().any(host::is_placeholder))
    }

    pub(crate) fn set_addresses(&mut self, addresses: Addresses) {
        self.peers = addresses.peers;
        self.requests = addresses.requests;
        self.group_requests = addresses.group_requests;
    }

    #[doc(hidden)]
    pub fn member(&self) -> MemberId {
        MemberId::new(self.node(), Incarnation(1))
    }
}
