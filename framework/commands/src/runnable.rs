use bytes::Bytes;
use history::subject::Subject;
use hovercraft_core::Service;
use hovercraft_core::service::schema::Schema;
use hovercraft_core::service::{
    Bytewise, ClientHello, Interface, Method, StateMachine, Valuewise, decode_sent, encode_request,
    with_key,
};
use serde::de::Error as _;

use crate::audit::AuditForm;
use crate::json::{Input, ParseError, schema_of, to_json};

/// A [`Service`] or [`StateMachine`] whose requests and replies can be converted to and from text.
///
/// Typed values become JSON, and raw bytes are passed through unchanged. `Kind` only distinguishes
/// the two traits, and is always inferred.
pub trait Runnable<Kind>: Subject<Kind> {
    /// Media type of the text form.
    #[doc(hidden)]
    const MEDIA_TYPE: &'static str;

    /// Encodes a request given as text.
    #[doc(hidden)]
    fn parse(input: Input<'_>) -> Result<Bytes, ParseError>;

    /// The inverse of `parse`, or `None` for raw bytes.
    #[doc(hidden)]
    fn show_request(request: &[u8]) -> Option<String>;

    /// Formats a reply as text, failing if it doesn't decode.
    #[doc(hidden)]
    fn show_reply(reply: &Bytes) -> Result<Bytes, String>;

    /// Formats an event as text, failing if it doesn't decode.
    #[doc(hidden)]
    fn show_event(event: &Bytes) -> Result<Bytes, String>;

    /// Adds an idempotency key to an encoded request, if the service supports them.
    #[doc(hidden)]
    fn with_key(request: &[u8], key: &str) -> Option<Bytes>;

    /// Describes the message types, failing if one can't be encoded. Empty for raw bytes.
    #[doc(hidden)]
    fn client_hello() -> Result<ClientHello, String>;

    /// Returns the request, reply and event schemas, or `None` for raw bytes.
    #[doc(hidden)]
    fn schemas() -> Option<[Schema; 3]>;

    /// Returns the methods of a service that uses `#[hovercraft::service]`.
    #[doc(hidden)]
    fn declared_methods() -> &'static [Method];

    /// Returns the decoders for `cluster log`.
    #[doc(hidden)]
    fn audit_form() -> AuditForm;
}

impl<S: Service> Runnable<Valuewise> for S {
    const MEDIA_TYPE: &'static str = "application/json";

    fn parse(input: Input<'_>) -> Result<Bytes, ParseError> {
        let request = encode_request(&S::oldest_form(input.read()?)).map_err(ParseError::custom)?;
        // Decode the request as a node will, because a type may refuse its own default.
        decode_sent::<<S as Service>::Request>(&request).map_err(ParseError::custom)?;
        Ok(request)
    }

    fn show_request(request: &[u8]) -> Option<String> {
        let json = to_json(&decode_sent::<<S as Service>::Request>(request).ok()?).ok()?;
        let plain = json.trim_matches('"');
        let is_word = !plain.is_empty() && plain.chars().all(char::is_alphanumeric);
        Some(if is_word { plain.to_owned() } else { json })
    }

    fn show_reply(reply: &Bytes) -> Result<Bytes, String> {
        to_json(&decode_sent::<<S as Service>::Reply>(reply)?).map(Bytes::from)
    }

    fn show_event(event: &Bytes) -> Result<Bytes, String> {
        let event = <S as Interface>::decode_event(event.clone());
        to_json(&event.map_err(|error| error.to_string())?).map(Bytes::from)
    }

    fn with_key(request: &[u8], key: &str) -> Option<Bytes> {
        Some(with_key(request, key))
    }

    fn client_hello() -> Result<ClientHello, String> {
        ClientHello::of::<S>()
    }

    fn schemas() -> Option<[Schema; 3]> {
        Some([
            schema_of::<S::Request>(),
            schema_of::<S::Reply>(),
            schema_of::<S::Event>(),
        ])
    }

    fn declared_methods() -> &'static [Method] {
        <S as Service>::METHODS
    }

    fn audit_form() -> AuditForm {
        AuditForm::typed::<S>()
    }
}

impl<M: StateMachine> Runnable<Bytewise> for M {
    const MEDIA_TYPE: &'static str = "application/octet-stream";

    fn parse(input: Input<'_>) -> Result<Bytes, ParseError> {
        Ok(Bytes::copy_from_slice(input.text))
    }

    fn show_request(_: &[u8]) -> Option<String> {
        None
    }

    fn show_reply(reply: &Bytes) -> Result<Bytes, String> {
        Ok(reply.clone())
    }

    fn show_event(event: &Bytes) -> Result<Bytes, String> {
        Ok(event.clone())
    }

    fn with_key(_: &[u8], _: &str) -> Option<Bytes> {
        None
    }

    fn client_hello() -> Result<ClientHello, String> {
        Ok(ClientHello::default())
    }

    fn schemas() -> Option<[Schema; 3]> {
        None
    }

    fn declared_methods() -> &'static [Method] {
        &[]
    }

    fn audit_form() -> AuditForm {
        AuditForm::RAW
    }
}
