//! Records the keys that a read waits for, and those that writes wake
//! (docs/internals/protocol/waiting-reads.md).
//!
//! They go to the thread rather than to the context, because a feed is read without one. Keys only
//! affect when a read runs, so they are neither stored nor compared between replicas.

use std::cell::{Cell, RefCell};

use serde::Serialize;

use crate::mixing::mix_bytes;

/// A read with more keys runs again after any write.
const READ_KEYS_MAX: usize = 32;
/// An entry that wakes more keys wakes all reads.
const WOKEN_KEYS_MAX: usize = 16_384;

/// The kind of call that the thread is recording.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Recording {
    Writes,
    /// A read that decides for itself whether it has news.
    Read,
    /// A read whose reply is compared with its last one. It may show more than its feeds, so those
    /// name no keys.
    WatchedRead,
}

/// The hashes of the keys that were named during a recording.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Keys {
    pub(crate) hashes: Vec<u64>,
    pub(crate) has_overflowed: bool,
    pub(crate) has_feed_news: bool,
}

thread_local! {
    static RECORDING: Cell<Option<Recording>> = const { Cell::new(None) };
    static KEYS: RefCell<Keys> = RefCell::default();
}

pub(crate) fn begin(recording: Recording) {
    KEYS.take();
    RECORDING.set(Some(recording));
}

pub(crate) fn finish() -> Keys {
    RECORDING.set(None);
    KEYS.take()
}

/// Runs `call`, which must not unwind, and returns the keys that it names during a `recording`.
#[inline]
pub(crate) fn record<R>(recording: Option<Recording>, call: impl FnOnce() -> R) -> (R, Keys) {
    let Some(recording) = recording else {
        return (call(), Keys::default());
    };
    begin(recording);
    (call(), finish())
}

/// Wakes the `keys` that a write has woken on another thread.
pub(crate) fn repeat(keys: &Keys) {
    if RECORDING.get() == Some(Recording::Writes) {
        KEYS.with_borrow_mut(|all| all.has_overflowed |= keys.has_overflowed);
        for hash in &keys.hashes {
            add(*hash, WOKEN_KEYS_MAX);
        }
    }
}

/// See [`Context::wake`](super::Context::wake).
#[inline]
pub fn wake<K: Serialize + ?Sized>(key: &K) {
    if RECORDING.get() == Some(Recording::Writes) {
        add(hash_of(key), WOKEN_KEYS_MAX);
    } else {
        // If the key's `Serialize` panics, the write must fail on the nodes without reads too.
        _ = postcard::serialized_size(key);
    }
}

pub(super) fn wait_for<K: Serialize + ?Sized>(key: &K) {
    if RECORDING.get().is_some_and(|it| it != Recording::Writes) {
        add(hash_of(key), READ_KEYS_MAX);
    }
}

/// Reports that a feed has no news until `head` is woken or, without one, that it has news.
pub fn note_feed<K: Serialize>(head: Option<&K>) {
    match head {
        _ if RECORDING.get() != Some(Recording::Read) => {}
        Some(head) => wait_for(head),
        None => KEYS.with_borrow_mut(|keys| keys.has_feed_news = true),
    }
}

fn add(hash: u64, len_max: usize) {
    KEYS.with_borrow_mut(|keys| {
        if keys.hashes.len() < len_max {
            keys.hashes.push(hash);
        } else {
            keys.has_overflowed = true;
        }
    });
}

/// All keys that can't be encoded count as one.
fn hash_of<K: Serialize + ?Sized>(key: &K) -> u64 {
    let mut bytes = Vec::new();
    postcard::to_extend(key, &mut bytes).map_or(0, |()| mix_bytes(&bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys_of(recording: Recording, call: impl FnOnce()) -> Keys {
        record(Some(recording), call).1
    }

    #[test]
    fn keys_match_whether_they_are_borrowed_or_owned() {
        let awaited = keys_of(Recording::Read, || wait_for(&("ada", 7_u32)));
        let woken = keys_of(Recording::Writes, || wake(&("ada".to_owned(), 7_u64)));
        assert_eq!((awaited.hashes.len(), &awaited), (1, &woken));
    }

    #[test]
    fn only_the_calls_of_the_recorded_kind_count() {
        let all = || {
            wake("a");
            wait_for("b");
            note_feed(Some(&"c"));
        };
        let hashes = |recording| keys_of(recording, all).hashes;
        assert_eq!(hashes(Recording::Writes), ["a"].map(hash_of));
        assert_eq!(hashes(Recording::Read), ["b", "c"].map(hash_of));
        assert_eq!(hashes(Recording::WatchedRead), ["b"].map(hash_of));
        assert_eq!(record(None, all).1, Keys::default());
    }

    #[test]
    fn keys_are_limited() {
        for count in [READ_KEYS_MAX, READ_KEYS_MAX + 1] {
            let keys = keys_of(Recording::Read, || (0..count).for_each(|n| wait_for(&n)));
            assert_eq!(keys.hashes.len(), READ_KEYS_MAX);
            assert_eq!(keys.has_overflowed, count > READ_KEYS_MAX);
        }
    }
}
