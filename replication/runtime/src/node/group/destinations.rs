//! The addresses to which a node sends a message for all other members of its group.

use hovercraft_core::id::MemberId;
use hovercraft_core::membership::Membership;
use r2p2::Address;

use hovercraft_config::{ClusterConfig, FanOut};

/// The addresses to which a node sends a message for all other members. With multicast, this is the
/// group's multicast address. Otherwise they are the addresses of the other members and of the
/// aggregator, which merges acknowledgements.
pub(super) struct Destinations {
    fan_out: FanOut,
    /// The destinations of a message for all members. With unicast, the last address is that of the
    /// aggregator, if the group has one.
    addresses: Vec<Address>,
    aggregator: Option<Address>,
}

impl Destinations {
    /// Creates the destinations from the configuration. With unicast, there are none until
    /// [`Destinations::set_members`] is called.
    pub(super) fn new(config: &ClusterConfig) -> Self {
        let addresses =
            Vec::from_iter((config.fan_out == FanOut::Auto).then_some(config.peer_group));
        Self {
            fan_out: config.fan_out,
            addresses,
            aggregator: config.aggregator(),
        }
    }

    /// The addresses that each need one copy of a message.
    pub(super) fn addresses(&self) -> &[Address] {
        &self.addresses
    }

    /// Updates the destinations after the aggregator has moved.
    pub(super) fn set_aggregator(&mut self, aggregator: Option<Address>) {
        if let (FanOut::Unicast, Some(last), Some(aggregator)) =
            (self.fan_out, self.addresses.last_mut(), aggregator)
        {
            *last = aggregator;
        }
        self.aggregator = aggregator;
    }

    /// Updates the destinations after a change of the membership.
    pub(super) fn set_members(&mut self, me: MemberId, members: &Membership) {
        if self.fan_out == FanOut::Unicast {
            let others = members.members.iter().filter(|(id, _)| **id != me);
            self.addresses = others
                .map(|(_, member)| member.addresses.peers)
                .chain(self.aggregator)
                .collect();
        }
    }
}
