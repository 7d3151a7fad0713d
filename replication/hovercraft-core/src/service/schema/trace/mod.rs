//! Finds the schema of a type by deserializing it again and again from made-up input.
//!
//! A type tells its deserializer what it expects next, so one *pass* shows the types along one
//! path. Each pass follows a *route* from the root to one part that is still unknown, and ends
//! there. Structs are entered by the name of a field, and maps by their value, so most routes need
//! no valid value at all.
//!
//! Only the elements of a tuple must be decoded in order. There a pass has to *make* a value. If a
//! type refuses it, as a UUID refuses one byte, the next pass tries another one (`samples`).
//!
//! The result depends only on the type, so every node finds the same schema.

mod deserializer;
mod samples;
mod tracer;

use serde::de::DeserializeOwned;

use super::Schema;
use crate::service::Message;
use tracer::{Goal, Tracer};

/// Finds the schema of `T` in postcard, and checks that postcard can carry `T`.
pub(super) fn binary<T: Message>() -> Result<Schema, String> {
    let mut tracer = explored::<T>(false);
    if let Some(place) = tracer.self_describing() {
        return Err(format!(
            "{place} needs an encoding that describes itself, which postcard is not. That is so with \
             `#[serde(tag)]`, `#[serde(untagged)]`, `#[serde(flatten)]` and `serde_json::Value`; use a plain enum or \
             struct instead"
        ));
    }
    let schema = tracer.schema();
    for (route, place) in tracer.routes() {
        for is_empty in [true, false] {
            let sample = tracer.pursue(&route, Goal::Sample { is_empty }, |at| T::deserialize(at));
            if let Some(fault) = sample.as_ref().and_then(round_trip_fault) {
                return Err(format!(
                    "a value with {place} cannot be read back after it was written ({fault}). Postcard needs every \
                     field and variant in both directions, so it cannot carry `#[serde(skip_serializing_if)]`, \
                     `skip_serializing` or `skip_deserializing`; remove the attribute"
                ));
            }
        }
    }
    Ok(schema)
}

/// Finds the schema of `T` in formats for people.
pub(super) fn text<T: DeserializeOwned>() -> Schema {
    explored::<T>(true).schema()
}

fn explored<T: DeserializeOwned>(is_text: bool) -> Tracer {
    let mut tracer = Tracer::new(is_text);
    tracer.explore(&|at| T::deserialize(at).map(drop));
    tracer
}

/// Returns why a value does not survive its encoding. Errors of the type's own code do not count,
/// because they may be due to the made-up value.
fn round_trip_fault<T: Message>(value: &T) -> Option<String> {
    use postcard::Error::{SerdeDeCustom, SerdeSerCustom};
    let rest = || postcard::take_from_bytes::<T>(&postcard::to_allocvec(value)?).map(|(_, rest)| rest.len());
    match std::panic::catch_unwind(std::panic::AssertUnwindSafe(rest)).ok()? {
        Ok(0) | Err(SerdeSerCustom | SerdeDeCustom) => None,
        Ok(rest) => Some(format!("{rest} bytes are left over")),
        Err(error) => Some(error.to_string()),
    }
}
