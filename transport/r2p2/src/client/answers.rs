//! Matching of answers, DROPs and ACKs to operations.

use bytes::Bytes;

use super::operations::{Path, Role};
use super::outcome::{Kind, NotExecuted, Outcome, Target, Ticket};
use super::session::Current;
use super::{Client, NewestEpoch};
use crate::message::{Message, MessageHead, write_later_packets};
use crate::reassembly::Reject;
use crate::wire::{Extensions, Header, MessageType, ReplyStatus};
use crate::{Address, Instant};

impl Client {
    pub(super) fn handle_response(&mut self, now: Instant, from: Address, header: &Header, payload: &[u8]) {
        let session = header.extensions.session;
        let operation = self.rids.find(header.rid).and_then(|ticket| Some((ticket, self.operations.find(ticket)?)));
        let is_of_cluster = session.is_none() || self.is_of_cluster(&header.extensions);
        let belongs =
            is_of_cluster && operation.is_some_and(|(_, operation)| operation.role.is_named_in(&header.extensions));
        let Some((ticket, _)) = operation.filter(|_| belongs) else {
            if header.extensions.admin && self.paths.probe_answered(header, from) {
                return;
            }
            let ended = session.and_then(|s| Some(self.sessions.get(&s.client)?.has_taken(s.seq)));
            match operation {
                None if self.rids.was_issued(header.rid) => self.counters.responses_late += 1,
                None => self.counters.responses_unknown += 1,
                Some(_) if ended == Some(true) => self.counters.responses_late += 1,
                Some(_) => self.counters.responses_mismatched += 1,
            }
            return;
        };
        match self.reassembler.accept_parsed(now, from, header, payload) {
            Ok(Some(message)) => self.handle_answer(now, from, ticket, message),
            Ok(None) => {}
            Err(reject) => self.reject(reject),
        }
    }

    /// Returns whether a message about a session is from the cluster of this client. Two clusters
    /// may have sessions with the same id, and so may a cluster and the one that has replaced it.
    pub(super) fn is_of_cluster(&self, message: &Extensions) -> bool {
        self.cluster == 0 || message.cluster.map_or(self.config.nonce_seed.is_none(), |cluster| cluster == self.cluster)
    }

    /// Returns the operation to which an ACK or a DROP belongs. Without a seal, it has only a rid.
    fn addressee(&self, header: &Header) -> Option<Ticket> {
        let ticket = self.rids.find(header.rid)?;
        let role = self.operations.find(ticket)?.role;
        (self.config.nonce_seed.is_none() || role.is_named_in(&header.extensions)).then_some(ticket)
    }

    /// Processes a complete answer to the operation `ticket`.
    fn handle_answer(&mut self, now: Instant, from: Address, ticket: Ticket, answer: Message) {
        if let Some(epoch) = answer.extensions.epoch
            && self.newest.is_none_or(|newest| epoch >= newest.epoch)
        {
            self.newest = Some(NewestEpoch { epoch, node: from, at: now });
        }
        if answer.extensions.status == Some(ReplyStatus::NotLeader) {
            return self.handle_not_leader(now, ticket);
        }
        let Some(operation) = self.operations.find(ticket) else { return };
        let admin = matches!(operation.role, Role::Admin { .. });
        let entry_index = answer.extensions.entry_index.filter(|_| operation.role.nonce().is_none());
        let waits = matches!(operation.role, Role::Update { .. });
        if operation.attempts == 1 && !operation.backing_off && !admin && !waits {
            self.rtt.sample(now.since(operation.first_sent));
        }
        if !admin {
            (self.heard, self.refusal) = (now, None);
            self.upkeep.contact.hear();
            self.paths.heard(from);
            if self.config.direct_reads {
                self.readers.answered(now, from);
            }
            // The node that answers a direct read need not be the leader, so it does not become the
            // sticky node.
            if !self.config.direct_reads || operation.kind == Kind::Write {
                self.sticky = Some(from);
            }
        }
        let needed_unicast = !admin && operation.timeouts >= self.config.unicast_after;
        if needed_unicast {
            self.paths.doubt(&self.config);
        }
        match operation.role {
            Role::Open { .. } => return self.handle_session_opened(ticket, &answer),
            Role::Update { .. } => return self.handle_updated(ticket, &answer),
            Role::Session { client, seq } => {
                let is_refused = answer.extensions.status == Some(ReplyStatus::TooLarge);
                // The answer to a direct read may arrive after its retransmission to all nodes.
                let was_ordered = !operation.was_direct && !is_refused;
                if let Some(session) = self.sessions.get_mut(&client).filter(|_| was_ordered) {
                    session.ordered(seq, operation.first_sent);
                }
                if answer.extensions.status == Some(ReplyStatus::Expired) && self.current == Current::Open(client) {
                    tracing::debug!(?now, client, "the session has expired on the servers");
                    self.counters.sessions_expired += 1;
                    self.lose_session(client);
                }
            }
            Role::Held | Role::Plain { .. } | Role::Admin { .. } => {}
        }
        let outcome = match answer.extensions.status {
            None => Outcome::Ok(answer.body),
            Some(ReplyStatus::ServiceError) => Outcome::ServiceError(answer.body),
            Some(ReplyStatus::Expired) => Outcome::Expired,
            Some(ReplyStatus::ReplyGone) => Outcome::ReplyGone,
            Some(ReplyStatus::TooLarge) => {
                Outcome::TooLarge { limit: stated_limit(&answer.body).unwrap_or(self.config.request_max) }
            }
            Some(ReplyStatus::NotLeader) => return,
        };
        self.end(ticket, outcome, entry_index, Some(from));
    }

    fn handle_not_leader(&mut self, now: Instant, ticket: Ticket) {
        let Some(operation) = self.operations.find_mut(ticket) else { return };
        let Path::Sticky(address) = operation.path else {
            self.counters.not_leader_ignored += 1;
            return;
        };
        if operation.backing_off {
            self.counters.not_leader_ignored += 1;
            return;
        }
        self.counters.not_leader += 1;
        operation.backing_off = true;
        operation.to_group = true;
        if self.sticky == Some(address) {
            self.sticky = None;
        }
        self.wake_after(now, ticket, self.config.retransmit_min);
    }

    pub(super) fn handle_drop(&mut self, now: Instant, header: &Header) {
        let ticket = self.addressee(header);
        let Some((ticket, operation)) = ticket.and_then(|ticket| Some((ticket, self.operations.find_mut(ticket)?)))
        else {
            self.counters.drops_ignored += 1;
            return;
        };
        let plain = matches!(operation.role, Role::Plain { .. });
        if operation.backing_off {
            self.counters.drops_ignored += 1;
            return;
        }
        self.counters.drops += 1;
        self.heard = now;
        if plain {
            return self.end(ticket, Outcome::NotExecuted(NotExecuted::Dropped), None, None);
        }
        operation.backing_off = true;
        operation.wait = self.rtt.doubled(operation.wait);
        let wait = operation.wait;
        self.wake_after(now, ticket, wait);
    }

    /// Sends the remaining packets of a multi-packet request without a session to the server that
    /// acknowledged the first packet.
    pub(super) fn handle_ack(&mut self, from: Address, header: &Header) {
        let ticket = self.addressee(header);
        let Some(operation) = ticket.and_then(|ticket| self.operations.find_mut(ticket)) else {
            self.counters.acks_ignored += 1;
            return;
        };
        let Role::Plain { nonce, handshake: waiting @ true } = &mut operation.role else {
            self.counters.acks_ignored += 1;
            return;
        };
        *waiting = false;
        self.counters.acks += 1;
        let extensions = Extensions { entry_index: *nonce, ..Extensions::default() };
        let head = MessageHead {
            kind: MessageType::Request,
            policy: self.config.policy.unwrap_or(operation.kind.policy()),
            rid: operation.rid,
            extensions,
        };
        let transmits = &mut self.transmits;
        let mut emit = |packet: Bytes| transmits.push_back((Target::Address(from), packet));
        let written = write_later_packets(&head, &operation.body, self.config.packet_max, &mut emit);
        debug_assert!(written.is_ok(), "the first packet was written with the same limits: {written:?}");
    }

    pub(super) fn reject(&mut self, reject: Reject) {
        self.counters.rejected.count(&reject);
    }
}

/// Parses the limit in the body of a TOO LARGE reply: eight bytes in network order.
fn stated_limit(body: &[u8]) -> Option<usize> {
    let limit = u64::from_be_bytes(body.try_into().ok()?);
    Some(usize::try_from(limit).unwrap_or(usize::MAX))
}
