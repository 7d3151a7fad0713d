//! Guesses what a value means from the names around it.

/// A name that ends with one of these probably refers to a client's key.
const KEY_WORDS: [&str; 13] = [
    "key",
    "client",
    "caller",
    "tenant",
    "user",
    "owner",
    "member",
    "account",
    "principal",
    "worker",
    "admin",
    "grant",
    "revoke",
];

const ID_WORDS: [&str; 3] = ["id", "uuid", "token"];

/// A name that contains one of these, or its plural, probably refers to a quantity.
#[rustfmt::skip]
const QUANTITY_WORDS: &[&str] = &[
    "amount", "balance", "by", "byte", "capacity", "cent", "cost", "count", "credit", "day",
    "delay", "delta", "duration", "fee", "hour", "len", "length", "limit", "max", "micro", "milli",
    "min", "minute", "money", "ms", "n", "nano", "per", "point", "price", "qty", "quantity",
    "quota", "rate", "score", "sec", "second", "size", "sum", "timeout", "total", "ttl", "unit",
    "value", "volume", "weight",
];

/// Returns whether a field, variant or type with this name probably holds a client's key.
pub(super) fn suggests_key(name: &str) -> bool {
    let words = words(name);
    let mut words = words.iter().rev().filter(|word| *word != "id");
    // `jobs_per_user` is a quantity.
    words
        .next()
        .is_some_and(|last| KEY_WORDS.contains(&&**last))
        && words.next().is_none_or(|word| word != "per")
}

/// The names around a number or string in a message. Either may be empty.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) struct Label {
    field: &'static str,
    /// The innermost newtype or variant, or the struct whose `id` this is.
    kind: &'static str,
}

impl Label {
    pub(super) fn of_field(container: &'static str, field: &'static str) -> Self {
        let kind = if field == "id" { container } else { "" };
        Self { field, kind }
    }

    /// Returns the label for the contents of a newtype or variant.
    pub(super) fn inside(self, kind: &'static str) -> Self {
        // A `$` starts the name of a marker.
        if ["", "Some", "Ok"].contains(&kind) || kind.starts_with('$') {
            return self;
        }
        Self { kind, ..self }
    }

    pub(super) fn meaning(self) -> Meaning {
        let names = [self.field, self.kind].map(words);
        let is_id = |word: &String| is_one_of(word, &ID_WORDS);
        let topic_of = |words: &Vec<String>| {
            let last = words.iter().rfind(|word| !is_id(word))?;
            Some(last.trim_end_matches('s').to_owned())
        };

        let is_id = names.iter().filter_map(|words| words.last()).any(is_id);
        let mut words = names.iter().flatten();
        Meaning {
            field: self.field,
            topics: names.iter().filter_map(topic_of).collect(),
            is_id,
            is_quantity: !is_id && words.any(|word| is_one_of(word, QUANTITY_WORDS)),
        }
    }
}

/// The kind of value that a [`Label`] suggests.
#[derive(Clone, Debug)]
pub(super) struct Meaning {
    field: &'static str,
    /// For example, `order` for each of `orders`, `order_id`, `OrderId` and `PlaceOrder`.
    topics: Vec<String>,
    pub(super) is_id: bool,
    pub(super) is_quantity: bool,
}

impl Meaning {
    pub(super) fn has_field_of(&self, other: &Self) -> bool {
        !self.field.is_empty() && self.field == other.field
    }

    pub(super) fn has_topic_of(&self, other: &Self) -> bool {
        self.topics.iter().any(|it| other.topics.contains(it))
    }
}

/// Splits a name in snake case or camel case into lowercase words.
fn words(name: &str) -> Vec<String> {
    let mut snake_case = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() {
            snake_case.push('_');
        }
        snake_case.push(letter.to_ascii_lowercase());
    }
    let words = snake_case.split('_').filter(|word| !word.is_empty());
    words.map(str::to_owned).collect()
}

fn is_one_of(word: &str, list: &[&str]) -> bool {
    list.contains(&word) || word.strip_suffix('s').is_some_and(|it| list.contains(&it))
}
