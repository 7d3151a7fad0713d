use std::fmt;

use hovercraft_config::text::escape;
use serde::de::{self, Expected, Unexpected};

/// Why a request couldn't be read, such as `to[3].zip: invalid type: string "7", expected u32`.
///
/// The user's text in it is already escaped.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ParseError(Box<Details>);

#[derive(Clone, PartialEq, Eq, Debug)]
struct Details {
    message: String,
    /// Steps such as `.zip` and `[3]`, innermost first.
    path: Vec<String>,
    is_too_large: bool,
}

impl ParseError {
    /// Creates an error whose `message` needs no escaping.
    pub(super) fn new(message: impl fmt::Display) -> Self {
        Self(Box::new(Details {
            message: message.to_string(),
            path: Vec::new(),
            is_too_large: false,
        }))
    }

    pub(super) fn too_large() -> Self {
        let mut error = Self::new("the request is too large");
        error.0.is_too_large = true;
        error
    }

    /// Returns whether the request exceeds [`size_max`](super::Input::size_max).
    pub fn is_too_large(&self) -> bool {
        self.0.is_too_large
    }

    pub(super) fn in_member(mut self, name: &str) -> Self {
        self.0.path.push(format!(".{}", escape(name)));
        self
    }

    pub(super) fn at(mut self, index: impl fmt::Display) -> Self {
        self.0.path.push(format!("[{index}]"));
        self
    }

    /// Makes the path relative to the contents of the outermost variant.
    pub(crate) fn within_variant(mut self) -> Self {
        self.0.path.pop();
        self
    }

    /// Makes the path relative to an item, by removing the argument's name and the index.
    pub(crate) fn within_list_argument(mut self) -> Self {
        self.0.path.truncate(self.0.path.len().saturating_sub(2));
        self
    }
}

impl fmt::Display for ParseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path: String = self.0.path.iter().rev().map(String::as_str).collect();
        if !path.is_empty() {
            write!(f, "{}: ", path.strip_prefix('.').unwrap_or(&path))?;
        }
        f.write_str(&self.0.message)
    }
}

impl std::error::Error for ParseError {}

impl de::Error for ParseError {
    fn custom<T: fmt::Display>(message: T) -> Self {
        Self::new(escape(message))
    }

    // `Unexpected` escapes a string itself, so these two bypass `custom`.
    fn invalid_type(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::new(format_args!("invalid type: {found}, expected {expected}"))
    }

    fn invalid_value(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::new(format_args!("invalid value: {found}, expected {expected}"))
    }
}
