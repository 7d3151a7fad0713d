//! The packets that one node sends for executed entries: [`ReplyWriter`].

use r2p2::Address;
use r2p2::feedback::Outbox;
use r2p2::message::{MessageHead, write_packets};
use r2p2::server::{Responses, SharedResponse};
use r2p2::wire::{
    ClientKey, Extensions, Feedback, MessageType, Policy, Pull, ReplyStatus, SEAL_LEN, Session,
    Timing, write_drop_for,
};

use super::unacknowledged::Outgoing;
use super::{ApplierConfig, ApplierCounters, Transmit};
use crate::id::{ClusterId, LogIndex};
use crate::log::entry::{Bundling, RequestHead};
use crate::log::settings::Settings;
use crate::reasons::{REASON_EVICTED, REPLY_TOO_LARGE};
use crate::service::Reply;
use crate::session::{CachedReply, Remembered};

const FITS: &str = "reply_max is at most what fits packets of packet_max bytes";

/// Builds the packets that a node sends for executed entries. Clients get replies and the service's
/// messages, and gateways and routers get reports of answered requests.
///
/// Its state is neither replicated nor part of a snapshot: it only decides which packets this node
/// sends.
#[derive(Debug)]
pub(super) struct ReplyWriter {
    packet_max: usize,
    origin: Origin,
    responses: Responder,
    feedback: Outbox,
    /// Addresses of the gateways and routers to which this node reports the requests that it has
    /// answered.
    forwarders: Vec<Address>,
    /// The index of an entry whose client is behind a NAT, and the address at which this node
    /// reaches that client.
    translated: (LogIndex, Address),
    /// Buffer for the service's reply. All requests reuse it, so that it is allocated once.
    reply: Reply,
}

/// Sends responses to clients. The responses to the operations of one bundle (a request with
/// several operations) share a packet; all others are sent individually.
#[derive(Debug)]
struct Responder {
    alone: Responses,
    shared: SharedResponse,
    /// Whether the packet being built in `shared` ends with a reply to an earlier operation of the
    /// current multi-operation request. If so, the next operation's reply can be appended with the
    /// same header fields.
    is_continued: bool,
    /// The client address in the current entry, and the address at which this node reaches that
    /// client through a NAT. `None` if no translation is needed.
    detour: Option<(Address, Address)>,
}

impl Responder {
    #[inline]
    fn route(&self, to: Address) -> Address {
        self.detour
            .filter(|(stated, _)| *stated == to)
            .map_or(to, |(_, seen)| seen)
    }
}

/// The metadata in a response's header: the cluster id, the membership epoch, and the timing of the
/// request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Origin {
    cluster: ClusterId,
    epoch: u64,
    timing: Option<Timing>,
}

impl Origin {
    /// Returns a copy with `timing` in place of the current request timing.
    pub(super) const fn with_timing(self, timing: Option<Timing>) -> Self {
        Self { timing, ..self }
    }
}

/// The contents of a response to a request.
pub(super) struct Response<'a> {
    /// Index of the entry that executed or refused the request; `None` if unknown.
    index: Option<LogIndex>,
    /// The error status of the response; `None` for success.
    status: Option<ReplyStatus>,
    body: &'a [u8],
}

impl<'a> Response<'a> {
    /// A reply without a body. The status `None` means success.
    pub(super) const fn empty(index: Option<LogIndex>, status: Option<ReplyStatus>) -> Self {
        Self {
            index,
            status,
            body: &[],
        }
    }

    /// Creates the response to a request that has opened a session. `index` is the entry's log
    /// index, which is the session's id. `rejection` is empty, or says why the operations of that
    /// session will be refused.
    pub(super) const fn of_opening(index: LogIndex, rejection: &'a [u8]) -> Self {
        Self {
            index: Some(index),
            status: None,
            body: rejection,
        }
    }

    /// Creates the response for the service's `reply` to the entry at `index`. The reply must have
    /// passed [`finish_reply`].
    pub(super) fn of_reply(index: LogIndex, reply: &'a Reply) -> Self {
        Self {
            index: Some(index),
            status: status_of(reply),
            body: reply.as_bytes(),
        }
    }

    /// Creates the response to a duplicate of an executed write, from the result that its session
    /// has cached.
    ///
    /// An evicted reply has lost its index, so the response names `latest`, an entry that is not
    /// older than the write. The client's position must cover every write that it knows to be
    /// executed.
    pub(super) fn of_duplicate(
        remembered: &'a Remembered,
        latest: LogIndex,
        counters: &mut ApplierCounters,
    ) -> Self {
        match remembered {
            Remembered::Reply(CachedReply {
                index,
                status,
                body,
            }) => Self {
                index: Some(*index),
                status: *status,
                body,
            },
            Remembered::Refused => Self {
                index: None,
                status: Some(ReplyStatus::Refused),
                body: REASON_EVICTED.as_bytes(),
            },
            Remembered::Gone => {
                counters.replies_gone += 1;
                Self::empty(Some(latest), Some(ReplyStatus::ReplyGone))
            }
        }
    }
}

impl ReplyWriter {
    /// Creates the state for sending replies, with the limits and addresses of `config`.
    ///
    /// # Panics
    /// If a reply of `reply_max` bytes does not fit into the 65 535 packets of one message.
    pub(super) fn new(config: &ApplierConfig) -> Self {
        let ApplierConfig {
            packet_max,
            epoch,
            ref settings,
            ..
        } = *config;
        let limit = packet_max
            .saturating_sub(Extensions::HEADER_LEN_MAX + SEAL_LEN)
            .saturating_mul(u16::MAX.into());
        assert!(
            settings.reply_max <= limit,
            "reply_max exceeds the {limit} bytes of a message"
        );
        Self {
            packet_max,
            origin: Origin {
                cluster: settings.cluster,
                epoch,
                timing: None,
            },
            responses: Responder {
                alone: Responses::new(packet_max).with_limit(config.response_bytes_max),
                shared: SharedResponse::new(packet_max),
                is_continued: false,
                detour: None,
            },
            feedback: Outbox::new(config.feedback_epoch),
            forwarders: config.forwarders.clone(),
            translated: (0, Address::NONE),
            reply: Reply::new(settings.reply_max),
        }
    }

    /// Adopts the cluster id and the maximum reply length from cluster settings that have just
    /// taken effect.
    pub(super) fn follow(&mut self, settings: &Settings) {
        self.origin.cluster = settings.cluster;
        self.reply.clear();
        self.reply.set_limit(settings.reply_max);
    }

    /// Returns the metadata that responses currently carry: cluster id, membership epoch and
    /// request timing.
    pub(super) fn origin(&self) -> Origin {
        self.origin
    }

    /// Sets the congestion control signals that subsequent responses carry in their *timing* header
    /// extension. Called before handling any request or other work that may send a reply.
    #[inline]
    pub(super) fn set_timing(&mut self, timing: Option<Timing>) {
        (self.origin.timing, self.responses.is_continued) = (timing, false);
    }

    /// Returns the epoch (version number) of the membership that responses report to clients.
    pub(super) fn epoch(&self) -> u64 {
        self.origin.epoch
    }

    /// Raises the membership epoch (version number) that responses report to `epoch`. A lower value
    /// is ignored.
    pub(super) fn raise_epoch(&mut self, epoch: u64) {
        self.origin.epoch = self.origin.epoch.max(epoch);
    }

    /// Replaces the addresses of the gateways and routers (proxies in front of the nodes) to which
    /// this node reports the requests that it has answered.
    pub(super) fn set_forwarders(&mut self, forwarders: Vec<Address>) {
        self.forwarders = forwarders;
    }

    /// Records that the reply for the log entry `index` must go to `address`, because a NAT has
    /// translated the client's address (docs/internals/protocol/networks.md#clients-behind-nat).
    /// Each call replaces the previous record.
    pub(super) fn translate(&mut self, index: LogIndex, address: Address) {
        self.translated = (index, address);
    }

    /// Returns the client's NAT address that [`translate`](Self::translate) has recorded for the
    /// entry at `index`, if any.
    #[inline]
    pub(super) fn translation(&self, index: LogIndex) -> Option<Address> {
        (self.translated.0 == index).then_some(self.translated.1)
    }

    /// Redirects packets until the next call: with `Some((stated, seen))`, packets for the client
    /// address `stated` go to its NAT address `seen`. `None` ends the redirection.
    #[inline]
    pub(super) fn set_detour(&mut self, detour: Option<(Address, Address)>) {
        self.responses.detour = detour;
    }

    /// Sends a DROP, which tells the client of `request` that the request is not accepted now.
    pub(super) fn drop_request(
        &self,
        request: &RequestHead,
        counters: &mut ApplierCounters,
        send: &mut Transmit<'_>,
    ) {
        send(
            self.responses.route(request.client),
            write_drop_for(request.rid, &request.name()),
        );
        counters.drops_sent += 1;
    }

    pub(super) fn reply(&self) -> &Reply {
        &self.reply
    }

    /// Empties the buffer for the service's reply, and returns it.
    #[inline]
    pub(super) fn new_reply(&mut self) -> &mut Reply {
        self.reply.clear();
        &mut self.reply
    }

    /// Sends the reply in the buffer of `new_reply` to the client of `request`. `index` is the log
    /// index at which the request was executed.
    #[inline]
    pub(super) fn send_reply(
        &mut self,
        request: &RequestHead,
        index: LogIndex,
        counters: &mut ApplierCounters,
        send: &mut Transmit<'_>,
    ) {
        let reply = Response::of_reply(index, &self.reply);
        let responses = &mut self.responses;
        if responses.is_continued
            && let Some(session) = request.session
            && responses
                .shared
                .push_alike((request.rid, session.seq), reply.status, reply.body)
        {
            counters.replies_sent += 1;
        } else {
            responses.is_continued =
                respond(responses, self.origin, request, &reply, counters, send);
        }
    }

    /// Sends a reply to the client of `request`.
    pub(super) fn send(
        &mut self,
        request: &RequestHead,
        reply: &Response<'_>,
        counters: &mut ApplierCounters,
        send: &mut Transmit<'_>,
    ) {
        self.send_as(self.origin, request, reply, counters, send);
    }

    /// Sends a reply whose header carries the cluster id, membership epoch and timing in `origin`,
    /// instead of the current values. A request that ran on a worker thread passes the values from
    /// when it started. Its reply then equals that of a node without worker threads.
    pub(super) fn send_as(
        &mut self,
        origin: Origin,
        request: &RequestHead,
        reply: &Response<'_>,
        counters: &mut ApplierCounters,
        send: &mut Transmit<'_>,
    ) {
        respond(&mut self.responses, origin, request, reply, counters, send);
        self.responses.is_continued = false;
    }

    /// Sends the packets of a long reply that a client has asked for with `pull`. `index` is the
    /// log index that the reply carries.
    pub(super) fn send_pulled(
        &mut self,
        (request, index, pull): (&RequestHead, LogIndex, Pull),
        counters: &mut ApplierCounters,
        send: &mut Transmit<'_>,
    ) {
        let session = request.session;
        let key = ClientKey::of_reply(request.key);
        let name = Extensions {
            session,
            entry_index: Some(index),
            key,
            ..Extensions::default()
        };
        let is_kept = self
            .responses
            .alone
            .pull(&name, pull, &mut |packet| send(request.client, packet));
        *if is_kept {
            &mut counters.pulls_answered
        } else {
            &mut counters.pulls_unanswered
        } += 1;
    }

    /// Sends a message that the service pushes to a client. `to` is the client's address, and `key`
    /// identifies the credential with which the client has authenticated.
    pub(super) fn send_message(
        &self,
        message: &Outgoing<'_>,
        (to, key): (Address, u32),
        send: &mut Transmit<'_>,
    ) {
        let cluster = self.origin.cluster;
        let to = self.responses.route(to);
        let extensions = Extensions {
            session: Some(Session {
                client: message.client,
                seq: message.number,
                first_unacked: message.first,
            }),
            entry_index: Some(message.index),
            status: message.body.is_none().then_some(ReplyStatus::ReplyGone),
            cluster: cluster.is_complete().then_some(cluster.0),
            key: ClientKey::of_reply(key),
            ..Extensions::default()
        };
        let head = MessageHead {
            kind: MessageType::Event,
            policy: Policy::Fixed,
            rid: message.label,
            extensions,
        };
        let body = message.body.unwrap_or_default();
        let head = head.with_digest(body, self.packet_max);
        write_packets(&head, body, self.packet_max, &mut |packet| send(to, packet)).expect(FITS);
    }

    /// Records that the group has finished a request: it was answered, or needs no reply. The next
    /// feedback reports this to the gateway, which can then admit another request
    /// (docs/internals/protocol/flow-control.md).
    #[inline]
    pub(super) fn finished(&mut self, request: &RequestHead) {
        if !self.forwarders.is_empty() {
            self.feedback.answered(Feedback {
                rid: request.rid,
                client: request.client,
            });
        }
    }

    /// Whether replies are buffered, waiting to share a packet with further replies to the same
    /// bundle of operations.
    pub(super) fn has_waiting(&self) -> bool {
        !self.responses.shared.is_empty()
    }

    /// Sends the buffered replies, which were waiting to share a packet with further replies to the
    /// same bundle of operations.
    #[inline]
    pub(super) fn flush_replies(&mut self, send: &mut Transmit<'_>) {
        self.responses.shared.flush(send);
    }

    /// Tells all gateways and routers about the requests that were finished since the last call.
    pub(super) fn flush_feedback(&mut self, send: &mut Transmit<'_>) {
        if self.feedback.is_fresh() {
            self.feedback.flush(&mut |packet| {
                self.forwarders
                    .iter()
                    .for_each(|to| send(*to, packet.clone()))
            });
        }
    }

    /// Checks that responses carry the cluster id from `settings`, and that the reply buffer has
    /// the maximum length from `settings`. The error names the violated invariant.
    pub(super) fn check(&self, settings: &Settings) -> Result<(), String> {
        invariant!(
            self.origin.cluster == settings.cluster,
            "answers name the cluster of the settings in force"
        );
        let reply_max = self.reply.as_bytes().len() + self.reply.remaining();
        invariant!(
            reply_max == settings.reply_max,
            "replies have the maximum length of the settings in force"
        );
        self.responses.alone.check()
    }
}

/// Sends a reply to the client of `request`. Returns `true` if the reply is only buffered, to share
/// a packet with the replies to other operations that were sent in the same request.
///
/// A client without a session gets the format of R2P2's C implementation, which cannot express a
/// status. So it receives successful replies only. A DROP packet cannot replace an error reply: it
/// would tell the client that its request was certainly not executed
/// (docs/internals/protocol/flow-control.md).
fn respond(
    responses: &mut Responder,
    Origin {
        cluster,
        epoch,
        timing,
    }: Origin,
    request: &RequestHead,
    reply: &Response<'_>,
    counters: &mut ApplierCounters,
    send: &mut Transmit<'_>,
) -> bool {
    let extensions = match (request.session, reply.status) {
        (None, Some(_)) => {
            counters.replies_withheld += 1;
            return false;
        }
        (None, None) => request.name(),
        (Some(_), status) => Extensions {
            session: request.session,
            timing,
            entry_index: reply.index,
            status,
            epoch: Some(epoch),
            cluster: cluster.is_complete().then_some(cluster.0),
            key: ClientKey::of_reply(request.key),
            ..Extensions::default()
        },
    };
    counters.replies_sent += 1;
    let to = responses.route(request.client);
    let rid = request.rid;
    if request.bundling == Bundling::Member
        && responses
            .shared
            .push((to, rid), &extensions, reply.body, send)
    {
        return true;
    }
    responses
        .alone
        .send(rid, extensions, reply.body, &mut |packet| send(to, packet))
        .expect(FITS);
    counters.replies_evicted = responses.alone.evicted();
    false
}

/// Replaces the service's reply with an error message if the reply is too long. Also increments
/// `requests_refused` if the service has refused the request.
#[inline(always)]
pub(super) fn finish_reply(reply: &mut Reply, counters: &mut ApplierCounters) {
    counters.requests_refused += u64::from(reply.refused());
    if reply.overflowed() {
        fail_too_long(reply, counters);
    }
}

#[cold]
fn fail_too_long(reply: &mut Reply, counters: &mut ApplierCounters) {
    // Not the status TOO LARGE, which says that the request was not executed.
    counters.replies_too_long += 1;
    reply.fail(&format!(
        "{REPLY_TOO_LARGE}is longer than the limit of {} bytes",
        reply.remaining()
    ));
}

/// The status with which a reply is sent and cached; `None` for success.
pub(super) fn status_of(reply: &Reply) -> Option<ReplyStatus> {
    if reply.refused() {
        Some(ReplyStatus::Refused)
    } else {
        reply.failed().then_some(ReplyStatus::ServiceError)
    }
}

/// Replaces the reply to a read by the message of the service's panic.
pub(super) fn fail_read(
    index: LogIndex,
    message: &str,
    reply: &mut Reply,
    counters: &mut ApplierCounters,
) {
    tracing::warn!(index, message, "the service panicked in a query");
    counters.reads_panicked += 1;
    reply.fail_by_panic(message);
}

#[cfg(test)]
mod tests {
    use r2p2::wire::{Header, Packet};

    use super::*;
    use crate::id::NodeId;

    fn reply_writer() -> ReplyWriter {
        ReplyWriter::new(&ApplierConfig::new(NodeId(1)))
    }

    #[test]
    fn answers_follow_new_settings_and_the_latest_epoch() {
        let mut reply_writer = reply_writer();
        let settings = Settings {
            cluster: ClusterId::UNKNOWN.drawn(1),
            reply_max: 3,
            ..Settings::default()
        };
        assert!(reply_writer.check(&settings).is_err());
        reply_writer.follow(&settings);
        assert_eq!(
            (
                reply_writer.check(&settings),
                reply_writer.new_reply().remaining()
            ),
            (Ok(()), 3)
        );
        [5, 4]
            .into_iter()
            .for_each(|epoch| reply_writer.raise_epoch(epoch));

        let request = RequestHead {
            session: Some(Session {
                client: 1,
                seq: 1,
                first_unacked: 1,
            }),
            ..RequestHead::NONE
        };
        let mut named = Vec::new();
        reply_writer.send_reply(
            &request,
            7,
            &mut ApplierCounters::default(),
            &mut |_, packet| {
                let extensions = Header::parse(&Packet::new_checked(&packet[..]).unwrap())
                    .unwrap()
                    .extensions;
                named.push((extensions.cluster, extensions.epoch, extensions.entry_index));
            },
        );
        assert_eq!(named, [(Some(settings.cluster.0), Some(5), Some(7))]);
    }

    #[test]
    fn feedback_goes_to_each_forwarder_once() {
        let mut reply_writer = reply_writer();
        let mut receivers = Vec::new();
        let forwarders = [1, 2].map(|port| Address::new([10, 0, 0, 1], port));
        reply_writer.set_forwarders(forwarders.to_vec());
        reply_writer.finished(&RequestHead::NONE);
        for _ in 0..2 {
            reply_writer.flush_feedback(&mut |to, _| receivers.push(to));
        }
        assert_eq!(receivers, forwarders);
    }

    #[test]
    fn a_translated_address_is_for_one_entry() {
        let mut reply_writer = reply_writer();
        let address = Address::new([10, 0, 0, 1], 9);
        reply_writer.translate(4, address);
        assert_eq!(
            [3, 4, 5].map(|index| reply_writer.translation(index)),
            [None, Some(address), None]
        );
    }
}
