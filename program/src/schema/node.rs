//! The known parts of a type, and the schema that follows from them.

use serde_json::{Map, Value, json};

/// The structure of one part of the traced type, as far as the passes have found it.
#[derive(Debug)]
pub(super) enum Node {
    Unknown,
    Leaf(Value),
    Container(Container, Box<Self>),
    Tuple(Vec<Self>),
    Struct(Vec<(&'static str, Self)>),
    Enum(Vec<Variant>),
}

/// A type whose items all have one structure.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Container {
    Option,
    List,
    Map,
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
            Self::Container(_, node) => node.is_complete(),
            Self::Tuple(nodes) => nodes.iter().all(Self::is_complete),
            Self::Struct(fields) => fields.iter().all(|(_, node)| node.is_complete()),
            Self::Enum(variants) => variants.iter().all(Variant::is_complete),
        }
    }

    pub(super) fn schema(&self) -> Value {
        match self {
            Self::Unknown => json!({}),
            Self::Leaf(schema) => schema.clone(),
            Self::Container(Container::Option, node) => json!({ "anyOf": [node.schema(), { "type": "null" }] }),
            Self::Container(Container::List, node) => json!({ "type": "array", "items": node.schema() }),
            Self::Container(Container::Map, node) => json!({ "type": "object", "additionalProperties": node.schema() }),
            Self::Tuple(nodes) => {
                let items: Vec<Value> = nodes.iter().map(Self::schema).collect();
                json!({ "type": "array", "prefixItems": items, "minItems": items.len(), "maxItems": items.len() })
            }
            Self::Struct(fields) => {
                let properties: Map<String, Value> =
                    fields.iter().map(|(name, node)| ((*name).to_owned(), node.schema())).collect();
                let is_required = |node: &Self| !matches!(node, Self::Container(Container::Option, _));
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

    /// The structure of the items, given that this is such a container.
    pub(super) fn item(&mut self, container: Container) -> &mut Self {
        if !matches!(self, Self::Container(known, _) if *known == container) {
            *self = Self::Container(container, Box::new(Self::Unknown));
        }
        let Self::Container(_, node) = self else { unreachable!("it is a container now") };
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
