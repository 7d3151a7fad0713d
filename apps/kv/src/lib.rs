//! An ordered key-value store with get, set, del, cas, incr and scan. Values can expire, and
//! clients can watch the changes of keys.

pub mod checked;
mod codec;
mod expiries;
mod key;
mod map;
mod scan;
mod watches;

use std::hash::Hasher;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::time::Duration;

use bytes::Bytes;
use hovercraft_core::service::{
    Bytewise, Needs, Parallel, ParallelMachine, Parts, Reply, SnapshotView, StateMachine, partition_of,
};
use hovercraft_core::{Class, ClientId, Context, QueryContext, SessionEnd};
use siphasher::sip::SipHasher13;

pub use codec::{Change, CodecError, KEY_MAX, PAGE_MAX, Page, Request, Response, VALUE_MAX};
use expiries::Expiries;
use map::Map;
use watches::Watches;

/// The key-value store.
pub type Kv = Parallel<Partition, Bytewise>;

/// One partition of the store. A key's hash decides to which partition it belongs. Each partition
/// knows all watches.
#[derive(Debug, Default)]
pub struct Partition {
    pairs: Map,
    expiries: Expiries,
    watches: Watches,
    /// Sum of the hashes of all pairs, expiries and watches, updated with every change. It does not
    /// depend on their order.
    hash: u64,
}

/// First bytes of a snapshot, which identify its format.
const SNAPSHOT_MAGIC: &[u8; 8] = b"hcraftkv";
/// Version of the snapshot format.
const SNAPSHOT_VERSION: u32 = 2;

impl Partition {
    fn change(&mut self, request: Request, context: &mut Context<'_>) -> Response {
        match request {
            Request::Set { key, value } => {
                self.keep(&key, context);
                self.set(key, value, context);
                Response::Stored
            }
            Request::SetFor { key, value, ttl } => {
                // Every entry sets at most one timer, so its index is free.
                let timer = context.index();
                if let Err(error) = context.set_timer(timer, context.now() + ttl) {
                    return Response::Error(error.to_string());
                }
                self.keep(&key, context);
                self.hash = self.hash.wrapping_add(expiry_hash(&key, timer));
                self.expiries.insert(Bytes::copy_from_slice(&key), timer);
                self.set(key, value, context);
                Response::Stored
            }
            Request::Del { key } => {
                self.keep(&key, context);
                Response::Deleted(self.del(&key, Change::Deleted, context))
            }
            Request::Cas { key, expect, new } => {
                let found = self.pairs.get(&key);
                if found == expect.as_ref() {
                    self.keep(&key, context);
                    self.set(key, new, context);
                    Response::Swapped
                } else {
                    Response::Mismatch(found.cloned())
                }
            }
            Request::Incr { key, delta } => self.incr(key, delta, context),
            Request::Watch { prefix } => match context.client() {
                Some(client) => {
                    let former = self.watches.insert(client, Bytes::copy_from_slice(&prefix));
                    self.hash = self.hash.wrapping_add(watch_hash(client, &prefix));
                    self.forget_watch(client, former);
                    Response::Watching
                }
                None => Response::Error("only clients with a session can watch keys".to_owned()),
            },
            Request::Get { .. } | Request::Scan { .. } => Response::Error("a read was ordered as a write".to_owned()),
        }
    }

    /// Adds to a number. Its expiry stays as it is.
    fn incr(&mut self, key: Bytes, delta: i64, context: &mut Context<'_>) -> Response {
        let Some(number) = self.pairs.get(&key).map_or(Some(0), |value| number(value)) else {
            return Response::Error("the value is not a decimal number of 64 bits".to_owned());
        };
        let Some(sum) = number.checked_add(delta) else {
            return Response::Error(format!("{number} + {delta} does not fit 64 bits"));
        };
        self.set(key, sum.to_string().into(), context);
        Response::Number(sum)
    }

    fn set(&mut self, key: Bytes, value: Bytes, context: &mut Context<'_>) {
        if !self.watches.is_empty() {
            self.notify(&key, &Change::Set { key: key.clone(), value: value.clone() }, context);
        }
        self.hash = self.hash.wrapping_add(pair_hash(&key, &value));
        // The request may share its memory with a whole datagram or batch, so the store copies what
        // it keeps.
        if let Some(old) = self.pairs.set(&key, Bytes::copy_from_slice(&value)) {
            self.hash = self.hash.wrapping_sub(pair_hash(&key, &old));
        }
    }

    /// Deletes the value of a key. `change` tells the watching clients why.
    fn del(&mut self, key: &Bytes, change: fn(Bytes) -> Change, context: &mut Context<'_>) -> bool {
        let Some(old) = self.pairs.remove(key) else { return false };
        self.hash = self.hash.wrapping_sub(pair_hash(key, &old));
        if !self.watches.is_empty() {
            self.notify(key, &change(key.clone()), context);
        }
        true
    }

    /// Removes the expiry of a key.
    fn keep(&mut self, key: &Bytes, context: &mut Context<'_>) {
        if let Some(timer) = self.expiries.remove(key) {
            context.cancel_timer(timer);
            self.hash = self.hash.wrapping_sub(expiry_hash(key, timer));
        }
    }

    /// Sends a change to the clients that watch the key.
    fn notify(&self, key: &Bytes, change: &Change, context: &mut Context<'_>) {
        let change = change.encode();
        for client in self.watches.of(key) {
            context.send_bytes(client, change.clone());
        }
    }

    /// Removes a former watch from the hash.
    fn forget_watch(&mut self, client: ClientId, prefix: Option<Bytes>) {
        if let Some(prefix) = prefix {
            self.hash = self.hash.wrapping_sub(watch_hash(client, &prefix));
        }
    }
}

impl ParallelMachine for Partition {
    /// A scan searches each partition, so more of them would slow short scans down.
    const PARTITIONS: usize = 8;

    /// A write copies and hashes its bytes, and a scan merges and copies pairs.
    fn cost(request: &[u8]) -> Duration {
        Duration::from_nanos(request.len() as u64 / 4 + Request::limit_in(request) * 200)
    }

    fn needs(request: &[u8]) -> Needs {
        Request::key_in(request).map_or(Needs::ALL, |key| Needs::one(partition_of(key)))
    }

    fn session_needs(_: ClientId, end: Option<SessionEnd>) -> Needs {
        if end.is_some() { Needs::ALL } else { Needs::NONE }
    }

    fn read_view(&self) -> Option<Self> {
        Some(Self { pairs: self.pairs.share()?, ..Self::default() })
    }

    /// Adds a watch. All partitions give the same reply.
    fn apply_across(parts: &mut Parts<Self>, context: &mut Context<'_>, request: &Bytes, reply: &mut Reply) {
        for partition in parts.iter_mut() {
            reply.clear();
            partition.apply(context, request, reply);
        }
    }

    fn query_across(parts: &Parts<Self>, context: &QueryContext, request: &Bytes, reply: &mut Reply) {
        let Ok(Request::Scan { start, end, limit }) = Request::decode(request) else {
            return parts[0].query(context, request, reply);
        };
        let maps = parts.iter().map(|partition| &partition.pairs);
        scan::scan(maps, &start, end.as_ref(), limit, reply.remaining()).write(|bytes| reply.write(bytes));
    }
}

impl StateMachine for Partition {
    /// Bytes that are no request count as a write, so that their refusal is kept.
    fn classify(request: &[u8]) -> Class {
        if Request::is_valid_read(request) { Class::Read } else { Class::Write }
    }

    fn apply(&mut self, context: &mut Context<'_>, request: &Bytes, reply: &mut Reply) {
        let response = match Request::decode(request) {
            Ok(request) => self.change(request, context),
            Err(error) => return refuse(&error, reply),
        };
        response.write(|bytes| reply.write(bytes));
    }

    fn query(&self, _: &QueryContext, request: &Bytes, reply: &mut Reply) {
        let response = match Request::decode(request) {
            Ok(Request::Get { key }) => Response::Value(self.pairs.get(&key).cloned()),
            Ok(_) => Response::Error("a write was ordered as a read".to_owned()),
            Err(error) => return refuse(&error, reply),
        };
        response.write(|bytes| reply.write(bytes));
    }

    /// Deletes the value that has expired.
    fn timer(&mut self, timer: u64, context: &mut Context<'_>) {
        if let Some(key) = self.expiries.key(timer).cloned() {
            self.keep(&key, context);
            self.del(&key, Change::Expired, context);
        }
    }

    fn session_closed(&mut self, client: ClientId, _: SessionEnd, _: &mut Context<'_>) {
        let prefix = self.watches.remove(client);
        self.forget_watch(client, prefix);
    }

    fn state_hash(&self) -> Option<u64> {
        Some(self.hash)
    }

    fn snapshot(&self) -> Vec<u8> {
        let mut to = Vec::new();
        self.view().write(&mut to).expect("writing to a vector cannot fail");
        to
    }

    fn restore(&mut self, mut snapshot: &[u8]) -> Result<(), String> {
        self.restore_from(&mut snapshot)
    }

    fn view(&self) -> Box<dyn SnapshotView> {
        Box::new(View { pairs: self.pairs.clone(), expiries: self.expiries.freeze(), watches: self.watches.clone() })
    }

    fn restore_from(&mut self, from: &mut dyn Read) -> Result<(), String> {
        let mut from = BufReader::with_capacity(READ_BUFFER, from);
        if array(&mut from)? != *SNAPSHOT_MAGIC {
            return Err("this is not a snapshot of the key-value store".to_owned());
        }
        let version = u32::from_be_bytes(array(&mut from)?);
        if version != SNAPSHOT_VERSION {
            return Err(format!("the snapshot has version {version}, this program reads {SNAPSHOT_VERSION}"));
        }
        let mut restored = Self::default();
        for _ in 0..count(&mut from)? {
            let (key, value) = (part(&mut from)?, part(&mut from)?);
            restored.hash = restored.hash.wrapping_add(pair_hash(&key, &value));
            if restored.pairs.insert(key, value).is_some() {
                return Err("a key occurs twice in the snapshot".to_owned());
            }
        }
        for _ in 0..count(&mut from)? {
            let (key, timer) = (part(&mut from)?, u64::from_be_bytes(array(&mut from)?));
            restored.hash = restored.hash.wrapping_add(expiry_hash(&key, timer));
            restored.expiries.insert(key, timer);
        }
        for _ in 0..count(&mut from)? {
            let (client, prefix) = (ClientId(u64::from_be_bytes(array(&mut from)?)), part(&mut from)?);
            restored.hash = restored.hash.wrapping_add(watch_hash(client, &prefix));
            restored.watches.insert(client, prefix);
        }
        if !from.fill_buf().map_err(|error| error.to_string())?.is_empty() {
            return Err("more bytes follow the end of the snapshot".to_owned());
        }
        *self = restored;
        Ok(())
    }
}

fn refuse(error: &CodecError, reply: &mut Reply) {
    reply.refuse(&format!("this is no request of the key-value store: {error}"));
}

/// A snapshot of a partition.
struct View {
    pairs: Map,
    expiries: Map,
    watches: Watches,
}

impl SnapshotView for View {
    fn write(self: Box<Self>, to: &mut dyn Write) -> io::Result<()> {
        let mut to = BufWriter::new(to);
        to.write_all(SNAPSHOT_MAGIC)?;
        to.write_all(&SNAPSHOT_VERSION.to_be_bytes())?;
        to.write_all(&(self.pairs.len() as u64).to_be_bytes())?;
        for (key, value) in self.pairs.iter() {
            write_part(&mut to, key)?;
            write_part(&mut to, value)?;
        }
        to.write_all(&(self.expiries.len() as u64).to_be_bytes())?;
        for (key, timer) in self.expiries.iter() {
            write_part(&mut to, key)?;
            to.write_all(timer)?;
        }
        let watches = self.watches.iter();
        to.write_all(&(watches.len() as u64).to_be_bytes())?;
        for (client, prefix) in watches {
            to.write_all(&client.0.to_be_bytes())?;
            write_part(&mut to, prefix)?;
        }
        to.flush()
    }
}

/// Writes bytes with their length.
fn write_part(to: &mut impl Write, part: &[u8]) -> io::Result<()> {
    to.write_all(&(part.len() as u32).to_be_bytes())?;
    to.write_all(part)
}

/// Size of the buffer for reading a snapshot, in bytes.
const READ_BUFFER: usize = 64 << 10;
/// Maximum memory reserved for a key or value before its bytes have been read.
const PART_EXPECTED: u64 = 64 << 10;

fn array<const LEN: usize>(from: &mut impl Read) -> Result<[u8; LEN], String> {
    let mut bytes = [0; LEN];
    from.read_exact(&mut bytes).map_err(|error| short(&error))?;
    Ok(bytes)
}

/// Reads the number of the following items.
fn count(from: &mut impl Read) -> Result<u64, String> {
    array(from).map(u64::from_be_bytes)
}

/// Reads the bytes that [`write_part`] has written.
fn part(from: &mut impl Read) -> Result<Bytes, String> {
    let len = u64::from(u32::from_be_bytes(array(from)?));
    let mut bytes = Vec::with_capacity(len.min(PART_EXPECTED) as usize);
    from.take(len).read_to_end(&mut bytes).map_err(|error| short(&error))?;
    if bytes.len() as u64 == len { Ok(bytes.into()) } else { Err("the snapshot is truncated".to_owned()) }
}

fn short(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => "the snapshot is truncated".to_owned(),
        _ => error.to_string(),
    }
}

/// Parses a value in the form that an increment writes: no plus sign, no leading zeros.
fn number(value: &[u8]) -> Option<i64> {
    let number: i64 = std::str::from_utf8(value).ok()?.parse().ok()?;
    (number.to_string().as_bytes() == value).then_some(number)
}

fn pair_hash(key: &[u8], value: &[u8]) -> u64 {
    hash(&[key, value])
}

fn expiry_hash(key: &[u8], timer: u64) -> u64 {
    hash(&[b"expiry", key, &timer.to_be_bytes()])
}

fn watch_hash(client: ClientId, prefix: &[u8]) -> u64 {
    hash(&[b"watch", &client.0.to_be_bytes(), prefix])
}

/// Number of bytes up to which [`hash`] joins its parts first.
const JOINED_MAX: usize = 128;

/// Replicas compare this hash, so it must not depend on the processor or on options of the build.
fn hash(parts: &[&[u8]]) -> u64 {
    // The hasher is several times faster for one text than for its short pieces.
    let (mut joined, mut len) = ([0; JOINED_MAX], 0);
    if parts.iter().map(|part| 8 + part.len()).sum::<usize>() <= JOINED_MAX {
        for part in parts {
            joined[len..len + 8].copy_from_slice(&(part.len() as u64).to_le_bytes());
            joined[len + 8..][..part.len()].copy_from_slice(part);
            len += 8 + part.len();
        }
        return SipHasher13::new().hash(&joined[..len]);
    }
    let mut hasher = SipHasher13::new();
    for part in parts {
        hasher.write(&(part.len() as u64).to_le_bytes());
        hasher.write(part);
    }
    hasher.finish()
}

#[cfg(test)]
mod tests;
