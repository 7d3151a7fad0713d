//! Deliberate bugs in the roles, which show that the simulator finds them. This module exists only
//! with the cargo feature `mutations`. Only test builds enable it.
//!
//! Crate `hovercraft-core` names and describes these bugs together with those of the nodes, and
//! activates them.

use std::cell::Cell;

/// A deliberate bug.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mutation {
    /// The aggregator counts acknowledgements with any arm id, term and epoch.
    AggregatorCountsAnyArm,
    /// The aggregator counts entries for the leader that it has sent but not persisted.
    AggregatorCountsLeaderUnsynced,
    /// The aggregator counts learners as voters.
    AggregatorCountsLearners,
    /// The aggregator announces indexes of earlier terms.
    AggregatorBelowFirst,
    /// The aggregator keeps the acknowledgements of the previous arming.
    AggregatorKeepsCounts,
    /// FEEDBACK for a request without a credit returns the credit of another request.
    GatewayMintsCredit,
    /// Credits do not expire at their deadline.
    GatewayKeepsCredit,
    /// The gateway does not recognise admitted requests.
    GatewayForgetsAdmitted,
    /// The gateway admits each packet of a message separately.
    GatewayTearsMessages,
    /// Session updates need a credit.
    GatewayRefusesUpdates,
    /// The gateway ignores changes of the group's members.
    GatewayKeepsNodes,
    /// The gateway accepts FEEDBACK from any address.
    GatewayBelievesStrangers,
    /// The aggregator accepts acknowledgements from any address.
    AggregatorCountsStrangers,
    /// The aggregator counts acknowledgements of any process of a member.
    AggregatorCountsAnyProcess,
    /// The aggregator uses the arm ids of earlier processes again.
    AggregatorRepeatsIds,
    /// The gateway refuses requests although one credit is left.
    GatewayRefusesEarly,
    /// The router exceeds the limit of requests per worker.
    RouterIgnoresBound,
    /// The router chooses a worker for each packet of a request separately.
    RouterTearsRequests,
    /// The router does not evict silent workers.
    RouterKeepsSilent,
    /// The router accepts FEEDBACK from any address.
    RouterBelievesAnybody,
    /// The router does not send waiting requests to free workers.
    RouterIdles,
    /// The router removes a worker when an earlier process at its address leaves.
    RouterBelievesOldProcess,
    /// The gateway ignores a new request that has the id of a refused one.
    GatewayKeepsRefusedIds,
    /// The router takes a new request with the id of a waiting one for a copy.
    RouterKeepsReplacedRequests,
}

thread_local! {
    static ACTIVE: Cell<Option<Mutation>> = const { Cell::new(None) };
}

/// Activates a mutation in this thread, or deactivates it.
pub fn set(mutation: Option<Mutation>) {
    ACTIVE.set(mutation);
}

/// Returns the mutation that is active in this thread.
pub fn active() -> Option<Mutation> {
    ACTIVE.get()
}
