//! No node starts an empty cluster while a voter of the previous one runs, which may have
//! acknowledged data (protocol.md §7.5).
//!
//! A survey knows only the recorded members, and `--new` gives up the unreachable ones. So after an
//! operator has passed `--new`, or a machine has lost its record, only a process that the survey has
//! found counts. The same holds for a process that is no voter: the newest membership that a node has
//! recorded may be an uncommitted one without it.

use hovercraft_core::membership::MemberRole;
use hovercraft_core::{MemberId, Membership};

use super::{Result, Violation};

/// The knowledge that decides whether an empty start is excused.
#[derive(Clone, Copy, Debug, Default)]
pub struct EmptyStart {
    may_miss_voters: bool,
}

impl EmptyStart {
    /// Records that surveys may miss a voter from now on.
    pub fn excuse_missed_voters(&mut self) {
        self.may_miss_voters = true;
    }

    /// Checks the empty start of `starter` against a process that runs as `survivor`. `is_found`:
    /// the last round of the survey has found that process. `members` is the latest committed
    /// membership of the previous cluster.
    ///
    /// # Errors
    /// The survivor should have prevented the start.
    pub fn check(&self, starter: MemberId, survivor: MemberId, is_found: bool, members: &Membership) -> Result {
        let is_voter = members.get(survivor).is_some_and(|member| member.role == MemberRole::Voter);
        if is_found || is_voter && !self.may_miss_voters {
            return Err(Violation::StateAbandoned { starter, survivor });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::samples::{M1, M3, M4, with_learner};
    use super::*;

    #[test]
    fn a_running_voter_or_a_process_that_was_found_forbids_the_start() {
        let (mut checker, members) = (EmptyStart::default(), with_learner(3, 4));
        assert_eq!(
            checker.check(M1, M3, false, &members),
            Err(Violation::StateAbandoned { starter: M1, survivor: M3 })
        );
        assert_eq!(checker.check(M1, M4, false, &members), Ok(()));
        checker.excuse_missed_voters();
        assert_eq!(checker.check(M1, M3, false, &members), Ok(()));
        assert!(checker.check(M1, M4, true, &members).is_err());
    }
}
