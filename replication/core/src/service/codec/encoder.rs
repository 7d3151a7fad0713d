//! Writes postcard, and refuses values that would not be read back as they were.
//!
//! Postcard stores neither names nor field counts, so it relies on a type writing exactly what it
//! reads. Several serde attributes break that. The encoder therefore follows the type's [`Schema`],
//! which describes how it is *read*, and compares the two at each struct and enum. Nothing else
//! uses the schema, so the compiler removes the bookkeeping for all other values.
//!
//! A handwritten implementation may write the right bytes through another structure. Wherever the
//! kind or name of a type differs from the schema's, we assume that, and stop comparing.

use std::cell::RefCell;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;

use serde::ser::{self, Serialize, Serializer};

use super::fault::{EncodeError, Fault};
use super::trailer::TrailerWriter;
use super::{EMPTY_ITEMS_MAX, NESTING_MAX, byte_lists, marked_version};
use crate::service::schema::{Field, Schema, Shape, ShapeId, Variant};

type Encoded<T = ()> = Result<T, EncodeError>;

static UNKNOWN: Shape = Shape::Unknown;

/// What the encoder checks and changes.
#[derive(Clone, Copy)]
pub(crate) struct Encoding<'s> {
    /// Empty if the type's schema isn't known.
    shapes: &'s [Shape],
    is_guarded: bool,
    is_normalized: bool,
    is_message: bool,
    /// The last version whose marked fields go to the trailer. With 0, all of them stay in place.
    newest_section: u32,
    misnamed: Option<&'s Misnamed>,
}

/// The bytes seen in each field that is read under another name than it is written.
pub(crate) type Misnamed = RefCell<BTreeMap<String, BTreeSet<Vec<u8>>>>;

impl<'s> Encoding<'s> {
    /// Writes whatever the type serializes, as format 1 does.
    pub(crate) const VERBATIM: Self = Self {
        shapes: &[],
        is_guarded: false,
        is_normalized: false,
        is_message: false,
        newest_section: 0,
        misnamed: None,
    };

    /// Without a schema, this only notices named fields that are left out.
    #[inline]
    pub(crate) fn guarded(schema: Option<&'s Schema>) -> Self {
        Self {
            shapes: schema.map_or(&[], Schema::shapes),
            is_guarded: true,
            ..Self::VERBATIM
        }
    }

    /// Clears the sign of NaN, which depends on the CPU and on what the compiler has optimized.
    #[inline]
    pub(crate) fn normalized(self) -> Self {
        Self {
            is_normalized: true,
            ..self
        }
    }

    /// Applies the limits that the receiver of a request, reply or event has.
    #[inline]
    pub(crate) fn of_message(self) -> Self {
        Self {
            is_message: true,
            ..self
        }
    }

    /// Moves the marked fields up to `version` to the trailer, and leaves out later ones.
    #[inline]
    pub(crate) fn sent_in(self, version: u32) -> Self {
        Self {
            newest_section: version,
            ..self
        }
    }

    pub(crate) fn recording(self, misnamed: &'s Misnamed) -> Self {
        Self {
            misnamed: Some(misnamed),
            ..self
        }
    }

    /// Appends `value` to `bytes`. After an error, they end with a part of it.
    #[inline]
    pub(crate) fn append<T: Serialize + ?Sized>(self, bytes: &mut Vec<u8>, value: &T) -> Encoded {
        self.append_with(bytes, value, |_| ())
    }

    /// Like [`append`](Self::append), and passes the offset of each section to `on_section`.
    #[inline]
    pub(super) fn append_with<T: Serialize + ?Sized>(
        self,
        bytes: &mut Vec<u8>,
        value: &T,
        on_section: impl FnMut(usize),
    ) -> Encoded {
        let start = bytes.len();
        let mut output = Output {
            bytes,
            trailer: TrailerWriter::new(self.newest_section > 0),
            encoding: self,
            item_count: 0,
        };
        value.serialize(Encoder {
            shape: self.shapes.first().unwrap_or(&UNKNOWN),
            output: &mut output,
            depth_left: if self.is_message {
                NESTING_MAX
            } else {
                usize::MAX
            },
        })?;
        output.trailer.finish(output.bytes, on_section);

        let items_max = output.bytes.len() - start + EMPTY_ITEMS_MAX;
        if self.is_message && self.is_guarded && output.item_count > items_max {
            return Err(Fault::TooManyEmptyItems.into());
        }
        Ok(())
    }

    #[inline]
    pub(crate) fn encode<T: Serialize + ?Sized>(self, value: &T) -> Encoded<Vec<u8>> {
        self.encode_with_capacity(value, 0)
    }

    #[inline]
    pub(crate) fn encode_with_capacity<T: Serialize + ?Sized>(
        self,
        value: &T,
        capacity: usize,
    ) -> Encoded<Vec<u8>> {
        let mut bytes = Vec::with_capacity(capacity);
        self.append(&mut bytes, value)?;
        Ok(bytes)
    }
}

struct Output<'s> {
    bytes: &'s mut Vec<u8>,
    trailer: TrailerWriter,
    encoding: Encoding<'s>,
    item_count: usize,
}

struct Append<'a>(&'a mut Vec<u8>);

impl postcard::ser_flavors::Flavor for Append<'_> {
    type Output = ();
    type PushError = Infallible;
    type FinalizeError = Infallible;

    #[inline]
    fn try_push(&mut self, byte: u8) -> Result<(), Infallible> {
        self.0.push(byte);
        Ok(())
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        // Most numbers take one byte, for which calling `memcpy` is several times slower.
        match bytes {
            [byte] => self.0.push(*byte),
            _ => self.0.extend_from_slice(bytes),
        }
        Ok(())
    }

    fn finalize(self) -> Result<(), Infallible> {
        Ok(())
    }
}

struct Encoder<'a, 's> {
    output: &'a mut Output<'s>,
    shape: &'s Shape,
    depth_left: usize,
}

impl<'a, 's> Encoder<'a, 's> {
    #[inline]
    fn postcard(&mut self) -> postcard::Serializer<Append<'_>> {
        postcard::Serializer::from_flavor(Append(self.output.bytes))
    }

    #[inline]
    fn write(&mut self, primitive: impl Serialize) -> Encoded {
        let written = primitive.serialize(&mut self.postcard());
        written.map_err(ser::Error::custom)
    }

    /// Postcard's own function goes through a buffer and `memcpy`, which takes twice as long.
    #[inline]
    fn write_unsigned(&mut self, mut number: u64) {
        while number >= 0x80 {
            self.output.bytes.push(number as u8 | 0x80);
            number >>= 7;
        }
        self.output.bytes.push(number as u8);
    }

    #[inline]
    fn shape_of(&self, id: Option<ShapeId>) -> &'s Shape {
        let shapes = self.output.encoding.shapes;
        id.and_then(|id| shapes.get(id)).unwrap_or(&UNKNOWN)
    }

    #[inline]
    fn part(&mut self, id: Option<ShapeId>) -> Encoder<'_, 's> {
        Encoder {
            shape: self.shape_of(id),
            output: self.output,
            depth_left: self.depth_left,
        }
    }

    #[inline]
    fn descend(mut self) -> Encoded<Self> {
        match self.depth_left.checked_sub(1) {
            Some(depth_left) => self.depth_left = depth_left,
            None => return Err(Fault::TooDeep.into()),
        }
        Ok(self)
    }

    fn write_to_section<T: Serialize + ?Sized>(self, version: u32, field: &T) -> Encoded {
        let Self { output, .. } = self;
        // The build of the active version doesn't have this field, and must send the same bytes.
        if guard!(
            "field-of-inactive-version",
            version > output.encoding.newest_section
        ) {
            return Ok(());
        }

        let start = output.bytes.len();
        let outer = std::mem::replace(&mut output.trailer.inside, version);
        field.serialize(Encoder { output, ..self })?;
        output.trailer.inside = outer;
        output.trailer.take_field(version, output.bytes, start);
        Ok(())
    }

    /// Starts a list or map.
    #[inline]
    fn begin_items(mut self, len: Option<usize>) -> Encoded<Self> {
        let Some(len) = len else {
            return Err(Fault::UnknownLength.into());
        };
        self.output.item_count = self.output.item_count.saturating_add(len);
        self.write_unsigned(len as u64);
        self.descend()
    }

    /// Writes a variant's index, and returns the encoder for its contents.
    #[inline]
    fn begin_variant(mut self, name: &str, index: u32, variant: &str) -> Encoded<Self> {
        let contents = match self.shape {
            Shape::Enum(read_name, variants) => match variants.get(index as usize) {
                Some(read) if read.names.first() == variant => read.shape,
                _ if read_name != name => None,
                _ => self.find_variant(variants, name, index as usize, variant)?,
            },
            _ => None,
        };
        self.write_unsigned(index.into());
        self.shape = self.shape_of(contents);
        self.descend()
    }

    /// Tells a variant that has several names from one that would be misread.
    #[cold]
    fn find_variant(
        &self,
        variants: &[Variant],
        name: &str,
        index: usize,
        variant: &str,
    ) -> Encoded<Option<ShapeId>> {
        // A handwritten implementation may number its variants in its own way.
        if !self.are_traced(variants.iter().filter_map(|read| read.shape)) {
            return Ok(None);
        }

        let has_name = |read: &Variant| read.names.iter().any(|name| name == variant);
        let written = || format!("{name}::{variant}");
        match (variants.iter().position(has_name), variants.get(index)) {
            (Some(position), read) if position != index => Err(Fault::ShiftedVariant {
                written: written(),
                read: read.map_or("an unknown one".to_owned(), |it| format!("`{}`", it.names)),
            }
            .into()),
            (_, Some(read)) => Ok(read.shape),
            (_, None) => Err(Fault::UnreadableVariant(written()).into()),
        }
    }

    #[cold]
    fn are_traced(&self, mut parts: impl Iterator<Item = ShapeId>) -> bool {
        parts.all(|id| *self.shape_of(Some(id)) != Shape::Unknown)
    }

    /// Serde gives no notice when it leaves out a field without a name, so only the count shows it.
    #[inline]
    fn begin_elements(self, owner: Option<Owner>, len: usize) -> Encoded<Elements<'a, 's>> {
        let parts = match self.shape {
            Shape::Tuple(parts) => &parts[..],
            _ => &[],
        };
        if parts.len() != len
            && matches!(self.shape, Shape::Tuple(_))
            && let Some(owner) = owner
            && self.are_traced(parts.iter().copied())
        {
            return Err(owner.miscount(None, [len, parts.len()]));
        }
        Ok(Elements {
            encoder: self,
            parts,
        })
    }

    #[inline]
    fn begin_fields(self, owner: Owner, len: usize) -> Fields<'a, 's> {
        let (fields, suspect_counts) = match self.shape {
            Shape::Struct(name, fields) => {
                let is_miscounted = fields.len() != len;
                let is_suspect = (is_miscounted || self.output.encoding.misnamed.is_some())
                    && (owner.variant.is_some() || name == owner.name)
                    && self.are_traced(fields.iter().map(|field| field.shape));
                (&fields[..], is_suspect.then_some([len, fields.len()]))
            }
            _ => (&[][..], None),
        };
        Fields {
            encoder: self,
            owner,
            fields,
            suspect_counts,
        }
    }
}

/// The struct or variant that fields belong to.
#[derive(Clone, Copy)]
struct Owner {
    name: &'static str,
    variant: Option<&'static str>,
}

impl Owner {
    #[inline]
    fn new(name: &'static str, variant: Option<&'static str>) -> Self {
        Self { name, variant }
    }

    fn path(self, field: Option<&str>) -> String {
        let parts = [Some(self.name), self.variant, field];
        Vec::from_iter(parts.into_iter().flatten()).join("::")
    }

    #[cold]
    fn miscount(self, field: Option<&str>, [written, read]: [usize; 2]) -> EncodeError {
        Fault::OtherFields {
            place: self.path(field),
            written,
            read,
        }
        .into()
    }
}

macro_rules! write_primitives {
    ($($method:ident($type:ty))*) => {
        $(#[inline]
        fn $method(mut self, value: $type) -> Encoded {
            self.postcard().$method(value).map_err(ser::Error::custom)
        })*
    };
}

macro_rules! write_floats {
    ($($method:ident($type:ty))*) => {
        $(#[inline]
        fn $method(mut self, value: $type) -> Encoded {
            let clears_sign = value.is_nan() && self.output.encoding.is_normalized;
            self.write(if clears_sign { value.abs() } else { value })
        })*
    };
}

impl<'a, 's> Serializer for Encoder<'a, 's> {
    type Ok = ();
    type Error = EncodeError;
    type SerializeSeq = Items<'a, 's>;
    type SerializeMap = Items<'a, 's>;
    type SerializeTuple = Elements<'a, 's>;
    type SerializeTupleStruct = Elements<'a, 's>;
    type SerializeTupleVariant = Elements<'a, 's>;
    type SerializeStruct = Fields<'a, 's>;
    type SerializeStructVariant = Fields<'a, 's>;

    write_primitives! {
        serialize_bool(bool) serialize_char(char) serialize_str(&str) serialize_bytes(&[u8])
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64)
        serialize_i128(i128) serialize_u8(u8) serialize_u128(u128) serialize_unit_struct(&'static str)
    }

    write_floats!(serialize_f32(f32) serialize_f64(f64));

    #[inline]
    fn serialize_u16(self, value: u16) -> Encoded {
        self.serialize_u64(value.into())
    }

    #[inline]
    fn serialize_u32(self, value: u32) -> Encoded {
        self.serialize_u64(value.into())
    }

    #[inline]
    fn serialize_u64(mut self, value: u64) -> Encoded {
        self.write_unsigned(value);
        Ok(())
    }

    #[inline]
    fn is_human_readable(&self) -> bool {
        false
    }

    #[inline]
    fn collect_str<T: std::fmt::Display + ?Sized>(mut self, value: &T) -> Encoded {
        let written = self.postcard().collect_str(value);
        written.map_err(ser::Error::custom)
    }

    #[inline]
    fn serialize_unit(self) -> Encoded {
        Ok(())
    }

    #[inline]
    fn serialize_none(self) -> Encoded {
        self.descend()?.write(false)
    }

    #[inline]
    fn serialize_some<T: Serialize + ?Sized>(mut self, value: &T) -> Encoded {
        let item = match self.shape {
            Shape::Option(item) => Some(*item),
            _ => None,
        };
        self.write(true)?;
        value.serialize(self.part(item).descend()?)
    }

    #[inline]
    fn serialize_newtype_struct<T: Serialize + ?Sized>(mut self, name: &str, value: &T) -> Encoded {
        let inner = match self.shape {
            Shape::Newtype(_, inner) => Some(*inner),
            _ => None,
        };
        match marked_version(name) {
            Some(version) if version > self.output.trailer.inside => {
                self.part(inner).write_to_section(version, value)
            }
            _ => value.serialize(self.part(inner)),
        }
    }

    #[inline]
    fn serialize_unit_variant(self, name: &str, index: u32, variant: &str) -> Encoded {
        self.begin_variant(name, index, variant).map(drop)
    }

    #[inline]
    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: &str,
        index: u32,
        variant: &str,
        value: &T,
    ) -> Encoded {
        value.serialize(self.begin_variant(name, index, variant)?)
    }

    #[inline]
    fn serialize_tuple_variant(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
        len: usize,
    ) -> Encoded<Elements<'a, 's>> {
        self.begin_variant(name, index, variant)?
            .begin_elements(Some(Owner::new(name, Some(variant))), len)
    }

    #[inline]
    fn serialize_struct_variant(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
        len: usize,
    ) -> Encoded<Fields<'a, 's>> {
        let contents = self.begin_variant(name, index, variant)?;
        Ok(contents.begin_fields(Owner::new(name, Some(variant)), len))
    }

    #[inline]
    fn serialize_seq(self, len: Option<usize>) -> Encoded<Items<'a, 's>> {
        let item = match self.shape {
            Shape::Seq(item) => Some(*item),
            _ => None,
        };
        Ok(Items {
            encoder: self.begin_items(len)?,
            parts: [item; 2],
        })
    }

    #[inline]
    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> Encoded {
        let mut items = items.into_iter();
        let (len_min, len_max) = items.size_hint();
        let mut list = self.serialize_seq(len_max.filter(|len| *len == len_min))?;
        if byte_lists::is_byte::<I::Item>() {
            let bytes = &mut list.encoder.output.bytes;
            bytes.extend(items.map(byte_lists::byte_of));
            return Ok(());
        }
        items.try_for_each(|item| ser::SerializeSeq::serialize_element(&mut list, &item))
    }

    #[inline]
    fn serialize_map(self, len: Option<usize>) -> Encoded<Items<'a, 's>> {
        let parts = match self.shape {
            Shape::Map(key, value) => [Some(*key), Some(*value)],
            _ => [None; 2],
        };
        Ok(Items {
            encoder: self.begin_items(len)?,
            parts,
        })
    }

    #[inline]
    fn serialize_tuple(self, len: usize) -> Encoded<Elements<'a, 's>> {
        self.begin_elements(None, len)
    }

    #[inline]
    fn serialize_tuple_struct(
        mut self,
        name: &'static str,
        len: usize,
    ) -> Encoded<Elements<'a, 's>> {
        self.shape = match self.shape {
            Shape::Newtype(read_name, fields) if read_name == name => self.shape_of(Some(*fields)),
            _ => &UNKNOWN,
        };
        self.begin_elements(Some(Owner::new(name, None)), len)
    }

    #[inline]
    fn serialize_struct(self, name: &'static str, len: usize) -> Encoded<Fields<'a, 's>> {
        Ok(self.begin_fields(Owner::new(name, None), len))
    }
}

/// The items of a list, or the keys and values of a map.
struct Items<'a, 's> {
    encoder: Encoder<'a, 's>,
    parts: [Option<ShapeId>; 2],
}

/// The remaining fields of a tuple, a tuple struct or a tuple variant.
struct Elements<'a, 's> {
    encoder: Encoder<'a, 's>,
    parts: &'s [ShapeId],
}

macro_rules! write_parts {
    ($this:ident; $($type:ident: $kind:ident { $($method:ident => $id:expr;)* })*) => {
        $(impl ser::$kind for $type<'_, '_> {
            type Ok = ();
            type Error = EncodeError;

            $(#[inline]
            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Encoded {
                let $this = self;
                let id = $id;
                value.serialize($this.encoder.part(id))
            })*

            #[inline]
            fn end(self) -> Encoded {
                Ok(())
            }
        })*
    };
}

write_parts! { this;
    Items: SerializeSeq { serialize_element => this.parts[0]; }
    Items: SerializeMap { serialize_key => this.parts[0]; serialize_value => this.parts[1]; }
    Elements: SerializeTuple { serialize_element => this.parts.split_off_first().copied(); }
    Elements: SerializeTupleStruct { serialize_field => this.parts.split_off_first().copied(); }
    Elements: SerializeTupleVariant { serialize_field => this.parts.split_off_first().copied(); }
}

/// The remaining fields of a struct or a struct variant.
struct Fields<'a, 's> {
    encoder: Encoder<'a, 's>,
    owner: Owner,
    fields: &'s [Field],
    /// How many fields are written and read, if their names must be compared. If the counts differ,
    /// the error waits for the first field that does, in order to name it.
    suspect_counts: Option<[usize; 2]>,
}

/// A field's name, and a function that encodes it.
type Written<'a> = (&'a str, &'a dyn Fn() -> Encoded<Vec<u8>>);

/// `written` is `None` after the last field.
#[cold]
fn compare_field(
    owner: Owner,
    counts @ [written_count, read_count]: [usize; 2],
    written: Option<Written<'_>>,
    read: Option<&Field>,
    misnamed: Option<&Misnamed>,
) -> Encoded {
    let name = written.map(|(name, _)| name);
    if read.is_some_and(|read| read.names.iter().any(|it| Some(it) == name)) {
        return Ok(());
    }

    match written_count.cmp(&read_count) {
        Ordering::Greater => Err(owner.miscount(name, counts)),
        Ordering::Less => Err(owner.miscount(read.map(|field| field.names.first()), counts)),
        Ordering::Equal => {
            // `rename_all` may apply to only one direction.
            let letters = |name: &str| name.replace(['_', '-'], "").to_lowercase();
            if let (Some((name, encode)), Some(read), Some(misnamed)) = (written, read, misnamed)
                && read.names.iter().all(|it| letters(it) != letters(name))
            {
                let mut misnamed = misnamed.borrow_mut();
                let seen = misnamed.entry(owner.path(Some(name))).or_default();
                seen.insert(encode()?);
            }
            Ok(())
        }
    }
}

macro_rules! write_fields {
    ($($kind:ident)*) => {
        $(impl ser::$kind for Fields<'_, '_> {
            type Ok = ();
            type Error = EncodeError;

            #[inline]
            fn serialize_field<T: Serialize + ?Sized>(&mut self, name: &str, value: &T) -> Encoded {
                let read = self.fields.split_off_first();
                if let Some(counts) = self.suspect_counts {
                    let encode = || Encoding::VERBATIM.encode(value);
                    let misnamed = self.encoder.output.encoding.misnamed;
                    compare_field(self.owner, counts, Some((name, &encode)), read, misnamed)?;
                }
                value.serialize(self.encoder.part(read.map(|field| field.shape)))
            }

            fn skip_field(&mut self, name: &str) -> Encoded {
                if self.encoder.output.encoding.is_guarded {
                    return Err(Fault::OmittedField(self.owner.path(Some(name))).into());
                }
                Ok(())
            }

            #[inline]
            fn end(self) -> Encoded {
                match self.suspect_counts {
                    Some(counts) => {
                        compare_field(self.owner, counts, None, self.fields.first(), None)
                    }
                    None => Ok(()),
                }
            }
        })*
    };
}

write_fields!(SerializeStruct SerializeStructVariant);
