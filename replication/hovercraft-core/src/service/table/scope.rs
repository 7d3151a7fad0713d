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

/// The facts about all tables of a state that do not depend on the program.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Summary {
    /// Hash of the pairs. The order of the tables does not count, because they may be in a hash map.
    pub hash: u64,
    /// Names a pair that the version in force cannot decode, with the reason.
    pub premature: Option<String>,
}

thread_local! {
    static SCOPE: RefCell<Scope> = RefCell::default();
    static DESERIALIZED: Cell<Option<TableType>> = const { Cell::new(None) };
    static REFUSAL: Cell<Option<String>> = const { Cell::new(None) };
    static GROWTH: Cell<u64> = const { Cell::new(0) };
}

/// Restores the surrounding scope, also after a panic of the service.
struct Outer(Scope);

impl Drop for Outer {
    fn drop(&mut self) {
        SCOPE.set(std::mem::take(&mut self.0));
    }
}

/// Runs `write`, and returns handles of the tables that it has serialized.
pub(crate) fn collect<R>(write: impl FnOnce() -> R) -> (R, Vec<ByteTable>) {
    let _outer = Outer(SCOPE.replace(Scope::Collecting(Vec::new())));
    let written = write();
    let Scope::Collecting(tables) = SCOPE.take() else { unreachable!("an inner scope restores this one") };
    (written, tables)
}

/// Runs `write`, and returns the summary of the tables that it has serialized, unless it fails.
pub(crate) fn inspect<T, E>(write: impl FnOnce() -> Result<T, E>) -> Option<Summary> {
    let _outer = Outer(SCOPE.replace(Scope::Inspecting(Summary::default())));
    write().ok()?;
    let Scope::Inspecting(summary) = SCOPE.take() else { unreachable!("an inner scope restores this one") };
    Some(summary)
}

/// Restores a [`Service`](crate::Service) from the state of another one, as a node would: its tables keep
/// their bytes.
///
/// # Errors
/// Why the state cannot be written or restored.
pub fn copy_state(from: &dyn Machine, to: &mut dyn Machine) -> Result<(), String> {
    let mut state = Vec::new();
    let (written, tables) = collect(|| from.view().write(&mut state));
    written.map_err(|error| error.to_string())?;
    provide(tables.clone(), || to.restore_from(&mut &state[..]))
}

/// Runs `read`, which deserializes what [`collect`] has written together with these `tables`.
/// Without any, a view has written its tables later, as maps.
pub(crate) fn provide<R>(tables: Vec<ByteTable>, read: impl FnOnce() -> R) -> R {
    let scope = if tables.is_empty() { Scope::None } else { Scope::Providing(tables.into_iter().map(Some).collect()) };
    let _outer = Outer(SCOPE.replace(scope));
    read()
}

/// Bytes by which the changes in memory have grown, over all tables that this thread has written.
/// The difference around a call of a service is the growth by that call.
#[inline]
pub(crate) fn growth() -> u64 {
    GROWTH.get()
}

#[inline]
pub(super) fn count_growth(bytes: usize) {
    GROWTH.set(GROWTH.get() + bytes as u64);
}

/// The tables that make up one table of the service.
pub(super) struct Parts {
    pub(super) pairs: ByteTable,
    /// The catalog and the rows of earlier layouts, if there are any.
    pub(super) others: Vec<ByteTable>,
    /// The keys of the pairs that the version in force cannot decode.
    pub(super) premature: Option<ByteTable>,
}

/// Names the [parts](Parts) of a table to the scope; `premature` has the table's name. Returns the number
/// that stands for the table, or `None` outside a scope.
///
/// Its low half is the position of the first part. Above are a flag for `premature`, and the number of `others`.
pub(super) fn register(pairs: &ByteTable, others: &[&ByteTable], premature: Option<(&str, &ByteTable)>) -> Option<u64> {
    let compared = [pairs].into_iter().chain(others.iter().copied());
    SCOPE.with_borrow_mut(|scope| match scope {
        Scope::Collecting(tables) => {
            let number = tables.len() as u64 | u64::from(premature.is_some()) << 32 | (others.len() as u64) << 33;
            tables.extend(compared.chain(premature.map(|(_, keys)| keys)).map(ByteTable::alias));
            Some(number)
        }
        Scope::Inspecting(summary) => {
            summary.hash = compared.map(|table| mix(&[table.state_hash()])).fold(summary.hash, u64::wrapping_add);
            if let Some((name, keys)) = premature.filter(|_| summary.premature.is_none()) {
                let why = keys.iter().next().map(|(_, why)| String::from_utf8_lossy(&why).into_owned());
                summary.premature = why.map(|why| format!("a pair in the table `{name}`, because {why}"));
            }
            Some(0)
        }
        Scope::None | Scope::Providing(_) => None,
    })
}

/// Takes the parts for a number of [`register`].
fn take(number: u64) -> Option<Parts> {
    SCOPE.with_borrow_mut(|scope| {
        let Scope::Providing(tables) = scope else { return None };
        let mut tables = tables.iter_mut().skip(number as u32 as usize);
        let mut next = || tables.next()?.take();
        let (pairs, others) = (next()?, (0..number >> 33).map(|_| next()).collect::<Option<_>>()?);
        Some(Parts { pairs, others, premature: if number >> 32 & 1 == 1 { Some(next()?) } else { None } })
    })
}

/// Serializes a table as its `number` in the scope, or without one as a map with `len` `pairs`.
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

/// Deserializes a table of this type. `put` adds a key and a value of a map to it.
pub(super) fn deserialize<'de, T: Default, K: Deserialize<'de>, V: Deserialize<'de>, D: Deserializer<'de>>(
    table: Option<TableType>,
    put: fn(&mut T, K, V),
    deserializer: D,
) -> Result<Read<T>, D::Error> {
    DESERIALIZED.set(table);
    deserializer.deserialize_newtype_struct(TYPE_NAME, TableVisitor { put })
}

/// Returns the error of a table that cannot be restored. Postcard drops its text, so [`explain`] has it too.
pub(super) fn refuse<E: serde::de::Error>(why: String) -> E {
    let error = E::custom(&why);
    REFUSAL.set(Some(why));
    error
}

/// Returns why a table has [refused](refuse) to be restored, or else this `error` of the whole state.
pub(crate) fn explain(error: impl Into<String>) -> String {
    REFUSAL.take().unwrap_or_else(|| error.into())
}

/// The type of the table that this thread has last begun to deserialize; `None` for a [`ByteTable`].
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

impl<'de, T: Default, K: Deserialize<'de>, V: Deserialize<'de>> Visitor<'de> for TableVisitor<T, K, V> {
    type Value = Read<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a table")
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, deserializer: D) -> Result<Read<T>, D::Error> {
        if !SCOPE.with_borrow(|scope| matches!(scope, Scope::Providing(_))) {
            return deserializer.deserialize_map(self);
        }
        let number = u64::deserialize(deserializer)?;
        take(number).map(Read::Parts).ok_or_else(|| D::Error::custom(format!("the snapshot has no table {number}")))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Read<T>, A::Error> {
        let mut table = T::default();
        while let Some((key, value)) = map.next_entry()? {
            (self.put)(&mut table, key, value);
        }
        Ok(Read::Map(table))
    }
}
