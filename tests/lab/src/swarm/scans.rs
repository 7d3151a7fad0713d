//! Compares what a table returns with a model of its rows.
//!
//! All replicas would agree on a wrong row, so only a model can reveal it. The model is a plain
//! field next to the table, and so shares none of its code for storage, snapshots or scans.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::ops::{Bound, RangeBounds};

use hovercraft_core::service::Message;
use hovercraft_core::service::table::{Range, Table};
use rand::RngExt;
use rand::rngs::SmallRng;

/// The expected rows, with numbers that stand for their keys and values.
pub(super) type Model = BTreeMap<u64, u64>;

/// A row type, and its translation from the numbers in a [`Model`].
pub(super) trait ModelRow: Message + PartialEq + Debug {
    type Key: Message + Ord + Clone + Debug;

    /// Random keys have numbers below this.
    const KEYS: u64;

    /// Must preserve the order of the numbers.
    fn key(number: u64) -> Self::Key;

    fn of(value: u64) -> Self;
}

/// Checks the table's length, a random lookup and a random scan.
pub(super) fn check_reads<R: ModelRow>(
    table: &Table<R::Key, R>,
    model: &Model,
    rng: &mut SmallRng,
) {
    assert_eq!(
        (table.len(), table.is_empty()),
        (model.len() as u64, model.is_empty()),
        "a table has the wrong length"
    );

    let number = rng.random_range(0..R::KEYS);
    let key = R::key(number);
    let expected = model.get(&number).copied();
    assert_eq!(
        (table.get(&key), table.contains(&key)),
        (expected.map(R::of), expected.is_some()),
        "a lookup of {key:?} is wrong"
    );

    check_range(|keys| table.range(keys), model, rng);
}

/// Checks a scan between random bounds, which may be inverted.
pub(super) fn check_range<'a, R: ModelRow>(
    range: impl FnOnce((Bound<R::Key>, Bound<R::Key>)) -> Range<'a, R::Key, R>,
    model: &Model,
    rng: &mut SmallRng,
) {
    let [start, end] = [(); 2].map(|()| match rng.random_range(0..3) {
        0 => Bound::Included(rng.random_range(0..R::KEYS)),
        1 => Bound::Excluded(rng.random_range(0..R::KEYS)),
        _ => Bound::Unbounded,
    });
    let rows = range((start.map(R::key), end.map(R::key)));
    check_scan(rows, (start, end), model, rng);
}

/// Checks that `rows` yields the model's rows within `numbers`. On the way, it changes direction,
/// narrows the range and hints at its length.
pub(super) fn check_scan<R: ModelRow>(
    mut rows: Range<'_, R::Key, R>,
    numbers: impl RangeBounds<u64>,
    model: &Model,
    rng: &mut SmallRng,
) {
    let is_within = |(number, _): &(&u64, &u64)| numbers.contains(*number);
    let mut expected = VecDeque::from_iter(model.iter().filter(is_within));
    let row = |(number, value): (&u64, &u64)| (R::key(*number), R::of(*value));

    let mut is_reversed: bool = rng.random();
    loop {
        let number = rng.random_range(0..R::KEYS);
        let count = rng.random_range(0..8);
        match rng.random_range(0..10) {
            0 => {
                rows = rows.after(R::key(number));
                expected.retain(|(other, _)| **other > number);
            }
            1 => {
                rows = rows.before(R::key(number));
                expected.retain(|(other, _)| **other < number);
            }
            2 => rows = rows.read_ahead(count),
            3 | 4 => is_reversed = !is_reversed,
            5 => {
                let expected = expected.into_iter().take(count).map(row);
                assert!(rows.take(count).eq(expected), "a page has the wrong rows");
                return;
            }
            _ => {
                for _ in 0..count {
                    let (found, next) = if is_reversed {
                        (rows.next_back(), expected.pop_back())
                    } else {
                        (rows.next(), expected.pop_front())
                    };
                    assert_eq!(found, next.map(row), "a scan yields the wrong row");
                    if next.is_none() {
                        return;
                    }
                }
            }
        }
    }
}
