//! The FEEDBACK extension *nodes*: nodes tell a gateway which nodes their group has
//! (docs/internals/protocol/flow-control.md).

use bytes::Bytes;

use super::control::feedback_with;
use super::{Packet, ParseError};
use crate::Address;

/// The list of a Raft group's members that one node reports to the gateway, the proxy that admits
/// client requests to the group.
///
/// On the wire this is a FEEDBACK packet with extension 11, whose value is `cluster`, `epoch` and
/// `shared` (u64 each, network order). The body has 36 bytes for each node: the two addresses of
/// [`NodeAddresses`], each as [`Address::to_bytes`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Nodes {
    /// Id of the cluster; 0 if the node does not know it yet.
    pub cluster: u64,
    /// Epoch of the membership. It increases with every change.
    pub epoch: u64,
    /// Number of the gateway's packets that the reporting node has received by multicast, that is,
    /// at the address that all nodes share.
    pub shared: u64,
    /// Addresses of the nodes: at least one, at most [`NODES_MAX`].
    pub nodes: Vec<NodeAddresses>,
}

/// Addresses at which a node receives requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NodeAddresses {
    /// Address for requests to this node alone. The node also sends from it.
    pub requests: Address,
    /// Address for requests to all nodes, where the network has no multicast.
    pub group_requests: Address,
}

/// Limit on the number of nodes in one FEEDBACK.
pub const NODES_MAX: usize = 16;

const KIND: u8 = 11;
const NODE_LEN: usize = 2 * Address::LEN;

impl Nodes {
    /// Parses the list of cluster nodes from a FEEDBACK packet, which a node sends to a gateway.
    /// Returns `None` if the packet lacks the *nodes* header extension.
    ///
    /// # Errors
    ///
    /// [`ParseError`] if the extension or the body is malformed, or if an address cannot belong to
    /// a single host.
    pub fn of(packet: &Packet<&[u8]>) -> Result<Option<Self>, ParseError> {
        let Some(value) = packet.only_extension(KIND)? else {
            return Ok(None);
        };
        let bad = ParseError::BadExtension {
            kind: KIND,
            len: value.len() as u8,
        };
        let ([cluster, epoch, shared], []) = value.as_chunks::<8>() else {
            return Err(bad);
        };
        let [cluster, epoch, shared] =
            [cluster, epoch, shared].map(|bytes| u64::from_be_bytes(*bytes));
        let payload = packet.payload();
        let (items, rest) = payload.as_chunks::<NODE_LEN>();
        let nodes: Vec<NodeAddresses> = items
            .iter()
            .take(NODES_MAX)
            .map(NodeAddresses::parse)
            .collect();
        let all_hosts = nodes
            .iter()
            .all(|node| node.requests.is_host() && node.group_requests.is_host());
        if !rest.is_empty() || !(1..=NODES_MAX).contains(&items.len()) || !all_hosts {
            return Err(ParseError::BadFeedback { len: payload.len() });
        }
        Ok(Some(Self {
            cluster,
            epoch,
            shared,
            nodes,
        }))
    }
}

impl NodeAddresses {
    fn parse(bytes: &[u8; NODE_LEN]) -> Self {
        let at = |start: usize| Address::from_bytes(std::array::from_fn(|i| bytes[start + i]));
        Self {
            requests: at(0),
            group_requests: at(Address::LEN),
        }
    }
}

/// Returns a FEEDBACK packet that tells a gateway the addresses of a cluster's nodes. It lists the
/// first [`NODES_MAX`] of `nodes`.
///
/// The packet also carries the id `cluster` and the membership's sequence number `epoch`. `shared`
/// is the number of the gateway's packets that the reporting node has received by multicast.
pub fn write_nodes(
    cluster: u64,
    epoch: u64,
    shared: u64,
    nodes: impl ExactSizeIterator<Item = NodeAddresses>,
) -> Bytes {
    let count = nodes.len().min(NODES_MAX);
    let value = [cluster, epoch, shared].map(u64::to_be_bytes);
    let mut packet = feedback_with(KIND, value.as_flattened(), count * NODE_LEN);
    let start = packet.len() - count * NODE_LEN;
    for (node, place) in nodes.zip(packet[start..].as_chunks_mut::<NODE_LEN>().0) {
        place.copy_from_slice(
            [node.requests, node.group_requests]
                .map(Address::to_bytes)
                .as_flattened(),
        );
    }
    packet.into()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::wire::{Answered, Header};

    const BYTES: [u8; 70] = [
        0xcc, 34, 0x20, 0xc0, 0, 0, 0, 1, // FEEDBACK load-balanced, first and last
        0x0b, 24, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 1,
        2, // nodes, cluster 7, epoch 258
        0, 0, 0, 0, 0, 0, 0, 5, // shared
        0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff, 10, 0, 0, 1, 0x1c, 0xe8, // 7400
        0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff, 10, 0, 0, 1, 0x1c, 0xe9, // 7401
    ];

    fn node(number: u8) -> NodeAddresses {
        let at = |port| Address::new([10, 0, 0, number], port);
        NodeAddresses {
            requests: at(7400),
            group_requests: at(7401),
        }
    }

    fn read(bytes: &[u8]) -> Result<Option<Nodes>, ParseError> {
        Nodes::of(&Packet::new_checked(bytes).unwrap())
    }

    #[test]
    fn writes_and_parses_the_same_packet() {
        assert_eq!(write_nodes(7, 258, 5, [node(1)].into_iter()), BYTES[..]);
        assert_eq!(
            read(&BYTES),
            Ok(Some(Nodes {
                cluster: 7,
                epoch: 258,
                shared: 5,
                nodes: vec![node(1)]
            }))
        );
        let packet = Packet::new_checked(&BYTES[..]).unwrap();
        assert!(
            Header::parse(&packet).is_ok() && Answered::of(&packet) == Ok(None),
            "parsers that do not know the extension skip it"
        );
    }

    #[test]
    fn node_count_at_the_limit_and_one_past_it() {
        let all: Vec<NodeAddresses> = (1..=NODES_MAX as u8 + 1).map(node).collect();
        let full = write_nodes(7, 1, 0, all.iter().copied());
        assert_eq!(read(&full).unwrap().unwrap().nodes, all[..NODES_MAX]);
        let mut beyond = full.to_vec();
        beyond.extend_from_slice(&BYTES[34..]);
        assert!(matches!(read(&beyond), Err(ParseError::BadFeedback { .. })));
    }

    #[test]
    fn refuses_empty_lists_and_unusable_addresses() {
        assert!(matches!(
            read(&BYTES[..34]),
            Err(ParseError::BadFeedback { len: 0 })
        ));
        assert!(matches!(
            read(&BYTES[..45]),
            Err(ParseError::BadFeedback { len: 11 })
        ));
        for (at, value) in [(46, 239), (64, 239), (34, 0xff)] {
            let mut bytes = BYTES;
            bytes[at] = value;
            assert!(matches!(read(&bytes), Err(ParseError::BadFeedback { .. })));
        }
        let mut bytes = BYTES;
        (bytes[50], bytes[51]) = (0, 0);
        assert!(
            matches!(read(&bytes), Err(ParseError::BadFeedback { .. })),
            "port 0"
        );
        bytes[9] = 7;
        assert!(matches!(read(&bytes), Err(ParseError::BadExtension { .. })));
    }

    proptest! {
        #[test]
        fn parsing_arbitrary_bytes_does_not_panic(bytes in super::super::tests::plausible_packet()) {
            if let Ok(packet) = Packet::new_checked(&bytes[..]) {
                let _ = Nodes::of(&packet);
            }
        }
    }
}
