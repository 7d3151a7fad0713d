//! Users' text on its way in and out: [`decode`] for what they saved, [`escape`] for what we show.

use std::fmt::{self, Write};
use std::io;

/// The error returned by [`decode`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("it is not UTF-8 text; save it as UTF-8, not as UTF-16 or in another encoding")]
pub struct NotUtf8;

impl From<NotUtf8> for io::Error {
    fn from(error: NotUtf8) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// Returns the text in a file or a request body, without its byte order mark. Line endings are
/// left alone, so split the text with [`str::lines`], which accepts CRLF.
///
/// # Errors
///
/// Fails unless `bytes` are UTF-8 without NUL. ASCII saved as UTF-16 would otherwise pass.
#[inline]
pub fn decode(bytes: &[u8]) -> Result<&str, NotUtf8> {
    match str::from_utf8(bytes) {
        Ok(text) if !text.contains('\0') => Ok(text.trim_start_matches('\u{feff}')),
        _ => Err(NotUtf8),
    }
}

/// Reads `from` to its end, [decodes](decode) it, and turns each CRLF into a newline.
pub fn read(mut from: impl io::Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    from.read_to_end(&mut bytes)?;
    Ok(decode(&bytes)?.replace("\r\n", "\n"))
}

/// Displays `text` on one line, with Rust's escapes for backslashes and [controls](is_control).
///
/// A newline becomes `\n`, and a backslash followed by `n` becomes `\\n`. So escape text only once,
/// where it is shown, and don't format it with `{:?}` first.
pub fn escape(text: impl fmt::Display) -> impl fmt::Display {
    Escaped(text)
}

/// Like [`escape`], for bytes. Those that aren't UTF-8 appear as `\xff`.
pub fn escape_bytes(bytes: &[u8]) -> String {
    show_bytes(bytes, |shown, c| match c {
        _ if c == '\\' || is_control(c) => shown.extend(c.escape_default()),
        _ => shown.push(c),
    })
}

/// Escapes the [controls](is_control) in finished output, except for newlines and tabs.
///
/// Backslashes stay, so text that has been [escaped](escape) doesn't change. The escapes are those
/// of JSON, so a JSON document keeps its value. Bytes that aren't UTF-8 appear as `\xff`.
pub fn escape_output(output: impl AsRef<[u8]>) -> String {
    show_bytes(output.as_ref(), |shown, c| match c {
        '\n' | '\t' => shown.push(c),
        '\r' => shown.push_str("\\r"),
        _ if is_control(c) => _ = write!(shown, "\\u{:04x}", u32::from(c)),
        _ => shown.push(c),
    })
}

/// Copies the text in `bytes`, but leaves the characters that may need an escape to `show`.
fn show_bytes(bytes: &[u8], show: fn(&mut String, char)) -> String {
    let mut shown = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        let mut text = chunk.valid();
        loop {
            let (plain, rest) = text.split_at(plain_len(text));
            shown.push_str(plain);
            let mut chars = rest.chars();
            let Some(c) = chars.next() else { break };
            show(&mut shown, c);
            text = chars.as_str();
        }
        shown.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    shown
}

/// Counts the bytes before the first one that may start a backslash or a [control](is_control).
fn plain_len(text: &str) -> usize {
    // All output passes through here. Release builds don't optimize this crate, so an iterator
    // would be ten times slower.
    let mut rest = text.as_bytes();
    while let [first, after @ ..] = rest
        && !matches!(first, ..b' ' | b'\\' | 0x7f | 0xc2 | 0xd8 | 0xe2 | 0xef)
    {
        rest = after;
    }
    text.len() - rest.len()
}

/// Whether `c` acts on a terminal or a log viewer instead of being shown: a C0 or C1 control, a
/// line or paragraph separator, a bidirectional control, or an invisible space.
///
/// Unlike [`char::escape_debug`], this spares the joiners and combining marks that many scripts and
/// emoji are written with.
pub fn is_control(c: char) -> bool {
    c.is_control()
        || matches!(
            c,
            '\u{61c}'
                | '\u{200b}'
                | '\u{200e}'
                | '\u{200f}'
                | '\u{2028}'..='\u{202e}'
                | '\u{2060}'..='\u{206f}'
                | '\u{feff}'
        )
}

struct Escaped<T>(T);

impl<T: fmt::Display> fmt::Display for Escaped<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&escape_bytes(self.0.to_string().as_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_order_mark_is_dropped() {
        assert_eq!(decode(b"\xef\xbb\xbfcaf\xc3\xa9\r\n"), Ok("café\r\n"));
        assert_eq!(decode(b""), Ok(""));
    }

    #[test]
    fn other_encodings_are_refused() {
        for bytes in [&b"\xff\xfea\0"[..], b"a\0b\0", b"\0a\0b", b"caf\xe9"] {
            assert_eq!(decode(bytes), Err(NotUtf8), "{bytes:?}");
        }
    }

    #[test]
    fn a_newline_differs_from_its_escape() {
        assert_eq!(escape("a\nb").to_string(), r"a\nb");
        assert_eq!(escape(r"a\nb").to_string(), r"a\\nb");
    }

    #[test]
    fn controls_are_escaped() {
        assert_eq!(
            escape("\r\t\0\x1b[2J\x7f\u{9b}\u{2028}\u{202e}\u{2066}").to_string(),
            r"\r\t\u{0}\u{1b}[2J\u{7f}\u{9b}\u{2028}\u{202e}\u{2066}"
        );
    }

    #[test]
    fn no_control_is_taken_for_plain_text() {
        for c in ('\0'..=char::MAX).filter(|c| is_control(*c)) {
            assert_eq!(plain_len(&format!("é{c}")), 2, "{c:?}");
        }
    }

    #[test]
    fn invalid_bytes_leave_the_text_around_them_readable() {
        assert_eq!(escape_bytes(b"\xc3\xa9\xff\\xff\n"), r"é\xff\\xff\n");
    }

    #[test]
    fn output_keeps_its_layout_and_its_escapes() {
        let output = format!("{}\tb\n", escape("a\n\\\x1b"));
        assert_eq!(escape_output(&output), output);
        assert_eq!(
            escape_output(b"\r\x1b[2J\xc2\x9b\x9b"),
            r"\r\u001b[2J\u009b\x9b"
        );
    }

    #[test]
    fn ordinary_text_is_unchanged() {
        let text = "it's \"cafe\u{301}\", 東京, हिन्दी, می\u{200c}روم, 👩\u{200d}🔬";
        assert_eq!(escape(text).to_string(), text);
    }
}
