//! The node's side of [`crate::admin`]: views that read many parts and change none.
//!
//! [`changes`] decides on changes of the members, the settings and the leader, [`report`] describes
//! the node to its operator, and [`entries`] serves its log to an archiver.

pub(super) mod changes;
pub(super) mod entries;
pub(super) mod report;
