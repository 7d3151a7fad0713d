//! An ordered key-value store with get, set, del, cas, incr and scan.
//!
//! Values can expire, and clients can watch keys for changes. A node with a data directory keeps
//! the store on disk.

#![forbid(unsafe_code)]

// The demo must build without the storage engines that `hovercraft` depends on, so we take the same
// items from the core. The tests use the real crate, which proves that they are all public.
#[cfg(not(test))]
extern crate hovercraft_core as hovercraft;

pub mod checked;
mod codec;
mod expiries;
pub mod json;
mod scan;
mod watches;

use std::ops::Bound;
use std::time::Duration;

use bytes::Bytes;
use hovercraft::service::{
    BoxError, ByteTable, Bytewise, Needs, Parallel, ParallelMachine, Parts, Reply, StateMachine,
    decode, encode, partition_of,
};
use hovercraft::{Class, ClientId, Context, QueryContext, SessionEnd};
use serde::{Deserialize, Serialize};

pub use codec::{Change, CodecError, KEY_MAX, PAGE_MAX, Page, Request, Response, VALUE_MAX};
use expiries::Expiries;
use watches::Watches;

/// The key-value store.
pub type Kv = Parallel<Partition, Bytewise>;

/// One partition of the store. Keys are assigned by hash, while watches are copied to every
/// partition.
#[derive(Debug, Serialize, Deserialize)]
pub struct Partition {
    pairs: ByteTable,
    expiries: Expiries,
    watches: Watches,
    /// Unused. Older builds kept a quota here, so it's part of the layout and state hash in their
    /// logs and backups.
    reserved: u64,
}

const SNAPSHOT_MAGIC: &[u8; 8] = b"hcraftkv";
const SNAPSHOT_VERSION: u32 = 3;
const LEGACY_QUOTA: u64 = 8 << 30;

impl Default for Partition {
    fn default() -> Self {
        Self {
            pairs: ByteTable::default(),
            expiries: Expiries::default(),
            watches: Watches::default(),
            reserved: LEGACY_QUOTA,
        }
    }
}

impl Partition {
    /// Executes a write.
    ///
    /// A failed write changes nothing, and its error text becomes the reply.
    fn execute(
        &mut self,
        request: Request<&[u8]>,
        context: &mut Context<'_>,
    ) -> Result<Response, String> {
        Ok(match request {
            Request::Set { key, value } => {
                self.set(key, value, context);
                self.expiries.remove(key, context);
                Response::Stored
            }
            Request::SetFor { key, value, ttl } => {
                self.set(key, value, context);
                self.expiries.remove(key, context);
                self.expiries.insert(key, context.now() + ttl, context);
                if self.expiries.should_remove_batch(context) {
                    self.remove_expired(context);
                }
                Response::Stored
            }
            Request::Del { key } => {
                self.expiries.remove(key, context);
                Response::Deleted(self.del(key, Change::Deleted, context))
            }
            Request::Cas { key, expect, new } => match self.pairs.get(key) {
                found if found.as_deref() == expect => {
                    self.set(key, new, context);
                    self.expiries.remove(key, context);
                    Response::Swapped
                }
                found => Response::Mismatch(found),
            },
            Request::Incr { key, delta } => Response::Number(self.incr(key, delta, context)?),
            Request::Watch { prefix } => {
                let client = context
                    .client()
                    .ok_or("only clients with a session can watch keys")?;
                self.watches.insert(client, Bytes::copy_from_slice(prefix));
                Response::Watching
            }
            Request::Quota { bytes: Some(_) } => {
                return Err(
                    "the quota is a setting of the cluster; change it with `cluster quota`"
                        .to_owned(),
                );
            }
            Request::Get { .. } | Request::Scan { .. } | Request::Quota { .. } => {
                return Err("a read was ordered as a write".to_owned());
            }
        })
    }

    /// Leaves any expiry in place.
    fn incr(&mut self, key: &[u8], delta: i64, context: &mut Context<'_>) -> Result<i64, String> {
        let number = match self.pairs.get_pinned(key) {
            Some(value) => {
                parse_number(&value).ok_or("the value is not a 64-bit decimal integer")?
            }
            None => 0,
        };
        let sum = number
            .checked_add(delta)
            .ok_or_else(|| format!("{number} + {delta} overflows 64 bits"))?;

        self.set(key, sum.to_string().as_bytes(), context);
        Ok(sum)
    }

    #[inline]
    fn set(&mut self, key: &[u8], value: &[u8], context: &mut Context<'_>) {
        if !self.watches.is_empty() {
            let change = Change::Set {
                key: Bytes::copy_from_slice(key),
                value: Bytes::copy_from_slice(value),
            };
            self.notify_watchers(key, &change, context);
        }
        self.pairs.set(key, value);
    }

    /// Returns whether `key` existed.
    fn del(
        &mut self,
        key: &[u8],
        make_event: fn(Bytes) -> Change,
        context: &mut Context<'_>,
    ) -> bool {
        let existed = self.pairs.delete(key).is_some();
        if existed && !self.watches.is_empty() {
            let event = make_event(Bytes::copy_from_slice(key));
            self.notify_watchers(key, &event, context);
        }
        existed
    }

    fn notify_watchers(&self, key: &[u8], change: &Change, context: &mut Context<'_>) {
        let change = change.encode();
        for client in self.watches.watchers(key) {
            context.send_bytes(client, change.clone());
        }
    }

    fn remove_expired(&mut self, context: &mut Context<'_>) {
        for key in self.expiries.take_batch(context) {
            self.del(&key, Change::Expired, context);
        }
    }

    fn range(
        &self,
        start: &[u8],
        end: Option<&[u8]>,
        context: &QueryContext,
    ) -> impl Iterator<Item = (Bytes, Bytes)> {
        let bounds = (
            Bound::Included(start),
            end.map_or(Bound::Unbounded, Bound::Excluded),
        );
        self.pairs
            .range(bounds)
            .filter(move |(key, _)| !self.expiries.is_overdue(key, context))
    }

    fn usage(&self) -> u64 {
        self.pairs.usage() + self.expiries.usage()
    }
}

impl ParallelMachine for Partition {
    /// Every scan merges all partitions, so more of them would slow down short scans.
    const PARTITIONS: usize = 8;

    #[inline]
    fn cost(request: &[u8]) -> Duration {
        const BYTES_PER_NS: u64 = 4;
        const NS_PER_ROW: u64 = 200;

        let copy_ns = request.len() as u64 / BYTES_PER_NS;
        let scan_ns = Request::peek_scan_limit(request) * NS_PER_ROW;
        Duration::from_nanos(copy_ns + scan_ns)
    }

    #[inline]
    fn needs(request: &[u8]) -> Needs {
        Request::peek_key(request).map_or(Needs::ALL, |key| Needs::one(partition_of(key)))
    }

    fn session_needs(_: ClientId, end: Option<SessionEnd>) -> Needs {
        if end.is_some() {
            Needs::ALL
        } else {
            Needs::NONE
        }
    }

    /// Applies a `Watch` to every partition.
    ///
    /// All partitions give the same reply to a `Watch`, so only the last is kept.
    fn apply_across(
        parts: &mut Parts<Self>,
        request: &Bytes,
        context: &mut Context<'_>,
        reply: &mut Reply,
    ) {
        for partition in parts.iter_mut() {
            reply.clear();
            partition.apply(request, context, reply);
        }
    }

    fn query_across(
        parts: &Parts<Self>,
        request: &Bytes,
        context: &QueryContext,
        reply: &mut Reply,
    ) {
        let response = match Request::decode(request) {
            Ok(Request::Scan { start, end, limit }) => {
                let ranges = parts
                    .iter()
                    .map(|partition| partition.range(&start, end.as_deref(), context));
                scan::scan(ranges, limit, reply.remaining())
            }
            Ok(Request::Quota { bytes: None }) => Response::Usage {
                used: parts.iter().map(Self::usage).sum(),
                quota: context.quota(),
            },
            _ => {
                parts[0].query(request, context, reply);
                return;
            }
        };
        response.write(|bytes| reply.write(bytes));
    }
}

impl StateMachine for Partition {
    /// Malformed requests count as writes, so their rejection is cached like any write's reply.
    fn classify(request: &[u8]) -> Class {
        if Request::is_valid_read(request) {
            Class::Read
        } else {
            Class::Write
        }
    }

    fn allow_over_quota(request: &[u8]) -> bool {
        matches!(
            Request::read(request),
            Ok(Request::Del { .. } | Request::Watch { .. })
        )
    }

    fn apply(&mut self, request: &Bytes, context: &mut Context<'_>, reply: &mut Reply) {
        // Expired keys are removed in batches, so the request's key may have expired and still be
        // here.
        if self.expiries.may_be_overdue(context)
            && let Some(key) = Request::peek_key(request)
            && self.expiries.is_overdue(key, context)
        {
            self.expiries.remove(key, context);
            self.del(key, Change::Expired, context);
        }

        match Request::read(&request[..]) {
            Ok(request) => {
                let response = self
                    .execute(request, context)
                    .unwrap_or_else(Response::Error);
                response.write(|bytes| reply.write(bytes));
            }
            Err(error) => refuse_malformed(&error, reply),
        }
    }

    fn query(&self, request: &Bytes, context: &QueryContext, reply: &mut Reply) {
        match Request::read(&request[..]) {
            Ok(Request::Get { key }) => {
                let value = match self.pairs.get_pinned(key) {
                    Some(_) if self.expiries.is_overdue(key, context) => None,
                    value => value,
                };
                Response::write_value(value.as_deref(), |bytes| reply.write(bytes));
            }
            Ok(_) => {
                let response = Response::Error("a write was ordered as a read".to_owned());
                response.write(|bytes| reply.write(bytes));
            }
            Err(error) => refuse_malformed(&error, reply),
        }
    }

    #[inline]
    fn read_view(&self, request: &[u8]) -> Option<Self> {
        /// About 50 µs of work, which outweighs the handoff to a worker.
        const SLOW_SCAN_ROWS: u64 = 250;

        if Request::peek_scan_limit(request) < SLOW_SCAN_ROWS {
            return None;
        }
        Some(Self {
            pairs: self.pairs.read_view()?,
            expiries: self.expiries.read_view()?,
            watches: Watches::default(),
            ..*self
        })
    }

    fn prefetch(&self, request: &Bytes) {
        if let Some(key) = Request::peek_key(request) {
            self.pairs.prefetch(key);
            self.expiries.prefetch(key);
        }
    }

    fn timer(&mut self, _: u64, context: &mut Context<'_>) {
        self.remove_expired(context);
    }

    fn session_closed(&mut self, client: ClientId, _: SessionEnd, _: &mut Context<'_>) {
        self.watches.remove(client);
    }

    fn state_hash(&self) -> Option<u64> {
        let field_hashes = [
            self.pairs.state_hash(),
            self.expiries.hash(),
            self.watches.hash(),
            self.reserved,
        ];
        let hash = field_hashes
            .into_iter()
            .fold(0, |hash: u64, field_hash| hash.rotate_left(16) ^ field_hash);
        Some(hash)
    }

    fn snapshot(&self) -> Vec<u8> {
        [
            &SNAPSHOT_MAGIC[..],
            &SNAPSHOT_VERSION.to_be_bytes(),
            &encode(self),
        ]
        .concat()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        let (version, state) = snapshot
            .strip_prefix(SNAPSHOT_MAGIC)
            .and_then(<[u8]>::split_first_chunk)
            .ok_or("this is not a snapshot of the key-value store")?;

        let version = u32::from_be_bytes(*version);
        if version != SNAPSHOT_VERSION {
            return Err(format!(
                "the snapshot has version {version}, but this build reads {SNAPSHOT_VERSION}"
            )
            .into());
        }

        *self = decode(state)?;
        Ok(())
    }
}

fn refuse_malformed(error: &CodecError, reply: &mut Reply) {
    reply.refuse(&format!("not a valid key-value request: {error}"));
}

/// Only accepts the canonical form that `incr` writes.
fn parse_number(value: &[u8]) -> Option<i64> {
    let number: i64 = str::from_utf8(value).ok()?.parse().ok()?;
    if number.to_string().as_bytes() != value {
        return None;
    }
    Some(number)
}

#[cfg(test)]
mod tests;
