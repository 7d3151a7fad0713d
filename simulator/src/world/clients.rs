//! Clients: their operations and the results.

use bytes::Bytes;
use hovercraft_core::NodeId;
use hovercraft_core::client::{
    Completion, Contacts, Endpoint, EndpointOutput, Event, Kind, Receivers, Recipient, SubmitError, Ticket,
};
use r2p2::Instant;
use r2p2::server::Via;

use super::addresses::{GROUP, client_address, gateway_address, request_address};
use super::alarm::Alarm;
use super::clock::Clock;
use super::nat::{Nat, Translation};
use super::network::Datagram;
use super::{EventKind, World};
use crate::flight::Party;
use crate::recording::outcome_name;

pub(super) struct ClientHost {
    pub(super) core: Endpoint,
    pub(super) clock: Clock,
    pub(super) alarm: Alarm,
    pub(super) completions: Vec<(Instant, Completion)>,
    /// Events that the application has taken, each with the session that was open then.
    pub(super) events: Vec<(Instant, Option<u64>, Event)>,
    /// Whether the application takes no events.
    pub(super) ignores_events: bool,
    pub(super) translation: Translation,
}

impl World {
    /// Submits an operation of a client.
    pub fn submit(&mut self, client: usize, kind: Kind, body: impl Into<Bytes>) -> Ticket {
        self.try_submit(client, kind, body).expect("the client has not reached its limits")
    }

    /// Submits an operation of a client that may have reached its limits.
    ///
    /// # Errors
    /// See [`SubmitError`].
    pub fn try_submit(&mut self, client: usize, kind: Kind, body: impl Into<Bytes>) -> Result<Ticket, SubmitError> {
        let body = body.into();
        let now = self.local_now(Party::Client(client));
        let submitted = self.clients[client].core.submit(now, kind, body.clone());
        if let Ok(ticket) = submitted {
            if let Some(recording) = &mut self.recording {
                recording.invoked(self.now, client, ticket, kind, body);
            }
            self.record_event(EventKind::Invoked { client, ticket });
        }
        self.drive_client(client);
        submitted
    }

    /// Makes a client give up an operation.
    pub fn cancel(&mut self, client: usize, ticket: Ticket) {
        let now = self.local_now(Party::Client(client));
        self.clients[client].core.cancel(now, ticket);
        self.drive_client(client);
    }

    /// Takes the client's completions since the last call, with their times.
    pub fn completions(&mut self, client: usize) -> Vec<(Instant, Completion)> {
        std::mem::take(&mut self.clients[client].completions)
    }

    /// Takes the messages and other events of the service for a client since the last call, with
    /// their times.
    pub fn events(&mut self, client: usize) -> Vec<(Instant, Event)> {
        self.events_with_sessions(client).into_iter().map(|(at, _, event)| (at, event)).collect()
    }

    /// Does the same as [`World::events`], and adds the session that was open at each time.
    pub(crate) fn events_with_sessions(&mut self, client: usize) -> Vec<(Instant, Option<u64>, Event)> {
        std::mem::take(&mut self.clients[client].events)
    }

    /// Sets whether the application of a client takes no events. They are then not acknowledged.
    pub fn ignore_events(&mut self, client: usize, ignores: bool) {
        self.clients[client].ignores_events = ignores;
        self.drive_client(client);
    }

    /// Puts a client behind a new NAT, or behind none. Either way it moves to another address.
    pub fn set_nat(&mut self, client: usize, nat: Option<Nat>) {
        self.clients[client].translation.reset(nat);
    }

    /// Takes a datagram through the NAT of its sender or receiver. Returns whether it passes.
    pub(super) fn translate(&mut self, from: Party, datagram: &mut Datagram) -> bool {
        match (from, datagram.to) {
            (Party::Client(number), _) => {
                let is_multicast = datagram.via == Via::Group && !self.config.unicast;
                let translation = &mut self.clients[number].translation;
                let Some(public) = translation.outbound(datagram.from, datagram.address, is_multicast) else {
                    return false;
                };
                if std::mem::replace(&mut datagram.from, public) != public {
                    self.checkers[0].client_sends(public, &datagram.packet);
                }
                true
            }
            (_, Party::Client(number)) => {
                self.clients[number].translation.admits(client_address(number), datagram.from, datagram.address)
            }
            _ => true,
        }
    }

    /// Makes a client end its session.
    pub fn close(&mut self, client: usize) {
        let now = self.local_now(Party::Client(client));
        self.clients[client].core.close(now);
        self.drive_client(client);
    }

    /// Lets a client end its session, such that the service learns that it has expired.
    pub fn abandon(&mut self, client: usize) {
        let now = self.local_now(Party::Client(client));
        self.clients[client].core.abandon(now);
        self.drive_client(client);
    }

    /// Returns whether any client has completions that were not taken yet.
    pub fn has_completions(&self) -> bool {
        self.clients.iter().any(|client| !client.completions.is_empty())
    }

    /// Returns whether this client has completions that were not taken yet.
    pub fn has_completions_of(&self, client: usize) -> bool {
        !self.clients[client].completions.is_empty()
    }

    /// Returns the endpoints of all clients.
    pub fn clients(&self) -> impl Iterator<Item = &Endpoint> {
        self.clients.iter().map(|client| &client.core)
    }

    /// Returns a client's endpoint.
    pub fn client(&self, client: usize) -> &Endpoint {
        &self.clients[client].core
    }

    pub(super) fn wake_client(&mut self, number: usize) {
        let now = self.local_now(Party::Client(number));
        self.clients[number].core.handle_timeout(now);
        self.drive_client(number);
    }

    pub(super) fn drive_client(&mut self, number: usize) {
        let now = self.now;
        let local = self.local_now(Party::Client(number));
        let from = client_address(number);
        loop {
            match self.clients[number].core.poll_output(local) {
                EndpointOutput::Transmit { to, packet } => {
                    // Behind a router no client has a session, and each node has its own checkers.
                    self.checkers[0].client_sends(from, &packet);
                    match to {
                        Recipient::Group => self.transmit_to_nodes(number, packet),
                        Recipient::Address(to) => {
                            self.transmit(Party::Client(number), from, self.party(to), to, Via::Unicast, packet);
                        }
                    }
                }
                EndpointOutput::Done(completion) => {
                    if let Some(recording) = &mut self.recording {
                        recording.ended(now, number, &completion);
                    }
                    let (ticket, outcome) = (completion.ticket, outcome_name(&completion.outcome));
                    self.record_event(EventKind::Ended { client: number, ticket, outcome });
                    self.end_failover(completion.entry_index);
                    self.clients[number].completions.push((now, completion));
                }
                EndpointOutput::Timeout(at, _) => {
                    let client = &mut self.clients[number];
                    if !client.ignores_events
                        && let Some(event) = client.core.poll_event()
                    {
                        client.events.push((now, client.core.core().session(), event));
                        continue;
                    }
                    self.set_alarm(Party::Client(number), at);
                    return;
                }
            }
        }
    }

    /// Sends a client's datagram to all nodes. Either the network copies it, or the client sends
    /// one copy to each node that it knows.
    fn transmit_to_nodes(&mut self, number: usize, packet: Bytes) {
        let (me, from) = (Party::Client(number), client_address(number));
        if let Receivers::Unicast(members) = self.clients[number].core.group() {
            for to in members.clone() {
                // The client treats a gateway as a single server.
                let via = if to == gateway_address() { Via::Unicast } else { Via::Group };
                self.transmit(me, from, self.party(to), to, via, packet.clone());
            }
        } else {
            self.transmit_to_group(me, from, request_address, packet);
        }
    }
}

/// Returns the addresses that a client knows at first, for a group that starts with so many nodes.
pub(super) fn contacts(nodes: u16, unicast: bool, gateway: bool) -> Contacts {
    let group = if gateway {
        Receivers::Unicast(vec![gateway_address()])
    } else if unicast {
        Receivers::Unicast((1..=nodes).map(request_address).collect())
    } else {
        Receivers::Multicast(GROUP)
    };
    Contacts {
        epoch: 1,
        nodes: (1..=nodes).map(|id| (NodeId(id), request_address(id))).collect(),
        group,
        group_stays: gateway,
    }
}
