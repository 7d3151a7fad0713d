//! The Redis settings that clients may change. Changes go through the log.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::resp::{Blob, Command};
use crate::server::Batch;

/// Parameters that only affect encodings, notifications or diagnostics. Others would do nothing, or
/// could make a replica evict keys, write files or open connections.
const CHANGEABLE: &str = "
    hash-max-listpack-entries hash-max-listpack-value hll-sparse-max-bytes list-compress-depth
    list-max-listpack-size notify-keyspace-events set-max-intset-entries set-max-listpack-entries
    set-max-listpack-value stream-node-max-bytes stream-node-max-entries zset-max-listpack-entries
    zset-max-listpack-value";

/// Numeric parameters that front ends enforce, and that never reach a server.
const LIMITS: [&str; 2] = ["maxmemory", "busy-reply-threshold"];

/// Parameters that may only be set to their fixed value, as applications do as a precaution.
const FIXED: [(&str, &str); 5] = [
    ("appendonly", "no"),
    ("maxmemory-policy", "noeviction"),
    ("min-replicas-to-write", "0"),
    ("sanitize-dump-payload", "yes"),
    ("save", ""),
];

/// Values by `CONFIG SET` parameter or `DEBUG` subcommand.
#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub(super) struct Settings(BTreeMap<String, Blob>);

impl Settings {
    /// Parses the changes in a command. The error is a reply for the client.
    pub(super) fn parse_changes(command: &Command) -> Result<Self, String> {
        if command.name != "config|set" {
            return Ok(Self(
                [(command.name.to_owned(), command.argument(2).into())].into(),
            ));
        }
        if command.len() % 2 == 1 {
            return Err("ERR wrong number of arguments for 'config|set' command".into());
        }

        let mut changes = Self::default();
        let pairs = command.arguments().zip(command.arguments().skip(1));
        for (name, value) in pairs.skip(2).step_by(2) {
            let name = String::from_utf8_lossy(name).to_lowercase();
            let name = name
                .replace("ziplist", "listpack")
                .replace("lua-time-limit", LIMITS[1]);
            if LIMITS.contains(&&*name) && parse_amount(value).is_none() {
                return Err(format!(
                    "ERR CONFIG SET failed (possibly related to argument '{name}') - argument \
                     must be a number"
                ));
            }

            let mut changeable = CHANGEABLE.split_whitespace().chain(LIMITS);
            let is_fixed = |&(fixed_name, fixed_value): &(&str, &str)| {
                fixed_name == name && fixed_value.as_bytes().eq_ignore_ascii_case(value)
            };
            if changeable.any(|known| known == name) {
                changes.0.insert(name, value.into());
            } else if !FIXED.iter().any(is_fixed) {
                let reason = match &*name {
                    "maxmemory-policy" => "eviction is not supported",
                    "appendonly" | "appendfsync" | "save" => {
                        "the nodes store the data; see `durability`"
                    }
                    _ => "the nodes own the configuration of their servers",
                };
                return Err(format!(
                    "ERR 'config|set' is not supported for '{name:.128}': {reason}"
                ));
            }
        }
        Ok(changes)
    }

    pub(super) fn merge(&mut self, changes: Self) {
        self.0.extend(changes.0);
    }

    /// Adds the commands that apply these settings to `batch`, and returns their positions. A
    /// single `CONFIG SET` makes it atomic.
    pub(super) fn restore(&self, batch: &mut Batch) -> Range<usize> {
        let first = batch.len;
        let mut pairs = Vec::new();
        for (name, value) in &self.0 {
            if LIMITS.contains(&name.as_str()) {
                continue;
            }
            match name.strip_prefix("debug|") {
                Some(name) => _ = batch.push(&[b"debug", name.as_bytes(), value]),
                None => pairs.extend([name.as_bytes(), value]),
            }
        }

        if !pairs.is_empty() {
            batch.push(&[&[&b"config"[..], b"set"], &pairs[..]].concat());
        }
        first..batch.len
    }

    /// Returns the values of the [`LIMITS`], or 0 for one that's unset.
    pub(super) fn limits(&self) -> [u64; 2] {
        LIMITS.map(|name| {
            self.0
                .get(name)
                .and_then(|value| parse_amount(value))
                .unwrap_or(0)
        })
    }

    pub(super) fn sets_notifications(&self) -> bool {
        self.0.contains_key("notify-keyspace-events")
    }

    pub(super) fn notifies_expiry(&self) -> bool {
        self.0
            .get("notify-keyspace-events")
            .is_some_and(|classes| classes.contains(&b'x') || classes.contains(&b'A'))
    }
}

/// Parses a number with an optional unit, such as `2gb`.
fn parse_amount(text: &[u8]) -> Option<u64> {
    let text = str::from_utf8(text).ok()?.to_ascii_lowercase();
    let unit_start = text.find(|char: char| !char.is_ascii_digit());
    let (digits, unit) = text.split_at(unit_start.unwrap_or(text.len()));

    let factor = match unit {
        "" | "b" => 1,
        "k" => 1000,
        "kb" => 1 << 10,
        "m" => 1_000_000,
        "mb" => 1 << 20,
        "g" => 1_000_000_000,
        "gb" => 1 << 30,
        _ => return None,
    };
    digits.parse::<u64>().ok()?.checked_mul(factor)
}
