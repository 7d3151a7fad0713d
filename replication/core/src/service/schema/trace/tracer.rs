use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::HashedPart;
use super::refused::Refused;
use super::samples::{Sample, Style, VARIATIONS_MAX};
use super::type_names::{hashed_collection, mentions_cell};
use crate::service::codec::marked_version;
use crate::service::schema::{Field, NAMES_MAX, Names, Primitive, Schema, Shape, ShapeId, Variant};
use crate::service::table::{TYPE_NAME, TableType};

/// Stops types that have no finite value.
const DEPTH_MAX: u32 = 200;

/// Limits the primitives, lengths and variant choices sampled in one pass.
const VALUES_MAX: u32 = 100_000;

/// Panics tolerated before giving up on a type. Kept low because each one prints a message.
pub(in crate::service::schema) const PANICS_MAX: u32 = 4;

pub(super) type SlotId = usize;

pub(super) type CompoundId = usize;

const ROOT: SlotId = 0;

pub(super) struct Tracer {
    is_text: bool,
    slots: Vec<Slot>,
    compounds: Vec<Compound>,
    /// Each Rust type is traced only once, which terminates recursion.
    by_type: BTreeMap<(&'static str, Layout), CompoundId>,
    /// The first slot that called `deserialize_any`, and the name of its type.
    self_describing: Option<(SlotId, &'static str)>,
    tables: BTreeMap<CompoundId, TableType>,
    pass: Pass,
}

/// A place that holds a value: a field, an element, the contents of a variant, or the root.
#[derive(Default)]
struct Slot {
    /// The containing type, or `None` for the root.
    parent: Option<CompoundId>,
    content: Content,
    /// Whether the slot's Rust type has interior mutability, judging by its name.
    has_cell: bool,
    /// Incremented each time the type rejects a sample.
    variation: u32,
    rejects_all_samples: bool,
    panics: u32,
    /// Whether this is a variant that contains its own enum.
    is_recursive: bool,
    /// How many times the slot is on the current pass's stack; above 1 in recursive types.
    active_count: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Content {
    #[default]
    Unreached,
    /// The type called `deserialize_any`, or asked for different data in different passes.
    Varying,
    UnitVariant,
    Primitive(Primitive),
    Compound(CompoundId),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Layout {
    Option,
    Seq,
    Map,
    Tuple(usize),
    Newtype(&'static str),
    /// The field names include aliases. The struct name is empty for a struct variant.
    Struct(&'static str, &'static [&'static str]),
    Enum(&'static str, &'static [&'static str]),
}

struct Compound {
    layout: Layout,
    /// One slot is reserved per name, so aliases leave the last ones unused.
    slots: Range<SlotId>,
    found_in: SlotId,
    /// The Rust type that its visitor builds, or empty for the fields of a variant.
    value_type: &'static str,
    /// One per name, and equal for aliases. `None` if the type doesn't accept the name as input.
    identities: Vec<Option<u64>>,
    has_default: Vec<Option<bool>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Goal {
    /// Its type, and a value that it accepts.
    #[default]
    Reach,
    /// Which field or variant the name at this index refers to.
    Identify(usize),
    /// Whether the struct deserializes without the field at this position.
    Omit(usize),
    /// The name of the type inside a newtype struct.
    Unwrap,
    /// A complete root value containing the target.
    Sample(Style),
}

#[derive(Default)]
struct Pass {
    goal: Goal,
    end: Option<PassEnd>,
    depth: u32,
    sample_count: u32,
}

/// Why a pass ended early. This is kept out of the error, which a `Deserialize` implementation may
/// replace with its own.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PassEnd {
    /// The goal was reached, or is unreachable.
    Finished,
    /// A slot rejected its sample, but another pass can vary or avoid it.
    Retry,
    /// A required slot has rejected every sample.
    NoValidSample,
}

#[derive(Clone, Copy)]
pub(super) struct Location<'a> {
    pub(super) slot: SlotId,
    /// One position per nesting level, or `None` if this slot is off the route.
    pub(super) route: Option<&'a [usize]>,
    /// The innermost nonzero `variation` of this slot and its ancestors, or 0.
    pub(super) variation: u32,
}

impl Tracer {
    pub(super) fn new(is_text: bool) -> Self {
        Self {
            is_text,
            slots: vec![Slot::default()],
            compounds: Vec::new(),
            by_type: BTreeMap::new(),
            self_describing: None,
            tables: BTreeMap::new(),
            pass: Pass::default(),
        }
    }

    /// Discovers all parts of a type.
    pub(super) fn explore(
        &mut self,
        run_pass: &dyn Fn(&mut Self, Location<'_>) -> Result<(), Refused>,
    ) {
        self.run_passes(&[], Goal::Reach, run_pass);

        // Exploring one compound type may append others to the list.
        let mut id = 0;
        while let Some(compound) = self.compounds.get(id) {
            let is_struct = matches!(compound.layout, Layout::Struct(..));
            let route = self.route_to(compound.found_in);

            for name_index in 0..compound.identities.len() {
                self.run_passes(&route, Goal::Identify(name_index), run_pass);
            }
            for position in 0..self.part_count(id) {
                let route_to_part = [&route[..], &[position]].concat();
                self.run_passes(&route_to_part, Goal::Reach, run_pass);
            }
            if is_struct {
                for position in 0..self.part_count(id) {
                    self.run_passes(&route, Goal::Omit(position), run_pass);
                }
            }
            id += 1;
        }
    }

    /// Whether an explored type may have interior mutability outside the rows of its tables.
    pub(super) fn has_cells(
        &mut self,
        run_pass: &dyn Fn(&mut Self, Location<'_>) -> Result<(), Refused>,
    ) -> bool {
        let mut queue = vec![ROOT];
        let mut is_visited = vec![false; self.compounds.len()];
        while let Some(slot) = queue.pop() {
            let id = match self.slots[slot].content {
                _ if self.slots[slot].has_cell => return true,
                Content::Unreached | Content::Varying => return true,
                Content::Compound(id) if !is_visited[id] => id,
                _ => continue,
            };
            is_visited[id] = true;

            match self.compounds[id].layout {
                Layout::Newtype(TYPE_NAME) => continue,
                Layout::Newtype(_) => {
                    let route = self.route_to(self.compounds[id].found_in);
                    self.run_passes(&route, Goal::Unwrap, run_pass);
                }
                _ => {}
            }
            queue.extend(self.compounds[id].slots.clone().take(self.part_count(id)));
        }
        false
    }

    /// Repeats passes until `goal` is reached or proves unreachable.
    pub(super) fn run_passes<T>(
        &mut self,
        route: &[usize],
        goal: Goal,
        run_pass: impl Fn(&mut Self, Location<'_>) -> Result<T, Refused>,
    ) -> Option<T> {
        loop {
            self.pass = Pass {
                goal,
                ..Pass::default()
            };
            let root = Location {
                slot: ROOT,
                route: Some(route),
                variation: 0,
            };
            let value = run_pass(self, root);

            // Each retry uses up a variation of some slot, so the loop ends.
            if self.pass.end != Some(PassEnd::Retry) {
                return value.ok();
            }
        }
    }

    /// Returns `location` with the variation to use inside it. On success, the caller must call
    /// `leave_slot`.
    pub(super) fn enter_slot<'a>(
        &mut self,
        location: Location<'a>,
    ) -> Result<Location<'a>, Refused> {
        let slot = &self.slots[location.slot];
        let needs_value = self.needs_value(location);
        let is_over_limit = self.pass.depth >= DEPTH_MAX || self.pass.sample_count >= VALUES_MAX;
        if is_over_limit || (slot.rejects_all_samples && needs_value) {
            self.pass.end.get_or_insert(PassEnd::NoValidSample);
            return Err(Refused::VALUE);
        }

        let variation = if slot.variation > 0 && needs_value {
            slot.variation
        } else {
            location.variation
        };
        self.pass.depth += 1;
        self.slots[location.slot].active_count += 1;
        Ok(Location {
            variation,
            ..location
        })
    }

    pub(super) fn record_panic(&mut self, slot: SlotId) {
        self.slots[slot].panics += 1;
    }

    /// Leaves the slot at `location`.
    ///
    /// If the slot's type rejected the sample, prepares the next pass to try another. Fails if this
    /// pass has ended.
    pub(super) fn leave_slot(
        &mut self,
        location: Location<'_>,
        is_accepted: bool,
    ) -> Result<(), Refused> {
        // If the route dictated the value, a rejection says nothing about the slot's other values.
        let can_vary = self.needs_value(location) && location.route.is_none_or(<[usize]>::is_empty);
        let has_reached_goal =
            is_accepted && self.pass.goal == Goal::Reach && location.route.is_some();

        let slot = &mut self.slots[location.slot];
        self.pass.depth -= 1;
        slot.active_count -= 1;

        self.pass.end = match self.pass.end {
            Some(end @ (PassEnd::Finished | PassEnd::Retry)) => Some(end),
            _ if has_reached_goal => Some(PassEnd::Finished),
            _ if is_accepted => None,
            _ if !can_vary => Some(PassEnd::Finished),
            // This slot requires a part that accepts no sample, so later passes must avoid it.
            Some(PassEnd::NoValidSample) => {
                slot.rejects_all_samples = true;
                Some(PassEnd::Retry)
            }
            None => {
                slot.variation += 1;
                slot.rejects_all_samples |=
                    slot.variation > VARIATIONS_MAX || slot.panics >= PANICS_MAX;
                Some(PassEnd::Retry)
            }
        };

        if self.pass.end.is_some() {
            Err(Refused::VALUE)
        } else {
            Ok(())
        }
    }

    fn needs_value(&self, location: Location<'_>) -> bool {
        match (location.route, self.pass.goal) {
            (None, _) | (_, Goal::Sample(_)) => true,
            (Some(route), goal) => route.is_empty() && goal == Goal::Reach,
        }
    }

    pub(super) fn end_pass(&mut self) -> Refused {
        self.pass.end.get_or_insert(PassEnd::Finished);
        Refused::VALUE
    }

    pub(super) fn goal(&self) -> Goal {
        self.pass.goal
    }

    pub(super) fn is_text(&self) -> bool {
        self.is_text
    }

    pub(super) fn next_sample(&mut self, location: Location<'_>) -> Sample {
        self.pass.sample_count += 1;
        let style = match self.pass.goal {
            Goal::Sample(style) => style,
            _ => Style::Plain,
        };
        Sample {
            variation: location.variation,
            serial: self.pass.sample_count,
            style,
        }
    }

    pub(super) fn has_rejected_sample(&self, slot: SlotId) -> bool {
        self.slots[slot].variation > 0
    }

    pub(super) fn rejects_all_samples(&self, id: CompoundId, position: usize) -> bool {
        self.slot(id, position)
            .is_some_and(|slot| self.slots[slot].rejects_all_samples)
    }

    /// Whether every part of `id` can be generated without recursing.
    pub(super) fn can_be_filled(&self, id: CompoundId) -> bool {
        self.slots[self.compounds[id].slots.clone()]
            .iter()
            .all(|slot| !slot.rejects_all_samples && slot.active_count == 0)
    }

    /// Picks a variant that is likely to be accepted and doesn't recurse. Among equals, picks the
    /// first at or after `start`.
    pub(super) fn choose_variant(&mut self, id: CompoundId, start: usize) -> Option<usize> {
        let len = self.part_count(id);
        let slots = &mut self.slots[self.compounds[id].slots.clone()];
        for slot in slots.iter_mut() {
            slot.is_recursive |= slot.active_count > 0;
        }

        let rotated = (0..len).map(|position| (position + start) % len);
        rotated.min_by_key(|&position| {
            let slot = &slots[position];
            (
                slot.rejects_all_samples,
                slot.is_recursive,
                slot.active_count,
            )
        })
    }
}

impl Tracer {
    pub(super) fn record(&mut self, slot: SlotId, content: Content) {
        let recorded = &mut self.slots[slot].content;
        *recorded = if [Content::Unreached, content].contains(recorded) {
            content
        } else {
            Content::Varying
        };
    }

    pub(super) fn record_rust_type(&mut self, slot: SlotId, rust_type: &str) {
        // Most passes enter a slot whose type is already known.
        let slot = &mut self.slots[slot];
        if slot.content == Content::Unreached || self.pass.goal == Goal::Unwrap {
            slot.has_cell |= mentions_cell(rust_type);
        }
    }

    pub(super) fn record_self_describing(&mut self, slot: SlotId, rust_type: &'static str) {
        self.self_describing.get_or_insert((slot, rust_type));
        self.record(slot, Content::Varying);
    }

    pub(super) fn record_value_type(&mut self, id: CompoundId, value_type: &'static str) {
        self.compounds[id].value_type = value_type;
    }

    pub(super) fn record_table(&mut self, id: CompoundId, table: TableType) {
        self.tables.insert(id, table);
    }

    /// Records a compound type in `slot` and returns its id, which is reused if the type has been
    /// seen before.
    ///
    /// `rust_type` is `None` for the fields of a variant, which occur nowhere else.
    pub(super) fn record_compound(
        &mut self,
        slot: SlotId,
        layout: Layout,
        rust_type: Option<&'static str>,
    ) -> CompoundId {
        let existing = match (rust_type, self.slots[slot].content) {
            (Some(rust_type), _) => self.by_type.get(&(rust_type, layout)).copied(),
            (None, Content::Compound(id)) if self.compounds[id].layout == layout => Some(id),
            (None, _) => None,
        };
        let id = existing.unwrap_or_else(|| self.add_compound(slot, layout));

        if let Some(rust_type) = rust_type {
            self.by_type.insert((rust_type, layout), id);
        }
        self.record(slot, Content::Compound(id));
        id
    }

    fn add_compound(&mut self, found_in: SlotId, layout: Layout) -> CompoundId {
        let (slot_count, name_count) = match layout {
            Layout::Option | Layout::Seq | Layout::Newtype(_) => (1, 0),
            Layout::Map => (2, 0),
            Layout::Tuple(len) => (len, 0),
            Layout::Struct(_, names) | Layout::Enum(_, names) => (names.len(), names.len()),
        };

        let id = self.compounds.len();
        let slots = self.slots.len()..self.slots.len() + slot_count;
        self.slots.resize_with(slots.end, || Slot {
            parent: Some(id),
            ..Slot::default()
        });
        self.compounds.push(Compound {
            layout,
            slots,
            found_in,
            value_type: "",
            identities: vec![None; name_count],
            has_default: vec![None; name_count],
        });
        id
    }

    pub(super) fn record_identity(&mut self, id: CompoundId, name_index: usize, identity: u64) {
        self.compounds[id].identities[name_index] = Some(identity);
    }

    /// Records whether the field at `position` has a default, given the `result` of deserializing
    /// without it.
    pub(super) fn record_omitted(
        &mut self,
        id: CompoundId,
        position: usize,
        result: Result<(), &Refused>,
    ) {
        let position_of = |name| {
            self.grouped_names(id)
                .iter()
                .position(|names| names.contains(&name))
        };

        // Serde reports the first missing field without a default. If that is a later field, this
        // one has a default; if it's an earlier field, we learn nothing.
        self.compounds[id].has_default[position] = match result {
            Ok(()) => Some(true),
            Err(refused) => match refused.missing_field_name().and_then(position_of) {
                Some(missing) if missing >= position => Some(missing > position),
                _ => None,
            },
        };
    }

    pub(super) fn slot(&self, id: CompoundId, position: usize) -> Option<SlotId> {
        self.compounds[id].slots.clone().nth(position)
    }

    /// Whether the struct can be decoded from a map. Handwritten implementations may only accept a
    /// sequence.
    pub(super) fn accepts_names(&self, id: CompoundId) -> bool {
        self.compounds[id].identities.iter().all(Option::is_some)
    }

    /// Groups serde's flat list of names by field or variant, relying on aliases being adjacent.
    pub(super) fn grouped_names(&self, id: CompoundId) -> Vec<&'static [&'static str]> {
        let Compound {
            layout, identities, ..
        } = &self.compounds[id];
        let (Layout::Struct(_, mut ungrouped) | Layout::Enum(_, mut ungrouped)) = *layout else {
            return Vec::new();
        };
        let groups = identities.chunk_by(|one, next| one.is_some() && one == next);
        groups
            .filter_map(|group| ungrouped.split_off(..group.len()))
            .collect()
    }

    pub(super) fn part_count(&self, id: CompoundId) -> usize {
        let compound = &self.compounds[id];
        if compound.identities.is_empty() {
            compound.slots.len()
        } else {
            self.grouped_names(id).len()
        }
    }

    fn parent_of(&self, slot: SlotId) -> Option<(CompoundId, usize)> {
        self.slots[slot]
            .parent
            .map(|id| (id, slot - self.compounds[id].slots.start))
    }

    fn route_to(&self, slot: SlotId) -> Vec<usize> {
        let Some((id, position)) = self.parent_of(slot) else {
            return Vec::new();
        };
        let mut route = self.route_to(self.compounds[id].found_in);
        route.push(position);
        route
    }
}

impl Tracer {
    pub(super) fn self_describing(&self) -> Option<(String, &'static str)> {
        self.self_describing
            .map(|(slot, rust_type)| (self.describe_slot(slot), rust_type))
    }

    pub(super) fn routes(&self) -> Vec<(Vec<usize>, String)> {
        let reached =
            (0..self.slots.len()).filter(|slot| self.slots[*slot].content != Content::Unreached);
        reached
            .map(|slot| (self.route_to(slot), self.describe_slot(slot)))
            .collect()
    }

    /// Lists the hash maps and sets. One that several variants of the outermost enums lead to is
    /// listed for each of them, because those variants may be different kinds of request.
    pub(super) fn hashed_parts(&self) -> Vec<HashedPart> {
        /// How many nested enums may tell a read from a write.
        const CHOICES_MAX: usize = 2;

        let is_hashed = |it: &Compound| hashed_collection(it.value_type).is_some();
        if !self.compounds.iter().any(is_hashed) {
            return Vec::new();
        }

        let mut found = Vec::new();
        let mut visited = BTreeSet::new();
        let mut stack = vec![(ROOT, Vec::new(), Vec::new())];
        while let Some((slot, route, choices)) = stack.pop() {
            let Content::Compound(id) = self.slots[slot].content else {
                continue;
            };
            let compound = &self.compounds[id];
            if let Some(name) = hashed_collection(compound.value_type) {
                let place = self.describe_slot(slot);
                found.push(HashedPart { name, place, route });
                continue;
            }
            if !visited.insert((id, choices.clone())) {
                continue;
            }

            let is_choice =
                matches!(compound.layout, Layout::Enum(..)) && choices.len() < CHOICES_MAX;
            for position in (0..self.part_count(id)).rev() {
                let slot = compound.slots.start + position;
                let mut choices = choices.clone();
                choices.extend(is_choice.then_some(slot));
                stack.push((slot, [&route[..], &[position]].concat(), choices));
            }
        }
        found
    }

    fn describe_slot(&self, slot: SlotId) -> String {
        self.path(slot)
            .map_or("the outermost type".to_owned(), |path| format!("`{path}`"))
    }

    fn path(&self, slot: SlotId) -> Option<String> {
        let (id, position) = self.parent_of(slot)?;
        match (
            self.compounds[id].layout,
            self.grouped_names(id).get(position),
        ) {
            (Layout::Newtype(name), _) if name != TYPE_NAME && marked_version(name).is_none() => {
                Some(name.to_owned())
            }
            (_, Some(names)) => Some(format!("{}::{}", self.compound_name(id), names.join("|"))),
            _ => self.path(self.compounds[id].found_in),
        }
    }

    fn compound_name(&self, id: CompoundId) -> String {
        match self.compounds[id].layout {
            Layout::Struct(name, _) | Layout::Enum(name, _) if !name.is_empty() => name.to_owned(),
            _ => self.path(self.compounds[id].found_in).unwrap_or_default(),
        }
    }

    /// Builds the schema, numbering shapes breadth first, and lists its tables.
    pub(super) fn build_schema(&self) -> (Schema, Vec<(ShapeId, TableType)>) {
        let mut contents = vec![self.slots[ROOT].content];
        let mut shapes = Vec::new();
        while let Some(&content) = contents.get(shapes.len()) {
            let mut intern = |content: Content| {
                if let Some(id) = contents.iter().position(|seen| *seen == content) {
                    return id;
                }
                contents.push(content);
                contents.len() - 1
            };
            shapes.push(match content {
                Content::Unreached | Content::Varying | Content::UnitVariant => Shape::Unknown,
                Content::Primitive(primitive) => Shape::Primitive(primitive),
                Content::Compound(id) => self.build_shape(id, &mut intern),
            });
        }

        let shape_of = |id| {
            contents
                .iter()
                .position(|content| *content == Content::Compound(id))
        };
        let tables = self
            .tables
            .iter()
            .filter_map(|(id, table)| Some((shape_of(*id)?, *table)));
        (Schema { shapes }, tables.collect())
    }

    /// A struct that can't be decoded from a map needs all its fields, so it has no defaults.
    fn has_default(&self, id: CompoundId, position: usize) -> Option<bool> {
        if self.accepts_names(id) {
            self.compounds[id].has_default[position]
        } else {
            Some(false)
        }
    }

    /// Converts a compound type to a shape.
    fn build_shape(&self, id: CompoundId, intern: &mut dyn FnMut(Content) -> ShapeId) -> Shape {
        let Compound { layout, slots, .. } = &self.compounds[id];
        let content = |position: usize| self.slots[slots.start + position].content;
        let names = self.grouped_names(id).into_iter().map(|names| {
            let names = names.iter().take(NAMES_MAX);
            Names(names.map(|name| (*name).to_owned()).collect())
        });

        match *layout {
            Layout::Option => Shape::Option(intern(content(0))),
            Layout::Seq => Shape::Seq(intern(content(0))),
            Layout::Map => Shape::Map(intern(content(0)), intern(content(1))),
            Layout::Tuple(len) => Shape::Tuple((0..len).map(content).map(intern).collect()),
            Layout::Newtype(name) => Shape::Newtype(name.to_owned(), intern(content(0))),
            Layout::Struct(..) => {
                let field = |(position, names)| Field {
                    names,
                    shape: intern(content(position)),
                    has_default: self.has_default(id, position),
                };
                Shape::Struct(
                    self.compound_name(id),
                    names.enumerate().map(field).collect(),
                )
            }
            Layout::Enum(..) => {
                let variants = names.enumerate().map(|(position, names)| Variant {
                    names,
                    shape: match content(position) {
                        Content::UnitVariant => None,
                        content => Some(intern(content)),
                    },
                });
                Shape::Enum(self.compound_name(id), variants.collect())
            }
        }
    }
}
