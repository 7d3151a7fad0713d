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
    /// Parses a UDP payload, leaving any error for the server to count.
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

    pub(super) fn parts(&mut self) -> Result<(&mut Header, &'a [u8]), ParseError> {
        match &mut self.header {
            Ok(header) => Ok((header, self.payload)),
            Err(error) => Err(*error),
        }
    }
}

/// How a packet was addressed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Via {
    /// To this server.
    Unicast,
    /// To an address shared by several servers, such as a multicast group.
    Group,
}

/// The result of handling a [`Datagram`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ServerEvent<'a> {
    /// A complete request.
    Request(IncomingRequest<'a>),
    /// An oversized request, which the caller may answer with TOO LARGE.
    TooLong(TooLongRequest<'a>),
    /// A server has answered a request. Only gateways and routers receive this.
    Feedback {
        /// The server's address.
        from: Address,
        /// The answered request.
        feedback: Feedback,
    },
    /// A multi-packet request to the group is waiting for one server to
    /// [`acknowledge`](super::Server::acknowledge) it.
    Handshake {
        /// The client's address.
        from: Address,
        /// The request id.
        rid: u16,
        /// Extensions of the first packet.
        extensions: &'a Extensions,
    },
}

/// A complete request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IncomingRequest<'a> {
    /// The client's address, even if the request was forwarded.
    pub from: Address,
    /// How the completing packet was addressed. A request with a session also counts as unicast if
    /// another of its packets just arrived that way.
    pub via: Via,
    /// Arrival time of the request's earliest packet.
    pub began: Instant,
    /// Routing policy.
    pub policy: Policy,
    /// The request id.
    pub rid: u16,
    /// Extensions of the first packet.
    pub extensions: &'a Extensions,
    /// Application payload.
    pub body: Bytes,
}

/// A request that was refused as too large.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TooLongRequest<'a> {
    /// The client's address.
    pub from: Address,
    /// How the offending packet was addressed.
    pub via: Via,
    /// The request id.
    pub rid: u16,
    /// Extensions of the offending packet. Later packets omit some, but never the session.
    pub extensions: &'a Extensions,
    /// The exceeded limit, in bytes.
    pub limit: usize,
}
