use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::NodeId;
use hovercraft_core::client::{
    Class, Completion, Endpoint, EndpointOutput, Notification, Receivers, Recipient, SubmitError,
    Ticket,
};
use r2p2::client::Waiting;
use r2p2::server::Via;
use r2p2::{Address, Instant};
use rand::RngExt;

use super::host::{ClientHost, ConsumedEvent};
use super::hosts::Clients;
use crate::addresses::{REQUEST_GROUP, client_address, gateway_address};
use crate::checkers::Violation;
use crate::event::EventKind;
use crate::flight::Party;
use crate::recording::outcome_name;
use crate::streams::stream;
use crate::world::context::Context;
use crate::world::datagram::Datagram;
use crate::world::fabric::path::Fabric;
use crate::world::fabric::seals::Thread;

/// Plays the part of a client's application.
pub struct ClientMut<'a> {
    number: usize,
    clients: &'a mut Clients,
    fabric: &'a mut Fabric,
    cx: &'a mut Context,
}

impl<'a> ClientMut<'a> {
    pub(crate) fn new(
        number: usize,
        clients: &'a mut Clients,
        fabric: &'a mut Fabric,
        cx: &'a mut Context,
    ) -> Self {
        Self {
            number,
            clients,
            fabric,
            cx,
        }
    }

    /// Submits an operation.
    pub fn submit(&mut self, class: Class, body: impl Into<Bytes>) -> Ticket {
        self.try_submit(class, body)
            .expect("the client has not reached its limits")
    }

    /// Submits an operation, unless the client is at its limits.
    pub fn try_submit(
        &mut self,
        class: Class,
        body: impl Into<Bytes>,
    ) -> Result<Ticket, SubmitError> {
        let submitted = self.enqueue(class, body.into());
        self.drive();
        submitted
    }

    /// Submits several operations before sending anything, so that they can be bundled.
    pub fn submit_together(
        &mut self,
        operations: impl IntoIterator<Item = (Class, Bytes)>,
    ) -> Vec<Ticket> {
        let submit = |(class, body)| self.enqueue(class, body);
        let tickets: Result<_, _> = operations.into_iter().map(submit).collect();
        self.drive();
        tickets.expect("the client has not reached its limits")
    }

    /// Queues an operation. Nothing is sent until [`drive`](Self::drive).
    pub fn enqueue(&mut self, class: Class, body: Bytes) -> Result<Ticket, SubmitError> {
        self.enqueue_as(class, body, None)
    }

    /// Submits a read that waits for news.
    pub fn submit_waiting(&mut self, body: impl Into<Bytes>, waiting: Waiting) -> Ticket {
        let submitted = self.enqueue_as(Class::Read, body.into(), Some(waiting));
        self.drive();
        submitted.expect("the client has not reached its limits")
    }

    pub(crate) fn enqueue_as(
        &mut self,
        class: Class,
        body: Bytes,
        waiting: Option<Waiting>,
    ) -> Result<Ticket, SubmitError> {
        let client = self.number;
        let now = self.cx.now();
        let local = self.local_now();
        let host = self.clients.host_mut(client);
        let ticket = if let Some(waiting) = waiting {
            (host.endpoint_mut()).submit_waiting(local, body.clone(), waiting)?
        } else if class == Class::Write && host.own_fate().is_ordered() {
            host.endpoint_mut().submit_ordered(local, body.clone())?
        } else {
            host.endpoint_mut().submit(local, class, body.clone())?
        };

        if self.cx.config.checks {
            let deadline = local + host.endpoint().core().config().timeout;
            host.own_fate()
                .on_submit(ticket, class, body.clone(), deadline);
        }
        if let Some(recording) = self.cx.observer.recording() {
            recording.record_invocation(now, client, ticket, class, body);
        }
        self.cx.record(EventKind::Invoked { client, ticket });
        Ok(ticket)
    }

    /// Makes all writes ordered ones, as a `PipelinedClient`'s are.
    pub fn set_ordered(&mut self) {
        self.host_mut().own_fate().set_ordered();
    }

    /// Cancels an operation.
    pub fn cancel(&mut self, ticket: Ticket) {
        self.host_mut().own_fate().on_cancel(ticket);
        self.with_endpoint(|endpoint, now| _ = endpoint.cancel(now, ticket));
    }

    /// Sets the timeout of later operations. It may be lowered only while none is outstanding.
    pub(crate) fn set_timeout(&mut self, timeout: Duration) {
        self.host_mut().endpoint_mut().set_timeout(timeout);
    }

    /// Closes the session.
    pub fn close(&mut self) {
        self.with_endpoint(Endpoint::close);
    }

    /// Abandons the session, which the service sees as an expiry.
    pub fn abandon(&mut self) {
        self.with_endpoint(Endpoint::abandon);
    }

    /// Drains the timestamped completions.
    pub fn take_completions(&mut self) -> Vec<(Instant, Completion)> {
        self.clients.take_completions(self.number)
    }

    /// The index that the service saw for an operation, if it was in a bundle.
    pub(crate) fn index_in_bundle(&mut self, completion: &Completion) -> Option<u64> {
        let name = self.host_mut().own_fate().session_seq(completion.ticket)?;
        self.cx.checkers[0]
            .numbers()
            .number_in_bundle(completion.entry_index?, name)
    }

    /// The session in which an operation was sent, if any.
    pub(crate) fn session_of(&mut self, ticket: Ticket) -> Option<u64> {
        Some(self.host_mut().own_fate().session_seq(ticket)?.session())
    }

    /// Drains the timestamped events from the service.
    pub fn take_events(&mut self) -> Vec<(Instant, Notification)> {
        self.take_events_with_sessions()
            .into_iter()
            .map(|consumed| (consumed.at, consumed.event))
            .collect()
    }

    pub(crate) fn take_events_with_sessions(&mut self) -> Vec<ConsumedEvent> {
        self.host_mut().take_events()
    }

    /// Stops or resumes reading events. Unread events aren't acknowledged.
    pub fn ignore_events(&mut self, should_ignore: bool) {
        self.host_mut().ignore_events(should_ignore);
        self.drive();
    }

    /// Makes the client keep its session alive, like one that waits for events.
    pub fn listen(&mut self) {
        self.host_mut().listen();
        self.drive();
    }

    /// Makes the application slow, so that it reads events only when a new session opens.
    pub(crate) fn set_slow(&mut self, is_slow: bool) {
        self.host_mut().set_slow(is_slow);
        self.drive();
    }

    /// Returns the previous endpoint.
    pub(crate) fn begin_command(&mut self, name: &'static str, node: Option<u16>) -> Endpoint {
        self.cx.tally.count("operator_commands");
        self.cx.record(EventKind::Command {
            client: self.number,
            name,
            node,
        });
        self.fabric
            .start_protectors(Party::Client(self.number), None, self.cx.wall_time());
        self.end_command()
    }

    /// Replaces the command's endpoint with an idle one, and returns it.
    pub(crate) fn end_command(&mut self) -> Endpoint {
        // Discard completions, since their process is gone.
        self.take_completions();

        let nodes = (1..)
            .zip(self.fabric.routes())
            .map(|(id, addresses)| (NodeId(id), addresses.requests))
            .collect();
        let command_number = self.cx.tally.get("operator_commands");
        let seed = stream(self.cx.config.seed, "command", command_number).random();
        self.clients
            .host_mut(self.number)
            .replace_process(nodes, seed, &self.cx.config)
    }

    pub(crate) fn with_endpoint(&mut self, call: impl FnOnce(&mut Endpoint, Instant)) {
        let local = self.local_now();
        call(self.host_mut().endpoint_mut(), local);
        self.drive();
    }

    pub(crate) fn receive(&mut self, datagram: Datagram) {
        let Some(Datagram {
            source: from,
            packet,
            ..
        }) = self.fabric.unseal(datagram, self.cx.wall_time(), self.cx)
        else {
            return;
        };

        if !self.clients.is_operator(self.number) {
            self.receive_strays(from, &packet);
        }

        let local = self.local_now();
        let host = self.clients.host_mut(self.number);
        if self.cx.config.checks {
            self.cx
                .record_verdict(host.receive_checked(local, from, &packet));
        } else {
            host.endpoint_mut().handle_datagram(local, from, &packet);
        }
        self.drive();
    }

    /// Lets the imposter, if there is one, send its variants of `packet` ahead of it.
    fn receive_strays(&mut self, from: Address, packet: &Bytes) {
        let local = self.local_now();
        let Some(imposter) = self.fabric.imposter_mut() else {
            return;
        };
        let strays = imposter.strays();
        let endpoint = self.clients.host_mut(self.number).endpoint_mut();
        self.cx
            .record_verdict(strays.attack_client(local, self.number, endpoint, from, packet));

        let Some(report) = strays.report_of_other_group(packet) else {
            return;
        };
        let known = |endpoint: &Endpoint| (endpoint.core().cluster(), endpoint.epoch());
        let before = known(endpoint);
        // The client only reads a report when it's polled.
        self.with_endpoint(|endpoint, now| endpoint.handle_datagram(now, from, &report));
        if known(self.host_mut().endpoint()) != before {
            self.cx
                .record_verdict(Err(Violation::InvalidMessageAccepted {
                    receiver: Party::Client(self.number),
                    what: "the members of another group",
                }));
        }
    }

    /// Handles the client's outputs and schedules its next timeout.
    pub fn drive(&mut self) {
        let number = self.number;
        let me = Party::Client(number);
        let now = self.cx.now();
        let local = self.local_now();
        let date = self.cx.wall_time();
        let key_change_due = match self.fabric.seals_mut() {
            Some(seals) => {
                let endpoint = self.clients.host_mut(number).endpoint_mut();
                seals.poll_key_change(number, endpoint, local, date)
            }
            None => Instant::FAR_FUTURE,
        };

        loop {
            let host = self.clients.host_mut(number);
            let output = host.poll_output(now, local);
            if host.has_event_at(now) {
                self.cx.exchanges.end();
            }

            match output {
                EndpointOutput::Transmit { to, packet } => self.send(local, to, packet),
                EndpointOutput::Done(completion) => self.complete(completion),
                EndpointOutput::Timeout(timeout_at, _) => {
                    if self.cx.config.checks {
                        self.cx.record_verdict(host.check_idle(local, timeout_at));
                    }
                    self.fabric.flush(me, Thread::Network, date, self.cx);
                    self.cx
                        .set_timer(me, host.timer_mut(), timeout_at.min(key_change_due));
                    return;
                }
            }
        }
    }

    fn send(&mut self, local: Instant, to: Recipient, packet: Bytes) {
        let address = client_address(self.number);
        let host = self.clients.host_mut(self.number);
        // Checker 0 is enough: there are several only behind a router, where clients have no
        // sessions.
        self.cx.checkers[0].on_client_send(address, &packet);
        if self.cx.config.checks {
            self.cx.record_verdict(host.check_packet(local, &packet));
        }

        let from = (Party::Client(self.number), address);
        match (to, host.endpoint().group()) {
            (Recipient::Address(to), _) => {
                self.fabric
                    .transmit(from, to, Via::Unicast, packet, self.cx)
            }
            (Recipient::Group, Receivers::Unicast(members)) => {
                for &to in members {
                    // To the client, a gateway is a single server.
                    let via = if to == gateway_address() {
                        Via::Unicast
                    } else {
                        Via::Group
                    };
                    self.fabric.transmit(from, to, via, packet.clone(), self.cx);
                }
            }
            (Recipient::Group, _) => self.fabric.multicast(from, REQUEST_GROUP, packet, self.cx),
        }
    }

    /// Queues a completion for the application, checking and recording it unless the client is an
    /// operator.
    fn complete(&mut self, completion: Completion) {
        let client = self.number;
        let now = self.cx.now();
        if !self.clients.is_operator(client) {
            if self.cx.config.checks {
                let local = self.local_now();
                let verdict = self.host_mut().check_completion(local, &completion);
                self.cx.record_verdict(verdict);
            }
            if let Some(recording) = self.cx.observer.recording() {
                recording.record_completion(now, client, &completion);
            }

            let outcome = outcome_name(&completion.outcome);
            self.cx.record(EventKind::Ended {
                client,
                ticket: completion.ticket,
                outcome,
            });
            self.cx
                .observer
                .failovers_mut()
                .record_reply(now, completion.entry_index);
            self.cx.exchanges.end();
        }

        self.clients.complete(client, now, completion);
    }

    fn host_mut(&mut self) -> &mut ClientHost {
        self.clients.host_mut(self.number)
    }

    fn local_now(&self) -> Instant {
        self.clients.host(self.number).timer().local(self.cx.now())
    }
}
