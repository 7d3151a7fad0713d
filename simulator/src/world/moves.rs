//! Hosts that get other addresses (protocol.md §7.14).

use hovercraft_core::{Addresses, NodeId};
use r2p2::Address;

use super::World;
use super::addresses::{addresses, after_moves, peer_address, request_address};

impl World {
    /// Gives a host another address. Datagrams to the old one are lost. Its node learns its new
    /// address, as from the operating system.
    pub fn move_host(&mut self, id: u16) {
        let host = self.host_mut(id);
        host.moves = host.moves.wrapping_add(1);
        self.faults.moves += 1;
        self.tell_address(id, id);
    }

    /// Tells one node the present address of another one, as a name server does.
    pub fn tell_address(&mut self, to: u16, of: u16) {
        let addresses = self.addresses_of(of);
        if let Some(running) = &mut self.host_mut(to).running {
            running.node.handle_address(NodeId(of), &[addresses]);
        }
    }

    /// Returns a host to its previous address.
    pub fn move_host_back(&mut self, id: u16) {
        let host = self.host_mut(id);
        host.moves = host.moves.saturating_sub(1);
        self.tell_address(id, id);
    }

    /// Tells all running nodes and all clients the present addresses, as a name server does.
    pub fn publish_addresses(&mut self) {
        let hosts = 1..=self.config.hosts();
        for to in hosts.clone() {
            hosts.clone().for_each(|of| self.tell_address(to, of));
        }
        let seeds: Vec<_> = hosts.map(|id| self.requests_of(id)).collect();
        self.clients.iter_mut().for_each(|client| client.core.set_seeds(seeds.clone()));
    }

    /// Tells all running nodes the longest datagram of their interfaces, so that they probe their
    /// paths.
    pub fn set_packet_limit(&mut self, limit: usize) {
        for running in self.hosts.iter_mut().filter_map(|host| host.running.as_mut()) {
            running.node.set_packet_limit(limit, 0);
        }
    }

    /// The present addresses of a node.
    pub fn addresses_of(&self, id: u16) -> Addresses {
        let Addresses { peers, requests, group_requests } = addresses(id);
        let now = |address| after_moves(address, self.host(id).moves);
        Addresses { peers: now(peers), requests: now(requests), group_requests: group_requests.map(now) }
    }

    pub(crate) fn peers_of(&self, id: u16) -> Address {
        after_moves(peer_address(id), self.host(id).moves)
    }

    pub(super) fn requests_of(&self, id: u16) -> Address {
        // The first gateway starts before the hosts exist.
        after_moves(request_address(id), self.hosts.get(usize::from(id - 1)).map_or(0, |host| host.moves))
    }
}
