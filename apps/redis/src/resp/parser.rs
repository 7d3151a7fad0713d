//! Splits the input of a connection into commands. The errors are those of Redis.

use bytes::{Bytes, BytesMut};

use super::{inline, read, write};

/// Maximum length of a line in bytes.
const LINE_MAX: usize = 64 << 10;

/// Progress in an incomplete command. With it, input that arrives in pieces is examined only once.
#[derive(Debug, Default)]
pub(crate) struct Parser {
    examined: usize,
    arguments_missing: i64,
}

impl Parser {
    /// Takes the next complete command of at most `len_max` bytes, as an array of at least one
    /// string.
    pub(crate) fn next(&mut self, input: &mut BytesMut, len_max: usize) -> Result<Option<Bytes>, String> {
        while let Some(&first) = input.first() {
            let command = if first == b'*' {
                let Some(len) = self.array(input, len_max)? else { break };
                input.split_to(len).freeze()
            } else {
                let Some(end) = find(input, b'\n', "inline request", len_max)? else { break };
                let line = input.split_to(end + 1);
                if inline::is_of_browser(&line) {
                    return Err("this port does not speak HTTP or TLS".to_owned());
                }
                let words = inline::split(&line).ok_or("unbalanced quotes in request")?;
                write::array(&words.iter().map(Vec::as_slice).collect::<Vec<_>>()).into()
            };
            if !matches!(command[1], b'0' | b'-') {
                return Ok(Some(command));
            }
        }
        Ok(None)
    }

    /// Returns the length of the array at the start of `input`, once it is complete.
    pub(super) fn array(&mut self, input: &[u8], len_max: usize) -> Result<Option<usize>, String> {
        if self.examined == 0 {
            let Some(end) = line(input, "mbulk count string")? else { return Ok(None) };
            let count = read::header(input).filter(|(count, _)| input[0] == b'*' && *count <= i32::MAX.into());
            *self = Self { examined: end, arguments_missing: count.ok_or("invalid multibulk length")?.0 };
        }
        while self.arguments_missing > 0 {
            let rest = &input[self.examined..];
            let Some(start) = line(rest, "bulk count string")? else { return Ok(None) };
            if rest[0] != b'$' {
                return Err(format!("expected '$', got '{}'", char::from(rest[0])));
            }
            let len = read::header(rest).and_then(|(len, _)| usize::try_from(len).ok());
            let end = len.map(|len| len.saturating_add(self.examined + start + 2)).filter(|end| *end <= len_max);
            let end = end.ok_or("invalid bulk length")?;
            if end > input.len() {
                return Ok(None);
            }
            *self = Self { examined: end, arguments_missing: self.arguments_missing - 1 };
        }
        Ok(Some(std::mem::take(self).examined))
    }
}

/// Returns the length of the first line, once it is complete.
#[inline]
fn line(input: &[u8], name: &str) -> Result<Option<usize>, String> {
    match input {
        [b'$' | b'*', b'0'..=b'9', b'\r', _, ..] => return Ok(Some(4)),
        [b'$' | b'*', b'0'..=b'9', b'0'..=b'9', b'\r', _, ..] => return Ok(Some(5)),
        _ => {}
    }
    Ok(find(input, b'\r', name, LINE_MAX)?.map(|end| end + 2).filter(|len| *len <= input.len()))
}

fn find(input: &[u8], end: u8, name: &str, len_max: usize) -> Result<Option<usize>, String> {
    let len_max = len_max.min(LINE_MAX);
    match input.iter().take(len_max).position(|byte| *byte == end) {
        None if input.len() >= len_max => Err(format!("too big {name}")),
        found => Ok(found),
    }
}
