//! Checks that a process never acts as a member if it may have forgotten that member's votes or
//! acknowledgements.
//!
//! A process that starts without stored data must use a fresh identity. Stored data can also be
//! *stale*, which means that it was rolled back to an earlier state. Once a store is known to be
//! stale, every process that starts from it must be aware of this, so that it doesn't vote. See
//! docs/internals/protocol/restart.md.

use std::collections::BTreeSet;

use hovercraft_admin::start::Startup;
use hovercraft_core::MemberId;

use super::violation::{Result, Violation};

/// Tracks the member identities that processes have used.
#[derive(Debug, Default)]
pub struct Identities {
    used: BTreeSet<MemberId>,
    stale_stores: BTreeSet<MemberId>,
}

impl Identities {
    /// Checks the identity of a starting process.
    pub fn check_startup(&mut self, startup: &Startup) -> Result {
        let member = startup.identity.member;
        let is_reused = !self.used.insert(member);
        if is_reused && !startup.is_stored {
            return Err(Violation::IdentityReused { member });
        }
        if self.stale_stores.contains(&member) && startup.stale_store.is_none() {
            return Err(Violation::StaleStoreForgotten { member });
        }
        Ok(())
    }

    /// Records whether a member's data directory is known to be stale.
    pub fn set_stale_store(&mut self, member: MemberId, is_stale: bool) {
        if is_stale {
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
        let cluster = ClusterId::from_origin(1);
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
            [&new, &stored].map(|startup| checker.check_startup(startup)),
            [Ok(()), Ok(())]
        );
        assert_eq!(
            checker.check_startup(&new),
            Err(Violation::IdentityReused { member })
        );

        checker.set_stale_store(member, true);
        assert_eq!(
            checker.check_startup(&stored),
            Err(Violation::StaleStoreForgotten { member })
        );
        assert_eq!(
            checker.check_startup(&Startup {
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
