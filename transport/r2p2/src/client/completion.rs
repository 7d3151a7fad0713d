//! The end of operations.

use super::Client;
use super::operations::Role;
use super::outcome::{Completion, NotExecuted, Outcome, Ticket};
use super::session::Current;
use crate::{Address, Instant};

impl Client {
    pub(super) fn give_up(&mut self, now: Instant, ticket: Ticket) {
        let Some(operation) = self.operations.find(ticket) else { return };
        tracing::debug!(?now, ?ticket, role = ?operation.role, attempts = operation.attempts, "gave up an operation");
        if let Role::Session { client, seq } = operation.role
            && let Some(session) = self.sessions.get_mut(&client)
        {
            session.gave_up(seq);
        }
        let outcome = match operation.role {
            Role::Held => Outcome::NotExecuted(NotExecuted::NeverSent),
            Role::Open { .. }
            | Role::Update { .. }
            | Role::Session { .. }
            | Role::Plain { .. }
            | Role::Admin { .. } => Outcome::Unknown,
        };
        self.end(ticket, outcome, None, None);
    }

    /// Removes an operation and all references to it, and queues its completion.
    pub(super) fn end(&mut self, ticket: Ticket, outcome: Outcome, entry_index: Option<u64>, from: Option<Address>) {
        let Some(operation) = self.operations.remove(ticket) else { return };
        if let Some(wake) = operation.wake {
            self.timers.remove(&(wake, ticket));
        }
        match operation.role {
            Role::Held => {
                self.held.remove(&ticket);
                if self.held.is_empty()
                    && let Current::Opening(opening) = self.current
                {
                    self.end(opening, Outcome::Unknown, None, None);
                }
            }
            Role::Open { .. } => {
                self.rids.release(operation.rid);
                if self.current == Current::Opening(ticket) {
                    self.current = Current::Closed;
                }
                return;
            }
            Role::Update { closes, .. } => {
                self.rids.release(operation.rid);
                self.upkeep.in_flight = None;
                // The session has ended, or ends by its expiry.
                if closes {
                    self.reset_upkeep();
                }
                return;
            }
            Role::Session { client, seq } => {
                self.rids.release(operation.rid);
                self.in_flight -= 1;
                if let Some(session) = self.sessions.get_mut(&client) {
                    session.end(seq);
                    if session.outstanding() == 0 && self.current != Current::Open(client) {
                        self.sessions.remove(&client);
                    }
                }
            }
            Role::Plain { .. } => {
                self.rids.release(operation.rid);
                self.in_flight -= 1;
            }
            Role::Admin { .. } => {
                self.rids.release(operation.rid);
                self.admin_in_flight -= 1;
            }
        }
        if from.is_some()
            && !self.has_multicast()
            && !operation.to_each
            && !matches!(operation.role, Role::Admin { .. })
        {
            self.group_loss.answered(operation.timeouts >= self.config.unicast_after);
        }
        let counters = &mut self.counters;
        *match &outcome {
            Outcome::Ok(_) => &mut counters.completed_ok,
            Outcome::NotExecuted(_) => &mut counters.completed_not_executed,
            Outcome::Unknown => &mut counters.completed_unknown,
            Outcome::Expired => &mut counters.completed_expired,
            Outcome::ClusterReplaced => &mut counters.completed_cluster_replaced,
            Outcome::TooLarge { .. } => &mut counters.completed_too_large,
            Outcome::ReplyGone => &mut counters.completed_reply_gone,
            Outcome::ServiceError(_) => &mut counters.completed_service_error,
        } += 1;
        self.completions.push_back(Completion {
            ticket,
            outcome,
            entry_index,
            from,
            attempts: operation.attempts,
            submitted: operation.submitted,
        });
    }
}
