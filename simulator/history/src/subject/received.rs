//! Remembers values from replies and events, because random arguments can't guess an id.

use std::collections::{BTreeMap, VecDeque};

use rand::RngExt;
use rand::rngs::SmallRng;

use super::keys::NamedKey;
use super::names::{Label, Meaning};
use super::value::Value;

/// Only the latest values are kept, because older ids often refer to things that are gone.
const VALUES_PER_LABEL: usize = 8;

/// A longer string is hardly an id. The limit also keeps a service that joins its arguments from
/// doubling their size with each call.
const LEN_MAX: usize = 128;

/// How often an argument that is probably an id gets a received value. The rest cover wrong ids.
pub(super) const LIKELY: f64 = 0.75;

/// The same for other arguments. It's lower because an unrelated value usually makes a call fail.
pub(super) const UNLIKELY: f64 = 0.25;

/// The latest numbers, strings and UUIDs that a test's clients have received.
///
/// Each run needs its own, or its seed wouldn't reproduce it.
#[derive(Clone, Debug, Default)]
pub struct Received {
    pools: BTreeMap<Label, Pool>,
}

#[derive(Clone, Debug)]
struct Pool {
    meaning: Meaning,
    /// Each value with the number of the key that received it, oldest first.
    values: VecDeque<(Scalar, u64)>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Scalar {
    Number(u128),
    Text(String),
    Bytes(Vec<u8>),
}

impl Received {
    /// Remembers the values in a reply or an event for `recipient`, except those in an `Err`.
    pub fn add(&mut self, message: &Value, recipient: &NamedKey) {
        self.add_part(message, Label::default(), recipient.number());
    }

    fn add_part(&mut self, part: &Value, label: Label, key: u64) {
        match part {
            Value::Leaf(text) => {
                if let Some(scalar) = Scalar::parse(text) {
                    self.add_scalar(scalar, label, key);
                }
            }
            // An error often repeats the id that was wrong.
            Value::Tuple("Err", _) => {}
            Value::Tuple(name, items) => {
                for item in items {
                    self.add_part(item, label.inside(name), key);
                }
            }
            Value::List(items) => {
                for item in items {
                    self.add_part(item, label, key);
                }
            }
            Value::Map(entries) => {
                for (entry_key, value) in entries {
                    self.add_part(entry_key, label, key);
                    self.add_part(value, Label::default(), key);
                }
            }
            Value::Struct(name, fields) => {
                for (field, value) in fields {
                    self.add_part(value, Label::of_field(name, field), key);
                }
            }
        }
    }

    fn add_scalar(&mut self, scalar: Scalar, label: Label, key: u64) {
        let Pool { values, .. } = self.pools.entry(label).or_insert_with(|| Pool {
            meaning: label.meaning(),
            values: VecDeque::new(),
        });
        let value = (scalar, key);
        values.retain(|known| *known != value);
        if values.len() == VALUES_PER_LABEL {
            values.pop_front();
        }
        values.push_back(value);
    }

    /// Sometimes picks a value for an argument with this `label`, among those that `convert`
    /// accepts. `fallback` is the probability of that if the names give no reason.
    pub(super) fn pick<T>(
        &self,
        rng: &mut SmallRng,
        label: Label,
        sender: Option<&NamedKey>,
        fallback: f64,
        convert: fn(&Scalar) -> Option<T>,
    ) -> Option<T> {
        if self.pools.is_empty() {
            return None;
        }
        // An id would overflow the service's sums. So would a total that is added to itself again
        // and again, which is why a small number needs a reason to be taken for an id.
        let wanted = label.meaning();
        if wanted.is_quantity {
            return None;
        }

        let mut candidates = Vec::new();
        for (pool, Pool { meaning, values }) in self.pools.values().enumerate() {
            let is_same_field = wanted.has_field_of(meaning);
            let is_same_topic = wanted.has_topic_of(meaning);
            for (scalar, key) in values {
                let is_opaque = scalar.is_opaque();
                let is_id = is_opaque || meaning.is_id;
                if (is_opaque || wanted.is_id || is_same_field)
                    && let Some(value) = convert(scalar)
                {
                    candidates.push(Candidate {
                        value,
                        pool,
                        is_related: is_same_field || (is_same_topic && is_id),
                        is_id,
                        is_own: sender.is_some_and(|sender| sender.number() == *key),
                    });
                }
            }
        }

        let is_likely = wanted.is_id || candidates.iter().any(|it| it.is_related);
        if candidates.is_empty() || !rng.random_bool(if is_likely { LIKELY } else { fallback }) {
            return None;
        }
        prefer(&mut candidates, rng, |it| it.is_related);
        prefer(&mut candidates, rng, |it| it.is_id);
        // A kind of id that is rare so far gets the same chance as a common one.
        let mut pools = Vec::from_iter(candidates.iter().map(|it| it.pool));
        pools.dedup();
        let pool = pools[rng.random_range(0..pools.len())];
        candidates.retain(|it| it.pool == pool);
        // Often only its owner may use an id.
        prefer(&mut candidates, rng, |it| it.is_own);
        let chosen = rng.random_range(0..candidates.len());
        Some(candidates.swap_remove(chosen).value)
    }
}

struct Candidate<T> {
    value: T,
    pool: usize,
    is_related: bool,
    is_id: bool,
    is_own: bool,
}

/// Usually drops the candidates that aren't preferred, unless none would remain.
fn prefer<T>(candidates: &mut Vec<T>, rng: &mut SmallRng, is_preferred: fn(&T) -> bool) {
    if candidates.iter().any(is_preferred) && rng.random_bool(0.8) {
        candidates.retain(is_preferred);
    }
}

impl Scalar {
    /// Reads a [`Value::Leaf`], which has the format of `Debug`. Strings with escapes are left out.
    fn parse(leaf: &str) -> Option<Self> {
        if let Some(text) = leaf.strip_circumfix('"', '"') {
            let is_usable = text.len() <= LEN_MAX && !text.contains('\\');
            return is_usable.then(|| Self::Text(text.to_owned()));
        }
        if let Some(list) = leaf.strip_circumfix('[', ']') {
            let bytes = list.split(", ").map(|byte| byte.parse().ok());
            let bytes: Vec<u8> = bytes.take(LEN_MAX + 1).collect::<Option<_>>()?;
            return (bytes.len() <= LEN_MAX).then_some(Self::Bytes(bytes));
        }
        leaf.parse().ok().map(Self::Number)
    }

    /// Returns whether this can hardly be a quantity.
    fn is_opaque(&self) -> bool {
        match self {
            Self::Number(number) => *number > u32::MAX.into(),
            // Decimals are strings.
            Self::Text(text) => text.parse::<f64>().is_err(),
            Self::Bytes(_) => true,
        }
    }

    pub(super) fn to_number<T: TryFrom<u128>>(&self) -> Option<T> {
        match self {
            Self::Number(number) => T::try_from(*number).ok(),
            Self::Text(_) | Self::Bytes(_) => None,
        }
    }

    pub(super) fn to_text(&self) -> Option<String> {
        match self {
            Self::Text(text) => Some(text.clone()),
            Self::Number(_) | Self::Bytes(_) => None,
        }
    }

    /// A UUID is text in a [`Value`], but bytes in a request.
    pub(super) fn to_bytes(&self) -> Option<Vec<u8>> {
        match self {
            Self::Bytes(bytes) => Some(bytes.clone()),
            Self::Text(text) if text.split('-').map(str::len).eq([8, 4, 4, 4, 12]) => {
                let uuid = u128::from_str_radix(&text.replace('-', ""), 16).ok()?;
                Some(uuid.to_be_bytes().to_vec())
            }
            Self::Number(_) | Self::Text(_) => None,
        }
    }
}
