//! The gateway or the router, to which clients send instead of the nodes.

use bytes::Bytes;
use hovercraft_multicast::gateway::{Gateway, GatewayConfig};
use hovercraft_multicast::router::{Router, RouterConfig};
use hovercraft_multicast::{Output, Role, To};
use r2p2::{Address, Instant};
use rand::Rng;
use rand::rngs::SmallRng;

use crate::addresses::{GROUP, request_address};
use crate::checkers;
use crate::checkers::admission::Admission;
use crate::checkers::routing::Routing;
use crate::checkers::self_check::SelfCheck;
use crate::flight::Party;
use crate::world::config::WorldConfig;

/// The core of the gateway or of the router, with the checkers of its behaviour.
#[derive(Debug)]
pub(crate) enum Forwarder {
    Gateway(Box<Gateway>, Admission, SelfCheck),
    Router(Box<Router>, Routing, SelfCheck),
}

/// A packet that a [`Forwarder`] has handled, for the check of its reaction.
pub(super) struct Handled {
    from: Address,
    is_from_node: bool,
    packet: Bytes,
    /// The gateway's requests in flight before the packet.
    in_flight: usize,
    /// The gateway's limit before the packet.
    limit: usize,
}

impl Forwarder {
    /// Creates the router or the gateway of a world, if it has one. A gateway begins with `nodes`,
    /// and must learn of later ones from them.
    pub(super) fn new(world: &WorldConfig, nodes: &[Address], rng: &mut SmallRng) -> Option<Self> {
        if let Some(config) = world.router.clone() {
            let permitted = Some((1..=world.hosts()).map(request_address).collect());
            let config = RouterConfig {
                permitted,
                ..config
            };
            let records = Routing::new(&config);
            return Some(Self::Router(
                Box::new(Router::new(config, rng.random())),
                records,
                SelfCheck::new(Party::Gateway),
            ));
        }
        let config = GatewayConfig {
            receivers: if world.unicast {
                nodes.iter().copied().collect()
            } else {
                [GROUP].into()
            },
            nodes: nodes.iter().copied().collect(),
            ..world.gateway.clone()?
        };
        let records = Admission::new(&config);
        Some(Self::Gateway(
            Box::new(Gateway::new(config, rng.random())),
            records,
            SelfCheck::new(Party::Gateway),
        ))
    }

    pub(crate) fn gateway(&self) -> Option<&Gateway> {
        match self {
            Self::Gateway(core, ..) => Some(core),
            Self::Router(..) => None,
        }
    }

    pub(crate) fn router(&self) -> Option<&Router> {
        match self {
            Self::Router(core, ..) => Some(core),
            Self::Gateway(..) => None,
        }
    }

    pub(super) fn handle_packet(
        &mut self,
        now: Instant,
        from: Address,
        is_from_node: bool,
        packet: Bytes,
    ) -> Handled {
        let (in_flight, limit) = self
            .gateway()
            .map_or((0, 0), |core| (core.in_flight(), core.limit()));
        match self {
            Self::Gateway(core, ..) => core.handle_packet(now, from, &packet),
            Self::Router(core, ..) => core.handle_packet(now, from, &packet),
        }
        Handled {
            from,
            is_from_node,
            packet,
            in_flight,
            limit,
        }
    }

    pub(super) fn handle_timeout(&mut self, now: Instant) {
        match self {
            Self::Gateway(core, ..) => core.handle_timeout(now),
            Self::Router(core, ..) => core.handle_timeout(now),
        }
    }

    pub(super) fn poll_output(&mut self, now: Instant) -> Output {
        match self {
            Self::Gateway(core, ..) => core.poll_output(now),
            Self::Router(core, ..) => core.poll_output(now),
        }
    }

    /// Checks the packets `said` that the core has sent in reaction to the packet `handled`, or to
    /// a timeout if that is `None`. A gateway may use the higher of its limits before and after the
    /// packet.
    pub(super) fn check(
        &mut self,
        now: Instant,
        handled: Option<Handled>,
        said: &[(To, Bytes)],
    ) -> checkers::Result {
        match (self, handled) {
            (
                Self::Gateway(core, records, self_check),
                Some(Handled {
                    from,
                    is_from_node,
                    packet,
                    in_flight,
                    limit,
                }),
            ) => {
                let said: Vec<Bytes> = said.iter().map(|(_, packet)| packet.clone()).collect();
                Admission::needed_to_refuse(
                    in_flight,
                    Admission::limit_for(&packet, limit),
                    &said,
                )?;
                records.check(
                    now,
                    core.limit().max(limit),
                    from,
                    is_from_node,
                    &packet,
                    &said,
                )?;
                records.check_credits(now, from, &packet, core, in_flight)?;
                self_check.run(|| core.check())
            }
            (Self::Gateway(..), None) => Ok(()),
            (Self::Router(core, records, self_check), handled) => {
                if let Some(Handled {
                    from,
                    is_from_node: true,
                    packet,
                    ..
                }) = handled
                {
                    records.receive_feedback(now, from, &packet);
                }
                records.check(now, core, said)?;
                records.check_workers(now, core)?;
                self_check.run(|| core.check())
            }
        }
    }
}
