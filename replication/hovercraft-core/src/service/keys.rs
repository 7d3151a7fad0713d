//! Idempotency keys: a write that several clients send with the same key is executed once.
//!
//! A session recognises the retransmissions of one client. If that client ends without a reply,
//! another one may repeat the request, and only a key tells the group that the two are the same.
//! The keys and the replies to their writes are part of the replicated state.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use r2p2::{Digest, DigestKey, Instant, digest};
use serde::{Deserialize, Serialize, Serializer};

use super::Reply;
use super::codec::encode;

/// Log time for which the group remembers a key.
pub const KEY_EXPIRY: Duration = Duration::from_secs(24 * 60 * 60);

/// Maximum number of remembered keys. One more makes the group forget the oldest one.
pub const KEYS_MAX: usize = 65_536;

/// Maximum size of all remembered keys and replies in bytes. The group forgets the oldest ones
/// first.
pub const KEY_BYTES_MAX: usize = 64 << 20;

/// Error of the service if a key comes with another request than before.
pub const KEY_REUSED: &str = "this idempotency key belongs to another request";

/// Adds an idempotency key of 1 to [`KEY_LEN_MAX`](super::KEY_LEN_MAX) bytes to an encoded request
/// of a [`Service`](super::Service).
///
/// The result is the encoding of a pair: the request is followed by the key. A read ignores its
/// key.
pub fn with_key(request: &[u8], key: &str) -> Bytes {
    [request, &encode(&key)].concat().into()
}

/// The keys of executed writes, with their replies.
///
/// Only its entries are part of a snapshot. The rest follows from them.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(from = "VecDeque<Executed>")]
pub(super) struct KeyTable {
    /// Oldest first.
    executed: VecDeque<Executed>,
    /// Number of entries that were removed, which is the number of the first one that is left.
    removed: u64,
    /// Number of each entry by its key.
    numbers: BTreeMap<String, u64>,
    /// Size of all entries in bytes.
    bytes: usize,
}

/// An executed write.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Executed {
    key: String,
    at: Instant,
    /// Digest of the request with its key.
    request: u128,
    /// Whether the reply is an error.
    failed: bool,
    reply: Vec<u8>,
}

impl Executed {
    fn size(&self) -> usize {
        2 * self.key.len() + self.reply.len() + 128
    }
}

impl KeyTable {
    /// Repeats the reply to the write with this key. Returns false if the write is to be executed.
    pub(super) fn repeat(&mut self, now: Instant, key: &str, request: &[u8], reply: &mut Reply) -> bool {
        while self.executed.front().is_some_and(|oldest| now.since(oldest.at) >= KEY_EXPIRY) {
            self.forget_oldest();
        }
        let Some(number) = self.numbers.get(key) else { return false };
        let executed = &self.executed[(number - self.removed) as usize];
        if executed.request != digest_of(request) {
            reply.fail(KEY_REUSED);
        } else if executed.failed {
            reply.fail(&String::from_utf8_lossy(&executed.reply));
        } else {
            reply.write(&executed.reply);
        }
        true
    }

    /// Remembers the reply to a write that was executed just now.
    pub(super) fn record(&mut self, now: Instant, key: &str, request: &[u8], reply: &Reply) {
        let (failed, reply) = if reply.overflowed() {
            (true, b"executed, but the reply was too long".to_vec())
        } else {
            (reply.failed(), reply.as_bytes().to_vec())
        };
        self.push(Executed { key: key.to_owned(), at: now, request: digest_of(request), failed, reply });
        while self.executed.len() > KEYS_MAX || self.bytes > KEY_BYTES_MAX {
            self.forget_oldest();
        }
    }

    fn push(&mut self, executed: Executed) {
        self.numbers.insert(executed.key.clone(), self.removed + self.executed.len() as u64);
        self.bytes += executed.size();
        self.executed.push_back(executed);
    }

    fn forget_oldest(&mut self) {
        if let Some(oldest) = self.executed.pop_front() {
            self.bytes -= oldest.size();
            self.removed += 1;
            self.numbers.remove(&oldest.key);
        }
    }
}

fn digest_of(request: &[u8]) -> u128 {
    let Digest(digest) = digest(&DigestKey::default(), None, request);
    digest
}

impl From<VecDeque<Executed>> for KeyTable {
    fn from(executed: VecDeque<Executed>) -> Self {
        let mut table = Self::default();
        executed.into_iter().for_each(|executed| table.push(executed));
        table
    }
}

impl Serialize for KeyTable {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.executed.serialize(serializer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::decode;

    fn reply(bytes: &[u8]) -> Reply {
        let mut reply = Reply::new(KEY_BYTES_MAX);
        reply.write(bytes);
        reply
    }

    /// Asks for a key, and returns the repeated reply.
    fn repeated(table: &mut KeyTable, now: Instant, key: &str, request: &[u8]) -> Option<Vec<u8>> {
        let mut reply = Reply::new(KEY_BYTES_MAX);
        table.repeat(now, key, request, &mut reply).then(|| reply.as_bytes().to_vec())
    }

    #[test]
    fn a_key_stands_for_one_request() {
        let (now, mut table) = (Instant::ZERO, KeyTable::default());
        assert_eq!(repeated(&mut table, now, "a", b"buy"), None);
        table.record(now, "a", b"buy", &reply(b"bought"));
        assert_eq!(repeated(&mut table, now, "a", b"buy").unwrap(), b"bought");
        assert_eq!(repeated(&mut table, now, "a", b"sell").unwrap(), KEY_REUSED.as_bytes());
        assert_eq!(repeated(&mut table, now, "b", b"buy"), None);
        let mut copy: KeyTable = decode(&encode(&table)).unwrap();
        assert_eq!(repeated(&mut copy, now, "a", b"buy").unwrap(), b"bought");
    }

    #[test]
    fn keys_are_forgotten_by_age_number_and_size() {
        let (now, mut table) = (Instant::ZERO, KeyTable::default());
        for number in 0..=KEYS_MAX {
            table.record(now, &number.to_string(), b"", &reply(b"x"));
        }
        assert_eq!((repeated(&mut table, now, "0", b""), table.executed.len()), (None, KEYS_MAX));
        assert!(repeated(&mut table, now, "1", b"").is_some());

        let last = now + KEY_EXPIRY - Duration::from_nanos(1);
        assert!(repeated(&mut table, last, "1", b"").is_some());
        assert_eq!(repeated(&mut table, now + KEY_EXPIRY, "1", b""), None);
        assert_eq!((table.executed.len(), table.bytes, table.numbers.len()), (0, 0, 0));

        let half = reply(&vec![0; KEY_BYTES_MAX / 2]);
        for key in ["a", "b"] {
            table.record(now, key, b"", &half);
        }
        assert_eq!(repeated(&mut table, now, "a", b""), None);
        assert!(repeated(&mut table, now, "b", b"").is_some());
    }
}
