//! Checks whether one schema extends another.
//!
//! A schema extends an older one if every old value keeps its meaning. Enums may gain variants at
//! the end. Structs in the state may gain fields that have defaults, unless they are part of a
//! table key, because keys are never re-encoded. In a message, such a field must also be marked
//! with a later version than all others. Fields and variants are matched by name. Type
//! names don't matter, and a newtype is equivalent to the type that it wraps.
//!
//! A client can send any schema in its `ClientHello`, so the work must be bounded for all inputs.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Field, Names, Primitive, Schema, Shape, ShapeId, UNIT, Variant};

const PARTS_MAX: usize = 1 << 16;

/// What the schemas describe, which determines the allowed changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Rules {
    /// New fields must be marked, because the receiver can't tell which layout the sender used.
    Message,
    /// Like `Message`, but a service without events may introduce them.
    Event,
    /// New fields with defaults are allowed, because a snapshot records its schema.
    State,
}

/// A difference between two schemas that would change the meaning of a value.
///
/// Advice for the service's author follows a semicolon, so that it can be omitted for clients.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum SchemaMismatch {
    #[error("the types are too large to be compared")]
    TooLarge,
    #[error(
        "the tables `{tables}` now have the same type, but had different row types; keep a \
         separate row type for each"
    )]
    TablesMerged { tables: String },
    #[error("{place}`{was}` has become `{is}`")]
    TypeReplaced {
        place: String,
        was: String,
        is: String,
    },
    #[error("{place}`{name}` was {was} and is now {is}")]
    TypeRedefined {
        place: String,
        name: String,
        was: String,
        is: String,
    },
    #[error(
        "the {kind} `{path}` is gone; keep it, or if it was only renamed, add `#[serde(alias = \
         \"{alias}\")]`, or `#[was(…)]` for a method or an argument"
    )]
    Removed {
        kind: &'static str,
        path: String,
        alias: String,
    },
    #[error("the field `{path}` has moved forward; keep the order of the fields")]
    FieldMoved { path: String },
    #[error(
        "`{path}` was variant {was} and is now variant {is}; mark new methods with `#[since(…)]`, \
         and append other new variants at the end"
    )]
    VariantMoved { path: String, was: usize, is: usize },
    #[error(
        "the field `{path}` is new, and the keys of the table `{table}` cannot get new fields; \
         move the rows to a new table"
    )]
    NewKeyField { path: String, table: String },
    #[error(
        "the field `{path}` is new; mark it with the version that adds it, as in \
         `#[serde(default, with = \"hovercraft::Since::<2>\")]`, or with `#[since(2)]` if it is a \
         method's argument"
    )]
    NewMessageField { path: String },
    #[error(
        "the field `{path}` is new, but its mark names version {version}; change \
         `Since::<{version}>` to the version that adds it"
    )]
    EarlyMark { path: String, version: u32 },
    #[error(
        "{place}{was} has become {is}; a field of a request, reply or event must keep the `Since` \
         that it was added with, or stay without one",
        was = describe_mark(*.was),
        is = describe_mark(*.is)
    )]
    MarkChanged {
        place: String,
        was: Option<u32>,
        is: Option<u32>,
    },
    #[error("the new field `{path}`{place} has no default; add `#[serde(default)]`")]
    NoDefault { path: String, place: String },
}

impl SchemaMismatch {
    fn removed(kind: &'static str, name: &str, names: &Names) -> Self {
        Self::Removed {
            kind,
            path: format!("{name}::{names}"),
            alias: names.first().to_owned(),
        }
    }
}

fn describe_mark(mark: Option<u32>) -> String {
    mark.map_or("no mark".to_owned(), |version| {
        format!("`Since::<{version}>`")
    })
}

/// Converts values between an old schema and a compatible new one. The default is the identity.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Mapping {
    /// One per pair of corresponding types, starting with the roots. Persisted in table catalogs.
    steps: Vec<ShapeMapping>,
    #[serde(skip)]
    added: Option<String>,
    #[serde(skip)]
    has_new_fields: bool,
    #[serde(skip)]
    removed: Option<String>,
    #[serde(skip)]
    unproven: Option<String>,
    /// The version and path of the new field of a message that has the earliest mark.
    #[serde(skip)]
    earliest_mark: Option<(u32, String)>,
    /// Maps new table ids to old ones.
    #[serde(skip)]
    tables: BTreeMap<ShapeId, ShapeId>,
}

/// Relates a shape in the new schema to its old counterpart.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct ShapeMapping {
    /// Whether there is a new field or variant here or in a nested type.
    differs: bool,
    parts: Vec<Part>,
}

impl ShapeMapping {
    fn new(parts: Vec<Part>) -> Self {
        Self {
            differs: parts.iter().any(|part| part.step.is_none()),
            parts,
        }
    }
}

/// A child of a shape in the new schema, such as an element, a field or a variant.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Part {
    /// Empty unless this is a field.
    name: String,
    /// Index into `Mapping::steps`, or `None` if the part is new.
    step: Option<usize>,
    /// For a new field, its encoded default and the step that decodes it.
    default: Option<(Vec<u8>, usize)>,
}

const IDENTITY_STEP: usize = u32::MAX as usize;

impl Part {
    fn with_step(step: usize) -> Self {
        Self {
            step: Some(step),
            ..Self::default()
        }
    }

    fn is_new_field(&self) -> bool {
        self.step.is_none() && !self.name.is_empty()
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum NewVariants {
    Refused,
    /// Use the new encoding, which older binaries can't read.
    Kept,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Cursor<'a> {
    steps: &'a [ShapeMapping],
    /// `None` if the schemas are equal from here down.
    step: Option<&'a ShapeMapping>,
    new_variants: NewVariants,
}

impl Mapping {
    /// Names the first field or variant that only the new schema has.
    pub(crate) fn added(&self) -> Option<&str> {
        self.added.as_deref()
    }

    /// Names the first variant or marked field that only the old schema has.
    pub(in crate::service) fn removed(&self) -> Option<&str> {
        self.removed.as_deref()
    }

    /// Names the first new field that isn't known to have a default.
    pub(in crate::service) fn unproven(&self) -> Option<&str> {
        self.unproven.as_deref()
    }

    /// Fails if a new field of a message claims to be part of the old schema's `version`.
    pub(in crate::service) fn check_marks_after(&self, version: u32) -> Result<(), SchemaMismatch> {
        match self.earliest_mark.clone() {
            Some((mark, path)) if mark <= version => Err(SchemaMismatch::EarlyMark {
                path,
                version: mark,
            }),
            _ => Ok(()),
        }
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
            .map_or(Some(IDENTITY_STEP), |part| part.step)
    }

    pub(super) fn set_default(&mut self, step: usize, position: usize, bytes: Vec<u8>) {
        self.steps[step].parts[position].default = Some((bytes, IDENTITY_STEP));
    }

    /// Names the first new field without a recorded default, which only a binary with the new type
    /// can decode.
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
    pub(crate) fn compose(&self, next: &Self) -> Self {
        // Each composed step stands for one step from each mapping. Composing a pair may queue
        // further pairs, starting with the roots.
        let mut pairs = vec![(0, 0)];
        let mut step_by_pair = BTreeMap::from([((0, 0), 0)]);
        let mut steps = Vec::new();

        while let Some(&(first, second)) = pairs.get(steps.len()) {
            let intern_pair = |pair| {
                *step_by_pair.entry(pair).or_insert_with(|| {
                    pairs.push(pair);
                    pairs.len() - 1
                })
            };
            let parts = compose_parts(self.parts_of(first), next.parts_of(second), intern_pair);
            steps.push(ShapeMapping::new(parts));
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

    pub(super) fn root_cursor(&self, new_variants: NewVariants) -> Cursor<'_> {
        Cursor {
            steps: &self.steps,
            step: None,
            new_variants,
        }
        .at_step(0)
    }
}

/// Composes one type's parts in two consecutive mappings. `intern_pair` returns the composed step
/// for a pair of steps.
fn compose_parts(
    earlier: &[Part],
    later: &[Part],
    mut intern_pair: impl FnMut((usize, usize)) -> usize,
) -> Vec<Part> {
    // If the later mapping leaves this type alone, the type keeps its earlier parts.
    let unchanged = Vec::from_iter(earlier.iter().map(|part| Part {
        name: part.name.clone(),
        ..Part::with_step(IDENTITY_STEP)
    }));
    let later = if later.is_empty() { &unchanged } else { later };

    let mut earlier_parts = earlier.iter();
    let compose = |later_part: &Part| {
        if later_part.is_new_field() {
            return later_part.clone();
        }
        let Some(later_step) = later_part.step else {
            // A new variant keeps the layout of the version that wrote it.
            return Part::with_step(IDENTITY_STEP);
        };

        let name = later_part.name.clone();
        match earlier_parts.next() {
            // The earlier mapping added this field, so its default needs the later conversion.
            Some(field) if field.is_new_field() => {
                let name = if name.is_empty() {
                    field.name.clone()
                } else {
                    name
                };
                let default = field.default.as_ref().map(|(bytes, earlier_step)| {
                    (bytes.clone(), intern_pair((*earlier_step, later_step)))
                });
                Part {
                    name,
                    step: None,
                    default,
                }
            }
            earlier_part => {
                let earlier_step = earlier_part
                    .and_then(|part| part.step)
                    .unwrap_or(IDENTITY_STEP);
                Part {
                    name,
                    ..Part::with_step(intern_pair((earlier_step, later_step)))
                }
            }
        }
    };
    later.iter().map(compose).collect()
}

impl<'a> Cursor<'a> {
    fn at_step(self, step: usize) -> Self {
        Self {
            step: self.steps.get(step).filter(|step| step.differs),
            ..self
        }
    }

    pub(super) fn is_identity(self) -> bool {
        self.step.is_none()
    }

    /// Descends into the part at `position` in the new schema, or returns `None` if it is new.
    pub(super) fn part(self, position: usize) -> Option<Self> {
        match self.parts().get(position) {
            Some(part) => part.step.map(|step| self.at_step(step)),
            None => Some(Self { step: None, ..self }),
        }
    }

    pub(super) fn part_or_identity(self, position: usize) -> Self {
        self.part(position).unwrap_or(Self { step: None, ..self })
    }

    pub(super) fn variant(self, index: u32) -> Option<Self> {
        match self.new_variants {
            NewVariants::Kept => Some(self.part_or_identity(index as usize)),
            NewVariants::Refused => self.part(index as usize),
        }
    }

    pub(super) fn field_name(self, position: usize) -> Option<&'a str> {
        self.parts().get(position).map(|part| part.name.as_str())
    }

    /// Returns the recorded default of a new field, and the cursor to decode it with.
    pub(super) fn recorded_default(self, position: usize) -> Option<(&'a [u8], Self)> {
        let (bytes, step) = self.parts().get(position)?.default.as_ref()?;
        Some((bytes, self.at_step(*step)))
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

/// Returns the mapping between two schemas, or describes the first difference that changes a
/// value's meaning. Either may have extra trailing variants, and in a message, extra marked fields.
pub(crate) fn compare(old: &Schema, new: &Schema, rules: Rules) -> Result<Mapping, SchemaMismatch> {
    let is_unit =
        |schema: &Schema| *schema.shape(Schema::ROOT) == Shape::Primitive(Primitive::Unit);
    if rules == Rules::Event && is_unit(old) != is_unit(new) {
        // One side has no events. No encoding is valid as both an event and `()`, so neither side
        // can misread the other.
        let describe = |schema: &Schema| format!("the type `{}`", schema.format_type(Schema::ROOT));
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
    let newest_mark = |schema: &Schema| schema.newest_mark().map_or(0, |(version, _)| version);
    let mut walk = Comparison {
        newest_mark_of_new: newest_mark(new),
        old,
        new,
        rules,
        new_newtype_names: newtypes.collect(),
        pairs: Vec::new(),
        step_by_pair: BTreeMap::new(),
        table: None,
        mapping: Mapping::default(),
    };
    walk.intern_pair(Schema::ROOT, Schema::ROOT, None);

    let mut parts_seen = 0;
    while let Some(&pair) = walk.pairs.get(walk.mapping.steps.len()) {
        let parts = walk.compare_pair(pair)?;
        parts_seen += parts.len();
        if parts_seen > PARTS_MAX {
            return Err(SchemaMismatch::TooLarge);
        }
        walk.mapping.steps.push(ShapeMapping::new(parts));
    }

    let mut mapping = walk.mapping;
    // The old side would find more in that version's section than it expects.
    mapping.check_marks_after(newest_mark(old))?;
    if mapping.added.is_some() {
        propagate_differences(&mut mapping.steps);
    }
    Ok(mapping)
}

fn propagate_differences(steps: &mut [ShapeMapping]) {
    let mut parents = vec![Vec::new(); steps.len()];
    for (parent, step) in steps.iter().enumerate() {
        for child in step.parts.iter().filter_map(|part| part.step) {
            if child != IDENTITY_STEP {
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

#[derive(Clone, Copy)]
struct TypePair<'a> {
    old: ShapeId,
    new: ShapeId,
    within: Option<EnclosingPart<'a>>,
    table: Option<EnclosingTable>,
}

/// The innermost field or variant that contains a type.
#[derive(Clone, Copy)]
struct EnclosingPart<'a> {
    type_name: &'a str,
    part: &'a Names,
}

#[derive(Clone, Copy)]
struct EnclosingTable {
    id: ShapeId,
    is_key: bool,
}

struct Comparison<'a> {
    old: &'a Schema,
    new: &'a Schema,
    rules: Rules,
    newest_mark_of_new: u32,
    new_newtype_names: BTreeSet<&'a str>,
    /// The pairs found so far, indexed by step. Those beyond `mapping.steps` await comparison.
    pairs: Vec<TypePair<'a>>,
    step_by_pair: BTreeMap<(ShapeId, ShapeId, bool), usize>,
    table: Option<EnclosingTable>,
    mapping: Mapping,
}

impl<'a> Comparison<'a> {
    /// Returns the step that maps `old` to `new`, queueing the pair if it hasn't been seen.
    fn intern_pair(
        &mut self,
        old: ShapeId,
        new: ShapeId,
        within: Option<EnclosingPart<'a>>,
    ) -> usize {
        let key = (old, new, self.is_in_key());
        *self.step_by_pair.entry(key).or_insert_with(|| {
            self.pairs.push(TypePair {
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
    /// Fails if two tables that had different row types now share a type. Layouts are looked up by
    /// type, so their old layouts would be indistinguishable.
    fn match_tables(&mut self, old: ShapeId, new: ShapeId) -> Result<(), SchemaMismatch> {
        let first_match = *self.mapping.tables.entry(new).or_insert(old);
        if self.rules != Rules::State || first_match == old {
            return Ok(());
        }

        let row_schema = |table| self.old.key_and_row_schemas(table).map(|[_, row]| row);
        let Some((first_row, second_row)) = row_schema(first_match).zip(row_schema(old)) else {
            return Ok(());
        };
        let are_rows_equal = compare(&first_row, &second_row, Rules::Message)
            .is_ok_and(|mapping| mapping.added.is_none() && mapping.removed.is_none());
        if !are_rows_equal {
            return Err(SchemaMismatch::TablesMerged {
                tables: self.new.describe_location(new).replace("` or `", "` and `"),
            });
        }
        Ok(())
    }

    /// Queues the pair's nested types, and returns the parts of its step.
    fn compare_pair(&mut self, pair: TypePair<'a>) -> Result<Vec<Part>, SchemaMismatch> {
        let (was, old) = self.old.split_mark(pair.old);
        let (is, new) = self.new.split_mark(pair.new);
        let pair = TypePair { old, new, ..pair };
        if was != is && self.rules != Rules::State {
            let place = self.describe_place(pair);
            return Err(SchemaMismatch::MarkChanged { place, was, is });
        }

        // A newtype may be renamed. But if its old name is still in use, it was replaced with a
        // different newtype, such as another kind of id.
        if let Shape::Newtype(old_name, _) = self.old.shape(pair.old)
            && let Shape::Newtype(new_name, _) = self.new.shape(pair.new)
            && old_name != new_name
            && self.new_newtype_names.contains(old_name.as_str())
        {
            return Err(self.describe_change(pair));
        }

        self.table = pair.table;
        let old_table = find_table(self.old, pair.old);
        let new_table = find_table(self.new, pair.new);
        let old = strip_newtypes(self.old, pair.old);
        let new = strip_newtypes(self.new, pair.new);
        let old_shape = self.old.shape(old);
        let new_shape = self.new.shape(new);

        match (old_shape, new_shape) {
            (Shape::Unknown, _) | (_, Shape::Unknown) => return Ok(Vec::new()),
            _ if old_table.is_some() != new_table.is_some() => {
                return Err(self.describe_change(pair));
            }
            (Shape::Map(old_key, old_row), Shape::Map(key, row)) if new_table.is_some() => {
                let id = new_table.unwrap_or_default();
                self.match_tables(old_table.unwrap_or_default(), id)?;

                self.table = Some(EnclosingTable { id, is_key: true });
                let key_step = self.intern_pair(*old_key, *key, None);
                self.table = Some(EnclosingTable { id, is_key: false });
                let row_step = self.intern_pair(*old_row, *row, None);
                return Ok(vec![Part::with_step(key_step), Part::with_step(row_step)]);
            }
            (Shape::Struct(_, old_fields), Shape::Struct(name, new_fields)) => {
                return self.compare_fields(name, old_fields, new_fields);
            }
            (Shape::Primitive(Primitive::Unit), Shape::Struct(name, new_fields)) => {
                return self.compare_fields(name, &[], new_fields);
            }
            (Shape::Enum(_, old_variants), Shape::Enum(name, new_variants)) => {
                return self.compare_variants(name, old_variants, new_variants);
            }
            (Shape::Primitive(old), Shape::Primitive(new)) if old == new => {}
            // Tuple elements may become named fields.
            (Shape::Tuple(_) | Shape::Struct(..), Shape::Tuple(_) | Shape::Struct(..))
                if old_shape.children().count() == new_shape.children().count() => {}
            (Shape::Option(_), Shape::Option(_)) | (Shape::Seq(_), Shape::Seq(_)) => {}
            (Shape::Map(..), Shape::Map(..)) => {}
            _ => return Err(self.describe_change(TypePair { old, new, ..pair })),
        }

        let nested_pairs = old_shape.children().zip(new_shape.children());
        Ok(nested_pairs
            .map(|(old, new)| Part::with_step(self.intern_pair(old, new, pair.within)))
            .collect())
    }

    fn describe_place(&self, pair: TypePair<'a>) -> String {
        let mut place = String::new();
        if let Some(table) = pair.table {
            let side = if table.is_key { "keys" } else { "rows" };
            place += &format!(
                "in the {side} of the table `{}`, ",
                self.new.describe_location(table.id)
            );
        }
        if let Some(EnclosingPart { type_name, part }) = pair.within {
            place += &format!("in `{type_name}::{part}`, ");
        }
        place
    }

    fn describe_change(&self, pair: TypePair<'a>) -> SchemaMismatch {
        let place = self.describe_place(pair);
        let was = self.old.format_type(pair.old);
        let is = self.new.format_type(pair.new);
        if was != is {
            return SchemaMismatch::TypeReplaced { place, was, is };
        }
        SchemaMismatch::TypeRedefined {
            place,
            name: was,
            was: describe_contents(self.old, pair.old),
            is: describe_contents(self.new, pair.new),
        }
    }

    /// Matches the fields of struct `name`.
    ///
    /// Every old field must remain, in the same order, but new fields may appear anywhere.
    fn compare_fields(
        &mut self,
        name: &'a str,
        old_fields: &'a [Field],
        new_fields: &'a [Field],
    ) -> Result<Vec<Part>, SchemaMismatch> {
        let mut retained = Vec::new();
        for field @ Field { names, .. } in old_fields {
            let Some(position) = new_fields
                .iter()
                .position(|field| field.names.overlaps(names))
            else {
                self.remove_field(name, field)?;
                continue;
            };
            if retained.last().is_some_and(|(_, last)| *last >= position) {
                return Err(SchemaMismatch::FieldMoved {
                    path: format!("{name}::{names}"),
                });
            }
            retained.push((field, position));
        }

        let mut retained = retained.into_iter().peekable();
        let mut parts = Vec::new();
        for (position, field) in new_fields.iter().enumerate() {
            let step = match retained.next_if(|(_, new_position)| *new_position == position) {
                Some((old, _)) => {
                    let within = EnclosingPart {
                        type_name: name,
                        part: &field.names,
                    };
                    Some(self.intern_pair(old.shape, field.shape, Some(within)))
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

    /// Records a field that only the old schema has, as that of a client for a later version may.
    fn remove_field(&mut self, name: &str, field: &Field) -> Result<(), SchemaMismatch> {
        let mark = self.old.shape(field.shape).mark();
        if self.rules == Rules::State || mark.is_none_or(|it| it <= self.newest_mark_of_new) {
            return Err(SchemaMismatch::removed("field", name, &field.names));
        }
        let describe = || format!("the field `{name}::{}`", field.names);
        self.mapping.removed.get_or_insert_with(describe);
        Ok(())
    }

    /// Records a new field of the struct `name`, if the rules allow one here.
    fn add_field(&mut self, name: &str, field: &Field) -> Result<(), SchemaMismatch> {
        let names = &field.names;
        if let Some(EnclosingTable { id, is_key: true }) = self.table {
            return Err(SchemaMismatch::NewKeyField {
                path: format!("{name}::{names}"),
                table: self.new.describe_location(id),
            });
        }
        if self.rules != Rules::State {
            let path = format!("{name}::{names}");
            let Some(mark) = self.new.shape(field.shape).mark() else {
                return Err(SchemaMismatch::NewMessageField { path });
            };
            let earliest = &mut self.mapping.earliest_mark;
            *earliest = earliest.take().into_iter().chain([(mark, path)]).min();
        }
        if field.has_default == Some(false) {
            let place = match self.table {
                Some(table) => format!(" in the table `{}`", self.new.describe_location(table.id)),
                None => String::new(),
            };
            return Err(SchemaMismatch::NoDefault {
                path: format!("{name}::{names}"),
                place,
            });
        }

        let mapping = &mut self.mapping;
        let is_option = matches!(self.new.shape(field.shape), Shape::Option(_));
        if field.has_default.is_none() && !is_option {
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

    /// Matches the variants of enum `name` by position, and records any that only one side has.
    fn compare_variants(
        &mut self,
        name: &'a str,
        old_variants: &'a [Variant],
        new_variants: &'a [Variant],
    ) -> Result<Vec<Part>, SchemaMismatch> {
        let mut parts = Vec::new();
        for (at, (old, new)) in old_variants.iter().zip(new_variants).enumerate() {
            let names = &old.names;
            if !names.overlaps(&new.names) {
                let moved_to = new_variants
                    .iter()
                    .position(|variant| variant.names.overlaps(names));
                return Err(match moved_to {
                    None => SchemaMismatch::removed("variant", name, names),
                    Some(is) => SchemaMismatch::VariantMoved {
                        path: format!("{name}::{names}"),
                        was: at,
                        is,
                    },
                });
            }

            let step = self.intern_pair(
                old.shape.unwrap_or(UNIT),
                new.shape.unwrap_or(UNIT),
                Some(EnclosingPart {
                    type_name: name,
                    part: &new.names,
                }),
            );
            parts.push(Part::with_step(step));
        }

        let describe = |variant: &Variant| format!("the variant `{name}::{}`", variant.names);
        if self.mapping.added.is_none() {
            self.mapping.added = new_variants.get(old_variants.len()).map(describe);
        }
        if self.mapping.removed.is_none() {
            self.mapping.removed = old_variants.get(new_variants.len()).map(describe);
        }
        parts.resize(new_variants.len(), Part::default());
        Ok(parts)
    }
}

fn describe_contents(schema: &Schema, id: ShapeId) -> String {
    match schema.shape(id) {
        Shape::Enum(..) => "an enum".to_owned(),
        Shape::Struct(_, fields) => {
            let names = fields.iter().map(|field| format!("`{}`", field.names));
            format!(
                "a struct with the fields {}",
                Vec::from_iter(names).join(", ")
            )
        }
        Shape::Newtype(_, inner) => format!("a name for `{}`", schema.format_type(*inner)),
        other => format!("a type with {} parts", other.children().count()),
    }
}

fn strip_newtypes(schema: &Schema, id: ShapeId) -> ShapeId {
    newtype_chain(schema, id)
        .last()
        .map_or(id, |(inner, _)| inner)
}

fn find_table(schema: &Schema, id: ShapeId) -> Option<ShapeId> {
    newtype_chain(schema, id)
        .find(|(_, shape)| shape.is_table())
        .map(|(id, _)| id)
}

fn newtype_chain(schema: &Schema, id: ShapeId) -> impl Iterator<Item = (ShapeId, &Shape)> {
    // A client may send a cycle of newtypes.
    const NEWTYPES_MAX: usize = 64;

    let inner = |id: &ShapeId| match schema.shape(*id) {
        Shape::Newtype(_, inner) => Some(*inner),
        _ => None,
    };
    std::iter::successors(Some(id), inner)
        .take(NEWTYPES_MAX)
        .map(|id| (id, schema.shape(id)))
}
