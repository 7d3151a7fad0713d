//! The script cache: all scripts from `SCRIPT LOAD`, and the last [`RECENT_MAX`] scripts from
//! `EVAL`.
//!
//! Redis 7.4 keeps the same scripts, but reads change its eviction order, and no RDB file contains
//! its cache. So the service loads each script with `SCRIPT LOAD`, which a server never evicts, and
//! decides on evictions itself.
//!
//! A server can only forget all scripts at once. It therefore keeps the evicted scripts until they
//! make up half of its cache. A server that has started meanwhile lacks them, so the service
//! [hides](Scripts::hide_evicted) them from every command.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use serde::{Deserialize, Serialize};

use crate::resp::{Blob, Command};
use crate::server::Batch;

/// Number of scripts of `EVAL` that are kept, as in Redis 7.4.
const RECENT_MAX: usize = 500;

/// The SHA-1 of a script, by which `EVALSHA` names it.
type Sha = [u8; 20];

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub(super) struct Scripts {
    /// The SHA-1 of each script that a Redis server may have, by the script's text. This includes
    /// scripts that the service has evicted.
    shas: BTreeMap<Blob, Sha>,
    /// SHA-1 hashes of the scripts that were cached with `SCRIPT LOAD`.
    loaded: BTreeSet<Sha>,
    /// The cached scripts from `EVAL`, each with the value of `uses` at its last use.
    recent: BTreeMap<Sha, u64>,
    uses: u64,
}

/// Builds a cache that treats each script as loaded by `SCRIPT LOAD`, and so never evicts it.
impl From<BTreeSet<Blob>> for Scripts {
    fn from(texts: BTreeSet<Blob>) -> Self {
        let shas: BTreeMap<_, _> = texts
            .into_iter()
            .map(|text| (text.clone(), sha_of(&text)))
            .collect();
        Self {
            loaded: shas.values().copied().collect(),
            shas,
            ..Self::default()
        }
    }
}

impl Scripts {
    /// Number of scripts that clients can call.
    pub(super) fn len(&self) -> usize {
        self.loaded.len() + self.recent.len()
    }

    fn has(&self, sha: &Sha) -> bool {
        self.loaded.contains(sha) || self.recent.contains_key(sha)
    }

    /// Returns the text of the command's Lua script, if it still has to be [added](Self::add) to
    /// the script cache.
    pub(super) fn missing<'a>(&self, command: &'a Command) -> Option<&'a [u8]> {
        let text = text_of(command)?;
        let is_kept = |sha| {
            if command.name == "script|load" {
                self.loaded.contains(sha)
            } else {
                self.has(sha)
            }
        };
        (!self.shas.get(text).is_some_and(is_kept)).then_some(text)
    }

    /// Adds the Lua script of an `EVAL` or `SCRIPT LOAD` command to the script cache, after the
    /// Redis server has loaded it.
    pub(super) fn add(&mut self, command: &Command) {
        let Some(text) = text_of(command) else { return };
        let sha = *self.shas.entry(text.into()).or_insert_with(|| sha_of(text));
        if command.name == "script|load" {
            self.recent.remove(&sha);
            self.loaded.insert(sha);
            return;
        }
        self.uses += 1;
        self.recent.insert(sha, self.uses);
        if self.recent.len() > RECENT_MAX {
            let oldest = self.recent.values().min().copied();
            self.recent.retain(|_, used| Some(*used) != oldest);
        }
    }

    /// If `command` uses a cached `EVAL` script, marks that script as the most recently used. Only
    /// commands in a write request may be passed.
    pub(super) fn note_use(&mut self, command: &Command) {
        let sha = match command.name {
            _ if self.recent.is_empty() => return,
            "evalsha" | "evalsha_ro" => parse_sha(command.argument(1)),
            _ => text_of(command).and_then(|text| self.shas.get(text).copied()),
        };
        if let Some(used) = sha.and_then(|sha| self.recent.get_mut(&sha)) {
            self.uses += 1;
            *used = self.uses;
        }
    }

    /// Returns `commands`, in which the SHA-1 of every evicted or unknown script is replaced by
    /// zeros. The Redis server then finds no script under that hash.
    pub(super) fn hide_evicted<'a>(&self, commands: &'a [Command]) -> Cow<'a, [Command]> {
        let mut visible = Cow::Borrowed(commands);
        for (at, command) in commands
            .iter()
            .enumerate()
            .filter(|_| self.shas.len() > self.len())
        {
            let positions = match command.name {
                "evalsha" | "evalsha_ro" => 1..2,
                "script|exists" => 2..usize::MAX,
                _ => continue,
            };
            let is_hidden = |at, argument| {
                positions.contains(&at) && !parse_sha(argument).is_some_and(|sha| self.has(&sha))
            };
            if command
                .arguments()
                .enumerate()
                .any(|(at, argument)| is_hidden(at, argument))
            {
                let hide = |(at, argument)| {
                    if is_hidden(at, argument) {
                        &[b'0'; 40]
                    } else {
                        argument
                    }
                };
                visible.to_mut()[at] = Command::of(
                    &command
                        .arguments()
                        .enumerate()
                        .map(hide)
                        .collect::<Vec<_>>(),
                );
            }
        }
        visible
    }

    /// Drops the records of evicted Lua scripts, if these make up more than half of the scripts
    /// that are still loaded in the Redis server. Returns whether it has dropped them. If so, the
    /// caller must send `SCRIPT FLUSH` to the server, and reload the remaining scripts with
    /// [`restore`](Self::restore).
    pub(super) fn purge(&mut self) -> bool {
        let is_due = self.shas.len() > 2 * self.len();
        if is_due {
            self.shas = std::mem::take(&mut self.shas)
                .into_iter()
                .filter(|(_, sha)| self.has(sha))
                .collect();
        }
        is_due
    }

    /// Appends to `batch` a `SCRIPT LOAD` for each cached script, which restores the scripts on a
    /// Redis server.
    pub(super) fn restore(&self, batch: &mut Batch) {
        for (text, _) in self.shas.iter().filter(|(_, sha)| self.has(sha)) {
            batch.push(&[b"script", b"load", text]);
        }
    }
}

fn text_of(command: &Command) -> Option<&[u8]> {
    match command.name {
        "eval" | "eval_ro" => Some(command.argument(1)),
        "script|load" => Some(command.argument(2)),
        _ => None,
    }
}

fn sha_of(text: &[u8]) -> Sha {
    digest(&SHA1_FOR_LEGACY_USE_ONLY, text)
        .as_ref()
        .try_into()
        .expect("a SHA-1 has 20 bytes")
}

fn parse_sha(hex: &[u8]) -> Option<Sha> {
    let mut sha = Sha::default();
    let hex = <&[u8; 40]>::try_from(hex).ok()?;
    for (at, digit) in hex.iter().enumerate() {
        sha[at / 2] = sha[at / 2] << 4 | char::from(*digit).to_digit(16)? as u8;
    }
    Some(sha)
}
