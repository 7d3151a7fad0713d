//! Conversions between RESP and JSON values.

use hovercraft_commands::audit::hex;
use hovercraft_commands::output::from_hex;
use serde_json::{Value, json};

use crate::resp::read;

/// Scripts can nest a reply deeply enough to overflow the stack.
const DEPTH_MAX: usize = 100;

pub(super) fn from_bytes(bytes: &[u8]) -> Value {
    str::from_utf8(bytes).map_or_else(|_| hex(bytes), Value::from)
}

pub(super) fn to_bytes(value: &Value) -> Result<Vec<u8>, String> {
    let bytes = match value {
        Value::String(text) => Some(text.clone().into_bytes()),
        Value::Number(number) => Some(number.to_string().into_bytes()),
        Value::Object(fields) if fields.len() == 1 => value["hex"]
            .as_str()
            .and_then(|digits| from_hex(digits).ok()),
        _ => None,
    };
    bytes.ok_or_else(|| {
        format!(r#"the argument {value} is not a string, a number, or like {{"hex": "00ff"}}"#)
    })
}

/// Converts consecutive RESP2 or RESP3 replies. Returns `None` if one is malformed or too deep.
pub(super) fn parse_replies(mut output: &[u8]) -> Option<Vec<Value>> {
    let mut replies = Vec::new();
    while !output.is_empty() {
        replies.push(parse_reply(&mut output, 0)?);
    }
    Some(replies)
}

fn parse_reply(rest: &mut &[u8], depth: usize) -> Option<Value> {
    if depth > DEPTH_MAX {
        return None;
    }
    let line = rest.split_off(..memchr::memchr(b'\n', rest)? + 1)?;
    if read::is_null(line) {
        return Some(Value::Null);
    }

    let [tag, text @ .., b'\r', b'\n'] = line else {
        return None;
    };
    let count = || usize::try_from(read::number(text)?).ok();
    Some(match tag {
        // As in RESP2, floats and big numbers stay strings so that no digits are lost.
        b'+' | b',' | b'(' => from_bytes(text),
        b'-' => json!({ "error": from_bytes(text) }),
        b':' => read::number(text)?.into(),
        b'#' => (text == b"t").into(),
        b'$' | b'=' => from_bytes(rest.split_off(..count()? + 2)?.strip_suffix(b"\r\n")?),
        b'*' | b'~' | b'>' => (0..count()?)
            .map(|_| parse_reply(rest, depth + 1))
            .collect::<Option<_>>()?,
        // Map keys needn't be strings, so use RESP2's flat array.
        b'%' => (0..count()?.checked_mul(2)?)
            .map(|_| parse_reply(rest, depth + 1))
            .collect::<Option<_>>()?,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_of_both_protocols_become_json() {
        let output =
            b"+OK\r\n-ERR no\r\n:9223372036854775807\r\n$-1\r\n*2\r\n$3\r\na\r\n\r\n$1\r\n\xff\r\n\
                       %1\r\n+k\r\n,1.5\r\n#t\r\n_\r\n";
        let expected = json!([
            "OK",
            { "error": "ERR no" },
            i64::MAX,
            null,
            ["a\r\n", { "hex": "ff" }],
            ["k", "1.5"],
            true,
            null,
        ]);
        assert_eq!(Value::from(parse_replies(output).unwrap()), expected);
    }

    #[test]
    fn a_malformed_or_deep_reply_has_no_json_form() {
        let deep = [b"*1\r\n".repeat(100_000), b":1\r\n".to_vec()].concat();
        for output in [
            &b"+OK"[..],
            b"$5\r\nab\r\n",
            b"*9223372036854775807\r\n",
            b"$-2\r\n",
            b"\n",
            &deep,
        ] {
            assert_eq!(parse_replies(output), None);
        }
    }
}
