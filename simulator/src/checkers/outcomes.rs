//! A client reports only the outcomes that its packets justify
//! (docs/internals/protocol/wire.md#multi-packet-messages to docs/internals/protocol/keys.md).
//!
//! - An outcome that a node decides is that of the datagram that has just arrived. This datagram
//!   names the operation and its cluster.
//! - A reply of one packet ends its operation at once.
//! - An operation that was sent never ends as unsent. A DROP proves that it was not executed only
//!   if it has no session, so such a request is sent once.
//! - The client's position covers each operation in a session that it knows to be executed.
//! - No operation stays in flight when the client has changed to another cluster.

use std::collections::BTreeMap;

use bytes::Bytes;
use hovercraft_core::Position;
use r2p2::client::{Completion, NotExecuted, Outcome, Ticket};
use r2p2::wire::{Header, MessageType, ReplyStatus};
use r2p2::{Address, Instant};

use super::violation::{Result, Violation};
use crate::bundles;

/// The operations that one client has in flight. All times are those of its clock.
#[derive(Debug)]
pub struct Outcomes {
    client: usize,
    /// Header and time of the first packet of each operation.
    sent: BTreeMap<Ticket, (Header, Instant)>,
    /// The datagram to which the client reacts, and its source.
    arrived: Option<(Address, Bytes)>,
    /// The operations that the datagram in `arrived` replies to, and that the client must therefore
    /// complete.
    answered: Vec<Ticket>,
    /// Id of the client's cluster when the client was last idle.
    cluster: u64,
}

impl Outcomes {
    /// Creates the checker for the client with this number.
    pub fn new(client: usize) -> Self {
        Self {
            client,
            sent: BTreeMap::new(),
            arrived: None,
            answered: Vec::new(),
            cluster: 0,
        }
    }

    /// Returns header and time of the first packet of an operation in flight.
    pub fn first_packet(&self, ticket: Ticket) -> Option<&(Header, Instant)> {
        self.sent.get(&ticket)
    }

    /// Checks the first packet of each transmission of an operation.
    ///
    /// # Errors
    /// The client retransmits a request without a session, or has changed the rid, session, seq or
    /// cluster of the operation.
    pub fn sends(&mut self, now: Instant, ticket: Ticket, header: &Header) -> Result {
        let (first, at) = *self.sent.entry(ticket).or_insert((*header, now));
        if header.extensions.session.is_none() && at < now {
            return self.violation(format!("repeats {ticket:?}, which has no session"));
        }
        if !names(header, &first) || header.extensions.cluster != first.extensions.cluster {
            return self.violation(format!("sends {ticket:?} as {header:?}, after {first:?}"));
        }
        Ok(())
    }

    /// Records a datagram for the client. `ticket_of` returns the operation that a header names,
    /// and the client takes replies of at most `reply_max` bytes.
    pub fn receives(
        &mut self,
        from: Address,
        packet: &Bytes,
        reply_max: usize,
        ticket_of: impl Fn(&Header) -> Option<Ticket>,
    ) {
        for (reply, body) in bundles::operations(packet) {
            let of = &reply.extensions;
            let is_whole = reply.first && reply.last && body.len() <= reply_max;
            let is_usual = of.bundle.is_none()
                && of.digest.is_none()
                && of.status != Some(ReplyStatus::NotLeader);
            let is_named = |(request, _): &(Header, _)| {
                let asked = &request.extensions;
                names(&reply, request)
                    && of.cluster == asked.cluster
                    && of.session.is_some() == asked.session.is_some()
            };
            if reply.kind == MessageType::Response && is_whole && is_usual {
                self.answered
                    .extend(ticket_of(&reply).filter(|of| self.sent.get(of).is_some_and(is_named)));
            }
        }
        self.arrived = Some((from, packet.clone()));
    }

    /// Checks the client's `position` at a completion, before that is passed to
    /// [`ended`](Self::ended). [`super::replies`] checks that the nodes name the right entry in
    /// each response.
    ///
    /// # Errors
    /// The operation was executed, but a replica at `position` need not have executed it.
    pub fn check_position(&self, completion: &Completion, position: Position) -> Result {
        let Some((request, _)) = self.sent.get(&completion.ticket) else {
            return Ok(());
        };
        let is_executed = matches!(
            completion.outcome,
            Outcome::Ok(_) | Outcome::ServiceError(_) | Outcome::ReplyGone
        );
        if !is_executed || request.extensions.session.is_none() {
            return Ok(());
        }

        let is_of_cluster = request
            .extensions
            .cluster
            .is_none_or(|cluster| cluster == position.cluster().0);
        if is_of_cluster
            && completion
                .entry_index
                .is_none_or(|index| index <= position.index())
        {
            return Ok(());
        }
        self.violation(format!(
            "is at {position} after {:?} at entry {:?}",
            completion.ticket, completion.entry_index
        ))
    }

    /// Checks the completion of an operation.
    ///
    /// # Errors
    /// The packets of the operation do not justify its outcome.
    pub fn ended(
        &mut self,
        Completion {
            ticket,
            outcome,
            entry_index,
            from,
            ..
        }: &Completion,
    ) -> Result {
        let request = self.sent.remove(ticket).map(|(request, _)| request);
        let has_arrived = |kind, fits: &dyn Fn(Address, &Header, &[u8]) -> bool| {
            let (Some(request), Some((source, packet))) = (&request, &self.arrived) else {
                return false;
            };
            bundles::operations(packet).any(|(answer, body)| {
                answer.kind == kind && names(&answer, request) && fits(*source, &answer, body)
            })
        };
        // Only the first packet of a reply has its status.
        let is_reply = |status, reply: Option<&Bytes>| {
            has_arrived(
                MessageType::Response,
                &|source,
                  Header {
                      first,
                      last,
                      extensions,
                      ..
                  },
                  body| {
                    let has_body = |reply: &Bytes| {
                        (!first || reply.starts_with(body)) && (!last || reply.ends_with(body))
                    };
                    *from == Some(source)
                        && (!first || extensions.status == status)
                        && (extensions.session.is_none() || *entry_index == extensions.entry_index)
                        && reply.is_none_or(|reply| {
                            has_body(reply) && (!first || !last || reply.len() == body.len())
                        })
                },
            )
        };
        let is_justified = match outcome {
            Outcome::Ok(reply) => is_reply(None, Some(reply)),
            Outcome::ServiceError(reason) => {
                is_reply(Some(ReplyStatus::ServiceError), Some(reason))
            }
            Outcome::Expired => is_reply(Some(ReplyStatus::Expired), None),
            Outcome::ReplyGone => is_reply(Some(ReplyStatus::ReplyGone), None),
            Outcome::TooLarge { .. } => is_reply(Some(ReplyStatus::TooLarge), None),
            Outcome::NotExecuted(NotExecuted::Refused(_)) => {
                is_reply(Some(ReplyStatus::Refused), None)
            }
            Outcome::NotExecuted(NotExecuted::Dropped) => {
                request.is_some_and(|request| request.extensions.session.is_none())
                    && has_arrived(MessageType::Drop, &|_, _, _| true)
            }
            Outcome::NotExecuted(_) => request.is_none(),
            Outcome::Unknown | Outcome::ClusterReplaced => true,
        };
        if is_justified {
            return Ok(());
        }
        self.violation(format!(
            "ends {ticket:?} as {:.80}; its request is {request:?}",
            format!("{outcome:?}")
        ))
    }

    /// Checks a client of `cluster` that has no more outputs.
    ///
    /// # Errors
    /// An operation is still in flight although it was answered, or belongs to another cluster.
    pub fn waits(&mut self, cluster: u64) -> Result {
        self.arrived = None;
        let ignored = self
            .answered
            .drain(..)
            .find(|ticket| self.sent.contains_key(ticket));
        if let Some(ticket) = ignored {
            return self.violation(format!("ignores the reply to {ticket:?}"));
        }
        let is_stale = |(request, _): &(Header, _)| {
            request
                .extensions
                .cluster
                .is_some_and(|named| named != cluster)
        };
        if std::mem::replace(&mut self.cluster, cluster) != cluster
            && self.sent.values().any(is_stale)
        {
            return self.violation("keeps an operation of a cluster that was replaced".to_owned());
        }
        Ok(())
    }

    fn violation(&self, what: String) -> Result {
        Err(Violation::OutcomeUnfounded {
            client: self.client,
            what,
        })
    }
}

/// Returns whether `packet` refers to `request`: it has the same rid, the same session and seq (or
/// nonce), and names no other cluster.
fn names(packet: &Header, request: &Header) -> bool {
    let said = &packet.extensions;
    let asked = &request.extensions;
    let is_named = match asked.session {
        Some(session) => said
            .session
            .is_some_and(|of| (of.client, of.seq) == (session.client, session.seq)),
        None => asked
            .entry_index
            .is_none_or(|nonce| said.entry_index == Some(nonce)),
    };
    packet.rid == request.rid
        && is_named
        && said
            .cluster
            .zip(asked.cluster)
            .is_none_or(|(said, asked)| said == asked)
}
