use std::any::TypeId;

use crate::service::BoxError;
use bytes::Bytes;

use super::codec::{EncodeError, decode_message, decode_sent, encode_request, panic_unencodable};
use super::typed::Service;
use super::{Class, ClientHello};

/// The types of the requests, replies and events that clients exchange with a service.
///
/// Every [`Service`] is its own interface. For a [`StateMachine`](super::StateMachine), either use
/// [`Bytes`] and let clients encode requests themselves, or implement this trait to give them a
/// typed API.
pub trait Interface: 'static {
    /// The request type.
    type Request: ?Sized;
    /// The reply type.
    type Reply;
    /// The type of events that the service pushes to clients.
    type Event;

    /// Lets nodes that run a different service refuse the client. Fails if a message type can't be
    /// encoded.
    #[doc(hidden)]
    fn client_hello() -> Result<ClientHello, String> {
        Ok(ClientHello::default())
    }

    /// Returns whether the service treats `request` as a read or a write.
    ///
    /// This is only a routing hint: under load, a client sends reads to a single node. The
    /// service's own `classify` decides how the request is executed. [`Class::Write`] is always
    /// correct, whereas a write sent as a read may need an extra retransmission.
    fn classify(request: &Self::Request) -> Class;

    /// Encodes a request.
    fn encode_request(request: &Self::Request) -> Bytes;

    /// Like [`encode_request`](Self::encode_request), but returns an error instead of panicking.
    #[doc(hidden)]
    fn try_encode_request(request: &Self::Request) -> Result<Bytes, EncodeError> {
        Ok(Self::encode_request(request))
    }

    /// Decodes a reply, or fails if the bytes are invalid.
    fn decode_reply(reply: Bytes) -> Result<Self::Reply, BoxError>;

    /// Decodes an event, or fails if the bytes are invalid.
    fn decode_event(event: Bytes) -> Result<Self::Event, BoxError>;
}

impl<S: Service> Interface for S {
    type Request = S::Request;
    type Reply = S::Reply;
    type Event = S::Event;

    fn client_hello() -> Result<ClientHello, String> {
        ClientHello::of::<S>()
    }

    fn classify(request: &S::Request) -> Class {
        <S as Service>::classify(request)
    }

    fn encode_request(request: &S::Request) -> Bytes {
        encode_request(request).unwrap_or_else(|why| panic_unencodable::<S::Request>(&why))
    }

    fn try_encode_request(request: &S::Request) -> Result<Bytes, EncodeError> {
        encode_request(request)
    }

    fn decode_reply(reply: Bytes) -> Result<S::Reply, BoxError> {
        Ok(decode_sent(&reply)?)
    }

    fn decode_event(event: Bytes) -> Result<S::Event, BoxError> {
        // A client that knows of no events must not take one for `()` with a trailer.
        if TypeId::of::<S::Event>() == TypeId::of::<()>() {
            return Ok(decode_message(&event)?);
        }
        Ok(decode_sent(&event)?)
    }
}

impl Interface for Bytes {
    type Request = [u8];
    type Reply = Self;
    type Event = Self;

    /// Always returns [`Class::Write`], because the bytes are opaque. Raw clients have methods that
    /// accept an explicit class.
    fn classify(_: &[u8]) -> Class {
        Class::Write
    }

    fn encode_request(request: &[u8]) -> Self {
        Self::copy_from_slice(request)
    }

    fn decode_reply(reply: Self) -> Result<Self, BoxError> {
        Ok(reply)
    }

    fn decode_event(event: Self) -> Result<Self, BoxError> {
        Ok(event)
    }
}
