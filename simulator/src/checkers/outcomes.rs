//! Checks that each outcome that a client reports to its application agrees with the packets that
//! the client sent and received.
//!
//! - If a node decided the outcome, the outcome comes from the datagram that just arrived. That
//!   datagram must identify the operation and its cluster.
//! - A single-packet reply completes its operation immediately.
//! - An operation that was sent is never reported as unsent.
//! - A DROP message proves that a request wasn't executed only if the request has no session. The
//!   client sends such requests only once.
//! - The client's log position includes every operation in a session that the client knows was
//!   executed. It never goes back within a cluster, and only moves to the index in a reply.
//! - No operation stays in flight after the client switches clusters, and only then does one end as
//!   *cluster replaced*.
//!
//! See docs/internals/protocol/sessions.md.

use std::collections::BTreeMap;

use bytes::Bytes;
use hovercraft_core::Position;
use r2p2::client::{Completion, NotExecuted, Outcome, Ticket};
use r2p2::wire::{Header, MessageType, Notice, ReplyStatus, Seen};
use r2p2::{Address, Instant};

use super::violation::{Result, Violation};
use crate::bundles;

/// The first packet that a client sent for an operation.
#[derive(Clone, Copy, Debug)]
pub struct FirstPacket {
    /// The packet's header.
    pub header: Header,
    /// When it was sent, on the client's clock.
    pub sent_at: Instant,
}

/// One client's operations in flight. Times are on the client's clock.
#[derive(Debug)]
pub struct Outcomes {
    client: usize,
    in_flight: BTreeMap<Ticket, FirstPacket>,
    /// The datagram being handled, and its source.
    current_datagram: Option<(Address, Bytes)>,
    /// Operations that `current_datagram` answers.
    must_complete: Vec<Ticket>,
    /// The client's cluster id when it was last idle.
    cluster: u64,
    /// Its position at that time.
    position: Position,
}

impl Outcomes {
    /// Creates a checker for client number `client`.
    pub fn new(client: usize) -> Self {
        Self {
            client,
            in_flight: BTreeMap::new(),
            current_datagram: None,
            must_complete: Vec::new(),
            cluster: 0,
            position: Position::default(),
        }
    }

    /// Returns an in-flight operation's first packet.
    pub fn first_packet(&self, ticket: Ticket) -> Option<&FirstPacket> {
        self.in_flight.get(&ticket)
    }

    /// Checks the first packet of each transmission of an operation. Returns `false` for a
    /// retransmission.
    pub fn check_sent(&mut self, now: Instant, ticket: Ticket, header: &Header) -> Result<bool> {
        // A waiting read may start over as an ordinary one.
        if header.extensions.wait.is_none()
            && (self.first_packet(ticket)).is_some_and(|it| it.header.extensions.wait.is_some())
        {
            self.in_flight.remove(&ticket);
        }

        let is_new = !self.in_flight.contains_key(&ticket);
        let FirstPacket {
            header: first,
            sent_at,
        } = *self.in_flight.entry(ticket).or_insert(FirstPacket {
            header: *header,
            sent_at: now,
        });
        if header.extensions.session.is_none() && sent_at < now {
            self.violation(format!("retransmitted the sessionless {ticket:?}"))?;
        }
        if !refers_to(header, &first) || header.extensions.cluster != first.extensions.cluster {
            self.violation(format!(
                "sent {ticket:?} as {header:?}, originally {first:?}"
            ))?;
        }
        Ok(is_new)
    }

    /// Records an incoming datagram, and the operations that it must complete.
    pub fn on_receive(
        &mut self,
        from: Address,
        packet: &Bytes,
        reply_max: usize,
        ticket_of: impl Fn(&Header) -> Option<Ticket>,
    ) {
        for (reply, body) in bundles::operations(packet) {
            let extensions = &reply.extensions;
            let is_whole = reply.first && reply.last && body.len() <= reply_max;
            let is_ordinary = extensions.bundle.is_none()
                && extensions.digest.is_none()
                && extensions.status != Some(ReplyStatus::NotLeader);
            if reply.kind != MessageType::Response || !is_whole || !is_ordinary {
                continue;
            }

            if let Some(ticket) = ticket_of(&reply)
                && let Some(FirstPacket {
                    header: request, ..
                }) = self.in_flight.get(&ticket)
                && refers_to(&reply, request)
                && extensions.cluster == request.extensions.cluster
                && extensions.session.is_some() == request.extensions.session.is_some()
            {
                self.must_complete.push(ticket);
            }
        }
        self.current_datagram = Some((from, packet.clone()));
    }

    /// Checks that the client's `position` covers an executed operation. Call this before
    /// [`check_completion`](Self::check_completion).
    pub fn check_position(&self, completion: &Completion, position: Position) -> Result {
        let Some(FirstPacket {
            header: request, ..
        }) = self.in_flight.get(&completion.ticket)
        else {
            return Ok(());
        };
        let is_executed = matches!(
            completion.outcome,
            Outcome::Ok(_) | Outcome::ServiceError(_) | Outcome::ReplyGone
        );
        if !is_executed || request.extensions.session.is_none() {
            return Ok(());
        }

        let is_same_cluster = request
            .extensions
            .cluster
            .is_none_or(|cluster| cluster == position.cluster().0);
        let is_covered = completion
            .entry_index
            .is_none_or(|index| index <= position.index());
        if is_same_cluster && is_covered {
            return Ok(());
        }

        self.violation(format!(
            "is at {position} after completing {:?} at entry {:?}",
            completion.ticket, completion.entry_index
        ))
    }

    /// Checks that a completed operation's outcome is justified, for a client whose current cluster
    /// id is `cluster`.
    pub fn check_completion(&mut self, completion: &Completion, cluster: u64) -> Result {
        let Completion {
            ticket, outcome, ..
        } = completion;
        let request = self.in_flight.remove(ticket).map(|first| first.header);
        let got_reply = |status, reply: Option<&Bytes>| {
            request.is_some_and(|request| self.has_reply(&request, completion, status, reply))
        };
        let is_justified = match outcome {
            Outcome::Ok(reply) => got_reply(None, Some(reply)),
            Outcome::ServiceError(reason) => {
                got_reply(Some(ReplyStatus::ServiceError), Some(reason))
            }
            // A waiting read doesn't start over if its session has ended meanwhile.
            Outcome::Expired if request.is_some_and(|it| it.extensions.wait.is_some()) => true,
            Outcome::Expired => got_reply(Some(ReplyStatus::Expired), None),
            Outcome::ReplyGone => got_reply(Some(ReplyStatus::ReplyGone), None),
            Outcome::TooLarge { .. } => got_reply(Some(ReplyStatus::TooLarge), None),
            Outcome::NotExecuted(NotExecuted::Refused(_)) => {
                got_reply(Some(ReplyStatus::Refused), None)
            }
            Outcome::NotExecuted(NotExecuted::Dropped) => request.is_some_and(|request| {
                request.extensions.session.is_none() && self.has_drop(&request)
            }),
            Outcome::NotExecuted(NotExecuted::Overloaded) => {
                request.is_none_or(|request| self.has_withdrawal(&request))
            }
            Outcome::NotExecuted(_) => request.is_none(),
            Outcome::ClusterReplaced => cluster != self.cluster,
            // `own_fate` checks when the client may abandon an operation.
            Outcome::Unknown => true,
        };
        if is_justified {
            return Ok(());
        }

        self.violation(format!(
            "completed {ticket:?} as {:.80}; the request was {request:?}",
            format!("{outcome:?}")
        ))
    }

    /// Returns whether the current datagram is part of a reply to `request` that matches
    /// `completion`.
    fn has_reply(
        &self,
        request: &Header,
        completion: &Completion,
        status: Option<ReplyStatus>,
        reply: Option<&Bytes>,
    ) -> bool {
        let Some((source, packet)) = &self.current_datagram else {
            return false;
        };

        bundles::operations(packet).any(|(header, body)| {
            let extensions = &header.extensions;
            header.kind == MessageType::Response
    && refers_to(&header, request)
    && completion.from == Some(*source)
    // Only the first packet of a reply carries its status.
    && (!header.first || extensions.status == status)
    && (extensions.session.is_none() || completion.entry_index == extensions.entry_index)
    && reply.is_none_or(|reply| match extensions.wait.and_then(|wait| wait.seen) {
        Some(seen) => seen.digest == Seen::digest_of(reply),
        None => is_part_of(reply, &header, body),
    })
        })
    }

    fn has_drop(&self, request: &Header) -> bool {
        let Some((_, packet)) = &self.current_datagram else {
            return false;
        };
        bundles::operations(packet)
            .any(|(header, _)| header.kind == MessageType::Drop && refers_to(&header, request))
    }

    fn has_withdrawal(&self, request: &Header) -> bool {
        let Some((_, packet)) = &self.current_datagram else {
            return false;
        };
        bundles::operations(packet).any(|(header, _)| {
            header.kind == MessageType::InProgress
                && Notice::of(&header.extensions) == Notice::Withdrawn
                && refers_to(&header, request)
        })
    }

    /// Checks that the position has moved only forwards, and to the index in the current datagram.
    fn check_move(&mut self, position: Position) -> Result {
        let previous = std::mem::replace(&mut self.position, position);
        if position == previous {
            return Ok(());
        }

        let names_position = |(header, _): (Header, _)| {
            header.kind == MessageType::Response
                && header.extensions.session.is_some()
                && header.extensions.entry_index == Some(position.index())
        };
        let is_from_reply = self
            .current_datagram
            .as_ref()
            .is_some_and(|(_, packet)| bundles::operations(packet).any(names_position));
        // Positions of different clusters aren't comparable, so neither is less.
        if position < previous || !is_from_reply {
            return self.violation(format!("moved from position {previous} to {position}"));
        }
        Ok(())
    }

    /// Checks an idle client, given its current cluster id and position.
    pub fn check_idle(&mut self, cluster: u64, position: Position) -> Result {
        self.check_move(position)?;
        self.current_datagram = None;
        let ignored = self
            .must_complete
            .drain(..)
            .find(|ticket| self.in_flight.contains_key(ticket));
        if let Some(ticket) = ignored {
            return self.violation(format!("ignored the reply to {ticket:?}"));
        }

        let is_stale = |first: &FirstPacket| {
            first
                .header
                .extensions
                .cluster
                .is_some_and(|id| id != cluster)
        };
        let has_switched = std::mem::replace(&mut self.cluster, cluster) != cluster;
        if has_switched && self.in_flight.values().any(is_stale) {
            return self.violation("kept an operation for a replaced cluster".to_owned());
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

fn is_part_of(reply: &[u8], header: &Header, body: &[u8]) -> bool {
    if header.first && header.last {
        return reply == body;
    }
    (!header.first || reply.starts_with(body)) && (!header.last || reply.ends_with(body))
}

/// Returns whether `packet` has the rid, session and seq (or nonce) of `request`, and no
/// conflicting cluster id.
fn refers_to(packet: &Header, request: &Header) -> bool {
    let found = &packet.extensions;
    let expected = &request.extensions;
    let is_same_operation = match expected.session {
        Some(session) => found
            .session
            .is_some_and(|other| other.client == session.client && other.seq == session.seq),
        None => expected
            .entry_index
            .is_none_or(|nonce| found.entry_index == Some(nonce)),
    };
    let is_same_cluster = match (found.cluster, expected.cluster) {
        (Some(found), Some(expected)) => found == expected,
        _ => true,
    };

    packet.rid == request.rid && is_same_operation && is_same_cluster
}
