//! Hosts that get other addresses (protocol.md §7.14).

use hovercraft_core::{Addresses, NodeId, StateMachine};
use r2p2::Address;

use super::World;
use super::addresses::{addresses, after_moves, peer_address, request_address};

impl<S: StateMachine> World<S> {
    /// Gives a host another address. Datagrams to the old one are lost. Its node learns its new
    /// address, as from the operating system.
    pub fn move_host(&mut self, id: u16) {
        self.host_mut(id).moves += 1;
        self.faults.moves += 1;
        self.tell_address(id, id);
    }

    /// Tells one node the present address of another one, as a name server does.
    pub fn tell_address(&mut self, to: u16, of: u16) {
        let addresses = self.addresses_of(of);
        if let Some(running) = &mut self.host_mut(to).running {
            running.node.handle_address(NodeId(of), addresses);
            self.drive_node(to);
        }
    }

    /// The present addresses of a node.
    pub fn addresses_of(&self, id: u16) -> Addresses {
        let Addresses { peers, requests, group_requests } = addresses(id);
        let now = |address| after_moves(address, self.host(id).moves);
        Addresses { peers: now(peers), requests: now(requests), group_requests: group_requests.map(now) }
    }

    pub(super) fn peers_of(&self, id: u16) -> Address {
        after_moves(peer_address(id), self.host(id).moves)
    }

    pub(super) fn requests_of(&self, id: u16) -> Address {
        after_moves(request_address(id), self.host(id).moves)
    }
}
