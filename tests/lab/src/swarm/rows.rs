//! The test service's table, in runs that have one. See
//! docs/internals/protocol/snapshots.md#tables.

use std::collections::BTreeMap;
use std::time::Duration;

use hovercraft_core::Context;
use hovercraft_core::table::{MigratingTable, Table};
use serde::{Deserialize, Serialize};
use simulator::streams::scramble;

/// Few enough keys that writes hit both deleted and existing rows.
const KEYS: u64 = 12;

/// From this many changes on, a table's clone shares them instead of copying them.
const SHARED_FROM: u64 = 129;

/// A scan remembers this many consecutive deleted rows as a gap, for later scans to skip.
const GAP_ROWS: u64 = 16;

/// One partition's table, created by the first write.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Rows(Option<Table<u64, u64>>);

impl Rows {
    /// Writes a row and may delete another, depending on `tag`. Occasionally it drops the table,
    /// replaces it with a clone, migrates it, or runs a transaction.
    pub(super) fn write(&mut self, tag: u64, context: &mut Context<'_>) {
        let choice = scramble(tag);
        let table = self.0.get_or_insert_default();
        let first = choice % KEYS;
        let second = (choice >> 8) % KEYS;
        let value = table.get(&second).unwrap_or(0).wrapping_add(choice);
        table.put(&first, &value);
        match choice >> 58 {
            0 => self.0 = None,
            1 => *table = table.clone(),
            2..32 => _ = table.delete(&second),
            32 if choice.is_multiple_of(4) => delete_while_shared(table, second),
            33..48 => transact(table, choice, context),
            48..51 => migrate(table, choice, context),
            _ => {}
        }
    }

    /// Hashes the results of a lookup and a range scan at a key derived from `tag`.
    pub(super) fn read(&self, tag: u64) -> u64 {
        let Some(table) = &self.0 else {
            return 0;
        };

        let key = (scramble(tag) >> 16) % KEYS;
        let rows = table
            .range(key..)
            .take(3)
            .chain(table.range(..key).next_back());
        rows.fold(table.get(&key).unwrap_or(0), |hash, (key, value)| {
            scramble(hash ^ key ^ value)
        })
    }

    pub(super) fn prefetch(&self, tag: u64) {
        if let Some(table) = &self.0 {
            table.prefetch(&(scramble(tag) % KEYS));
        }
    }

    pub(super) fn hash(&self) -> u64 {
        self.0.as_ref().map_or(0, Table::state_hash)
    }
}

/// Changes rows in two nested transactions, either of which may fail, and checks the result.
fn transact(table: &mut Table<u64, u64>, choice: u64, context: &mut Context<'_>) {
    let [first, second, third] = [16, 24, 32].map(|shift| (choice >> shift) % KEYS);
    let result_of = |bit: u32| {
        if choice >> bit & 1 == 0 {
            Ok(())
        } else {
            Err(())
        }
    };
    let inner = result_of(40);
    let outer = result_of(41);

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
    let events = context.effects().messages.clone();
    _ = context.transaction(table, |table, context| {
        table.put(&first, &choice);
        _ = context.transaction(table, |table, context| {
            table.delete(&second);
            table.put(&first, &!choice);
            // `Reminders` owns the timers, so only changes that will be rolled back may touch them.
            if inner.is_err() || outer.is_err() {
                change_effects(choice >> 42, context);
            }
            inner
        });
        table.delete(&third);
        if outer.is_err() {
            change_effects(choice >> 48, context);
        }
        outer
    });
    let effects = context.effects();
    assert!(
        table.range(..).eq(expected) && effects.timers == timers && effects.messages == events,
        "a transaction is not atomic"
    );
}

/// Sets, moves or cancels a timer, or sends an event.
fn change_effects(choice: u64, context: &mut Context<'_>) {
    let pending = context.effects().timers.iter().next().map(|(_, id)| id);
    let at = context.now() + Duration::from_millis(choice % 16);
    match (choice % 4, pending, context.client()) {
        (0, Some(id), _) => _ = context.cancel_timer(id),
        (1, Some(id), _) => _ = context.set_timer(id, at),
        (2, _, Some(client)) => context.send_bytes(client, choice.to_be_bytes().to_vec()),
        _ => _ = context.set_timer(choice % KEYS, at),
    }
}

/// Changes rows during a migration, whose first step is in a transaction that may fail, and checks
/// that every row is converted in the end.
fn migrate(table: &mut Table<u64, u64>, choice: u64, context: &mut Context<'_>) {
    let [changed, deleted] = [16, 24].map(|shift| (choice >> shift) % KEYS);
    let mut expected: BTreeMap<u64, u64> = table.range(..).collect();
    let mut migrating = MigratingTable::<u64, u64, u64>::new(std::mem::take(table));

    migrating.put(&changed, &choice);
    expected.insert(changed, choice);
    assert!(
        migrating.delete(&deleted) == expected.remove(&deleted)
            && migrating.iter().eq(expected.clone()),
        "a migration hides or repeats rows"
    );

    _ = context.transaction(&mut migrating, |migrating, context| {
        migrating.migrate(context);
        if choice >> 40 & 1 == 0 {
            Ok(())
        } else {
            Err(())
        }
    });
    // The table is smaller than a step, so no step sets a timer.
    migrating.migrate(context);
    assert!(migrating.is_complete(), "a migration skips rows");
    *table = migrating.into_table();
    assert!(table.range(..).eq(expected), "a migration changes rows");
}

/// Deletes a row while a clone shares the table's changes, so that later writes have to merge the
/// deletion with them.
fn delete_while_shared(table: &mut Table<u64, u64>, key: u64) {
    let filler = KEYS..KEYS + SHARED_FROM;
    for key in filler.clone() {
        table.put(&key, &key);
    }

    let clone = table.clone();
    table.delete(&key);
    insert_into_gap(table, KEYS + key);
    drop(clone);

    for key in filler {
        table.delete(&key);
    }
}

/// Deletes the rows after [`KEYS`] to create a gap, and checks that it doesn't hide a new row at
/// `key`. The deletions only leave tombstones while a clone shares the rows.
fn insert_into_gap(table: &mut Table<u64, u64>, key: u64) {
    let first_key = |table: &Table<u64, u64>| table.range(KEYS..).next().map(|(key, _)| key);
    for key in KEYS..KEYS + GAP_ROWS {
        table.delete(&key);
    }
    assert_eq!(
        first_key(table),
        Some(KEYS + GAP_ROWS),
        "a scan does not skip exactly the deleted rows"
    );

    table.put(&key, &key);
    assert_eq!(first_key(table), Some(key), "a gap hides a new row");
}
