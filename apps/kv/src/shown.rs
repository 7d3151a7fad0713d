//! Shows the store to the `data` command as `kv get` sees it.

use std::time::Duration;

use hovercraft::QueryContext;
use hovercraft_core::service::data::{Row, RowIter, Rows, TableInfo, parse_json_key};
use serde::Serialize;

use super::Kv;
use super::json::Text;

pub(super) struct Shown<'a> {
    pub(super) store: &'a Kv,
    pub(super) context: QueryContext,
}

#[derive(Serialize)]
struct Value {
    value: Text,
    /// The remaining time to live, in the form that `SetFor` takes.
    ttl: Option<Duration>,
}

impl Rows for Shown<'_> {
    fn info(&self) -> TableInfo {
        TableInfo {
            name: String::new(),
            key_type: "text".to_owned(),
            row_type: "value and TTL".to_owned(),
            rows: self.store.pairs.len(),
            bytes: self.store.pairs.size(),
        }
    }

    fn parse_key(&self, text: &str) -> Result<Vec<u8>, String> {
        parse_json_key::<Text>(text).map(|key| key.to_vec())
    }

    fn rows_from(&self, start: &[u8]) -> RowIter<'_> {
        let now = self.context.now();
        Box::new(
            self.store
                .pairs
                .range(start..)
                .filter_map(move |(key, value)| {
                    let ttl = match self.store.expiries.deadline(&key) {
                        Some(deadline) if deadline <= now => return None,
                        deadline => deadline.map(|deadline| deadline.since(now)),
                    };
                    let value = Text(value);
                    Some(Row::new(&key, &Text(key.clone()), &Value { value, ttl }))
                }),
        )
    }
}
