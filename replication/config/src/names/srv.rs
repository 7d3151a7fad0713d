//! SRV records (RFC 2782), which the standard library cannot look up.
//!
//! The query goes through the resolver of the C library, so it uses the same name servers and
//! search domains as look-ups of host names.

use std::ffi::{CString, c_char, c_int};

use bytes::Buf as _;

const CLASS_INTERNET: c_int = 1;
const TYPE_SRV: u16 = 33;
/// Maximum number of labels and compression pointers in a DNS name. The limit stops loops of
/// pointers.
const STEPS_MAX: usize = 128;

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

/// Whether a name is that of SRV records, such as `_hovercraft._udp.example.com`.
pub(crate) fn is_service(name: &str) -> bool {
    name.starts_with('_')
}

/// Asks the system's resolver for the targets of the SRV records of `name`, without a time limit.
pub(super) fn ask(name: &str) -> Result<Vec<String>, String> {
    let failed = || "the system has found none".to_owned();
    let text = CString::new(name).map_err(|_| failed())?;
    let mut reply = vec![0; u16::MAX.into()];
    // SAFETY: the name ends with a zero byte, and the call writes at most the stated length to
    // `reply`.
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
    targets(&reply)
        .filter(|targets| !targets.is_empty())
        .ok_or_else(failed)
}

fn targets(message: &[u8]) -> Option<Vec<String>> {
    let mut counts = message.get(4..8)?;
    let mut rest = message.get(12..)?;
    for _question in 0..counts.get_u16() {
        rest = name(message, rest)?.1.get(4..)?;
    }
    let mut all = Vec::new();
    for _answer in 0..counts.get_u16() {
        let (head, after) = name(message, rest)?.1.split_at_checked(10)?;
        let (data, after) = after.split_at_checked((&head[8..]).get_u16().into())?;
        rest = after;
        if head[..2] == TYPE_SRV.to_be_bytes() {
            let port = data.get(4..6)?.get_u16();
            let (host, _) = name(message, data.get(6..)?)?;
            all.extend((!host.is_empty()).then(|| format!("{host}:{port}")));
        }
    }
    all.sort();
    all.dedup();
    Some(all)
}

/// Parses the DNS name at the start of `at`, following compression pointers into `message`. Returns
/// the name and the bytes after it.
fn name<'a>(message: &'a [u8], mut at: &'a [u8]) -> Option<(String, &'a [u8])> {
    let mut labels = Vec::new();
    let mut after = None;
    for _ in 0..STEPS_MAX {
        match at.try_get_u8().ok()? {
            0 => return Some((labels.join("."), after.unwrap_or(at))),
            high @ 0xc0.. => {
                let offset = u16::from_be_bytes([high & 0x3f, at.try_get_u8().ok()?]);
                after.get_or_insert(at);
                at = message.get(offset.into()..)?;
            }
            len => labels.push(str::from_utf8(at.split_off(..usize::from(len))?).ok()?),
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
        assert_eq!(targets(ANSWER).unwrap(), ["n1.test:7400"]);
        for at in 0..ANSWER.len() {
            assert_eq!(targets(&ANSWER[..at]), None);
            for byte in 0..=u8::MAX {
                targets(&[&ANSWER[..at], &[byte], &ANSWER[at + 1..]].concat());
            }
        }
    }
}
