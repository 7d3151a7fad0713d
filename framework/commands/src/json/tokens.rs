//! Splits JSON into tokens, once `serde_json` has found it valid.

use std::borrow::Cow;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use hovercraft_core::service::NESTING_MAX;

use super::ParseError;

/// A position in valid JSON. Commas and colons are skipped, because they carry no information.
#[derive(Clone, Copy)]
pub(super) struct Tokens<'a> {
    /// Starts at the next token.
    rest: &'a str,
    open_brackets: usize,
}

impl<'a> Tokens<'a> {
    #[inline]
    pub(super) fn new(json: &'a str) -> Self {
        Self {
            rest: json.trim_ascii_start(),
            open_brackets: 0,
        }
    }

    /// Returns the first byte of the next token, or 0 at the end.
    #[inline]
    pub(super) fn peek(&self) -> u8 {
        self.rest.bytes().next().unwrap_or(0)
    }

    #[inline]
    pub(super) fn is_at(&self, other: Self) -> bool {
        self.rest.len() == other.rest.len()
    }

    /// Whether the current array or object has no more values.
    #[inline]
    pub(super) fn is_at_close(&self) -> bool {
        matches!(self.peek(), b']' | b'}' | 0)
    }

    /// Returns the next token, which includes the quotes of a string.
    #[inline]
    pub(super) fn take(&mut self) -> &'a str {
        let is_separator = |byte: u8| matches!(byte, b',' | b':') || byte.is_ascii_whitespace();
        let len = match self.peek() {
            b'[' | b'{' => {
                self.open_brackets += 1;
                1
            }
            b']' | b'}' => {
                self.open_brackets -= 1;
                1
            }
            b'"' => string_len(self.rest),
            _ => {
                let is_inside = |byte: &u8| !is_separator(*byte) && !matches!(byte, b']' | b'}');
                self.rest.bytes().take_while(is_inside).count()
            }
        };

        let (token, rest) = self.rest.split_at(len);
        self.rest = &rest[rest.bytes().take_while(|byte| is_separator(*byte)).count()..];
        token
    }

    /// Skips what is left of the value that began at `start`.
    #[inline]
    pub(super) fn finish_value(&mut self, start: Self) {
        while self.open_brackets > start.open_brackets || (self.is_at(start) && !self.is_at_close())
        {
            self.take();
        }
    }

    /// Whether the next value is `{"Some": null}`, or that in more such objects.
    #[inline]
    pub(super) fn is_wrapped_null(mut self) -> bool {
        let mut wrappers = 0;
        while self.peek() == b'{' && wrappers <= NESTING_MAX {
            self.take();
            if self.take() != r#""Some""# {
                return false;
            }
            wrappers += 1;
        }
        wrappers > 0 && self.take() == "null" && (0..wrappers).all(|_| self.take() == "}")
    }

    /// Hashes the next value, ignoring spaces, the choice of escapes and the order of members.
    #[inline]
    pub(super) fn hash_value(mut self) -> Result<u64, ParseError> {
        let hasher = BuildHasherDefault::<DefaultHasher>::new();
        let mut open: Vec<Vec<u64>> = Vec::new();
        loop {
            let first = self.peek();
            let token = self.take();
            let hash = match first {
                b'[' | b'{' => {
                    open.push(Vec::new());
                    continue;
                }
                b']' | b'}' => {
                    let mut parts = open.pop().unwrap_or_default();
                    if first == b'}' {
                        parts.as_chunks_mut::<2>().0.sort_unstable();
                    }
                    hasher.hash_one((first, parts))
                }
                b'"' => hasher.hash_one((first, unquote(token)?)),
                _ => hasher.hash_one((first, token)),
            };
            match open.last_mut() {
                Some(parts) => parts.push(hash),
                None => return Ok(hash),
            }
        }
    }
}

/// Returns the length of the string at the start of `json`, with its quotes.
#[inline]
fn string_len(json: &str) -> usize {
    let mut len = 1;
    while let Some(offset) = json[len..].find('"') {
        let before = json[len..len + offset].bytes().rev();
        len += offset + 1;
        if before.take_while(|byte| *byte == b'\\').count() % 2 == 0 {
            break;
        }
    }
    len
}

/// Returns the value of a string token. Fails on an escape for half of a surrogate pair.
#[inline]
pub(super) fn unquote(token: &str) -> Result<Cow<'_, str>, ParseError> {
    if let Some(text) = token.strip_prefix('"').and_then(|it| it.strip_suffix('"'))
        && !text.as_bytes().contains(&b'\\')
    {
        return Ok(text.into());
    }
    serde_json::from_str(token).map(Cow::Owned).map_err(|_| {
        ParseError::new(r"the string has a \u escape for only half of a surrogate pair")
    })
}
