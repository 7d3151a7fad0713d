//! The types that the passes have found, and the choice of the next pass: [`Tracer`].

use std::collections::BTreeMap;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

use super::deserializer::{At, Refused};
use super::samples::{Sample, VARIATIONS_MAX};
use crate::service::schema::{Field, NAMES_MAX, Names, Primitive, Schema, Shape, ShapeId, Variant};
use crate::service::table::TableType;

/// Maximum nesting of a pass. A type without a finite value exceeds it.
const DEPTH_MAX: u32 = 200;

/// Maximum number of values without parts that one pass makes.
const VALUES_MAX: u32 = 100_000;

/// Number of panics after which a slot is hopeless. Each one prints a message.
pub(in crate::service::schema) const PANICS_MAX: u32 = 4;

/// Index of a [`Slot`].
pub(super) type SlotId = usize;

/// Index of a [`Compound`].
pub(super) type CompoundId = usize;

/// The slot of the traced type itself.
const ROOT: SlotId = 0;

/// All that is known of one type, and the state of the present pass.
pub(super) struct Tracer {
    is_text: bool,
    slots: Vec<Slot>,
    compounds: Vec<Compound>,
    /// The compounds by their Rust type. A type that occurs again is not traced again, so recursion
    /// ends.
    by_type: BTreeMap<(&'static str, Layout), CompoundId>,
    /// The first slot whose type asks the input what it contains, and the name of that type.
    self_describing: Option<(SlotId, &'static str)>,
    /// The compounds that are tables.
    tables: BTreeMap<CompoundId, TableType>,
    pass: Pass,
}

/// A place that holds a value: a field, an element, the contents of a variant, or the root.
#[derive(Default)]
struct Slot {
    /// The compound that has this slot; `None` for the root.
    owner: Option<CompoundId>,
    content: Content,
    /// The variation of made-up values that is tried here. It rises with each refusal.
    variation: u32,
    /// Whether no made-up value is accepted here.
    is_hopeless: bool,
    /// How often the type here has panicked on a made-up value.
    panics: u32,
    /// Whether this variant has led back to its enum.
    is_recursive: bool,
    /// How often the present pass is inside this slot.
    entered: u32,
}

/// The type in a slot.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Content {
    #[default]
    Unreached,
    /// The type has asked for different things in different passes, or for anything.
    Varying,
    /// The slot of a unit variant.
    Nothing,
    Primitive(Primitive),
    Compound(CompoundId),
}

/// The kind of a type with parts, and the names that it has stated.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Layout {
    Option,
    Seq,
    Map,
    Tuple(usize),
    Newtype(&'static str),
    /// The name is empty for the fields of a variant. The list includes aliases.
    Struct(&'static str, &'static [&'static str]),
    Enum(&'static str, &'static [&'static str]),
}

/// A type with parts.
struct Compound {
    layout: Layout,
    /// One slot for each part. A type with aliases leaves the last ones unused.
    slots: Range<SlotId>,
    /// The slot in which the type was found first.
    found_in: SlotId,
    /// For each stated name, a number that is the same for the aliases of one field or variant.
    /// `None` if the type does not take that name as input.
    identities: Vec<Option<u64>>,
    /// See [`Field::has_default`], by position.
    has_default: Vec<Option<bool>>,
}

/// The task of a pass at the end of its route.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Goal {
    /// Find the type in the slot, and a value that it accepts.
    #[default]
    Reach,
    /// Find the field or variant for which the stated name with this index stands.
    Identify(usize),
    /// Find out whether the struct can do without the field at this position.
    Omit(usize),
    /// Make a value there and around it, up to the root.
    Sample { is_empty: bool },
}

#[derive(Default)]
struct Pass {
    goal: Goal,
    end: Option<End>,
    depth: u32,
    /// Number of the values made so far.
    serial: u32,
}

/// The reason why a pass returns an error. It is not a part of the error, because a type may
/// replace errors by its own.
#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    /// The goal is reached, or cannot be reached.
    Finished,
    /// A slot has another variation or is hopeless now, so another pass can get further.
    Retry,
    /// The slot that was entered last is hopeless, and the enclosing one needs it.
    Hopeless,
}

/// The position of a pass.
#[derive(Clone, Copy)]
pub(super) struct Way<'a> {
    pub(super) slot: SlotId,
    /// The positions of the parts that lead from this slot to the goal; `None` beside the route.
    pub(super) route: Option<&'a [usize]>,
    /// The variation of the nearest slot that has one.
    pub(super) variation: u32,
}

/// Passes.
impl Tracer {
    pub(super) fn new(is_text: bool) -> Self {
        let (compounds, by_type, tables, pass) = Default::default();
        Self { is_text, slots: vec![Slot::default()], compounds, by_type, self_describing: None, tables, pass }
    }

    /// Finds all parts of a type. `run` deserializes it.
    pub(super) fn explore(&mut self, run: &dyn Fn(At<'_>) -> Result<(), Refused>) {
        self.pursue(&[], Goal::Reach, run);
        let mut id = 0;
        while let Some(Compound { layout, identities, .. }) = self.compounds.get(id) {
            let (layout, route) = (*layout, self.route_to(self.compounds[id].found_in));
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

    /// Runs passes along `route` until the goal is reached or cannot be. Returns the value if a
    /// pass has made a whole one.
    pub(super) fn pursue<T>(
        &mut self,
        route: &[usize],
        goal: Goal,
        run: impl Fn(At<'_>) -> Result<T, Refused>,
    ) -> Option<T> {
        loop {
            self.pass = Pass { goal, ..Pass::default() };
            let value = self.enter(Way { slot: ROOT, route: Some(route), variation: 0 }, &run);
            // Each retry uses up a variation of some slot, so the loop ends.
            if self.pass.end != Some(End::Retry) {
                return value.ok();
            }
        }
    }

    /// Lets `run` deserialize the value in a slot, and learns from its result.
    pub(super) fn enter<T>(
        &mut self,
        way: Way<'_>,
        run: impl FnOnce(At<'_>) -> Result<T, Refused>,
    ) -> Result<T, Refused> {
        let inner = self.begin(way)?;
        // A conversion may panic on a made-up value instead of returning an error.
        let value = catch_unwind(AssertUnwindSafe(|| run(At::new(self, inner))));
        self.slots[way.slot].panics += u32::from(value.is_err());
        let value = value.unwrap_or(Err(Refused::VALUE));
        self.finish(way, value.is_ok())?;
        value
    }

    fn begin<'a>(&mut self, way: Way<'a>) -> Result<Way<'a>, Refused> {
        let slot = &self.slots[way.slot];
        let makes_value = self.makes_value(way);
        if self.pass.depth >= DEPTH_MAX || self.pass.serial >= VALUES_MAX || (slot.is_hopeless && makes_value) {
            self.pass.end.get_or_insert(End::Hopeless);
            return Err(Refused::VALUE);
        }
        let variation = if slot.variation > 0 && makes_value { slot.variation } else { way.variation };
        self.pass.depth += 1;
        self.slots[way.slot].entered += 1;
        Ok(Way { variation, ..way })
    }

    fn finish(&mut self, way: Way<'_>, is_accepted: bool) -> Result<(), Refused> {
        // A value whose route was prescribed says nothing about other values of its slot.
        let is_free = self.makes_value(way) && way.route.is_none_or(<[usize]>::is_empty);
        let slot = &mut self.slots[way.slot];
        self.pass.depth -= 1;
        slot.entered -= 1;
        self.pass.end = match self.pass.end {
            Some(end @ (End::Finished | End::Retry)) => Some(end),
            _ if is_accepted && self.pass.goal == Goal::Reach && way.route.is_some() => Some(End::Finished),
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
        if self.pass.end.is_some() { Err(Refused::VALUE) } else { Ok(()) }
    }

    /// Whether the pass needs a whole value in this slot, and does not only go through it.
    fn makes_value(&self, way: Way<'_>) -> bool {
        match (way.route, self.pass.goal) {
            (None, _) | (_, Goal::Sample { .. }) => true,
            (Some(route), goal) => route.is_empty() && goal == Goal::Reach,
        }
    }

    /// Ends the pass, and returns the error that unwinds it.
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

    /// Chooses the next made-up value.
    pub(super) fn sample(&mut self, way: Way<'_>) -> Sample {
        self.pass.serial += 1;
        let is_empty = self.pass.goal == Goal::Sample { is_empty: true };
        Sample { variation: way.variation, serial: self.pass.serial, is_empty }
    }

    /// Whether the type in this slot has refused a value itself.
    pub(super) fn validates(&self, slot: SlotId) -> bool {
        self.slots[slot].variation > 0
    }

    /// Whether the part at `position` accepts no made-up value.
    pub(super) fn is_hopeless(&self, id: CompoundId, position: usize) -> bool {
        self.slot(id, position).is_some_and(|slot| self.slots[slot].is_hopeless)
    }

    /// Whether a value can be made for each part, without entering one of them once more.
    pub(super) fn can_be_filled(&self, id: CompoundId) -> bool {
        self.slots[self.compounds[id].slots.clone()].iter().all(|slot| !slot.is_hopeless && slot.entered == 0)
    }

    /// Chooses a variant whose value is likely to be accepted, and ends a recursion. Of equally
    /// good ones it takes the first from `start` on.
    pub(super) fn easiest_variant(&mut self, id: CompoundId, start: usize) -> Option<usize> {
        let len = self.len(id);
        let slots = &mut self.slots[self.compounds[id].slots.clone()];
        slots.iter_mut().for_each(|slot| slot.is_recursive |= slot.entered > 0);
        let rotated = (0..len).map(|at| (at + start) % len);
        rotated.min_by_key(|at| (slots[*at].is_hopeless, slots[*at].is_recursive, slots[*at].entered))
    }
}

/// Findings.
impl Tracer {
    /// Notes the type in a slot.
    pub(super) fn note(&mut self, slot: SlotId, content: Content) {
        let known = &mut self.slots[slot].content;
        *known = if [Content::Unreached, content].contains(known) { content } else { Content::Varying };
    }

    /// Notes that the type in a slot asks the input what it contains.
    pub(super) fn note_self_describing(&mut self, slot: SlotId, rust_type: &'static str) {
        self.self_describing.get_or_insert((slot, rust_type));
        self.note(slot, Content::Varying);
    }

    /// Notes that a compound is a table of this type.
    pub(super) fn note_table(&mut self, id: CompoundId, table: TableType) {
        self.tables.insert(id, table);
    }

    /// Notes that a slot has a type with parts. `rust_type` is `None` for the fields of a variant,
    /// which occur nowhere else.
    pub(super) fn note_compound(
        &mut self,
        slot: SlotId,
        layout: Layout,
        rust_type: Option<&'static str>,
    ) -> CompoundId {
        let known = match (rust_type, self.slots[slot].content) {
            (Some(rust_type), _) => self.by_type.get(&(rust_type, layout)).copied(),
            (None, Content::Compound(id)) => Some(id).filter(|id| self.compounds[*id].layout == layout),
            (None, _) => None,
        };
        let id = known.unwrap_or_else(|| self.add_compound(slot, layout));
        self.by_type.extend(rust_type.map(|rust_type| ((rust_type, layout), id)));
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
        let (id, slots) = (self.compounds.len(), self.slots.len()..self.slots.len() + len);
        self.slots.resize_with(slots.end, || Slot { owner: Some(id), ..Slot::default() });
        let (identities, has_default) = (vec![None; names], vec![None; names]);
        self.compounds.push(Compound { layout, slots, found_in, identities, has_default });
        id
    }

    /// Notes for which field or variant the stated name with this index stands.
    pub(super) fn note_identity(&mut self, id: CompoundId, name: usize, identity: u64) {
        self.compounds[id].identities[name] = Some(identity);
    }

    /// Notes the result of decoding a struct without the field at `position`. Serde reports the
    /// first missing field without a default, so all fields before that one have a default.
    pub(super) fn note_omitted(&mut self, id: CompoundId, position: usize, result: Result<(), &Refused>) {
        let lacking = |name| self.names(id).iter().position(|names| names.contains(&name));
        self.compounds[id].has_default[position] = match result {
            Ok(()) => Some(true),
            Err(refused) => refused.missing().and_then(lacking).filter(|at| *at >= position).map(|at| at > position),
        };
    }

    /// The slot of a part; `None` if the type has no such part.
    pub(super) fn slot(&self, id: CompoundId, position: usize) -> Option<SlotId> {
        self.compounds[id].slots.clone().nth(position)
    }

    /// Whether a struct can be decoded from a map. A handwritten implementation may take only a
    /// sequence.
    pub(super) fn takes_names(&self, id: CompoundId) -> bool {
        self.compounds[id].identities.iter().all(Option::is_some)
    }

    /// The names of each field or variant. Serde lists the aliases of one part side by side.
    pub(super) fn names(&self, id: CompoundId) -> Vec<&'static [&'static str]> {
        let Compound { layout, identities, .. } = &self.compounds[id];
        let (Layout::Struct(_, mut rest) | Layout::Enum(_, mut rest)) = *layout else { return Vec::new() };
        let groups = identities.chunk_by(|one, next| one.is_some() && one == next);
        groups.filter_map(|group| rest.split_off(..group.len())).collect()
    }

    /// Number of the parts of a type.
    pub(super) fn len(&self, id: CompoundId) -> usize {
        let compound = &self.compounds[id];
        if compound.identities.is_empty() { compound.slots.len() } else { self.names(id).len() }
    }

    /// The compound that has a slot, and the position of the slot in it.
    fn owner(&self, slot: SlotId) -> Option<(CompoundId, usize)> {
        self.slots[slot].owner.map(|id| (id, slot - self.compounds[id].slots.start))
    }

    fn route_to(&self, slot: SlotId) -> Vec<usize> {
        let Some((id, position)) = self.owner(slot) else { return Vec::new() };
        let mut route = self.route_to(self.compounds[id].found_in);
        route.push(position);
        route
    }
}

/// Results.
impl Tracer {
    /// Names the first part whose type needs an encoding that describes itself, and that type.
    pub(super) fn self_describing(&self) -> Option<(String, &'static str)> {
        self.self_describing.map(|(slot, rust_type)| (self.place(slot), rust_type))
    }

    /// The route to each part that was reached, with a name for the part.
    pub(super) fn routes(&self) -> Vec<(Vec<usize>, String)> {
        let reached = (0..self.slots.len()).filter(|slot| self.slots[*slot].content != Content::Unreached);
        reached.map(|slot| (self.route_to(slot), self.place(slot))).collect()
    }

    /// Names the innermost field or variant that contains a slot.
    fn place(&self, slot: SlotId) -> String {
        self.path(slot).map_or("the outermost type".to_owned(), |path| format!("`{path}`"))
    }

    fn path(&self, slot: SlotId) -> Option<String> {
        let (id, position) = self.owner(slot)?;
        match (self.compounds[id].layout, self.names(id).get(position)) {
            (Layout::Newtype(name), _) if name != crate::service::table::TYPE_NAME => Some(name.to_owned()),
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

    /// Returns the schema, and its tables. Its shapes are numbered breadth first from the root.
    pub(super) fn schema(&self) -> (Schema, Vec<(ShapeId, TableType)>) {
        let (mut contents, mut shapes) = (vec![self.slots[ROOT].content], Vec::new());
        while let Some(&content) = contents.get(shapes.len()) {
            let mut number = |content: Content| {
                contents.iter().position(|known| *known == content).unwrap_or_else(|| {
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
        let shape_of = |id| contents.iter().position(|content| *content == Content::Compound(id));
        (Schema { shapes }, self.tables.iter().filter_map(|(id, table)| Some((shape_of(*id)?, *table))).collect())
    }

    /// A struct that takes no map cannot be given some of its fields.
    fn has_default(&self, id: CompoundId, position: usize) -> Option<bool> {
        if self.takes_names(id) { self.compounds[id].has_default[position] } else { Some(false) }
    }

    fn shape(&self, id: CompoundId, number: &mut dyn FnMut(Content) -> ShapeId) -> Shape {
        let Compound { layout, slots, .. } = &self.compounds[id];
        let content = |position: usize| self.slots[slots.start + position].content;
        let names = self.names(id).into_iter();
        let names = names.map(|names| Names(names.iter().take(NAMES_MAX).map(|name| (*name).to_owned()).collect()));
        match *layout {
            Layout::Option => Shape::Option(number(content(0))),
            Layout::Seq => Shape::Seq(number(content(0))),
            Layout::Map => Shape::Map(number(content(0)), number(content(1))),
            Layout::Tuple(len) => Shape::Tuple((0..len).map(content).map(number).collect()),
            Layout::Newtype(name) => Shape::Newtype(name.to_owned(), number(content(0))),
            Layout::Struct(..) => {
                let field =
                    |(at, names)| Field { names, shape: number(content(at)), has_default: self.has_default(id, at) };
                Shape::Struct(self.name(id), names.enumerate().map(field).collect())
            }
            Layout::Enum(..) => {
                let mut shape = |at| Some(content(at)).filter(|content| *content != Content::Nothing).map(&mut *number);
                let variants = names.enumerate().map(|(at, names)| Variant { names, shape: shape(at) });
                Shape::Enum(self.name(id), variants.collect())
            }
        }
    }
}
