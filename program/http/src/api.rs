//! The type-erased interface through which the server calls a service.

use bytes::Bytes;
use hovercraft_runtime::client::Kind;

/// The service that a server offers.
#[derive(Clone, Copy, Debug)]
pub struct Api {
    /// Name of the service.
    pub name: &'static str,
    /// One line about it, for the OpenAPI description.
    pub about: &'static str,
    /// The form of its requests and replies.
    pub codec: &'static Codec,
}

/// Converts between the text that clients use and the bytes that nodes exchange. An error is a
/// sentence that says what is wrong with the input.
#[derive(Debug)]
pub struct Codec {
    /// Media type of the text.
    pub media_type: &'static str,
    /// Encodes a request.
    pub parse: fn(&[u8]) -> Result<Bytes, String>,
    /// Tells whether an encoded request reads or writes.
    pub kind: fn(&Bytes) -> Kind,
    /// Adds an idempotency key to an encoded request. Returns `None` if the service has no such
    /// keys.
    pub with_key: fn(&[u8], &str) -> Option<Bytes>,
    /// Returns a reply as text.
    pub show_reply: fn(&Bytes) -> Result<Bytes, String>,
    /// Returns a message of the service as text.
    pub show_event: fn(&Bytes) -> Result<Bytes, String>,
    /// Returns the JSON schemas of requests, replies and messages.
    pub schemas: fn() -> [serde_json::Value; 3],
}
