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
mod shown;
mod watches;

use std::ops::Bound;

use bytes::Bytes;
use hovercraft::service::{BoxError, ByteTable, Reply, StateMachine, decode, encode};
use hovercraft::{Class, ClientId, Context, QueryContext, SessionEnd};
use hovercraft_core::service::data::{Data, Detail};
use serde::{Deserialize, Serialize};

pub use codec::{Change, CodecError, KEY_MAX, PAGE_MAX, Page, Request, Response, VALUE_MAX};
use expiries::{Expiries, TIMER_BATCH_MAX, WRITE_BATCH_MAX};
use watches::Watches;

/// The key-value store.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Kv {
    pairs: ByteTable,
    expiries: Expiries,
    watches: Watches,
}

const SNAPSHOT_MAGIC: &[u8; 8] = b"hcraftkv";
const SNAPSHOT_VERSION: u32 = 4;

impl Kv {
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
                    self.remove_expired(WRITE_BATCH_MAX, context);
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

    fn remove_expired(&mut self, keys_max: usize, context: &mut Context<'_>) {
        let keys = self
            .expiries
            .take_batch(keys_max, context, |key| self.pairs.prefetch(key));
        for key in keys {
            self.del(&key, Change::Expired, context);
        }
    }

    fn scan(
        &self,
        (start, end): (&[u8], Option<&[u8]>),
        limit: u64,
        bytes_max: usize,
        context: &QueryContext,
    ) -> Response {
        let bounds = (
            Bound::Included(start),
            end.map_or(Bound::Unbounded, Bound::Excluded),
        );
        let pairs = self
            .pairs
            .range(bounds)
            .read_ahead(scan::expected_rows(&self.pairs, limit, bytes_max))
            .filter(|(key, _)| !self.expiries.is_overdue(key, context));
        scan::first_page(pairs, limit, bytes_max)
    }
}

impl StateMachine for Kv {
    const OPERATIONS: &'static [(u8, &'static str)] = codec::OPERATIONS;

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
        let response = match Request::read(&request[..]) {
            Ok(Request::Get { key }) => {
                let value = match self.pairs.get_pinned(key) {
                    Some(_) if self.expiries.is_overdue(key, context) => None,
                    value => value,
                };
                return Response::write_value(value.as_deref(), |bytes| reply.write(bytes));
            }
            Ok(Request::Scan { start, end, limit }) => {
                self.scan((start, end), limit, reply.remaining(), context)
            }
            Ok(Request::Quota { bytes: None }) => Response::Usage {
                used: self.pairs.usage() + self.expiries.usage(),
                quota: context.quota(),
            },
            Ok(_) => Response::Error("a write was ordered as a read".to_owned()),
            Err(error) => return refuse_malformed(&error, reply),
        };
        response.write(|bytes| reply.write(bytes));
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
        })
    }

    fn prefetch(&self, request: &Bytes) {
        if let Some(key) = Request::peek_key(request) {
            self.pairs.prefetch(key);
            self.expiries.prefetch(key);
        }
    }

    fn timer(&mut self, _: u64, context: &mut Context<'_>) {
        self.remove_expired(TIMER_BATCH_MAX, context);
        self.expiries.rearm_timer(context);
    }

    fn session_closed(&mut self, client: ClientId, _: SessionEnd, _: &mut Context<'_>) {
        self.watches.remove(client);
    }

    fn state_hash(&self) -> Option<u64> {
        let field_hashes = [
            self.pairs.state_hash(),
            self.expiries.hash(),
            self.watches.hash(),
        ];
        let hash = field_hashes
            .into_iter()
            .fold(0, |hash: u64, field_hash| hash.rotate_left(16) ^ field_hash);
        Some(hash)
    }

    fn data(&self, _: Detail, context: &QueryContext) -> Result<Data<'_>, String> {
        let rows = shown::Shown {
            store: self,
            context: *context,
        };
        Ok(Data::of_table("pairs", rows))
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
