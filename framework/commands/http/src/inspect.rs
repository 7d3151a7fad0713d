//! Checks a JSON request against its schema before decoding it.
//!
//! Serde ignores unknown fields, so a misspelled optional field would silently get its default.
//! Small JSON can also decode to a huge value, such as `[{}, {}, …]` for a list of structs with
//! defaults. This pass catches both without building the value.

use std::cell::Cell;
use std::fmt;

use hovercraft_core::service::schema::{Field, Names, Primitive, Schema, Shape};
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};

use crate::problem::Problem;

/// Rejects malformed JSON, unknown fields, and requests whose encoding is certain to exceed
/// `request_max` bytes. Other errors are left to the decoder. `explain` turns the parser's message
/// into one for the caller.
pub(crate) fn validate_request(
    text: &[u8],
    schema: &Schema,
    request_max: usize,
    explain: impl Fn(&str) -> String,
) -> Result<(), Problem> {
    // Only arrays and objects need checking. A scalar may be unquoted, and so not valid JSON.
    if !matches!(text.trim_ascii_start(), [b'[' | b'{', ..]) {
        return Ok(());
    }

    let value_count = Cell::new(0);
    let root = ValueChecker {
        schema,
        shape: schema.shape(Schema::ROOT),
        value_count: &value_count,
        values_max: request_max,
    };
    root.deserialize(&mut serde_json::Deserializer::from_slice(text))
        .map_err(|error| {
            if value_count.get() > request_max {
                Problem::too_long(request_max)
            } else {
                Problem::invalid(explain(&error.to_string()))
            }
        })
}

#[derive(Clone, Copy)]
struct ValueChecker<'a> {
    schema: &'a Schema,
    shape: &'a Shape,
    /// Each value encodes to at least one byte, so this is a lower bound on the request's size.
    value_count: &'a Cell<usize>,
    values_max: usize,
}

impl ValueChecker<'_> {
    /// Descends into a nested value of the shape `id`, or of any shape if `None`.
    fn descend(self, id: Option<usize>) -> Self {
        Self {
            shape: id.map_or(&Shape::Unknown, |id| self.schema.shape(id)),
            ..self
        }
    }

    fn count_values<E: Error>(self, values: usize) -> Result<(), E> {
        self.value_count.set(self.value_count.get() + values);
        if self.value_count.get() > self.values_max {
            return Err(E::custom("too many values"));
        }
        Ok(())
    }

    /// Counts a struct's omitted fields, which will be encoded with their defaults.
    fn count_defaults<E: Error>(self, fields_given: usize) -> Result<(), E> {
        let Shape::Struct(_, fields) = self.shape else {
            return Ok(());
        };
        self.count_values(fields.len().saturating_sub(fields_given))
    }
}

impl<'de> DeserializeSeed<'de> for ValueChecker<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        match self.shape {
            Shape::Newtype(_, inner) => {
                return self.descend(Some(*inner)).deserialize(deserializer);
            }
            Shape::Option(_) => {
                self.count_values(1)?;
                return deserializer.deserialize_option(self);
            }
            Shape::Struct(..) | Shape::Tuple(_) | Shape::Primitive(Primitive::Unit) => {}
            _ => self.count_values(1)?,
        }
        deserializer.deserialize_any(self)
    }
}

macro_rules! scalars {
    ($($method:ident($($kind:ty)?))*) => {
        $(fn $method<E: Error>(self $(, _: $kind)?) -> Result<(), E> {
            Ok(())
        })*
    };
}

impl<'de> Visitor<'de> for ValueChecker<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    scalars! {
        visit_unit()
        visit_none()
        visit_bool(bool)
        visit_i64(i64)
        visit_u64(u64)
        visit_f64(f64)
        visit_str(&str)
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        let item = match self.shape {
            Shape::Option(item) => Some(*item),
            _ => None,
        };
        self.descend(item).deserialize(deserializer)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let shape_at = |index: usize| match self.shape {
            Shape::Seq(item) => Some(*item),
            Shape::Tuple(items) => items.get(index).copied(),
            Shape::Struct(_, fields) => fields.get(index).map(|field| field.shape),
            _ => None,
        };

        let mut len = 0;
        while items
            .next_element_seed(self.descend(shape_at(len)))?
            .is_some()
        {
            len += 1;
        }
        self.count_defaults(len)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<(), A::Error> {
        let mut len = 0;
        while let Some(name) = members.next_key::<String>()? {
            let has_name = |names: &Names| names.iter().any(|alias| alias == name);
            let member_shape = match self.shape {
                Shape::Map(_, value) => {
                    self.count_values(1)?;
                    Some(*value)
                }
                Shape::Enum(_, variants) => variants
                    .iter()
                    .find(|variant| has_name(&variant.names))
                    .and_then(|variant| variant.shape),
                Shape::Struct(_, fields) => {
                    let field = fields
                        .iter()
                        .find(|field| has_name(&field.names))
                        .ok_or_else(|| unknown_field(&name, fields))?;
                    Some(field.shape)
                }
                _ => None,
            };

            members.next_value_seed(self.descend(member_shape))?;
            len += 1;
        }
        self.count_defaults(len)
    }
}

fn unknown_field<E: Error>(name: &str, fields: &[Field]) -> E {
    let known: Vec<&str> = fields.iter().flat_map(|field| field.names.iter()).collect();
    E::custom(format_args!(
        "unknown field `{name}`, expected one of `{}`",
        known.join("`, `")
    ))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use hovercraft_core::service::encode;
    use serde::{Deserialize, Serialize};

    use super::*;

    #[derive(Serialize, Deserialize)]
    enum Request {
        Rows(Vec<Row>),
        Named {
            rows: BTreeMap<String, (u8, Option<Row>)>,
        },
    }

    #[derive(Serialize, Deserialize, Default)]
    #[serde(default)]
    struct Row {
        #[serde(alias = "id")]
        key: u8,
        parts: Vec<u8>,
        flag: Option<bool>,
    }

    fn status(text: &str, request_max: usize) -> u16 {
        let schema = Schema::of_text::<Request>();
        let result = validate_request(text.as_bytes(), &schema, request_max, str::to_owned);
        result.map_or_else(
            |problem| problem.into_response().status().as_u16(),
            |()| 200,
        )
    }

    #[test]
    fn an_unknown_field_is_refused_at_any_depth() {
        let nested = |name| {
            status(
                &format!(r#"{{"Named": {{"rows": {{"any": [1, {{"{name}": 2}}]}}}}}}"#),
                100,
            )
        };
        assert_eq!(["key", "id", "Key"].map(nested), [200, 200, 400]);
        assert_eq!(status(r#"{"Named": {"rows": {}, "more": 1}}"#, 100), 400);
        assert_eq!(status(r#"{"Rows": [[1, []], {"flags": true}]}"#, 100), 400);
    }

    #[test]
    fn values_and_defaults_count_as_in_the_encoding() {
        for text in [
            r#"{"Rows": [{}, {}, [], [1], {"parts": [1, 2, 3], "flag": true}]}"#,
            r#"{"Named": {"rows": {"": [1, {"flag": null}]}}}"#,
        ] {
            let len = encode(&serde_json::from_str::<Request>(text).unwrap()).len();
            assert_eq!(
                [status(text, len), status(text, len - 1)],
                [200, 413],
                "{text}"
            );
        }
    }
}
