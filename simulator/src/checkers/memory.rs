//! Everything is bounded (docs/internals/protocol/invariants.md#everything-is-bounded).

use hovercraft_core::{Limits, Node, NodeId};

use super::violation::{Result, Violation};

/// Checks the amount of `what` that a node holds.
///
/// # Errors
/// Fails if `found` exceeds `limit`.
pub fn within(node: NodeId, what: &'static str, found: usize, limit: usize) -> Result {
    if found <= limit {
        Ok(())
    } else {
        Err(Violation::Unbounded {
            node,
            what,
            found,
            limit,
        })
    }
}

/// Checks the peak number of entries that a restarted node held in memory while reading its WAL.
///
/// A node may hold the largest of: the retention limit, the possibly uncommitted entries, and the
/// entries before the service's first version. One read (an eighth of the retention limit) is
/// allowed on top.
///
/// # Errors
/// Fails if the peak exceeds that.
pub fn restarted(node: &Node, limits: &Limits) -> Result {
    let log = node.consensus().log();
    let commit = node.consensus().commit();
    let retained = limits.retention.entries_max;
    let undecided = if log.may_compact(commit) {
        log.last().saturating_sub(commit)
    } else {
        log.last()
    };
    let unversioned = (log.oldest()..=log.last())
        .take_while(|index| log.precedes_version(*index))
        .count();

    let limit = retained
        .max(undecided as usize)
        .max(unversioned)
        .saturating_add(retained / 8 + 1);
    within(
        node.me().node(),
        "log entries during startup",
        log.len_peak(),
        limit,
    )
}

#[cfg(test)]
mod tests {
    use super::super::samples::N1;
    use super::*;

    #[test]
    fn the_limit_is_accepted_and_one_past_it_is_found() {
        assert_eq!(within(N1, "bodies", 7, 7), Ok(()));
        let too_many = Violation::Unbounded {
            node: N1,
            what: "bodies",
            found: 8,
            limit: 7,
        };
        assert_eq!(within(N1, "bodies", 8, 7), Err(too_many));
    }
}
