//! Submission: limits, held operations, and the first copy.

use bytes::Bytes;

use super::Client;
use super::operations::{Operation, Role};
use super::outcome::{Kind, SubmitError, Ticket};
use super::session::{Current, Session};
use super::upkeep::COLLECTED_FOR;
use crate::Instant;

impl Client {
    pub(super) fn check_size(&mut self, body: &Bytes) -> Result<(), SubmitError> {
        let limit = self.config.request_max;
        if body.len() > limit {
            self.counters.refused_too_large += 1;
            return Err(SubmitError::TooLarge { len: body.len(), limit });
        }
        Ok(())
    }

    pub(super) fn add(&mut self, now: Instant, role: Role, kind: Kind, body: Bytes) -> Ticket {
        self.counters.submitted += 1;
        let give_up = now + self.config.give_up;
        self.operations.insert(Operation::new(role, kind, body, now, give_up))
    }

    /// Returns whether another operation may be sent now. Requests a session if there is none.
    pub(super) fn may_send(&mut self, now: Instant) -> bool {
        if self.in_flight >= self.config.outstanding_max || self.transmits.len() >= self.config.transmits_max {
            return false;
        }
        if self.is_changing_key {
            return false;
        }
        if !self.config.sessions {
            return true;
        }
        if self.config.needs_cluster && self.cluster == 0 {
            return false;
        }
        match self.current {
            Current::Opening(_) => false,
            // The end of the last session empties the inbox, which must not hit the next session.
            Current::Closed if self.is_closing() => false,
            Current::Closed => {
                self.ask_for_session(now);
                false
            }
            Current::Open(client) => {
                let Some(session) = self.sessions.get(&client) else { return false };
                let idle_max = self
                    .config
                    .session_expiry
                    .map_or(self.config.session_idle, |own| own.min(self.config.session_idle));
                let idle = session.outstanding() == 0 && now.since(session.used()) > idle_max;
                if idle {
                    self.counters.sessions_idle += 1;
                    self.lose_session(client);
                    self.ask_for_session(now);
                    return false;
                }
                session.has_room(self.config.seq_window)
            }
        }
    }

    pub(super) fn send_held(&mut self, now: Instant) {
        while let Some(&ticket) = self.held.first() {
            if !self.may_send(now) {
                break;
            }
            self.held.remove(&ticket);
            self.send_first(now, ticket);
        }
    }

    /// Assigns a rid, and with a session a seq, and sends the first copy.
    pub(super) fn send_first(&mut self, now: Instant, ticket: Ticket) {
        let mut wait = self.rtt.timeout();
        if !self.awaits_answers() {
            self.heard = now;
        }
        let (Some(operation), Some(rid)) = (self.operations.find_mut(ticket), self.rids.allocate(ticket)) else {
            debug_assert!(false, "at most half of all rids are in flight");
            return;
        };
        if matches!(operation.role, Role::Update { .. }) {
            wait += COLLECTED_FOR;
        }
        operation.rid = rid;
        operation.first_sent = now;
        operation.wait = wait;
        if operation.role == Role::Held {
            self.in_flight += 1;
            operation.role = match self.current {
                Current::Open(client) if self.config.sessions => {
                    let seq = self.sessions.get_mut(&client).map_or(0, Session::take_seq);
                    Role::Session { client, seq }
                }
                Current::Open(_) | Current::Opening(_) | Current::Closed => {
                    Role::Plain { nonce: self.config.nonce_seed.map(|_| self.nonces.take()), handshake: false }
                }
            };
        }
        self.send_copy(now, ticket);
    }
}
