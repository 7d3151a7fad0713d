//! The known parts of a type, and the schema that follows from them.

use serde_json::{Map, Value, json};

/// The structure of one part of the traced type, as far as the passes have found it.
#[derive(Debug)]
pub(super) enum Node {
    Unknown,
    Leaf(Value),
    Option(Box<Self>),
    List(Box<Self>),
    Map(Box<Self>),
    Tuple(Vec<Self>),
    Struct(Vec<(&'static str, Self)>),
    Enum(Vec<Variant>),
}

#[derive(Debug)]
pub(super) struct Variant {
    pub(super) name: &'static str,
    /// The structure of the variant's fields, or `None` for a variant without fields.
    pub(super) content: Option<Node>,
    pub(super) visits: usize,
}

impl Node {
    pub(super) fn is_complete(&self) -> bool {
        match self {
            Self::Unknown => false,
            Self::Leaf(_) => true,
            Self::Option(node) | Self::List(node) | Self::Map(node) => node.is_complete(),
            Self::Tuple(nodes) => nodes.iter().all(Self::is_complete),
            Self::Struct(fields) => fields.iter().all(|(_, node)| node.is_complete()),
            Self::Enum(variants) => variants.iter().all(Variant::is_complete),
        }
    }

    pub(super) fn schema(&self) -> Value {
        match self {
            Self::Unknown => json!({}),
            Self::Leaf(schema) => schema.clone(),
            Self::Option(node) => json!({ "anyOf": [node.schema(), { "type": "null" }] }),
            Self::List(node) => json!({ "type": "array", "items": node.schema() }),
            Self::Map(node) => json!({ "type": "object", "additionalProperties": node.schema() }),
            Self::Tuple(nodes) => {
                let items: Vec<Value> = nodes.iter().map(Self::schema).collect();
                json!({ "type": "array", "prefixItems": items, "minItems": items.len(), "maxItems": items.len() })
            }
            Self::Struct(fields) => {
                let properties: Map<String, Value> =
                    fields.iter().map(|(name, node)| ((*name).to_owned(), node.schema())).collect();
                let is_required = |node: &Self| !matches!(node, Self::Option(_));
                let required: Vec<_> =
                    fields.iter().filter(|(_, node)| is_required(node)).map(|(name, _)| name).collect();
                json!({ "type": "object", "properties": properties, "required": required })
            }
            Self::Enum(variants) if variants.iter().all(|variant| variant.content.is_none()) => {
                json!({ "enum": variants.iter().map(|variant| variant.name).collect::<Vec<_>>() })
            }
            Self::Enum(variants) => json!({ "oneOf": variants.iter().map(Variant::schema).collect::<Vec<_>>() }),
        }
    }

    pub(super) fn list(&mut self) -> &mut Self {
        if !matches!(self, Self::List(_)) {
            *self = Self::List(Box::new(Self::Unknown));
        }
        let Self::List(node) = self else { unreachable!("it is a list now") };
        node
    }

    pub(super) fn map(&mut self) -> &mut Self {
        if !matches!(self, Self::Map(_)) {
            *self = Self::Map(Box::new(Self::Unknown));
        }
        let Self::Map(node) = self else { unreachable!("it is a map now") };
        node
    }

    pub(super) fn option(&mut self) -> &mut Self {
        if !matches!(self, Self::Option(_)) {
            *self = Self::Option(Box::new(Self::Unknown));
        }
        let Self::Option(node) = self else { unreachable!("it is an option now") };
        node
    }

    pub(super) fn tuple(&mut self, len: usize) -> &mut [Self] {
        if !matches!(self, Self::Tuple(nodes) if nodes.len() == len) {
            *self = Self::Tuple((0..len).map(|_| Self::Unknown).collect());
        }
        let Self::Tuple(nodes) = self else { unreachable!("it is a tuple now") };
        nodes
    }

    pub(super) fn fields(&mut self, names: &'static [&'static str]) -> &mut [(&'static str, Self)] {
        if !matches!(self, Self::Struct(_)) {
            *self = Self::Struct(names.iter().map(|name| (*name, Self::Unknown)).collect());
        }
        let Self::Struct(fields) = self else { unreachable!("it is a struct now") };
        fields
    }

    pub(super) fn variants(&mut self, names: &'static [&'static str]) -> &mut [Variant] {
        if !matches!(self, Self::Enum(_)) {
            let variant = |name: &&'static str| Variant { name, content: None, visits: 0 };
            *self = Self::Enum(names.iter().map(variant).collect());
        }
        let Self::Enum(variants) = self else { unreachable!("it is an enum now") };
        variants
    }
}

impl Variant {
    pub(super) fn is_complete(&self) -> bool {
        self.visits > 0 && self.content.as_ref().is_none_or(Node::is_complete)
    }

    pub(super) fn schema(&self) -> Value {
        match &self.content {
            None => json!({ "const": self.name }),
            Some(content) => json!({
                "type": "object",
                "properties": { self.name: content.schema() },
                "required": [self.name],
                "additionalProperties": false,
            }),
        }
    }
}
