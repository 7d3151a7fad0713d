//! The JSON form of a service's values, for `call`, `http` and `cluster log`. The core writes it.
//!
//! Values look as they do with `serde_json`, except where that would lose or refuse them:
//!
//! | Value | JSON |
//! |---|---|
//! | NaN and the infinities | `"NaN"`, `"Infinity"`, `"-Infinity"` |
//! | `Some` of something that is written as `null` | `{"Some": null}` |
//! | A map with a key that isn't a string, number or boolean | `[[key, value], …]` |
//!
//! `serde_json` checks the syntax, and handles escapes and the formatting of numbers. Its
//! `Deserializer` can't read these forms, because it has no way to look at the next token. It also
//! rounds floats wrongly without its `float_roundtrip` feature, and enabling that would change the
//! results of every service that parses JSON itself, so replicas could diverge during an upgrade.
//!
//! The per-call code is generic or `#[inline]`, so that it's compiled with the service. The release
//! profile doesn't optimize this crate.

mod error;
mod names;
mod read;
#[cfg(test)]
mod tests;
mod tokens;

use hovercraft_config::text;
pub use hovercraft_core::service::json::{NON_FINITE, to_json};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;

pub use self::error::ParseError;
pub use self::names::{Aliases, schema_of};
use self::read::Reader;

/// A request as text, with what is needed to read it.
#[derive(Clone, Copy, Debug)]
pub struct Input<'a> {
    /// JSON, or a string without its quotes.
    pub text: &'a [u8],
    /// The names that the request's type accepts.
    pub aliases: &'a Aliases,
    /// Reading stops as soon as the encoded request is certain to exceed this many bytes. Small
    /// JSON can stand for a huge value, such as `[{}, {}, …]` for a list of structs with defaults.
    pub size_max: usize,
}

impl Input<'_> {
    /// Reads the value. Unknown fields, duplicate keys and numbers that don't fit are errors.
    ///
    /// Falls back to a bare string, so that `Show` and `hello` need no quotes.
    pub fn read<T: DeserializeOwned>(self) -> Result<T, ParseError> {
        let text = text::decode(self.text).map_err(ParseError::new)?;
        let json_error = match serde_json::from_str::<IgnoredAny>(text) {
            Ok(_) => {
                let mut reader = Reader::new(text, self.aliases, self.size_max);
                match T::deserialize(&mut reader) {
                    // Even valid JSON, such as a number, may be meant as a string.
                    Err(error) if reader.is_at_start_of(text) => Some(error),
                    result => return result,
                }
            }
            Err(error) if text.trim_start().starts_with(['{', '[', '"']) => {
                Some(ParseError::new(error))
            }
            Err(_) => None,
        };

        let read_string = |string: &str| {
            let quoted = Value::from(string).to_string();
            T::deserialize(&mut Reader::new(&quoted, self.aliases, self.size_max))
        };
        // A string keeps its outer spaces, but they don't spoil the name of a variant.
        read_string(text.trim_end_matches(['\r', '\n']))
            .or_else(|_| read_string(text.trim()))
            // Report the error for the form that the user most likely meant.
            .map_err(|error| json_error.unwrap_or(error))
    }
}
