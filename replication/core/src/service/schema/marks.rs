//! Finds the fields of a schema that are marked with [`Since`](crate::service::Since).

use super::{Schema, Shape, ShapeId};
use crate::service::codec::marked_version;

/// The name of a shape that nothing refers to. See [`Schema::flagged`].
const FLAG: &str = "$";

impl Shape {
    /// Returns the version if this is the mark around a field's type.
    pub(super) fn mark(&self) -> Option<u32> {
        match self {
            Self::Newtype(name, _) => marked_version(name),
            _ => None,
        }
    }
}

impl Schema {
    /// Splits shape `id` into its mark and the type inside.
    pub(super) fn split_mark(&self, id: ShapeId) -> (Option<u32>, ShapeId) {
        match self.shape(id) {
            shape @ Shape::Newtype(_, inner) if shape.mark().is_some() => (shape.mark(), *inner),
            _ => (None, id),
        }
    }

    /// Returns the highest version that marks a field, and the mark's shape.
    pub(in crate::service) fn newest_mark(&self) -> Option<(u32, ShapeId)> {
        let shapes = self.shapes.iter().zip(0..);
        shapes
            .filter_map(|(shape, id)| Some((shape.mark()?, id)))
            .max()
    }

    /// Fails unless each mark is on a named field with a default. Elsewhere, a missing section
    /// would end a list early, or make the message unreadable.
    pub(super) fn check_marks(&self) -> Result<(), String> {
        let is_marked = |id: ShapeId| self.shape(id).mark().is_some();
        let misplaced = |id| {
            Err(format!(
                "`{}` has `Since` on something other than a named field. Move it to one",
                self.format_type(id)
            ))
        };
        if is_marked(Self::ROOT) {
            return misplaced(Self::ROOT);
        }

        for (id, shape) in self.shapes.iter().enumerate() {
            let Shape::Struct(name, fields) = shape else {
                if shape.children().any(is_marked) {
                    return misplaced(id);
                }
                continue;
            };
            let mut marked = fields.iter().filter(|field| is_marked(field.shape));
            if let Some(field) = marked.find(|field| field.has_default == Some(false)) {
                return Err(format!(
                    "the field `{name}::{}` has `Since`, but no default; add `#[serde(default)]`",
                    field.names
                ));
            }
        }
        Ok(())
    }

    /// Returns the schema as release 0.1 sees it, to which a mark is just another newtype.
    pub(in crate::service) fn without_marks(mut self) -> Self {
        for shape in &mut self.shapes {
            if let Shape::Newtype(name, _) = shape
                && marked_version(name).is_some()
            {
                name.clear();
            }
        }
        self
    }

    /// Adds one bit of information, in a way that release 0.1 accepts and ignores.
    pub(in crate::service) fn flagged(mut self) -> Self {
        self.shapes
            .push(Shape::Newtype(FLAG.to_owned(), Self::ROOT));
        self
    }

    pub(in crate::service) fn is_flagged(&self) -> bool {
        matches!(self.shapes.last(), Some(Shape::Newtype(name, _)) if name == FLAG)
    }
}
