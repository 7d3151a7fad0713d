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
mod refused;
mod samples;
mod tracer;

use serde::de::DeserializeOwned;

use super::{Schema, ShapeId};
use crate::panics::catch;
use crate::service::Message;
use crate::service::codec::without_paths;
use crate::service::table::TableType;
use deserializer::At;
use tracer::{Goal, Tracer};

pub(super) use samples::TEXTS;
pub(super) use tracer::PANICS_MAX;

/// Finds the schema of `T` in the postcard encoding, and the types of the key-value tables that `T`
/// contains. Checks that postcard can encode and decode `T`. With `checks_tables` it also checks
/// the key and row types of those tables.
pub(super) fn binary<T: Message>(
    checks_tables: bool,
) -> Result<(Schema, Vec<(ShapeId, TableType)>), String> {
    let mut tracer = explored::<T>(false);
    if let Some((place, asker)) = tracer.self_describing() {
        let remedy = if asker.contains("serde::") || asker.contains("serde_core::") {
            "That is so with `#[serde(tag)]`, `#[serde(untagged)]` and `#[serde(flatten)]`; use a \
             plain enum or struct"
                .to_owned()
        } else {
            format!(
                "The type `{}` asks for it. Give the field a fixed form with `#[serde(with = \
                 \"…\")]`, such as `rust_decimal::serde::str` for a `Decimal`, or use another type",
                without_paths(asker)
            )
        };
        return Err(format!(
            "{place} needs an encoding that describes itself, which postcard is not. {remedy}"
        ));
    }
    let (schema, tables) = tracer.schema();
    for (id, table) in tables.iter().filter(|_| checks_tables) {
        table
            .check()
            .map_err(|why| format!("the table `{}` {why}", schema.place_of(*id)))?;
    }
    for (sample, place) in sampled::<T>(&mut tracer) {
        match catch(|| round_trip_fault(&sample)) {
            Ok(None) => {}
            Ok(Some(fault)) => {
                return Err(format!(
                    "a value with {place} cannot be read back after it was written ({fault}). \
                     Postcard needs every field and variant in both directions, so it cannot \
                     carry `#[serde(skip_serializing_if)]`, `skip_serializing` or \
                     `skip_deserializing`; remove the attribute"
                ));
            }
            Err(panic) => {
                return Err(format!(
                    "a made-up value with {place} panics when it is written and read back \
                     ({panic}). A type must be able to serialize all that it deserializes; let it \
                     refuse such a value with an error"
                ));
            }
        }
    }
    Ok((schema, tables))
}

/// Generates sample values of `T`: up to two for each position within the type, such as a field or
/// an enum variant. Each sample contains that position, and is paired with the position's name.
fn sampled<T: Message>(tracer: &mut Tracer) -> impl Iterator<Item = (T, String)> {
    let passes = tracer
        .routes()
        .into_iter()
        .flat_map(|route| [(route.clone(), true), (route, false)]);
    passes.filter_map(|((route, place), is_empty)| {
        let goal = Goal::Sample { is_empty };
        let sample = tracer.pursue(&route, goal, |tracer, way| {
            At::enter(tracer, way, |at| T::deserialize(at))
        })?;
        Some((sample, place))
    })
}

/// Finds the schema of `T` in human-readable formats, such as JSON.
pub(super) fn text<T: DeserializeOwned>() -> Schema {
    explored::<T>(true).schema().0
}

fn explored<T: DeserializeOwned>(is_text: bool) -> Tracer {
    let mut tracer = Tracer::new(is_text);
    tracer.explore(&|tracer, way| At::enter(tracer, way, |at| T::deserialize(at).map(drop)));
    tracer
}

/// Returns why `value` cannot be encoded and decoded again, or `None` if it can. Errors from the
/// type's own code are ignored, because they may be due to the generated value.
fn round_trip_fault<T: Message>(value: &T) -> Option<String> {
    use postcard::Error::{SerdeDeCustom, SerdeSerCustom};
    let rest = || {
        postcard::take_from_bytes::<T>(&postcard::to_allocvec(value)?).map(|(_, rest)| rest.len())
    };
    match rest() {
        Ok(0) | Err(SerdeSerCustom | SerdeDeCustom) => None,
        Ok(rest) => Some(format!("{rest} bytes are left over")),
        Err(error) => Some(error.to_string()),
    }
}
