use bytes::Bytes;
use r2p2::Address;
use r2p2::server::IncomingRequest;
use r2p2::wire::{ClientKey, Extensions};

use crate::admin::{AdminMessage, AdminReply, Query, RefusalReason};
use crate::applier::AdminReplyTo;

/// An operator's request, addressed to the node or its group rather than to the service.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AdminRequest {
    /// Address of the sender.
    pub from: Address,
    /// The sender's request id.
    pub rid: u16,
    /// The key the sender authenticated with. If `None`, the network is trusted and every command
    /// is permitted.
    pub key: Option<ClientKey>,
    /// Echoed in the reply so that the sender can detect replays.
    pub nonce: Option<u64>,
    /// An encoded [`AdminMessage`].
    pub body: Bytes,
}

impl AdminRequest {
    /// Converts a request that carries the *admin* header extension.
    pub fn new(request: IncomingRequest<'_>) -> Self {
        let IncomingRequest {
            from,
            rid,
            extensions,
            body,
            ..
        } = request;
        Self {
            from,
            rid,
            key: extensions.key,
            nonce: extensions.entry_index,
            body,
        }
    }

    /// Decodes the message, or returns the refusal to send if it is malformed or not permitted.
    pub fn decode(&self) -> Result<AdminMessage, AdminReply> {
        let may_operate =
            self.key.is_none_or(|key| key.may(ClientKey::OPERATE)) || mutated!(AnyClientOperates);
        let message = AdminMessage::decode(&self.body)
            .map_err(|error| AdminReply::refused(error.refusal_reason(), error.to_string()))?;

        let is_public = message == AdminMessage::Query(Query::Members);
        if !is_public && guard!("command-without-permission", !may_operate) {
            let text = "this key has no permission to operate the cluster; use the cluster's key \
                        file, or a key from `hovercraft key client --operate`";
            return Err(AdminReply::refused(RefusalReason::Forbidden, text));
        }
        Ok(message)
    }

    /// Splits a reply into packets of at most `packet_max` bytes and passes them to `send`.
    ///
    /// `epoch` is the epoch of the node's membership.
    pub fn respond(&self, epoch: u64, body: &[u8], packet_max: usize, send: &mut dyn FnMut(Bytes)) {
        self.reply_to(epoch, packet_max).send(body, send);
    }

    pub(crate) fn reply_to(&self, epoch: u64, packet_max: usize) -> AdminReplyTo {
        let extensions = Extensions {
            admin: true,
            epoch: Some(epoch),
            key: self
                .key
                .and_then(|key| ClientKey::of_reply(key.number, key.epoch)),
            entry_index: self.nonce,
            ..Extensions::default()
        };
        AdminReplyTo {
            address: self.from,
            rid: self.rid,
            extensions,
            packet_max,
        }
    }
}
