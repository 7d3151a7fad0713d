//! The input and the results of [`Server::handle_datagram`](super::Server::handle_datagram).

use bytes::Bytes;

use crate::wire::{Extensions, Feedback, Header, Packet, ParseError, Policy};
use crate::{Address, Instant};

/// A parsed UDP payload, valid or not.
///
/// The caller owns it so that a [`ServerEvent`] can borrow the header, which is expensive to copy,
/// without borrowing the server.
#[derive(Debug)]
pub struct Datagram<'a> {
    header: Result<Header, ParseError>,
    payload: &'a [u8],
}

impl<'a> Datagram<'a> {
    /// Parses a UDP payload. If it is malformed, the server counts the reason.
    #[inline]
    pub fn parse(bytes: &'a [u8]) -> Self {
        match Packet::new_checked(bytes) {
            Ok(packet) => Self {
                payload: &bytes[packet.header_len()..],
                header: Header::parse(&packet),
            },
            Err(error) => Self {
                header: Err(error),
                payload: &[],
            },
        }
    }

    /// Returns the header and the bytes after it.
    pub(super) fn parts(&mut self) -> Result<(&mut Header, &'a [u8]), ParseError> {
        match &mut self.header {
            Ok(header) => Ok((header, self.payload)),
            Err(error) => Err(*error),
        }
    }
}

/// Address to which a packet was sent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Via {
    /// The packet was sent to this server's own address.
    Unicast,
    /// The packet was sent to an address that several servers share, such as a multicast address.
    Group,
}

/// What a [`Datagram`] means for the server's caller.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ServerEvent<'a> {
    /// A complete request.
    Request(IncomingRequest<'a>),
    /// A request that was refused for its length. The caller decides whether to answer it with TOO
    /// LARGE.
    TooLong(TooLongRequest<'a>),
    /// Another server reports an answered request. Only gateways and routers receive this, not
    /// servers behind them.
    Feedback {
        /// Address of the server that answered.
        from: Address,
        /// Identifies the request that the server at `from` reports as answered.
        feedback: Feedback,
    },
    /// The first packet of a multi-packet request has arrived, addressed to the whole group of
    /// servers. The client waits for one server to [`acknowledge`](super::Server::acknowledge) it
    /// before sending the remaining packets.
    Handshake {
        /// Address of the client.
        from: Address,
        /// The client's number for the request.
        rid: u16,
        /// The R2P2 header extensions in the first packet of the request.
        extensions: &'a Extensions,
    },
}

/// A complete request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IncomingRequest<'a> {
    /// Address for the reply: the client, which for a forwarded request differs from the packet's
    /// source.
    pub from: Address,
    /// How the request arrived: by unicast, or at the address of the whole server group. For a
    /// multi-packet request, the packet that completed it decides. As an exception, a request with
    /// a session counts as unicast if any of its packets has just arrived by unicast.
    pub via: Via,
    /// Arrival time of the request's earliest packet.
    pub began: Instant,
    /// How the network may route the request.
    pub policy: Policy,
    /// The client's number for the request.
    pub rid: u16,
    /// Extensions of the first packet.
    pub extensions: &'a Extensions,
    /// The bytes that the application sees.
    pub body: Bytes,
}

/// A request that was refused for its length.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TooLongRequest<'a> {
    /// Address for the reply.
    pub from: Address,
    /// Whether the packet that exceeded the request length limit was sent to this server's own
    /// address or to the group's.
    pub via: Via,
    /// The client's number for the request.
    pub rid: u16,
    /// Extensions of the packet with which the request exceeded the length limit. If that is not
    /// the request's first packet, some may be missing, but never the one that names the session.
    pub extensions: &'a Extensions,
    /// The limit in bytes that the request's length has exceeded.
    pub limit: usize,
}
