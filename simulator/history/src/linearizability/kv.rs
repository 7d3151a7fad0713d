//! A model of the key-value store, and a check that splits its history by key.
//!
//! Searching a large history as a whole is expensive. Fortunately, a history is linearizable if and
//! only if the operations on each object are (Herlihy & Wing, 1990), so each key can be checked on
//! its own. A scan counts as a read of every key in its range.
//!
//! The orders found for the individual keys are then merged into one, in which each scan must have
//! a single position. If they can't be merged, the check falls back to a search over the whole
//! store, which may run out of budget.

mod merging;

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use self::merging::{Access, merge};
use super::increments::Increment;
use super::search::Stuck;
use super::{
    Leaves, Model, Report, Undecided, Verdict, Violation, certificate, check_partition, excerpt,
};
use crate::{History, Operation};

/// Limits the total number of keys covered by a history's scans, to bound memory use. Beyond it,
/// the verdict is [`Verdict::Undecided`].
pub const SCANNED_KEYS_MAX: usize = 4_000_000;

/// A request to the store.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Op {
    /// A single-key request.
    Key {
        /// The key.
        key: Bytes,
        /// The operation.
        op: KeyOp,
    },
    /// Reads up to `limit` rows in `start..end`, in key order.
    Scan {
        /// Inclusive lower bound.
        start: Bytes,
        /// Exclusive upper bound, if any.
        end: Option<Bytes>,
        /// Maximum number of rows.
        limit: u64,
    },
}

/// An operation on one key.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum KeyOp {
    /// Reads the value.
    Get,
    /// Tests whether the key exists.
    Exists,
    /// Sets the value.
    Set(Bytes),
    /// Deletes the value.
    Del,
    /// Sets the value to `new` if it's currently `expect`.
    Cas {
        /// The expected value, or `None` if the key must not exist.
        expect: Option<Bytes>,
        /// The new value.
        new: Bytes,
    },
    /// Adds to a value in canonical decimal form, treating a missing key as 0.
    Incr(i64),
}

/// A reply from the store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Ret {
    /// Reply to a get.
    Value(Option<Bytes>),
    /// Reply to [`KeyOp::Exists`].
    Exists(bool),
    /// Reply to a set.
    Stored,
    /// Reply to a delete: whether the key existed.
    Deleted(bool),
    /// Reply to a successful compare-and-set.
    Swapped,
    /// Reply to a failed compare-and-set, with the actual value.
    Mismatch(Option<Bytes>),
    /// Reply to an increment: the sum.
    Number(i64),
    /// An increment failed because the value isn't a number.
    NotANumber,
    /// An increment failed because the sum overflows an `i64`.
    Overflow,
    /// Reply to a scan.
    Page(Page),
    /// The request was rejected for a reason outside the model, such as a size limit.
    Refused,
}

/// One page of a scan.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Page {
    /// Keys and their values, in order.
    pub pairs: Vec<(Bytes, Bytes)>,
    /// The next key in range, if the scan stopped early.
    pub next: Option<Bytes>,
}

impl Op {
    /// Creates a get.
    pub fn get(key: impl Into<Bytes>) -> Self {
        Self::Key {
            key: key.into(),
            op: KeyOp::Get,
        }
    }

    /// Creates a set.
    pub fn set(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self::Key {
            key: key.into(),
            op: KeyOp::Set(value.into()),
        }
    }

    /// Creates a delete.
    pub fn del(key: impl Into<Bytes>) -> Self {
        Self::Key {
            key: key.into(),
            op: KeyOp::Del,
        }
    }

    /// Creates a compare-and-set.
    pub fn cas(key: impl Into<Bytes>, expect: Option<Bytes>, new: impl Into<Bytes>) -> Self {
        Self::Key {
            key: key.into(),
            op: KeyOp::Cas {
                expect,
                new: new.into(),
            },
        }
    }

    /// Creates an increment.
    pub fn incr(key: impl Into<Bytes>, delta: i64) -> Self {
        Self::Key {
            key: key.into(),
            op: KeyOp::Incr(delta),
        }
    }

    /// Creates a scan.
    pub fn scan(start: impl Into<Bytes>, end: Option<Bytes>, limit: u64) -> Self {
        Self::Scan {
            start: start.into(),
            end,
            limit,
        }
    }
}

/// Checks the history of an initially empty key-value store.
///
/// The search may explore `budget` states per key. A search over the whole map gets `budget`
/// divided by the number of keys, because its states are larger.
pub fn check(history: &History<Op, Ret>, budget: u64) -> Report {
    let operations: Vec<_> = history.operations().collect();
    let scans = operations
        .iter()
        .filter(|operation| matches!(operation.input, Op::Scan { .. }))
        .count();
    let mut report = Report {
        scans,
        ..Report::unchecked(history)
    };

    if let Some(violation) = find_impossible_page(&operations) {
        report.verdict = Verdict::NotLinearizable(violation);
        return report;
    }
    let Some(partitions) = Partition::split(&operations) else {
        let excerpt =
            format!("not checked: the scans cover more than {SCANNED_KEYS_MAX} keys in total\n");
        report.verdict = Verdict::Undecided(Undecided {
            key: None,
            operations: operations.len(),
            explored: 0,
            excerpt,
        });
        return report;
    };

    let mut orders = Vec::new();
    for (key, partition) in partitions {
        let key_operations: Vec<_> = partition.operations.iter().collect();
        let key_report = check_partition::<KeyModel>(Some(&key), &key_operations, budget);
        report.partitions += 1;
        report.explored += key_report.explored;
        if is_worse(&key_report.verdict, &report.verdict) {
            report.verdict = key_report.verdict;
        }
        if scans > 0 {
            orders.push(partition.accesses(&key_report.order));
        }
    }
    if scans == 0 || !report.verdict.is_linearizable() {
        return report;
    }

    // Scans must also be atomic across keys. Try merging before searching over whole maps.
    report.partitions += 1;
    if let Some(order) = merge(&operations, &orders)
        && certificate::replay::<MapModel>(&operations, &order).is_ok()
    {
        return report;
    }

    let key_count = (orders.len() as u64).max(1);
    let map_report = check_partition::<MapModel>(None, &operations, budget / key_count);
    report.explored += map_report.explored;
    report.verdict = map_report.verdict;
    report
}

/// Reports the first scan whose reply is impossible whatever the store contains.
fn find_impossible_page(operations: &[&Operation<Op, Ret>]) -> Option<Violation> {
    let at = operations
        .iter()
        .position(|operation| !has_possible_page(operation))?;
    let stuck = Stuck {
        culprit: at,
        conflicts: Vec::new(),
        states: Vec::new(),
    };
    Some(Violation {
        key: None,
        operations: operations.len(),
        excerpt: excerpt::format_failure::<MapModel>(operations, &stuck),
    })
}

/// Collects the increments of `key` for [`Totals::new`](super::increments::Totals::new).
///
/// Fails if anything but a non-negative increment may have changed the key, since the sum would
/// then prove nothing.
pub fn increments(history: &History<Op, Ret>, key: &[u8]) -> Result<Vec<Increment>, NotACounter> {
    let mut increments = Vec::new();
    for operation in history.operations() {
        let Op::Key { key: op_key, op } = &operation.input else {
            continue;
        };
        if op_key != key || KeyModel::observes_only(op, operation.output.as_ref()) {
            continue;
        }

        let delta = match *op {
            KeyOp::Incr(delta @ 0..) => delta.unsigned_abs(),
            _ => return Err(NotACounter(op.clone())),
        };
        increments.push(match (&operation.output, operation.ret) {
            (Some(Ret::Number(value)), _) => Increment::Answered {
                delta,
                value: i128::from(*value),
            },
            (_, Some(_)) => Increment::Executed { delta },
            (_, None) => Increment::Unknown { delta },
        });
    }
    Ok(increments)
}

/// An operation other than a non-negative increment may have changed the key.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the key is not a counter: {0:?} may have changed it")]
pub struct NotACounter(pub KeyOp);

/// Models a single key.
pub enum KeyModel {}

impl Model for KeyModel {
    type Op = KeyOp;
    type Ret = Ret;
    type State = Option<Bytes>;

    fn init() -> Option<Bytes> {
        None
    }

    fn step(state: &Option<Bytes>, op: &KeyOp, ret: Option<&Ret>) -> Option<Option<Bytes>> {
        if ret == Some(&Ret::Refused) {
            return Some(state.clone());
        }

        let (after, reply) = execute(state, op);
        match ret {
            Some(ret) if *ret != reply => None,
            _ => Some(after),
        }
    }

    fn observes_only(op: &KeyOp, ret: Option<&Ret>) -> bool {
        match ret {
            Some(
                Ret::Refused
                | Ret::Mismatch(_)
                | Ret::NotANumber
                | Ret::Overflow
                | Ret::Deleted(false),
            ) => true,
            Some(_) | None => matches!(op, KeyOp::Get | KeyOp::Exists),
        }
    }

    fn overwrites(op: &KeyOp, ret: Option<&Ret>) -> bool {
        matches!(
            (op, ret),
            (KeyOp::Set(_), Some(Ret::Stored) | None) | (KeyOp::Del, None)
        )
    }

    fn needs(op: &KeyOp, ret: &Ret) -> Option<Option<Bytes>> {
        match (op, ret) {
            (KeyOp::Get, Ret::Value(value)) | (KeyOp::Cas { .. }, Ret::Mismatch(value)) => {
                Some(value.clone())
            }
            (KeyOp::Exists, Ret::Exists(false)) | (KeyOp::Del, Ret::Deleted(false)) => Some(None),
            (KeyOp::Cas { expect, .. }, Ret::Swapped) => Some(expect.clone()),
            (KeyOp::Incr(delta), Ret::Number(sum)) => {
                // A previous value of 0 is ambiguous, because the key may have been missing.
                let before = sum.checked_sub(*delta).filter(|&before| before != 0)?;
                Some(Some(before.to_string().into()))
            }
            _ => None,
        }
    }

    fn leaves(op: &KeyOp, ret: Option<&Ret>) -> Leaves<Option<Bytes>> {
        match (op, ret) {
            _ if Self::observes_only(op, ret) => Leaves::Unchanged,
            (KeyOp::Set(value) | KeyOp::Cas { new: value, .. }, _) => {
                Leaves::Only(Some(value.clone()))
            }
            (KeyOp::Del, _) => Leaves::Only(None),
            (KeyOp::Incr(_), Some(Ret::Number(sum))) => Leaves::Only(Some(sum.to_string().into())),
            (KeyOp::Incr(_) | KeyOp::Get | KeyOp::Exists, _) => {
                Leaves::Among(|state| parse_counter(state).is_some())
            }
        }
    }
}

/// Models the whole store.
pub enum MapModel {}

impl Model for MapModel {
    type Op = Op;
    type Ret = Ret;
    type State = Arc<BTreeMap<Bytes, Bytes>>;

    fn init() -> Self::State {
        Arc::default()
    }

    fn step(state: &Self::State, op: &Op, ret: Option<&Ret>) -> Option<Self::State> {
        let mut after = Arc::clone(state);
        if !Self::step_in_place(&mut after, op, ret) {
            return None;
        }
        Some(after)
    }

    fn step_in_place(state: &mut Self::State, op: &Op, ret: Option<&Ret>) -> bool {
        match (op, ret) {
            (_, Some(Ret::Refused)) | (Op::Scan { .. }, None) => true,
            (Op::Key { key, op }, _) => {
                let before = state.get(key).cloned();
                let Some(after) = KeyModel::step(&before, op, ret) else {
                    return false;
                };
                if after != before {
                    let pairs = Arc::make_mut(state);
                    match after {
                        Some(value) => pairs.insert(key.clone(), value),
                        None => pairs.remove(key),
                    };
                }
                true
            }
            (Op::Scan { start, end, .. }, Some(Ret::Page(page))) => {
                has_possible_shape(op, page)
                    && is_first_page(page, range(state, start, end.as_ref()))
            }
            (Op::Scan { .. }, Some(_)) => false,
        }
    }

    fn observes_only(op: &Op, ret: Option<&Ret>) -> bool {
        match op {
            Op::Key { op, .. } => KeyModel::observes_only(op, ret),
            Op::Scan { .. } => true,
        }
    }
}

fn is_first_page<'a>(page: &Page, mut rows: impl Iterator<Item = (&'a Bytes, &'a Bytes)>) -> bool {
    for (key, value) in &page.pairs {
        if rows.next() != Some((key, value)) {
            return false;
        }
    }
    rows.next().map(|(key, _)| key) == page.next.as_ref()
}

/// Returns a key's value after `op`, and the correct reply.
fn execute(state: &Option<Bytes>, op: &KeyOp) -> (Option<Bytes>, Ret) {
    match op {
        KeyOp::Get => (state.clone(), Ret::Value(state.clone())),
        KeyOp::Exists => (state.clone(), Ret::Exists(state.is_some())),
        KeyOp::Set(value) => (Some(value.clone()), Ret::Stored),
        KeyOp::Del => (None, Ret::Deleted(state.is_some())),
        KeyOp::Cas { expect, new } if expect == state => (Some(new.clone()), Ret::Swapped),
        KeyOp::Cas { .. } => (state.clone(), Ret::Mismatch(state.clone())),
        KeyOp::Incr(delta) => match parse_counter(state).map(|count| count.checked_add(*delta)) {
            None => (state.clone(), Ret::NotANumber),
            Some(None) => (state.clone(), Ret::Overflow),
            Some(Some(sum)) => (Some(sum.to_string().into()), Ret::Number(sum)),
        },
    }
}

fn parse_counter(state: &Option<Bytes>) -> Option<i64> {
    let Some(value) = state else { return Some(0) };
    let number: i64 = str::from_utf8(value).ok()?.parse().ok()?;
    if number.to_string().as_bytes() != value {
        return None;
    }
    Some(number)
}

fn range<'a, V>(
    map: &'a BTreeMap<Bytes, V>,
    start: &Bytes,
    end: Option<&Bytes>,
) -> impl Iterator<Item = (&'a Bytes, &'a V)> + use<'a, V> {
    // Treat an inverted range as empty, because `BTreeMap::range` would panic.
    let end = end.map_or(Bound::Unbounded, |end| Bound::Excluded(end.max(start)));
    map.range::<Bytes, _>((Bound::Included(start), end))
}

fn has_possible_page(operation: &Operation<Op, Ret>) -> bool {
    match (&operation.input, &operation.output) {
        (Op::Scan { .. }, Some(Ret::Page(page))) => has_possible_shape(&operation.input, page),
        (Op::Scan { .. }, Some(ret)) => *ret == Ret::Refused,
        (Op::Scan { .. }, None) | (Op::Key { .. }, _) => true,
    }
}

/// A page must be sorted, within range and limit, and only empty if it's the last.
fn has_possible_shape(scan: &Op, page: &Page) -> bool {
    let Op::Scan { start, end, limit } = scan else {
        return false;
    };
    let is_in_range = |key: &Bytes| key >= start && end.as_ref().is_none_or(|end| key < end);
    let keys = || page.pairs.iter().map(|(key, _)| key).chain(&page.next);
    let makes_progress = page.next.is_none() || !page.pairs.is_empty();

    keys().all(is_in_range)
        && keys().is_sorted_by(|a, b| a < b)
        && page.pairs.len() as u64 <= *limit
        && makes_progress
}

#[derive(Default)]
struct Partition {
    operations: Vec<Operation<KeyOp, Ret>>,
    /// The index in the whole history of each operation, or of the scan it was derived from.
    source_indices: Vec<usize>,
}

impl Partition {
    /// Splits a history by key, or returns `None` if its scans exceed [`SCANNED_KEYS_MAX`].
    fn split(operations: &[&Operation<Op, Ret>]) -> Option<BTreeMap<Bytes, Self>> {
        let mut partitions = BTreeMap::<Bytes, Self>::new();
        for (source, operation) in operations.iter().enumerate() {
            match (&operation.input, &operation.output) {
                (Op::Key { key, op }, output) => {
                    let partition = partitions.entry(key.clone()).or_default();
                    partition.push(source, operation, op.clone(), output.clone());
                }
                (Op::Scan { .. }, Some(Ret::Page(page))) => {
                    // Keys seen only by a scan need a partition too, or a phantom key would go
                    // unnoticed.
                    for key in page.pairs.iter().map(|(key, _)| key).chain(&page.next) {
                        partitions.entry(key.clone()).or_default();
                    }
                }
                (Op::Scan { .. }, _) => {}
            }
        }

        // Turn each scan into a read of every known key that it covered.
        let mut scanned_keys = 0;
        for (source, operation) in operations.iter().enumerate() {
            let Op::Scan { start, end, .. } = &operation.input else {
                continue;
            };
            let Some(Ret::Page(page)) = &operation.output else {
                continue;
            };

            let mut pairs = page.pairs.iter().peekable();
            let from_start = (Bound::Included(start), Bound::Unbounded);
            for (key, partition) in partitions.range_mut::<Bytes, _>(from_start) {
                if end.as_ref().is_some_and(|end| key >= end) {
                    break;
                }
                scanned_keys += 1;
                if scanned_keys > SCANNED_KEYS_MAX {
                    return None;
                }

                if Some(key) == page.next.as_ref() {
                    partition.push(source, operation, KeyOp::Exists, Some(Ret::Exists(true)));
                    break;
                }
                let value = pairs
                    .next_if(|(returned_key, _)| returned_key == key)
                    .map(|(_, value)| value.clone());
                partition.push(source, operation, KeyOp::Get, Some(Ret::Value(value)));
            }
        }
        Some(partitions)
    }

    fn accesses(&self, order: &[usize]) -> Vec<Access> {
        let access = |&position: &usize| {
            let Operation { input, output, .. } = &self.operations[position];
            Access {
                index: self.source_indices[position],
                is_read: KeyModel::observes_only(input, output.as_ref()),
            }
        };
        order.iter().map(access).collect()
    }

    fn push(
        &mut self,
        source: usize,
        operation: &Operation<Op, Ret>,
        input: KeyOp,
        output: Option<Ret>,
    ) {
        self.operations.push(Operation {
            client: operation.client,
            call: operation.call,
            ret: operation.ret,
            input,
            output,
        });
        self.source_indices.push(source);
    }
}

/// Returns whether to report `a` rather than `b`.
///
/// Violations come first, then undecided checks, and ties go to the smaller partition.
fn is_worse(a: &Verdict, b: &Verdict) -> bool {
    match (a, b) {
        (Verdict::Linearizable, _) => false,
        (_, Verdict::Linearizable) | (Verdict::NotLinearizable(_), Verdict::Undecided(_)) => true,
        (Verdict::Undecided(_), Verdict::NotLinearizable(_)) => false,
        (Verdict::NotLinearizable(a), Verdict::NotLinearizable(b)) => a.operations < b.operations,
        (Verdict::Undecided(a), Verdict::Undecided(b)) => a.operations < b.operations,
    }
}

#[cfg(test)]
mod tests;
