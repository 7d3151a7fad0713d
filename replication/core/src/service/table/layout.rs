//! Tracks the row layouts that a table accumulates across service versions.
//!
//! An upgrade can add fields to a table's rows without re-encoding them, so rows with different
//! layouts coexist. Rows carry no version tag. Instead, a table has one [`ByteTable`] per layout,
//! and each key is in exactly one of them. A *catalog* stores the [`Mapping`] from each earlier
//! layout to that of the active version (docs/internals/protocol/snapshots.md#tables).
//!
//! # Invariants
//! 1. Only `put` encodes rows, always in the active version's layout.
//! 2. The catalog changes only at the entry that changes the version, and identically in all
//!    binaries.
//!
//! While an older version is active, its layouts are kept in a thread-local variable. Any call to
//! the service may create a table that needs them, and serde can't pass arguments down.

use std::any::TypeId;
use std::cell::RefCell;
use std::sync::Arc;

use super::key_codec::check_key_type;
use super::{ByteTable, scope};
use crate::service::codec::{self, panic_unencodable};
use crate::service::schema::{
    Defaults, Known, Mapping, NewVariants, Rules, Schema, ShapeId, compare, decode_older,
    encode_older,
};
use crate::service::{Encoding, Message, decode, encode, without_paths};

/// Rows per layout to sanity-check when the row type gains fields, and on restore if a field has no
/// recorded default.
pub(crate) const ROWS_CHECKED: usize = 64;

const COMPATIBILITY_CHECKED: &str = "this build's state extends the active version's";

#[derive(Clone, Copy, Debug)]
pub(crate) struct TableType {
    id: TypeId,
    name: fn() -> &'static str,
    known: fn() -> [&'static Known; 2],
    check_keys: fn(&Schema) -> Result<Option<String>, String>,
    defaults: fn(Mapping, [&Schema; 2], [&Mapping; 2]) -> Defaults,
    rewrite: Rewrite,
}

/// Decodes a row with the first mapping, and re-encodes it with the second.
type Rewrite = fn(&[u8], [&Mapping; 2]) -> Result<Vec<u8>, String>;

impl TableType {
    pub(super) fn of<K: Message + Ord, V: Message>() -> Self {
        Self {
            id: TypeId::of::<(K, V)>(),
            name: std::any::type_name::<super::Table<K, V>>,
            known: || [Known::of::<K>(), Known::of::<V>()],
            check_keys: check_key_type::<K>,
            defaults: Defaults::of::<V>,
            rewrite: |row, [from, to]| {
                let row = decode_older::<V>(row, from)?;
                encode_older(&row, to, NewVariants::Kept, Encoding::VERBATIM)
                    .map_err(|error| error.to_string())
            },
        }
    }

    /// Checks that a table can store these types, and returns any flaw that format 1 tolerates.
    ///
    /// The caller prefixes both texts with the table's name.
    pub(crate) fn check(&self) -> Result<Option<String>, String> {
        let explain = |why: &String| format!("cannot store its rows: {why}");
        let [keys, _] = self.schemas().map_err(|why| explain(&why))?;
        let flaw = (self.known)()
            .into_iter()
            .find_map(|known| known.traced.as_ref().ok()?.flaw.as_ref())
            .map(explain);

        match (self.check_keys)(keys) {
            Ok(key_flaw) => Ok(flaw.or(key_flaw)),
            // A flaw is the more precise explanation.
            Err(fatal) => Err(flaw.unwrap_or(fatal)),
        }
    }

    /// Tests new fields on real rows, because a type that validates its input may reject all
    /// generated ones.
    fn rewrite_sample_rows(
        &self,
        rows: &ByteTable,
        mappings: [&Mapping; 2],
    ) -> Result<Vec<Vec<u8>>, String> {
        let rewrite = |row: &[u8]| {
            let rewritten = (self.rewrite)(row, mappings).map_err(|why| {
                format!(
                    "cannot be read: {why}. A new field needs `#[serde(default)]`, even if it is \
                     an `Option` with `#[serde(with)]`"
                )
            })?;
            if (self.rewrite)(row, mappings).as_ref() != Ok(&rewritten) {
                let why = "changes each time it is read. Defaults must be constant, and rows must \
                                       not contain a `HashMap`";
                return Err(why.to_owned());
            }
            Ok(rewritten)
        };

        // Tables nested in a row are encoded as plain maps.
        let rewritten: Result<_, String> = scope::provide(Vec::new(), || {
            rows.iter()
                .take(ROWS_CHECKED)
                .map(|(_, row)| rewrite(&row))
                .collect()
        });
        rewritten
            .map_err(|why| format!("a stored row of a `{}` {why}", without_paths((self.name)())))
    }

    fn schemas(&self) -> Result<[&'static Schema; 2], String> {
        let [keys, rows] = (self.known)().map(|known| known.traced.as_ref());
        Ok([&keys?.schema, &rows?.schema])
    }
}

/// How an older version encodes one table type, with mappings to our key and row types.
#[derive(Debug)]
struct Layout {
    table: TableType,
    name: String,
    row_schema: Schema,
    keys: Mapping,
    rows: Mapping,
}

#[derive(Debug, Default)]
pub(crate) struct ActiveLayouts {
    layouts: Vec<Arc<Layout>>,
    /// The table types that gain fields. Only set during the upgrade to this version.
    changes: Option<Vec<LayoutChange>>,
}

#[derive(Debug)]
struct LayoutChange {
    before: Arc<Layout>,
    after: Arc<Layout>,
    defaults: Defaults,
}

impl LayoutChange {
    /// Extends the mapping of each stored layout to the new one, recording defaults for the new
    /// fields.
    fn apply(&self, stored: &mut [(ByteTable, Mapping)]) -> Result<(), String> {
        let Self { before, after, .. } = self;
        let mut defaults = self.defaults.clone();
        for (rows, mapping) in &*stored {
            let stored_to_own = mapping.compose(&before.rows);
            for row in before
                .table
                .rewrite_sample_rows(rows, [&stored_to_own, &after.rows])?
            {
                defaults.collect_from_row(&after.row_schema, &row);
            }
        }

        let change = defaults.into_mapping();
        if let Some(field) = change.field_without_default()
            && !stored.is_empty()
        {
            tracing::warn!(
                "the default of the new field `{field}` in the table `{}` is not recorded, \
                 because the sampled rows gave none, or different ones. Old rows get it from the \
                 running binary, so later versions must not change it",
                before.name
            );
        }

        for (_, mapping) in stored {
            *mapping = mapping.compose(&change);
        }
        Ok(())
    }
}

thread_local! {
    static ACTIVE_LAYOUTS: RefCell<Option<Arc<ActiveLayouts>>> = const { RefCell::new(None) };
}

pub(crate) struct LayoutsGuard(Option<Arc<ActiveLayouts>>);

impl Drop for LayoutsGuard {
    fn drop(&mut self) {
        ACTIVE_LAYOUTS.set(self.0.take());
    }
}

impl ActiveLayouts {
    /// `mapping` leads from the active version's state schema `old` to this binary's `own`.
    pub(crate) fn new(
        [old, own]: [&Schema; 2],
        mapping: &Mapping,
        tables: &[(ShapeId, TableType)],
    ) -> Self {
        let layout_of = |&(id, table): &(ShapeId, TableType)| {
            let [key_schema, row_schema] = old.key_and_row_schemas(mapping.old_table(id)?)?;
            let schemas = table.schemas().ok()?;
            let keys = compare(&key_schema, schemas[0], Rules::State).expect(COMPATIBILITY_CHECKED);
            let rows = compare(&row_schema, schemas[1], Rules::State).expect(COMPATIBILITY_CHECKED);
            Some(Arc::new(Layout {
                table,
                name: own.describe_location(id),
                row_schema,
                keys,
                rows,
            }))
        };

        Self {
            layouts: tables.iter().filter_map(layout_of).collect(),
            changes: None,
        }
    }

    pub(crate) fn differs_from_own(&self) -> bool {
        self.layouts
            .iter()
            .any(|layout| self.find_differing(layout.table.id).is_some())
    }

    /// Returns the layouts of `next`, along with the changes that lead there from `self`.
    ///
    /// While the returned layouts are entered, tables are converted to `next` as they are
    /// deserialized.
    pub(crate) fn for_upgrade_to(&self, next: &Self) -> Self {
        let change_for = |before: &Arc<Layout>| {
            // Both schemas come from the log, so all binaries write the same catalog.
            let after = next
                .layouts
                .iter()
                .find(|after| after.table.id == before.table.id)?;
            let mapping = compare(&before.row_schema, &after.row_schema, Rules::State)
                .expect(COMPATIBILITY_CHECKED);
            if !mapping.has_new_fields() {
                return None;
            }

            let schemas = [&before.row_schema, &after.row_schema];
            let to_own = [&before.rows, &after.rows];
            let defaults = (before.table.defaults)(mapping, schemas, to_own);
            Some(LayoutChange {
                before: Arc::clone(before),
                after: Arc::clone(after),
                defaults,
            })
        };

        Self {
            layouts: next.layouts.clone(),
            changes: Some(self.layouts.iter().filter_map(change_for).collect()),
        }
    }

    pub(crate) fn enter(self: &Arc<Self>) -> LayoutsGuard {
        LayoutsGuard(ACTIVE_LAYOUTS.replace(Some(Arc::clone(self))))
    }

    fn find_differing(&self, id: TypeId) -> Option<&Arc<Layout>> {
        self.layouts.iter().find(|layout| {
            layout.table.id == id && layout.keys.added().or(layout.rows.added()).is_some()
        })
    }
}

#[inline]
pub(super) fn is_older_active() -> bool {
    ACTIVE_LAYOUTS.with_borrow(Option::is_some)
}

#[derive(Clone)]
struct EarlierLayout {
    rows: ByteTable,
    /// Converts the rows to our layout.
    mapping: Arc<Mapping>,
}

/// Extra state for a table whose row layout differs between versions. Most tables have none.
#[derive(Clone, Default)]
pub(super) struct Layouts {
    /// `None` if the active layout equals ours.
    active: Option<Arc<Layout>>,
    /// Newest first.
    earlier: Vec<EarlierLayout>,
    /// Encoded mappings from each earlier layout to the active one, keyed by index in `earlier`.
    catalog: ByteTable,
    /// The keys of *premature* rows, which the active version can't decode, each with the reason.
    premature: ByteTable,
}

impl Layouts {
    /// Returns `None` if the active layout equals ours.
    pub(super) fn for_new_table(table: TableType) -> Option<Box<Self>> {
        let active = ACTIVE_LAYOUTS
            .with_borrow(|active| active.as_ref()?.find_differing(table.id).cloned())?;
        Some(Box::new(Self {
            active: Some(active),
            ..Self::default()
        }))
    }

    /// Reassembles a table recorded by [`Self::register`]. If an upgrade is adding fields, the
    /// existing rows become an earlier layout instead of being re-encoded.
    pub(super) fn restore(
        table: TableType,
        parts: scope::TableParts,
    ) -> Result<(ByteTable, Option<Box<Self>>), String> {
        let scope::TableParts {
            mut pairs,
            others,
            premature,
        } = parts;
        let active_layouts = ACTIVE_LAYOUTS
            .with_borrow(Option::clone)
            .unwrap_or_default();
        let active = active_layouts.find_differing(table.id).cloned();

        // The catalog comes first, followed by the rows in each earlier layout.
        let mut others = others.into_iter();
        let mut catalog = others.next().unwrap_or_default();
        let mut stored = Vec::new();
        for (rows, index) in others.zip(0_u32..) {
            let encoded = catalog.get(&index.to_be_bytes()).unwrap_or_default();
            stored.push((rows, decode::<Mapping>(&encoded)?));
        }

        let mut changes = active_layouts.changes.iter().flatten();
        if let Some(change) = changes.find(|change| change.before.table.id == table.id) {
            stored.insert(0, (std::mem::take(&mut pairs), Mapping::default()));
            stored.retain(|(rows, _)| !rows.is_empty());
            change.apply(&mut stored)?;

            catalog = ByteTable::new();
            for ((_, mapping), index) in stored.iter().zip(0_u32..) {
                catalog.set(&index.to_be_bytes(), &encode(mapping));
            }
        }
        if active.is_none() && stored.is_empty() {
            return Ok((pairs, None));
        }

        // The stored mappings lead to the active layout. Extend them to this binary's row type.
        let own_schema = table.schemas()?[1];
        let active_to_own = match &active {
            Some(layout) => layout.rows.clone(),
            None => compare(own_schema, own_schema, Rules::State)
                .map_err(|mismatch| mismatch.to_string())?,
        };
        let earlier = stored
            .into_iter()
            .map(|(rows, mapping)| EarlierLayout {
                rows,
                mapping: Arc::new(mapping.compose(&active_to_own)),
            })
            .collect();

        let is_upgrading = active_layouts.changes.is_some();
        let premature = match premature {
            Some(keys) if active.is_some() && !is_upgrading => keys,
            _ => ByteTable::new(),
        };
        let layouts = Self {
            active,
            earlier,
            catalog,
            premature,
        };

        // Where this binary has to supply a default, check on real rows that it can.
        let current = layouts.mapping().map(|mapping| (&pairs, mapping));
        for (rows, mapping) in current.into_iter().chain(layouts.earlier()) {
            if mapping.field_without_default().is_some() {
                table.rewrite_sample_rows(rows, [mapping, &Mapping::default()])?;
            }
        }
        Ok((pairs, Some(Box::new(layouts))))
    }

    pub(super) fn register(&self, pairs: &ByteTable) -> Option<u64> {
        let name = self.active.as_ref().map_or("", |layout| &layout.name);
        let premature = if self.premature.is_empty() {
            None
        } else {
            Some((name, &self.premature))
        };
        scope::register(pairs, &Vec::from_iter(self.hashed_tables()), premature)
    }

    pub(super) fn hashed_tables(&self) -> impl Iterator<Item = &ByteTable> {
        let catalog = (!self.earlier.is_empty()).then_some(&self.catalog);
        catalog
            .into_iter()
            .chain(self.earlier.iter().map(|layout| &layout.rows))
    }

    /// Returns the mapping from the active row layout to ours, unless their fields are the same.
    #[inline]
    pub(super) fn mapping(&self) -> Option<&Mapping> {
        self.active
            .as_ref()
            .map(|layout| &layout.rows)
            .filter(|rows| rows.has_new_fields())
    }

    pub(super) fn earlier(&self) -> impl Iterator<Item = (&ByteTable, &Mapping)> {
        self.earlier
            .iter()
            .filter(|layout| !layout.rows.is_empty())
            .map(|layout| (&layout.rows, &*layout.mapping))
    }

    pub(super) fn read_view(&self) -> Option<Self> {
        let earlier = self.earlier.iter().map(|layout| {
            Some(EarlierLayout {
                rows: layout.rows.read_view()?,
                mapping: Arc::clone(&layout.mapping),
            })
        });
        let active = self.active.clone();
        let catalog = self.catalog.clone();
        Some(Self {
            active,
            earlier: earlier.collect::<Option<_>>()?,
            catalog,
            premature: ByteTable::new(),
        })
    }

    /// Returns what is needed to read the rows, without copying them.
    pub(super) fn handle(&self) -> Self {
        let handle = |layout: &EarlierLayout| EarlierLayout {
            rows: layout.rows.clone_handle(),
            mapping: Arc::clone(&layout.mapping),
        };
        Self {
            active: self.active.clone(),
            earlier: self.earlier.iter().map(handle).collect(),
            ..Self::default()
        }
    }

    /// Encodes a row in the active layout, marking it as premature if the active version couldn't
    /// decode it or its key.
    pub(super) fn encode_row<K: serde::Serialize + ?Sized, V: Message>(
        &mut self,
        key: &K,
        encoded_key: &[u8],
        row: &V,
    ) -> Vec<u8> {
        // Only our own layout has a schema to check against, so a guarded row is encoded twice.
        let is_guarded = codec::Rules::guard_rows();
        let mut own = Vec::new();
        if is_guarded || self.active.is_none() {
            codec::encode_row(&mut own, row).unwrap_or_else(|why| panic_unencodable::<V>(&why));
        }
        self.forget_premature(encoded_key);
        let Some(layout) = &self.active else {
            return own;
        };

        let encoding = if is_guarded {
            Encoding::VERBATIM.normalized()
        } else {
            Encoding::VERBATIM
        };
        let compatible = encode_older(&key, &layout.keys, NewVariants::Refused, encoding)
            .and_then(|_| encode_older(row, &layout.rows, NewVariants::Refused, encoding));
        compatible.unwrap_or_else(|why| {
            self.premature.set(encoded_key, why.to_string().as_bytes());
            encode_older(row, &layout.rows, NewVariants::Kept, encoding)
                .unwrap_or_else(|why| panic_unencodable::<V>(&why))
        })
    }

    pub(super) fn forget_premature(&mut self, key: &[u8]) {
        if !self.premature.is_empty() {
            self.premature.delete(key);
        }
    }

    #[inline(never)]
    pub(super) fn get_earlier<V: Message>(&self, key: &[u8]) -> Option<V> {
        self.earlier()
            .find_map(|(rows, mapping)| Some(decode_older_row(&rows.get_pinned(key)?, mapping)))
    }

    pub(super) fn delete_earlier(&mut self, key: &[u8]) -> Option<(bytes::Bytes, &Mapping)> {
        let mut nonempty = self
            .earlier
            .iter_mut()
            .filter(|layout| !layout.rows.is_empty());
        nonempty.find_map(|layout| Some((layout.rows.delete(key)?, &*layout.mapping)))
    }
}

#[inline]
pub(super) fn decode_row<V: Message>(bytes: &[u8], mapping: Option<&Mapping>) -> V {
    match mapping {
        None => decode(bytes).unwrap_or_else(|why| panic_undecodable::<V>(&why)),
        Some(mapping) => decode_older_row(bytes, mapping),
    }
}

#[inline(never)]
fn decode_older_row<V: Message>(bytes: &[u8], mapping: &Mapping) -> V {
    guard!("row-lacks-added-field");
    decode_older(bytes, mapping).unwrap_or_else(|why| panic_undecodable::<V>(&why))
}

#[cold]
fn panic_undecodable<V>(why: &dyn std::fmt::Display) -> ! {
    panic!(
        "a stored `{}` of a table cannot be decoded: {why}. `put` can replace it",
        crate::service::type_name::<V>()
    )
}
