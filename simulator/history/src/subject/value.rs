use std::fmt;

use serde::de::value::Error;
use serde::ser::{self, Serialize, Serializer};

/// A serializable value as a tree.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Value {
    /// A number, string or other scalar.
    Leaf(String),
    /// A tuple, tuple struct or tuple variant. The name is empty for a plain tuple.
    Tuple(&'static str, Vec<Self>),
    /// A list or set.
    List(Vec<Self>),
    /// A map's entries, in iteration order.
    Map(Vec<(Self, Self)>),
    /// A struct or struct variant.
    Struct(&'static str, Vec<(&'static str, Self)>),
}

/// The first point at which two values differ.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Difference {
    /// The path from the root, such as `.orders[3].price`. Empty for the root itself.
    pub path: String,
    /// What each value contains at `path`.
    pub found: [String; 2],
    /// Whether only the order of the items differs.
    pub is_reordering: bool,
}

const MESSAGE_CHARS_MAX: usize = 300;

impl Value {
    /// Converts a value. A serialization error becomes a leaf.
    pub fn of<T: Serialize + ?Sized>(value: &T) -> Self {
        value
            .serialize(TreeSerializer)
            .unwrap_or_else(|error| Self::Leaf(format!("<{error}>")))
    }

    /// Formats the value, truncated to fit in a message.
    pub fn to_short_string(&self) -> String {
        shorten(&self.to_string())
    }

    /// Returns the first difference between two values.
    pub fn difference(&self, other: &Self) -> Option<Difference> {
        self.diff(other, "")
    }

    /// Finds the first difference between two subtrees, which are both located at `path`.
    fn diff(&self, other: &Self, path: &str) -> Option<Difference> {
        match (self, other) {
            _ if self == other => None,
            (Self::Struct(name, left), Self::Struct(other_name, right))
                if name == other_name && left.len() == right.len() =>
            {
                let mut fields = left.iter().zip(right);
                fields.find_map(|((field, a), (_, b))| a.diff(b, &format!("{path}.{field}")))
            }
            (Self::Tuple(name, left), Self::Tuple(other_name, right))
                if name == other_name && left.len() == right.len() =>
            {
                // Newtypes don't appear in the path.
                if let ([a], [b]) = (&left[..], &right[..]) {
                    return a.diff(b, path);
                }
                let mut items = left.iter().zip(right).enumerate();
                items.find_map(|(index, (a, b))| a.diff(b, &format!("{path}.{index}")))
            }
            (Self::List(left), Self::List(right)) => {
                if sorted_texts(left) == sorted_texts(right) {
                    return Some(self.reordered(other, path));
                }
                let mut items = left.iter().zip(right).enumerate();
                let difference =
                    items.find_map(|(index, (a, b))| a.diff(b, &format!("{path}[{index}]")));
                // If no item differs, one list is a prefix of the other.
                difference.or_else(|| Some(self.mismatch(other, path)))
            }
            (Self::Map(left), Self::Map(right)) => {
                let left = sorted_entries(left);
                let right = sorted_entries(right);
                let left_keys = left.iter().map(|(key, _)| key);
                let right_keys = right.iter().map(|(key, _)| key);
                if !left_keys.eq(right_keys) {
                    return diff_keys(&left, &right, path);
                }

                let mut entries = left.iter().zip(&right);
                let difference = entries
                    .find_map(|((key, a), (_, b))| a.diff(b, &format!("{path}[{}]", shorten(key))));
                difference.or_else(|| Some(self.reordered(other, path)))
            }
            _ => Some(self.mismatch(other, path)),
        }
    }

    fn mismatch(&self, other: &Self, path: &str) -> Difference {
        Difference {
            path: path.to_owned(),
            found: [self.to_short_string(), other.to_short_string()],
            is_reordering: false,
        }
    }

    fn reordered(&self, other: &Self, path: &str) -> Difference {
        Difference {
            is_reordering: true,
            ..self.mismatch(other, path)
        }
    }
}

/// Truncates `text` to 300 characters.
pub fn shorten(text: &str) -> String {
    match text.char_indices().nth(MESSAGE_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

/// Reports the first key that only one of two maps contains.
fn diff_keys(left: &[Entry<'_>], right: &[Entry<'_>], path: &str) -> Option<Difference> {
    let nothing = "nothing".to_owned();
    let (key, found) = if let Some((key, value)) = first_missing(left, right) {
        (key, [value.to_short_string(), nothing])
    } else {
        let (key, value) = first_missing(right, left)?;
        (key, [nothing, value.to_short_string()])
    };

    Some(Difference {
        path: format!("{path}[{}]", shorten(key)),
        found,
        is_reordering: false,
    })
}

type Entry<'a> = (String, &'a Value);

fn first_missing<'a>(entries: &'a [Entry<'a>], from: &[Entry<'_>]) -> Option<&'a Entry<'a>> {
    entries
        .iter()
        .find(|(key, _)| from.iter().all(|(other, _)| other != key))
}

fn sorted_texts(items: &[Value]) -> Vec<String> {
    let mut texts: Vec<String> = items.iter().map(ToString::to_string).collect();
    texts.sort_unstable();
    texts
}

fn sorted_entries(map: &[(Value, Value)]) -> Vec<Entry<'_>> {
    let mut entries: Vec<_> = map
        .iter()
        .map(|(key, value)| (key.to_string(), value))
        .collect();
    entries.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
    entries
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Leaf(text) => f.write_str(text),
            Self::Tuple(name, items) => {
                f.write_str(name)?;
                write_delimited(f, ["(", ")"], items, |f, item| write!(f, "{item}"))
            }
            Self::List(items) => {
                write_delimited(f, ["[", "]"], items, |f, item| write!(f, "{item}"))
            }
            Self::Map(entries) => write_delimited(f, ["{", "}"], entries, |f, (key, value)| {
                write!(f, "{key}: {value}")
            }),
            Self::Struct(name, fields) => {
                write!(f, "{name} ")?;
                write_delimited(f, ["{ ", " }"], fields, |f, (name, value)| {
                    write!(f, "{name}: {value}")
                })
            }
        }
    }
}

fn write_delimited<T>(
    f: &mut fmt::Formatter<'_>,
    [open, close]: [&str; 2],
    items: &[T],
    write_item: impl Fn(&mut fmt::Formatter<'_>, &T) -> fmt::Result,
) -> fmt::Result {
    f.write_str(open)?;
    for (index, item) in items.iter().enumerate() {
        if index > 0 {
            f.write_str(", ")?;
        }
        write_item(f, item)?;
    }
    f.write_str(close)
}

#[derive(Clone, Copy, Debug)]
struct TreeSerializer;

type Result<T = Value> = std::result::Result<T, Error>;

fn leaf(value: impl fmt::Debug) -> Result {
    Ok(Value::Leaf(format!("{value:?}")))
}

macro_rules! serialize_scalars {
    ($($method:ident $type:ty),*) => {
        $(fn $method(self, value: $type) -> Result {
            leaf(value)
        })*
    };
}

impl Serializer for TreeSerializer {
    type Ok = Value;
    type Error = Error;
    type SerializeSeq = ItemsBuilder;
    type SerializeTuple = ItemsBuilder;
    type SerializeTupleStruct = ItemsBuilder;
    type SerializeTupleVariant = ItemsBuilder;
    type SerializeMap = MapBuilder;
    type SerializeStruct = StructBuilder;
    type SerializeStructVariant = StructBuilder;

    serialize_scalars!(
        serialize_bool bool, serialize_char char, serialize_str &str, serialize_bytes &[u8],
        serialize_i8 i8, serialize_i16 i16, serialize_i32 i32, serialize_i64 i64,
        serialize_u8 u8, serialize_u16 u16, serialize_u32 u32, serialize_u64 u64,
        serialize_i128 i128, serialize_u128 u128, serialize_f32 f32, serialize_f64 f64
    );

    fn serialize_none(self) -> Result {
        Ok(Value::Leaf("None".to_owned()))
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result {
        Ok(Value::Tuple("Some", vec![value.serialize(self)?]))
    }

    fn serialize_unit(self) -> Result {
        leaf(())
    }

    fn serialize_unit_struct(self, name: &'static str) -> Result {
        Ok(Value::Leaf(name.to_owned()))
    }

    fn serialize_unit_variant(self, _: &'static str, _: u32, variant: &'static str) -> Result {
        Ok(Value::Leaf(variant.to_owned()))
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        value: &T,
    ) -> Result {
        // A `$` starts the name of a marker, which isn't part of the value.
        if name.starts_with('$') {
            return value.serialize(self);
        }
        Ok(Value::Tuple(name, vec![value.serialize(self)?]))
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> Result {
        Ok(Value::Tuple(variant, vec![value.serialize(self)?]))
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<ItemsBuilder> {
        Ok(ItemsBuilder {
            name: None,
            items: Vec::new(),
        })
    }

    fn serialize_tuple(self, _: usize) -> Result<ItemsBuilder> {
        Ok(ItemsBuilder {
            name: Some(""),
            items: Vec::new(),
        })
    }

    fn serialize_tuple_struct(self, name: &'static str, _: usize) -> Result<ItemsBuilder> {
        Ok(ItemsBuilder {
            name: Some(name),
            items: Vec::new(),
        })
    }

    fn serialize_tuple_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<ItemsBuilder> {
        Ok(ItemsBuilder {
            name: Some(variant),
            items: Vec::new(),
        })
    }

    fn serialize_map(self, _: Option<usize>) -> Result<MapBuilder> {
        Ok(MapBuilder {
            entries: Vec::new(),
            key: None,
        })
    }

    fn serialize_struct(self, name: &'static str, _: usize) -> Result<StructBuilder> {
        Ok(StructBuilder {
            name,
            fields: Vec::new(),
        })
    }

    fn serialize_struct_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<StructBuilder> {
        Ok(StructBuilder {
            name: variant,
            fields: Vec::new(),
        })
    }

    /// Makes UUIDs and addresses appear as text rather than bytes.
    fn is_human_readable(&self) -> bool {
        true
    }
}

/// A list if `name` is `None`.
struct ItemsBuilder {
    name: Option<&'static str>,
    items: Vec<Value>,
}

macro_rules! impl_serialize_items {
    ($($trait:ident $method:ident),*) => {
        $(impl ser::$trait for ItemsBuilder {
            type Ok = Value;
            type Error = Error;

            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
                self.items.push(value.serialize(TreeSerializer)?);
                Ok(())
            }

            fn end(self) -> Result {
                Ok(match self.name {
                    None => Value::List(self.items),
                    Some(name) => Value::Tuple(name, self.items),
                })
            }
        })*
    };
}

impl_serialize_items!(
    SerializeSeq serialize_element,
    SerializeTuple serialize_element,
    SerializeTupleStruct serialize_field,
    SerializeTupleVariant serialize_field
);

struct MapBuilder {
    entries: Vec<(Value, Value)>,
    key: Option<Value>,
}

impl ser::SerializeMap for MapBuilder {
    type Ok = Value;
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<()> {
        self.key = Some(key.serialize(TreeSerializer)?);
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
        let key = self
            .key
            .take()
            .ok_or_else(|| ser::Error::custom("a map has a value without a key"))?;
        self.entries.push((key, value.serialize(TreeSerializer)?));
        Ok(())
    }

    fn end(self) -> Result {
        Ok(Value::Map(self.entries))
    }
}

struct StructBuilder {
    name: &'static str,
    fields: Vec<(&'static str, Value)>,
}

macro_rules! impl_serialize_struct {
    ($($trait:ident),*) => {
        $(impl ser::$trait for StructBuilder {
            type Ok = Value;
            type Error = Error;

            fn serialize_field<T: Serialize + ?Sized>(
                &mut self,
                name: &'static str,
                value: &T,
            ) -> Result<()> {
                self.fields.push((name, value.serialize(TreeSerializer)?));
                Ok(())
            }

            fn end(self) -> Result {
                Ok(Value::Struct(self.name, self.fields))
            }
        })*
    };
}

impl_serialize_struct!(SerializeStruct, SerializeStructVariant);

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[derive(Clone, Debug, serde::Serialize)]
    enum Order {
        Place { price: i64, owner: Option<String> },
        Cancel(u32),
        Move(u8, u8),
        Clear,
    }

    #[derive(Clone, Debug, Default, serde::Serialize)]
    struct Book {
        orders: BTreeMap<(u8, u8), Vec<i32>>,
        last: u64,
    }

    #[test]
    fn text_is_that_of_debug() {
        let all = [
            Order::Place {
                price: -3,
                owner: Some("a\"b".to_owned()),
            },
            Order::Place {
                price: 1,
                owner: None,
            },
            Order::Cancel(7),
            Order::Move(1, 2),
            Order::Clear,
        ];
        for order in &all {
            assert_eq!(Value::of(order).to_string(), format!("{order:?}"));
        }

        let book = Book {
            orders: [((1, 2), vec![3, 4]), ((5, 6), vec![])].into(),
            last: 9,
        };
        assert_eq!(Value::of(&book).to_string(), format!("{book:?}"));
        assert_eq!(
            Value::of(&"x".repeat(1000))
                .to_short_string()
                .chars()
                .count(),
            MESSAGE_CHARS_MAX + 1
        );
    }

    #[test]
    fn the_first_difference_has_a_path() {
        let book = Book {
            orders: [((1, 2), vec![3, 4]), ((5, 6), vec![7])].into(),
            last: 9,
        };
        let differs = |change: fn(&mut Book)| {
            let mut other = book.clone();
            change(&mut other);
            let found = Value::of(&book).difference(&Value::of(&other)).unwrap();
            (found.path, found.found.join(" / "), found.is_reordering)
        };
        let case =
            |path: &str, found: &str, is_order| (path.to_owned(), found.to_owned(), is_order);

        assert_eq!(Value::of(&book).difference(&Value::of(&book)), None);
        assert_eq!(differs(|book| book.last = 1), case(".last", "9 / 1", false));
        assert_eq!(
            differs(|book| _ = book.orders.remove(&(5, 6))),
            case(".orders[(5, 6)]", "[7] / nothing", false)
        );
        assert_eq!(
            differs(|book| _ = book.orders.insert((0, 0), vec![])),
            case(".orders[(0, 0)]", "nothing / []", false)
        );
        let set = |book: &mut Book| book.orders.get_mut(&(1, 2)).unwrap()[1] = 5;
        assert_eq!(differs(set), case(".orders[(1, 2)][1]", "4 / 5", false));
        let push = |book: &mut Book| book.orders.get_mut(&(5, 6)).unwrap().push(8);
        assert_eq!(
            differs(push),
            case(".orders[(5, 6)]", "[7] / [7, 8]", false)
        );
        let swap = |book: &mut Book| book.orders.get_mut(&(1, 2)).unwrap().reverse();
        assert_eq!(
            differs(swap),
            case(".orders[(1, 2)]", "[3, 4] / [4, 3]", true)
        );
    }

    #[test]
    fn maps_with_the_same_entries_differ_in_their_order() {
        let map = |keys: [u8; 2]| {
            Value::Map(
                keys.map(|key| (Value::of(&key), Value::of(&(key * 2))))
                    .into(),
            )
        };
        let found = map([1, 2]).difference(&map([2, 1])).unwrap();
        assert!(found.is_reordering && found.path.is_empty(), "{found:?}");
    }
}
