//! Collects the events of a write: changed keys and published messages.
//!
//! The expiry of a key is not an event, because replicas would disagree on it. A server removes
//! expired keys at arbitrary times, and a read removes them on one replica only.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{CStr, c_char, c_int};
use std::sync::LazyLock;

use crate::api::{self, Context, Handle, ServerEvent, Value};
use crate::event::{CHANNEL, Event, PATTERN, PUBLISHED_MAX, SHARD};
use crate::{clock, counts, random, write};

/// Selects 1 in 16 batches of commands for sampling. If these bits of the batch's random seed are
/// 0, the module reports the digest of one changed value.
const SAMPLE_MASK: u64 = 15;
/// Maximum number of elements in a changed Redis value that is hashed to compare the replicas. In a
/// string, 64 bytes count as one element. The limit bounds the cost of the hash.
const SAMPLE_LEN_MAX: i64 = 256;

/// Flag for notifications on `__keyspace@…` channels. This constant and the following ones are bits
/// of the setting `notify-keyspace-events`.
const KEYSPACE: c_int = 1;
const KEYEVENT: c_int = 1 << 1;
const CHANGES: c_int = 0b1111_1100 | 1 << 10;
const EXPIRED: c_int = 1 << 8;
const MISS: c_int = 1 << 11;
const NEW: c_int = 1 << 14;

const EVENT_FLUSH: u64 = 2;
const EVENT_SWAP: u64 = 11;

/// Name of a temporary key, which exists only while the module executes one command.
pub(crate) const SCRATCH: &[u8] = b"\xff\0hovercraft scratch";

type Matches = unsafe extern "C" fn(*const u8, c_int, *const u8, c_int, c_int) -> c_int;

// SAFETY: this is the type of the server's function.
static MATCHES: LazyLock<Option<Matches>> =
    LazyLock::new(|| unsafe { api::symbol(api::ANYWHERE, c"stringmatchlen") });

thread_local! {
    static IS_WRITING: Cell<bool> = const { Cell::new(false) };
    static IS_SAMPLED: Cell<bool> = const { Cell::new(false) };
    static HAS_SCRIPT_WRITTEN: Cell<bool> = const { Cell::new(false) };
    /// Bytes of the messages that the current batch of commands has published.
    static PUBLISHED: Cell<usize> = const { Cell::new(0) };
    /// The Pub/Sub subscriptions that have missed a message because the current batch of commands
    /// has published more than `PUBLISHED_MAX` bytes. Each is a kind (channel, pattern or shard
    /// channel) and a name.
    static MISSED: RefCell<BTreeSet<(u8, Vec<u8>)>> = const { RefCell::new(BTreeSet::new()) };
    static EVENTS: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
    /// Number of subscribers, by topic (channel, pattern or shard channel) and then by name.
    static LISTENERS: RefCell<[BTreeMap<Vec<u8>, i64>; 3]> = RefCell::default();
    /// Event name that overrides the name in the next keyspace notification. It is set when the
    /// module implements one command with another, such as `SPOP` with `SREM`.
    pub(crate) static ALIAS: Cell<Option<&'static [u8]>> = const { Cell::new(None) };
}

pub(crate) fn subscribe(context: Context) -> Result<(), &'static str> {
    MATCHES.ok_or("its matching of patterns")?;
    context.on_keys(CHANGES | MISS | NEW, on_key);
    context.on_event(EVENT_FLUSH, on_flush)?;
    context.on_event(EVENT_SWAP, on_swap)
}

pub(crate) fn is_writing() -> bool {
    IS_WRITING.get()
}

pub(crate) fn enter(is_writing: bool, seed: u64) {
    IS_SAMPLED.set(seed & SAMPLE_MASK == 0);
    IS_WRITING.set(is_writing);
    HAS_SCRIPT_WRITTEN.set(false);
    PUBLISHED.set(0);
    MISSED.take();
    // Commands from outside a batch reach only one replica.
    counts::take(&mut Vec::new());
    EVENTS.set(Vec::with_capacity(2048));
}

pub(crate) fn note_write() {
    if !HAS_SCRIPT_WRITTEN.get() && api::is_in_script() {
        HAS_SCRIPT_WRITTEN.set(true);
    }
}

pub(crate) fn leave(context: Context) -> Vec<u8> {
    let mut events = EVENTS.take();
    // Lua code can keep state outside of the log, so its writes are the likeliest to differ.
    if (HAS_SCRIPT_WRITTEN.get() || IS_SAMPLED.get())
        && let Some(digest) = sample(context, &events)
    {
        // Other versions of the server may execute a command differently.
        Event::Digest(&[&api::version()[..2], digest.bytes()].concat()).emit(&mut events);
    }
    counts::take(&mut events);
    if HAS_SCRIPT_WRITTEN.get() {
        Event::ScriptWrote.emit(&mut events);
    }
    context.select(0);
    events
}

fn sample(context: Context, events: &[u8]) -> Option<Value> {
    let chosen = random::below(Event::parse_all(events).count().max(1));
    let Event::Changed { db, key } = Event::parse_all(events).nth(chosen)? else {
        return None;
    };
    context.select(db);
    let (length, unit): (&[u8], _) = match context.call(&[b"type", key]).ok()?.bytes() {
        b"string" => (b"strlen", 64),
        b"list" => (b"llen", 1),
        b"set" => (b"scard", 1),
        b"zset" => (b"zcard", 1),
        b"hash" => (b"hlen", 1),
        b"stream" => (b"xlen", 1),
        _ => return None,
    };
    context
        .call(&[length, key])
        .ok()
        .filter(|len| *len <= Value::Integer(SAMPLE_LEN_MAX * unit))?;
    context
        .call(&[b"debug", b"digest-value", key])
        .ok()?
        .items()
        .pop()
}

fn record(event: Event<'_>) {
    EVENTS.with_borrow_mut(|events| event.emit(events));
}

extern "C" fn on_key(context: Context, class: c_int, name: *const c_char, key: Handle) -> c_int {
    clock::refund_reading();
    if class == MISS {
        counts::note_miss();
    }
    if class == MISS || !is_writing() {
        return 0;
    }
    // SAFETY: the server passes a C string and a string, which live until this function returns.
    let (name, key) = unsafe { (CStr::from_ptr(name).to_bytes(), api::string(key)) };
    if key != SCRATCH {
        if class != NEW {
            record(Event::Changed {
                db: context.db(),
                key,
            });
        }
        notify(context, class, ALIAS.take().unwrap_or(name), key);
    }
    0
}

extern "C" fn on_flush(_: Context, _: ServerEvent, has_ended: u64, _: Handle) {
    if has_ended == 1 {
        record(Event::Flushed);
    }
}

extern "C" fn on_swap(_: Context, _: ServerEvent, _: u64, data: Handle) {
    // SAFETY: the data of this event is a version of 64 bits and the numbers of two databases.
    let [_, _, one, other] = unsafe { *data.cast::<[i32; 4]>() };
    record(Event::Swapped(one as u8, other as u8));
}

pub(crate) fn notify_expired(context: Context, key: &[u8]) {
    notify(context, EXPIRED, b"expired", key);
}

fn notify(context: Context, class: c_int, name: &[u8], key: &[u8]) {
    let wanted = api::notified_classes();
    for (flag, prefix, subject, message) in [
        (KEYSPACE, "keyspace", key, name),
        (KEYEVENT, "keyevent", name, key),
    ] {
        if wanted & class != 0 && wanted & flag != 0 {
            publish(
                CHANNEL,
                &[
                    format!("__{prefix}@{}__:", context.db()).as_bytes(),
                    subject,
                ]
                .concat(),
                message,
            );
        }
    }
}

pub(crate) fn set_listeners(topic: u8, name: &[u8], count: i64) {
    LISTENERS.with_borrow_mut(|listeners| match count {
        0 => listeners[usize::from(topic)].remove(name),
        _ => listeners[usize::from(topic)].insert(name.to_vec(), count),
    });
}

/// Publishes a message, and returns the number of its receivers.
pub(crate) fn publish(topic: u8, channel: &[u8], payload: &[u8]) -> i64 {
    LISTENERS.with_borrow(|listeners| {
        let mut receivers = 0;
        if let Some(count) = listeners[usize::from(topic)].get(channel) {
            record_message(
                topic,
                channel,
                &[
                    if topic == SHARD {
                        b"smessage"
                    } else {
                        b"message"
                    },
                    channel,
                    payload,
                ],
            );
            receivers += count;
        }
        for (name, count) in &listeners[usize::from(PATTERN)] {
            if topic == CHANNEL && matches(name, channel) {
                record_message(PATTERN, name, &[b"pmessage", name, channel, payload]);
                receivers += count;
            }
        }
        receivers
    })
}

fn record_message(topic: u8, name: &[u8], strings: &[&[u8]]) {
    let published = PUBLISHED.get() + strings.iter().map(|string| string.len()).sum::<usize>();
    if published <= PUBLISHED_MAX {
        PUBLISHED.set(published);
        record(Event::Published {
            topic,
            name,
            message: &write::array(strings),
        });
    } else if MISSED.with_borrow_mut(|missed| missed.insert((topic, name.to_vec()))) {
        record(Event::Published {
            topic,
            name,
            message: b"",
        });
    }
}

/// Executes a subcommand of `PUBSUB`.
pub(crate) fn describe(name: &str, arguments: &[&[u8]]) -> Option<Value> {
    LISTENERS.with_borrow(|listeners| {
        let channels = &listeners[usize::from(if name.contains("shard") {
            SHARD
        } else {
            CHANNEL
        })];
        if name.ends_with("numpat") {
            Some(Value::Integer(listeners[usize::from(PATTERN)].len() as i64))
        } else if name.ends_with("numsub") {
            let count = |name: &&[u8]| {
                [
                    Value::String(name.to_vec()),
                    Value::Integer(*channels.get(*name).unwrap_or(&0)),
                ]
            };
            Some(Value::Array(arguments.iter().flat_map(count).collect()))
        } else {
            let found = channels
                .keys()
                .filter(|name| arguments.iter().all(|pattern| matches(pattern, name)));
            (arguments.len() <= 1)
                .then(|| Value::Array(found.cloned().map(Value::String).collect()))
        }
    })
}

pub(crate) fn matches(pattern: &[u8], text: &[u8]) -> bool {
    let terminated = [pattern, b"\0"].concat();
    // SAFETY: the function reads both strings, and at most the zero behind the pattern.
    MATCHES.is_some_and(|matches| unsafe {
        matches(
            terminated.as_ptr(),
            pattern.len() as c_int,
            text.as_ptr(),
            text.len() as c_int,
            0,
        ) != 0
    })
}
