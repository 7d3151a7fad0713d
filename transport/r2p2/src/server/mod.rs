//! The server endpoint, which turns datagrams into requests. It does not interpret requests, reads
//! no clock, opens no socket, and keeps no state about a request after delivering it.

mod acknowledged;
mod config;
mod counters;
mod responses;
mod shared_response;

#[cfg(test)]
mod tests;

use std::collections::VecDeque;

use bytes::Bytes;

use crate::message::{Message, MessageHead, TooLong, write_packets};
use crate::reassembly::{Progress, Reassembler, Reject};
use crate::wire::{Extensions, Feedback, Header, MessageType, Packet, Policy};
use crate::{Address, DigestKey, Instant};

use crate::wire::{inquired_packets, write_ack_for, write_lacking};
pub use crate::wire::{write_ack, write_drop, write_feedback};
pub use config::ServerConfig;
pub use counters::ServerCounters;
pub use responses::{RESPONSE_BYTES_MAX, Responses};
pub use shared_response::SharedResponse;

use acknowledged::Acknowledged;

/// Limit on the refused requests that wait for [`Server::poll_too_long`]. Further ones are only
/// counted.
pub const TOO_LONG_MAX: usize = 64;

/// Server endpoint without I/O. It turns datagrams into requests.
///
/// # Contract
///
/// After calls of `handle_datagram`, `handle_timeout` or `acknowledge`, call
/// [`poll_event`](Self::poll_event) and then [`poll_transmit`](Self::poll_transmit) until both
/// return `None`. Call `handle_timeout` at the time that [`next_timeout`](Self::next_timeout)
/// returns. Send packets from the port that receives unicast requests (protocol.md §3.1). Time must
/// not run backwards.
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
/// (protocol.md §3.2). It does so when the last packet arrives while others are missing, and when
/// the client asks.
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
    events: VecDeque<ServerEvent>,
    events_bytes: usize,
    too_long: VecDeque<TooLongRequest>,
    transmits: VecDeque<(Address, Bytes)>,
    counters: ServerCounters,
}

/// Address to which a packet was sent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Via {
    /// The packet was sent to this server's own address.
    Unicast,
    /// The packet was sent to an address that several servers share, such as a multicast address.
    Group,
}

/// Event for the caller.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ServerEvent {
    /// A complete request.
    Request(IncomingRequest),
    /// Another server reports an answered request. Only gateways and routers receive this, not
    /// servers behind them.
    Feedback {
        /// Address of the server that answered.
        from: Address,
        /// Identifies the request that the server at `from` reports as answered.
        feedback: Feedback,
    },
    /// The first packet of a multi-packet request has arrived, addressed to the whole group of
    /// servers. The client waits for one server to [`acknowledge`](Server::acknowledge) it before
    /// sending the remaining packets.
    Handshake {
        /// Address of the client.
        from: Address,
        /// The client's number for the request.
        rid: u16,
        /// The R2P2 header extensions in the first packet of the request.
        extensions: Extensions,
    },
}

/// A complete request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IncomingRequest {
    /// Address for the reply: the client, which for a forwarded request differs from the packet's
    /// source.
    pub from: Address,
    /// How the request arrived: by unicast, or at the address of the whole server group. For a
    /// multi-packet request, the packet that completed it decides. As an exception, a request with
    /// a session counts as unicast if any of its packets has just arrived by unicast.
    pub via: Via,
    /// Arrival time of the request's earliest packet.
    pub began: Instant,
    /// The request.
    pub message: Message,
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

/// A request that was refused for its length.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TooLongRequest {
    /// Address for the reply.
    pub from: Address,
    /// Whether the packet that exceeded the request length limit was sent to this server's own
    /// address or to the group's.
    pub via: Via,
    /// Header of the packet with which the request exceeded the length limit. If that is not the
    /// request's first packet, some header extensions may be missing, but never the one that names
    /// the session.
    pub head: MessageHead,
    /// The limit in bytes that the request's length has exceeded.
    pub limit: usize,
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
            events: VecDeque::new(),
            events_bytes: 0,
            too_long: VecDeque::new(),
            transmits: VecDeque::new(),
            counters: ServerCounters::default(),
            config,
        }
    }

    /// Processes a UDP payload from `from`. No input causes a panic.
    ///
    /// `now` may be the time at which the datagram has arrived in its socket, even if that is before
    /// the time of an earlier call.
    pub fn handle_datagram(&mut self, now: Instant, via: Via, from: Address, packet: &[u8]) {
        self.now = now;
        self.counters.packets_received += 1;
        let packet = match Packet::new_checked(packet) {
            Ok(packet) => packet,
            Err(error) => return self.reject(error.into()),
        };
        let parsed = Header::parse(&packet);
        let header = match parsed {
            Ok(ref header) => header,
            Err(error) => return self.reject(error.into()),
        };
        match header.kind {
            MessageType::Request => self.handle_request(via, from, header, packet.payload()),
            MessageType::Feedback => self.handle_feedback(from, packet.payload()),
            MessageType::Response
            | MessageType::Ack
            | MessageType::Drop
            | MessageType::RaftRequest
            | MessageType::RaftReply
            | MessageType::RaftMessage
            | MessageType::Event => self.counters.packets_refused_unexpected_type += 1,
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

    /// Returns the oldest event.
    #[inline]
    pub fn poll_event(&mut self) -> Option<ServerEvent> {
        self.events_bytes -= self.events.front()?.bytes();
        self.events.pop_front()
    }

    /// Removes and returns the oldest request that was refused for being too long. The caller
    /// decides whether to answer it with TOO LARGE. Calling this method is optional: if it is never
    /// called, these requests just get no answer.
    pub fn poll_too_long(&mut self) -> Option<TooLongRequest> {
        self.too_long.pop_front()
    }

    /// Returns the oldest packet to send to a client.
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
        self.transmits.push_back((from, write_ack_for(rid, extensions)));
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
        let bytes: usize = self.events.iter().map(ServerEvent::bytes).sum();
        invariant!(bytes == self.events_bytes, "the server counts {} of {bytes} bytes of events", self.events_bytes);
        self.acknowledged.check()?;
        self.reassembler.check()
    }
}

/// Returns the header fields of the reply to the request with the id `rid`. As in R2P2's C
/// implementation, a reply always has the routing policy `Fixed`.
pub const fn response_head(rid: u16, extensions: Extensions) -> MessageHead {
    MessageHead { kind: MessageType::Response, policy: Policy::Fixed, rid, extensions }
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
    write_packets(&response_head(rid, extensions).with_digest(body, packet_max), body, packet_max, emit)
}

/// Handling of received packets.
impl Server {
    fn handle_request(&mut self, via: Via, from: Address, header: &Header, body: &[u8]) {
        let from = match header.extensions.forwarded {
            None => from,
            Some(forwarded) if self.config.forwarders.contains(&from) => forwarded.client,
            Some(_) => {
                guard!("r2p2-unknown-forwarder");
                self.counters.packets_refused_unknown_forwarder += 1;
                return;
            }
        };
        if !from.is_host() {
            self.counters.packets_refused_unusable_source += 1;
            return;
        }
        if !self.is_addressed(from, header) {
            return;
        }
        if let Some(packets) = inquired_packets(header, body) {
            return self.name_missing(from, header, packets);
        }
        if header.wants_ack() {
            if via == Via::Group && !self.acknowledging {
                self.counters.handshakes_unacknowledged += 1;
                return;
            }
            if self.acknowledged.is_recent(self.now, (from, header.rid)) {
                self.counters.handshakes_retransmitted += 1;
                return;
            }
        }
        if header.first && header.last {
            return match self.reassembler.pass_through(header, body) {
                Ok(body) => {
                    self.deliver(IncomingRequest { from, via, began: self.now, message: Message::of(header, body) })
                }
                Err(reject) => self.refuse(via, from, header, reject),
            };
        }
        if via == Via::Unicast {
            self.unicast_part = Some((from, header.rid));
        }
        match self.reassembler.assemble(self.now, from, header, body) {
            Ok(Progress::Complete(message, began)) => {
                // A client sends each packet to the group first, so that copy completes the request.
                let has_unicast = self.unicast_part.take_if(|part| *part == (from, header.rid)).is_some();
                let via = if has_unicast && message.extensions.session.is_some() { Via::Unicast } else { via };
                self.deliver(IncomingRequest { from, via, began, message });
            }
            Ok(Progress::Started | Progress::Copy) if header.wants_ack() => self.shake_hands(via, from, header),
            Ok(_) if header.last && header.extensions.session.is_some_and(|session| session.client != 0) => {
                self.name_missing(from, header, header.order);
            }
            Ok(Progress::Started | Progress::Copy | Progress::Partial) => {}
            Err(reject) => self.refuse(via, from, header, reject),
        }
    }

    /// Queues a complete request for the caller. It is inlined, because each call would copy the
    /// request.
    #[inline(always)]
    fn deliver(&mut self, request: IncomingRequest) {
        self.acknowledged.complete((request.from, request.message.rid));
        if self.admit_event(request.message.body.len()) {
            self.counters.requests_received += 1;
            self.events.push_back(ServerEvent::Request(request));
        }
    }

    /// Counts a rejected packet of a request, and reports the request if it is too long.
    fn refuse(&mut self, via: Via, from: Address, header: &Header, reject: Reject) {
        self.reject(reject);
        // Only the receiver of such a copy may be able to answer, whichever copy it has refused
        // first.
        let asks_again = via == Via::Unicast && header.first && header.extensions.session.is_some();
        let limit = match reject {
            Reject::MessageTooLong { limit, .. } | Reject::BytesFull { limit, .. } => limit,
            Reject::RestOfTooLong if asks_again => self.reassembler.limits().message_max,
            _ => return,
        };
        self.counters.requests_refused_too_long += 1;
        if self.too_long.len() < TOO_LONG_MAX {
            let Header { kind, policy, rid, extensions, .. } = *header;
            let head = MessageHead { kind, policy, rid, extensions };
            self.too_long.push_back(TooLongRequest { from, via, head, limit });
        }
    }

    /// Returns whether the request of this packet is for the cluster of this server. Admin requests
    /// need no cluster id, because clients use them to learn that id.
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
        let request = Header { extensions: Extensions { entry_index: None, ..header.extensions }, ..*header };
        self.reassembler.renew(self.now, from, &request);
        let arrived = self.reassembler.arrived(from, &request);
        let missing = (0..packets).filter(|packet| arrived.is_none_or(|arrived| !arrived.contains(*packet)));
        // A last packet without any other is mostly a duplicate, whose request was complete.
        if !header.first && missing.clone().count() == usize::from(packets) {
            return;
        }
        self.counters.acks_sent += 1;
        self.transmits.push_back((from, write_lacking(header, missing)));
    }

    fn shake_hands(&mut self, via: Via, from: Address, header: &Header) {
        let Header { rid, extensions, .. } = *header;
        match via {
            Via::Unicast => self.acknowledge(from, rid, &extensions),
            Via::Group => {
                if self.admit_event(0) {
                    self.events.push_back(ServerEvent::Handshake { from, rid, extensions });
                    self.counters.handshakes_received += 1;
                }
            }
        }
    }

    fn handle_feedback(&mut self, from: Address, payload: &[u8]) {
        match Feedback::parse(payload) {
            Ok(feedback) => {
                if self.admit_event(0) {
                    self.events.push_back(ServerEvent::Feedback { from, feedback });
                    self.counters.feedback_received += 1;
                }
            }
            Err(error) => self.reject(error.into()),
        }
    }

    /// Reserves room in the event queue for an event with a body of `len` bytes, which the caller
    /// then queues. Returns `false` if the queue is full.
    fn admit_event(&mut self, len: usize) -> bool {
        let bytes = self.events_bytes.saturating_add(len);
        let full = self.events.len() >= self.config.events_max
            || bytes > self.config.events_bytes_max && !self.events.is_empty();
        if full {
            self.counters.events_dropped_full += 1;
            return false;
        }
        self.events_bytes = bytes;
        true
    }

    fn reject(&mut self, reject: Reject) {
        tracing::trace!(%reject, "packet refused");
        self.counters.rejected.count(&reject);
    }
}

impl ServerEvent {
    /// Returns the length in bytes of the request body in this event; 0 if the event is not a
    /// request.
    fn bytes(&self) -> usize {
        match self {
            Self::Request(request) => request.message.body.len(),
            Self::Feedback { .. } | Self::Handshake { .. } => 0,
        }
    }
}
