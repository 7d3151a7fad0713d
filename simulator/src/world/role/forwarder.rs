use bytes::Bytes;
use hovercraft_multicast::gateway::{Gateway, GatewayConfig};
use hovercraft_multicast::router::{Router, RouterConfig};
use hovercraft_multicast::{Output, Role, To};
use r2p2::{Address, Instant};
use rand::RngExt;
use rand::rngs::SmallRng;

use crate::addresses::{REQUEST_GROUP, request_address};
use crate::checkers;
use crate::checkers::admission::Admission;
use crate::checkers::routing::Routing;
use crate::checkers::self_check::SelfCheck;
use crate::flight::Party;
use crate::world::config::WorldConfig;

#[derive(Debug)]
pub(crate) enum Forwarder {
    Gateway(Box<Gateway>, Admission, SelfCheck),
    Router(Box<Router>, Routing, SelfCheck),
}

/// A packet that a [`Forwarder`] has handled, kept for checking its reaction.
pub(super) struct HandledPacket {
    from: Address,
    is_from_node: bool,
    packet: Bytes,
    /// The gateway's requests in flight before the packet.
    in_flight: usize,
    /// The gateway's limit before the packet.
    limit: usize,
}

impl Forwarder {
    /// Creates the router or gateway that the world is configured with, if any.
    ///
    /// A gateway starts out knowing `nodes`, and must learn of others from them.
    pub(super) fn new(world: &WorldConfig, nodes: &[Address], rng: &mut SmallRng) -> Option<Self> {
        if let Some(config) = world.router.clone() {
            let permitted = Some((1..=world.hosts()).map(request_address).collect());
            let config = RouterConfig {
                permitted,
                ..config
            };
            let routing = Routing::new(&config);
            let core = Box::new(Router::new(config, rng.random()));
            return Some(Self::Router(core, routing, SelfCheck::new(Party::Gateway)));
        }

        let config = GatewayConfig {
            receivers: if world.unicast {
                nodes.iter().copied().collect()
            } else {
                [REQUEST_GROUP].into()
            },
            nodes: nodes.iter().copied().collect(),
            ..world.gateway.clone()?
        };
        let admission = Admission::new(&config);
        let core = Box::new(Gateway::new(config, rng.random()));
        Some(Self::Gateway(
            core,
            admission,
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

    /// Feeds a packet to the core, and returns what [`check`](Self::check) needs to verify its
    /// reaction.
    pub(super) fn handle_packet(
        &mut self,
        now: Instant,
        from: Address,
        is_from_node: bool,
        packet: Bytes,
    ) -> HandledPacket {
        let in_flight = self.gateway().map_or(0, Gateway::in_flight);
        let limit = self.gateway().map_or(0, Gateway::limit);
        match self {
            Self::Gateway(core, ..) => core.handle_packet(now, from, &packet),
            Self::Router(core, ..) => core.handle_packet(now, from, &packet),
        }
        HandledPacket {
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

    /// Checks what the core `sent` in response to `handled`, or to a timeout if that is `None`.
    pub(super) fn check(
        &mut self,
        now: Instant,
        handled: Option<HandledPacket>,
        sent: &[(To, Bytes)],
    ) -> checkers::Result {
        match self {
            Self::Gateway(core, admission, self_check) => {
                let Some(HandledPacket {
                    from,
                    is_from_node,
                    packet,
                    in_flight,
                    limit,
                }) = handled
                else {
                    return Ok(());
                };

                let sent: Vec<Bytes> = sent.iter().map(|(_, packet)| packet.clone()).collect();
                Admission::check_rejection(in_flight, Admission::limit_for(&packet, limit), &sent)?;
                // The gateway may apply its limit from either before or after the packet.
                let limit = core.limit().max(limit);
                admission.check(now, limit, from, is_from_node, &packet, &sent)?;
                admission.check_credits(now, from, &packet, core, in_flight)?;
                self_check.run(|| core.check())
            }
            Self::Router(core, routing, self_check) => {
                if let Some(handled) = handled
                    && handled.is_from_node
                {
                    routing.receive_feedback(now, handled.from, &handled.packet);
                }
                routing.check(now, core, sent)?;
                routing.check_workers(now, core)?;
                self_check.run(|| core.check())
            }
        }
    }
}
