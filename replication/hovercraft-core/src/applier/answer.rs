//! Answers to clients.

use bytes::Bytes;
use r2p2::Address;
use r2p2::server::write_response;
use r2p2::wire::{ClientKey, Extensions, ReplyStatus, SEAL_LEN, write_drop_for};

use super::ApplierCounters;
use crate::entry::RequestHead;
use crate::id::{ClusterId, LogIndex};
use crate::service::Reply;

/// The answer to a request.
pub(super) struct Answer<'a> {
    /// Index of the entry that executed or refused the request; `None` if unknown.
    pub(super) index: Option<LogIndex>,
    /// `None` for success.
    pub(super) status: Option<ReplyStatus>,
    pub(super) body: &'a [u8],
}

/// Maximum length of a reply in bytes, such that it fits the packets of one message with any
/// extensions.
pub(super) fn body_max(packet_max: usize) -> usize {
    packet_max.saturating_sub(Extensions::HEADER_LEN_MAX + SEAL_LEN).saturating_mul(usize::from(u16::MAX))
}

impl Answer<'_> {
    /// An answer without a body.
    pub(super) const fn status(status: ReplyStatus, index: Option<LogIndex>) -> Self {
        Self { index, status: Some(status), body: &[] }
    }

    /// Sends the answer to the client of `request`, with the cluster and the epoch of the
    /// membership.
    ///
    /// A sessionless client gets the format of the C implementation, which cannot express a status.
    /// So it receives successful replies only. A DROP would tell it that its only copy was
    /// certainly not executed (protocol.md §9).
    pub(super) fn send(
        &self,
        request: &RequestHead,
        (cluster, epoch): (ClusterId, u64),
        packet_max: usize,
        counters: &mut ApplierCounters,
        send: &mut dyn FnMut(Address, Bytes),
    ) {
        let extensions = match (request.session, self.status) {
            (None, Some(_)) => {
                counters.replies_withheld += 1;
                return;
            }
            (None, None) => request.name(),
            (Some(_), status) => Extensions {
                session: request.session,
                entry_index: self.index,
                status,
                epoch: Some(epoch),
                cluster: cluster.is_complete().then_some(cluster.0),
                key: ClientKey::of_answer(request.key),
                ..Extensions::default()
            },
        };
        write_response(request.rid, extensions, self.body, packet_max, &mut |packet| send(request.client, packet))
            .expect("reply_max is at most what fits packets of packet_max bytes");
        counters.replies_sent += 1;
    }
}

/// Tells the client of `request` that the request is not accepted now.
pub(super) fn drop_request(
    request: &RequestHead,
    counters: &mut ApplierCounters,
    send: &mut dyn FnMut(Address, Bytes),
) {
    send(request.client, write_drop_for(request.rid, &request.name()));
    counters.drops_sent += 1;
}

/// Returns a status if the reply is an error message. A reply that is too long is first replaced by
/// an error message.
#[inline]
pub(super) fn status_of(reply: &mut Reply, counters: &mut ApplierCounters) -> Option<ReplyStatus> {
    if reply.overflowed() {
        // Not the status TOO LARGE, which says that the request was not executed.
        counters.replies_too_long += 1;
        reply.fail(&format!("executed, but the reply is longer than the limit of {} bytes", reply.remaining()));
    }
    reply.failed().then_some(ReplyStatus::ServiceError)
}

/// Replaces the reply to a read by the message of the service's panic.
pub(super) fn fail_read(index: LogIndex, message: &str, reply: &mut Reply, counters: &mut ApplierCounters) {
    tracing::warn!(index, message, "the service panicked in a query");
    counters.reads_panicked += 1;
    reply.fail(&format!("the service panicked: {message}"));
}
