//! Services that a program can run, with requests that people can write: [`Runnable`].

use bytes::Bytes;
use history::subject::Subject;
use hovercraft_core::Service;
use hovercraft_core::service::schema::Schema;
use hovercraft_core::service::{
    Bytewise, ClientHello, StateMachine, Valuewise, decode_message, encode, with_key,
};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::audit::AuditForm;

/// A [`Service`] or a [`StateMachine`], with conversions of its requests and replies to and from
/// text.
///
/// Typed values are written as JSON, and raw bytes stay unchanged. The parameter `Kind` only tells
/// the two traits apart, and the compiler infers it.
pub trait Runnable<Kind>: Subject<Kind> {
    /// Media type (MIME type) of the external representation of requests and replies, such as JSON.
    #[doc(hidden)]
    const MEDIA_TYPE: &'static str;

    /// Parses a request that a person has written.
    ///
    /// # Errors
    /// A sentence that says what is wrong with it.
    #[doc(hidden)]
    fn parse(text: &[u8]) -> Result<Bytes, String>;

    /// Formats an encoded request as the text that `parse` accepts. `None` for a service whose
    /// requests are raw bytes.
    #[doc(hidden)]
    fn show_request(request: &[u8]) -> Option<String>;

    /// Returns a reply in a form that people and programs can read.
    ///
    /// # Errors
    /// The bytes are not a reply of this service.
    #[doc(hidden)]
    fn show_reply(reply: &Bytes) -> Result<Bytes, String>;

    /// Converts an event (a message from the service to a client) to a form that people and
    /// programs can read.
    ///
    /// # Errors
    /// The bytes are not an event of this service.
    #[doc(hidden)]
    fn show_event(event: &Bytes) -> Result<Bytes, String>;

    /// Adds an idempotency key to an encoded request. `None` if the service has no such keys.
    #[doc(hidden)]
    fn with_key(request: &[u8], key: &str) -> Option<Bytes>;

    /// Returns the description of the types that a client exchanges with the service. It is empty
    /// for a service that uses raw bytes.
    ///
    /// # Errors
    /// A sentence that names a type which the encoding cannot carry.
    #[doc(hidden)]
    fn client_hello() -> Result<ClientHello, String>;

    /// Returns the JSON schemas of requests, replies and events, in this order. `None` for a
    /// service that uses raw bytes.
    #[doc(hidden)]
    fn schemas() -> Option<[Schema; 3]>;

    /// Returns the functions with which `cluster log` shows writes and their replies.
    #[doc(hidden)]
    fn audit_form() -> AuditForm;
}

impl<S: Service> Runnable<Valuewise> for S {
    const MEDIA_TYPE: &'static str = "application/json";

    fn parse(text: &[u8]) -> Result<Bytes, String> {
        let request = encode(&from_text::<<S as Service>::Request>(text)?);
        // JSON has a limit on nesting too, but options do not count for it.
        decode_message::<<S as Service>::Request>(&request)?;
        Ok(request)
    }

    fn show_request(request: &[u8]) -> Option<String> {
        let json = to_json(&decode_message::<<S as Service>::Request>(request).ok()?).ok()?;
        let plain = json.trim_matches('"');
        let is_word = !plain.is_empty() && plain.chars().all(char::is_alphanumeric);
        Some(if is_word { plain.to_owned() } else { json })
    }

    fn show_reply(reply: &Bytes) -> Result<Bytes, String> {
        to_json(&decode_message::<<S as Service>::Reply>(reply)?).map(Bytes::from)
    }

    fn show_event(event: &Bytes) -> Result<Bytes, String> {
        to_json(&decode_message::<S::Event>(event)?).map(Bytes::from)
    }

    fn with_key(request: &[u8], key: &str) -> Option<Bytes> {
        Some(with_key(request, key))
    }

    fn client_hello() -> Result<ClientHello, String> {
        ClientHello::of::<S>()
    }

    fn schemas() -> Option<[Schema; 3]> {
        Some([
            Schema::of_text::<S::Request>(),
            Schema::of_text::<S::Reply>(),
            Schema::of_text::<S::Event>(),
        ])
    }

    fn audit_form() -> AuditForm {
        AuditForm::typed::<S>()
    }
}

impl<M: StateMachine> Runnable<Bytewise> for M {
    const MEDIA_TYPE: &'static str = "application/octet-stream";

    fn parse(text: &[u8]) -> Result<Bytes, String> {
        Ok(Bytes::copy_from_slice(text))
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

    fn audit_form() -> AuditForm {
        AuditForm::RAW
    }
}

pub(crate) fn to_json<T: serde::Serialize>(value: &T) -> Result<String, String> {
    serde_json::to_string(value).map_err(|error| format!("this value has no JSON form: {error}"))
}

/// Parses a value from JSON. If that fails, the text is taken as a JSON string. So the enum variant
/// `Show` and the string `hello` need no quotes.
pub(crate) fn from_text<T: DeserializeOwned>(text: &[u8]) -> Result<T, String> {
    let error = match serde_json::from_slice(text) {
        Ok(value) => return Ok(value),
        Err(error) => error,
    };
    let plain = std::str::from_utf8(text)
        .map_err(|error| error.to_string())?
        .trim();
    // A number may also be the text of a string.
    let as_text = serde_json::from_value(Value::String(plain.to_owned()));
    let is_json = plain.starts_with(['{', '[']) || serde_json::from_slice::<Value>(text).is_ok();
    as_text.map_err(|as_text| {
        if is_json {
            error.to_string()
        } else {
            as_text.to_string()
        }
    })
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Deserialize, PartialEq, Debug)]
    enum Request {
        Show,
        Add { item: String, count: u32 },
    }

    #[test]
    fn requests_are_json_or_plain_text() {
        let add = Request::Add {
            item: "bolt".into(),
            count: 3,
        };
        assert_eq!(
            from_text(br#"{"Add": {"item": "bolt", "count": 3}}"#),
            Ok(add)
        );
        for show in ["Show", "\"Show\"", "Show\n"] {
            assert_eq!(from_text(show.as_bytes()), Ok(Request::Show));
        }
        assert_eq!(from_text::<String>(b"7"), Ok("7".to_owned()));
        assert_eq!(from_text::<u32>(b"7"), Ok(7));
        let why = |text: &str| from_text::<Request>(text.as_bytes()).expect_err(text);
        assert!(why("Hide").contains("unknown variant `Hide`, expected `Show` or `Add`"));
        assert!(why(r#"{"Add": {"item": "bolt"}}"#).contains("missing field `count`"));
        assert!(why(r#"{"Add": {"item""#).contains("EOF"));
    }
}
