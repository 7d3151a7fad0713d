//! Shows a service's state as JSON, for the `data` command.
//!
//! We use the binary's own types rather than the stored schemas, which know a `Uuid` only as
//! sixteen numbers. Tables are named after the fields that lead to them. Those that differ only in
//! a partition, a list index or a map key have the same name, and count as parts of one table.

mod query;
mod rows;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fmt;

use super::Service;
use super::json::{Place, to_json_with_places};
use super::schema::{Field, Mapping, Schema, Shape, TablePaths, outline};
use super::table::scope;
pub use super::table::serialize_lent;
use super::version::Schemas;
pub use query::{DataQuery, DataReport, FieldInfo, TableInfo};
pub use rows::{Row, RowIter, Rows, parse_json_key};
pub(crate) use rows::{ShownBytes, ShownMigration, ShownTable};

/// How much of the state to look at.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Detail {
    /// Only the tables, which takes no longer as the state grows.
    Tables,
    /// The [plain fields](Data::plain_fields) too.
    Everything,
}

/// The tables and other fields of a service.
#[derive(Debug, Default)]
pub struct Data<'a> {
    /// In the order of the fields.
    pub tables: Vec<NamedTable<'a>>,
    /// The state as JSON, with each table replaced by its name. Only for [`Detail::Everything`].
    pub plain_fields: Option<String>,
    fields: Vec<FieldInfo>,
}

/// All tables with one name.
pub struct NamedTable<'a> {
    name: String,
    /// Each with the JSON of the partition, indexes and keys that lead to it.
    parts: Vec<(String, Box<dyn Rows + 'a>)>,
}

impl<'a> Data<'a> {
    /// Describes a state that consists of one table.
    pub fn of_table(name: &str, rows: impl Rows + 'a) -> Self {
        let mut data = Self::default();
        data.add(name.to_owned(), String::new(), Box::new(rows));
        data
    }

    pub(super) fn of<S: Service>(service: &S, detail: Detail) -> Result<Self, String> {
        let schemas = Schemas::of::<S>()?;
        let schema = schemas.state();
        let is_partitioned = S::PARTITION_COUNT > 0;
        let root = match schema.shape(Schema::ROOT) {
            // Each partition is stored as a pair of its timers and its state.
            Shape::Seq(pair) if is_partitioned => schema.children(*pair).last(),
            _ => Some(Schema::ROOT),
        };
        let root = root.ok_or("the type of the partitions is unknown")?;

        let (paths, identity) = (TablePaths::new(schema).with_keys(), Mapping::default());
        let mut data = Self::default();
        let mut states = Vec::new();
        for (number, state) in service.partition_states().enumerate() {
            let partition = is_partitioned.then_some(number);
            let (written, tables) = scope::lend(|| match detail {
                Detail::Tables => {
                    to_json_with_places(&outline(&state, &paths, root, &identity), partition)
                }
                Detail::Everything => to_json_with_places(&state, partition),
            });
            let (json, places) = written?;
            for (Place { name, indexes }, rows) in places.into_iter().zip(tables) {
                data.add(name, indexes, rows);
            }
            states.push(json);
        }

        data.plain_fields = (detail == Detail::Everything).then(|| match states.join(",") {
            states if is_partitioned => format!("[{states}]"),
            state => state,
        });
        if let Shape::Struct(_, fields) = schema.shape(root) {
            let plain = fields.iter().filter(|field| {
                let is_table = |name| data.table(name).is_ok();
                !field.names.iter().any(is_table)
            });
            let describe = |field: &Field| FieldInfo {
                name: field.names.to_string(),
                rust_type: schema.format_type(field.shape),
            };
            data.fields = plain.map(describe).collect();
        }
        Ok(data)
    }

    fn add(&mut self, name: String, indexes: String, rows: Box<dyn Rows + 'a>) {
        match self.tables.iter_mut().find(|table| table.name == name) {
            Some(table) => table.parts.push((indexes, rows)),
            None => self.tables.push(NamedTable {
                name,
                parts: vec![(indexes, rows)],
            }),
        }
    }

    fn table(&self, name: &str) -> Result<&NamedTable<'a>, String> {
        let found = self.tables.iter().find(|table| table.name == name);
        found.ok_or_else(|| {
            if self.fields.iter().any(|field| field.name == name) {
                return format!("`{name}` is a plain field, which only `data export` shows");
            }
            let names = Vec::from_iter(self.tables.iter().map(NamedTable::name));
            match names.join("`, `") {
                _ if names.is_empty() => "the service has no tables; use `data export`".to_owned(),
                names => format!("there is no table `{name}`; the tables are `{names}`"),
            }
        })
    }
}

impl NamedTable<'_> {
    /// Returns the fields that lead to the table, with dots between them.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Describes the table.
    pub fn info(&self) -> TableInfo {
        let mut parts = self.parts.iter().map(|(_, rows)| rows.info());
        let first = TableInfo {
            name: self.name.clone(),
            ..parts.next().unwrap_or_default()
        };
        parts.fold(first, |sum, part| TableInfo {
            rows: sum.rows + part.rows,
            bytes: sum.bytes + part.bytes,
            ..sum
        })
    }

    /// Encodes a key that is given as JSON, or as a string without its quotes.
    fn parse_key(&self, text: &str) -> Result<Vec<u8>, String> {
        self.parts[0].1.parse_key(text).map_err(|why| {
            let TableInfo { key_type, .. } = self.info();
            format!(
                "`{text}` is not a key of `{}`, which are `{key_type}`: {why}",
                self.name
            )
        })
    }

    /// Yields the rows of all parts in key order, starting at the encoded key `start`.
    pub fn rows_from(&self, start: &[u8]) -> RowIter<'_> {
        let mut parts = Vec::from_iter(self.parts.iter().map(|(_, rows)| rows.rows_from(start)));
        let mut heads = BinaryHeap::new();
        let mut unread = Vec::from_iter(0..parts.len());
        Box::new(std::iter::from_fn(move || {
            for part in unread.drain(..) {
                match parts[part].next() {
                    Some(Ok(row)) => heads.push(Reverse((row, part))),
                    Some(Err(why)) => return Some(Err(why)),
                    None => {}
                }
            }
            let Reverse((row, part)) = heads.pop()?;
            unread.push(part);
            Some(Ok(row.found_in(&self.parts[part].0)))
        }))
    }
}

impl fmt::Debug for NamedTable<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.info().fmt(f)
    }
}
