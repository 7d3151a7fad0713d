//! Turns serde's data model into compact JSON, in the forms that docs/guide/http.md#values lists.
//!
//! The commands read the same forms.

use std::ops::Range;

use serde::ser::{self, Serialize, Serializer};
use serde_json::Error;

use super::table::TYPE_NAME;

/// How NaN, infinity and negative infinity are written, as in the JSON form of Protocol Buffers.
pub const NON_FINITE: [&str; 3] = ["NaN", "Infinity", "-Infinity"];

type Written = Result<(), Error>;

const SOME: &[u8] = br#"{"Some":"#;

/// Returns the JSON form of `value`. Fails only if its `Serialize` implementation does.
pub fn to_json<T: Serialize>(value: &T) -> Result<String, String> {
    Writer::new(Vec::with_capacity(128))
        .write(value)?
        .into_text()
}

/// Like [`to_json`], but each name of a field or variant starts with its index and a space.
pub fn to_indexed_json<T: Serialize>(value: &T) -> Result<String, String> {
    let writer = Writer {
        has_indexes: true,
        ..Writer::new(Vec::new())
    };
    writer.write(value)?.into_text()
}

pub(super) fn append_json<T: Serialize>(json: &mut Vec<u8>, value: &T) -> Result<(), String> {
    *json = Writer::new(std::mem::take(json)).write(value)?.json;
    Ok(())
}

/// Where a table is in a service's state.
pub(super) struct Place {
    /// The fields and variants that lead to it, with dots between them.
    pub(super) name: String,
    /// The partition, list indexes and map keys that do, as JSON with commas between them.
    pub(super) indexes: String,
}

/// Like [`to_json`] for a state whose tables are being lent. Each is written as its name.
pub(super) fn to_json_with_places<T: Serialize>(
    state: &T,
    partition: Option<usize>,
) -> Result<(String, Vec<Place>), String> {
    let path = Path {
        steps: Vec::from_iter(partition.map(Step::Index)),
        places: Vec::new(),
    };
    let writer = Writer {
        path: Some(Box::new(path)),
        ..Writer::new(Vec::new())
    };
    let mut writer = writer.write(state)?;
    let places = writer.path.take().map(|path| path.places);
    Ok((writer.into_text()?, places.unwrap_or_default()))
}

struct Path {
    steps: Vec<Step>,
    places: Vec<Place>,
}

enum Step {
    Name(&'static str),
    /// In a tuple, whose elements have different types, and so need different names.
    Position(usize),
    Index(usize),
    /// Where the key's JSON is.
    Key(Range<usize>),
}

impl Path {
    fn place(&self, json: &[u8]) -> Place {
        let (mut names, mut indexes) = (Vec::new(), Vec::new());
        for step in &self.steps {
            match step {
                Step::Name(name) => names.push((*name).to_owned()),
                Step::Position(position) => names.push(position.to_string()),
                Step::Index(index) => indexes.push(index.to_string()),
                Step::Key(key) => indexes.push(String::from_utf8_lossy(&json[key.clone()]).into()),
            }
        }
        Place {
            name: if names.is_empty() {
                "table".to_owned()
            } else {
                names.join(".")
            },
            indexes: indexes.join(","),
        }
    }
}

struct Writer {
    json: Vec<u8>,
    has_indexes: bool,
    path: Option<Box<Path>>,
    /// Where the option or unit begins that was completed last.
    last_nullable: Option<usize>,
}

impl Writer {
    #[inline]
    fn new(json: Vec<u8>) -> Self {
        Self {
            json,
            has_indexes: false,
            path: None,
            last_nullable: None,
        }
    }

    fn write<T: Serialize>(mut self, value: &T) -> Result<Self, String> {
        match value.serialize(&mut self) {
            Ok(()) => Ok(self),
            Err(error) => Err(format!("the value's `Serialize` failed: {error}")),
        }
    }

    #[inline]
    fn into_text(self) -> Result<String, String> {
        String::from_utf8(self.json).map_err(|error| error.to_string())
    }

    #[inline]
    fn enter(&mut self, step: Step) {
        if let Some(path) = &mut self.path {
            path.steps.push(step);
        }
    }

    #[inline]
    fn leave(&mut self) {
        if let Some(path) = &mut self.path {
            path.steps.pop();
        }
    }

    fn part<T: Serialize + ?Sized>(&mut self, step: Step, value: &T) -> Written {
        self.enter(step);
        value.serialize(&mut *self)?;
        self.leave();
        Ok(())
    }

    fn scalar<T: Serialize + ?Sized>(&mut self, value: &T) -> Written {
        serde_json::to_writer(&mut self.json, value)
    }

    fn float<F: Serialize + Copy + Into<f64>>(&mut self, value: F) -> Written {
        let [nan, infinity, negative_infinity] = NON_FINITE;
        match value.into() {
            f64::INFINITY => self.scalar(infinity),
            f64::NEG_INFINITY => self.scalar(negative_infinity),
            wide if wide.is_nan() => self.scalar(nan),
            _ => self.scalar(&value),
        }
    }

    #[inline]
    fn name(&mut self, index: u32, name: &str) -> Written {
        if self.has_indexes {
            self.scalar(&format!("{index} {name}"))
        } else {
            self.scalar(name)
        }
    }

    #[inline]
    fn open_variant(&mut self, index: u32, name: &'static str) -> Written {
        self.enter(Step::Name(name));
        self.json.push(b'{');
        self.name(index, name)?;
        self.json.push(b':');
        Ok(())
    }

    #[inline]
    fn open(&mut self, bracket: u8, closing: &'static str) -> Result<Compound<'_>, Error> {
        self.json.push(bracket);
        Ok(Compound {
            writer: self,
            closing,
            len: 0,
        })
    }

    /// Surrounds everything from `start` on.
    #[inline]
    fn wrap(&mut self, start: usize, before: &[u8], after: u8) {
        self.json.extend_from_slice(before);
        self.json[start..].rotate_right(before.len());
        self.json.push(after);
    }
}

/// Whether an option would mistake `json` for its own `None`, or for its wrapper around a `null`.
#[inline]
fn needs_wrapper(mut json: &[u8]) -> bool {
    while let Some(inner) = json.strip_prefix(SOME).and_then(|it| it.strip_suffix(b"}")) {
        json = inner;
    }
    json == b"null"
}

macro_rules! serialize_scalars {
    ($($method:ident($kind:ty))*) => {
        $(#[inline]
        fn $method(self, value: $kind) -> Written {
            self.scalar(&value)
        })*
    };
}

impl<'w> Serializer for &'w mut Writer {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Compound<'w>;
    type SerializeTuple = Compound<'w>;
    type SerializeTupleStruct = Compound<'w>;
    type SerializeTupleVariant = Compound<'w>;
    type SerializeMap = Map<'w>;
    type SerializeStruct = Compound<'w>;
    type SerializeStructVariant = Compound<'w>;

    serialize_scalars! {
        serialize_bool(bool) serialize_char(char) serialize_str(&str) serialize_bytes(&[u8])
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64)
        serialize_i128(i128) serialize_u8(u8) serialize_u16(u16) serialize_u32(u32)
        serialize_u64(u64) serialize_u128(u128)
    }

    #[inline]
    fn serialize_f32(self, value: f32) -> Written {
        self.float(value)
    }

    #[inline]
    fn serialize_f64(self, value: f64) -> Written {
        self.float(value)
    }

    #[inline]
    fn serialize_unit(self) -> Written {
        self.last_nullable = Some(self.json.len());
        self.scalar(&())
    }

    #[inline]
    fn serialize_unit_struct(self, name: &str) -> Written {
        let Some(path) = self.path.as_mut().filter(|_| name == TYPE_NAME) else {
            return self.serialize_unit();
        };
        let place = path.place(&self.json);
        let name = format!("table {}", place.name);
        path.places.push(place);
        self.scalar(&name)
    }

    #[inline]
    fn serialize_none(self) -> Written {
        self.serialize_unit()
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Written {
        let start = self.json.len();
        value.serialize(&mut *self)?;
        if self.last_nullable == Some(start) && needs_wrapper(&self.json[start..]) {
            self.wrap(start, SOME, b'}');
        }
        self.last_nullable = Some(start);
        Ok(())
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &str, value: &T) -> Written {
        value.serialize(self)
    }

    #[inline]
    fn serialize_unit_variant(self, _: &str, index: u32, name: &str) -> Written {
        self.name(index, name)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &str,
        index: u32,
        name: &'static str,
        value: &T,
    ) -> Written {
        self.open_variant(index, name)?;
        value.serialize(&mut *self)?;
        self.json.push(b'}');
        self.leave();
        Ok(())
    }

    #[inline]
    fn serialize_tuple_variant(
        self,
        _: &str,
        index: u32,
        name: &'static str,
        _: usize,
    ) -> Result<Compound<'w>, Error> {
        self.open_variant(index, name)?;
        self.open(b'[', "]}")
    }

    #[inline]
    fn serialize_struct_variant(
        self,
        _: &str,
        index: u32,
        name: &'static str,
        _: usize,
    ) -> Result<Compound<'w>, Error> {
        self.open_variant(index, name)?;
        self.open(b'{', "}}")
    }

    #[inline]
    fn serialize_seq(self, _: Option<usize>) -> Result<Compound<'w>, Error> {
        self.open(b'[', "]")
    }

    #[inline]
    fn serialize_tuple(self, _: usize) -> Result<Compound<'w>, Error> {
        self.open(b'[', "]")
    }

    #[inline]
    fn serialize_tuple_struct(self, _: &str, _: usize) -> Result<Compound<'w>, Error> {
        self.open(b'[', "]")
    }

    #[inline]
    fn serialize_struct(self, _: &str, _: usize) -> Result<Compound<'w>, Error> {
        self.open(b'{', "}")
    }

    #[inline]
    fn serialize_map(self, len: Option<usize>) -> Result<Map<'w>, Error> {
        Ok(Map {
            start: self.json.len(),
            object: self.open(b'{', "}")?,
            entries: Vec::with_capacity(len.unwrap_or(0)),
            needs_pairs: false,
        })
    }
}

struct Compound<'w> {
    writer: &'w mut Writer,
    closing: &'static str,
    len: u32,
}

impl Compound<'_> {
    /// Starts the next element or member.
    #[inline]
    fn separate(&mut self) {
        if self.len > 0 {
            self.writer.json.push(b',');
        }
        self.len += 1;
    }

    #[inline]
    fn close(self) -> Written {
        self.writer.json.extend_from_slice(self.closing.as_bytes());
        let closes_variant = self.closing.len() > 1;
        if closes_variant {
            self.writer.leave();
        }
        Ok(())
    }
}

macro_rules! impl_compound_serializers {
    ($($kind:ident: $method:ident($($name:ident)?) => $step:expr;)*) => {
        $(impl ser::$kind for Compound<'_> {
            type Ok = ();
            type Error = Error;

            fn $method<T: Serialize + ?Sized>(
                &mut self,
                $($name: &'static str,)?
                value: &T,
            ) -> Written {
                self.separate();
                $(self.writer.name(self.len - 1, $name)?;
                self.writer.json.push(b':');)?
                self.writer.part($step(self.len as usize - 1), value)
            }

            #[inline]
            fn end(self) -> Written {
                self.close()
            }
        })*
    };
}

impl_compound_serializers! {
    SerializeSeq: serialize_element() => Step::Index;
    SerializeTuple: serialize_element() => Step::Position;
    SerializeTupleStruct: serialize_field() => Step::Position;
    SerializeTupleVariant: serialize_field() => Step::Position;
    SerializeStruct: serialize_field(name) => |_| Step::Name(name);
    SerializeStructVariant: serialize_field(name) => |_| Step::Name(name);
}

/// Writes an object, and rewrites it as pairs at the end if one of its keys doesn't fit in a
/// string. The type alone doesn't tell, because only some keys of an enum or option may not.
struct Map<'w> {
    object: Compound<'w>,
    start: usize,
    /// Where each key and value is, without the quotes that were added to a key.
    entries: Vec<[Range<usize>; 2]>,
    needs_pairs: bool,
}

impl ser::SerializeMap for Map<'_> {
    type Ok = ();
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Written {
        self.object.separate();
        let writer = &mut *self.object.writer;
        let start = writer.json.len();
        key.serialize(&mut *writer)?;

        let mut key = start..writer.json.len();
        match writer.json[start] {
            b'"' => {}
            b'[' | b'{' | b'n' => self.needs_pairs = true,
            _ => {
                writer.wrap(start, b"\"", b'"');
                key = key.start + 1..key.end + 1;
            }
        }
        writer.json.push(b':');
        self.entries.push([key, 0..0]);
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Written {
        let writer = &mut *self.object.writer;
        let start = writer.json.len();
        if let Some([key, written]) = self.entries.last_mut() {
            writer.part(Step::Key(key.clone()), value)?;
            *written = start..writer.json.len();
        }
        Ok(())
    }

    #[inline]
    fn end(self) -> Written {
        if !self.needs_pairs {
            return self.object.close();
        }

        let json = &mut self.object.writer.json;
        let mut pairs = Vec::new();
        for [key, value] in self.entries {
            let before: &[u8] = if pairs.is_empty() { b"[[" } else { b",[" };
            for part in [before, &json[key], b",", &json[value], b"]"] {
                pairs.extend_from_slice(part);
            }
        }
        json.truncate(self.start);
        json.append(&mut pairs);
        json.push(b']');
        Ok(())
    }
}
