//! Encoding of RESP values.

use std::fmt::Display;

pub(crate) const OK: &[u8] = b"+OK\r\n";
pub(crate) const DEBUG_DENIED: &str = "ERR DEBUG command not allowed. It needs a front end with \
                                       --enable-debug-command, and an operator key";
pub(crate) const TOO_LONG: &str =
    "ERR not executed: the reply would be too long; request less at a time";

pub(crate) fn error(message: impl Display) -> Vec<u8> {
    format!("-{}\r\n", message.to_string().replace(['\r', '\n'], " ")).into_bytes()
}

pub(crate) fn integer(value: impl Display) -> Vec<u8> {
    format!(":{value}\r\n").into_bytes()
}

pub(crate) fn bulk(string: &[u8]) -> Vec<u8> {
    [format!("${}\r\n", string.len()).as_bytes(), string, b"\r\n"].concat()
}

pub(crate) fn verbatim(text: &str, resp3: bool) -> Vec<u8> {
    if resp3 {
        format!("={}\r\ntxt:{text}\r\n", text.len() + 4).into_bytes()
    } else {
        bulk(text.as_bytes())
    }
}

pub(crate) fn null(resp3: bool) -> Vec<u8> {
    if resp3 { "_\r\n" } else { "$-1\r\n" }.into()
}

pub(crate) fn null_array(resp3: bool) -> Vec<u8> {
    if resp3 { "_\r\n" } else { "*-1\r\n" }.into()
}

pub(crate) fn push_tag(resp3: bool) -> u8 {
    if resp3 { b'>' } else { b'*' }
}

/// The values must already be encoded. RESP2 uses a flat array.
pub(crate) fn map(fields: &[(&str, Vec<u8>)], resp3: bool) -> Vec<u8> {
    let head = if resp3 {
        format!("%{}\r\n", fields.len())
    } else {
        format!("*{}\r\n", 2 * fields.len())
    };
    let pairs = fields
        .iter()
        .flat_map(|(name, value)| [&bulk(name.as_bytes())[..], value].concat());
    head.bytes().chain(pairs).collect()
}

pub(crate) fn array(strings: &[&[u8]]) -> Vec<u8> {
    use std::io::Write as _;

    let mut out = Vec::with_capacity(strings.iter().map(|string| string.len() + 16).sum());
    _ = write!(out, "*{}\r\n", strings.len());
    for string in strings {
        _ = write!(out, "${}\r\n", string.len());
        out.extend_from_slice(string);
        out.extend_from_slice(b"\r\n");
    }
    out
}
