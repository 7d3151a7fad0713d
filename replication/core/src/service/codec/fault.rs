//! Why a value can't be encoded, and what its author can do about it.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{EMPTY_ITEMS_MAX, NESTING_MAX};

/// Boxed, so that the encoder's results fit in a register.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(transparent)]
pub struct EncodeError(Box<Fault>);

/// Replicas cache the fault of a reply, so the order of the variants is part of the format.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum Fault {
    #[error("it is nested deeper than {NESTING_MAX} levels")]
    TooDeep,
    #[error("it has over {EMPTY_ITEMS_MAX} list items without any data. Send their count instead")]
    TooManyEmptyItems,
    #[error("a list or map doesn't state its length. Collect its items before serializing them")]
    UnknownLength,
    #[error(
        "`#[serde(skip_serializing_if)]` leaves out the field `{0}`, so the value could not be \
         read back. Remove the attribute, which needs no new `VERSION`"
    )]
    OmittedField(String),
    #[error(
        "`{place}` is where its type starts to write other fields than it reads ({written} \
         instead of {read}). Remove `#[serde(skip_serializing_if)]` or `skip_serializing`, and \
         replace `skip_deserializing` with `skip`"
    )]
    OtherFields {
        place: String,
        written: usize,
        read: usize,
    },
    #[error(
        "the variant `{written}` would be read back as {read}, because serde counts a skipped \
         variant only when it writes. Move the variants with `#[serde(skip)]` or \
         `skip_deserializing` to the end of the enum, which needs no new `VERSION`"
    )]
    ShiftedVariant { written: String, read: String },
    #[error(
        "the variant `{0}` is written, but could not be read back. Don't use it, or \
         move it to the end, remove its `#[serde(skip_deserializing)]` and raise `VERSION`"
    )]
    UnreadableVariant(String),
    #[error(
        "the variant `{0}` is never written. Remove `#[serde(skip)]` or `skip_serializing` from it"
    )]
    UnwritableVariant(String),
    /// An error from the type's own `Serialize` implementation.
    #[error("{0}")]
    Custom(String),
}

impl EncodeError {
    pub(crate) fn fault(&self) -> &Fault {
        &self.0
    }
}

impl From<Fault> for EncodeError {
    #[cold]
    fn from(fault: Fault) -> Self {
        Self(Box::new(fault))
    }
}

impl serde::ser::Error for EncodeError {
    #[cold]
    fn custom<T: fmt::Display>(message: T) -> Self {
        let message = message.to_string();
        // This is how derived implementations report a skipped variant.
        let variant = message
            .strip_prefix("the enum variant ")
            .and_then(|rest| rest.strip_suffix(" cannot be serialized"));
        match variant {
            Some(variant) => Fault::UnwritableVariant(variant.to_owned()).into(),
            None => Fault::Custom(message).into(),
        }
    }
}
