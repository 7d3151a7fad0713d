//! Many different values of a type, for checks of their order: [`made_up`].
//!
//! Each part of a value is one of a few *options*. The search finds a value that the type accepts, and then
//! tries all options of each part while the others stay. So values differ in any one part alone, also
//! where several parts validate their input. An option that brings new parts, such as another variant,
//! gives a further value to start from.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::panic::catch_unwind;

use super::trace::{PANICS_MAX, TEXTS};
use super::{Primitive, Schema, Shape, ShapeId, UNIT};
use crate::service::{Message, encode_behind};
use crate::session::mix;

/// Number of attempts at which the search ends.
const ATTEMPTS_MAX: u64 = 20_000;
/// Number of attempts to fill the new parts of a value.
const FILLS_MAX: usize = 300;
/// Maximum nesting of a value.
const DEPTH_MAX: u32 = 12;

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
    let mut search = Search { schema, values: Vec::new(), attempts: 0, panics: 0 };
    let mut starts = VecDeque::from_iter(search.fill(&Choices::new(), ATTEMPTS_MAX as usize / 2));
    let mut reached = BTreeSet::from_iter(starts.iter().flat_map(Choices::keys).copied());
    while let Some(start) = starts.pop_front() {
        for (path, option, count) in
            start.iter().flat_map(|(path, &(_, count))| (0..count).map(move |at| (*path, at, count)))
        {
            let mut choices = start.clone();
            choices.insert(path, (option, count));
            let found = search.fill(&choices, FILLS_MAX);
            starts.extend(found.filter(|found| found.keys().filter(|path| reached.insert(**path)).count() > 0));
        }
    }
    search.values
}

/// The chosen option and the number of options, by a hash of the path to their part.
type Choices = BTreeMap<u64, (usize, usize)>;

struct Search<'a, T> {
    schema: &'a Schema,
    values: Vec<(T, String)>,
    attempts: u64,
    panics: u32,
}

impl<T: Message> Search<'_, T> {
    /// Makes a value with the `given` choices, and tries options for its other parts until the type accepts it.
    /// Returns all its choices.
    fn fill(&mut self, given: &Choices, attempts_max: usize) -> Option<Choices> {
        for _ in 0..attempts_max {
            self.attempts += 1;
            if self.attempts > ATTEMPTS_MAX || self.panics >= PANICS_MAX {
                return None;
            }
            let (made, bytes, parts) = Default::default();
            let mut maker = Maker { schema: self.schema, given, attempt: self.attempts, made, bytes, parts };
            // A type may refuse a value by a panic.
            match maker.make(Schema::ROOT, (0, 0)).map(|()| catch_unwind(|| postcard::from_bytes::<T>(&maker.bytes))) {
                Some(Ok(Ok(value))) => {
                    self.values.push((value, maker.parts.join(", ")));
                    return Some(maker.made);
                }
                failed => self.panics += u32::from(matches!(failed, Some(Err(_)))),
            }
            if maker.made.keys().all(|path| given.contains_key(path)) {
                return None;
            }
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
    /// In every second attempt, all new parts of one kind get the same option. Several dates are then valid
    /// as often as one.
    fn choose(&mut self, path: u64, count: usize) -> usize {
        let drawn = (mix(&[self.attempt, path * (self.attempt % 2), count as u64]) % count.max(1) as u64) as usize;
        let chosen = self.given.get(&path).map_or(drawn, |(given, _)| *given);
        self.made.insert(path, (chosen, count));
        chosen
    }

    /// Chooses a length, a flag or a variant, and writes it.
    fn choose_prefix(&mut self, path: u64, count: usize) -> usize {
        let chosen = self.choose(path, count);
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
        let at = self
            .choose(path, if primitive == Primitive::String { TEXTS.len() + MORE_TEXTS.len() } else { NUMBERS.len() });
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
                    bytes[end] = [0, 1, b'A', b'B', b'a', 255][self.choose(mix(&[path, end.min(1) as u64]), 6)];
                }
                self.write(bytes);
            }
        }
    }
}
