//! The table of the swarm's service, in the runs that have one
//! (docs/internals/protocol/snapshots.md#tables).

use std::collections::BTreeMap;

use hovercraft_core::Context;
use hovercraft_core::table::Table;
use serde::{Deserialize, Serialize};
use simulator::streams::scramble;

/// Number of different keys. It is small, so that writes hit both deleted and existing rows.
const KEYS: u64 = 12;

/// Minimum number of changes at which a clone of a table shares them with the original instead of
/// copying them.
const SHARED_FROM: u64 = 129;

/// Number of consecutive deleted rows that a scan remembers as a gap, which later scans skip.
const GAP_ROWS: u64 = 16;

/// The table of one partition. The first write that asks for it creates it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Rows(Option<Table<u64, u64>>);

impl Rows {
    /// Writes one row and may delete one, as `tag` decides. Now and then it drops the table,
    /// replaces it by a clone, or makes further changes in a transaction.
    pub(super) fn write(&mut self, tag: u64, context: &mut Context<'_>) {
        let choice = scramble(tag);
        let table = self.0.get_or_insert_default();
        let [first, second] = [choice % KEYS, (choice >> 8) % KEYS];
        table.put(
            &first,
            &table.get(&second).unwrap_or(0).wrapping_add(choice),
        );
        match choice >> 58 {
            0 => self.0 = None,
            1 => *table = table.clone(),
            2..32 => _ = table.delete(&second),
            32 if choice % 4 == 0 => delete_while_shared(table, second),
            33..48 => transact(table, choice, context),
            _ => {}
        }
    }

    /// Returns a hash of the results of a lookup and a range scan, at a key that is derived from
    /// `tag`.
    pub(super) fn read(&self, tag: u64) -> u64 {
        let (Some(table), key) = (&self.0, (scramble(tag) >> 16) % KEYS) else {
            return 0;
        };
        let rows = table
            .range(key..)
            .take(3)
            .chain(table.range(..key).next_back());
        rows.fold(table.get(&key).unwrap_or(0), |hash, (key, value)| {
            scramble(hash ^ key ^ value)
        })
    }

    pub(super) fn prefetch(&self, tag: u64) {
        self.0
            .iter()
            .for_each(|table| table.prefetch(&(scramble(tag) % KEYS)));
    }

    pub(super) fn hash(&self) -> u64 {
        self.0.as_ref().map_or(0, Table::state_hash)
    }
}

/// Changes rows in nested transactions, either of which may fail, and compares the result with a
/// model.
fn transact(table: &mut Table<u64, u64>, choice: u64, context: &mut Context<'_>) {
    let [first, second, third] = [16, 24, 32].map(|shift| (choice >> shift) % KEYS);
    let result_of = |bit: u32| {
        if choice >> bit & 1 == 0 {
            Ok(())
        } else {
            Err(())
        }
    };
    let [inner, outer] = [40, 41].map(result_of);

    let mut expected: BTreeMap<u64, u64> = table.range(..).collect();
    if outer.is_ok() {
        expected.insert(first, choice);
        if inner.is_ok() {
            expected.remove(&second);
            expected.insert(first, !choice);
        }
        expected.remove(&third);
    }

    let timers = context.effects().timers.clone();
    _ = context.transaction(table, |table, context| {
        table.put(&first, &choice);
        _ = context.transaction(table, |table, _| {
            table.delete(&second);
            table.put(&first, &!choice);
            inner
        });
        table.delete(&third);
        // The reminders own the timers, so only a transaction that fails may touch them.
        if let (Err(()), Some((_, id))) = (outer, timers.iter().next()) {
            context.cancel_timer(id);
        }
        outer
    });
    assert!(
        table.range(..).eq(expected) && context.effects().timers == timers,
        "a transaction is not atomic"
    );
}

/// Deletes a row while a clone shares the changes of the table. The next writes merge that deletion
/// with the earlier changes.
fn delete_while_shared(table: &mut Table<u64, u64>, key: u64) {
    let further = KEYS..KEYS + SHARED_FROM;
    further.clone().for_each(|key| table.put(&key, &key));
    let clone = table.clone();
    table.delete(&key);
    insert_into_gap(table, KEYS + key);
    drop(clone);
    further.for_each(|key| _ = table.delete(&key));
}

/// Deletes the first rows after [`KEYS`] so that a scan finds a gap, and checks that the gap does
/// not hide a new row at `key`. The deletions leave tombstones only while a clone shares the rows.
fn insert_into_gap(table: &mut Table<u64, u64>, key: u64) {
    let first_key = |table: &Table<u64, u64>| table.range(KEYS..).next().map(|(key, _)| key);
    (KEYS..KEYS + GAP_ROWS).for_each(|key| _ = table.delete(&key));
    assert_eq!(
        first_key(table),
        Some(KEYS + GAP_ROWS),
        "a scan does not skip exactly the deleted rows"
    );

    table.put(&key, &key);
    assert_eq!(first_key(table), Some(key), "a gap hides a new row");
}
