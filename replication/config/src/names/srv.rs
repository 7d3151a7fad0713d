//! SRV lookups (RFC 2782), through the libc resolver so that they use the same name servers and
//! search domains as host lookups.

use std::ffi::{CString, c_char, c_int};

use bytes::Buf as _;

const CLASS_INTERNET: c_int = 1;
const TYPE_SRV: u16 = 33;
/// Limits the labels and compression pointers in a name, to break pointer loops.
const STEPS_MAX: usize = 128;
// Lengths in bytes, from RFC 1035.
const HEADER_LEN: usize = 12;
const QUESTION_TAIL_LEN: usize = 4;
const RECORD_HEADER_LEN: usize = 10;

#[cfg_attr(target_env = "gnu", link(name = "resolv"))]
unsafe extern "C" {
    fn res_search(
        name: *const c_char,
        class: c_int,
        kind: c_int,
        reply: *mut u8,
        len: c_int,
    ) -> c_int;
}

/// Whether `name` is an SRV name, such as `_hovercraft._udp.example.com`.
pub(crate) fn is_srv_name(name: &str) -> bool {
    name.starts_with('_')
}

/// Returns the SRV targets of `name`, without a time limit, or `None` if the response is missing,
/// empty or malformed.
pub(super) fn query(name: &str) -> Option<Vec<String>> {
    let text = CString::new(name).ok()?;

    let mut reply = vec![0; u16::MAX.into()];
    // SAFETY: `text` is NUL-terminated, and `reply` is as long as the length we pass.
    let len = unsafe {
        res_search(
            text.as_ptr(),
            CLASS_INTERNET,
            TYPE_SRV.into(),
            reply.as_mut_ptr(),
            u16::MAX.into(),
        )
    };

    reply.truncate(usize::try_from(len).unwrap_or(0));
    parse_targets(&reply).filter(|targets| !targets.is_empty())
}

/// Extracts each SRV target from a DNS response as `host:port`.
///
/// Returns `None` if the DNS response is malformed.
fn parse_targets(message: &[u8]) -> Option<Vec<String>> {
    let mut counts = message.get(4..8)?;
    let question_count = counts.get_u16();
    let answer_count = counts.get_u16();

    let mut rest = message.get(HEADER_LEN..)?;
    for _ in 0..question_count {
        let (_, after_name) = parse_name(message, rest)?;
        rest = after_name.get(QUESTION_TAIL_LEN..)?;
    }

    let mut all = Vec::new();
    for _ in 0..answer_count {
        // A record's header starts with its type, and ends with the length of its data.
        let (_, after_name) = parse_name(message, rest)?;
        let (header, after_header) = after_name.split_at_checked(RECORD_HEADER_LEN)?;
        let data_len = (&header[8..]).get_u16();
        let (data, next) = after_header.split_at_checked(data_len.into())?;
        rest = next;
        if header[..2] != TYPE_SRV.to_be_bytes() {
            continue;
        }

        // The data holds the priority, weight, port and target.
        let port = data.get(4..6)?.get_u16();
        let (host, _) = parse_name(message, data.get(6..)?)?;
        if !host.is_empty() {
            all.push(format!("{host}:{port}"));
        }
    }

    all.sort();
    all.dedup();
    Some(all)
}

/// Parses the name at the start of `input`, following compression pointers into `message`. Also
/// returns the bytes that follow the name.
fn parse_name<'a>(message: &'a [u8], mut input: &'a [u8]) -> Option<(String, &'a [u8])> {
    const POINTER_FLAG: u8 = 0xc0;

    let mut labels = Vec::new();
    let mut after_first_pointer = None;
    for _ in 0..STEPS_MAX {
        match input.try_get_u8().ok()? {
            0 => return Some((labels.join("."), after_first_pointer.unwrap_or(input))),
            high @ POINTER_FLAG.. => {
                let low = input.try_get_u8().ok()?;
                let offset = u16::from_be_bytes([high & !POINTER_FLAG, low]);
                after_first_pointer.get_or_insert(input);
                input = message.get(offset.into()..)?;
            }
            len => {
                let label = input.split_off(..usize::from(len))?;
                labels.push(str::from_utf8(label).ok()?);
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    const ANSWER: &[u8] = b"id\x81\x80\0\x01\0\x01\0\0\0\0\x02_h\x04test\0\0\x21\0\x01\
        \xc0\x0c\0\x21\0\x01\0\0\0\0\0\x0b\0\0\0\0\x1c\xe8\x02n1\xc0\x0f";

    #[test]
    fn compressed_names_are_read_and_damaged_answers_are_safe() {
        assert_eq!(parse_targets(ANSWER).unwrap(), ["n1.test:7400"]);
        for at in 0..ANSWER.len() {
            assert_eq!(parse_targets(&ANSWER[..at]), None);
            for byte in 0..=u8::MAX {
                parse_targets(&[&ANSWER[..at], &[byte], &ANSWER[at + 1..]].concat());
            }
        }
    }
}
