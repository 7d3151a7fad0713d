//! Idempotency keys, which deduplicate writes across clients.
//!
//! A session recognizes one client's retransmissions, but not the same request sent again by
//! another client. To catch those repeats, a write can carry an idempotency key, which the
//! replicated state stores along with the reply.
//!
//! Clients authenticate with a *client key*, and each idempotency key belongs to the client key
//! that used it, its *owner*. One owner can't read another's replies, or claim or evict its
//! idempotency keys.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use r2p2::{Digest, DigestKey, Instant, digest};
use serde::{Deserialize, Serialize, Serializer};

use super::codec::{KEY_LEN_MAX, encode};
use super::{QueryContext, Reply};
use crate::reasons::{KEY_REUSED, REPLY_TOO_LARGE};

/// How long the cluster remembers an idempotency key, in log time.
pub const KEY_EXPIRY: Duration = Duration::from_secs(24 * 60 * 60);

/// The maximum number of remembered idempotency keys. Beyond it, the client key that owns the most
/// loses its oldest.
pub const KEYS_MAX: usize = 65_536;

/// The maximum total size of remembered idempotency keys and replies, in bytes. Beyond it, the
/// client key that uses the most space loses its oldest.
pub const KEY_BYTES_MAX: usize = 16 << 20;

/// A prefix that binds an idempotency key to the first session that uses it.
///
/// Some replies, such as "you hold the lock", are only true for one session. Another session that
/// repeats the request is refused with [`KEY_REUSED`]. The prefix is not part of the key.
pub const KEY_OF_SESSION: char = '\0';

/// A request digest that matches every retry.
const ANY_REQUEST: u128 = 0;

/// The error returned by [`check_key`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("an idempotency key must have 1 to {KEY_LEN_MAX} printable ASCII characters")]
pub struct InvalidKey;

/// Validates a caller-supplied idempotency key.
///
/// Rust and HTTP clients accept the same keys, so either can retry the other's write. A valid key
/// never starts with [`KEY_OF_SESSION`].
///
/// # Errors
/// Fails if the key is empty, too long or not printable ASCII.
pub fn check_key(key: &str) -> Result<(), InvalidKey> {
    let is_printable = key.bytes().all(|byte| matches!(byte, b' '..=b'~'));
    if is_printable && (1..=KEY_LEN_MAX).contains(&key.len()) {
        Ok(())
    } else {
        Err(InvalidKey)
    }
}

/// Appends an idempotency key of 1 to [`KEY_LEN_MAX`] bytes to an encoded
/// [`Service`](super::Service) request.
///
/// The result is the encoding of `(request, key)`. Reads ignore the key.
pub fn with_key(request: &[u8], key: &str) -> Bytes {
    [request, &encode(&key)].concat().into()
}

/// Caches the replies to writes by idempotency key.
///
/// Only `executed` is serialized; the other fields are derived from it.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(from = "Vec<CachedWrite>")]
pub(super) struct IdempotencyTable {
    /// Keyed by a serial number, oldest first.
    executed: BTreeMap<u64, Arc<CachedWrite>>,
    owners: BTreeMap<u64, OwnerIndex>,
    bytes: usize,
}

/// Indexes one owner's writes in `IdempotencyTable::executed`. Never empty.
#[derive(Clone, Debug, Default)]
struct OwnerIndex {
    by_key: BTreeMap<String, u64>,
    /// Oldest first.
    serials: VecDeque<u64>,
    bytes: usize,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct CachedWrite {
    owner: u64,
    key: String,
    at: Instant,
    /// Digest of the request and its key, to detect reuse of the key for a different request.
    request: u128,
    failed: bool,
    reply: Vec<u8>,
}

impl CachedWrite {
    fn size(&self) -> usize {
        const OVERHEAD: usize = 128;

        // The key is stored twice: here and in its owner's index.
        2 * self.key.len() + self.reply.len() + OVERHEAD
    }
}

impl IdempotencyTable {
    pub(super) fn expire(&mut self, now: Instant) {
        while let Some((_, oldest)) = self.executed.first_key_value()
            && now.since(oldest.at) >= KEY_EXPIRY
        {
            self.evict_oldest_of(oldest.owner);
        }
    }

    /// Writes the reply cached under `key`, or a refusal if it was for a different request. Returns
    /// `false` if the key is unknown.
    pub(super) fn repeat_reply(
        &self,
        context: &QueryContext,
        key: &str,
        request: &[u8],
        reply: &mut Reply,
    ) -> bool {
        let (key, request_digest) = key_and_digest(context, key, request);
        let share = self.owners.get(&context.caller.key);
        let Some(number) = share.and_then(|share| share.by_key.get(key)) else {
            return false;
        };

        let executed = &self.executed[number];
        if ![request_digest, ANY_REQUEST].contains(&executed.request) {
            reply.refuse(KEY_REUSED);
            return true;
        }

        if executed.failed {
            reply.fail(&String::from_utf8_lossy(&executed.reply));
        } else {
            reply.write(&executed.reply);
        }
        reply.mark_repeated();
        true
    }

    /// Caches `reply` under `key`, and evicts older writes if the table exceeds its limits.
    pub(super) fn record(
        &mut self,
        context: &QueryContext,
        key: &str,
        request: &[u8],
        reply: &Reply,
    ) {
        let (failed, reply) = if reply.overflowed() {
            (true, format!("{REPLY_TOO_LARGE}was too long").into_bytes())
        } else {
            (reply.failed(), reply.as_bytes().to_vec())
        };
        let (key, request_digest) = key_and_digest(context, key, request);
        self.push(CachedWrite {
            owner: context.caller.key,
            key: key.to_owned(),
            at: context.now(),
            request: request_digest,
            failed,
            reply,
        });

        while self.executed.len() > KEYS_MAX {
            self.evict_from_largest_owner(|share| share.serials.len());
        }
        while self.bytes > KEY_BYTES_MAX && self.executed.len() > 1 {
            self.evict_from_largest_owner(|share| share.bytes);
        }

        let totals =
            |(len, bytes), share: &OwnerIndex| (len + share.serials.len(), bytes + share.bytes);
        verify!(
            self.owners.values().fold((0, 0), totals) == (self.executed.len(), self.bytes),
            "each remembered write counts for one client key"
        );
    }

    /// Replaces every cached reply with the error `why`, after an upgrade changed the encoding.
    /// Retries may be encoded differently too, so they then match by key alone.
    pub(super) fn drop_replies(&mut self, why: &str) {
        let executed = std::mem::take(self).executed.into_values();
        let failed = executed.map(|write| CachedWrite {
            request: ANY_REQUEST,
            failed: true,
            reply: why.into(),
            ..Arc::unwrap_or_clone(write)
        });
        *self = Self::from(Vec::from_iter(failed));
    }

    pub(super) fn freeze(&self) -> FrozenKeys {
        FrozenKeys(self.executed.values().cloned().collect())
    }

    fn push(&mut self, executed: CachedWrite) {
        let number = self
            .executed
            .last_key_value()
            .map_or(0, |(newest, _)| newest + 1);

        let share = self.owners.entry(executed.owner).or_default();
        share.by_key.insert(executed.key.clone(), number);
        share.serials.push_back(number);
        share.bytes += executed.size();
        self.bytes += executed.size();
        self.executed.insert(number, Arc::new(executed));
    }

    /// Evicts the oldest write of the owner with the largest `size`, breaking ties by age. Never
    /// evicts the newest write, which is the most likely to be retried.
    fn evict_from_largest_owner(&mut self, size: fn(&OwnerIndex) -> usize) {
        let newest = self.executed.keys().next_back();
        let candidates = self
            .owners
            .iter()
            .filter(|(_, share)| share.serials.front() != newest);
        let largest =
            candidates.max_by_key(|(_, share)| (size(share), Reverse(share.serials.front())));
        if let Some((&owner, _)) = largest {
            self.evict_oldest_of(owner);
        }
    }

    fn evict_oldest_of(&mut self, owner: u64) {
        let Some(share) = self.owners.get_mut(&owner) else {
            return;
        };
        let Some(number) = share.serials.pop_front() else {
            return;
        };
        let Some(oldest) = self.executed.remove(&number) else {
            return;
        };

        share.by_key.remove(&oldest.key);
        share.bytes -= oldest.size();
        self.bytes -= oldest.size();
        if share.serials.is_empty() {
            self.owners.remove(&owner);
        }
    }
}

/// Returns the key without its session prefix, and the digest that a retry must match.
fn key_and_digest<'a>(context: &QueryContext, key: &'a str, request: &[u8]) -> (&'a str, u128) {
    let unprefixed = key.strip_prefix(KEY_OF_SESSION);

    // A prefixed key is bound to its session by including the client id in the digest.
    let session = unprefixed.and(context.client()).map(|client| (client.0, 0));
    let Digest(digest) = digest(&DigestKey::default(), session, request);
    (unprefixed.unwrap_or(key), digest)
}

impl From<Vec<CachedWrite>> for IdempotencyTable {
    fn from(executed: Vec<CachedWrite>) -> Self {
        let mut table = Self::default();
        for write in executed {
            table.push(write);
        }
        table
    }
}

impl Serialize for IdempotencyTable {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.executed.values().map(Arc::as_ref))
    }
}

pub(super) struct FrozenKeys(Vec<Arc<CachedWrite>>);

impl FrozenKeys {
    pub(super) fn write(self, to: &mut dyn Write) -> io::Result<()> {
        to.write_all(&encode(&self.0.len()))?;
        for executed in self.0 {
            to.write_all(&encode(&*executed))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::{Caller, decode};

    fn by(key: u64, now: Instant) -> QueryContext {
        QueryContext {
            caller: Caller {
                key,
                ..Caller::NONE
            },
            ..QueryContext::at(1).with_time(now)
        }
    }

    fn reply(bytes: &[u8]) -> Reply {
        let mut reply = Reply::new(KEY_BYTES_MAX);
        reply.write(bytes);
        reply
    }

    fn repeated(
        table: &mut IdempotencyTable,
        now: Instant,
        key: &str,
        request: &[u8],
    ) -> Option<Vec<u8>> {
        let mut reply = Reply::new(KEY_BYTES_MAX);
        table.expire(now);
        table
            .repeat_reply(&by(7, now), key, request, &mut reply)
            .then(|| reply.as_bytes().to_vec())
    }

    #[test]
    fn a_key_stands_for_one_request() {
        let now = Instant::ZERO;
        let mut table = IdempotencyTable::default();
        assert_eq!(repeated(&mut table, now, "a", b"buy"), None);
        table.record(&by(7, now), "a", b"buy", &reply(b"bought"));
        assert_eq!(repeated(&mut table, now, "a", b"buy").unwrap(), b"bought");
        assert_eq!(
            repeated(&mut table, now, "a", b"sell").unwrap(),
            KEY_REUSED.as_bytes()
        );
        assert_eq!(repeated(&mut table, now, "b", b"buy"), None);

        let mut copy: IdempotencyTable = decode(&encode(&table)).unwrap();
        assert_eq!(repeated(&mut copy, now, "a", b"buy").unwrap(), b"bought");
    }

    #[test]
    fn a_repeated_reply_is_marked_and_keeps_its_status() {
        let context = by(7, Instant::ZERO);
        let mut table = IdempotencyTable::default();
        let mut error = reply(b"");
        error.fail("sold out");
        table.record(&context, "good", b"buy", &reply(b"bought"));
        table.record(&context, "bad", b"buy", &error);

        let status = |key: &str, request: &[u8]| {
            let mut reply = reply(b"");
            table.repeat_reply(&context, key, request, &mut reply);
            [reply.is_repeated(), reply.failed(), reply.refused()]
        };
        assert_eq!(status("good", b"buy"), [true, false, false]);
        assert_eq!(status("bad", b"buy"), [true, true, false]);
        assert_eq!(status("good", b"sell"), [false, false, true]);
        assert_eq!(status("new", b"buy"), [false, false, false]);
    }

    #[test]
    fn a_key_of_a_session_is_refused_in_another() {
        let key = format!("{KEY_OF_SESSION}a");
        let mut table = IdempotencyTable::default();
        let within = |session| by(7, Instant::ZERO).with_client(crate::ClientId(session));
        table.record(&within(1), &key, b"claim", &reply(b"held"));

        for (session, expected) in [(1, "held"), (2, KEY_REUSED)] {
            let mut reply = reply(b"");
            assert!(table.repeat_reply(&within(session), &key, b"claim", &mut reply));
            assert_eq!(reply.as_bytes(), expected.as_bytes());
        }
        assert_eq!(
            repeated(&mut table, Instant::ZERO, "a", b"claim").unwrap(),
            KEY_REUSED.as_bytes()
        );
    }

    #[test]
    fn another_owner_neither_reads_nor_evicts_a_key() {
        let now = Instant::ZERO;
        let mut table = IdempotencyTable::default();
        table.record(&by(7, now), "0", b"buy", &reply(b"bought"));
        let mut table: IdempotencyTable = decode(&encode(&table)).unwrap();
        assert!(!table.repeat_reply(&by(8, now), "0", b"buy", &mut reply(b"")));

        for number in 0..=KEYS_MAX {
            table.record(&by(8, now), &number.to_string(), b"", &reply(b"x"));
        }
        table.record(
            &by(9, now),
            "long",
            b"",
            &reply(&vec![0; KEY_BYTES_MAX - 1000]),
        );

        assert_eq!(repeated(&mut table, now, "0", b"buy").unwrap(), b"bought");
        assert!(
            !table.repeat_reply(&by(7 | 1 << 63, now), "0", b"buy", &mut reply(b"")),
            "every bit of the key number counts"
        );
    }

    #[test]
    fn keys_are_forgotten_by_age_number_and_size() {
        let now = Instant::ZERO;
        let mut table = IdempotencyTable::default();
        for number in 0..=KEYS_MAX {
            table.record(&by(7, now), &number.to_string(), b"", &reply(b"x"));
        }
        assert_eq!(
            (repeated(&mut table, now, "0", b""), table.executed.len()),
            (None, KEYS_MAX)
        );
        assert!(repeated(&mut table, now, "1", b"").is_some());

        let last = now + KEY_EXPIRY - Duration::from_nanos(1);
        assert!(repeated(&mut table, last, "1", b"").is_some());
        assert_eq!(repeated(&mut table, now + KEY_EXPIRY, "1", b""), None);
        assert_eq!(
            (table.executed.len(), table.bytes, table.owners.len()),
            (0, 0, 0)
        );

        let half = reply(&vec![0; KEY_BYTES_MAX / 2]);
        for key in ["a", "b"] {
            table.record(&by(7, now), key, b"", &half);
        }
        assert_eq!(repeated(&mut table, now, "a", b""), None);
        assert!(repeated(&mut table, now, "b", b"").is_some());
    }
}
