//! Over quota, exactly the writes that the service disallows are refused, and no replica executes
//! them. A retry whose idempotency key is known gets the first reply instead.
//!
//! See docs/internals/protocol/upgrades.md#quota.

use hovercraft_core::applier::{Applier, Committed, Effect};
use hovercraft_core::{Node, QueryContext, Reply};

use super::violation::{Result, Violation};

/// Checks an operation that was ordered while the cluster was over its quota, ignoring all others.
pub(super) fn check_applied(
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

    // Builds may differ in what they allow, so only the leader that ordered the entry can judge it.
    let raft = node.consensus();
    let has_ordered = raft.is_leader() && raft.log().term_at(*index) == Some(raft.term());
    let is_refused = entry.request.is_refused;
    let is_allowed = entry.read_only
        || applier.service().quota_filter()(applier.settings().service_version(), body);

    let has_first_reply = || {
        let context = QueryContext::at(*index).with_client_key(entry.request.key);
        let mut reply = Reply::new(usize::MAX);
        applier.service().repeat_reply(body, &context, &mut reply)
    };

    let rule = if is_refused && effect == Effect::Wrote {
        "a replica must not execute a write that the leader refused \
         (docs/internals/protocol/upgrades.md#quota)"
    } else if is_refused && effect == Effect::Refused && has_first_reply() {
        "the quota must not refuse the retry of a write that was executed \
         (docs/internals/protocol/upgrades.md#quota)"
    } else if has_ordered && is_refused == is_allowed {
        "the quota must refuse exactly the writes that the service disallows \
         (docs/internals/protocol/upgrades.md#quota)"
    } else {
        return Ok(());
    };
    Err(Violation::RuleBroken {
        rule,
        node: node.me().node(),
        what: format!("applied entry {index} ({entry:?}) with effect {effect:?}"),
    })
}
