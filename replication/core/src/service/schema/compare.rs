//! Checks whether one schema extends another.
//!
//! A schema extends an older one if every old value keeps its meaning. Enums may gain trailing
//! variants, and structs in the state may gain fields with defaults, except in table keys, which
//! are never re-encoded. Fields and variants are matched by name. Type names don't matter, and a
//! newtype equals its contents.
//!
//! Clients choose the schema in their `ClientHello`, so the work must be bounded for any input.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Field, Names, Primitive, Schema, Shape, ShapeId, UNIT, Variant};

/// Limits the fields, variants and elements examined in one comparison.
const PARTS_MAX: usize = 1 << 16;

/// What the schemas describe, which determines the allowed changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Rules {
    /// No new fields, because the receiver can't tell which layout the sender used.
    Message,
    /// Like `Message`, but a service without events may introduce them.
    Event,
    /// New fields with defaults are allowed, because a snapshot records its schema.
    State,
}

/// Describes how to convert values between an old schema and a compatible new one.
///
/// The default is the identity mapping.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Mapping {
    /// One per pair of corresponding types, starting with the roots. Persisted in table catalogs.
    steps: Vec<Step>,
    #[serde(skip)]
    added: Option<String>,
    #[serde(skip)]
    has_new_fields: bool,
    #[serde(skip)]
    removed: Option<String>,
    /// The first new field that isn't known to have a default.
    #[serde(skip)]
    unproven: Option<String>,
    /// Maps new table ids to old ones.
    #[serde(skip)]
    tables: BTreeMap<ShapeId, ShapeId>,
}

/// Relates a shape in the new schema to its old counterpart.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Step {
    /// Whether there is a new field or variant here or in a nested type.
    differs: bool,
    parts: Vec<Part>,
}

impl Step {
    fn new(parts: Vec<Part>) -> Self {
        Self {
            differs: parts.iter().any(|part| part.step.is_none()),
            parts,
        }
    }
}

/// An item, key, value, element, field or variant in the new schema.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Part {
    /// Empty unless this is a field.
    name: String,
    /// Index into `Mapping::steps`, or `None` if the part is new.
    step: Option<usize>,
    /// For a new field, its encoded default and the step that decodes it.
    default: Option<(Vec<u8>, usize)>,
}

/// Sentinel step for types that need no conversion.
const SAME: usize = u32::MAX as usize;

impl Part {
    fn at(step: usize) -> Self {
        Self {
            step: Some(step),
            ..Self::default()
        }
    }

    fn is_new_field(&self) -> bool {
        self.step.is_none() && !self.name.is_empty()
    }
}

/// How to handle variants that the older schema doesn't have.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum NewVariants {
    /// Fail.
    Refused,
    /// Use the new encoding, which older binaries can't read.
    Kept,
}

/// Tracks the position in a [`Mapping`] while a value is encoded or decoded.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cursor<'a> {
    steps: &'a [Step],
    /// `None` if the schemas are equal from here down.
    step: Option<&'a Step>,
    new_variants: NewVariants,
}

impl Mapping {
    /// Names the first field or variant that only the new schema has.
    pub(crate) fn added(&self) -> Option<&str> {
        self.added.as_deref()
    }

    /// Names the first variant that only the old schema has.
    pub(in crate::service) fn removed(&self) -> Option<&str> {
        self.removed.as_deref()
    }

    /// Names the first new field that isn't known to have a default. This is not an error.
    pub(in crate::service) fn unproven(&self) -> Option<&str> {
        self.unproven.as_deref()
    }

    /// Whether the same value may be encoded differently in the two schemas.
    #[inline]
    pub(crate) fn has_new_fields(&self) -> bool {
        self.has_new_fields
    }

    pub(crate) fn old_table(&self, new: ShapeId) -> Option<ShapeId> {
        self.tables.get(&new).copied()
    }

    /// Returns the step for the part at `position` within `step`, or `None` if the part is new.
    pub(super) fn step_of_part(&self, step: usize, position: usize) -> Option<usize> {
        self.steps
            .get(step)
            .and_then(|step| step.parts.get(position))
            .map_or(Some(SAME), |part| part.step)
    }

    pub(super) fn set_default(&mut self, step: usize, position: usize, bytes: Vec<u8>) {
        self.steps[step].parts[position].default = Some((bytes, SAME));
    }

    /// Names the first new field with no recorded default. Only a binary with the new type can
    /// supply it.
    pub(crate) fn field_without_default(&self) -> Option<&str> {
        let mut parts = self.steps.iter().flat_map(|step| &step.parts);
        parts
            .find(|part| part.is_new_field() && part.default.is_none())
            .map(|part| part.name.as_str())
    }

    /// Composes two mappings, where `next` starts from the new schema of `self`.
    ///
    /// Fields are matched by position, so they may be renamed in between. The defaults in `next`
    /// must use its new layout.
    pub(crate) fn then(&self, next: &Self) -> Self {
        let mut pairs = vec![(0, 0)];
        let mut known = BTreeMap::from([((0, 0), 0)]);
        let mut steps = Vec::new();

        while let Some(&(first, second)) = pairs.get(steps.len()) {
            let step_of = |pair| {
                *known.entry(pair).or_insert_with(|| {
                    pairs.push(pair);
                    pairs.len() - 1
                })
            };
            let parts = compose_parts(self.parts_of(first), next.parts_of(second), step_of);
            steps.push(Step::new(parts));
        }

        propagate_differences(&mut steps);
        Self {
            has_new_fields: steps[0].differs,
            steps,
            ..Self::default()
        }
    }

    fn parts_of(&self, step: usize) -> &[Part] {
        self.steps.get(step).map_or(&[], |step| &step.parts)
    }

    pub(super) fn root(&self, new_variants: NewVariants) -> Cursor<'_> {
        Cursor {
            steps: &self.steps,
            step: None,
            new_variants,
        }
        .at(0)
    }
}

/// Composes the parts of one type across two mappings. `step_of` interns a pair of their steps.
fn compose_parts(
    earlier: &[Part],
    later: &[Part],
    mut step_of: impl FnMut((usize, usize)) -> usize,
) -> Vec<Part> {
    // If the second mapping leaves this type alone, it has the same parts as in the first.
    let unchanged = Vec::from_iter(earlier.iter().map(|part| Part {
        name: part.name.clone(),
        ..Part::at(SAME)
    }));
    let later = if later.is_empty() { &unchanged } else { later };

    let mut earlier = earlier.iter();
    let compose = |later: &Part| {
        if later.is_new_field() {
            return later.clone();
        }
        let Some(second) = later.step else {
            // A new variant keeps the layout of the version that wrote it.
            return Part::at(SAME);
        };

        let name = later.name.clone();
        match earlier.next() {
            Some(field) if field.is_new_field() => {
                let default = field.default.as_ref();
                Part {
                    name: if name.is_empty() {
                        field.name.clone()
                    } else {
                        name
                    },
                    step: None,
                    default: default
                        .map(|(bytes, first)| (bytes.clone(), step_of((*first, second)))),
                }
            }
            kept => {
                let first = kept.and_then(|part| part.step).unwrap_or(SAME);
                Part {
                    name,
                    ..Part::at(step_of((first, second)))
                }
            }
        }
    };
    later.iter().map(compose).collect()
}

impl<'a> Cursor<'a> {
    fn at(self, step: usize) -> Self {
        Self {
            step: self.steps.get(step).filter(|step| step.differs),
            ..self
        }
    }

    /// Whether the schemas are equal from here down.
    pub(super) fn is_same(self) -> bool {
        self.step.is_none()
    }

    /// Descends into the part at `position` in the new schema, or returns `None` if it is new.
    pub(super) fn part(self, position: usize) -> Option<Self> {
        match self.parts().get(position) {
            Some(part) => part.step.map(|step| self.at(step)),
            None => Some(Self { step: None, ..self }),
        }
    }

    /// Like [`part`](Self::part), but a new part keeps its new layout.
    pub(super) fn kept(self, position: usize) -> Self {
        self.part(position).unwrap_or(Self { step: None, ..self })
    }

    /// Descends into variant `index`, or returns `None` if it is new and those are refused.
    pub(super) fn variant(self, index: u32) -> Option<Self> {
        match self.new_variants {
            NewVariants::Kept => Some(self.kept(index as usize)),
            NewVariants::Refused => self.part(index as usize),
        }
    }

    pub(super) fn name(self, position: usize) -> Option<&'a str> {
        self.parts().get(position).map(|part| part.name.as_str())
    }

    /// Returns the recorded default of a new field, and the cursor to decode it with.
    pub(super) fn default(self, position: usize) -> Option<(&'a [u8], Self)> {
        let (bytes, step) = self.parts().get(position)?.default.as_ref()?;
        Some((bytes, self.at(*step)))
    }

    /// Whether serde must supply a default that the mapping hasn't recorded.
    pub(super) fn needs_defaults(self) -> bool {
        self.parts()
            .iter()
            .any(|part| part.step.is_none() && part.default.is_none())
    }

    fn parts(self) -> &'a [Part] {
        self.step.map_or(&[], |step| &step.parts)
    }
}

/// Compares two schemas. Either may have trailing enum variants that the other doesn't.
///
/// # Errors
/// Describes the first difference that changes the meaning of a value.
pub(crate) fn compare(old: &Schema, new: &Schema, rules: Rules) -> Result<Mapping, String> {
    let is_unit =
        |schema: &Schema| *schema.shape(Schema::ROOT) == Shape::Primitive(Primitive::Unit);
    if rules == Rules::Event && is_unit(old) != is_unit(new) {
        // No encoding is valid as both an event and `()`, so neither side can misread the other.
        let describe = |schema: &Schema| format!("the type `{}`", schema.text(Schema::ROOT));
        let mut mapping = Mapping::default();
        if is_unit(old) {
            mapping.added = Some(describe(new));
        } else {
            mapping.removed = Some(describe(old));
        }
        return Ok(mapping);
    }

    let newtypes = new.shapes.iter().filter_map(|shape| match shape {
        Shape::Newtype(name, _) => Some(name.as_str()),
        _ => None,
    });
    let mut walk = Walk {
        old,
        new,
        rules,
        newtypes: newtypes.collect(),
        pairs: Vec::new(),
        known: BTreeMap::new(),
        table: None,
        mapping: Mapping::default(),
    };
    walk.step_of(Schema::ROOT, Schema::ROOT, None);

    let mut parts_seen = 0;
    while let Some(&pair) = walk.pairs.get(walk.mapping.steps.len()) {
        let parts = walk.parts(pair)?;
        parts_seen += parts.len();
        if parts_seen > PARTS_MAX {
            return Err("the types are too large to be compared".to_owned());
        }
        walk.mapping.steps.push(Step::new(parts));
    }

    let mut mapping = walk.mapping;
    if mapping.added.is_some() {
        propagate_differences(&mut mapping.steps);
    }
    Ok(mapping)
}

/// Propagates `differs` from nested types to all types that contain them.
fn propagate_differences(steps: &mut [Step]) {
    let mut parents = vec![Vec::new(); steps.len()];
    for (parent, step) in steps.iter().enumerate() {
        for child in step.parts.iter().filter_map(|part| part.step) {
            if child != SAME {
                parents[child].push(parent);
            }
        }
    }

    let mut pending: Vec<usize> = (0..steps.len())
        .filter(|step| steps[*step].differs)
        .collect();
    while let Some(step) = pending.pop() {
        for &parent in &parents[step] {
            if !steps[parent].differs {
                steps[parent].differs = true;
                pending.push(parent);
            }
        }
    }
}

/// Two corresponding types, and where they occur.
#[derive(Clone, Copy)]
struct Pair<'a> {
    old: ShapeId,
    new: ShapeId,
    /// The innermost enclosing type name and field or variant.
    within: Option<(&'a str, &'a Names)>,
    table: Option<InTable>,
}

#[derive(Clone, Copy)]
struct InTable {
    /// The enclosing table's id in the new schema.
    id: ShapeId,
    is_key: bool,
}

/// A breadth-first comparison of two schemas.
struct Walk<'a> {
    old: &'a Schema,
    new: &'a Schema,
    rules: Rules,
    /// Names of the newtypes in the new schema.
    newtypes: BTreeSet<&'a str>,
    /// All pairs found so far, indexed by step. Those without a step yet are still to be compared.
    pairs: Vec<Pair<'a>>,
    known: BTreeMap<(ShapeId, ShapeId, bool), usize>,
    /// The table that encloses the current pair.
    table: Option<InTable>,
    mapping: Mapping,
}

impl<'a> Walk<'a> {
    /// Returns the step that maps `old` to `new`, queueing the pair if it hasn't been seen.
    fn step_of(
        &mut self,
        old: ShapeId,
        new: ShapeId,
        within: Option<(&'a str, &'a Names)>,
    ) -> usize {
        *self
            .known
            .entry((old, new, self.is_in_key()))
            .or_insert_with(|| {
                self.pairs.push(Pair {
                    old,
                    new,
                    within,
                    table: self.table,
                });
                self.pairs.len() - 1
            })
    }

    fn is_in_key(&self) -> bool {
        self.table.is_some_and(|table| table.is_key)
    }

    /// Records that table `new` corresponds to table `old`.
    ///
    /// Fails if two tables now share a type but used to have different rows. Layouts are looked up
    /// by type, so we couldn't tell the old ones apart.
    fn match_tables(&mut self, old: ShapeId, new: ShapeId) -> Result<(), String> {
        let other = *self.mapping.tables.entry(new).or_insert(old);
        let rows = |table| self.old.pair_of(table).map(|[_, row]| row);
        let are_equal = |(one, other)| {
            compare(&one, &other, Rules::Message)
                .is_ok_and(|mapping| mapping.added.is_none() && mapping.removed.is_none())
        };

        if self.rules == Rules::State
            && other != old
            && !rows(other).zip(rows(old)).is_none_or(are_equal)
        {
            return Err(format!(
                "the tables `{}` now have the same type, but had different row types; keep a \
                 separate row type for each",
                self.new.place_of(new).replace("` or `", "` and `")
            ));
        }
        Ok(())
    }

    /// Compares one pair, and queues the types nested in it.
    fn parts(&mut self, pair: Pair<'a>) -> Result<Vec<Part>, String> {
        // Renaming a newtype is fine, but if the old name is still in use, two ids were swapped.
        if let Shape::Newtype(was, _) = self.old.shape(pair.old)
            && let Shape::Newtype(is, _) = self.new.shape(pair.new)
            && was != is
            && self.newtypes.contains(was.as_str())
        {
            return Err(self.describe_change(pair));
        }

        self.table = pair.table;
        let old_table = table_in(self.old, pair.old);
        let new_table = table_in(self.new, pair.new);
        let old = unwrapped(self.old, pair.old);
        let new = unwrapped(self.new, pair.new);
        let was = self.old.shape(old);
        let is = self.new.shape(new);

        match (was, is) {
            (Shape::Unknown, _) | (_, Shape::Unknown) => return Ok(Vec::new()),
            _ if old_table.is_some() != new_table.is_some() => {
                return Err(self.describe_change(pair));
            }
            (Shape::Map(old_key, old_row), Shape::Map(key, row)) if new_table.is_some() => {
                let id = new_table.unwrap_or_default();
                self.match_tables(old_table.unwrap_or_default(), id)?;

                self.table = Some(InTable { id, is_key: true });
                let key = self.step_of(*old_key, *key, None);
                self.table = Some(InTable { id, is_key: false });
                let row = self.step_of(*old_row, *row, None);
                return Ok(vec![Part::at(key), Part::at(row)]);
            }
            (Shape::Struct(_, was), Shape::Struct(name, is)) => return self.fields(name, was, is),
            (Shape::Primitive(Primitive::Unit), Shape::Struct(name, is)) => {
                return self.fields(name, &[], is);
            }
            (Shape::Enum(_, was), Shape::Enum(name, is)) => return self.variants(name, was, is),
            (Shape::Primitive(was), Shape::Primitive(is)) if was == is => {}
            // Tuple elements may become named fields.
            (Shape::Tuple(_) | Shape::Struct(..), Shape::Tuple(_) | Shape::Struct(..))
                if was.parts().count() == is.parts().count() => {}
            (Shape::Option(_), Shape::Option(_)) | (Shape::Seq(_), Shape::Seq(_)) => {}
            (Shape::Map(..), Shape::Map(..)) => {}
            _ => return Err(self.describe_change(Pair { old, new, ..pair })),
        }

        let part = |(old, new)| Part::at(self.step_of(old, new, pair.within));
        Ok(was.parts().zip(is.parts()).map(part).collect())
    }

    fn describe_change(&self, pair: Pair<'a>) -> String {
        let mut place = String::new();
        if let Some(table) = pair.table {
            let side = if table.is_key { "keys" } else { "rows" };
            place += &format!(
                "in the {side} of the table `{}`, ",
                self.new.place_of(table.id)
            );
        }
        if let Some((name, part)) = pair.within {
            place += &format!("in `{name}::{part}`, ");
        }

        let was = self.old.text(pair.old);
        let is = self.new.text(pair.new);
        if was != is {
            return format!("{place}`{was}` has become `{is}`");
        }
        format!(
            "{place}`{was}` was {} and is now {}",
            kind(self.old, pair.old),
            kind(self.new, pair.new)
        )
    }

    fn fields(
        &mut self,
        name: &'a str,
        was: &'a [Field],
        is: &'a [Field],
    ) -> Result<Vec<Part>, String> {
        let mut kept = Vec::new();
        for Field { names, .. } in was {
            match is.iter().position(|field| field.names.overlaps(names)) {
                None => return Err(gone("field", name, names)),
                Some(at) if kept.last().is_some_and(|last| *last >= at) => {
                    return Err(format!(
                        "the field `{name}::{names}` has moved forward; keep the order of the \
                         fields"
                    ));
                }
                Some(at) => kept.push(at),
            }
        }

        let mut was = was.iter().zip(kept).peekable();
        let mut parts = Vec::new();
        for (position, field) in is.iter().enumerate() {
            let step = match was.next_if(|(_, kept_at)| *kept_at == position) {
                Some((old, _)) => {
                    Some(self.step_of(old.shape, field.shape, Some((name, &field.names))))
                }
                None => {
                    self.add_field(name, field)?;
                    None
                }
            };
            parts.push(Part {
                name: field.names.first().to_owned(),
                step,
                default: None,
            });
        }
        Ok(parts)
    }

    /// Records a new field of the struct `name`, if the rules allow one here.
    fn add_field(&mut self, name: &str, field: &Field) -> Result<(), String> {
        let names = &field.names;
        if let Some(InTable { id, is_key: true }) = self.table {
            return Err(format!(
                "the field `{name}::{names}` is new, and the keys of the table `{}` cannot get \
                         new fields; move the rows to a new table",
                self.new.place_of(id)
            ));
        }
        if self.rules != Rules::State {
            return Err(format!(
                "the field `{name}::{names}` is new, and requests, replies and events cannot get \
                         new fields; append a new variant instead"
            ));
        }
        if field.has_default == Some(false) {
            let table = match self.table {
                Some(table) => format!(" in the table `{}`", self.new.place_of(table.id)),
                None => String::new(),
            };
            return Err(format!(
                "the new field `{name}::{names}`{table} has no default; add `#[serde(default)]`"
            ));
        }

        let mapping = &mut self.mapping;
        if field.has_default.is_none() && !matches!(self.new.shape(field.shape), Shape::Option(_)) {
            mapping
                .unproven
                .get_or_insert_with(|| format!("{name}::{names}"));
        }
        mapping
            .added
            .get_or_insert_with(|| format!("the field `{name}::{names}`"));
        mapping.has_new_fields = true;
        Ok(())
    }

    fn variants(
        &mut self,
        name: &'a str,
        was: &'a [Variant],
        is: &'a [Variant],
    ) -> Result<Vec<Part>, String> {
        let mut parts = Vec::new();
        for (at, (old, new)) in was.iter().zip(is).enumerate() {
            let names = &old.names;
            if !names.overlaps(&new.names) {
                let moved_to = is.iter().position(|variant| variant.names.overlaps(names));
                return Err(match moved_to {
                    None => gone("variant", name, names),
                    Some(now) => format!(
                        "`{name}::{names}` was variant {at} and is now variant {now}; append new \
                                         variants at the end"
                    ),
                });
            }

            let step = self.step_of(
                old.shape.unwrap_or(UNIT),
                new.shape.unwrap_or(UNIT),
                Some((name, &new.names)),
            );
            parts.push(Part::at(step));
        }

        let named = |variant: &Variant| format!("the variant `{name}::{}`", variant.names);
        if self.mapping.added.is_none() {
            self.mapping.added = is.get(was.len()).map(named);
        }
        if self.mapping.removed.is_none() {
            self.mapping.removed = was.get(is.len()).map(named);
        }
        parts.resize(is.len(), Part::default());
        Ok(parts)
    }
}

/// Describes a named type by its contents, for an error message.
fn kind(schema: &Schema, id: ShapeId) -> String {
    match schema.shape(id) {
        Shape::Enum(..) => "an enum".to_owned(),
        Shape::Struct(_, fields) => {
            let names = fields.iter().map(|field| format!("`{}`", field.names));
            format!(
                "a struct with the fields {}",
                Vec::from_iter(names).join(", ")
            )
        }
        Shape::Newtype(_, inner) => format!("a name for `{}`", schema.text(*inner)),
        other => format!("a type with {} parts", other.parts().count()),
    }
}

fn gone(kind: &str, name: &str, names: &Names) -> String {
    format!(
        "the {kind} `{name}::{names}` is gone; keep it, or if it only has another name, add \
         `#[serde(alias = \"{}\")]`",
        names.first()
    )
}

/// Strips all newtype wrappers.
fn unwrapped(schema: &Schema, id: ShapeId) -> ShapeId {
    newtypes(schema, id).last().map_or(id, |(inner, _)| inner)
}

/// Finds a table among the newtype wrappers of `id`.
fn table_in(schema: &Schema, id: ShapeId) -> Option<ShapeId> {
    newtypes(schema, id)
        .find(|(_, shape)| shape.is_table())
        .map(|(id, _)| id)
}

/// Iterates inwards from `id` through its newtype wrappers.
fn newtypes(schema: &Schema, id: ShapeId) -> impl Iterator<Item = (ShapeId, &Shape)> {
    // A client may send a schema with a cycle of newtypes.
    const NEWTYPES_MAX: usize = 64;

    let inner = |id: &ShapeId| match schema.shape(*id) {
        Shape::Newtype(_, inner) => Some(*inner),
        _ => None,
    };
    std::iter::successors(Some(id), inner)
        .take(NEWTYPES_MAX)
        .map(|id| (id, schema.shape(id)))
}
