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
mod round_trip;
mod samples;
mod tracer;
mod type_names;

use serde::de::DeserializeOwned;

use super::{Schema, ShapeId};
use crate::Format;
use crate::service::codec::without_paths;
use crate::service::table::{TableType, scope};
use crate::service::{Message, Rules};
use deserializer::SlotDeserializer;
use refused::Refused;
use samples::Style;
use tracer::{Location, Tracer};

pub use samples::SAMPLE_STRINGS;
pub(super) use tracer::PANICS_MAX;

#[derive(Clone)]
pub(crate) struct Traced {
    pub(crate) schema: Schema,
    pub(crate) tables: Vec<(ShapeId, TableType)>,
    /// How some values fail to survive their encoding, which only format 1 tolerates.
    pub(crate) flaw: Option<String>,
    /// Whether a value may change behind a shared reference, other than in a table's rows.
    pub(crate) has_cells: bool,
    pub(crate) hashed_parts: Vec<HashedPart>,
    /// One route to each part of the type.
    pub(crate) routes: Vec<Vec<usize>>,
}

/// A `HashMap` or `HashSet` inside a type.
#[derive(Clone)]
pub(crate) struct HashedPart {
    /// Which of the two it is.
    pub(crate) name: &'static str,
    pub(crate) place: String,
    pub(crate) route: Vec<usize>,
}

/// Traces the postcard schema of `T` and its table types, and checks that postcard can round-trip
/// `T`.
pub(super) fn trace_binary<T: Message>(check_tables: bool) -> Result<Traced, String> {
    // A row type may first be needed in the middle of a call or a restore, which must not affect
    // the tables inside it.
    let _rules = Rules::enter(Format::FIRST);
    scope::provide(Vec::new(), || {
        let mut tracer = explore::<T>(false);
        if let Some((place, rust_type)) = tracer.self_describing() {
            return Err(self_describing_error(&place, rust_type));
        }

        let (schema, tables) = tracer.build_schema();
        schema.check_marks()?;
        let mut flaw = None;
        for (id, table) in tables.iter().filter(|_| check_tables) {
            let explain = |why| format!("the table `{}` {why}", schema.describe_location(*id));
            flaw = flaw.or(table.check().map_err(explain)?.map(explain));
        }

        Ok(Traced {
            flaw: round_trip::find_flaw::<T>(&mut tracer, &schema, flaw)?,
            has_cells: tracer.has_cells(&run_pass::<T>),
            hashed_parts: tracer.hashed_parts(),
            routes: Vec::from_iter(tracer.routes().into_iter().map(|(route, _)| route)),
            schema,
            tables,
        })
    })
}

/// Generates values that together have every field and variant of `T`, including those that an
/// encoding is most likely to confuse with others. Each comes with the name of the part it is for.
pub fn samples_of<T: Message>() -> Vec<(T, String)> {
    let styles = [
        Style::Empty,
        Style::Plain,
        Style::NegativeZero,
        Style::Omitted,
    ];
    round_trip::samples(&mut explore::<T>(false), &styles).collect()
}

/// Generates a value that has the part at `route`.
pub(crate) fn sample_at<T: Message>(route: &[usize]) -> Option<T> {
    let _rules = Rules::enter(Format::FIRST);
    scope::provide(Vec::new(), || {
        round_trip::sample(&mut explore::<T>(false), route, Style::Plain)
    })
}

fn self_describing_error(place: &str, rust_type: &str) -> String {
    let remedy = if rust_type.contains("serde::") || rust_type.contains("serde_core::") {
        "This applies to `#[serde(tag)]`, `#[serde(untagged)]` and `#[serde(flatten)]`; use a \
             plain enum or struct"
            .to_owned()
    } else if rust_type.contains("rust_decimal::") {
        "The type `Decimal` asks for it. Enable the `serde-with-str` feature of `rust_decimal`, and \
         give the field `#[serde(with = \"rust_decimal::serde::str\")]`. For an argument, a result \
         or an item of a list, wrap it in a struct that has this attribute"
            .to_owned()
    } else {
        format!(
            "The type `{}` asks for it. Give the field a fixed form with `#[serde(with = \"…\")]`, \
             or use another type",
            without_paths(rust_type)
        )
    };
    format!("{place} needs a self-describing encoding, which postcard is not. {remedy}")
}

pub(super) fn trace_text<T: DeserializeOwned>() -> Schema {
    explore::<T>(true).build_schema().0
}

fn explore<T: DeserializeOwned>(is_text: bool) -> Tracer {
    let mut tracer = Tracer::new(is_text);
    tracer.explore(&run_pass::<T>);
    tracer
}

fn run_pass<T: DeserializeOwned>(tracer: &mut Tracer, root: Location<'_>) -> Result<(), Refused> {
    tracer.record_rust_type(root.slot, std::any::type_name::<T>());
    SlotDeserializer::enter(tracer, root, |de| T::deserialize(de).map(drop))
}
