use std::any::type_name;
use std::hash::{Hash, Hasher};
use std::panic::{AssertUnwindSafe, catch_unwind};

use serde::de::value::{StrDeserializer, U32Deserializer};
use serde::de::{
    DeserializeSeed, Deserializer, EnumAccess, MapAccess, SeqAccess, VariantAccess, Visitor,
};

use super::refused::Refused;
use super::samples::Style;
use super::tracer::{CompoundId, Content, Goal, Layout, Location, Tracer};
use crate::service::schema::Primitive;
use crate::service::table::{TYPE_NAME, scope};

type Traced<T> = Result<T, Refused>;

pub(super) struct SlotDeserializer<'a> {
    tracer: &'a mut Tracer,
    location: Location<'a>,
}

impl<'a> SlotDeserializer<'a> {
    /// Calls `deserialize`, and records whether the type accepted its sample.
    pub(super) fn enter<T>(
        tracer: &mut Tracer,
        location: Location<'_>,
        deserialize: impl FnOnce(SlotDeserializer<'_>) -> Traced<T>,
    ) -> Traced<T> {
        tracer.record_rust_type(location.slot, type_name::<T>());
        let inner = tracer.enter_slot(location)?;

        // A conversion may panic on a sample instead of returning an error.
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            deserialize(SlotDeserializer {
                tracer,
                location: inner,
            })
        }));
        if outcome.is_err() {
            tracer.record_panic(location.slot);
        }
        let result = outcome.unwrap_or(Err(Refused::VALUE));

        tracer.leave_slot(location, result.is_ok())?;
        result
    }

    fn enter_compound(self, layout: Layout, rust_type: Option<&'static str>) -> CompoundAccess<'a> {
        let Self { tracer, location } = self;
        let id = tracer.record_compound(location.slot, layout, rust_type);
        CompoundAccess {
            tracer,
            location,
            id,
            layout,
            next: 0,
            remaining: 0,
        }
    }

    fn enter_compound_for<'de, V: Visitor<'de>>(self, layout: Layout) -> CompoundAccess<'a> {
        let parts = self.enter_compound(layout, Some(type_name::<(V, V::Value)>()));
        parts
            .tracer
            .record_value_type(parts.id, type_name::<V::Value>());
        parts
    }
}

macro_rules! deserialize_primitives {
    ($sample:ident; $($method:ident: $primitive:ident, $visit:ident($($value:expr)?);)*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Traced<V::Value> {
            self.tracer.record(self.location.slot, Content::Primitive(Primitive::$primitive));
            let $sample = self.tracer.next_sample(self.location);
            let _ = $sample;
            visitor.$visit($($value)?)
        })*
    };
}

impl<'de> Deserializer<'de> for SlotDeserializer<'_> {
    type Error = Refused;

    deserialize_primitives! { sample;
        deserialize_unit: Unit, visit_unit();
        deserialize_bool: Bool, visit_bool(sample.number() % 2 == 1);
        deserialize_i8: I8, visit_i8(sample.number() as i8);
        deserialize_i16: I16, visit_i16(sample.number() as i16);
        deserialize_i32: I32, visit_i32(sample.number() as i32);
        deserialize_i64: I64, visit_i64(sample.number() as i64);
        deserialize_i128: I128, visit_i128(sample.number().into());
        deserialize_u8: U8, visit_u8(sample.number() as u8);
        deserialize_u16: U16, visit_u16(sample.number() as u16);
        deserialize_u32: U32, visit_u32(sample.number() as u32);
        deserialize_u64: U64, visit_u64(sample.number());
        deserialize_u128: U128, visit_u128(sample.number().into());
        deserialize_f32: F32, visit_f32(sample.float() as f32);
        deserialize_f64: F64, visit_f64(sample.float());
        deserialize_char: Char, visit_char(sample.text().chars().next().unwrap_or(' '));
        deserialize_str: String, visit_str(&sample.text());
        deserialize_string: String, visit_string(sample.text());
        deserialize_bytes: Bytes, visit_bytes(&sample.bytes());
        deserialize_byte_buf: Bytes, visit_byte_buf(sample.bytes());
    }

    fn is_human_readable(&self) -> bool {
        self.tracer.is_text()
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Traced<V::Value> {
        self.tracer
            .record_self_describing(self.location.slot, type_name::<V::Value>());
        visitor.visit_str(&self.tracer.next_sample(self.location).text())
    }

    serde::forward_to_deserialize_any!(identifier ignored_any);

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Traced<V::Value> {
        self.deserialize_unit(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Traced<V::Value> {
        let mut parts = self.enter_compound_for::<V>(Layout::Newtype(name));
        if let Some(table) = scope::last_table_type()
            && name == TYPE_NAME
        {
            parts.tracer.record_table(parts.id, table);
        }
        if parts.goal_if_target() == Some(Goal::Unwrap) {
            // A derived visitor also accepts a sequence, and only then names the type inside.
            _ = visitor.visit_seq(InnerType(&mut parts));
            return Err(parts.tracer.end_pass());
        }
        parts.enter_part(0, |de| visitor.visit_newtype_struct(de))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Traced<V::Value> {
        let mut parts = self.enter_compound_for::<V>(Layout::Option);
        if parts.choose_item_count() == 0 {
            visitor.visit_none()
        } else {
            parts.enter_part(0, |de| visitor.visit_some(de))
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Traced<V::Value> {
        let mut parts = self.enter_compound_for::<V>(Layout::Seq);
        visitor.visit_seq(CompoundAccess {
            remaining: parts.choose_item_count(),
            ..parts
        })
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Traced<V::Value> {
        let mut parts = self.enter_compound_for::<V>(Layout::Map);
        visitor.visit_map(CompoundAccess {
            remaining: parts.choose_item_count(),
            ..parts
        })
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Traced<V::Value> {
        visitor.visit_seq(CompoundAccess {
            remaining: len,
            ..self.enter_compound_for::<V>(Layout::Tuple(len))
        })
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        len: usize,
        visitor: V,
    ) -> Traced<V::Value> {
        let mut parts = self.enter_compound_for::<V>(Layout::Newtype(name));
        if parts.goal_if_target() == Some(Goal::Unwrap) {
            return Err(parts.tracer.end_pass());
        }
        parts.enter_part(0, |de| de.tuple_variant(len, visitor))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Traced<V::Value> {
        self.enter_compound_for::<V>(Layout::Struct(name, fields))
            .visit_struct(fields, visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Traced<V::Value> {
        visitor.visit_enum(self.enter_compound_for::<V>(Layout::Enum(name, variants)))
    }
}

impl SlotDeserializer<'_> {
    fn tuple_variant<'de, V: Visitor<'de>>(self, len: usize, visitor: V) -> Traced<V::Value> {
        visitor.visit_seq(CompoundAccess {
            remaining: len,
            ..self.enter_compound(Layout::Tuple(len), None)
        })
    }
}

struct CompoundAccess<'a> {
    tracer: &'a mut Tracer,
    location: Location<'a>,
    id: CompoundId,
    layout: Layout,
    /// Position of the next element or field, or of the chosen variant.
    next: usize,
    remaining: usize,
}

impl CompoundAccess<'_> {
    fn next_on_route(&self) -> Option<usize> {
        self.location.route?.first().copied()
    }

    fn goal_if_target(&self) -> Option<Goal> {
        match self.location.route? {
            [] => Some(self.tracer.goal()),
            _ => None,
        }
    }

    /// Whether the pass only descends through this type, without needing a complete value.
    fn is_descending(&self) -> bool {
        self.next_on_route().is_some() && !matches!(self.tracer.goal(), Goal::Sample(_))
    }

    /// Deserializes the part at `position`, which stays on the route only if it is the route's next
    /// step.
    fn enter_part<T>(
        &mut self,
        position: usize,
        run: impl FnOnce(SlotDeserializer<'_>) -> Traced<T>,
    ) -> Traced<T> {
        let slot = self.tracer.slot(self.id, position).ok_or(Refused::VALUE)?;
        let route = self
            .location
            .route
            .and_then(|route| route.strip_prefix(&[position]));
        let location = Location {
            slot,
            route,
            ..self.location
        };
        SlotDeserializer::enter(self.tracer, location, run)
    }

    /// Returns how many items to put in an option, sequence or map.
    ///
    /// An option, sequence or map stays empty unless we need an item to reach the target or to vary
    /// the value.
    fn choose_item_count(&mut self) -> usize {
        let sample = self.tracer.next_sample(self.location);
        let len = if !self.tracer.can_be_filled(self.id) {
            0
        } else if self.tracer.has_rejected_sample(self.location.slot) {
            sample.len()
        } else {
            sample.choice().min(1)
        };

        if self.next_on_route().is_some() {
            len.max(1)
        } else {
            len
        }
    }

    /// Presents all fields as a sequence if the pass needs a complete value. Otherwise presents
    /// selected fields by name, and ends the pass.
    fn visit_struct<'de, V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Traced<V::Value> {
        let id = self.id;
        let accepts_names = self.tracer.accepts_names(id);
        let goal = self.goal_if_target();
        let positions = match goal {
            Some(Goal::Identify(_)) => vec![0],
            Some(Goal::Omit(omitted)) if accepts_names => (0..self.tracer.part_count(id))
                .rev()
                .filter(|position| {
                    *position != omitted && !self.tracer.rejects_all_samples(id, *position)
                })
                .collect(),
            Some(Goal::Omit(_)) => return Err(self.tracer.end_pass()),
            _ if accepts_names && self.is_descending() => {
                self.next_on_route().into_iter().collect()
            }
            _ => {
                return visitor.visit_seq(CompoundAccess {
                    remaining: fields.len(),
                    ..self
                });
            }
        };

        let mut named_fields = NamedFields {
            parts: self,
            positions,
        };
        let result = visitor.visit_map(&mut named_fields);

        let tracer = named_fields.parts.tracer;
        if let Some(Goal::Omit(omitted)) = goal {
            tracer.record_omitted(id, omitted, result.as_ref().map(drop));
        }
        Err(tracer.end_pass())
    }

    /// Records which field or variant a name refers to, so that aliases can be grouped. Ends the
    /// pass.
    fn identify<'de, K: DeserializeSeed<'de>>(&mut self, name_index: usize, seed: K) -> Refused {
        if let Layout::Struct(_, names) | Layout::Enum(_, names) = self.layout
            && let Some(name) = names.get(name_index)
            && let Ok(key) = seed.deserialize(StrDeserializer::<Refused>::new(name))
        {
            // Derived implementations decode a name into a small enum, in which aliases share a
            // variant. With any other key type, we treat all names as distinct.
            let is_small_enum = size_of_val(&key) <= 2;
            let mut hasher = siphasher::sip::SipHasher13::new();
            if is_small_enum {
                std::mem::discriminant(&key).hash(&mut hasher)
            } else {
                name_index.hash(&mut hasher)
            }
            self.tracer
                .record_identity(self.id, name_index, hasher.finish());
        }
        self.tracer.end_pass()
    }
}

impl<'de> SeqAccess<'de> for CompoundAccess<'_> {
    type Error = Refused;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Traced<Option<T::Value>> {
        let Some(remaining) = self.remaining.checked_sub(1) else {
            return Ok(None);
        };
        self.remaining = remaining;

        let position = self.next;
        if self.layout != Layout::Seq {
            self.next += 1;
        }
        // A derived implementation then uses the field's default, and asks for the next one.
        if self.tracer.goal() == Goal::Sample(Style::Omitted)
            && self.location.route == Some(&[position])
        {
            return Ok(None);
        }
        self.enter_part(position, |de| seed.deserialize(de))
            .map(Some)
    }
}

impl<'de> MapAccess<'de> for CompoundAccess<'_> {
    type Error = Refused;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Traced<Option<K::Value>> {
        let Some(remaining) = self.remaining.checked_sub(1) else {
            return Ok(None);
        };
        self.remaining = remaining;
        self.enter_part(0, |de| seed.deserialize(de)).map(Some)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Traced<V::Value> {
        self.enter_part(1, |de| seed.deserialize(de))
    }

    /// Skips the key if the target is inside the value, because the key type might reject our
    /// samples.
    fn next_entry_seed<K: DeserializeSeed<'de>, V: DeserializeSeed<'de>>(
        &mut self,
        key: K,
        value: V,
    ) -> Traced<Option<(K::Value, V::Value)>> {
        if self.is_descending() && self.next_on_route() == Some(1) {
            self.next_value_seed(value)?;
            return Err(self.tracer.end_pass());
        }

        let Some(key) = self.next_key_seed(key)? else {
            return Ok(None);
        };
        Ok(Some((key, self.next_value_seed(value)?)))
    }
}

impl<'de> EnumAccess<'de> for CompoundAccess<'_> {
    type Error = Refused;
    type Variant = Self;

    fn variant_seed<V: DeserializeSeed<'de>>(mut self, seed: V) -> Traced<(V::Value, Self)> {
        if let Some(Goal::Identify(name_index)) = self.goal_if_target() {
            return Err(self.identify(name_index, seed));
        }

        // Take the variant that leads to the target, or else the one most likely to be accepted.
        let start = self.tracer.next_sample(self.location).choice();
        self.next = self
            .next_on_route()
            .or_else(|| self.tracer.choose_variant(self.id, start))
            .ok_or(Refused::VALUE)?;

        let variant = match self.tracer.grouped_names(self.id).get(self.next) {
            Some([name, ..]) if self.tracer.is_text() => {
                seed.deserialize(StrDeserializer::new(name))
            }
            _ => seed.deserialize(U32Deserializer::new(self.next as u32)),
        };
        Ok((variant?, self))
    }
}

impl<'de> VariantAccess<'de> for CompoundAccess<'_> {
    type Error = Refused;

    fn unit_variant(mut self) -> Traced<()> {
        self.enter_part(self.next, |de| {
            de.tracer.record(de.location.slot, Content::UnitVariant);
            Ok(())
        })
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(mut self, seed: T) -> Traced<T::Value> {
        self.enter_part(self.next, |de| seed.deserialize(de))
    }

    fn tuple_variant<V: Visitor<'de>>(mut self, len: usize, visitor: V) -> Traced<V::Value> {
        self.enter_part(self.next, |de| de.tuple_variant(len, visitor))
    }

    fn struct_variant<V: Visitor<'de>>(
        mut self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Traced<V::Value> {
        self.enter_part(self.next, |de| {
            de.enter_compound(Layout::Struct("", fields), None)
                .visit_struct(fields, visitor)
        })
    }
}

/// Records the type that a newtype struct asks for.
struct InnerType<'a, 'b>(&'a mut CompoundAccess<'b>);

impl<'de> SeqAccess<'de> for InnerType<'_, '_> {
    type Error = Refused;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, _: T) -> Traced<Option<T::Value>> {
        let CompoundAccess { tracer, id, .. } = self.0;
        if let Some(slot) = tracer.slot(*id, 0) {
            tracer.record_rust_type(slot, type_name::<T::Value>());
        }
        Err(Refused::VALUE)
    }
}

struct NamedFields<'a> {
    parts: CompoundAccess<'a>,
    /// A stack of the remaining field positions.
    positions: Vec<usize>,
}

impl<'de> MapAccess<'de> for NamedFields<'_> {
    type Error = Refused;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Traced<Option<K::Value>> {
        if let Some(Goal::Identify(name_index)) = self.parts.goal_if_target() {
            return Err(self.parts.identify(name_index, seed));
        }
        let Some(position) = self.positions.pop() else {
            return Ok(None);
        };

        self.parts.next = position;
        let names = self.parts.tracer.grouped_names(self.parts.id);
        let name = names
            .get(position)
            .and_then(|names| names.first())
            .ok_or(Refused::VALUE)?;
        seed.deserialize(StrDeserializer::new(name)).map(Some)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Traced<V::Value> {
        self.parts
            .enter_part(self.parts.next, |de| seed.deserialize(de))
    }
}
