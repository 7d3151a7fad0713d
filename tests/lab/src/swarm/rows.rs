//! The test service's table, in runs that have one. See
//! docs/internals/protocol/snapshots.md#tables.
//!
//! Every change also goes to a [`Model`], and every result is [compared](scans) with it.

use std::ops::Range;
use std::time::Duration;

use hovercraft_core::Context;
use hovercraft_core::service::table::{MigratingTable, Table};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};
use simulator::streams::scramble;

use super::scans::{self, Model, ModelRow};

/// The first parts of the keys. To find where such a prefix ends, a scan must carry over 0xff.
const GROUPS: [u16; 4] = [0xff, 0x100, 0x101, 0xffff];

/// The second parts, in ascending order. Their lengths lie around those at which the encoding
/// starts a new block, and at which a key no longer fits inline.
const NAMES: [&str; 9] = [
    "",
    "\0",
    "a",
    "aaaaaaaa",
    "aaaaaaaa\0",
    "aaaaaaaaaaaaaaaaaaaaaaaa",
    "aaaaaaaaaaaaaaaaaaaaaaaaa",
    "aaaaaaaaaaaaaaaaaaaaaaaab",
    "b",
];

const GROUP_LEN: u64 = NAMES.len() as u64;

/// Few enough keys that writes hit both deleted and existing rows, but enough for a gap.
const KEYS: u64 = GROUPS.len() as u64 * GROUP_LEN;

/// From this many changes on, a table's clone shares them instead of copying them.
const SHARED_FROM: u64 = 129;

/// A scan remembers this many consecutive deleted rows as a gap, for later scans to skip.
const GAP_ROWS: u64 = 16;

type Key = (u16, String);

/// A value and its padding.
#[derive(PartialEq, Debug, Serialize, Deserialize)]
struct Row(u8, String);

impl ModelRow for Row {
    type Key = Key;

    const KEYS: u64 = KEYS;

    fn key(number: u64) -> Key {
        match GROUPS.get((number / GROUP_LEN) as usize) {
            Some(group) => (*group, NAMES[(number % GROUP_LEN) as usize].to_owned()),
            None => (u16::MAX, format!("c{number:03}")),
        }
    }

    /// Most rows fit inline, and a few fill much of a snapshot's chunk.
    fn of(value: u64) -> Self {
        let padding = match value {
            0 => 2_000,
            1..32 => 30 + value,
            _ => value % 3,
        };
        Self(value as u8, "x".repeat(padding as usize))
    }
}

/// One partition's table, created by the first write.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Rows(Option<Modelled>);

impl Rows {
    /// Writes a row and may delete another, depending on `tag`. Occasionally it changes many rows,
    /// drops the table, replaces it with a clone, migrates it, or runs a transaction.
    pub(super) fn write(&mut self, tag: u64, context: &mut Context<'_>) {
        let rng = &mut SmallRng::seed_from_u64(tag);
        let rows = self.0.get_or_insert_default();
        rows.put(rng.random_range(0..KEYS), rng);

        let number = rng.random_range(0..KEYS);
        let run = number / 2..KEYS.min(number / 2 + GAP_ROWS + 4);
        match rng.random_range(0..256) {
            0..4 => self.0 = None,
            4..8 => rows.table = rows.table.clone(),
            8..14 => rows.extend(run, rng),
            14..32 => run.for_each(|number| rows.delete(number)),
            32..128 => rows.delete(number),
            128 => rows.delete_while_shared(number, rng),
            129..184 => rows.transact(rng, context),
            184..194 => rows.migrate(rng, context),
            194..202 => rows.check_totals(rng),
            _ => {}
        }
    }

    /// Checks lookups and scans that depend on `tag`, and returns a hash of the rows.
    pub(super) fn read(&self, tag: u64) -> u64 {
        let Some(Modelled { table, model }) = &self.0 else {
            return 0;
        };

        let rng = &mut SmallRng::seed_from_u64(!tag);
        if rng.random_bool(0.8) {
            scans::check_reads(table, model, rng);
        } else {
            let group = rng.random_range(0..GROUPS.len());
            let first = group as u64 * GROUP_LEN;
            let rows = table.with_prefix(&GROUPS[group]);
            scans::check_scan(rows, first..first + GROUP_LEN, model, rng);
        }
        table.state_hash()
    }

    pub(super) fn prefetch(&self, tag: u64) {
        if let Some(rows) = &self.0 {
            rows.table.prefetch(&Row::key(scramble(tag) % KEYS));
        }
    }

    pub(super) fn hash(&self) -> u64 {
        self.0.as_ref().map_or(0, |rows| rows.table.state_hash())
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Modelled {
    table: Table<Key, Row>,
    model: Model,
}

impl Modelled {
    fn put(&mut self, number: u64, rng: &mut SmallRng) {
        let value = random_value(rng);
        self.table.put(&Row::key(number), &Row::of(value));
        self.model.insert(number, value);
    }

    fn extend(&mut self, numbers: Range<u64>, rng: &mut SmallRng) {
        let added = Model::from_iter(numbers.map(|number| (number, random_value(rng))));
        self.table.extend(rows_of(&added));
        self.model.extend(added);
    }

    fn delete(&mut self, number: u64) {
        assert_eq!(
            self.table.delete(&Row::key(number)),
            self.model.remove(&number).map(Row::of),
            "a deletion returns the wrong row"
        );
    }

    /// Checks the size, and that the hash and `==` depend on the rows but not on their history.
    fn check_totals(&self, rng: &mut SmallRng) {
        let Self { table, model } = self;
        // A name takes a flag, and nine bytes per block of eight. A length is a varint.
        let size = |((_, name), Row(_, padding)): (Key, Row)| {
            let key = size_of::<u16>() + 1 + 9 * name.len().div_ceil(8);
            key + 2 + usize::from(padding.len() >= 128) + padding.len()
        };
        let expected: usize = rows_of(model).map(size).sum();
        assert_eq!(table.size(), expected as u64, "a table has the wrong size");

        let mut other = Self {
            table: rows_of(model).collect(),
            model: model.clone(),
        };
        for _ in 0..2 {
            let is_equal = other.model == *model;
            assert!(
                (other.table == *table) == is_equal
                    && (other.table.state_hash() == table.state_hash()) == is_equal,
                "tables or their hashes must be equal exactly if their rows are"
            );
            other.put(rng.random_range(0..KEYS), rng);
        }
    }

    /// Changes rows in two nested transactions, either of which may fail, and checks the result.
    fn transact(&mut self, rng: &mut SmallRng, context: &mut Context<'_>) {
        let Self { table, model } = self;
        let [first, second, third] = [(); 3].map(|()| rng.random_range(0..KEYS));
        let [outer_value, inner_value] = [(); 2].map(|()| random_value(rng));
        let [outer, inner] = [(); 2].map(|()| rng.random::<bool>().then_some(()).ok_or(()));

        if outer.is_ok() {
            model.insert(first, outer_value);
            if inner.is_ok() {
                model.remove(&second);
                model.insert(first, inner_value);
            }
            model.remove(&third);
        }

        let timers = context.effects().timers.clone();
        let events = context.effects().messages.clone();
        let result = context.transaction(table, |table, context| {
            table.put(&Row::key(first), &Row::of(outer_value));
            _ = context.transaction(table, |table, context| {
                table.delete(&Row::key(second));
                table.put(&Row::key(first), &Row::of(inner_value));
                // `Reminders` owns the timers, so only changes that will be rolled back may touch
                // them.
                if inner.is_err() || outer.is_err() {
                    change_effects(rng.random(), context);
                }
                inner
            });
            table.delete(&Row::key(third));
            if outer.is_err() {
                change_effects(rng.random(), context);
            }
            outer
        });

        let has_row = |number| table.get(&Row::key(number)) == model.get(&number).map(row_of);
        let effects = context.effects();
        assert!(
            result == outer
                && [first, second, third].into_iter().all(has_row)
                && effects.timers == timers
                && effects.messages == events,
            "a transaction is not atomic"
        );
    }

    /// Changes rows during a migration, whose first step is in a transaction that may fail, and
    /// checks that every row is converted in the end.
    fn migrate(&mut self, rng: &mut SmallRng, context: &mut Context<'_>) {
        let Self { table, model } = self;
        let mut migrating = MigratingTable::<Key, Row, Row>::new(std::mem::take(table));
        let mut unconverted = model.clone();

        for _ in 0..3 {
            let [changed, deleted, read] = [(); 3].map(|()| rng.random_range(0..KEYS));
            let value = random_value(rng);
            migrating.put(&Row::key(changed), &Row::of(value));
            model.insert(changed, value);
            unconverted.retain(|number, _| ![changed, deleted].contains(number));
            assert!(
                migrating.delete(&Row::key(deleted)) == model.remove(&deleted).map(Row::of)
                    && migrating.get(&Row::key(read)) == model.get(&read).map(row_of)
                    && migrating.contains(&Row::key(read)) == model.contains_key(&read)
                    && migrating.len() == model.len() as u64
                    && migrating.remaining() == unconverted.len() as u64,
                "a migration hides or repeats rows"
            );
        }
        scans::check_range(|keys| migrating.range(keys), model, rng);
        scans::check_scan(migrating.with_prefix(&GROUPS[0]), ..GROUP_LEN, model, rng);

        _ = context.transaction(&mut migrating, |migrating, context| {
            migrating.migrate(context);
            rng.random::<bool>().then_some(()).ok_or(())
        });
        // The table is smaller than a step, so no step sets a timer.
        migrating.migrate(context);
        assert!(migrating.is_complete(), "a migration skips rows");
        *table = migrating.into_table();
        assert!(table.iter().eq(rows_of(model)), "a migration changes rows");
    }

    /// Deletes a row while a clone shares the table's changes, so that later writes have to merge
    /// the deletion with them.
    fn delete_while_shared(&mut self, number: u64, rng: &mut SmallRng) {
        let filler = KEYS..KEYS + SHARED_FROM;
        self.extend(filler.clone(), rng);

        let clone = self.clone();
        self.delete(number);
        self.insert_into_gap(KEYS + number % GAP_ROWS, rng);
        assert!(
            clone.table.iter().eq(rows_of(&clone.model)),
            "a table's clone sees later changes"
        );
        drop(clone);

        filler.for_each(|number| self.delete(number));
    }

    /// Deletes the rows after [`KEYS`] to create a gap, and checks that it doesn't hide a new row.
    /// The deletions only leave tombstones while a clone shares the rows.
    fn insert_into_gap(&mut self, number: u64, rng: &mut SmallRng) {
        let gap = KEYS..KEYS + GAP_ROWS;
        gap.clone().for_each(|number| self.delete(number));

        let is_reversed = rng.random();
        let first_in_gap = |table: &Table<Key, Row>| {
            let mut rows = table.range(Row::key(gap.start)..Row::key(gap.end));
            let first = if is_reversed {
                rows.next_back()
            } else {
                rows.next()
            };
            first.map(|(key, _)| key)
        };
        assert_eq!(first_in_gap(&self.table), None, "a scan sees a deleted row");
        scans::check_scan(self.table.range(Row::key(KEYS)..), KEYS.., &self.model, rng);

        self.put(number, rng);
        assert_eq!(
            first_in_gap(&self.table),
            Some(Row::key(number)),
            "a gap hides a new row"
        );
    }
}

fn random_value(rng: &mut SmallRng) -> u64 {
    rng.random::<u8>().into()
}

fn row_of(value: &u64) -> Row {
    Row::of(*value)
}

fn rows_of(model: &Model) -> impl Iterator<Item = (Key, Row)> {
    model
        .iter()
        .map(|(number, value)| (Row::key(*number), row_of(value)))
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
