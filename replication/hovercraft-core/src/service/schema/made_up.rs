//! Many different values of a type, for the order of keys and the defaults of new fields: [`made_up`].
//!
//! Each part of a value is one of a few *options*. The search finds a value that the type accepts, and then
//! tries all options of each part while the others stay. So values differ in any one part alone, also
//! where several parts validate their input. An option that brings new parts, such as another variant,
//! gives a further value to start from.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::read::try_older;
use super::trace::{PANICS_MAX, TEXTS};
use super::{Mapping, Primitive, Schema, Shape, ShapeId, UNIT};
use crate::mixing::mix;
use crate::panics::catch;
use crate::service::{Message, encode_behind, type_name};

/// Number of attempts at which the search ends.
const ATTEMPTS_MAX: u64 = 20_000;
/// Number of values that are made from nothing.
const STARTS: usize = 3;
/// Number of attempts to fill the new parts of a value.
const FILLS_MAX: usize = 600;
/// Maximum nesting of a value.
const DEPTH_MAX: u32 = 20;

/// Numbers on both sides of the places where signs, digits and bytes change. None is large enough to
/// overflow a computation.
const NUMBERS: &[i32] = &[0, 1, 2, 9, 10, 12, 100, 127, 128, 255, 256, 1000, 2001, 3600, 40_000, -1, -2, -10, -3600];
/// Lengths of byte strings, with those of common ids and hashes.
const LENS: &[usize] = &[0, 1, 2, 4, 8, 9, 12, 16, 16, 16, 20, 32];

/// Texts that sort otherwise as values of common types, beside the valid ones in [`TEXTS`].
#[rustfmt::skip]
const MORE_TEXTS: &[&str] = &[
    "a", "A", "b", "B", "ab", "a b", " a", "a-b", "a/", "a2", "a10", "é", "EUR", "2", "9", "10", "-1", "-2", "1.0", "1.50",
    "1.9.0", "1.10.0", "2s", "10s", "Tue", "Fri", "9.0.0.0", "10.0.0.0", "9.0.0.0/8", "01:01:01.500", "2001-02-01",
    "-0001-01-01", "-0002-01-01", "2001-01-01T01:01:01.500Z", "2001-01-01T02:01:01+02:00", "2001-01-01T01:01:01.500",
    "-0001-01-01T01:01:01", "-0002-01-01T01:01:01", "01BX5ZZKBKACTAV9WEVGEMMVRZ",
];

/// Returns values of `T`, which has this `schema`. Each comes with a list of its parts for people.
/// There are none if the type accepts no made-up value.
pub(crate) fn made_up<T: Message>(schema: &Schema) -> Vec<(T, String)> {
    Search::new(schema, &Mapping::default()).run(|_| true)
}

/// Returns a few values of `T` for each variant and each optional part of an older `schema`. They have the
/// defaults of the fields that are new in the `mapping`.
pub(super) fn made_up_older<T: Message>(schema: &Schema, mapping: &Mapping) -> impl Iterator<Item = T> {
    Search::new(schema, mapping).run(|choice| choice.is_structure).into_iter().map(|(value, _)| value)
}

#[derive(Clone, Copy)]
struct Choice {
    option: usize,
    /// Number of options.
    count: usize,
    /// Whether it decides which further parts there are.
    is_structure: bool,
    /// Position of its bytes in the value.
    offset: usize,
}

/// The choices of a value, by a hash of the path to their part.
type Choices = BTreeMap<u64, Choice>;

struct Search<'a, T> {
    schema: &'a Schema,
    mapping: &'a Mapping,
    values: Vec<(T, String)>,
    attempts: u64,
    panics: u32,
}

impl<'a, T: Message> Search<'a, T> {
    fn new(schema: &'a Schema, mapping: &'a Mapping) -> Self {
        Self { schema, mapping, values: Vec::new(), attempts: 0, panics: 0 }
    }

    /// Tries all options of the choices that `varies` accepts.
    fn run(mut self, varies: fn(&Choice) -> bool) -> Vec<(T, String)> {
        let mut starts = VecDeque::from_iter((0..STARTS).filter_map(|_| self.fill(&Choices::new(), 5 * FILLS_MAX)));
        let mut reached = BTreeSet::from_iter(starts.iter().flat_map(Choices::keys).copied());
        while let Some(start) = starts.pop_front().filter(|_| self.attempts < ATTEMPTS_MAX) {
            for (path, choice) in start.iter().filter(|(_, choice)| varies(choice)) {
                for option in (0..choice.count).filter(|option| *option != choice.option) {
                    let mut choices = start.clone();
                    choices.insert(*path, Choice { option, ..*choice });
                    let found = self.fill(&choices, FILLS_MAX);
                    starts.extend(found.filter(|found| found.keys().filter(|path| reached.insert(**path)).count() > 0));
                }
            }
        }
        if self.panics > 0 {
            tracing::warn!("the type `{}` has refused made-up values by panics, which do no harm", type_name::<T>());
        }
        self.values
    }

    /// Makes a value with the `given` choices, and tries options for its other parts until the type accepts it.
    /// Returns all its choices.
    fn fill(&mut self, given: &Choices, attempts_max: usize) -> Option<Choices> {
        let mut kept = given.clone();
        for attempt in 1..=attempts_max {
            self.attempts += 1;
            if self.attempts > ATTEMPTS_MAX || self.panics >= PANICS_MAX {
                return None;
            }
            let (made, bytes, parts) = Default::default();
            let mut maker = Maker { schema: self.schema, given: &kept, attempt: self.attempts, made, bytes, parts };
            // A type may refuse a value by a panic.
            let made = maker.make(Schema::ROOT, (0, 0));
            let read = match made
                .and_then(|()| catch(|| try_older(&maker.bytes, self.mapping)).inspect_err(|_| self.panics += 1).ok())
            {
                Some(Ok(value)) => {
                    self.values.push((value, maker.parts.join(", ")));
                    return Some(maker.made);
                }
                refused => refused.and_then(Result::err).unwrap_or(0),
            };
            if maker.made.keys().all(|path| given.contains_key(path)) {
                return None;
            }
            // The parts before the last one that was read are probably valid. A rule over several of them needs
            // a fresh start now and then.
            let last = maker.made.values().map(|choice| choice.offset).filter(|offset| *offset < read).max();
            let valid =
                maker.made.into_iter().filter(|(_, choice)| Some(choice.offset) < last && attempt % FILLS_MAX > 0);
            kept = given.clone().into_iter().chain(valid).collect();
        }
        None
    }
}

/// Writes one value in postcard.
struct Maker<'a> {
    schema: &'a Schema,
    given: &'a Choices,
    attempt: u64,
    made: Choices,
    bytes: Vec<u8>,
    parts: Vec<String>,
}

impl Maker<'_> {
    fn choose(&mut self, path: u64, count: usize, is_structure: bool) -> usize {
        let drawn = (mix(&[self.attempt, path]) % count.max(1) as u64) as usize;
        let option = self.given.get(&path).map_or(drawn, |given| given.option);
        self.made.insert(path, Choice { option, count, is_structure, offset: self.bytes.len() });
        option
    }

    /// Chooses a length, a flag or a variant, and writes it.
    fn choose_prefix(&mut self, path: u64, count: usize) -> usize {
        let chosen = self.choose(path, count, true);
        encode_behind(&mut self.bytes, &chosen);
        chosen
    }

    fn write(&mut self, value: impl serde::Serialize + std::fmt::Debug) {
        encode_behind(&mut self.bytes, &value);
        self.parts.push(format!("{value:?}"));
    }

    /// Returns `None` if the value gets too deep, or has a part that could not be examined.
    fn make(&mut self, id: ShapeId, (path, depth): (u64, u32)) -> Option<()> {
        let (shape, below) = (self.schema.shape(id), |at: usize| (mix(&[path, at as u64]), depth + 1));
        let count = match shape {
            _ if depth > DEPTH_MAX => return None,
            Shape::Unknown => return None,
            Shape::Primitive(primitive) => {
                self.primitive(path, *primitive);
                0
            }
            Shape::Enum(_, variants) => {
                let index = self.choose_prefix(path, variants.len());
                let variant = variants.get(index)?;
                self.parts.push(variant.names.first().to_owned());
                return self.make(variant.shape.unwrap_or(UNIT), below(index));
            }
            Shape::Option(_) => self.choose_prefix(path, 2),
            Shape::Seq(_) | Shape::Map(..) => self.choose_prefix(path, 3),
            Shape::Tuple(_) | Shape::Newtype(..) | Shape::Struct(..) => 1,
        };
        (0..count).flat_map(|_| shape.parts()).enumerate().try_for_each(|(at, part)| self.make(part, below(at)))
    }

    fn primitive(&mut self, path: u64, primitive: Primitive) {
        let text = |at: usize| TEXTS.get(at).unwrap_or_else(|| &MORE_TEXTS[at - TEXTS.len()]);
        let count = if primitive == Primitive::String { TEXTS.len() + MORE_TEXTS.len() } else { NUMBERS.len() };
        let at = self.choose(path, count, false);
        let number = NUMBERS[at % NUMBERS.len()];
        let unsigned = number.unsigned_abs();
        match primitive {
            Primitive::Unit => {}
            Primitive::Bool => self.write(at % 2 == 1),
            Primitive::I8 => self.write(number as i8),
            Primitive::U8 => self.write(unsigned as u8),
            Primitive::I16 => self.write(number as i16),
            // Postcard writes wider numbers of equal value alike.
            Primitive::I32 | Primitive::I64 | Primitive::I128 => self.write(number),
            Primitive::U16 | Primitive::U32 | Primitive::U64 | Primitive::U128 => self.write(unsigned),
            Primitive::F32 => self.write(number as f32 / 4.0),
            Primitive::F64 => self.write(f64::from(number) / 4.0),
            Primitive::Char => self.write(['a', 'A', 'b', 'B', '1', 'é'][at % 6]),
            Primitive::String => self.write(text(at)),
            Primitive::Bytes => {
                // The first and the last byte show the order of all.
                let mut bytes = vec![1_u8; LENS[at % LENS.len()]];
                for end in [0, bytes.len().saturating_sub(1)].into_iter().take(bytes.len()) {
                    bytes[end] = [0, 1, b'A', b'B', b'a', 255][self.choose(mix(&[path, end.min(1) as u64]), 6, false)];
                }
                encode_behind(&mut self.bytes, &bytes);
                self.parts.push(bytes.iter().fold("0x".to_owned(), |text, byte| format!("{text}{byte:02x}")));
            }
        }
    }
}
