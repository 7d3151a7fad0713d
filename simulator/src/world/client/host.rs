//! The host of a client: its endpoint, and the results that its application has received.

use std::time::Duration;

use bytes::Bytes;
use hovercraft_admin::operator::CHUNKS_IN_FLIGHT_MAX;
use hovercraft_core::NodeId;
use hovercraft_core::client::{Completion, Contacts, Endpoint, EndpointOutput, Event, Receivers};
use r2p2::client::ClientConfig;
use r2p2::{Address, Instant};
use rand::Rng;

use crate::addresses::{GROUP, gateway_address, request_address};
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

/// A host with one client, which runs as long as the world.
pub(crate) struct ClientHost {
    endpoint: Endpoint,
    timer: Timer,
    completions: Vec<(Instant, Completion)>,
    /// Events that the application has taken, each with its time and its session id.
    events: Vec<(Instant, Option<u64>, Event)>,
    /// Whether the application takes no events.
    ignores_events: bool,
    /// Whether the application takes events only when a new session has opened.
    is_slow: bool,
    /// The session that was open when the endpoint last had no output.
    session: Option<u64>,
    /// The session of the events that a slow application has not taken.
    unread: Option<u64>,
    self_check: SelfCheck,
    own_fate: OwnFate,
    outcomes: Outcomes,
    session_use: SessionUse,
}

impl ClientHost {
    /// Creates the client `number` of a new world.
    pub(super) fn new(number: usize, world: &WorldConfig) -> Self {
        let seed = stream(world.seed, "client", number as u64).random();
        let sessions = world.client.sessions && number >= world.plain_clients;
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
        let rid_count = world
            .rid_count
            .filter(|_| sessions)
            .unwrap_or(world.client.rid_count);
        let mut timer = Timer::default();
        timer.start(Clock::start(
            Instant::ZERO,
            world.clocks,
            &mut stream(world.seed, "client clock", number as u64),
        ));
        Self {
            endpoint: Endpoint::new(
                ClientConfig {
                    sessions,
                    client_hello,
                    nonce_seed,
                    rid_count,
                    ..world.client.clone()
                },
                contacts(world),
                seed,
            ),
            timer,
            completions: Vec::new(),
            events: Vec::new(),
            ignores_events: false,
            is_slow: false,
            session: None,
            unread: None,
            self_check: SelfCheck::new(Party::Client(number)),
            own_fate: OwnFate::new(number),
            outcomes: Outcomes::new(number),
            session_use: SessionUse::new(number),
        }
    }

    /// Replaces the endpoint by that of an operator's new process, whose configuration lists
    /// `nodes`. Returns the former endpoint.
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
        std::mem::replace(
            &mut self.endpoint,
            Endpoint::new(
                config,
                Contacts {
                    epoch: 0,
                    nodes,
                    ..contacts(world)
                },
                seed,
            ),
        )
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

    /// Returns the next output of the endpoint, whose clock shows `local` at the moment `now` of
    /// the world. Before it returns a timeout, the application takes all pending events, unless it
    /// ignores them, or is slow and no new session has opened.
    pub(super) fn poll_output(&mut self, now: Instant, local: Instant) -> EndpointOutput {
        loop {
            let output = self.endpoint.poll_output(local);
            if !matches!(output, EndpointOutput::Timeout(..)) {
                return output;
            }
            let session = self.endpoint.core().session();
            let waits = self.ignores_events
                || self.is_slow && (session.is_none() || session == self.session);
            let Some(event) = (!waits).then(|| self.endpoint.poll_event()).flatten() else {
                self.unread = self
                    .unread
                    .or(session)
                    .filter(|_| self.is_slow && self.endpoint.core().has_event());
                self.session = session;
                return output;
            };
            let session = self.unread.or(session);
            self.session_use.took(session, &event);
            self.events.push((now, session, event));
        }
    }

    /// Keeps a completion until [`take_completions`](Self::take_completions).
    pub(super) fn complete(&mut self, now: Instant, completion: Completion) {
        self.own_fate.ended(completion.ticket);
        self.completions.push((now, completion));
    }

    pub(super) fn has_completions(&self) -> bool {
        !self.completions.is_empty()
    }

    pub(super) fn take_completions(&mut self) -> Vec<(Instant, Completion)> {
        std::mem::take(&mut self.completions)
    }

    /// Takes the events since the last call, each with its time and its session.
    pub(super) fn take_events(&mut self) -> Vec<(Instant, Option<u64>, Event)> {
        std::mem::take(&mut self.events)
    }

    /// Returns whether the application has taken an event at the moment `now`.
    pub(super) fn has_event_of(&self, now: Instant) -> bool {
        self.events.last().is_some_and(|(at, ..)| *at == now)
    }

    pub(super) fn ignore_events(&mut self, ignores: bool) {
        self.ignores_events = ignores;
    }

    pub(super) fn set_slow(&mut self, is_slow: bool) {
        self.is_slow = is_slow;
    }

    pub(super) fn own_fate(&mut self) -> &mut OwnFate {
        &mut self.own_fate
    }

    /// Hands a datagram to the client, whose clock shows `local`, and checks its immediate effect.
    pub(super) fn receive_checked(
        &mut self,
        local: Instant,
        from: Address,
        packet: &Bytes,
    ) -> checkers::Result {
        let core = self.endpoint.core();
        self.outcomes
            .receives(from, packet, core.config().reply_max, |header| {
                core.ticket_of(header)
            });
        self.endpoint.handle_datagram(local, from, packet);
        self.session_use.received(packet, self.endpoint.core())
    }

    /// Checks a packet that the client sends when its clock shows `local`.
    pub(super) fn check_packet(&mut self, local: Instant, packet: &[u8]) -> checkers::Result {
        let core = self.endpoint.core();
        self.own_fate
            .sends(packet, |header| core.ticket_of(header))?;
        for (header, body) in bundles::operations(packet) {
            // Pulls and inquiries have a session and an entry index.
            if !header.first
                || header.extensions.session.is_some() && header.extensions.entry_index.is_some()
            {
                continue;
            }
            // Probes and session updates hold no rid, so an operation may have theirs by now.
            let is_operation =
                !header.extensions.admin && header.extensions.session.is_none_or(|of| of.seq != 0);
            let ticket = core
                .ticket_of(&header)
                .filter(|ticket| is_operation && self.own_fate.is_open(*ticket));
            let is_new = ticket.is_some_and(|ticket| self.outcomes.first_packet(ticket).is_none());
            ticket.map_or(Ok(()), |ticket| self.outcomes.sends(local, ticket, &header))?;
            self.session_use
                .sends(local, &header, body, is_new, core.config())?;
        }
        Ok(())
    }

    /// Checks a completion before it is [kept](Self::complete).
    pub(super) fn check_completion(&mut self, completion: &Completion) -> checkers::Result {
        if let Some(first) = self.outcomes.first_packet(completion.ticket) {
            self.session_use
                .ended(first, &completion.outcome, self.endpoint.core().config());
        }
        if !self.own_fate.is_open(completion.ticket) {
            return Ok(());
        }

        self.outcomes
            .check_position(completion, self.endpoint.position())?;
        self.outcomes.ended(completion)
    }

    /// Checks a client that is idle from `local` until `at`, both on its own clock. Also runs the
    /// client's own invariant check if that is due.
    pub(super) fn check(&mut self, local: Instant, at: Instant) -> checkers::Result {
        self.own_fate.waits(at)?;
        self.outcomes.waits(self.endpoint.core().cluster())?;
        self.session_use.waits(local, at, self.endpoint.core())?;
        self.self_check.run(|| self.endpoint.check())
    }
}

/// Returns the addresses that a client knows at first.
fn contacts(world: &WorldConfig) -> Contacts {
    let group = if world.has_forwarder() {
        Receivers::Unicast(vec![gateway_address()])
    } else if world.unicast {
        Receivers::Unicast((1..=world.nodes).map(request_address).collect())
    } else {
        Receivers::Multicast(GROUP)
    };
    Contacts {
        group_id: world.node.group,
        epoch: 1,
        nodes: (1..=world.nodes)
            .map(|id| (NodeId(id), request_address(id)))
            .collect(),
        group,
        group_stays: world.has_forwarder(),
    }
}
