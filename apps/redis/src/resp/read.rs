//! Decoding of RESP values.

use std::io::{self, BufRead};

/// Parses an integer as strictly as Redis, which would close the connection over a malformed one.
pub(crate) fn number(text: &[u8]) -> Option<i64> {
    let is_canonical = matches!(text, [b'0'] | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    if !is_canonical {
        return None;
    }
    str::from_utf8(text).ok()?.parse().ok()
}

/// Returns the count or length in a value's first line, and the bytes after that line.
#[inline]
pub(crate) fn header(value: &[u8]) -> Option<(i64, &[u8])> {
    match *value {
        [b'$' | b'*', ones @ b'0'..=b'9', b'\r', _, ref rest @ ..] => {
            Some(((ones - b'0').into(), rest))
        }
        [
            b'$' | b'*',
            tens @ b'1'..=b'9',
            ones @ b'0'..=b'9',
            b'\r',
            _,
            ref rest @ ..,
        ] => Some(((10 * (tens - b'0') + (ones - b'0')).into(), rest)),
        _ => header_slow(value),
    }
}

fn header_slow(value: &[u8]) -> Option<(i64, &[u8])> {
    let end = value.iter().position(|byte| *byte == b'\r')?;
    Some((number(value.get(1..end)?)?, value.get(end + 2..)?))
}

/// Returns the contents of a bulk string, and the bytes after it.
#[inline]
pub(crate) fn string(value: &[u8]) -> Option<(&[u8], &[u8])> {
    let (len, rest) = header(value)?;
    let (string, rest) = rest.split_at_checked(usize::try_from(len).ok()?)?;
    Some((string, rest.get(2..)?))
}

/// Iterates over an array of strings. Nothing may follow the array.
#[inline]
pub(crate) fn strings(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    let (_, mut rest) = header(value).unwrap_or_default();
    std::iter::from_fn(move || {
        let (next, after) = string(rest)?;
        rest = after;
        Some(next)
    })
}

pub(crate) fn is_null(value: &[u8]) -> bool {
    matches!(value, b"_\r\n" | b"*-1\r\n" | b"$-1\r\n")
}

pub(crate) fn field<'a>(info: &'a [u8], name: &str) -> Option<&'a str> {
    str::from_utf8(info)
        .ok()?
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}

/// Appends one reply to `reply`, or skips it and returns false if it exceeds `len_max` bytes. A
/// malformed or incomplete reply is `InvalidData`.
pub(crate) fn reply(
    reader: &mut impl BufRead,
    reply: &mut Vec<u8>,
    len_max: usize,
) -> io::Result<bool> {
    let malformed = || Err(io::ErrorKind::InvalidData.into());
    let reply_start = reply.len();
    let mut fits = true;
    let mut values_left = 1_usize;
    let len_max = len_max.saturating_add(reply_start);

    while values_left > 0 {
        let line_start = reply.len();
        reader.read_until(b'\n', reply)?;
        let line @ [tag, text @ .., b'\r', b'\n'] = &reply[line_start..] else {
            return malformed();
        };
        values_left -= 1;

        // Only aggregates and bulk strings start with a count or length.
        let count = if b"+-:_#,(".contains(tag) {
            None
        } else {
            header(line)
                .filter(|(_, rest)| rest.is_empty())
                .and_then(|(count, _)| u32::try_from(count).ok())
                .map(|count| count as usize)
        };
        match (tag, count) {
            (b'+' | b'-' | b':' | b'_' | b'#' | b',' | b'(', _) if !text.contains(&b'\r') => {}
            (b'*' | b'$', None) if text == b"-1" => {}
            (b'*' | b'~' | b'>', Some(count)) => values_left += count,
            (b'%', Some(count)) => values_left += 2 * count,
            // Attributes precede the value that they describe.
            (b'|', Some(count)) => values_left += 2 * count + 1,
            (b'$' | b'=' | b'!', Some(len)) => {
                fits &= reply.len() + len <= len_max;
                let mut bytes_left = len + 2;
                while bytes_left > 0 {
                    let buffered @ [_, ..] = reader.fill_buf()? else {
                        return malformed();
                    };
                    let consumed = buffered.len().min(bytes_left);
                    if fits {
                        reply.extend_from_slice(&buffered[..consumed]);
                    }
                    reader.consume(consumed);
                    bytes_left -= consumed;
                }
                if fits && !reply.ends_with(b"\r\n") {
                    return malformed();
                }
            }
            _ => return malformed(),
        }

        fits &= reply.len() <= len_max;
        if !fits {
            reply.truncate(reply_start);
        }
    }
    Ok(fits)
}
