//! The types that clients exchange with a service: [`Interface`].

use crate::service::BoxError;
use bytes::Bytes;

use super::codec::{decode_message, encode};
use super::typed::Service;
use super::{Class, ClientHello};

/// The requests, replies and events that clients exchange with a service.
///
/// Every [`Service`] is its own interface. [`Bytes`] is the interface of a
/// [`StateMachine`](super::StateMachine) whose clients encode requests themselves. A state machine
/// with an encoding of its own can also implement this trait. Clients then exchange values with it.
pub trait Interface: 'static {
    /// Type of the requests.
    type Request: ?Sized;
    /// Type of the replies.
    type Reply;
    /// Type of the messages that the service pushes to clients, as opposed to replies.
    type Event;

    /// Returns the description of this interface that a client sends to the nodes. Nodes that run a
    /// different service refuse the client's requests. The default description is empty, while that
    /// of a [`Service`] lists the service's message types.
    ///
    /// # Errors
    /// A text that names a message type which cannot be encoded.
    #[doc(hidden)]
    fn client_hello() -> Result<ClientHello, String> {
        Ok(ClientHello::default())
    }

    /// Returns whether the service executes a request as a read or as a write.
    ///
    /// A client uses this only to route the request: while the cluster is busy, a read goes to a
    /// single node. The service's own `classify` decides how it is executed. [`Class::Write`] is
    /// always correct, whereas a write that is sent as a read may take one retransmission longer.
    fn classify(request: &Self::Request) -> Class;

    /// Encodes a request.
    fn encode_request(request: &Self::Request) -> Bytes;

    /// Decodes a reply.
    ///
    /// # Errors
    /// An error that says what is wrong with the bytes.
    fn decode_reply(reply: Bytes) -> Result<Self::Reply, BoxError>;

    /// Decodes an event.
    ///
    /// # Errors
    /// An error that says what is wrong with the bytes.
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
        encode(request)
    }

    fn decode_reply(reply: Bytes) -> Result<S::Reply, BoxError> {
        Ok(decode_message(&reply)?)
    }

    fn decode_event(event: Bytes) -> Result<S::Event, BoxError> {
        Ok(decode_message(&event)?)
    }
}

impl Interface for Bytes {
    type Request = [u8];
    type Reply = Self;
    type Event = Self;

    /// Returns [`Class::Write`], because only the service understands the bytes. Clients of raw
    /// bytes have methods that take the class.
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
