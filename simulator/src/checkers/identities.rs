//! Checks that a process does not take a member identity whose votes or acknowledgements it may
//! have forgotten (docs/internals/protocol/restart.md).
//!
//! - A process without a store does not take an identity that has been in use.
//! - Once a store is known to be stale (rolled back), every process that starts on it knows that
//!   too, and so does not vote.

use std::collections::BTreeSet;

use hovercraft_admin::start::Startup;
use hovercraft_core::MemberId;

use super::violation::{Result, Violation};

/// All member identities (node id and incarnation) that processes have used.
#[derive(Debug, Default)]
pub struct Identities {
    lived: BTreeSet<MemberId>,
    /// Members whose current data directory one of their processes has found to be stale (rolled
    /// back to an earlier state).
    stale_stores: BTreeSet<MemberId>,
}

impl Identities {
    /// Checks the identity with which a process starts.
    ///
    /// # Errors
    /// The process lacks the state of an earlier one with that identity, and does not know it.
    pub fn starts(&mut self, startup: &Startup) -> Result {
        let member = startup.identity.member;
        if !self.lived.insert(member) && !startup.is_stored {
            return Err(Violation::IdentityReused { member });
        }
        if self.stale_stores.contains(&member) && startup.stale_store.is_none() {
            return Err(Violation::StaleStoreForgotten { member });
        }
        Ok(())
    }

    /// Records whether the data directory of a member is known to be stale.
    pub fn set_stale_store(&mut self, member: MemberId, is_known: bool) {
        if is_known {
            self.stale_stores.insert(member);
        } else {
            self.stale_stores.remove(&member);
        }
    }
}

#[cfg(test)]
mod tests {
    use hovercraft_core::config::StaleStore;
    use hovercraft_core::storage::Identity;
    use hovercraft_core::{ClusterId, GroupId, NodeId};

    use super::super::samples::{M2, group};
    use super::*;

    #[test]
    fn only_a_store_that_is_no_stale_store_continues_an_identity() {
        let cluster = ClusterId::of_origin(1);
        let identity = Identity {
            group: GroupId(1),
            member: M2,
            boot_id: 1,
            cluster,
            membership: group(3),
        };
        let new = Startup {
            identity,
            is_stored: false,
            stale_store: None,
        };
        let mut checker = Identities::default();
        let member = new.identity.member;
        let stored = Startup {
            is_stored: true,
            ..new.clone()
        };
        assert_eq!(
            [&new, &stored].map(|startup| checker.starts(startup)),
            [Ok(()), Ok(())]
        );
        assert_eq!(
            checker.starts(&new),
            Err(Violation::IdentityReused { member })
        );
        checker.set_stale_store(member, true);
        assert_eq!(
            checker.starts(&stored),
            Err(Violation::StaleStoreForgotten { member })
        );
        assert_eq!(
            checker.starts(&Startup {
                stale_store: Some(StaleStore::RolledBack {
                    by: NodeId(1),
                    stored: 9
                }),
                ..stored
            }),
            Ok(())
        );
    }
}
