//! Resource limits. Connections, streams and sessions get separate shares of the file descriptors,
//! so that none can starve the others.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use serde_json::{Value, json};

use crate::caller::KeyFile;
use crate::problem::Problem;
use crate::sync::lock;

/// File descriptors set aside for the runtime, logging and occasional file reads.
const FILES_RESERVED: usize = 64;
/// The server refuses to start if `ulimit -n` is lower than this.
const FILES_MIN: usize = 128;
/// File descriptors per cluster client: a socket and two duplicates, an epoll instance, an eventfd
/// and a DNS socket.
const FILES_PER_CLIENT: usize = 6;
/// Caps each of streams, sessions, calls and keys regardless of `ulimit -n`, to bound the memory
/// that the byte budgets don't cover.
const PER_RESOURCE_MAX: usize = 1024;
/// A watch has no cluster client of its own, and buffers nothing.
const WATCHES_MAX: usize = 16_384;
pub(crate) const BODY_BYTES_MAX: usize = 64 << 20;
pub(crate) const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// Limits that together keep the process within its file descriptor limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Limits {
    /// Excludes event streams.
    pub(crate) connections: usize,
    /// Calls in flight. Half of `connections`, so that a new connection can always be admitted.
    pub(crate) calls: usize,
    pub(crate) streams: usize,
    pub(crate) watches: usize,
    pub(crate) sessions: usize,
    /// Distinct key files in the token file. Each needs its own cluster client.
    pub(crate) keys: usize,
}

#[derive(Debug, thiserror::Error)]
#[error("the open file limit is {0}, but at least {FILES_MIN} is needed; raise `ulimit -n`")]
pub(crate) struct TooFewFiles(usize);

impl Limits {
    /// Divides a limit of `files` open file descriptors between connections, the keys' clients,
    /// streams, sessions and watches.
    pub(crate) fn from_file_limit(files: usize, has_tokens: bool) -> Result<Self, TooFewFiles> {
        if files < FILES_MIN {
            return Err(TooFewFiles(files));
        }

        let files = files - FILES_RESERVED;
        let connections = (files / 4).min(2 * PER_RESOURCE_MAX);
        let keys = if has_tokens {
            (files / 8 / FILES_PER_CLIENT).min(PER_RESOURCE_MAX)
        } else {
            1
        };

        // Streams and sessions split most of the rest. Each needs a client, and a stream also needs
        // a connection. A watch needs only the connection, so it makes do with what they leave.
        let rest = files - connections - keys * FILES_PER_CLIENT;
        let half = (rest - rest / 8) / 2;
        let streams = (half / (FILES_PER_CLIENT + 1)).min(PER_RESOURCE_MAX);
        let sessions = (half / FILES_PER_CLIENT).min(PER_RESOURCE_MAX);
        let watches = (rest - streams - (streams + sessions) * FILES_PER_CLIENT).min(WATCHES_MAX);

        Ok(Self {
            connections,
            calls: connections / 2,
            streams,
            watches,
            sessions,
            keys,
        })
    }
}

/// A quota of streams, sessions, calls or bytes, shared fairly between keys.
#[derive(Debug)]
pub(crate) struct Slots {
    /// What is being counted, in the plural, for messages.
    name: &'static str,
    max: usize,
    usage: Mutex<Usage>,
}

#[derive(Debug, Default)]
struct Usage {
    by_key: BTreeMap<KeyFile, usize>,
    total: usize,
    refused: u64,
}

#[derive(Debug)]
pub(crate) struct Slot {
    slots: Arc<Slots>,
    key: KeyFile,
    count: usize,
}

struct ReservedBytes {
    bytes: Box<[u8]>,
    _slot: Slot,
}

impl Slots {
    pub(crate) fn new(name: &'static str, max: usize) -> Arc<Self> {
        Arc::new(Self {
            name,
            max,
            usage: Mutex::default(),
        })
    }

    /// Reserves `count` slots for `key`, or returns `None` if that exceeds the limit or the key's
    /// share.
    ///
    /// A token's key may hold at most half of what the other keys aren't using, so it can't starve
    /// them.
    pub(crate) fn try_acquire(self: &Arc<Self>, key: &KeyFile, count: usize) -> Option<Slot> {
        let Self { name, max, .. } = &**self;
        let mut usage = lock(&self.usage);
        let used_by_key = usage.by_key.get(key).copied().unwrap_or(0);
        let free = max - usage.total;
        let fair_share = (used_by_key + free).div_ceil(2);

        if count > free || (key.is_some() && used_by_key + count > fair_share) {
            usage.refused += 1;
            // Log less and less often, so that a flood of refusals doesn't flood the log.
            if usage.refused.is_power_of_two() {
                tracing::warn!(max, refused = usage.refused, "reached the limit on {name}");
            }
            return None;
        }

        usage.total += count;
        usage.by_key.insert(key.clone(), used_by_key + count);
        Some(Slot {
            slots: Arc::clone(self),
            key: key.clone(),
            count,
        })
    }

    pub(crate) fn acquire(self: &Arc<Self>, key: &KeyFile, count: usize) -> Result<Slot, Problem> {
        if let Some(slot) = self.try_acquire(key, count) {
            return Ok(slot);
        }

        let Self { name, max, .. } = &**self;
        let used = self.used_by(key);
        let detail = match key {
            None => format!("this server has {used} {name}, and its limit is {max}"),
            Some(_) => format!("this client key has {used} {name}, which is its share of {max}"),
        };
        Err(Problem::unavailable(
            "the server is full",
            format!("{detail}; retry later, or on another server"),
        ))
    }

    pub(crate) fn used_by(&self, key: &KeyFile) -> usize {
        lock(&self.usage).by_key.get(key).copied().unwrap_or(0)
    }

    pub(crate) fn report(&self) -> Value {
        let usage = lock(&self.usage);
        json!({ "used": usage.total, "max": self.max, "refused": usage.refused })
    }
}

impl Slot {
    /// Holds this reservation until the last clone of the returned bytes is dropped.
    pub(crate) fn attach(self, bytes: Vec<u8>) -> Bytes {
        Bytes::from_owner(ReservedBytes {
            bytes: bytes.into(),
            _slot: self,
        })
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut usage = lock(&self.slots.usage);
        usage.total -= self.count;
        if let Some(used) = usage.by_key.remove(&self.key)
            && used > self.count
        {
            usage.by_key.insert(self.key.clone(), used - self.count);
        }
    }
}

impl AsRef<[u8]> for ReservedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn all_limits_together_fit_the_open_files() {
        assert!(Limits::from_file_limit(FILES_MIN - 1, false).is_err());
        for (files, has_tokens) in [FILES_MIN, 1024, 16_384, usize::MAX]
            .into_iter()
            .flat_map(|n| [(n, false), (n, true)])
        {
            let Limits {
                connections,
                calls,
                streams,
                watches,
                sessions,
                keys,
            } = Limits::from_file_limit(files, has_tokens).unwrap();
            assert!(
                FILES_RESERVED
                    + connections
                    + streams
                    + watches
                    + (streams + sessions + keys) * FILES_PER_CLIENT
                    <= files
            );
            assert!(
                [calls, streams, sessions, keys]
                    .iter()
                    .all(|max| (1..=PER_RESOURCE_MAX).contains(max)),
                "{files}"
            );
        }
    }

    #[test]
    fn a_key_leaves_slots_for_others() {
        let slots = Slots::new("streams", 8);
        let all_of = |key: KeyFile| {
            (0..9)
                .filter_map(|_| slots.acquire(&key, 1).ok())
                .collect::<Vec<_>>()
        };
        let [first, second] = ["a", "b"].map(|name| all_of(Some(Path::new(name).into())));
        assert_eq!((first.len(), second.len()), (4, 2));
        drop((first, second));
        assert_eq!(all_of(None).len(), 8);
        assert_eq!(
            slots.report(),
            json!({ "used": 0, "max": 8, "refused": 13 })
        );
    }

    #[test]
    fn bytes_count_until_their_last_clone_is_dropped() {
        let slots = Slots::new("bytes", 100);
        let key = Some(Path::new("a").into());
        assert!(slots.try_acquire(&key, 51).is_none() && slots.try_acquire(&None, 101).is_none());
        let rest = slots
            .try_acquire(&key, 50)
            .unwrap()
            .attach(vec![0; 50])
            .slice(49..);
        assert_eq!(slots.used_by(&key), 50);
        drop(rest);
        assert!(slots.try_acquire(&None, 100).is_some());
    }
}
