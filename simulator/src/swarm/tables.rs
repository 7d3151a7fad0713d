//! The runs whose service has a table (protocol.md §7.18): their options, and what the service does
//! with the table.
//!
//! The reference for each durable replica is a copy with its table in memory
//! ([`Restored`](crate::checkers::restored::Restored)).

use std::fmt;

use hovercraft_core::config::SnapshotLimits;
use hovercraft_core::table::Table;
use serde::{Deserialize, Serialize};

use super::random::Draw;
use crate::streams::scramble;

/// Share of the runs with a table.
const SHARE: f64 = 0.25;
/// Number of different keys. Few enough that writes meet deleted and stored ones.
const KEYS: u64 = 12;

/// When the durable nodes of a run take checkpoints. No other option depends on these.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Tables {
    /// Number of entries after which a checkpoint is due.
    pub after_entries: u64,
    /// Bytes of journal or of changes after which a checkpoint is due. With few, execution waits.
    pub after_bytes: usize,
}

impl Tables {
    /// Draws the options, if the run has a table.
    pub(super) fn draw(draw: Draw) -> Option<Self> {
        draw.chance("tables", SHARE).then(|| Self {
            after_entries: *draw.pick("checkpoint entries", &[1, 3, 10, 25, 50]),
            after_bytes: *draw.pick("checkpoint bytes", &[500, 8_000, 1 << 24, 1 << 24]),
        })
    }

    pub(super) fn configure(self, limits: &mut SnapshotLimits) {
        *limits = limits.with_checkpoints_after(self.after_bytes, self.after_entries);
    }
}

impl fmt::Display for Tables {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a checkpoint after {} entries or {} bytes", self.after_entries, self.after_bytes)
    }
}

/// The table of one partition. The first write that asks for it creates it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Rows(Option<Table<u64, u64>>);

impl Rows {
    /// Changes two rows as `tag` decides. Now and then it drops the table, or replaces it by a
    /// clone.
    pub(super) fn write(&mut self, tag: u64) {
        let (choice, table) = (scramble(tag), self.0.get_or_insert_default());
        let [first, second] = [choice % KEYS, (choice >> 8) % KEYS];
        table.put(&first, &table.get(&second).unwrap_or(0).wrapping_add(choice));
        match choice >> 58 {
            0 => self.0 = None,
            1 => *table = table.clone(),
            2..32 => _ = table.delete(&second),
            _ => {}
        }
    }

    /// Returns a hash of what a lookup and a range find, as `tag` chooses them.
    pub(super) fn read(&self, tag: u64) -> u64 {
        let (Some(table), key) = (&self.0, (scramble(tag) >> 16) % KEYS) else { return 0 };
        let rows = table.range(key..).take(3).chain(table.range(..key).next_back());
        rows.fold(table.get(&key).unwrap_or(0), |hash, (key, value)| scramble(hash ^ key ^ value))
    }

    pub(super) fn prefetch(&self, tag: u64) {
        self.0.iter().for_each(|table| table.prefetch(&(scramble(tag) % KEYS)));
    }

    pub(super) fn hash(&self) -> u64 {
        self.0.as_ref().map_or(0, Table::state_hash)
    }
}
