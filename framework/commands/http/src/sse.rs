//! Encoding of server-sent events.

use std::fmt::Display;

use bytes::Bytes;
use hovercraft_commands::any_app::Codec;
use hovercraft_commands::audit::hex;

pub(crate) const COMMENT: Bytes = Bytes::from_static(b":\n\n");

/// Returns a reply or event from `codec` in a form that survives a stream.
pub(crate) fn event_data(codec: &Codec, shown: Bytes) -> Bytes {
    if codec.media_type == "application/json" {
        shown
    } else {
        text_or_hex(shown)
    }
}

/// A stream is UTF-8, and a carriage return in it ends a line, so binary data has to be encoded.
/// So does text that would be mistaken for that encoding.
fn text_or_hex(bytes: Bytes) -> Bytes {
    let is_binary = |letter: char| letter.is_control() && !matches!(letter, '\n' | '\t');
    match str::from_utf8(&bytes) {
        Ok(text) if !text.contains(is_binary) && !text.starts_with(r#"{"hex":"#) => bytes,
        _ => hex(&bytes).to_string().into(),
    }
}

/// Encodes a server-sent event. Each line of `data` becomes one `data:` field.
pub(crate) fn encode_event(name: &str, id: Option<&dyn Display>, data: &[u8]) -> Vec<u8> {
    let mut text = format!("event: {name}\n").into_bytes();
    // Enough for the id and one line, so that a large event is only allocated once.
    text.reserve(data.len() + 64);

    if let Some(id) = id {
        text.extend_from_slice(format!("id: {id}\n").as_bytes());
    }
    for line in data.split(|byte| matches!(byte, b'\n' | b'\r')) {
        text.extend_from_slice(b"data: ");
        text.extend_from_slice(line);
        text.push(b'\n');
    }
    text.push(b'\n');
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_text_is_sent_as_it_is() {
        for (bytes, data) in [
            (&b" a\n\tb\n"[..], " a\n\tb\n"),
            (b"a\r", r#"{"hex":"610d"}"#),
            (b"\xff", r#"{"hex":"ff"}"#),
            (b"\0", r#"{"hex":"00"}"#),
            (br#"{"hex":"#, r#"{"hex":"7b22686578223a"}"#),
        ] {
            assert_eq!(text_or_hex(bytes.into()), data);
        }
    }

    #[test]
    fn events_have_one_field_for_each_line() {
        assert_eq!(
            encode_event("reply", None, b"3"),
            b"event: reply\ndata: 3\n\n"
        );
        assert_eq!(
            encode_event("message", Some(&7), b"a\nb"),
            b"event: message\nid: 7\ndata: a\ndata: b\n\n"
        );
    }
}
