//! Recovery from restarts and disk damage. See docs/internals/protocol/restart.md.
//!
//! - [`restore`] rebuilds the log from storage at startup.
//! - [`repair`] fetches lost data from other members, and serves their repairs.
//! - [`scrubber`] scans the disk for damage in the background.

pub(super) mod repair;
pub(super) mod restore;
pub(super) mod scrubber;
