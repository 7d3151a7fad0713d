use std::collections::VecDeque;

use r2p2::Address;

use crate::id::NodeId;
use crate::membership::{Addresses, Membership};

/// Doesn't count seeds.
const DISCOVERED_MAX: usize = 64;

/// Where to send a datagram meant for all nodes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Receivers {
    /// An IP multicast address.
    Multicast(Address),
    /// A list of addresses, each of which is sent its own copy.
    Unicast(Vec<Address>),
}

impl Receivers {
    /// Returns the addresses to send to.
    pub fn addresses(&self) -> &[Address] {
        match self {
            Self::Multicast(address) => std::slice::from_ref(address),
            Self::Unicast(addresses) => addresses,
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Directory {
    epoch: u64,
    nodes: Vec<(NodeId, Address)>,
    group: Receivers,
    has_frontend: bool,
    /// Configured addresses, kept as a last resort across membership changes.
    seeds: Vec<Address>,
    /// Discovered addresses other than `seeds`, oldest first.
    discovered: VecDeque<Address>,
    names: Vec<String>,
}

impl Directory {
    pub(super) fn new(
        epoch: u64,
        nodes: Vec<(NodeId, Address)>,
        group: Receivers,
        has_frontend: bool,
    ) -> Self {
        let seeds = nodes.iter().map(|(_, address)| *address).collect();
        Self {
            epoch,
            nodes,
            group,
            has_frontend,
            seeds,
            discovered: VecDeque::new(),
            names: Vec::new(),
        }
    }

    /// Returns whether `membership` was adopted.
    pub(super) fn update_if_newer(&mut self, membership: &Membership) -> bool {
        if membership.epoch <= self.epoch {
            return false;
        }

        self.epoch = membership.epoch;
        let requests_address = |id| membership.get(id).map(|member| member.addresses.requests);
        self.nodes = membership
            .voters()
            .filter_map(|id| Some((id.node(), requests_address(id)?)))
            .collect();

        self.names = membership
            .names
            .iter()
            .filter_map(|(id, name)| {
                let addresses = membership.get(*id)?.addresses;
                // The name resolves to the IP of `peers`, so it can't locate `requests` on another
                // IP.
                if addresses.requests.ip() != addresses.peers.ip() {
                    return None;
                }
                Some(name.with_port(addresses.requests.port()))
            })
            .collect();

        let member_addresses = membership.members.values().map(|member| member.addresses);
        if let Receivers::Unicast(receivers) = &mut self.group
            && !self.has_frontend
        {
            // Learners need request bodies too.
            *receivers = member_addresses.clone().map(group_address).collect();
        }

        // Move the members to the back, so that former members are evicted first.
        for Addresses { requests, .. } in member_addresses {
            if !self.seeds.contains(&requests) {
                self.discovered.retain(|known| *known != requests);
                self.discovered.push_back(requests);
            }
        }
        let excess = self.discovered.len().saturating_sub(DISCOVERED_MAX);
        self.discovered.drain(..excess);
        true
    }

    /// Ignores an empty list. Returns whether the seeds changed.
    pub(super) fn set_seeds(&mut self, seeds: Vec<Address>) -> bool {
        if seeds.is_empty() || seeds == self.seeds {
            return false;
        }

        // Remember the current members even if DNS no longer lists them.
        for member in self.addresses() {
            if !self.discovered.contains(&member) {
                self.discovered.push_back(member);
            }
        }
        self.discovered.retain(|known| !seeds.contains(known));
        self.seeds = seeds;
        true
    }

    pub(super) fn names(&self) -> &[String] {
        &self.names
    }

    pub(super) fn seeds(&self) -> &[Address] {
        &self.seeds
    }

    pub(super) fn set_frontend(&mut self, frontend: Address) {
        if self.has_frontend {
            self.group = Receivers::Unicast(vec![frontend]);
        }
    }

    /// Accepts the next membership regardless of its epoch, when switching clusters.
    pub(super) fn reset_epoch(&mut self) {
        self.epoch = 0;
    }

    pub(super) fn epoch(&self) -> u64 {
        self.epoch
    }

    pub(super) fn nodes(&self) -> &[(NodeId, Address)] {
        &self.nodes
    }

    pub(super) fn addresses(&self) -> Vec<Address> {
        self.nodes.iter().map(|(_, address)| *address).collect()
    }

    pub(super) fn group(&self) -> &Receivers {
        &self.group
    }

    /// Wraps around, starting with the most recently discovered.
    pub(super) fn known_address(&self, cursor: usize) -> Option<Address> {
        let index = cursor.checked_rem(self.known_len())?;
        self.discovered
            .iter()
            .rev()
            .chain(&self.seeds)
            .nth(index)
            .copied()
    }

    pub(super) fn is_known(&self, address: Address) -> bool {
        self.discovered.contains(&address) || self.seeds.contains(&address)
    }

    pub(super) fn known_len(&self) -> usize {
        self.discovered.len() + self.seeds.len()
    }
}

/// Where to send a member's unicast copy of a group request. Nodes reply from `requests`, so a
/// symmetric NAT would drop replies to anything sent to `group_requests`, which is therefore only
/// used on loopback (docs/internals/protocol/networks.md#clients-behind-nat).
fn group_address(member: Addresses) -> Address {
    match member.group_requests {
        Some(address) if address.ip().is_loopback() => address,
        _ => member.requests,
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::id::{Incarnation, MemberId};

    fn at(node: u16, port: u16) -> Address {
        let [high, low] = node.to_be_bytes();
        Address::v4(Ipv4Addr::new(127, 0, high, low), port)
    }

    fn membership(epoch: u64, nodes: impl IntoIterator<Item = u16>) -> Membership {
        let voter = |node| {
            let addresses = Addresses {
                peers: at(node, 3),
                requests: at(node, 1),
                group_requests: Some(at(node, 2)),
            };
            (MemberId::new(NodeId(node), Incarnation(1)), addresses)
        };
        Membership {
            epoch,
            ..Membership::from_voters(nodes.into_iter().map(voter))
        }
    }

    fn directory() -> Directory {
        let group = Receivers::Unicast(vec![at(1, 2), at(2, 2)]);
        Directory::new(
            0,
            vec![(NodeId(1), at(1, 1)), (NodeId(2), at(2, 1))],
            group,
            false,
        )
    }

    fn known(directory: &Directory) -> Vec<Address> {
        (0..directory.known_len())
            .filter_map(|turn| directory.known_address(turn))
            .collect()
    }

    #[test]
    fn only_a_newer_membership_counts() {
        let mut directory = directory();
        assert!(directory.update_if_newer(&membership(4, [2, 3])));
        assert_eq!(
            directory.nodes(),
            [(NodeId(2), at(2, 1)), (NodeId(3), at(3, 1))]
        );
        assert_eq!(directory.group().addresses(), [at(2, 2), at(3, 2)]);

        let before = directory.clone();
        assert!(!directory.update_if_newer(&membership(4, [7])));
        assert!(!directory.update_if_newer(&membership(3, [7])));
        assert_eq!(directory, before);
    }

    #[test]
    fn group_requests_go_to_all_members_and_single_requests_to_voters() {
        let mut directory = directory();
        let learner = membership(1, [3])
            .members
            .values()
            .next()
            .unwrap()
            .addresses;
        let (_, mut next) = membership(1, [1, 2])
            .with_learner(NodeId(3), learner, true, Incarnation(0))
            .unwrap();
        for member in next.members.values_mut() {
            if member.addresses.requests == at(2, 1) {
                member.addresses.group_requests = None;
            }
        }

        assert!(directory.update_if_newer(&next));
        assert_eq!(directory.addresses(), [at(1, 1), at(2, 1)]);
        let receivers = directory.group().addresses();
        assert_eq!(
            receivers,
            [at(1, 2), at(2, 1), at(3, 2)],
            "n2 has no address for group requests, so its other address is used"
        );
    }

    #[test]
    fn a_member_on_another_machine_gets_all_requests_at_the_port_from_which_it_answers() {
        let remote = |port| Address::v4(Ipv4Addr::new(10, 0, 0, 2), port);
        let mut next = membership(1, [1, 2]);
        next.members.values_mut().last().unwrap().addresses = Addresses {
            peers: remote(3),
            requests: remote(1),
            group_requests: Some(remote(2)),
        };
        let mut directory = directory();
        assert!(directory.update_if_newer(&next));
        assert_eq!(directory.group().addresses(), [at(1, 2), remote(1)]);
    }

    #[test]
    fn a_multicast_address_does_not_change() {
        let group = Receivers::Multicast(Address::v4(Ipv4Addr::new(239, 1, 1, 1), 5));
        let mut directory = Directory::new(0, vec![(NodeId(1), at(1, 1))], group.clone(), false);
        assert!(directory.update_if_newer(&membership(2, [4, 5, 6])));
        assert_eq!(directory.group(), &group);
        assert_eq!(directory.addresses(), [at(4, 1), at(5, 1), at(6, 1)]);
    }

    #[test]
    fn the_address_of_a_gateway_does_not_change() {
        let group = Receivers::Unicast(vec![at(9, 9)]);
        let mut directory = Directory::new(0, vec![(NodeId(1), at(1, 1))], group.clone(), true);
        assert!(directory.update_if_newer(&membership(2, [4, 5, 6])));
        assert_eq!(directory.group(), &group);
        assert_eq!(directory.addresses(), [at(4, 1), at(5, 1), at(6, 1)]);
    }

    #[test]
    fn configured_addresses_are_kept_and_others_are_bounded() {
        let mut directory = directory();
        directory.update_if_newer(&membership(1, [1, 2, 3]));
        assert_eq!(known(&directory), [at(3, 1), at(1, 1), at(2, 1)]);

        for epoch in 2..=(DISCOVERED_MAX as u64) {
            directory.update_if_newer(&membership(epoch, [epoch as u16 + 2]));
        }
        assert_eq!(directory.known_len(), DISCOVERED_MAX + 2);
        assert!(known(&directory).contains(&at(3, 1)));

        directory.update_if_newer(&membership(1000, [1000]));
        assert_eq!(directory.known_len(), DISCOVERED_MAX + 2);
        assert!(
            !known(&directory).contains(&at(3, 1)),
            "the oldest address was removed"
        );
        let all = known(&directory);
        assert_eq!(
            (all[0], &all[DISCOVERED_MAX..]),
            (at(1000, 1), &[at(1, 1), at(2, 1)][..])
        );

        directory.update_if_newer(&membership(1001, [4]));
        assert_eq!(
            (directory.known_len(), directory.known_address(0)),
            (DISCOVERED_MAX + 2, Some(at(4, 1))),
            "each address is kept once"
        );
    }
}
