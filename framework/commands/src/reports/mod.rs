//! Formats node reports as the text and JSON that several commands share.

pub(crate) mod members;
mod node;

pub use self::node::{REPLIES, counter, counts_drops, waits};
pub(crate) use self::node::{UPGRADE_FAILED, describe_quota, quota_to_json, version};
