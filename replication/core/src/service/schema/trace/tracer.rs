//! [`Tracer`]: records the types that trial deserializations (passes) have found, and chooses the
//! next pass.

use std::collections::BTreeMap;
use std::ops::Range;

use super::refused::Refused;
use super::samples::{Sample, VARIATIONS_MAX};
use crate::service::schema::{Field, NAMES_MAX, Names, Primitive, Schema, Shape, ShapeId, Variant};
use crate::service::table::TableType;

/// Maximum nesting depth of one trial deserialization. A recursive type without a finite value
/// exceeds it.
const DEPTH_MAX: u32 = 200;

/// Maximum number of samples that one trial deserialization generates: primitive values, lengths
/// and choices of a variant.
const VALUES_MAX: u32 = 100_000;

/// Number of panics on generated values after which a type counts as accepting none. Each panic
/// prints a message.
pub(in crate::service::schema) const PANICS_MAX: u32 = 4;

/// Index of a [`Slot`]: a place in the traced type that holds a value, such as a field or an
/// element.
pub(super) type SlotId = usize;

/// Index of a [`Compound`], a traced type with parts such as a struct or an enum, in the tracer's
/// list.
pub(super) type CompoundId = usize;

/// Id of the root slot, which stands for the whole type whose schema is being traced. The other
/// slots stand for its fields, elements and enum variants.
const ROOT: SlotId = 0;

/// Finds the structure of a type by trial deserializations (passes). Holds the findings so far, and
/// the state of the current pass.
pub(super) struct Tracer {
    is_text: bool,
    slots: Vec<Slot>,
    compounds: Vec<Compound>,
    /// The ids of the compound types, by Rust type name and layout. A type that occurs again is not
    /// traced again, so recursion ends.
    by_type: BTreeMap<(&'static str, Layout), CompoundId>,
    /// The first place in the traced value, such as a field, whose type needs a self-describing
    /// format because it calls `deserialize_any`. The string is the name of that type.
    self_describing: Option<(SlotId, &'static str)>,
    /// The compound types found so far that are key-value tables of the service, each with the
    /// description of its table type.
    tables: BTreeMap<CompoundId, TableType>,
    pass: Pass,
}

/// A place that holds a value: a field, an element, the contents of a variant, or the root.
#[derive(Default)]
struct Slot {
    /// The compound type, such as a struct or enum, that contains this field, element or variant;
    /// `None` for the root of the traced type.
    owner: Option<CompoundId>,
    content: Content,
    /// Selects the sample value that is fed to this field or element when its type is discovered by
    /// deserializing generated input. It increases each time the type rejects a sample.
    variation: u32,
    /// Whether the type of this field, element or variant rejects all sample values that are
    /// generated to deserialize it.
    is_hopeless: bool,
    /// How often the type at this position has panicked while deserializing a generated value.
    panics: u32,
    /// Whether this position in the traced type is an enum variant that was found to contain its
    /// own enum.
    is_recursive: bool,
    /// How many times the current trial deserialization has entered this field, element or variant
    /// and not left it yet. It exceeds 1 in a recursive type.
    entered: u32,
}

/// What trial deserializations have found out about the type at one place in a value, such as a
/// field or an element.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Content {
    #[default]
    Unreached,
    /// The type's structure is unknown: its `Deserialize` implementation has asked for different
    /// data in different trial deserializations, or has called `deserialize_any`.
    Varying,
    /// There is no value to trace here, because this is the contents of a unit variant of an enum.
    Nothing,
    Primitive(Primitive),
    Compound(CompoundId),
}

/// The kind of a compound type, with the names that it has passed to serde.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Layout {
    Option,
    Seq,
    Map,
    Tuple(usize),
    Newtype(&'static str),
    /// A struct, with its name and its field names, including aliases. The name is empty for the
    /// fields of a struct variant.
    Struct(&'static str, &'static [&'static str]),
    Enum(&'static str, &'static [&'static str]),
}

/// A traced type that has fields, elements or variants, such as a struct or an enum.
struct Compound {
    layout: Layout,
    /// Ids of the tracer's slots for this type. Each slot records the type of one field, element or
    /// variant. Slots are also reserved for serde aliases, so a type with aliases leaves its last
    /// slots unused.
    slots: Range<SlotId>,
    /// The slot (the field, element or variant of an enclosing type, or the root) in which this
    /// type was first found.
    found_in: SlotId,
    /// One number for each name in serde's list of this type's fields or variants. Names that are
    /// aliases of the same field or variant have the same number. `None` if the type does not
    /// accept that name as input.
    identities: Vec<Option<u64>>,
    /// For each field of this type, by position, whether it has a default; see
    /// [`Field::has_default`].
    has_default: Vec<Option<bool>>,
}

/// What one trial deserialization must find out about the nested field or element that it targets.
/// Such trials discover the schema of a type from generated input.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Goal {
    /// Find out which type the targeted field or element has, and a value that this type accepts.
    #[default]
    Reach,
    /// Find out which field or variant a name belongs to. The value is the name's index in the list
    /// of names and aliases that serde supplies.
    Identify(usize),
    /// Find out whether the struct still deserializes if the field at this position is left out.
    Omit(usize),
    /// Generate a complete sample value of the top-level type. The value must include the field or
    /// element that is being examined. With `is_empty`, the value is filled with zeros and empty
    /// strings.
    Sample { is_empty: bool },
}

#[derive(Default)]
struct Pass {
    goal: Goal,
    end: Option<End>,
    depth: u32,
    /// Number of sample values generated so far in this trial deserialization.
    serial: u32,
}

/// The reason why a trial deserialization, which explores a type's structure, was aborted with an
/// error. It is stored apart from the error, because a `Deserialize` implementation may replace
/// errors by its own.
#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    /// The trial deserialization has found out what it was run for, or cannot find it out.
    Finished,
    /// A field, element or variant rejected the test value that was generated for it, but another
    /// attempt to deserialize the type can get further. That attempt either tries a different
    /// value, or knows that this part accepts no generated value.
    Retry,
    /// Deserializing generated test input cannot get any further. A field, element or variant has
    /// rejected every generated value, and the type that contains it cannot be built without one.
    Hopeless,
}

/// The position of a trial deserialization within the type whose schema is being traced, and the
/// remaining path to the part that it examines.
#[derive(Clone, Copy)]
pub(super) struct Way<'a> {
    pub(super) slot: SlotId,
    /// The path from the current slot (a field, element or variant's contents) to the slot that
    /// this trial deserialization examines. It has one position for each nesting level. `None` if
    /// the current slot is not on that path.
    pub(super) route: Option<&'a [usize]>,
    /// Selects which sample values are generated as input for the part of the type that is being
    /// deserialized. It is the nonzero `variation` of that part, or else of the nearest enclosing
    /// part that has one. It is 0 if there is none.
    pub(super) variation: u32,
}

/// Methods that run trial deserializations (passes) of a type, to discover its schema.
impl Tracer {
    pub(super) fn new(is_text: bool) -> Self {
        let (compounds, by_type, tables, pass) = Default::default();
        Self {
            is_text,
            slots: vec![Slot::default()],
            compounds,
            by_type,
            self_describing: None,
            tables,
            pass,
        }
    }

    /// Discovers all fields, elements and variants of a type by deserializing it repeatedly from
    /// generated input. `run` performs one such deserialization.
    pub(super) fn explore(&mut self, run: &dyn Fn(&mut Self, Way<'_>) -> Result<(), Refused>) {
        self.pursue(&[], Goal::Reach, run);
        let mut id = 0;
        while let Some(Compound {
            layout, identities, ..
        }) = self.compounds.get(id)
        {
            let layout = *layout;
            let route = self.route_to(self.compounds[id].found_in);
            for name in 0..identities.len() {
                self.pursue(&route, Goal::Identify(name), run);
            }
            for position in 0..self.len(id) {
                self.pursue(&[&route[..], &[position]].concat(), Goal::Reach, run);
            }
            for position in (0..self.len(id)).filter(|_| matches!(layout, Layout::Struct(..))) {
                self.pursue(&route, Goal::Omit(position), run);
            }
            id += 1;
        }
    }

    /// Deserializes `T` from generated input to discover its schema, repeating until `goal` is
    /// reached or proves unreachable. `route` leads to the nested part to examine, as the position
    /// of a field, element or variant at each level. Returns the value if the last attempt has
    /// produced a whole one.
    pub(super) fn pursue<T>(
        &mut self,
        route: &[usize],
        goal: Goal,
        run: impl Fn(&mut Self, Way<'_>) -> Result<T, Refused>,
    ) -> Option<T> {
        loop {
            self.pass = Pass {
                goal,
                ..Pass::default()
            };
            let value = run(
                self,
                Way {
                    slot: ROOT,
                    route: Some(route),
                    variation: 0,
                },
            );
            // Each retry uses up a variation of some slot, so the loop ends.
            if self.pass.end != Some(End::Retry) {
                return value.ok();
            }
        }
    }

    /// Enters the slot of `way`, and returns the way for the value in it. After a success, the
    /// caller must [`finish`](Self::finish) the slot.
    pub(super) fn begin<'a>(&mut self, way: Way<'a>) -> Result<Way<'a>, Refused> {
        let slot = &self.slots[way.slot];
        let makes_value = self.makes_value(way);
        if self.pass.depth >= DEPTH_MAX
            || self.pass.serial >= VALUES_MAX
            || (slot.is_hopeless && makes_value)
        {
            self.pass.end.get_or_insert(End::Hopeless);
            return Err(Refused::VALUE);
        }
        let variation = if slot.variation > 0 && makes_value {
            slot.variation
        } else {
            way.variation
        };
        self.pass.depth += 1;
        self.slots[way.slot].entered += 1;
        Ok(Way { variation, ..way })
    }

    /// Records that the type at `slot` has panicked on a generated value.
    pub(super) fn note_panic(&mut self, slot: SlotId) {
        self.slots[slot].panics += 1;
    }

    /// Leaves the slot of `way`. Fails if the pass cannot continue.
    pub(super) fn finish(&mut self, way: Way<'_>, is_accepted: bool) -> Result<(), Refused> {
        // A value whose route was prescribed says nothing about other values of its slot.
        let is_free = self.makes_value(way) && way.route.is_none_or(<[usize]>::is_empty);
        let slot = &mut self.slots[way.slot];
        self.pass.depth -= 1;
        slot.entered -= 1;
        self.pass.end = match self.pass.end {
            Some(end @ (End::Finished | End::Retry)) => Some(end),
            _ if is_accepted && self.pass.goal == Goal::Reach && way.route.is_some() => {
                Some(End::Finished)
            }
            _ if is_accepted => None,
            _ if !is_free => Some(End::Finished),
            Some(End::Hopeless) => {
                slot.is_hopeless = true;
                Some(End::Retry)
            }
            None => {
                slot.variation += 1;
                slot.is_hopeless |= slot.variation > VARIATIONS_MAX || slot.panics >= PANICS_MAX;
                Some(End::Retry)
            }
        };
        if self.pass.end.is_some() {
            Err(Refused::VALUE)
        } else {
            Ok(())
        }
    }

    /// Whether the current trial deserialization needs a complete value at this position of the
    /// traced type, rather than only descending through it to a nested position.
    fn makes_value(&self, way: Way<'_>) -> bool {
        match (way.route, self.pass.goal) {
            (None, _) | (_, Goal::Sample { .. }) => true,
            (Some(route), goal) => route.is_empty() && goal == Goal::Reach,
        }
    }

    /// Ends the current trial deserialization, and returns the error that makes the type's
    /// `Deserialize` implementation return early.
    pub(super) fn stop(&mut self) -> Refused {
        self.pass.end.get_or_insert(End::Finished);
        Refused::VALUE
    }

    pub(super) fn goal(&self) -> Goal {
        self.pass.goal
    }

    pub(super) fn is_text(&self) -> bool {
        self.is_text
    }

    /// Chooses the next dummy value to give to the type's `Deserialize` implementation, which is
    /// being run to discover the type's schema.
    pub(super) fn sample(&mut self, way: Way<'_>) -> Sample {
        self.pass.serial += 1;
        let is_empty = self.pass.goal == Goal::Sample { is_empty: true };
        Sample {
            variation: way.variation,
            serial: self.pass.serial,
            is_empty,
        }
    }

    /// Whether the type at `slot`, a place such as a field or an element, has itself rejected a
    /// generated value. That shows that it validates its input.
    pub(super) fn validates(&self, slot: SlotId) -> bool {
        self.slots[slot].variation > 0
    }

    /// Whether the field, element or variant at `position` of the compound type `id` rejects all
    /// generated test values.
    pub(super) fn is_hopeless(&self, id: CompoundId, position: usize) -> bool {
        self.slot(id, position)
            .is_some_and(|slot| self.slots[slot].is_hopeless)
    }

    /// Whether a value can be generated for every field or element of the compound type `id`,
    /// without recursing into one that is already being generated.
    pub(super) fn can_be_filled(&self, id: CompoundId) -> bool {
        self.slots[self.compounds[id].slots.clone()]
            .iter()
            .all(|slot| !slot.is_hopeless && slot.entered == 0)
    }

    /// Chooses a variant of the enum `id` whose generated value is likely to be accepted, and that
    /// does not recurse. Among equally good variants it takes the first from `start` on.
    pub(super) fn easiest_variant(&mut self, id: CompoundId, start: usize) -> Option<usize> {
        let len = self.len(id);
        let slots = &mut self.slots[self.compounds[id].slots.clone()];
        slots
            .iter_mut()
            .for_each(|slot| slot.is_recursive |= slot.entered > 0);
        let rotated = (0..len).map(|at| (at + start) % len);
        rotated.min_by_key(|at| {
            (
                slots[*at].is_hopeless,
                slots[*at].is_recursive,
                slots[*at].entered,
            )
        })
    }
}

/// Recording and looking up the types that the trial deserializations have found.
impl Tracer {
    /// Records `content` as the type found in `slot`: a field, an element, a variant or the root.
    /// If a different type was found there before, the slot is marked as varying.
    pub(super) fn note(&mut self, slot: SlotId, content: Content) {
        let known = &mut self.slots[slot].content;
        *known = if [Content::Unreached, content].contains(known) {
            content
        } else {
            Content::Varying
        };
    }

    /// Records that the type at `slot` (a position within the traced type) needs a self-describing
    /// format, because it has called `deserialize_any`.
    pub(super) fn note_self_describing(&mut self, slot: SlotId, rust_type: &'static str) {
        self.self_describing.get_or_insert((slot, rust_type));
        self.note(slot, Content::Varying);
    }

    /// Records that the compound type `id` is a key-value table of the service, described by
    /// `table`.
    pub(super) fn note_table(&mut self, id: CompoundId, table: TableType) {
        self.tables.insert(id, table);
    }

    /// Records that the position `slot` in the traced type holds a compound type, such as a struct
    /// or an enum. `rust_type` is `None` for the fields of an enum variant, which occur nowhere
    /// else.
    pub(super) fn note_compound(
        &mut self,
        slot: SlotId,
        layout: Layout,
        rust_type: Option<&'static str>,
    ) -> CompoundId {
        let known = match (rust_type, self.slots[slot].content) {
            (Some(rust_type), _) => self.by_type.get(&(rust_type, layout)).copied(),
            (None, Content::Compound(id)) => {
                Some(id).filter(|id| self.compounds[*id].layout == layout)
            }
            (None, _) => None,
        };
        let id = known.unwrap_or_else(|| self.add_compound(slot, layout));
        self.by_type
            .extend(rust_type.map(|rust_type| ((rust_type, layout), id)));
        self.note(slot, Content::Compound(id));
        id
    }

    fn add_compound(&mut self, found_in: SlotId, layout: Layout) -> CompoundId {
        let (len, names) = match layout {
            Layout::Option | Layout::Seq | Layout::Newtype(_) => (1, 0),
            Layout::Map => (2, 0),
            Layout::Tuple(len) => (len, 0),
            Layout::Struct(_, names) | Layout::Enum(_, names) => (names.len(), names.len()),
        };
        let id = self.compounds.len();
        let slots = self.slots.len()..self.slots.len() + len;
        self.slots.resize_with(slots.end, || Slot {
            owner: Some(id),
            ..Slot::default()
        });
        let identities = vec![None; names];
        let has_default = vec![None; names];
        self.compounds.push(Compound {
            layout,
            slots,
            found_in,
            identities,
            has_default,
        });
        id
    }

    /// Records `identity` as the field or variant that a name refers to in the struct or enum `id`.
    /// `name` is an index into the type's list of names, which includes serde aliases. All names of
    /// one field or variant get the same `identity`.
    pub(super) fn note_identity(&mut self, id: CompoundId, name: usize, identity: u64) {
        self.compounds[id].identities[name] = Some(identity);
    }

    /// Notes the result of decoding a struct without the field at `position`. Serde reports the
    /// first missing field without a default, so all fields before that one have a default.
    pub(super) fn note_omitted(
        &mut self,
        id: CompoundId,
        position: usize,
        result: Result<(), &Refused>,
    ) {
        let lacking = |name| {
            self.names(id)
                .iter()
                .position(|names| names.contains(&name))
        };
        self.compounds[id].has_default[position] = match result {
            Ok(()) => Some(true),
            Err(refused) => refused
                .missing()
                .and_then(lacking)
                .filter(|at| *at >= position)
                .map(|at| at > position),
        };
    }

    /// Returns the id of the slot that describes the field, element or variant at `position` of the
    /// compound type `id`. `None` if the type has no such part.
    pub(super) fn slot(&self, id: CompoundId, position: usize) -> Option<SlotId> {
        self.compounds[id].slots.clone().nth(position)
    }

    /// Whether a struct can be decoded from a map of field names. A handwritten `Deserialize`
    /// implementation may accept only a sequence.
    pub(super) fn takes_names(&self, id: CompoundId) -> bool {
        self.compounds[id].identities.iter().all(Option::is_some)
    }

    /// Returns one slice for each field or variant of the type `id`, which holds its name and its
    /// aliases. Serde provides a flat list, in which the names of the same field or variant are
    /// adjacent.
    pub(super) fn names(&self, id: CompoundId) -> Vec<&'static [&'static str]> {
        let Compound {
            layout, identities, ..
        } = &self.compounds[id];
        let (Layout::Struct(_, mut rest) | Layout::Enum(_, mut rest)) = *layout else {
            return Vec::new();
        };
        let groups = identities.chunk_by(|one, next| one.is_some() && one == next);
        groups
            .filter_map(|group| rest.split_off(..group.len()))
            .collect()
    }

    /// Returns the number of fields, elements or variants of a compound type.
    pub(super) fn len(&self, id: CompoundId) -> usize {
        let compound = &self.compounds[id];
        if compound.identities.is_empty() {
            compound.slots.len()
        } else {
            self.names(id).len()
        }
    }

    /// Returns the compound type of which `slot` is a field, element or variant, and the slot's
    /// position in that type. `None` for the root slot, which stands for the whole traced type.
    fn owner(&self, slot: SlotId) -> Option<(CompoundId, usize)> {
        self.slots[slot]
            .owner
            .map(|id| (id, slot - self.compounds[id].slots.start))
    }

    fn route_to(&self, slot: SlotId) -> Vec<usize> {
        let Some((id, position)) = self.owner(slot) else {
            return Vec::new();
        };
        let mut route = self.route_to(self.compounds[id].found_in);
        route.push(position);
        route
    }
}

/// Building the schema and error messages from the findings.
impl Tracer {
    /// Returns the location and the Rust type name of the first part of the traced type that needs
    /// a self-describing format, such as JSON.
    pub(super) fn self_describing(&self) -> Option<(String, &'static str)> {
        self.self_describing
            .map(|(slot, rust_type)| (self.place(slot), rust_type))
    }

    /// Lists each nested part of the traced type that was reached. Each item has the part's path
    /// from the top-level type, as positions, and a readable name.
    pub(super) fn routes(&self) -> Vec<(Vec<usize>, String)> {
        let reached =
            (0..self.slots.len()).filter(|slot| self.slots[*slot].content != Content::Unreached);
        reached
            .map(|slot| (self.route_to(slot), self.place(slot)))
            .collect()
    }

    /// Names the innermost field, enum variant or newtype that contains `slot`, a position in the
    /// traced type, for use in error messages.
    fn place(&self, slot: SlotId) -> String {
        self.path(slot)
            .map_or("the outermost type".to_owned(), |path| format!("`{path}`"))
    }

    fn path(&self, slot: SlotId) -> Option<String> {
        let (id, position) = self.owner(slot)?;
        match (self.compounds[id].layout, self.names(id).get(position)) {
            (Layout::Newtype(name), _) if name != crate::service::table::TYPE_NAME => {
                Some(name.to_owned())
            }
            (_, Some(names)) => Some(format!("{}::{}", self.name(id), names.join("|"))),
            _ => self.path(self.compounds[id].found_in),
        }
    }

    /// Name of a struct or an enum. The fields of a variant have the name of that variant.
    fn name(&self, id: CompoundId) -> String {
        match self.compounds[id].layout {
            Layout::Struct(name, _) | Layout::Enum(name, _) if !name.is_empty() => name.to_owned(),
            _ => self.path(self.compounds[id].found_in).unwrap_or_default(),
        }
    }

    /// Returns the schema of the traced type, and the `Table` types within it. The schema's nodes
    /// (shapes) are numbered breadth first from the root.
    pub(super) fn schema(&self) -> (Schema, Vec<(ShapeId, TableType)>) {
        let mut contents = vec![self.slots[ROOT].content];
        let mut shapes = Vec::new();
        while let Some(&content) = contents.get(shapes.len()) {
            let mut number = |content: Content| {
                contents
                    .iter()
                    .position(|known| *known == content)
                    .unwrap_or_else(|| {
                        contents.push(content);
                        contents.len() - 1
                    })
            };
            shapes.push(match content {
                Content::Unreached | Content::Varying | Content::Nothing => Shape::Unknown,
                Content::Primitive(primitive) => Shape::Primitive(primitive),
                Content::Compound(id) => self.shape(id, &mut number),
            });
        }
        let shape_of = |id| {
            contents
                .iter()
                .position(|content| *content == Content::Compound(id))
        };
        (
            Schema { shapes },
            self.tables
                .iter()
                .filter_map(|(id, table)| Some((shape_of(*id)?, *table)))
                .collect(),
        )
    }

    /// Whether the field at `position` has a default; `None` if that is unknown. A struct that
    /// cannot be decoded from a map needs all its fields, so none of them has a default.
    fn has_default(&self, id: CompoundId, position: usize) -> Option<bool> {
        if self.takes_names(id) {
            self.compounds[id].has_default[position]
        } else {
            Some(false)
        }
    }

    fn shape(&self, id: CompoundId, number: &mut dyn FnMut(Content) -> ShapeId) -> Shape {
        let Compound { layout, slots, .. } = &self.compounds[id];
        let content = |position: usize| self.slots[slots.start + position].content;
        let names = self.names(id).into_iter();
        let names = names.map(|names| {
            Names(
                names
                    .iter()
                    .take(NAMES_MAX)
                    .map(|name| (*name).to_owned())
                    .collect(),
            )
        });
        match *layout {
            Layout::Option => Shape::Option(number(content(0))),
            Layout::Seq => Shape::Seq(number(content(0))),
            Layout::Map => Shape::Map(number(content(0)), number(content(1))),
            Layout::Tuple(len) => Shape::Tuple((0..len).map(content).map(number).collect()),
            Layout::Newtype(name) => Shape::Newtype(name.to_owned(), number(content(0))),
            Layout::Struct(..) => {
                let field = |(at, names)| Field {
                    names,
                    shape: number(content(at)),
                    has_default: self.has_default(id, at),
                };
                Shape::Struct(self.name(id), names.enumerate().map(field).collect())
            }
            Layout::Enum(..) => {
                let mut shape = |at| {
                    Some(content(at))
                        .filter(|content| *content != Content::Nothing)
                        .map(&mut *number)
                };
                let variants = names.enumerate().map(|(at, names)| Variant {
                    names,
                    shape: shape(at),
                });
                Shape::Enum(self.name(id), variants.collect())
            }
        }
    }
}
