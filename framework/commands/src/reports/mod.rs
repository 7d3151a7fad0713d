//! Text and JSON forms of node reports.

pub(crate) mod members;
mod node;

pub use self::node::{REPLIES_SENT, counter, describe_waits, is_drop_counter};
pub(crate) use self::node::{UPGRADE_FAILED, describe_quota, describe_version, quota_to_json};
