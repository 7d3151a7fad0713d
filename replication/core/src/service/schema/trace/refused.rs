//! The error of the tracing deserializer: [`Refused`].

use std::fmt;

/// The error that ends one trial deserialization (a pass). It keeps only the name of a missing
/// field.
#[derive(Debug, thiserror::Error)]
#[error("a made-up value was refused")]
pub(super) struct Refused(Option<&'static str>);

impl Refused {
    pub(super) const VALUE: Self = Self(None);

    /// Name of the field that a struct has reported as missing, because it has no default. `None`
    /// for other errors.
    pub(super) fn missing(&self) -> Option<&'static str> {
        self.0
    }
}

impl serde::de::Error for Refused {
    fn custom<T: fmt::Display>(_: T) -> Self {
        Self::VALUE
    }

    fn missing_field(field: &'static str) -> Self {
        Self(Some(field))
    }
}
