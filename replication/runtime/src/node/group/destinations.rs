//! Where a node sends its broadcasts.

use hovercraft_core::id::MemberId;
use hovercraft_core::membership::Membership;
use r2p2::Address;

use hovercraft_config::{ClusterConfig, FanOut};

pub(super) struct Destinations {
    fan_out: FanOut,
    /// With unicast, the aggregator (if any) comes last.
    addresses: Vec<Address>,
    aggregator: Option<Address>,
}

impl Destinations {
    /// With unicast, the list is empty until [`Destinations::set_members`] is called.
    pub(super) fn new(config: &ClusterConfig) -> Self {
        let addresses = if config.fan_out == FanOut::Auto {
            vec![config.peer_group]
        } else {
            Vec::new()
        };
        Self {
            fan_out: config.fan_out,
            addresses,
            aggregator: config.aggregator(),
        }
    }

    pub(super) fn addresses(&self) -> &[Address] {
        &self.addresses
    }

    pub(super) fn set_aggregator(&mut self, aggregator: Option<Address>) {
        if self.fan_out == FanOut::Unicast
            && let Some(last) = self.addresses.last_mut()
            && let Some(aggregator) = aggregator
        {
            *last = aggregator;
        }
        self.aggregator = aggregator;
    }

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
