use std::any::TypeId;
use std::collections::BTreeMap;
use std::fmt;
use std::slice::SliceIndex;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{ClientHello, hash_maps};
use crate::Format;
use crate::mixing::mix_bytes;
use crate::panics::lock;
use crate::service::schema::{Known, Rules, Schema, ShapeId, Traced, Variant, compare};
use crate::service::table::TableType;
use crate::service::{Service, encode};

/// The maximum size of an encoded [`Descriptor`] or [`ClientHello`], in bytes. The format doesn't
/// count, so that a service that fits in one format can switch to the next.
///
/// Each field or variant in a service's types takes the length of its name plus about 4 bytes.
pub const DESCRIPTOR_LEN_MAX: usize = 48 << 10;

/// Precedes an encoded format number. It never occurs in UTF-8, so it can't be mistaken for the
/// start of `engine`.
const FORMAT_MARKER: u8 = 0xff;

/// The marker and the number.
const FORMAT_LEN: usize = 2;

/// Describes one version of a service: its name, its number and, for a [`Service`], its schemas.
///
/// The number is 0 until a log entry records the version. In `unreplicated` mode it stays 0, and
/// the other fields describe the running binary.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Descriptor {
    name: String,
    version: u32,
    /// 0 unless the service is parallel.
    partitions: usize,
    /// The version that the migration converts, or 0 if there is none.
    migrates_from: u32,
    schemas: Option<Schemas>,
    /// Encoded last, so that it takes no space if empty.
    #[serde(skip)]
    engine: String,
    /// HovercRaft's own wire and file format, which follows the same upgrade rules.
    #[serde(skip)]
    format: Format,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(in crate::service) struct Schemas {
    /// In the order of [`MESSAGE_KINDS`].
    messages: [Schema; 3],
    state: Schema,
}

#[derive(Clone)]
pub(in crate::service) struct TracedService {
    pub(in crate::service) schemas: Arc<Schemas>,
    pub(in crate::service) tables: Arc<[(ShapeId, TableType)]>,
    /// See [`Versions::check_flawless`](super::Versions::check_flawless).
    pub(in crate::service) flaw: Option<Arc<str>>,
    has_cells: bool,
}

/// Whether the state of `S` may change behind a shared reference, because it has a `Cell`, a lock
/// or an atomic outside the rows of its tables. A type that can't be traced is assumed to have one.
///
/// This goes by the names of the types that serde asks for, so it misses a cell in a skipped field,
/// or directly behind `#[serde(transparent)]`, `with` or `from`.
pub(in crate::service) fn has_cells<S: Service>() -> bool {
    Schemas::traced::<S>().ok().is_none_or(|it| it.has_cells)
}

pub(super) const MESSAGE_KINDS: [(&str, Rules); 3] = [
    ("requests", Rules::Message),
    ("replies", Rules::Message),
    ("events", Rules::Event),
];

impl Descriptor {
    #[doc(hidden)]
    pub fn bytewise(name: &str, version: u32) -> Self {
        Self {
            name: name.to_owned(),
            version,
            format: Format::NEWEST,
            ..Self::default()
        }
    }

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

    #[must_use]
    #[doc(hidden)]
    pub fn with_version(&self, version: u32) -> Self {
        Self {
            version,
            ..self.clone()
        }
    }

    #[doc(hidden)]
    #[must_use]
    pub fn with_format(&self, format: Format) -> Self {
        Self {
            format,
            ..self.clone()
        }
    }

    /// HovercRaft's format: the one in use if this came from the log, or else the latest that the
    /// binary supports.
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

    /// Returns the service's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the service's [version](crate::StateMachine::VERSION).
    #[inline]
    pub fn version(&self) -> u32 {
        self.version
    }

    #[doc(hidden)]
    pub fn partitions(&self) -> usize {
        self.partitions
    }

    pub(super) fn has_migration_from(&self, from: u32) -> bool {
        (1..=self.migrates_from).contains(&from)
    }

    pub(in crate::service) fn schemas(&self) -> Option<&Schemas> {
        self.schemas.as_ref()
    }

    #[doc(hidden)]
    pub fn is_typed(&self) -> bool {
        self.schemas.is_some()
    }

    #[doc(hidden)]
    pub fn request_variants(&self) -> &[Variant] {
        let Some(schemas) = &self.schemas else {
            return &[];
        };
        schemas.request().variants(Schema::ROOT)
    }

    /// Returns a warning if this version adds a field to the state of `older` that isn't known to
    /// have a default.
    #[doc(hidden)]
    pub fn default_warning(&self, older: &Self) -> Option<String> {
        if self.has_migration_from(older.version) {
            return None;
        }

        let old = older.schemas()?;
        let new = self.schemas()?;
        let mapping = compare(old.state(), new.state(), Rules::State).ok()?;
        Some(format!(
            "cannot tell whether the new field `{}` has a default, because it follows a field \
             that validates its input. Without one, the cluster stops executing when the version \
             changes. Make sure that it has `#[serde(default)]`, or move it to the front of its \
             struct",
            mapping.unproven()?
        ))
    }

    /// Returns the version and name of the latest marked field in the given [`MESSAGE_KINDS`].
    pub(super) fn newest_marked_field(
        &self,
        kinds: impl SliceIndex<[Schema], Output = [Schema]>,
    ) -> Option<(u32, String)> {
        let newest = |schema: &Schema| {
            let (version, id) = schema.newest_mark()?;
            Some((version, schema.describe_location(id)))
        };
        self.schemas()?.messages[..][kinds]
            .iter()
            .filter_map(newest)
            .max()
    }

    /// Names a marked field in the replies or events, which clients of release 0.1 can't decode.
    #[doc(hidden)]
    pub fn field_in_trailer(&self) -> Option<String> {
        self.newest_marked_field(1..).map(|(_, field)| field)
    }

    /// Whether a node of release 0.1 may execute the log while this is active. Sessions must then
    /// get the same verdicts as from such a node, which knows nothing of marks.
    pub(crate) fn may_run_on_release_0_1(&self) -> bool {
        self.format == Format::FIRST && self.newest_marked_field(..).is_none()
    }

    #[doc(hidden)]
    pub fn fingerprint(&self) -> u64 {
        mix_bytes(&self.emit())
    }

    #[doc(hidden)]
    pub fn client_hello(&self) -> ClientHello {
        ClientHello::new(self.schemas().map(Schemas::messages)).named(&self.name)
    }

    /// Encodes this with postcard. Equal descriptors produce equal bytes.
    #[doc(hidden)]
    pub fn emit(&self) -> Bytes {
        let format: &[u8] = if self.format == Format::FIRST {
            &[]
        } else {
            &[FORMAT_MARKER, self.format.number()]
        };
        [&encode(self), format, self.engine.as_bytes()]
            .concat()
            .into()
    }

    /// Decodes untrusted bytes, returning `None` if they are malformed or too large.
    #[doc(hidden)]
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        if bytes.len() > DESCRIPTOR_LEN_MAX + FORMAT_LEN {
            return None;
        }

        let (descriptor, rest) = postcard::take_from_bytes(bytes).ok()?;
        let (format, engine) = match rest {
            [FORMAT_MARKER, number @ 2..=u8::MAX, engine @ ..] => (Format::new(*number)?, engine),
            engine => (Format::FIRST, engine),
        };
        Some(Self {
            format,
            engine: str::from_utf8(engine).ok()?.to_owned(),
            ..descriptor
        })
    }
}

/// Prints the service's name, version and types over several lines.
impl fmt::Display for Descriptor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "service {}, version {}", self.name, self.version)?;
        if !self.engine.is_empty() {
            write!(f, ", on {}", self.engine)?;
        }
        if self.partitions > 0 {
            write!(f, ", {} partitions", self.partitions)?;
        }

        for ((role, _), schema) in self.schemas.iter().flat_map(Schemas::all) {
            write!(f, "\n{role}: {schema}")?;
        }
        Ok(())
    }
}

impl Schemas {
    pub(in crate::service) fn of<S: Service>() -> Result<Arc<Self>, String> {
        Self::traced::<S>().map(|traced| traced.schemas)
    }

    /// Returns the schemas and table types of `S`.
    ///
    /// Cached, because a simulation starts thousands of nodes and an HTTP server opens a client per
    /// session.
    pub(in crate::service) fn traced<S: Service>() -> Result<TracedService, String> {
        static TRACED: Mutex<BTreeMap<TypeId, Result<TracedService, String>>> =
            Mutex::new(BTreeMap::new());

        let mut traced = lock(&TRACED);
        traced
            .entry(TypeId::of::<S>())
            .or_insert_with(Self::trace::<S>)
            .clone()
    }

    fn trace<S: Service>() -> Result<TracedService, String> {
        let mut flaw = None;
        let mut accept = |role: &str, traced: &Result<Traced, String>| {
            let explain =
                |why: &String| format!("the {role} of the service cannot be encoded: {why}");
            let traced = traced.as_ref().map_err(explain)?;
            flaw = flaw.take().or(traced.flaw.as_ref().map(explain));
            Ok::<_, String>(traced.clone())
        };

        let [requests, replies, events] = MESSAGE_KINDS.map(|(role, _)| role);
        let requests = accept(requests, &Known::of::<S::Request>().traced)?;
        let replies = accept(replies, &Known::of::<S::Reply>().traced)?;
        let events = accept(events, &Known::of::<S::Event>().traced)?;
        let state = accept("state", &Schema::of_state::<S>())?;

        let flaw =
            flaw.or_else(|| hash_maps::find_flaw::<S>([&requests, &replies, &events, &state]));
        let messages = [requests.schema, replies.schema, events.schema];
        Ok(TracedService {
            schemas: Arc::new(Self {
                messages,
                state: state.schema,
            }),
            tables: state.tables.into(),
            has_cells: state.has_cells,
            flaw: flaw.map(Arc::from),
        })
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

    pub(in crate::service) fn event(&self) -> &Schema {
        &self.messages[2]
    }

    pub(in crate::service) fn state(&self) -> &Schema {
        &self.state
    }

    pub(super) fn all(&self) -> impl Iterator<Item = ((&'static str, Rules), &Schema)> {
        MESSAGE_KINDS
            .into_iter()
            .zip(&self.messages)
            .chain([(("state", Rules::State), &self.state)])
    }
}
