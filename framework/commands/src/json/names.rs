//! The names of fields and variants, beyond those that a type's `Deserialize` lists.
//!
//! With `#[serde(rename(serialize = "…"))]`, a type writes a name that it doesn't read. We treat
//! that name as an alias, so that a value reads back and OpenAPI describes what callers receive.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};

use hovercraft_core::service::json::to_indexed_json;
use hovercraft_core::service::schema::{Names, Schema, Shape, samples_of};
use hovercraft_core::service::{Message, decode, encode};

use super::read::Reader;

/// The names and aliases of all fields of a struct, or of all variants of an enum, as its
/// `Deserialize` lists them.
pub(super) type Accepted = &'static [&'static str];

pub(super) trait NameLookup {
    /// Returns which of `accepted` means the same as `name`, which is not among them.
    fn resolve(&self, accepted: Accepted, name: &str) -> Option<&'static str>;

    /// Returns how many fields the names belong to.
    fn field_count(&self, accepted: Accepted) -> usize;
}

/// The structs and enums in a type that have several names for a field or variant.
#[derive(Debug, Default)]
pub struct Aliases(Vec<Vec<Names>>);

impl Aliases {
    /// Collects the aliases in `schema`.
    pub fn of(schema: &Schema) -> Self {
        let has_alias = |members: &Vec<Names>| members.iter().any(|it| it.iter().count() > 1);
        let mut shapes = Vec::from(schema.clone());
        let all = shapes.iter_mut().map(|shape| {
            let members = members_mut(shape).into_iter();
            members.map(|names| names.clone()).collect()
        });
        Self(all.filter(has_alias).collect())
    }

    fn matching(&self, accepted: Accepted) -> impl Iterator<Item = &Vec<Names>> {
        let all = self.0.iter();
        all.filter(move |members| is_type_of(members.iter(), accepted))
    }
}

impl NameLookup for Aliases {
    fn resolve(&self, accepted: Accepted, name: &str) -> Option<&'static str> {
        let mut members = self.matching(accepted).flatten();
        let names = members.find(|names| names.iter().any(|alias| alias == name))?;
        find(accepted, names.first())
    }

    fn field_count(&self, accepted: Accepted) -> usize {
        let members = self.matching(accepted).next();
        members.map_or(accepted.len(), Vec::len)
    }
}

/// Returns the schema of `T` in JSON, in which the names that it writes count as aliases.
pub fn schema_of<T: Message>() -> Schema {
    let schema = Schema::of_text::<T>();
    let learner = Learner(RefCell::new(schema.clone().into()));
    let samples = samples_of::<T>().into_iter();
    // A type may panic on a generated value, which startup reports.
    let write = |value: T| {
        catch_unwind(AssertUnwindSafe(|| to_indexed_json(&value)))
            .ok()?
            .ok()
    };
    for sample in samples.filter_map(|(value, _)| write(value)) {
        // Only the names matter, and the type may well refuse a generated value.
        _ = T::deserialize(&mut Reader::new(&sample, &learner, usize::MAX));
    }
    // This fails only if a field already has as many aliases as a schema can hold.
    learner.0.into_inner().try_into().unwrap_or(schema)
}

/// Reads names as [`to_indexed_json`] writes them, and adds the unknown ones to the shapes.
struct Learner(RefCell<Vec<Shape>>);

impl NameLookup for Learner {
    fn resolve(&self, accepted: Accepted, name: &str) -> Option<&'static str> {
        let (index, name) = name.split_once(' ')?;
        let index: usize = index.parse().ok()?;
        let mut known = find(accepted, name);
        if known.is_some() {
            return known;
        }

        for shape in self.0.borrow_mut().iter_mut() {
            let mut members = members_mut(shape);
            if is_type_of(members.iter().map(|names| &**names), accepted) {
                let names = members.get_mut(index)?;
                known = find(accepted, names.first());
                let all: Vec<_> = names
                    .iter()
                    .filter(|it| *it != name)
                    .chain([name])
                    .collect();
                **names = decode(&encode(&all)).ok()?;
            }
        }
        known
    }

    fn field_count(&self, accepted: Accepted) -> usize {
        accepted.len()
    }
}

fn find(accepted: Accepted, name: &str) -> Option<&'static str> {
    accepted.iter().copied().find(|known| *known == name)
}

/// Whether `members` are those of the struct or enum that lists `accepted`.
fn is_type_of<'a>(members: impl Iterator<Item = &'a Names> + Clone, accepted: Accepted) -> bool {
    let is_accepted = |name: &&str| accepted.contains(name);
    let listed = members.clone().flat_map(Names::iter).filter(is_accepted);
    members.map(Names::first).all(|name| is_accepted(&name)) && listed.eq(accepted.iter().copied())
}

fn members_mut(shape: &mut Shape) -> Vec<&mut Names> {
    match shape {
        Shape::Struct(_, fields) => fields.iter_mut().map(|it| &mut it.names).collect(),
        Shape::Enum(_, variants) => variants.iter_mut().map(|it| &mut it.names).collect(),
        _ => Vec::new(),
    }
}
