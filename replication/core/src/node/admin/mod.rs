//! The node's side of [`crate::admin`]: two views that read many parts and change none.
//!
//! [`changes`] decides on changes of the members, the settings and the leader, and [`report`]
//! describes the node to its operator.

pub(super) mod changes;
pub(super) mod report;
