//! The quota refuses only writes that the service does not allow above it, and no replica executes
//! them (docs/internals/protocol/upgrades.md#quota). [`super::read_only`] checks that they leave
//! the state unchanged.

use hovercraft_core::Node;
use hovercraft_core::applier::{Applier, Committed, Effect};

use super::violation::{Result, Violation};

/// Checks an operation that a node has applied.
pub(super) fn applied(
    node: &Node,
    operation: &Committed,
    effect: Effect,
    applier: &Applier,
) -> Result {
    let Committed {
        index, entry, body, ..
    } = operation;
    if !entry.request.is_over_quota {
        return Ok(());
    }

    // Another build may allow other requests, so only the leader of the entry can judge its marks.
    let raft = node.consensus();
    let has_ordered = raft.is_leader() && raft.log().term_at(*index) == Some(raft.term());
    let is_refused = entry.request.is_refused;
    let is_allowed = entry.read_only
        || applier.service().quota_filter()(applier.settings().service_version(), body);
    let rule = if is_refused && effect == Effect::Wrote {
        "no replica executes a write that the leader has refused \
         (docs/internals/protocol/upgrades.md#quota)"
    } else if has_ordered && is_refused == is_allowed {
        "the quota refuses exactly the writes that the service does not allow \
         (docs/internals/protocol/upgrades.md#quota)"
    } else {
        return Ok(());
    };
    Err(Violation::RuleBroken {
        rule,
        node: node.me().node(),
        what: format!("entry {index} is {entry:?}, with the effect {effect:?}"),
    })
}
