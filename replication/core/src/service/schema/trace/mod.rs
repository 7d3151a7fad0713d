//! Discovers the schema of a type by repeatedly deserializing it from synthetic input.
//!
//! Each deserialization is a *pass*. It follows one *route* from the root type to a part that is
//! still unknown, and records what the types along the way ask the deserializer for.
//!
//! Most routes need no valid values, because we can jump straight to a struct's field by name, or
//! to a map's value. A tuple's elements are decoded in order, however, so to reach one we need
//! sample values that the earlier elements accept.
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
use deserializer::SlotDeserializer;
use tracer::{Goal, Tracer};

pub(super) use samples::SAMPLE_STRINGS;
pub(super) use tracer::PANICS_MAX;

/// Traces the postcard schema of `T` and its table types, and checks that postcard can round-trip
/// `T`.
pub(super) fn trace_binary<T: Message>(
    check_tables: bool,
) -> Result<(Schema, Vec<(ShapeId, TableType)>), String> {
    let mut tracer = explore::<T>(false);
    if let Some((place, rust_type)) = tracer.self_describing() {
        return Err(self_describing_error(&place, rust_type));
    }

    let (schema, tables) = tracer.build_schema();
    if check_tables {
        for (id, table) in &tables {
            table
                .check()
                .map_err(|why| format!("the table `{}` {why}", schema.describe_location(*id)))?;
        }
    }

    check_round_trips::<T>(&mut tracer)?;
    Ok((schema, tables))
}

fn self_describing_error(place: &str, rust_type: &str) -> String {
    let remedy = if rust_type.contains("serde::") || rust_type.contains("serde_core::") {
        "This applies to `#[serde(tag)]`, `#[serde(untagged)]` and `#[serde(flatten)]`; use a \
             plain enum or struct"
            .to_owned()
    } else {
        format!(
            "The type `{}` asks for it. Give the field a fixed form with `#[serde(with = \"…\")]`, \
                 such as `rust_decimal::serde::str` for a `Decimal`, or use another type",
            without_paths(rust_type)
        )
    };
    format!("{place} needs a self-describing encoding, which postcard is not. {remedy}")
}

/// Checks that generated values of `T` can be decoded again after they have been encoded.
fn check_round_trips<T: Message>(tracer: &mut Tracer) -> Result<(), String> {
    for (sample, place) in generate_samples::<T>(tracer) {
        match catch(|| round_trip_error(&sample)) {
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
                    "a generated value with {place} panics when it is written and read back \
                     ({panic}). A type must be able to serialize every value that it \
                     deserializes; make it reject this one with an error"
                ));
            }
        }
    }
    Ok(())
}

/// Generates an empty and a non-empty sample through each slot of `T`, with the slot's name.
fn generate_samples<T: Message>(tracer: &mut Tracer) -> impl Iterator<Item = (T, String)> {
    let passes = tracer
        .routes()
        .into_iter()
        .flat_map(|route| [(route.clone(), true), (route, false)]);

    passes.filter_map(|((route, slot_name), is_empty)| {
        let goal = Goal::Sample { is_empty };
        let sample = tracer.run_passes(&route, goal, |tracer, location| {
            SlotDeserializer::enter(tracer, location, |de| T::deserialize(de))
        })?;
        Some((sample, slot_name))
    })
}

pub(super) fn trace_text<T: DeserializeOwned>() -> Schema {
    explore::<T>(true).build_schema().0
}

fn explore<T: DeserializeOwned>(is_text: bool) -> Tracer {
    let mut tracer = Tracer::new(is_text);
    tracer.explore(&|tracer, location| {
        SlotDeserializer::enter(tracer, location, |de| T::deserialize(de).map(drop))
    });
    tracer
}

/// Returns why `value` doesn't round-trip. Ignores the type's own errors, which the synthetic value
/// may have caused.
fn round_trip_error<T: Message>(value: &T) -> Option<String> {
    use postcard::Error::{SerdeDeCustom, SerdeSerCustom};
    let trailing_len = || {
        postcard::take_from_bytes::<T>(&postcard::to_allocvec(value)?).map(|(_, rest)| rest.len())
    };

    match trailing_len() {
        Ok(0) | Err(SerdeSerCustom | SerdeDeCustom) => None,
        Ok(rest) => Some(format!("{rest} bytes are left over")),
        Err(error) => Some(error.to_string()),
    }
}
