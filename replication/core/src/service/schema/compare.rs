//! Decides whether one schema extends another: [`compare`].
//!
//! A schema extends an older one if every old value means the same in it. Enums may have further
//! variants at their end, and structs of a state further fields with defaults. Fields and variants
//! are matched by name. The names of types do not matter, and a newtype equals its contents.
//!
//! The keys of a table stay in the form in which they were written, so they cannot get new fields.
//!
//! A client chooses the schema in its ClientHello, so the work here is bounded for any input.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Field, Names, Primitive, Schema, Shape, ShapeId, UNIT, Variant};

/// Maximum number of fields, variants and elements that one comparison of schemas examines.
const PARTS_MAX: usize = 1 << 16;

/// The kind of value that two compared schemas describe. It determines which changes are allowed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Rules {
    /// The compared schemas describe a request or a reply. The newer schema must not add fields,
    /// because the receiver of a message does not know which layout the sender has used.
    Message,
    /// The compared schemas describe events: messages that the service pushes to clients. The same
    /// changes are allowed as for requests and replies. In addition, a service that had no events
    /// may introduce them.
    Event,
    /// The compared schemas describe the state of a service. Its structs may get new fields with
    /// defaults, because a snapshot records the schema in which it was written.
    State,
}

/// Describes how to convert values between an old schema and a compatible new one.
/// `Mapping::default()` is the mapping between two equal schemas. The field `steps` is persisted as
/// part of a key-value table's metadata (its catalog).
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Mapping {
    /// The conversion steps, one for each pair of corresponding types in the old and the new
    /// schema. The first step is for the two root types.
    steps: Vec<Step>,
    /// The first field or variant that only the new schema has.
    #[serde(skip)]
    added: Option<String>,
    #[serde(skip)]
    has_new_fields: bool,
    /// The first variant that only the old schema has.
    #[serde(skip)]
    removed: Option<String>,
    /// The first field that only the new schema has, and for which it is unknown whether the field
    /// has a default value.
    #[serde(skip)]
    unproven: Option<String>,
    /// Maps the id of each table's type in the new schema to the id of that table's type in the old
    /// schema.
    #[serde(skip)]
    tables: BTreeMap<ShapeId, ShapeId>,
}

/// How one shape (the structure of one serde type) in the new schema corresponds to its counterpart
/// in the old schema.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Step {
    /// Whether this type, or one nested in it, has a field or variant that the old schema lacks.
    differs: bool,
    parts: Vec<Part>,
}

/// One component of a type in the newer of two compared schemas: an item, a map key or value, an
/// element, a field or a variant.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Part {
    /// Name of a field; empty for other parts.
    name: String,
    /// Index in `Mapping::steps` of the step that relates this field, element or variant to its
    /// counterpart in the old schema. `None` if the old schema lacks it.
    step: Option<usize>,
    /// Set for a field that the old schema lacks. Holds the field's encoded default value, and the
    /// index in `Mapping::steps` of the conversion from that encoding to the new schema.
    default: Option<(Vec<u8>, usize)>,
}

/// Special index into the steps of a mapping between two schemas. It means that the old and the new
/// type are equal at this position, so no conversion is needed.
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

/// The treatment of a variant that the older schema lacks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum NewVariants {
    /// Encoding a value for the older schema fails if the value has an enum variant that this
    /// schema lacks.
    Refused,
    /// When a value is encoded for the older schema, an enum variant that this schema lacks keeps
    /// the encoding of the new schema. A program with the older schema cannot read the result.
    Kept,
}

/// A position in a [`Mapping`]. It moves through the mapping while a value is encoded or decoded.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cursor<'a> {
    steps: &'a [Step],
    /// How the new type at the cursor's position corresponds to the old one. `None` if both schemas
    /// are equal from here on.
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

    /// Returns the name of the first added field for which it is unknown whether it has a default
    /// value. Such a field does not make the new schema incompatible with the old one.
    pub(in crate::service) fn unproven(&self) -> Option<&str> {
        self.unproven.as_deref()
    }

    /// Whether the new schema of a type has fields that the old schema lacks, so that the same
    /// value may be encoded differently in the two.
    #[inline]
    pub(crate) fn has_new_fields(&self) -> bool {
        self.has_new_fields
    }

    /// Given the id `new` of a table's type in the new schema, returns the id of the same table's
    /// type in the old schema.
    pub(crate) fn old_table(&self, new: ShapeId) -> Option<ShapeId> {
        self.tables.get(&new).copied()
    }

    /// Looks up how to convert a field, element or variant between the two schemas. `step` is the
    /// index of the conversion rule for the enclosing type, and `position` selects the part.
    /// Returns the index of that part's rule, or `None` if the old schema lacks the part.
    pub(super) fn step_of_part(&self, step: usize, position: usize) -> Option<usize> {
        self.steps
            .get(step)
            .and_then(|step| step.parts.get(position))
            .map_or(Some(SAME), |part| part.step)
    }

    pub(super) fn set_default(&mut self, (step, position): (usize, usize), bytes: Vec<u8>) {
        self.steps[step].parts[position].default = Some((bytes, SAME));
    }

    /// Returns the name of the first field that the newer schema adds and for which this mapping
    /// has no default value. Only a program that contains the new type can supply that value.
    pub(crate) fn field_without_default(&self) -> Option<&str> {
        let mut parts = self.steps.iter().flat_map(|step| &step.parts);
        parts
            .find(|part| part.is_new_field() && part.default.is_none())
            .map(|part| part.name.as_str())
    }

    /// Composes two mappings: returns the mapping from the old schema of `self` to the new schema
    /// of `next`. The new schema of `self` must be the old schema of `next`.
    ///
    /// Fields are matched by position, so they may have been renamed in between. The defaults of
    /// `next` must have the layout of its new schema.
    pub(crate) fn then(&self, next: &Self) -> Self {
        let mut pairs = vec![(0, 0)];
        let mut known = BTreeMap::from([((0, 0), 0)]);
        let mut steps = Vec::new();
        while let Some(&(first, second)) = pairs.get(steps.len()) {
            let mut step_of = |pair| {
                *known.entry(pair).or_insert_with(|| {
                    pairs.push(pair);
                    pairs.len() - 1
                })
            };
            let [earlier, later] =
                [(self, first), (next, second)].map(|(of, step)| of.parts_of(step));
            // Without a change, `next` has the parts of this mapping.
            let same = Vec::from_iter(earlier.iter().map(|part| Part {
                name: part.name.clone(),
                ..Part::at(SAME)
            }));
            let mut earlier = earlier.iter();
            let join = |later: &Part| {
                let name = later.name.clone();
                let Some(second) = later.step else {
                    // A new variant has the layout of the version that has written it.
                    return if later.is_new_field() {
                        Part {
                            name,
                            step: None,
                            default: later.default.clone(),
                        }
                    } else {
                        Part::at(SAME)
                    };
                };
                match earlier.next() {
                    Some(field) if field.is_new_field() => {
                        let default = field
                            .default
                            .as_ref()
                            .map(|(bytes, first)| (bytes.clone(), step_of((*first, second))));
                        Part {
                            name: if name.is_empty() {
                                field.name.clone()
                            } else {
                                name
                            },
                            step: None,
                            default,
                        }
                    }
                    kept => Part {
                        name,
                        ..Part::at(step_of((
                            kept.and_then(|part| part.step).unwrap_or(SAME),
                            second,
                        )))
                    },
                }
            };
            let parts = Vec::from_iter(
                if later.is_empty() { &same } else { later }
                    .iter()
                    .map(join),
            );
            steps.push(Step {
                differs: parts.iter().any(|part| part.step.is_none()),
                parts,
            });
        }
        spread_differences(&mut steps);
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

impl<'a> Cursor<'a> {
    fn at(self, step: usize) -> Self {
        Self {
            step: self.steps.get(step).filter(|step| step.differs),
            ..self
        }
    }

    /// Whether the old and the new schema are equal for the type at this cursor, including all
    /// types nested in it.
    pub(super) fn is_same(self) -> bool {
        self.step.is_none()
    }

    /// Descends into the current type's field or variant at `position`, as numbered in the new
    /// schema. Returns `None` if the old schema lacks that field or variant.
    pub(super) fn part(self, position: usize) -> Option<Self> {
        match self.parts().get(position) {
            Some(part) => part.step.map(|step| self.at(step)),
            None => Some(Self { step: None, ..self }),
        }
    }

    /// Returns the cursor for the field or variant at `position`. Unlike [`part`](Self::part), it
    /// also succeeds if the old schema lacks that field or variant. The value is then encoded
    /// according to the new schema.
    pub(super) fn kept(self, position: usize) -> Self {
        self.part(position).unwrap_or(Self { step: None, ..self })
    }

    /// Returns a cursor for the contents of the enum variant `index`. `None` if the old schema
    /// lacks that variant and this cursor refuses new variants.
    pub(super) fn variant(self, index: u32) -> Option<Self> {
        let position = index as usize;
        if self.new_variants == NewVariants::Kept {
            Some(self.kept(position))
        } else {
            self.part(position)
        }
    }

    /// Name of the field at `position`; `None` after the last field.
    pub(super) fn name(self, position: usize) -> Option<&'a str> {
        self.parts().get(position).map(|part| part.name.as_str())
    }

    /// Returns the encoded default value of the field at `position`, which exists in the new schema
    /// but not in the old schema. Also returns the cursor with which to decode that value. `None`
    /// if no default is recorded for the field.
    pub(super) fn default(self, position: usize) -> Option<(&'a [u8], Self)> {
        self.parts()
            .get(position)?
            .default
            .as_ref()
            .map(|(bytes, step)| (&bytes[..], self.at(*step)))
    }

    /// Whether the struct at this cursor has a field that the old schema lacks, and for which the
    /// schema mapping has no default. Serde must then supply the default.
    pub(super) fn needs_defaults(self) -> bool {
        self.parts()
            .iter()
            .any(|part| part.step.is_none() && part.default.is_none())
    }

    fn parts(self) -> &'a [Part] {
        self.step.map_or(&[], |step| &step.parts)
    }
}

/// Compares two schemas. Either may have variants at the end of an enum that the other lacks.
///
/// # Errors
/// A sentence that names the first difference that changes the meaning of a value.
pub(crate) fn compare(old: &Schema, new: &Schema, rules: Rules) -> Result<Mapping, String> {
    let has_none =
        |schema: &Schema| *schema.shape(Schema::ROOT) == Shape::Primitive(Primitive::Unit);
    if rules == Rules::Event && has_none(old) != has_none(new) {
        // No bytes are both an event and `()`, so neither side can misread the other.
        let only = |schema| {
            (!has_none(schema)).then(|| format!("the type `{}`", schema.text(Schema::ROOT)))
        };
        return Ok(Mapping {
            added: only(new),
            removed: only(old),
            ..Mapping::default()
        });
    }
    let newtypes = new.shapes.iter().filter_map(|shape| {
        if let Shape::Newtype(name, _) = shape {
            Some(name.as_str())
        } else {
            None
        }
    });
    let newtypes = newtypes.collect();
    let mut walk = Walk {
        old,
        new,
        rules,
        newtypes,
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
        walk.mapping.steps.push(Step {
            differs: parts.iter().any(|part| part.step.is_none()),
            parts,
        });
    }
    let mut mapping = walk.mapping;
    if mapping.added.is_some() {
        spread_differences(&mut mapping.steps);
    }
    Ok(mapping)
}

/// Propagates the flag `differs` from nested types to all types that contain them, at any depth.
/// Each step compares one type of the new schema with its counterpart in the old schema.
fn spread_differences(steps: &mut [Step]) {
    let mut holders = vec![Vec::new(); steps.len()];
    for (holder, step) in steps.iter().enumerate() {
        step.parts
            .iter()
            .filter_map(|part| part.step)
            .filter(|part| *part != SAME)
            .for_each(|part| holders[part].push(holder));
    }
    let mut marked: Vec<usize> = (0..steps.len())
        .filter(|step| steps[*step].differs)
        .collect();
    while let Some(step) = marked.pop() {
        marked.extend(
            holders[step]
                .iter()
                .filter(|holder| !std::mem::replace(&mut steps[**holder].differs, true)),
        );
    }
}

/// A type in the old schema and its counterpart in the new schema, to be compared. Also records
/// where they occur: the innermost enclosing field or variant, and the enclosing table.
#[derive(Clone, Copy)]
struct Pair<'a> {
    old: ShapeId,
    new: ShapeId,
    within: Option<(&'a str, &'a Names)>,
    table: Option<InTable>,
}

/// Says which key-value table of the service's state contains the type being compared. The id names
/// the table's type in the new schema. The flag is true if the type occurs in the table's keys, and
/// false if it occurs in the values.
type InTable = (ShapeId, bool);

/// The state of a comparison that decides whether a new schema is compatible with an old one.
struct Walk<'a> {
    old: &'a Schema,
    new: &'a Schema,
    rules: Rules,
    /// Names of the newtypes in the new schema.
    newtypes: BTreeSet<&'a str>,
    /// The pairs of an old and a new type that the schema comparison has reached, including those
    /// still to be compared. There is one for each step of the resulting mapping.
    pairs: Vec<Pair<'a>>,
    known: BTreeMap<(ShapeId, ShapeId, bool), usize>,
    /// The table whose key or row types are currently being compared between the two schemas;
    /// `None` outside of tables.
    table: Option<InTable>,
    mapping: Mapping,
}

impl<'a> Walk<'a> {
    /// Returns the index of the step that maps the type `old` of the old schema to the type `new`
    /// of the new schema. A pair of types that was not seen before is queued for comparison.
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
        self.table.is_some_and(|(_, is_key)| is_key)
    }

    /// Records that the table type `new` in the new schema corresponds to the table type `old` in
    /// the old schema.
    ///
    /// Fails if two tables have the same type in the new schema, but had different row types in the
    /// old one. A program identifies a table's layout only by its type, so it could not tell the
    /// two old layouts apart.
    fn note_table(&mut self, old: ShapeId, new: ShapeId) -> Result<(), String> {
        let other = *self.mapping.tables.entry(new).or_insert(old);
        let rows = |table| self.old.pair_of(table).map(|[_, row]| row);
        let are_equal = |(one, two)| {
            compare(&one, &two, Rules::Message)
                .is_ok_and(|it| it.added.is_none() && it.removed.is_none())
        };
        if self.rules == Rules::State
            && other != old
            && !rows(other).zip(rows(old)).is_none_or(are_equal)
        {
            return Err(format!(
                "the tables `{}` have one type, and had different types of rows; keep a type of \
                 row for each",
                self.new.place_of(new).replace("` or `", "` and `")
            ));
        }
        Ok(())
    }

    fn parts(
        &mut self,
        Pair {
            old,
            new,
            within,
            table,
        }: Pair<'a>,
    ) -> Result<Vec<Part>, String> {
        let before = self.old;
        let after = self.new;
        let changed = |old, new| {
            let table = table.map(|(id, is_key)| {
                format!(
                    "in the {} of the table `{}`, ",
                    if is_key { "keys" } else { "rows" },
                    after.place_of(id)
                )
            });
            let field = within.map(|(name, part)| format!("in `{name}::{part}`, "));
            let place = table.into_iter().chain(field).collect::<String>();
            let [was, is] = [before.text(old), after.text(new)];
            if was != is {
                return Err(format!("{place}`{was}` has become `{is}`"));
            }
            Err(format!(
                "{place}`{was}` was {} and is now {}",
                kind(before, old),
                kind(after, new)
            ))
        };
        // A newtype may get another name. But if both names are still in use, two ids were
        // exchanged.
        if let (Shape::Newtype(was, _), Shape::Newtype(is, _)) =
            (self.old.shape(old), self.new.shape(new))
            && was != is
            && self.newtypes.contains(was.as_str())
        {
            return changed(old, new);
        }
        let tables = [newtypes(self.old, old), newtypes(self.new, new)]
            .map(|mut all| all.find(|(_, of)| of.is_table()).map(|(id, _)| id));
        let wrapped = (old, new);
        self.table = table;
        let old = unwrapped(self.old, old);
        let new = unwrapped(self.new, new);
        let was = self.old.shape(old);
        let is = self.new.shape(new);
        match (was, is) {
            (Shape::Unknown, _) | (_, Shape::Unknown) => return Ok(Vec::new()),
            _ if tables[0].is_some() != tables[1].is_some() => {
                return changed(wrapped.0, wrapped.1);
            }
            (Shape::Map(old_key, old_row), Shape::Map(key, row)) if tables[1].is_some() => {
                let [old, new] = tables.map(Option::unwrap_or_default);
                self.note_table(old, new)?;
                let mut part = |(old, part, is_key): (&ShapeId, &ShapeId, bool)| {
                    self.table = Some((new, is_key));
                    Part::at(self.step_of(*old, *part, None))
                };
                return Ok(vec![
                    part((old_key, key, true)),
                    part((old_row, row, false)),
                ]);
            }
            (Shape::Struct(_, was), Shape::Struct(name, is)) => return self.fields(name, was, is),
            (Shape::Primitive(Primitive::Unit), Shape::Struct(name, is)) => {
                return self.fields(name, &[], is);
            }
            (Shape::Enum(_, was), Shape::Enum(name, is)) => return self.variants(name, was, is),
            (Shape::Primitive(was), Shape::Primitive(is)) if was == is => {}
            // The elements of a tuple may get names.
            (Shape::Tuple(_) | Shape::Struct(..), Shape::Tuple(_) | Shape::Struct(..))
                if was.parts().count() == is.parts().count() => {}
            (Shape::Option(_), Shape::Option(_)) | (Shape::Seq(_), Shape::Seq(_)) => {}
            (Shape::Map(..), Shape::Map(..)) => {}
            _ => return changed(old, new),
        }
        let part = |(old, new)| Part::at(self.step_of(old, new, within));
        Ok(was.parts().zip(is.parts()).map(part).collect())
    }

    fn fields(
        &mut self,
        name: &'a str,
        was: &'a [Field],
        is: &'a [Field],
    ) -> Result<Vec<Part>, String> {
        let mut kept = Vec::new();
        for Field { names, .. } in was {
            match is.iter().position(|field| field.names.meets(names)) {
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
        let part = |(at, field): (usize, &'a Field)| {
            let Field {
                names,
                shape,
                has_default,
            } = field;
            let old = was.next_if(|(_, kept_at)| *kept_at == at);
            let step = old.map(|(old, _)| self.step_of(old.shape, *shape, Some((name, names))));
            if step.is_none() {
                if let Some((table, true)) = self.table {
                    return Err(format!(
                        "the field `{name}::{names}` is new, and the keys of the table `{}` \
                         cannot get new fields; move the pairs to a new table",
                        self.new.place_of(table)
                    ));
                }
                if self.rules != Rules::State {
                    return Err(format!(
                        "the field `{name}::{names}` is new, and requests, replies and events \
                         cannot get new fields; append a new variant instead"
                    ));
                }
                if *has_default == Some(false) {
                    let table = self
                        .table
                        .map(|(table, _)| format!(" in the table `{}`", self.new.place_of(table)));
                    let table = table.unwrap_or_default();
                    return Err(format!(
                        "the new field `{name}::{names}`{table} has no default; add \
                         `#[serde(default)]`"
                    ));
                }
                if has_default.is_none() && !matches!(self.new.shape(*shape), Shape::Option(_)) {
                    self.mapping
                        .unproven
                        .get_or_insert_with(|| format!("{name}::{names}"));
                }
                self.mapping
                    .added
                    .get_or_insert_with(|| format!("the field `{name}::{names}`"));
                self.mapping.has_new_fields = true;
            }
            Ok(Part {
                name: names.first().to_owned(),
                step,
                default: None,
            })
        };
        is.iter().enumerate().map(part).collect()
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
            if !names.meets(&new.names) {
                return Err(
                    match is.iter().position(|variant| variant.names.meets(names)) {
                        None => gone("variant", name, names),
                        Some(now) => format!(
                            "`{name}::{names}` was variant {at} and is now variant {now}; append \
                             new variants at the end"
                        ),
                    },
                );
            }
            let step = self.step_of(
                old.shape.unwrap_or(UNIT),
                new.shape.unwrap_or(UNIT),
                Some((name, &new.names)),
            );
            parts.push(Part::at(step));
        }
        let named = |variant: &Variant| format!("the variant `{name}::{}`", variant.names);
        self.mapping.added = self
            .mapping
            .added
            .take()
            .or_else(|| is.get(was.len()).map(named));
        self.mapping.removed = self
            .mapping
            .removed
            .take()
            .or_else(|| was.get(is.len()).map(named));
        parts.resize(is.len(), Part::default());
        Ok(parts)
    }
}

/// Describes a named type by its contents, for an error message.
fn kind(schema: &Schema, id: ShapeId) -> String {
    match schema.shape(id) {
        Shape::Enum(..) => "an enum".to_owned(),
        Shape::Struct(_, fields) => format!(
            "a struct with the fields {}",
            fields
                .iter()
                .map(|of| format!("`{}`", of.names))
                .collect::<Vec<_>>()
                .join(", ")
        ),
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

/// Returns the shape inside all newtype wrappers. The depth is limited, because a client may send a
/// schema with a cycle of newtypes.
fn unwrapped(schema: &Schema, id: ShapeId) -> ShapeId {
    newtypes(schema, id).last().map_or(id, |(inner, _)| inner)
}

/// Iterates over the type `id` of `schema` and, as long as the current type is a newtype, over the
/// type that it wraps. The outermost type comes first.
fn newtypes(schema: &Schema, id: ShapeId) -> impl Iterator<Item = (ShapeId, &Shape)> {
    const NEWTYPES_MAX: usize = 64;
    let inner = |id: &ShapeId| {
        if let Shape::Newtype(_, inner) = schema.shape(*id) {
            Some(*inner)
        } else {
            None
        }
    };
    std::iter::successors(Some(id), inner)
        .take(NEWTYPES_MAX)
        .map(|id| (id, schema.shape(id)))
}
