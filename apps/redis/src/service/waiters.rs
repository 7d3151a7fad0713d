//! The replicated queue of blocked connections.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use hovercraft::ClientId;
use serde::{Deserialize, Serialize};

use crate::request::Mode;
use crate::resp::{Blob, Command, read};
use crate::table::is_keyword;

/// Memory limit for all blocked commands, each of which counts as its size plus [`OVERHEAD`] per
/// key.
pub(super) const BYTES_MAX: usize = 64 << 20;
const OVERHEAD: usize = 256;

/// A connection, qualified by its front end's session.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Owner {
    pub(super) client: ClientId,
    pub(super) connection: u64,
}

/// A blocked command, such as `BLPOP`.
#[derive(Serialize, Deserialize, Clone, Debug)]
pub(super) struct Waiter {
    pub(super) owner: Owner,
    pub(super) mode: Mode,
    pub(super) command: Command,
    /// Positions of the keys among the arguments.
    pub(super) keys: Range<usize>,
}

impl Waiter {
    /// Returns the waiter and timeout (zero for none) for a command that the server has accepted,
    /// or `None` if it doesn't block.
    pub(super) fn new(owner: Owner, mode: Mode, command: Command) -> Option<(Self, Duration)> {
        let arguments: Vec<_> = command.arguments().collect();
        let last = arguments.len() - 1;
        let timeout_at = |index: usize| {
            let seconds: f64 = str::from_utf8(arguments[index]).ok()?.parse().ok()?;
            Some((seconds * 1000.0).ceil() as i64)
        };

        let (keys, millis) = match command.name {
            "blmove" | "brpoplpush" => (1..2, timeout_at(last)?),
            "blmpop" | "bzmpop" => (3..3 + read::number(arguments[2])? as usize, timeout_at(1)?),
            "xread" | "xreadgroup" => parse_stream_read(&arguments)?,
            _ => (1..last, timeout_at(last)?),
        };

        // More than 30 years would overflow log time.
        let timeout = Duration::from_millis(millis.clamp(0, 1 << 40) as u64);
        let waiter = Self {
            owner,
            mode,
            command,
            keys,
        };
        Some((waiter, timeout))
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.command
            .arguments()
            .take(self.keys.end)
            .skip(self.keys.start)
    }

    pub(super) fn wanted_type(&self) -> &'static [u8] {
        match self.command.name.as_bytes() {
            [b'x', ..] => b"+stream\r\n",
            [_, b'z', ..] => b"+zset\r\n",
            _ => b"+list\r\n",
        }
    }

    /// Returns the command with `key` as its only key.
    pub(super) fn for_key(&self, key: &[u8]) -> Command {
        let all: Vec<_> = self.command.arguments().collect();
        let mut rest = &all[self.keys.end..];
        if self.command.name.starts_with('x') {
            // Keep only this stream's id.
            let stream = self.keys().position(|other| other == key).unwrap_or(0);
            rest = &rest[stream..][..1];
        }

        let mut arguments = [&all[..self.keys.start], &[key], rest].concat();
        if self.command.name.ends_with("mpop") {
            // `numkeys`
            arguments[2] = b"1";
        }
        Command::from_arguments(&arguments)
    }

    fn memory_cost(&self) -> usize {
        self.command.bytes.len() + self.keys.len() * OVERHEAD
    }
}

/// Returns the key positions and the `BLOCK` milliseconds of an `XREAD` or `XREADGROUP`.
fn parse_stream_read(arguments: &[&[u8]]) -> Option<(Range<usize>, i64)> {
    let mut index = 1;
    let mut millis = None;
    while !is_keyword(arguments.get(index)?, "streams") {
        let option = arguments[index];
        if is_keyword(option, "block") {
            millis = read::number(arguments.get(index + 1)?);
        }
        index += if is_keyword(option, "group") {
            3
        } else if is_keyword(option, "noack") {
            1
        } else {
            2
        };
    }

    // `STREAMS` is followed by the keys, and then an id for each.
    let first_key = index + 1;
    let key_count = (arguments.len() - first_key) / 2;
    Some((first_key..first_key + key_count, millis?))
}

/// Ids count up from 1 in order of arrival, and double as the ids of the timeout timers.
#[derive(Serialize, Deserialize, Clone, Default, Debug)]
pub(super) struct Waiters {
    by_id: BTreeMap<u64, Waiter>,
    by_owner: BTreeMap<Owner, u64>,
    /// The (database, id) of each command blocked on a key.
    by_key: BTreeMap<Blob, BTreeSet<(u8, u64)>>,
    last_id: u64,
    bytes: usize,
}

impl Waiters {
    /// Returns the new id, or `None` if we're at the memory limit or the connection is blocked.
    pub(super) fn insert(&mut self, waiter: Waiter) -> Option<u64> {
        if self.bytes + waiter.memory_cost() > BYTES_MAX
            || self.by_owner.contains_key(&waiter.owner)
        {
            return None;
        }

        self.bytes += waiter.memory_cost();
        self.last_id += 1;
        for key in waiter.keys() {
            self.by_key
                .entry(key.into())
                .or_default()
                .insert((waiter.mode.db, self.last_id));
        }
        self.by_owner.insert(waiter.owner, self.last_id);
        self.by_id.insert(self.last_id, waiter);
        Some(self.last_id)
    }

    pub(super) fn remove(&mut self, id: u64) -> Option<Waiter> {
        let waiter = self.by_id.remove(&id)?;
        self.bytes -= waiter.memory_cost();
        self.by_owner.remove(&waiter.owner);

        for key in waiter.keys() {
            if let Some(ids) = self.by_key.get_mut(key)
                && ids.remove(&(waiter.mode.db, id))
                && ids.is_empty()
            {
                self.by_key.remove(key);
            }
        }
        Some(waiter)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Whether anything is blocked on `key`, in any database.
    pub(super) fn is_awaited(&self, key: &[u8]) -> bool {
        self.by_key.contains_key(key)
    }

    pub(super) fn next_after(&self, db: u8, key: &[u8], after: u64) -> Option<(u64, &Waiter)> {
        let &(_, id) = self
            .by_key
            .get(key)?
            .range((db, after + 1)..=(db, u64::MAX))
            .next()?;
        Some((id, &self.by_id[&id]))
    }

    pub(super) fn ids_of(&self, owners: RangeInclusive<Owner>) -> Vec<u64> {
        self.by_owner.range(owners).map(|(_, id)| *id).collect()
    }

    pub(super) fn keys(&self) -> BTreeSet<(u8, Blob)> {
        self.by_key
            .iter()
            .flat_map(|(key, ids)| ids.iter().map(|(db, _)| (*db, key.clone())))
            .collect()
    }
}
