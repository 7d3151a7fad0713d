use std::net::Ipv4Addr;

use hovercraft_core::{Addresses, Incarnation, MemberId, Membership, NodeId};
use r2p2::Address;

use crate::flight::Party;

pub(crate) const REQUEST_PORT: u16 = 9000;
pub(crate) const PEER_PORT: u16 = 9100;
/// Source port of a node's requests during startup.
pub(crate) const START_PORT: u16 = 9300;

/// Where node `id` receives requests.
pub fn request_address(id: u16) -> Address {
    Address::v4(Ipv4Addr::new(10, 0, 0, id as u8), REQUEST_PORT)
}

/// Where node `id` receives messages from its peers.
pub fn peer_address(id: u16) -> Address {
    Address::v4(Ipv4Addr::new(10, 0, 0, id as u8), PEER_PORT)
}

/// The address shared by all aggregators.
pub fn aggregator_address() -> Address {
    Address::v4(Ipv4Addr::new(10, 2, 0, 1), 9200)
}

/// Multicast group for internal messages. The world does the fan-out itself.
pub(crate) const PEER_GROUP: Address = Address::v4(Ipv4Addr::new(239, 0, 0, 1), PEER_PORT);

const CLIENTS_PER_SUBNET: usize = 250;

/// The address of client `number`.
pub fn client_address(number: usize) -> Address {
    let subnet = (number / CLIENTS_PER_SUBNET) as u8;
    let host = (number % CLIENTS_PER_SUBNET + 1) as u8;
    Address::v4(Ipv4Addr::new(10, 1, subnet, host), 5000)
}

/// The address of the gateway or router.
pub fn gateway_address() -> Address {
    Address::v4(Ipv4Addr::new(10, 3, 0, 1), REQUEST_PORT)
}

/// Multicast group for requests.
pub(crate) const REQUEST_GROUP: Address = Address::v4(Ipv4Addr::new(239, 0, 0, 1), REQUEST_PORT);

/// All addresses of node `id`.
pub fn addresses(id: u16) -> Addresses {
    Addresses {
        peers: peer_address(id),
        requests: request_address(id),
        group_requests: None,
    }
}

pub(crate) fn after_moves(address: Address, moves: u8) -> Address {
    let [a, b, _, d] = octets(address);
    Address::v4(Ipv4Addr::new(a, b, moves, d), address.port())
}

pub(crate) fn host_index(id: u16) -> usize {
    usize::from(id - 1)
}

pub(crate) fn first_incarnation(id: u16) -> MemberId {
    MemberId::new(NodeId(id), Incarnation(1))
}

pub(crate) fn first_membership(nodes: u16) -> Membership {
    Membership::from_voters((1..=nodes).map(|id| (first_incarnation(id), addresses(id))))
}

/// Finds the party that uses `address`.
///
/// Nodes are at `10.0.<moves>.<id>`, and clients at `10.1.<subnet>.<host>`.
pub(crate) fn party_at(address: Address, hosts: u16, clients: usize) -> Party {
    match octets(address) {
        [10, 2, ..] if address == aggregator_address() => Party::Aggregator(0),
        [10, 3, ..] if address == gateway_address() => Party::Gateway,
        [10, 0, _, id] if (1..=hosts).contains(&u16::from(id)) => Party::Node(u16::from(id)),
        [10, 1, subnet, host] if host > 0 => {
            let number = usize::from(subnet) * CLIENTS_PER_SUBNET + usize::from(host) - 1;
            // A bit flip can produce an address that no client uses.
            if number < clients {
                Party::Client(number)
            } else {
                Party::Raw
            }
        }
        _ => Party::Raw,
    }
}

pub(crate) fn octets(address: Address) -> [u8; 4] {
    (address.ipv6().to_bits() as u32).to_be_bytes()
}
