//! Reads the reports of nodes, and puts them into the words and JSON that several commands print.

pub(crate) mod members;
mod node;

pub use self::node::{REPLIES, counter, counts_drops, waits};
pub(crate) use self::node::{UPGRADE_FAILED, describe_quota, quota_to_json, version};
