//! Generates diverse values of a type, to check key order and find the defaults of new fields.
//!
//! Each part of a value is one of a few *options*. The search finds a value that the type accepts,
//! then tries every option for each part while holding the others fixed. This yields values that
//! differ in just one part, even if several parts validate their input. An option that exposes new
//! parts, such as another variant, becomes another starting point.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::read::try_older;
use super::trace::{PANICS_MAX, TEXTS};
use super::{Mapping, Primitive, Schema, Shape, ShapeId, UNIT};
use crate::mixing::mix;
use crate::panics::catch;
use crate::service::{Message, encode_append, type_name};

/// Limits the attempts in a whole search.
const ATTEMPTS_MAX: u64 = 20_000;
/// Values generated from scratch; the rest are variations of them.
const STARTS: usize = 3;
/// Limits the attempts to complete one partial value.
const FILLS_MAX: usize = 600;
const DEPTH_MAX: u32 = 20;

/// These straddle changes in sign, digit count and byte count, and are too small to cause
/// overflows.
const NUMBERS: &[i32] = &[
    0, 1, 2, 9, 10, 12, 100, 127, 128, 255, 256, 1000, 2001, 3600, 40_000, -1, -2, -10, -3600,
];
/// Byte string lengths, including those of common ids and hashes.
const LENS: &[usize] = &[0, 1, 2, 4, 8, 9, 12, 16, 16, 16, 20, 32];

/// Strings that sort differently from the numbers, dates and addresses they represent.
#[rustfmt::skip]
const MORE_TEXTS: &[&str] = &[
    "a", "A", "b", "B", "ab", "a b", " a", "a-b", "a/", "a2", "a10", "é", "EUR", "2", "9", "10",
    "-1", "-2", "1.0", "1.50", "1.9.0", "1.10.0", "2s", "10s", "Tue", "Fri", "9.0.0.0", "10.0.0.0",
    "9.0.0.0/8", "01:01:01.500", "2001-02-01", "-0001-01-01", "-0002-01-01",
    "2001-01-01T01:01:01.500Z", "2001-01-01T02:01:01+02:00", "2001-01-01T01:01:01.500",
    "-0001-01-01T01:01:01", "-0002-01-01T01:01:01", "01BX5ZZKBKACTAV9WEVGEMMVRZ",
];

/// Generates values of `T`, each with a human-readable description. Empty if `T` rejects them all.
pub(crate) fn generate<T: Message>(schema: &Schema) -> Vec<(T, String)> {
    Search::new(schema, &Mapping::default()).run(|_| true)
}

/// Generates values of `T` that the older `schema` can represent, covering each variant and
/// optional part. Newer fields get their defaults.
pub(super) fn generate_older<T: Message>(
    schema: &Schema,
    mapping: &Mapping,
) -> impl Iterator<Item = T> {
    Search::new(schema, mapping)
        .run(|choice| choice.is_structure)
        .into_iter()
        .map(|(value, _)| value)
}

#[derive(Clone, Copy)]
struct Choice {
    option: usize,
    /// Number of options.
    count: usize,
    /// Whether this determines which other parts exist, as a variant or length does.
    is_structure: bool,
    /// Byte offset in the encoded value.
    offset: usize,
}

/// Keyed by a hash of the path to each part.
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
        Self {
            schema,
            mapping,
            values: Vec::new(),
            attempts: 0,
            panics: 0,
        }
    }

    /// Tries every option of each choice that `varies` selects, one at a time.
    fn run(mut self, varies: fn(&Choice) -> bool) -> Vec<(T, String)> {
        let mut starts = VecDeque::from_iter(
            (0..STARTS).filter_map(|_| self.fill(&Choices::new(), 5 * FILLS_MAX)),
        );
        let mut reached = BTreeSet::from_iter(starts.iter().flat_map(Choices::keys).copied());
        while let Some(start) = starts.pop_front()
            && self.attempts < ATTEMPTS_MAX
        {
            for (path, choice) in start.iter().filter(|(_, choice)| varies(choice)) {
                for option in (0..choice.count).filter(|option| *option != choice.option) {
                    let mut choices = start.clone();
                    choices.insert(*path, Choice { option, ..*choice });
                    let Some(found) = self.fill(&choices, FILLS_MAX) else {
                        continue;
                    };

                    let reached_before = reached.len();
                    reached.extend(found.keys());
                    if reached.len() > reached_before {
                        starts.push_back(found);
                    }
                }
            }
        }

        if self.panics > 0 {
            tracing::warn!(
                "the type `{}` panicked on some generated test values; this is harmless",
                type_name::<T>()
            );
        }
        self.values
    }

    /// Varies the parts that aren't `given` until `T` accepts the value, and returns all choices.
    fn fill(&mut self, given: &Choices, attempts_max: usize) -> Option<Choices> {
        let mut kept = given.clone();
        for attempt in 1..=attempts_max {
            self.attempts += 1;
            if self.attempts > ATTEMPTS_MAX || self.panics >= PANICS_MAX {
                return None;
            }

            let mut generator = Generator {
                schema: self.schema,
                given: &kept,
                attempt: self.attempts,
                made: Choices::new(),
                bytes: Vec::new(),
                parts: Vec::new(),
            };
            let mut consumed = 0;
            if generator.make(Schema::ROOT, 0, 0).is_some() {
                // A type may reject a value by panicking.
                match catch(|| try_older(&generator.bytes, self.mapping)) {
                    Ok(Ok(value)) => {
                        self.values.push((value, generator.parts.join(", ")));
                        return Some(generator.made);
                    }
                    Ok(Err(len)) => consumed = len,
                    Err(_) => self.panics += 1,
                }
            }
            if generator.made.keys().all(|path| given.contains_key(path)) {
                return None;
            }

            // The parts before the last one read are probably valid, so keep them. Start over
            // occasionally in case a constraint spans several parts.
            let made = generator.made;
            let offsets = made.values().map(|choice| choice.offset);
            let last = offsets.filter(|offset| *offset < consumed).max();
            kept = given.clone();
            if attempt % FILLS_MAX > 0 {
                let made = made.into_iter();
                kept.extend(made.filter(|(_, choice)| Some(choice.offset) < last));
            }
        }
        None
    }
}

/// Generates the encoding of one value from a schema.
struct Generator<'a> {
    schema: &'a Schema,
    given: &'a Choices,
    attempt: u64,
    made: Choices,
    bytes: Vec<u8>,
    parts: Vec<String>,
}

impl Generator<'_> {
    fn choose(&mut self, path: u64, count: usize, is_structure: bool) -> usize {
        let random = (mix(&[self.attempt, path]) % count.max(1) as u64) as usize;
        let option = self.given.get(&path).map_or(random, |given| given.option);
        let choice = Choice {
            option,
            count,
            is_structure,
            offset: self.bytes.len(),
        };
        self.made.insert(path, choice);
        option
    }

    /// Chooses and encodes a length, flag or variant index.
    fn choose_prefix(&mut self, path: u64, count: usize) -> usize {
        let chosen = self.choose(path, count, true);
        encode_append(&mut self.bytes, &chosen);
        chosen
    }

    fn write(&mut self, value: impl serde::Serialize + std::fmt::Debug) {
        encode_append(&mut self.bytes, &value);
        self.parts.push(format!("{value:?}"));
    }

    /// Appends a value of type `id`. Returns `None` if it is too deep or contains an unknown type.
    fn make(&mut self, id: ShapeId, path: u64, depth: u32) -> Option<()> {
        if depth > DEPTH_MAX {
            return None;
        }

        let shape = self.schema.shape(id);
        let child = |position: usize| mix(&[path, position as u64]);
        let count = match shape {
            Shape::Unknown => return None,
            Shape::Primitive(primitive) => {
                self.primitive(path, *primitive);
                0
            }
            Shape::Enum(_, variants) => {
                let index = self.choose_prefix(path, variants.len());
                let variant = variants.get(index)?;
                self.parts.push(variant.names.first().to_owned());
                return self.make(variant.shape.unwrap_or(UNIT), child(index), depth + 1);
            }
            Shape::Option(_) => self.choose_prefix(path, 2),
            Shape::Seq(_) | Shape::Map(..) => self.choose_prefix(path, 3),
            Shape::Tuple(_) | Shape::Newtype(..) | Shape::Struct(..) => 1,
        };

        for (position, part) in (0..count).flat_map(|_| shape.parts()).enumerate() {
            self.make(part, child(position), depth + 1)?;
        }
        Some(())
    }

    fn primitive(&mut self, path: u64, primitive: Primitive) {
        let text = |at: usize| {
            TEXTS
                .get(at)
                .unwrap_or_else(|| &MORE_TEXTS[at - TEXTS.len()])
        };
        let count = if primitive == Primitive::String {
            TEXTS.len() + MORE_TEXTS.len()
        } else {
            NUMBERS.len()
        };
        let at = self.choose(path, count, false);
        let number = NUMBERS[at % NUMBERS.len()];
        let unsigned = number.unsigned_abs();

        match primitive {
            Primitive::Unit => {}
            Primitive::Bool => self.write(at % 2 == 1),
            Primitive::I8 => self.write(number as i8),
            Primitive::U8 => self.write(unsigned as u8),
            Primitive::I16 => self.write(number as i16),
            // Varints don't depend on the type's width.
            Primitive::I32 | Primitive::I64 | Primitive::I128 => self.write(number),
            Primitive::U16 | Primitive::U32 | Primitive::U64 | Primitive::U128 => {
                self.write(unsigned)
            }
            Primitive::F32 => self.write(number as f32 / 4.0),
            Primitive::F64 => self.write(f64::from(number) / 4.0),
            Primitive::Char => self.write(['a', 'A', 'b', 'B', '1', 'é'][at % 6]),
            Primitive::String => self.write(text(at)),
            Primitive::Bytes => self.byte_string(path, LENS[at % LENS.len()]),
        }
    }

    fn byte_string(&mut self, path: u64, len: usize) {
        const OPTIONS: [u8; 6] = [0, 1, b'A', b'B', b'a', 255];

        // Varying the first and last byte is enough to reveal the sort order.
        let mut bytes = vec![1_u8; len];
        for end in [0, len.saturating_sub(1)].into_iter().take(len) {
            let path = mix(&[path, end.min(1) as u64]);
            bytes[end] = OPTIONS[self.choose(path, OPTIONS.len(), false)];
        }

        encode_append(&mut self.bytes, &bytes);
        let hex = bytes
            .iter()
            .fold("0x".to_owned(), |text, byte| format!("{text}{byte:02x}"));
        self.parts.push(hex);
    }
}
