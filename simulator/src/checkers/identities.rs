//! A process does not take an identity whose promises it may have forgotten (protocol.md §7.5).
//!
//! - A process without a store does not take an identity that has been in use.
//! - A process on data that is known to be an old copy knows that, so it does not vote.
//!
//! A start cannot know of an identity whose boot marker or disk is lost. So it may take that identity
//! again in two cases, in which only the boot id protects the group. Its operator has not passed
//! `--join`, or a member that may lead has not heard the earlier process.

use std::collections::{BTreeMap, BTreeSet};

use hovercraft_core::start::{Origin, Startup};
use hovercraft_core::{MemberId, NodeId};

use super::{Result, Violation};

/// All identities that have been in use.
#[derive(Debug, Default)]
pub struct Identities {
    lived: BTreeSet<MemberId>,
    /// The identities whose traces are lost, each with whether all members have heard it.
    untraced: BTreeMap<MemberId, bool>,
    /// The members whose present data is an old copy, as a process of theirs has learnt.
    old_copies: BTreeSet<MemberId>,
}

impl Identities {
    /// Checks the identity with which a process starts. `joins`: its operator has passed `--join`.
    ///
    /// # Errors
    /// The process lacks the state of an earlier one with that identity, and does not know it.
    pub fn starts(&mut self, startup: &Startup, joins: bool) -> Result {
        let member = startup.member;
        let is_reused = !self.lived.insert(member);
        let is_excused = match (startup.origin, self.untraced.remove(&member)) {
            (Origin::Stored, _) if self.old_copies.contains(&member) && startup.old_copy.is_none() => {
                return Err(Violation::OldCopyForgotten { member });
            }
            (Origin::Stored, _) => true,
            (_, None) => false,
            (Origin::Initial, Some(_)) => !joins,
            (Origin::Added | Origin::Empty, Some(is_known)) => !is_known,
        };
        if is_reused && !is_excused { Err(Violation::IdentityReused { member }) } else { Ok(()) }
    }

    /// Records whether the data directory of a member is known to be an old copy.
    pub fn set_old_copy(&mut self, member: MemberId, is_known: bool) {
        if is_known {
            self.old_copies.insert(member);
        } else {
            self.old_copies.remove(&member);
        }
    }

    /// Records that the machine of a node has lost its boot markers or its disk. `is_known`: all
    /// other members remember its last process.
    pub fn traces_lost(&mut self, node: NodeId, is_known: bool) {
        for member in self.lived.iter().filter(|member| member.node() == node) {
            self.untraced.entry(*member).or_insert(is_known);
        }
    }
}

#[cfg(test)]
mod tests {
    use hovercraft_core::ClusterId;
    use hovercraft_core::config::OldCopy;

    use super::super::samples::{M2, M2_AGAIN, N1, N2, group};
    use super::*;

    fn startup(member: MemberId, origin: Origin) -> Startup {
        Startup { member, membership: group(3), cluster: ClusterId::UNKNOWN, old_copy: None, origin }
    }

    fn after_one_process() -> Identities {
        let mut checker = Identities::default();
        assert_eq!(checker.starts(&startup(M2, Origin::Initial), false), Ok(()));
        checker
    }

    #[test]
    fn only_a_store_permits_an_identity_again() {
        let mut checker = after_one_process();
        assert_eq!(checker.starts(&startup(M2, Origin::Stored), false), Ok(()));
        assert_eq!(checker.starts(&startup(M2_AGAIN, Origin::Added), false), Ok(()));
        for origin in [Origin::Initial, Origin::Added, Origin::Empty] {
            assert_eq!(checker.starts(&startup(M2, origin), false), Err(Violation::IdentityReused { member: M2 }));
        }
    }

    #[test]
    fn lost_traces_excuse_a_start_only_if_it_cannot_know_better() {
        for (origin, joins, is_known, is_excused) in [
            (Origin::Initial, false, true, true),
            (Origin::Initial, true, false, false),
            (Origin::Added, true, false, true),
            (Origin::Added, true, true, false),
        ] {
            let mut checker = after_one_process();
            checker.traces_lost(N2, is_known);
            assert_eq!(checker.starts(&startup(M2, origin), joins).is_ok(), is_excused, "{origin:?} {joins}");
        }
    }

    #[test]
    fn a_known_old_copy_starts_only_with_its_proof() {
        let (mut checker, stored) = (after_one_process(), startup(M2, Origin::Stored));
        checker.set_old_copy(M2, true);
        assert_eq!(checker.starts(&stored, false), Err(Violation::OldCopyForgotten { member: M2 }));
        assert_eq!(checker.starts(&Startup { old_copy: Some(OldCopy { by: N1, stored: 4 }), ..stored }, false), Ok(()));
    }
}
