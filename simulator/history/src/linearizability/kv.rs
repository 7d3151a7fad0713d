//! The key-value store: its model, and a check that splits its histories by key.
//!
//! Linearizability is local (Herlihy & Wing 1990): a history is linearizable if and only if the
//! part of it for each object is. So operations on one key are checked key by key, which makes long
//! histories feasible. A scan touches many keys. A history that contains scans is checked in three
//! steps:
//!
//! 1. For each key alone, a scan is a read of that key (or of its absence). This step finds nearly
//!    all violations, and names the key.
//! 2. If every key passes, the orders found for the keys are merged into one order for the whole
//!    map, in which each scan has one place. If replaying the merged order succeeds, the history is
//!    linearizable.
//! 3. Otherwise scans may contradict each other across keys, or other orders of the keys may be
//!    needed. A search over whole maps decides. On large histories it may run out of budget.

mod merging;

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;

use self::merging::merge;
use super::increments::Increment;
use super::search::Stuck;
use super::{
    Leaves, Model, Report, Undecided, Verdict, Violation, certificate, check_part, excerpt,
};
use crate::{History, Operation};

/// Maximum number of single-key reads that the scans of one history are split into: keys in range,
/// summed over all scans. Beyond that the verdict is [`Verdict::Undecided`], to bound memory use.
pub const SCANNED_KEYS_MAX: usize = 4_000_000;

/// A request to the store.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Op {
    /// A request for one key.
    Key {
        /// The key.
        key: Bytes,
        /// The operation on the key.
        op: KeyOp,
    },
    /// Returns the pairs with keys in `start..end`, in order of their keys, at most `limit` of
    /// them.
    Scan {
        /// First key in range.
        start: Bytes,
        /// First key after the range. `None`: up to the end of the map.
        end: Option<Bytes>,
        /// Maximum number of pairs.
        limit: u64,
    },
}

/// An operation on one key.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum KeyOp {
    /// Returns the value.
    Get,
    /// Returns whether the key has a value.
    Exists,
    /// Sets the value.
    Set(Bytes),
    /// Deletes the value.
    Del,
    /// Sets the value to `new` if it is `expect`, or if there is no value and `expect` is `None`.
    Cas {
        /// The expected value.
        expect: Option<Bytes>,
        /// The new value.
        new: Bytes,
    },
    /// Adds this to the value, which must be a decimal number in the form that an increment writes.
    /// A missing value counts as 0.
    Incr(i64),
}

/// A reply of the store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Ret {
    /// Reply to a get: the value, if there is one.
    Value(Option<Bytes>),
    /// Reply to [`KeyOp::Exists`].
    Exists(bool),
    /// Reply to a set.
    Stored,
    /// Reply to a delete: whether there was a value.
    Deleted(bool),
    /// Reply to a compare-and-set that replaced the value.
    Swapped,
    /// Reply to a compare-and-set that changed nothing, with the current value.
    Mismatch(Option<Bytes>),
    /// Reply to an increment: the sum.
    Number(i64),
    /// Reply to an increment that changed nothing because the value is not a number.
    NotANumber,
    /// Reply to an increment that changed nothing because the sum does not fit into an `i64`.
    Overflow,
    /// Reply to a scan.
    Page(Page),
    /// Reply to any request that was not executed for a reason outside the model, such as a limit.
    Refused,
}

/// A part of the map as a scan returned it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Page {
    /// Keys with their values, in order.
    pub pairs: Vec<(Bytes, Bytes)>,
    /// The next key in range, if the scan stopped before the end of the range.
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

/// Checks the history of a key-value store that was empty at first. `budget` is the number of
/// states that the search may explore for each key. A search over the whole map gets `budget`
/// divided by the number of keys.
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
    if let Some(at) = operations
        .iter()
        .position(|operation| !has_possible_page(operation))
    {
        let excerpt = excerpt::around::<MapModel>(
            &operations,
            &Stuck {
                at,
                because: Vec::new(),
                states: Vec::new(),
            },
        );
        report.verdict = Verdict::NotLinearizable(Violation {
            key: None,
            operations: operations.len(),
            excerpt,
        });
        return report;
    }
    let Some(partitions) = Partition::all(&operations) else {
        let excerpt =
            format!("not checked: the scans cover more than {SCANNED_KEYS_MAX} keys in total\n");
        let undecided = Undecided {
            key: None,
            operations: operations.len(),
            explored: 0,
            excerpt,
        };
        report.verdict = Verdict::Undecided(undecided);
        return report;
    };

    let mut orders = Vec::new();
    for (key, partition) in partitions {
        let part = check_part::<KeyModel>(
            Some(&key),
            &partition.operations.iter().collect::<Vec<_>>(),
            budget,
        );
        report.partitions += 1;
        report.explored += part.explored;
        if is_worse(&part.verdict, &report.verdict) {
            report.verdict = part.verdict;
        }
        if scans > 0 {
            let is_read = |operation: &Operation<KeyOp, Ret>| {
                KeyModel::observes_only(&operation.input, operation.output.as_ref())
            };
            let step = |at: usize| (partition.sources[at], is_read(&partition.operations[at]));
            orders.push(part.order.into_iter().map(step).collect::<Vec<_>>());
        }
    }
    if scans > 0 && report.verdict.is_linearizable() {
        report.partitions += 1;
        let merged = merge(&operations, &orders);
        let is_proven = merged
            .is_some_and(|order| certificate::replay::<MapModel>(&operations, &order).is_ok());
        if !is_proven {
            // Here each state is a whole map, so memory holds fewer of them.
            let part =
                check_part::<MapModel>(None, &operations, budget / (orders.len() as u64).max(1));
            report.explored += part.explored;
            report.verdict = part.verdict;
        }
    }
    report
}

/// Collects the increments of one key with their outcomes, for
/// [`Totals::new`](super::increments::Totals::new).
///
/// # Errors
/// If another operation may have changed the key, or if an increment is negative. Then the sum
/// proves nothing.
pub fn increments(history: &History<Op, Ret>, key: &[u8]) -> Result<Vec<Increment>, NotACounter> {
    let mut increments = Vec::new();
    for operation in history.operations() {
        let Op::Key { key: its_key, op } = &operation.input else {
            continue;
        };
        if its_key != key || KeyModel::observes_only(op, operation.output.as_ref()) {
            continue;
        }
        let delta = if let KeyOp::Incr(delta) = op {
            u64::try_from(*delta).ok()
        } else {
            None
        };
        let Some(delta) = delta else {
            return Err(NotACounter(op.clone()));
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
#[error("the key is not only incremented: {0:?} may have changed it")]
pub struct NotACounter(pub KeyOp);

/// Model of one key of the store.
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
        ret.is_none_or(|ret| *ret == reply).then_some(after)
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
                // If the number before was 0, the key may also have had no value.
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
                Leaves::Among(|state| number(state).is_some())
            }
        }
    }
}

/// Model of the whole store.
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
        Self::step_in_place(&mut after, op, ret).then_some(after)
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
                // The store decides how many pairs it returns, but they must be the first ones in
                // range.
                let mut expected = range(state, start, end.as_ref());
                has_possible_shape(op, page)
                    && page
                        .pairs
                        .iter()
                        .all(|(key, value)| expected.next() == Some((key, value)))
                    && expected.next().map(|(key, _)| key) == page.next.as_ref()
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

fn execute(state: &Option<Bytes>, op: &KeyOp) -> (Option<Bytes>, Ret) {
    match op {
        KeyOp::Get => (state.clone(), Ret::Value(state.clone())),
        KeyOp::Exists => (state.clone(), Ret::Exists(state.is_some())),
        KeyOp::Set(value) => (Some(value.clone()), Ret::Stored),
        KeyOp::Del => (None, Ret::Deleted(state.is_some())),
        KeyOp::Cas { expect, new } if expect == state => (Some(new.clone()), Ret::Swapped),
        KeyOp::Cas { .. } => (state.clone(), Ret::Mismatch(state.clone())),
        KeyOp::Incr(delta) => match number(state).map(|number| number.checked_add(*delta)) {
            None => (state.clone(), Ret::NotANumber),
            Some(None) => (state.clone(), Ret::Overflow),
            Some(Some(sum)) => (Some(sum.to_string().into()), Ret::Number(sum)),
        },
    }
}

/// Returns the number that an increment adds to. A value is a number only in the form that an
/// increment writes: no plus sign, no leading zeros.
fn number(state: &Option<Bytes>) -> Option<i64> {
    let Some(value) = state else { return Some(0) };
    let number: i64 = std::str::from_utf8(value).ok()?.parse().ok()?;
    (number.to_string().as_bytes() == value).then_some(number)
}

fn range<'a, V>(
    map: &'a BTreeMap<Bytes, V>,
    start: &Bytes,
    end: Option<&Bytes>,
) -> impl Iterator<Item = (&'a Bytes, &'a V)> + use<'a, V> {
    // `BTreeMap::range` panics if a range ends before it starts. Here such a range is empty.
    let end = end.map_or(Bound::Unbounded, |end| Bound::Excluded(end.max(start)));
    map.range::<Bytes, _>((Bound::Included(start), end))
}

/// Returns false if `operation` is a scan whose reply is impossible for any contents of the store.
fn has_possible_page(operation: &Operation<Op, Ret>) -> bool {
    match (&operation.input, &operation.output) {
        (Op::Scan { .. }, Some(Ret::Page(page))) => has_possible_shape(&operation.input, page),
        (Op::Scan { .. }, Some(ret)) => *ret == Ret::Refused,
        (Op::Scan { .. }, None) | (Op::Key { .. }, _) => true,
    }
}

/// Whether a page is sorted, within the scan's range and limit, and makes progress: a page without
/// pairs must be the last one.
fn has_possible_shape(scan: &Op, page: &Page) -> bool {
    let Op::Scan { start, end, limit } = scan else {
        return false;
    };
    let is_in_range = |key: &Bytes| key >= start && end.as_ref().is_none_or(|end| key < end);
    let keys = || page.pairs.iter().map(|(key, _)| key).chain(&page.next);
    keys().all(is_in_range)
        && keys().is_sorted_by(|a, b| a < b)
        && page.pairs.len() as u64 <= *limit
        && (page.next.is_none() || !page.pairs.is_empty())
}

/// The operations on one key.
#[derive(Default)]
struct Partition {
    operations: Vec<Operation<KeyOp, Ret>>,
    /// For each of `operations`: the index of its source in the whole history. The source is the
    /// same operation, or the scan from which this read was split off.
    sources: Vec<usize>,
}

impl Partition {
    /// Splits a history by key, scans included. Returns `None` if the scans are split into more
    /// than [`SCANNED_KEYS_MAX`] reads.
    fn all(operations: &[&Operation<Op, Ret>]) -> Option<BTreeMap<Bytes, Self>> {
        let mut all = BTreeMap::<Bytes, Self>::new();
        for (source, operation) in operations.iter().enumerate() {
            match (&operation.input, &operation.output) {
                (Op::Key { key, op }, output) => {
                    all.entry(key.clone()).or_default().push(
                        source,
                        operation,
                        op.clone(),
                        output.clone(),
                    );
                }
                (Op::Scan { .. }, Some(Ret::Page(page))) => {
                    // A key that only a scan returned needs a partition too, or an invented key
                    // would go unnoticed.
                    let keys = page.pairs.iter().map(|(key, _)| key).chain(&page.next);
                    keys.for_each(|key| _ = all.entry(key.clone()).or_default());
                }
                (Op::Scan { .. }, _) => {}
            }
        }
        let mut scanned = 0;
        for (source, operation) in operations.iter().enumerate() {
            let (Op::Scan { start, end, .. }, Some(Ret::Page(page))) =
                (&operation.input, &operation.output)
            else {
                continue;
            };
            let mut pairs = page.pairs.iter().peekable();
            for (key, partition) in
                all.range_mut::<Bytes, _>((Bound::Included(start), Bound::Unbounded))
            {
                if end.as_ref().is_some_and(|end| key >= end) {
                    break;
                }
                scanned += 1;
                if scanned > SCANNED_KEYS_MAX {
                    return None;
                }
                if Some(key) == page.next.as_ref() {
                    partition.push(source, operation, KeyOp::Exists, Some(Ret::Exists(true)));
                    break;
                }
                let value = pairs
                    .next_if(|(seen, _)| seen == key)
                    .map(|(_, value)| value.clone());
                partition.push(source, operation, KeyOp::Get, Some(Ret::Value(value)));
            }
        }
        Some(all)
    }

    fn push(
        &mut self,
        source: usize,
        operation: &Operation<Op, Ret>,
        input: KeyOp,
        output: Option<Ret>,
    ) {
        let &Operation {
            client, call, ret, ..
        } = operation;
        self.operations.push(Operation {
            client,
            call,
            ret,
            input,
            output,
        });
        self.sources.push(source);
    }
}

/// Whether verdict `a` should be reported instead of `b`. A violation beats an undecided verdict,
/// which beats a pass. Between two of the same kind, the one with fewer operations wins.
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
