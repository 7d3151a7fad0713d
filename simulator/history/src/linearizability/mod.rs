//! Checks whether a [`History`] is linearizable.
//!
//! A history is linearizable if each operation appears to take effect at one instant between its
//! invocation and its reply. Executing the operations on a [`Model`] in the order of those instants
//! must produce the recorded replies. See docs/internals/protocol/invariants.md#consistent-replies.
//!
//! When the search finds such an order, separate code replays the order to verify it. A history
//! fails the check only if the search has ruled out every order, or has found a direct
//! contradiction.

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

/// The default search budget. It's enough for a few thousand operations per partition, and limits
/// memory to a few hundred megabytes if states are small.
pub const BUDGET_DEFAULT: u64 = 2_000_000;

/// A sequential specification: how a correct, unreplicated system behaves.
pub trait Model {
    /// A request.
    type Op: Eq + Hash + fmt::Debug;
    /// A reply.
    type Ret: fmt::Debug;
    /// The state of the system.
    type State: Clone + Eq + Hash + fmt::Debug;

    /// Returns the initial state.
    fn init() -> Self::State;

    /// Returns the state after `op`, or `None` if a correct system couldn't reply with `ret`.
    ///
    /// If `ret` is `None`, any reply is acceptable and this must return a state.
    fn step(state: &Self::State, op: &Self::Op, ret: Option<&Self::Ret>) -> Option<Self::State>;

    /// Like [`Model::step`], but in place. Override this if cloning the state is expensive.
    ///
    /// Returns `false` if the reply is impossible, which leaves `state` unspecified.
    fn step_in_place(state: &mut Self::State, op: &Self::Op, ret: Option<&Self::Ret>) -> bool {
        let next = Self::step(state, op, ret);
        let is_legal = next.is_some();
        *state = next.unwrap_or_else(Self::init);
        is_legal
    }

    /// Returns whether `op` changes nothing in *every* state where it can reply with `ret`, like a
    /// read or a failed comparison.
    ///
    /// Returning `false` is always safe, but `true` speeds up the search considerably.
    fn observes_only(op: &Self::Op, ret: Option<&Self::Ret>) -> bool {
        let _ = (op, ret);
        false
    }

    /// Returns whether `op` is a blind write: it can reply with `ret` in *every* state, and
    /// replaces that state entirely.
    ///
    /// Returning `false` is always safe, but `true` speeds up the search considerably.
    fn overwrites(op: &Self::Op, ret: Option<&Self::Ret>) -> bool {
        let _ = (op, ret);
        false
    }

    /// Returns the state in which `op` can reply with `ret`, if there is exactly one.
    ///
    /// Returning `None` is always safe, but a state lets the search skip orders that leave it too
    /// early.
    fn needs(op: &Self::Op, ret: &Self::Ret) -> Option<Self::State> {
        let _ = (op, ret);
        None
    }

    /// Describes the states that `op` can produce when it replies with `ret`.
    ///
    /// The default is always safe. Together with [`Model::needs`], a more precise answer lets the
    /// search backtrack earlier.
    fn leaves(op: &Self::Op, ret: Option<&Self::Ret>) -> Leaves<Self::State> {
        if Self::observes_only(op, ret) {
            Leaves::Unchanged
        } else {
            Leaves::Among(|_| true)
        }
    }
}

/// The states that an operation can produce.
#[derive(Clone, Copy, Debug)]
pub enum Leaves<S> {
    /// The operation never changes the state.
    Unchanged,
    /// If the operation changes the state, it's always to this one.
    Only(S),
    /// The operation only produces states that satisfy this predicate.
    Among(fn(&S) -> bool),
}

/// The result of a check.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Report {
    /// The verdict.
    pub verdict: Verdict,
    /// Operations that may have executed, including those with an unknown outcome.
    pub operations: usize,
    /// Operations with an unknown outcome.
    pub unknown: usize,
    /// Operations skipped because they're known not to have executed.
    pub not_executed: usize,
    /// Multi-key operations. Only set by [`kv::check`].
    pub scans: usize,
    /// Parts of the history, such as single keys, that were checked separately.
    pub partitions: usize,
    /// States explored across all partitions.
    pub explored: u64,
}

impl Report {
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
    /// A valid order was found and verified.
    Linearizable,
    /// No order explains the replies.
    NotLinearizable(Violation),
    /// The search ran out of budget, or the scans cover too many keys. This is not a pass.
    Undecided(Undecided),
}

impl Verdict {
    /// Returns whether the history was proven linearizable.
    pub fn is_linearizable(&self) -> bool {
        matches!(self, Self::Linearizable)
    }
}

/// The part of a history that isn't linearizable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// The key of the smallest failing partition, or `None` if only the whole history fails.
    pub key: Option<Bytes>,
    /// Operations in that partition.
    pub operations: usize,
    /// A listing of the unexplained operation and its neighbours.
    pub excerpt: String,
}

/// The part of a history on which the search gave up.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Undecided {
    /// The partition's key, or `None` for the whole history.
    pub key: Option<Bytes>,
    /// Operations in that partition.
    pub operations: usize,
    /// States explored in that partition.
    pub explored: u64,
    /// A listing of the operations where the search got stuck. It's a hint, not a proof.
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
                let part = partition_name(key.as_ref());
                write!(
                    f,
                    "not linearizable ({part}, {operations} operations)\n{excerpt}"
                )
            }
            Self::Undecided(Undecided {
                key,
                operations,
                explored,
                excerpt,
            }) => {
                let part = partition_name(key.as_ref());
                writeln!(
                    f,
                    "undecided after {explored} states ({part}, {operations} operations)"
                )?;
                f.write_str(excerpt)
            }
        }
    }
}

fn partition_name(key: Option<&Bytes>) -> String {
    match key {
        Some(key) => format!("key {key:?}"),
        None => "the whole history".to_owned(),
    }
}

/// Checks a history as a whole, exploring at most `budget` states.
pub fn check<M: Model>(history: &History<M::Op, M::Ret>, budget: u64) -> Report {
    let operations: Vec<_> = history.operations().collect();
    let partition = check_partition::<M>(None, &operations, budget);
    Report {
        verdict: partition.verdict,
        partitions: 1,
        explored: partition.explored,
        ..Report::unchecked(history)
    }
}

/// Checks a history using the order in which the operations are believed to have taken effect.
///
/// If that order is a valid proof, no search is needed, however many outcomes are unknown.
/// Otherwise this falls back to [`check`].
///
/// `order` may omit operations that change nothing, such as reads. Omit them rather than guess: one
/// wrong position forces a search, which is infeasible with dozens of concurrent writes whose
/// replies were lost.
pub fn check_in_order<M: Model>(
    history: &History<M::Op, M::Ret>,
    order: &[Ticket],
    budget: u64,
) -> Report {
    let operations: Vec<_> = history.operations().collect();
    let order =
        completion::insert_omitted_reads::<M>(&operations, &history.operation_indices(order));
    if certificate::replay::<M>(&operations, &order).is_err() {
        return check::<M>(history, budget);
    }

    Report {
        partitions: 1,
        ..Report::unchecked(history)
    }
}

struct PartitionReport {
    verdict: Verdict,
    explored: u64,
    /// Operation indices in a valid order, if there is one. Operations without effect may be
    /// omitted.
    order: Vec<usize>,
}

/// Searches for a valid order of `operations` and verifies it.
///
/// `key` only labels a failure.
fn check_partition<M: Model>(
    key: Option<&Bytes>,
    operations: &[&Operation<M::Op, M::Ret>],
    budget: u64,
) -> PartitionReport {
    let search::SearchResult { outcome, explored } = search::search::<M>(operations, budget);
    let mut order = Vec::new();
    let verdict = match outcome {
        search::Outcome::Order(found) => {
            if let Err(error) = certificate::replay::<M>(operations, &found) {
                panic!("bug in the search or the model: the order found is invalid: {error}");
            }
            order = found;
            Verdict::Linearizable
        }
        search::Outcome::Stuck(stuck) => Verdict::NotLinearizable(Violation {
            key: key.cloned(),
            operations: operations.len(),
            excerpt: excerpt::format_failure::<M>(operations, &stuck),
        }),
        search::Outcome::OutOfBudget(stuck) => Verdict::Undecided(Undecided {
            key: key.cloned(),
            operations: operations.len(),
            explored,
            excerpt: excerpt::format_failure::<M>(operations, &stuck),
        }),
    };

    PartitionReport {
        verdict,
        explored,
        order,
    }
}

#[cfg(test)]
mod tests;
