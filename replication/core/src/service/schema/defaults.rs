//! Discovers the default values of new fields, so that they can be stored with the state.
//!
//! Serde can't be asked for a field's default. It only fills one in while decoding a whole value.
//! We therefore decode some old values, both generated and stored, encode them in the new layout,
//! and extract the bytes of the new fields. The choice of old values depends only on the log, so
//! all binaries find the same fields.

use std::collections::BTreeMap;

use super::generate::generate_older;
use super::{Mapping, NewVariants, Primitive, Schema, Shape, ShapeId, UNIT, encode_older};
use crate::service::{Encoding, Message};

#[derive(Clone, Debug)]
pub(crate) struct Defaults {
    change: Mapping,
    found: EncodedDefaults,
}

/// Encoded defaults by step and field position. `None` if rows disagreed on the value.
type EncodedDefaults = BTreeMap<(usize, usize), Option<Vec<u8>>>;

impl Defaults {
    /// Collects defaults from generated values of `T`.
    ///
    /// `change` maps `before` to `after`, and the last two mappings map those schemas to that of
    /// `T`.
    pub(crate) fn of<T: Message>(
        change: Mapping,
        [before, after]: [&Schema; 2],
        [before_to_own, after_to_own]: [&Mapping; 2],
    ) -> Self {
        let mut defaults = Self {
            change,
            found: EncodedDefaults::new(),
        };

        for sample in generate_older::<T>(before, before_to_own) {
            if let Ok(row) =
                encode_older(&sample, after_to_own, NewVariants::Kept, Encoding::VERBATIM)
            {
                defaults.collect_from_row(after, &row);
            }
        }
        defaults
    }
    pub(crate) fn collect_from_row(&mut self, after: &Schema, row: &[u8]) {
        let mut walk = DefaultScanner {
            schema: after,
            change: &self.change,
            remaining: row,
            found: &mut self.found,
        };
        walk.visit(Schema::ROOT, Some(0));
    }

    /// Returns the mapping with the defaults filled in. A field gets none if it never occurred, or
    /// if it is computed from other fields.
    pub(crate) fn into_mapping(mut self) -> Mapping {
        for ((step, position), default) in self.found {
            if let Some(bytes) = default {
                self.change.set_default(step, position, bytes);
            }
        }
        self.change
    }
}

struct DefaultScanner<'a> {
    schema: &'a Schema,
    change: &'a Mapping,
    remaining: &'a [u8],
    found: &'a mut EncodedDefaults,
}

impl DefaultScanner<'_> {
    fn decode_next<T: Message>(&mut self) -> Option<T> {
        let (value, rest) = postcard::take_from_bytes(self.remaining).ok()?;
        self.remaining = rest;
        Some(value)
    }

    /// Consumes one value of type `id`, and records the bytes of the new fields in it.
    ///
    /// `step` is `None` inside a new part. Returns `None` if the value can't be parsed.
    fn visit(&mut self, id: ShapeId, step: Option<usize>) -> Option<()> {
        let shape = self.schema.shape(id);
        let change = self.change;
        let step_of = |position| change.step_of_part(step?, position);

        // Containers yield the number of times that their parts repeat. Other shapes return early.
        let count = match shape {
            Shape::Unknown => return None,
            Shape::Primitive(Primitive::Unit) => return Some(()),
            Shape::Primitive(Primitive::Bool | Primitive::I8 | Primitive::U8) => {
                return self.decode_next::<u8>().map(drop);
            }
            Shape::Primitive(Primitive::F32) => return self.decode_next::<f32>().map(drop),
            Shape::Primitive(Primitive::F64) => return self.decode_next::<f64>().map(drop),
            Shape::Primitive(Primitive::Char | Primitive::String | Primitive::Bytes) => {
                return self.decode_next::<Vec<u8>>().map(drop);
            }
            Shape::Primitive(_) => return self.decode_next::<u128>().map(drop),
            Shape::Newtype(_, inner) => return self.visit(*inner, step),
            Shape::Enum(_, variants) => {
                let index: usize = self.decode_next()?;
                return self.visit(variants.get(index)?.shape.unwrap_or(UNIT), step_of(index));
            }
            Shape::Option(_) | Shape::Seq(_) | Shape::Map(..) => self.decode_next()?,
            Shape::Tuple(_) | Shape::Struct(..) => 1_usize,
        };

        for (position, part) in (0..count).flat_map(|_| shape.children().enumerate()) {
            let start = self.remaining;
            self.visit(part, step_of(position))?;
            if let Some(step) = step
                && step_of(position).is_none()
            {
                let bytes = &start[..start.len() - self.remaining.len()];
                let default = self
                    .found
                    .entry((step, position))
                    .or_insert(Some(bytes.to_vec()));
                // A value that varies between rows isn't a constant default.
                default.take_if(|earlier| earlier != bytes);
            }
        }
        Some(())
    }
}
