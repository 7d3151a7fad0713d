//! The simulator's default service.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use hovercraft_core::service::BoxError;
use hovercraft_core::{Class, Context, QueryContext, Reply, StateMachine};

/// A request to [`Registers`]. Unset registers hold 0.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Request {
    /// Reads a register. The reply is zero-padded to the length in the key's upper 32 bits, so that
    /// tests can get replies of any size.
    Get(u64),
    /// Sets a register and returns its previous value.
    Set(u64, u64),
    /// Compare-and-set: (register, expected, new). Returns the previous value.
    Cas(u64, u64, u64),
    /// Adds to a register and returns the sum.
    Add(u64, u64),
}

impl Request {
    /// Encodes the request.
    pub fn encode(&self) -> Bytes {
        let words: Vec<u64> = match *self {
            Self::Get(key) => vec![0, key],
            Self::Set(key, value) => vec![1, key, value],
            Self::Cas(key, old, new) => vec![2, key, old, new],
            Self::Add(key, amount) => vec![3, key, amount],
        };
        words.iter().flat_map(|word| word.to_be_bytes()).collect()
    }

    /// Decodes a request, ignoring trailing bytes so that tests can pad it to any size.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let word = |index: usize| {
            let word = bytes.get(index * 8..(index + 1) * 8)?;
            Some(u64::from_be_bytes(word.try_into().ok()?))
        };
        Some(match word(0)? {
            0 => Self::Get(word(1)?),
            1 => Self::Set(word(1)?, word(2)?),
            2 => Self::Cas(word(1)?, word(2)?, word(3)?),
            3 => Self::Add(word(1)?, word(2)?),
            _ => return None,
        })
    }
}

/// Describes an encoded request, such as `add 3 to 1`.
pub fn describe_request(bytes: &[u8]) -> String {
    match Request::decode(bytes) {
        Some(Request::Get(key)) => format!("get {key}"),
        Some(Request::Set(key, value)) => format!("set {key} to {value}"),
        Some(Request::Cas(key, old, new)) => format!("set {key} from {old} to {new}"),
        Some(Request::Add(key, amount)) => format!("add {amount} to {key}"),
        None => format!("malformed ({} B)", bytes.len()),
    }
}

/// Describes an encoded reply.
pub fn describe_reply(bytes: &[u8]) -> String {
    decode_reply(bytes).map_or_else(
        || format!("malformed ({} B)", bytes.len()),
        |value| value.to_string(),
    )
}

/// A test service with numbered `u64` registers.
#[derive(Clone, Debug, Default)]
pub struct Registers {
    values: BTreeMap<u64, u64>,
    /// Order-independent hash of `values`, maintained incrementally.
    hash: u64,
    queries: Arc<AtomicU64>,
}

impl Registers {
    /// The value of register `key`.
    pub fn value(&self, key: u64) -> u64 {
        self.values.get(&key).copied().unwrap_or(0)
    }

    /// How often `query` has run on this replica.
    pub fn queries(&self) -> u64 {
        self.queries.load(Ordering::Relaxed)
    }

    fn set(&mut self, key: u64, value: u64) {
        if let Some(old) = self.values.insert(key, value) {
            self.hash = self.hash.wrapping_sub(entry_hash(key, old));
        }
        self.hash = self.hash.wrapping_add(entry_hash(key, value));
    }
}

/// Decodes the value in a reply.
pub fn decode_reply(bytes: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(bytes.get(..8)?.try_into().ok()?))
}

impl StateMachine for Registers {
    fn classify(request: &[u8]) -> Class {
        match Request::decode(request) {
            Some(Request::Get(_)) | None => Class::Read,
            Some(_) => Class::Write,
        }
    }

    fn apply(&mut self, request: &Bytes, _context: &mut Context<'_>, reply: &mut Reply) {
        let Some(request) = Request::decode(request) else {
            return;
        };
        let (Request::Get(key)
        | Request::Set(key, _)
        | Request::Cas(key, ..)
        | Request::Add(key, _)) = request;

        let previous = self.value(key);
        match request {
            Request::Set(_, value) => self.set(key, value),
            Request::Cas(_, old, new) if previous == old => self.set(key, new),
            Request::Add(_, amount) => self.set(key, previous.wrapping_add(amount)),
            Request::Get(_) | Request::Cas(..) => {}
        }

        let result = if matches!(request, Request::Add(..)) {
            self.value(key)
        } else {
            previous
        };
        reply.write(&result.to_be_bytes());
    }

    fn query(&self, request: &Bytes, _context: &QueryContext, reply: &mut Reply) {
        self.queries.fetch_add(1, Ordering::Relaxed);
        if let Some(Request::Get(key)) = Request::decode(request) {
            reply.write(&self.value(key).to_be_bytes());

            let reply_len = (key >> 32) as usize;
            let padding = reply_len
                .saturating_sub(size_of::<u64>())
                .min(reply.remaining());
            reply.write(&vec![0; padding]);
        }
    }

    fn state_hash(&self) -> Option<u64> {
        Some(self.hash)
    }

    fn snapshot(&self) -> Vec<u8> {
        let entries: Vec<_> = self
            .values
            .iter()
            .map(|(key, value)| [key.to_be_bytes(), value.to_be_bytes()])
            .collect();
        entries.into_flattened().into_flattened()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), BoxError> {
        let (entries, rest) = snapshot.as_chunks::<16>();
        if !rest.is_empty() {
            return Err(format!(
                "malformed snapshot: {} bytes are not a multiple of 16",
                snapshot.len()
            )
            .into());
        }

        *self = Self::default();
        for entry in entries {
            let word =
                |offset: usize| u64::from_be_bytes(std::array::from_fn(|i| entry[offset + i]));
            self.set(word(0), word(8));
        }
        Ok(())
    }
}

fn entry_hash(key: u64, value: u64) -> u64 {
    let mixed = (key ^ value.rotate_left(32))
        .wrapping_add(0x9e37_79b9_7f4a_7c15)
        .wrapping_mul(0xbf58_476d_1ce4_e5b9);
    (mixed ^ mixed >> 31).wrapping_mul(0x94d0_49bb_1331_11eb)
        ^ key.wrapping_mul(31).wrapping_add(value)
}
