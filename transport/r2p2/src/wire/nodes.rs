use bytes::Bytes;

use super::control::feedback_packet_with_extension;
use super::{Packet, ParseError};
use crate::Address;

/// A node's report of its group's members to the gateway.
///
/// Sent as FEEDBACK with extension 11, which holds `cluster`, `epoch` and `shared` as big-endian
/// u64s. The body has two [encoded](Address::to_bytes) addresses per node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Nodes {
    /// Cluster id, or 0 if not yet known.
    pub cluster: u64,
    /// Membership epoch.
    pub epoch: u64,
    /// Number of the gateway's packets that the node has received by multicast.
    pub shared: u64,
    /// Between 1 and [`NODES_MAX`] members.
    pub nodes: Vec<NodeAddresses>,
}

/// Addresses at which a node receives requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NodeAddresses {
    /// For unicast requests. Also the node's source address.
    pub requests: Address,
    /// For requests to the whole group, on networks without multicast.
    pub group_requests: Address,
}

/// Maximum number of nodes in a report.
pub const NODES_MAX: usize = 16;

const KIND: u8 = 11;
const NODE_LEN: usize = 2 * Address::LEN;

impl Nodes {
    /// Extracts the report, if present. Fails if it's malformed or contains a non-unicast address.
    pub fn of(packet: &Packet<&[u8]>) -> Result<Option<Self>, ParseError> {
        let Some(value) = packet.unique_extension(KIND)? else {
            return Ok(None);
        };
        let ([cluster, epoch, shared], []) = value.as_chunks::<8>() else {
            return Err(ParseError::BadExtension {
                kind: KIND,
                len: value.len() as u8,
            });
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
        let address_at =
            |start: usize| Address::from_bytes(std::array::from_fn(|i| bytes[start + i]));
        Self {
            requests: address_at(0),
            group_requests: address_at(Address::LEN),
        }
    }
}

/// Builds a [`Nodes`] report of the first [`NODES_MAX`] of `nodes`.
pub fn write_nodes(
    cluster: u64,
    epoch: u64,
    shared: u64,
    nodes: impl ExactSizeIterator<Item = NodeAddresses>,
) -> Bytes {
    let count = nodes.len().min(NODES_MAX);
    let value = [cluster, epoch, shared].map(u64::to_be_bytes);
    let mut packet = feedback_packet_with_extension(KIND, value.as_flattened(), count * NODE_LEN);

    let start = packet.len() - count * NODE_LEN;
    let (slots, _) = packet[start..].as_chunks_mut::<NODE_LEN>();
    for (node, slot) in nodes.zip(slots) {
        let addresses = [node.requests, node.group_requests].map(Address::to_bytes);
        slot.copy_from_slice(addresses.as_flattened());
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
        bytes[50..52].fill(0);
        assert!(
            matches!(read(&bytes), Err(ParseError::BadFeedback { .. })),
            "port 0"
        );
        bytes[9] = 7;
        assert!(matches!(read(&bytes), Err(ParseError::BadExtension { .. })));
    }

    proptest! {
        #[test]
        fn parsing_arbitrary_bytes_does_not_panic(
            bytes in super::super::tests::plausible_packet(),
        ) {
            if let Ok(packet) = Packet::new_checked(&bytes[..]) {
                let _ = Nodes::of(&packet);
            }
        }
    }
}
