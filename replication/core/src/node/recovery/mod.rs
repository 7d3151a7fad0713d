//! Recovery from a restart, and from damage on the disk (docs/internals/protocol/restart.md).
//!
//! | Part | Does |
//! |---|---|
//! | [`restore`] | rebuilds the log from the storage when the node starts |
//! | [`repair`] | fetches what the disk has lost, and answers other members that do so |
//! | [`scrubber`] | searches the disk for damage while the node runs |
//!
//! A part uses only those above it.

pub(super) mod repair;
pub(super) mod restore;
pub(super) mod scrubber;
