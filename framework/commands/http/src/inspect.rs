//! The check of a JSON request against the schema of its type, before it is decoded.
//!
//! Serde ignores unknown fields, so a misspelt optional field would silently get its default. And
//! short JSON can decode to a huge value: `[{}, {}, …]` is a list of structs with all their
//! defaults. This pass builds no value, and finds both.

use std::cell::Cell;
use std::fmt;

use hovercraft_core::service::schema::{Field, Names, Primitive, Schema, Shape};
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};

use crate::problem::Problem;

/// Checks the JSON request `text` against `schema` before it is decoded. Fails if an object or
/// array is malformed or has an unknown field, or if its encoded form would certainly exceed
/// `request_max` bytes. All other mistakes are left to the decoder.
pub(crate) fn inspect(text: &[u8], schema: &Schema, request_max: usize) -> Result<(), Problem> {
    // Any other text is a single value, which may lack its quotes.
    if !matches!(text.trim_ascii_start(), [b'[' | b'{', ..]) {
        return Ok(());
    }
    let values = Cell::new(0);
    let root = Part {
        schema,
        shape: schema.shape(Schema::ROOT),
        values: &values,
        values_max: request_max,
    };
    root.deserialize(&mut serde_json::Deserializer::from_slice(text))
        .map_err(|error| {
            if values.get() > request_max {
                Problem::too_long(request_max)
            } else {
                Problem::invalid(format!("this is no request of the service: {error}"))
            }
        })
}

/// One value of the request, and the shape that its type expects.
#[derive(Clone, Copy)]
struct Part<'a> {
    schema: &'a Schema,
    shape: &'a Shape,
    /// Number of JSON values counted so far. Each takes at least one byte when encoded, so this is
    /// a lower bound on the encoded request's length.
    values: &'a Cell<usize>,
    values_max: usize,
}

impl Part<'_> {
    /// Returns the checker for a nested JSON value. `id` identifies the expected type in the
    /// request's schema; with `None`, any JSON is accepted.
    fn inner(self, id: Option<usize>) -> Self {
        Self {
            shape: id.map_or(&Shape::Unknown, |id| self.schema.shape(id)),
            ..self
        }
    }

    fn count<E: Error>(self, values: usize) -> Result<(), E> {
        self.values.set(self.values.get() + values);
        if self.values.get() > self.values_max {
            Err(E::custom("too many values"))
        } else {
            Ok(())
        }
    }

    /// Counts the fields that a JSON object omits towards the size of the decoded request, because
    /// they get default values. `given` is the number of fields that the object has.
    fn count_defaults<E: Error>(self, given: usize) -> Result<(), E> {
        let Shape::Struct(_, fields) = self.shape else {
            return Ok(());
        };
        self.count(fields.len().saturating_sub(given))
    }
}

impl<'de> DeserializeSeed<'de> for Part<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<(), D::Error> {
        match self.shape {
            Shape::Newtype(_, inner) => return self.inner(Some(*inner)).deserialize(from),
            Shape::Option(_) => return self.count(1).and_then(|()| from.deserialize_option(self)),
            Shape::Struct(..) | Shape::Tuple(_) | Shape::Primitive(Primitive::Unit) => {}
            _ => self.count(1)?,
        }
        from.deserialize_any(self)
    }
}

/// Implements the `Visitor` methods for scalar values, which need no check.
macro_rules! scalars {
    ($($method:ident($($kind:ty)?))*) => {
        $(fn $method<E: Error>(self $(, _: $kind)?) -> Result<(), E> {
            Ok(())
        })*
    };
}

impl<'de> Visitor<'de> for Part<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    scalars!(visit_unit() visit_none() visit_bool(bool) visit_i64(i64) visit_u64(u64) visit_f64(f64) visit_str(&str));

    fn visit_some<D: Deserializer<'de>>(self, from: D) -> Result<(), D::Error> {
        self.inner(if let Shape::Option(item) = self.shape {
            Some(*item)
        } else {
            None
        })
        .deserialize(from)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let item = |at: usize| match self.shape {
            Shape::Seq(item) => Some(*item),
            Shape::Tuple(items) => items.get(at).copied(),
            Shape::Struct(_, fields) => fields.get(at).map(|field| field.shape),
            _ => None,
        };
        let mut given = 0;
        while items.next_element_seed(self.inner(item(given)))?.is_some() {
            given += 1;
        }
        self.count_defaults(given)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<(), A::Error> {
        let mut given = 0;
        while let Some(name) = members.next_key::<String>()? {
            let is_meant = |names: &Names| names.iter().any(|known| known == name);
            let member = match self.shape {
                Shape::Map(_, value) => self.count(1).map(|()| Some(*value))?,
                Shape::Enum(_, variants) => variants
                    .iter()
                    .find(|of| is_meant(&of.names))
                    .and_then(|of| of.shape),
                Shape::Struct(_, fields) => Some(
                    fields
                        .iter()
                        .find(|of| is_meant(&of.names))
                        .ok_or_else(|| unknown(&name, fields))?
                        .shape,
                ),
                _ => None,
            };
            members.next_value_seed(self.inner(member))?;
            given += 1;
        }
        self.count_defaults(given)
    }
}

fn unknown<E: Error>(name: &str, fields: &[Field]) -> E {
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
        let result = inspect(text.as_bytes(), &Schema::of_text::<Request>(), request_max);
        result.map_or_else(|problem| problem.response().status().as_u16(), |()| 200)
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
