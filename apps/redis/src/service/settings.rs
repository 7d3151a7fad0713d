//! The settings that clients may change. They go through the log, so all replicas have the same.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::resp::{Blob, Command};
use crate::server::Batch;

/// Parameters that only choose encodings, notifications or diagnostics, or that tune a feature
/// which is off. Others could make a replica evict keys, write files or open connections.
const CHANGEABLE: &str = "
    aof-use-rdb-preamble appendfsync hash-max-listpack-entries hash-max-listpack-value hll-sparse-max-bytes
    latency-monitor-threshold list-compress-depth list-max-listpack-size maxmemory-policy notify-keyspace-events
    set-max-intset-entries set-max-listpack-entries set-max-listpack-value slowlog-log-slower-than slowlog-max-len
    stream-node-max-bytes stream-node-max-entries zset-max-listpack-entries zset-max-listpack-value";

/// Values that parameters have anyway. Programs set them to be sure.
const FIXED: [(&str, &str); 5] = [
    ("appendonly", "no"),
    ("maxmemory", "0"),
    ("min-replicas-to-write", "0"),
    ("sanitize-dump-payload", "yes"),
    ("save", ""),
];

/// Values by the name of their parameter, or of their subcommand of `DEBUG`.
#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub(super) struct Settings(BTreeMap<String, Blob>);

impl Settings {
    /// Returns the changes that a command asks for, or the error for the client.
    pub(super) fn requested(command: &Command) -> Result<Self, String> {
        if command.name != "config|set" {
            return Ok(Self([(command.name.to_owned(), command.argument(2).into())].into()));
        }
        let mut changes = Self::default();
        for (name, value) in command.arguments().zip(command.arguments().skip(1)).skip(2).step_by(2) {
            let name = String::from_utf8_lossy(name).to_lowercase().replace("ziplist", "listpack");
            if CHANGEABLE.split_whitespace().any(|known| known == name) {
                changes.0.insert(name, value.into());
            } else if !FIXED.iter().any(|fixed| fixed.0 == name && fixed.1.as_bytes() == value) {
                return Err(format!(
                    "ERR 'config|set' is not supported for '{name:.128}': the nodes own the configuration of their servers"
                ));
            }
        }
        Ok(changes)
    }

    pub(super) fn adopt(&mut self, changes: Self) {
        self.0.extend(changes.0);
    }

    pub(super) fn restore(&self, batch: &mut Batch) {
        for (name, value) in &self.0 {
            match name.strip_prefix("debug|") {
                Some(name) => batch.push(&[b"debug", name.as_bytes(), value]),
                None => batch.push(&[b"config", b"set", name.as_bytes(), value]),
            };
        }
    }

    pub(super) fn notifies_expiry(&self) -> bool {
        self.0.get("notify-keyspace-events").is_some_and(|classes| classes.contains(&b'x') || classes.contains(&b'A'))
    }
}
