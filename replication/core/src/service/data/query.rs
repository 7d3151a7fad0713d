//! Lists the tables, or returns a few of their rows.

use bytes::Bytes;
use prost::Message as _;

use super::{Data, NamedTable};

/// Bounds how long a query keeps a node from executing requests.
const ROWS_MAX: u32 = 1000;

/// Distinguishes a report from a protobuf refusal.
const REPORT_PREFIX: u8 = 0xfd;

/// Asks for a part of the state. Keys are JSON, or strings without their quotes.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct DataQuery {
    /// The table whose rows are wanted, or `None` for a list of the tables and fields.
    #[prost(string, optional, tag = "1")]
    pub table: Option<String>,
    /// The first key.
    #[prost(string, optional, tag = "2")]
    pub from: Option<String>,
    /// The key at which to stop.
    #[prost(string, optional, tag = "3")]
    pub to: Option<String>,
    /// Whether only the key `from` is wanted.
    #[prost(bool, tag = "4")]
    pub is_exact: bool,
    /// How many rows are wanted. If several parts of a table have the last key, there are more.
    #[prost(uint32, tag = "5")]
    pub limit: u32,
}

/// The answer to a [`DataQuery`].
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct DataReport {
    /// The last entry that the state includes.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// Why there is no answer.
    #[prost(string, optional, tag = "2")]
    pub error: Option<String>,
    /// The tables, if no rows were asked for.
    #[prost(message, repeated, tag = "3")]
    pub tables: Vec<TableInfo>,
    /// The other fields, if no rows were asked for.
    #[prost(message, repeated, tag = "4")]
    pub fields: Vec<FieldInfo>,
    /// One JSON object per row.
    #[prost(string, repeated, tag = "5")]
    pub rows: Vec<String>,
    /// The key of the first row that was left out.
    #[prost(string, optional, tag = "6")]
    pub next: Option<String>,
}

/// Describes a table.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct TableInfo {
    /// The fields that lead to the table, with dots between them.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The Rust type of the keys.
    #[prost(string, tag = "2")]
    pub key_type: String,
    /// The Rust type of the rows.
    #[prost(string, tag = "3")]
    pub row_type: String,
    /// The number of rows.
    #[prost(uint64, tag = "4")]
    pub rows: u64,
    /// The encoded size of all keys and rows.
    #[prost(uint64, tag = "5")]
    pub bytes: u64,
}

/// Describes a field that isn't a table.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct FieldInfo {
    /// The field's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Its type, as serde presents it.
    #[prost(string, tag = "2")]
    pub rust_type: String,
}

impl DataReport {
    /// Encodes the report for an admin reply.
    pub fn emit(&self) -> Bytes {
        [&[REPORT_PREFIX], &self.encode_to_vec()[..]]
            .concat()
            .into()
    }

    /// Decodes a report, or returns `None` for a refusal.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        Self::decode(bytes.strip_prefix(&[REPORT_PREFIX])?).ok()
    }
}

impl Data<'_> {
    /// Answers `query` with rows that have at most `bytes_max` bytes together.
    pub(crate) fn answer(self, query: &DataQuery, bytes_max: usize) -> Result<DataReport, String> {
        match &query.table {
            Some(name) => self.table(name)?.page(query, bytes_max),
            None => Ok(DataReport {
                tables: self.tables.iter().map(NamedTable::info).collect(),
                fields: self.fields,
                ..DataReport::default()
            }),
        }
    }
}

impl NamedTable<'_> {
    fn page(&self, query: &DataQuery, bytes_max: usize) -> Result<DataReport, String> {
        let parse = |key: &Option<String>| key.as_ref().map(|it| self.parse_key(it)).transpose();
        let start = parse(&query.from)?.unwrap_or_default();
        let end = match parse(&query.to)? {
            _ if query.is_exact => Some([&start[..], &[0]].concat()),
            end => end,
        };

        let mut report = DataReport::default();
        let mut bytes = 0;
        // The next page starts at a key, so the rows that share one must stay together.
        let mut last_key = None;
        let mut rows_before_key = 0;
        for row in self.rows_from(&start) {
            let row = row?;
            if end.as_ref().is_some_and(|end| row.key >= *end) {
                break;
            }
            if last_key.as_ref() != Some(&row.key) {
                rows_before_key = report.rows.len();
            }

            bytes += row.json().len();
            if bytes > bytes_max && rows_before_key == 0 {
                return Err(format!(
                    "the row with the key {} has more than {bytes_max} bytes as JSON; use \
                     `data export`",
                    row.key_json()
                ));
            }
            if bytes > bytes_max || rows_before_key >= query.limit.min(ROWS_MAX) as usize {
                report.rows.truncate(rows_before_key);
                report.next = Some(row.key_json().to_owned());
                break;
            }
            report.rows.push(row.json().to_owned());
            last_key = Some(row.key);
        }
        Ok(report)
    }
}
