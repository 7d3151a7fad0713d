//! Connects the applier with the tables of its service, which may be anywhere in the state.
//!
//! Only serde can find all of them. Within [`collect`] a table serializes itself as its position in
//! a list, and within [`provide`] it takes its place from such a list. Everywhere else a table is a
//! map with all its pairs, as tools and tests expect.
//!
//! Serde passes no argument down to a field, so the list belongs to the thread.

use std::cell::{Cell, RefCell};
use std::fmt;

use serde::de::{Error as _, MapAccess, Visitor};
use serde::ser::SerializeMap as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{ByteTable, TYPE_NAME, TableType};
use crate::mixing::mix;
use crate::service::Machine;

#[derive(Default)]
enum Scope {
    #[default]
    None,
    Collecting(Vec<ByteTable>),
    Providing(Vec<Option<ByteTable>>),
    Inspecting(Summary),
}

/// A summary, including a hash, of all key-value tables in a service's state. Every version of the
/// executable computes the same summary for the same tables.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Summary {
    /// Hash of the key-value pairs of all tables. It does not depend on the order of the tables,
    /// because the service may keep them in a hash map.
    pub hash: u64,
    /// If a table holds a key-value pair that the cluster's active version of the service cannot
    /// decode, a text that describes the pair and the reason. Otherwise `None`.
    pub premature: Option<String>,
}

thread_local! {
    static SCOPE: RefCell<Scope> = RefCell::default();
    static DESERIALIZED: Cell<Option<TableType>> = const { Cell::new(None) };
    static REFUSAL: Cell<Option<String>> = const { Cell::new(None) };
    static GROWTH: Cell<u64> = const { Cell::new(0) };
}

/// Guard that restores the thread's previous mode of serializing tables (its scope) when dropped,
/// also after a panic of the service.
struct Outer(Scope);

impl Drop for Outer {
    fn drop(&mut self) {
        SCOPE.set(std::mem::take(&mut self.0));
    }
}

/// Runs `write`, which serializes a service's state. Returns its result, and handles of all
/// key-value tables that it has met in that state.
pub(crate) fn collect<R>(write: impl FnOnce() -> R) -> (R, Vec<ByteTable>) {
    let _outer = Outer(SCOPE.replace(Scope::Collecting(Vec::new())));
    let written = write();
    let Scope::Collecting(tables) = SCOPE.take() else {
        unreachable!("an inner scope restores this one")
    };
    (written, tables)
}

/// Runs `write`, which serializes a service's state, and returns a summary with the hash of all
/// key-value tables in that state. Returns `None` if `write` fails.
pub(crate) fn inspect<T, E>(write: impl FnOnce() -> Result<T, E>) -> Option<Summary> {
    let _outer = Outer(SCOPE.replace(Scope::Inspecting(Summary::default())));
    write().ok()?;
    let Scope::Inspecting(summary) = SCOPE.take() else {
        unreachable!("an inner scope restores this one")
    };
    Some(summary)
}

/// Copies the state of the [`Service`](crate::Service) `from` into `to`, as a node does when it
/// restores a snapshot. The rows of its key-value tables are carried over as they are stored,
/// without being encoded again.
///
/// # Errors
/// The error says why the state cannot be serialized or restored.
pub fn copy_state(from: &dyn Machine, to: &mut dyn Machine) -> Result<(), String> {
    let mut state = Vec::new();
    let (written, tables) = collect(|| from.view().write(&mut state));
    written.map_err(|error| error.to_string())?;
    provide(tables.clone(), || to.restore_from(&mut &state[..]))
}

/// Runs `read`, which deserializes a service's state, and supplies it with the state's key-value
/// `tables`. A state that was serialized within [`collect`] contains only the position of each
/// table in that list. If `tables` is empty, `read` expects each table inline as a plain map, which
/// is how tables are serialized outside `collect`.
pub(crate) fn provide<R>(tables: Vec<ByteTable>, read: impl FnOnce() -> R) -> R {
    let scope = if tables.is_empty() {
        Scope::None
    } else {
        Scope::Providing(tables.into_iter().map(Some).collect())
    };
    let _outer = Outer(SCOPE.replace(scope));
    read()
}

/// Returns a running total of the bytes that this thread's writes have added to the in-memory write
/// buffers of all tables. Read it before and after a service call to find how much that call added.
#[inline]
pub(crate) fn growth() -> u64 {
    GROWTH.get()
}

#[inline]
pub(super) fn count_growth(bytes: usize) {
    GROWTH.set(GROWTH.get() + bytes as u64);
}

/// The underlying tables of raw bytes that together store one typed `Table` of a service.
pub(super) struct Parts {
    pub(super) pairs: ByteTable,
    /// Auxiliary tables, if the row type has changed between versions. They hold the rows still in
    /// earlier encodings, and the catalog that maps those encodings to the current one.
    pub(super) others: Vec<ByteTable>,
    /// Keys of the rows that are too new for the service version that the cluster currently runs:
    /// that version cannot decode them.
    pub(super) premature: Option<ByteTable>,
}

/// Registers a table in the thread-local list that collects all tables while the service's state is
/// serialized. The table's [parts](Parts) are appended in this order: its main rows (`pairs`),
/// `others`, and the keys in `premature`. Those keys belong to rows that the cluster's active
/// service version cannot decode; the string beside them is the table's name.
///
/// Returns the number to serialize in place of the table. Its low 32 bits are the position of
/// `pairs` in the list. The next bit says whether `premature` is set, and the remaining bits hold
/// the length of `others`. Within `inspect`, the table is added to the summary instead, and the
/// number is 0. Returns `None` outside `collect` and `inspect`.
pub(super) fn register(
    pairs: &ByteTable,
    others: &[&ByteTable],
    premature: Option<(&str, &ByteTable)>,
) -> Option<u64> {
    let compared = [pairs].into_iter().chain(others.iter().copied());
    SCOPE.with_borrow_mut(|scope| match scope {
        Scope::Collecting(tables) => {
            let number = tables.len() as u64
                | u64::from(premature.is_some()) << 32
                | (others.len() as u64) << 33;
            tables.extend(
                compared
                    .chain(premature.map(|(_, keys)| keys))
                    .map(ByteTable::alias),
            );
            Some(number)
        }
        Scope::Inspecting(summary) => {
            summary.hash = compared
                .map(|table| mix(&[table.state_hash()]))
                .fold(summary.hash, u64::wrapping_add);
            if let Some((name, keys)) = premature.filter(|_| summary.premature.is_none()) {
                let why = keys
                    .iter()
                    .next()
                    .map(|(_, why)| String::from_utf8_lossy(&why).into_owned());
                summary.premature =
                    why.map(|why| format!("a pair in the table `{name}`, because {why}"));
            }
            Some(0)
        }
        Scope::None | Scope::Providing(_) => None,
    })
}

/// Removes and returns the storage of one table while the service's state is being deserialized.
/// The storage comes from a thread-local list that exists for that time. `number` is the value that
/// [`register`] returned when the table was serialized.
fn take(number: u64) -> Option<Parts> {
    SCOPE.with_borrow_mut(|scope| {
        let Scope::Providing(tables) = scope else {
            return None;
        };
        let mut tables = tables.iter_mut().skip(number as u32 as usize);
        let mut next = || tables.next()?.take();
        let pairs = next()?;
        let others = (0..number >> 33).map(|_| next()).collect::<Option<_>>()?;
        Some(Parts {
            pairs,
            others,
            premature: if number >> 32 & 1 == 1 {
                Some(next()?)
            } else {
                None
            },
        })
    })
}

/// Serializes a table either by reference or by value. If `number`, the result of `register`, is
/// given, writes only that number. Otherwise writes the table's `len` key-value `pairs` as a map.
pub(super) fn serialize<K: Serialize, V: Serialize, I: Iterator<Item = (K, V)>, S: Serializer>(
    number: Option<u64>,
    len: u64,
    pairs: impl Fn() -> I,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    match number {
        Some(number) => serializer.serialize_newtype_struct(TYPE_NAME, &number),
        None => serializer.serialize_newtype_struct(TYPE_NAME, &AsMap { len, pairs }),
    }
}

/// A deserialized table.
pub(super) enum Read<T> {
    Map(T),
    Parts(Parts),
}

/// Deserializes a key-value table of the service's state. The input is normally a map, whose pairs
/// are inserted with `put`. Inside a call of `provide`, which supplies a list of existing tables,
/// the input is only a position in that list. `table` describes the key and value types, or is
/// `None` for a `ByteTable`.
pub(super) fn deserialize<
    'de,
    T: Default,
    K: Deserialize<'de>,
    V: Deserialize<'de>,
    D: Deserializer<'de>,
>(
    table: Option<TableType>,
    put: fn(&mut T, K, V),
    deserializer: D,
) -> Result<Read<T>, D::Error> {
    DESERIALIZED.set(table);
    deserializer.deserialize_newtype_struct(TYPE_NAME, TableVisitor { put })
}

/// Returns the serde error for a table that cannot be restored. Postcard drops the text of errors,
/// so `why` is also saved for [`explain`].
pub(super) fn refuse<E: serde::de::Error>(why: String) -> E {
    let error = E::custom(&why);
    REFUSAL.set(Some(why));
    error
}

/// Returns the detailed reason why a table could not be deserialized, or `error` if no reason was
/// saved. `refuse` saves the reason in a thread-local, because postcard discards the text of
/// errors.
pub(crate) fn explain(error: impl Into<String>) -> String {
    REFUSAL.take().unwrap_or_else(|| error.into())
}

/// The type of the table that this thread has last begun to deserialize; `None` for a
/// [`ByteTable`].
pub(crate) fn deserialized() -> Option<TableType> {
    DESERIALIZED.get()
}

struct AsMap<F> {
    len: u64,
    pairs: F,
}

impl<K: Serialize, V: Serialize, I: Iterator<Item = (K, V)>, F: Fn() -> I> Serialize for AsMap<F> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.len as usize))?;
        (self.pairs)().try_for_each(|(key, value)| map.serialize_entry(&key, &value))?;
        map.end()
    }
}

struct TableVisitor<T, K, V> {
    put: fn(&mut T, K, V),
}

impl<'de, T: Default, K: Deserialize<'de>, V: Deserialize<'de>> Visitor<'de>
    for TableVisitor<T, K, V>
{
    type Value = Read<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a table")
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(
        self,
        deserializer: D,
    ) -> Result<Read<T>, D::Error> {
        if !SCOPE.with_borrow(|scope| matches!(scope, Scope::Providing(_))) {
            return deserializer.deserialize_map(self);
        }
        let number = u64::deserialize(deserializer)?;
        take(number)
            .map(Read::Parts)
            .ok_or_else(|| D::Error::custom(format!("the snapshot has no table {number}")))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Read<T>, A::Error> {
        let mut table = T::default();
        while let Some((key, value)) = map.next_entry()? {
            (self.put)(&mut table, key, value);
        }
        Ok(Read::Map(table))
    }
}
