//! Lets the applier find a service's tables, which may be anywhere in its state.
//!
//! We find the tables by serializing the state. During [`collect`], each table adds itself to a
//! list, and serializes as its index in that list. During [`provide`], deserializing an index takes
//! the table from such a list. During [`lend`], each table adds a handle that shows its rows. At
//! any other time, a table serializes as a plain map. The list is thread-local because serde can't
//! pass arguments down.

use std::cell::{Cell, RefCell};
use std::fmt;

use serde::de::{Error as _, MapAccess, Visitor};
use serde::ser::SerializeMap as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{ByteTable, TYPE_NAME, TableType};
use crate::mixing::mix;
use crate::service::Machine;
use crate::service::data::Rows;

#[derive(Default)]
enum Scope {
    #[default]
    None,
    Collecting(Vec<ByteTable>),
    Providing(Vec<Option<ByteTable>>),
    Inspecting(Summary),
    Lending(Vec<Box<dyn Rows>>),
}

/// Summarizes all tables in a service's state, identically in every binary.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Summary {
    /// A hash of all rows. It ignores the order of the tables, which may be kept in a hash map.
    pub hash: u64,
    /// Describes a row that the active version can't decode, if there is one.
    pub premature: Option<String>,
}

thread_local! {
    static SCOPE: RefCell<Scope> = RefCell::default();
    static LAST_TABLE_TYPE: Cell<Option<TableType>> = const { Cell::new(None) };
    static SAVED_ERROR: Cell<Option<String>> = const { Cell::new(None) };
    static GROWTH: Cell<u64> = const { Cell::new(0) };
}

struct ScopeGuard(Scope);

impl Drop for ScopeGuard {
    fn drop(&mut self) {
        SCOPE.set(std::mem::take(&mut self.0));
    }
}

pub(crate) fn collect<R>(serialize: impl FnOnce() -> R) -> (R, Vec<ByteTable>) {
    let _guard = ScopeGuard(SCOPE.replace(Scope::Collecting(Vec::new())));
    let result = serialize();
    let Scope::Collecting(tables) = SCOPE.take() else {
        unreachable!("an inner scope restores this one")
    };
    (result, tables)
}

pub(crate) fn inspect<T, E>(serialize: impl FnOnce() -> Result<T, E>) -> Option<Summary> {
    let _guard = ScopeGuard(SCOPE.replace(Scope::Inspecting(Summary::default())));
    serialize().ok()?;
    let Scope::Inspecting(summary) = SCOPE.take() else {
        unreachable!("an inner scope restores this one")
    };
    Some(summary)
}

/// Returns the tables that `serialize` has passed, in order.
pub(crate) fn lend<R>(serialize: impl FnOnce() -> R) -> (R, Vec<Box<dyn Rows>>) {
    let _guard = ScopeGuard(SCOPE.replace(Scope::Lending(Vec::new())));
    let result = serialize();
    let Scope::Lending(tables) = SCOPE.take() else {
        unreachable!("an inner scope restores this one")
    };
    (result, tables)
}

/// During [`lend`], adds a table and returns `true`. It must then be [`serialize_lent`].
pub(super) fn offer<R: Rows + 'static>(rows: impl FnOnce() -> R) -> bool {
    SCOPE.with_borrow_mut(|scope| {
        let Scope::Lending(tables) = scope else {
            return false;
        };
        tables.push(Box::new(rows()));
        true
    })
}

/// Serializes a table that has just been lent, so that the serializer can note its place.
pub fn serialize_lent<S: Serializer>(serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_unit_struct(TYPE_NAME)
}

/// Copies a [`Service`](crate::Service)'s state from one machine to another, as a snapshot would.
/// Table rows are carried over without being re-encoded.
pub fn copy_state(from: &dyn Machine, to: &mut dyn Machine) -> Result<(), String> {
    let mut state = Vec::new();
    let (written, tables) = collect(|| from.view().write(&mut state));
    written.map_err(|error| error.to_string())?;
    provide(tables.clone(), || to.restore_from(&mut &state[..]))
}

/// Supplies the `tables` that [`collect`] returned. If there are none, tables are read as plain
/// maps.
pub(crate) fn provide<R>(tables: Vec<ByteTable>, deserialize: impl FnOnce() -> R) -> R {
    let scope = if tables.is_empty() {
        Scope::None
    } else {
        Scope::Providing(tables.into_iter().map(Some).collect())
    };
    let _guard = ScopeGuard(SCOPE.replace(scope));
    deserialize()
}

/// Returns constant-time copies of the tables with which to decode what was just serialized, or
/// `None` during [`inspect`], whose output can't be decoded.
pub(crate) fn tables_to_provide() -> Option<Vec<ByteTable>> {
    SCOPE.with_borrow(|scope| match scope {
        Scope::Collecting(tables) => Some(tables.iter().map(ByteTable::share).collect()),
        Scope::Inspecting(_) | Scope::Lending(_) => None,
        Scope::None | Scope::Providing(_) => Some(Vec::new()),
    })
}

/// The total bytes that this thread has added to tables' in-memory layers, plus a charge for each
/// old row that it has changed.
#[inline]
pub(crate) fn growth() -> u64 {
    GROWTH.get()
}

#[inline]
pub(super) fn count_growth(bytes: usize) {
    GROWTH.set(GROWTH.get() + bytes as u64);
}

pub(super) struct TableParts {
    pub(super) pairs: ByteTable,
    /// The catalog and the rows in earlier layouts, if any.
    pub(super) others: Vec<ByteTable>,
    pub(super) premature: Option<ByteTable>,
}

// A registered table's number holds the index of `pairs` in its low 32 bits, then a flag for
// `premature`, and then the length of `others`.
const PREMATURE_SHIFT: u32 = 32;
const OTHERS_SHIFT: u32 = 33;

/// Adds a table's parts to the current scope, and returns the number to serialize in its place, or
/// `None` to serialize it as a map. `premature` includes the table's name.
pub(super) fn register(
    pairs: &ByteTable,
    others: &[&ByteTable],
    premature: Option<(&str, &ByteTable)>,
) -> Option<u64> {
    let hashed = [pairs].into_iter().chain(others.iter().copied());
    SCOPE.with_borrow_mut(|scope| match scope {
        Scope::Collecting(tables) => {
            let number = tables.len() as u64
                | u64::from(premature.is_some()) << PREMATURE_SHIFT
                | (others.len() as u64) << OTHERS_SHIFT;
            let parts = hashed.chain(premature.map(|(_, keys)| keys));
            tables.extend(parts.map(ByteTable::clone_handle));
            Some(number)
        }
        Scope::Inspecting(summary) => {
            summary.hash = hashed
                .map(|table| mix(&[table.state_hash()]))
                .fold(summary.hash, u64::wrapping_add);

            if summary.premature.is_none()
                && let Some((name, keys)) = premature
                && let Some((_, why)) = keys.iter().next()
            {
                let why = String::from_utf8_lossy(&why);
                summary.premature = Some(format!("a pair in the table `{name}`, because {why}"));
            }
            Some(0)
        }
        Scope::None | Scope::Providing(_) | Scope::Lending(_) => None,
    })
}

fn take_registered(number: u64) -> Option<TableParts> {
    SCOPE.with_borrow_mut(|scope| {
        let Scope::Providing(tables) = scope else {
            return None;
        };

        let first_index = number as u32 as usize;
        let others_len = number >> OTHERS_SHIFT;
        let has_premature = number >> PREMATURE_SHIFT & 1 == 1;

        let mut tables = tables.iter_mut().skip(first_index);
        let mut take_next = || tables.next()?.take();
        let pairs = take_next()?;
        let others = (0..others_len)
            .map(|_| take_next())
            .collect::<Option<_>>()?;
        let premature = if has_premature {
            Some(take_next()?)
        } else {
            None
        };
        Some(TableParts {
            pairs,
            others,
            premature,
        })
    })
}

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

pub(super) enum Deserialized<T> {
    Map(T),
    Parts(TableParts),
}

/// `table` is `None` for a `ByteTable`.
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
) -> Result<Deserialized<T>, D::Error> {
    LAST_TABLE_TYPE.set(table);
    deserializer.deserialize_newtype_struct(TYPE_NAME, TableVisitor { put })
}

/// Saves `why` for [`take_saved_error`], because postcard discards error messages.
pub(super) fn save_error<E: serde::de::Error>(why: String) -> E {
    let error = E::custom(&why);
    SAVED_ERROR.set(Some(why));
    error
}

pub(crate) fn take_saved_error(error: impl Into<String>) -> String {
    SAVED_ERROR.take().unwrap_or_else(|| error.into())
}

pub(crate) fn last_table_type() -> Option<TableType> {
    LAST_TABLE_TYPE.get()
}

struct AsMap<F> {
    len: u64,
    pairs: F,
}

impl<K: Serialize, V: Serialize, I: Iterator<Item = (K, V)>, F: Fn() -> I> Serialize for AsMap<F> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.len as usize))?;
        for (key, value) in (self.pairs)() {
            map.serialize_entry(&key, &value)?;
        }
        map.end()
    }
}

struct TableVisitor<T, K, V> {
    put: fn(&mut T, K, V),
}

impl<'de, T: Default, K: Deserialize<'de>, V: Deserialize<'de>> Visitor<'de>
    for TableVisitor<T, K, V>
{
    type Value = Deserialized<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a table")
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(
        self,
        deserializer: D,
    ) -> Result<Deserialized<T>, D::Error> {
        let is_providing = SCOPE.with_borrow(|scope| matches!(scope, Scope::Providing(_)));
        if !is_providing {
            return deserializer.deserialize_map(self);
        }
        let number = u64::deserialize(deserializer)?;
        take_registered(number)
            .map(Deserialized::Parts)
            .ok_or_else(|| D::Error::custom(format!("the snapshot has no table {number}")))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Deserialized<T>, A::Error> {
        let mut table = T::default();
        while let Some((key, value)) = map.next_entry()? {
            (self.put)(&mut table, key, value);
        }
        Ok(Deserialized::Map(table))
    }
}
