//! The layouts in which a table stores its rows, as the versions of a service come and go
//! (docs/internals/protocol/snapshots.md#tables).
//!
//! # Contract
//! A row has no tag. A table has one [`ByteTable`] for each layout instead, and each key is in one
//! of them. A version with new fields begins a new one, and a `put` moves its row there. The others
//! keep their bytes, and a *catalog* has for each the [`Mapping`] to the layout in force, with the
//! defaults.
//!
//! # Invariants
//! 1. Only `put` encodes a row, in the layout of the version in force.
//! 2. The catalog changes only at the entry that changes the version, and alike in all programs.
//!
//! A table may be created during any call, and serde passes no argument down. So the layouts of an
//! older version in force belong to the thread, and a table keeps the one that it has found there.

use std::any::TypeId;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use super::key_codec::check_order;
use super::{ByteTable, scope};
use crate::panics::lock;
use crate::service::schema::{
    Defaults, Mapping, NewVariants, Rules, Schema, ShapeId, compare, decode_older, encode_older,
};
use crate::service::{Message, decode, encode, without_paths};

/// Maximum number of rows per stored layout that are decoded as a sanity check. The check runs when
/// the row type gets new fields, and on restore if a field has no recorded default.
pub(crate) const ROWS_CHECKED: usize = 64;

const FITS: &str = "the state of this program extends that of the version in force";

/// The type-erased description of a `Table<K, V>`: its identity, and functions that know `K` and
/// `V`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TableType {
    id: TypeId,
    name: fn() -> &'static str,
    trace: fn() -> Result<[Schema; 2], String>,
    check_order: fn(&Schema) -> Result<(), String>,
    defaults: fn(Mapping, [&Schema; 2], [&Mapping; 2]) -> Defaults,
    rewrite: Rewrite,
}

/// A function that re-encodes a table row for another service version. It decodes the row with the
/// first schema mapping, and encodes it with the second.
type Rewrite = fn(&[u8], [&Mapping; 2]) -> Result<Vec<u8>, String>;

impl TableType {
    pub(super) fn of<K: Message + Ord, V: Message>() -> Self {
        Self {
            id: TypeId::of::<(K, V)>(),
            name: std::any::type_name::<super::Table<K, V>>,
            trace: || Ok([Schema::of::<K>()?, Schema::of::<V>()?]),
            check_order: check_order::<K>,
            defaults: Defaults::of::<V>,
            rewrite: |row, [from, to]| {
                encode_older(
                    &decode_older::<V>(row, from)?,
                    to,
                    NewVariants::Kept,
                    Vec::new(),
                )
            },
        }
    }

    /// Checks that a table can store the key and value types that `self` describes. The error is a
    /// sentence fragment meant to follow the table's name, such as "cannot store its pairs: ...".
    pub(crate) fn check(&self) -> Result<(), String> {
        (self.check_order)(
            &self
                .schemas()
                .map_err(|why| format!("cannot store its pairs: {why}"))?[0],
        )
    }

    /// Converts the first `ROWS_CHECKED` stored `rows` between schema versions: decodes each with
    /// `mappings[0]`, and returns it encoded with `mappings[1]`.
    ///
    /// This tests a row type's new fields on real data. Generated test rows are not always enough,
    /// because a type that validates its input may reject all of them.
    fn rewrite_first(
        &self,
        rows: &ByteTable,
        mappings: [&Mapping; 2],
    ) -> Result<Vec<Vec<u8>>, String> {
        let rewrite = |row: &[u8]| {
            let written = (self.rewrite)(row, mappings).map_err(|why| {
                format!(
                    "cannot be read: {why}. A new field needs `#[serde(default)]`, also an \
                     `Option` with `#[serde(with)]`"
                )
            })?;
            Some(written)
                .filter(|written| (self.rewrite)(row, mappings).as_ref() == Ok(written))
                .ok_or_else(|| {
                    "is another one at each read. A default must be constant, and a row must \
                     contain no `HashMap`"
                        .to_owned()
                })
        };
        // A row may have a table within it, which is a map.
        let rewritten: Result<_, String> = scope::provide(Vec::new(), || {
            rows.iter()
                .take(ROWS_CHECKED)
                .map(|(_, row)| rewrite(&row))
                .collect()
        });
        rewritten
            .map_err(|why| format!("a stored row of a `{}` {why}", without_paths((self.name)())))
    }

    /// Returns the schemas of the table's key type and value type, in that order.
    fn schemas(&self) -> Result<Arc<[Schema; 2]>, String> {
        static TRACED: Mutex<BTreeMap<TypeId, Arc<[Schema; 2]>>> = Mutex::new(BTreeMap::new());
        let traced = || lock(&TRACED);
        let known = traced().get(&self.id).cloned();
        let schemas = known.map_or_else(|| (self.trace)().map(Arc::new), Ok)?;
        Ok(Arc::clone(traced().entry(self.id).or_insert(schemas)))
    }
}

/// How an older version of the service encodes one type of table, with the mappings of its keys and
/// rows to this program's types.
#[derive(Debug)]
struct Layout {
    table: TableType,
    name: String,
    row_schema: Schema,
    keys: Mapping,
    rows: Mapping,
}

/// The row layouts of all table types in the service version that the cluster currently runs, which
/// may be older than this program's.
#[derive(Debug, Default)]
pub(crate) struct InForce {
    layouts: Vec<Arc<Layout>>,
    /// The table types whose rows get new fields. Set only while the upgrade to this version is
    /// being executed.
    changes: Option<Vec<Change>>,
}

#[derive(Debug)]
struct Change {
    before: Arc<Layout>,
    after: Arc<Layout>,
    defaults: Defaults,
}

impl Change {
    /// Applies this change of a table's row layout to `stored`. Each element of `stored` holds the
    /// rows written in one earlier layout, and a mapping that converts them. Every mapping is
    /// extended to produce the new layout, with defaults for new fields.
    fn make(&self, stored: &mut [(ByteTable, Mapping)]) -> Result<(), String> {
        let Self { before, after, .. } = self;
        let mut defaults = self.defaults.clone();
        for (rows, mapping) in &*stored {
            let rewritten = before
                .table
                .rewrite_first(rows, [&mapping.then(&before.rows), &after.rows])?;
            rewritten
                .iter()
                .for_each(|row| defaults.add(&after.row_schema, row));
        }
        let change = defaults.into_mapping();
        if let Some(field) = change
            .field_without_default()
            .filter(|_| !stored.is_empty())
        {
            tracing::warn!(
                "the default of the new field `{field}` in the table `{}` is not recorded, \
                 because the rows that were tried show none, or different ones. Old rows get it \
                 from the program, so later versions must keep it as it is",
                before.name
            );
        }
        stored
            .iter_mut()
            .for_each(|(_, mapping)| *mapping = mapping.then(&change));
        Ok(())
    }
}

thread_local! {
    static IN_FORCE: RefCell<Option<Arc<InForce>>> = const { RefCell::new(None) };
}

/// Guard that keeps an [`InForce`], the table row layouts of the active service version, installed
/// on the current thread. Dropping it restores the previous one.
pub(crate) struct Entered(Option<Arc<InForce>>);

impl Drop for Entered {
    fn drop(&mut self) {
        IN_FORCE.set(self.0.take());
    }
}

impl InForce {
    /// Finds the row layouts of the tables in the older service version that the cluster still
    /// runs. `old` is the schema of that version's state. `own` is this program's schema, which
    /// contains `tables`. `mapping` maps `old` to `own`.
    pub(crate) fn new(
        [old, own]: [&Schema; 2],
        mapping: &Mapping,
        tables: &[(ShapeId, TableType)],
    ) -> Self {
        let layout = |&(id, table): &(ShapeId, TableType)| {
            let [key_schema, row_schema] = old.pair_of(mapping.old_table(id)?)?;
            let schemas = table.schemas().ok()?;
            let keys = compare(&key_schema, &schemas[0], Rules::State).expect(FITS);
            let rows = compare(&row_schema, &schemas[1], Rules::State).expect(FITS);
            Some(Arc::new(Layout {
                table,
                name: own.place_of(id),
                row_schema,
                keys,
                rows,
            }))
        };
        Self {
            layouts: tables.iter().filter_map(layout).collect(),
            changes: None,
        }
    }

    /// Whether any table's keys or rows have a different layout in this program than in the service
    /// version that the cluster currently runs.
    pub(crate) fn differs(&self) -> bool {
        self.layouts
            .iter()
            .any(|layout| self.find(layout.table.id).is_some())
    }

    /// Prepares an upgrade of the service's tables from this version's row layouts to those of
    /// `next`. Returns the new layouts, together with the conversions for existing rows. While the
    /// result is set as the current thread's layouts, each table is converted as it is
    /// deserialized.
    pub(crate) fn change_to(&self, next: &Self) -> Self {
        let change = |before: &Arc<Layout>| {
            // Both schemas are from the log, so that all programs write the same catalog.
            let after = next
                .layouts
                .iter()
                .find(|after| after.table.id == before.table.id)?;
            let change = compare(&before.row_schema, &after.row_schema, Rules::State).expect(FITS);
            let schemas = [&before.row_schema, &after.row_schema];
            let to_own = [&before.rows, &after.rows];
            let defaults = (before.table.defaults)(
                Some(change).filter(Mapping::has_new_fields)?,
                schemas,
                to_own,
            );
            Some(Change {
                before: Arc::clone(before),
                after: Arc::clone(after),
                defaults,
            })
        };
        Self {
            layouts: next.layouts.clone(),
            changes: Some(self.layouts.iter().filter_map(change).collect()),
        }
    }

    pub(crate) fn enter(self: &Arc<Self>) -> Entered {
        Entered(IN_FORCE.replace(Some(Arc::clone(self))))
    }

    /// Returns the row layout that the cluster's active service version uses for the table type
    /// `id`. `None` if it equals this program's layout.
    fn find(&self, id: TypeId) -> Option<&Arc<Layout>> {
        self.layouts.iter().find(|layout| {
            layout.table.id == id && layout.keys.added().or(layout.rows.added()).is_some()
        })
    }
}

/// Whether this thread is executing a call of the service while the cluster still runs an older
/// version of the service than this program has.
#[inline]
pub(super) fn is_older_in_force() -> bool {
    IN_FORCE.with_borrow(Option::is_some)
}

/// The extra state that a table needs when the row layout differs between service versions, such as
/// rows in earlier layouts. Most tables need none of it.
#[derive(Clone, Default)]
pub(super) struct Layouts {
    /// The table's row layout in the service version that the cluster currently runs; `None` if it
    /// equals this program's own layout.
    in_force: Option<Arc<Layout>>,
    /// The table's rows that are stored in the layouts of earlier service versions, newest layout
    /// first. Each group has the mapping that converts its rows to this program's layout.
    earlier: Vec<(ByteTable, Arc<Mapping>)>,
    /// For each earlier version of the row type, the encoded mapping that converts its rows to the
    /// version that the cluster runs. The key of each mapping is the position of that earlier
    /// version in the field `earlier`.
    catalog: ByteTable,
    /// Keys of the rows that the cluster's active service version cannot decode, each with the
    /// reason.
    premature: ByteTable,
}

impl Layouts {
    /// Creates the metadata that tracks in which versions of the row type a table's rows are
    /// encoded. Called when the table gets its first row. Returns `None` if no metadata is needed,
    /// because the cluster's active service version encodes rows exactly as this program does.
    pub(super) fn of_new(table: TableType) -> Option<Box<Self>> {
        let in_force =
            IN_FORCE.with_borrow(|in_force| in_force.as_ref()?.find(table.id).cloned())?;
        Some(Box::new(Self {
            in_force: Some(in_force),
            ..Self::default()
        }))
    }

    /// Reassembles a table from the `parts` that [`Self::register`] has recorded. These hold the
    /// table's rows, grouped by the version of the row type (layout) in which they are encoded. If
    /// a service upgrade is adding fields to the row type, the existing rows are not re-encoded,
    /// but become a group with an earlier layout.
    pub(super) fn restore(
        table: TableType,
        parts: scope::Parts,
    ) -> Result<(ByteTable, Option<Box<Self>>), String> {
        let scope::Parts {
            mut pairs,
            others,
            premature,
        } = parts;
        let mut others = others.into_iter();
        let thread = IN_FORCE.with_borrow(Option::clone).unwrap_or_default();
        let in_force = thread.find(table.id).cloned();
        let mut catalog = others.next().unwrap_or_default();
        let mapping =
            |at: u32| decode::<Mapping>(&catalog.get(&at.to_be_bytes()).unwrap_or_default());
        let stored = others.zip(0..).map(|(rows, at)| Ok((rows, mapping(at)?)));
        let mut stored = stored.collect::<Result<Vec<_>, String>>()?;
        if let Some(change) = thread
            .changes
            .iter()
            .flatten()
            .find(|change| change.before.table.id == table.id)
        {
            stored.insert(0, (std::mem::take(&mut pairs), Mapping::default()));
            stored.retain(|(rows, _)| !rows.is_empty());
            change.make(&mut stored)?;
            catalog = ByteTable::new();
            for ((_, mapping), at) in stored.iter().zip(0_u32..) {
                catalog.set(&at.to_be_bytes(), &encode(mapping));
            }
        }
        if in_force.is_none() && stored.is_empty() {
            return Ok((pairs, None));
        }
        let own = &table.schemas()?[1];
        let to_own = in_force
            .as_ref()
            .map_or_else(|| compare(own, own, Rules::State), |it| Ok(it.rows.clone()))?;
        let earlier = stored
            .into_iter()
            .map(|(rows, mapping)| (rows, Arc::new(mapping.then(&to_own))))
            .collect();
        let premature = premature
            .filter(|_| in_force.is_some() && thread.changes.is_none())
            .unwrap_or_default();
        let layouts = Self {
            in_force,
            earlier,
            catalog,
            premature,
        };
        for (rows, mapping) in layouts
            .mapping()
            .map(|mapping| (&pairs, mapping))
            .into_iter()
            .chain(layouts.earlier())
        {
            if mapping.field_without_default().is_some() {
                table.rewrite_first(rows, [mapping, &Mapping::default()])?;
            }
        }
        Ok((pairs, Some(Box::new(layouts))))
    }

    /// Registers a table with the thread-local [scope] that collects all tables while the service's
    /// state is serialized. `pairs` are the table's rows; any further rows that `self` stores for
    /// the table are registered with them. Returns the number to serialize in place of the table,
    /// or `None` if no such scope is active.
    pub(super) fn register(&self, pairs: &ByteTable) -> Option<u64> {
        let name = self.in_force.as_ref().map_or("", |layout| &layout.name);
        scope::register(
            pairs,
            &Vec::from_iter(self.hashed()),
            Some((name, &self.premature)).filter(|it| !it.1.is_empty()),
        )
    }

    /// Iterates over the internal tables that the state hash must cover besides the main table.
    /// They hold the rows that are still in the formats of earlier service versions, and the
    /// mappings that convert those rows. Empty if there are no earlier formats.
    pub(super) fn hashed(&self) -> impl Iterator<Item = &ByteTable> {
        (!self.earlier.is_empty())
            .then_some(&self.catalog)
            .into_iter()
            .chain(self.earlier.iter().map(|(rows, _)| rows))
    }

    /// Returns the mapping between the row layout of the cluster's active service version and this
    /// program's row type. `None` if both have the same fields.
    #[inline]
    pub(super) fn mapping(&self) -> Option<&Mapping> {
        self.in_force
            .as_ref()
            .map(|layout| &layout.rows)
            .filter(|rows| rows.has_new_fields())
    }

    /// Returns the rows that are still encoded as in earlier versions of the service. Each group of
    /// rows comes with the mapping from its schema to this program's.
    pub(super) fn earlier(&self) -> impl Iterator<Item = (&ByteTable, &Mapping)> {
        self.earlier
            .iter()
            .filter(|(rows, _)| !rows.is_empty())
            .map(|(rows, mapping)| (rows, &**mapping))
    }

    /// Returns a copy of the table's rows in earlier layouts and of their metadata, for a long read
    /// that runs alongside writes. See [`ByteTable::read_view`].
    pub(super) fn read_view(&self) -> Option<Self> {
        let earlier = self
            .earlier
            .iter()
            .map(|(rows, mapping)| Some((rows.read_view()?, Arc::clone(mapping))));
        let in_force = self.in_force.clone();
        let catalog = self.catalog.clone();
        Some(Self {
            in_force,
            earlier: earlier.collect::<Option<_>>()?,
            catalog,
            premature: ByteTable::new(),
        })
    }

    /// Encodes a row in the format of the service version that the cluster currently runs, which
    /// may be older than this program's. If that version would be unable to decode the key or the
    /// row, also adds the key to the set `premature`.
    pub(super) fn encode<K: serde::Serialize + ?Sized, V: Message>(
        &mut self,
        (key, bytes): (&K, &[u8]),
        row: &V,
    ) -> Vec<u8> {
        self.forget_premature(bytes);
        let Some(layout) = &self.in_force else {
            return encode(row).into();
        };
        let checked = encode_older(&key, &layout.keys, NewVariants::Refused, Vec::new())
            .and_then(|_| encode_older(row, &layout.rows, NewVariants::Refused, Vec::new()));
        checked.unwrap_or_else(|why| {
            self.premature.set(bytes, why.as_bytes());
            encode_older(row, &layout.rows, NewVariants::Kept, Vec::new())
                .unwrap_or_else(|why| panic!("a row of a table cannot be encoded: {why}"))
        })
    }

    pub(super) fn forget_premature(&mut self, key: &[u8]) {
        if !self.premature.is_empty() {
            self.premature.delete(key);
        }
    }

    /// Looks up `key` among the rows that are still stored in the layout of an earlier service
    /// version, and decodes its row.
    #[inline(never)]
    pub(super) fn get_earlier<V: Message>(&self, key: &[u8]) -> Option<V> {
        self.earlier()
            .find_map(|(rows, mapping)| Some(decode_older_row(&rows.get_pinned(key)?, mapping)))
    }

    /// Deletes `key` from the rows that are still stored in the layout of an earlier service
    /// version. Returns the encoded row, and the mapping that is needed to decode it.
    pub(super) fn delete_earlier(&mut self, key: &[u8]) -> Option<(bytes::Bytes, &Mapping)> {
        let mut filled = self.earlier.iter_mut().filter(|(rows, _)| !rows.is_empty());
        filled.find_map(|(rows, mapping)| Some((rows.delete(key)?, &**mapping)))
    }
}

/// Decodes a table row. Without a `mapping`, the row has this program's current type. With one, the
/// row was written in an older layout, and `mapping` converts it.
#[inline]
pub(super) fn decode_row<V: Message>(bytes: &[u8], mapping: Option<&Mapping>) -> V {
    match mapping {
        None => decode(bytes).unwrap_or_else(|why| undecodable::<V>(&why)),
        Some(mapping) => decode_older_row(bytes, mapping),
    }
}

#[inline(never)]
fn decode_older_row<V: Message>(bytes: &[u8], mapping: &Mapping) -> V {
    guard!("row-lacks-added-field");
    decode_older(bytes, mapping).unwrap_or_else(|why| undecodable::<V>(&why))
}

#[cold]
fn undecodable<V>(why: &dyn std::fmt::Display) -> ! {
    panic!(
        "a stored `{}` of a table cannot be decoded: {why}",
        crate::service::type_name::<V>()
    )
}
