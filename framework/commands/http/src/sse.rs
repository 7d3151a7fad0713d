//! Encoding of server-sent events.

use bytes::Bytes;

pub(crate) const COMMENT: Bytes = Bytes::from_static(b":\n\n");

/// Encodes a server-sent event. Each line of `data` becomes one `data:` field.
pub(crate) fn encode_event(name: &str, id: Option<u64>, data: &[u8]) -> Vec<u8> {
    let mut text = format!("event: {name}\n").into_bytes();
    // Enough for the id and one line, so that a large event is only allocated once.
    text.reserve(data.len() + 40);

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
    fn events_have_one_field_for_each_line() {
        assert_eq!(
            encode_event("reply", None, b"3"),
            b"event: reply\ndata: 3\n\n"
        );
        assert_eq!(
            encode_event("message", Some(7), b"a\nb"),
            b"event: message\nid: 7\ndata: a\ndata: b\n\n"
        );
    }
}
