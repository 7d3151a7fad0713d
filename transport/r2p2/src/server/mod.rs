//! The server endpoint, which turns datagrams into requests. It does not interpret requests, reads
//! no clock, opens no socket, and keeps no state about a request after delivering it.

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
use crate::reassembly::{Progress, Reassembler, Reject};
use crate::wire::{Extensions, Feedback, Header, MessageType, Policy};
use crate::{Address, DigestKey, Instant};

use crate::wire::{inquired_packets, write_ack_for, write_lacking};
pub use crate::wire::{write_ack, write_drop, write_feedback};
pub use config::ServerConfig;
pub use counters::ServerCounters;
pub use event::{Datagram, IncomingRequest, ServerEvent, TooLongRequest, Via};
pub use responses::{RESPONSE_BYTES_MAX, Responses};
pub use shared_response::SharedResponse;

use acknowledged::Acknowledged;

/// Server endpoint without I/O. It turns datagrams into requests.
///
/// # Contract
///
/// [`handle_datagram`](Self::handle_datagram) returns at most one event for each datagram. After
/// that call, and after `acknowledge`, call [`poll_transmit`](Self::poll_transmit) until it returns
/// `None`. Call `handle_timeout` at the time that [`next_timeout`](Self::next_timeout) returns.
/// Send packets from the port that receives unicast requests
/// (docs/internals/protocol/wire.md#header). Time must not run backwards.
///
/// # Multi-packet requests
///
/// A client sends all packets of a request at once if the request has the flag `no_handshake`.
/// Otherwise it sends only the first packet, and then sends the rest to the server that answers
/// with an ACK. If the first packet arrives by unicast, the server acknowledges it at once. If it
/// arrives at an address that several servers share, the caller decides
/// ([`ServerEvent::Handshake`]), because only one server may acknowledge it.
///
/// The server acknowledges each RPC id (client address and request id) only once. The reason is
/// that a second ACK crashes clients of R2P2's C implementation, which never retransmit. Other
/// clients need another ACK if the first one was lost. So the server repeats the ACK if the first
/// packet is retransmitted after [`COPY_AGE_MAX`](crate::reassembly::COPY_AGE_MAX). It forgets an
/// id sooner if both its request and a later request from the same host are complete.
///
/// For a request that belongs to a session, the server lists the missing packets in an ACK
/// (docs/internals/protocol/wire.md#multi-packet-messages). It does so when the last packet arrives
/// while others are missing, and when the client asks.
///
/// The caller has to recognise duplicates of complete requests.
#[derive(Debug)]
pub struct Server {
    config: ServerConfig,
    reassembler: Reassembler,
    acknowledged: Acknowledged,
    acknowledging: bool,
    /// Id of the cluster that this server belongs to; 0 while it is not known.
    cluster: u64,
    misdirected: Option<Misdirected>,
    /// Client address and request id of the latest multi-packet request of which a packet has
    /// arrived by unicast.
    unicast_part: Option<(Address, u16)>,
    /// Latest time that the caller passed in.
    now: Instant,
    transmits: VecDeque<(Address, Bytes)>,
    counters: ServerCounters,
}

/// A request that the server ignored because it carries the id of another cluster, or lacks a
/// required cluster id.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Misdirected {
    /// Address of the client.
    pub from: Address,
    /// Id of the cluster for which the request is meant, or `None` if the request states no cluster
    /// id.
    pub cluster: Option<u64>,
}

impl Server {
    /// Creates a server that has received nothing.
    pub fn new(config: ServerConfig) -> Self {
        Self {
            reassembler: Reassembler::new(config.reassembly, DigestKey::default()),
            acknowledged: Acknowledged::new(config.acknowledged_max),
            acknowledging: true,
            cluster: 0,
            misdirected: None,
            unicast_part: None,
            now: Instant::ZERO,
            transmits: VecDeque::new(),
            counters: ServerCounters::default(),
            config,
        }
    }

    /// Processes a datagram from `from`, and returns what the caller has to handle, if anything. No
    /// input causes a panic.
    ///
    /// `now` may be the time at which the datagram has arrived in its socket, even if that is
    /// before the time of an earlier call. Pass each `datagram` only once: if it completes a
    /// multi-packet request, it receives the header extensions of that request.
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
        let (header, payload) = datagram
            .parts()
            .map_err(|error| self.reject(error.into()))
            .ok()?;

        match header.kind {
            MessageType::Request => self.handle_request(via, from, header, payload),
            MessageType::Feedback => self.handle_feedback(from, payload),
            MessageType::Response
            | MessageType::Ack
            | MessageType::Drop
            | MessageType::RaftRequest
            | MessageType::RaftReply
            | MessageType::RaftMessage
            | MessageType::Event => {
                self.counters.packets_refused_unexpected_type += 1;
                None
            }
        }
    }

    /// Drops incomplete requests that are too old. The call has no effect if none is.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.now = now;
        self.counters.requests_dropped_incomplete += self.reassembler.expire(now) as u64;
        self.acknowledged.forget(now);
    }

    /// Returns when to call [`handle_timeout`](Self::handle_timeout), or `None` without incomplete
    /// requests.
    pub fn next_timeout(&self) -> Option<Instant> {
        self.reassembler.next_expiry()
    }

    /// Returns the oldest packet to send to a client.
    #[inline]
    pub fn poll_transmit(&mut self) -> Option<(Address, Bytes)> {
        self.transmits.pop_front()
    }

    /// Sends an ACK to the client `from`, which asks for the remaining packets of its request
    /// `rid`. Call this after a [`ServerEvent::Handshake`], with the request's header `extensions`.
    /// Does nothing if an ACK for this request was sent within the last
    /// [`COPY_AGE_MAX`](crate::reassembly::COPY_AGE_MAX).
    pub fn acknowledge(&mut self, from: Address, rid: u16, extensions: &Extensions) {
        if self.acknowledged.is_recent(self.now, (from, rid)) {
            return;
        }
        if self.transmits.len() >= self.config.transmits_max {
            self.counters.packets_dropped_full += 1;
            return;
        }
        self.acknowledged.insert(self.now, (from, rid));
        self.counters.acks_sent += 1;
        self.transmits
            .push_back((from, write_ack_for(rid, extensions)));
    }

    /// Sets whether the caller may acknowledge the first packet of a multi-packet request that was
    /// sent to the whole group of servers. The initial value is `true`. With `false` such packets
    /// are neither stored nor reported to the caller.
    pub const fn set_acknowledging(&mut self, acknowledging: bool) {
        self.acknowledging = acknowledging;
    }

    /// Sets the id of the cluster that this server belongs to. The server ignores requests that
    /// carry a different cluster id. While the id is 0, its initial value, the server ignores every
    /// request that carries a cluster id.
    pub const fn set_cluster(&mut self, cluster: u64) {
        self.cluster = cluster;
    }

    /// Replaces the addresses of the gateways and routers.
    pub fn set_forwarders(&mut self, forwarders: &[Address]) {
        self.config.forwarders = forwarders.iter().copied().collect();
    }

    /// Changes the length limit of requests.
    pub const fn set_request_max(&mut self, request_max: usize) {
        self.reassembler.set_message_max(request_max);
    }

    /// Returns the latest request that this server has ignored because it was not addressed to this
    /// cluster. `None` if there has been no such request since the last call.
    pub const fn take_misdirected(&mut self) -> Option<Misdirected> {
        self.misdirected.take()
    }

    /// Returns the counters.
    pub const fn counters(&self) -> &ServerCounters {
        &self.counters
    }

    /// Returns the reassembler, which holds the multi-packet requests that have not arrived
    /// completely.
    pub const fn reassembler(&self) -> &Reassembler {
        &self.reassembler
    }

    /// Checks the invariants of the server, for tests and simulations.
    ///
    /// # Errors
    ///
    /// A description of the first invariant that does not hold, which is a bug in the server.
    pub fn check(&self) -> Result<(), String> {
        self.acknowledged.check()?;
        self.reassembler.check()
    }
}

/// Returns the header fields of the reply to the request with the id `rid`. As in R2P2's C
/// implementation, a reply always has the routing policy `Fixed`.
pub const fn response_head(rid: u16, extensions: Extensions) -> MessageHead {
    MessageHead {
        kind: MessageType::Response,
        policy: Policy::Fixed,
        rid,
        extensions,
    }
}

/// Divides the reply to the request `rid` into packets; see [`write_packets`] for arguments and
/// errors.
///
/// `extensions` must echo the request's session or nonce, and must be empty if the request had no
/// extensions. A long reply [gets a digest](MessageHead::with_digest).
pub fn write_response(
    rid: u16,
    extensions: Extensions,
    body: &[u8],
    packet_max: usize,
    emit: &mut dyn FnMut(Bytes),
) -> Result<(), TooLong> {
    write_packets(
        &response_head(rid, extensions).with_digest(body, packet_max),
        body,
        packet_max,
        emit,
    )
}

/// Handling of received packets.
impl Server {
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
        if !self.is_addressed(from, header) {
            return None;
        }

        if let Some(packets) = inquired_packets(header, body) {
            self.name_missing(from, header, packets);
            return None;
        }
        if header.wants_ack() {
            if via == Via::Group && !self.acknowledging {
                self.counters.handshakes_unacknowledged += 1;
                return None;
            }
            if self.acknowledged.is_recent(self.now, (from, header.rid)) {
                self.counters.handshakes_retransmitted += 1;
                return None;
            }
        }

        if !(header.first && header.last) {
            return self.assemble(via, from, header, body);
        }
        match self.reassembler.pass_through(header, body) {
            Ok(body) => Some(self.deliver(via, from, self.now, header, body)),
            Err(reject) => self.refuse(via, from, header, reject),
        }
    }

    /// Adds a packet to its multi-packet request.
    fn assemble<'a>(
        &mut self,
        via: Via,
        from: Address,
        header: &'a mut Header,
        body: &[u8],
    ) -> Option<ServerEvent<'a>> {
        if via == Via::Unicast {
            self.unicast_part = Some((from, header.rid));
        }

        match self.reassembler.assemble(self.now, from, header, body) {
            Ok(Progress::Complete(message, began)) => {
                // A client sends each packet to the group first, so that copy completes the
                // request.
                let has_unicast = self
                    .unicast_part
                    .take_if(|part| *part == (from, header.rid))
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
            Ok(Progress::Started | Progress::Copy) if header.wants_ack() => {
                self.shake_hands(via, from, header)
            }
            Ok(_)
                if header.last
                    && header
                        .extensions
                        .session
                        .is_some_and(|session| session.client != 0) =>
            {
                self.name_missing(from, header, header.order);
                None
            }
            Ok(Progress::Started | Progress::Copy | Progress::Partial) => None,
            Err(reject) => self.refuse(via, from, header, reject),
        }
    }

    /// Records that a request is complete, and returns its event.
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
        self.acknowledged.complete((from, rid));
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

    /// Counts a rejected packet of a request, and reports the request if it is too long.
    fn refuse<'a>(
        &mut self,
        via: Via,
        from: Address,
        header: &'a Header,
        reject: Reject,
    ) -> Option<ServerEvent<'a>> {
        self.reject(reject);
        // Only the receiver of such a copy may be able to answer, whichever copy it has refused
        // first.
        let asks_again = via == Via::Unicast && header.first && header.extensions.session.is_some();
        let limit = match reject {
            Reject::MessageTooLong { limit, .. } | Reject::BytesFull { limit, .. } => limit,
            Reject::RestOfTooLong if asks_again => self.reassembler.limits().message_max,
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

    /// Returns whether the request of this packet is for the cluster of this server. Admin requests
    /// need no cluster id, because clients use them to learn that id.
    #[inline]
    fn is_addressed(&mut self, from: Address, header: &Header) -> bool {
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

    /// Sends the client at `from` an ACK that lists the missing packets of its request, among the
    /// first `packets` packets. `header` belongs to the packet that triggered the ACK: the client's
    /// query for missing packets, or the request's last packet.
    #[cold]
    fn name_missing(&mut self, from: Address, header: &Header, packets: u16) {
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
        let arrived = self.reassembler.arrived(from, &request);
        let missing =
            (0..packets).filter(|packet| arrived.is_none_or(|arrived| !arrived.contains(*packet)));
        // A last packet without any other is mostly a duplicate, whose request was complete.
        if !header.first && missing.clone().count() == usize::from(packets) {
            return;
        }
        self.counters.acks_sent += 1;
        self.transmits
            .push_back((from, write_lacking(header, missing)));
    }

    fn shake_hands<'a>(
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
        let feedback = Feedback::parse(payload)
            .map_err(|error| self.reject(error.into()))
            .ok()?;
        self.counters.feedback_received += 1;
        Some(ServerEvent::Feedback { from, feedback })
    }

    fn reject(&mut self, reject: Reject) {
        tracing::trace!(%reject, "packet refused");
        self.counters.rejected.count(&reject);
    }
}
