//! Inline commands, as typed into a terminal.

/// Whether `line` starts a protocol that a web page can make a browser speak: HTTP, TLS or TURN.
///
/// The page could put Redis commands in later bytes, or even in the method: `SET /key HTTP/1.1`.
pub(super) fn is_from_browser(line: &[u8]) -> bool {
    let mut words = line.trim_ascii().splitn(3, |byte| *byte == b' ').skip(1);
    let is_http = words.next().is_some_and(|path| path.starts_with(b"/"))
        && words
            .next()
            .is_some_and(|rest| rest.starts_with(b"HTTP/1."));
    let is_binary = line
        .first()
        .is_some_and(|byte| byte.is_ascii_control() && !byte.is_ascii_whitespace());
    is_http || is_binary
}

/// Splits a line into words, or returns `None` if its quotes are unbalanced.
pub(crate) fn split(line: &[u8]) -> Option<Vec<Vec<u8>>> {
    let mut words = Vec::new();
    let mut rest = line.trim_ascii();
    while !rest.is_empty() {
        let end = rest
            .iter()
            .position(|byte| byte.is_ascii_whitespace() || b"\"'".contains(byte));
        let mut word = rest.split_off(..end.unwrap_or(rest.len()))?.to_vec();
        if let [quote @ (b'"' | b'\''), text @ ..] = rest {
            rest = unescape_quoted(*quote, text, &mut word)
                .filter(|rest| rest.first().is_none_or(u8::is_ascii_whitespace))?;
        }
        words.push(word);
        rest = rest.trim_ascii_start();
    }
    Some(words)
}

/// Unescapes up to the closing quote into `word`, and returns what follows it.
fn unescape_quoted<'a>(quote: u8, mut text: &'a [u8], word: &mut Vec<u8>) -> Option<&'a [u8]> {
    let hex_digit = |byte: u8| char::from(byte).to_digit(16).map(|digit| digit as u8);
    loop {
        let (byte, len) = match (quote, text) {
            (_, []) => return None,
            (_, [byte, rest @ ..]) if *byte == quote => return Some(rest),
            (b'"', &[b'\\', b'x', high, low, ..])
                if hex_digit(high).and(hex_digit(low)).is_some() =>
            {
                (hex_digit(high)? << 4 | hex_digit(low)?, 4)
            }
            (b'"', [b'\\', b'n', ..]) => (b'\n', 2),
            (b'"', [b'\\', b'r', ..]) => (b'\r', 2),
            (b'"', [b'\\', b't', ..]) => (b'\t', 2),
            (b'"', [b'\\', b'b', ..]) => (0x08, 2),
            (b'"', [b'\\', b'a', ..]) => (0x07, 2),
            (b'"', &[b'\\', byte, ..]) => (byte, 2),
            (_, [b'\\', b'\'', ..]) => (b'\'', 2),
            (_, &[byte, ..]) => (byte, 1),
        };
        word.push(byte);
        text = &text[len..];
    }
}
