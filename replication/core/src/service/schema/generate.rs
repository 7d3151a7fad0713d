//! Generates diverse values of a type, to check key order and find the defaults of new fields.
//!
//! A type may validate its input, so a random value is often rejected. The search therefore starts
//! by finding one value that the type accepts. It then varies one part of that value at a time,
//! trying each of the part's candidate values, or *options*. This works even if several parts are
//! validated.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::read::try_decode_older;
use super::trace::{PANICS_MAX, SAMPLE_STRINGS};
use super::{Mapping, Primitive, Schema, Shape, ShapeId, UNIT};
use crate::mixing::mix;
use crate::panics::catch;
use crate::service::{Message, encode, type_name};

const ATTEMPTS_MAX: u64 = 20_000;
const INITIAL_VALUES: usize = 3;
const COMPLETION_ATTEMPTS_MAX: usize = 600;
const DEPTH_MAX: u32 = 20;

/// Numbers on both sides of each change in sign, digit count and byte count, all too small to cause
/// overflows.
const NUMBERS: &[i32] = &[
    0, 1, 2, 9, 10, 12, 100, 127, 128, 255, 256, 1000, 2001, 3600, 40_000, -1, -2, -10, -3600,
];
/// Byte string lengths, including those of common ids and hashes.
const BYTE_STRING_LENS: &[usize] = &[0, 1, 2, 4, 8, 9, 12, 16, 16, 16, 20, 32];

/// Strings that sort differently from the numbers, dates and addresses they represent.
#[rustfmt::skip]
const SORT_ORDER_STRINGS: &[&str] = &[
    "a", "A", "b", "B", "ab", "a b", " a", "a-b", "a/", "a2", "a10", "é", "EUR", "2", "9", "10",
    "-1", "-2", "1.0", "1.50", "1.9.0", "1.10.0", "2s", "10s", "Tue", "Fri", "9.0.0.0", "10.0.0.0",
    "9.0.0.0/8", "01:01:01.500", "2001-02-01", "-0001-01-01", "-0002-01-01",
    "2001-01-01T01:01:01.500Z", "2001-01-01T02:01:01+02:00", "2001-01-01T01:01:01.500",
    "-0001-01-01T01:01:01", "-0002-01-01T01:01:01", "01BX5ZZKBKACTAV9WEVGEMMVRZ",
];

/// Generates values of `T` with their descriptions. Empty if `T` rejects them all.
pub(crate) fn generate<T: Message>(schema: &Schema) -> Vec<(T, String)> {
    Search::new(schema, &Mapping::default()).run(|_| true)
}

/// Generates values that the older `schema` can represent, covering each variant and optional part.
pub(super) fn generate_older<T: Message>(
    schema: &Schema,
    mapping: &Mapping,
) -> impl Iterator<Item = T> {
    Search::new(schema, mapping)
        .run(|choice| choice.is_structural)
        .into_iter()
        .map(|(value, _)| value)
}

#[derive(Clone, Copy)]
struct Choice {
    option: usize,
    option_count: usize,
    /// Whether this determines which other parts exist, as a variant or length does.
    is_structural: bool,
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

    /// Generates values by trying every option of each choice that `should_vary` selects.
    fn run(mut self, should_vary: fn(&Choice) -> bool) -> Vec<(T, String)> {
        let mut queue = VecDeque::from_iter(
            (0..INITIAL_VALUES)
                .filter_map(|_| self.complete_value(&Choices::new(), 5 * COMPLETION_ATTEMPTS_MAX)),
        );
        let mut seen_paths = BTreeSet::from_iter(queue.iter().flat_map(Choices::keys).copied());

        while let Some(base) = queue.pop_front()
            && self.attempts < ATTEMPTS_MAX
        {
            for (path, choice) in base.iter().filter(|(_, choice)| should_vary(choice)) {
                for option in (0..choice.option_count).filter(|option| *option != choice.option) {
                    let mut choices = base.clone();
                    choices.insert(*path, Choice { option, ..*choice });
                    let Some(accepted) = self.complete_value(&choices, COMPLETION_ATTEMPTS_MAX)
                    else {
                        continue;
                    };

                    let seen_before = seen_paths.len();
                    seen_paths.extend(accepted.keys());
                    if seen_paths.len() > seen_before {
                        queue.push_back(accepted);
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

    /// Varies the parts that aren't `given` until `T` accepts the value, then stores it and returns
    /// its choices.
    fn complete_value(&mut self, given: &Choices, attempts_max: usize) -> Option<Choices> {
        let mut fixed = given.clone();
        for attempt in 1..=attempts_max {
            self.attempts += 1;
            if self.attempts > ATTEMPTS_MAX || self.panics >= PANICS_MAX {
                return None;
            }

            let mut generator = Generator {
                schema: self.schema,
                given: &fixed,
                attempt: self.attempts,
                choices: Choices::new(),
                bytes: Vec::new(),
                description: Vec::new(),
            };
            let mut consumed = 0;
            if generator.write_value(Schema::ROOT, 0, 0).is_some() {
                // A type may reject a value by panicking.
                match catch(|| try_decode_older(&generator.bytes, self.mapping)) {
                    Ok(Ok(value)) => {
                        self.values.push((value, generator.description.join(", ")));
                        return Some(generator.choices);
                    }
                    Ok(Err(len)) => consumed = len,
                    Err(_) => self.panics += 1,
                }
            }

            let has_free_choices = generator
                .choices
                .keys()
                .any(|path| !given.contains_key(path));
            if !has_free_choices {
                return None;
            }

            // The last part that was read probably caused the rejection, so keep the ones before
            // it. Start over occasionally, in case a constraint spans several parts.
            let choices = generator.choices;
            let offsets = choices.values().map(|choice| choice.offset);
            let rejected_offset = offsets.filter(|offset| *offset < consumed).max();
            fixed = given.clone();
            if attempt % COMPLETION_ATTEMPTS_MAX > 0 {
                fixed.extend(
                    choices
                        .into_iter()
                        .filter(|(_, choice)| Some(choice.offset) < rejected_offset),
                );
            }
        }
        None
    }
}

struct Generator<'a> {
    schema: &'a Schema,
    given: &'a Choices,
    attempt: u64,
    choices: Choices,
    bytes: Vec<u8>,
    description: Vec<String>,
}

impl Generator<'_> {
    /// Chooses the given option for the part at `path`, or else a pseudorandom one.
    fn choose(&mut self, path: u64, count: usize, is_structure: bool) -> usize {
        let random = (mix(&[self.attempt, path]) % count.max(1) as u64) as usize;
        let option = self.given.get(&path).map_or(random, |given| given.option);
        let choice = Choice {
            option,
            option_count: count,
            is_structural: is_structure,
            offset: self.bytes.len(),
        };
        self.choices.insert(path, choice);
        option
    }

    fn choose_prefix(&mut self, path: u64, count: usize) -> usize {
        let chosen = self.choose(path, count, true);
        self.append(&chosen);
        chosen
    }

    fn append(&mut self, value: &impl serde::Serialize) {
        self.bytes.extend(encode(value));
    }

    fn write(&mut self, value: impl serde::Serialize + std::fmt::Debug) {
        self.append(&value);
        self.description.push(format!("{value:?}"));
    }

    /// Appends a value of type `id`.
    fn write_value(&mut self, id: ShapeId, path: u64, depth: u32) -> Option<()> {
        if depth > DEPTH_MAX {
            return None;
        }

        let shape = self.schema.shape(id);
        let child_path = |position: usize| mix(&[path, position as u64]);
        let repetitions = match shape {
            Shape::Unknown => return None,
            Shape::Primitive(primitive) => {
                self.write_primitive(path, *primitive);
                0
            }
            Shape::Enum(_, variants) => {
                let index = self.choose_prefix(path, variants.len());
                let variant = variants.get(index)?;
                self.description.push(variant.names.first().to_owned());
                return self.write_value(
                    variant.shape.unwrap_or(UNIT),
                    child_path(index),
                    depth + 1,
                );
            }
            Shape::Option(_) => self.choose_prefix(path, 2),
            Shape::Seq(_) | Shape::Map(..) => self.choose_prefix(path, 3),
            Shape::Tuple(_) | Shape::Newtype(..) | Shape::Struct(..) => 1,
        };

        for (position, part) in (0..repetitions).flat_map(|_| shape.children()).enumerate() {
            self.write_value(part, child_path(position), depth + 1)?;
        }
        Some(())
    }

    fn write_primitive(&mut self, path: u64, primitive: Primitive) {
        const CHARS: [char; 6] = ['a', 'A', 'b', 'B', '1', 'é'];

        let count = if primitive == Primitive::String {
            SAMPLE_STRINGS.len() + SORT_ORDER_STRINGS.len()
        } else {
            NUMBERS.len()
        };
        let option = self.choose(path, count, false);
        let number = NUMBERS[option % NUMBERS.len()];
        let unsigned = number.unsigned_abs();

        match primitive {
            Primitive::Unit => {}
            Primitive::Bool => self.write(option % 2 == 1),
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
            Primitive::Char => self.write(CHARS[option % CHARS.len()]),
            Primitive::String if option < SAMPLE_STRINGS.len() => {
                self.write(SAMPLE_STRINGS[option])
            }
            Primitive::String => self.write(SORT_ORDER_STRINGS[option - SAMPLE_STRINGS.len()]),
            Primitive::Bytes => {
                self.write_byte_string(path, BYTE_STRING_LENS[option % BYTE_STRING_LENS.len()])
            }
        }
    }

    fn write_byte_string(&mut self, path: u64, len: usize) {
        const OPTIONS: [u8; 6] = [0, 1, b'A', b'B', b'a', 255];

        // Varying the first and last byte is enough to reveal the sort order.
        let mut bytes = vec![1_u8; len];
        for index in [0, len.saturating_sub(1)].into_iter().take(len) {
            let byte_path = mix(&[path, u64::from(index > 0)]);
            bytes[index] = OPTIONS[self.choose(byte_path, OPTIONS.len(), false)];
        }

        self.append(&bytes);
        self.description.push(format!("0x{}", hex::encode(&bytes)));
    }
}
