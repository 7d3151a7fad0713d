//! The node's side of [`crate::admin`], implemented as read-only views of its state.

pub(super) mod changes;
pub(super) mod entries;
pub(super) mod report;
