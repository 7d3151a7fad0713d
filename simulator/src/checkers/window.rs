//! A leader has at most P requests that it has proposed but not applied.
//!
//! Inherited entries don't count, because it didn't propose them. Neither do entries other than
//! requests, which are rare and have no client waiting. See
//! docs/internals/protocol/invariants.md#bounded-queues.

use hovercraft_core::{LogIndex, NodeId, Term};

use super::violation::{Result, Violation};

/// Checks a leader's window. `first` is the index of its first proposed request, or 0 if there is
/// none, and `last` the end of its log.
///
/// # Errors
/// Fails if it holds more than `limit` requests.
pub fn check(
    leader: NodeId,
    term: Term,
    first: LogIndex,
    applied: LogIndex,
    last: LogIndex,
    is_request: impl Fn(LogIndex) -> bool,
    limit: usize,
) -> Result {
    if first == 0 {
        return Ok(());
    }

    let start = applied.max(first - 1);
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
