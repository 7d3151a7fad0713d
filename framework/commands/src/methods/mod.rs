//! Translates between a method's bare JSON and the service's request and reply, for `call` and
//! `http`.
//!
//! The arguments `{"count": 3}` of `take` become the request `{"Take": {"count": 3}}`, and the
//! reply `{"Take": {"Ok": 2}}` becomes `2`. We only add and remove text at the ends, because
//! `serde_json::Value` would round 128-bit integers.
//!
//! The per-call code is `#[inline]`, so that it's compiled with the HTTP server. The release
//! profile doesn't optimize this crate.

use std::{fmt, iter};

use hovercraft_config::text::{self, escape};
use hovercraft_core::Class;
use hovercraft_core::service::schema::{Field, Names, Primitive, Schema, Shape, ShapeId};
use hovercraft_core::service::{Form, Method, NESTING_MAX};
use serde::Deserializer as _;
use serde::de::{self, IgnoredAny, MapAccess, Visitor};
use serde_json::Value;

use crate::json::ParseError;

/// The methods of a service, in the order of its source code.
#[derive(Debug, Default)]
pub struct JsonMethods(Vec<JsonMethod>);

/// A method that takes a JSON object of arguments. Errors are messages for the user.
#[derive(Debug)]
pub struct JsonMethod {
    declared: &'static Method,
    arguments: Vec<Argument>,
    arguments_shape: Option<ShapeId>,
    value_shape: ShapeId,
    error_shape: Option<ShapeId>,
    cursor: Option<&'static str>,
    signature: String,
}

#[derive(Debug)]
struct Argument {
    name: &'static str,
    /// `name` and its aliases.
    names: Names,
    shape: ShapeId,
    is_required: bool,
    /// How many `Option`s the type starts with, such as two for `Option<Option<u8>>`.
    options: usize,
    is_string: bool,
    is_list: bool,
}

/// A method's result, as JSON.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome<'a> {
    /// The result, or the contents of `Ok` if that is a `Result`.
    Value(&'a [u8]),
    /// The contents of `Err`.
    Error(&'a [u8]),
}

impl JsonMethods {
    pub(crate) fn new(declared: &'static [Method], request: &Schema, reply: &Schema) -> Self {
        let describe = |method| JsonMethod::new(method, request, reply);
        Self(declared.iter().filter_map(describe).collect())
    }

    /// Returns all methods. There are none if the service implements the trait by hand.
    #[inline]
    pub fn all(&self) -> &[JsonMethod] {
        &self.0
    }

    /// Finds a method by its current or a former name.
    #[inline]
    pub fn find(&self, name: &str) -> Option<&JsonMethod> {
        let had_name = |method: &&JsonMethod| method.declared.former_names.contains(&name);
        let current = self.0.iter().find(|method| method.name() == name);
        current.or_else(|| self.0.iter().find(had_name))
    }

    /// Lists each method's signature and summary.
    pub(crate) fn listing(&self) -> String {
        let entries = self.0.iter().map(|method| match method.docs() {
            (summary, _) if summary.is_empty() => method.signature.clone(),
            (summary, _) => format!("{}\n    {summary}", method.signature),
        });
        entries.collect::<Vec<_>>().join("\n")
    }
}

impl JsonMethod {
    /// Returns `None` if the schemas omit the method, which the attribute rules out.
    fn new(declared: &'static Method, request: &Schema, reply: &Schema) -> Option<Self> {
        let newest = declared.forms.last()?;
        let fields = fields_of(request, newest);
        let describe = |field: &Field| Argument::new(field, newest, request);
        let arguments: Vec<_> = fields.iter().map(describe).collect::<Option<_>>()?;

        let output = contents_of(reply, declared.forms.first()?.variant)?;
        let (value_shape, error_shape) = match reply.as_result(output) {
            Some((value, error)) => (value, Some(error)),
            None => (output, None),
        };

        let parameters: Vec<_> = arguments.iter().map(|it| it.declaration(request)).collect();
        let value = reply.format_type(value_shape);
        let returns = match error_shape {
            Some(error) => format!(" -> Result<{value}, {}>", reply.format_type(error)),
            None if value == "()" => String::new(),
            None => format!(" -> {value}"),
        };

        let is_cursor = |it: &&Argument| request.format_type(it.shape) == "Cursor";
        let cursor = match arguments.iter().filter(is_cursor).collect::<Vec<_>>()[..] {
            [cursor] if is_page(reply, value_shape) => Some(cursor.name),
            _ => None,
        };

        Some(Self {
            declared,
            cursor,
            arguments,
            arguments_shape: contents_of(request, newest.variant),
            value_shape,
            error_shape,
            signature: format!("{}({}){returns}", declared.name, parameters.join(", ")),
        })
    }

    /// Returns the current name, such as `place_order`.
    #[inline]
    pub fn name(&self) -> &'static str {
        self.declared.name
    }

    /// Returns whether the method reads or writes.
    pub fn class(&self) -> Class {
        self.declared.class
    }

    /// Returns the doc comment's first paragraph as one line, and the rest.
    pub fn docs(&self) -> (String, String) {
        let lines = self.declared.doc.trim().lines();
        let mut lines = lines.map(|line| line.strip_prefix(' ').unwrap_or(line).trim_end());
        let summary: Vec<_> = lines.by_ref().take_while(|line| !line.is_empty()).collect();
        (summary.join(" "), lines.collect::<Vec<_>>().join("\n"))
    }

    /// Returns whether some argument can't be omitted.
    pub fn requires_arguments(&self) -> bool {
        self.arguments.iter().any(|argument| argument.is_required)
    }

    /// Returns the struct with all arguments in the request's schema, unless there are none.
    pub fn arguments_shape(&self) -> Option<ShapeId> {
        self.arguments_shape
    }

    /// Returns the type of [`Outcome::Value`] in the reply's schema.
    pub fn value_shape(&self) -> ShapeId {
        self.value_shape
    }

    /// Returns the type of [`Outcome::Error`] in the reply's schema, if the method can fail.
    pub fn error_shape(&self) -> Option<ShapeId> {
        self.error_shape
    }

    /// Returns the name of the cursor's argument, if the method returns the page of a feed after it.
    pub fn cursor_argument(&self) -> Option<&'static str> {
        self.cursor
    }

    /// Returns the JSON request for `arguments`, which are a JSON object or empty.
    ///
    /// Only the names are checked here. The request has the newest form, and
    /// [parsing](crate::any_app::Codec::parse) turns it into the oldest that is equivalent.
    #[inline]
    pub fn request(&self, arguments: &[u8]) -> Result<Vec<u8>, String> {
        let arguments = text::decode(arguments).map_err(|error| self.invalid_arguments(error))?;
        let is_empty = arguments.trim_ascii().is_empty();
        let arguments = if is_empty { "{}" } else { arguments };

        // Reading to the end ensures that the text can't reach outside the variant.
        let mut parser = serde_json::Deserializer::from_str(arguments);
        parser
            .deserialize_map(KnownNames(self))
            .and_then(|()| parser.end())
            .map_err(|error| self.invalid_arguments(error))?;

        let form = &self.declared.forms[self.declared.forms.len() - 1];
        let variant = form.variant.as_bytes();
        let parts: &[&[u8]] = if form.arguments.is_empty() {
            &[b"\"", variant, b"\""]
        } else {
            &[b"{\"", variant, b"\":", arguments.as_bytes(), b"}"]
        };
        Ok(parts.concat())
    }

    /// If the only argument is a list, returns the JSON request's text before and after its items.
    pub(crate) fn around_list(&self) -> Option<(String, &'static str)> {
        let [list @ Argument { is_list: true, .. }] = &self.arguments[..] else {
            return None;
        };
        let variant = Value::from(self.declared.forms.last()?.variant);
        let name = Value::from(list.name);
        Some((format!("{{{variant}:{{{name}:["), "]}}"))
    }

    /// Like [`explain`](Self::explain), for a [list](Self::around_list) with one item.
    pub(crate) fn explain_item(&self, error: ParseError) -> String {
        let error = error.within_variant().within_list_argument();
        format!("invalid item for `{}`: {error}", self.signature)
    }

    /// Explains why the result of [`request`](Self::request) couldn't be decoded.
    pub fn explain(&self, error: ParseError) -> String {
        // The user has never seen the variant around the arguments.
        self.invalid_arguments(error.within_variant())
    }

    fn invalid_arguments(&self, why: impl fmt::Display) -> String {
        format!("invalid arguments for `{}`: {why}", self.signature)
    }

    /// Extracts what the method has returned from a reply in compact JSON.
    #[inline]
    pub fn outcome<'a>(&self, reply: &'a [u8]) -> Result<Outcome<'a>, String> {
        let outcome = unwrap_variant(reply, self.declared.forms[0].variant).and_then(|output| {
            if self.error_shape.is_none() {
                return Some(Outcome::Value(output));
            }
            let value = unwrap_variant(output, "Ok").map(Outcome::Value);
            value.or_else(|| unwrap_variant(output, "Err").map(Outcome::Error))
        });
        outcome.ok_or_else(|| format!("the reply is not a result of `{}`", self.name()))
    }

    /// Converts words from a command line, such as `bolt` and `count=3`, to a JSON object. Words
    /// without a name go to the remaining arguments, in order.
    pub fn parse_words(&self, words: &[String]) -> Result<String, String> {
        let mut members = Vec::new();
        let mut unnamed = Vec::new();
        for word in words {
            let Some((name, value)) = word.split_once('=').filter(|(name, _)| is_name(name)) else {
                unnamed.push(word.as_str());
                continue;
            };
            // Passing a misspelled name on as part of a string would store the typo.
            let argument = self.argument(name).ok_or_else(|| {
                let word = escape(word);
                self.invalid_arguments(format!(
                    "unknown argument `{name}`; if `{word}` is a value, put its argument's name \
                     and `=` before it"
                ))
            })?;
            members.push((argument, value));
        }

        let is_named = |name: &str| members.iter().any(|(named, _)| named.name == name);
        let remaining = self.arguments.iter().filter(|it| !is_named(it.name));
        let remaining: Vec<_> = remaining.collect();
        if let Some(extra) = unnamed.get(remaining.len()) {
            let extra = escape(extra);
            return Err(self.invalid_arguments(format!("`{extra}` is one argument too many")));
        }
        members.extend(remaining.into_iter().zip(unnamed));

        let mut texts = Vec::new();
        for (argument, word) in members {
            let name = argument.name;
            let value = argument.word_to_json(word).map_err(|error| {
                self.invalid_arguments(format!("`{name}` is not valid JSON: {error}"))
            })?;
            texts.push(format!("{}:{value}", Value::from(name)));
        }
        Ok(format!("{{{}}}", texts.join(",")))
    }

    #[inline]
    fn argument(&self, name: &str) -> Option<&Argument> {
        let has_name = |argument: &&Argument| argument.names.iter().any(|alias| alias == name);
        self.arguments.iter().find(has_name)
    }
}

impl Argument {
    fn new(field: &Field, form: &Form, request: &Schema) -> Option<Self> {
        let mut declared = form.arguments.iter().copied();
        let contents = |id: &ShapeId| match request.shape(*id) {
            Shape::Option(inner) => Some(*inner),
            _ => None,
        };
        let nested = iter::successors(contents(&field.shape), contents);
        let options = nested.take(NESTING_MAX).count();
        Some(Self {
            name: declared.find(|name| field.names.iter().any(|alias| alias == *name))?,
            names: field.names.clone(),
            shape: field.shape,
            is_required: !field.has_default.unwrap_or(options > 0),
            options,
            is_string: is_string(request, field.shape),
            is_list: matches!(request.shape(field.shape), Shape::Seq(_)),
        })
    }

    fn declaration(&self, request: &Schema) -> String {
        let declaration = format!("{}: {}", self.name, request.format_type(self.shape));
        if self.is_required {
            declaration
        } else {
            format!("[{declaration}]")
        }
    }

    fn word_to_json(&self, word: &str) -> Result<String, serde_json::Error> {
        let none_at = |depth| format!("{}null{}", r#"{"Some":"#.repeat(depth), "}".repeat(depth));
        if !self.is_string || (0..self.options).any(|depth| word == none_at(depth)) {
            match serde_json::from_str::<IgnoredAny>(word) {
                Ok(_) => return Ok(word.to_owned()),
                Err(error) if word.starts_with(['{', '[', '"']) => return Err(error),
                // It may be an enum's variant.
                Err(_) => {}
            }
        }
        Ok(Value::from(word).to_string())
    }
}

/// Checks that every member of an object is an argument, because serde would ignore a typo.
struct KnownNames<'a>(&'a JsonMethod);

impl<'de> Visitor<'de> for KnownNames<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object with the arguments by name")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<(), A::Error> {
        while let Some((name, _)) = members.next_entry::<String, IgnoredAny>()? {
            if self.0.argument(&name).is_none() {
                let name = escape(name);
                return Err(de::Error::custom(format_args!("unknown argument `{name}`")));
            }
        }
        Ok(())
    }
}

/// Returns what a variant of the schema's top-level enum contains.
fn contents_of(schema: &Schema, variant: &str) -> Option<ShapeId> {
    let variants = schema.variants(Schema::ROOT);
    let found = variants.iter().find(|it| it.names.first() == variant)?;
    found.shape
}

fn fields_of<'a>(request: &'a Schema, form: &Form) -> &'a [Field] {
    match contents_of(request, form.variant).map(|id| request.shape(id)) {
        Some(Shape::Struct(_, fields)) => fields,
        _ => &[],
    }
}

/// A service may have a `Page` of its own, so this goes by the variants.
fn is_page(schema: &Schema, id: ShapeId) -> bool {
    let names = schema.variants(id).iter().map(|it| it.names.first());
    names.eq(["Events", "Trimmed", "Diverged"])
}

/// Returns whether every value of the type, apart from `None`, is a JSON string.
fn is_string(schema: &Schema, mut id: ShapeId) -> bool {
    // A type such as `struct Chain(Option<Box<Chain>>)` leads in a circle.
    let mut visited = Vec::new();
    while !visited.contains(&id) {
        visited.push(id);
        match schema.shape(id) {
            Shape::Option(inner) | Shape::Newtype(_, inner) => id = *inner,
            shape => return matches!(shape, Shape::Primitive(Primitive::String | Primitive::Char)),
        }
    }
    false
}

/// Returns whether `text` could be the name of an argument.
fn is_name(text: &str) -> bool {
    text.starts_with(char::is_alphabetic) && text.chars().all(|c| c.is_alphanumeric() || c == '_')
}

/// Returns `VALUE` if `json` is `{"variant":VALUE}`.
#[inline]
fn unwrap_variant<'a>(json: &'a [u8], variant: &str) -> Option<&'a [u8]> {
    json.strip_prefix(b"{\"")?
        .strip_prefix(variant.as_bytes())?
        .strip_prefix(b"\":")?
        .strip_suffix(b"}")
}

#[cfg(test)]
mod tests;
