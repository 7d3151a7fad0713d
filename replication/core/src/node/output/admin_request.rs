//! The request of an operator, as a node has received it.

use bytes::Bytes;
use r2p2::Address;
use r2p2::server::{IncomingRequest, write_response};
use r2p2::wire::{ClientKey, Extensions};

use crate::admin::{AdminMessage, AdminReply, Query, RefusalReason};

/// An operator's request that this node has received. It concerns the node or its Raft group, and
/// not the replicated service.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AdminRequest {
    /// Address of the sender.
    pub from: Address,
    /// The sender's request id.
    pub rid: u16,
    /// The key with which the sender has authenticated. Without one, the network is trusted, and
    /// the sender may do everything.
    pub key: Option<ClientKey>,
    /// A number that the reply echoes, so that the sender can detect a replayed reply.
    pub nonce: Option<u64>,
    /// An encoded [`AdminMessage`].
    pub body: Bytes,
}

impl AdminRequest {
    /// Converts a request that has the header extension *admin*.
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

    /// Decodes the command.
    ///
    /// # Errors
    /// The refusal to send, if the request is malformed or its key lacks the right.
    pub fn decode(&self) -> Result<AdminMessage, AdminReply> {
        let may_operate =
            self.key.is_none_or(|key| key.may(ClientKey::OPERATE)) || mutated!(AnyClientOperates);
        match AdminMessage::decode(&self.body) {
            Ok(message)
                if message != AdminMessage::Query(Query::Members)
                    && guard!("command-without-permission", !may_operate) =>
            {
                let why = "this key has no right to operate the cluster; use the key file of the \
                           cluster, or one from `hovercraft key client --operate`";
                Err(AdminReply::refused(RefusalReason::Forbidden, why))
            }
            Ok(message) => Ok(message),
            Err(error) => Err(AdminReply::refused(error.reason(), error.to_string())),
        }
    }

    /// Splits the reply `body` into packets of at most `packet_max` bytes, and passes them to
    /// `send`. The reply's header carries `epoch`, the version number of the node's membership.
    pub fn respond(&self, epoch: u64, body: &[u8], packet_max: usize, send: &mut dyn FnMut(Bytes)) {
        let key = self.key.and_then(|key| ClientKey::of_reply(key.number));
        let epoch = Some(epoch);
        let entry_index = self.nonce;
        let extensions = Extensions {
            admin: true,
            epoch,
            key,
            entry_index,
            ..Extensions::default()
        };
        let written = write_response(self.rid, extensions, body, packet_max, &mut |packet| {
            send(packet)
        });
        verify!(
            written.is_ok(),
            "a node writes only short replies to operators"
        );
    }
}
