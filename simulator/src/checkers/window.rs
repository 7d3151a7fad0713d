//! Checks that at most P entries (the leader's window) are proposed and not yet applied
//! (docs/internals/protocol/invariants.md#bounded-queues). Entries that a leader inherited do not
//! count, because it did not propose them. Neither do entries that are not requests: they are few
//! and no client waits for them.

use hovercraft_core::{LogIndex, NodeId, Term};

use super::violation::{Result, Violation};

/// Checks the number of requests that a leader has proposed but not applied. It proposed its first
/// request at `first` (0: none yet) and has applied up to `applied`; its log ends at `last`.
/// `is_request` returns whether the entry at an index is a request.
///
/// # Errors
/// There are more than `limit` (the window P) of these requests.
pub fn check(
    leader: NodeId,
    term: Term,
    first: LogIndex,
    applied: LogIndex,
    last: LogIndex,
    is_request: impl Fn(LogIndex) -> bool,
    limit: usize,
) -> Result {
    if first == 0 || last.saturating_sub(applied.max(first - 1)) <= limit as u64 {
        return Ok(());
    }
    let announced = (applied.max(first - 1) + 1..=last)
        .filter(|index| is_request(*index))
        .count() as u64;
    if announced <= limit as u64 {
        Ok(())
    } else {
        Err(Violation::WindowTooLong {
            leader,
            term,
            announced,
            limit,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::samples::N1;
    use super::*;

    #[test]
    fn a_full_window_is_accepted() {
        assert_eq!(
            check(N1, 2, 0, 0, 100, |_| true, 4),
            Ok(()),
            "all entries are inherited"
        );
        assert_eq!(
            check(N1, 2, 101, 0, 104, |_| true, 4),
            Ok(()),
            "the earlier entries are inherited"
        );
        assert_eq!(check(N1, 2, 101, 110, 114, |_| true, 4), Ok(()));
        assert_eq!(check(N1, 2, 101, 110, 110, |_| true, 0), Ok(()));
        assert_eq!(
            check(N1, 2, 101, 110, 115, |index| index != 113, 4),
            Ok(()),
            "one of the entries is a membership"
        );
    }

    #[test]
    fn one_entry_past_the_limit_is_found() {
        let long = Violation::WindowTooLong {
            leader: N1,
            term: 2,
            announced: 5,
            limit: 4,
        };
        assert_eq!(check(N1, 2, 101, 110, 115, |_| true, 4), Err(long));
    }
}
