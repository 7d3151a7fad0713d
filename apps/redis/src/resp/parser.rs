//! Splits a connection's input into commands. The errors match those of Redis.

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use super::{inline, read, write};

const LINE_MAX: usize = 64 << 10;

/// Valkey checks line endings, unlike Redis, and would close the connection that all of a node's
/// clients share.
const BAD_LINE_END: &str = "invalid CRLF in request";

/// Remembers its progress through an incomplete command, so that input is only examined once.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
pub(crate) struct Parser {
    examined: usize,
    arguments_missing: i64,
}

impl Parser {
    /// Removes the next complete command from `input`, as a non-empty array of strings.
    pub(crate) fn next_command(
        &mut self,
        input: &mut BytesMut,
        len_max: usize,
    ) -> Result<Option<Bytes>, String> {
        while let Some(&first) = input.first() {
            let command = if first == b'*' {
                let Some(len) = self.array_len(input, len_max)? else {
                    break;
                };
                input.split_to(len).freeze()
            } else {
                let Some(end) = find_delimiter(input, b'\n', "inline request", len_max)? else {
                    break;
                };
                let line = input.split_to(end + 1);
                if inline::is_from_browser(&line) {
                    return Err("this port does not speak HTTP or TLS".to_owned());
                }
                let words = inline::split(&line).ok_or("unbalanced quotes in request")?;
                write::array(&words.iter().map(Vec::as_slice).collect::<Vec<_>>()).into()
            };
            // Skip empty and null arrays.
            if !matches!(command[1], b'0' | b'-') {
                return Ok(Some(command));
            }
        }
        Ok(None)
    }

    /// Returns the length of the array at the start of `input`, if it's complete.
    pub(super) fn array_len(
        &mut self,
        input: &[u8],
        len_max: usize,
    ) -> Result<Option<usize>, String> {
        if self.examined == 0 {
            let Some(end) = line_len(input, "mbulk count string")? else {
                return Ok(None);
            };
            let (count, _) = read::header(input)
                .filter(|(count, _)| input[0] == b'*' && *count <= i32::MAX.into())
                .ok_or("invalid multibulk length")?;
            self.examined = end;
            self.arguments_missing = count;
        }

        while self.arguments_missing > 0 {
            let rest = &input[self.examined..];
            let Some(start) = line_len(rest, "bulk count string")? else {
                return Ok(None);
            };
            if rest[0] != b'$' {
                return Err(format!("expected '$', got '{}'", char::from(rest[0])));
            }

            let len = read::header(rest).and_then(|(len, _)| usize::try_from(len).ok());
            let end = len
                .map(|len| len.saturating_add(self.examined + start + 2))
                .filter(|end| *end <= len_max)
                .ok_or("invalid bulk length")?;
            if end > input.len() {
                return Ok(None);
            }
            if input[end - 2..end] != *b"\r\n" {
                return Err(BAD_LINE_END.to_owned());
            }

            self.examined = end;
            self.arguments_missing -= 1;
        }
        Ok(Some(std::mem::take(self).examined))
    }
}

#[inline]
fn line_len(input: &[u8], name: &str) -> Result<Option<usize>, String> {
    match input {
        [b'$' | b'*', b'0'..=b'9', b'\r', b'\n', ..] => Ok(Some(4)),
        [b'$' | b'*', b'0'..=b'9', b'0'..=b'9', b'\r', b'\n', ..] => Ok(Some(5)),
        _ => line_len_slow(input, name),
    }
}

fn line_len_slow(input: &[u8], name: &str) -> Result<Option<usize>, String> {
    let Some(end) = find_delimiter(input, b'\r', name, LINE_MAX)? else {
        return Ok(None);
    };
    match input.get(end + 1) {
        Some(b'\n') => Ok(Some(end + 2)),
        Some(_) => Err(BAD_LINE_END.to_owned()),
        None => Ok(None),
    }
}

/// Returns the offset of the first `delimiter`, or fails if it isn't within the limit on lines.
fn find_delimiter(
    input: &[u8],
    delimiter: u8,
    name: &str,
    len_max: usize,
) -> Result<Option<usize>, String> {
    let len_max = len_max.min(LINE_MAX);
    match input
        .iter()
        .take(len_max)
        .position(|byte| *byte == delimiter)
    {
        None if input.len() >= len_max => Err(format!("too big {name}")),
        found => Ok(found),
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::resp::Command;

    /// A stream's commands, and the error that ended it.
    type Parsed = (Vec<Bytes>, Option<String>);

    /// Parses `stream` in pieces of these lengths, asserting that the leftover input stays bounded.
    fn parse(mut stream: &[u8], piece_lens: &[usize], len_max: usize) -> Parsed {
        let mut parser = Parser::default();
        let mut input = BytesMut::new();
        let mut commands = Vec::new();
        for len in piece_lens.iter().cycle() {
            let Some(piece @ [_, ..]) = stream.split_off(..stream.len().min(*len)) else {
                break;
            };
            input.extend_from_slice(piece);
            let capacity = input.capacity();
            loop {
                match parser.next_command(&mut input, len_max) {
                    Ok(Some(command)) => commands.push(command),
                    Ok(None) => break,
                    Err(error) => return (commands, Some(error)),
                }
            }
            assert!(
                input.len() <= len_max + LINE_MAX,
                "{} bytes wait",
                input.len()
            );
            assert!(
                input.capacity() <= capacity,
                "an announced length reserves no memory"
            );
        }
        (commands, None)
    }

    fn encode(words: &[Vec<u8>]) -> Vec<u8> {
        write::array(&words.iter().map(Vec::as_slice).collect::<Vec<_>>())
    }

    /// Arguments whose lengths have one to three digits.
    fn words() -> impl Strategy<Value = Vec<Vec<u8>>> {
        vec(
            prop_oneof![vec(any::<u8>(), 0..12), vec(any::<u8>(), 90..110)],
            1..12,
        )
    }

    /// Input that gets deep into the parser: commands, syntax fragments and noise.
    fn hostile() -> impl Strategy<Value = Vec<u8>> {
        let fragments = [
            "*",
            "$",
            "\r\n",
            "\r",
            "\n",
            " ",
            "\"",
            "'",
            "\\",
            "\\x4",
            "-",
            "0",
            "1",
            "12",
            "get",
            "*0\r\n",
            "*-1\r\n",
            "*1\r\n",
            "*2147483647\r\n",
            "$0\r\n\r\n",
            "$3\r\nset\r\n",
            "$-1\r\n",
            "$9223372036854775807\r\n",
        ];
        let piece = prop_oneof![
            8 => proptest::sample::select(fragments.to_vec()).prop_map(Vec::from),
            2 => words().prop_map(|words| encode(&words)),
            1 => vec(any::<u8>(), 1..5),
        ];
        vec(piece, 0..24).prop_map(|pieces| pieces.concat())
    }

    fn piece_lens() -> impl Strategy<Value = Vec<usize>> {
        vec(prop_oneof![1..4_usize, 1..300_usize], 1..8)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(prerequisites::sample_size(2000, 100)))]

        #[test]
        fn any_bytes_give_only_well_formed_commands(
            stream in prop_oneof![hostile(), vec(any::<u8>(), 0..200)],
        ) {
            for bytes in parse(&stream, &[usize::MAX], 1 << 20).0 {
                // Nodes run this check on every command, and would reject the whole request.
                let len = Parser::default().array_len(&bytes, usize::MAX);
                prop_assert_eq!(len, Ok(Some(bytes.len())));
                prop_assert_eq!(&write::array(&Vec::from_iter(read::strings(&bytes))), &bytes);
                if let Ok(command) = Command::new(bytes) {
                    prop_assert_eq!(command.arguments().count(), command.len());
                }
            }
        }

        #[test]
        fn a_damaged_command_passes_only_in_its_canonical_form(
            words in words(),
            at: prop::sample::Index,
            byte: u8,
        ) {
            let mut stream = encode(&words);
            *at.get_mut(&mut stream) = byte;
            for bytes in parse(&stream, &[usize::MAX], 1 << 20).0 {
                prop_assert_eq!(write::array(&Vec::from_iter(read::strings(&bytes))), bytes);
            }
        }

        #[test]
        fn any_split_of_a_stream_gives_the_same_result(
            stream in hostile(),
            lens in piece_lens(),
            len_max in 1..2000_usize,
        ) {
            prop_assert_eq!(parse(&stream, &lens, len_max), parse(&stream, &[usize::MAX], len_max));
        }

        #[test]
        fn encoded_and_inline_commands_come_back_unchanged(
            commands in vec((words(), any::<bool>()), 0..5),
            lens in piece_lens(),
        ) {
            let quote = |word: &Vec<u8>| {
                let escaped: String = word.iter().map(|byte| format!("\\x{byte:02x}")).collect();
                format!("\"{escaped}\" ")
            };
            let inline = |words: &[Vec<u8>]| {
                (words.iter().map(quote).collect::<String>() + "\r\n").into_bytes()
            };
            let stream = commands.iter().flat_map(|(words, is_inline)| {
                if *is_inline { inline(words) } else { encode(words) }
            });
            let expected = commands.iter().map(|(words, _)| encode(words).into()).collect();
            prop_assert_eq!(parse(&stream.collect::<Vec<_>>(), &lens, 1 << 20), (expected, None));
        }

        #[test]
        fn a_command_may_fill_the_limit_but_not_exceed_it(words in words(), lens in piece_lens()) {
            let command = encode(&words);
            let fits = parse(&command, &lens, command.len());
            prop_assert_eq!(fits, (vec![command.clone().into()], None));

            let exceeds = parse(&command, &lens, command.len() - 1);
            prop_assert_eq!(exceeds, (vec![], Some("invalid bulk length".into())));
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(prerequisites::sample_size(8, 1)))]

        #[test]
        fn an_endless_stream_does_not_pile_up(
            start in hostile(),
            again in hostile(),
            filler: u8,
            len_max in 1..2000_usize,
        ) {
            // `parse` asserts the bound. The short starts stop inside each kind of line.
            for start in [&start[..], b"", b"*", b"*1\r\n$", b"*2147483647\r\n"] {
                let repeated = [&again[..], &[filler], b"$0\r\n\r\n"];
                for again in repeated.into_iter().filter(|again| !again.is_empty()) {
                    let stream = [start, &again.repeat(2 * LINE_MAX / again.len())].concat();
                    parse(&stream, &[8000], len_max);
                }
            }
        }
    }
}
