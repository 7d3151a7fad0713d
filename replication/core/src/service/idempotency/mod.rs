//! Idempotency keys, which deduplicate writes across clients.
//!
//! A session recognizes one client's retransmissions, but not the same request sent again by
//! another client. To catch those repeats, a write can carry an idempotency key, which the
//! replicated state stores along with the reply.
//!
//! Clients authenticate with a *client key*, and each idempotency key belongs to the client key
//! that used it, its *owner*. See docs/internals/protocol/sessions.md#idempotency-keys.

mod format_1;
mod generations;
#[cfg(test)]
mod tests;

use std::io::{self, Write};
use std::time::Duration;

use bytes::Bytes;
use r2p2::{Digest, DigestKey, digest};

use super::codec::{DecodeError, KEY_LEN_MAX, decode_prefix, encode};
use super::{QueryContext, Reply};
use crate::service::error_code::ErrorCode;
pub use format_1::KEY_BYTES_MAX;
use format_1::{CappedKeys, FrozenCappedKeys};
use generations::Generations;

/// How long the cluster remembers an idempotency key while there is space, in log time.
pub const KEY_EXPIRY: Duration = Duration::from_secs(24 * 60 * 60);

/// How long the cluster remembers an idempotency key under any load, in log time.
pub const KEY_LIFETIME_MIN: Duration = Duration::from_secs(120);

/// A prefix that binds an idempotency key to the first session that uses it.
///
/// Some replies, such as "you hold the lock", are only true for one session. Another session that
/// repeats the request is refused with [`KEY_REUSED`](crate::reasons::KEY_REUSED). The prefix is
/// not part of the key.
pub const KEY_OF_SESSION: char = '\0';

/// Precedes the generations in a snapshot. Otherwise a snapshot starts with the number of format 1
/// keys, which is far lower.
const GENERATIONS_MARKER: u32 = u32::MAX;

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

/// How much of their budget a replica's idempotency keys use.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct KeyUsage {
    /// Bytes that count against the budget.
    pub bytes: u64,
    /// Writes that this process has refused because there was no space.
    pub refusals: u64,
}

/// A write with an idempotency key.
pub(super) struct KeyedWrite<'a> {
    owner: u64,
    /// Without the [session prefix](KEY_OF_SESSION).
    key: &'a str,
    key_digest: [u8; 16],
    /// Covers the request and its key, to detect reuse of the key for a different request.
    request_digest: u128,
}

impl<'a> KeyedWrite<'a> {
    pub(super) fn new(context: &QueryContext, key: &'a str, request: &[u8]) -> Self {
        let unprefixed = key.strip_prefix(KEY_OF_SESSION);
        let key = unprefixed.unwrap_or(key);

        // A prefixed key is bound to its session by including the client id in the digest.
        let session = unprefixed.and(context.client()).map(|client| (client.0, 0));
        let Digest(request_digest) = digest(&DigestKey::default(), session, request);
        let Digest(key_digest) = digest(&DigestKey::default(), None, key.as_bytes());
        Self {
            owner: context.caller.key,
            key,
            key_digest: key_digest.to_be_bytes(),
            request_digest,
        }
    }
}

/// The reply to a write, as stored under its key.
#[derive(Clone, Copy)]
struct StoredReply<'a> {
    is_error: bool,
    bytes: &'a [u8],
}

impl StoredReply<'_> {
    fn repeat(self, is_same_request: bool, reply: &mut Reply) {
        if !is_same_request {
            reply.answer_with(&ErrorCode::KeyReused);
            return;
        }

        if !self.is_error {
            reply.write(self.bytes);
        } else if let Some((code, _)) = ErrorCode::from_cached(self.bytes) {
            reply.answer_with(&code);
        } else {
            reply.fail(&String::from_utf8_lossy(self.bytes));
        }
        reply.mark_repeated();
    }
}

/// The replies to a service's writes, by idempotency key.
#[derive(Debug, Default)]
pub(super) struct IdempotencyKeys {
    generations: Generations,
    /// Gains no keys after the switch to format 2, and is empty [`KEY_EXPIRY`] later.
    capped: CappedKeys,
    /// Not replicated.
    refusals: u64,
}

impl IdempotencyKeys {
    /// Returns whether `write` is to be executed. If not, `reply` holds the first execution's
    /// reply, or a refusal.
    pub(super) fn admit(
        &mut self,
        context: &QueryContext,
        write: &KeyedWrite<'_>,
        reply: &mut Reply,
    ) -> bool {
        let now = context.now();
        self.capped.expire(now);
        self.generations.expire(now);
        if self.generations.repeat_reply(write, Some(now), reply)
            || self.capped.repeat_reply(write, reply)
        {
            return false;
        }

        let has_room = context
            .key_budget
            .is_none_or(|budget| self.generations.make_room(write.owner, budget.get(), now));
        if !has_room {
            self.refusals += 1;
            reply.answer_with(&ErrorCode::KeysFull);
        }
        has_room
    }

    /// Writes the reply stored for `write`, however old, or a refusal if it was for a different
    /// request. Returns `false` if the key is unknown.
    pub(super) fn repeat_reply(&self, write: &KeyedWrite<'_>, reply: &mut Reply) -> bool {
        self.generations.repeat_reply(write, None, reply) || self.capped.repeat_reply(write, reply)
    }

    /// Stores the reply to a write that was [admitted](Self::admit).
    pub(super) fn record(&mut self, context: &QueryContext, write: &KeyedWrite<'_>, reply: &Reply) {
        let too_long;
        let reply = if reply.overflowed() {
            too_long = ErrorCode::ReplyWasTooLong.to_cached_whole(context.format());
            StoredReply {
                is_error: true,
                bytes: &too_long,
            }
        } else {
            StoredReply {
                is_error: reply.failed(),
                bytes: reply.cached(context.format()),
            }
        };

        let now = context.now();
        match context.key_budget {
            Some(budget) => self.generations.record(write, reply, budget.get(), now),
            None => self.capped.record(write, reply, now),
        }
    }

    /// Replaces every stored reply with an error, after an upgrade changed the encoding. Retries
    /// may be encoded differently too, so they then match by key alone.
    pub(super) fn drop_replies(&mut self) {
        self.generations.drop_replies();
        self.capped.drop_replies();
    }

    pub(super) fn usage(&self) -> KeyUsage {
        KeyUsage {
            bytes: self.generations.bytes(),
            refusals: self.refusals,
        }
    }

    /// Captures the keys for a snapshot. Without generations, the layout is that of format 1.
    pub(super) fn freeze(&self) -> FrozenKeys {
        // Tables have to be encoded now, while the applier collects them.
        let generations = if self.generations.is_empty() {
            Bytes::new()
        } else {
            encode(&(GENERATIONS_MARKER, &self.generations))
        };
        FrozenKeys {
            generations,
            capped: self.capped.freeze(),
        }
    }

    /// Replaces the keys with those at the start of `snapshot`, and returns the rest.
    pub(super) fn restore<'a>(&mut self, snapshot: &'a [u8]) -> Result<&'a [u8], DecodeError> {
        let (generations, rest) = match decode_prefix(snapshot)? {
            (GENERATIONS_MARKER, rest) => decode_prefix(rest)?,
            _ => (Generations::default(), snapshot),
        };
        let (capped, rest) = decode_prefix(rest)?;

        self.generations = generations;
        self.capped = capped;
        Ok(rest)
    }
}

pub(super) struct FrozenKeys {
    generations: Bytes,
    capped: FrozenCappedKeys,
}

impl FrozenKeys {
    pub(super) fn write(self, to: &mut dyn Write) -> io::Result<()> {
        to.write_all(&self.generations)?;
        self.capped.write(to)
    }
}
