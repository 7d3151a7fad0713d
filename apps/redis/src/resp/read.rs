//! Decoding of RESP values.

use std::io::{self, BufRead, Read};

/// Parses a number as strictly as Redis does. A command that only this program accepts would make the
/// server close its connection.
pub(crate) fn number(text: &[u8]) -> Option<i64> {
    let is_canonical = matches!(text, [b'0'] | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    str::from_utf8(text).ok().filter(|_| is_canonical)?.parse().ok()
}

/// Splits off the first line of a value. Returns its number, and the bytes behind the line.
pub(crate) fn header(value: &[u8]) -> Option<(i64, &[u8])> {
    let end = value.iter().position(|byte| *byte == b'\r')?;
    Some((number(value.get(1..end)?)?, value.get(end + 2..)?))
}

/// Splits off a string. Returns its contents, and the bytes behind it.
pub(crate) fn string(value: &[u8]) -> Option<(&[u8], &[u8])> {
    let (len, rest) = header(value)?;
    let (string, rest) = rest.split_at_checked(usize::try_from(len).ok()?)?;
    Some((string, rest.get(2..)?))
}

pub(crate) fn is_null(value: &[u8]) -> bool {
    matches!(value, b"_\r\n" | b"*-1\r\n" | b"$-1\r\n")
}

/// Returns a field of a reply to `INFO`.
pub(crate) fn field<'a>(info: &'a [u8], name: &str) -> Option<&'a str> {
    str::from_utf8(info).ok()?.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}

/// Reads one reply. Discards it and returns `None` if it is longer than `len_max` bytes.
pub(crate) fn reply(from: &mut impl BufRead, len_max: usize) -> io::Result<Option<Vec<u8>>> {
    let (mut reply, mut fits, mut missing) = (Vec::new(), true, 1_usize);
    while missing > 0 {
        let start = reply.len();
        from.read_until(b'\n', &mut reply)?;
        let line @ &[tag, .., b'\n'] = &reply[start..] else { return Err(io::ErrorKind::UnexpectedEof.into()) };
        missing -= 1;
        match (tag, header(line).and_then(|(count, _)| usize::try_from(count).ok())) {
            (b'*' | b'~' | b'>', Some(count)) => missing += count,
            (b'%', Some(count)) => missing += 2 * count,
            // Attributes precede the value that they describe.
            (b'|', Some(count)) => missing += 2 * count + 1,
            (b'$' | b'=' | b'!', Some(len)) => {
                fits &= reply.len() + len <= len_max;
                let kept = if fits { len } else { 0 };
                if !fits {
                    io::copy(&mut from.by_ref().take(len as u64), &mut io::sink())?;
                }
                let end = reply.len();
                reply.resize(end + kept + 2, 0);
                from.read_exact(&mut reply[end..])?;
            }
            _ => {}
        }
        fits &= reply.len() <= len_max;
        if !fits {
            reply.clear();
        }
    }
    Ok(fits.then_some(reply))
}
