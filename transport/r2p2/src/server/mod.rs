//! The server endpoint.

mod acknowledged;
mod config;
mod counters;
mod event;
mod responses;
mod shared_response;

#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use bytes::Bytes;

use crate::message::{MessageHead, TooLong, write_packets};
use crate::reassembly::{Assembly, Reassembler, Reject};
use crate::wire::{Extensions, Feedback, Header, MessageType, Policy};
use crate::{Address, DigestKey, Instant};

use crate::wire::{parse_inquiry, write_ack_for, write_missing_packets_ack};
pub use crate::wire::{write_ack, write_drop, write_feedback};
pub use config::ServerConfig;
pub use counters::ServerCounters;
pub use event::{Datagram, IncomingRequest, ServerEvent, TooLongRequest, Via};
pub use responses::{RESPONSE_BYTES_MAX, Responses};
pub use shared_response::SharedResponse;

use acknowledged::{Acknowledged, RpcId};

/// A sans-IO server endpoint that turns datagrams into requests.
///
/// After [`handle_datagram`](Self::handle_datagram) or `acknowledge`, drain
/// [`poll_transmit`](Self::poll_transmit) and send the packets from the port that receives unicast
/// requests. Call `handle_timeout` at [`next_timeout`](Self::next_timeout). Deduplicating complete
/// requests is up to the caller.
///
/// # Multi-packet requests
///
/// Unless `no_handshake` is set, a client sends only the first packet, then the rest to whichever
/// server ACKs it. Unicast requests are acknowledged immediately. On a group address only one
/// server may do so, so the caller decides ([`ServerEvent::Handshake`]).
///
/// A second ACK crashes clients of the C implementation, which never retransmit, but other clients
/// need one if the first is lost. The server therefore repeats an ACK only after
/// [`COPY_AGE_MAX`](crate::reassembly::COPY_AGE_MAX), or once that request and a later one from the
/// same host are complete.
///
/// For requests with a session, an ACK lists the missing packets when the last one arrives or the
/// client asks.
#[derive(Debug)]
pub struct Server {
    config: ServerConfig,
    reassembler: Reassembler,
    acknowledged: Acknowledged,
    reports_handshakes: bool,
    cluster: u64,
    misdirected: Option<Misdirected>,
    last_unicast_fragment: Option<RpcId>,
    now: Instant,
    transmits: VecDeque<(Address, Bytes)>,
    counters: ServerCounters,
}

/// A request that was ignored because its cluster id is wrong or missing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Misdirected {
    /// The client's address.
    pub from: Address,
    /// The cluster id in the request.
    pub cluster: Option<u64>,
}

impl Server {
    /// Creates a server.
    pub fn new(config: ServerConfig) -> Self {
        Self {
            reassembler: Reassembler::new(config.reassembly, DigestKey::default()),
            acknowledged: Acknowledged::new(config.acknowledged_max),
            reports_handshakes: true,
            cluster: 0,
            misdirected: None,
            last_unicast_fragment: None,
            now: Instant::ZERO,
            transmits: VecDeque::new(),
            counters: ServerCounters::default(),
            config,
        }
    }

    /// Processes a datagram, and returns the resulting event, if any.
    ///
    /// `now` may be the socket's receive timestamp, even if it precedes that of an earlier call.
    /// Don't reuse `datagram`: if it completes a request, its extensions are overwritten with the
    /// request's.
    #[inline]
    pub fn handle_datagram<'a>(
        &mut self,
        now: Instant,
        via: Via,
        from: Address,
        datagram: &'a mut Datagram<'_>,
    ) -> Option<ServerEvent<'a>> {
        self.now = now;
        self.counters.packets_received += 1;

        let (header, payload) = match datagram.parts() {
            Ok(parts) => parts,
            Err(error) => {
                self.count_reject(error.into());
                return None;
            }
        };

        match header.kind {
            MessageType::Request => self.handle_request(via, from, header, payload),
            MessageType::Feedback => self.handle_feedback(from, payload),
            MessageType::Response
            | MessageType::Ack
            | MessageType::Drop
            | MessageType::InProgress
            | MessageType::RaftRequest
            | MessageType::RaftReply
            | MessageType::RaftMessage
            | MessageType::Event => {
                self.counters.packets_refused_unexpected_type += 1;
                None
            }
        }
    }

    /// Drops incomplete requests that have expired.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.now = now;
        self.counters.requests_dropped_incomplete += self.reassembler.expire(now) as u64;
        self.acknowledged.expire(now);
    }

    /// Returns when to call [`handle_timeout`](Self::handle_timeout) next.
    pub fn next_timeout(&self) -> Option<Instant> {
        self.reassembler.next_expiry()
    }

    /// Returns the next packet to send, and its destination.
    #[inline]
    pub fn poll_transmit(&mut self) -> Option<(Address, Bytes)> {
        self.transmits.pop_front()
    }

    /// Answers a [`ServerEvent::Handshake`] with an ACK, unless one was sent within
    /// [`COPY_AGE_MAX`](crate::reassembly::COPY_AGE_MAX).
    pub fn acknowledge(&mut self, from: Address, rid: u16, extensions: &Extensions) {
        let id = RpcId::new(from, rid);
        if self.acknowledged.is_recent(self.now, id) {
            return;
        }
        if self.transmits.len() >= self.config.transmits_max {
            self.counters.packets_dropped_full += 1;
            return;
        }

        self.acknowledged.insert(self.now, id);
        self.counters.acks_sent += 1;
        self.transmits
            .push_back((from, write_ack_for(rid, extensions)));
    }

    /// Sets whether handshakes sent to the group are reported (the default) or ignored.
    pub const fn set_acknowledging(&mut self, acknowledging: bool) {
        self.reports_handshakes = acknowledging;
    }

    /// Sets the cluster id that requests must match. While it's 0, all requests with a cluster id
    /// are ignored.
    pub const fn set_cluster(&mut self, cluster: u64) {
        self.cluster = cluster;
    }

    /// Replaces the addresses of the gateways and routers.
    pub fn set_forwarders(&mut self, forwarders: &[Address]) {
        self.config.forwarders = forwarders.iter().copied().collect();
    }

    /// Sets the maximum request length.
    pub const fn set_request_max(&mut self, request_max: usize) {
        self.reassembler.set_message_max(request_max);
    }

    /// Takes the most recent misdirected request.
    pub const fn take_misdirected(&mut self) -> Option<Misdirected> {
        self.misdirected.take()
    }

    /// Returns the counters.
    pub const fn counters(&self) -> &ServerCounters {
        &self.counters
    }

    /// Returns the reassembler that holds incomplete requests.
    pub const fn reassembler(&self) -> &Reassembler {
        &self.reassembler
    }

    /// Checks internal invariants, for tests and simulations. An error describes the first
    /// violation.
    pub fn check(&self) -> Result<(), String> {
        self.acknowledged.check()?;
        self.reassembler.check()
    }
}

/// Returns the head of a reply to `rid`. Its policy is always `Fixed`, as in the C implementation.
pub const fn response_head(rid: u16, extensions: Extensions) -> MessageHead {
    MessageHead {
        kind: MessageType::Response,
        policy: Policy::Fixed,
        rid,
        extensions,
    }
}

/// Like [`write_packets`], for the reply to `rid`.
///
/// `extensions` must echo the request's session or nonce, and be empty if the request had none.
/// Multi-packet replies [get a digest](MessageHead::with_digest).
pub fn write_response(
    rid: u16,
    extensions: Extensions,
    body: &[u8],
    packet_max: usize,
    emit: &mut dyn FnMut(Bytes),
) -> Result<(), TooLong> {
    let head = response_head(rid, extensions).with_digest(body, packet_max);
    write_packets(&head, body, packet_max, emit)
}

impl Server {
    /// Validates a request packet's source and cluster, then answers an inquiry or handshake, or
    /// delivers the request once it's complete.
    #[inline]
    fn handle_request<'a>(
        &mut self,
        via: Via,
        from: Address,
        header: &'a mut Header,
        body: &[u8],
    ) -> Option<ServerEvent<'a>> {
        let from = match header.extensions.forwarded {
            None => from,
            Some(forwarded) if self.config.forwarders.contains(&from) => forwarded.client,
            Some(_) => {
                guard!("r2p2-unknown-forwarder");
                self.counters.packets_refused_unknown_forwarder += 1;
                return None;
            }
        };
        if !from.is_host() {
            self.counters.packets_refused_unusable_source += 1;
            return None;
        }
        if !self.check_cluster(from, header) {
            return None;
        }

        if let Some(packets) = parse_inquiry(header, body) {
            self.report_missing(from, header, packets);
            return None;
        }
        if header.wants_ack() {
            if via == Via::Group && !self.reports_handshakes {
                self.counters.handshakes_unacknowledged += 1;
                return None;
            }
            if self
                .acknowledged
                .is_recent(self.now, RpcId::new(from, header.rid))
            {
                self.counters.handshakes_retransmitted += 1;
                return None;
            }
        }

        if !(header.first && header.last) {
            return self.assemble(via, from, header, body);
        }
        match self.reassembler.accept_single_packet(header, body) {
            Ok(body) => Some(self.deliver(via, from, self.now, header, body)),
            Err(reject) => self.refuse(via, from, header, reject),
        }
    }

    /// Handles one packet of a multi-packet request, sending an ACK if the client needs one.
    fn assemble<'a>(
        &mut self,
        via: Via,
        from: Address,
        header: &'a mut Header,
        body: &[u8],
    ) -> Option<ServerEvent<'a>> {
        let id = RpcId::new(from, header.rid);
        if via == Via::Unicast {
            self.last_unicast_fragment = Some(id);
        }

        match self.reassembler.assemble(self.now, from, header, body) {
            Ok(Assembly::Complete(message, began)) => {
                // Clients send each packet to the group first, so a group packet completes even a
                // request that was also unicast to us. Report such a request as unicast.
                let has_unicast = self
                    .last_unicast_fragment
                    .take_if(|part| *part == id)
                    .is_some();
                let via = if has_unicast && message.extensions.session.is_some() {
                    Via::Unicast
                } else {
                    via
                };

                // The event borrows `header`, but must describe the first packet.
                header.policy = message.policy;
                header.rid = message.rid;
                header.extensions = message.extensions;
                Some(self.deliver(via, from, began, header, message.body))
            }
            Ok(Assembly::Started | Assembly::Duplicate) if header.wants_ack() => {
                self.handle_handshake(via, from, header)
            }
            Ok(Assembly::Started | Assembly::Duplicate | Assembly::Partial) => {
                if header.last
                    && let Some(session) = header.extensions.session
                    && session.client != 0
                {
                    self.report_missing(from, header, header.order);
                }
                None
            }
            Err(reject) => self.refuse(via, from, header, reject),
        }
    }

    #[inline(always)]
    fn deliver<'a>(
        &mut self,
        via: Via,
        from: Address,
        began: Instant,
        header: &'a Header,
        body: Bytes,
    ) -> ServerEvent<'a> {
        let Header {
            policy,
            rid,
            ref extensions,
            ..
        } = *header;
        self.acknowledged.complete(RpcId::new(from, rid));
        self.counters.requests_received += 1;
        ServerEvent::Request(IncomingRequest {
            from,
            via,
            began,
            policy,
            rid,
            extensions,
            body,
        })
    }

    fn refuse<'a>(
        &mut self,
        via: Via,
        from: Address,
        header: &'a Header,
        reject: Reject,
    ) -> Option<ServerEvent<'a>> {
        self.count_reject(reject);

        // We may be the only server that can answer a unicast retransmission, so report it even if
        // we already refused another copy.
        let is_retry = via == Via::Unicast && header.first && header.extensions.session.is_some();
        let limit = match reject {
            Reject::MessageTooLong { limit, .. } | Reject::BytesFull { limit, .. } => limit,
            Reject::RestOfTooLong if is_retry => self.reassembler.limits().message_max,
            _ => return None,
        };

        self.counters.requests_refused_too_long += 1;
        Some(ServerEvent::TooLong(TooLongRequest {
            from,
            via,
            rid: header.rid,
            extensions: &header.extensions,
            limit,
        }))
    }

    /// Returns whether the request is for our cluster. Admin requests need no id, because that's
    /// how clients learn it.
    #[inline]
    fn check_cluster(&mut self, from: Address, header: &Header) -> bool {
        let cluster = header.extensions.cluster;
        let counter = match cluster {
            Some(cluster) if cluster == self.cluster && cluster != 0 => return true,
            None if self.config.anonymous || header.extensions.admin => return true,
            Some(_) => &mut self.counters.packets_refused_other_cluster,
            None => &mut self.counters.packets_refused_without_cluster,
        };

        *counter += 1;
        guard!("r2p2-request-for-other-cluster");
        self.misdirected = Some(Misdirected { from, cluster });
        false
    }

    /// Sends an ACK that lists which of the request's first `packets` packets are missing.
    #[cold]
    fn report_missing(&mut self, from: Address, header: &Header, packets: u16) {
        if self.transmits.len() >= self.config.transmits_max {
            self.counters.packets_dropped_full += 1;
            return;
        }

        let request = Header {
            extensions: Extensions {
                entry_index: None,
                ..header.extensions
            },
            ..*header
        };
        self.reassembler.renew(self.now, from, &request);

        let arrived = self.reassembler.received_packets(from, &request);
        let missing =
            (0..packets).filter(|packet| arrived.is_none_or(|arrived| !arrived.contains(*packet)));
        // A last packet on its own is usually a duplicate from a completed request.
        if !header.first && missing.clone().count() == usize::from(packets) {
            return;
        }

        self.counters.acks_sent += 1;
        self.transmits
            .push_back((from, write_missing_packets_ack(header, missing)));
    }

    /// Acknowledges the first packet of a unicast request.
    fn handle_handshake<'a>(
        &mut self,
        via: Via,
        from: Address,
        header: &'a Header,
    ) -> Option<ServerEvent<'a>> {
        let Header {
            rid,
            ref extensions,
            ..
        } = *header;
        match via {
            Via::Unicast => {
                self.acknowledge(from, rid, extensions);
                None
            }
            Via::Group => {
                self.counters.handshakes_received += 1;
                Some(ServerEvent::Handshake {
                    from,
                    rid,
                    extensions,
                })
            }
        }
    }

    fn handle_feedback(&mut self, from: Address, payload: &[u8]) -> Option<ServerEvent<'static>> {
        let feedback = match Feedback::parse(payload) {
            Ok(feedback) => feedback,
            Err(error) => {
                self.count_reject(error.into());
                return None;
            }
        };
        self.counters.feedback_received += 1;
        Some(ServerEvent::Feedback { from, feedback })
    }

    fn count_reject(&mut self, reject: Reject) {
        tracing::trace!(%reject, "packet refused");
        self.counters.rejected.count(&reject);
    }
}
