//! The script cache: everything from `SCRIPT LOAD`, and the last [`RECENT_MAX`] from `EVAL`.
//!
//! Redis 7.4 has the same policy, but its cache would differ between replicas: reads affect the
//! eviction order, and RDB files omit the cache. We therefore pin every script in the server with
//! `SCRIPT LOAD`, and do the eviction ourselves.
//!
//! A server can only remove all of its scripts at once, so evicted scripts stay there until they
//! make up half of its cache. A restarted server wouldn't have those scripts, so we
//! [hide](Scripts::hide_evicted) them to make all servers behave alike.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use serde::{Deserialize, Serialize};

use crate::resp::{Blob, Command};
use crate::server::Batch;

/// Same limit as in Redis 7.4.
const RECENT_MAX: usize = 500;

type Sha = [u8; 20];

#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub(super) struct Scripts {
    /// Every script that a server may have, including evicted ones.
    shas: BTreeMap<Blob, Sha>,
    /// Scripts from `SCRIPT LOAD`.
    loaded: BTreeSet<Sha>,
    /// Scripts from `EVAL`, with the use count at their last use.
    recent: BTreeMap<Sha, u64>,
    use_count: u64,
}

/// Treats every script as coming from `SCRIPT LOAD`.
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
    pub(super) fn len(&self) -> usize {
        self.loaded.len() + self.recent.len()
    }

    fn is_callable(&self, sha: &Sha) -> bool {
        self.loaded.contains(sha) || self.recent.contains_key(sha)
    }

    /// Returns the command's script, if it still has to be [added](Self::add).
    pub(super) fn uncached_script<'a>(&self, command: &'a Command) -> Option<&'a [u8]> {
        let text = text_of(command)?;
        let is_cached = |sha| {
            if command.name == "script|load" {
                self.loaded.contains(sha)
            } else {
                self.is_callable(sha)
            }
        };
        if self.shas.get(text).is_some_and(is_cached) {
            return None;
        }
        Some(text)
    }

    pub(super) fn add(&mut self, command: &Command) {
        let Some(text) = text_of(command) else { return };
        let sha = *self.shas.entry(text.into()).or_insert_with(|| sha_of(text));
        if command.name == "script|load" {
            self.recent.remove(&sha);
            self.loaded.insert(sha);
            return;
        }

        self.use_count += 1;
        self.recent.insert(sha, self.use_count);
        if self.recent.len() > RECENT_MAX {
            let oldest = self.recent.values().min().copied();
            self.recent.retain(|_, used| Some(*used) != oldest);
        }
    }

    /// Marks the command's script as recently used. Only call this for write requests.
    pub(super) fn touch(&mut self, command: &Command) {
        let sha = match command.name {
            _ if self.recent.is_empty() => return,
            "evalsha" | "evalsha_ro" => parse_sha(command.argument(1)),
            _ => text_of(command).and_then(|text| self.shas.get(text).copied()),
        };

        if let Some(used) = sha.and_then(|sha| self.recent.get_mut(&sha)) {
            self.use_count += 1;
            *used = self.use_count;
        }
    }

    /// Zeroes the SHA of every evicted or unknown script, so that the server won't find it.
    pub(super) fn hide_evicted<'a>(&self, commands: &'a [Command]) -> Cow<'a, [Command]> {
        let mut visible = Cow::Borrowed(commands);
        if self.shas.len() <= self.len() {
            return visible;
        }

        for (index, command) in commands.iter().enumerate() {
            let sha_positions = match command.name {
                "evalsha" | "evalsha_ro" => 1..2,
                "script|exists" => 2..usize::MAX,
                _ => continue,
            };
            let is_hidden = |position, argument| {
                sha_positions.contains(&position)
                    && !parse_sha(argument).is_some_and(|sha| self.is_callable(&sha))
            };

            let arguments = || command.arguments().enumerate();
            if arguments().any(|(position, argument)| is_hidden(position, argument)) {
                let hide = |(position, argument)| {
                    if is_hidden(position, argument) {
                        &[b'0'; 40]
                    } else {
                        argument
                    }
                };
                let arguments: Vec<_> = arguments().map(hide).collect();
                visible.to_mut()[index] = Command::from_arguments(&arguments);
            }
        }
        visible
    }

    /// Forgets the evicted scripts if they're the majority. If this returns true, the caller must
    /// flush the server's cache and [`restore`](Self::restore) it.
    pub(super) fn purge_evicted(&mut self) -> bool {
        if self.shas.len() <= 2 * self.len() {
            return false;
        }

        self.shas = std::mem::take(&mut self.shas)
            .into_iter()
            .filter(|(_, sha)| self.is_callable(sha))
            .collect();
        true
    }

    pub(super) fn restore(&self, batch: &mut Batch) {
        for (text, _) in self.shas.iter().filter(|(_, sha)| self.is_callable(sha)) {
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
    for (index, digit) in hex.iter().enumerate() {
        sha[index / 2] = sha[index / 2] << 4 | char::from(*digit).to_digit(16)? as u8;
    }
    Some(sha)
}
