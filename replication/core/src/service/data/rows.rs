//! Hides the key and row types of a table, and shows its rows as JSON.

use std::fmt::Write as _;
use std::ops::Bound;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::TableInfo;
use crate::service::json::append_json;
use crate::service::table::key_codec::{decode_key, encode_key};
use crate::service::table::{ByteTable, MigratingTable, Pairs, Range, Table};
use crate::service::{Message, type_name};

const BEFORE_KEY: &str = r#"{"key":"#;

/// The rows of a table in key order, or why one of them can't be shown.
pub type RowIter<'a> = Box<dyn Iterator<Item = Result<Row, String>> + 'a>;

/// A table whose rows can be shown.
pub trait Rows {
    /// Describes the table, except for its name.
    fn info(&self) -> TableInfo;

    /// Encodes a key that is given as text.
    fn parse_key(&self, text: &str) -> Result<Vec<u8>, String>;

    /// Iterates over the rows from the encoded key `start` on.
    fn rows_from(&self, start: &[u8]) -> RowIter<'_>;
}

/// A key and its row.
#[derive(PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Row {
    /// The encoded key.
    pub(super) key: Vec<u8>,
    json: String,
    key_end: usize,
}

impl Row {
    /// Formats a row. `encoded_key` determines the order.
    pub fn new(
        encoded_key: &[u8],
        key: &impl Serialize,
        row: &impl Serialize,
    ) -> Result<Self, String> {
        let mut json = Vec::with_capacity(256);
        json.extend_from_slice(BEFORE_KEY.as_bytes());
        append_json(&mut json, key)?;
        let key_end = json.len();
        json.extend_from_slice(br#","row":"#);
        append_json(&mut json, row)?;
        json.push(b'}');
        Ok(Self {
            key: encoded_key.to_vec(),
            json: String::from_utf8(json).map_err(|error| error.to_string())?,
            key_end,
        })
    }

    /// Returns `{"key":…,"row":…}`, and `"in":[…]` if the table has several parts.
    pub fn json(&self) -> &str {
        &self.json
    }

    pub(super) fn key_json(&self) -> &str {
        &self.json[BEFORE_KEY.len()..self.key_end]
    }

    pub(super) fn found_in(mut self, indexes: &str) -> Self {
        if !indexes.is_empty() {
            self.json.pop();
            _ = write!(self.json, r#","in":[{indexes}]}}"#);
        }
        self
    }
}

/// Reads a key as JSON, or else as a string without its quotes.
pub fn parse_json_key<K: DeserializeOwned>(text: &str) -> Result<K, String> {
    let as_string = || serde_json::from_str(&serde_json::Value::from(text).to_string());
    serde_json::from_str(text).or_else(|json_error| {
        // Report the error for the form that the user most likely meant.
        let is_json = serde_json::from_str::<serde::de::IgnoredAny>(text).is_ok();
        let is_meant_as_json = is_json || text.starts_with(['[', '{', '"']);
        as_string().map_err(|error| if is_meant_as_json { json_error } else { error }.to_string())
    })
}

fn show_range<'a, K: Message, V: 'a, W: Serialize + 'a>(
    mut range: Range<'a, K, V>,
    show: fn(V) -> W,
) -> RowIter<'a> {
    Box::new(std::iter::from_fn(move || {
        let (key, _, row) = range.next_from(false)?;
        Some(Row::new(key, &decode_key::<K>(key), &show(row)))
    }))
}

fn info_of<K, V>(rows: u64, bytes: u64) -> TableInfo {
    TableInfo {
        name: String::new(),
        key_type: type_name::<K>(),
        row_type: type_name::<V>(),
        rows,
        bytes,
    }
}

fn from(start: &[u8]) -> impl for<'a> Fn(&'a ByteTable) -> Pairs<'a> {
    |rows| rows.range_between(Bound::Included(start.to_vec()), Bound::Unbounded)
}

/// A table, and the part of each row that users should see.
pub(crate) struct ShownTable<K, V, W>(pub(crate) Table<K, V>, pub(crate) fn(V) -> W);

impl<K: Message + Ord, V: Message, W: Serialize> Rows for ShownTable<K, V, W> {
    fn info(&self) -> TableInfo {
        info_of::<K, W>(self.0.len(), self.0.size())
    }

    fn parse_key(&self, text: &str) -> Result<Vec<u8>, String> {
        Ok(encode_key(&parse_json_key::<K>(text)?))
    }

    fn rows_from(&self, start: &[u8]) -> RowIter<'_> {
        show_range(self.0.select(from(start)), self.1)
    }
}

pub(crate) struct ShownMigration<K, Old, New>(pub(crate) MigratingTable<K, Old, New>);

impl<K: Message + Ord, Old: Message, New: Message + From<Old>> Rows
    for ShownMigration<K, Old, New>
{
    fn info(&self) -> TableInfo {
        info_of::<K, New>(self.0.len(), self.0.size())
    }

    fn parse_key(&self, text: &str) -> Result<Vec<u8>, String> {
        Ok(encode_key(&parse_json_key::<K>(text)?))
    }

    fn rows_from(&self, start: &[u8]) -> RowIter<'_> {
        show_range(self.0.select(from(start)), |row| row)
    }
}

/// Shows keys and rows in hexadecimal.
pub(crate) struct ShownBytes(pub(crate) ByteTable);

impl Rows for ShownBytes {
    fn info(&self) -> TableInfo {
        TableInfo {
            key_type: "hex".to_owned(),
            row_type: "hex".to_owned(),
            ..info_of::<(), ()>(self.0.len(), self.0.size())
        }
    }

    fn parse_key(&self, text: &str) -> Result<Vec<u8>, String> {
        hex::decode(text.trim_matches('"')).map_err(|error| error.to_string())
    }

    fn rows_from(&self, start: &[u8]) -> RowIter<'_> {
        let pairs = from(start)(&self.0);
        Box::new(pairs.map(|(key, row)| Row::new(&key, &hex::encode(&key), &hex::encode(row))))
    }
}
