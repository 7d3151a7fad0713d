//! Revocation of client keys (protocol.md §3.5).
//!
//! The settings list the revoked keys. A node refuses their requests as soon as the entry is in its
//! log, and a leader orders none behind it. Every replica ends their sessions when it executes the
//! entry.

use r2p2::Instant;

use super::Node;
use super::membership_changes::CommandError;

impl Node {
    /// Revokes the client key with this number, or with `undo` accepts it again.
    pub(super) fn revoke(&mut self, now: Instant, key: u32, undo: bool) -> Result<(), CommandError> {
        self.must_lead()?;
        let next = self.settings().revoking(key, undo)?;
        self.change_settings(now, &next)
    }

    #[inline]
    pub(super) fn is_revoked(&self, key: u32) -> bool {
        key != 0 && self.settings().revoked.binary_search(&key).is_ok() && !mutated!(RevocationIgnored)
    }
}
