//! One version of a service, as the log records it: [`Descriptor`].

use std::any::TypeId;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::ClientHello;
use crate::Format;
use crate::mixing::mix_bytes;
use crate::panics::lock;
use crate::service::schema::{Rules, Schema, Shape, ShapeId, Variant, compare};
use crate::service::table::TableType;
use crate::service::{Service, encode};

/// Maximum length in bytes of an encoded [`Descriptor`] or [`ClientHello`], which describe a
/// service's types. Each struct field or enum variant of those types takes the length of its name
/// plus about 4 bytes.
pub const DESCRIPTOR_LEN_MAX: usize = 48 << 10;

/// Marker byte that precedes the format number in the encoded description of a service version.
/// Without a format number, the `engine` string starts at this position. The two cannot be
/// confused, because UTF-8 never contains this byte.
const FORMAT_FOLLOWS: u8 = 0xff;

/// Describes one version of a service: its name and version number, and for a [`Service`] the
/// schemas of its Rust types.
///
/// The version number is 0 until a log entry has recorded the service's version. In mode
/// `unreplicated` it stays 0, and the other fields describe the service in the running program.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Descriptor {
    name: String,
    version: u32,
    /// Number of parts into which the service splits its state, so that requests can run in
    /// parallel; 0 for a service without parallel execution.
    partitions: usize,
    /// The older service version whose state the program's migration converts; 0 if the program has
    /// no migration.
    migrates_from: u32,
    schemas: Option<Schemas>,
    /// The external program that executes the requests; see
    /// [`StateMachine::engine`](crate::StateMachine::engine). It is encoded after the other fields,
    /// so it takes no bytes if it is empty.
    #[serde(skip)]
    engine: String,
    /// Version of the format of HovercRaft's own messages and files. It is stored with the service
    /// version, because both are upgraded by the same rules. It is encoded before `engine`, and
    /// left out if it is `Format::FIRST`.
    #[serde(skip)]
    format: Format,
}

/// The schemas of a [`Service`]'s request, reply, event and state types.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(in crate::service) struct Schemas {
    /// The schemas of the requests, replies and events, in the order of [`MESSAGES`].
    messages: [Schema; 3],
    state: Schema,
}

/// The schemas of a service's message and state types, and a list of the tables in its state. Each
/// list item has the id of a table's type within the state's schema, and the description of that
/// type.
type Traced = (Arc<Schemas>, Arc<[(ShapeId, TableType)]>);

/// The three kinds of values that clients and a service exchange, each with its name and the rules
/// for changing its type.
pub(super) const MESSAGES: [(&str, Rules); 3] = [
    ("requests", Rules::Message),
    ("replies", Rules::Message),
    ("events", Rules::Event),
];

impl Descriptor {
    /// Creates the description of one version of a [`StateMachine`](crate::StateMachine). Such a
    /// service works on raw bytes, so the description has no schemas for its requests, replies or
    /// state.
    #[doc(hidden)]
    pub fn bytewise(name: &str, version: u32) -> Self {
        Self {
            name: name.to_owned(),
            version,
            format: Format::NEWEST,
            ..Self::default()
        }
    }

    /// Creates the description of the service `S`, with its name, version and type schemas. Fails
    /// if `S` uses a type that cannot be serialized in the wire format; the error names that type.
    pub(in crate::service) fn of<S: Service>(name: &str) -> Result<Self, String> {
        let schemas = Some(Schemas::clone(&*Schemas::of::<S>()?));
        let migrates_from = S::migration().map_or(0, |migration| migration.version());
        Ok(Self {
            partitions: S::PARTITION_COUNT,
            migrates_from,
            schemas,
            ..Self::bytewise(name, S::VERSION)
        })
    }

    /// Returns a copy of this description of a service, with its version number replaced by
    /// `version`.
    #[must_use]
    #[doc(hidden)]
    pub fn with_version(&self, version: u32) -> Self {
        Self {
            version,
            ..self.clone()
        }
    }

    /// Returns a copy of this description of a service with another `format`: the version of
    /// HovercRaft's own message and file layouts.
    #[doc(hidden)]
    #[must_use]
    pub fn with_format(&self, format: Format) -> Self {
        Self {
            format,
            ..self.clone()
        }
    }

    /// Returns the format version of HovercRaft's own messages and files. If `self` was read from
    /// the log, this is the format that the cluster uses. If `self` describes a program, it is the
    /// latest format that the program knows.
    #[doc(hidden)]
    pub fn format(&self) -> Format {
        self.format
    }

    pub(in crate::service) fn with_partitions(self, partitions: usize) -> Self {
        Self { partitions, ..self }
    }

    pub(super) fn with_engine(&self, engine: &str) -> Self {
        Self {
            engine: engine.to_owned(),
            ..self.clone()
        }
    }

    pub(super) fn engine(&self) -> &str {
        &self.engine
    }

    /// The name of the service.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The [version](crate::StateMachine::VERSION) of the service.
    #[inline]
    pub fn version(&self) -> u32 {
        self.version
    }

    pub(in crate::service) fn partitions(&self) -> usize {
        self.partitions
    }

    /// Whether a change from the version `from` to this one runs a migration.
    pub(super) fn migrates(&self, from: u32) -> bool {
        (1..=self.migrates_from).contains(&from)
    }

    pub(in crate::service) fn schemas(&self) -> Option<&Schemas> {
        self.schemas.as_ref()
    }

    /// Whether this description of a service version includes the schemas of the service's request,
    /// reply, event and state types. That is so for every implementation of the [`Service`] trait.
    #[doc(hidden)]
    pub fn is_typed(&self) -> bool {
        self.schemas.is_some()
    }

    /// The variants of the request type; none unless that is an enum.
    #[doc(hidden)]
    pub fn request_variants(&self) -> &[Variant] {
        match self
            .schemas
            .as_ref()
            .map(|schemas| schemas.request().shape(Schema::ROOT))
        {
            Some(Shape::Enum(_, variants)) => variants,
            _ => &[],
        }
    }

    /// Returns a warning if this version adds a field to the state of the version `older`, and it
    /// cannot be determined whether that field has a default value.
    #[doc(hidden)]
    pub fn doubt(&self, older: &Self) -> Option<String> {
        let old = older.schemas().filter(|_| !self.migrates(older.version))?;
        let new = self.schemas()?;
        let mapping = compare(old.state(), new.state(), Rules::State).ok()?;
        Some(format!(
            "it is not known whether the new field `{}` has a default, because it follows a field \
             that validates its input. Without one, the cluster stops executing when the version \
             changes. Make sure that it has `#[serde(default)]`, or move it to the front of its \
             struct",
            mapping.unproven()?
        ))
    }

    /// A hash of this whole description of a service, including its name, version and schemas.
    #[doc(hidden)]
    pub fn fingerprint(&self) -> u64 {
        mix_bytes(&self.emit())
    }

    /// Returns the handshake with which a client built for this service version opens a session. It
    /// states the service's name and message types.
    #[doc(hidden)]
    pub fn client_hello(&self) -> ClientHello {
        ClientHello::new(
            self.schemas
                .as_ref()
                .map(|schemas| schemas.messages.clone()),
        )
        .named(&self.name)
    }

    /// Encodes this description of a service version with postcard. Equal descriptions give equal
    /// bytes.
    #[doc(hidden)]
    pub fn emit(&self) -> Bytes {
        let format: &[u8] = if self.format == Format::FIRST {
            &[]
        } else {
            &[FORMAT_FOLLOWS, self.format.number()]
        };
        [&encode(self), format, self.engine.as_bytes()]
            .concat()
            .into()
    }

    /// Decodes the description of one version of a service; `None` if the bytes are malformed or
    /// too long. It is safe to call with untrusted input.
    #[doc(hidden)]
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let (descriptor, rest) =
            postcard::take_from_bytes(Some(bytes).filter(|it| it.len() <= DESCRIPTOR_LEN_MAX)?)
                .ok()?;
        let (format, engine) = match rest {
            [FORMAT_FOLLOWS, number @ 2..=u8::MAX, engine @ ..] => (Format::new(*number)?, engine),
            engine => (Format::FIRST, engine),
        };
        Some(Self {
            format,
            engine: str::from_utf8(engine).ok()?.to_owned(),
            ..descriptor
        })
    }
}

/// Writes the service's name, its version and its types, on several lines.
impl fmt::Display for Descriptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "service {}, version {}", self.name, self.version)?;
        if !self.engine.is_empty() {
            write!(f, ", on {}", self.engine)?;
        }
        if self.partitions > 0 {
            write!(f, ", {} partitions", self.partitions)?;
        }
        self.schemas
            .iter()
            .flat_map(Schemas::all)
            .try_for_each(|((role, _), schema)| write!(f, "\n{role}: {schema}"))
    }
}

impl Schemas {
    /// Derives the schemas of the message and state types of the service `S`. The error names a
    /// type that the serialization format cannot represent.
    pub(in crate::service) fn of<S: Service>() -> Result<Arc<Self>, String> {
        Self::with_tables::<S>().map(|(schemas, _)| schemas)
    }

    /// Derives the schemas of the service's types like [`of`](Self::of), and also returns the types
    /// of the key-value tables in its state.
    pub(in crate::service) fn with_tables<S: Service>() -> Result<Traced, String> {
        // The result depends only on the type. A simulation starts thousands of nodes, and an HTTP
        // server opens a client for each session.
        static TRACED: Mutex<BTreeMap<TypeId, Result<Traced, String>>> =
            Mutex::new(BTreeMap::new());
        let mut traced = lock(&TRACED);
        traced
            .entry(TypeId::of::<S>())
            .or_insert_with(Self::trace::<S>)
            .clone()
    }

    fn trace<S: Service>() -> Result<Traced, String> {
        fn of<T>(role: &str, traced: Result<T, String>) -> Result<T, String> {
            traced.map_err(|why| format!("the {role} of the service cannot be encoded: {why}"))
        }
        let [requests, replies, events] = MESSAGES.map(|(role, _)| role);
        let messages = [
            of(requests, Schema::of::<S::Request>())?,
            of(replies, Schema::of::<S::Reply>())?,
            of(events, Schema::of::<S::Event>())?,
        ];
        let (state, tables) = of("state", Schema::of_state::<S>())?;
        Ok((Arc::new(Self { messages, state }), tables.into()))
    }

    pub(super) fn messages(&self) -> &[Schema; 3] {
        &self.messages
    }

    pub(in crate::service) fn request(&self) -> &Schema {
        &self.messages[0]
    }

    pub(in crate::service) fn reply(&self) -> &Schema {
        &self.messages[1]
    }

    pub(in crate::service) fn state(&self) -> &Schema {
        &self.state
    }

    /// Iterates over the schemas of the requests, replies, events and state, each with its name and
    /// the rules for changing it.
    pub(super) fn all(&self) -> impl Iterator<Item = ((&'static str, Rules), &Schema)> {
        MESSAGES
            .into_iter()
            .zip(&self.messages)
            .chain([(("state", Rules::State), &self.state)])
    }
}
