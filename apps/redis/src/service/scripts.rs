//! The cache of scripts: all of `SCRIPT LOAD`, and the last [`RECENT_MAX`] of `EVAL`.
//!
//! Redis 7.4 keeps the same ones, but reads change its order, and no RDB file contains it. So the
//! service loads each script with `SCRIPT LOAD`, which a server never evicts, and decides itself.
//!
//! A server can only forget all scripts at once. It therefore keeps the evicted ones until they are
//! half of its cache. A server that has started meanwhile lacks them, so the service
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
    /// The scripts that a server may have, by their text. Some of them are evicted.
    shas: BTreeMap<Blob, Sha>,
    /// The scripts of `SCRIPT LOAD`.
    loaded: BTreeSet<Sha>,
    /// The other scripts that are kept, with the value of `uses` at their last use.
    recent: BTreeMap<Sha, u64>,
    uses: u64,
}

/// Keeps each of these scripts as one of `SCRIPT LOAD`.
impl From<BTreeSet<Blob>> for Scripts {
    fn from(texts: BTreeSet<Blob>) -> Self {
        let shas: BTreeMap<_, _> = texts.into_iter().map(|text| (text.clone(), sha_of(&text))).collect();
        Self { loaded: shas.values().copied().collect(), shas, ..Self::default() }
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

    /// The script of the command, if it has to be [added](Self::add).
    pub(super) fn missing<'a>(&self, command: &'a Command) -> Option<&'a [u8]> {
        let text = text_of(command)?;
        let is_kept = |sha| if command.name == "script|load" { self.loaded.contains(sha) } else { self.has(sha) };
        (!self.shas.get(text).is_some_and(is_kept)).then_some(text)
    }

    /// Adds the script of a command, which the server has loaded.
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

    /// Notes a command of a write, which makes its script the last one to be evicted.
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

    /// Returns the commands with a SHA-1 that no script has in place of each one that is not kept.
    pub(super) fn hide_evicted<'a>(&self, commands: &'a [Command]) -> Cow<'a, [Command]> {
        let mut visible = Cow::Borrowed(commands);
        for (at, command) in commands.iter().enumerate().filter(|_| self.shas.len() > self.len()) {
            let positions = match command.name {
                "evalsha" | "evalsha_ro" => 1..2,
                "script|exists" => 2..usize::MAX,
                _ => continue,
            };
            let is_hidden =
                |at, argument| positions.contains(&at) && !parse_sha(argument).is_some_and(|sha| self.has(&sha));
            if command.arguments().enumerate().any(|(at, argument)| is_hidden(at, argument)) {
                let hide = |(at, argument)| if is_hidden(at, argument) { &[b'0'; 40] } else { argument };
                visible.to_mut()[at] = Command::of(&command.arguments().enumerate().map(hide).collect::<Vec<_>>());
            }
        }
        visible
    }

    /// Forgets the evicted scripts if they are half of all. Returns whether it has done so. The
    /// server then needs `SCRIPT FLUSH` and [`restore`](Self::restore).
    pub(super) fn purge(&mut self) -> bool {
        let is_due = self.shas.len() > 2 * self.len();
        if is_due {
            self.shas = std::mem::take(&mut self.shas).into_iter().filter(|(_, sha)| self.has(sha)).collect();
        }
        is_due
    }

    /// Adds the commands that give a server the scripts that are kept.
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
    digest(&SHA1_FOR_LEGACY_USE_ONLY, text).as_ref().try_into().expect("a SHA-1 has 20 bytes")
}

fn parse_sha(hex: &[u8]) -> Option<Sha> {
    let (mut sha, hex) = (Sha::default(), <&[u8; 40]>::try_from(hex).ok()?);
    for (at, digit) in hex.iter().enumerate() {
        sha[at / 2] = sha[at / 2] << 4 | char::from(*digit).to_digit(16)? as u8;
    }
    Some(sha)
}
