//! Why bytes are not a value of some type. Postcard's own errors print only a variant's name.

use std::convert::Infallible;
use std::fmt::Display;

use postcard::{DecodeError, DeserializerError, UnexpectedEnd};

use super::NESTING_MAX;

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum Malformed {
    #[error("they end in the middle of a value")]
    Truncated,
    #[error("they have a number that is too large for its type")]
    Number,
    #[error("they have a bool or an option that is neither 0 nor 1")]
    Flag,
    #[error("they have invalid text")]
    Text,
    #[error("the type needs a self-describing encoding")]
    NeedsTags,
    /// The type's own message is dropped, so that an error is one byte and never allocates.
    #[error("they have an unknown variant, or a value that a type refuses")]
    Refused,
    #[error("they are nested deeper than {NESTING_MAX} levels")]
    TooDeep,
    #[error("they claim more items than they hold")]
    TooManyItems,
    #[error("they have fields of a later version that are out of order, unknown or too long")]
    Section,
    /// A marked field has no section. The struct around it catches this, and uses the default.
    #[error("they are missing a field that has no default")]
    Absent,
}

impl From<DeserializerError<UnexpectedEnd, Infallible>> for Malformed {
    #[inline]
    fn from(error: DeserializerError<UnexpectedEnd, Infallible>) -> Self {
        use DeserializerError::{
            Decode, UnsupportedDeserAny, UnsupportedDeserIdent, UnsupportedDeserIgnoredAny,
        };
        match error {
            Decode(DecodeError::Pop(_)) => Self::Truncated,
            Decode(DecodeError::BadVarint) => Self::Number,
            Decode(DecodeError::BadBool | DecodeError::BadOption) => Self::Flag,
            Decode(DecodeError::BadUtf8 | DecodeError::BadChar) => Self::Text,
            UnsupportedDeserAny | UnsupportedDeserIdent | UnsupportedDeserIgnoredAny => {
                Self::NeedsTags
            }
            _ => Self::Refused,
        }
    }
}

impl serde::de::Error for Malformed {
    #[inline]
    fn custom<T: Display>(_: T) -> Self {
        Self::Refused
    }
}
