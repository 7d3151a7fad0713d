//! Connects the applier with the tables of its service, which may be anywhere in the state.
//!
//! Only serde can find all of them. Within [`collect`] a table serializes itself as its position in
//! a list, and within [`provide`] it takes its place from such a list. Everywhere else a table is a
//! map with all its pairs, as tools and tests expect.
//!
//! Serde passes no argument down to a field, so the list belongs to the thread.

use std::cell::{Cell, RefCell};
use std::fmt;

use bytes::Bytes;
use serde::de::{Error as _, MapAccess, Visitor};
use serde::ser::SerializeMap as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{ByteTable, TYPE_NAME};

#[derive(Default)]
enum Scope {
    #[default]
    None,
    Collecting(Vec<ByteTable>),
    Providing(Vec<Option<ByteTable>>),
}

thread_local! {
    static SCOPE: RefCell<Scope> = RefCell::default();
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

/// Serializes a table. `convert` turns its bytes into the keys and values of the map.
pub(super) fn serialize<K: Serialize, V: Serialize, S: Serializer>(
    table: &ByteTable,
    convert: fn((Bytes, Bytes)) -> (K, V),
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let position = SCOPE.with_borrow_mut(|scope| {
        let Scope::Collecting(tables) = scope else { return None };
        tables.push(table.alias());
        Some(tables.len() - 1)
    });
    match position {
        Some(position) => serializer.serialize_newtype_struct(TYPE_NAME, &position),
        None => serializer.serialize_newtype_struct(TYPE_NAME, &AsMap { table, convert }),
    }
}

/// Deserializes a table. `put` adds a key and a value of the map to it.
pub(super) fn deserialize<'de, K: Deserialize<'de>, V: Deserialize<'de>, D: Deserializer<'de>>(
    put: fn(&mut ByteTable, K, V),
    deserializer: D,
) -> Result<ByteTable, D::Error> {
    deserializer.deserialize_newtype_struct(TYPE_NAME, TableVisitor { put })
}

struct AsMap<'a, K, V> {
    table: &'a ByteTable,
    convert: fn((Bytes, Bytes)) -> (K, V),
}

impl<K: Serialize, V: Serialize> Serialize for AsMap<'_, K, V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.table.len() as usize))?;
        self.table.iter().map(self.convert).try_for_each(|(key, value)| map.serialize_entry(&key, &value))?;
        map.end()
    }
}

struct TableVisitor<K, V> {
    put: fn(&mut ByteTable, K, V),
}

impl<'de, K: Deserialize<'de>, V: Deserialize<'de>> Visitor<'de> for TableVisitor<K, V> {
    type Value = ByteTable;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a table")
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, deserializer: D) -> Result<ByteTable, D::Error> {
        if !SCOPE.with_borrow(|scope| matches!(scope, Scope::Providing(_))) {
            return deserializer.deserialize_map(self);
        }
        let position = usize::deserialize(deserializer)?;
        let table = SCOPE.with_borrow_mut(|scope| match scope {
            Scope::Providing(tables) => tables.get_mut(position)?.take(),
            _ => None,
        });
        table.ok_or_else(|| D::Error::custom(format!("the snapshot has no table {position}")))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<ByteTable, A::Error> {
        let mut table = ByteTable::new();
        while let Some((key, value)) = map.next_entry()? {
            (self.put)(&mut table, key, value);
        }
        Ok(table)
    }
}
