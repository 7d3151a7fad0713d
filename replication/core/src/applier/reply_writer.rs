use r2p2::Address;
use r2p2::feedback::Outbox;
use r2p2::server::{Responses, SharedResponse};
use r2p2::wire::{
    Extensions, Feedback, Pull, ReplyStatus, SEAL_LEN, Timing, Wait, write_drop_for,
    write_early_drop,
};

use super::event_writer::EventWriter;
use super::unacknowledged::Outgoing;
use super::{ApplierConfig, ApplierCounters, Transmit};
use crate::id::{ClusterId, LogIndex};
use crate::log::entry::{Bundling, RequestHead};
use crate::log::settings::Settings;
use crate::reasons::REASON_EVICTED;
use crate::service::Reply;
use crate::service::error_code::ErrorCode;
use crate::session::{CachedReply, Remembered, Sender, SessionTable};

const REPLY_FITS_MESSAGE: &str = "reply_max is at most what fits packets of packet_max bytes";

#[derive(Debug)]
pub(super) struct ReplyWriter {
    header_fields: HeaderFields,
    responses: Responder,
    events: EventWriter,
    feedback: Outbox,
    forwarders: Vec<Address>,
    nat_index: LogIndex,
    nat_address: Address,
    reply: Reply,
}

/// Coalesces the responses to a bundle into shared packets, and sends all others individually.
#[derive(Debug)]
struct Responder {
    individual: Responses,
    bundled: SharedResponse,
    /// Whether the buffer ends with a reply to the current bundle, so that the next can reuse its
    /// header.
    can_reuse_header: bool,
    redirect: Option<NatRedirect>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct NatRedirect {
    pub(super) logged_address: Address,
    pub(super) nat_address: Address,
}

impl Responder {
    #[inline]
    fn destination(&self, to: Address) -> Address {
        match self.redirect {
            Some(NatRedirect {
                logged_address,
                nat_address,
            }) if logged_address == to => nat_address,
            _ => to,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct HeaderFields {
    cluster: ClusterId,
    epoch: u64,
    timing: Option<Timing>,
    after: Option<u16>,
}

impl HeaderFields {
    #[inline]
    fn cluster(&self) -> Option<u64> {
        if self.cluster.is_complete() {
            Some(self.cluster.0)
        } else {
            None
        }
    }

    /// `request` must have a session.
    #[inline(always)]
    fn extensions_for(&self, request: &RequestHead, reply: &Response<'_>) -> Extensions {
        Extensions {
            session: request.session,
            timing: self.timing,
            after: self.after,
            entry_index: reply.index,
            status: reply.status,
            epoch: Some(self.epoch),
            cluster: self.cluster(),
            key: request.reply_key(),
            ..Extensions::default()
        }
    }

    pub(super) const fn with_after(self, after: Option<u16>) -> Self {
        Self { after, ..self }
    }

    pub(super) const fn with_timing(self, timing: Option<Timing>) -> Self {
        Self { timing, ..self }
    }
}

pub(super) struct Response<'a> {
    /// The entry that executed or refused the request, if known.
    index: Option<LogIndex>,
    /// `None` on success.
    status: Option<ReplyStatus>,
    body: &'a [u8],
}

impl<'a> Response<'a> {
    pub(super) const fn empty(index: Option<LogIndex>, status: Option<ReplyStatus>) -> Self {
        Self {
            index,
            status,
            body: &[],
        }
    }

    /// Confirms that entry `index` opened a session, whose id is that index. A non-empty
    /// `rejection` explains why its operations will be refused.
    pub(super) const fn session_opened(index: LogIndex, rejection: &'a [u8]) -> Self {
        Self {
            index: Some(index),
            status: None,
            body: rejection,
        }
    }

    /// `reply` must have been through [`finish_reply`].
    pub(super) fn from_reply(index: LogIndex, reply: &'a Reply) -> Self {
        Self {
            index: Some(index),
            status: status_of(reply),
            body: reply.as_bytes(),
        }
    }

    /// Responds to a duplicate write from the session's cache.
    ///
    /// If the cached reply was evicted, its index is lost. `latest` is sent as an upper bound,
    /// because the client's position must cover every write that it knows was executed.
    pub(super) fn for_duplicate(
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
    /// Panics if `reply_max` bytes don't fit in a message's 65,535 packets.
    pub(super) fn new(config: &ApplierConfig) -> Self {
        let ApplierConfig {
            packet_max,
            epoch,
            ref settings,
            ..
        } = *config;
        let payload_max = packet_max.saturating_sub(Extensions::HEADER_LEN_MAX + SEAL_LEN);
        let limit = payload_max.saturating_mul(u16::MAX.into());
        assert!(
            settings.reply_max <= limit,
            "reply_max exceeds the {limit} bytes of a message"
        );

        Self {
            events: EventWriter::new(packet_max),
            header_fields: HeaderFields {
                cluster: settings.cluster,
                epoch,
                timing: None,
                after: None,
            },
            responses: Responder {
                individual: Responses::new(packet_max).with_limit(config.response_bytes_max),
                bundled: SharedResponse::new(packet_max),
                can_reuse_header: false,
                redirect: None,
            },
            feedback: Outbox::new(config.feedback_epoch),
            forwarders: config.forwarders.clone(),
            nat_index: 0,
            nat_address: Address::NONE,
            reply: Reply::new(settings.reply_max),
        }
    }

    pub(super) fn apply_settings(&mut self, settings: &Settings) {
        self.header_fields.cluster = settings.cluster;
        self.reply.clear();
        self.reply.set_limit(settings.reply_max);
    }

    pub(super) fn header_fields(&self) -> HeaderFields {
        self.header_fields
    }

    /// Sets the congestion signals for subsequent responses. Call before any work that may reply.
    #[inline]
    pub(super) fn set_timing(&mut self, timing: Option<Timing>) {
        self.header_fields.timing = timing;
        // The next reply belongs to another request, so it needs a header of its own.
        self.responses.can_reuse_header = false;
    }

    pub(super) fn epoch(&self) -> u64 {
        self.header_fields.epoch
    }

    pub(super) fn raise_epoch(&mut self, epoch: u64) {
        // A replay passes through old memberships, which must not lower it again.
        self.header_fields.epoch = self.header_fields.epoch.max(epoch);
    }

    pub(super) fn set_forwarders(&mut self, forwarders: Vec<Address>) {
        self.forwarders = forwarders;
    }

    /// Replaces any earlier translation (docs/internals/protocol/networks.md#clients-behind-nat).
    pub(super) fn set_nat_address(&mut self, index: LogIndex, address: Address) {
        self.nat_index = index;
        self.nat_address = address;
    }

    #[inline]
    pub(super) fn nat_address_for(&self, index: LogIndex) -> Option<Address> {
        if self.nat_index == index {
            Some(self.nat_address)
        } else {
            None
        }
    }

    #[inline]
    pub(super) fn set_redirect(&mut self, detour: Option<NatRedirect>) {
        self.responses.redirect = detour;
    }

    /// Where the current entry's replies to `client` go.
    pub(super) fn destination(&self, client: Address) -> Address {
        self.responses.destination(client)
    }

    pub(super) fn send_drop(
        &self,
        request: &RequestHead,
        counters: &mut ApplierCounters,
        send: &mut Transmit<'_>,
    ) {
        let to = self.responses.destination(request.client);
        send(to, write_drop_for(request.rid, &request.reply_extensions()));
        counters.drops_sent += 1;
    }

    pub(super) fn send_early_drop(
        &self,
        request: &RequestHead,
        counters: &mut ApplierCounters,
        send: &mut Transmit<'_>,
    ) {
        let to = self.responses.destination(request.client);
        send(
            to,
            write_early_drop(request.rid, &request.reply_extensions()),
        );
        counters.drops_sent += 1;
    }

    pub(super) fn reply(&self) -> &Reply {
        &self.reply
    }

    pub(super) fn swap_reply(&mut self, other: &mut Reply) {
        std::mem::swap(&mut self.reply, other);
    }

    #[inline]
    pub(super) fn cleared_reply(&mut self) -> &mut Reply {
        self.reply.clear();
        &mut self.reply
    }

    #[inline]
    pub(super) fn send_reply(
        &mut self,
        request: &RequestHead,
        index: LogIndex,
        counters: &mut ApplierCounters,
        send: &mut Transmit<'_>,
    ) {
        let reply = Response::from_reply(index, &self.reply);
        let responses = &mut self.responses;

        // Fast path: share the header of the previous reply to the same bundle.
        let is_appended = responses.can_reuse_header
            && request.session.is_some_and(|session| {
                responses
                    .bundled
                    .push_alike((request.rid, session.seq), reply.status, reply.body)
            });
        if is_appended {
            counters.replies_sent += 1;
        } else {
            responses.can_reuse_header = respond(
                responses,
                self.header_fields,
                request,
                &reply,
                counters,
                send,
            );
        }
    }

    pub(super) fn send(
        &mut self,
        request: &RequestHead,
        reply: &Response<'_>,
        counters: &mut ApplierCounters,
        send: &mut Transmit<'_>,
    ) {
        self.send_as(self.header_fields, request, reply, counters, send);
    }

    /// `origin` was captured when a job started, so that the reply is the same as without workers.
    pub(super) fn send_as(
        &mut self,
        origin: HeaderFields,
        request: &RequestHead,
        reply: &Response<'_>,
        counters: &mut ApplierCounters,
        send: &mut Transmit<'_>,
    ) {
        respond(&mut self.responses, origin, request, reply, counters, send);
        self.responses.can_reuse_header = false;
    }

    /// Sends the requested packets of the large reply for entry `index`.
    pub(super) fn send_pulled(
        &mut self,
        request: &RequestHead,
        index: LogIndex,
        pull: Pull,
        counters: &mut ApplierCounters,
        send: &mut Transmit<'_>,
    ) {
        let reply_id = Extensions {
            session: request.session,
            entry_index: Some(index),
            key: request.reply_key(),
            ..Extensions::default()
        };

        let is_found = self
            .responses
            .individual
            .pull(&reply_id, pull, &mut |packet| send(request.client, packet));
        if is_found {
            counters.pulls_answered += 1;
        } else {
            counters.pulls_unanswered += 1;
        }
    }

    /// Answers a waiting read, which is never part of a bundle.
    pub(super) fn send_waited(
        &mut self,
        origin: HeaderFields,
        request: &RequestHead,
        (reply, wait): (Response<'_>, Wait),
        counters: &mut ApplierCounters,
        send: &mut Transmit<'_>,
    ) {
        let extensions = Extensions {
            wait: Some(wait),
            ..origin.extensions_for(request, &reply)
        };
        let body = if wait.seen.is_some() { &[] } else { reply.body };
        let responses = &mut self.responses.individual;
        let emit = &mut |packet| send(request.client, packet);
        (responses.send(request.rid, extensions, body, emit)).expect(REPLY_FITS_MESSAGE);
        counters.replies_sent += 1;
        counters.replies_evicted = responses.evicted();
    }

    /// Sends an event or probe, at the latest on the next flush.
    pub(super) fn send_message(
        &mut self,
        message: &Outgoing<'_>,
        client: Sender,
        send: &mut Transmit<'_>,
    ) {
        let to = self.responses.destination(client.address());
        let cluster = self.header_fields.cluster();
        self.events.send(message, (to, client), cluster, send);
    }

    pub(super) fn allow_packing(&mut self, client: u64, key: u64, sessions: &SessionTable) {
        self.events.allow_packing(client, key, sessions);
    }

    #[inline]
    pub(super) fn queue_feedback(&mut self, request: &RequestHead) {
        if !self.forwarders.is_empty() {
            self.feedback.answered(Feedback {
                rid: request.rid,
                client: request.client,
            });
        }
    }

    pub(super) fn has_buffered_replies(&self) -> bool {
        !self.responses.bundled.is_empty() || self.events.has_unsent()
    }

    #[inline]
    pub(super) fn flush_replies(&mut self, send: &mut Transmit<'_>) {
        self.responses.bundled.flush(send);
        if self.events.has_unsent() {
            self.events.flush(send);
        }
    }

    pub(super) fn flush_feedback(&mut self, send: &mut Transmit<'_>) {
        if !self.feedback.has_unsent() {
            return;
        }
        self.feedback.flush(&mut |packet| {
            for to in &self.forwarders {
                send(*to, packet.clone());
            }
        });
    }

    pub(super) fn check(&self, settings: &Settings) -> Result<(), String> {
        invariant!(
            self.header_fields.cluster == settings.cluster,
            "responses carry the cluster id from the current settings"
        );
        let reply_max = self.reply.as_bytes().len() + self.reply.remaining();
        invariant!(
            reply_max == settings.reply_max,
            "the reply limit matches the current settings"
        );
        self.responses.individual.check()
    }
}

/// Sends a reply. Returns `true` if it was buffered with the rest of its bundle instead.
///
/// Sessionless clients only get successful replies, because the C implementation's format has no
/// status. A DROP is no substitute, since it promises that the request wasn't executed.
fn respond(
    responses: &mut Responder,
    origin: HeaderFields,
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
        (None, None) => request.reply_extensions(),
        (Some(_), _) => origin.extensions_for(request, reply),
    };
    counters.replies_sent += 1;

    let to = responses.destination(request.client);
    let rid = request.rid;
    if request.bundling == Bundling::Member {
        let is_buffered = responses
            .bundled
            .push((to, rid), &extensions, reply.body, send);
        if is_buffered {
            return true;
        }
    }

    responses
        .individual
        .send(rid, extensions, reply.body, &mut |packet| send(to, packet))
        .expect(REPLY_FITS_MESSAGE);
    counters.replies_evicted = responses.individual.evicted();
    false
}

#[inline(always)]
pub(super) fn finish_reply(reply: &mut Reply, counters: &mut ApplierCounters) {
    if reply.refused() {
        counters.requests_refused += 1;
    }
    if reply.overflowed() {
        fail_too_long(reply, counters);
    }
}

#[cold]
fn fail_too_long(reply: &mut Reply, counters: &mut ApplierCounters) {
    // The status TOO LARGE would wrongly imply that the request wasn't executed.
    counters.replies_too_long += 1;
    let limit = reply.remaining();
    reply.answer_with(&ErrorCode::ReplyTooLong { limit });
}

pub(super) fn status_of(reply: &Reply) -> Option<ReplyStatus> {
    if reply.refused() {
        Some(ReplyStatus::Refused)
    } else if reply.failed() {
        Some(ReplyStatus::ServiceError)
    } else {
        None
    }
}

pub(super) fn fail_read(message: &str, reply: &mut Reply, counters: &mut ApplierCounters) {
    counters.reads_panicked += 1;
    reply.fail_read_with_panic(message);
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
            cluster: ClusterId::UNKNOWN.complete_with(1),
            reply_max: 3,
            ..Settings::default()
        };
        assert!(reply_writer.check(&settings).is_err());
        reply_writer.apply_settings(&settings);
        assert_eq!(reply_writer.check(&settings), Ok(()));
        assert_eq!(reply_writer.cleared_reply().remaining(), 3);

        reply_writer.raise_epoch(5);
        reply_writer.raise_epoch(4);

        let request = RequestHead {
            session: Some(r2p2::wire::Session {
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
        reply_writer.queue_feedback(&RequestHead::NONE);
        for _ in 0..2 {
            reply_writer.flush_feedback(&mut |to, _| receivers.push(to));
        }
        assert_eq!(receivers, forwarders);
    }

    #[test]
    fn a_translated_address_is_for_one_entry() {
        let mut reply_writer = reply_writer();
        let address = Address::new([10, 0, 0, 1], 9);
        reply_writer.set_nat_address(4, address);
        assert_eq!(
            [3, 4, 5].map(|index| reply_writer.nat_address_for(index)),
            [None, Some(address), None]
        );
    }
}
