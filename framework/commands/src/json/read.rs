//! Turns JSON into serde's data model.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::str::FromStr;

use hovercraft_core::service::NESTING_MAX;
use serde::de::value::StrDeserializer;
use serde::de::{
    DeserializeSeed, Deserializer, EnumAccess, Error as _, Expected, IgnoredAny, MapAccess,
    SeqAccess, Unexpected, VariantAccess, Visitor,
};

use super::names::{Accepted, NameLookup};
use super::tokens::{Tokens, unquote};
use super::{NON_FINITE, ParseError};

type Parsed<T> = Result<T, ParseError>;

pub(super) struct Reader<'a> {
    tokens: Tokens<'a>,
    names: &'a dyn NameLookup,
    /// What is left of the size limit. Everything but a struct, tuple or unit encodes to at least
    /// one byte of its own, so each counts as one.
    bytes_left: usize,
    /// What is left of [`NESTING_MAX`], which counts the same levels as on a node.
    levels_left: usize,
    /// Whether the next value is the key of an object, where numbers and booleans have quotes.
    is_key: bool,
    /// Where an option has found `{"Some": null}`. That is its wrapper if it contains another
    /// option or a unit, and otherwise an ordinary map, struct or variant.
    wrapper: Option<Tokens<'a>>,
}

impl<'a> Reader<'a> {
    /// The syntax of `json` must be valid.
    #[inline]
    pub(super) fn new(json: &'a str, names: &'a dyn NameLookup, size_max: usize) -> Self {
        Self {
            tokens: Tokens::new(json),
            names,
            bytes_left: size_max,
            levels_left: NESTING_MAX,
            is_key: false,
            wrapper: None,
        }
    }

    pub(super) fn is_at_start_of(&self, json: &str) -> bool {
        self.tokens.is_at(Tokens::new(json))
    }

    #[inline]
    fn count(&mut self, bytes: usize) -> Parsed<()> {
        let left = self.bytes_left.checked_sub(bytes);
        self.bytes_left = left.ok_or_else(ParseError::too_large)?;
        Ok(())
    }

    /// Enters an enum, option, sequence or map. The enclosing [`value`](Self::value) leaves it.
    #[inline]
    fn descend(&mut self) -> Parsed<()> {
        self.levels_left = self.levels_left.checked_sub(1).ok_or_else(|| {
            ParseError::new(format_args!("nested deeper than {NESTING_MAX} levels"))
        })?;
        self.count(1)
    }

    /// Reads exactly one nested value, even if its type ignores it or recovers from an error in it.
    fn value<T: DeserializeSeed<'a>>(&mut self, seed: T) -> Parsed<T::Value> {
        let (start, levels_left) = (self.tokens, self.levels_left);
        let value = seed.deserialize(&mut *self)?;
        self.tokens.finish_value(start);
        self.levels_left = levels_left;
        Ok(value)
    }

    /// Takes a `null` if there is one, looking inside the enclosing option's wrapper.
    #[inline]
    fn take_null(&mut self) -> bool {
        if self.wrapper.is_some_and(|start| self.tokens.is_at(start)) {
            // Skip `{` and `"Some"`. The enclosing `value` skips the `}`.
            self.tokens.take();
            self.tokens.take();
        }
        self.tokens.peek() == b'n' && self.tokens.take() == "null"
    }

    #[inline]
    fn open(&mut self, bracket: u8, expected: &dyn Expected) -> Parsed<()> {
        if self.tokens.peek() != bracket {
            return Err(self.mismatch(expected));
        }
        self.tokens.take();
        Ok(())
    }

    #[inline]
    fn close(&mut self, surplus: &str) -> Parsed<()> {
        if !self.tokens.is_at_close() {
            return Err(ParseError::new(surplus));
        }
        self.tokens.take();
        Ok(())
    }

    #[inline]
    fn string(&mut self, expected: &dyn Expected) -> Parsed<Cow<'a, str>> {
        if self.tokens.peek() != b'"' {
            return Err(self.mismatch(expected));
        }
        self.count(1)?;
        unquote(self.tokens.take())
    }

    /// Takes a number or a boolean, whichever `is_start` recognizes by its first byte.
    #[inline]
    fn literal(&mut self, is_start: fn(u8) -> bool, expected: &dyn Expected) -> Parsed<&'a str> {
        let mut after = self.tokens;
        let mut literal = after.take();
        if self.is_key {
            let unquoted = literal.trim_matches('"');
            if serde_json::from_str::<IgnoredAny>(unquoted).is_ok() && !unquoted.ends_with(' ') {
                literal = unquoted;
            }
        }

        if !literal.bytes().next().is_some_and(is_start) {
            return Err(self.mismatch(expected));
        }
        self.tokens = after;
        self.count(1)?;
        Ok(literal)
    }

    #[inline]
    fn number(&mut self, expected: &dyn Expected) -> Parsed<&'a str> {
        self.literal(|byte| byte == b'-' || byte.is_ascii_digit(), expected)
    }

    fn float<F: FromStr + Copy + Into<f64>>(&mut self, expected: &dyn Expected) -> Parsed<F> {
        let mut after = self.tokens;
        if after.peek() == b'"'
            && let name = after.take().trim_matches('"')
            && NON_FINITE.contains(&name)
            && let Ok(value) = name.parse()
        {
            self.tokens = after;
            self.count(1)?;
            return Ok(value);
        }
        parse_finite(self.number(expected)?, expected)
    }

    /// Returns the error for a value of the wrong kind, and leaves the value unread.
    #[cold]
    fn mismatch(&self, expected: &dyn Expected) -> ParseError {
        let token = { self.tokens }.take();
        let error = |found: Unexpected<'_>| ParseError::invalid_type(found, expected);
        match self.tokens.peek() {
            b'"' => unquote(token).map_or_else(|it| it, |text| error(Unexpected::Str(&text))),
            b'[' => error(Unexpected::Seq),
            b'{' => error(Unexpected::Map),
            b'n' => error(Unexpected::Other("null")),
            b't' | b'f' => error(Unexpected::Bool(token == "true")),
            _ => error(Unexpected::Other(&describe_number(token))),
        }
    }

    /// Returns the name under which the type knows the field or variant `name`.
    #[inline]
    fn resolve(&self, accepted: Accepted, name: &str) -> Option<&'static str> {
        let known = accepted.iter().copied().find(|known| *known == name);
        known.or_else(|| self.names.resolve(accepted, name))
    }

    /// Reads an array, and also returns its length.
    fn array<V: Visitor<'a>>(&mut self, visitor: V) -> Parsed<(V::Value, usize)> {
        self.open(b'[', &visitor)?;
        let mut elements = Elements {
            reader: self,
            len: 0,
        };
        let value = visitor.visit_seq(&mut elements)?;
        let len = elements.len;
        self.close("the array has too many elements")?;
        Ok((value, len))
    }
}

fn describe_number(number: &str) -> String {
    if number.contains(['.', 'e', 'E']) {
        format!("floating point `{number}`")
    } else {
        format!("integer `{number}`")
    }
}

#[cold]
fn out_of_range(number: &str, expected: &dyn Expected) -> ParseError {
    let number = describe_number(number);
    ParseError::new(format_args!("{number} is out of range for {expected}"))
}

/// Rounds once, directly to `F`. Going through an `f64` would round an `f32` twice.
fn parse_finite<F: FromStr + Copy + Into<f64>>(number: &str, expected: &dyn Expected) -> Parsed<F> {
    let value = number.parse::<F>().ok();
    let finite = value.filter(|value| (*value).into().is_finite());
    finite.ok_or_else(|| out_of_range(number, expected))
}

/// Offers a number in the widest type of its kind, so that the visitor can explain a refusal.
fn visit_number<'a, V: Visitor<'a>>(number: &str, visitor: V) -> Parsed<V::Value> {
    if let Ok(value) = number.parse() {
        visitor.visit_u64(value)
    } else if let Ok(value) = number.parse() {
        visitor.visit_i64(value)
    } else if number.contains(['.', 'e', 'E']) {
        let value = parse_finite(number, &visitor)?;
        visitor.visit_f64(value)
    } else {
        Err(out_of_range(number, &visitor))
    }
}

macro_rules! deserialize_integers {
    ($($method:ident $visit:ident)*) => {
        $(fn $method<V: Visitor<'a>>(self, visitor: V) -> Parsed<V::Value> {
            let number = self.number(&visitor)?;
            match number.parse() {
                Ok(value) => visitor.$visit(value),
                Err(_) => visit_number(number, visitor),
            }
        })*
    };
}

macro_rules! forward {
    ($($method:ident($($argument:ty),*) => $target:ident;)*) => {
        $(fn $method<V: Visitor<'a>>(self, $(_: $argument,)* visitor: V) -> Parsed<V::Value> {
            self.$target(visitor)
        })*
    };
}

impl<'a> Deserializer<'a> for &mut Reader<'a> {
    type Error = ParseError;

    deserialize_integers! {
        deserialize_i8 visit_i8 deserialize_i16 visit_i16 deserialize_i32 visit_i32
        deserialize_i64 visit_i64 deserialize_i128 visit_i128
        deserialize_u8 visit_u8 deserialize_u16 visit_u16 deserialize_u32 visit_u32
        deserialize_u64 visit_u64 deserialize_u128 visit_u128
    }

    forward! {
        deserialize_string() => deserialize_str;
        deserialize_identifier() => deserialize_str;
        deserialize_byte_buf() => deserialize_bytes;
        deserialize_ignored_any() => deserialize_any;
        deserialize_unit_struct(&'static str) => deserialize_unit;
    }

    fn deserialize_any<V: Visitor<'a>>(self, visitor: V) -> Parsed<V::Value> {
        match self.tokens.peek() {
            b'"' => self.deserialize_str(visitor),
            b'[' => self.deserialize_seq(visitor),
            b'{' => self.deserialize_map(visitor),
            b'n' => self.deserialize_unit(visitor),
            b't' | b'f' => self.deserialize_bool(visitor),
            _ => visit_number(self.number(&visitor)?, visitor),
        }
    }

    fn deserialize_bool<V: Visitor<'a>>(self, visitor: V) -> Parsed<V::Value> {
        let literal = self.literal(|byte| matches!(byte, b't' | b'f'), &visitor)?;
        visitor.visit_bool(literal == "true")
    }

    fn deserialize_f32<V: Visitor<'a>>(self, visitor: V) -> Parsed<V::Value> {
        let value = self.float(&visitor)?;
        visitor.visit_f32(value)
    }

    fn deserialize_f64<V: Visitor<'a>>(self, visitor: V) -> Parsed<V::Value> {
        let value = self.float(&visitor)?;
        visitor.visit_f64(value)
    }

    fn deserialize_char<V: Visitor<'a>>(self, visitor: V) -> Parsed<V::Value> {
        let text = self.string(&visitor)?;
        match text.parse() {
            Ok(letter) => visitor.visit_char(letter),
            Err(_) => visitor.visit_str(&text),
        }
    }

    fn deserialize_str<V: Visitor<'a>>(self, visitor: V) -> Parsed<V::Value> {
        match self.string(&visitor)? {
            Cow::Borrowed(text) => visitor.visit_borrowed_str(text),
            Cow::Owned(text) => visitor.visit_string(text),
        }
    }

    fn deserialize_bytes<V: Visitor<'a>>(self, visitor: V) -> Parsed<V::Value> {
        if self.tokens.peek() != b'[' {
            let text = self.string(&visitor)?;
            return visitor.visit_bytes(text.as_bytes());
        }
        // Collect the array, because the visitor may only accept bytes. It isn't a level.
        self.levels_left += 1;
        visitor.visit_byte_buf(serde::Deserialize::deserialize(self)?)
    }

    fn deserialize_unit<V: Visitor<'a>>(self, visitor: V) -> Parsed<V::Value> {
        if !self.take_null() {
            return Err(self.mismatch(&visitor));
        }
        visitor.visit_unit()
    }

    fn deserialize_option<V: Visitor<'a>>(self, visitor: V) -> Parsed<V::Value> {
        self.descend()?;
        if self.take_null() {
            return visitor.visit_none();
        }
        self.wrapper = self.tokens.is_wrapped_null().then_some(self.tokens);
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'a>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Parsed<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'a>>(self, visitor: V) -> Parsed<V::Value> {
        self.descend()?;
        Ok(self.array(visitor)?.0)
    }

    fn deserialize_tuple<V: Visitor<'a>>(self, _: usize, visitor: V) -> Parsed<V::Value> {
        Ok(self.array(visitor)?.0)
    }

    fn deserialize_tuple_struct<V: Visitor<'a>>(
        self,
        _: &'static str,
        len: usize,
        visitor: V,
    ) -> Parsed<V::Value> {
        self.deserialize_tuple(len, visitor)
    }

    fn deserialize_map<V: Visitor<'a>>(self, visitor: V) -> Parsed<V::Value> {
        self.descend()?;
        let has_pairs = self.tokens.peek() == b'[';
        self.open(if has_pairs { b'[' } else { b'{' }, &visitor)?;
        let value = visitor.visit_map(Entries {
            key: self.tokens,
            reader: self,
            has_pairs,
            keys: BTreeSet::new(),
        })?;
        self.close("the map has too many entries")?;
        Ok(value)
    }

    fn deserialize_struct<V: Visitor<'a>>(
        self,
        _: &'static str,
        accepted: Accepted,
        visitor: V,
    ) -> Parsed<V::Value> {
        let (value, given) = if self.tokens.peek() == b'[' {
            self.array(visitor)?
        } else {
            self.open(b'{', &visitor)?;
            let mut fields = Fields {
                reader: self,
                accepted,
                name: Cow::Borrowed(""),
                len: 0,
            };
            let value = visitor.visit_map(&mut fields)?;
            let given = fields.len;
            self.close("the object has too many members")?;
            (value, given)
        };

        // Omitted fields will be encoded with their defaults.
        if given < accepted.len() {
            self.count(self.names.field_count(accepted).saturating_sub(given))?;
        }
        Ok(value)
    }

    fn deserialize_enum<V: Visitor<'a>>(
        self,
        _: &'static str,
        accepted: Accepted,
        visitor: V,
    ) -> Parsed<V::Value> {
        self.descend()?;
        let has_contents = self.tokens.peek() == b'{';
        if has_contents {
            self.tokens.take();
            if self.tokens.is_at_close() {
                return Err(ParseError::invalid_length(0, &"one member, for a variant"));
            }
        } else if self.tokens.peek() != b'"' {
            return Err(self.mismatch(&visitor));
        }

        let name = unquote(self.tokens.take())?;
        let value = visitor.visit_enum(Variant {
            // The type refuses an unknown name itself, unless it has `#[serde(other)]`.
            name: self.resolve(accepted, &name).unwrap_or(&name),
            reader: self,
            has_contents,
        })?;
        if has_contents {
            self.close("the object for a variant must have only one member")?;
        }
        Ok(value)
    }
}

struct Elements<'r, 'a> {
    reader: &'r mut Reader<'a>,
    len: usize,
}

impl<'a> SeqAccess<'a> for Elements<'_, 'a> {
    type Error = ParseError;

    fn next_element_seed<T: DeserializeSeed<'a>>(&mut self, seed: T) -> Parsed<Option<T::Value>> {
        if self.reader.tokens.is_at_close() {
            return Ok(None);
        }
        let value = self.reader.value(seed).map_err(|it| it.at(self.len))?;
        self.len += 1;
        Ok(Some(value))
    }
}

struct Fields<'r, 'a> {
    reader: &'r mut Reader<'a>,
    accepted: Accepted,
    name: Cow<'a, str>,
    len: usize,
}

impl<'a> MapAccess<'a> for Fields<'_, 'a> {
    type Error = ParseError;

    fn next_key_seed<K: DeserializeSeed<'a>>(&mut self, seed: K) -> Parsed<Option<K::Value>> {
        if self.reader.tokens.is_at_close() {
            return Ok(None);
        }
        self.name = unquote(self.reader.tokens.take())?;
        self.len += 1;

        // Serde would ignore it, so a misspelled optional field would silently get its default.
        let Some(name) = self.reader.resolve(self.accepted, &self.name) else {
            return Err(ParseError::unknown_field(&self.name, self.accepted));
        };
        seed.deserialize(StrDeserializer::new(name)).map(Some)
    }

    fn next_value_seed<T: DeserializeSeed<'a>>(&mut self, seed: T) -> Parsed<T::Value> {
        let value = self.reader.value(seed);
        value.map_err(|error| error.in_member(&self.name))
    }
}

/// The entries of a map, as the members of an object or as an array of pairs.
struct Entries<'r, 'a> {
    reader: &'r mut Reader<'a>,
    has_pairs: bool,
    /// Where the current key begins.
    key: Tokens<'a>,
    /// The hashes of the keys so far. A map would silently keep only the last duplicate.
    keys: BTreeSet<u64>,
}

const PAIR: &str = "a pair of a key and a value";

impl Entries<'_, '_> {
    #[inline]
    fn check_pair_continues(&self, len: usize) -> Parsed<()> {
        if self.reader.tokens.is_at_close() {
            return Err(ParseError::invalid_length(len, &PAIR));
        }
        Ok(())
    }

    /// Adds the entry's place to the path of `error`, and for a pair also that of its `part`.
    #[cold]
    fn locate(&self, error: ParseError, index: usize, part: Option<usize>) -> ParseError {
        if self.has_pairs {
            part.into_iter().fold(error, ParseError::at).at(index)
        } else {
            error.at({ self.key }.take())
        }
    }
}

impl<'a> MapAccess<'a> for Entries<'_, 'a> {
    type Error = ParseError;

    fn next_key_seed<K: DeserializeSeed<'a>>(&mut self, seed: K) -> Parsed<Option<K::Value>> {
        if self.reader.tokens.is_at_close() {
            return Ok(None);
        }
        let index = self.keys.len();
        if self.has_pairs {
            let opened = self.reader.open(b'[', &PAIR);
            let opened = opened.and_then(|()| self.check_pair_continues(0));
            opened.map_err(|error| error.at(index))?;
        }

        self.key = self.reader.tokens;
        self.reader.is_key = !self.has_pairs;
        let key = self.reader.value(seed);
        self.reader.is_key = false;
        let key = key.map_err(|error| self.locate(error, index, Some(0)))?;

        if !self.keys.insert(self.key.hash_value()?) {
            return Err(self.locate(ParseError::new("duplicate key"), index, None));
        }
        Ok(Some(key))
    }

    fn next_value_seed<T: DeserializeSeed<'a>>(&mut self, seed: T) -> Parsed<T::Value> {
        let index = self.keys.len().saturating_sub(1);
        self.check_pair_continues(1).map_err(|it| it.at(index))?;
        let value = self.reader.value(seed);
        let value = value.map_err(|error| self.locate(error, index, Some(1)))?;
        if self.has_pairs {
            let closed = self.reader.close("the pair has more than two elements");
            closed.map_err(|error| error.at(index))?;
        }
        Ok(value)
    }
}

struct Variant<'r, 'a> {
    reader: &'r mut Reader<'a>,
    name: &'r str,
    has_contents: bool,
}

impl<'a> Variant<'_, 'a> {
    fn contents<T>(self, read: impl FnOnce(&mut Reader<'a>) -> Parsed<T>) -> Parsed<T> {
        let name = self.name;
        if !self.has_contents {
            return Err(ParseError::custom(format_args!(
                r#"the variant `{name}` has contents; write {{"{name}": …}}"#
            )));
        }
        read(self.reader).map_err(|error| error.in_member(name))
    }
}

impl<'a> EnumAccess<'a> for Variant<'_, 'a> {
    type Error = ParseError;
    type Variant = Self;

    fn variant_seed<T: DeserializeSeed<'a>>(self, seed: T) -> Parsed<(T::Value, Self)> {
        let variant = seed.deserialize(StrDeserializer::<ParseError>::new(self.name))?;
        Ok((variant, self))
    }
}

impl<'a> VariantAccess<'a> for Variant<'_, 'a> {
    type Error = ParseError;

    fn unit_variant(self) -> Parsed<()> {
        if !self.has_contents {
            return Ok(());
        }
        self.newtype_variant()
    }

    fn newtype_variant_seed<T: DeserializeSeed<'a>>(self, seed: T) -> Parsed<T::Value> {
        self.contents(|reader| reader.value(seed))
    }

    fn tuple_variant<V: Visitor<'a>>(self, len: usize, visitor: V) -> Parsed<V::Value> {
        self.contents(|reader| reader.deserialize_tuple(len, visitor))
    }

    fn struct_variant<V: Visitor<'a>>(self, fields: Accepted, visitor: V) -> Parsed<V::Value> {
        self.contents(|reader| reader.deserialize_struct("", fields, visitor))
    }
}
