//! Recovery from restarts and disk damage. See docs/internals/protocol/restart.md.

pub(super) mod repair;
pub(super) mod restore;
pub(super) mod scrubber;
