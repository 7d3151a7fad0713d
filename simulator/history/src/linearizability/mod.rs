//! Decides whether a [`History`] is linearizable.
//!
//! A history is linearizable if every operation can be given one point in time between its
//! invocation and its reply. Executing the operations one by one in that order must give exactly
//! the recorded replies (docs/internals/protocol/invariants.md#at-most-once,
//! docs/internals/protocol/invariants.md#consistent-replies).
//!
//! A [`Model`] defines what executing an operation means. It is written independently of the system
//! under test. [`check`] decides the history of any model as a whole. [`kv::check`] first splits
//! the history of a key-value store by key.
//!
//! Why the verdicts can be trusted:
//! - A pass does not depend on the search. The search returns an order, and separate short code
//!   (`certificate.rs`) replays that order against the model and the recorded times before the
//!   verdict is given. For the same reason an order from another source ([`check_in_order`]) need
//!   not be trusted either.
//! - A failure means that the search tried everything, or that a few operations contradict each
//!   other. Property tests compare the search with one that really tries every permutation.
//! - Running out of budget is a verdict of its own ([`Verdict::Undecided`]), never a pass.

mod bits;
mod certificate;
mod completion;
mod excerpt;
pub mod increments;
pub mod kv;
mod search;
mod sequence;
mod zones;

use std::fmt;
use std::hash::Hash;

use bytes::Bytes;

use crate::{History, Operation, Ticket};

/// Default search budget. It suffices for histories of a few thousand operations per partition, and
/// bounds memory to a few hundred megabytes if states are small.
pub const BUDGET_DEFAULT: u64 = 2_000_000;

/// The sequential specification: how a correct system without replication behaves.
pub trait Model {
    /// A request.
    type Op: Eq + Hash + fmt::Debug;
    /// A reply.
    type Ret: fmt::Debug;
    /// The state of the system.
    type State: Clone + Eq + Hash + fmt::Debug;

    /// The state before the first operation.
    fn init() -> Self::State;

    /// Executes `op` and returns the state afterwards, or `None` if a correct system in this state
    /// cannot answer `ret`. Without `ret` any reply is accepted, and the result is always a state.
    fn step(state: &Self::State, op: &Self::Op, ret: Option<&Self::Ret>) -> Option<Self::State>;

    /// Same as [`Model::step`], but changes the state in place. Returns false, and leaves an
    /// arbitrary state behind, where [`Model::step`] returns `None`. Override it where cloning a
    /// state is expensive.
    fn step_in_place(state: &mut Self::State, op: &Self::Op, ret: Option<&Self::Ret>) -> bool {
        let next = Self::step(state, op, ret);
        let is_legal = next.is_some();
        *state = next.unwrap_or_else(Self::init);
        is_legal
    }

    /// Whether an operation with this reply changes nothing in *any* state in which that reply is
    /// possible: a read, or a failed comparison.
    ///
    /// False is always correct. True makes the search much shorter.
    fn observes_only(op: &Self::Op, ret: Option<&Self::Ret>) -> bool {
        let _ = (op, ret);
        false
    }

    /// Whether an operation with this reply is possible in *every* state, and leaves a state that
    /// does not depend on the one before: a blind write of the whole state.
    ///
    /// False is always correct. True makes the search much shorter.
    fn overwrites(op: &Self::Op, ret: Option<&Self::Ret>) -> bool {
        let _ = (op, ret);
        false
    }

    /// Returns the only state in which `op` can be answered with `ret`, if there is exactly one.
    /// `None` is always correct. With a state the search sees early that it must not leave that
    /// state yet, because a later operation needs it.
    fn needs(op: &Self::Op, ret: &Self::Ret) -> Option<Self::State> {
        let _ = (op, ret);
        None
    }

    /// Returns the states to which `op` with the reply `ret` can change the model. The default is
    /// always correct. A more precise result, together with [`Model::needs`], lets the search
    /// backtrack earlier.
    fn leaves(op: &Self::Op, ret: Option<&Self::Ret>) -> Leaves<Self::State> {
        if Self::observes_only(op, ret) {
            Leaves::Unchanged
        } else {
            Leaves::Among(|_| true)
        }
    }
}

/// The states to which an operation can lead from other states.
#[derive(Clone, Copy, Debug)]
pub enum Leaves<S> {
    /// The operation never changes the state.
    Unchanged,
    /// If the operation changes the state, then always to this one.
    Only(S),
    /// The operation can only lead to states for which the function returns true.
    Among(fn(&S) -> bool),
}

/// The result of a check.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Report {
    /// The verdict.
    pub verdict: Verdict,
    /// Number of operations that may have been executed, including those with an unknown outcome.
    pub operations: usize,
    /// Number of operations with an unknown outcome.
    pub unknown: usize,
    /// Number of operations left out because they were certainly not executed.
    pub not_executed: usize,
    /// Number of operations that touch several keys and are checked against the whole map
    /// ([`kv::check`] only).
    pub scans: usize,
    /// Number of parts of the history, such as single keys, that were checked separately.
    pub partitions: usize,
    /// Number of states that the search explored, over all partitions.
    pub explored: u64,
}

impl Report {
    /// Returns the report on a history in which no part has been checked, and so none has failed.
    fn unchecked<I, O>(history: &History<I, O>) -> Self {
        Self {
            verdict: Verdict::Linearizable,
            operations: history.operations().count(),
            unknown: history.unknown_count(),
            not_executed: history.not_executed_count(),
            scans: 0,
            partitions: 0,
            explored: 0,
        }
    }
}

/// Whether a history is linearizable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// The history is linearizable, and an order that proves it has been replayed.
    Linearizable,
    /// The history is not linearizable: no order explains the replies.
    NotLinearizable(Violation),
    /// The search ran out of budget, or the scans cover too many keys. This says nothing about the
    /// history, and is not a pass.
    Undecided(Undecided),
}

impl Verdict {
    /// Whether the history is proven linearizable.
    pub fn is_linearizable(&self) -> bool {
        matches!(self, Self::Linearizable)
    }
}

/// The part of a history that is not linearizable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// Key of the smallest partition that fails. `None` if only the history as a whole fails.
    pub key: Option<Bytes>,
    /// Number of operations in the failing partition of the history.
    pub operations: usize,
    /// The operations around the one that no order explains, as text.
    pub excerpt: String,
}

/// The part of a history at which the search gave up.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Undecided {
    /// Key of the partition, or `None` for the whole history.
    pub key: Option<Bytes>,
    /// Number of operations in the undecided partition of the history.
    pub operations: usize,
    /// Number of states that the search explored in the undecided partition.
    pub explored: u64,
    /// The operations around the point where the search was stuck, as text. They are a hint, not a
    /// proof.
    pub excerpt: String,
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Linearizable => write!(f, "linearizable"),
            Self::NotLinearizable(Violation {
                key,
                operations,
                excerpt,
            }) => {
                write!(
                    f,
                    "not linearizable ({}, {operations} operations)\n{excerpt}",
                    part_name(key.as_ref())
                )
            }
            Self::Undecided(Undecided {
                key,
                operations,
                explored,
                excerpt,
            }) => {
                let part = part_name(key.as_ref());
                write!(
                    f,
                    "undecided after {explored} states ({part}, {operations} \
                     operations)\n{excerpt}"
                )
            }
        }
    }
}

/// Names a partition in a message.
fn part_name(key: Option<&Bytes>) -> String {
    key.map_or_else(
        || "the whole history".to_owned(),
        |key| format!("key {key:?}"),
    )
}

/// Checks a whole history without splitting it. `budget` is the number of states that the search
/// may explore; memory use grows with it.
pub fn check<M: Model>(history: &History<M::Op, M::Ret>, budget: u64) -> Report {
    let operations: Vec<_> = history.operations().collect();
    let part = check_part::<M>(None, &operations, budget);
    Report {
        verdict: part.verdict,
        partitions: 1,
        explored: part.explored,
        ..Report::unchecked(history)
    }
}

/// Checks a history for which the caller knows the order in which the operations took effect. If
/// that order proves the history linearizable, no search is needed, however many outcomes are
/// unknown. Otherwise the order is ignored, and the search decides alone.
///
/// `order` may omit operations that change nothing, such as reads. Omit them rather than guess
/// their position: one wrong position spoils the proof, and no search can order dozens of
/// concurrent writes whose replies are lost. For a counter, that is the subset sum problem.
pub fn check_in_order<M: Model>(
    history: &History<M::Op, M::Ret>,
    order: &[Ticket],
    budget: u64,
) -> Report {
    let operations: Vec<_> = history.operations().collect();
    let order = completion::complete::<M>(&operations, &history.places(order));
    if certificate::replay::<M>(&operations, &order).is_err() {
        return check::<M>(history, budget);
    }
    Report {
        partitions: 1,
        ..Report::unchecked(history)
    }
}

/// The result for one partition.
struct PartReport {
    verdict: Verdict,
    explored: u64,
    /// The proof, if the partition is linearizable: indices of its operations in order. Operations
    /// without effect may be missing.
    order: Vec<usize>,
}

fn check_part<M: Model>(
    key: Option<&Bytes>,
    operations: &[&Operation<M::Op, M::Ret>],
    budget: u64,
) -> PartReport {
    let search::Found { outcome, explored } = search::search::<M>(operations, budget);
    let mut order = Vec::new();
    let verdict = match outcome {
        search::Outcome::Order(found) => {
            if let Err(why) = certificate::replay::<M>(operations, &found) {
                panic!("the search or the model has a bug: the order found is not a proof: {why}");
            }
            order = found;
            Verdict::Linearizable
        }
        search::Outcome::Stuck(stuck) => Verdict::NotLinearizable(Violation {
            key: key.cloned(),
            operations: operations.len(),
            excerpt: excerpt::around::<M>(operations, &stuck),
        }),
        search::Outcome::OutOfBudget(stuck) => Verdict::Undecided(Undecided {
            key: key.cloned(),
            operations: operations.len(),
            explored,
            excerpt: excerpt::around::<M>(operations, &stuck),
        }),
    };
    PartReport {
        verdict,
        explored,
        order,
    }
}

#[cfg(test)]
mod tests;
