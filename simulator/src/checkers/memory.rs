//! Everything is bounded (docs/internals/protocol/invariants.md#everything-is-bounded).

use hovercraft_core::{Limits, Node, NodeId};

use super::violation::{Result, Violation};

/// Checks that a node holds at most `limit` of `what`.
pub fn check_limit(node: NodeId, what: &'static str, found: usize, limit: usize) -> Result {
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
pub fn check_startup_peak(node: &Node, limits: &Limits) -> Result {
    let log = node.consensus().log();
    let commit = node.consensus().commit();
    let retained = limits.retention.entries_max;
    let maybe_uncommitted = if log.can_compact(commit) {
        log.last().saturating_sub(commit)
    } else {
        log.last()
    };
    // Entries before the service's first version can't be compacted.
    let unversioned = (log.oldest()..=log.last())
        .take_while(|index| log.precedes_version(*index))
        .count();

    let one_read = retained / 8 + 1;
    let limit = retained
        .max(maybe_uncommitted as usize)
        .max(unversioned)
        .saturating_add(one_read);
    check_limit(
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
        assert_eq!(check_limit(N1, "bodies", 7, 7), Ok(()));
        let too_many = Violation::Unbounded {
            node: N1,
            what: "bodies",
            found: 8,
            limit: 7,
        };
        assert_eq!(check_limit(N1, "bodies", 8, 7), Err(too_many));
    }
}
