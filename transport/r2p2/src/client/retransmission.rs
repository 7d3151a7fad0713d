//! Copies of requests: their destinations, packets and timers.

use std::time::Duration;

use bytes::Bytes;
use rand::Rng;

use super::Client;
use super::config::Route;
use super::operations::{Path, Role};
use super::outcome::{Kind, Target, Ticket};
use super::session::Current;
use crate::message::{MessageHead, write_first_packet, write_packets};
use crate::wire::{self, Extensions, MessageType, digest};
use crate::{Address, Instant};

impl Client {
    /// Sends a copy to the destinations that are due, and sets the timer.
    pub(super) fn send_copy(&mut self, now: Instant, ticket: Ticket) {
        let reader = self.reader(now, ticket);
        let Some(operation) = self.operations.find_mut(ticket) else { return };
        let sticky = self.sticky.filter(|_| self.config.fan_out == Route::Sticky && !operation.to_group);
        let (target, path) = match (operation.role, reader, sticky) {
            (Role::Admin { node, .. }, ..) => (Target::Address(node), Path::Full),
            (_, Some(reader), _) => (Target::Address(reader), Path::Reader(reader)),
            (_, None, Some(address)) => (Target::Address(address), Path::Sticky(address)),
            (_, None, None) => (Target::Group, Path::Full),
        };
        let to_each = target == Target::Group
            && operation.attempts == 0
            && self.config.unicast_after < u32::MAX
            && self.group_loss.takes_copy();
        operation.to_each |= to_each;
        let nodes = &self.config.nodes;
        let copies = match target {
            Target::Group if to_each => nodes,
            Target::Group => self.paths.unreached(),
            Target::Address(_) => &[],
        };
        let also = if matches!(operation.role, Role::Admin { .. }) || nodes.is_empty() {
            None
        } else {
            // The ticket varies the first node, so that operations that time out together do not
            // all go to the same one.
            let turn = operation.timeouts.checked_sub(self.config.unicast_after);
            turn.map(|turn| (ticket.serial() as usize).wrapping_add(turn as usize) % nodes.len())
                .filter(|turn| !copies.contains(&nodes[*turn]))
                .map(|turn| Target::Address(nodes[turn]))
        };

        let session = match operation.role {
            Role::Open { nonce } => {
                let expiry = self.config.session_expiry.unwrap_or_default();
                let terms = wire::SessionTerms { expiry, is_anonymous: self.config.acts_for == super::ActsFor::Anyone };
                Some(wire::Session { client: 0, seq: nonce, first_unacked: terms.to_word() })
            }
            Role::Update { client, number, .. } => Some(wire::Session { client, seq: 0, first_unacked: number.into() }),
            Role::Session { client, seq } => self.sessions.get(&client).map(|session| session.extension(seq)),
            Role::Held | Role::Plain { .. } | Role::Admin { .. } => None,
        };
        let (entry_index, admin) = (operation.role.nonce(), matches!(operation.role, Role::Admin { .. }));
        let cluster = Some(self.cluster).filter(|cluster| *cluster != 0 && session.is_some());
        let mut head = MessageHead {
            kind: MessageType::Request,
            policy: if admin || reader.is_some() {
                wire::Policy::Fixed
            } else {
                self.config.policy.unwrap_or(operation.kind.policy())
            },
            rid: operation.rid,
            extensions: Extensions { session, entry_index, admin, cluster, ..Extensions::default() },
        };
        let several_packets = !fits_one_packet(&head, &operation.body, self.config.packet_max);
        let transmits = &mut self.transmits;
        let mut emit = |packet: Bytes| {
            // Each copy has its own memory, so it is sealed on its own. Otherwise a node would
            // ignore it as a copy of the packet to all nodes.
            let each = copies.iter().map(|node| Target::Address(*node));
            transmits.push_back((target, packet.clone()));
            transmits.extend(each.chain(also).map(|node| (node, Bytes::copy_from_slice(&packet))));
        };
        let written = match &mut operation.role {
            Role::Plain { handshake, .. } if several_packets => {
                *handshake = true;
                write_first_packet(&head, &operation.body, self.config.packet_max, &mut emit)
            }
            Role::Plain { .. } => write_packets(&head, &operation.body, self.config.packet_max, &mut emit),
            Role::Held | Role::Open { .. } | Role::Update { .. } | Role::Session { .. } | Role::Admin { .. } => {
                if several_packets {
                    let operation_name = session.map(|session| (session.client, session.seq));
                    head.extensions.no_handshake = true;
                    head.extensions.digest = Some(
                        *operation
                            .digest
                            .get_or_insert_with(|| digest(&self.config.digest_key, operation_name, &operation.body)),
                    );
                }
                write_packets(&head, &operation.body, self.config.packet_max, &mut emit)
            }
        };
        debug_assert!(written.is_ok(), "a body within request_max fits into the packets: {written:?}");

        operation.path = path;
        operation.was_direct |= reader.is_some();
        operation.backing_off = false;
        self.counters.retransmissions += u64::from(operation.attempts > 0);
        operation.attempts = operation.attempts.saturating_add(1);
        let wait = operation.wait;
        self.wake_after(now, ticket, wait);
        if target == Target::Group && (self.config.remote || !self.unreached().is_empty()) {
            self.probe_paths(now);
        }
    }

    /// Returns the node to which this operation goes as a direct read, if it is one.
    fn reader(&mut self, now: Instant, ticket: Ticket) -> Option<Address> {
        let operation = self.operations.find(ticket)?;
        let Role::Session { client, .. } = operation.role else { return None };
        if !self.config.direct_reads || operation.kind != Kind::Read || operation.attempts > 0 {
            return None;
        }
        // A direct read creates no log entry. Two situations need an entry: the servers expire a
        // session without entries, and only an entry makes them ignore late copies of given-up
        // operations.
        let session = self.sessions.get(&client)?;
        if now.since(session.used()) > self.config.session_idle / 2 || session.is_unfenced() {
            return None;
        }
        self.readers.next(now)
    }

    /// Resends the operations in flight, oldest first.
    pub(super) fn redirect(&mut self, now: Instant) {
        let wait = self.rtt.timeout();
        let mut tickets: Vec<Ticket> = self.timers.iter().map(|(_, ticket)| *ticket).collect();
        tickets.sort_unstable();
        for ticket in tickets {
            let Some(operation) = self.operations.find_mut(ticket) else { continue };
            let again = match operation.role {
                Role::Open { .. } | Role::Update { .. } | Role::Session { .. } => !operation.backing_off,
                Role::Held | Role::Plain { .. } | Role::Admin { .. } => false,
            };
            if !again {
                continue;
            }
            // The increased wait applied to nodes that may be gone.
            operation.wait = operation.wait.min(wait);
            if self.transmits.len() >= self.config.transmits_max {
                self.counters.retransmissions_skipped += 1;
                self.wake_after(now, ticket, wait);
                continue;
            }
            self.counters.redirected += 1;
            self.send_copy(now, ticket);
        }
    }

    /// Returns whether any operation or session request is in flight. Admin requests do not count.
    pub(super) const fn awaits_answers(&self) -> bool {
        self.in_flight > 0 || matches!(self.current, Current::Opening(_)) || self.upkeep.in_flight.is_some()
    }

    /// Sets the operation's timer to `wait` plus jitter, or to the time when it is given up if that
    /// is earlier.
    pub(super) fn wake_after(&mut self, now: Instant, ticket: Ticket, wait: Duration) {
        let Some(operation) = self.operations.find(ticket) else { return };
        let wait = if matches!(operation.role, Role::Update { .. }) { wait.min(self.update_wait_max()) } else { wait };
        let jitter = wait / 4 * self.rng.random_range(0..1024) / 1024;
        let retransmits = !matches!(operation.role, Role::Plain { .. });
        let end = operation.give_up;
        self.arm(ticket, if retransmits { end.min(now + wait + jitter) } else { end });
    }

    pub(super) fn arm(&mut self, ticket: Ticket, at: Instant) {
        let Some(operation) = self.operations.find_mut(ticket) else { return };
        if let Some(before) = operation.wake.replace(at) {
            self.timers.remove(&(before, ticket));
        }
        self.timers.insert((at, ticket));
    }

    pub(super) fn handle_timer(&mut self, now: Instant, ticket: Ticket) {
        let Some(operation) = self.operations.find_mut(ticket) else {
            debug_assert!(false, "every timer has an operation");
            self.timers.pop_first();
            return;
        };
        if now >= operation.give_up {
            return self.give_up(now, ticket);
        }
        if !operation.backing_off {
            self.counters.timeouts += 1;
            self.paths.reopen();
            if !matches!(operation.role, Role::Admin { .. } | Role::Update { .. }) {
                self.rtt.timed_out(operation.wait);
            }
            operation.wait = self.rtt.doubled(operation.wait);
            operation.timeouts = operation.timeouts.saturating_add(1);
            operation.to_group = true;
            match operation.path {
                Path::Sticky(address) if self.sticky == Some(address) => self.sticky = None,
                Path::Reader(address) => self.readers.timed_out(now, address, operation.first_sent),
                Path::Sticky(_) | Path::Full => {}
            }
        }
        if self.transmits.len() >= self.config.transmits_max {
            self.counters.retransmissions_skipped += 1;
            let wait = operation.wait;
            self.wake_after(now, ticket, wait);
            return;
        }
        self.send_copy(now, ticket);
    }

    pub(super) fn next_timeout(&self) -> (Instant, &'static str) {
        let operation = self.timers.first().map(|&(at, ticket)| (at, self.reason(at, ticket)));
        let partial = self.reassembler.next_expiry().map(|at| (at, "forget partial reply"));
        let next = match (operation, partial) {
            (Some(operation), Some(partial)) => operation.min(partial),
            (one, other) => one.or(other).unwrap_or((Instant::FAR_FUTURE, "nothing outstanding")),
        };
        let next = self.contact_lost_at().filter(|at| *at < next.0).map_or(next, |at| (at, "report lost contact"));
        match self.keep_alive_at() {
            Some(at) if at < next.0 => (at, "keep the session alive"),
            _ => next,
        }
    }

    fn reason(&self, at: Instant, ticket: Ticket) -> &'static str {
        match self.operations.find(ticket) {
            None => "no operation",
            Some(operation) if operation.role == Role::Held => "give up held operation",
            Some(operation) if at == operation.give_up => "give up operation",
            Some(operation) if operation.backing_off => "retry after refusal",
            Some(operation) if matches!(operation.role, Role::Open { .. } | Role::Update { .. }) => {
                "retransmit session request"
            }
            Some(_) => "retransmit request",
        }
    }
}

fn fits_one_packet(head: &MessageHead, body: &[u8], packet_max: usize) -> bool {
    head.extensions.header_len() + body.len() <= packet_max
}
