//! Formats writes, replies and events as JSON for `cluster log`.
//!
//! The results are strings because `serde_json::Value` can't hold a 128-bit integer.

use std::panic::catch_unwind;

use bytes::Bytes;
use hovercraft_core::service::{KEY_OF_SESSION, decode_request, decode_sent};
use hovercraft_core::{ClientId, Service};
use serde_json::{Value, json};

use crate::json::to_json;
use crate::output::to_hex;

type ToJson = fn(&Bytes) -> Option<String>;

/// Decoders for a service's writes and their replies.
#[derive(Clone, Copy, Debug)]
pub struct AuditForm {
    request: ToJson,
    reply: ToJson,
    event: ToJson,
    idempotency_key: fn(&[u8]) -> Option<&str>,
}

impl AuditForm {
    pub(crate) const OPAQUE: Self = Self::new(|_| None, |_| None, |_| None);
    pub(crate) const RAW: Self = Self::new(plain_text, plain_text, plain_text);

    pub(crate) const fn new(request: ToJson, reply: ToJson, event: ToJson) -> Self {
        Self {
            request,
            reply,
            event,
            idempotency_key: |_| None,
        }
    }

    pub(crate) fn typed<S: Service>() -> Self {
        Self {
            request: |request| to_json(&decode_request::<S::Request>(request)?.0).ok(),
            reply: |reply| to_json(&decode_sent::<S::Reply>(reply).ok()?).ok(),
            event: |event| to_json(&decode_sent::<S::Event>(event).ok()?).ok(),
            idempotency_key: |request| decode_request::<S::Request>(request)?.1,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Auditor {
    form: AuditForm,
}

#[derive(Debug)]
pub(crate) struct AuditedRequest {
    pub(crate) json: String,
    pub(crate) idempotency_key: Option<String>,
}

impl Auditor {
    pub(crate) fn new(form: AuditForm) -> Self {
        Self { form }
    }

    pub(crate) fn format_request(&self, request: &Bytes) -> AuditedRequest {
        let bytes = &request[..];
        let key = catch_unwind(|| (self.form.idempotency_key)(bytes))
            .ok()
            .flatten();
        AuditedRequest {
            json: json_or_hex(self.form.request, request),
            idempotency_key: key
                .map(|key| key.strip_prefix(KEY_OF_SESSION).unwrap_or(key).to_owned()),
        }
    }

    pub(crate) fn format_reply(&self, reply: &[u8]) -> String {
        json_or_hex(self.form.reply, &Bytes::copy_from_slice(reply))
    }

    /// Returns a list of `{"client": …, "event": …}`.
    pub(crate) fn format_events(&self, events: &[(ClientId, Bytes)]) -> String {
        let format = |(ClientId(client), event): &(ClientId, Bytes)| {
            let event = json_or_hex(self.form.event, event);
            format!(r#"{{"client":{client},"event":{event}}}"#)
        };
        format!("[{}]", Vec::from_iter(events.iter().map(format)).join(","))
    }
}

/// Returns `{"hex": …}`, the JSON form of binary data.
pub fn hex(bytes: &[u8]) -> Value {
    json!({ "hex": to_hex(bytes) })
}

fn json_or_hex(show: ToJson, bytes: &Bytes) -> String {
    // The log also contains requests that were rejected because decoding them panics.
    catch_unwind(|| show(bytes))
        .ok()
        .flatten()
        .unwrap_or_else(|| hex(bytes).to_string())
}

fn plain_text(bytes: &Bytes) -> Option<String> {
    let text = str::from_utf8(bytes).ok()?;
    // Small binary numbers are valid UTF-8 too.
    if text.contains(|c: char| c.is_control() && !c.is_ascii_whitespace()) {
        return None;
    }
    to_json(&text).ok()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use hovercraft_core::service::{encode, with_key};
    use hovercraft_core::{Class, Context, QueryContext};
    use serde::{Deserialize, Serialize};

    use super::*;

    #[derive(Serialize, Deserialize)]
    enum Request {
        Pay(u128),
        Place(BTreeMap<(u8, u8), u8>),
    }

    #[derive(Serialize, Deserialize)]
    struct Till;

    impl Service for Till {
        type Request = Request;
        type Reply = Result<u64, String>;
        type Event = ();

        fn classify(_: &Request) -> Class {
            Class::Write
        }

        fn apply(&mut self, _: Request, _: &mut Context<'_>) -> Self::Reply {
            Ok(0)
        }

        fn query(&self, _: Request, _: &QueryContext) -> Self::Reply {
            Ok(0)
        }
    }

    #[test]
    fn a_typed_write_keeps_all_digits_and_shows_its_key() {
        let auditor = Auditor::new(AuditForm::typed::<Till>());
        let pay = encode(&Request::Pay(u128::MAX));
        assert_eq!(auditor.format_request(&pay).idempotency_key, None);

        for key in ["order 7", "\0order 7"] {
            let shown = auditor.format_request(&with_key(&pay, key));
            assert_eq!(
                shown.json,
                r#"{"Pay":340282366920938463463374607431768211455}"#
            );
            assert_eq!(shown.idempotency_key.as_deref(), Some("order 7"));
        }
        assert_eq!(
            auditor.format_reply(&encode(&Ok::<_, String>(u64::MAX))),
            r#"{"Ok":18446744073709551615}"#
        );
    }

    #[test]
    fn only_what_does_not_decode_is_hex() {
        let typed = Auditor::new(AuditForm::typed::<Till>());
        assert_eq!(
            typed.format_request(&Bytes::from_static(b"\xffa")).json,
            r#"{"hex":"ff61"}"#
        );
        assert_eq!(
            typed
                .format_request(&encode(&Request::Place([((2, 3), 4)].into())))
                .json,
            r#"{"Place":[[[2,3],4]]}"#
        );
        assert_eq!(typed.format_reply(b"\x09"), r#"{"hex":"09"}"#);

        let panicking = Auditor::new(AuditForm::new(
            |_| panic!("a bug in a decoder"),
            |_| None,
            |_| None,
        ));
        assert_eq!(
            panicking.format_request(&Bytes::from_static(b"a")).json,
            r#"{"hex":"61"}"#
        );
    }

    #[test]
    fn raw_bytes_are_a_string_if_they_are_text() {
        let raw = Auditor::new(AuditForm::RAW);
        assert_eq!(raw.format_reply(b"add 3\n"), r#""add 3\n""#);
        assert_eq!(raw.format_reply(&[0, 3]), r#"{"hex":"0003"}"#);
    }
}
