//! Finds the default values of new fields, so that they can be stored with the state: [`Defaults`].
//!
//! Serde reveals a default only within a whole value. So the type decodes generated and stored
//! values of the older schema and encodes them again, and the defaults are extracted from the
//! result. These values depend only on the log, so all programs find the same fields.

use std::collections::BTreeMap;

use super::made_up::made_up_older;
use super::{Mapping, NewVariants, Primitive, Schema, Shape, ShapeId, UNIT, encode_older};
use crate::service::Message;

/// Collects the default values of the fields that a schema change adds. Rows that were written
/// without these fields get those values.
#[derive(Clone, Debug)]
pub(crate) struct Defaults {
    change: Mapping,
    found: Found,
}

/// The encoded default value of each field that a newer schema adds to a struct. The map's key is
/// (index of the struct in the old-to-new schema mapping, position of the field). The value is
/// `None` if decoding different old rows gave the field different values.
type Found = BTreeMap<(usize, usize), Option<Vec<u8>>>;

impl Defaults {
    /// Finds the default values of the fields that the schema `after` adds to the schema `before`,
    /// by encoding generated values of `T`. `change` maps `before` to `after`. The two mappings in
    /// `to_own` map `before` and `after` to the schema of `T`.
    pub(crate) fn of<T: Message>(
        change: Mapping,
        [before, after]: [&Schema; 2],
        to_own: [&Mapping; 2],
    ) -> Self {
        let mut defaults = Self {
            change,
            found: Found::new(),
        };
        for sample in made_up_older::<T>(before, to_own[0]) {
            encode_older(&sample, to_own[1], NewVariants::Kept, Vec::new())
                .iter()
                .for_each(|row| defaults.add(after, row));
        }
        defaults
    }

    /// Collects the default values of newly added fields from `row`. It is an old table row that
    /// was decoded, and then encoded again with the new schema `after`.
    pub(crate) fn add(&mut self, after: &Schema, row: &[u8]) {
        Walk {
            schema: after,
            change: &self.change,
            rest: row,
            found: &mut self.found,
        }
        .pass(Schema::ROOT, Some(0));
    }

    /// Returns the mapping from the old schema to the new one, with the default values found for
    /// the new fields. A field gets no default if no examined value contained it, or if the type
    /// computes it from other fields.
    pub(crate) fn into_mapping(mut self) -> Mapping {
        for (field, default) in self.found {
            default
                .into_iter()
                .for_each(|default| self.change.set_default(field, default));
        }
        self.change
    }
}

/// Walks through a postcard-encoded value, and records the bytes of the fields that a new version
/// of the schema has added. Those bytes reveal the fields' default values.
struct Walk<'a> {
    schema: &'a Schema,
    change: &'a Mapping,
    rest: &'a [u8],
    found: &'a mut Found,
}

impl Walk<'_> {
    fn take<T: Message>(&mut self) -> Option<T> {
        let value;
        (value, self.rest) = postcard::take_from_bytes(self.rest).ok()?;
        Some(value)
    }

    /// Consumes one encoded value of the type `id`, and records the bytes of the fields that the
    /// older schema lacks. `step` is the index of the type's entry in the mapping between the
    /// schemas, or `None` within a part that the older schema lacks.
    fn pass(&mut self, id: ShapeId, step: Option<usize>) -> Option<()> {
        let shape = self.schema.shape(id);
        let change = self.change;
        let step_of = |position| change.step_of_part(step?, position);
        let count = match shape {
            Shape::Unknown => return None,
            Shape::Primitive(Primitive::Unit) => return Some(()),
            Shape::Primitive(Primitive::Bool | Primitive::I8 | Primitive::U8) => {
                return self.take::<u8>().map(drop);
            }
            Shape::Primitive(Primitive::F32) => return self.take::<f32>().map(drop),
            Shape::Primitive(Primitive::F64) => return self.take::<f64>().map(drop),
            Shape::Primitive(Primitive::Char | Primitive::String | Primitive::Bytes) => {
                return self.take::<Vec<u8>>().map(drop);
            }
            Shape::Primitive(_) => return self.take::<u128>().map(drop),
            Shape::Newtype(_, inner) => return self.pass(*inner, step),
            Shape::Enum(_, variants) => {
                let index: usize = self.take()?;
                return self.pass(variants.get(index)?.shape.unwrap_or(UNIT), step_of(index));
            }
            Shape::Option(_) | Shape::Seq(_) | Shape::Map(..) => self.take()?,
            Shape::Tuple(_) | Shape::Struct(..) => 1_usize,
        };
        for (position, part) in (0..count).flat_map(|_| shape.parts().enumerate()) {
            let start = self.rest;
            self.pass(part, step_of(position))?;
            if let (Some(step), None) = (step, step_of(position)) {
                let bytes = &start[..start.len() - self.rest.len()];
                self.found
                    .entry((step, position))
                    .or_insert(Some(bytes.to_vec()))
                    .take_if(|known| known != bytes);
            }
        }
        Some(())
    }
}
