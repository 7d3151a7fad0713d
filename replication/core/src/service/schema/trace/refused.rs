use std::fmt;

/// The error that ends a pass. It only keeps the name of a missing field.
#[derive(Debug, thiserror::Error)]
#[error("a sample value was rejected")]
pub(super) struct Refused(Option<&'static str>);

impl Refused {
    pub(super) const VALUE: Self = Self(None);

    /// Returns the field that was reported missing, which therefore has no default.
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
