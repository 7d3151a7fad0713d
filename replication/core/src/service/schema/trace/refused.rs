use std::fmt;

/// The error that ends a pass. Holds the name of the missing field, if that was the cause.
#[derive(Debug, thiserror::Error)]
#[error("a sample value was rejected")]
pub(super) struct Refused(Option<&'static str>);

impl Refused {
    pub(super) const VALUE: Self = Self(None);

    pub(super) fn missing_field_name(&self) -> Option<&'static str> {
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
