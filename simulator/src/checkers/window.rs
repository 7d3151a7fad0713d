//! Checks that a leader limits how many requests it has proposed but not yet applied. The protocol
//! pages call this limit P.
//!
//! Entries inherited from earlier leaders don't count towards the limit. Neither do entries without
//! a request, because they are rare and no client is waiting for them. See
//! docs/internals/protocol/invariants.md#bounded-queues.

use hovercraft_core::{LogIndex, NodeId, Term};

use super::violation::{Result, Violation};

/// Checks that a leader has at most `limit` unapplied requests.
///
/// `first_request` is the index of the first request that it proposed, or 0, and `last` the end of
/// its log.
pub fn check(
    leader: NodeId,
    term: Term,
    first_request: LogIndex,
    applied: LogIndex,
    last: LogIndex,
    is_request: impl Fn(LogIndex) -> bool,
    limit: usize,
) -> Result {
    if first_request == 0 {
        return Ok(());
    }

    let start = applied.max(first_request - 1);
    // Fast path: the window is short enough even if all of its entries are requests.
    if last.saturating_sub(start) <= limit as u64 {
        return Ok(());
    }

    let announced = (start + 1..=last)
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
