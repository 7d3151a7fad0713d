//! Collects the events of a write: changed keys and published messages.
//!
//! The expiry of a key isn't collected, because replicas would disagree on when it happened. Each
//! server evicts expired keys at arbitrary times, and a read evicts them only on the replica that
//! executes it.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{CStr, c_char, c_int};
use std::sync::LazyLock;

use crate::api::{self, Context, Handle, ServerEvent, Value};
use crate::event::{CHANNEL, Event, PATTERN, PUBLISHED_MAX, SHARD};
use crate::{clock, counts, random, write};

/// Selects the one batch in 16 that reports the digest of a changed value.
const SAMPLE_MASK: u64 = 15;
/// Bounds the cost of a digest, in elements.
const SAMPLE_LEN_MAX: i64 = 256;

// Bits of `notify-keyspace-events`.
const KEYSPACE: c_int = 1;
const KEYEVENT: c_int = 1 << 1;
const CHANGES: c_int = 0b1111_1100 | 1 << 10;
const EXPIRED: c_int = 1 << 8;
const MISS: c_int = 1 << 11;
const NEW: c_int = 1 << 14;

const EVENT_FLUSH: u64 = 2;
const EVENT_SWAP: u64 = 11;

/// A temporary key that never outlives the command using it.
pub(crate) const SCRATCH_KEY: &[u8] = b"\xff\0hovercraft scratch";

type MatchGlob = unsafe extern "C" fn(*const u8, c_int, *const u8, c_int, c_int) -> c_int;

// SAFETY: `MatchGlob` is the type of `stringmatchlen`.
static MATCH_GLOB: LazyLock<Option<MatchGlob>> =
    LazyLock::new(|| unsafe { api::symbol(api::RTLD_DEFAULT, c"stringmatchlen") });

thread_local! {
    static IS_WRITING: Cell<bool> = const { Cell::new(false) };
    static IS_SAMPLED: Cell<bool> = const { Cell::new(false) };
    static HAS_SCRIPT_WRITTEN: Cell<bool> = const { Cell::new(false) };
    static PUBLISHED_BYTES: Cell<usize> = const { Cell::new(0) };
    /// The (topic, name) subscriptions that lost a message because of `PUBLISHED_MAX`.
    static MISSED: RefCell<BTreeSet<(u8, Vec<u8>)>> = const { RefCell::new(BTreeSet::new()) };
    static EVENTS: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
    static LISTENERS: RefCell<[BTreeMap<Vec<u8>, i64>; 3]> = RefCell::default();
    /// Overrides the next keyspace event's name, e.g. when `SPOP` is implemented with `SREM`.
    pub(crate) static EVENT_NAME_OVERRIDE: Cell<Option<&'static [u8]>> = const { Cell::new(None) };
}

pub(crate) fn subscribe(context: Context) -> Result<(), &'static str> {
    MATCH_GLOB.ok_or("its matching of patterns")?;
    context.subscribe_to_keyspace(CHANGES | MISS | NEW, on_key);
    context.subscribe_to_event(EVENT_FLUSH, on_flush)?;
    context.subscribe_to_event(EVENT_SWAP, on_swap)
}

pub(crate) fn is_writing() -> bool {
    IS_WRITING.get()
}

pub(crate) fn enter(is_writing: bool, seed: u64) {
    IS_SAMPLED.set(seed & SAMPLE_MASK == 0);
    IS_WRITING.set(is_writing);
    HAS_SCRIPT_WRITTEN.set(false);
    PUBLISHED_BYTES.set(0);
    MISSED.take();

    // Discard the counts of commands outside a batch, which ran on only one replica.
    counts::flush(&mut Vec::new());
    EVENTS.set(Vec::with_capacity(2048));
}

pub(crate) fn record_script_write() {
    if !HAS_SCRIPT_WRITTEN.get() && api::is_in_script() {
        HAS_SCRIPT_WRITTEN.set(true);
    }
}

/// Ends the batch for `hc.leave`, and returns its encoded events.
pub(crate) fn leave(context: Context) -> Vec<u8> {
    let mut events = EVENTS.take();
    // Lua can keep state outside the log, so script writes are the most likely to diverge.
    if (HAS_SCRIPT_WRITTEN.get() || IS_SAMPLED.get())
        && let Some(digest) = sample_digest(context, &events)
    {
        // Digests are only comparable between servers of the same version.
        let versioned = [&api::version()[..2], digest.bytes()].concat();
        Event::Digest(&versioned).emit(&mut events);
    }

    counts::flush(&mut events);
    if HAS_SCRIPT_WRITTEN.get() {
        Event::ScriptWrote.emit(&mut events);
    }
    context.select(0);
    events
}

/// Picks a random event, and returns the digest of the value that it changed, unless that's large.
fn sample_digest(context: Context, events: &[u8]) -> Option<Value> {
    let chosen = random::below(Event::parse_all(events).count().max(1));
    let Event::Changed { db, key } = Event::parse_all(events).nth(chosen)? else {
        return None;
    };

    context.select(db);
    let (len_command, len_per_element): (&[u8], _) =
        match context.call(&[b"type", key]).ok()?.bytes() {
            b"string" => (b"strlen", 64),
            b"list" => (b"llen", 1),
            b"set" => (b"scard", 1),
            b"zset" => (b"zcard", 1),
            b"hash" => (b"hlen", 1),
            b"stream" => (b"xlen", 1),
            _ => return None,
        };
    let len = context.call(&[len_command, key]).ok()?;
    if len > Value::Integer(SAMPLE_LEN_MAX * len_per_element) {
        return None;
    }

    let digests = context.call(&[b"debug", b"digest-value", key]).ok()?;
    digests.items().pop()
}

fn record(event: Event<'_>) {
    EVENTS.with_borrow_mut(|events| event.emit(events));
}

extern "C" fn on_key(context: Context, class: c_int, name: *const c_char, key: Handle) -> c_int {
    clock::refund_reading();
    if class == MISS {
        counts::record_miss();
    }
    if class == MISS || !is_writing() {
        return 0;
    }

    // SAFETY: `name` is a C string, valid until this function returns.
    let name = unsafe { CStr::from_ptr(name) }.to_bytes();
    // SAFETY: `key` is a module string, valid until this function returns.
    let key = unsafe { api::string(key) };
    if key == SCRATCH_KEY {
        return 0;
    }

    if class != NEW {
        let db = context.db();
        record(Event::Changed { db, key });
    }
    notify(
        context,
        class,
        EVENT_NAME_OVERRIDE.take().unwrap_or(name),
        key,
    );
    0
}

extern "C" fn on_flush(_: Context, _: ServerEvent, has_ended: u64, _: Handle) {
    if has_ended == 1 {
        record(Event::Flushed);
    }
}

extern "C" fn on_swap(_: Context, _: ServerEvent, _: u64, data: Handle) {
    // SAFETY: this event's data is a 64-bit version followed by two database numbers.
    let [_, _, first, second] = unsafe { *data.cast::<[i32; 4]>() };
    record(Event::Swapped(first as u8, second as u8));
}

pub(crate) fn notify_expired(context: Context, key: &[u8]) {
    notify(context, EXPIRED, b"expired", key);
}

fn notify(context: Context, class: c_int, name: &[u8], key: &[u8]) {
    let enabled = api::enabled_notifications();
    for (flag, prefix, subject, message) in [
        (KEYSPACE, "keyspace", key, name),
        (KEYEVENT, "keyevent", name, key),
    ] {
        if enabled & class != 0 && enabled & flag != 0 {
            let prefix = format!("__{prefix}@{}__:", context.db());
            publish(CHANNEL, &[prefix.as_bytes(), subject].concat(), message);
        }
    }
}

pub(crate) fn set_listeners(topic: u8, name: &[u8], count: i64) {
    LISTENERS.with_borrow_mut(|listeners| match count {
        0 => listeners[usize::from(topic)].remove(name),
        _ => listeners[usize::from(topic)].insert(name.to_vec(), count),
    });
}

/// Publishes a message and returns the number of receivers.
pub(crate) fn publish(topic: u8, channel: &[u8], payload: &[u8]) -> i64 {
    LISTENERS.with_borrow(|listeners| {
        let mut receivers = 0;
        if let Some(count) = listeners[usize::from(topic)].get(channel) {
            let kind: &[u8] = if topic == SHARD {
                b"smessage"
            } else {
                b"message"
            };
            record_message(topic, channel, &[kind, channel, payload]);
            receivers += count;
        }

        for (name, count) in &listeners[usize::from(PATTERN)] {
            if topic == CHANNEL && glob_matches(name, channel) {
                record_message(PATTERN, name, &[b"pmessage", name, channel, payload]);
                receivers += count;
            }
        }
        receivers
    })
}

/// Records a message for the subscribers of `name`. Past [`PUBLISHED_MAX`], records a single empty
/// message instead, which tells them that they've missed some.
fn record_message(topic: u8, name: &[u8], strings: &[&[u8]]) {
    let published =
        PUBLISHED_BYTES.get() + strings.iter().map(|string| string.len()).sum::<usize>();
    if published <= PUBLISHED_MAX {
        PUBLISHED_BYTES.set(published);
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

/// Executes a `PUBSUB` subcommand.
pub(crate) fn pubsub(name: &str, arguments: &[&[u8]]) -> Option<Value> {
    LISTENERS.with_borrow(|listeners| {
        if name.ends_with("numpat") {
            return Some(Value::Integer(listeners[usize::from(PATTERN)].len() as i64));
        }

        let topic = if name.contains("shard") {
            SHARD
        } else {
            CHANNEL
        };
        let channels = &listeners[usize::from(topic)];
        if name.ends_with("numsub") {
            let row = |name: &&[u8]| {
                let count = *channels.get(*name).unwrap_or(&0);
                [Value::String(name.to_vec()), Value::Integer(count)]
            };
            return Some(Value::Array(arguments.iter().flat_map(row).collect()));
        }

        if arguments.len() > 1 {
            return None;
        }
        let matching = channels
            .keys()
            .filter(|name| arguments.iter().all(|pattern| glob_matches(pattern, name)));
        Some(Value::Array(matching.cloned().map(Value::String).collect()))
    })
}

pub(crate) fn glob_matches(pattern: &[u8], text: &[u8]) -> bool {
    let terminated = [pattern, b"\0"].concat();
    // SAFETY: the function reads only the two strings and the pattern's terminator.
    MATCH_GLOB.is_some_and(|matches| unsafe {
        matches(
            terminated.as_ptr(),
            pattern.len() as c_int,
            text.as_ptr(),
            text.len() as c_int,
            0,
        ) != 0
    })
}
