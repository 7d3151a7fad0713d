use std::time::Duration;

use bytes::Bytes;
use hovercraft_admin::operator::CHUNKS_IN_FLIGHT_MAX;
use hovercraft_core::NodeId;
use hovercraft_core::client::{
    Completion, Contacts, Endpoint, EndpointOutput, Notification, Receivers,
};
use r2p2::client::ClientConfig;
use r2p2::{Address, Instant};
use rand::RngExt;

use crate::addresses::{REQUEST_GROUP, gateway_address, request_address};
use crate::checkers::outcomes::Outcomes;
use crate::checkers::own_fate::OwnFate;
use crate::checkers::self_check::SelfCheck;
use crate::checkers::session_use::SessionUse;
use crate::flight::Party;
use crate::streams::{scramble, stream};
use crate::world::config::WorldConfig;
use crate::world::time::clock::Clock;
use crate::world::time::timer::Timer;
use crate::{bundles, checkers};

/// An event that the application has read.
pub(crate) struct ConsumedEvent {
    pub(crate) at: Instant,
    pub(crate) session: Option<u64>,
    pub(crate) event: Notification,
}

pub(crate) struct ClientHost {
    endpoint: Endpoint,
    timer: Timer,
    completions: Vec<(Instant, Completion)>,
    events: Vec<ConsumedEvent>,
    ignores_events: bool,
    is_slow: bool,
    last_idle_session: Option<u64>,
    /// The session that a slow application's unread events came from.
    unread_session: Option<u64>,
    self_check: SelfCheck,
    own_fate: OwnFate,
    outcomes: Outcomes,
    session_use: SessionUse,
}

impl ClientHost {
    pub(super) fn new(number: usize, world: &WorldConfig) -> Self {
        let seed = stream(world.seed, "client", number as u64).random();
        let has_sessions = world.client.sessions && number >= world.plain_clients;
        let client_hello = world
            .client_hellos
            .get(number)
            .unwrap_or(&world.client.client_hello)
            .clone();
        let nonce_seed = if world.seals {
            Some(scramble(seed))
        } else {
            world.client.nonce_seed
        };
        let rid_count = match world.rid_count {
            Some(count) if has_sessions => count,
            _ => world.client.rid_count,
        };
        let config = ClientConfig {
            sessions: has_sessions,
            client_hello,
            nonce_seed,
            rid_count,
            ..world.client.clone()
        };

        let mut clock_rng = stream(world.seed, "client clock", number as u64);
        let mut timer = Timer::default();
        timer.start(Clock::start(Instant::ZERO, world.clocks, &mut clock_rng));

        Self {
            endpoint: Endpoint::new(config, initial_contacts(world), seed),
            timer,
            completions: Vec::new(),
            events: Vec::new(),
            ignores_events: false,
            is_slow: false,
            last_idle_session: None,
            unread_session: None,
            self_check: SelfCheck::new(Party::Client(number)),
            own_fate: OwnFate::new(number),
            outcomes: Outcomes::new(number),
            session_use: SessionUse::new(number),
        }
    }

    /// Swaps in a fresh operator endpoint configured with `nodes`, and returns the old one.
    pub(super) fn replace_process(
        &mut self,
        nodes: Vec<(NodeId, Address)>,
        seed: u64,
        world: &WorldConfig,
    ) -> Endpoint {
        let config = ClientConfig {
            needs_cluster: true,
            admin_max: CHUNKS_IN_FLIGHT_MAX,
            nonce_seed: Some(seed),
            retransmit_initial: Duration::from_millis(4),
            retransmit_max: world.client.retransmit_max,
            packet_max: world.client.packet_max,
            ..ClientConfig::default()
        };
        let contacts = Contacts {
            epoch: 0,
            nodes,
            ..initial_contacts(world)
        };
        std::mem::replace(&mut self.endpoint, Endpoint::new(config, contacts, seed))
    }

    pub(crate) fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    pub(crate) fn endpoint_mut(&mut self) -> &mut Endpoint {
        &mut self.endpoint
    }

    pub(crate) fn timer(&self) -> &Timer {
        &self.timer
    }

    pub(crate) fn timer_mut(&mut self) -> &mut Timer {
        &mut self.timer
    }

    /// Lets the application read pending events before a timeout is returned. `now` is world time
    /// and `local` is the client's.
    pub(super) fn poll_output(&mut self, now: Instant, local: Instant) -> EndpointOutput {
        loop {
            let output = self.endpoint.poll_output(local);
            if !matches!(output, EndpointOutput::Timeout(..)) {
                return output;
            }

            let session = self.endpoint.core().session();
            let has_new_session = session.is_some() && session != self.last_idle_session;
            let reads_events = !self.ignores_events && (!self.is_slow || has_new_session);
            let event = if reads_events {
                self.endpoint.poll_event()
            } else {
                None
            };
            let Some(event) = event else {
                // Remember which session the unread events came from.
                let has_unread_events = self.is_slow && self.endpoint.core().has_event();
                self.unread_session = if has_unread_events {
                    self.unread_session.or(session)
                } else {
                    None
                };
                self.last_idle_session = session;
                return output;
            };

            let session = self.unread_session.or(session);
            self.session_use.event_consumed(session, &event);
            self.events.push(ConsumedEvent {
                at: now,
                session,
                event,
            });
        }
    }

    pub(super) fn complete(&mut self, now: Instant, completion: Completion) {
        self.own_fate.on_completion(completion.ticket);
        self.completions.push((now, completion));
    }

    pub(super) fn has_completions(&self) -> bool {
        !self.completions.is_empty()
    }

    pub(super) fn take_completions(&mut self) -> Vec<(Instant, Completion)> {
        std::mem::take(&mut self.completions)
    }

    pub(super) fn take_events(&mut self) -> Vec<ConsumedEvent> {
        std::mem::take(&mut self.events)
    }

    pub(super) fn has_event_at(&self, now: Instant) -> bool {
        self.events.last().is_some_and(|last| last.at == now)
    }

    pub(super) fn ignore_events(&mut self, should_ignore: bool) {
        self.ignores_events = should_ignore;
    }

    pub(super) fn listen(&mut self) {
        self.endpoint.set_listening(true);
    }

    pub(super) fn set_slow(&mut self, is_slow: bool) {
        self.is_slow = is_slow;
    }

    pub(super) fn own_fate(&mut self) -> &mut OwnFate {
        &mut self.own_fate
    }

    pub(super) fn receive_checked(
        &mut self,
        local: Instant,
        from: Address,
        packet: &Bytes,
    ) -> checkers::Result {
        let core = self.endpoint.core();
        self.outcomes
            .on_receive(from, packet, core.config().reply_max, |header| {
                core.ticket_of(header)
            });
        self.endpoint.handle_datagram(local, from, packet);
        self.session_use
            .check_received(packet, self.endpoint.core())
    }

    /// Shows each operation in an outgoing packet to the client's checkers.
    pub(super) fn check_packet(&mut self, local: Instant, packet: &[u8]) -> checkers::Result {
        let core = self.endpoint.core();
        self.own_fate
            .check_sent(packet, |header| core.ticket_of(header))?;

        for (header, body) in bundles::operations(packet) {
            // Pulls and inquiries carry both a session and an entry index.
            let extensions = &header.extensions;
            let is_pull_or_inquiry =
                extensions.session.is_some() && extensions.entry_index.is_some();
            if !header.first || is_pull_or_inquiry {
                continue;
            }

            // Probes and session updates don't reserve their rid, so an operation may be using it
            // by now.
            let is_operation =
                !extensions.admin && extensions.session.is_none_or(|session| session.seq != 0);
            let ticket = core
                .ticket_of(&header)
                .filter(|ticket| is_operation && self.own_fate.is_open(*ticket));
            let is_new = match ticket {
                Some(ticket) => self.outcomes.check_sent(local, ticket, &header)?,
                None => false,
            };
            self.session_use
                .check_sent(local, &header, body, is_new, core.config())?;
        }
        Ok(())
    }

    /// Checks that an outcome is consistent with the packets that the client sent and received.
    ///
    /// Must be called before [`complete`](Self::complete).
    pub(super) fn check_completion(
        &mut self,
        local: Instant,
        completion: &Completion,
    ) -> checkers::Result {
        let core = self.endpoint.core();
        if let Some(first_packet) = self.outcomes.first_packet(completion.ticket) {
            self.session_use
                .on_completion(first_packet, &completion.outcome, core.config());
        }

        // A client that changes its key, or learns that it's refused, drops its session.
        let has_key = core.config().nonce_seed.is_some() || core.key_refusal().is_some();
        let may_have_lost_key = has_key && core.session().is_none();
        self.own_fate
            .check_completion(local, completion, may_have_lost_key)?;
        self.outcomes
            .check_position(completion, self.endpoint.position())?;
        self.outcomes.check_completion(completion, core.cluster())
    }

    /// `local` and `timeout_at` are both on the client's clock.
    pub(super) fn check_idle(&mut self, local: Instant, timeout_at: Instant) -> checkers::Result {
        self.own_fate.check_idle(timeout_at)?;
        self.outcomes
            .check_idle(self.endpoint.core().cluster(), self.endpoint.position())?;
        self.session_use
            .check_idle(local, timeout_at, self.endpoint.core())?;
        self.self_check.run(|| self.endpoint.check())
    }
}

fn initial_contacts(world: &WorldConfig) -> Contacts {
    let group = if world.has_forwarder() {
        Receivers::Unicast(vec![gateway_address()])
    } else if world.unicast {
        Receivers::Unicast((1..=world.nodes).map(request_address).collect())
    } else {
        Receivers::Multicast(REQUEST_GROUP)
    };

    Contacts {
        group_id: world.node.group,
        epoch: 1,
        nodes: (1..=world.nodes)
            .map(|id| (NodeId(id), request_address(id)))
            .collect(),
        group,
        has_frontend: world.has_forwarder(),
    }
}
