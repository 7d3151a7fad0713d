//! The limits of the server. Connections, streams and sessions each have their own part of the open
//! files, so that none of them can crowd out another. Bodies and messages each have a budget of
//! memory.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use serde_json::{Value, json};

use crate::caller::KeyFile;
use crate::problem::Problem;
use crate::sync::lock;

/// Number of file descriptors reserved for the runtime, the log, and files that are read now and
/// then.
const FILES_RESERVED: usize = 64;
/// Minimum limit on open files (`ulimit -n`) that the HTTP server needs. With a lower limit it
/// refuses to start.
const FILES_MIN: usize = 128;
/// Number of file descriptors that one client of the cluster needs: its socket with two duplicates,
/// an epoll instance, an eventfd, and a socket for the name server.
const FILES_OF_CLIENT: usize = 6;
/// Upper bound that applies separately to the HTTP server's event streams, sessions, concurrent
/// calls and key files, however high the limit on open files is. It bounds the memory that the
/// budgets for HTTP bodies and session messages do not cover.
const EACH_MAX: usize = 1024;
/// Budget for the bodies of all requests and responses, in bytes.
pub(crate) const BODY_BYTES_MAX: usize = 64 << 20;
/// Memory limit in bytes for the service's messages that all HTTP sessions together buffer for
/// their event streams.
pub(crate) const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// Limits of the HTTP server, chosen so that the process stays within its limit of open files.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Limits {
    /// Maximum number of connections that carry no event stream.
    pub(crate) connections: usize,
    /// Maximum number of HTTP calls to the service that may be in flight. It is half of
    /// `connections`, so that there is always room for a new connection.
    pub(crate) calls: usize,
    pub(crate) streams: usize,
    pub(crate) sessions: usize,
    /// Maximum number of client key files (credentials for the cluster) to which HTTP bearer tokens
    /// may refer. For each key file the server runs a separate cluster client, which uses file
    /// descriptors.
    pub(crate) keys: usize,
}

impl Limits {
    pub(crate) fn within(files: usize, has_tokens: bool) -> Result<Self, String> {
        if files < FILES_MIN {
            return Err(format!(
                "it may open {files} files, and needs {FILES_MIN}; raise `ulimit -n`"
            ));
        }
        let files = files - FILES_RESERVED;
        let connections = (files / 4).min(2 * EACH_MAX);
        let keys = if has_tokens {
            (files / 8 / FILES_OF_CLIENT).min(EACH_MAX)
        } else {
            1
        };
        let half = (files - connections - keys * FILES_OF_CLIENT) / 2;
        let [streams, sessions] =
            [FILES_OF_CLIENT + 1, FILES_OF_CLIENT].map(|each| (half / each).min(EACH_MAX));
        Ok(Self {
            connections,
            calls: connections / 2,
            streams,
            sessions,
            keys,
        })
    }
}

/// A quota of streams, sessions, calls or bytes, which callers reserve in units called slots.
#[derive(Debug)]
pub(crate) struct Slots {
    /// Plural name of the resource that this quota limits, for log messages.
    name: &'static str,
    max: usize,
    taken: Mutex<Taken>,
}

#[derive(Debug, Default)]
struct Taken {
    by_key: BTreeMap<KeyFile, usize>,
    total: usize,
    refused: u64,
}

/// A reservation of some of the [`Slots`]. Dropping it releases them.
#[derive(Debug)]
pub(crate) struct Slot {
    of: Arc<Slots>,
    key: KeyFile,
    count: usize,
}

/// Bytes together with their reservation in a memory budget, which is released when they are
/// dropped.
struct Counted {
    bytes: Box<[u8]>,
    _slot: Slot,
}

impl Slots {
    pub(crate) fn new(name: &'static str, max: usize) -> Arc<Self> {
        Arc::new(Self {
            name,
            max,
            taken: Mutex::default(),
        })
    }

    /// Reserves `count` units of a limited server resource, such as calls in flight, sessions or
    /// bytes. `key` is the credential file that identifies the HTTP caller. Returns `None` if the
    /// reservation would exceed the limit or that caller's share.
    ///
    /// All callers whose bearer tokens name one key file may together hold at most half of the
    /// units not held by other callers. So they cannot starve the others.
    pub(crate) fn try_take(self: &Arc<Self>, key: &KeyFile, count: usize) -> Option<Slot> {
        let Self { name, max, .. } = &**self;
        let mut taken = lock(&self.taken);
        let own = taken.by_key.get(key).copied().unwrap_or(0);
        let free = max - taken.total;
        if count > free || key.is_some() && own + count > (own + free).div_ceil(2) {
            taken.refused += 1;
            if taken.refused.is_power_of_two() {
                tracing::warn!(
                    max,
                    refused = taken.refused,
                    "the server has no room for further {name}"
                );
            }
            return None;
        }
        taken.total += count;
        taken.by_key.insert(key.clone(), own + count);
        Some(Slot {
            of: Arc::clone(self),
            key: key.clone(),
            count,
        })
    }

    /// Reserves `count` slots like [`try_take`](Self::try_take). A refusal becomes an HTTP error
    /// that explains the limit.
    pub(crate) fn take(self: &Arc<Self>, key: &KeyFile, count: usize) -> Result<Slot, Problem> {
        self.try_take(key, count).ok_or_else(|| {
            let Self { name, max, .. } = &**self;
            let own = self.used_by(key);
            let detail = match key {
                None => format!("this server has {own} {name}, and its limit is {max}"),
                Some(_) => format!("this client key has {own} {name}, which is its share of {max}"),
            };
            Problem::unavailable(
                "the server is full",
                format!("{detail}; try later, or at another server"),
            )
        })
    }

    /// Returns how many units of this quota (streams, sessions, calls or bytes) the HTTP callers
    /// with this key file have reserved.
    pub(crate) fn used_by(&self, key: &KeyFile) -> usize {
        lock(&self.taken).by_key.get(key).copied().unwrap_or(0)
    }

    pub(crate) fn report(&self) -> Value {
        let taken = lock(&self.taken);
        json!({ "used": taken.total, "max": self.max, "refused": taken.refused })
    }
}

impl Slot {
    /// Wraps `bytes` so that they hold this quota reservation until their last clone is dropped,
    /// wherever that happens.
    pub(crate) fn attach(self, bytes: Vec<u8>) -> Bytes {
        Bytes::from_owner(Counted {
            bytes: bytes.into(),
            _slot: self,
        })
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut taken = lock(&self.of.taken);
        taken.total -= self.count;
        if let Some(own) = taken
            .by_key
            .remove(&self.key)
            .filter(|own| *own > self.count)
        {
            taken.by_key.insert(self.key.clone(), own - self.count);
        }
    }
}

impl AsRef<[u8]> for Counted {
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
        assert!(Limits::within(FILES_MIN - 1, false).is_err());
        for (files, has_tokens) in [FILES_MIN, 1024, 16_384, usize::MAX]
            .into_iter()
            .flat_map(|n| [(n, false), (n, true)])
        {
            let Limits {
                connections,
                calls,
                streams,
                sessions,
                keys,
            } = Limits::within(files, has_tokens).unwrap();
            assert!(
                FILES_RESERVED
                    + connections
                    + streams
                    + (streams + sessions + keys) * FILES_OF_CLIENT
                    <= files
            );
            assert!(
                [calls, streams, sessions, keys]
                    .iter()
                    .all(|max| (1..=EACH_MAX).contains(max)),
                "{files}"
            );
        }
    }

    #[test]
    fn a_key_leaves_slots_for_others() {
        let slots = Slots::new("streams", 8);
        let all_of = |key: KeyFile| {
            (0..9)
                .filter_map(|_| slots.take(&key, 1).ok())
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
        assert!(slots.try_take(&key, 51).is_none() && slots.try_take(&None, 101).is_none());
        let rest = slots
            .try_take(&key, 50)
            .unwrap()
            .attach(vec![0; 50])
            .slice(49..);
        assert_eq!(slots.used_by(&key), 50);
        drop(rest);
        assert!(slots.try_take(&None, 100).is_some());
    }
}
